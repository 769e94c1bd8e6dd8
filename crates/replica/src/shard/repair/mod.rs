//! Repair of damaged logs with the help of other replicas (safety rule 15).
//!
//! Damage can affect payloads, entries or the state itself:
//! * **Payloads** are requested one by one, by address, offset and checksum, from one replica after
//!   the other. The shard keeps running; a queue waits only when it reaches a missing payload.
//! * Without an **entry** or the **state**, a replica cannot apply its log. It still knows index
//!   and term of each entry that it promised to have, so it votes, stores and follows, but never
//!   leads. It receives a snapshot that covers the missing part, from the leader or another
//!   replica, and continues from there. Two replicas with damage in different places repair each
//!   other step by step.
//!
//! Payloads that no replica has are searched in the own log. Otherwise they stay missing and are
//! reported to operators. No message is skipped silently.

mod log_damage;
mod missing_payloads;
mod salvage;

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::group::counted;
use swarmmq_catalog::replicas::{Placement, node_of};
use swarmmq_protocol::{
    id::{Address, NodeId, Offset},
    time::{Instant, WallTime, rfc3339},
};
use swarmmq_queues::{
    payload::{NOWHERE, Position},
    state::State,
};

use self::{
    missing_payloads::{Misread, MissingPayloads},
    salvage::SalvageProgress,
};
use super::{
    Work,
    snapshot_receiver::{SentPayload, SnapshotReceiver, SnapshotRequest, name},
    store::Store,
};
use crate::{log::Writer, time::Now};

pub(super) use self::log_damage::LogDamage;

/// Pause between requests to different replicas for the same data.
const PAUSE: Duration = Duration::from_millis(500);
/// The same pause after all replicas were asked without success.
const LONG_PAUSE: Duration = Duration::from_secs(5);

/// Missing messages that a group tries to deliver in one long pause.
const TRIES_PER_PAUSE: u64 = 8192;

/// Runs of messages that a report of damage names.
const NAMED_MAX: usize = 3;

/// What this replica lacks because of disk damage.
#[derive(Debug)]
pub(super) struct Repair {
    /// Why this replica cannot apply its log.
    pub(super) damage: Option<LogDamage>,
    missing: MissingPayloads,
    misread: Misread,
    salvage: SalvageProgress,
    /// See [`Store::take_suspect_segments`].
    suspect_segments: BTreeSet<u32>,
    /// See [`Store::check_gaps_after`].
    gaps: Option<(Position, Vec<(Position, Position)>)>,
}

impl Repair {
    pub(super) fn new(damage: Option<LogDamage>, state: &State) -> Self {
        Self {
            damage,
            missing: MissingPayloads::new(state),
            misread: Misread::default(),
            salvage: SalvageProgress::Pending,
            suspect_segments: BTreeSet::new(),
            gaps: None,
        }
    }

    /// A received snapshot has replaced the state and all damaged entries.
    pub(super) fn installed(&mut self, now: Instant) {
        self.damage = None;
        self.missing = MissingPayloads::later(now);
        self.salvage = SalvageProgress::Pending;
    }

    /// `state` has replaced the previous one.
    pub(super) fn state_replaced(&mut self, state: &State) {
        self.missing = MissingPayloads::new(state);
        self.salvage = SalvageProgress::Pending;
    }

    /// The replica was removed from the shard, so its damage does not matter any more.
    pub(super) fn retired(&mut self) {
        self.damage = None;
    }
}

impl Store {
    /// What this replica lacks because of disk damage, for people. `None` if nothing is missing.
    pub fn lacks(&self) -> Option<String> {
        let messages = self.state.data.hole_count();
        let messages = (messages > 0).then(|| {
            let which = || self.describe_missing().join(", ");
            let whose = match self.is_hopeless() {
                _ if self.is_salvaging() => ", for which it searches its log".to_owned(),
                _ if self.needs_salvage() => {
                    ", for which it asks any other replicas, and then searches its log".to_owned()
                }
                true => format!(", which no replica that answers has either: {}", which()),
                false if self.has_given_up() => format!(": {}", which()),
                false => String::new(),
            };
            let first = self.repair.missing.first();
            let such = first.map(|(address, offset)| {
                format!(" (the first of {address}, at offset {offset} of the shard)")
            });
            format!("{}{}{whose}", counted(messages, "message"), such.unwrap_or_default())
        });
        let damage = self.repair.damage.iter().map(LogDamage::in_words);
        let lacks: Vec<String> = damage.chain(messages).collect();
        (!lacks.is_empty()).then(|| lacks.join(" and "))
    }

    /// The first missing messages, for people: runs of consecutive ones, with the times between
    /// which they were stored.
    pub fn describe_missing(&self) -> Vec<String> {
        let mut runs = Vec::<(&Address, u64, u64, [WallTime; 2])>::new();
        let range = [(NOWHERE, Position { offset: 1, ..NOWHERE })];
        for (address, (offset, message)) in self.state.data.overlapping(&range) {
            let next_after = |last: u64| {
                self.state.data.queues.get(address)?.messages.iter_from(last + 1).next()
            };
            let follows =
                |last| offset == last + 1 || next_after(last).is_none_or(|it| it.0 >= offset);
            let at = message.published_at;
            match runs.last_mut() {
                Some((of, last, count, [from, to])) if *of == address && follows(*last) => {
                    (*last, *count, *from, *to) = (offset, *count + 1, at.min(*from), at.max(*to));
                }
                _ => runs.push((address, offset, 1, [at; 2])),
            }
            if runs.len() > NAMED_MAX {
                break;
            }
        }
        let more = (runs.len() > NAMED_MAX).then(|| "and further ones".to_owned());
        let named = runs.into_iter().take(NAMED_MAX).map(|(address, _, count, [first, last])| {
            let [from, to] = [first, last.plus(Duration::from_millis(1))].map(rfc3339);
            format!("{count} of {address} from {from} to {to}")
        });
        named.chain(more).collect()
    }

    /// The messages of `address` whose payloads no replica has. `None`: some are missing here, and
    /// a replica has not answered or this one still searches.
    pub fn lost(&self, address: &Address) -> Option<Vec<Offset>> {
        let range = [(NOWHERE, Position { offset: 1, ..NOWHERE })];
        let own = self.state.data.overlapping(&range).filter(|(of, _)| *of == address);
        let offsets = Vec::from_iter(own.map(|(_, (offset, _))| Offset(offset)));
        let is_counted = self.repair.missing.count() as u64 >= self.state.data.hole_count();
        let is_certain = is_counted && self.has_given_up() && self.is_hopeless();
        (offsets.is_empty() || is_certain).then_some(offsets)
    }

    /// Whether no other replica could repair this one.
    pub fn is_only_copy(&self) -> bool {
        self.others().is_empty()
    }

    /// Whether it lacks something, or may, and has not given up on it yet.
    pub fn awaits_repair(&self) -> bool {
        self.is_damaged()
            || self.repair.gaps.is_some()
            || self.state.data.hole_count() > 0 && !self.has_given_up()
    }

    /// Whether its log may have payloads that it does not know of yet.
    pub fn may_find_more(&self) -> bool {
        self.is_damaged() || self.needs_salvage()
    }

    fn has_asked_in_vain(&self) -> bool {
        self.repair.missing.is_vain(self.others().len())
    }

    /// Time after which a message without payload is tried again, if others may pass it. It grows
    /// with their number, because each try is logged. `None`: a repair may be near.
    pub(super) fn missing_pause(&self) -> Option<Duration> {
        let count = self.state.data.hole_count();
        (count > 0 && (self.has_asked_in_vain() || self.is_only_copy()))
            .then(|| LONG_PAUSE * (1 + count / TRIES_PER_PAUSE) as u32)
    }

    fn has_given_up(&self) -> bool {
        self.has_asked_in_vain() && !self.needs_salvage()
    }

    fn is_hopeless(&self) -> bool {
        self.repair.missing.is_hopeless(&self.other_nodes())
    }

    /// Whether `leaving` can be removed. While payloads are missing here, a replica that runs
    /// stays: it may only have misread them. One that is down goes if all others lack them too.
    pub(super) fn may_let_go(
        &self,
        leaving: u64,
        placement: &Placement,
        is_up: &dyn Fn(NodeId) -> bool,
    ) -> bool {
        if self.state.data.hole_count() == 0 {
            return true;
        }
        let wanted = || placement.voters.iter().chain(&placement.learners);
        let is_replaced = wanted().any(|new| *new != leaving && node_of(*new) == node_of(leaving));
        if is_up(node_of(leaving)) && !is_replaced {
            return false;
        }
        let is_wanted = |replica: &u64| wanted().any(|it| it == replica);
        let others = self.others().into_iter();
        let counted =
            others.filter(|other| is_wanted(other) || is_up(node_of(*other))).map(node_of);
        self.repair.missing.is_hopeless(&counted.collect::<Vec<_>>())
    }

    /// Whether this replica repairs something with the help of others.
    pub fn is_repairing(&self) -> bool {
        self.is_damaged() || self.state.data.hole_count() > 0 && self.repair.missing.has_begun()
    }

    /// Whether disk damage prevents this replica from applying its log.
    pub fn is_damaged(&self) -> bool {
        self.repair.damage.is_some()
    }

    /// Whether the entry at `index` cannot be applied before another replica's state is installed.
    pub(super) fn is_blocked(&self, index: u64) -> bool {
        self.repair.damage.as_ref().is_some_and(|damage| damage.blocks(index))
    }

    /// Whether the state is lost, so that none can be sent or written.
    pub(super) fn is_stateless(&self) -> bool {
        self.repair.damage.as_ref().is_some_and(LogDamage::is_stateless)
    }

    /// All other replicas, as far as known.
    fn others(&self) -> Vec<u64> {
        let known = self.repair.damage.iter().flat_map(LogDamage::others).copied();
        let others: BTreeSet<u64> = self.state.membership.members().chain(known).collect();
        others.into_iter().filter(|replica| *replica != self.replica).collect()
    }

    fn other_nodes(&self) -> Vec<NodeId> {
        self.others().into_iter().map(node_of).collect()
    }

    /// The lowest index at which another replica's snapshot helps this one.
    pub(super) fn repaired_from(&self) -> u64 {
        let damage = self.repair.damage.as_ref();
        damage.and_then(LogDamage::repaired_from).unwrap_or(self.records.snapshot_index())
    }

    /// Oldest segment with a message that will be read again.
    pub(super) fn oldest_misread(&self) -> Option<u32> {
        self.repair.misread.oldest_segment()
    }

    /// Whether a message in `segment` will be read again.
    pub(super) fn has_misread_in(&self, segment: u32) -> bool {
        self.repair.misread.has_segment(segment)
    }

    /// Whether a message counts as missing that may still be on disk, while no other replica
    /// exists. No snapshot may be written then.
    pub(super) fn is_in_doubt(&self) -> bool {
        !self.repair.misread.is_empty() && self.is_only_copy()
    }

    /// When [`Store::repair`] has work to do next.
    pub(super) fn next_repair_at(&self) -> Option<Instant> {
        let damage = self.repair.damage.as_ref().filter(|_| self.snapshot_receiver.is_none());
        damage.map(LogDamage::retry_at).into_iter().chain(self.repair.missing.next_wake()).min()
    }

    /// The log lacks `gaps`. A payload there is missing if its message outlasts the entries before
    /// `end`, where the log ended at the restart.
    pub fn check_gaps_after(&mut self, end: Position, gaps: Vec<(Position, Position)>) {
        self.repair.gaps = (!gaps.is_empty()).then_some((end, gaps));
    }

    /// Requests missing data from other replicas, from the `leader` first. 0: there is none.
    pub(super) fn repair(&mut self, now: Now, leader: u64, work: &mut Work) {
        if let Some((_, gaps)) = self.repair.gaps.take_if(|it| self.records.has_applied_to(it.0)) {
            self.lose_segments(&gaps);
        }
        // A missing message that was dead-lettered is missing at a new address and offset.
        if self.repair.missing.is_outdated(now.monotonic, &self.state.data) {
            self.repair.missing = MissingPayloads::new(&self.state.data);
        }
        if self.state.data.hole_count() == 0 {
            self.repair.misread.clear();
        }
        self.advance_salvage();
        if self.repair.damage.is_none() && self.repair.missing.count() == 0 {
            return;
        }
        let others = self.others();
        let leader = Some(leader).filter(|leader| ![0, self.replica].contains(leader));
        if let Some(damage) = &mut self.repair.damage
            && self.snapshot_receiver.is_none()
            && let Some(source) = damage.next_source(now.monotonic, leader, &others)
        {
            self.snapshot_receiver =
                Some(SnapshotReceiver::repairing(now.monotonic, node_of(source)));
        }
        if self.repair.missing.next_wake().is_some_and(|at| at <= now.monotonic) {
            self.request_payloads(now, &others, work);
        }
    }

    /// Reports the missing files. An only copy keeps its positions in them, so that an operator can
    /// put them back.
    fn lose_segments(&mut self, gaps: &[(Position, Position)]) {
        let is_missing = |segment: &u32| {
            gaps.iter().any(|(from, to)| from.segment < *segment && *segment < to.segment)
        };
        let live = self.state.data.live_segments().keys().copied();
        self.repair.suspect_segments.extend(live.filter(is_missing));
        match self.is_only_copy() {
            true => self.state.data.lose_chunks(gaps),
            false => self.state.data.lose(gaps),
        }
    }

    fn request_payloads(&mut self, now: Now, others: &[u64], work: &mut Work) {
        let Repair { missing, misread, .. } = &mut self.repair;
        if missing.is_vain(others.len()) && missing.begins_round() {
            work.reads.extend(misread.next_reads(&self.state.data));
        }
        let nodes: Vec<NodeId> = others.iter().copied().map(node_of).collect();
        if let Some((source, items)) = missing.next_request(now.monotonic, &nodes, &self.state.data)
        {
            work.wanted.push((source, SnapshotRequest::Payloads(items)));
        }
    }

    /// Stores payloads received from another replica. Payloads with a wrong checksum are requested
    /// again elsewhere.
    pub(super) fn missing_payloads_received(
        &mut self,
        now: Now,
        from: NodeId,
        payloads: Vec<SentPayload>,
        log: &mut Writer,
    ) {
        if !self.repair.missing.awaits(from) {
            return;
        }
        let mut is_any = false;
        for SentPayload { address, offset, sealed } in payloads {
            let key = (address, offset);
            let Some(sealed) = sealed else {
                self.repair.missing.lacked_by(&key, from);
                continue;
            };
            let hole = self.state.data.hole(&key.0, offset);
            let is_wanted =
                hole.is_some_and(|message| message.crc == swarmmq_queues::payload::crc32c(&sealed));
            if is_wanted && self.repair.missing.arrived(&key) {
                let place = self.records.append_moved(&key.0, offset, &sealed, log);
                self.cache.wrote(place, sealed);
                self.state.data.set_place(&key.0, offset, place);
                is_any = true;
            }
        }
        let others = self.others().len();
        self.repair.missing.responded(now.monotonic, is_any, others);
    }

    /// Marks the payload of a message as missing. Other replicas are asked for it, then the disk is
    /// read again. If no replica has it, it waits for an operator, with those that must follow it.
    pub(super) fn lose(&mut self, address: &Address, offset: Offset) {
        self.cache.distrust();
        let message = self.state.data.stored(address, offset.0);
        if let Some(message) = message.filter(|message| message.place != NOWHERE) {
            self.repair.suspect_segments.insert(message.place.segment);
            self.repair.misread.add(message.place, name(address, offset.0, &message));
        }
        self.state.data.set_place(address, offset.0, NOWHERE);
        self.repair.missing.add(address.clone(), offset.0);
    }

    /// The disk has returned a misread payload once more.
    pub(super) fn read_again(&mut self, place: Position, sealed: &[u8]) {
        self.repair.misread.read(place, sealed, &mut self.state.data);
    }

    /// A read has met damage somewhere in `segment`.
    pub fn suspect(&mut self, segment: u32) {
        self.repair.suspect_segments.insert(segment);
    }

    /// Segments in which reads have met damage since the last call.
    pub fn take_suspect_segments(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.repair.suspect_segments)
    }

    /// Marks all payloads at `place` as missing.
    pub fn lose_at(&mut self, place: Position) {
        let first_byte = (place, Position { offset: place.offset + 1, ..place });
        for (address, offset) in self.state.data.lying_in(&[first_byte]) {
            self.lose(&address, Offset(offset));
        }
    }
}
