//! Names of principals, and the source addresses that they connect from.

use std::{fmt, sync::Arc};

use crate::id::{NameError, check_name};

/// The built-in principal. It may do everything.
pub const ROOT: &str = "root";

/// Name of a principal: one segment. The built-in names are excluded. Cheap to
/// clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrincipalName(Arc<str>);

impl PrincipalName {
    /// Parses `text` and checks it.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if is_root(text) {
            return Err(NameError::Reserved);
        }
        check_name(text).map(|()| Self(text.into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PrincipalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether `name` is a name of the built-in principal.
pub fn is_root(name: &str) -> bool {
    name == ROOT
}

/// Source address of a connection: IPv6, or IPv4 mapped into IPv6.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source(pub [u8; 16]);

impl Source {
    /// Source with an IPv4 address.
    pub fn v4(octets: [u8; 4]) -> Self {
        let [a, b, c, d] = octets;
        Self([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, a, b, c, d])
    }

    /// The part of the address that a single attacker controls. For IPv6 that is a /64 network.
    #[must_use]
    pub fn network(self) -> Self {
        let Self(mut bytes) = self;
        if self.as_v4().is_none() && bytes[..8] != [0; 8] {
            bytes[8..].fill(0);
        }
        Self(bytes)
    }

    fn as_v4(self) -> Option<[u8; 4]> {
        (self.0[..12] == [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff])
            .then(|| [self.0[12], self.0[13], self.0[14], self.0[15]])
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some([a, b, c, d]) = self.as_v4() {
            return write!(f, "{a}.{b}.{c}.{d}");
        }
        for (at, pair) in self.0.as_chunks().0.iter().enumerate() {
            let colon = if at > 0 { ":" } else { "" };
            write!(f, "{colon}{:x}", u16::from_be_bytes(*pair))?;
        }
        Ok(())
    }
}
