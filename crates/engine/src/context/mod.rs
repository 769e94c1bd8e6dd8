//! What every component may know: time, configuration, shards, leaders and other nodes.
//!
//! It gets this with each message, and appends its [`Actions`] to it.

pub(crate) mod capacity;
pub(crate) mod copies;
pub(crate) mod indicators;
pub(crate) mod leaders;
pub(crate) mod loads;
pub(crate) mod reach;
mod rounding;
pub(crate) mod sessions;
pub(crate) mod stored;
pub(crate) mod timers;
pub(crate) mod wanted_stop;

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::roster::Roster;
use swarmmq_admin::{overrides::Subject, settings::ClusterSettings};
use swarmmq_protocol::{
    error::Code,
    frame::Availability,
    id::KeyId,
    id::{NodeId, ShardId},
    split_mix::mix,
    time::{Instant, WallTime},
};
use swarmmq_queues::clock::Doubt;
use swarmmq_replica::{
    shard::{
        Response,
        set::{ShardIndex, Shards},
    },
    time::Now,
    wire::packet::Class,
};

use self::{
    capacity::Capacity, indicators::Indicators, leaders::Leaders, loads::Loads, reach::Reach,
    stored::Stored, timers::Timers,
};
use crate::{
    generations::Generations,
    messages::{
        action::{Action, Actions},
        io::Config,
        peer::{Health, PeerMessage, TrialReport},
        purpose::Requester,
    },
};

/// The time, the shards, and what all components may know. The comment of a field names the
/// components that change it; the others only read it.
#[derive(Debug)]
pub(crate) struct Context {
    /// Time of the input that is being handled.
    pub(crate) now: Now,
    /// What the wall clocks of a majority show, right or wrong. `None`: they are in dispute.
    pub(crate) wall_clocks: Option<WallTime>,
    /// Clock jumps and downtime that are not yet accepted.
    pub(crate) doubt: Doubt,
    /// Changes only when the operator replaces keys, addresses or limits.
    pub(crate) config: Config,
    /// Changed by `leader`, `storage`, `placement`, and `Node` itself.
    pub(crate) shards: Shards,
    /// Known leaders of all shards. Changed by `forwarding`.
    pub(crate) leaders: Leaders,
    /// Other nodes that can be reached, and the state of their disks. Changed by `peers`.
    pub(crate) reach: Reach,
    /// State of the disk of this node. Changed by `Node`, as `storage` reports it.
    pub(crate) disk: Health,
    /// Memory of this node and of the others. Changed by `reports`.
    pub(crate) capacity: Capacity,
    /// What principals store in all shards. Changed by `leader`, and by `Node` as others report it.
    pub(crate) stored: Stored,
    /// Load of all shards. Changed by `leader`, and by `Node` as other nodes report it.
    pub(crate) loads: Loads,
    /// Service level indicators. Changed by `Node`, as all nodes report it.
    pub(crate) indicators: Indicators,
    /// The node is about to stop and takes no new work.
    pub(crate) is_draining: bool,
    /// The node is to stop when that is safe. Changed by `operations`.
    pub(crate) wanted_stop: Option<wanted_stop::WantedStop>,
    /// The settings in force on this node. Changed by `Node`.
    pub(crate) settings: ClusterSettings,
    /// The latest report of each node about a trial, and when it arrived. Changed by `trials`.
    pub(crate) trial_reports: BTreeMap<NodeId, (Instant, TrialReport)>,
    /// What overrides and settings restrict. Changed by `Node`, as `overrides` reports it.
    pub(crate) restricted: BTreeSet<Subject>,
    /// What this node knows about forced recoveries. Changed by `Node`.
    pub(crate) generations: Generations,
    /// What this node cannot serve. Changed by `Node`, as `reports` finds it.
    pub(crate) availability: Availability,
    /// Each timer is set by the component whose work it starts.
    pub(crate) timers: Timers,
    pub(crate) numbers: Numbers,
    pub(crate) actions: Actions,
}

impl Context {
    /// Number of this node.
    pub(crate) fn me(&self) -> NodeId {
        self.config.node
    }

    /// The roster in force. One that another master key has signed does not count (promise P12).
    pub(crate) fn roster(&self) -> &Roster {
        let (first, stored) = (&*self.config.first_roster, &self.shards.catalog().access.roster);
        stored.as_ref().filter(|stored| stored.descends_from(&first.master)).unwrap_or(first)
    }

    /// Whether a key epoch has ended at least `overlaps` times `keys.overlap` ago.
    pub(crate) fn has_ended(&self, id: KeyId, overlaps: u32) -> bool {
        let ended_at = self.shards.catalog().access.ended_keys.get(&id);
        ended_at.is_some_and(|at| self.now.wall.since(*at) >= self.settings.key_overlap * overlaps)
    }

    /// Sends the response to a request for a shard. `class`: of its packet, if it needs one.
    pub(crate) fn respond(&mut self, requester: Requester, class: Class, response: Response) {
        match requester {
            Requester::Local(0) | Requester::Remote(_, 0) => {}
            Requester::Remote(..) if self.generations.is_fenced() => {}
            Requester::Local(number) => {
                self.actions.push(Action::Respond { number, from: self.me(), response })
            }
            Requester::Remote(node, ticket) => {
                self.actions.send(node, class, PeerMessage::Response { ticket, response });
            }
        }
    }

    /// The replicas that vote in a shard, as far as known.
    pub(crate) fn voters(&self, shard: ShardIndex) -> &[u64] {
        match self.leaders.report(shard) {
            Some(report) if !self.shards[shard].is_serving() => &report.voters,
            _ => &self.shards[shard].membership().voters,
        }
    }

    /// Reason to refuse every publish and every change, whatever its content.
    pub(crate) fn refuses_writes(&self) -> Option<Code> {
        // Without its log, a node can still forward requests to others.
        if self.disk.has_stopped && self.reach.nodes().is_empty() {
            return Some(Code::LogStopped);
        }
        self.is_draining.then_some(Code::Draining)
    }

    /// Whether the log of `node` has stopped, as far as known.
    pub(crate) fn has_stopped_log(&self, node: NodeId) -> bool {
        if node == self.config.node {
            self.disk.has_stopped
        } else {
            self.reach.has_stopped_log(node)
        }
    }

    /// Whether the disk of `node` accepts no new messages, as far as known.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        if node == self.config.node {
            self.disk.is_below_reserve
        } else {
            self.reach.has_full_disk(node)
        }
    }
}

/// Bits of a request number that count within one process. No process gives out 2^40 numbers.
const NUMBER_BITS: u32 = 40;
/// Mask for the remaining bits of a request number. They differ between the processes of one node.
const PROCESS_MASK: u64 = (1 << (64 - NUMBER_BITS)) - 1;

/// Numbers for requests, tickets and subscriptions. They never repeat, also not after a restart,
/// because other nodes may still respond to requests of an earlier process.
#[derive(Debug)]
pub(crate) struct Numbers(u64);

impl Numbers {
    pub(crate) fn new(config: &Config) -> Self {
        let process = mix(config.incarnation ^ config.boot.rotate_left(32));
        Self((process & PROCESS_MASK) << NUMBER_BITS)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}

/// Why this node does not know the cluster's metadata yet, for people.
pub(crate) fn why_learning(cx: &Context) -> &str {
    if cx.availability.serves(ShardId::CLUSTER) { NOT_CAUGHT_UP } else { &cx.availability.reason }
}

pub(crate) const NOT_CAUGHT_UP: &str = "the node has not caught up with the cluster metadata yet";
