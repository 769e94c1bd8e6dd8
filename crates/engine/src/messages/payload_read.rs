//! A read from the log, of payloads that another node needs.

use swarmmq_replica::log::Extent;

/// One disk read for payloads that lie close together.
#[derive(Clone, Debug)]
pub(crate) struct PayloadRead {
    pub(crate) fetch: u64,
    pub(crate) extent: Extent,
    pub(crate) payloads: Vec<OnDisk>,
}

impl PayloadRead {
    pub(crate) fn of(fetch: u64, payload: OnDisk) -> Self {
        Self { fetch, extent: payload.extent, payloads: vec![payload] }
    }

    /// Includes `payload` if it follows closely. Returns whether it does.
    pub(crate) fn extend(&mut self, payload: OnDisk) -> bool {
        let (Extent { place, length }, next) = (self.extent, payload.extent);
        let gap = next.place.offset.checked_sub(place.offset + length);
        let Some(gap) =
            gap.filter(|gap| next.place.segment == place.segment && *gap <= GAP_BYTES_MAX)
        else {
            return false;
        };
        self.extent.length += gap + next.length;
        self.payloads.push(payload);
        true
    }
}

/// Position in [`Fetch::items`], disk location and checksum of one of these payloads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OnDisk {
    pub(crate) item: usize,
    pub(crate) extent: Extent,
    pub(crate) crc: u32,
}

/// Payloads with at most this many bytes between them share a disk read.
const GAP_BYTES_MAX: u32 = 4 << 10;
