//! The record of a job, its progress, its result and its steps.

use swarmmq_client::{AddressOptions, Bytes, Code, Error, JobHandle, JobState, Message};

use super::{JOBS, cluster_with, code_of, next, seconds, soon, subscribe};

async fn state(job: &JobHandle) -> JobState {
    job.record().await.unwrap().unwrap().info.state
}

#[tokio::test(start_paused = true)]
async fn a_record_follows_its_job_and_is_gone_after_its_time() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let message = Message::new(JOBS, "").dedup_key("o-1").delay(seconds(5)).keep(seconds(100));
    let receipt = cluster.send(message).await;
    let (by_id, by_name) = (client.job(receipt.id), client.job((JOBS, "o-1")));
    assert_eq!(state(&by_id).await, JobState::Delayed);
    cluster.advance(seconds(6)).await;
    assert_eq!(state(&by_name).await, JobState::Waiting);

    let mut consumer = subscribe(&client).await;
    let first = next(&mut consumer).await;
    first.progress("half").await.unwrap();
    let record = by_id.record().await.unwrap().unwrap();
    assert_eq!((record.info.state, record.progress), (JobState::Running, Some("half".into())));
    first.set_result("of a failure").unwrap();
    first.retry_in(Some(seconds(5)), "the bank is down").await.unwrap();
    assert_eq!(state(&by_id).await, JobState::Retrying);

    let second = next(&mut consumer).await;
    second.set_result("paid").unwrap();
    let (result, acked) = tokio::join!(soon(by_name.result()), second.ack());
    assert_eq!((result.unwrap(), acked), (Some("paid".into()), Ok(())));

    cluster.restart().await;
    let record = client.job(receipt.id).record().await.unwrap().unwrap();
    assert_eq!((record.info.state, record.result), (JobState::Succeeded, Some("paid".into())));
    let reasons = Vec::from_iter(record.info.attempts.iter().map(|it| it.reason.as_str()));
    assert_eq!(reasons, ["the bank is down"]);

    cluster.advance(seconds(120)).await;
    assert_eq!(code_of(by_id.result().await), Code::RecordGone);
    assert_eq!(code_of(by_name.result().await), Code::RecordGone);
    assert_eq!(code_of(client.job((JOBS, "never")).result().await), Code::NoSuchJob);
}

#[tokio::test(start_paused = true)]
async fn each_group_has_a_record_of_its_own() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    client.keep_records(JOBS, seconds(600)).await.unwrap();
    let mut consumers = Vec::new();
    for group in ["mail", "bill"] {
        let options = swarmmq_client::SubscribeOptions::default().group(group);
        consumers.push(client.subscribe(JOBS, options).await.unwrap());
    }
    let id = cluster.send(Message::new(JOBS, "")).await.id;
    let mail = next(&mut consumers[0]).await;
    mail.set_result("sent").unwrap();
    mail.ack().await.unwrap();
    next(&mut consumers[1]).await.dead_letter("no card").await.unwrap();
    assert_eq!(client.job(id).group("mail").result().await.unwrap().unwrap(), "sent");
    let dead = client.job(id).group("bill").result().await.unwrap_err();
    assert!(dead.to_string().contains("no card"), "{dead}");
    assert_eq!(code_of(client.job(id).group("typo").record().await), Code::NoSuchGroup);
}

#[tokio::test(start_paused = true)]
async fn cancelling_reaches_a_running_job() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let id = cluster.send(Message::new(JOBS, "").keep(seconds(600))).await.id;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = subscribe(&client).await.run(1, move |_job| {
        let (alive, ended) = tokio::sync::oneshot::channel::<()>();
        started.send(ended).unwrap();
        async move {
            let _alive = alive;
            std::future::pending().await
        }
    });
    tokio::spawn(worker.into_future());
    let handler = soon(starts.recv()).await.unwrap();
    let cancelled_at = tokio::time::Instant::now();
    client.job(id).cancel().await.unwrap();
    assert!(soon(handler).await.is_err(), "its future is dropped");
    assert!(cancelled_at.elapsed() < seconds(1));
    assert_eq!(state(&client.job(id)).await, JobState::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_expires_says_so() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    client.create_group(JOBS, "default", None).await.unwrap();
    let id = cluster.send(Message::new(JOBS, "").ttl(seconds(5)).keep(seconds(600))).await.id;
    let record = soon(client.job(id).wait()).await.unwrap().unwrap();
    assert_eq!(record.info.state, JobState::Expired);
}

#[tokio::test(start_paused = true)]
async fn a_step_runs_once_through_a_crash_a_dead_letter_and_a_redrive() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    let mut consumer = subscribe(&client).await;
    let returning = |text: &'static str| async move || Ok::<_, Error>(Bytes::from(text));
    let first = next(&mut consumer).await;
    assert_eq!(first.step("charge", returning("first")).await.unwrap(), "first");
    assert_eq!(first.redrives().await.unwrap(), 0);
    first.dead_letter("the printer is down").await.unwrap();
    assert!(first.store_step("print", "late".into()).await.is_err());
    consumer.close().await;
    cluster.restart().await;

    let mut redrive = client.redrive(JOBS, Default::default(), None).await.unwrap();
    assert_eq!(redrive.step(1).await.unwrap(), Some(1));
    let mut consumer = subscribe(&client).await;
    let second = next(&mut consumer).await;
    assert_eq!(second.redrives().await.unwrap(), 1);
    assert_eq!(second.step("charge", returning("second")).await.unwrap(), "first");
    assert_eq!(second.step("print", returning("second")).await.unwrap(), "second");
    second.ack().await.unwrap();
    cluster.advance(seconds(5)).await;
    assert_eq!(client.address_jobs(JOBS).await.unwrap().begun, 0);
}

#[tokio::test(start_paused = true)]
async fn a_step_has_a_name_of_its_own_and_no_follow_ups() {
    let (_cluster, client) = cluster_with(AddressOptions::default(), &["order"]).await;
    let mut consumer = subscribe(&client).await;
    let empty = async || Ok::<_, Error>(Bytes::new());
    for _attempt in 0..2 {
        let job = next(&mut consumer).await;
        job.step("encode", empty).await.unwrap();
        assert_eq!(code_of(job.step("encode", empty).await), Code::Exists);
        let sending = async || job.send(Message::new("next", "")).await.map(|()| Bytes::new());
        for _retry_within_the_attempt in 0..2 {
            assert_eq!(code_of(job.step("send", sending).await), Code::NotAllowed);
        }
        job.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_has_attempts_and_pauses_of_its_own() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let id = cluster.send(Message::new(JOBS, "").attempts(2).backoff(seconds(40), None)).await.id;
    let mut consumer = subscribe(&client).await;
    next(&mut consumer).await.retry_in(None, "first").await.unwrap();
    let failed_at = tokio::time::Instant::now();
    let last = next(&mut consumer).await;
    assert!((30..51).contains(&failed_at.elapsed().as_secs()), "{:?}", failed_at.elapsed());
    last.retry_in(None, "second").await.unwrap();
    assert_eq!(state(&client.job(id)).await, JobState::Dead);
}
