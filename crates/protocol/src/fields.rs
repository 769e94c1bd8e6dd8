//! How ids, names and other values of this crate are encoded inside declared records.

use bytes::{Bytes, BytesMut};

use crate::{
    codec::{DecodeError, Field, Reader, encoded_as, put_bytes, wrappers},
    delivery::Priority,
    error::{Code, Outcome},
    frame::{Availability, Latencies, LeaseName, Peek, WatchKeys},
    generation::Generation,
    id::{
        Address, Attempt, ClusterId, ConsumerId, DedupHash, GroupName, KeyHash, KeyId, LaneId,
        NodeId, Offset, ProducerEpoch, ProducerId, ProducerName, PullId, Salt, Sequence, ShardId,
        Term, Zone,
    },
    key_pair::{PUBLIC_KEY_BYTES, PublicKey},
    mac::BackupKey,
    order::Order,
    principal::{PrincipalName, Source},
    shard_set::ShardSet,
    time::{Instant, WallTime},
};

wrappers! {
    Attempt, ClusterId, ConsumerId, DedupHash, Instant, KeyHash, KeyId, LaneId, NodeId, Offset,
    ProducerEpoch, ProducerId, PullId, Salt, Sequence, ShardId, Source, Term, WallTime,
}

encoded_as!(BackupKey, [u8; 32], |key| *key.0, |bytes| Some(Self(bytes.into())));
encoded_as!(Code, u16, |code| code.number(), Self::from_number);
encoded_as!(Latencies, Vec<(u8, u64)>, |it| it.buckets().collect(), |it| Self::from_buckets(&it));
encoded_as!(PublicKey, [u8; PUBLIC_KEY_BYTES], |key| PublicKey::to_bytes(*key), |bytes| {
    Some(Self::from_bytes(&bytes))
});
encoded_as!(Order, u8, |order| order.to_u8(), Self::from_u8);
encoded_as!(Outcome, u8, |outcome| outcome.to_u8(), Self::from_u8);
encoded_as!(Priority, u8, |priority| priority.to_u8(), Self::from_u8);
encoded_as!(ShardSet, Bytes, |shards| shards.to_bitmap().into(), |bitmap| {
    Self::from_bitmap(&bitmap).filter(|_| bitmap.last() != Some(&0))
});

/// Names with rules for their characters. They are encoded as a `String`.
macro_rules! names {
    ($($type:ident: $parse:expr;)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut BytesMut) {
                put_bytes(out, self.as_str().as_bytes());
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.string_as(stringify!($type), $parse)
            }
        }
    )*};
}

names! {
    Address: |text| Self::parse_any(text).ok();
    GroupName: |text| Self::parse(text).ok();
    PrincipalName: |text| Self::parse(text).ok();
    ProducerName: |text| Self::parse(text).ok();
    Zone: Self::parse;
}

/// Values that keep the layout which they have in frames.
macro_rules! as_in_frames {
    ($($type:ident),*) => {$(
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

as_in_frames! { Availability, Generation, LeaseName, WatchKeys }

encoded_as!(
    Peek,
    Bytes,
    |peek| {
        let mut body = BytesMut::new();
        crate::frame::Body::put(peek, &mut body);
        body.freeze()
    },
    |body| crate::frame::decode(body).ok()
);
