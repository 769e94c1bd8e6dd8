//! Reads values from bytes that cannot be trusted. Every length is checked against the remaining
//! bytes before anything is allocated.

use bytes::{Buf, BufMut, Bytes};

/// Most boxes within each other. It bounds the stack for types that contain themselves.
const NESTING_MAX: u8 = 8;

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
    /// A variant or extension that this release does not know, and its number.
    #[error(
        "{0} {1} is unknown here: if it is from a later release, upgrade the end that refuses it"
    )]
    Unsupported(&'static str, u8),
}

/// Bytes in one piece: [`Bytes`], or a slice for those who only look at them.
pub trait Source: Buf + AsRef<[u8]> {}

impl Source for Bytes {}
impl Source for &[u8] {}

/// Reads values from a buffer without copying it, and never past its end.
#[derive(Debug)]
pub struct Reader<B = Bytes> {
    bytes: B,
    total: usize,
    nesting: u8,
    keeps: bool,
}

impl Reader {
    /// Starts at the first byte and only checks whether everything can be decoded. Lists come out
    /// empty. Texts do not, because their readers may parse them.
    pub fn checking(bytes: Bytes) -> Self {
        Self { keeps: false, ..Self::new(bytes) }
    }

    /// The next `count` bytes, without a copy.
    #[inline]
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
}

impl<'a> Reader<&'a [u8]> {
    /// The next `count` bytes.
    #[inline]
    pub fn slice(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        self.bytes.split_off(..count).ok_or(DecodeError::Truncated)
    }
}

impl<B: Source> Reader<B> {
    /// Starts at the first byte.
    pub fn new(bytes: B) -> Self {
        Self { total: bytes.remaining(), bytes, nesting: 0, keeps: true }
    }

    /// Number of bytes that are not read yet.
    pub fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    /// Number of bytes that are read.
    pub fn position(&self) -> usize {
        self.total - self.remaining()
    }

    /// The remaining bytes, without reading them.
    pub fn peek(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// The next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let array = *self.peek().first_chunk().ok_or(DecodeError::Truncated)?;
        self.bytes.advance(N);
        Ok(array)
    }

    /// Reads what [`put_number`](crate::put_number) has written, and no longer form of it.
    #[inline]
    pub fn number(&mut self) -> Result<u64, DecodeError> {
        let mut number = 0;
        for (at, &byte) in self.peek().iter().enumerate() {
            if at > 0 && byte == 0 || at == 9 && byte > 1 {
                return Err(DecodeError::Invalid("number"));
            }
            number |= u64::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                self.bytes.advance(at + 1);
                return Ok(number);
            }
        }
        Err(DecodeError::Truncated)
    }

    /// Reads a number of bytes or items, which is at most that of the bytes after it.
    #[inline]
    pub fn length(&mut self) -> Result<usize, DecodeError> {
        let length = usize::try_from(self.number()?).ok();
        length.filter(|length| *length <= self.remaining()).ok_or(DecodeError::Truncated)
    }

    /// Checks that the next number is at most `max`, without reading it.
    pub fn limit(&self, max: u64, field: &'static str) -> Result<(), DecodeError> {
        let is_within = Reader::new(self.peek()).number()? <= max;
        if is_within { Ok(()) } else { Err(DecodeError::TooLarge(field)) }
    }

    /// Refuses a `value` that is not valid. While [checking](Reader::checking) it lacks its lists,
    /// so it passes.
    pub fn check<T>(
        &self,
        value: &T,
        is_valid: fn(&T) -> bool,
        field: &'static str,
    ) -> Result<(), DecodeError> {
        if !self.keeps || is_valid(value) { Ok(()) } else { Err(DecodeError::Invalid(field)) }
    }

    pub(crate) fn nested<T>(
        &mut self,
        read: fn(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        if self.nesting == NESTING_MAX {
            return Err(DecodeError::TooLarge("nesting"));
        }
        self.nesting += 1;
        let value = read(self);
        self.nesting -= 1;
        value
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
        if count.saturating_mul(item_bytes) > self.remaining() {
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
        // An item can be much larger than its bytes. More memory only comes with the items.
        let capacity = count.min(8 * self.remaining() / size_of::<T>().max(1));
        let mut items = Vec::with_capacity(if self.keeps { capacity } else { 0 });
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
        self.name_as(field, |text| Some(text.to_owned()))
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
        self.utf8(length, field, |text| Some(text.to_owned()))
    }

    /// Reads a text with its length (u8) before it, and refuses it unless `parse` gives a value.
    pub fn name_as<T>(
        &mut self,
        field: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let length = self.u8()?.into();
        self.utf8(length, field, parse)
    }

    /// The same for a text with its length as a [number](Reader::number) before it.
    pub fn string_as<T>(
        &mut self,
        field: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let length = self.length()?;
        self.utf8(length, field, parse)
    }

    fn utf8<T>(
        &mut self,
        length: usize,
        field: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let bytes = self.peek().get(..length).ok_or(DecodeError::Truncated)?;
        let value = std::str::from_utf8(bytes).ok().and_then(parse);
        self.bytes.advance(length);
        value.ok_or(DecodeError::Invalid(field))
    }

    /// Checks that no bytes are left.
    pub fn end(&self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            left => Err(DecodeError::TrailingBytes(left)),
        }
    }
}

/// Writes a text with its length (u8) before it. Texts above 255 bytes are cut between two
/// characters.
pub fn put_name(out: &mut impl BufMut, text: &str) {
    let cut = cut_at(text, u8::MAX.into());
    out.put_u8(cut.len() as u8);
    out.put_slice(cut.as_bytes());
}

/// Writes a text with its length (u16) before it. Texts above 65,535 bytes are cut between two
/// characters.
pub fn put_text(out: &mut impl BufMut, text: &str) {
    let cut = cut_at(text, u16::MAX.into());
    out.put_u16(cut.len() as u16);
    out.put_slice(cut.as_bytes());
}

/// The longest prefix of `text` that has at most `bytes_max` bytes and ends between two characters.
pub fn cut_at(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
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
