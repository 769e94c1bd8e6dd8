//! The trait of all encoded values, and its implementations for the standard types.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};

use crate::{DecodeError, Reader, encoded_as};

/// A value with an encoding of at least one byte.
pub trait Field: Sized {
    /// Appends the encoded value.
    fn put(&self, out: &mut BytesMut);

    /// Reads the value back. `Bytes` in it share the buffer of the reader, and keep all of that
    /// alive: copy those that last.
    ///
    /// # Errors
    ///
    /// The next bytes are not what [`Field::put`] writes.
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// The encoded value alone.
    fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        self.put(&mut out);
        out.freeze()
    }

    /// Reads bytes that contain one value and nothing else.
    ///
    /// # Errors
    ///
    /// Those of [`Field::read`], and bytes that are left over.
    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let value = Self::read(&mut reader)?;
        reader.end().map(|()| value)
    }
}

/// Appends a number in groups of seven bits, the lowest first (LEB128).
#[inline]
pub fn put_number(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Appends what `Bytes` reads back, or a `String` if they are UTF-8.
#[inline]
pub fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// Appends what a `Vec` of these items reads back.
pub fn put_list<'a, T: Field + 'a>(
    out: &mut BytesMut,
    items: impl ExactSizeIterator<Item = &'a T>,
) {
    put_number(out, items.len() as u64);
    items.for_each(|item| item.put(out));
}

impl Field for u64 {
    #[inline]
    fn put(&self, out: &mut BytesMut) {
        put_number(out, *self);
    }

    #[inline]
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.number()
    }
}

encoded_as!(u32, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(u16, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(u8, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(i64, u64, |this| (this << 1 ^ this >> 63) as u64, |number| {
    Some((number >> 1) as i64 ^ -((number & 1) as i64))
});
encoded_as!(u128, [u8; 16], |this| this.to_be_bytes(), |bytes| Some(Self::from_be_bytes(bytes)));
encoded_as!(bool, [u8; 1], |this| [(*this).into()], |[byte]| (byte < 2).then_some(byte == 1));
encoded_as!([u32; 3], (u32, u32, u32), |this| (*this).into(), |all| Some(all.into()));
encoded_as!(Duration, u64, |this| this.as_millis().try_into().unwrap_or(u64::MAX), |millis| {
    Some(Self::from_millis(millis))
});

impl<const N: usize> Field for [u8; N] {
    #[inline]
    fn put(&self, out: &mut BytesMut) {
        out.extend_from_slice(self);
    }

    #[inline]
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array()
    }
}

impl Field for () {
    fn put(&self, _: &mut BytesMut) {}

    fn read(_: &mut Reader) -> Result<Self, DecodeError> {
        Ok(())
    }
}

impl Field for Bytes {
    #[inline]
    fn put(&self, out: &mut BytesMut) {
        put_bytes(out, self);
    }

    #[inline]
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let length = reader.length()?;
        reader.take(length)
    }
}

impl Field for String {
    #[inline]
    fn put(&self, out: &mut BytesMut) {
        put_bytes(out, self.as_bytes());
    }

    #[inline]
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.string_as("text", |text| Some(text.to_owned()))
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut BytesMut) {
        T::put(self, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.nested(T::read).map(Self::new)
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.flag("option")?.then(|| T::read(reader)).transpose()
    }
}

impl<T: Field, E: Field> Field for Result<T, E> {
    fn put(&self, out: &mut BytesMut) {
        self.is_ok().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        if reader.flag("result")? { T::read(reader).map(Ok) } else { E::read(reader).map(Err) }
    }
}

macro_rules! tuple {
    ($($type:ident $index:tt),*) => {
        impl<$($type: Field),*> Field for ($($type,)*) {
            fn put(&self, out: &mut BytesMut) {
                $(self.$index.put(out);)*
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                Ok(($($type::read(reader)?,)*))
            }
        }
    };
}

tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);
tuple!(A 0, B 1, C 2, D 3);

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        put_list(out, self.iter());
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.length()?;
        reader.list(count, 1, "list", T::read)
    }
}

impl<T: Field> Field for VecDeque<T> {
    fn put(&self, out: &mut BytesMut) {
        put_list(out, self.iter());
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Vec::read(reader).map(Self::from)
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    fn put(&self, out: &mut BytesMut) {
        put_list(out, self.iter());
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let items = Vec::<T>::read(reader)?;
        reader.check(&items, |items| items.is_sorted_by(|a, b| a < b), "order of a set")?;
        Ok(Self::from_iter(items))
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn put(&self, out: &mut BytesMut) {
        put_number(out, self.len() as u64);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let items = Vec::<(K, V)>::read(reader)?;
        reader.check(&items, |items| items.is_sorted_by(|a, b| a.0 < b.0), "order of a map")?;
        Ok(Self::from_iter(items))
    }
}
