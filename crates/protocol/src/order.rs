//! The order that an address promises.

/// Order that an address promises its consumers. It is fixed when the address is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// First deliveries follow the log. Such an address cannot have several shards.
    #[default]
    Total,
    /// One message of each key is in flight at a time, in order.
    Key,
    /// No order is promised.
    None,
}

impl Order {
    /// Number on the wire and on disk.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Order for a number on the wire or on disk. `None`: unknown number.
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Total),
            1 => Some(Self::Key),
            2 => Some(Self::None),
            _ => None,
        }
    }

    /// Name on the command line and in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Total => "total",
            Self::Key => "key",
            Self::None => "none",
        }
    }

    /// Order with this name.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Total, Self::Key, Self::None].into_iter().find(|order| order.text() == text)
    }
}
