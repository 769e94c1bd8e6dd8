//! Values inside events: a compact encoding, and JSON.
//!
//! Numbers are LEB128 in their shortest form, because most are small and a journal holds millions.
//! A type names its fields once, with `values!` or `names!`.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    delivery::Priority,
    id::{
        Address, ClusterId, ConsumerId, GroupName, MessageId, NodeId, Offset, ProducerEpoch,
        ProducerId, Sequence, ShardId, Term,
    },
    time::{Instant, WallTime},
};

use crate::{
    route::{Damping, RouteWhy},
    status::{NodeState, NodeStatus, Problem, Severity, ShardStatus},
};

/// A value inside an event.
pub trait Value: Sized {
    /// Appends the encoded value.
    fn encode(&self, out: &mut BytesMut);

    /// Reads the value back.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// The value as JSON.
    fn json(&self) -> String;

    /// The encoded value alone.
    fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.freeze()
    }

    /// Reads bytes that contain one value and nothing else.
    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let value = Self::decode(&mut reader)?;
        reader.end().map(|()| value)
    }
}

/// A JSON object. The names need no escaping, and the values are JSON already.
pub fn json_object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

/// A JSON string.
pub fn json_text(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out += &format!("\\u{:04x}", u32::from(c)),
            c => out.push(c),
        }
    }
    out + "\""
}

/// Implements [`Value`] for a struct: its fields, in this order.
#[macro_export]
macro_rules! values {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl $crate::history::value::Value for $type {
            fn encode(&self, out: &mut bytes::BytesMut) {
                $($crate::history::value::Value::encode(&self.$field, out);)*
            }

            fn decode(reader: &mut ::swarmmq_protocol::codec::Reader) -> Result<Self, ::swarmmq_protocol::codec::DecodeError> {
                Ok(Self { $($field: $crate::history::value::Value::decode(reader)?),* })
            }

            fn json(&self) -> String {
                $crate::history::value::json_object(&[
                    $((stringify!($field), $crate::history::value::Value::json(&self.$field))),*
                ])
            }
        }
    };
}

/// Implements [`Value`] for an enum without fields: a number on the wire, a name in JSON.
macro_rules! numbered {
    ($type:ident { $($variant:ident = $number:literal, $name:literal;)* }) => {
        impl $crate::history::value::Value for $type {
            fn encode(&self, out: &mut bytes::BytesMut) {
                bytes::BufMut::put_u8(out, match self { $(Self::$variant => $number),* });
            }

            fn decode(reader: &mut ::swarmmq_protocol::codec::Reader) -> Result<Self, ::swarmmq_protocol::codec::DecodeError> {
                match reader.u8()? {
                    $($number => Ok(Self::$variant),)*
                    _ => Err(::swarmmq_protocol::codec::DecodeError::Invalid(stringify!($type))),
                }
            }

            fn json(&self) -> String {
                $crate::history::value::json_text(match self { $(Self::$variant => $name),* })
            }
        }
    };
}
pub(crate) use numbered;

/// Defines an enum whose variants have a number, a name and a meaning. Numbers are never reused.
macro_rules! names {
    ($(#[$doc:meta])* $type:ident { $($variant:ident = $number:literal, $name:literal, $meaning:literal;)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $type { $(#[doc = $meaning] $variant = $number,)* }

        impl $type {
            /// All variants.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Name in JSON and on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Explanation for operators.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning),* }
            }
        }

        $crate::history::value::numbered! { $type { $($variant = $number, $name;)* } }
    };
}
pub(crate) use names;

/// Implements [`Value`] for a type that is encoded as another one.
macro_rules! encoded_as {
    ($type:ty, $other:ty, $to:expr, $from:expr) => {
        $crate::history::value::encoded_as!($type, $other, $to, $from, |this| {
            let to: fn(&$type) -> $other = $to;
            $crate::history::value::Value::json(&to(this))
        });
    };
    ($type:ty, $other:ty, $to:expr, $from:expr, $json:expr) => {
        impl $crate::history::value::Value for $type {
            fn encode(&self, out: &mut bytes::BytesMut) {
                let to: fn(&Self) -> $other = $to;
                $crate::history::value::Value::encode(&to(self), out);
            }

            fn decode(
                reader: &mut ::swarmmq_protocol::codec::Reader,
            ) -> Result<Self, ::swarmmq_protocol::codec::DecodeError> {
                let from: fn($other) -> Option<Self> = $from;
                from($crate::history::value::Value::decode(reader)?)
                    .ok_or(::swarmmq_protocol::codec::DecodeError::Invalid(stringify!($type)))
            }

            fn json(&self) -> String {
                let json: fn(&Self) -> String = $json;
                json(self)
            }
        }
    };
}
pub(crate) use encoded_as;

impl Value for u64 {
    fn encode(&self, out: &mut BytesMut) {
        let mut rest = *self;
        while rest >= 0x80 {
            out.put_u8(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.put_u8(rest as u8);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = reader.u8()?;
            if shift > 0 && byte == 0 || shift == 63 && byte > 1 {
                break;
            }
            number |= Self::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(DecodeError::Invalid("number"))
    }

    fn json(&self) -> String {
        self.to_string()
    }
}

impl Value for u128 {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u128(*self);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.u128()
    }

    fn json(&self) -> String {
        format!("\"{self:032x}\"")
    }
}

impl Value for Bytes {
    fn encode(&self, out: &mut BytesMut) {
        (self.len() as u64).encode(out);
        out.put_slice(self);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let length = u32::decode(reader)?;
        reader.take(length as usize)
    }

    fn json(&self) -> String {
        json_object(&[("bytes", self.len().to_string())])
    }
}

impl<T: Value> Value for Option<T> {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.is_some().into());
        self.iter().for_each(|value| value.encode(out));
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.flag("option")?.then(|| T::decode(reader)).transpose()
    }

    fn json(&self) -> String {
        self.as_ref().map_or_else(|| "null".to_owned(), T::json)
    }
}

impl<T: Value> Value for Vec<T> {
    fn encode(&self, out: &mut BytesMut) {
        (self.len() as u64).encode(out);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = u16::decode(reader)?;
        // Memory grows with the items that are there, not with the count that is claimed.
        (0..count).map(|_| T::decode(reader)).collect()
    }

    fn json(&self) -> String {
        format!("[{}]", self.iter().map(T::json).collect::<Vec<_>>().join(","))
    }
}

impl<A: Value, B: Value> Value for (A, B) {
    fn encode(&self, out: &mut BytesMut) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }

    fn json(&self) -> String {
        format!("[{},{}]", self.0.json(), self.1.json())
    }
}

encoded_as!(u32, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(u16, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(u8, u64, |this| (*this).into(), |number| number.try_into().ok());
encoded_as!(
    bool,
    u64,
    |this| (*this).into(),
    |number| (number < 2).then_some(number == 1),
    bool::to_string
);
encoded_as!(
    i64,
    u64,
    |this| (this << 1 ^ this >> 63) as u64,
    |number| Some((number >> 1) as i64 ^ -((number & 1) as i64)),
    i64::to_string
);
encoded_as!(
    String,
    Bytes,
    |this| Bytes::copy_from_slice(this.as_bytes()),
    |bytes| String::from_utf8(bytes.to_vec()).ok(),
    |this| json_text(this)
);
encoded_as!(Address, String, ToString::to_string, |text| Self::parse(&text).ok());
encoded_as!(GroupName, String, ToString::to_string, |text| Self::parse(&text).ok());
encoded_as!(Priority, u8, |this| this.to_u8(), Self::from_u8, |this| json_text(this.text()));
encoded_as!(NodeId, u16, |this| this.0, |number| Some(Self(number)));
encoded_as!(ShardId, u32, |this| this.0, |number| Some(Self(number)));
encoded_as!(Term, u64, |this| this.0, |number| Some(Self(number)));
encoded_as!(Offset, u64, |this| this.0, |number| Some(Self(number)));
encoded_as!(Instant, u64, |this| this.0, |number| Some(Self(number)));
encoded_as!(WallTime, u64, |this| this.0, |number| Some(Self(number)));
encoded_as!(ClusterId, u128, |this| this.0, |number| Some(Self(number)));
encoded_as!(ConsumerId, u128, |this| this.0, |number| Some(Self(number)));
encoded_as!(
    MessageId,
    ((u128, u64), (ShardId, u64)),
    |this| ((this.producer.0, this.epoch.0), (this.shard, this.sequence.0)),
    |((producer, epoch), (shard, sequence))| {
        let (producer, epoch) = (ProducerId(producer), ProducerEpoch(epoch));
        Some(Self { producer, epoch, shard, sequence: Sequence(sequence) })
    },
    |this| json_text(&this.to_string())
);
encoded_as!(RouteWhy, (u8, (u64, u64)), |this| this.to_numbers(), Self::from_numbers, |this| {
    json_text(this.text())
});

/// It is the last field of its event, which release 0.1 wrote without it.
impl Value for Damping {
    fn encode(&self, out: &mut BytesMut) {
        (self.gain_us, (self.gain_percent, self.samples)).encode(out);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        if reader.remaining() == 0 {
            return Ok(Self::DEFAULT);
        }
        let (gain_us, (gain_percent, samples)) = Value::decode(reader)?;
        Ok(Self { gain_us, gain_percent, samples })
    }

    fn json(&self) -> String {
        json_object(&[
            ("gain_us", self.gain_us.json()),
            ("gain_percent", self.gain_percent.json()),
            ("samples", self.samples.json()),
        ])
    }
}

numbered! { NodeState {
    Alive = 0, "alive";
    Slow = 1, "slow";
    Suspect = 2, "suspect";
    Dead = 3, "dead";
    Draining = 4, "draining";
} }
numbered! { Severity {
    Critical = 0, "critical";
    Degraded = 1, "degraded";
    Warning = 2, "warning";
} }
values! { NodeStatus { id, state, roles, version } }
values! { ShardStatus { id, leader, term, replicas, in_sync } }
values! { Problem { severity, node, what, meaning, action } }
