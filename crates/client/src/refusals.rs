//! Why a message is refused before it leaves the client.

use swarmmq_protocol::{error::Code, frame::Resolved, id::Address};
use swarmmq_seal::SealError;

use crate::{Error, Message};

const KEY_AND_DEDUP_KEY: &str = "a message to an address with several shards can have a key or a deduplication key, but not both\nnext: leave one out, or use an address with one shard";

/// Body and headers, which the limit of an address is for.
pub(crate) fn content_bytes(message: &Message) -> usize {
    let headers: usize = message.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    message.body.len() + headers
}

/// The error for a message that cannot be sealed.
pub(crate) fn unsealed(error: SealError, address: &Address) -> Error {
    let (code, message) = match error {
        SealError::NoKey if address.is_reserved() => {
            (Code::NoSuchAddress, "its requester may not send requests any more".to_owned())
        }
        SealError::NoKey => (Code::NotAllowed, format!("it may no longer publish to {address}")),
        error => return Error::Seal(error),
    };
    Error::Failed { code, message }
}

/// Whether `address` takes this message, as far as a client can know.
pub(crate) fn check(
    message: &Message,
    address: &Address,
    resolved: &Resolved,
) -> Result<(), Error> {
    let (bytes, max) = (content_bytes(message), resolved.message_bytes_max as usize);
    let (code, message) = if bytes > max {
        let why = "its setting message-bytes";
        (
            Code::TooLarge,
            format!("the message has {bytes} bytes, and {address} takes {max} ({why})"),
        )
    } else if message.needs_one_shard() && resolved.shards.len() > 1 {
        (Code::OrderConflict, KEY_AND_DEDUP_KEY.to_owned())
    } else if !message.delivery.is_default()
        && let Err(error) = message.delivery.check(resolved.order)
    {
        (Code::BadDelivery, error.to_string())
    } else {
        return Ok(());
    };
    Err(Error::Failed { code, message })
}
