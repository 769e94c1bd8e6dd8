//! Carries out the moves of addresses that the catalog has (docs/decisions/0034).
//!
//! The leader of the old shard holds publishes back, waits for the queue to empty, sends its keys
//! to the new shard, decides in its own log, and tells the catalog. The leader of the new shard
//! then opens its queue. Both compare the states of their shards with the catalog, so a new leader
//! continues where the last one has stopped, and no step needs the requester.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_catalog::event::CatalogEvent;
use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
    limits::MOVE_WAIT,
    time::Instant,
};
use swarmmq_queues::{
    event::Event,
    moves::{AddressMove, Keys, MoveEnd, MoveStep, Obstacle, Stage},
    outcome::Outcome,
    state::State,
};
use swarmmq_replica::shard::{Response, entry::Command, set::ShardIndex};

use super::Leader;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        purpose::{MoveTask, Purpose},
        request::ShardRequest,
    },
};

/// Least time between two looks at all moves. A busy shard changes far more often.
const CHECK_PAUSE: Duration = Duration::from_millis(5);
/// Pause before a request that has failed is made again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What the leader of a held queue waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HoldProgress {
    Draining,
    /// The new shard needs the keys from this offset on.
    Copying(u64),
    Ended(MoveEnd),
}

/// A held queue in a shard led here.
#[derive(Debug)]
struct Hold {
    of: AddressMove,
    progress: HoldProgress,
    /// When the move is refused, unless it makes progress before.
    until: Instant,
}

impl Hold {
    fn advance(&mut self, now: Instant, progress: HoldProgress) {
        if self.progress != progress && !matches!(self.progress, HoldProgress::Ended(_)) {
            (self.progress, self.until) = (progress, now + MOVE_WAIT);
        }
    }

    /// Follows the state of the old shard, and the time.
    fn poll(&mut self, now: Instant, state: &State, address: &Address) {
        let refused = |obstacle| HoldProgress::Ended(MoveEnd::Refused(obstacle));
        match (self.progress, state.obstacle(address)) {
            (HoldProgress::Draining, None) => self.advance(now, HoldProgress::Copying(0)),
            _ if now < self.until => {}
            (_, obstacle) => self.advance(now, refused(obstacle.unwrap_or(Obstacle::NoResponse))),
        }
    }
}

/// What this node does for moves. All of it can be lost.
#[derive(Debug, Default)]
pub(super) struct Moves {
    holds: BTreeMap<Address, Hold>,
    /// Requests without a response, by the shard that they went to. With a time: it has failed,
    /// and is not made again before.
    under_way: BTreeMap<(Address, ShardId), Option<Instant>>,
    /// Sum over what the shards had applied at the last look.
    seen: u64,
    checked_at: Instant,
}

impl Moves {
    /// Proposes an event in the shard of `task`, unless a request of the address is under way
    /// there.
    fn request(
        &mut self,
        cx: &mut Context,
        task: MoveTask,
        event: impl FnOnce(&Context) -> Command,
    ) {
        let key = (task.address.clone(), task.shard);
        let is_free = !self.under_way.contains_key(&key);
        if let Some(index) = cx.shards.find(task.shard).filter(|_| is_free) {
            self.under_way.insert(key, None);
            let request = ShardRequest::Propose(event(cx));
            cx.actions.request(index, request, Purpose::Move(Box::new(task)));
        }
    }

    fn propose(&mut self, cx: &mut Context, task: MoveTask, step: MoveStep) {
        let event = Event::Moved { address: task.address.clone(), of: task.of, step };
        self.request(cx, task, |_| event.into());
    }

    /// The next step for a held queue of the shard `old`.
    fn continue_hold(&mut self, cx: &mut Context, old: ShardIndex, task: MoveTask) {
        let (now, address, of) = (cx.now.monotonic, task.address.clone(), task.of);
        // A new leader does not let the producers wait for the groups again (promise P2).
        let inherited = Hold { of, progress: HoldProgress::Draining, until: now };
        let hold = self.holds.entry(address.clone()).or_insert(inherited);
        hold.poll(now, cx.shards[old].data(), &address);
        let Hold { progress, until, .. } = *hold;
        match progress {
            HoldProgress::Ended(end) => return self.propose(cx, task, MoveStep::Decide(end)),
            HoldProgress::Draining => {}
            HoldProgress::Copying(offset) => {
                self.request(cx, MoveTask { shard: of.to, ..task }, |cx| {
                    let step = MoveStep::Copy(cx.shards[old].data().keys_from(&address, offset));
                    Event::Moved { address, of, step }.into()
                })
            }
        }
        cx.timers.set_by(Timer::Moves, until);
    }
}

impl Leader {
    /// Plans [`Leader::follow_moves`] if the catalog or a shard led here has changed.
    pub(crate) fn note_moves(&mut self, cx: &mut Context) {
        let moves = &mut self.moves;
        if cx.shards.catalog().moves.is_empty() {
            return;
        }
        let followed = cx.shards.iter().filter(|it| it.is_serving() || it.is_clusters());
        let seen = followed.map(|shard| shard.state().applied).sum();
        if std::mem::replace(&mut moves.seen, seen) != seen {
            cx.timers.set_by(Timer::Moves, cx.now.monotonic.max(moves.checked_at + CHECK_PAUSE));
        }
    }

    /// Takes the next steps of all moves. Cost: O(addresses that have had a move).
    pub(crate) fn follow_moves(&mut self, cx: &mut Context) {
        let (moves, now) = (&mut self.moves, cx.now.monotonic);
        moves.checked_at = now;
        moves.under_way.retain(|_, rest| rest.is_none_or(|until| now < until));
        let catalog = cx.shards.catalog();
        let led = |shard| cx.shards.find(shard).filter(|index| cx.shards[*index].is_serving());
        moves.holds.retain(|address, hold| {
            catalog.pending_move(address) == Some(hold.of) && led(hold.of.from).is_some()
        });
        let (mut arrivals, mut departures) = (Vec::new(), Vec::new());
        for (address, latest) in &catalog.moves {
            let AddressMove { from, to, .. } = latest.of;
            for index in [from, to].into_iter().filter_map(led) {
                let queue = cx.shards[index].data().queues.get(address);
                match queue.and_then(|queue| queue.moved) {
                    Some((of, Stage::Copying(_) | Stage::Copied)) => {
                        arrivals.push((index, address.clone(), of));
                    }
                    _ if latest.end.is_none() && cx.shards[index].id() == from => {
                        departures.push((index, address.clone(), latest.of));
                    }
                    _ => {}
                }
            }
        }
        for (new, address, of) in arrivals {
            self.continue_arrival(cx, new, MoveTask { address, of, shard: of.to });
        }
        for (old, address, of) in departures {
            self.continue_departure(cx, old, MoveTask { address, of, shard: of.from });
        }
        if let Some(at) = self.moves.under_way.values().flatten().min().copied() {
            cx.timers.set_by(Timer::Moves, at);
        }
    }

    /// The next step in the old shard.
    fn continue_departure(&mut self, cx: &mut Context, old: ShardIndex, task: MoveTask) {
        let queue = cx.shards[old].data().queues.get(&task.address);
        let end = match queue.and_then(|queue| queue.stage_in(task.of)) {
            Some(Stage::Held) => return self.moves.continue_hold(cx, old, task),
            Some(Stage::Closed) => MoveEnd::Moved,
            Some(Stage::Reopened(obstacle)) => MoveEnd::Refused(obstacle),
            _ => {
                // An error ends when this node's catalog has caught up, which causes another look.
                if self.prepare_groups(cx, old, &task.address) == Ok(true) {
                    let until = cx.now.monotonic + MOVE_WAIT;
                    let begun = Hold { of: task.of, progress: HoldProgress::Draining, until };
                    self.moves.holds.insert(task.address.clone(), begun);
                    self.moves.propose(cx, task, MoveStep::Hold);
                }
                return;
            }
        };
        let (address, version) = (task.address.clone(), task.of.version);
        let ended = Command::Catalog(CatalogEvent::AddressMoveEnded { address, version, end });
        self.moves.request(cx, MoveTask { shard: ShardId::CLUSTER, ..task }, |_| ended);
    }

    /// Opens a queue that has got keys, or discards them, once the catalog knows the decision.
    fn continue_arrival(&mut self, cx: &mut Context, new: ShardIndex, task: MoveTask) {
        let catalog = cx.shards.catalog();
        if catalog.version(&task.address) < task.of.version {
            return;
        }
        if catalog.only_shard(&task.address) != Some(task.of.to) {
            self.moves.propose(cx, task, MoveStep::Discard);
        } else if self.prepare_groups(cx, new, &task.address) == Ok(true) {
            self.moves.propose(cx, task, MoveStep::Open);
        }
    }

    /// Checks keys before they are proposed in the new shard, and gives that shard the queues and
    /// the settings of the address. The catalog does not let those change during the move.
    pub(super) fn prepare_copy(
        &mut self,
        cx: &mut Context,
        new: ShardIndex,
        (base, of): (&Address, AddressMove),
        keys: &Keys,
    ) -> Result<(), Code> {
        let (state, catalog) = (cx.shards[new].data(), cx.shards.catalog());
        if !cx.shards[new].is_serving() {
            return Err(Code::NotLeader);
        }
        if state.queues.get(base).is_some_and(|queue| queue.version() >= of.version) {
            return Ok(());
        }
        if catalog.pending_move(base) != Some(of) {
            return Err(Code::AddressUnknown);
        }
        if !cx.has_memory_for_keys(new, keys.count) {
            return Err(Code::MemoryFull);
        }
        for (address, entry) in cx.shards.catalog().queues_of(base) {
            self.make_queue_of_catalog(cx, new, &address)?;
            // The queue of an earlier stay has missed the changes since.
            self.propose_all(cx, new, &[Event::QueueChanged { address, settings: entry.settings }]);
        }
        Ok(())
    }

    /// Gives a shard the groups of the catalog, also those of the dead letters: it must know every
    /// group before its first message (safety rule 9). Returns whether it has them already.
    fn prepare_groups(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        base: &Address,
    ) -> Result<bool, Code> {
        let mut is_prepared = true;
        for (address, entry) in cx.shards.catalog().queues_of(base) {
            let revision = cx.shards.catalog().addresses[base].revision;
            let queue = cx.shards[shard].data().queues.get(&address);
            let Some(queue) = queue.filter(|queue| queue.revision == revision) else {
                self.make_queue_of_catalog(cx, shard, &address)?;
                is_prepared = false;
                continue;
            };
            let missing = entry.groups.iter().filter(|(name, group)| {
                queue.groups.get(*name).is_none_or(|known| known.revision < group.revision)
            });
            let requests = missing.filter_map(|(name, _)| {
                ShardRequest::preparation(cx.shards.catalog(), &address, name, cx.now.wall)
            });
            let mut events = Vec::new();
            for request in requests.collect::<Vec<_>>() {
                events.extend(self.prepare(cx, shard, request)?);
            }
            let groups = cx.shards[shard].data().queues.get(&address).map(|queue| &queue.groups);
            for (name, known) in &entry.groups {
                let own = groups.and_then(|groups| groups.get(name)).map(|it| it.controls.version);
                let is_new = own.unwrap_or(0) < known.controls.version;
                events.extend(is_new.then(|| known.to_controls(&address, name)));
            }
            is_prepared &= events.is_empty();
            self.propose_all(cx, shard, &events);
        }
        Ok(is_prepared)
    }

    /// Creates the queue of an address or of its dead letters, unless it exists.
    fn make_queue_of_catalog(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        address: &Address,
    ) -> Result<(), Code> {
        let addresses = &cx.shards.catalog().addresses;
        let (entry, base) = (&addresses[address], &addresses[&address.base()]);
        let made = (entry.order, base.shards, entry.settings.clone(), base.revision);
        self.make_queue(cx, shard, address, made)
    }

    /// Handles the response to a request of [`Leader::follow_moves`].
    pub(crate) fn move_responded(&mut self, cx: &mut Context, task: MoveTask, response: &Response) {
        let (moves, now) = (&mut self.moves, cx.now.monotonic);
        let progress = match response {
            Response::Committed(Outcome::Done) => Some(HoldProgress::Ended(MoveEnd::Moved)),
            Response::Committed(Outcome::Count(next)) => Some(HoldProgress::Copying(*next)),
            Response::Refused(Code::MemoryFull) => {
                Some(HoldProgress::Ended(MoveEnd::Refused(Obstacle::KeysDoNotFit)))
            }
            _ => None,
        };
        // Until the move is decided, only keys go to the new shard.
        let is_about_keys = |hold: &&mut Hold| hold.of == task.of && task.shard == task.of.to;
        if let Some((hold, progress)) =
            moves.holds.get_mut(&task.address).filter(is_about_keys).zip(progress)
        {
            hold.advance(now, progress);
        }
        // This node's catalog learns the end of a move a little later than the response.
        let is_repeated_later = progress.is_none() || task.shard == ShardId::CLUSTER;
        let key = (task.address, task.shard);
        match is_repeated_later {
            true => moves.under_way.insert(key, Some(now + RETRY_PAUSE)),
            false => moves.under_way.remove(&key),
        };
        cx.timers.set_by(Timer::Moves, now);
    }
}
