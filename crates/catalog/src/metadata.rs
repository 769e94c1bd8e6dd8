//! Bytes that clients store with an address, changed by compare-and-set.

use bytes::Bytes;
use swarmmq_admin::address::Metadata;
use swarmmq_protocol::{error::Code, id::Address};
use swarmmq_queues::outcome::Outcome;

use crate::Catalog;

impl Catalog {
    pub(crate) fn set_metadata(&mut self, address: &Address, new: &Metadata) -> Outcome {
        if !self.addresses.contains_key(address) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        let old = self.metadata.get(address);
        // A repetition of the same request has succeeded.
        if old.is_some_and(|old| old.content == new.content) {
            return Outcome::Done;
        }
        if old.map_or(0, |old| old.version) != new.version {
            return Outcome::Refused(Code::Exists);
        }
        self.metadata_version += 1;
        // A copy, because the content would keep its whole entry in memory.
        let content = Bytes::copy_from_slice(&new.content);
        let metadata = Metadata { version: self.metadata_version, content };
        self.metadata.insert(address.clone(), metadata);
        Outcome::Done
    }
}
