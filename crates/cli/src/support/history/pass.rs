//! Chooses which events belong to a moment. After the cluster's time has stepped back, it passes
//! the same moments again, so times alone cannot tell (promise P7).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeBounds},
    time::Duration,
};

use swarmmq_admin::history::{Event, EventId, Kind, Origin};
use swarmmq_protocol::{id::NodeId, time::WallTime};

/// A running node records something at least this often.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(12);

/// One pass of the cluster through a moment: the latest that has reached it.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    /// For each disk: its events between two steps back.
    spans: BTreeMap<(NodeId, u32), (Bound<EventId>, Bound<EventId>)>,
    /// Processes that ended before this pass began.
    ended: BTreeSet<Origin>,
    /// Time of the latest event of each process in this pass.
    latest: BTreeMap<Origin, WallTime>,
    /// An earlier pass has reached the moment too.
    pub(crate) is_repeated: bool,
}

impl Pass {
    /// * `events`: views and measurements around `time`, in causal order. A node records a whole
    ///   view at each step, and its times rise between steps.
    pub(crate) fn through(time: WallTime, events: &[Event]) -> Self {
        let mut of_disks: BTreeMap<_, Vec<&Event>> = BTreeMap::new();
        for event in events.iter().filter(|event| event.body.kind() != Kind::Gap) {
            of_disks.entry(event.id.writer()).or_default().push(event);
        }
        let (mut pass, mut steps, mut unstepped) = (Self::default(), Vec::new(), Vec::new());
        for (disk, own) in &of_disks {
            let rises = |a: &&Event, b: &&Event| a.time.wall().since(b.time.wall()) <= SILENCE_MAX;
            let runs: Vec<&[&Event]> = own.chunk_by(rises).collect();
            let has_begun = |run: &&[&Event]| run[0].time.wall() <= time;
            let reaches = |run: &&[&Event]| {
                has_begun(run) && time.since(run[run.len() - 1].time.wall()) <= SILENCE_MAX
            };
            let found = runs.iter().rposition(reaches);
            let at = found.or_else(|| runs.iter().rposition(has_begun)).unwrap_or(0);
            pass.is_repeated |= runs[..at].iter().any(reaches);
            let from = if at > 0 { Bound::Included(runs[at][0].id) } else { Bound::Unbounded };
            let to = runs.get(at + 1).map_or(Bound::Unbounded, |next| Bound::Excluded(next[0].id));
            pass.spans.insert(*disk, (from, to));
            pass.latest.extend(runs[at].iter().map(|event| (event.id.process, event.time.wall())));
            match at {
                0 => unstepped.extend(runs[0].chunk_by(|a, b| a.id.process == b.id.process)),
                _ => steps.extend(found.map(|_| runs[at][0])),
            }
        }
        for process in unstepped {
            let last = process[process.len() - 1];
            if !steps.is_empty() && !steps.iter().any(|step| step.happened_before(last)) {
                pass.ended.insert(last.id.process);
            }
        }
        pass
    }

    /// Whether `event`, of any kind, belongs to this pass.
    pub(crate) fn has(&self, event: &Event) -> bool {
        !self.ended.contains(&event.id.process)
            && self.spans.get(&event.id.writer()).is_none_or(|span| span.contains(&event.id))
    }

    /// Until when `process` ran in this pass.
    ///
    /// * `claimed`: the highest time that the journal has of it, which may be of another pass.
    /// * `searched_to`: the highest time of the events that this pass was made from.
    pub(crate) fn ran_until(
        &self,
        process: Origin,
        claimed: WallTime,
        searched_to: WallTime,
    ) -> WallTime {
        let span = self.spans.get(&(process.node, process.disk));
        let is_whole = span.is_none_or(|span| *span == (Bound::Unbounded, Bound::Unbounded));
        let latest = self.latest.get(&process).copied().unwrap_or(claimed);
        if is_whole && claimed <= searched_to { claimed } else { latest }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::history::{Body, HybridTime, VectorClock};

    use super::*;

    fn origin(node: u16) -> Origin {
        Origin { node: NodeId(node), disk: 1, boot: 1, nonce: 1 }
    }

    /// Events of one process at these seconds. It has heard nothing of others.
    fn events(node: u16, seconds: &[u64]) -> Vec<Event> {
        let event = |(sequence, second): (u64, &u64)| Event {
            id: EventId { process: origin(node), sequence },
            seen: VectorClock::default(),
            time: HybridTime::at(WallTime(second * 1_000)),
            clock_ahead_ms: 0,
            body: Body::Measurement { measured: Default::default() },
        };
        (1..).zip(seconds).map(event).collect()
    }

    #[test]
    fn a_moment_belongs_to_the_latest_pass_that_has_reached_it() {
        // Node 2 ends before the time steps back from 400 to 200.
        let all = [events(1, &[100, 250, 400, 200, 300]), events(2, &[100, 390])].concat();
        let seen = |second: u64| {
            let pass = Pass::through(WallTime(second * 1_000), &all);
            let kept = all.iter().filter(|event| pass.has(event));
            (kept.map(|event| event.time.wall().0 / 1_000).collect::<Vec<_>>(), pass.is_repeated)
        };
        assert_eq!(seen(260), (vec![200, 300], true));
        for second in [150, 350] {
            assert_eq!(seen(second), (vec![100, 250, 400, 100, 390], false));
        }
    }

    #[test]
    fn times_of_another_pass_do_not_show_that_a_process_still_ran() {
        let until = |seconds: &[u64], claimed: u64| {
            let pass = Pass::through(WallTime(205_000), &events(1, seconds));
            pass.ran_until(origin(1), WallTime(claimed * 1_000), WallTime(1_000_000)).0 / 1_000
        };
        assert_eq!(until(&[200], 203), 203);
        assert_eq!(until(&[400, 200], 400), 200);
        assert_eq!(until(&[200], 9_000), 200, "the step came from beyond the search");
    }
}
