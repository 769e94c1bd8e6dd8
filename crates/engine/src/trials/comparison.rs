//! Compares the figures of one row under a new value with those before. Pure.

use swarmmq_admin::{history::time_text, settings::Setting};
use swarmmq_protocol::frame::Latencies;
use swarmmq_replica::figures::Figures;

/// Fewest messages that say what is usual.
pub(super) const USUAL_MIN: u64 = 30;
/// Fewest messages that can show harm.
pub(super) const HARMED_MIN: u64 = 10;
/// A figure is worse above this many percent of the one before: between a fifth more, which is
/// harmless, and twice as much, which is harm.
const WORSE_PERCENT: u64 = 155;
/// A percentile, the one before that it is compared with, and by how many microseconds it may rise
/// in any case. A stall or two more can lift a p90 into the tail that was always there.
const MARGINS_US: [(u8, u8, u64); 2] = [(50, 50, 500), (90, 97, 20_000)];
/// Times of deliveries are cut to milliseconds, which adds this margin.
const DELIVERY_MARGIN_US: u64 = 1_500;
/// A time to deliver from here on is the backlog of its consumers, which grows by itself.
const BACKLOG_US: u64 = 1_000_000;
/// A message is slow from here on if nothing says what is usual.
const SLOW_ANYWAY_US: u64 = 1_000_000;

/// A rise by fewer bytes, of a message or of a second, explains no slowness.
const GROWTH_MIN_BYTES: (u64, u64) = (16 << 10, 256 << 10);

/// How sure it is that a figure got worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// Chance can explain it. It only forbids to say that no harm was seen.
    Weak,
    /// It is harm if it is still there after enough time.
    Clear,
    /// It is harm at once.
    Gross,
}

/// What a change can harm beside publishes. Consumers can worsen these figures themselves, so they
/// count for no other change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Risk {
    #[default]
    None,
    Leases,
    Deliveries,
    /// Deliveries, where a group has reached its bound.
    Bound,
}

impl Risk {
    pub(super) fn of(old: &Setting, new: &Setting) -> Self {
        match (old, new) {
            (Setting::LeaseMax(old), Setting::LeaseMax(new)) if new < old => Self::Leases,
            (Setting::AckLinger(old), Setting::AckLinger(new)) if new > old => Self::Deliveries,
            (Setting::ActiveMax(old), Setting::ActiveMax(new)) if new < old => Self::Bound,
            _ => Self::None,
        }
    }
}

/// The figures of one row in some seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period<'a> {
    pub(super) figures: &'a Figures,
    pub(super) seconds: u64,
}

/// Whether its producers send so much more, or so much larger messages, that its past says nothing
/// about its times.
pub(super) fn has_grown(before: Period<'_>, during: Period<'_>) -> bool {
    let per = |it: Period<'_>| {
        [it.figures.confirm.count(), it.seconds].map(|count| it.figures.bytes / count.max(1))
    };
    let ([old_size, old_rate], [size, rate]) = (per(before), per(during));
    size / 2 > old_size + GROWTH_MIN_BYTES.0 / 2 || rate / 2 > old_rate + GROWTH_MIN_BYTES.1 / 2
}

/// The figure that has got worse with the most evidence, in words.
pub(super) fn worse(
    before: Period<'_>,
    during: Period<'_>,
    risk: Risk,
) -> Option<(Evidence, String)> {
    let (old, new) = (before.figures, during.figures);
    let mut all = vec![more(
        "publishes failed",
        (old.failed, old.publishes()),
        (new.failed, new.publishes()),
    )];
    let is_comparable = !has_grown(before, during);
    let is_bounded = risk == Risk::Bound && new.limited > 0;
    if is_comparable {
        all.splice(
            ..0,
            [slower("publishes", &old.confirm, &new.confirm, 0), held_back(before, during)],
        );
    }
    if risk == Risk::Leases {
        all.extend([
            more(
                "leases ended in a dead letter",
                (old.dead_letters, old.leases),
                (new.dead_letters, new.leases),
            ),
            more("leases ran out", (old.expired, old.leases), (new.expired, new.leases)),
        ]);
    } else if is_bounded && (!is_comparable || old.deliver.count() < HARMED_MIN) {
        all.push(Some((Evidence::Weak, "a group has reached the new bound".to_owned())));
    } else if is_bounded || risk == Risk::Deliveries && is_comparable {
        all.push(match old.deliver.percentile_us(50) {
            Some(BACKLOG_US..) => starved(before, during),
            _ => slower("deliveries", &old.deliver, &new.deliver, DELIVERY_MARGIN_US),
        });
    }
    all.into_iter().flatten().max_by_key(|(evidence, _)| *evidence)
}

/// The time above which a message is so slow that a few seconds of it are harm. Percentiles of
/// single seconds vary by a factor of five on a healthy cluster.
pub(super) fn gross_us(before: &Latencies) -> u64 {
    let usual_us = before.percentile_us(80).filter(|_| before.count() >= USUAL_MIN);
    usual_us.map_or(SLOW_ANYWAY_US, |us| (3 * us).max(us + 20_000))
}

/// Percentile `at` of `count` samples lies within about 100/√count points of the true one: two
/// standard deviations of the binomial distribution, at most.
fn slower(
    what: &str,
    old: &Latencies,
    new: &Latencies,
    margin_us: u64,
) -> Option<(Evidence, String)> {
    let [old_error, new_error] = [old, new].map(|it| (100 / it.count().isqrt().max(1)) as u8);
    let fewest = old.count().min(new.count());
    let compare = |(at, old_at, own_margin_us): (u8, u8, u64)| {
        let exceeds =
            |old_us: u64, new_us| new_us > old_us * WORSE_PERCENT / 100 + own_margin_us + margin_us;
        let (old_us, new_us) = (old.percentile_us(at)?, new.percentile_us(at)?);
        let highest_us = old.percentile_us(old_at + old_error)?;
        let evidence = match exceeds(highest_us, new.percentile_us(at.saturating_sub(new_error))?) {
            true if fewest >= HARMED_MIN => Evidence::Clear,
            _ if at == 50 && fewest >= USUAL_MIN && exceeds(old_us, new_us) => Evidence::Weak,
            _ => return None,
        };
        let [old, new] = [old_us, new_us].map(time_text);
        Some((evidence, format!("p{at} of {what} rose from {old} to {new}")))
    };
    MARGINS_US.into_iter().rev().filter_map(compare).max_by_key(|(evidence, _)| *evidence)
}

/// A rate that falls as the latency rises is that of a producer which waits (Little's law). One
/// that falls alone is the producer's choice.
fn held_back(before: Period<'_>, during: Period<'_>) -> Option<(Evidence, String)> {
    let rate = |it: Period<'_>| it.figures.confirm.count().checked_div(it.seconds);
    let median_us = |it: Period<'_>| it.figures.confirm.percentile_us(50);
    let (old, new, old_us, new_us) =
        (rate(before)?, rate(during)?, median_us(before)?, median_us(during)?);
    let is_worse = |low: u64, high: u64| high > low.saturating_mul(WORSE_PERCENT) / 100;
    (old >= USUAL_MIN && is_worse(new, old) && is_worse(old_us, new_us)).then(|| {
        let [from, to] = [old_us, new_us].map(time_text);
        let rates = format!("publishes fell from {old} to {new} a second");
        (Evidence::Clear, format!("{rates}, as their p50 rose from {from} to {to}"))
    })
}

/// With a backlog, the time to deliver says nothing, and the rate is that of the consumers.
fn starved(before: Period<'_>, during: Period<'_>) -> Option<(Evidence, String)> {
    let per_minute = |it: Period<'_>| it.figures.leases.saturating_mul(60).checked_div(it.seconds);
    let (old, new) = (per_minute(before)?, per_minute(during)?);
    let has_backlog = during.figures.deliver.percentile_us(50).is_none_or(|us| us >= BACKLOG_US);
    (has_backlog
        && before.figures.leases >= USUAL_MIN
        && old > new.saturating_mul(WORSE_PERCENT) / 100)
        .then(|| (Evidence::Clear, format!("deliveries fell from {old} to {new} a minute")))
}

/// Compares bad cases among all with the number that the share before predicts. Both counts vary
/// by their square roots, and what was never seen may be usual three times (the rule of three).
fn more(
    what: &str,
    (old, old_all): (u64, u64),
    (new, new_all): (u64, u64),
) -> Option<(Evidence, String)> {
    let (old_all, new_all) = (old_all.max(old), new_all.max(new));
    let predicted = |old: f64| old * new_all as f64 / old_all.max(1) as f64;
    let usual = predicted(old as f64) * WORSE_PERCENT as f64 / 100.0;
    let chance = predicted(old as f64 + 2.0 * (old as f64).sqrt() + 3.0);
    let limit = usual.max(chance + 2.0 * chance.sqrt()).min(new_all as f64 - 0.5);
    let evidence = match new as f64 {
        _ if old_all == 0 && new >= HARMED_MIN && new * 2 > new_all => Some(Evidence::Gross),
        _ if old_all == 0 => (new > 0).then_some(Evidence::Weak),
        bad if bad <= usual => None,
        bad if bad > 3.0 * limit && new >= HARMED_MIN => Some(Evidence::Gross),
        bad if bad > limit && new >= 3 => Some(Evidence::Clear),
        _ => (old == 0 && new >= new_all / 100 || old >= USUAL_MIN).then_some(Evidence::Weak),
    };
    Some((evidence?, format!("{new} of {new_all} {what}; before, {old} of {old_all}")))
}
