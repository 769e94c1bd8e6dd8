//! `certs`: creates a cluster's certificate authority, and issues, renews and shows certificates.
//!
//! Only `certs renew` overwrites files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use serde_json::{Value, json};
use swarmmq_protocol::{id::NodeId, time::WallTime};
use swarmmq_tls::{
    Authority, Certificate, CertificateError, DAYS_AUTHORITY, DAYS_CERTIFICATE, DAYS_MAX, Name,
};

use crate::support::{
    certificates::{
        CA, CA_KEY, facts_of, failed, issue, load_authority, make_authority, parse_hosts,
        read_certificates, write_pair,
    },
    output::{Failure, Outcomes, print, print_line},
    parse,
};

/// Subcommands of `certs`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Create the certificate authority of a cluster: ca.pem and ca.key; never overwrites files
    Init {
        /// Output directory
        #[arg(long)]
        out: PathBuf,
        /// Validity in days
        #[arg(long, default_value_t = DAYS_AUTHORITY, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX as i64))]
        days: u32,
    },
    /// Create a certificate and key for a node or a client; never overwrites files
    Issue {
        /// Directory with ca.pem and ca.key
        #[arg(long)]
        ca: PathBuf,
        /// Number of the node that the certificate is for
        #[arg(long, required_unless_present = "client", conflicts_with = "client", value_parser = clap::value_parser!(u16).range(1..))]
        node: Option<u16>,
        /// Name of the client that the certificate is for
        #[arg(long)]
        client: Option<String>,
        /// IP addresses and DNS names through which others connect to the node, without ports
        #[arg(long, value_name = "HOST,...", value_delimiter = ',', conflicts_with = "client")]
        hosts: Vec<String>,
        /// Output directory [default: the directory of the authority]
        #[arg(long)]
        out: Option<PathBuf>,
        /// Validity in days; it ends with that of the authority at the latest
        #[arg(long, default_value_t = DAYS_CERTIFICATE, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX as i64))]
        days: u32,
    },
    /// Replace certificates and their keys by new ones for the same holders
    Renew {
        /// Directory with ca.pem and ca.key
        #[arg(long)]
        ca: PathBuf,
        /// Certificate files; the key of NAME.pem must be NAME.key
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Validity in days; it ends with that of the authority at the latest
        #[arg(long, default_value_t = DAYS_CERTIFICATE, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX as i64))]
        days: u32,
    },
    /// Show the holder, hosts, validity and issuer of certificates
    Show {
        /// File with certificates
        file: PathBuf,
    },
}

/// Runs `certs`.
pub(crate) fn run(command: &CertsCommand, as_json: bool) -> Outcomes<u8> {
    match command {
        CertsCommand::Init { out, days } => {
            let authority = make_authority(out, *days)?;
            let (certificate, key) = (out.join(CA), out.join(CA_KEY));
            print_certificate(
                as_json,
                &certificate,
                &key,
                authority.facts(),
                "the authority's private key; keep it off the nodes. All nodes and clients need ca.pem",
            );
        }
        CertsCommand::Issue { ca, node, client, hosts, out, days } => {
            let authority = load_authority(ca)?;
            let out = out.as_ref().unwrap_or(ca);
            let (name, file) = match (node, client) {
                (Some(node), _) => (Name::Node(NodeId(*node)), format!("node-{node}")),
                (None, client) => {
                    let client = client.as_deref().unwrap_or_default();
                    let name = Name::client(client).map_err(|error| {
                        Failure::usage(
                            format!("{client:?}: {error}"),
                            "use another name with --client",
                        )
                    })?;
                    (name, format!("client-{client}"))
                }
            };
            let hosts = parse_hosts(hosts)?;
            let (certificate, key) =
                (out.join(format!("{file}.pem")), out.join(format!("{file}.key")));
            let facts = issue(&authority, &name, &hosts, *days, &certificate, &key)?;
            print_certificate(
                as_json,
                &certificate,
                &key,
                &facts,
                "its private key; copy both files to their machine, under the names that its configuration has",
            );
        }
        CertsCommand::Renew { ca, files, days } => {
            let authority = load_authority(ca)?;
            for file in files {
                let facts = renew(&authority, file, *days)?;
                print_certificate(
                    as_json,
                    file,
                    &file.with_extension("key"),
                    &facts,
                    "its new private key; running nodes load both within seconds",
                );
            }
        }
        CertsCommand::Show { file } => {
            let certificates = read_certificates(file)?;
            if as_json {
                print(
                    &json!({"certificates": certificates.iter().map(described).collect::<Vec<_>>()}),
                );
            }
            for facts in certificates.iter().filter(|_| !as_json) {
                print_line(format_certificate(facts));
            }
        }
    }
    Ok(0)
}

fn renew(authority: &Authority, file: &Path, days: u32) -> Outcomes<Certificate> {
    let key = file.with_extension("key");
    if key == file || !key.exists() {
        return Err(Failure::usage(
            format!("cannot renew the certificate: its key {} does not exist", key.display()),
            "give the path of NAME.pem, with its key in NAME.key beside it",
        ));
    }
    let old = read_certificates(file)?;
    let old = old.first().ok_or_else(|| failed(CertificateError::Empty))?;
    let issued = authority
        .renew(old, days)
        .map_err(|error| Failure::local(format!("{}: {error}", file.display()), error.hint()))?;
    let beside = |path: &Path| path.with_extension(format!("new-{}", std::process::id()));
    let (new_certificate, new_key) = (beside(file), beside(&file.with_extension("key.pem")));
    write_pair((&new_certificate, &issued.certificate_pem), (&new_key, &issued.key_pem))?;
    fs::rename(&new_key, &key).and_then(|()| fs::rename(&new_certificate, file)).map_err(
        |error| {
            Failure::local(
                format!("cannot replace {}: {error}", file.display()),
                "check the permissions and free space of the directory",
            )
        },
    )?;
    facts_of(&issued)
}

fn print_certificate(
    as_json: bool,
    certificate: &Path,
    key: &Path,
    facts: &Certificate,
    advice: &str,
) {
    if as_json {
        let mut object = described(facts);
        object["certificate"] = json!(certificate);
        object["key"] = json!(key);
        print(&object);
    } else {
        print_line(format!("{}: {}", certificate.display(), format_certificate(facts)));
        print_line(format!("{}: {advice}", key.display()));
    }
}

fn described(facts: &Certificate) -> Value {
    let (node, client) = match &facts.name {
        Some(Name::Node(node)) => (Some(node.0), None),
        Some(Name::Client(name)) => (None, Some(name)),
        None => (None, None),
    };
    json!({
        "subject": facts.subject,
        "issuer": facts.issuer,
        "node": node,
        "client": client,
        "hosts": facts.hosts.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "not_before": date(facts.not_before),
        "not_after": date(facts.not_after),
        "seconds_left": facts.not_after as i64 - (parse::now().0 / 1000) as i64,
    })
}

fn format_certificate(facts: &Certificate) -> String {
    let hosts: Vec<String> = facts.hosts.iter().map(ToString::to_string).collect();
    let hosts = if hosts.is_empty() { String::new() } else { format!(" at {}", hosts.join(", ")) };
    let until = match facts.check_time(parse::now().0 / 1000) {
        Ok(()) => format!("valid until {}", date(facts.not_after)),
        Err(error) => error.to_string(),
    };
    format!("{}{hosts}, from {}, {until}", facts.subject, facts.issuer)
}

fn date(seconds: u64) -> String {
    parse::rfc3339(WallTime(seconds.saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::support::certificates::{PUBLIC, SECRET};

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn issued_certificates_are_private_renewable_and_never_overwritten() {
        let place = tempfile::tempdir().unwrap();
        let authority = make_authority(place.path(), 100).unwrap();
        assert_eq!(
            (mode(&place.path().join(CA)), mode(&place.path().join(CA_KEY))),
            (PUBLIC, SECRET)
        );
        assert!(make_authority(place.path(), 100).unwrap_err().message.contains("exists"));
        assert_eq!(load_authority(place.path()).unwrap().facts(), authority.facts());
        let (certificate, key) = (place.path().join("node-3.pem"), place.path().join("node-3.key"));
        let hosts = parse_hosts(&["127.0.0.1".into(), "localhost".into()]).unwrap();
        let name = Name::Node(NodeId(3));
        let facts = issue(&authority, &name, &hosts, 10, &certificate, &key).unwrap();
        assert_eq!(mode(&key), SECRET);
        assert_eq!(issue(&authority, &name, &hosts, 10, &certificate, &key).unwrap_err().exit, 7);
        let before = fs::read(&key).unwrap();
        let renewed = renew(&authority, &certificate, 50).unwrap();
        assert_eq!((&renewed.name, &renewed.hosts), (&facts.name, &facts.hosts));
        assert!(renewed.not_after > facts.not_after && fs::read(&key).unwrap() != before);
        assert_eq!(mode(&key), SECRET);
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 4, "nothing is left behind");
        assert_eq!(renew(&authority, &key, 1).unwrap_err().exit, 2, "that is the key");
    }
}
