//! Compares acknowledged with delivered messages, measures pauses, and derives the verdict of the
//! demo.

use std::time::Duration;

use serde::Serialize;
use swarmmq_measure::Bitmap;

use super::{CONSUMERS, PRODUCERS, worker::WorkerEvent};
use crate::support::measure::{Gap, Latency, LatencyReport, millis};

/// Most lost messages that the report lists.
const NAMED_MAX: usize = 10;

/// Verdict of the demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Passed,
    /// A message was lost, duplicated or out of order, the load did not finish, or a hot spot
    /// stayed.
    Failed,
    /// No error is known, but the outcome of some messages is unknown.
    Unknown,
}

impl Verdict {
    pub(super) fn exit_code(self) -> u8 {
        match self {
            Self::Passed => 0,
            Self::Failed => 1,
            Self::Unknown => 5,
        }
    }
}

/// Pauses from one fault to the next.
#[derive(Clone, Debug)]
struct Window {
    /// Start, in nanoseconds of the machine's monotonic clock.
    since: u64,
    publish: Vec<Gap>,
    deliver: Vec<Gap>,
}

impl Window {
    fn new(since: u64) -> Self {
        Self {
            since,
            publish: vec![Gap::default(); PRODUCERS.into()],
            deliver: vec![Gap::default(); PRODUCERS.into()],
        }
    }

    fn longest(gaps: &[Gap]) -> Duration {
        gaps.iter().map(Gap::longest).max().unwrap_or_default()
    }
}

/// Everything that the workers have reported.
pub(super) struct Checker {
    sent: Vec<Bitmap>,
    acknowledged: Vec<Bitmap>,
    delivered: Vec<Bitmap>,
    unknown: Vec<Bitmap>,
    pub(super) duplicated: u64,
    /// Redelivered messages that were marked as such.
    pub(super) redelivered: u64,
    pub(super) out_of_order: u64,
    /// The first window is the time before any fault.
    windows: Vec<Window>,
    latency: Latency,
    subscribed: u16,
    done: u16,
    pub(super) failure: Option<String>,
}

impl Checker {
    pub(super) fn new() -> Self {
        let none = || vec![Bitmap::default(); PRODUCERS.into()];
        Self {
            sent: none(),
            acknowledged: none(),
            delivered: none(),
            unknown: none(),
            duplicated: 0,
            redelivered: 0,
            out_of_order: 0,
            windows: vec![Window::new(0)],
            latency: Latency::new(),
            subscribed: 0,
            done: 0,
            failure: None,
        }
    }

    /// Starts a new window: pauses from now on belong to the next fault.
    pub(super) fn fault(&mut self, now_ns: u64) {
        let last = self.windows.last().expect("there is always one");
        let (publish, deliver) =
            (last.publish.iter().map(Gap::restarted), last.deliver.iter().map(Gap::restarted));
        self.windows.push(Window {
            since: now_ns,
            publish: publish.collect(),
            deliver: deliver.collect(),
        });
    }

    fn window(&mut self, now_ns: u64) -> &mut Window {
        let place = self.windows.iter().rposition(|window| window.since <= now_ns).unwrap_or(0);
        &mut self.windows[place]
    }

    pub(super) fn record(&mut self, event: WorkerEvent) {
        match event {
            WorkerEvent::Subscribed => self.subscribed += 1,
            WorkerEvent::Acknowledged { producer, sequence, handed_ns, now_ns } => {
                self.sent[usize::from(producer)].insert(sequence);
                self.acknowledged[usize::from(producer)].insert(sequence);
                self.window(now_ns).publish[usize::from(producer)].progress(handed_ns, now_ns);
            }
            WorkerEvent::Unknown { producer, sequence, handed_ns, now_ns } => {
                self.sent[usize::from(producer)].insert(sequence);
                self.unknown[usize::from(producer)].insert(sequence);
                self.window(now_ns).publish[usize::from(producer)].gave_up(handed_ns, now_ns);
            }
            WorkerEvent::Delivered { producer, sequence, handed_ns, now_ns, late, again } => {
                self.out_of_order += u64::from(late);
                if self.delivered[usize::from(producer)].insert(sequence) {
                    self.latency.record_ns(now_ns.saturating_sub(handed_ns));
                } else if again {
                    // Its consumer did not reclaim it in time after a change of leaders, so it is
                    // redelivered and marked as such.
                    self.redelivered += 1;
                } else {
                    self.duplicated += 1;
                }
                self.window(now_ns).deliver[usize::from(producer)].progress(handed_ns, now_ns);
            }
            WorkerEvent::Done => self.done += 1,
            WorkerEvent::Failed { message } => {
                self.failure.get_or_insert(message);
            }
        }
    }

    fn count(bitmaps: &[Bitmap]) -> u64 {
        bitmaps.iter().map(Bitmap::len).sum()
    }

    fn missing(&self, bitmaps: &[Bitmap]) -> u64 {
        bitmaps.iter().zip(&self.delivered).map(|(these, seen)| these.missing_in(seen)).sum()
    }

    /// Number of messages with a reported outcome.
    pub(super) fn sent(&self) -> u64 {
        Self::count(&self.sent)
    }

    pub(super) fn acknowledged(&self) -> u64 {
        Self::count(&self.acknowledged)
    }

    pub(super) fn delivered(&self) -> u64 {
        Self::count(&self.delivered)
    }

    /// Messages that were acknowledged and never delivered.
    pub(super) fn lost(&self) -> u64 {
        self.missing(&self.acknowledged)
    }

    /// The first lost messages, as `producer:sequence`.
    pub(super) fn lost_names(&self) -> Vec<String> {
        let pairs = self.acknowledged.iter().zip(&self.delivered).enumerate();
        let names = pairs.flat_map(|(producer, (stored, seen))| {
            stored.without(seen).map(move |sequence| format!("{producer}:{sequence}"))
        });
        names.take(NAMED_MAX).collect()
    }

    /// Messages without an acknowledgement that were not delivered either. A delivery proves that a
    /// message was stored.
    pub(super) fn unknown(&self) -> u64 {
        self.missing(&self.unknown)
    }

    /// Whether all consumers have subscribed.
    pub(super) fn is_ready(&self) -> bool {
        self.subscribed == CONSUMERS
    }

    pub(super) fn is_complete(&self) -> bool {
        self.done == PRODUCERS && self.lost() == 0
    }

    pub(super) fn verdict(&self) -> Verdict {
        if !self.is_complete() || self.duplicated + self.out_of_order > 0 {
            Verdict::Failed
        } else if self.unknown() > 0 {
            Verdict::Unknown
        } else {
            Verdict::Passed
        }
    }

    /// Longest pauses of publishing and of deliveries after this fault, in milliseconds.
    pub(super) fn gaps_ms(&self, fault: usize) -> (f64, f64) {
        let window = &self.windows[fault + 1];
        (millis(Window::longest(&window.publish)), millis(Window::longest(&window.deliver)))
    }

    /// Longest pauses of the whole run, in milliseconds.
    pub(super) fn longest_gaps_ms(&self) -> (f64, f64) {
        let longest = |of: fn(&Window) -> &[Gap]| {
            millis(
                self.windows
                    .iter()
                    .map(|window| Window::longest(of(window)))
                    .max()
                    .unwrap_or_default(),
            )
        };
        (longest(|window| &window.publish), longest(|window| &window.deliver))
    }

    pub(super) fn latency(&self) -> LatencyReport {
        self.latency.report()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acknowledged(sequence: u32, handed_ns: u64, now_ns: u64) -> WorkerEvent {
        WorkerEvent::Acknowledged { producer: 1, sequence, handed_ns, now_ns }
    }

    fn delivered(sequence: u32, late: bool) -> WorkerEvent {
        WorkerEvent::Delivered {
            producer: 1,
            sequence,
            handed_ns: 1,
            now_ns: 5000,
            late,
            again: false,
        }
    }

    #[test]
    fn lost_duplicated_and_out_of_order_messages_are_counted_separately() {
        let mut checker = Checker::new();
        let events = [acknowledged(0, 1, 2), acknowledged(1, 1, 2), delivered(0, false)];
        events.into_iter().for_each(|event| checker.record(event));
        assert_eq!((checker.lost(), checker.duplicated, checker.sent()), (1, 0, 2));
        assert_eq!(checker.lost_names(), ["1:1"]);
        [delivered(1, false), delivered(0, false)]
            .into_iter()
            .for_each(|event| checker.record(event));
        assert_eq!((checker.lost(), checker.duplicated, checker.out_of_order), (0, 1, 0));
        checker.record(WorkerEvent::Delivered {
            producer: 1,
            sequence: 0,
            handed_ns: 1,
            now_ns: 5000,
            late: false,
            again: true,
        });
        assert_eq!(
            (checker.duplicated, checker.redelivered),
            (1, 1),
            "a marked redelivery is counted separately"
        );
        assert!(!checker.is_complete(), "producers still run");
        (0..PRODUCERS).for_each(|_| checker.record(WorkerEvent::Done));
        assert!(checker.is_complete());
        let mut checker = Checker::new();
        (0..PRODUCERS).for_each(|_| checker.record(WorkerEvent::Done));
        checker.record(delivered(0, true));
        assert_eq!((checker.verdict(), checker.out_of_order), (Verdict::Failed, 1));
    }

    #[test]
    fn the_verdict_is_passed_only_if_every_outcome_is_known() {
        let mut checker = Checker::new();
        assert_eq!(checker.verdict(), Verdict::Failed, "no producer has finished");
        (0..PRODUCERS).for_each(|_| checker.record(WorkerEvent::Done));
        assert_eq!(checker.verdict(), Verdict::Passed);
        checker.record(WorkerEvent::Unknown {
            producer: 1,
            sequence: 7,
            handed_ns: 0,
            now_ns: 5_000_000,
        });
        assert_eq!((checker.verdict(), checker.unknown()), (Verdict::Unknown, 1));
        assert_eq!(
            checker.longest_gaps_ms().0,
            5.0,
            "waiting for an unknown outcome is a pause too"
        );
        checker.record(delivered(7, false));
        assert_eq!(checker.verdict(), Verdict::Passed, "it was stored, as its delivery shows");
        checker.record(delivered(7, false));
        assert_eq!(checker.verdict(), Verdict::Failed);
    }

    #[test]
    fn a_pause_belongs_to_the_last_fault_before_its_end() {
        let ms = 1_000_000;
        let mut checker = Checker::new();
        checker.record(acknowledged(0, 0, 2 * ms));
        checker.fault(10 * ms);
        checker.record(acknowledged(1, 9 * ms, 40 * ms));
        checker.fault(50 * ms);
        checker.record(acknowledged(2, 48 * ms, 51 * ms));
        assert_eq!((checker.gaps_ms(0).0, checker.gaps_ms(1).0), (31.0, 3.0));
        assert_eq!(checker.longest_gaps_ms(), (31.0, 0.0));
    }
}
