//! The state of a shard's queues. [`State::apply`] is its only writer, both in operation and in
//! recovery. This file has the table of events; the others here each have the rules of a few.
//!
//! `apply` is deterministic: it reads only the event and the state. Positions of payloads in this
//! node's log are passed beside the event. They differ between replicas and stay out of digests.

mod arrival;
mod clock;
mod dead_letters;
mod deletion;
#[cfg(test)]
mod expiry_tests;
mod groups;
mod jobs;
mod leases;
mod memory;
mod moves;
mod names;
mod payloads;
mod planted;
mod publish;
#[cfg(test)]
mod random_tests;
mod receipts;
mod search;
mod timing;
mod transfer;

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

pub use self::{
    jobs::FoundRecord,
    memory::{DeadLetterGrants, Grants},
};
use crate::{
    bug::{Bug, Bugs},
    clock::{Doubt, Downtime},
    dedup_keys::DedupKeys,
    event::Event,
    fact::{Deletion, End, Fact},
    group::runs::Runs,
    index::ChunkSize,
    jobs::Jobs,
    lease::Loss,
    message::{Excerpt, Message},
    outcome::Outcome,
    payload::{Live, Position},
    producers::Producers,
    queue::{Queue, set::Queues},
    recent_acks::RecentAcks,
    settings::Settings,
    usage::{Usage, Usages},
};

/// The state of a shard: replicated facts, and a local index of payload positions.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// Stamp of the latest entry. It decreases only with [`Event::ClockSet`]. Deletions use
    /// [`State::deletion_time`].
    pub time: WallTime,
    /// What the wall clocks claim, and the cluster does not believe yet.
    pub doubt: Doubt,
    /// The parts of [`Doubt::downtime`], the earliest first.
    pub(crate) downtimes: Vec<Downtime>,
    /// The last stamp from before a jump ahead that is in doubt, or before a start whose clocks
    /// are. If the time steps ahead for either, what was missing had passed by then.
    pub(crate) jumped_after: Option<WallTime>,
    /// Offset of the next message.
    pub next_offset: u64,
    /// Catalog revision of the latest removal in this shard. A leader with an older catalog cannot
    /// tell what has been removed.
    pub removed_revision: u64,
    /// Lanes of producers, and their sequences.
    pub producers: Producers,
    /// Deduplication keys in use.
    pub dedup_keys: DedupKeys,
    /// Queues by address.
    pub queues: Queues,
    /// Follow-ups, records, batches and schedules.
    pub jobs: Jobs,
    /// The shard has data format 4, so the options of jobs count, and order `total` has keys.
    pub has_jobs: bool,
    /// Local: what the messages of each principal take; follows from the queues.
    pub usages: Usages,
    /// What the entries of the groups of each principal take; follows from the queues.
    pub(crate) group_usages: Usages,
    /// Local: segments with payloads of existing messages.
    pub live: BTreeMap<u32, Live>,
    /// Local, while recovering: positions of payloads whose messages belong to entries that are not
    /// applied yet.
    pub relocated: BTreeMap<(Address, u64), Position>,
    /// Local: queues that need [`State::sweep_lists`].
    pub(crate) unswept: std::collections::BTreeSet<Address>,
    /// Local: how new messages are packed.
    pub chunk_size: ChunkSize,
    /// Local, and never read by `apply`.
    pub grants: Grants,
    /// Local, and never read by `apply`.
    pub(crate) recent_acks: RecentAcks,
    /// Local: the planted bugs of a simulation.
    pub bugs: Bugs,
}

impl State {
    /// A state without queues, in which these bugs are planted.
    pub fn new(bugs: Bugs) -> Self {
        Self { bugs, ..Self::default() }
    }

    /// Called once, before the first entry of data format 4. Cost: O(queues + messages with keys).
    pub fn enter_format_4(&mut self) {
        self.has_jobs = true;
        self.queues.each_mut().for_each(Queue::list_keys);
    }

    /// Applies one committed event of an entry stamped `time`.
    ///
    /// * `body`: position of the entry's bytes in this node's log. Message positions are relative
    ///   to it.
    /// * `facts`: gets what the event has done.
    /// * Every committed event is applicable. An outdated one changes nothing.
    pub fn apply(
        &mut self,
        time: WallTime,
        body: Position,
        event: &Event,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        if !matches!(event, Event::ClockSet { .. }) {
            self.pass_time(time);
        }
        self.removed_revision = self.removed_revision.max(event.removed_revision());
        let first_fact = facts.len();
        let outcome = self.dispatch(time, body, event, facts);
        if self.has_jobs {
            self.follow_facts(first_fact, facts);
        }
        if let Some((address, has_letters)) = event.address_of_groups() {
            self.count_groups(address);
            has_letters
                .then(|| address.dead_letter())
                .flatten()
                .inspect(|it| self.count_groups(it));
        }
        outcome
    }

    #[expect(clippy::too_many_lines, reason = "a table with one arm for each event")]
    fn dispatch(
        &mut self,
        time: WallTime,
        body: Position,
        event: &Event,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        match event {
            Event::Opened(opening) => self.open_lane(opening),
            Event::Closed(lane) => {
                self.producers.close(lane);
                Outcome::Done
            }
            Event::Skipped { lane, first, last } => {
                self.close_sequences(lane, |it, time| it.skip(time, lane, *first, *last))
            }
            Event::Deduplicated { lane, first, last } => {
                self.close_sequences(lane, |it, time| it.take_duplicates(time, lane, *first, *last))
            }
            Event::Published { is_admin, batch, at } => {
                let place = Position { offset: body.offset + at, ..body };
                Outcome::Placed(self.publish(place, (batch, *is_admin), facts))
            }
            Event::QueueCreated { address, order, shards, settings, revision } => {
                self.make_queue(address, (*order, *shards), settings, *revision)
            }
            Event::QueueChanged { address, settings } => {
                self.change_queue(address, settings, facts)
            }
            Event::QueueRemoved { address, revision } => {
                self.remove_queue(address, *revision, facts)
            }
            Event::QueuePurged { address } => self.purge(address, DeletionCause::Purge, facts),
            Event::GroupCreated { address, group, start, revision, owner } => {
                let outcome = self.make_group((address, group), *start, (*revision, *owner), facts);
                self.plant_at_new_group(address, group);
                outcome
            }
            Event::GroupRemoved { address, group, revision } => {
                self.remove_group((address, group), *revision, facts)
            }
            Event::GroupRepositioned { address, group, start } => {
                self.seek((address, group), *start, facts)
            }
            Event::Checkout { address, group, holder, max, bounds } => {
                let limits = (*max, u32::MAX);
                facts.extend(self.check_out(
                    (address, group),
                    *holder,
                    limits,
                    Runs::NONE,
                    *bounds,
                ));
                Outcome::Done
            }
            Event::RunsCheckout { address, group, holder, max, bytes_max, runs, bounds } => {
                let limits = (*max, *bytes_max);
                facts.extend(self.check_out((address, group), *holder, limits, *runs, *bounds));
                Outcome::Done
            }
            Event::Pulled { address, group, take, bounds } => {
                facts.extend(self.pull((address, group), take, *bounds));
                Outcome::Done
            }
            Event::ReceiptUsed { address, group, lease, usage } => {
                self.use_receipt((address, group), lease, usage, facts)
            }
            Event::Prolonged { address, group, lease, duration } => {
                self.prolong((address, group), *lease, *duration)
            }
            Event::Begun { address, group, items } => self.begin(address, group, items),
            Event::Departed { address, group, holder, presumed, is_shared } => {
                let loss = Loss { is_shared: *is_shared, is_presumed: false };
                self.set_loss((address, group), *holder, Some(loss), *presumed)
            }
            Event::Reclaimed { address, group, holder } => {
                self.set_loss((address, group), *holder, None, None)
            }
            Event::Settled { address, group, ranges } => {
                self.settle_ranges((address, group), ranges, facts)
            }
            Event::Returned { address, group, items } => {
                let items = items.iter().filter_map(|it| self.give_back(address, group, it, facts));
                let items = items.collect();
                ended((address, group), items, facts)
            }
            Event::DeadLettered { address, group, offset, reason } => {
                self.give_up((address, group), *offset, reason, facts)
            }
            Event::Redriven { address, to_group, offsets } => {
                self.redrive(address, to_group.as_ref(), offsets, facts)
            }
            Event::DeadLettersPurged { address, offsets } => {
                self.purge_dead_letters(address, offsets, facts)
            }
            Event::Due { address } => self.make_due(address, facts),
            Event::Expired { address, offsets } => self.expire(address, offsets, facts),
            Event::Evicted { address } => self.evict(address, facts),
            Event::Cancelled(message) => self.cancel(message, facts),
            Event::Expedited(message) => self.expedite(message, facts),
            Event::Activated(activations) => self.activate(activations, facts),
            Event::Lost { address, offsets } => self.purge_lost(address, offsets, facts),
            Event::GroupControlled { address, group, revision, controls } => {
                facts.push(Fact::Ready(address.clone()));
                self.control_group((address, group), *revision, *controls)
            }
            Event::Moved { address, of, step } => self.step_move(address, *of, step),
            Event::Job(event) => self.apply_job(body, event, facts),
            Event::Ticked => self.forget_old(),
            Event::ClockSet { step_ms, doubt } => {
                facts.push(Fact::ClockSet(self.set_clock(time, *step_ms, *doubt)));
                Outcome::Done
            }
        }
    }

    fn make_queue(
        &mut self,
        address: &Address,
        (order, shards): (Order, ShardSet),
        settings: &Settings,
        revision: u64,
    ) -> Outcome {
        let order = if self.bugs.has(Bug::IgnoreKeyLocks) { Order::None } else { order };
        let made = || {
            Queue::new(address.clone(), (order, shards), settings.clone(), revision)
                .in_format_4(self.has_jobs)
        };
        self.queues.get_or_create(address, made);
        Outcome::Done
    }

    fn change_queue(
        &mut self,
        address: &Address,
        settings: &Settings,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let deletion = Deletion::of(queue, DeletionCause::MinimumAge, None);
        if std::mem::replace(&mut queue.settings, settings.clone()).max_age != settings.max_age {
            queue.release_withheld();
            queue.reindex();
        }
        self.dedup_keys.set_window(self.deletion_time(), address, settings.dedup_window);
        self.sweep(deletion, facts);
        Outcome::Done
    }

    /// Removes a queue with its messages, unless a later `revision` of the catalog has created it.
    pub fn remove_queue(
        &mut self,
        address: &Address,
        revision: u64,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        if self.queues.get(address).is_none_or(|queue| queue.revision > revision) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        self.forget_arrivals(address);
        self.forget_jobs_of(address);
        let outcome = self.purge(address, DeletionCause::AddressRemoval, facts);
        self.queues.remove(address);
        outcome
    }

    /// Stores a message after all others of its queue, which must exist. Besides `apply`, only a
    /// restore uses it.
    pub fn add(&mut self, address: Address, offset: u64, mut message: Message) {
        if !self.relocated.is_empty()
            && let Some(place) = self.relocated.remove(&(address.clone(), offset))
        {
            message.place = place;
        }
        *self.live.entry(message.place.segment).or_default() += Live::of(&message);
        let queue = self.queues.get_mut(&address).expect("the caller looked the queue up");
        self.usages.add(message.owner, Usage::of(&message));
        queue.insert(offset, message, Some(self.chunk_size));
        self.usages.follow_packing(queue);
    }

    /// Asserts the invariants of the state. Runs where debug assertions are on.
    pub fn check(&self) {
        self.queues.values().for_each(|queue| queue.check(self.next_offset));
        self.queues.check();
        self.jobs.check();
        assert_eq!(self.count_live(), self.live, "bytes counted per segment");
        assert_eq!(Usages::count(&self.queues), self.usages, "usage counted per owner");
        self.dedup_keys.check();
        self.check_names();
        let mut of_groups = Usages::default();
        for group in self.queues.values().flat_map(|queue| queue.groups.values()) {
            of_groups.change(group.owner, 0, group.memory_bytes());
        }
        assert_eq!(of_groups, self.group_usages, "entries of groups counted per owner");
    }
}

/// Reports the deliveries that an event has ended.
fn ended(
    (address, group): (&Address, &GroupName),
    items: Vec<(Excerpt, End)>,
    facts: &mut Vec<Fact>,
) -> Outcome {
    if !items.is_empty() {
        facts.push(Fact::Ended { address: address.clone(), group: group.clone(), items });
    }
    Outcome::Done
}

fn is_aged(time: WallTime, published_at: WallTime, min_age: Duration) -> bool {
    min_age.is_zero() || time.since(published_at) >= min_age
}
