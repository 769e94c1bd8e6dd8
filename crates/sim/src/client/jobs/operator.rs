//! The operator of a run with jobs: it cancels, redrives, moves and revokes during the load, and
//! ends the run by an audit or hands it to a restored cluster.

use std::time::Duration;

use swarmmq_admin::{
    access::AccessRequest,
    dead_letter::{DeadLetterFilter, DeadLetterRequest},
    job::JobVerb,
    message::MessageRef,
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_model::jobs::{Attempt, JobId, Origin, Pause, Request, State};
use swarmmq_protocol::{
    error::Code,
    id::{Offset, ShardId},
    principal::PrincipalName,
};

use super::{
    App, CONTRACTOR, backup::Backup, drafts::KEEP_S, requests::Reply, schedules, worker::group_name,
};
use crate::plan::jobs::{Feature, MAIL, ORDERS};

/// Time in which every node of a healthy cluster learns of a change of rights.
const SPREAD_TIME: Duration = Duration::from_millis(500);
/// Time in which a restored cluster has its replicas and its clients.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(5);
/// Time for which schedules tick in a healthy cluster before they are removed.
const LAST_TICKS: Duration = Duration::from_secs(3);

pub(super) async fn operate(app: App) {
    let shards = app.until(|io| io.producer.resolved.get(&ORDERS).map(|it| it.shards)).await;
    for shard in Vec::from_iter(shards.iter()) {
        app.job(shard, JobVerb::Keep { address: app.address(ORDERS), keep_s: KEEP_S }, &[]).await;
    }
    let backup = if app.has(Feature::Restore) { Some(Backup::create(&app).await) } else { None };
    app.ledger().is_prepared = true;
    while app.ledger().began.is_none() {
        app.wait(100, 101).await;
    }
    app.spawn(interfere(app.clone()));
    if app.uses(Feature::Schedules, 500) {
        app.spawn(schedules::pause_one(app.clone()));
    }
    if app.has(Feature::Move) {
        app.spawn(move_target(app.clone()));
    }
    if app.has(Feature::Disable) {
        disable_contractor(&app).await;
    }
    if app.has(Feature::Revoke) {
        remove_contractor(&app).await;
    }
    app.wait_until(app.time(app.mix().quiet_from())).await;
    if let Some(backup) = backup
        && let Some(restorable) = backup.cut(&app).await
    {
        app.ledger().restorable = Some(restorable);
        return;
    }
    finish(&app).await;
}

pub(super) async fn audit_restored(app: App) {
    app.wait_until(app.now() + RESTART_TIME).await;
    finish(&app).await;
}

async fn finish(app: &App) {
    if app.has(Feature::Schedules) {
        app.wait_until(app.now() + LAST_TICKS).await;
        schedules::remove_all(app).await;
    }
    app.audit().await;
}

/// Looks at the records of recent jobs, and cancels or redrives some.
async fn interfere(app: App) {
    while app.is_loading() {
        app.wait(20, 400).await;
        let count = app.ledger().history.attempts.len() as u64;
        if count == 0 {
            continue;
        }
        let back = app.between(0, count.min(if app.chance(500) { 3 } else { 30 }));
        let index = (count - 1 - back) as usize;
        let Attempt { job, group, position, .. } = app.ledger().history.attempts[index];
        let shard = ShardId(position.shard);
        let Some((record, Some(accepted_as))) = app.read_record(shard, job, group).await else {
            continue;
        };
        let known = app.ledger().history.jobs[job].clone();
        if known.options.name.is_some() || matches!(known.origin, Origin::Tick(..)) {
            continue;
        }
        if record.state == State::Dead && app.uses(Feature::Redrive, 800) {
            clear_letter(&app, (job, group), (shard, accepted_as)).await;
        } else if known.options.keeps_record && app.uses(Feature::Cancel, 400) {
            let (id, address) = (app.ledger().ids[&job], app.address(known.address));
            let verb = JobVerb::Cancel(MessageRef { id, address, shard, accepted_as });
            app.ledger().history.jobs[job].cancels.push(Request::open(app.now()));
            let request = app.job(shard, verb, &[Code::MessageGone]).await.request;
            let mut ledger = app.ledger();
            *ledger.history.jobs[job].cancels.last_mut().expect("it was pushed") = request;
            ledger.reach(
                "a running job was cancelled",
                request.is_done() && record.state == State::Open,
            );
        }
    }
}

/// Redrives a dead letter, or deletes it. Only its record tells then that the job is dead.
async fn clear_letter(
    app: &App,
    (job, group): (JobId, usize),
    (shard, accepted_as): (ShardId, Offset),
) {
    let address = app.address(app.ledger().history.jobs[job].address);
    let (filter, from_offset) = (DeadLetterFilter::default().group(group_name(group)), Offset(0));
    let list = DeadLetterRequest::List { address: address.clone(), shard, filter, from_offset };
    let listed = app.admin(AdminRequest::DeadLetters(list)).await.result;
    let Ok(Some(AdminResponse::DeadLetters(page))) = listed else { return };
    let Some(letter) = page.letters.iter().find(|it| it.origin == accepted_as) else { return };
    let offsets = vec![letter.offset];
    if app.ledger().history.jobs[job].options.keeps_record && app.chance(400) {
        app.ledger().history.jobs[job].may_be_purged = true;
        let purge = DeadLetterRequest::Purge { address, shard, offsets };
        app.admin(AdminRequest::DeadLetters(purge)).await;
        return;
    }
    let redrive = DeadLetterRequest::Redrive { address, shard, to_group: None, offsets };
    app.ledger().history.jobs[job].redrives.push(Request::open(app.now()));
    let request = app.admin(AdminRequest::DeadLetters(redrive)).await.request;
    let mut ledger = app.ledger();
    *ledger.history.jobs[job].redrives.last_mut().expect("it was pushed") = request;
    ledger.reach("a dead letter was redriven", request.is_done());
}

/// A move is refused unless the address becomes empty in time.
async fn move_target(app: App) {
    let shards = app.until(|io| io.producer.resolved.get(&MAIL).map(|it| it.shards)).await;
    let mut shard = shards.iter().next().expect("an address has a shard").0;
    while app.is_loading() {
        app.wait(300, 2500).await;
        let to = (shard + app.between(1, app.plan.shards.into()) as u32) % app.plan.shards;
        let request = AdminRequest::AddressMove { address: app.address(MAIL), to: ShardId(to) };
        let has_moved = app.admin(request).await.request.is_done();
        app.ledger().reach("a target moved", has_moved);
        shard = if has_moved { to } else { shard };
    }
}

/// Changes rights. The request lasts until the leader of every shard must know of it. With
/// faults, a leader can miss all of a revocation that is taken back.
async fn change_rights(app: &App, request: AdminRequest) -> Reply {
    let mut reply = app.admin(request).await;
    let (known, mix) = (reply.request.completed.saturating_add(SPREAD_TIME), app.mix());
    reply.request.completed = mix.calm_from.map_or(known, |at| known.max(app.time(at)));
    reply
}

async fn disable_contractor(app: &App) {
    app.wait(1000, 4000).await;
    let change = async |is_paused: bool| {
        let name = PrincipalName::parse(CONTRACTOR).expect("a good name");
        let enable = AccessRequest::Enable { name, enabled: !is_paused };
        change_rights(app, AdminRequest::Access(enable)).await
    };
    schedules::interrupt(app, CONTRACTOR, change).await;
}

async fn remove_contractor(app: &App) {
    app.wait(1000, 4000).await;
    let (request, keys) = app.ledger().revocation.clone().expect("it is done once");
    let note = schedules::begin_pause(app, CONTRACTOR);
    let reply = change_rights(app, request).await;
    note(Pause { begin: reply.request, end: None });
    if let Some(code) = reply.code().filter(|_| !reply.is_unsure) {
        app.ledger().problems.push(format!("the removal of a principal is refused with {code}"));
    }
    app.ledger().reach("a principal was removed", reply.request.is_done());
    // The others seal under ended epochs for a moment.
    app.wait(1, 300).await;
    app.ledger().keys.extend(keys);
    app.ledger().revocation = None;
}
