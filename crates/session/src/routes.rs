//! The addresses of a producer session: their shards, the lane in each, and the question to the
//! gateway when a shard no longer has an address.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{self, Resolve, Resolved},
    id::{Address, LaneId, ShardId},
    order::Order,
    shard_set::ShardSet,
    time::Instant,
};

use super::producer::ProducerConfig;

/// Addresses from which on a session closes the lanes of idle ones. Reply addresses come and go
/// with their requesters, and each lane takes a place in its shard.
const ROUTES_KEPT: usize = 256;
/// Time without a message after which an address is idle.
const IDLE: Duration = Duration::from_secs(60);
/// Pause before a question is repeated.
const PAUSE: Duration = Duration::from_millis(100);
/// Time that the node may take to respond.
const DEADLINE: Duration = Duration::from_secs(30);

/// How a session reaches one address.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) resolved: Resolved,
    /// For each of its shards, in their order.
    pub(super) lanes: Vec<Option<LaneId>>,
    /// Those from a time when it had another number of shards. They send first and one after the
    /// other, which keeps the order of each key. Also, a lane ends the lower ones in its shard.
    pub(super) earlier: BTreeSet<LaneId>,
    used_at: Instant,
}

impl Route {
    fn new(resolved: Resolved, used_at: Instant) -> Self {
        let lanes = vec![None; resolved.shards.len() as usize];
        Self { resolved, lanes, earlier: BTreeSet::new(), used_at }
    }

    pub(super) fn all_lanes(&self) -> impl Iterator<Item = LaneId> + Clone {
        self.earlier.iter().chain(self.lanes.iter().flatten()).copied()
    }

    fn part_of(&self, shard: ShardId) -> Option<usize> {
        self.resolved.shards.iter().position(|it| it == shard)
    }

    pub(super) fn lane_in(&self, shard: ShardId) -> Option<LaneId> {
        self.lanes[self.part_of(shard)?]
    }

    pub(super) fn set_lane(&mut self, shard: ShardId, id: LaneId) {
        let part = self.part_of(shard).expect("it is a shard of the address");
        self.lanes[part] = Some(id);
    }
}

/// The question about an outdated address.
#[derive(Clone, Copy, Debug)]
struct Refresh {
    /// `Ok`: the number of its pending request. `Err`: when to send it.
    request: Result<u64, Instant>,
    /// A missing address is created with the order that it had. False: it exists with another.
    names_order: bool,
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    known: BTreeMap<Address, Route>,
    /// Addresses that a shard has refused. Their lanes send nothing meanwhile.
    outdated: BTreeMap<Address, Refresh>,
    swept_at: Instant,
}

impl Routes {
    pub(super) fn get(&self, address: &Address) -> Option<&Route> {
        self.known.get(address)
    }

    /// The route of an address that is used at `now`.
    pub(super) fn visit(&mut self, now: Instant, address: &Address) -> Option<&mut Route> {
        let route = self.known.get_mut(address)?;
        route.used_at = now;
        Some(route)
    }

    /// See [`Producer::learn`](super::producer::Producer::learn). Returns the lanes of the idle
    /// addresses that it has forgotten. Cost: O(addresses), a few times a minute.
    pub(super) fn learn(
        &mut self,
        now: Instant,
        address: &Address,
        resolved: Resolved,
        is_idle: impl Fn(LaneId) -> bool,
    ) -> Vec<LaneId> {
        let route = self.known.entry(address.clone()).or_insert_with(|| Route::new(resolved, now));
        (route.resolved.message_bytes_max, route.used_at) = (resolved.message_bytes_max, now);
        let mut forgotten = Vec::new();
        if self.known.len() > ROUTES_KEPT && now.since(self.swept_at) >= IDLE / 4 {
            self.swept_at = now;
            self.known.retain(|address, route| {
                let lanes = route.all_lanes();
                let stays = now.since(route.used_at) < IDLE
                    || self.outdated.contains_key(address)
                    || !lanes.clone().all(&is_idle);
                forgotten.extend(lanes.filter(|_| !stays));
                stays
            });
        }
        forgotten
    }

    /// The next message for that shard begins another lane.
    pub(super) fn remove_lane(&mut self, address: &Address, id: LaneId) {
        let Some(route) = self.known.get_mut(address) else { return };
        route.lanes.iter_mut().for_each(|lane| _ = lane.take_if(|it| *it == id));
        route.earlier.remove(&id);
    }

    /// The shards of `address`, unless its lane `id` has to wait: for news about them, or for an
    /// earlier lane.
    pub(super) fn shards_for(&self, address: &Address, id: LaneId) -> Option<&ShardSet> {
        let route = self.known.get(address).filter(|_| !self.outdated.contains_key(address))?;
        route.earlier.first().is_none_or(|first| *first == id).then_some(&route.resolved.shards)
    }

    /// A shard has said that it does not have `address`.
    pub(super) fn outdate(&mut self, address: &Address) {
        let refresh = Refresh { request: Err(Instant(0)), names_order: true };
        self.outdated.entry(address.clone()).or_insert(refresh);
    }

    /// Asks about each outdated address once its lanes have all their responses. So no frame of a
    /// lane is under way to one shard while another goes to the next.
    pub(super) fn pump(
        &mut self,
        now: Instant,
        config: &ProducerConfig,
        is_drained: impl Fn(LaneId) -> bool,
        next_request: &mut u64,
        out: &mut BytesMut,
    ) {
        for (address, refresh) in &mut self.outdated {
            let route @ Route { resolved, .. } = &self.known[address];
            let is_due = refresh.request.is_err_and(|at| at <= now);
            if is_due && route.all_lanes().all(&is_drained) {
                let resolve = Resolve {
                    address: address.clone(),
                    create: config.creates,
                    order: config.order.or(refresh.names_order.then_some(resolved.order)),
                    publishes: false,
                    outdated: resolved.version,
                    deadline: DEADLINE,
                };
                frame::encode(&resolve, *next_request, out);
                refresh.request = Ok(*next_request);
                *next_request += 1;
            }
        }
    }

    /// The connection to the gateway is lost: questions are repeated on the next one.
    pub(super) fn disconnected(&mut self) {
        self.outdated.values_mut().for_each(|refresh| refresh.request = Err(Instant(0)));
    }

    fn asked_by(&mut self, request: u64) -> Option<(Address, &mut Refresh)> {
        let (address, refresh) = self.outdated.iter_mut().find(|it| it.1.request == Ok(request))?;
        Some((address.clone(), refresh))
    }

    /// Takes the response to a question. Returns its address and its route.
    pub(super) fn resolved(
        &mut self,
        request: u64,
        resolved: Resolved,
    ) -> Option<(Address, &Route)> {
        let (address, _) = self.asked_by(request)?;
        self.outdated.remove(&address);
        let route = self.known.get_mut(&address).expect("an outdated address stays");
        if route.resolved.shards.len() != resolved.shards.len() {
            *route = Route {
                earlier: route.all_lanes().collect(),
                ..Route::new(resolved, route.used_at)
            };
        }
        route.resolved = resolved;
        Some((address, route))
    }

    /// Takes the refusal of a question. If it is final, forgets the address and returns its lanes.
    ///
    /// * `required`: the order that the address must have.
    pub(super) fn refused(
        &mut self,
        now: Instant,
        request: u64,
        (outcome, code): (Outcome, Code),
        required: Option<Order>,
    ) -> Vec<LaneId> {
        let Some((address, refresh)) = self.asked_by(request) else { return Vec::new() };
        if code == Code::OrderConflict && required.is_none() && refresh.names_order {
            *refresh = Refresh { request: Err(now), names_order: false };
        } else if code.is_transient() || outcome == Outcome::Unknown {
            refresh.request = Err(now + PAUSE);
        } else {
            self.outdated.remove(&address);
            let route = self.known.remove(&address).expect("an outdated address stays");
            return route.all_lanes().collect();
        }
        Vec::new()
    }

    /// When the next question is due.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.outdated.values().filter_map(|refresh| refresh.request.err()).min()
    }
}
