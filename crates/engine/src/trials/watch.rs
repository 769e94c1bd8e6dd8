//! Compares each second of one node or one client with its own minute before the trial.
//!
//! Only gross harm counts, and only if it lasts: percentiles of a few seconds vary by a factor of
//! five on a healthy cluster. Nodes are never compared with each other, because they lead different
//! shards.

use std::{collections::VecDeque, time::Duration};

use swarmmq_admin::{history::time_text, trial::Tally};
use swarmmq_protocol::frame::Latencies;

/// The time before a trial is the last one or two periods of this many seconds.
const PERIOD_SECONDS: u32 = 30;
/// Fewest messages that say what is usual.
pub(super) const USUAL_MIN: u64 = 30;
/// A message is slow if it takes this many times as long as four in five did before...
const SLOW_FACTOR: u64 = 3;
/// ...and this much longer, in microseconds.
const SLOW_MARGIN_US: u64 = 20_000;
/// A message is slow from here on if nothing says what is usual.
const SLOW_ANYWAY_US: u64 = 1_000_000;
/// Bad seconds in a row that make slowness harm. It must be unbroken, because a busy machine stalls
/// again and again.
pub(super) const BAD_SECONDS: usize = 4;
/// Elections are harm in [`BAD_SECONDS`] of this many.
const ELECTION_SECONDS: usize = 6;
/// Failures and expired leases come in bursts, a lease or a retry pause apart. They are harm in 3
/// of the last 30 seconds with traffic.
const BURSTS: (usize, usize) = (3, 30);
/// They are unusual at this many times their share before, or at 20 points more. So harm to a small
/// part of the traffic counts too.
const SHARE_FACTOR: u64 = 5;
/// Fewest messages that are harm.
const BAD_MESSAGES_MIN: u64 = 10;
/// The whole, in the unit of shares.
const WHOLE_PPM: u64 = 1_000_000;

/// One kind of harm in the last seconds with traffic: bad and all cases of the bad ones.
#[derive(Debug, Default)]
struct Sign(VecDeque<Option<(u64, u64)>>);

impl Sign {
    /// Adds a second, which is bad above `limit_ppm`. Returns the cases if `needed` of the last
    /// `seconds` are bad.
    fn add(
        &mut self,
        (bad, all): (u64, u64),
        limit_ppm: u64,
        (needed, seconds): (usize, usize),
    ) -> Option<(u64, u64)> {
        if all > 0 {
            self.0.truncate(seconds - 1);
            self.0.push_front((ppm(bad, all) > limit_ppm).then_some((bad, all)));
        }
        let seconds = self.0.iter().flatten();
        let sum = |sum: (u64, u64), it: &(u64, u64)| {
            (sum.0.saturating_add(it.0), sum.1.saturating_add(it.1))
        };
        (seconds.clone().count() >= needed).then(|| seconds.fold((0, 0), sum))
    }

    /// Adds a second of failures or expired leases, and compares it with those `before`.
    fn add_burst(&mut self, cases: (u64, u64), before: (u64, u64)) -> Option<(u64, u64)> {
        self.add(cases, limit_ppm(before), BURSTS).filter(|cases| exceeds(*cases, before))
    }

    /// Adds a second of latencies. At a low rate it takes more seconds to have enough messages.
    fn add_unbroken(&mut self, cases: (u64, u64)) -> Option<(u64, u64)> {
        let sum = self.add(cases, WHOLE_PPM / 2, (BAD_SECONDS, BAD_MESSAGES_MIN as usize));
        if !self.is_bad_now() {
            self.0.clear();
            return None;
        }
        sum.filter(|(bad, _)| *bad >= BAD_MESSAGES_MIN)
    }

    fn is_bad_now(&self) -> bool {
        self.0.front().is_some_and(Option::is_some)
    }
}

/// Failed and all publishes; expired and all leases.
pub(super) fn mishaps(it: &Tally) -> [(u64, u64); 2] {
    let publishes = it.latencies.count().saturating_add(it.failed);
    [(it.failed, publishes), (it.expired, it.delivered.max(it.expired))]
}

/// The highest share that is usual after these bad and all cases.
fn limit_ppm((bad, all): (u64, u64)) -> u64 {
    // What was not seen in a minute may still be usual three times in one: the rule of three.
    (ppm(bad.saturating_add(3), all) * SHARE_FACTOR).min(ppm(bad, all) + WHOLE_PPM / 5)
}

/// Whether there are at least [`BAD_MESSAGES_MIN`] more bad cases than are usual after `before`.
fn exceeds((bad, all): (u64, u64), before: (u64, u64)) -> bool {
    bad.checked_sub(BAD_MESSAGES_MIN).is_some_and(|more| ppm(more, all) >= limit_ppm(before))
}

/// Whether the bad cases have at least doubled, and are a few more. That is no harm yet, but it
/// forbids to say that none was seen.
pub(super) fn has_more((bad, all): (u64, u64), before: (u64, u64)) -> bool {
    bad.checked_sub(3).is_some_and(|more| ppm(more, all) > 2 * ppm(before.0, before.1))
}

/// The latency above which a message is slow.
fn slow_us(usual_us: u64) -> u64 {
    (usual_us * SLOW_FACTOR).max(usual_us + SLOW_MARGIN_US)
}

/// Whether the median is slow beside that before. Harm needs more, which a noisy minute before can
/// put out of reach. But this forbids to say that none was seen.
pub(super) fn is_slower(during: &Latencies, before: &Latencies) -> bool {
    let medians_us = during.percentile_us(50).zip(before.percentile_us(50));
    medians_us.is_some_and(|(during_us, before_us)| during_us > slow_us(before_us))
}

/// Millionths of `all`, at most the whole.
fn ppm(part: u64, all: u64) -> u64 {
    (u128::from(part.min(all)) * u128::from(WHOLE_PPM) / u128::from(all.max(1))) as u64
}

/// What a second means for the running trial.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment<'a> {
    /// Whether any node is to use the new value.
    pub(super) is_new: bool,
    /// The window of an experiment, once its first third has passed.
    pub(super) window: Option<u32>,
    /// What was usual in the cluster, for a watch that does not know its own.
    pub(super) usual: &'a Tally,
}

/// The measurements of one node or one client.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The period before this one, this one, and its seconds. They rest while a trial runs.
    past: (Tally, Tally, u32),
    pub(super) trial: TrialObservations,
}

/// What a watch has seen of the running trial.
#[derive(Debug, Default)]
pub(super) struct TrialObservations {
    /// All seconds with the new value.
    pub(super) during: Tally,
    /// The last two windows.
    pub(super) windows: Vec<(u32, Latencies)>,
    /// The first harm, in words.
    pub(super) harm: Option<String>,
    /// Slow messages, failures, expired leases and elections.
    signs: [Sign; 4],
}

impl TrialObservations {
    /// Whether the latest second was bad.
    pub(super) fn is_suspicious(&self) -> bool {
        self.signs.iter().any(Sign::is_bad_now)
    }
}

impl Watch {
    /// The last 30 to 60 seconds without a trial.
    pub(super) fn before(&self) -> Tally {
        let mut all = self.past.0.clone();
        all.merge(&self.past.1);
        all
    }

    /// Adds a second. `moment`: `None` without a trial.
    pub(super) fn add(&mut self, second: &Tally, moment: Option<Moment<'_>>) {
        let Some(moment) = moment else {
            self.past.1.merge(second);
            self.past.2 += 1;
            if self.past.2 == PERIOD_SECONDS {
                self.past = (std::mem::take(&mut self.past.1), Tally::default(), 0);
            }
            return;
        };
        let windows = &mut self.trial.windows;
        match (moment.window, windows.last_mut()) {
            (Some(window), Some((last, sum))) if *last == window => sum.merge(&second.latencies),
            (Some(window), _) => {
                windows.retain(|(earlier, _)| earlier + 1 == window);
                windows.push((window, second.latencies.clone()));
            }
            (None, _) => {}
        }
        if moment.is_new {
            self.trial.during.merge(second);
            let own = self.before();
            let is_known = own.latencies.count().saturating_add(own.failed) >= USUAL_MIN;
            let harm = self.harm(second, if is_known { &own } else { moment.usual });
            self.trial.harm = self.trial.harm.take().or(harm);
        }
    }

    fn harm(&mut self, second: &Tally, before: &Tally) -> Option<String> {
        let usual_us =
            before.latencies.percentile_us(80).filter(|_| before.latencies.count() >= USUAL_MIN);
        let slow_us = usual_us.map_or(SLOW_ANYWAY_US, slow_us);
        let [failed_before, expired_before] = mishaps(before);
        let [failed_now, expired_now] = mishaps(second);
        let [slow, failed, expired, elections] = &mut self.trial.signs;
        let slow_count = second.latencies.count_above(Duration::from_micros(slow_us));
        let slow = slow.add_unbroken((slow_count, second.latencies.count()));
        let failed = failed.add_burst(failed_now, failed_before);
        let expired = expired.add_burst(expired_now, expired_before);
        let is_unusual = second.elections > before.elections;
        let elections = elections.add((is_unusual.into(), 1), 0, (BAD_SECONDS, ELECTION_SECONDS));
        let [failed_before, expired_before] =
            [failed_before, expired_before].map(|(bad, all)| ppm(bad, all) / 10_000);
        let usual = usual_us.map_or(String::new(), |us| {
            format!("; before, four in five took at most {}", time_text(us))
        });
        let slow_time = time_text(slow_us);
        (slow.map(|(bad, all)| {
            format!("{bad} of {all} publishes took more than {slow_time}{usual}")
        }))
        .or(failed.map(|(bad, all)| {
            format!("{bad} of {all} publishes failed; before, {failed_before} %")
        }))
        .or(expired.map(|(bad, all)| {
            format!("{bad} leases ran out in {all} deliveries; before, {expired_before} %")
        }))
        .or(elections.map(|(bad, _)| format!("it won elections in {bad} of {ELECTION_SECONDS} s")))
    }
}
