//! Encoding of values in messages between nodes: big-endian, each length before its content.
//!
//! A type names its fields or variants once, with `record!` or `variants!`. Writing and reading
//! both follow from that list. Malformed values are refused, and memory is allocated only in
//! proportion to the bytes that have arrived.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::{
    dead_letter::{DeadLetterPage, DeadLetterRequest},
    export::{ExportPart, ExportRequest},
    group::Backlog,
    history::{HybridTime, VectorClock},
    overrides::Override,
    status::Problem,
};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_text},
    delivery::Priority,
    error::{Code, Outcome as MessageOutcome},
    frame::{Body, LeaseName, Peek},
    generation::Generation,
    id::{Address, Attempt, ConsumerId, GroupName, NodeId, Offset, PullId, ShardId, Term},
    order::Order,
    shard_set::ShardSet,
    time::{Instant, WallTime},
};

use crate::{
    journal::{Part, VersionVector},
    wire::{
        consensus::{Message, decode_batch, encode_batch},
        packet::Class,
    },
};

/// A value in a message between nodes.
pub(crate) trait Field: Sized {
    /// Appends the value.
    fn put(&self, out: &mut BytesMut);
    /// Reads the value back.
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// The encoded value alone.
pub(crate) fn encode<T: Field>(value: &T) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    value.put(&mut out);
    out.freeze()
}

/// Reads bytes that contain one value and nothing else.
pub(crate) fn decode<T: Field>(bytes: Bytes) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let value = T::read(&mut reader)?;
    reader.end()?;
    Ok(value)
}

/// Encodes a struct as its fields, in this order.
macro_rules! record {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl $crate::encoding::Field for $type {
            fn put(&self, out: &mut bytes::BytesMut) {
                $($crate::encoding::Field::put(&self.$field, out);)*
            }

            fn read(
                reader: &mut swarmmq_protocol::codec::Reader,
            ) -> Result<Self, swarmmq_protocol::codec::DecodeError> {
                Ok(Self { $($field: $crate::encoding::Field::read(reader)?),* })
            }
        }
    };
}
pub(crate) use record;

/// Encodes an enum as the number of its variant and the variant's fields, in this order. Numbers
/// are never reused.
macro_rules! variants {
    ($type:ident { $(
        $number:literal => $name:ident $(($($value:ident),+))? $({ $($field:ident),+ $(,)? })?;
    )* }) => {
        impl $crate::encoding::Field for $type {
            fn put(&self, out: &mut bytes::BytesMut) {
                match self { $(
                    Self::$name $(($($value),+))? $({ $($field),+ })? => {
                        bytes::BufMut::put_u8(out, $number);
                        $($($crate::encoding::Field::put($value, out);)+)?
                        $($($crate::encoding::Field::put($field, out);)+)?
                    }
                )* }
            }

            fn read(
                reader: &mut swarmmq_protocol::codec::Reader,
            ) -> Result<Self, swarmmq_protocol::codec::DecodeError> {
                match reader.u8()? {
                    $($number => {
                        $($(let $value = $crate::encoding::Field::read(reader)?;)+)?
                        $($(let $field = $crate::encoding::Field::read(reader)?;)+)?
                        Ok(Self::$name $(($($value),+))? $({ $($field),+ })?)
                    })*
                    _ => Err(swarmmq_protocol::codec::DecodeError::Invalid(stringify!($type))),
                }
            }
        }
    };
}
pub(crate) use variants;

macro_rules! numbers {
    ($($type:ident $put:ident;)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                out.$put(*self);
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.$type()
            }
        }
    )*};
}

numbers! {
    u16 put_u16;
    u32 put_u32;
    u64 put_u64;
    u128 put_u128;
}

/// Types around one value.
macro_rules! wrapped {
    ($($type:ident)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                self.0.put(out);
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                Field::read(reader).map(Self)
            }
        }
    )*};
}

wrapped! { Attempt ConsumerId Instant NodeId Offset PullId ShardId Term WallTime }

/// Enums with a number for each variant.
macro_rules! numbered {
    ($($type:ident)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                out.put_u8(self.to_u8());
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                Self::from_u8(reader.u8()?).ok_or(DecodeError::Invalid(stringify!($type)))
            }
        }
    )*};
}

numbered! { Class MessageOutcome Order Priority }

/// Names with rules for their characters.
macro_rules! names {
    ($($type:ident $parse:ident,)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                put_text(out, self.as_str());
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                let invalid = DecodeError::Invalid(stringify!($type));
                Self::$parse(&reader.text(stringify!($type))?).map_err(|_| invalid)
            }
        }
    )*};
}

names! { Address parse_any, GroupName parse, }

/// Types that clients exchange with nodes too, in the same encoding.
macro_rules! of_protocol {
    ($($type:ident)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                $type::put(self, out);
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                $type::read(reader)
            }
        }
    )*};
}

of_protocol! { Backlog DeadLetterPage ExportPart ExportRequest Generation LeaseName Problem ShardSet }

/// Types that the journal stores too, in the same encoding.
macro_rules! of_journal {
    ($($type:ident)*) => {$(
        impl $crate::encoding::Field for $type {
            fn put(&self, out: &mut bytes::BytesMut) {
                swarmmq_admin::history::value::Value::encode(self, out);
            }

            fn read(reader: &mut swarmmq_protocol::codec::Reader) -> Result<Self, swarmmq_protocol::codec::DecodeError> {
                swarmmq_admin::history::value::Value::decode(reader)
            }
        }
    )*};
}
pub(crate) use of_journal;

of_journal! { HybridTime Override Part VectorClock VersionVector }

impl Field for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8((*self).into());
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.flag("flag")
    }
}

impl Field for Duration {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.as_millis() as u64);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.u64().map(Self::from_millis)
    }
}

impl Field for String {
    fn put(&self, out: &mut BytesMut) {
        put_text(out, self);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.text("text")
    }
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

impl Field for Bytes {
    fn put(&self, out: &mut BytesMut) {
        put_bytes(out, self);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let length = reader.u32()? as usize;
        reader.take(length)
    }
}

impl Field for Code {
    fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.number());
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Self::from_number(reader.u16()?).ok_or(DecodeError::Invalid("code"))
    }
}

/// A last field that is left out while it has its default, as it has in data format 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trailing<T>(pub T);

impl<T: Field + Default + PartialEq> Field for Trailing<T> {
    fn put(&self, out: &mut BytesMut) {
        if self.0 != T::default() {
            self.0.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        if reader.remaining() == 0 { Ok(Self::default()) } else { T::read(reader).map(Self) }
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut BytesMut) {
        T::put(self, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        T::read(reader).map(Self::new)
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        bool::read(reader)?.then(|| T::read(reader)).transpose()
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
        if bool::read(reader)? { T::read(reader).map(Ok) } else { E::read(reader).map(Err) }
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
        self.1.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::read(reader)?, B::read(reader)?))
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.len() as u32);
        self.iter().for_each(|item| item.put(out));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.u32()? as usize;
        // Every item has at least one byte. More memory than that only comes with the items.
        reader.count(count, 1, "list")?;
        let mut items = Self::with_capacity(count.min(reader.remaining() / size_of::<T>().max(1)));
        for _ in 0..count {
            items.push(T::read(reader)?);
        }
        Ok(items)
    }
}

impl Field for DeadLetterRequest {
    fn put(&self, out: &mut BytesMut) {
        Self::put(self, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let verb = reader.u8()?;
        Self::read(verb, reader)
    }
}

impl Field for Peek {
    fn put(&self, out: &mut BytesMut) {
        let mut body = BytesMut::new();
        Body::put(self, &mut body);
        put_bytes(out, &body);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut body = Reader::new(Bytes::read(reader)?);
        let peek = <Self as Body>::read(&mut body)?;
        body.end()?;
        Ok(peek)
    }
}

/// Messages of consensus. They take the rest of the message that contains them.
#[derive(Clone, Debug)]
pub(crate) struct ConsensusBatch(pub(crate) Vec<(ShardId, Message)>);

impl Field for ConsensusBatch {
    fn put(&self, out: &mut BytesMut) {
        encode_batch(&self.0, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        decode_batch(reader.rest()).map(Self)
    }
}
