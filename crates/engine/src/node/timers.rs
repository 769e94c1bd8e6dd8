//! What each timer of a node does, and whether the node wakes for it.

use swarmmq_overlay::membership::failure_detector::Verdict;
use swarmmq_protocol::time::Instant;

use super::Node;
use crate::{
    context::{
        capacity, stored,
        timers::{Timer, Timers},
    },
    reports::{own_problems::own_problems, readiness},
};

/// What a timer means in the present situation of the node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Urgency {
    Wakes,
    /// It runs if the node is awake anyway.
    Deferrable,
    /// It stays due, and runs as soon as there is a reason for it.
    Suspended,
}

/// Time from one step of a sweep to the next.
const SWEEP_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);

/// The timers that never stop.
const PERIODIC: [Timer; 8] = {
    use Timer::*;
    [Heartbeat, Trial, Placement, UseReport, UseExpiry, Backlogs, Problems, Leaderships]
};

/// The timers of a node that starts.
pub(super) fn at_start(now: Instant) -> Timers {
    let mut timers = Timers::default();
    PERIODIC.into_iter().for_each(|timer| timers.set(timer, now));
    timers
}

impl Node {
    /// When [`Node::flush`] has work without any input, as of the latest flush.
    pub fn next_wake(&self) -> Option<Instant> {
        let mut first = None;
        for timer in Timer::ALL {
            let at = self.context.timers.get(*timer).filter(|at| first.is_none_or(|it| *at < it));
            first = at.filter(|_| self.urgency(*timer) == Urgency::Wakes).or(first);
        }
        first
    }

    fn urgency(&self, timer: Timer) -> Urgency {
        use Timer::*;
        let cx = &self.context;
        match timer {
            UseReport | UseExpiry if cx.shards.catalog().expiring.is_empty() => Urgency::Suspended,
            Heartbeat | Leaderships if cx.reach.links().is_empty() => Urgency::Suspended,
            // A node without a log still gossips, relays packets and reports routes.
            Overlay | ProbeReplies | Surveys | Peeks | Operations | WantedStop => Urgency::Wakes,
            _ if cx.disk.has_stopped => Urgency::Deferrable,
            Placement | Backlogs if cx.reach.links().is_empty() => Urgency::Deferrable,
            Trial if !self.trials.is_running() => Urgency::Deferrable,
            Problems => Urgency::Deferrable,
            _ => Urgency::Wakes,
        }
    }

    /// Something else than the flow of messages has happened: the next flush does everything.
    pub(super) fn want_upkeep(&mut self) {
        self.context.timers.set(Timer::Upkeep, self.context.now.monotonic);
    }

    /// Does the work of those timers that are due.
    pub(super) fn run_timers(&mut self) {
        for timer in Timer::ALL.iter().copied() {
            let is_due = self.context.timers.is_due(timer, self.context.now.monotonic);
            if is_due && self.urgency(timer) != Urgency::Suspended {
                self.context.timers.set(timer, None);
                self.fire(timer);
                self.run();
            }
        }
    }

    fn fire(&mut self, timer: Timer) {
        let cx = &mut self.context;
        match timer {
            Timer::Heartbeat => self.peers.send_heartbeats(cx),
            Timer::Trial => self.continue_trial(),
            Timer::Requests => self.forwarding.expire(cx),
            Timer::Operations => self.operations.take_turns(cx),
            Timer::Parked => self.clients.give_back_parked(cx),
            Timer::Rejoins => self.clients.rejoin(cx),
            Timer::Pulls => self.clients.end_waits(cx),
            Timer::Peeks => self.clients.resume_peeks(cx),
            Timer::Watches => self.leader.watches.follow(cx),
            Timer::Access => self.clients.enforce_access(cx),
            Timer::UnusedKeys => self.operations.survey_unused_keys(cx),
            Timer::ScheduledRoster => self.operations.propose_scheduled_roster(cx),
            Timer::Surveys => self.operations.continue_surveys(cx),
            Timer::WantedStop => self.operations.check_wanted_stop(cx),
            Timer::Recoveries => self.operations.expire_recoveries(cx),
            Timer::ProbeReplies => self.peers.reply_to_probes(cx),
            Timer::Placement => self.rebalance(),
            Timer::Moves => self.leader.follow_moves(cx),
            Timer::Jobs => self.leader.continue_jobs(cx),
            Timer::UseReport => {
                let used = self.clients.expiring_groups(cx);
                self.operations.report_consumers(cx, used);
            }
            Timer::UseExpiry => self.operations.expire_groups(cx),
            Timer::Backlogs => self.reports.report_backlogs(cx),
            Timer::Problems => self.announce_problems(),
            Timer::Leaderships => {
                // The session with a frozen process stays open.
                let overlay = self.peers.overlay();
                self.clocks.forget(|node| overlay.liveness(node) == Verdict::Dead);
                let wants_clocks = self.clocks.is_request_due(cx.now.monotonic);
                self.peers.announce_all(cx, wants_clocks);
            }
            Timer::Acks => self.leader.release_overdue_acks(cx),
            // Inputs cause this work too, so every upkeep does it and sets these again.
            Timer::LeaderList | Timer::Quotas | Timer::Sweep | Timer::Overlay => {}
            Timer::Lists => self.sweep_lists(),
            Timer::Grants => capacity::grant(cx),
            Timer::Migrations | Timer::Shards | Timer::Write | Timer::Scrub => {}
            Timer::Copies | Timer::Audit | Timer::Upkeep | Timer::SpareCopies => {}
        }
    }

    /// Ends a flush: sets the timers of the parts that know no [`Timers`].
    pub(super) fn collect_timers(&mut self, had_upkeep: bool) {
        let (cx, overlay) = (&mut self.context, self.peers.overlay());
        cx.timers.set(Timer::Shards, cx.shards.next_wake());
        cx.timers.set(Timer::Write, self.storage.next_write_at());
        if !had_upkeep {
            return;
        }
        let is_set = |timer: &Timer| cx.timers.get(*timer).is_some();
        debug_assert!(PERIODIC.iter().all(is_set), "periodic timers set themselves again");
        cx.timers.set(Timer::Overlay, overlay.has_peers().then(|| overlay.next_wake()));
        cx.timers.set(Timer::Migrations, cx.reach.sessions.first_time_limit());
        cx.timers.set(Timer::Scrub, self.storage.scrubber.next_read_at());
        if cx.shards.iter().any(|shard| shard.data().needs_sweep()) {
            cx.timers.set_by(Timer::Lists, cx.now.monotonic + SWEEP_PAUSE);
        }
        cx.timers.set(Timer::Audit, self.reports.audit.next_lines_at());
    }

    fn sweep_lists(&mut self) {
        let shards = &mut self.context.shards;
        if let Some(index) = shards.data().find(|index| shards[*index].data().needs_sweep()) {
            shards.quiet_mut(index).sweep_lists();
        }
    }

    fn continue_trial(&mut self) {
        if self.trials.tick(&mut self.context) {
            self.follow_settings();
            self.history.outdate_view();
        }
    }

    fn announce_problems(&mut self) {
        self.reports.was_in_sync =
            self.reports.was_in_sync || readiness::is_in_sync(&self.components());
        let own = own_problems(&self.components());
        self.reports.announce_problems(&mut self.context, own);
        capacity::announce(&mut self.context);
        stored::announce(&mut self.context, self.leader.promised());
    }
}
