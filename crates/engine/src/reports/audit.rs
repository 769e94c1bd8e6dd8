//! The audit log of a node: every refusal, and every change made by an administrator.
//!
//! A flood of refusals must not fill the disk. Equal refusals within a second share one line with a
//! count. Of different refusals, only [`DIFFERENT_MAX`] a second get lines of their own.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{codec::cut_at, error::Code, time::Instant};
use swarmmq_replica::time::Now;

use crate::messages::audit::{AuditRecord, Audited, Seen};

/// Period in which equal refusals are counted together.
const WINDOW: Duration = Duration::from_secs(1);
/// Different refusals within a second that get lines of their own.
const DIFFERENT_MAX: usize = 32;
/// Longest text from a client that is logged, in bytes.
const TEXT_BYTES_MAX: usize = 255;

/// Collects audit records until the shell writes them.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// Start of the current second.
    since: Instant,
    /// Refusals of this second that have a line, and how often each was repeated since.
    counted: BTreeMap<Seen, u64>,
    /// Number of all other refusals of this second, by reason.
    others: BTreeMap<Code, u64>,
    lines: Vec<AuditRecord>,
    /// Refusals since the process started, by reason.
    pub(crate) refusals: BTreeMap<&'static str, u64>,
}

impl Audit {
    /// Records a refusal or a change.
    pub(crate) fn note(&mut self, now: Now, mut seen: Seen) {
        self.settle(now);
        for text in [&mut seen.principal, &mut seen.address] {
            let length = cut_at(text, TEXT_BYTES_MAX).len();
            text.truncate(length);
        }
        let Audited::Refused(code) = seen.outcome else {
            self.lines.push(AuditRecord { at: now.wall, seen, count: 1 });
            return;
        };
        *self.refusals.entry(code.text()).or_default() += 1;
        if self.counted.is_empty() && self.others.is_empty() {
            self.since = now.monotonic;
        }
        if let Some(count) = self.counted.get_mut(&seen) {
            *count += 1;
        } else if self.counted.len() < DIFFERENT_MAX {
            self.lines.push(AuditRecord { at: now.wall, seen: seen.clone(), count: 1 });
            self.counted.insert(seen, 0);
        } else {
            *self.others.entry(code).or_default() += 1;
        }
    }

    /// Returns the lines to write now.
    pub(crate) fn take(&mut self, now: Now) -> Vec<AuditRecord> {
        self.settle(now);
        std::mem::take(&mut self.lines)
    }

    /// When [`Audit::take`] has new lines.
    pub(crate) fn next_lines_at(&self) -> Option<Instant> {
        let waits = !self.others.is_empty() || self.counted.values().any(|count| *count > 0);
        waits.then_some(self.since + WINDOW)
    }

    /// At the end of a second, turns counted refusals into lines.
    fn settle(&mut self, now: Now) {
        if now.monotonic.since(self.since) < WINDOW {
            return;
        }
        let at = now.wall;
        for (seen, count) in std::mem::take(&mut self.counted) {
            if count > 0 {
                self.lines.push(AuditRecord { at, seen, count });
            }
        }
        for (code, count) in std::mem::take(&mut self.others) {
            let all = "*".to_owned();
            let seen = Seen {
                source: None,
                principal: all.clone(),
                verb: "*",
                address: all,
                outcome: Audited::Refused(code),
            };
            self.lines.push(AuditRecord { at, seen, count });
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{principal::Source, time::WallTime};

    use super::*;

    fn at(ms: u64) -> Now {
        Now { monotonic: Instant::from_millis(1_000 + ms), wall: WallTime(50_000 + ms) }
    }

    fn refused(principal: &str) -> Seen {
        Seen {
            source: Some(Source::v4([10, 0, 0, 1])),
            principal: principal.into(),
            verb: "publish",
            address: "a".into(),
            outcome: Audited::Refused(Code::NotAllowed),
        }
    }

    #[test]
    fn the_first_refusal_is_logged_at_once_and_repeats_share_a_line_after_a_second() {
        let mut audit = Audit::default();
        audit.note(at(0), refused("till"));
        assert_eq!(
            audit.take(at(0)),
            [AuditRecord { at: WallTime(50_000), seen: refused("till"), count: 1 }]
        );
        assert_eq!(audit.next_lines_at(), None, "nothing is left to be said");
        (1..=500).for_each(|ms| audit.note(at(ms), refused("till")));
        assert_eq!(
            (audit.take(at(500)), audit.next_lines_at()),
            (vec![], Some(at(1000).monotonic))
        );
        let lines = audit.take(at(1000));
        assert_eq!(
            lines,
            [AuditRecord { at: WallTime(51_000), seen: refused("till"), count: 500 }]
        );
        assert_eq!((audit.take(at(2000)), audit.next_lines_at()), (vec![], None));
        assert_eq!(audit.refusals["not_allowed"], 501);
    }

    #[test]
    fn a_flood_of_different_refusals_needs_few_lines_and_counts_every_refusal() {
        let mut audit = Audit::default();
        let mut lines = Vec::new();
        for n in 0..100_000 {
            audit.note(at(n / 100), refused(&format!("p{n}")));
            lines.extend(audit.take(at(n / 100)));
        }
        lines.extend(audit.take(at(2_000)));
        assert!(lines.len() <= 2 * (DIFFERENT_MAX + 1), "{}", lines.len());
        assert_eq!(lines.iter().map(|line| line.count).sum::<u64>(), 100_000);
    }

    #[test]
    fn equal_changes_keep_separate_lines_and_long_names_are_cut() {
        let mut audit = Audit::default();
        let change = Seen { outcome: Audited::Done, ..refused(&"ä".repeat(200)) };
        audit.note(at(0), change.clone());
        audit.note(at(0), change);
        let lines = audit.take(at(0));
        assert_eq!((lines.len(), lines[0].seen.principal.len()), (2, 254));
        assert!(audit.refusals.is_empty());
    }
}
