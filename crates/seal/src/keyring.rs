//! The keyring file of a client: its identity, and whom it trusts. It has no key of a message.
//!
//! ```toml
//! version = 1
//! principal = "till-7"                  # root without this line
//! private_key = "64 hex digits"         # signs handshakes, and opens the keys of the principal
//! private_key_file = "till-7.key"       # instead: a file with those digits
//! certificate = "till-7.crt"            # with certificate_key: shown to nodes in addition
//! master_public_key = "128 hex digits"  # has signed all keys that the client accepts
//! first_master_public_key = "..."       # that with which the cluster began, if it was replaced
//! node_public_key = "128 hex digits"    # nodes must prove it; no client has its private key
//! oldest_roster = 7                     # the client refuses the keys of earlier rosters
//! admission_key = "64 hex digits"       # signs the admission MAC; nodes have it
//! backup_key = "64 hex digits"          # only root: authenticates backups; nodes have it
//! ca = """PEM"""                        # authorities that sign the nodes' certificates
//! insecure_plaintext = true             # instead of `ca`: no TLS, on loopback only
//! ```

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, de};
use swarmmq_protocol::{
    handshake::Credential,
    key_pair::{PrivateKey, PublicKey},
    mac::{BackupKey, MacKey},
    principal::{PrincipalName, ROOT},
};
use zeroize::Zeroizing;

use crate::{
    derive::Secret,
    key_file::{
        FILE_BYTES_MAX, FieldError, HexKey, KeyringError, LoadError, VERSION, check, malformed,
        push_digits, push_hex, push_text, read, secret_of_text, text_with_capacity,
    },
};

/// Largest text of authorities, in bytes: about ten certificates.
pub const CA_BYTES_MAX: usize = 16 << 10;
/// Longest path in a keyring, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// Buffer space for the text. With enough, writing never moves secrets to a larger buffer.
const TEXT_BYTES: usize = 2048 + CA_BYTES_MAX + 3 * PATH_BYTES_MAX;
const _: () = assert!(TEXT_BYTES <= FILE_BYTES_MAX);

/// Identity and trust settings of a client. Cheap to clone. The secrets are overwritten when the
/// last clone is dropped.
#[derive(Clone)]
pub struct ClientKeyring {
    fields: Arc<Fields>,
    /// File that the keyring was loaded from.
    source: Option<Arc<Path>>,
}

#[derive(Clone)]
struct Fields {
    /// `None`: root.
    principal: Option<PrincipalName>,
    private: PrivateKey,
    /// Where the private key is, if not in the keyring.
    private_file: Option<PathBuf>,
    certificate: Option<ClientCertificate>,
    master: PublicKey,
    first_master: PublicKey,
    node: Option<PublicKey>,
    /// 0: any.
    oldest_roster: u64,
    admission: Secret,
    backup: Option<Secret>,
    trust: Trust,
}

/// The private key for a new keyring.
#[derive(Clone, Debug)]
pub enum Identity {
    /// The keyring contains it.
    Key(PrivateKey),
    /// Its owner has made it, and keeps it in this file. A relative path starts at the directory of
    /// the keyring.
    File(PathBuf),
}

impl Identity {
    /// The text of a file with `key`. It is secret: write it with mode 0600.
    pub fn file_text(key: &PrivateKey) -> Zeroizing<String> {
        let mut text = text_with_capacity(65);
        push_digits(&mut text, key.seed());
        text.push('\n');
        text
    }
}

/// Paths of a client's certificate and key, as in the keyring file. Relative paths start at the
/// directory of that file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Certificates in PEM, the client's own first.
    pub certificate: PathBuf,
    /// Private key in PEM.
    pub key: PathBuf,
}

impl ClientCertificate {
    /// The same paths, resolved for a keyring file at `keyring`.
    pub fn beside(&self, keyring: &Path) -> Self {
        let directory = keyring.parent().unwrap_or(Path::new(""));
        Self { certificate: directory.join(&self.certificate), key: directory.join(&self.key) }
    }
}

/// A path as a keyring has it.
fn path_text(path: &Path) -> Result<&str, KeyringError> {
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    let fits =
        |text: &&str| (1..=PATH_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain);
    path.to_str().filter(fits).ok_or(KeyringError::Path)
}

/// How a client authenticates the nodes of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Trust {
    /// The keyring has neither `ca` nor `insecure_plaintext`. Such a client refuses to connect.
    #[default]
    NotConfigured,
    /// TLS: one of these authorities must have signed the node's certificate. PEM, at most
    /// [`CA_BYTES_MAX`] bytes.
    Authorities(String),
    /// No authentication and no encryption. Allowed on loopback only.
    InsecurePlaintext,
}

impl ClientKeyring {
    pub(crate) fn of_root(
        private: PrivateKey,
        master: PublicKey,
        admission: &Secret,
        backup: &Secret,
    ) -> Self {
        let (principal, private_file, certificate, trust) = Default::default();
        let (admission, backup) = (admission.clone(), Some(backup.clone()));
        let fields = Fields {
            principal,
            private,
            private_file,
            certificate,
            master,
            first_master: master,
            node: None,
            oldest_roster: 0,
            admission,
            backup,
            trust,
        };
        Self { fields: fields.into(), source: None }
    }

    /// Loads the keyring file at `path` and remembers the path.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let bytes = read(path)?;
        std::str::from_utf8(&bytes)
            .map_err(|error| malformed(&bytes, error.valid_up_to()))
            .and_then(|text| Self::parse_in(path.parent().unwrap_or(Path::new("")), text))
            .map(|keyring| Self { source: Some(path.into()), ..keyring })
            .map_err(|error| LoadError::Keyring { path: path.into(), error })
    }

    /// Parses the text of a keyring file. Errors never quote the text.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        Self::parse_in(Path::new(""), text)
    }

    fn parse_in(directory: &Path, text: &str) -> Result<Self, KeyringError> {
        let raw = Raw::parse(text)?;
        let missing = |field| KeyringError::Field { field, why: FieldError::Missing };
        let secret = |field: &'static str, key: Option<HexKey>| {
            key.map(HexKey::secret).transpose().map_err(|why| KeyringError::Field { field, why })
        };
        let private = match (secret("private_key", raw.private_key)?, &raw.private_key_file) {
            (Some(key), None) => key,
            (None, Some(file)) => read_private_key(&directory.join(path_text(file)?))?,
            (None, None) => return Err(missing("private_key")),
            _ => return Err(KeyringError::Contradiction("private_key", "private_key_file")),
        };
        let principal = raw.principal.filter(|name| name != ROOT);
        let principal = principal.as_deref().map(PrincipalName::parse).transpose();
        let principal = principal.map_err(|_| KeyringError::Principal)?;
        let certificate = match (raw.certificate, raw.certificate_key) {
            (Some(certificate), Some(key)) => Some(ClientCertificate { certificate, key }),
            (None, None) => None,
            _ => return Err(KeyringError::Certificate),
        };
        let public = |field: &'static str, text: Option<String>| {
            let invalid = KeyringError::Field { field, why: FieldError::Invalid };
            text.map(|text| PublicKey::parse(&text).ok_or(invalid)).transpose()
        };
        let master = public("master_public_key", raw.master_public_key)?;
        let master = master.ok_or(missing("master_public_key"))?;
        let first_master = public("first_master_public_key", raw.first_master_public_key)?;
        let fields = Fields {
            principal,
            private: PrivateKey::new(*private.bytes()),
            private_file: raw.private_key_file,
            certificate,
            master,
            first_master: first_master.unwrap_or(master),
            node: public("node_public_key", raw.node_public_key)?,
            oldest_roster: raw.oldest_roster,
            admission: secret("admission_key", raw.admission_key)?
                .ok_or(missing("admission_key"))?,
            backup: secret("backup_key", raw.backup_key)?,
            trust: trust(raw.ca, raw.insecure_plaintext)?,
        };
        fields.checked()
    }

    /// Text of the keyring file. It is secret: write it with mode 0600.
    pub fn to_text(&self) -> Zeroizing<String> {
        self.fields.to_text()
    }

    /// How the client authenticates nodes.
    pub fn trust(&self) -> &Trust {
        &self.fields.trust
    }

    /// Copy with another setting for the authentication of nodes. Fails if the text cannot be
    /// stored in a keyring.
    pub fn with_trust(&self, trust: Trust) -> Result<Self, KeyringError> {
        let changed = Fields { trust, ..Fields::clone(&self.fields) }.checked()?;
        Ok(Self { source: self.source.clone(), ..changed })
    }

    /// Text of a keyring of this cluster for a principal; `None`: root. It works once a roster has
    /// the public key.
    pub fn text_for(
        &self,
        principal: Option<&PrincipalName>,
        identity: Identity,
        certificate: Option<ClientCertificate>,
    ) -> Result<Zeroizing<String>, KeyringError> {
        let (private, private_file) = match identity {
            Identity::Key(key) => (key, None),
            // The text has only the path.
            Identity::File(path) => (self.fields.private.clone(), Some(path)),
        };
        let (principal, own) = (principal.cloned(), Fields::clone(&self.fields));
        let backup = own.backup.filter(|_| principal.is_none());
        Ok(Fields { principal, private, private_file, certificate, backup, ..own }
            .checked()?
            .to_text())
    }

    /// The keyring of [`ClientKeyring::text_for`] that contains its `key`.
    pub fn for_principal(&self, principal: Option<&PrincipalName>, key: PrivateKey) -> Self {
        let text = self.text_for(principal, Identity::Key(key), None);
        text.and_then(|text| Self::parse(&text)).expect("a random key is not in use")
    }

    /// Copy that accepts only the rosters from `version` on, of `master` and of its successors.
    /// Release 0.2.0 cannot read it.
    #[must_use]
    pub fn with_oldest_roster(&self, master: PublicKey, version: u64) -> Self {
        let fields = Fields { master, oldest_roster: version, ..Fields::clone(&self.fields) };
        Self { fields: fields.into(), source: self.source.clone() }
    }

    /// Copy that accepts only servers with this identity key; `None`: any with the admission key.
    #[must_use]
    pub fn with_node_key(&self, node: Option<PublicKey>) -> Self {
        let fields = Fields { node, ..Fields::clone(&self.fields) };
        Self { fields: fields.into(), source: self.source.clone() }
    }

    /// Copy with the keys that nodes share with clients. Only root takes the second.
    pub(crate) fn with_shared(
        &self,
        admission: &Secret,
        backup: &Secret,
    ) -> Result<Self, KeyringError> {
        let backup = self.fields.principal.is_none().then(|| backup.clone());
        Fields { admission: admission.clone(), backup, ..Fields::clone(&self.fields) }.checked()
    }

    /// Name of the principal that the keyring belongs to.
    pub fn principal(&self) -> &str {
        self.fields.principal.as_ref().map_or(ROOT, PrincipalName::as_str)
    }

    /// Private key of that principal.
    pub fn private_key(&self) -> &PrivateKey {
        &self.fields.private
    }

    /// Public key of the master key that it trusts. Another one may have replaced that since.
    pub fn master(&self) -> &PublicKey {
        &self.fields.master
    }

    /// Public key of the master key with which its cluster began. It tells clusters apart.
    pub fn first_master(&self) -> &PublicKey {
        &self.fields.first_master
    }

    /// The identity key that nodes must prove, if it names one.
    pub fn node_key(&self) -> Option<PublicKey> {
        self.fields.node
    }

    /// Version of the oldest roster whose keys it accepts. 0: it names none.
    pub fn oldest_roster(&self) -> u64 {
        self.fields.oldest_roster
    }

    /// What opens connections.
    pub fn credential(&self) -> Credential {
        let (principal, key) = (self.principal().to_owned(), self.private_key().clone());
        Credential { principal, key, admission: self.admission_key(), node: self.node_key() }
    }

    /// Certificate and key that the client shows, if any. The paths are resolved.
    pub fn certificate(&self) -> Option<ClientCertificate> {
        let paths = self.fields.certificate.as_ref()?;
        Some(self.source().map_or_else(|| paths.clone(), |keyring| paths.beside(keyring)))
    }

    /// Key for the admission MAC, which nodes verify before they accept a message.
    pub fn admission_key(&self) -> MacKey {
        MacKey::new(*self.fields.admission.bytes())
    }

    /// Key that authenticates backups. Only root has it.
    pub fn backup_key(&self) -> Option<MacKey> {
        self.fields.backup.as_ref().map(|key| BackupKey::of(&MacKey::new(*key.bytes())).mac_key())
    }

    /// File that the keyring was loaded from, if any.
    pub fn source(&self) -> Option<&Path> {
        self.source.as_deref()
    }

    /// Whether `other` has exactly the same content.
    pub fn is_same(&self, other: &Self) -> bool {
        *self.to_text() == *other.to_text()
            && self.private_key().public() == other.private_key().public()
    }
}

impl fmt::Debug for ClientKeyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientKeyring")
            .field("principal", &self.principal())
            .finish_non_exhaustive()
    }
}

impl Fields {
    /// Checks that they can be stored and used together: no secret is zero or occurs twice.
    fn checked(self) -> Result<ClientKeyring, KeyringError> {
        let private = Secret::filled(|out| out.copy_from_slice(self.private.seed()));
        let backup = self.backup.as_ref().map(|key| ("backup_key", key));
        let mut seen = Vec::with_capacity(3);
        let all = [("private_key", &private), ("admission_key", &self.admission)];
        for (field, secret) in all.into_iter().chain(backup) {
            check(secret, &mut seen).map_err(|why| KeyringError::Field { field, why })?;
        }
        if self.certificate.is_some() && self.principal.is_none() {
            return Err(KeyringError::Certificate);
        }
        self.paths().try_for_each(|(_, path)| path_text(path).map(drop))?;
        if let Trust::Authorities(pem) = &self.trust {
            check_authorities(pem)?;
        }
        Ok(ClientKeyring { fields: Arc::new(self), source: None })
    }

    fn paths(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let certificate = self.certificate.iter();
        let certificate = certificate
            .flat_map(|it| [("certificate", &it.certificate), ("certificate_key", &it.key)]);
        self.private_file.iter().map(|path| ("private_key_file", path)).chain(certificate)
    }

    fn to_text(&self) -> Zeroizing<String> {
        let mut text = text_with_capacity(TEXT_BYTES);
        text.push_str("# SwarmMQ keyring for clients. It is the identity of one principal.\n");
        text.push_str(&format!("version = {VERSION}\n"));
        self.principal.iter().for_each(|name| push_text(&mut text, "principal", name));
        if self.private_file.is_none() {
            push_hex(&mut text, "private_key", self.private.seed());
        }
        self.paths().for_each(|(field, path)| push_text(&mut text, field, path.display()));
        push_text(&mut text, "master_public_key", self.master);
        if self.first_master != self.master {
            push_text(&mut text, "first_master_public_key", self.first_master);
        }
        self.node.iter().for_each(|key| push_text(&mut text, "node_public_key", key));
        if self.oldest_roster > 0 {
            text.push_str(&format!("oldest_roster = {}\n", self.oldest_roster));
        }
        push_hex(&mut text, "admission_key", self.admission.bytes());
        self.backup.iter().for_each(|key| push_hex(&mut text, "backup_key", key.bytes()));
        match &self.trust {
            Trust::NotConfigured => {}
            Trust::Authorities(pem) => text.extend(["ca = \"\"\"\n", pem, "\"\"\"\n"]),
            Trust::InsecurePlaintext => text.push_str("insecure_plaintext = true\n"),
        }
        text
    }
}

fn read_private_key(path: &Path) -> Result<Secret, KeyringError> {
    let bytes = read(path).map_err(|error| match error {
        LoadError::File { path, kind } => KeyringError::PrivateKeyFile(path, kind),
        LoadError::Keyring { error, .. } => error,
    })?;
    secret_of_text("private_key_file", str::from_utf8(&bytes).unwrap_or_default())
}

fn trust(ca: Option<String>, insecure_plaintext: bool) -> Result<Trust, KeyringError> {
    match (ca, insecure_plaintext) {
        (None, false) => Ok(Trust::NotConfigured),
        (None, true) => Ok(Trust::InsecurePlaintext),
        (Some(_), true) => Err(KeyringError::Contradiction("ca", "insecure_plaintext")),
        // TOML keeps the line ends of the file inside a string.
        (Some(pem), false) => Ok(Trust::Authorities(pem.replace("\r\n", "\n"))),
    }
}

/// Checks only that the text can be stored and read back unchanged. Whether the certificates are
/// valid is checked when they are used.
fn check_authorities(pem: &str) -> Result<(), KeyringError> {
    let is_plain = |byte: u8| matches!(byte, b'\n' | b' '..=b'~') && byte != b'"' && byte != b'\\';
    let fits = pem.len() <= CA_BYTES_MAX
        && pem.contains("-----BEGIN CERTIFICATE-----")
        && pem.ends_with('\n')
        && pem.bytes().all(is_plain);
    if fits { Ok(()) } else { Err(KeyringError::Authorities) }
}

/// The fields that say what kind of file a text is.
#[derive(Deserialize)]
struct Kind {
    version: Option<i64>,
    access_token: Option<de::IgnoredAny>,
    roster: Option<de::IgnoredAny>,
    peer_secret: Option<de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    #[serde(rename = "version")]
    _version: i64,
    principal: Option<String>,
    private_key: Option<HexKey>,
    private_key_file: Option<PathBuf>,
    certificate: Option<PathBuf>,
    certificate_key: Option<PathBuf>,
    master_public_key: Option<String>,
    first_master_public_key: Option<String>,
    node_public_key: Option<String>,
    #[serde(default)]
    oldest_roster: u64,
    admission_key: Option<HexKey>,
    backup_key: Option<HexKey>,
    ca: Option<String>,
    #[serde(default)]
    insecure_plaintext: bool,
}

impl Raw {
    fn parse(text: &str) -> Result<Self, KeyringError> {
        let malformed = |error: toml::de::Error| {
            // The message of the TOML library would quote values, which are secrets here.
            malformed(text.as_bytes(), error.span().map_or(0, |span| span.start))
        };
        match toml::from_str(text).map_err(malformed)? {
            Kind { version: None, .. } => {
                Err(KeyringError::Field { field: "version", why: FieldError::Missing })
            }
            Kind { version: Some(version), .. } if version != VERSION => {
                Err(KeyringError::Version(version))
            }
            Kind { access_token: Some(_), .. } => Err(KeyringError::Retired),
            Kind { roster: Some(_), .. } => Err(KeyringError::NodeKeyring),
            Kind { peer_secret: Some(_), .. } => Err(KeyringError::PeerSecret),
            Kind { .. } => toml::from_str(text).map_err(malformed),
        }
    }
}

#[cfg(test)]
#[path = "keyring_tests.rs"]
mod tests;
