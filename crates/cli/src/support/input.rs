//! Reads the body of a message from a file or from standard input.

use std::io::Read;

use bytes::Bytes;
use swarmmq_protocol::limits::PLAINTEXT_BYTES_MAX;

use super::output::{Failure, Outcomes};

/// Reads everything as one message, and little more than the size limit.
pub(crate) fn read_whole(input: &mut impl Read) -> Outcomes<Bytes> {
    let mut body = Vec::new();
    input
        .take(PLAINTEXT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut body)
        .map_err(|error| unreadable(&error))?;
    if body.len() > PLAINTEXT_BYTES_MAX { Err(too_large("the message")) } else { Ok(body.into()) }
}

pub(crate) fn unreadable(error: &std::io::Error) -> Failure {
    Failure::local(format!("cannot be read: {error}"), "check the path and its permissions")
}

pub(crate) fn too_large(what: &str) -> Failure {
    Failure::new(
        6,
        "too_large",
        format!(
            "{what} is larger than {PLAINTEXT_BYTES_MAX} bytes, the largest size of a message; it was not sent"
        ),
        "make the message smaller, or store the content elsewhere and send a reference to it",
    )
}
