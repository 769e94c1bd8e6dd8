//! One attempt at a job: its steps, and then a failure, or a completion with follow-ups, a batch
//! and a result.

use std::cell::RefMut;

use bytes::Bytes;
use swarmmq_admin::job::{Completion, JobVerb, Note, Sealed};
use swarmmq_model::{
    history::Outcome,
    jobs::{Attempt, Creator, Failure, Origin, Request},
};
use swarmmq_protocol::{error::Code, frame::SettleAction, id::Salt, job::Membership};
use swarmmq_seal::attachment::{Attachment, Subject};

use super::{
    App,
    drafts::{DEPTH_MAX, Draft, Session},
    worker::Held,
};
use crate::plan::jobs::{CLOCK, Feature, MAIL};

/// The refusals of a request whose lease has ended.
const ENDED: [Code; 2] = [Code::LeaseLost, Code::MessageGone];
/// Steps of one job.
const STEPS: u8 = 2;

pub(super) async fn handle(app: App, job: Held) {
    let is_wild = app.is_loading();
    let has_steps = !app.uses(Feature::Steps, 700) || run_steps(&app, &job).await;
    let lease = app.plan.addresses[job.address].settings.lease.expect("the plan sets it");
    let lease_ms = lease.as_millis() as u64;
    match () {
        () if is_wild && app.uses(Feature::Overrun, 80) => app.wait(lease_ms - 100, lease_ms + 900),
        () if is_wild && job.address == CLOCK => app.wait(1, 2000),
        () if is_wild && app.chance(250) => app.wait(50, 800),
        () => app.wait(1, 20),
    }
    .await;
    if !has_steps || is_wild && app.uses(Feature::Fail, 250) {
        fail(&app, &job, Failure::Retry).await;
    } else if is_wild && job.address != MAIL && app.uses(Feature::Fail, 50) {
        fail(&app, &job, Failure::GiveUp).await;
    } else if app.chance(150) {
        attempt(&app, &job).completion = Some(Request::open(app.now()));
        let request = job.settle(&app, SettleAction::Ack).await;
        attempt(&app, &job).completion = Some(request);
    } else {
        complete(&app, &job).await;
    }
    app.ledger().active_at = app.now();
}

fn attempt<'a>(app: &'a App, job: &Held) -> RefMut<'a, Attempt> {
    RefMut::map(app.ledger(), |ledger| &mut ledger.history.attempts[job.attempt])
}

/// An attachment whose content is the number of the attempt.
fn seal(app: &App, job: &Held, note: Note, step: &[u8]) -> Sealed {
    let (lease, padding) = (&job.lease, app.draw_padding());
    let content = Draft {
        number: job.attempt,
        address: 0,
        depth: 0,
        padding,
        name: None,
        options: Default::default(),
    };
    let attachment = Attachment { step: Bytes::copy_from_slice(step), body: content.body().into() };
    let subject = Subject { address: &lease.address, id: lease.id, group: &lease.group, note };
    let sealed =
        subject.seal((&app.keys(), &job.sender), &attachment, (Salt(app.bytes()), app.wall()));
    sealed.expect("a reader has a key of each sender whose job it has opened").into()
}

/// Runs the steps that are not stored. Returns whether all are stored then.
async fn run_steps(app: &App, job: &Held) -> bool {
    let Attempt { job: id, group, .. } = *attempt(app, job);
    let Some((record, _)) = app.read_record(job.shard, id, group).await else { return false };
    app.ledger().reach("a later attempt got a stored step", !record.steps.is_empty());
    let write = async |note, step: &[u8]| {
        let verb =
            JobVerb::Note { lease: job.lease.clone(), note, sealed: seal(app, job, note, step) };
        app.job(job.shard, verb, &ENDED).await.request
    };
    for name in (0..STEPS).filter(|name| record.steps.iter().all(|(stored, _)| stored != name)) {
        attempt(app, job).steps.push((name, Request::open(app.now())));
        let request = write(Note::Step, &[name]).await;
        attempt(app, job).steps.last_mut().expect("it was pushed").1 = request;
        if !request.is_done() {
            return false;
        }
        if app.chance(300) {
            write(Note::Progress, &[]).await;
        }
    }
    true
}

async fn fail(app: &App, job: &Held, how: Failure) {
    let action = match how {
        Failure::Retry => SettleAction::Nack { delay: None },
        Failure::GiveUp => SettleAction::DeadLetter,
    };
    attempt(app, job).failure = Some((how, Request::open(app.now())));
    let request = job.settle(app, action).await;
    attempt(app, job).failure = Some((how, request));
}

fn draw_completion(app: &App, job: &Held) -> Completion {
    let (mut session, origin, depth) =
        (Session::new(app), Origin::FollowUp(job.attempt), job.depth + 1);
    let (mut follow_ups, mut batches) = (Vec::new(), Vec::new());
    let leads_on = job.depth < DEPTH_MAX && app.chance(if job.depth == 0 { 900 } else { 400 });
    let count = if leads_on { app.between(0, 3) } else { 0 };
    let mut membership =
        job.membership.map(|of| Membership { generation: of.generation + 1, ..of });
    if leads_on && app.uses(Feature::Batches, 120) {
        let (_, batch) = session.batch(job.shard, Creator::Handler(job.attempt));
        membership = Some(Membership { batch: batch.id, generation: 0 });
        batches.push(batch);
    }
    for _ in 0..count {
        let of = membership.filter(|_| app.chance(600));
        app.ledger().reach("a job added to its batch", of.is_some_and(|it| it.generation > 0));
        follow_ups.push(session.job(origin, depth, of));
    }
    let result = app.chance(700).then(|| seal(app, job, Note::Result, &[]));
    Completion { lease: job.lease.clone(), result, follow_ups, batches }
}

async fn complete(app: &App, job: &Held) {
    let completion = draw_completion(app, job);
    attempt(app, job).has_result = completion.result.is_some();
    attempt(app, job).completion = Some(Request::open(app.now()));
    let reply = app.job(job.shard, JobVerb::Complete(completion), &ENDED).await;
    let (code, mut request) = (reply.code(), reply.request);
    // Its group still waits for the job, so no earlier copy has settled it.
    if code == Some(Code::LeaseLost) {
        request = app.ended(request, Outcome::Failed);
    }
    attempt(app, job).completion = Some(request);
    app.ledger().reach("a completion came after its lease", code == Some(Code::LeaseLost));
    app.ledger().reach("a completion had an unknown outcome", request.outcome == Outcome::Unknown);
    match code {
        None | Some(Code::MessageGone | Code::LeaseLost) if !job.is_pushed() => {}
        Some(Code::LeaseLost) => _ = job.settle(app, SettleAction::Release).await,
        // The client library takes a confirmation of this for one of the completion.
        None | Some(Code::MessageGone) => {
            if job.settle(app, SettleAction::Ack).await.is_done() && code.is_some() {
                attempt(app, job).completion = Some(app.ended(request, Outcome::Done));
            }
        }
        Some(_) => fail(app, job, Failure::Retry).await,
    }
}
