//! Workers of short jobs, which hold more messages than they have slots.

use std::{future::pending, sync::Arc, time::Duration};

use swarmmq_client::{AddressOptions, Job, Message, SubscribeOptions, SwarmMq};
use swarmmq_testing::TestCluster;
use tokio::sync::{Notify, mpsc};

use super::{JOBS, cluster_with, next, seconds, soon, stored, subscribe};

const COUNT: usize = 200;
/// The job that is not short.
const SPECIAL: usize = 100;

async fn backlog() -> (TestCluster, SwarmMq) {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let (producer, mut sent) = (client.producer(Default::default()), Vec::new());
    for number in 0..COUNT {
        sent.push(producer.enqueue(Message::new(JOBS, number.to_string())).await.unwrap());
    }
    for one in sent {
        one.await.unwrap();
    }
    (cluster, client)
}

fn number_of(body: &[u8]) -> usize {
    str::from_utf8(body).unwrap().parse().unwrap()
}

async fn leased(client: &SwarmMq) -> u64 {
    client.address_info(JOBS).await.unwrap().groups[0].leased
}

/// Starts a worker with one slot, whose special job takes `time`. Returns the jobs as they start.
async fn work(
    client: &SwarmMq,
    options: SubscribeOptions,
    time: Duration,
) -> mpsc::UnboundedReceiver<Job> {
    let (sender, started) = mpsc::unbounded_channel();
    let worker = client.subscribe(JOBS, options).await.unwrap().run(1, move |job| {
        let is_special = number_of(&job.body) == SPECIAL;
        sender.send(job).unwrap();
        async move {
            if is_special {
                tokio::time::sleep(time).await;
            }
            Ok(())
        }
    });
    tokio::spawn(worker.into_future());
    started
}

#[tokio::test(start_paused = true)]
async fn the_run_of_a_handler_that_hangs_moves_to_an_idle_consumer_and_loses_no_attempt() {
    let (cluster, client) = backlog().await;
    let mut started = work(&client, SubscribeOptions::default(), seconds(3600)).await;
    while number_of(&soon(started.recv()).await.unwrap().body) < SPECIAL {}
    assert!(leased(&client).await > 10);
    cluster.advance(Duration::from_millis(200)).await;
    assert_eq!(leased(&client).await, 1);
    let mut idle = subscribe(&client).await;
    for number in SPECIAL + 1..COUNT {
        let message = next(&mut idle).await;
        assert_eq!((number_of(&message.body), message.attempt), (number, 1));
        message.ack().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_whose_run_has_gone_back_does_each_job_once_and_in_order() {
    let (cluster, client) = backlog().await;
    let mut started = work(&client, SubscribeOptions::default(), seconds(5)).await;
    for number in 0..COUNT {
        let job = soon(started.recv()).await.unwrap();
        assert_eq!((number_of(&job.body), job.attempt), (number, 1));
    }
    soon(cluster.settled(JOBS)).await;
    assert!(started.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_is_told_not_to_prefetch_holds_no_run() {
    let (_cluster, client) = backlog().await;
    let mut started = work(&client, SubscribeOptions::default().prefetch(0), seconds(5)).await;
    for _ in 0..COUNT {
        assert!(!soon(started.recv()).await.unwrap().redelivered);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_keeps_its_slot_until_its_follow_ups_are_stored() {
    let (cluster, client) = backlog().await;
    let (sender, mut started) = mpsc::unbounded_channel();
    let outage = Arc::new(Notify::new());
    let has_begun = Arc::clone(&outage);
    let worker = subscribe(&client).await.run(1, move |job| {
        let (sender, has_begun) = (sender.clone(), Arc::clone(&has_begun));
        async move {
            job.send(Message::new("next", job.body.clone())).await?;
            sender.send(number_of(&job.body)).unwrap();
            if number_of(&job.body) == SPECIAL {
                has_begun.notified().await;
            }
            Ok(())
        }
    });
    tokio::spawn(worker.until(pending::<()>()));
    while soon(started.recv()).await.unwrap() < SPECIAL {}
    cluster.stop().await;
    outage.notify_one();
    cluster.advance(seconds(3)).await;
    assert!(started.try_recv().is_err());
    cluster.restart().await;
    soon(cluster.settled(JOBS)).await;
    cluster.advance(seconds(1)).await;
    assert_eq!(stored(&client, "next").await, Vec::from_iter((0..COUNT).map(|it| it.to_string())));
}
