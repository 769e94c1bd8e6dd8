//! The messages of one address in one shard, and the progress of each group.
//!
//! Invariants:
//! * A message exists while a group wants it, its minimum age has not passed, or the queue has no
//!   group, unless it expires, is cancelled or gives way: see [`timing`](super::timing).
//! * A group wants every message at or above its floor that is not in its `settled` set. Below the
//!   floor it wants only messages that were redriven to it.
//!
//! This is durable state: only `apply` changes it.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_protocol::{
    delivery::Priority,
    id::{Address, GroupName, KeyHash, Offset},
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use super::{
    consumer_group::{Group, Messages},
    moves::Stage,
    tally::Tally,
    timing::Timing,
};
use crate::{
    catalog::{
        address_moves::AddressMove,
        event::{Settings, Start},
        owner::Owner,
    },
    log::Position,
};

/// Where a dead letter comes from and why it was given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// Group that gave it up.
    pub group: GroupName,
    /// Offset in the queue that it comes from.
    pub origin: Offset,
    /// Reason given by the consumer, or by the shard when no attempts were left.
    pub reason: String,
    /// Number of deliveries to the group.
    pub attempts: u32,
    /// When the group gave it up.
    pub at: WallTime,
}

/// A stored message without its payload, which is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Position of the sealed bytes in this node's log. Local: differs between replicas and stays
    /// out of digests.
    pub place: Position,
    /// Length of the sealed bytes.
    pub length: u32,
    /// CRC32C of the sealed bytes, checked on every read from disk.
    pub crc: u32,
    /// When the shard stored it, by the leader's clock. Producers' clocks can be wrong.
    pub published_at: WallTime,
    /// Hash of its key. A message without key blocks no other.
    pub key: Option<KeyHash>,
    /// Principal that published it.
    pub owner: Owner,
    /// Details of a dead letter; set only in dead-letter queues.
    pub dead: Option<Box<DeadLetter>>,
    /// Offset at which the shard accepted it. Dead letters and redriven messages have a new offset.
    /// Replicas that know a message at different offsets find its payload by this one.
    pub accepted_as: Offset,
    /// [Fingerprint](swarmmq_protocol::id::MessageId::fingerprint) of its id. 0: it was stored in
    /// data format 1.
    pub fingerprint: u64,
    /// Always the normal one with order `total`.
    pub priority: Priority,
    /// `None`: it has neither a delay nor a time to live.
    pub timing: Option<Box<Timing>>,
}

impl Message {
    /// Where it first joined the order of its address.
    pub(super) fn first_position(&self) -> u64 {
        self.timing.as_ref().and_then(|timing| timing.ready_as).unwrap_or(self.accepted_as.0)
    }

    /// Group and reason of a dead letter, for people. Empty for other messages.
    pub fn dead_reason(&self) -> String {
        self.dead
            .as_ref()
            .map_or_else(String::new, |dead| format!("group {}: {}", dead.group, dead.reason))
    }
}

/// The messages and groups of one address in this shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    /// Address that the queue belongs to.
    pub address: Address,
    /// Catalog revision of the address. A dead-letter queue has that of the original address.
    pub revision: u64,
    /// Order that the address promises.
    pub order: Order,
    /// Shards of the address, this one among them. None while a move keeps new messages out.
    pub shards: ShardSet,
    /// The latest move of the address that this shard has taken part in.
    pub moved: Option<(AddressMove, Stage)>,
    /// Settings of the address.
    pub settings: Settings,
    /// Messages by offset.
    pub messages: BTreeMap<u64, Message>,
    /// Messages that are not due yet, by the offset at which they were accepted. No group sees
    /// them.
    pub delayed: BTreeMap<u64, Message>,
    /// Index: when each delayed message is due, with its offset.
    pub(crate) due_times: BTreeSet<(WallTime, u64)>,
    /// Index: when the time to live of each other message ends, with its offset.
    pub(crate) expiries: BTreeSet<(WallTime, u64)>,
    /// Sealed bytes of all messages, the delayed ones included.
    pub bytes: u64,
    /// Groups by name.
    pub groups: BTreeMap<GroupName, Group>,
    /// Messages that producers have added.
    pub(crate) published: Tally,
}

impl Queue {
    /// What the indexes of its groups refer to.
    pub(crate) fn indexed(&self) -> Messages<'_> {
        (&self.messages, self.order)
    }

    /// The message at `offset`, delayed or not.
    pub fn stored(&self, offset: u64) -> Option<&Message> {
        self.messages.get(&offset).or_else(|| self.delayed.get(&offset))
    }

    /// All messages with their offsets, the delayed ones last.
    pub fn all(&self) -> impl Iterator<Item = (&u64, &Message)> + Clone {
        self.messages.iter().chain(&self.delayed)
    }

    /// All messages, for changes that no index depends on.
    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Message> {
        self.messages.values_mut().chain(self.delayed.values_mut())
    }

    /// Number of messages, the delayed ones included.
    pub fn count(&self) -> u64 {
        (self.messages.len() + self.delayed.len()) as u64
    }

    /// Computes all indexes anew. Cost: O(messages).
    pub(super) fn reindex(&mut self) {
        (self.due_times, self.expiries) = self.time_indexes();
        self.groups.values_mut().for_each(|group| group.reindex((&self.messages, self.order)));
    }

    /// Creates group `name` unless it exists. It wants the messages from `floor` on.
    pub(crate) fn add_group(&mut self, name: &GroupName, revision: u64, floor: u64) {
        self.groups.entry(name.clone()).or_insert_with(|| {
            let mut group = Group { floor, revision, ..Group::default() };
            group.start((&self.messages, self.order));
            group
        });
    }

    /// Stores a message after all others.
    pub(crate) fn insert(&mut self, offset: u64, message: Message) {
        self.bytes += u64::from(message.length);
        self.published.0 += u64::from(message.accepted_as.0 == offset);
        if let Some(timing) = &message.timing {
            if let Some(due_at) = timing.due_at {
                self.due_times.insert((due_at, offset));
                self.delayed.insert(offset, message);
                return;
            }
            self.expiries.extend(timing.expires_at.map(|at| (at, offset)));
        }
        let (order, key) = (self.order, message.key);
        let mut is_listed = false;
        for group in self.groups.values_mut() {
            is_listed |= group.lists(order, offset, &message);
        }
        self.messages.insert(offset, message);
        for group in self.groups.values_mut().filter(|group| is_listed && group.wants(offset)) {
            group.enqueue((&self.messages, order), offset, key);
        }
    }

    /// Whether a consumer of any group holds the message at `offset`.
    pub(crate) fn is_leased(&self, offset: u64) -> bool {
        self.groups.values().any(|group| group.leases.contains_key(&offset))
    }

    /// Creates a queue without messages and groups.
    pub(crate) fn new(
        address: Address,
        (order, shards): (Order, ShardSet),
        settings: Settings,
        revision: u64,
    ) -> Self {
        Self {
            address,
            revision,
            order,
            shards,
            moved: None,
            settings,
            messages: BTreeMap::new(),
            delayed: BTreeMap::new(),
            due_times: BTreeSet::new(),
            expiries: BTreeSet::new(),
            bytes: 0,
            groups: BTreeMap::new(),
            published: Tally::default(),
        }
    }

    /// First offset that a group starting at `start` wants.
    pub fn start_offset(&self, start: Start, next_offset: u64) -> u64 {
        match start {
            Start::Oldest => 0,
            Start::End => next_offset,
            Start::Time(time) => self
                .messages
                .iter()
                .find(|(_, message)| message.published_at >= time)
                .map_or(next_offset, |(offset, _)| *offset),
        }
    }

    /// Number of messages that `group` still wants. Cost: O(messages) if groups differ in progress.
    pub fn lag(&self, group: &Group) -> u64 {
        self.bounded_lag(group, &mut { usize::MAX }).0
    }

    /// Like [`Queue::lag`], but visits at most half of `budget` messages and a few more, and
    /// subtracts them. Also returns whether the result is only a lower limit.
    pub(crate) fn bounded_lag(&self, group: &Group, budget: &mut usize) -> (u64, bool) {
        let first = self.messages.first_key_value().map_or(u64::MAX, |(first, _)| *first);
        let (most, mut from_floor, mut is_cut) = (*budget / 2 + 16, self.messages.len(), false);
        if first < group.floor {
            let counted = self.messages.range(group.floor..).take(most).count();
            (*budget, is_cut) = (budget.saturating_sub(counted), counted == most);
            // No more messages than offsets are below the floor.
            from_floor = counted.max(from_floor.saturating_sub((group.floor - first) as usize));
        }
        let redriven = group.retries.range(..group.floor).take(most).count();
        (
            (from_floor.saturating_sub(group.settled.len()) + redriven) as u64,
            is_cut || redriven == most,
        )
    }

    /// The oldest message that `group` still wants.
    pub fn oldest_wanted(&self, group: &Group) -> Option<&Message> {
        let redriven = group
            .retries
            .range(..group.floor)
            .next()
            .and_then(|(offset, _)| self.messages.get(offset));
        redriven.or_else(|| {
            let from_floor = self.messages.range(group.floor..);
            from_floor
                .into_iter()
                .find(|(offset, _)| !group.settled.contains(offset))
                .map(|(_, m)| m)
        })
    }

    /// Marks `offset` as settled for group `name`. Returns false if the group did not want it any
    /// more.
    pub(crate) fn settle(&mut self, name: &GroupName, offset: u64) -> bool {
        let Some(group) = self.groups.get_mut(name) else { return false };
        let Some(message) = self.messages.get(&offset).filter(|_| group.wants(offset)) else {
            return false;
        };
        group.dequeue((&self.messages, self.order), offset, message);
        group.finished.0 += 1;
        if offset >= group.floor {
            group.settled.insert(offset);
        }
        true
    }

    /// Whether every group has settled `offset`. False if there is no group.
    pub(crate) fn settled_by_all(&self, offset: u64) -> bool {
        !self.groups.is_empty() && self.groups.values().all(|group| !group.wants(offset))
    }

    /// Removes the message at `offset` from the queue and from all groups.
    pub(crate) fn remove(&mut self, offset: u64) -> Option<Message> {
        let message = self.messages.remove(&offset).or_else(|| self.delayed.remove(&offset))?;
        self.bytes -= u64::from(message.length);
        if let Some(timing) = &message.timing {
            if let Some(due_at) = timing.due_at {
                self.due_times.remove(&(due_at, offset));
                return Some(message);
            }
            timing.expires_at.iter().for_each(|at| _ = self.expiries.remove(&(*at, offset)));
        }
        for group in self.groups.values_mut() {
            if group.wants(offset) {
                group.dequeue((&self.messages, self.order), offset, &message);
            }
            group.settled.remove(&offset);
        }
        Some(message)
    }

    /// Raises the floor of group `name` above all messages that it has settled, which keeps its
    /// `settled` set small.
    pub(super) fn raise_floor(&mut self, name: &GroupName) {
        let Some(group) = self.groups.get_mut(name) else { return };
        if group.settled.is_empty() {
            return;
        }
        let mut floor = group.floor;
        for offset in self.messages.range(group.floor..).map(|(offset, _)| *offset) {
            if !group.settled.remove(&offset) {
                break;
            }
            floor = offset + 1;
        }
        group.floor = floor;
    }

    pub(crate) fn check(&self, next_offset: u64) {
        let bytes: u64 = self.all().map(|(_, message)| u64::from(message.length)).sum();
        assert!((self.due_times.clone(), self.expiries.clone()) == self.time_indexes());
        assert_eq!(bytes, self.bytes, "byte count of {}", self.address);
        assert!(self.messages.last_key_value().is_none_or(|(last, _)| *last < next_offset));
        self.groups.values().for_each(|group| group.check(self.indexed()));
    }
}
