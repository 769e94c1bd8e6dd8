//! Reads and writes the files of a certificate authority and of the certificates that it issues.

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use swarmmq_tls::{Authority, Certificate, CertificateError, Host, Issued, Name, pem_certificates};
use zeroize::Zeroizing;

use crate::failure::{Failure, Outcomes};

/// The authority's certificate. Nodes and clients trust it.
pub const CA: &str = "ca.pem";

/// The authority's private key. Only `certs issue`, `certs renew` and `node add` in a local cluster
/// need it.
pub const CA_KEY: &str = "ca.key";

/// Mode of a file that everyone can read.
pub const PUBLIC: u32 = 0o644;

/// Mode of a file that only its owner can read.
pub const SECRET: u32 = 0o600;

/// Creates an authority in `directory`.
pub fn make_authority(directory: &Path, days: u32) -> Outcomes<Authority> {
    make_directory(directory)?;
    refuse_existing(&[directory.join(CA), directory.join(CA_KEY)])?;
    let authority = Authority::make(days).map_err(failed)?;
    write_pair(
        (&directory.join(CA), authority.certificate_pem()),
        (&directory.join(CA_KEY), authority.key_pem()),
    )?;
    Ok(authority)
}

/// Loads the authority from `directory`.
pub fn load_authority(directory: &Path) -> Outcomes<Authority> {
    let (certificate, key) = (read(&directory.join(CA))?, read(&directory.join(CA_KEY))?);
    let text = |bytes: &[u8]| {
        std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| CertificateError::Unreadable)
    };
    let key = Zeroizing::new(text(&key).map_err(|_| failed(CertificateError::NoKey))?);
    let authority = text(&certificate).and_then(|certificate| Authority::read(&certificate, &key));
    authority
        .map_err(|error| Failure::local(format!("{}: {error}", directory.display()), error.hint()))
}

/// Issues a certificate and writes it and its key to these files, which must not exist.
pub fn issue(
    authority: &Authority,
    name: &Name,
    hosts: &[Host],
    days: u32,
    certificate: &Path,
    key: &Path,
) -> Outcomes<Certificate> {
    make_directory(certificate.parent().unwrap_or(Path::new(".")))?;
    refuse_existing(&[certificate.to_owned(), key.to_owned()])?;
    let issued = authority.issue(name, hosts, days).map_err(failed)?;
    write_pair((certificate, &issued.certificate_pem), (key, &issued.key_pem))?;
    facts_of(&issued)
}

/// Parses the hosts of `--hosts`.
pub fn parse_hosts(hosts: &[String]) -> Outcomes<Vec<Host>> {
    let parse = |host: &String| {
        Host::parse(host).ok_or_else(|| {
            Failure::usage(
                format!("{host:?} is neither an IP address nor a DNS name"),
                "give hosts without ports, e.g. --hosts 10.0.0.5,queue.example.com",
            )
        })
    };
    hosts.iter().map(parse).collect()
}

/// Reads a file of authority certificates for a client's keyring. Fails if one is not an authority.
pub fn read_authorities(path: &Path) -> Outcomes<String> {
    let certificates = read_certificates(path)?;
    if let Some(facts) = certificates.iter().find(|facts| facts.name.is_some()) {
        return Err(Failure::usage(
            format!("{} is the certificate of {}, not an authority", path.display(), facts.subject),
            "give the ca.pem that `swarmmq certs init` wrote",
        ));
    }
    let bytes = read(path)?;
    let mut text = String::from_utf8_lossy(&bytes).replace('\r', "");
    if !text.ends_with('\n') {
        text.push('\n');
    }
    Ok(text)
}

/// What a new certificate says.
pub fn facts_of(issued: &Issued) -> Outcomes<Certificate> {
    let der = pem_certificates(issued.certificate_pem.as_bytes()).map_err(failed)?;
    Certificate::read(&der[0]).map_err(failed)
}

/// A certificate cannot be made or used as it was asked for.
pub fn failed(error: CertificateError) -> Failure {
    Failure::usage(error.to_string(), error.hint())
}

/// Reads all certificates of a PEM file.
pub fn read_certificates(path: &Path) -> Outcomes<Vec<Certificate>> {
    let bytes = read(path)?;
    let read = pem_certificates(&bytes)
        .and_then(|all| all.iter().map(|der| Certificate::read(der)).collect());
    read.map_err(|error| Failure::local(format!("{}: {error}", path.display()), error.hint()))
}

fn read(path: &Path) -> Outcomes<Zeroizing<Vec<u8>>> {
    swarmmq_text::read_pem(path).map_err(|error| {
        let message = format!("cannot read {}: {error}", path.display());
        match error.kind() {
            ErrorKind::FileTooLarge => Failure::local(message, CertificateError::TooLarge.hint()),
            _ => Failure::usage(
                message,
                "check the path and its permissions; `swarmmq certs init --out DIR` creates an authority",
            ),
        }
    })
}

fn make_directory(directory: &Path) -> Outcomes<()> {
    fs::create_dir_all(directory).map_err(|error| {
        Failure::local(
            format!("cannot create {}: {error}", directory.display()),
            "check the path and its permissions",
        )
    })
}

fn refuse_existing(paths: &[PathBuf]) -> Outcomes<()> {
    match paths.iter().find(|path| path.exists()) {
        None => Ok(()),
        Some(path) => Err(Failure::local(
            format!("{} exists; nothing was changed", path.display()),
            "choose another --out, or replace it with `swarmmq certs renew --ca DIR FILE`",
        )),
    }
}

/// Writes a key and its certificate, or neither.
pub fn write_pair(
    (certificate, text): (&Path, &str),
    (key, secret): (&Path, &str),
) -> Outcomes<()> {
    write_new(key, secret, SECRET)?;
    write_new(certificate, text, PUBLIC).inspect_err(|_| {
        // A leftover key would make the next attempt fail.
        let _left = fs::remove_file(key).is_err();
    })
}

fn write_new(path: &Path, text: &str, mode: u32) -> Outcomes<()> {
    let made = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written =
        made.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| {
        Failure::local(
            format!("cannot write {}: {error}", path.display()),
            "check the permissions and free space of the directory",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyring_trusts_authorities_only() {
        let place = tempfile::tempdir().unwrap();
        let authority = make_authority(place.path(), 100).unwrap();
        assert_eq!(read_authorities(&place.path().join(CA)).unwrap(), authority.certificate_pem());
        let (certificate, key) = (place.path().join("c.pem"), place.path().join("c.key"));
        issue(&authority, &Name::client("a").unwrap(), &[], 1, &certificate, &key).unwrap();
        assert!(read_authorities(&certificate).unwrap_err().message.contains("not an authority"));
        assert!(read_authorities(&key).unwrap_err().message.contains("no certificate"));
        assert!(parse_hosts(&["host:1".into()]).is_err());
    }
}
