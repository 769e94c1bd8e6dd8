//! P3: no message overtakes an earlier one of its key, although consumers hold runs of keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use swarmmq_admin::group::ControlChange;
use swarmmq_client::{
    AddressOptions, Consumer, JobError, Message, Order, Received, SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::split_mix::mix;
use swarmmq_testing::TestCluster;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use super::JOBS;

const PAUSE: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_hours(1);
const QUIET: Duration = Duration::from_secs(2);
/// Order, shards, and limit per key.
type Layout = (Order, u32, u32);
const DEFAULT: Layout = (Order::Total, 1, 0);
const WITH_RUNS: [Layout; 3] = [DEFAULT, (Order::Key, 1, 64), (Order::Key, 4, 64)];

/// A cluster with one message for each key, whose body is its number.
async fn filled(
    (order, shards, per_key): Layout,
    keys: impl IntoIterator<Item = u64>,
) -> (TestCluster, SwarmMq) {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, order, AddressOptions::default().shards(shards)).await.unwrap();
    client.create_group(JOBS, "default", None).await.unwrap();
    let limit = ControlChange { key_limit: Some(per_key), ..Default::default() };
    client.control_group(JOBS, "default", limit).await.unwrap();
    let producer = client.producer(Default::default());
    let mut pending = Vec::new();
    for (number, key) in keys.into_iter().enumerate() {
        let message = Message::new(JOBS, number.to_string()).key(key.to_string());
        pending.push(producer.enqueue(message).await.unwrap());
    }
    for one in pending {
        one.await.unwrap();
    }
    (cluster, client)
}

fn number(text: &[u8]) -> u64 {
    str::from_utf8(text).unwrap().parse().unwrap()
}

async fn subscribe(client: &SwarmMq) -> Consumer {
    client.subscribe(JOBS, SubscribeOptions::default()).await.unwrap()
}

async fn next(consumer: &mut Consumer) -> Option<Received> {
    timeout(QUIET, consumer.next()).await.ok().map(|it| it.unwrap().unwrap())
}

async fn has_count(mut bodies: watch::Receiver<Vec<u64>>, count: usize, deadline: Duration) {
    let reached = timeout(deadline, bodies.wait_for(|all| all.len() >= count)).await;
    assert!(matches!(reached, Ok(Ok(_))), "fewer than {count} jobs have begun");
}

/// What all consumers of a test have done.
#[derive(Default)]
struct Journal {
    succeeded: BTreeMap<u64, Vec<u64>>,
    running: BTreeSet<u64>,
    overlaps: u32,
    by_consumer: BTreeMap<u32, u32>,
}

#[derive(Clone, Default)]
struct Work {
    journal: Arc<Mutex<Journal>>,
    count: watch::Sender<u64>,
}

impl Work {
    /// Returns whether the job has succeeded. One in 23 fails at first, and one in 101 takes long.
    async fn run(&self, consumer: u32, key: u64, body: u64, attempt: u32) -> bool {
        {
            let mut journal = self.journal.lock().unwrap();
            journal.overlaps += u32::from(!journal.running.insert(key));
        }
        // The time that the job takes, on the simulated clock.
        match mix(body) % 101 {
            0 => tokio::time::sleep(Duration::from_millis(300)).await,
            1..30 => tokio::time::sleep(Duration::from_millis(1)).await,
            _ => {}
        }
        let mut journal = self.journal.lock().unwrap();
        journal.running.remove(&key);
        let succeeds = attempt > 1 || !mix(body).is_multiple_of(23);
        if succeeds {
            assert_eq!(attempt, 1 + u32::from(mix(body).is_multiple_of(23)), "a return counts");
            journal.succeeded.entry(key).or_default().push(body);
            *journal.by_consumer.entry(consumer).or_default() += 1;
            self.count.send_modify(|count| *count += 1);
        }
        succeeds
    }

    /// * `slots`: 0 for a plain loop.
    async fn consume(self, mut consumer: Consumer, name: u32, slots: usize) {
        if slots > 0 {
            let handler = move |job: swarmmq_client::Job| {
                let work = self.clone();
                let key = number(job.key.as_ref().unwrap());
                async move {
                    let succeeds = work.run(name, key, number(&job.body), job.attempt).await;
                    if succeeds { Ok(()) } else { Err(JobError::retry_in(PAUSE, "later")) }
                }
            };
            return consumer.run(slots, handler).await.unwrap();
        }
        while let Some(message) = consumer.next().await {
            let message = message.unwrap();
            let key = number(message.key.as_ref().unwrap());
            match self.run(name, key, number(&message.body), message.attempt).await {
                true => drop(message.ack_later()),
                false => message.retry_in(Some(PAUSE), "later").await.unwrap(),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_stay_in_order_through_retries_in_loops_and_workers() {
    const MESSAGES: u64 = 600;
    let teams: [&[usize]; 5] = [&[0], &[1], &[8], &[0, 0], &[0, 1, 8]];
    for (layout, team) in WITH_RUNS.into_iter().flat_map(|it| teams.map(|team| (it, team))) {
        let key_of = |body: u64| mix(body + MESSAGES) % 12;
        let (_cluster, client) = filled(layout, (0..MESSAGES).map(key_of)).await;
        let work = Work::default();
        let mut consumers = JoinSet::new();
        for (name, slots) in (0..).zip(team) {
            consumers.spawn(work.clone().consume(subscribe(&client).await, name, *slots));
        }
        let mut count = work.count.subscribe();
        let done = timeout(Duration::from_mins(1), count.wait_for(|it| *it >= MESSAGES)).await;
        assert!(done.is_ok(), "{layout:?} {team:?} is stalled");
        let journal = work.journal.lock().unwrap();
        for (key, bodies) in &journal.succeeded {
            let expected = Vec::from_iter((0..MESSAGES).filter(|it| key_of(*it) == *key));
            assert_eq!(*bodies, expected, "{layout:?} {team:?}");
        }
        assert_eq!(journal.overlaps, 0, "{layout:?} {team:?}");
        assert_eq!(journal.by_consumer.len(), team.len(), "{layout:?} {team:?}: each has a part");
    }
}

#[tokio::test(start_paused = true)]
async fn by_default_a_failure_holds_back_its_key_and_nothing_else() {
    let (_cluster, client) = filled(DEFAULT, [1, 1, 2, 1, 3]).await;
    let mut consumer = subscribe(&client).await;
    let mut seen = Vec::new();
    next(&mut consumer).await.unwrap().retry_in(Some(LONG), "later").await.unwrap();
    while let Some(message) = next(&mut consumer).await {
        seen.push(number(&message.body));
        message.ack().await.unwrap();
    }
    assert_eq!(seen, [2, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_frees_its_key() {
    let (_cluster, client) = filled(DEFAULT, [1, 1]).await;
    let mut consumer = subscribe(&client).await;
    next(&mut consumer).await.unwrap().dead_letter("never").await.unwrap();
    assert_eq!(number(&next(&mut consumer).await.unwrap().body), 1);
}

#[tokio::test(start_paused = true)]
async fn a_program_can_take_many_messages_of_a_key_before_it_settles_any() {
    for has_rival in [false, true] {
        let (_cluster, client) = filled(DEFAULT, [7; 100]).await;
        let mut consumer = subscribe(&client).await;
        let mut taken = Vec::new();
        taken.extend(next(&mut consumer).await);
        let mut rival = if has_rival { Some(subscribe(&client).await) } else { None };
        assert!(rival.as_mut().is_none_or(|it| it.try_next().is_none()));
        while let Some(message) = next(&mut consumer).await {
            taken.push(message);
        }
        assert_eq!(Vec::from_iter(taken.iter().map(|it| number(&it.body))), Vec::from_iter(0..100));
        assert!(rival.as_mut().is_none_or(|it| it.try_next().is_none()), "the key has one holder");
    }
}

#[tokio::test(start_paused = true)]
async fn one_loop_or_one_slot_still_gets_total_order_across_keys() {
    for slots in [0, 1] {
        let (_cluster, client) = filled(DEFAULT, (0..500).map(|it| mix(it) % 5)).await;
        let mut consumer = subscribe(&client).await;
        let seen = watch::Sender::new(Vec::new());
        if slots == 0 {
            while let Some(message) = next(&mut consumer).await {
                seen.send_modify(|seen| seen.push(number(&message.body)));
                drop(message.ack_later());
            }
        } else {
            let all = seen.clone();
            let handler = move |job: swarmmq_client::Job| {
                all.send_modify(|all| all.push(number(&job.body)));
                async { Ok(()) }
            };
            consumer
                .run(slots, handler)
                .until(has_count(seen.subscribe(), 500, QUIET * 5))
                .await
                .unwrap();
        }
        assert_eq!(*seen.borrow(), Vec::from_iter(0..500));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hot_key_does_not_starve_another_in_runs() {
    let (_cluster, client) = filled((Order::Key, 1, 64), [1; 3000].into_iter().chain([2])).await;
    let mut consumer = subscribe(&client).await;
    let mut before = 0;
    loop {
        let message = next(&mut consumer).await.expect("the other key gets its turn");
        if number(&message.body) == 3000 {
            break;
        }
        drop(message.ack_later());
        before += 1;
    }
    assert!(before <= 64, "{before} messages of the hot key came first");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_hangs_leaves_the_other_slots_to_other_keys() {
    let (_cluster, client) = filled(DEFAULT, [1; 50].into_iter().chain(2..=4)).await;
    let begun = watch::Sender::new(Vec::new());
    let all = begun.clone();
    let handler = move |job: swarmmq_client::Job| {
        all.send_modify(|all| all.push(number(&job.body)));
        std::future::pending()
    };
    let worker = subscribe(&client).await.run(4, handler).grace(Duration::ZERO);
    worker.until(has_count(begun.subscribe(), 4, Duration::from_millis(500))).await.unwrap();
    assert_eq!(*begun.borrow(), [0, 50, 51, 52]);
}
