//! Schedules that the cluster keeps.

use swarmmq_client::{AddressOptions, Code, Message, NewSchedule, ScheduleState, SwarmMq};

use super::{JOBS, cluster_with, code_of, next, seconds, stored, subscribe};

fn every_ten_seconds() -> NewSchedule {
    NewSchedule::new("sweep", "*/10 * * * * *", Message::new(JOBS, "tick"))
}

/// Seconds between each stored tick and the next.
async fn gaps(client: &SwarmMq) -> Vec<u64> {
    let ticks = client.peek(JOBS, None).await.unwrap();
    let time = |seen: &swarmmq_client::Seen| {
        let (_, text) = seen.headers.iter().find(|(name, _)| name == "swarmmq-tick").unwrap();
        let time = swarmmq_protocol::time::parse_rfc3339(str::from_utf8(text).unwrap()).unwrap();
        assert_eq!(time, seen.published_at);
        time.0 / 1000
    };
    ticks.array_windows().map(|[before, tick]| time(tick) - time(before)).collect()
}

#[tokio::test(start_paused = true)]
async fn it_ticks_without_its_client_and_makes_up_for_an_outage() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let creator = cluster.connect().await;
    creator.set_schedule(&every_ten_seconds()).await.unwrap();
    creator.close().await;
    cluster.advance(seconds(30)).await;
    cluster.stop().await;
    cluster.advance(seconds(60)).await;
    cluster.restart().await;
    cluster.advance(seconds(31)).await;
    let gaps = gaps(&client).await;
    assert!(gaps.len() >= 11 && gaps.iter().all(|it| *it == 10), "{gaps:?}");
    let tick = next(&mut subscribe(&client).await).await;
    assert_eq!(
        (&tick.body, tick.header("swarmmq-schedule")),
        (&"tick".into(), Some(&"sweep".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn ticks_beyond_the_catch_up_time_and_in_a_pause_are_left_out() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    client.set_schedule(&every_ten_seconds().catch_up(seconds(20))).await.unwrap();
    cluster.advance(seconds(20)).await;
    cluster.stop().await;
    cluster.advance(seconds(100)).await;
    cluster.restart().await;
    cluster.advance(seconds(20)).await;
    client.pause_schedule(JOBS, "sweep").await.unwrap();
    cluster.advance(seconds(40)).await;
    let info = client.schedules(Some(JOBS)).await.unwrap().remove(0);
    assert_eq!((info.state, info.missed_at.is_some()), (ScheduleState::Paused, true));
    client.resume_schedule(JOBS, "sweep").await.unwrap();
    cluster.advance(seconds(20)).await;
    let long = Vec::from_iter(gaps(&client).await.into_iter().filter(|it| *it != 10));
    assert!(matches!(long[..], [80..=100, 40..=60]), "{long:?}");
}

#[tokio::test(start_paused = true)]
async fn a_tick_can_be_skipped_while_the_one_before_has_not_ended() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    client.create_group(JOBS, "default", None).await.unwrap();
    client.set_schedule(&every_ten_seconds().skip_overlap()).await.unwrap();
    cluster.advance(seconds(41)).await;
    assert_eq!(stored(&client, JOBS).await, ["tick"]);
    assert!(client.schedules(None).await.unwrap()[0].skipped >= 3);
    let mut consumer = subscribe(&client).await;
    next(&mut consumer).await.ack().await.unwrap();
    next(&mut consumer).await.ack().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn it_can_be_read_run_now_and_removed() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let message = Message::new(JOBS, "yearly").header("a", "b");
    let schedule = NewSchedule::new("leap", "0 0 29 2 *", message).zone("Europe/Berlin");
    client.set_schedule(&schedule).await.unwrap();
    assert_eq!(client.schedule(JOBS, "leap").await.unwrap(), schedule);
    client.run_schedule(JOBS, "leap").await.unwrap();
    client.remove_schedule(JOBS, "leap").await.unwrap();
    cluster.advance(seconds(5)).await;
    assert_eq!(stored(&client, JOBS).await, ["yearly"]);
    assert_eq!(client.schedules(None).await.unwrap(), []);
    assert_eq!(code_of(client.run_schedule(JOBS, "leap").await), Code::NoSuchJob);
}
