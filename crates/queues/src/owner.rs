//! The principal that a producer, and so a message, belongs to.

use swarmmq_codec::wrappers;
use swarmmq_protocol::{
    id::{Address, ProducerId},
    mac::{self, OWNER_SHIFT},
    principal::PrincipalName,
};

/// The principal that a producer belongs to: the first 48 bits of its id. Nodes have checked them
/// (see [`mac::owned_by`]), so no principal can use those of another. Root can use any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner(pub [u8; 6]);

wrappers!(Owner);

const _: () = assert!(u128::BITS - OWNER_SHIFT == 8 * size_of::<Owner>() as u32);

impl Owner {
    /// Owner of `producer`.
    pub fn of(producer: ProducerId) -> Self {
        let [a, b, c, d, e, f, ..] = producer.0.to_be_bytes();
        Self([a, b, c, d, e, f])
    }

    /// Whose limits a message of `producer` counts for. A reply counts for its requester, because
    /// only that one can make it go.
    pub(crate) fn of_message(address: &Address, producer: ProducerId) -> Self {
        Self::of_replies(address).unwrap_or_else(|| Self::of(producer))
    }

    /// The requester, if this is a reply address.
    pub fn of_replies(address: &Address) -> Option<Self> {
        address.reply_parts().map(|it| Self::of(mac::owned_by(it.requester, ProducerId(0))))
    }

    /// The lowest id that its producers can have.
    pub(crate) fn first_producer(self) -> ProducerId {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&self.0);
        ProducerId(u128::from_be_bytes(bytes))
    }

    /// Owner of all producers of a principal. Cost: one hash.
    pub fn named(name: &PrincipalName) -> Self {
        Self::of(mac::owned_by(name.as_str(), ProducerId(0)))
    }
}
