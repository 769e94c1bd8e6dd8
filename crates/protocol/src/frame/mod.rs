//! Frames between clients and nodes, with their byte layout. See docs/reference/protocol.md.
//!
//! ```text
//!  0        4         5        6         8           16
//!  | len u32 | kind u8 | zero u8 | ext u16 | request u64 | body | extensions (ext) |
//! ```
//! `len` counts the body and its [extensions](crate::extension).
//!
//! A response carries the request number of its request. Frames that answer no request carry 0.

mod availability;
mod consume;
mod hello;
mod keys;
mod latencies;
mod leaders;
mod publish;
mod pull;

use std::{ops::RangeInclusive, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    codec::{DecodeError, Field, Reader, put_text},
    envelope::Batch,
    error::{Code, Outcome},
    extension,
    id::{Address, GroupName},
    limits::{FRAME_BYTES_MAX, LARGE_FRAME_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX},
};

pub use self::{
    availability::Availability,
    consume::{
        Begun, Credit, Deliver, DeliverItem, Held, LeaseLost, Peek, Peeked, PeekedItem, RunLimit,
        Settle, SettleAction, SettleItem, Settled, SettledRun, SettledRuns, Subscribe, Subscribed,
        SubscriptionEnded, Unsubscribe, Withdraw,
    },
    hello::{ClientHello, ClientProof, Refused, ServerHello, Welcome},
    keys::{Keys, WatchKeys},
    latencies::Latencies,
    leaders::{Leaders, put_node_ips, read_node_ips},
    publish::{
        CloseLane, OpenLane, Publish, Published, PublishedRun, Resolve, Resolved, Response, Skip,
    },
    pull::{LeaseName, LeaseReceipt, Pull, Pulled, PulledItem, ReceiptError, SettleReceipt},
};
pub use crate::position::StartAt;

/// Bytes of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 16;
/// Longest body that is decoded without a separate check first. A body of this size never expands
/// to more than 64 KiB.
pub const SMALL_BODY_BYTES: usize = 2 << 10;
/// Most buffer space that is allocated in advance for bytes that a peer has announced but not sent.
const RESERVED_AHEAD_BYTES: usize = 32 << 10;
/// First four bytes of the body of a client's first frame.
pub const MAGIC: [u8; 4] = *b"SWMQ";
/// Protocol versions that this code implements. Version 1 was that of release 0.1.0.
pub const PROTOCOL_VERSIONS: RangeInclusive<u16> = 2..=2;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal $(, extended by $extend:ident)?;)*) => {
        /// Type of a frame. Numbers are never reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum FrameKind { $($(#[$doc])* $name = $number,)* }

        impl FrameKind {
            /// Every kind, by ascending number.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Kind for a number on the wire. `None`: unknown number.
            pub const fn from_u8(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
        }

        $(impl Body for $name { const KIND: FrameKind = FrameKind::$name;
            fn put(&self, out: &mut BytesMut) { $name::put(self, out) }
            fn read(reader: &mut Reader) -> Result<Self, DecodeError> { $name::read(reader) }
            $(fn put_extensions(&self, out: &mut BytesMut) { self.$extend(out) })?
        })*

        /// Any decoded frame, with these types for the bodies of administration.
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "each variant is the frame of its name")]
        pub enum FrameWith<Admin, AdminReply> { $($name($name),)* }

        impl<Admin: Body, AdminReply: Body> FrameWith<Admin, AdminReply> {
            /// Decodes the body of a frame.
            pub fn decode(kind: FrameKind, body: Bytes) -> Result<Self, DecodeError> {
                match kind { $(FrameKind::$name => decode(body).map(Self::$name),)* }
            }

            /// Appends the whole frame, header included.
            pub fn encode(&self, request: u64, out: &mut BytesMut) {
                match self { $(Self::$name(body) => encode(body, request, out),)* }
            }
        }
    };
}

kinds! {
    /// First frame of a client: versions, principal and nonce.
    ClientHello = 0x01;
    /// First frame of a node: chosen version, cluster, node and nonce.
    ServerHello = 0x02;
    /// Client's proof that it has its private key.
    ClientProof = 0x03;
    /// Node's proof that it has the admission key. The connection is open.
    Welcome = 0x04;
    /// The node refuses the connection and closes it.
    Refused = 0x05;
    /// Asks for the order and the shards of an address.
    Resolve = 0x10;
    /// Response to `Resolve`.
    Resolved = 0x11, extended by put_size;
    /// Opens a lane of a producer in a shard.
    OpenLane = 0x12;
    /// General response with the outcome of a request.
    Response = 0x13;
    /// Sealed messages for one shard.
    Publish = 0x14;
    /// Response to `Publish`: outcome of each message.
    Published = 0x15;
    /// Closes sequences that will never be used.
    Skip = 0x16;
    /// Closes a lane of a producer.
    CloseLane = 0x17;
    /// Adds a consumer to a group.
    Subscribe = 0x20;
    /// Response to `Subscribe`: the consumer is a member of the group.
    Subscribed = 0x21;
    /// Removes a consumer from its group.
    Unsubscribe = 0x22;
    /// Allows the leader to send more messages.
    Credit = 0x23;
    /// Messages for a consumer.
    Deliver = 0x24;
    /// Settlements of a consumer.
    Settle = 0x25;
    /// Response to `Settle`: outcome of each settlement.
    Settled = 0x26;
    /// The consumer no longer has the lease of these messages.
    LeaseLost = 0x27;
    /// Reads messages without a lease.
    Peek = 0x28;
    /// Response to `Peek`.
    Peeked = 0x29;
    /// The application has taken these messages out of the client.
    Begun = 0x2a;
    /// The node ended a subscription that the consumer did not close.
    SubscriptionEnded = 0x2c;
    /// Takes the credit of a subscription back.
    Withdraw = 0x2d;
    /// Limits the messages of one key that a subscription holds.
    RunLimit = 0x2e;
    /// Request of an operator.
    Admin = 0x30;
    /// Response to `Admin`.
    AdminReply = 0x31;
    /// Leases messages for a fixed time, without a subscription.
    Pull = 0x38;
    /// Response to `Pull`.
    Pulled = 0x39, extended by put_first_leases;
    /// Ends the wait of the pull with the same request number.
    CancelPull = 0x3a;
    /// Settles a pulled message, or moves the end of its lease.
    SettleReceipt = 0x3b;
    /// Checks that the peer responds.
    Ping = 0x40;
    /// Response to `Ping`.
    Pong = 0x41;
    /// From a node: it is stopping, so connect to another one. From a client: it lives, and gives
    /// this connection up.
    GoAway = 0x42;
    /// Asks for the leaders of all shards, now and after every change.
    WatchLeaders = 0x43;
    /// Leaders of all shards.
    Leaders = 0x44, extended by put_zones;
    /// What the node cannot serve has changed.
    Availability = 0x45;
    /// How long the publishes of a client have taken.
    Latencies = 0x46;
    /// Asks for the keys of the principal, now and after every change.
    WatchKeys = 0x47;
    /// The keys of the principal.
    Keys = 0x48;
}

impl FrameKind {
    /// Longest body, in bytes. Frames that can hold a message or a part of a backup have more.
    pub const fn bytes_max(self) -> usize {
        match self {
            Self::Publish | Self::Deliver | Self::Peeked | Self::Pulled | Self::AdminReply => {
                LARGE_FRAME_BYTES_MAX
            }
            _ => FRAME_BYTES_MAX,
        }
    }
}

/// Any decoded frame. Those of administration stay bytes.
pub type Frame = FrameWith<Admin, AdminReply>;

/// Body of a frame, with the number of its kind.
pub trait Body: Sized {
    /// Kind of the frames with this body.
    const KIND: FrameKind;
    /// Appends the encoded body.
    fn put(&self, out: &mut BytesMut);
    /// Decodes the body.
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
    /// Appends the [extensions](crate::extension) that follow the body: less than 64 KiB.
    fn put_extensions(&self, _out: &mut BytesMut) {}
}

/// Appends a whole frame, header included.
pub fn encode<B: Body>(body: &B, request: u64, out: &mut BytesMut) {
    let start = begin(out, B::KIND, request);
    body.put(out);
    let body_end = out.len();
    body.put_extensions(out);
    let extension_bytes = u16::try_from(out.len() - body_end).expect("each body limits its own");
    out[start + 6..start + 8].copy_from_slice(&extension_bytes.to_be_bytes());
    finish(out, start);
}

/// Decodes a whole body and refuses trailing bytes. An invalid body costs no memory beyond its own
/// bytes.
pub fn decode<B: Body>(body: Bytes) -> Result<B, DecodeError> {
    if body.len() > SMALL_BODY_BYTES {
        // A decoded list can take several times the memory of its bytes, and the error may be at
        // its end. So the whole body is checked before anything is allocated.
        let mut check = Reader::checking(body.clone());
        B::read(&mut check)?;
        check.end()?;
    }
    let mut reader = Reader::new(body);
    let value = B::read(&mut reader)?;
    reader.end()?;
    Ok(value)
}

fn begin(out: &mut BytesMut, kind: FrameKind, request: u64) -> usize {
    let start = out.len();
    out.put_u32(0);
    out.put_u8(kind as u8);
    out.put_u8(0);
    out.put_u16(0);
    out.put_u64(request);
    start
}

fn finish(out: &mut BytesMut, start: usize) {
    let length = out.len() - start - FRAME_HEADER_BYTES;
    debug_assert!(length <= LARGE_FRAME_BYTES_MAX, "a frame of {length} bytes");
    out[start..start + 4].copy_from_slice(&(length as u32).to_be_bytes());
}

/// Decoded header of a frame: its first 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the body without its extensions, in bytes.
    pub length: u32,
    /// Type of the frame.
    pub kind: FrameKind,
    /// Number that connects a response to its request.
    pub request: u64,
}

/// Reason why the bytes of a connection are not valid frames. The connection must be closed. Blame:
/// the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length exceeds the limit. Nothing was allocated for it.
    #[error("a frame of {length} bytes where {max} are allowed")]
    TooLarge {
        /// Length in the header, in bytes.
        length: u64,
        /// Largest length allowed at this moment, in bytes.
        max: u64,
    },
    /// A kind that this version does not know.
    #[error("unknown frame kind 0x{0:02x}")]
    UnknownKind(u8),
    /// The reserved byte is not zero.
    #[error("the reserved byte of a frame header is not zero")]
    Reserved,
    /// The body cannot be decoded as its kind.
    #[error("frame {0:?}: {1}")]
    Body(FrameKind, DecodeError),
}

impl FrameError {
    /// Error code that is sent to the peer.
    pub fn code(&self) -> Code {
        match self {
            Self::TooLarge { .. } => Code::TooLarge,
            Self::Body(_, DecodeError::Unsupported(..)) => Code::Version,
            _ => Code::Malformed,
        }
    }
}

/// Splits a stream of bytes into frames.
///
/// Before [`FrameReader::set_authenticated`], all frames together may have at most
/// [`UNAUTHENTICATED_BYTES_MAX`] bytes.
#[derive(Debug, Default)]
pub struct FrameReader {
    buffer: BytesMut,
    authenticated: bool,
    unauthenticated_bytes: usize,
    extensions: Vec<u8>,
}

impl FrameReader {
    /// Reader for a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Buffer that the caller appends received bytes to.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Allows frames of full size from now on, because the peer is authenticated.
    pub fn set_authenticated(&mut self) {
        self.authenticated = true;
    }

    /// Takes the next whole frame without copying its body. `None`: more bytes are needed.
    pub fn next_frame(&mut self) -> Result<Option<(FrameHeader, Bytes)>, FrameError> {
        let Some(head) = self.buffer.get(..FRAME_HEADER_BYTES) else { return Ok(None) };
        let length = u32::from_be_bytes(head[..4].try_into().expect("4 of 16 bytes"));
        let total = length as usize + FRAME_HEADER_BYTES;
        let kind = FrameKind::from_u8(head[4]);
        let max = if self.authenticated {
            kind.map_or(FRAME_BYTES_MAX, FrameKind::bytes_max)
        } else {
            UNAUTHENTICATED_BYTES_MAX
                .saturating_sub(self.unauthenticated_bytes + FRAME_HEADER_BYTES)
        };
        if length as usize > max {
            return Err(FrameError::TooLarge { length: length.into(), max: max as u64 });
        }
        let kind = kind.ok_or(FrameError::UnknownKind(head[4]))?;
        if head[5] != 0 {
            return Err(FrameError::Reserved);
        }
        let extension_bytes = u16::from_be_bytes([head[6], head[7]]);
        let length = length.checked_sub(extension_bytes.into());
        let length = length.ok_or(FrameError::Body(kind, DecodeError::TooLarge("extensions")))?;
        let request = u64::from_be_bytes(head[8..16].try_into().expect("8 of 16 bytes"));
        if self.buffer.len() < total {
            return Ok(None);
        }
        let body_end = FRAME_HEADER_BYTES + length as usize;
        extension::skip(&self.buffer[body_end..total]).map_err(|it| FrameError::Body(kind, it))?;
        if !self.authenticated {
            self.unauthenticated_bytes += total;
        }
        let mut frame = self.buffer.split_to(total);
        self.extensions.clear();
        self.extensions.extend_from_slice(&frame[body_end..]);
        frame.truncate(body_end);
        bytes::Buf::advance(&mut frame, FRAME_HEADER_BYTES);
        Ok(Some((FrameHeader { length, kind, request }, frame.freeze())))
    }

    /// The request number of the next frame, which is the refused one after an error. 0: its header
    /// is not complete.
    pub fn next_request(&self) -> u64 {
        let number = self.buffer.get(8..).and_then(|rest| rest.first_chunk());
        number.copied().map_or(0, u64::from_be_bytes)
    }

    /// The extensions of the frame that was taken last.
    pub fn extensions(&self) -> &[u8] {
        &self.extensions
    }

    /// Bytes to reserve in the buffer: what the current frame still lacks, if that is at most
    /// 32 KiB.
    ///
    /// Returns 0 for longer frames and before a frame has begun. A length is only a claim of the
    /// peer, so for long frames the buffer grows as the bytes arrive.
    pub fn missing(&self) -> usize {
        let Some(head) = self.buffer.get(..4) else { return 0 };
        let length = u32::from_be_bytes(head.try_into().expect("4 bytes")) as usize;
        let lacking = (length + FRAME_HEADER_BYTES).saturating_sub(self.buffer.len());
        if lacking <= RESERVED_AHEAD_BYTES { lacking } else { 0 }
    }
}

macro_rules! opaque {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name(pub Bytes);

        impl $name {
            fn put(&self, out: &mut BytesMut) {
                out.put_slice(&self.0);
            }

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                Ok(Self(reader.rest()))
            }
        }
    };
}

opaque!(
    /// Request of an operator. The crate `swarmmq-admin` decodes it.
    Admin
);
opaque!(
    /// Response to [`Admin`].
    AdminReply
);

macro_rules! empty {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $name;

        impl $name {
            fn put(&self, _out: &mut BytesMut) {}

            fn read(_reader: &mut Reader) -> Result<Self, DecodeError> {
                Ok(Self)
            }
        }
    };
}

empty!(
    /// Ends the wait of the [`Pull`] with the same request number, which then gets its response.
    CancelPull
);
empty!(
    /// Checks that the peer responds.
    Ping
);
empty!(
    /// Response to [`Ping`].
    Pong
);
empty!(
    /// Asks for the leaders of all shards. The node answers with [`Leaders`] and sends that frame
    /// again after every change.
    WatchLeaders
);

/// The node is stopping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GoAway {
    /// Reason as text for people.
    pub reason: String,
}

impl GoAway {
    fn put(&self, out: &mut BytesMut) {
        put_text(out, &self.reason);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { reason: reader.text("reason")? })
    }
}

/// Reads a batch of one.
fn read_single(reader: &mut Reader) -> Result<Batch, DecodeError> {
    Some(Batch::read(reader)?).filter(|it| it.count() == 1).ok_or(DecodeError::Invalid("count"))
}

fn read_address(reader: &mut Reader) -> Result<Address, DecodeError> {
    reader.name_as("address", |text| Address::parse_any(text).ok())
}

fn read_group(reader: &mut Reader) -> Result<GroupName, DecodeError> {
    reader.name_as("group", |text| GroupName::parse(text).ok())
}

fn read_outcome(reader: &mut Reader) -> Result<Outcome, DecodeError> {
    Outcome::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("outcome"))
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn put_millis(out: &mut BytesMut, duration: Duration) {
    out.put_u32(millis(duration));
}

fn read_millis(reader: &mut Reader) -> Result<Duration, DecodeError> {
    Ok(Duration::from_millis(reader.u32()?.into()))
}
