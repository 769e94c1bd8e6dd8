//! The table of a node's timers. Components set them; `node/timers.rs` says what each one does.
//!
//! A timer that is due is stopped before its work is done, so none can keep the node busy by being
//! forgotten. It may be early: its work then finds nothing, and sets it again.

use swarmmq_protocol::time::Instant;

macro_rules! timers {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Something that a node does without an input. Those that are due run in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Timer { $($(#[$doc])* $name,)* }

        impl Timer {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

timers! {
    /// All that a flush leaves out while only messages flow. See `Node::flush`.
    Upkeep,
    /// The one heartbeat for all shards that sleep.
    Heartbeat,
    /// The next step of a trial.
    Trial,
    /// Requests that no leader answers.
    Requests,
    /// Operations that have waited for the window of their principal.
    Operations,
    /// Deliveries that wait for their consumer's credit.
    Parked,
    /// Joins that were refused.
    Rejoins,
    /// The end of a pull's wait.
    Pulls,
    /// Peeks that have waited for the bytes of others.
    Peeks,
    /// Leases of the catalog watch that lapse.
    Watches,
    /// The end of a replaced key of a principal.
    Access,
    /// The search for key epochs that no message needs any more.
    UnusedKeys,
    /// The roster that ends the overlap of a replaced keyring.
    ScheduledRoster,
    /// Nodes that have not responded to a survey.
    Surveys,
    /// The same for a forced recovery.
    Recoveries,
    /// The next check whether this node may stop.
    WantedStop,
    /// Responses to the probes of neighbours.
    ProbeReplies,
    /// Replicas and leaders move towards their places.
    Placement,
    /// The next step in the move of an address.
    Moves,
    /// Follow-ups, ticks, batches without a creator, old records, and queries that wait.
    Jobs,
    /// The report of which addresses and groups are in use.
    UseReport,
    /// The expiry of those that are not.
    UseExpiry,
    /// The report of backlogs that are nearly full.
    Backlogs,
    /// The report of this node's problems and memory.
    Problems,
    /// The announcement of all shards that this node leads.
    Leaderships,
    /// Acknowledgements that have waited for a message in vain.
    Acks,
    /// Appends that have waited for more, because no commit needs them.
    SpareCopies,
    /// The list of leaders for clients.
    LeaderList,
    /// Publishes that a quota has delayed.
    Quotas,
    /// Queues that the catalog no longer has.
    Sweep,
    /// The next step that frees the lists of deleted messages.
    Lists,
    /// The bounds of memory for shards that this node has begun to lead.
    Grants,
    /// Gossip and probes.
    Overlay,
    /// The time limit for a change of path.
    Migrations,
    /// The earliest timer of any shard.
    Shards,
    /// A write that no shard waits for.
    Write,
    /// The next read of the scrubber.
    Scrub,
    /// Payloads for a moving replica.
    Copies,
    /// Counted refusals for the audit log.
    Audit,
}

/// When each timer is due. Every operation on one takes O(1).
#[derive(Debug)]
pub(crate) struct Timers([Option<Instant>; Timer::ALL.len()]);

impl Default for Timers {
    fn default() -> Self {
        Self([None; Timer::ALL.len()])
    }
}

impl Timers {
    /// `None`: it is stopped.
    pub(crate) fn get(&self, timer: Timer) -> Option<Instant> {
        self.0[timer as usize]
    }

    /// Replaces its time. `None` stops it.
    pub(crate) fn set(&mut self, timer: Timer, at: impl Into<Option<Instant>>) {
        self.0[timer as usize] = at.into();
    }

    /// Makes it due at this time at the latest.
    pub(crate) fn set_by(&mut self, timer: Timer, at: Instant) {
        self.set(timer, self.get(timer).map_or(at, |set| set.min(at)));
    }

    /// Whether it is due at `now`.
    pub(crate) fn is_due(&self, timer: Timer, now: Instant) -> bool {
        self.get(timer).is_some_and(|at| at <= now)
    }
}
