//! A schedule stores each tick of its timetable, in order and never early, unless a rule leaves
//! that out. That none is stored twice is a rule for all jobs, in `follow_ups`.

use std::{collections::BTreeMap, time::Duration};

use super::{Facts, JobId, Origin, Pause, Schedule};

/// Time within which a healthy cluster stores a tick.
const LATE_MAX: Duration = Duration::from_secs(1);

/// The stored ticks of one schedule, by their times.
type Ticks = BTreeMap<Duration, JobId>;

pub(super) fn check(facts: &Facts<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for (index, schedule) in facts.history.schedules.iter().enumerate() {
        let mut possible =
            Ticks::from_iter(facts.jobs().filter_map(|(id, job)| match job.origin {
                Origin::Tick(of, at) if of == index => Some((at, id)),
                _ => None,
            }));
        possible.retain(|_, id| facts.may_be_stored(*id));
        let mut ticks = possible.clone();
        ticks.retain(|_, id| facts.is_stored(*id));
        for (at, id) in &ticks {
            if let Some(why) = wrong_tick(facts, schedule, &ticks, *at) {
                found.push(format!("a tick {why}: {schedule:.5?}, {}", facts.describe(*id)));
            }
        }
        let times = (0..).map(|number| schedule.period * number);
        let times = times.take_while(|at| *at < facts.history.audit_from);
        let mut missing = times.filter(|at| !possible.contains_key(at));
        if let Some(at) = missing.find(|at| is_owed(facts, schedule, &possible, *at)) {
            found.push(format!("the tick of {at:?} is lost: {schedule:.5?} has {ticks:?}"));
        }
    }
    found
}

/// The end of a pause is at this time or later.
fn lasts_until(pause: &Pause) -> Duration {
    pause.end.filter(|it| it.is_possible()).map_or(Duration::MAX, |it| it.invoked)
}

fn wrong_tick(
    facts: &Facts<'_>,
    schedule: &Schedule,
    ticks: &Ticks,
    at: Duration,
) -> Option<&'static str> {
    let (id, error) = (ticks[&at], facts.history.clock_error);
    let (earliest, latest) = (at.saturating_sub(error), at + error);
    let received = facts.first_received(id).unwrap_or(Duration::MAX);
    let before = ticks.range(..at).next_back().map(|(_, id)| *id);
    let place = |id| facts.attempts(id).map(|it| it.position).min();
    let is_paused = |it: &Pause| it.begin.is_done_before(earliest) && latest < lasts_until(it);
    let mut downtimes = facts.history.downtimes.iter();
    if !at.as_nanos().is_multiple_of(schedule.period.as_nanos()) {
        Some("is not in the timetable")
    } else if received < earliest || !schedule.set.is_possible_by(latest) {
        Some("has come early")
    } else if schedule.pauses.iter().any(is_paused) {
        Some("is in a pause")
    } else if downtimes.any(|it| it.start < earliest && latest + schedule.catch_up < it.end) {
        Some("is older than the catch-up time")
    } else if before.and_then(place).zip(place(id)).is_some_and(|(before, own)| before > own) {
        Some("has overtaken the one before")
    } else if schedule.skips_overlap && before.is_some_and(|it| received < facts.open_until(it)) {
        Some("overlaps the one before")
    } else {
        None
    }
}

/// Whether no rule can leave out the tick of this time.
fn is_owed(facts: &Facts<'_>, schedule: &Schedule, ticks: &Ticks, at: Duration) -> bool {
    let error = facts.history.clock_error;
    let earliest = at.saturating_sub(error);
    let mut outages = Vec::from_iter(&facts.history.outages);
    outages.sort_by_key(|it| it.start);
    let latest = outages.iter().fold(at + error + LATE_MAX, |latest, outage| {
        if outage.start <= latest { latest.max(outage.end + LATE_MAX) } else { latest }
    });
    let may_be_paused = |pause: &Pause| {
        pause.begin.is_possible_by(latest)
            && !pause.end.is_some_and(|it| it.is_done_before(earliest))
    };
    let before = ticks.range(..at).next_back();
    let may_overlap = before.is_some_and(|(_, id)| facts.ended_by(*id) >= earliest);
    schedule.set.is_done_before(earliest)
        && latest < earliest + schedule.catch_up
        && !schedule.pauses.iter().any(may_be_paused)
        && !(schedule.skips_overlap && may_overlap)
}
