//! A sealed message as a field of a record.

use bytes::BytesMut;
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::envelope::Batch;

/// One sealed message inside a request or an event.
#[derive(Clone, Debug, Eq)]
pub struct Sealed {
    /// A batch of one.
    pub batch: Batch,
    /// Position of its row in the bytes from which it was read. That is how a shard finds it in a
    /// log entry.
    pub at: u32,
}

impl From<Batch> for Sealed {
    fn from(batch: Batch) -> Self {
        Self { batch, at: 0 }
    }
}

impl PartialEq for Sealed {
    fn eq(&self, other: &Self) -> bool {
        self.batch == other.batch
    }
}

impl Field for Sealed {
    fn put(&self, out: &mut BytesMut) {
        self.batch.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let batch = Batch::read(reader)?;
        if batch.count() > 1 {
            return Err(DecodeError::Invalid("count"));
        }
        Ok(Self { at: (reader.position() - batch.bytes().len()) as u32, batch })
    }
}
