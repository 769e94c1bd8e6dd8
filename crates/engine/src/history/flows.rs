//! Records the rates and backlogs of addresses and groups, in intervals of 10 s and of 5 minutes.
//!
//! Every replica counts, and the leader at the end of an interval records all of it. So a change of
//! leaders leaves no gap. A cluster without messages records nothing.

use std::{collections::BTreeMap, mem::take};

use swarmmq_admin::history::{Body, Flow, Flows};
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::{Instant, WallTime},
};
use swarmmq_queues::queue::Queue;

use crate::context::Context;

const SHORT_MS: u64 = 10_000;
const LONG_MS: u64 = 300_000;
/// Messages that are counted for the backlogs of one interval: about 0.3 ms. Beyond that, a backlog
/// is estimated from offsets, and can be too low.
const COUNTED_MAX: usize = 1 << 15;

type Rows = BTreeMap<(Address, Option<GroupName>), Flow>;

#[derive(Debug, Default)]
pub(super) struct FlowRecorder {
    /// When the running short interval began.
    began: Option<(Instant, WallTime)>,
    long: Flows,
}

impl FlowRecorder {
    /// Returns the events of the intervals that end now. Cost: O(active queues) at an end.
    pub(super) fn sample(&mut self, cx: &mut Context, time: WallTime) -> Vec<Body> {
        if self.began.is_some_and(|(_, began)| began.0 / SHORT_MS == time.0 / SHORT_MS) {
            return Vec::new();
        }
        let rows = take_rows(cx);
        // The first counts include the replay of the log.
        let began = self.began.replace((cx.now.monotonic, time));
        let Some((since, began)) = began else {
            return Vec::new();
        };
        let named = |((address, group), row): ((Address, Option<GroupName>), Flow)| Flow {
            address: address.to_string(),
            group: group.map(|group| group.to_string()).unwrap_or_default(),
            ..row
        };
        let interval_ms = cx.now.monotonic.since(since).as_millis() as u64;
        let mut flows =
            Flows { interval_ms, rows: rows.into_iter().map(named).collect(), has_more: false };
        flows.truncate();
        self.long.merge(&flows);
        let long = (began.0 / LONG_MS != time.0 / LONG_MS).then(|| take(&mut self.long));
        let events = [Some(Body::Flow { flows }), long.map(|flows| Body::LongFlow { flows })];
        events
            .into_iter()
            .flatten()
            .filter(|it| it.flows().is_some_and(|it| !it.rows.is_empty()))
            .collect()
    }

    /// Ends the long interval early. Its backlogs are in the event of the next leader.
    pub(super) fn finish(&mut self) -> Option<Body> {
        self.long.merge(&Flows::default());
        Some(take(&mut self.long))
            .filter(|it| !it.rows.is_empty())
            .map(|flows| Body::LongFlow { flows })
    }
}

fn take_rows(cx: &mut Context) -> Rows {
    let (mut rows, mut counted_left, now) = (Rows::new(), COUNTED_MAX, cx.now.wall);
    for index in cx.shards.indices() {
        let is_led = cx.shards[index].is_serving();
        for queue in cx.shards[index].data().queues.active() {
            if is_led && !queue.address.is_reserved() {
                add_queue(&mut rows, queue, now, &mut counted_left);
            }
        }
        cx.shards.quiet_mut(index).end_interval();
    }
    rows
}

fn add_queue(rows: &mut Rows, queue: &Queue, now: WallTime, counted_left: &mut usize) {
    let mut add = |group: Option<&GroupName>, messages, backlog, oldest_ms| {
        if messages > 0 || backlog > 0 {
            let row = rows.entry((queue.address.clone(), group.cloned())).or_default();
            row.add(&Flow { messages, backlog, oldest_ms, ..Flow::default() });
        }
    };
    let mut longest_ms = 0;
    for (name, group) in &queue.groups {
        let oldest = queue.oldest_wanted(group).map(|it| it.published_at);
        let lag = oldest.map_or(0, |_| queue.bounded_lag(group, counted_left).0);
        let oldest_ms = oldest.map_or(0, |it| now.since(it).as_millis() as u64);
        add(Some(name), group.finished.0, lag, oldest_ms);
        longest_ms = oldest_ms.max(longest_ms);
    }
    add(None, queue.published.0, queue.count(), longest_ms);
}
