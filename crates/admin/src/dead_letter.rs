//! Administration requests for dead letters: list them, redrive them or remove them.
//!
//! A dead letter is identified by its shard and its offset in `ADDRESS.dlq`. Offsets are never
//! reused, so repeating a request affects no other dead letters.

use bytes::{BufMut, BytesMut};

use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name, put_text},
    id::{Address, GroupName, Offset, ShardId},
    limits::{DEAD_LETTERS_MAX, REASON_BYTES_MAX},
    time::WallTime,
};

/// Selects dead letters. An absent field does not restrict the selection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// Group that gave the message up.
    pub group: Option<GroupName>,
    /// Text that the reason contains, at most 256 bytes. Case-sensitive.
    pub reason: Option<String>,
    /// Earliest time at which the message became a dead letter, by the clock of the cluster.
    pub since: Option<WallTime>,
}

/// Whether `text` is part of `reason` and no number or word of it is cut: `exit code 1` is no part
/// of `exit code 137`.
fn contains_words(reason: &str, text: &str) -> bool {
    let is_inside = |a: Option<char>, b: Option<char>| {
        a.zip(b).is_some_and(|(a, b)| a.is_alphanumeric() && b.is_alphanumeric())
    };
    reason.match_indices(text).any(|(at, found)| {
        let (before, after) = (&reason[..at], &reason[at + found.len()..]);
        !is_inside(before.chars().next_back(), text.chars().next())
            && !is_inside(text.chars().next_back(), after.chars().next())
    })
}

impl DeadLetterFilter {
    /// Selects only what this group gave up.
    #[must_use]
    pub fn group(self, group: GroupName) -> Self {
        Self { group: Some(group), ..self }
    }

    /// Selects only dead letters whose reason contains this text.
    #[must_use]
    pub fn reason(self, text: impl Into<String>) -> Self {
        Self { reason: Some(text.into()), ..self }
    }

    /// Selects only what became a dead letter at this time or later.
    #[must_use]
    pub fn since(self, time: WallTime) -> Self {
        Self { since: Some(time), ..self }
    }

    /// Whether the filter selects a dead letter with these properties.
    pub fn selects(&self, group: &GroupName, reason: &str, dead_at: WallTime) -> bool {
        self.group.as_ref().is_none_or(|wanted| wanted == group)
            && self.reason.as_ref().is_none_or(|text| contains_words(reason, text))
            && self.since.is_none_or(|since| dead_at >= since)
    }

    fn put(&self, out: &mut BytesMut) {
        let present = [self.group.is_some(), self.reason.is_some(), self.since.is_some()];
        out.put_u8(
            present.iter().enumerate().fold(0, |mask, (bit, set)| mask | u8::from(*set) << bit),
        );
        self.group.iter().for_each(|group| put_name(out, group.as_str()));
        self.reason.iter().for_each(|reason| put_text(out, reason));
        self.since.iter().for_each(|since| out.put_u64(since.0));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mask = reader.u8()?;
        if mask & !0x07 != 0 {
            return Err(DecodeError::Invalid("filter"));
        }
        let reason = |reader: &mut Reader| reader.text_within(REASON_BYTES_MAX, "reason");
        Ok(Self {
            group: (mask & 1 != 0).then(|| reader.group()).transpose()?,
            reason: (mask & 2 != 0).then(|| reason(reader)).transpose()?,
            since: (mask & 4 != 0).then(|| reader.u64().map(WallTime)).transpose()?,
        })
    }
}

/// Request about the dead letters of one shard of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterRequest {
    /// Lists dead letters page by page, in the order in which they became dead letters.
    List {
        /// Original address, without `.dlq`.
        address: Address,
        /// Shard to read.
        shard: ShardId,
        /// Selects the dead letters to list.
        filter: DeadLetterFilter,
        /// Start of the page: 0 for the first one, then [`DeadLetterPage::next_offset`].
        from_offset: Offset,
    },
    /// Returns dead letters to a group of their address, with as many attempts as new messages.
    Redrive {
        /// Original address, without `.dlq`.
        address: Address,
        /// Shard of the dead letters.
        shard: ShardId,
        /// Group that receives them. `None`: each one returns to the group that gave it up.
        to_group: Option<GroupName>,
        /// Offsets in `ADDRESS.dlq`, in the order in which the group should receive them.
        offsets: Vec<Offset>,
    },
    /// Removes dead letters for good.
    Purge {
        /// Original address, without `.dlq`.
        address: Address,
        /// Shard of the dead letters.
        shard: ShardId,
        /// Offsets in `ADDRESS.dlq`.
        offsets: Vec<Offset>,
    },
}

impl DeadLetterRequest {
    /// Numbers of the administration verbs that this module decodes.
    pub(crate) const VERBS: std::ops::RangeInclusive<u8> = 46..=48;

    /// Address and shard of the request.
    pub fn about(&self) -> (&Address, ShardId) {
        match self {
            Self::List { address, shard, .. }
            | Self::Redrive { address, shard, .. }
            | Self::Purge { address, shard, .. } => (address, *shard),
        }
    }

    /// Appends the encoded request, starting with the verb.
    pub fn put(&self, out: &mut BytesMut) {
        let (address, shard) = self.about();
        let head = |out: &mut BytesMut, verb| {
            out.put_u8(verb);
            put_name(out, address.as_str());
            out.put_u32(shard.0);
        };
        match self {
            Self::List { filter, from_offset, .. } => {
                head(out, 46);
                filter.put(out);
                out.put_u64(from_offset.0);
            }
            Self::Redrive { to_group, offsets, .. } => {
                head(out, 47);
                out.put_u8(to_group.is_some().into());
                to_group.iter().for_each(|group| put_name(out, group.as_str()));
                put_offsets(out, offsets);
            }
            Self::Purge { offsets, .. } => {
                head(out, 48);
                put_offsets(out, offsets);
            }
        }
    }

    /// Decodes a request after its verb.
    pub fn read(verb: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        let (address, shard) = (reader.address()?, ShardId(reader.u32()?));
        Ok(match verb {
            46 => {
                let filter = DeadLetterFilter::read(reader)?;
                Self::List { address, shard, filter, from_offset: Offset(reader.u64()?) }
            }
            47 => {
                let to_group = reader.flag("has group")?.then(|| reader.group()).transpose()?;
                Self::Redrive { address, shard, to_group, offsets: read_offsets(reader)? }
            }
            48 => Self::Purge { address, shard, offsets: read_offsets(reader)? },
            _ => return Err(DecodeError::Invalid("admin verb")),
        })
    }
}

fn put_offsets(out: &mut BytesMut, offsets: &[Offset]) {
    out.put_u16(offsets.len() as u16);
    offsets.iter().for_each(|offset| out.put_u64(offset.0));
}

fn read_offsets(reader: &mut Reader) -> Result<Vec<Offset>, DecodeError> {
    let count = usize::from(reader.u16()?);
    if count > DEAD_LETTERS_MAX {
        return Err(DecodeError::TooLarge("dead letters"));
    }
    reader.list(count, 8, "dead letters", |reader| reader.u64().map(Offset))
}

/// One dead letter, without its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterInfo {
    /// Offset in `ADDRESS.dlq`.
    pub offset: Offset,
    /// Offset in the original address when the message was given up.
    pub origin: Offset,
    /// Group that gave it up.
    pub group: GroupName,
    /// Reason, from the consumer or the cluster.
    pub reason: String,
    /// Number of deliveries to the group.
    pub attempts: u32,
    /// When it became a dead letter, by the clock of the cluster.
    pub dead_at: WallTime,
    /// When it was published, by the producer's clock.
    pub published_at: WallTime,
    /// Length of the sealed message, in bytes.
    pub bytes: u32,
    /// Whether a consumer of `ADDRESS.dlq` has or may have it. Until that ends, it can be neither
    /// redriven nor removed.
    pub is_held: bool,
    /// Whether the group that gave it up was removed. It can then be redriven only to another
    /// group.
    pub is_orphaned: bool,
}

impl DeadLetterInfo {
    /// Fewest bytes of an encoded dead letter.
    const BYTES_MIN: usize = 8 + 8 + 1 + 2 + 4 + 8 + 8 + 4 + 1;

    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.offset.0);
        out.put_u64(self.origin.0);
        put_name(out, self.group.as_str());
        put_text(out, &self.reason);
        out.put_u32(self.attempts);
        out.put_u64(self.dead_at.0);
        out.put_u64(self.published_at.0);
        out.put_u32(self.bytes);
        out.put_u8(u8::from(self.is_held) | u8::from(self.is_orphaned) << 1);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (offset, origin) = (Offset(reader.u64()?), Offset(reader.u64()?));
        let (group, reason) = (reader.group()?, reader.text("reason")?);
        let attempts = reader.u32()?;
        let (dead_at, published_at) = (WallTime(reader.u64()?), WallTime(reader.u64()?));
        let (bytes, flags) = (reader.u32()?, reader.u8()?);
        if flags & !0x03 != 0 {
            return Err(DecodeError::Invalid("flags"));
        }
        let (is_held, is_orphaned) = (flags & 1 != 0, flags & 2 != 0);
        Ok(Self {
            offset,
            origin,
            group,
            reason,
            attempts,
            dead_at,
            published_at,
            bytes,
            is_held,
            is_orphaned,
        })
    }
}

/// One page of the dead letters of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterPage {
    /// Dead letters that the filter selects, at most 1,024. A page can be empty without being the
    /// last one.
    pub letters: Vec<DeadLetterInfo>,
    /// Start of the next page. `None`: this is the last one.
    pub next_offset: Option<Offset>,
    /// Lowest offset that a future dead letter can have.
    pub end_offset: Offset,
}

impl DeadLetterPage {
    /// Appends the encoded page.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.end_offset.0);
        out.put_u64(self.next_offset.map_or(u64::MAX, |next| next.0));
        out.put_u16(self.letters.len() as u16);
        self.letters.iter().for_each(|letter| letter.put(out));
    }

    /// Decodes the output of [`DeadLetterPage::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (end_offset, next) = (Offset(reader.u64()?), reader.u64()?);
        let next_offset = (next != u64::MAX).then_some(Offset(next));
        let count = usize::from(reader.u16()?);
        if count > DEAD_LETTERS_MAX {
            return Err(DecodeError::TooLarge("dead letters"));
        }
        let letters =
            reader.list(count, DeadLetterInfo::BYTES_MIN, "dead letters", DeadLetterInfo::read)?;
        Ok(Self { letters, next_offset, end_offset })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_selects_dead_letters_that_match_all_of_its_fields() {
        let group = |name| GroupName::parse(name).unwrap();
        let selects = |filter: DeadLetterFilter| {
            filter.selects(&group("till"), "10 failed attempts, the last: no stock", WallTime(50))
        };
        assert!(selects(DeadLetterFilter::default()));
        let all = DeadLetterFilter {
            group: Some(group("till")),
            reason: Some("no stock".into()),
            since: Some(WallTime(50)),
        };
        assert!(selects(all.clone()));
        assert!(!selects(DeadLetterFilter { group: Some(group("till-2")), ..all.clone() }));
        assert!(!selects(DeadLetterFilter { reason: Some("No stock".into()), ..all.clone() }));
        assert!(!selects(DeadLetterFilter { since: Some(WallTime(51)), ..all }));
        let codes =
            |text| ["exit code 1", "exit code 137"].map(|reason| contains_words(reason, text));
        assert_eq!(codes("exit code 1"), [true, false]);
        assert_eq!(codes("exit code"), [true, true]);
        assert_eq!(codes("code 137"), [false, true]);
    }
}
