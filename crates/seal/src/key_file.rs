//! What all files with keys share: hex digits, reading without leaving copies, and errors that
//! never quote a key.

use std::{
    fmt::{self, Write as _},
    fs::File,
    io,
    path::{Path, PathBuf},
};

use base16ct::HexDisplay;
use serde::{Deserialize, Deserializer, de};
use zeroize::Zeroizing;

use crate::derive::Secret;

/// Version of the format of keyrings, as in their first line.
pub(crate) const VERSION: i64 = 1;
/// Largest file, in bytes.
pub(crate) const FILE_BYTES_MAX: usize = 32 << 10;

/// Checks that a secret is neither zero nor one of `seen`. If a private key were equal to the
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
    /// It has tokens and shared keys.
    #[error(
        "it is from release 0.1.0, which no later release reads; see docs/guides/move-from-0.1.md"
    )]
    Retired,
    /// Two keyrings name different master keys.
    #[error("the keyrings belong to different clusters")]
    AnotherCluster,
    /// The text does not have the expected form from this line on.
    #[error("line {line} is malformed (not shown because it may contain a key)")]
    Malformed {
        /// Number of the line, from 1.
        line: usize,
    },
    /// The file was written by another version of SwarmMQ.
    #[error("version {0}, but this program reads version {VERSION}")]
    Version(i64),
    /// The text is a node's keyring. It has no private key.
    #[error("this is a node's keyring; a client needs the file client.keyring")]
    NodeKeyring,
    /// The text contains the secret between nodes. Its owner could impersonate a node, so clients
    /// must not have it.
    #[error("peer_secret is for nodes only; remove it from the client's keyring")]
    PeerSecret,
    /// A field has an invalid value.
    #[error("{field} {why}")]
    Field {
        /// Name of the field.
        field: &'static str,
        /// What is wrong with it.
        why: FieldError,
    },
    /// `principal` is not a valid name.
    #[error("principal is not a valid principal name")]
    Principal,
    /// The file is far larger than any keyring. The rest was not read.
    #[error("larger than {FILE_BYTES_MAX} bytes")]
    TooLarge,
    /// The file that should have the private key is missing or cannot be read.
    #[error("cannot read its private_key_file {}: {}", .0.display(), .1)]
    PrivateKeyFile(PathBuf, io::ErrorKind),
    /// A certificate lacks its key, or the reverse, or is root's.
    #[error("certificate and certificate_key go together, and root has none")]
    Certificate,
    /// A path cannot be stored in a keyring.
    #[error("the paths in it must have 1 to 1024 printable ASCII characters")]
    Path,
    /// `ca` does not contain certificates in PEM, or is too long.
    #[error("ca must contain certificates in PEM, at most 16 KiB")]
    Authorities,
    /// The file has both of two fields, of which only one is allowed.
    #[error("it has both {0} and {1}: remove one of them")]
    Contradiction(&'static str, &'static str),
}

/// What is wrong with one field of a keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldError {
    /// The field is missing.
    Missing,
    /// The value does not consist of 64 hex digits.
    NotHex,
    /// The value is not a public key, or not a roster that one has signed.
    Invalid,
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
            Self::Invalid => "is damaged",
            Self::Zero => "is all zeros, which is not a valid key",
            Self::Repeated => "has the same bytes as another key of this file",
        })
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
    let bytes = File::open(path).and_then(|file| swarmmq_text::read_bytes(file, FILE_BYTES_MAX));
    bytes.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => {
            LoadError::Keyring { path: path.into(), error: KeyringError::TooLarge }
        }
        kind => LoadError::File { path: path.into(), kind },
    })
}

fn secret_from_hex(text: &str) -> Option<Secret> {
    let mut bytes = Zeroizing::new([0; 32]);
    let decoded = base16ct::mixed::decode(text, &mut *bytes).ok()?;
    (decoded.len() == 32).then(|| Secret::filled(|out| out.copy_from_slice(decoded)))
}

pub(crate) fn malformed(text: &[u8], at: usize) -> KeyringError {
    let before = &text[..at.min(text.len())];
    KeyringError::Malformed { line: 1 + before.iter().filter(|byte| **byte == b'\n').count() }
}

pub(crate) fn text_with_capacity(bytes: usize) -> Zeroizing<String> {
    Zeroizing::new(String::with_capacity(bytes))
}

/// The secret in a text that has nothing else.
pub(crate) fn secret_of_text(field: &'static str, text: &str) -> Result<Secret, KeyringError> {
    let secret = secret_from_hex(text.trim()).ok_or(FieldError::NotHex);
    let secret = secret.and_then(|it| if it.is_zero() { Err(FieldError::Zero) } else { Ok(it) });
    secret.map_err(|why| KeyringError::Field { field, why })
}

/// Appends a field that is no secret.
pub(crate) fn push_text(text: &mut String, field: &str, value: impl fmt::Display) {
    writeln!(text, "{field} = \"{value}\"").expect("writing to a string cannot fail");
}

/// Appends a field to a text with enough buffer space.
pub(crate) fn push_hex(text: &mut String, field: &str, secret: &[u8; 32]) {
    text.push_str(field);
    text.push_str(" = \"");
    push_digits(text, secret);
    text.push_str("\"\n");
}

pub(crate) fn push_digits(text: &mut String, secret: &[u8; 32]) {
    assert!(text.capacity() > text.len() + 64, "a buffer that grows leaves secrets behind");
    write!(text, "{:x}", HexDisplay(secret)).expect("writing to a string cannot fail");
}
