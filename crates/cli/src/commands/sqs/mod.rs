//! `sqs`: runs the front end for clients of Amazon SQS and SNS.

mod access_keys;
mod certificate;
mod watched;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use clap::Args;
use serde_json::json;
use swarmmq_protocol::principal::ROOT;
use swarmmq_sqs::{Callers, Config, GroupQueue, Tenant};
use tokio::sync::watch;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    listener::listen,
    output::{Failure, Outcomes, note, print, print_line},
    signals::Stops,
};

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
    /// The queue NAME receives as this group of a native address; access keys have `queues` for it
    #[arg(long, value_name = "NAME=ADDRESS@GROUP", conflicts_with = "credentials")]
    queue: Vec<GroupQueue>,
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
    let files = args.certificate.as_deref().zip(args.certificate_key.as_deref());
    let tls = files.map(|(chain, key)| certificate::follow(chain, key)).transpose()?;
    let callers = match &args.credentials {
        Some(path) => access_keys::follow(args, target, path).await?,
        None => {
            let everyone = Callers::Any(tenant(args, target, &args.prefix, &args.queue).await?);
            watch::channel(Arc::new(everyone)).1
        }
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

async fn tenant(
    args: &SqsArgs,
    target: &Target,
    prefix: &str,
    queues: &[GroupQueue],
) -> Outcomes<Arc<Tenant>> {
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
    Tenant::connect(options, prefix, queues).await.map_err(|error| target.explain(error.into()))
}
