//! Reads and writes big-endian values. Every length is checked against the remaining bytes before
//! anything is allocated.

use bytes::{BufMut, Bytes, BytesMut};

use crate::id::{Address, GroupName, ProducerName};

/// Reason why bytes from outside cannot be decoded. Nothing changed. Blame: the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end in the middle of a value.
    #[error("the bytes end too early")]
    Truncated,
    /// This many bytes follow the last value.
    #[error("{0} bytes too many")]
    TrailingBytes(usize),
    /// A field has a value that this version does not know or allow. Contains the field's name.
    #[error("{0} has a value that is not allowed")]
    Invalid(&'static str),
    /// A count or length exceeds its limit. Contains the field's name.
    #[error("{0} is above its limit")]
    TooLarge(&'static str),
    /// The peer runs a later release. Contains what this one does not know, and its number.
    #[error("{0} {1} is from a later release than this one: upgrade the end that refuses it")]
    Unsupported(&'static str, u8),
}

/// Reads values from a shared buffer without copying it.
#[derive(Debug)]
pub struct Reader {
    bytes: Bytes,
    keeps: bool,
}

impl Reader {
    /// Starts at the first byte.
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes, keeps: true }
    }

    /// Starts at the first byte and only checks whether everything can be decoded. Lists come out
    /// empty. Texts do not, because their readers may parse them.
    pub fn checking(bytes: Bytes) -> Self {
        Self { bytes, keeps: false }
    }

    /// Number of bytes that are not read yet.
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// The next `count` bytes, without a copy.
    pub fn take(&mut self, count: usize) -> Result<Bytes, DecodeError> {
        if count > self.bytes.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(self.bytes.split_to(count))
    }

    /// All remaining bytes, without a copy.
    pub fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes)
    }

    /// The remaining bytes, without reading them.
    pub fn peek(&self) -> &[u8] {
        &self.bytes
    }

    /// The next `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let found = self.bytes.get(..N).ok_or(DecodeError::Truncated)?;
        let array = found.try_into().expect("the slice has exactly N bytes");
        bytes::Buf::advance(&mut self.bytes, N);
        Ok(array)
    }

    /// Reads one byte.
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads two bytes, big-endian.
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_be_bytes)
    }

    /// Reads four bytes, big-endian.
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_be_bytes)
    }

    /// Reads eight bytes, big-endian.
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads sixteen bytes, big-endian.
    pub fn u128(&mut self) -> Result<u128, DecodeError> {
        self.array().map(u128::from_be_bytes)
    }

    /// Reads a byte that must be 0 or 1.
    pub fn flag(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid(field)),
        }
    }

    /// Checks that `count` items of at least `item_bytes` each fit into the remaining bytes, and
    /// returns `count`. Callers then never allocate more than the peer has sent.
    pub fn count(
        &self,
        count: usize,
        item_bytes: usize,
        field: &'static str,
    ) -> Result<usize, DecodeError> {
        if count.saturating_mul(item_bytes) > self.bytes.len() {
            return Err(DecodeError::TooLarge(field));
        }
        Ok(count)
    }

    /// Reads `count` items of at least `item_bytes` each with `read`.
    pub fn list<T>(
        &mut self,
        count: usize,
        item_bytes: usize,
        field: &'static str,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.count(count, item_bytes, field)?;
        let mut items = Vec::with_capacity(if self.keeps { count } else { 0 });
        for _ in 0..count {
            let item = read(self)?;
            if self.keeps {
                items.push(item);
            }
        }
        Ok(items)
    }

    /// Reads a text with its length (u8) before it.
    pub fn name(&mut self, field: &'static str) -> Result<String, DecodeError> {
        let length = self.u8()?.into();
        self.owned(length, field)
    }

    /// Reads a text with its length (u16) before it.
    pub fn text(&mut self, field: &'static str) -> Result<String, DecodeError> {
        self.text_within(u16::MAX.into(), field)
    }

    /// Reads a text of at most `bytes_max` bytes with its length (u16) before it.
    pub fn text_within(
        &mut self,
        bytes_max: usize,
        field: &'static str,
    ) -> Result<String, DecodeError> {
        let length = usize::from(self.u16()?);
        if length > bytes_max {
            return Err(DecodeError::TooLarge(field));
        }
        self.owned(length, field)
    }

    fn owned(&mut self, length: usize, field: &'static str) -> Result<String, DecodeError> {
        self.utf8(length, field, str::to_owned)
    }

    fn utf8<T>(
        &mut self,
        length: usize,
        field: &'static str,
        make: impl FnOnce(&str) -> T,
    ) -> Result<T, DecodeError> {
        let bytes = self.take(length)?;
        std::str::from_utf8(&bytes).map(make).map_err(|_| DecodeError::Invalid(field))
    }

    /// Reads an address with its length (u8) before it.
    pub fn address(&mut self) -> Result<Address, DecodeError> {
        let length = self.u8()?.into();
        self.utf8(length, "address", Address::parse_any)?
            .map_err(|_| DecodeError::Invalid("address"))
    }

    /// Reads a group name with its length (u8) before it.
    pub fn group(&mut self) -> Result<GroupName, DecodeError> {
        let length = self.u8()?.into();
        self.utf8(length, "group", GroupName::parse)?.map_err(|_| DecodeError::Invalid("group"))
    }

    /// Reads a producer name with its length (u8) before it.
    pub fn producer_name(&mut self) -> Result<ProducerName, DecodeError> {
        let length = self.u8()?.into();
        self.utf8(length, "producer name", ProducerName::parse)?
            .map_err(|_| DecodeError::Invalid("producer name"))
    }

    /// Checks that no bytes are left.
    pub fn end(&self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::TrailingBytes(self.bytes.len()))
        }
    }
}

/// Writes a text with its length (u8) before it. Texts above 255 bytes are cut between two
/// characters.
pub fn put_name(out: &mut BytesMut, text: &str) {
    let cut = cut_at(text, u8::MAX.into());
    out.put_u8(cut.len() as u8);
    out.put_slice(cut.as_bytes());
}

/// Writes a text with its length (u16) before it. Texts above 65,535 bytes are cut between two
/// characters.
pub fn put_text(out: &mut BytesMut, text: &str) {
    let cut = cut_at(text, u16::MAX.into());
    out.put_u16(cut.len() as u16);
    out.put_slice(cut.as_bytes());
}

/// The longest prefix of `text` that has at most `bytes_max` bytes and ends between two characters.
pub fn cut_at(text: &str, bytes_max: usize) -> &str {
    let mut length = text.len().min(bytes_max);
    while !text.is_char_boundary(length) {
        length -= 1;
    }
    &text[..length]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_checked_against_the_remaining_bytes_before_allocation() {
        let reader = Reader::new(Bytes::from_static(&[0; 100]));
        assert_eq!(reader.count(10, 10, "items"), Ok(10));
        assert_eq!(reader.count(11, 10, "items"), Err(DecodeError::TooLarge("items")));
        assert_eq!(reader.count(usize::MAX, 10, "items"), Err(DecodeError::TooLarge("items")));
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        assert_eq!(cut_at("aä", 2), "a");
        assert_eq!(cut_at("aä", 3), "aä");
    }
}
