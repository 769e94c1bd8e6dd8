//! Which kept messages of a full queue give way to new ones.

use super::Queue;

/// Messages that one eviction examines.
const EVICTION_SCAN_MAX: usize = 16_384;

/// An eviction frees this part of the limit beyond what is needed, so that few entries carry one.
const EVICTION_DIVISOR: u64 = 64;

impl Queue {
    /// The settled messages that give way to new ones, oldest first. Empty unless it is full.
    pub fn evictable(&self) -> Vec<u64> {
        let max = self.settings.backlog_bytes_max;
        let slowest = self.slowest_group();
        let Some(slowest) = slowest.filter(|_| self.bytes >= max) else { return Vec::new() };
        let passed = self.messages.iter().map(|it| it.0).take_while(|at| *at < slowest.floor);
        let kept = passed.chain(slowest.settled.keys()).take(EVICTION_SCAN_MAX);
        let mut left = self.bytes;
        let is_needed = |offset: &u64| {
            let before = left;
            left -= u64::from(self.messages.at(*offset).length);
            before >= max - max / EVICTION_DIVISOR
        };
        kept.filter(|offset| self.settled_by_all(*offset)).take_while(is_needed).collect()
    }
}
