//! Connects the disk with the components: what to write and read, and what its responses mean.

use bytes::Bytes;
use swarmmq_admin::history::Body;
use swarmmq_queues::bug::Bug;
use swarmmq_replica::shard::{Work, set::ShardIndex};

use super::Node;
use crate::{messages::io::Effects, storage::Reading};

impl Node {
    /// Hands the next batch to the disk, with reads and segments that are not needed any more.
    pub(super) fn write(&mut self, has_upkeep: bool, out: &mut Effects) {
        let cx = &mut self.context;
        // Cleaning examines every shard. It runs only after progress, and once per batch.
        let has_changed = self.storage.take_changed(cx.now.monotonic, has_upkeep) || cx.is_draining;
        if !cx.disk.has_stopped {
            if has_changed {
                for what in self.storage.follow_misreads(cx.now.monotonic, &mut cx.shards) {
                    self.history.record(cx, Body::Damage { what });
                }
                let is_last = cx.is_draining && self.leader.is_idle();
                out.release.extend(self.storage.clean(cx.now.monotonic, &mut cx.shards, is_last));
            }
            if has_upkeep || has_changed {
                self.storage.begin_salvage(cx.config.log(), &cx.shards);
                self.storage.scrub(cx.now.monotonic, &cx.shards);
                out.damaged_segments = self.storage.scrubber.take_new_damage();
            }
            out.log_start = self.storage.take_new_start();
            out.format = self.storage.take_new_format();
            out.append = self.storage.write(cx.now, &cx.shards);
            if out.append.is_some() {
                self.reports.load.writes(cx.now.monotonic);
            }
        }
        if has_changed {
            cx.shards.trim_caches(cx.config.cache_bytes_max);
        }
        out.reads.extend(self.storage.take_reads());
    }

    pub(super) fn synced(&mut self, batch: u64) {
        let now = self.context.now.monotonic;
        if self.storage.synced(now, batch, &mut self.context.shards) {
            self.reports.load.synced(now);
        }
    }

    /// Passes the bytes that were read from disk to whatever needs them.
    pub(super) fn read(&mut self, ticket: u64, result: Result<Bytes, String>) {
        let cx = &mut self.context;
        match self.storage.take_reading(ticket) {
            None => {}
            Some(Reading::Payload(payload_read)) => self.peers.fetched(cx, payload_read, result),
            Some(Reading::Export(read)) => read.respond(cx, result),
            Some(Reading::Copy(copied)) => self.storage.write_copy(&mut cx.shards, copied, result),
            Some(Reading::Salvage) => {
                self.storage.salvaged(cx.config.log(), &mut cx.shards, result)
            }
            Some(Reading::Scrub) => {
                if let Some(what) = self.storage.scrubbed(cx.now.monotonic, &cx.shards, result) {
                    self.history.record(cx, Body::Damage { what });
                }
            }
            Some(Reading::Shard { shard, place }) => {
                cx.shards.get_mut(shard).store.read(place, result);
                let is_readable = cx.shards[shard].store.stopped().is_none();
                self.leader.retry_peeks(cx, shard, is_readable);
            }
        }
    }

    /// Stops the log for good at the first failed write or sync. The content of the disk is unknown
    /// then (safety rule 18).
    pub(super) fn disk_failed(&mut self, what: &str) {
        if self.context.config.bugs.has(Bug::IgnoreSyncError) {
            if let Some(batch) = self.storage.batch_in_flight() {
                self.synced(batch);
            }
            return;
        }
        if self.storage.has_stopped() {
            return;
        }
        self.storage.stop(what);
        self.reports.load.lost_disk();
        self.reports.fault(format!("the log stopped: {what}"));
        self.history
            .record(&self.context, Body::Damage { what: format!("its log stopped: {what}") });
        let cx = &mut self.context;
        cx.disk = self.storage.health();
        for shard in cx.shards.indices() {
            let mut work = Work::default();
            cx.shards.quiet_mut(shard).stop(what, &mut work);
            // The next flush announces that this node no longer leads the shard.
            cx.shards.mark(shard);
            self.leader.carry_out(cx, shard, work);
        }
    }

    pub(super) fn follow_free_space(&mut self) {
        self.context.capacity.free_bytes = self.storage.bytes_above_reserve();
        self.context.disk = self.storage.health();
    }

    /// Makes the disk record the data format of a shard before anything in it. A build that does
    /// not read it stops its log: it was started again while the format was being raised.
    pub(super) fn follow_format(&mut self, index: ShardIndex) {
        let (format, formats) = (self.context.shards[index].format(), self.context.config.formats);
        if format > formats.newest {
            self.disk_failed(&formats.refusal(format));
        } else {
            self.storage.raise_format(format);
        }
    }
}
