//! A shard's part of the rate limit of a group: it delivers only what the leader of the cluster
//! shard has permitted (`leader/rates`). A new leader begins without permits.

use swarmmq_codec::record;
use swarmmq_protocol::{delivery::Priority, time::Instant};

use super::Round;

/// Most permits that one request wants.
const WANTED_MAX: usize = 4096;

record! {
    /// The ready messages of a group in one shard.
    #[derive(Clone, Copy, Debug)]
    pub struct Demand {
        pub(crate) count: u32,
        /// The highest among them.
        pub(crate) priority: Priority,
    }
}

#[derive(Debug, Default)]
pub(super) struct Permits {
    count: u32,
    /// Permits that count from this time on.
    granted: Option<(Instant, u32)>,
    /// The version of the controls that they were requested for.
    version: u64,
    is_requesting: bool,
    /// A consumer could have had a message.
    pub(super) is_wanted: bool,
}

impl Permits {
    /// Number of messages that may be leased now.
    pub(super) fn allowance(&mut self, round: &Round<'_>) -> u32 {
        let controls = round.group.controls;
        if std::mem::replace(&mut self.version, controls.version) != controls.version {
            (self.count, self.granted) = (0, None);
        }
        let due = self.granted.take_if(|(at, _)| *at <= round.now.monotonic);
        // Also if the pull has ended meanwhile: other shards wait behind this one.
        self.is_wanted |= matches!(due, Some((_, 0)));
        self.count = self.count.saturating_add(due.map_or(0, |(_, count)| count));
        match controls.controls {
            controls if controls.is_paused(round.time) => 0,
            controls if controls.rate_limit == 0 => u32::MAX,
            _ => self.count,
        }
    }

    pub(super) fn spend(&mut self, count: u32) {
        self.count = self.count.saturating_sub(count);
    }

    /// Takes back the permits for messages that were not there after all.
    pub(super) fn refund(&mut self, round: &Round<'_>, count: u32) {
        if round.group.controls.controls.rate_limit > 0 {
            self.count = self.count.saturating_add(count);
        }
    }

    /// The permits to request now.
    pub(super) fn request(&mut self, round: &Round<'_>) -> Option<Demand> {
        let Round { group, time, .. } = *round;
        let controls = group.controls.controls;
        let is_out = self.count == 0 && self.granted.is_none() && !self.is_requesting;
        let is_limited = controls.rate_limit > 0 && !controls.is_paused(time);
        if !(std::mem::take(&mut self.is_wanted) && is_out && is_limited) {
            return None;
        }
        let count = round.ready().take(WANTED_MAX).count() as u32;
        let priority = group.first_in_line(round.queue.indexed()).unwrap_or_default().0;
        self.is_requesting = count > 0;
        self.is_requesting.then_some(Demand { count, priority })
    }

    pub(super) fn grant(&mut self, from: Instant, count: u32) {
        (self.is_requesting, self.granted) = (false, Some((from, count)));
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.granted.map(|(at, _)| at)
    }

    /// Whether nothing would be lost with it.
    pub(super) fn is_idle(&self) -> bool {
        self.count == 0 && self.granted.is_none() && !self.is_requesting
    }
}
