//! An application that sends single jobs and batches, and sometimes looks at their records.

use std::time::Duration;

use swarmmq_admin::job::JobVerb;
use swarmmq_model::{
    history::Outcome,
    jobs::{Creator, Origin, Request},
};
use swarmmq_protocol::{id::ShardId, job::Membership};
use swarmmq_session::producer::SendResult;

use super::{App, drafts::Session};
use crate::{client::producer::Item, plan::jobs::Feature};

/// Time for which a publish is tried.
const PATIENCE: Duration = Duration::from_secs(8);

pub(super) async fn create(app: App) {
    while app.is_loading() {
        let task = app.clone();
        if app.uses(Feature::Batches, 200) {
            app.spawn(fill_batch(task));
        } else {
            app.spawn(async move { _ = publish(&task, None).await });
        }
        app.wait(1, if app.chance(300) { 10 } else { 2400 }).await;
        // A cluster that is down gets no backlog of the whole time.
        app.until(|io| (io.producer.session.open_messages() < 8).then_some(())).await;
    }
}

/// Returns whether the job was confirmed.
async fn publish(app: &App, membership: Option<Membership>) -> bool {
    let addresses = app.plan.addresses.len();
    app.until(|io| (0..addresses).all(|it| io.producer.can_send(it, 4000)).then_some(())).await;
    let request = Request::open(app.now());
    let draft = app.draft(Origin::Published(request), 0, membership);
    let now = app.io().now;
    let item = Item {
        options: draft.options,
        address: draft.address,
        key: None,
        dedup_key: draft.name,
        body: &draft.body(),
        spread: Some(app.between(0, 1000)),
        now,
        deadline: now + PATIENCE,
        wall: app.wall(),
    };
    let (id, _) = app.io().producer.send(&item);
    app.ledger().ids.insert(draft.number, id);
    let (outcome, shard) = match app.until(|io| io.published.remove(&id)).await {
        SendResult::Stored { shard, .. } => (Outcome::Done, Some(shard)),
        SendResult::Failed(_) => (Outcome::Failed, None),
        SendResult::Unknown(_) => (Outcome::Unknown, None),
    };
    let origin = Origin::Published(app.ended(request, outcome));
    app.ledger().history.jobs[draft.number].origin = origin;
    if let Some(shard) = shard.filter(|_| draft.name.is_some() || app.chance(200)) {
        app.read_record(shard, draft.number, 0).await;
    }
    outcome == Outcome::Done
}

/// Opens a batch, sends its jobs, and closes it or gives it up.
async fn fill_batch(app: App) {
    let shard = ShardId(app.between(0, app.plan.shards.into()) as u32);
    let opening = Creator::Producer { open: Request::open(app.now()), close: None };
    let (index, batch) = Session::new(&app).batch(shard, opening);
    let id = batch.id;
    let open = app.job(shard, JobVerb::OpenBatch(batch), &[]).await.request;
    let note =
        |close| app.ledger().history.batches[index].creator = Creator::Producer { open, close };
    note(None);
    if !open.is_done() {
        return;
    }
    let (count, mut is_whole) = (app.between(0, 4), app.chance(900));
    for _ in 0..count {
        is_whole &= publish(&app, Some(Membership { batch: id, generation: 0 })).await;
    }
    app.wait(1, if app.chance(300) { 1500 } else { 10 }).await;
    note(is_whole.then(|| Request::open(app.now())));
    let close = JobVerb::CloseBatch { id, count: is_whole.then_some(count) };
    let close = app.job(shard, close, &[]).await.request;
    note(is_whole.then_some(close));
}
