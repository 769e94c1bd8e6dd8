//! The one way to declare a record or an enum, and get its bytes.
//!
//! [`record!`] and [`variants!`] take the declaration of a type, and emit it with its [`Field`]
//! implementation. Malformed bytes are refused, each value has one encoding, and memory is
//! allocated only in proportion to the bytes that have arrived.
//!
//! | type | bytes |
//! | --- | --- |
//! | `u8` to `u64`, `Duration` in milliseconds | a number: LEB128 in its shortest form |
//! | `i64` | the number 2n for n ≥ 0, and -2n - 1 otherwise |
//! | `u128`, `[u8; N]` | as they are, big-endian |
//! | `bool` | one byte, 0 or 1 |
//! | `Option`, `Result` | a `bool`, then the value if there is one |
//! | `Bytes`, `String`, lists, sets, maps | length or count as a number, then the content |
//! | records, tuples | the fields in their order |
//! | enums | the number of the variant in one byte, then its fields |
//!
//! Frames, envelopes, log records and packed chunks need fixed positions or the last bit of speed.
//! They are written by hand, with the same [`Reader`].

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod counts;
mod declare;
mod field;
mod reader;
#[cfg(test)]
mod tests;

pub use bytes::BytesMut;

pub use self::{
    field::{Field, put_bytes, put_list, put_number},
    reader::{DecodeError, Reader, Source, cut_at, put_name, put_text},
};
