//! `sqs`: runs the front end for clients of Amazon SQS and SNS.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde::Deserialize;
use serde_json::json;
use swarmmq_protocol::{error::Code, principal::ROOT};
use swarmmq_server::is_exposed;
use swarmmq_sqs::{AccessKey, Callers, Config, Tenant};
use zeroize::Zeroizing;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    listener::listen,
    output::{Failure, Outcomes, note, print, print_line},
    signals::Stops,
};

const SECRET_BYTES_MIN: usize = 16;

/// Arguments of `sqs`.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("callers").required(true))]
pub(crate) struct SqsArgs {
    /// Address and port to serve; beyond loopback it needs --credentials and --certificate
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9324")]
    listen: SocketAddr,
    /// File with the access keys, each with its secret and the keyring of its principal
    #[arg(long, value_name = "FILE", group = "callers")]
    credentials: Option<PathBuf>,
    /// Check no signatures, and act with --keyring for everyone who can connect; only on loopback
    #[arg(long, group = "callers")]
    any_credentials: bool,
    /// The queue NAME is the address PREFIX.NAME, unless an access key has a prefix of its own
    #[arg(long, default_value = "sqs")]
    prefix: String,
    /// Serve TLS 1.3 with this chain of certificates (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate_key")]
    certificate: Option<PathBuf>,
    /// The key of --certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate")]
    certificate_key: Option<PathBuf>,
    /// What the URLs of queues begin with [default: the scheme and host of each request]
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,
    /// The 12 digits in the URLs and ARNs of queues
    #[arg(long, default_value = "000000000000", value_parser = account)]
    account: String,
    /// Run in a process session of its own
    #[arg(long, hide = true)]
    own_session: bool,
}

fn account(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| text.to_owned()).ok_or("an account has 12 digits")
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    keys: BTreeMap<String, KeyEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyEntry {
    secret: Zeroizing<String>,
    /// From the directory of the file.
    keyring: PathBuf,
    prefix: Option<String>,
}

/// Runs `sqs`.
pub(crate) async fn run(args: &SqsArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if !args.listen.ip().is_loopback() && (args.any_credentials || args.certificate.is_none()) {
        let hint =
            "give --credentials, --certificate and --certificate-key, or listen on 127.0.0.1";
        return Err(Failure::usage("beyond loopback, requests need a signature and TLS", hint));
    }
    if args.own_session
        && let Err(error) = rustix::process::setsid()
    {
        note(format!("cannot start a process session: {error}; it may end with its terminal"));
    }
    let tls =
        args.certificate.as_deref().zip(args.certificate_key.as_deref()).map(tls).transpose()?;
    let callers = match &args.credentials {
        Some(path) => Callers::Keys(access_keys(args, target, path).await?),
        None => Callers::Any(tenant(args, target, &args.prefix).await?),
    };
    let (address, listener) = listen(args.listen)?;
    let mut stops = Stops::watch()?;
    let endpoint = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
    match as_json {
        true => print(&json!({"endpoint": endpoint})),
        false => print_line(format!(
            "serving SQS and SNS; for clients: AWS_ENDPOINT_URL_SQS={endpoint}, and the same as AWS_ENDPOINT_URL_SNS"
        )),
    }
    let public_url = args.public_url.as_ref().map(|url| url.trim_end_matches('/').to_owned());
    let config =
        Config { callers, account: args.account.clone(), public_url, tls, is_sandbox: false };
    let stop = async move {
        stops.next().await;
        stops.end_at_next();
    };
    swarmmq_sqs::serve(listener, config, stop).await;
    Ok(0)
}

async fn tenant(args: &SqsArgs, target: &Target, prefix: &str) -> Outcomes<Arc<Tenant>> {
    let options = target.options(CONNECT_TIME_MAX)?;
    if options.keyring.principal() == ROOT && !args.listen.ip().is_loopback() {
        let hint = format!(
            "`swarmmq access add NAME --allow use:{prefix} --allow admin:{prefix} --out FILE` makes another"
        );
        return Err(Failure::usage(
            "a front end beyond loopback must not hold root's keyring",
            hint,
        ));
    }
    Tenant::connect(options, prefix).await.map_err(|error| target.explain(error.into()))
}

async fn access_keys(
    args: &SqsArgs,
    target: &Target,
    path: &Path,
) -> Outcomes<BTreeMap<String, AccessKey>> {
    let invalid = |why: &str| {
        let hint = "each key needs a table [keys.ID] with `secret` and `keyring`";
        Failure::usage(format!("{}: {why}", path.display()), hint)
    };
    let text =
        Zeroizing::new(fs::read_to_string(path).map_err(|error| invalid(&error.to_string()))?);
    let user = rustix::process::geteuid().as_raw();
    if fs::metadata(path).is_ok_and(|file| is_exposed(file.mode(), file.uid(), user)) {
        note(format!(
            "warning: other users can read {}; protect it with `chmod 600`",
            path.display()
        ));
    }
    // The error of the parser may quote a secret.
    let line = |error: toml::de::Error| {
        1 + text[..error.span().map_or(0, |it| it.start)].matches('\n').count()
    };
    let file: CredentialsFile = toml::from_str(&text)
        .map_err(|error| invalid(&format!("a mistake near line {}", line(error))))?;
    let (mut keys, mut tenants) = (BTreeMap::new(), BTreeMap::new());
    for (id, KeyEntry { secret, keyring, prefix }) in file.keys {
        if secret.len() < SECRET_BYTES_MIN {
            return Err(invalid(&format!(
                "the secret of {id} has fewer than {SECRET_BYTES_MIN} characters"
            )));
        }
        let keyring = path.parent().unwrap_or(Path::new("")).join(keyring).display().to_string();
        let of = (keyring, prefix.unwrap_or_else(|| args.prefix.clone()));
        if !tenants.contains_key(&of) {
            let target = Target { keyring: Some(of.0.clone()), ..target.clone() };
            tenants.insert(of.clone(), tenant(args, &target, &of.1).await);
        }
        match &tenants[&of] {
            Ok(tenant) => _ = keys.insert(id, AccessKey { secret, tenant: Arc::clone(tenant) }),
            // A principal that is locked out must not stop the others (promise P4).
            Err(failure) if failure.code == Code::Unauthenticated.text() => {
                note(format!(
                    "warning: {id} is left out until the next start: {}",
                    failure.message
                ));
            }
            Err(failure) => {
                return Err(Failure {
                    message: format!("{id}: {}", failure.message),
                    ..failure.clone()
                });
            }
        }
    }
    let refusal = || tenants.into_values().find_map(Result::err);
    if keys.is_empty() {
        Err(refusal().unwrap_or_else(|| invalid("it has no key")))
    } else {
        Ok(keys)
    }
}

fn tls((chain, key): (&Path, &Path)) -> Outcomes<Arc<rustls::ServerConfig>> {
    let unusable = |path: &Path, why: String| {
        Failure::usage(
            format!("cannot use {}: {why}", path.display()),
            "give a chain of certificates and its key, as PEM",
        )
    };
    let certificates = CertificateDer::pem_file_iter(chain).and_then(Iterator::collect);
    let certificates = certificates.map_err(|error| unusable(chain, error.to_string()))?;
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error.to_string()))?;
    let config = rustls::ServerConfig::builder_with_provider(swarmmq_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has suites for TLS 1.3");
    let config = config.with_no_client_auth().with_single_cert(certificates, private);
    config.map(Arc::new).map_err(|error| unusable(key, error.to_string()))
}
