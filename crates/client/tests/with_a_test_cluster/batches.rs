//! Batches, and their two callbacks.

use swarmmq_client::{AddressOptions, BatchId, BatchState, Callbacks, Message, SwarmMq};

use super::{JOBS, cluster_with, next, seconds, soon, stored, subscribe, take};

fn callbacks() -> Callbacks {
    Callbacks::default()
        .on_success(Message::new("ends", "succeeded"))
        .on_failure(Message::new("ends", "failed"))
}

async fn closed_batch(client: &SwarmMq, jobs: impl IntoIterator<Item = Message>) -> BatchId {
    let mut batch = client.producer(Default::default()).batch(callbacks()).await.unwrap();
    for job in jobs {
        batch.send(job).await.unwrap();
    }
    batch.close().await.unwrap().id
}

#[tokio::test(start_paused = true)]
async fn the_callback_waits_for_the_jobs_that_jobs_have_added() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let id = closed_batch(&client, ["a", "b"].map(|it| Message::new(JOBS, it))).await;
    let mut consumer = subscribe(&client).await;
    let parent = next(&mut consumer).await;
    assert_eq!(parent.batch(), Some(id));
    parent.add_to_batch(Message::new("children", "c")).await.unwrap();
    parent.ack().await.unwrap();
    take(&mut consumer).await;
    cluster.restart().await;
    cluster.advance(seconds(10)).await;
    let info = client.batch_info(id).await.unwrap();
    assert_eq!((info.total, info.succeeded, info.failed), (Some(3), 2, 0));
    assert_eq!(stored(&client, "ends").await, [""; 0]);

    take(&mut client.subscribe("children", Default::default()).await.unwrap()).await;
    assert_eq!(soon(client.wait_for_batch(id)).await.unwrap().state, BatchState::Succeeded);
    cluster.advance(seconds(10)).await;
    assert_eq!(stored(&client, "ends").await, ["succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn every_cause_of_failure_sends_the_other_callback_once() {
    for cause in ["dead", "expired", "cancelled", "purged"] {
        let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
        client.create_group(JOBS, "default", None).await.unwrap();
        let id =
            closed_batch(&client, [0, 1].map(|_| Message::new(JOBS, "").ttl(seconds(30)))).await;
        match cause {
            "dead" => next(&mut subscribe(&client).await).await.dead_letter("no").await.unwrap(),
            "expired" => cluster.advance(seconds(31)).await,
            "cancelled" => {
                let job = client.peek(JOBS, None).await.unwrap()[0].id;
                client.cancel_job(job).await.unwrap();
            }
            _ => assert_eq!(client.purge_address(JOBS).unwrap().execute().await.unwrap(), Some(2)),
        }
        cluster.advance(seconds(3)).await;
        assert_eq!(client.batch_info(id).await.unwrap().state, BatchState::Failed, "{cause}");
        cluster.advance(seconds(60)).await;
        assert_eq!(stored(&client, "ends").await, ["failed"], "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_open_batch_lives_as_long_as_its_creator() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let creator = cluster.connect().await;
    let batch = creator.producer(Default::default()).batch(callbacks()).await.unwrap();
    cluster.advance(seconds(100)).await;
    assert!(!client.batch_info(batch.id()).await.unwrap().state.has_ended());
    creator.close().await;
    assert_eq!(soon(client.wait_for_batch(batch.id())).await.unwrap().state, BatchState::Failed);

    drop(client.producer(Default::default()).batch(callbacks()).await.unwrap());
    cluster.advance(seconds(3)).await;
    assert_eq!(stored(&client, "ends").await, ["failed", "failed"]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_sends_its_batch_only_with_the_attempt_that_settles() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    let mut consumer = subscribe(&client).await;
    let parts = || ["a", "b"].map(|it| Message::new("parts", it));
    let failing = next(&mut consumer).await;
    failing.send_batch(parts(), callbacks()).await.unwrap();
    failing.retry_in(Some(seconds(1)), "").await.unwrap();
    let job = next(&mut consumer).await;
    job.send_batch(parts(), callbacks()).await.unwrap();
    job.send_batch([], callbacks()).await.unwrap();
    job.ack().await.unwrap();
    cluster.advance(seconds(60)).await;
    assert_eq!(stored(&client, "parts").await.len(), 2);
    assert_eq!(stored(&client, "ends").await, ["succeeded"], "the empty one");

    let mut workers = client.subscribe("parts", Default::default()).await.unwrap();
    take(&mut workers).await;
    take(&mut workers).await;
    cluster.advance(seconds(3)).await;
    assert_eq!(stored(&client, "ends").await, ["succeeded", "succeeded"]);
}
