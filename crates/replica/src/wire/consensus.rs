//! Messages between the replicas of a shard. They have the meaning of the consensus engine's
//! messages but their own encoding.
//!
//! ```text
//!  0         1              3          11       19         27
//!  | kind u8 | presence u16 | from u64 | to u64 | term u64 | optional fields |
//!
//!  optional fields: those that presence names, in the order of its bits
//!  bit 0 log_term u64   1 index u64         2 commit u64             3 commit_term u64
//!      4 reject (no bytes)                  5 match_hint u64         6 request_snapshot u64
//!      7 context        8 entries           9 snapshot               10..15 zero
//!
//!  context    | len u16 | bytes |
//!  entries    | count u32 | count x { index u64 | term u64 | kind u8 | len u32 | data } |
//!  snapshot   | index u64 | term u64 | voters, learners, outgoing: count u8, count x u64 |
//!
//!  batch      | count u32 | count x { shard u32 | message } |
//! ```
//! Zero and empty fields are left out, so each message has exactly one encoding, and a heartbeat
//! has 35 bytes.
//!
//! Not here: the consensus engine, and the meaning of entries.

use bytes::{BufMut, Bytes, BytesMut};

use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    id::ShardId,
    limits::REPLICAS_MAX,
};

/// Bytes of kind, presence, from, to and term.
const FIXED_BYTES: usize = 1 + 2 + 3 * 8;
/// Bytes of an entry without data.
const ENTRY_BYTES: usize = 8 + 8 + 1 + 4;

macro_rules! numbered {
    ($(#[$outer:meta])* $enum:ident: $($(#[$doc:meta])* $name:ident = $number:literal;)*) => {
        $(#[$outer])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[repr(u8)]
        pub enum $enum { $($(#[$doc])* $name = $number,)* }

        impl $enum {
            /// Every kind, by ascending number.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Number on the wire.
            pub const fn to_u8(self) -> u8 {
                self as u8
            }

            /// Kind for a number on the wire. `None`: unknown number.
            pub const fn from_u8(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
        }
    };
}

numbered! {
    /// Type of a message between replicas, as in Raft. Numbers are never reused. Messages that stay
    /// within a node have no number.
    MessageKind:
    /// Leader to follower: entries to append.
    #[default]
    Append = 1;
    /// Follower to leader: the entries are stored, or refused.
    AppendResponse = 2;
    /// Candidate: asks for a vote.
    RequestVote = 3;
    /// Response to `RequestVote`.
    RequestVoteResponse = 4;
    /// Asks for a vote before the term is increased, so that a node without a chance does not
    /// disturb the leader.
    RequestPreVote = 5;
    /// Response to `RequestPreVote`.
    RequestPreVoteResponse = 6;
    /// Leader to follower: it is alive. Carries the commit index, and in `index` the end of the log
    /// (0: not given).
    Heartbeat = 7;
    /// Response to `Heartbeat`.
    HeartbeatResponse = 8;
    /// Leader to follower: continue from this snapshot. The state itself is transferred separately.
    Snapshot = 9;
    /// Leader to transfer target: start an election at once.
    TimeoutNow = 10;
    /// Follower to leader: forwards a request to transfer the leadership.
    TransferLeader = 11;
    /// Follower to leader: asks up to which index a consistent read must have applied the log.
    ReadIndex = 12;
    /// Response to `ReadIndex`.
    ReadIndexResponse = 13;
}

numbered! {
    /// What an entry of a shard's log changes. Numbers are never reused.
    EntryKind:
    /// The state of the shard. An entry without data changes nothing.
    #[default]
    Normal = 1;
    /// The set of replicas.
    Membership = 2;
}

/// One entry of a shard's log.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LogEntry {
    /// Position in the log.
    pub index: u64,
    /// Term in which it was proposed.
    pub term: u64,
    /// What the entry changes.
    pub kind: EntryKind,
    /// The encoded change. This module does not interpret it.
    pub data: Bytes,
}

/// Metadata of a snapshot that a follower continues from. The state itself is not included.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SnapshotMark {
    /// Index of the last entry that the snapshot includes.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Replicas with a vote; at most [`REPLICAS_MAX`].
    pub voters: Vec<u64>,
    /// Replicas without a vote; at most [`REPLICAS_MAX`].
    pub learners: Vec<u64>,
    /// The voters before a swap that is under way; at most [`REPLICAS_MAX`].
    pub outgoing: Vec<u64>,
}

/// A message from one replica of a shard to another. The meaning of the fields depends on the kind,
/// as in Raft.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Message {
    /// Type of the message.
    pub kind: MessageKind,
    /// Replica that sends the message.
    pub from: u64,
    /// Replica that receives the message.
    pub to: u64,
    /// Term of the sender; 0 if the kind has none.
    pub term: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// Position in the log.
    pub index: u64,
    /// Highest index that the sender knows to be committed.
    pub commit: u64,
    /// Term of the entry at `commit`.
    pub commit_term: u64,
    /// Whether the response is a refusal.
    pub reject: bool,
    /// For a refusal: highest index at which the two logs may still match. For a heartbeat: the
    /// logs of all replicas match up to here.
    pub match_hint: u64,
    /// Minimum index of a requested snapshot; 0: none is requested.
    pub request_snapshot: u64,
    /// Opaque bytes that the response returns; at most 65,535.
    pub context: Bytes,
    /// Entries with consecutive indexes.
    pub entries: Vec<LogEntry>,
    /// Snapshot to continue from.
    pub snapshot: Option<SnapshotMark>,
}

/// Bits of the presence field.
mod presence {
    pub(super) const LOG_TERM: u16 = 1 << 0;
    pub(super) const INDEX: u16 = 1 << 1;
    pub(super) const COMMIT: u16 = 1 << 2;
    pub(super) const COMMIT_TERM: u16 = 1 << 3;
    pub(super) const REJECT: u16 = 1 << 4;
    pub(super) const MATCH_HINT: u16 = 1 << 5;
    pub(super) const REQUEST_SNAPSHOT: u16 = 1 << 6;
    pub(super) const CONTEXT: u16 = 1 << 7;
    pub(super) const ENTRIES: u16 = 1 << 8;
    pub(super) const SNAPSHOT: u16 = 1 << 9;
    pub(super) const ALL: u16 = (1 << 10) - 1;
}

impl Message {
    /// Presence bits of the fields that are neither zero nor empty.
    fn presence(&self) -> u16 {
        let bit = |there: bool, bit: u16| if there { bit } else { 0 };
        bit(self.log_term != 0, presence::LOG_TERM)
            | bit(self.index != 0, presence::INDEX)
            | bit(self.commit != 0, presence::COMMIT)
            | bit(self.commit_term != 0, presence::COMMIT_TERM)
            | bit(self.reject, presence::REJECT)
            | bit(self.match_hint != 0, presence::MATCH_HINT)
            | bit(self.request_snapshot != 0, presence::REQUEST_SNAPSHOT)
            | bit(!self.context.is_empty(), presence::CONTEXT)
            | bit(!self.entries.is_empty(), presence::ENTRIES)
            | bit(self.snapshot.is_some(), presence::SNAPSHOT)
    }

    /// The optional numbers in the order of their bits: first those before `reject`, then those
    /// after it.
    fn numbers(&self) -> [u64; 6] {
        [
            self.log_term,
            self.index,
            self.commit,
            self.commit_term,
            self.match_hint,
            self.request_snapshot,
        ]
    }

    /// Number of bytes that [`Message::encode`] writes, so that a sender can fill packets up to
    /// their limit. A batch adds 4 bytes per message and 4 for itself.
    pub fn encoded_bytes(&self) -> usize {
        let numbers = self.numbers().iter().filter(|number| **number != 0).count() * 8;
        let context = if self.context.is_empty() { 0 } else { 2 + self.context.len() };
        let entries =
            self.entries.iter().map(|entry| ENTRY_BYTES + entry.data.len()).sum::<usize>();
        let entries = if self.entries.is_empty() { 0 } else { 4 + entries };
        let snapshot = self.snapshot.as_ref().map_or(0, |mark| {
            8 + 8 + 3 + (mark.voters.len() + mark.learners.len() + mark.outgoing.len()) * 8
        });
        FIXED_BYTES + numbers + context + entries + snapshot
    }

    /// Whether `next` is an append that continues directly after this one, in the same term.
    pub fn is_continued_by(&self, next: &Self) -> bool {
        let is_append = self.kind == MessageKind::Append && next.kind == MessageKind::Append;
        let parties = |message: &Self| (message.from, message.to, message.term);
        is_append
            && parties(self) == parties(next)
            && self.index + self.entries.len() as u64 == next.index
    }

    /// Appends the encoded message. Cost: one copy of the entries' data.
    ///
    /// The caller ensures that entries have no gaps, the context has at most 65,535 bytes, and
    /// there are at most [`REPLICAS_MAX`] voters and learners each.
    pub fn encode(&self, out: &mut BytesMut) {
        debug_assert!(
            self.entries.windows(2).all(|pair| follows(&pair[0], &pair[1])),
            "a gap in {self:?}"
        );
        let start = out.len();
        out.reserve(self.encoded_bytes());
        out.put_u8(self.kind.to_u8());
        out.put_u16(self.presence());
        out.put_u64(self.from);
        out.put_u64(self.to);
        out.put_u64(self.term);
        self.numbers()
            .into_iter()
            .filter(|number| *number != 0)
            .for_each(|number| out.put_u64(number));
        if !self.context.is_empty() {
            out.put_u16(
                u16::try_from(self.context.len()).expect("a context has at most 65,535 bytes"),
            );
            out.put_slice(&self.context);
        }
        if !self.entries.is_empty() {
            out.put_u32(self.entries.len() as u32);
        }
        for entry in &self.entries {
            out.put_u64(entry.index);
            out.put_u64(entry.term);
            out.put_u8(entry.kind.to_u8());
            out.put_u32(entry.data.len() as u32);
            out.put_slice(&entry.data);
        }
        if let Some(mark) = &self.snapshot {
            out.put_u64(mark.index);
            out.put_u64(mark.term);
            put_replicas(out, &mark.voters);
            put_replicas(out, &mark.learners);
            put_replicas(out, &mark.outgoing);
        }
        debug_assert_eq!(out.len() - start, self.encoded_bytes(), "{self:?}");
    }

    /// Decodes one message and leaves the following bytes in `reader`. Data and context are slices
    /// of the shared buffer: each of them keeps the whole buffer in memory.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind =
            MessageKind::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("message kind"))?;
        let presence = reader.u16()?;
        if presence & !presence::ALL != 0 {
            return Err(DecodeError::Invalid("presence"));
        }
        let has = |bit: u16| presence & bit != 0;
        let number = |reader: &mut Reader, bit: u16, field: &'static str| match has(bit) {
            // A field that is present but zero would be a second encoding of the same message.
            true => {
                Some(reader.u64()?).filter(|number| *number != 0).ok_or(DecodeError::Invalid(field))
            }
            false => Ok(0),
        };
        // Rust evaluates the fields in the order in which they are written here.
        Ok(Self {
            kind,
            from: reader.u64()?,
            to: reader.u64()?,
            term: reader.u64()?,
            log_term: number(reader, presence::LOG_TERM, "log term")?,
            index: number(reader, presence::INDEX, "index")?,
            commit: number(reader, presence::COMMIT, "commit")?,
            commit_term: number(reader, presence::COMMIT_TERM, "commit term")?,
            reject: has(presence::REJECT),
            match_hint: number(reader, presence::MATCH_HINT, "match hint")?,
            request_snapshot: number(reader, presence::REQUEST_SNAPSHOT, "requested snapshot")?,
            context: if has(presence::CONTEXT) { read_context(reader)? } else { Bytes::new() },
            entries: if has(presence::ENTRIES) { read_entries(reader)? } else { Vec::new() },
            snapshot: if has(presence::SNAPSHOT) { Some(read_mark(reader)?) } else { None },
        })
    }
}

fn follows(before: &LogEntry, after: &LogEntry) -> bool {
    before.index.checked_add(1) == Some(after.index)
}

fn read_context(reader: &mut Reader) -> Result<Bytes, DecodeError> {
    let length = reader.u16()?;
    if length == 0 {
        return Err(DecodeError::Invalid("context"));
    }
    reader.take(length.into())
}

fn read_entries(reader: &mut Reader) -> Result<Vec<LogEntry>, DecodeError> {
    let count = reader.u32()? as usize;
    if count == 0 {
        return Err(DecodeError::Invalid("entries"));
    }
    let entries = reader.list(count, ENTRY_BYTES, "entries", |reader| {
        let index = reader.u64()?;
        let term = reader.u64()?;
        let kind = EntryKind::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("entry kind"))?;
        let length = reader.u32()? as usize;
        Ok(LogEntry { index, term, kind, data: reader.take(length)? })
    })?;
    if entries.windows(2).all(|pair| follows(&pair[0], &pair[1])) {
        Ok(entries)
    } else {
        Err(DecodeError::Invalid("entry index"))
    }
}

fn put_replicas(out: &mut BytesMut, replicas: &[u64]) {
    assert!(replicas.len() <= REPLICAS_MAX, "{} replicas in a snapshot", replicas.len());
    out.put_u8(replicas.len() as u8);
    replicas.iter().for_each(|replica| out.put_u64(*replica));
}

fn read_replicas(reader: &mut Reader, field: &'static str) -> Result<Vec<u64>, DecodeError> {
    let count = usize::from(reader.u8()?);
    if count > REPLICAS_MAX {
        return Err(DecodeError::TooLarge(field));
    }
    reader.list(count, 8, field, Reader::u64)
}

fn read_mark(reader: &mut Reader) -> Result<SnapshotMark, DecodeError> {
    Ok(SnapshotMark {
        index: reader.u64()?,
        term: reader.u64()?,
        voters: read_replicas(reader, "voters")?,
        learners: read_replicas(reader, "learners")?,
        outgoing: read_replicas(reader, "outgoing")?,
    })
}

/// Number of bytes that [`encode_batch`] writes.
pub fn batch_bytes(messages: &[(ShardId, Message)]) -> usize {
    4 + messages.iter().map(|(_, message)| 4 + message.encoded_bytes()).sum::<usize>()
}

/// Encodes messages of several shards for one peer as the body of one packet.
pub fn encode_batch(messages: &[(ShardId, Message)], out: &mut BytesMut) {
    out.put_u32(messages.len() as u32);
    for (shard, message) in messages {
        out.put_u32(shard.0);
        message.encode(out);
    }
}

/// Decodes the output of [`encode_batch`] and refuses trailing bytes.
pub fn decode_batch(body: Bytes) -> Result<Vec<(ShardId, Message)>, DecodeError> {
    let mut reader = Reader::new(body);
    let count = reader.u32()? as usize;
    let messages = reader.list(count, 4 + FIXED_BYTES, "messages", |reader| {
        Ok((ShardId(reader.u32()?), Message::decode(reader)?))
    })?;
    reader.end()?;
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, data: &'static [u8]) -> LogEntry {
        LogEntry { index, term: 3, kind: EntryKind::Normal, data: Bytes::from_static(data) }
    }

    fn heartbeat() -> Message {
        Message {
            kind: MessageKind::Heartbeat,
            from: 1,
            to: 2,
            term: 3,
            commit: 4,
            ..Message::default()
        }
    }

    /// A message with every field.
    fn full() -> Message {
        Message {
            kind: MessageKind::Append,
            from: 1,
            to: 2,
            term: 3,
            log_term: 4,
            index: 5,
            commit: 6,
            commit_term: 7,
            reject: true,
            match_hint: 8,
            request_snapshot: 9,
            context: Bytes::from_static(b"context"),
            entries: vec![
                entry(6, b"one"),
                LogEntry { kind: EntryKind::Membership, ..entry(7, b"") },
            ],
            snapshot: Some(SnapshotMark {
                index: 10,
                term: 11,
                voters: vec![1, 2, 3],
                learners: vec![4],
                outgoing: vec![1, 2, 4],
            }),
        }
    }

    fn encoded(message: &Message) -> Bytes {
        let mut out = BytesMut::new();
        message.encode(&mut out);
        assert_eq!(out.len(), message.encoded_bytes());
        out.freeze()
    }

    fn decoded(bytes: &Bytes) -> Result<Message, DecodeError> {
        let mut reader = Reader::new(bytes.clone());
        let message = Message::decode(&mut reader)?;
        reader.end()?;
        Ok(message)
    }

    fn batch(messages: &[(ShardId, Message)]) -> Bytes {
        let mut out = BytesMut::new();
        encode_batch(messages, &mut out);
        assert_eq!(out.len(), batch_bytes(messages));
        out.freeze()
    }

    fn changed(bytes: &Bytes, place: usize, new: &[u8]) -> Bytes {
        let mut bytes = BytesMut::from(&bytes[..]);
        bytes[place..place + new.len()].copy_from_slice(new);
        bytes.freeze()
    }

    #[test]
    fn kinds_keep_their_numbers() {
        for (number, kind) in (1..).zip(MessageKind::ALL) {
            assert_eq!((kind.to_u8(), MessageKind::from_u8(number)), (number, Some(*kind)));
        }
        assert_eq!((MessageKind::from_u8(0), MessageKind::from_u8(14)), (None, None));
        for (number, kind) in (1..).zip(EntryKind::ALL) {
            assert_eq!((kind.to_u8(), EntryKind::from_u8(number)), (number, Some(*kind)));
        }
        assert_eq!((EntryKind::from_u8(0), EntryKind::from_u8(3)), (None, None));
    }

    #[test]
    fn a_heartbeat_has_35_bytes_in_the_documented_layout() {
        let number = |n: u8| [0, 0, 0, 0, 0, 0, 0, n];
        let drawn = [&[7, 0, 4][..], &number(1), &number(2), &number(3), &number(4)].concat();
        assert_eq!(encoded(&heartbeat()), drawn);
        assert_eq!(encoded(&heartbeat()).len(), 35);
    }

    #[test]
    fn every_combination_of_fields_survives_a_round_trip() {
        for bits in 0..=presence::ALL {
            let has = |bit: u16| bits & bit != 0;
            let full = full();
            let number = |bit: u16, number: u64| if has(bit) { number } else { 0 };
            let message = Message {
                kind: MessageKind::ALL[usize::from(bits) % MessageKind::ALL.len()],
                log_term: number(presence::LOG_TERM, full.log_term),
                index: number(presence::INDEX, full.index),
                commit: number(presence::COMMIT, full.commit),
                commit_term: number(presence::COMMIT_TERM, full.commit_term),
                reject: has(presence::REJECT),
                match_hint: number(presence::MATCH_HINT, full.match_hint),
                request_snapshot: number(presence::REQUEST_SNAPSHOT, full.request_snapshot),
                context: if has(presence::CONTEXT) { full.context } else { Bytes::new() },
                entries: if has(presence::ENTRIES) { full.entries } else { Vec::new() },
                snapshot: full.snapshot.filter(|_| has(presence::SNAPSHOT)),
                ..full
            };
            assert_eq!(message.presence(), bits);
            assert_eq!(decoded(&encoded(&message)), Ok(message));
        }
    }

    #[test]
    fn data_and_context_are_slices_of_the_received_buffer() {
        let bytes = encoded(&full());
        let message = decoded(&bytes).unwrap();
        for shared in [&message.context, &message.entries[0].data] {
            assert!(bytes.as_ptr_range().contains(&shared.as_ptr()));
        }
    }

    #[test]
    fn a_truncated_message_is_an_error() {
        for message in [heartbeat(), full()] {
            let bytes = encoded(&message);
            for length in 0..bytes.len() {
                assert!(decoded(&bytes.slice(..length)).is_err(), "{length}");
            }
        }
    }

    #[test]
    fn a_present_but_empty_field_is_refused() {
        let absent = encoded(&Message { commit: 0, ..heartbeat() });
        let names = [(0, "log term"), (1, "index"), (2, "commit"), (3, "commit term")].into_iter();
        let names = names.chain([(5, "match hint"), (6, "requested snapshot"), (7, "context")]);
        for (bit, field) in names.chain([(8, "entries")]) {
            let claimed = changed(&absent, 1, &(1u16 << bit).to_be_bytes());
            let zeros = [&claimed[..], &[0; 8]].concat().into();
            assert_eq!(decoded(&zeros), Err(DecodeError::Invalid(field)));
        }
        for bit in 10..16 {
            let unknown = changed(&absent, 1, &(1u16 << bit).to_be_bytes());
            assert_eq!(decoded(&unknown), Err(DecodeError::Invalid("presence")));
        }
    }

    #[test]
    fn false_counts_are_refused_before_allocation() {
        let entries = encoded(&Message { entries: vec![entry(1, b"")], ..Message::default() });
        let many = changed(&entries, FIXED_BYTES, &u32::MAX.to_be_bytes());
        assert_eq!(decoded(&many), Err(DecodeError::TooLarge("entries")));
        let long = changed(&entries, FIXED_BYTES + 4 + 17, &u32::MAX.to_be_bytes());
        assert_eq!(decoded(&long), Err(DecodeError::Truncated));

        let mark = SnapshotMark { voters: vec![1; REPLICAS_MAX], ..SnapshotMark::default() };
        let mark = encoded(&Message { snapshot: Some(mark), ..Message::default() });
        assert!(decoded(&mark).is_ok());
        let voters = changed(&mark, FIXED_BYTES + 16, &[REPLICAS_MAX as u8 + 1]);
        assert_eq!(decoded(&voters), Err(DecodeError::TooLarge("voters")));
        let learners = changed(&mark, mark.len() - 2, &[1]);
        assert_eq!(decoded(&learners), Err(DecodeError::TooLarge("learners")));

        let messages = changed(&batch(&[(ShardId(1), heartbeat())]), 0, &[0xff; 4]);
        assert_eq!(decode_batch(messages), Err(DecodeError::TooLarge("messages")));
    }

    #[test]
    fn entries_with_a_gap_and_unknown_kinds_are_refused() {
        let two = Message { entries: vec![entry(1, b""), entry(2, b"")], ..Message::default() };
        let bytes = encoded(&two);
        let second = FIXED_BYTES + 4 + ENTRY_BYTES;
        let gap = changed(&bytes, second, &3u64.to_be_bytes());
        assert_eq!(decoded(&gap), Err(DecodeError::Invalid("entry index")));
        let kind = changed(&bytes, second + 16, &[9]);
        assert_eq!(decoded(&kind), Err(DecodeError::Invalid("entry kind")));
        assert_eq!(decoded(&changed(&bytes, 0, &[0])), Err(DecodeError::Invalid("message kind")));
    }

    #[test]
    fn a_batch_carries_the_messages_of_many_shards() {
        let messages = vec![
            (ShardId(7), heartbeat()),
            (ShardId::CLUSTER, full()),
            (ShardId(7), Message::default()),
        ];
        let bytes = batch(&messages);
        let bytes_expected =
            4 + messages.iter().map(|(_, message)| 4 + message.encoded_bytes()).sum::<usize>();
        assert_eq!(bytes.len(), bytes_expected);
        assert_eq!(decode_batch(bytes.clone()), Ok(messages));
        for length in 0..bytes.len() {
            assert!(decode_batch(bytes.slice(..length)).is_err(), "{length}");
        }
        let longer = [&bytes[..], &[0]].concat().into();
        assert_eq!(decode_batch(longer), Err(DecodeError::TrailingBytes(1)));
        assert_eq!(decode_batch(batch(&[])), Ok(Vec::new()));
    }
}
