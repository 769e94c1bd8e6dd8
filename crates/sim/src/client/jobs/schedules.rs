//! Sets, pauses and removes the schedules of a run.

use std::time::Duration;

use swarmmq_admin::{
    job::{JobVerb, ScheduleRules, ScheduleWrite},
    timetable::{NAME_HEADER, TIMETABLE_HEADER},
};
use swarmmq_model::{
    history::Outcome,
    jobs::{Pause, Request, Schedule},
};
use swarmmq_protocol::{
    delivery::DeliveryOptions, error::Code, id::DedupHash, job::JobOptions, mac,
};
use swarmmq_seal::UserHeader;

use super::{
    App,
    drafts::{DEPTH_MAX, Draft, KEEP_S, Session},
    requests::Reply,
};
use crate::plan::jobs::{CLOCK, Feature};

/// Sets one schedule, for the principal of this process.
pub(super) async fn set(app: App) {
    if !app.has(Feature::Schedules) {
        return;
    }
    let shards = app.until(|io| io.producer.resolved.get(&CLOCK).map(|it| it.shards)).await;
    let (seconds, key) = (app.between(1, 3), DedupHash(app.bytes()));
    let shard = mac::pinned_shard(&app.address(CLOCK), None, Some(&key), &shards);
    let shard = shard.expect("a name has one shard");
    let rules = ScheduleRules {
        expression: format!("*/{seconds} * * * * *"),
        zone: "UTC".to_owned(),
        catch_up: Duration::from_secs(if app.chance(400) { 10 } else { 3600 }),
        skips_overlap: app.chance(400),
    };
    let number = app.ledger().schedules.len();
    app.ledger().schedules.push((app.principal, shard, key));
    app.ledger().history.schedules.push(Schedule {
        period: Duration::from_secs(seconds),
        catch_up: rules.catch_up,
        skips_overlap: rules.skips_overlap,
        set: Request::open(app.now()),
        pauses: Vec::new(),
    });
    let keep_s = if app.chance(500) { KEEP_S } else { 0 };
    let job = JobOptions { is_tick: true, keep_s, ..JobOptions::NONE };
    let options = DeliveryOptions { job, ..DeliveryOptions::default() };
    let (depth, padding) = (DEPTH_MAX - u8::from(app.chance(300)), app.draw_padding());
    let draft = Draft { number, address: CLOCK, depth, padding, name: None, options };
    let header = |name: &str, value: String| UserHeader { name: name.into(), value: value.into() };
    let headers = [
        header(NAME_HEADER, app.principal.to_owned()),
        header(TIMETABLE_HEADER, format!("{} {}", rules.zone, rules.expression)),
    ];
    let template = Session::new(&app).seal(&draft, &headers);
    let write = ScheduleWrite::Set(app.principal.to_owned(), rules);
    let reply = app.job(shard, JobVerb::WriteSchedule { key, template, write }, &[]).await;
    app.ledger().history.schedules[number].set = reply.request;
}

/// Pauses the schedule of `principal` for some seconds, by a request that `change` makes.
pub(super) async fn interrupt(app: &App, principal: &str, change: impl AsyncFn(bool) -> Reply) {
    let note = begin_pause(app, principal);
    let begin = change(true).await;
    note(Pause { begin: begin.request, end: None });
    app.wait(2000, 5000).await;
    note(Pause { begin: begin.request, end: Some(Request::open(app.now())) });
    let end = change(false).await.request;
    // A copy of the first request can still arrive.
    let outcome = if begin.is_unsure { Outcome::Unknown } else { end.outcome };
    note(Pause { begin: begin.request, end: Some(Request { outcome, ..end }) });
}

/// Notes that a pause of the schedule of `principal` is requested. The result notes more about it.
pub(super) fn begin_pause<'a>(app: &'a App, principal: &str) -> impl Fn(Pause) + use<'a> {
    let (open, mut ledger) = (Request::open(app.now()), app.ledger());
    let place = ledger.schedules.iter().position(|(of, ..)| *of == principal).map(|number| {
        let pauses = &mut ledger.history.schedules[number].pauses;
        pauses.push(Pause { begin: open, end: None });
        (number, pauses.len() - 1)
    });
    move |pause| {
        if let Some((number, index)) = place {
            app.ledger().history.schedules[number].pauses[index] = pause;
        }
    }
}

pub(super) async fn pause_one(app: App) {
    app.wait(1000, 4000).await;
    let Some((principal, shard, key)) = app.ledger().schedules.first().copied() else { return };
    let change = async |is_paused| {
        let verb = JobVerb::PauseSchedule { address: app.address(CLOCK), key, is_paused };
        app.job(shard, verb, &[Code::NoSuchJob]).await
    };
    interrupt(&app, principal, change).await;
}

pub(super) async fn remove_all(app: &App) {
    let all = app.ledger().schedules.clone();
    for (principal, shard, key) in all {
        let (note, verb) =
            (begin_pause(app, principal), JobVerb::RemoveSchedule(app.address(CLOCK), key));
        note(Pause { begin: app.job(shard, verb, &[Code::NoSuchJob]).await.request, end: None });
    }
}
