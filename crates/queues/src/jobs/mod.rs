//! What a shard keeps for jobs beside their messages: follow-ups on their way, records, steps,
//! batches and schedules. This is durable state: only `apply` changes it, in `state/jobs/`.
//!
//! All that can be numerous is kept as messages outside of the queues. So it is packed, written,
//! repaired and backed up as messages are, and no consumer or command can reach it. Each takes an
//! offset of the shard. A *stub* is a message without a payload.

pub mod batches;
mod indexes;
pub mod schedules;

use std::collections::{BTreeMap, VecDeque};

use swarmmq_admin::job::AddressJobs;
use swarmmq_codec::record;
use swarmmq_protocol::{
    id::{Address, DedupHash, KeyHash, Offset, ShardId},
    job::Membership,
    range_map::RangeMap,
    time::WallTime,
};

pub use self::indexes::Indexes;
use self::{batches::Batches, schedules::Schedules};
use crate::{
    index::{Indexed, MessageIndex},
    job_details::Succession,
    message::Message,
    owner::Owner,
    relay::{Counts, Mark, Report, Stream},
    usage::Usage,
};

record! {
    /// The follow-ups that wait for one part of an address; at least one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Outbox {
        /// The shard that they go to. It changes only when that has refused them for good.
        pub shard: ShardId,
        /// Their number.
        pub messages: u64,
        /// Their sealed bytes.
        pub bytes: u64,
    }
}

record! {
    /// The tables that hold no messages.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Tables {
        /// Seconds for which the records of new messages stay, by address. None is 0.
        pub kept: BTreeMap<Address, u32>,
        /// The jobs that batches wait for, by address and the offset at which they were accepted.
        pub(crate) members: BTreeMap<Address, RangeMap<u64, Membership>>,
        /// The offset at which each successor was accepted and its name, by that offset of its
        /// predecessor. An entry stays until the predecessor ends, also if the successor is gone.
        pub(crate) successors: BTreeMap<(Address, Offset), (Offset, DedupHash)>,
        /// Those predecessors by name.
        pub(crate) predecessors: BTreeMap<(Address, DedupHash), Offset>,
        /// Outboxes by address and part.
        pub outboxes: BTreeMap<(Address, u32), Outbox>,
        /// The counts that other shards have not confirmed. No list is empty.
        pub reports: BTreeMap<ShardId, VecDeque<Report>>,
        /// The last follow-up that each address has taken, by source and part.
        pub(crate) arrived: BTreeMap<(Address, ShardId, u32), Mark>,
        /// The last report that this shard has taken from each.
        pub(crate) reported: BTreeMap<ShardId, Mark>,
        /// The batches that this shard counts.
        pub batches: Batches,
        /// The schedules of its addresses.
        pub schedules: Schedules,
    }
}

/// All that a shard keeps for jobs.
#[derive(Clone, Debug, Default)]
pub struct Jobs {
    /// Follow-ups, with the [key of their outbox](outbox_key), and callbacks of batches. By the
    /// address that they go to, which can be in another shard.
    pub held: Indexes,
    /// Attachments, with the [key of their job](attachment_key), and templates of schedules.
    pub attached: Indexes,
    /// Stubs for jobs that a group has begun, and that can still run there.
    pub(crate) begun: Indexes,
    /// Stubs for jobs that have ended. All expire.
    pub(crate) ended: Indexes,
    /// The rest.
    pub tables: Tables,
    /// What the present event has counted for batches. It is empty between two events.
    pub(crate) counted: BTreeMap<Membership, Counts>,
}

/// The key of the follow-ups for one part of an address.
pub(crate) fn outbox_key(part: u32) -> KeyHash {
    KeyHash(u128::from(part).to_le_bytes())
}

/// The key of the attachments of the job that the shard has accepted at this offset.
pub(crate) fn attachment_key(accepted_as: Offset) -> KeyHash {
    KeyHash(u128::from(accepted_as.0).to_le_bytes())
}

/// The mark of the follow-up at `offset`.
pub fn mark_of(offset: u64, message: &Message) -> Mark {
    Mark { offset, check: message.crc }
}

impl Jobs {
    /// Whether it has nothing. Such a state has the bytes of data format 3.
    pub fn is_empty(&self) -> bool {
        self.indexes().iter().all(|it| it.is_empty()) && self.tables == Tables::default()
    }

    /// Whether a leader has anything to do for it when time passes.
    pub fn needs_leader(&self) -> bool {
        let Tables { outboxes, reports, batches, schedules, .. } = &self.tables;
        let has_streams = !outboxes.is_empty() || !reports.is_empty();
        has_streams || !batches.is_empty() || !schedules.is_empty() || !self.ended.is_empty()
    }

    /// Whether the end of a message without [details](Message::job) can concern it.
    #[inline]
    pub(crate) fn follows_plain_messages(&self) -> bool {
        !self.begun.is_empty() || !self.tables.successors.is_empty()
    }

    /// All its indexes, in the order of their encoding.
    pub(crate) fn indexes(&self) -> [&Indexes; 4] {
        [&self.held, &self.attached, &self.begun, &self.ended]
    }

    pub(crate) fn indexes_mut(&mut self) -> [&mut Indexes; 4] {
        [&mut self.held, &mut self.attached, &mut self.begun, &mut self.ended]
    }

    /// The indexes whose messages have payloads.
    pub fn with_payloads(&self) -> impl Iterator<Item = (&Address, &MessageIndex)> {
        self.held.iter().chain(self.attached.iter())
    }

    /// What the messages and stubs of one owner take. `None`: of all.
    pub(crate) fn usage(&self, owner: Option<Owner>) -> Usage {
        let mut usage = Usage::default();
        for indexes in self.indexes().into_iter().filter(|it| !it.is_empty()) {
            usage += indexes.usages.of(owner);
        }
        usage
    }

    /// Notes that the batch and the predecessor of a new message wait for it, or it for them.
    pub(crate) fn track(&mut self, address: &Address, job: &Message) {
        let (tracking, offset) = (job.tracking(), job.accepted_as);
        if let Some(of) = tracking.options.batch {
            self.tables
                .members
                .entry(address.clone())
                .or_default()
                .insert(offset.0..offset.0 + 1, of);
        }
        if let Some(Succession { of, name, .. }) = tracking.follows {
            self.tables.successors.insert((address.clone(), of), (offset, name));
            self.tables.predecessors.insert((address.clone(), name), of);
        }
    }

    /// The streams that have items.
    pub fn streams(&self) -> impl Iterator<Item = Stream> {
        let outboxes =
            self.tables.outboxes.keys().map(|(of, part)| Stream::Outbox(of.clone(), *part));
        outboxes.chain(self.tables.reports.keys().copied().map(Stream::Counts))
    }

    /// The shard that `stream` goes to. `None`: it has no items.
    pub fn target_of(&self, stream: &Stream) -> Option<ShardId> {
        match stream {
            Stream::Outbox(address, part) => {
                self.tables.outboxes.get(&(address.clone(), *part)).map(|it| it.shard)
            }
            Stream::Counts(shard) => self.tables.reports.contains_key(shard).then_some(*shard),
        }
    }

    /// The follow-ups for one part of an address, from the offset `from` on.
    pub fn follow_ups<'a>(
        &'a self,
        (address, part): (&Address, u32),
        from: u64,
    ) -> impl Iterator<Item = Indexed<'a>> + use<'a> {
        self.held.with_key(address, outbox_key(part), from)
    }

    /// The reports for `shard`, from the offset `from` on.
    pub fn reports(&self, shard: ShardId, from: u64) -> impl Iterator<Item = &Report> {
        let all = self.tables.reports.get(&shard).into_iter();
        all.flat_map(move |it| it.range(it.partition_point(|it| it.mark.offset < from)..))
    }

    /// Whether `mark` names an item that `stream` still has.
    pub fn has_item(&self, stream: &Stream, mark: Mark) -> bool {
        let first = match stream {
            Stream::Outbox(address, part) => {
                let first = self.follow_ups((address, *part), mark.offset).next();
                first.map(|(offset, message)| mark_of(offset, &message))
            }
            Stream::Counts(shard) => self.reports(*shard, mark.offset).next().map(|it| it.mark),
        };
        first == Some(mark)
    }

    /// When the first record or ended batch is to be forgotten. Cost: O(addresses with records).
    pub fn next_expiry(&self) -> Option<WallTime> {
        let records = self.ended.iter().filter_map(|(_, it)| it.by_expiry().next());
        records.map(|(at, _)| at).chain(self.tables.batches.next_expiry()).min()
    }

    /// What it has for `address`. Cost: O(successors and schedules of that address).
    pub fn count(&self, address: &Address) -> AddressJobs {
        let schedules = self.tables.schedules.of(address).filter(|(_, it)| it.name.is_some());
        AddressJobs {
            keep_s: self.tables.kept.get(address).copied().unwrap_or_default(),
            records: self.ended.count(address),
            begun: self.begun.count(address),
            in_batches: self.tables.members.get(address).map_or(0, |it| it.len() as u64),
            successors: self.predecessors(address).count() as u64,
            incoming: self.held.count(address),
            schedules: schedules.count() as u64,
        }
    }

    /// The offsets at which those jobs of `address` were accepted that have a successor.
    pub(crate) fn predecessors(&self, address: &Address) -> impl Iterator<Item = Offset> + use<'_> {
        let [first, last] = [0, u64::MAX].map(|offset| (address.clone(), Offset(offset)));
        self.tables.successors.range(first..=last).map(|((_, of), _)| *of)
    }

    /// Asserts the invariants. Cost: O(all).
    pub(crate) fn check(&self) {
        self.indexes().into_iter().for_each(Indexes::check);
        assert!(self.counted.is_empty(), "each event reports what it has counted");
        for ((address, part), outbox) in &self.tables.outboxes {
            let lengths = self.follow_ups((address, *part), 0).map(|(_, it)| u64::from(it.length));
            let lengths = Vec::from_iter(lengths);
            let found = (lengths.len() as u64, lengths.iter().sum());
            assert_eq!(found, (outbox.messages, outbox.bytes), "the outbox for {address}");
            assert!(outbox.messages > 0, "the outbox for {address} is empty");
        }
        for ((address, _), schedule) in self.tables.schedules.after(None) {
            let has_template =
                self.attached.get(address).is_some_and(|it| it.contains(schedule.template));
            assert!(has_template, "a schedule of {address} lacks its template");
        }
    }
}
