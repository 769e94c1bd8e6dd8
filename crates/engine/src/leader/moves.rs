//! Carries out the moves of addresses that the catalog has (docs/decisions/0034).
//!
//! The leader of the new shard asks the old one to close, for its keys, and whether a group is
//! through. The leader of the old shard reports what is redriven there. Both compare the states of
//! their shards with the catalog, so a new leader continues where the last one has stopped.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, Offset, ShardId},
    time::{Instant, WallTime},
};

use super::Leader;
use crate::{
    catalog::{
        address_moves::{AddressMove, LatestMove},
        event::CatalogEvent,
    },
    context::Context,
    messages::{
        purpose::{MoveSubject, MoveTask, Purpose, Requester},
        request::{MoveQuery, ShardRequest},
    },
    outcome::Outcome,
    queues::{
        event::Event,
        moves::{MoveStep, Stage},
        queue::Queue,
    },
    replica::{Response, Shard, set::ShardIndex},
};

/// Least time between two looks at all moves. A busy shard changes far more often.
const CHECK_PAUSE: Duration = Duration::from_millis(5);
/// Pause before a request that has failed is made again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time after which a waiting request gets its response anyway. Well below the limit for requests.
const WAIT_TIME_MAX: Duration = Duration::from_secs(5);

/// A request whose response waits for the state of a shard.
#[derive(Debug)]
struct Waiter {
    shard: ShardIndex,
    requester: Requester,
    address: Address,
    wait: Wait,
    until: Instant,
}

#[derive(Debug)]
enum Wait {
    Query(AddressMove, MoveQuery),
    /// The response to a redrive in a closed queue, until the new shard knows of it.
    Redrive(Response),
}

/// What this node does for moves. All of it can be lost.
#[derive(Debug, Default)]
pub(super) struct Moves {
    waiters: Vec<Waiter>,
    /// Requests without a response. With a time: it has failed, and is not made again before.
    under_way: BTreeMap<(Address, MoveSubject), Option<Instant>>,
    /// For groups with redriven messages in a closed queue: the version of the move, and the end of
    /// those that the new shard knows of.
    reported: BTreeMap<(Address, GroupName), (u64, u64)>,
    /// Sum over what the shards had applied at the last look.
    seen: u64,
    checked_at: Instant,
    pub(super) next_check: Option<Instant>,
}

impl Moves {
    fn check_by(&mut self, at: Instant) {
        self.next_check = Some(self.next_check.map_or(at, |set| set.min(at)));
    }

    /// The groups of a closed queue with redriven messages that the new shard does not know of.
    fn unreported(&self, queue: &Queue) -> Vec<(GroupName, u64)> {
        let ends = queue.groups.iter().filter_map(|(name, it)| Some((name, it.held_back_until()?)));
        let is_new = |(name, until): &(&GroupName, u64)| {
            self.reported.get(&(queue.address.clone(), (*name).clone()))
                < Some(&(queue.version(), *until))
        };
        ends.filter(is_new).map(|(name, until)| (name.clone(), until)).collect()
    }

    /// Sends a request to `shard`, unless the same task is under way.
    fn request(&mut self, cx: &mut Context, shard: ShardId, task: MoveTask, request: ShardRequest) {
        let key = (task.address.clone(), task.subject.clone());
        if let Some(index) = cx.shards.find(shard).filter(|_| !self.under_way.contains_key(&key)) {
            self.under_way.insert(key, None);
            cx.actions.request(index, request, Purpose::Move(Box::new(task), shard));
        }
    }

    fn query(&mut self, cx: &mut Context, task: MoveTask, query: MoveQuery) {
        let (address, of) = (task.address.clone(), task.of);
        self.request(cx, of.from, task, ShardRequest::Move { address, of, query });
    }

    /// Proposes a step in the new shard.
    fn propose(&mut self, cx: &mut Context, task: MoveTask, step: MoveStep) {
        let (address, of) = (task.address.clone(), task.of);
        self.request(cx, of.to, task, ShardRequest::Propose(Event::Moved { address, of, step }));
    }
}

impl Leader {
    /// Plans [`Leader::follow_moves`] if the catalog or a shard led here has changed.
    pub(crate) fn note_moves(&mut self, cx: &Context) {
        let moves = &mut self.moves;
        if cx.shards.cluster_shard().state().catalog.moves.is_empty() && moves.waiters.is_empty() {
            return;
        }
        let followed = cx.shards.iter().filter(|it| it.is_serving() || it.is_clusters());
        let seen = followed.map(|shard| shard.state().applied).sum();
        if std::mem::replace(&mut moves.seen, seen) != seen {
            moves.check_by(cx.now.monotonic.max(moves.checked_at + CHECK_PAUSE));
        }
    }

    /// Takes the next steps of all moves, if that is due. Cost: O(groups of moved addresses).
    pub(crate) fn follow_moves(&mut self, cx: &mut Context) {
        let (moves, now) = (&mut self.moves, cx.now.monotonic);
        let catalog = &cx.shards.cluster_shard().state().catalog;
        if moves.next_check.take_if(|at| *at <= now).is_none() {
            return;
        }
        moves.checked_at = now;
        moves.under_way.retain(|_, rest| rest.is_none_or(|until| now < until));
        moves.reported.retain(|(address, name), _| catalog.group(address, name).is_some());
        let led = |shard| cx.shards.find(shard).filter(|index| cx.shards[*index].is_serving());
        let here = catalog.moves.iter().map(|(address, latest)| {
            (address, *latest, led(latest.of.from).filter(|_| !latest.has_ended), led(latest.of.to))
        });
        let here = here.filter(|(.., old, new)| old.or(*new).is_some());
        let here: Vec<_> =
            here.map(|(of, latest, old, new)| (of.clone(), latest, old, new)).collect();
        for (address, latest, old, new) in here {
            old.into_iter().for_each(|old| self.report_redrives(cx, old, &address, latest.of));
            new.into_iter().for_each(|new| self.continue_move(cx, new, &address, latest));
        }
        for waiter in std::mem::take(&mut self.moves.waiters) {
            self.respond_or_wait(cx, waiter);
        }
        if let Some(at) = self.moves.under_way.values().flatten().min().copied() {
            self.moves.check_by(at);
        }
    }

    fn report_redrives(
        &mut self,
        cx: &mut Context,
        old: ShardIndex,
        address: &Address,
        of: AddressMove,
    ) {
        let queue = cx.shards[old].state().queues.get(address);
        let Some(queue) = queue.filter(|queue| queue.stage_in(of).is_some()) else { return };
        for (name, until) in self.moves.unreported(queue) {
            let task = MoveTask {
                address: address.clone(),
                of,
                subject: MoveSubject::Redrive(name.clone(), until),
            };
            self.moves.propose(cx, task, MoveStep::Redriven(name, until));
        }
    }

    /// The next steps in the new shard.
    fn continue_move(
        &mut self,
        cx: &mut Context,
        new: ShardIndex,
        address: &Address,
        latest: LatestMove,
    ) {
        let (state, of) = (cx.shards[new].state(), latest.of);
        let task = |subject| MoveTask { address: address.clone(), of, subject };
        let queue = state.queues.get(address);
        let from_offset = match queue.and_then(|queue| queue.stage_in(of)) {
            None if queue.is_some_and(|queue| queue.version() > of.version) => return,
            None => 0,
            Some(Stage::Copying(offset)) => offset,
            Some(Stage::Closed | Stage::Open(_)) => {
                let (queue, time) = (&state.queues[address], cx.now.wall.max(state.time));
                let waiting = queue.groups.iter().filter_map(|(name, group)| {
                    let barrier =
                        group.barriers.front().filter(|_| group.is_at_barrier(queue, time))?;
                    Some((name.clone(), group.revision, *barrier))
                });
                for (group, revision, barrier) in waiting.collect::<Vec<_>>() {
                    let task = task(MoveSubject::Barrier(group.clone(), barrier.number));
                    if latest.has_ended {
                        self.moves.propose(cx, task, MoveStep::Pass(group, barrier.number));
                    } else {
                        let query = MoveQuery::Through { group, revision, until: barrier.until };
                        self.moves.query(cx, task, query);
                    }
                }
                if !latest.has_ended {
                    self.moves.query(cx, task(MoveSubject::Queue), MoveQuery::Empty);
                }
                return;
            }
        };
        // An error here ends when this node's catalog has caught up, which causes another look.
        if from_offset > 0 || self.prepare_arrival(cx, new, address) == Ok(true) {
            self.moves.query(cx, task(MoveSubject::Queue), MoveQuery::Keys { from_offset });
        }
    }

    /// Gives the new shard the queues, settings and groups of the catalog, also those of the dead
    /// letters: it must know every group before its first message (safety rule 9). Returns whether
    /// it has them already.
    fn prepare_arrival(
        &mut self,
        cx: &mut Context,
        new: ShardIndex,
        base: &Address,
    ) -> Result<bool, Code> {
        let mut is_prepared = true;
        for address in [Some(base.clone()), base.dead_letter()].into_iter().flatten() {
            let addresses = &cx.shards.cluster_shard().state().catalog.addresses;
            let Some(entry) = addresses.get(&address).cloned() else { continue };
            let queue = cx.shards[new].state().queues.get(&address);
            let Some(queue) = queue.filter(|queue| queue.revision == addresses[base].revision)
            else {
                self.make_idle_queue(cx, new, &address)?;
                is_prepared = false;
                continue;
            };
            // The queue of an earlier stay has missed the changes since.
            let settings = Some(entry.settings).filter(|settings| *settings != queue.settings);
            let changed = |settings| Event::QueueChanged { address: address.clone(), settings };
            let mut events = Vec::from_iter(settings.map(changed));
            let missing = entry.groups.iter().filter(|(name, group)| {
                queue.groups.get(*name).is_none_or(|known| known.revision < group.revision)
            });
            let requests =
                missing.filter_map(|(name, _)| cx.shards.preparation(&address, name, cx.now.wall));
            for request in requests.collect::<Vec<_>>() {
                events.extend(self.prepare(cx, new, request)?);
            }
            let groups = cx.shards[new].state().queues.get(&address).map(|queue| &queue.groups);
            for (name, known) in &entry.groups {
                let own = groups.and_then(|groups| groups.get(name)).map(|it| it.controls.version);
                let is_new = own.unwrap_or(0) < known.controls.version;
                events.extend(is_new.then(|| Event::controls_of(&address, name, *known)));
            }
            is_prepared &= events.is_empty();
            self.propose_all(cx, new, &events);
        }
        Ok(is_prepared)
    }

    /// Creates the queue of a moved address or of its dead letters, unless it exists.
    fn make_idle_queue(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        address: &Address,
    ) -> Result<(), Code> {
        let catalog = &cx.shards.cluster_shard().state().catalog;
        let entry = catalog.addresses.get(address).ok_or(Code::AddressUnknown)?;
        let revision = catalog.addresses.get(&address.base()).ok_or(Code::AddressUnknown)?.revision;
        let made = (entry.order, Default::default(), entry.settings.clone(), revision);
        self.make_queue(cx, shard, address, made)
    }

    /// Handles the response of `shard` to a request of [`Leader::follow_moves`].
    pub(crate) fn move_responded(
        &mut self,
        cx: &mut Context,
        task: MoveTask,
        shard: ShardId,
        response: Response,
    ) {
        let (moves, now) = (&mut self.moves, cx.now.monotonic);
        let MoveTask { address, of, subject } = task.clone();
        let key = (address.clone(), subject.clone());
        moves.under_way.remove(&key);
        moves.check_by(now);
        match (response, subject) {
            (Response::Committed(Outcome::Done), MoveSubject::Redrive(name, until)) => {
                let known = moves.reported.entry((address, name)).or_insert((of.version, until));
                *known = (of.version, until).max(*known);
            }
            (Response::Committed(Outcome::Done), _) if shard == of.to => {}
            (Response::Committed(Outcome::Done), MoveSubject::Barrier(name, number)) => {
                moves.propose(cx, task, MoveStep::Pass(name, number));
            }
            (Response::Committed(Outcome::Done), MoveSubject::Queue) if shard == of.from => {
                let ended = CatalogEvent::AddressMoveEnded { address, version: of.version };
                let request = ShardRequest::Propose(Event::Catalog(ended));
                moves.request(cx, ShardId::CLUSTER, task, request);
            }
            (Response::Found(bytes), _) => match Event::from_bytes(bytes) {
                Ok(Event::Moved { step, .. }) => moves.propose(cx, task, step),
                _ => drop(moves.under_way.insert(key, Some(now + RETRY_PAUSE))),
            },
            // Also after the end of a move, which this node's catalog learns a little later.
            _ => drop(moves.under_way.insert(key, Some(now + RETRY_PAUSE))),
        }
    }

    /// Handles a query as the leader of `shard`. Any query to the old shard closes it.
    pub(super) fn serve_move(
        &mut self,
        cx: &mut Context,
        (shard, requester): (ShardIndex, Requester),
        (address, of): (Address, AddressMove),
        query: MoveQuery,
    ) {
        if let Err(code) = self.begin_query(cx, shard, (&address, of), &query) {
            return self.reply(cx, requester, Response::Refused(code));
        }
        let (wait, until) = (Wait::Query(of, query), cx.now.monotonic + WAIT_TIME_MAX);
        self.respond_or_wait(cx, Waiter { shard, requester, address, wait, until });
    }

    fn begin_query(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        (address, of): (&Address, AddressMove),
        query: &MoveQuery,
    ) -> Result<(), Code> {
        if !cx.shards[shard].is_serving() {
            return Err(Code::NotLeader);
        }
        if matches!(query, MoveQuery::KeyCount | MoveQuery::Open) {
            return Ok(());
        }
        let queue = cx.shards[shard].state().queues.get(address);
        let step = match (queue.map_or(0, Queue::version).cmp(&of.version), query) {
            (std::cmp::Ordering::Greater, _) => return Err(Code::Moved),
            (std::cmp::Ordering::Less, _) => {
                if cx.shards.cluster_shard().state().catalog.version(address) != of.version {
                    return Err(Code::AddressUnknown);
                }
                self.make_idle_queue(cx, shard, address)?;
                MoveStep::Close
            }
            (_, MoveQuery::Through { group, until, .. })
                if queue
                    .and_then(|it| it.groups.get(group))
                    .is_some_and(|it| it.bound() < *until) =>
            {
                MoveStep::Release(group.clone(), *until)
            }
            _ => return Ok(()),
        };
        self.propose_all(cx, shard, &[Event::Moved { address: address.clone(), of, step }]);
        Ok(())
    }

    /// Holds back the response to a redrive in a closed queue, so that what is published after it
    /// comes after the redriven messages (promise P3).
    pub(super) fn redriven(
        &mut self,
        cx: &mut Context,
        (shard, requester): (ShardIndex, Requester),
        address: Address,
        response: Response,
    ) {
        let (wait, until) = (Wait::Redrive(response), cx.now.monotonic + WAIT_TIME_MAX);
        self.respond_or_wait(cx, Waiter { shard, requester, address, wait, until });
    }

    fn respond_or_wait(&mut self, cx: &mut Context, waiter: Waiter) {
        let Waiter { shard: index, requester, ref address, ref wait, until } = waiter;
        let (shard, is_late) = (&cx.shards[index], cx.now.monotonic >= until);
        let reply = match wait {
            Wait::Redrive(response) => {
                let closed = shard.state().queues.get(address).filter(|queue| queue.is_closed());
                let is_known = closed.is_none_or(|queue| self.moves.unreported(queue).is_empty());
                (is_known || is_late || !shard.is_serving()).then(|| Reply::Now(response.clone()))
            }
            _ if !shard.is_serving() => Some(Reply::Now(Response::Refused(Code::NotLeader))),
            _ if is_late => Some(Reply::Now(Response::Unknown(Code::Busy))),
            Wait::Query(of, query) => reply_to(shard, cx.now.wall, (address, *of), query),
        };
        match reply {
            Some(Reply::Now(response)) => self.reply(cx, requester, response),
            Some(Reply::ByEntry(event)) => self.propose(cx, index, requester, &event),
            None => {
                self.moves.check_by(until);
                self.moves.waiters.push(waiter);
            }
        }
    }
}

enum Reply {
    Now(Response),
    /// The outcome of this event. This node may have a successor without knowing it, so only the
    /// log can tell what does not last for ever.
    ByEntry(Event),
}

/// What `shard` says to a query. `None`: not yet.
fn reply_to(
    shard: &Shard,
    now: WallTime,
    (address, of): (&Address, AddressMove),
    query: &MoveQuery,
) -> Option<Reply> {
    let state = shard.state();
    let found = |bytes| Some(Reply::Now(Response::Found(bytes)));
    let event = |step| Event::Moved { address: address.clone(), of, step };
    if let MoveQuery::KeyCount = query {
        let own = state.dedup_keys.since(address, Offset(0)).len() as u64;
        let others = state.dedup_keys.count(None) - own;
        return found(Field::to_bytes(if shard.id() == of.from { &own } else { &others }));
    }
    let queue = state.queues.get(address)?;
    match (query, queue.stage_in(of)?) {
        (MoveQuery::Open, Stage::Open(_)) => found(Bytes::new()),
        (MoveQuery::Keys { from_offset }, Stage::Closed) => {
            found(event(MoveStep::Copy(state.keys_from(address, *from_offset))).to_bytes())
        }
        (MoveQuery::Empty, Stage::Closed) => {
            let dead = address.dead_letter().and_then(|dead| state.queues.get(&dead));
            let is_empty = dead.into_iter().chain([queue]).all(|it| it.count() == 0);
            is_empty.then_some(Reply::Now(Response::Committed(Outcome::Done)))
        }
        (MoveQuery::Through { group: name, revision, until }, Stage::Closed) => {
            let group = queue.groups.get(name).filter(|group| group.revision == *revision)?;
            let is_through = group.is_at_barrier(queue, now.max(state.time));
            is_through.then(|| Reply::ByEntry(event(MoveStep::Release(name.clone(), *until))))
        }
        _ => None,
    }
}
