//! Lists the consumers of a group with their source address, held messages and delivery rate. Each
//! node knows only the consumers that are connected to it.

use std::time::Duration;

use swarmmq_admin::group::ConsumerInfo;
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::{Instant, WallTime},
};
use swarmmq_replica::time::Now;

use super::{Clients, subscriptions::Subscriber};
use crate::context::Context;

/// Length of the windows over which messages are counted.
const WINDOW: Duration = Duration::from_secs(10);

/// Delivery rate of a consumer.
#[derive(Debug)]
pub(crate) struct DeliveryRate {
    /// When the consumer subscribed.
    began: WallTime,
    /// Start of the current window.
    since: Instant,
    count: u64,
    /// Messages in the previous window.
    before: u64,
}

impl DeliveryRate {
    pub(crate) fn new(now: Now) -> Self {
        Self { began: now.wall, since: now.monotonic, count: 0, before: 0 }
    }

    /// Counts `count` messages as sent.
    pub(crate) fn sent(&mut self, now: Instant, count: usize) {
        self.advance_window(now);
        self.count += count as u64;
    }

    fn advance_window(&mut self, now: Instant) {
        let passed = now.since(self.since);
        if passed >= WINDOW {
            // If a whole window passed without a message, the previous count is 0.
            self.before = if passed < WINDOW * 2 { self.count } else { 0 };
            self.count = 0;
            self.since = now;
        }
    }

    /// Messages per 1,000 s, over the current and the previous window.
    fn per_thousand_seconds(&self, now: Instant) -> u64 {
        let passed = now.since(self.since);
        if passed >= WINDOW * 2 {
            return 0;
        }
        let whole = if self.before > 0 { WINDOW } else { Duration::ZERO };
        let millis = (passed + whole).max(Duration::from_secs(1)).as_millis() as u64;
        (self.count + self.before) * 1_000_000 / millis
    }
}

impl Clients {
    /// Consumers of a group that are connected to this node.
    pub(crate) fn consumers_of(
        &self,
        cx: &Context,
        address: &Address,
        group: &GroupName,
    ) -> Vec<ConsumerInfo> {
        let is_its = |subscriber: &&Subscriber| {
            let (of, name, _) = subscriber.of();
            of == address && name == group
        };
        let info = |subscriber: &Subscriber| {
            let connection = self.connections.get(&subscriber.connection)?;
            Some(ConsumerInfo {
                principal: self.identity_of(subscriber.connection).to_owned(),
                source: connection.source,
                node: cx.config.node,
                since: subscriber.pace.began,
                held: subscriber.held_count(),
                rate_thousandths: subscriber.pace.per_thousand_seconds(cx.now.monotonic),
            })
        };
        self.subscribers.values().filter(is_its).filter_map(info).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delivery_rate_covers_only_the_last_seconds() {
        let at = |seconds: u64| Instant::from_millis(seconds * 1000);
        let mut pace = DeliveryRate::new(Now { monotonic: at(0), wall: WallTime(0) });
        (0..30).for_each(|second| pace.sent(at(second), 5));
        let rate = pace.per_thousand_seconds(at(30));
        assert!((4_500..=5_500).contains(&rate), "{rate}");
        assert_eq!(pace.per_thousand_seconds(at(60)), 0, "it has stopped");
    }
}
