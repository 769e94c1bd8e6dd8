//! Bytes that clients store with an address, changed by compare-and-set.

use bytes::Bytes;
use swarmmq_admin::address::{METADATA_BYTES_MAX, Metadata};
use swarmmq_protocol::{error::Code, id::Address};

use super::{Catalog, event::read_address};
use crate::{
    codec::{Malformed, Reader, put_text},
    outcome::Outcome,
};

impl Catalog {
    pub(super) fn set_metadata(&mut self, address: &Address, new: &Metadata) -> Outcome {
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
        let metadata = Metadata { version: self.metadata_version, content: new.content.clone() };
        self.metadata.insert(address.clone(), metadata);
        Outcome::Done
    }

    /// What snapshots store about metadata. `None`: no address has ever had any.
    pub(crate) fn metadata_to_bytes(&self) -> Option<Vec<u8>> {
        let mut out = Vec::from(self.metadata_version.to_be_bytes());
        self.metadata.iter().for_each(|(address, metadata)| put(&mut out, address, metadata));
        (self.metadata_version > 0).then_some(out)
    }

    pub(crate) fn read_metadata(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let reader = &mut Reader::new(bytes);
        self.metadata_version = reader.u64()?;
        while !reader.is_empty() {
            let (address, metadata) = read(reader)?;
            self.metadata.insert(address, metadata);
        }
        Ok(())
    }
}

pub(super) fn put(out: &mut Vec<u8>, address: &Address, metadata: &Metadata) {
    assert!(metadata.content.len() <= METADATA_BYTES_MAX, "requests and `read` check it");
    put_text(out, address.as_str());
    out.extend_from_slice(&metadata.version.to_be_bytes());
    out.extend_from_slice(&(metadata.content.len() as u32).to_be_bytes());
    out.extend_from_slice(&metadata.content);
}

pub(super) fn read(reader: &mut Reader<'_>) -> Result<(Address, Metadata), Malformed> {
    let (address, version, length) = (read_address(reader)?, reader.u64()?, reader.u32()? as usize);
    if length > METADATA_BYTES_MAX {
        return Err(Malformed);
    }
    Ok((address, Metadata { version, content: Bytes::copy_from_slice(reader.take(length)?) }))
}
