//! The keyring file of clients, with every key that a client needs.
//!
//! ```toml
//! version = 1
//! access_token = "64 hex digits"     # opens connections; nodes have root's
//! principal = "till-7"               # owner of the token; root without this line
//! certificate = "till-7.crt"         # with certificate_key: replaces the token
//! admission_key = "64 hex digits"    # signs the admission MAC; nodes have it
//! routing_key = "64 hex digits"      # hashes message keys; never changes
//! current_key = 1                    # encrypts new messages until another key becomes active
//! retired_keys = []                  # numbers of removed keys; optional
//! ca = """PEM"""                     # authorities that sign the nodes' certificates
//! insecure_plaintext = true          # instead of `ca`: no TLS, on loopback only
//!
//! [[payload_keys]]                   # decrypt messages; no node ever has one
//! id = 1
//! created_at_ms = 1763964000000
//! activates_at_ms = 1763964000000    # encrypts from then on; optional
//! key = "64 hex digits"
//! ```
//!
//! `lifecycle.rs` decides which key encrypts, and adds and removes keys. `node_keyring.rs` has the
//! file of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Deserializer, de};
use swarmmq_protocol::{
    id::{ClusterId, KeyId},
    mac::{MacKey, certified_key, principal_token},
    principal::{PrincipalName, ROOT},
    time::WallTime,
};
use zeroize::Zeroizing;

use crate::{
    derive::Secret,
    lifecycle::{RETIRED_KEYS_MAX, retired_from},
};

/// Version of the file format, as in its first line.
pub(crate) const VERSION: i64 = 1;
/// Field with the secret that nodes prove to each other. It must never be in a client's keyring.
const PEER_SECRET: &str = "peer_secret";
/// Largest keyring file, in bytes. [`PAYLOAD_KEYS_MAX`] keys fit into it.
const FILE_BYTES_MAX: usize = 128 << 10;
/// Most payload keys in a keyring. One new key per week fills it in nearly five years.
pub const PAYLOAD_KEYS_MAX: usize = 256;
/// Buffer space for the text of one payload key. With enough space, writing never moves secrets to
/// a larger buffer.
const PAYLOAD_KEY_TEXT_BYTES: usize = 240;
/// Buffer space for the number of one retired key.
const RETIRED_KEY_TEXT_BYTES: usize = 12;
/// Largest text of authorities, in bytes: about ten certificates.
pub const CA_BYTES_MAX: usize = 16 << 10;
/// Longest path of a certificate or its key, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// Buffer space for everything else.
const OTHER_TEXT_BYTES: usize = 1024 + CA_BYTES_MAX + 2 * PATH_BYTES_MAX;
const _: () = assert!(
    OTHER_TEXT_BYTES
        + PAYLOAD_KEYS_MAX * PAYLOAD_KEY_TEXT_BYTES
        + RETIRED_KEYS_MAX * RETIRED_KEY_TEXT_BYTES
        <= FILE_BYTES_MAX
);

/// Keys and trust settings of a client. Cheap to clone. The secrets exist only once and are
/// overwritten when the last clone is dropped.
#[derive(Clone)]
pub struct ClientKeyring {
    keys: Arc<Keys>,
    /// File that the keyring was loaded from.
    source: Option<Arc<Path>>,
}

#[derive(Clone)]
pub(crate) struct Keys {
    /// `None`: root.
    pub(crate) principal: Option<PrincipalName>,
    pub(crate) credential: Credential,
    pub(crate) admission: Secret,
    pub(crate) routing: Secret,
    pub(crate) current: KeyId,
    pub(crate) payload: BTreeMap<KeyId, PayloadKey>,
    /// Numbers of removed keys. They are not reused.
    pub(crate) retired: BTreeSet<KeyId>,
    /// How the client authenticates nodes.
    pub(crate) trust: Trust,
}

/// Credential of the principal.
#[derive(Clone)]
pub(crate) enum Credential {
    Token(Secret),
    Certificate(ClientCertificate),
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

    fn texts(&self) -> Result<[&str; 2], KeyringError> {
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
        let fits =
            |text: &&str| (1..=PATH_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain);
        let certificate = self.certificate.to_str().filter(fits).ok_or(KeyringError::Path)?;
        let key = self.key.to_str().filter(fits).ok_or(KeyringError::Path)?;
        Ok([certificate, key])
    }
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

#[derive(Clone)]
pub(crate) struct PayloadKey {
    pub(crate) secret: Secret,
    pub(crate) created_at: WallTime,
    pub(crate) activates_at: Option<WallTime>,
}

impl ClientKeyring {
    /// Generates a new keyring with payload key 1.
    ///
    /// * `random` fills its argument with unpredictable bytes. It is called once per secret.
    /// * Fails if a secret is zero or repeats another one, so that a broken random number generator
    ///   is detected.
    pub fn generate(
        created_at: WallTime,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Self, KeyringError> {
        let mut secret = || Secret::filled(|out| random(out));
        let keys = Keys {
            trust: Trust::NotConfigured,
            principal: None,
            credential: Credential::Token(secret()),
            admission: secret(),
            routing: secret(),
            current: KeyId(1),
            payload: BTreeMap::from([(
                KeyId(1),
                PayloadKey { secret: secret(), created_at, activates_at: None },
            )]),
            retired: BTreeSet::new(),
        };
        keys.checked()
    }

    /// Loads the keyring file at `path` and remembers the path.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let bytes = read(path)?;
        std::str::from_utf8(&bytes)
            .map_err(|error| malformed(&bytes, error.valid_up_to()))
            .and_then(Self::parse)
            .map(|keyring| Self { source: Some(path.into()), ..keyring })
            .map_err(|error| LoadError::Keyring { path: path.into(), error })
    }

    /// Parses the text of a keyring file. Errors never quote the text.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        let malformed = |error: toml::de::Error| {
            // The message of the TOML library would quote values, which are secrets here.
            malformed(text.as_bytes(), error.span().map_or(0, |span| span.start))
        };
        let version = toml::from_str::<Version>(text).map_err(malformed)?.version;
        match version {
            None => return Err(KeyringError::Field { field: "version", why: FieldError::Missing }),
            Some(VERSION) => {}
            Some(version) => return Err(KeyringError::Version(version)),
        }
        let raw = toml::from_str::<Raw>(text).map_err(malformed)?;
        if raw.routing_key.is_none() && raw.payload_keys.is_empty() && raw.admission_key.is_some() {
            return Err(KeyringError::NodeKeyring);
        }
        if raw.peer_secret.is_some() {
            return Err(KeyringError::PeerSecret);
        }
        let trust = trust(raw.ca, raw.insecure_plaintext)?;
        let payload = RawPayloadKey::all(raw.payload_keys)?;
        let retired = retired_from(raw.retired_keys, &payload)?;
        let field = |field: &'static str, key: Option<HexKey>| {
            key.map_or(Err(FieldError::Missing), HexKey::secret)
                .map_err(|why| KeyringError::Field { field, why })
        };
        let current = raw
            .current_key
            .ok_or(KeyringError::Field { field: "current_key", why: FieldError::Missing })?;
        let principal = raw.principal.filter(|name| name != ROOT);
        let principal = principal.as_deref().map(PrincipalName::parse).transpose();
        let principal = principal.map_err(|_| KeyringError::Principal)?;
        let credential = match (raw.access_token, raw.certificate, raw.certificate_key) {
            (None, Some(certificate), Some(key)) if principal.is_some() => {
                let paths = ClientCertificate { certificate: certificate.into(), key: key.into() };
                paths.texts()?;
                Credential::Certificate(paths)
            }
            (token, None, None) => Credential::Token(field("access_token", token)?),
            _ => return Err(KeyringError::Certificate),
        };
        let keys = Keys {
            trust: Trust::NotConfigured,
            principal,
            credential,
            admission: field("admission_key", raw.admission_key)?,
            routing: field("routing_key", raw.routing_key)?,
            current: KeyId(current),
            payload,
            retired,
        };
        keys.checked()?.with_trust(trust)
    }

    /// Text of the keyring file. It is secret: write it with mode 0600.
    pub fn to_text(&self) -> Zeroizing<String> {
        let keys = self.keys();
        let mut text = text_with_capacity(
            OTHER_TEXT_BYTES
                + keys.payload.len() * PAYLOAD_KEY_TEXT_BYTES
                + keys.retired.len() * RETIRED_KEY_TEXT_BYTES,
        );
        text.push_str("# SwarmMQ keyring for clients. It allows reading and sending messages.\n");
        push_version(&mut text);
        match &keys.credential {
            Credential::Token(token) => push_hex(&mut text, "access_token", token),
            Credential::Certificate(paths) => {
                let [certificate, key] =
                    paths.texts().expect("checked when the keyring was created");
                writeln!(text, "certificate = \"{certificate}\"\ncertificate_key = \"{key}\"")
                    .expect("writing to a string cannot fail");
            }
        }
        push_hex(&mut text, "admission_key", &keys.admission);
        if let Some(principal) = &keys.principal {
            writeln!(text, "principal = \"{principal}\"").expect("writing to a string cannot fail");
        }
        push_hex(&mut text, "routing_key", &keys.routing);
        push_number(&mut text, "current_key", keys.current.0.into());
        if !keys.retired.is_empty() {
            let retired: Vec<u32> = keys.retired.iter().map(|id| id.0).collect();
            writeln!(text, "retired_keys = {retired:?}").expect("writing to a string cannot fail");
        }
        match &keys.trust {
            Trust::NotConfigured => {}
            Trust::Authorities(pem) => {
                text.push_str("ca = \"\"\"\n");
                text.push_str(pem);
                text.push_str("\"\"\"\n");
            }
            Trust::InsecurePlaintext => text.push_str("insecure_plaintext = true\n"),
        }
        for (id, key) in &keys.payload {
            push_payload_key(&mut text, *id, key);
        }
        text
    }

    /// How the client authenticates nodes.
    pub fn trust(&self) -> &Trust {
        &self.keys.trust
    }

    /// Copy with another setting for the authentication of nodes. Fails if the text cannot be
    /// stored in a keyring.
    pub fn with_trust(&self, trust: Trust) -> Result<Self, KeyringError> {
        if let Trust::Authorities(pem) = &trust {
            check_authorities(pem)?;
        }
        let keys = Keys { trust, ..self.keys().clone() };
        Ok(Self { keys: Arc::new(keys), source: self.source.clone() })
    }

    /// Copy for another principal of `cluster`, with its token of this `generation`.
    ///
    /// * Works only with root's keyring. No other token can derive tokens.
    pub fn for_principal(
        &self,
        cluster: ClusterId,
        name: &PrincipalName,
        generation: u64,
    ) -> Result<Self, KeyringError> {
        let keys = self.keys();
        keys.root_token()?;
        let token = principal_token(&self.access_token(), cluster, name.as_str(), generation);
        let credential = Credential::Token(Secret::filled(|out| out.copy_from_slice(&token[..])));
        Keys { principal: Some(name.clone()), credential, ..keys.clone() }.checked()
    }

    /// Copy for another principal that authenticates with a certificate.
    pub fn for_certificate(
        &self,
        name: &PrincipalName,
        certificate: ClientCertificate,
    ) -> Result<Self, KeyringError> {
        let keys = self.keys();
        keys.root_token()?;
        certificate.texts()?;
        let credential = Credential::Certificate(certificate);
        Keys { principal: Some(name.clone()), credential, ..keys.clone() }.checked()
    }

    /// Name of the principal that the keyring belongs to.
    pub fn principal(&self) -> &str {
        self.keys.principal.as_ref().map_or(ROOT, PrincipalName::as_str)
    }

    /// Token of [`ClientKeyring::principal`], which opens connections. With a certificate: the key
    /// that replaces the token.
    pub fn access_token(&self) -> MacKey {
        match &self.keys.credential {
            Credential::Token(token) => MacKey::new(*token.bytes()),
            Credential::Certificate(_) => certified_key(self.principal()),
        }
    }

    /// Certificate and key that replace the token, if any. The paths are resolved.
    pub fn certificate(&self) -> Option<ClientCertificate> {
        match &self.keys.credential {
            Credential::Token(_) => None,
            Credential::Certificate(paths) => {
                Some(self.source().map_or_else(|| paths.clone(), |keyring| paths.beside(keyring)))
            }
        }
    }

    /// Key for the admission MAC, which nodes verify before they accept a message.
    pub fn admission_key(&self) -> MacKey {
        MacKey::new(*self.keys.admission.bytes())
    }

    /// Key for hashing message keys. It never changes; otherwise keys would move to other shards.
    pub fn routing_key(&self) -> MacKey {
        MacKey::new(*self.keys.routing.bytes())
    }

    /// Payload key that encrypts until another one becomes active; see
    /// [`ClientKeyring::sealing_key`].
    pub fn current_key(&self) -> KeyId {
        self.keys.current
    }

    /// File that the keyring was loaded from, if any.
    pub fn source(&self) -> Option<&Path> {
        self.source.as_deref()
    }

    pub(crate) fn payload_key(&self, id: KeyId) -> Option<&Secret> {
        self.keys.payload.get(&id).map(|key| &key.secret)
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }
}

impl fmt::Debug for ClientKeyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u32> = self.keys.payload.keys().map(|id| id.0).collect();
        f.debug_struct("ClientKeyring")
            .field("principal", &self.principal())
            .field("current_key", &self.keys.current.0)
            .field("payload_keys", &ids)
            .finish_non_exhaustive()
    }
}

impl Keys {
    /// Root's token. Other tokens cannot derive tokens, so any other keyring is an error.
    pub(crate) fn root_token(&self) -> Result<&Secret, KeyringError> {
        match &self.credential {
            Credential::Token(token) if self.principal.is_none() => Ok(token),
            _ => Err(KeyringError::NotRoot),
        }
    }

    /// Checks that the keys can be used together: no secret is zero or occurs twice, and the
    /// current key exists.
    pub(crate) fn checked(self) -> Result<ClientKeyring, KeyringError> {
        let mut seen = Vec::with_capacity(3 + self.payload.len());
        let token = match &self.credential {
            Credential::Token(token) => Some(("access_token", token)),
            Credential::Certificate(_) => None,
        };
        let others = [("admission_key", &self.admission), ("routing_key", &self.routing)];
        for (field, secret) in token.into_iter().chain(others) {
            check(secret, &mut seen).map_err(|why| KeyringError::Field { field, why })?;
        }
        for (id, key) in &self.payload {
            check(&key.secret, &mut seen)
                .map_err(|why| KeyringError::PayloadKey { id: *id, why })?;
        }
        if !self.payload.contains_key(&self.current) {
            return Err(KeyringError::NoCurrentKey(self.current));
        }
        Ok(ClientKeyring { keys: Arc::new(self), source: None })
    }
}

fn trust(ca: Option<String>, insecure_plaintext: bool) -> Result<Trust, KeyringError> {
    match (ca, insecure_plaintext) {
        (None, false) => Ok(Trust::NotConfigured),
        (None, true) => Ok(Trust::InsecurePlaintext),
        (Some(_), true) => Err(KeyringError::Contradiction),
        (Some(pem), false) => check_authorities(&pem).map(|()| Trust::Authorities(pem)),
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

/// Checks that a secret is neither zero nor one of `seen`. If a payload key were equal to the
/// admission key, every node would have it.
pub(crate) fn check<'a>(secret: &'a Secret, seen: &mut Vec<&'a Secret>) -> Result<(), FieldError> {
    if secret.is_zero() {
        return Err(FieldError::Zero);
    }
    if seen.iter().any(|other| other.bytes() == secret.bytes()) {
        return Err(FieldError::Repeated);
    }
    seen.push(secret);
    Ok(())
}

/// Reason why a keyring file could not be loaded. Nothing changed. Blame: configuration.
#[derive(Debug, PartialEq, Eq)]
pub enum LoadError {
    /// The file could not be read.
    File {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        kind: io::ErrorKind,
    },
    /// The file is not a valid keyring.
    Keyring {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong with the content.
        error: KeyringError,
    },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, kind: io::ErrorKind::NotFound } => {
                write!(
                    f,
                    "there is no keyring at {}; an administrator of the cluster makes one with `swarmmq access add`",
                    path.display()
                )
            }
            Self::File { path, kind: io::ErrorKind::PermissionDenied } => {
                write!(f, "this user may not read the keyring {}", path.display())
            }
            Self::File { path, kind } => {
                write!(f, "cannot read the keyring {}: {kind}", path.display())
            }
            Self::Keyring { path, error } => write!(f, "keyring {}: {error}", path.display()),
        }
    }
}

impl std::error::Error for LoadError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::File { .. } => None,
            Self::Keyring { error, .. } => Some(error),
        }
    }
}

/// Reason why a text is not a valid client keyring. It never contains a part of a key. Nothing
/// changed. Blame: configuration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The text does not have the expected form from this line on.
    #[error("line {line} is malformed (not shown because it may contain a key)")]
    Malformed {
        /// Number of the line, from 1.
        line: usize,
    },
    /// The file was written by another version of SwarmMQ.
    #[error("version {0}, but this program reads version {VERSION}")]
    Version(i64),
    /// The text is a node's keyring. Without payload keys a client can neither encrypt nor decrypt.
    #[error("this is a node's keyring; a client needs the file client.keyring")]
    NodeKeyring,
    /// The text contains the secret between nodes. Its owner could impersonate a node, so clients
    /// must not have it.
    #[error("{PEER_SECRET} is for nodes only; remove it from the client's keyring")]
    PeerSecret,
    /// A field has an invalid value.
    #[error("{field} {why}")]
    Field {
        /// Name of the field.
        field: &'static str,
        /// What is wrong with it.
        why: FieldError,
    },
    /// A payload key has an invalid value.
    #[error("payload key {} {why}", .id.0)]
    PayloadKey {
        /// Number of the key.
        id: KeyId,
        /// What is wrong with it.
        why: FieldError,
    },
    /// `principal` is not a valid name.
    #[error("principal is not a valid principal name")]
    Principal,
    /// The keyring does not belong to root, so its token cannot derive others.
    #[error("this keyring is not root's; only root's token can derive others")]
    NotRoot,
    /// Two payload keys have this number.
    #[error("two payload keys have the id {}", .0.0)]
    DuplicateId(KeyId),
    /// A payload key in the file is also listed as retired.
    #[error("payload key {} is also listed in retired_keys", .0.0)]
    RetiredKey(KeyId),
    /// There is no payload key with the number in `current_key`.
    #[error("current_key is {}, but there is no payload key {}", .0.0, .0.0)]
    NoCurrentKey(KeyId),
    /// The file has more than [`PAYLOAD_KEYS_MAX`] payload keys.
    #[error("{0} payload keys where at most {PAYLOAD_KEYS_MAX} are allowed")]
    TooManyKeys(usize),
    /// The file is far larger than any keyring. The rest was not read.
    #[error("larger than {FILE_BYTES_MAX} bytes")]
    TooLarge,
    /// The file needs either an access token, or a certificate with its key and a named principal.
    /// It has neither or both.
    #[error("it needs either access_token, or principal, certificate and certificate_key together")]
    Certificate,
    /// The path of a certificate or key cannot be stored in a keyring.
    #[error(
        "certificate and certificate_key must be paths of 1 to {PATH_BYTES_MAX} printable ASCII characters"
    )]
    Path,
    /// `ca` does not contain certificates in PEM, or is longer than [`CA_BYTES_MAX`].
    #[error("ca must contain certificates in PEM, at most {CA_BYTES_MAX} bytes")]
    Authorities,
    /// The file has both `ca` and `insecure_plaintext`. Only one of them is allowed.
    #[error("it has both ca and insecure_plaintext: remove one of them")]
    Contradiction,
}

/// What is wrong with one field of a keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldError {
    /// The field is missing.
    Missing,
    /// The value does not consist of 64 hex digits.
    NotHex,
    /// All bits are zero. That is a placeholder, not a key.
    Zero,
    /// Another key of the file has the same bytes. Anyone who has one of them would have both.
    Repeated,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "is missing",
            Self::NotHex => "is not 64 hex digits",
            Self::Zero => "is all zeros, which is not a valid key",
            Self::Repeated => "has the same bytes as another key of this file",
        })
    }
}

#[derive(Deserialize)]
struct Version {
    version: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    #[serde(rename = "version")]
    _version: i64,
    access_token: Option<HexKey>,
    certificate: Option<String>,
    certificate_key: Option<String>,
    principal: Option<String>,
    admission_key: Option<HexKey>,
    peer_secret: Option<de::IgnoredAny>,
    routing_key: Option<HexKey>,
    current_key: Option<u32>,
    ca: Option<String>,
    #[serde(default)]
    insecure_plaintext: bool,
    #[serde(default)]
    retired_keys: Vec<u32>,
    #[serde(default)]
    payload_keys: Vec<RawPayloadKey>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawPayloadKey {
    id: u32,
    created_at_ms: u64,
    activates_at_ms: Option<u64>,
    key: HexKey,
}

impl RawPayloadKey {
    /// Converts the payload keys of a file.
    pub(crate) fn all(raw: Vec<Self>) -> Result<BTreeMap<KeyId, PayloadKey>, KeyringError> {
        if raw.len() > PAYLOAD_KEYS_MAX {
            return Err(KeyringError::TooManyKeys(raw.len()));
        }
        let mut keys = BTreeMap::new();
        for entry in raw {
            let id = KeyId(entry.id);
            let secret = entry.key.secret().map_err(|why| KeyringError::PayloadKey { id, why })?;
            let created_at = WallTime(entry.created_at_ms);
            let activates_at = entry.activates_at_ms.map(WallTime);
            if keys.insert(id, PayloadKey { secret, created_at, activates_at }).is_some() {
                return Err(KeyringError::DuplicateId(id));
            }
        }
        Ok(keys)
    }
}

/// A string that should have 64 hex digits. `None` if it has not, so that the error can name the
/// field.
pub(crate) struct HexKey(Option<Secret>);

impl HexKey {
    pub(crate) fn secret(self) -> Result<Secret, FieldError> {
        self.0.ok_or(FieldError::NotHex)
    }
}

impl<'de> Deserialize<'de> for HexKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl de::Visitor<'_> for Visitor {
            type Value = HexKey;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("64 hex digits")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<HexKey, E> {
                Ok(HexKey(secret_from_hex(text)))
            }
        }
        deserializer.deserialize_str(Visitor)
    }
}

/// Reads a file that may contain keys.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, LoadError> {
    let unreadable = |error: io::Error| LoadError::File { path: path.into(), kind: error.kind() };
    // The buffer has its final size from the start. A growing buffer would leave copies of the
    // secrets behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX + 1));
    let file = File::open(path).map_err(unreadable)?;
    file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(LoadError::Keyring { path: path.into(), error: KeyringError::TooLarge });
    }
    Ok(bytes)
}

fn secret_from_hex(text: &str) -> Option<Secret> {
    if text.len() != 64 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let digit = |c: u8| (c as char).to_digit(16).expect("all are hex digits, checked above") as u8;
    Some(Secret::filled(|out| {
        for (byte, pair) in out.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
            *byte = digit(pair[0]) << 4 | digit(pair[1]);
        }
    }))
}

pub(crate) fn malformed(text: &[u8], at: usize) -> KeyringError {
    let before = &text[..at.min(text.len())];
    KeyringError::Malformed { line: 1 + before.iter().filter(|byte| **byte == b'\n').count() }
}

pub(crate) fn text_with_capacity(bytes: usize) -> Zeroizing<String> {
    Zeroizing::new(String::with_capacity(bytes))
}

fn push_version(text: &mut String) {
    push_number(text, "version", VERSION.unsigned_abs());
}

pub(crate) fn push_number(text: &mut String, field: &str, number: u64) {
    // Larger integers do not exist in TOML.
    let number = number.min(i64::MAX as u64);
    writeln!(text, "{field} = {number}").expect("writing to a string cannot fail");
}

/// Appends a payload key to a text with enough buffer space.
pub(crate) fn push_payload_key(text: &mut String, id: KeyId, key: &PayloadKey) {
    text.push_str("\n[[payload_keys]]\n");
    push_number(text, "id", id.0.into());
    push_number(text, "created_at_ms", key.created_at.0);
    if let Some(at) = key.activates_at {
        push_number(text, "activates_at_ms", at.0);
    }
    push_hex(text, "key", &key.secret);
}

pub(crate) fn push_hex(text: &mut String, field: &str, secret: &Secret) {
    let capacity = text.capacity();
    text.push_str(field);
    text.push_str(" = \"");
    for byte in secret.bytes() {
        write!(text, "{byte:02x}").expect("writing to a string cannot fail");
    }
    text.push_str("\"\n");
    assert_eq!(text.capacity(), capacity, "the buffer grew and left secrets behind");
}

#[cfg(test)]
#[path = "keyring_tests.rs"]
mod tests;
