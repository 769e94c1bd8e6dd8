//! Collects the effects of a burst of inputs: lets every changed shard decide, does the upkeep that
//! is due, and hands out what to send.

use swarmmq_admin::history::{Body, LeaderReason};
use swarmmq_overlay::tick;
use swarmmq_replica::{
    figures::{Figures, REPORTED_MAX, Row, Table},
    shard::{Work, set::ShardIndex},
    time::{Logged, Now},
};

use super::Node;
use crate::{
    context::{indicators, timers::Timer},
    messages::io::{Confirmed, Effects},
    peers::join,
    placement,
    reports::observations,
};

/// Rounds in which shards react to each other within one flush. More than ever needed; a bug cannot
/// loop forever.
const ROUNDS_MAX: usize = 64;

impl Node {
    /// Collects the effects of a burst of inputs. All log records share one batch, all frames of a
    /// connection one write.
    ///
    /// A wake-up runs cold, and costs as much as it touches. So while only messages flow, it leaves
    /// out the upkeep: gossip, reports, history and cleaning. Any other input and any timer bring
    /// that at once, and otherwise the next tick does.
    pub fn flush(&mut self, now: Now, out: &mut Effects) {
        self.keep_time(now);
        let time = self.context.now.monotonic;
        let ticks = self.next_upkeep <= time
            || self.context.is_draining
            || self.peers.overlay().is_outdated()
            || self.next_wake().is_some_and(|at| at <= time);
        if ticks {
            self.next_upkeep = tick::after(self.context.me(), time);
            self.tick(out);
        }
        self.context.shards.mark_due(time);
        self.leader.reopen_own_window(&mut self.context);
        self.flush_shards(out);
        let has_upkeep = ticks || self.context.timers.is_due(Timer::Upkeep, time);
        self.leader.note_moves(&mut self.context);
        if has_upkeep {
            self.announce();
        }
        self.write(has_upkeep, out);
        if has_upkeep || !self.clients.confirmations.traced.is_empty() {
            self.observe(out);
        }
        self.clients.flush(&mut self.context, &mut out.sends, &mut out.closes);
        self.run();
        self.peers.pack(&mut self.context, out);
        self.run();

        self.context.timers.set(Timer::Upkeep, (!ticks).then_some(self.next_upkeep));
        self.collect_timers(has_upkeep);
        if self.leader.credits.is_own_full() {
            self.context.timers.set(Timer::Shards, time);
        }
        // What is due already is not late by the time since it became due.
        self.reports.load.plan(self.next_wake().map(|at| at.max(now.monotonic)));
        if std::mem::take(&mut self.has_new_generations) {
            out.generations = Some(self.context.generations.to_bytes());
        }
        out.lost_disk = self.lost_disk;
        out.drained = self.context.is_draining && self.is_drained();
    }

    /// Records what this flush has changed.
    fn observe(&mut self, out: &mut Effects) {
        let now = self.context.now.monotonic;
        if self.peers.overlay_mut().take_state_changed() {
            self.history.outdate_view();
        }
        if self.history.wants_view(now) {
            let observation = observations::observe(&self.components());
            self.history.observed(&self.context, observation);
        }
        if self.history.wants_sample(now) {
            let peaks = self.reports.load.take_peaks();
            let reading = observations::read(&self.components(), peaks);
            self.history.sampled(&mut self.context, reading);
        }
        for (leader, confirmed) in self.clients.confirmations.traced.drain(..) {
            out.confirmed.push(Confirmed {
                path: self.peers.overlay().path(leader).unwrap_or_default().to_vec(),
                ..confirmed
            });
        }
        out.audit = self.reports.audit.take(self.context.now);
        out.audit.iter().for_each(|record| self.history.audited(&self.context, record));
        self.history.flush(&mut self.context, &mut out.journal);
        self.run();
    }

    /// Records the end of the process. The effects have only packets and commands for the journal.
    pub fn stop(&mut self, why: String, out: &mut Effects) {
        self.history.stop(&mut self.context, why);
        self.history.flush(&mut self.context, &mut out.journal);
        self.run();
        self.peers.pack(&mut self.context, out);
    }

    /// Measures, gossips, and does what has become due.
    fn tick(&mut self, out: &mut Effects) {
        self.end_second();
        let cx = &mut self.context;
        self.history.set_clock(self.clocks.reading());
        if self.history.wants_sample(cx.now.monotonic) {
            self.overrides.tick(cx);
        }
        self.reports.load.tick(cx.now.monotonic, self.leader.take_response_counts());
        let load = self.reports.load.report(self.leader.waiting_count(), cx.is_draining);
        self.peers.poll_overlay(cx, load, out);
        for body in self.peers.overlay_mut().take_events() {
            self.history.record(cx, body);
        }
        self.placement.announce_slowness(cx, self.peers.overlay().fitness().is_slow(cx.me()));
        self.run();
        self.run_timers();
        if self.context.is_draining {
            let nodes = self.node_states();
            placement::hand_over_all(&mut self.context, &nodes);
        }
        self.clients.release_delayed(&mut self.context);
        self.leader.sweep_removed(&mut self.context);
        self.run();
    }

    /// Reports what users have felt here, if a second has passed.
    fn end_second(&mut self) {
        let (cx, gateway) = (&mut self.context, &mut self.clients.confirmations);
        if !cx.indicators.is_report_due(cx.now.monotonic) {
            return;
        }
        self.forwarding.count_waiting(cx, &mut gateway.counts);
        if self.trials.is_running() {
            indicators::count_limited(cx, &mut gateway.counts);
        }
        let at_leaders = cx.shards.indices().map(|index| {
            let shard = cx.shards.quiet_mut(index);
            (shard.id(), std::mem::take(&mut shard.tracer.counts))
        });
        let mut own = Table::of(std::mem::take(&mut gateway.counts).into_iter().chain(at_leaders));
        for (client, confirm) in std::mem::take(&mut gateway.clients).into_iter().take(REPORTED_MAX)
        {
            own.add(&Row::Client(client), &Figures { confirm, ..Figures::default() });
        }
        own.elections = std::mem::take(&mut self.elections);
        let second = indicators::end_second(cx, own);
        self.trials.second_ended(cx, &second);
    }

    /// Lets every changed shard decide, until none has changed.
    fn flush_shards(&mut self, out: &mut Effects) {
        for _ in 0..ROUNDS_MAX {
            self.leader.release_acks(&mut self.context);
            let Some(round) = self.context.shards.next_round() else { break };
            for shard in round {
                if self.context.shards.take_changed(shard) {
                    let now = self.clocks.stamp(self.context.now);
                    self.leader.take_turns(&mut self.context, now);
                    out.touched.push(self.context.shards[shard].id());
                    self.flush_shard(shard);
                    self.follow_logged_time(shard);
                    self.run();
                }
            }
        }
    }

    /// Follows what a shard has logged about the cluster's time, if this node has missed it.
    fn follow_logged_time(&mut self, index: ShardIndex) {
        let (now, state) = (self.context.now, self.context.shards[index].data());
        if self.clocks.follow_log(now.wall, Logged { time: state.time, doubt: state.doubt }) {
            self.set_time(self.clocks.corrected(now));
        }
    }

    fn flush_shard(&mut self, index: ShardIndex) {
        self.follow_format(index);
        let cx = &mut self.context;
        let mut work = Work::default();
        let extent = cx.shards[index].store.extent();
        let stamped = self.clocks.stamp(cx.now);
        let (log, credits) = (&mut self.storage.writer, &mut self.leader.credits);
        cx.shards.quiet_mut(index).flush(stamped, log, credits, &mut work);
        if cx.shards[index].store.extent() != extent {
            self.storage.mark_changed();
        }
        cx.shards.flushed(index);
        for body in cx.shards.quiet_mut(index).take_events() {
            let is_after_silence = matches!(
                body,
                Body::Leader { reason: LeaderReason::Timeout | LeaderReason::Again, .. }
            );
            self.elections += u64::from(is_after_silence);
            self.history.record(cx, body);
            cx.timers.set(Timer::Upkeep, cx.now.monotonic);
        }
        if !work.rounds.is_empty() && cx.shards[index].is_leader() {
            self.leader.has_written();
        }
        self.storage.promise(index, &mut work);
        // Deliveries go first: a consumer that rejoins because of a later message must know its
        // latest leases.
        self.leader.notify_consumers(cx, index, &mut work);
        self.peers.collect(cx, index, &mut work);
        self.peers.announce_if_caught_up(cx, index);
        if std::mem::take(&mut work.regrouped) {
            self.peers.announce_soon(index);
            self.history.outdate_view();
            cx.timers.set(Timer::Placement, cx.now.monotonic);
            cx.timers.set(Timer::Upkeep, cx.now.monotonic);
        }
        self.placement.shard_changed(cx, index);
        self.forwarding.follow_own_shard(cx, index);
        self.leader.carry_out(cx, index, work);
        if cx.shards[index].group.consensus().has_lost_state() && !cx.disk.has_stopped {
            self.lost_disk = true;
            self.disk_failed(
                "the disk has lost what it had stored: it can only come back as a new one",
            );
        }
        if index == self.context.shards.cluster() {
            let applied = self.context.shards[index].state().applied;
            if std::mem::replace(&mut self.followed, applied) != applied {
                self.follow_settings();
                self.follow_format(index);
                self.leader.announce_addresses(&mut self.context);
                self.want_upkeep();
            }
            self.cluster_shard_flushed();
        }
    }

    /// The metadata of the cluster may have changed.
    fn cluster_shard_flushed(&mut self) {
        self.clocks.know(&self.members());
        join::keep_own_entry(&mut self.context);
        self.clients.cluster_changed(&mut self.context);
        self.leader.watches.follow(&mut self.context);
        self.operations.resume(&mut self.context);
        self.operations.watch_ended_keys(&mut self.context);
        self.operations.watch_scheduled_roster(&mut self.context);
    }

    /// Tells clients and other nodes what this flush has changed.
    fn announce(&mut self) {
        self.peers.announce_news(&mut self.context);
        if self.reports.availability.begin(&self.context) {
            self.announce_availability();
        }
        self.clients.announce_leaders(&mut self.context);
        self.run();
    }

    /// Whether the process may end.
    fn is_drained(&self) -> bool {
        self.context.disk.has_stopped
            || (self.storage.has_last_snapshots()
                && self.leader.is_idle()
                && !placement::has_transfer_targets(&self.context, &self.node_states())
                && self.storage.is_synced())
    }
}
