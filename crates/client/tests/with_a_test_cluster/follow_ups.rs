//! Messages that are stored if and only if an attempt settles its job.

use swarmmq_client::{AddressOptions, Code, Message, Order, Problem};

use super::{JOBS, cluster_with, code_of, next, seconds, soon, stored, subscribe, take};

#[tokio::test(start_paused = true)]
async fn only_the_attempt_that_settles_sends_and_in_the_order_of_its_calls() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    client.create_address("next", Order::Total, AddressOptions::default()).await.unwrap();
    let mut consumer = subscribe(&client).await;
    let failing = next(&mut consumer).await;
    failing.send(Message::new("next", "of a failure")).await.unwrap();
    failing.retry_in(Some(seconds(1)), "no").await.unwrap();
    let released = next(&mut consumer).await;
    released.send(Message::new("next", "of a release")).await.unwrap();
    released.release().await.unwrap();

    let last = next(&mut consumer).await;
    for (address, body) in [("next", "1"), ("other", "2"), ("next", "3")] {
        last.send(Message::new(address, body)).await.unwrap();
    }
    cluster.advance(seconds(1)).await;
    assert_eq!(stored(&client, "next").await, [""; 0]);
    last.ack().await.unwrap();
    cluster.restart().await;
    cluster.advance(seconds(10)).await;
    assert_eq!(stored(&client, "next").await, ["1", "3"]);
    assert_eq!(stored(&client, "other").await, ["2"]);
    assert_eq!(stored(&client, JOBS).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_whose_job_is_cancelled_sends_nothing() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    let mut consumer = subscribe(&client).await;
    let job = next(&mut consumer).await;
    job.send(Message::new("next", "late")).await.unwrap();
    client.cancel_job(job.id).await.unwrap();
    assert!(soon(job.ack()).await.is_err());
    cluster.advance(seconds(10)).await;
    assert_eq!(stored(&client, "next").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_follow_up_that_cannot_be_stored_fails_the_call_and_leaves_the_others() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    let mut consumer = subscribe(&client).await;
    let job = next(&mut consumer).await;
    job.send(Message::new("next", "small")).await.unwrap();
    assert_eq!(code_of(job.send(Message::new("next", vec![0; 2 << 20])).await), Code::TooLarge);
    assert_eq!(code_of(job.send(Message::new("jobs.dlq", "")).await), Code::NotAllowed);
    assert!(job.send(Message::new("no address", "")).await.is_err());
    job.ack().await.unwrap();
    cluster.advance(seconds(1)).await;
    assert_eq!(stored(&client, "next").await, ["small"]);
}

#[tokio::test(start_paused = true)]
async fn follow_ups_wait_for_a_full_target_and_the_status_names_it() {
    let bodies = ["1", "2", "3", "4", "5", "6"];
    let (cluster, client) = cluster_with(AddressOptions::default(), &bodies).await;
    let small = AddressOptions::default().backlog_bytes_max(16 << 10);
    client.create_address("small", Order::Total, small).await.unwrap();
    client.create_group("small", "default", None).await.unwrap();
    let mut consumer = subscribe(&client).await;
    for _ in bodies {
        let job = next(&mut consumer).await;
        let padded = Message::new("small", job.body.clone()).header("pad", vec![0; 7 << 10]);
        job.send(padded).await.unwrap();
        job.ack().await.unwrap();
    }
    cluster.advance(seconds(120)).await;
    assert!(stored(&client, "small").await.len() < bodies.len());
    let names_it = |it: &Problem| it.kind == "unforwarded" && it.what.contains("small");
    let problems = client.status().await.unwrap().problems;
    assert!(problems.iter().any(names_it), "{problems:?}");

    let mut target = client.subscribe("small", Default::default()).await.unwrap();
    for body in bodies {
        assert_eq!(take(&mut target).await, body);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follow_up_keeps_its_name_and_its_delay() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a", "b"]).await;
    let mut consumer = subscribe(&client).await;
    for _ in 0..2 {
        let job = next(&mut consumer).await;
        let later = Message::new("next", job.body.clone()).dedup_key("once").delay(seconds(60));
        job.send(later).await.unwrap();
        job.ack().await.unwrap();
    }
    let sent_at = tokio::time::Instant::now();
    let mut target = client.subscribe("next", Default::default()).await.unwrap();
    assert_eq!(take(&mut target).await, "a");
    assert!(sent_at.elapsed() >= seconds(59));
    cluster.advance(seconds(10)).await;
    assert_eq!(stored(&client, "next").await, [""; 0]);
}
