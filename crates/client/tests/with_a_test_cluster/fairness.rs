//! P3: keys take turns and priorities have their weights, exactly. So do the shards of an address.

use std::time::Duration;

use swarmmq_admin::group::ControlChange;
use swarmmq_client::{AddressOptions, Message, Order, Priority, SubscribeOptions};
use swarmmq_testing::TestCluster;

use super::{JOBS, take};

const DELIVERIES: usize = 14 * 13;
/// Orders, each with a limit of the messages of one key in work.
const RULES: [(Order, u32); 3] = [(Order::Key, 0), (Order::None, 0), (Order::None, 1)];

/// The keys of the first deliveries to a consumer that holds one message at a time.
async fn served(
    (order, key_limit): (Order, u32),
    shards: u32,
    messages: impl Iterator<Item = (&'static str, Priority)>,
) -> Vec<String> {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, order, AddressOptions::default().shards(shards)).await.unwrap();
    client.create_group(JOBS, "default", None).await.unwrap();
    let limit = ControlChange { key_limit: Some(key_limit), ..Default::default() };
    client.control_group(JOBS, "default", limit).await.unwrap();
    let (producer, mut pending) = (client.producer(Default::default()), Vec::new());
    for (key, priority) in messages {
        let message = Message::new(JOBS, key).key(key).priority(priority);
        pending.push(producer.enqueue(message).await.unwrap());
    }
    for one in pending {
        one.await.unwrap();
    }
    let options = SubscribeOptions::default().credit_messages(1);
    let (mut consumer, mut keys) = (client.subscribe(JOBS, options).await.unwrap(), Vec::new());
    for _ in 0..DELIVERIES {
        keys.push(take(&mut consumer).await);
    }
    keys
}

#[tokio::test(start_paused = true)]
async fn no_backlog_starves_another() {
    for rule in RULES {
        for (other, of_bob) in Priority::ALL.into_iter().zip([91, 42, 14]) {
            let both = [("anna", Priority::High), ("bob", other)].repeat(DELIVERIES);
            let keys = served(rule, 1, both.into_iter()).await;
            assert_eq!(keys.iter().filter(|key| *key == "bob").count(), of_bob, "{rule:?}");
        }
    }
}

/// Each cluster has another secret, and puts the keys into other shards. It holds for all.
#[tokio::test(start_paused = true)]
async fn two_backlogs_share_a_consumer_evenly_whatever_shards_they_are_in() {
    for order in [Order::Key, Order::None].repeat(3) {
        let both = [("anna", Priority::Normal), ("bob", Priority::Normal)].repeat(DELIVERIES);
        let keys = served((order, 0), 4, both.into_iter()).await;
        assert!(keys.windows(2).all(|pair| pair[0] != pair[1]), "{order:?}: {keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_backlog_starves_many_small_keys() {
    for rule in RULES {
        for (priority, shards) in Priority::ALL.into_iter().zip([1, 4, 1]) {
            let small = ["a", "b", "c", "d", "e", "f", "g", "h"].repeat(2);
            let all = ["anna"; DELIVERIES].into_iter().chain(small);
            let keys = served(rule, shards, all.map(|key| (key, priority))).await;
            assert_eq!(keys.iter().filter(|key| *key != "anna").count(), 16, "{rule:?}: {keys:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_higher_priority_gets_most_deliveries() {
    for higher in [Priority::High, Priority::Normal] {
        let others = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| (key, Priority::Low));
        let all = others.repeat(DELIVERIES / 4).into_iter().chain([("anna", higher); DELIVERIES]);
        let keys = served((Order::None, 0), 1, all).await;
        let of_anna = keys.iter().filter(|key| *key == "anna").count();
        assert_eq!(of_anna, DELIVERIES / 13 * 12, "{keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_message_is_given_back_unprocessed_has_not_had_its_share() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, Order::Key, Default::default()).await.unwrap();
    for key in ["a", "b"].repeat(4) {
        cluster.send(Message::new(JOBS, key).key(key)).await;
    }
    let options = SubscribeOptions::default().credit_messages(1);
    let (mut consumer, mut keys) = (client.subscribe(JOBS, options).await.unwrap(), Vec::new());
    for _ in 0..4 {
        consumer.next().await.unwrap().unwrap().release().await.unwrap();
        keys.push(take(&mut consumer).await);
    }
    assert_eq!(keys, ["a", "b", "a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn jobs_that_always_fail_get_every_other_delivery() {
    for order in [Order::Total, Order::None] {
        let cluster = TestCluster::start().await;
        let client = cluster.connect().await;
        let options = AddressOptions::default().attempts_max(u32::MAX);
        client.create_address(JOBS, order, options).await.unwrap();
        for body in ["bad", "worse", "a", "b", "c"] {
            cluster.send(Message::new(JOBS, body)).await;
        }
        let (jobs, minute) =
            (client.puller(JOBS, "default").await.unwrap(), Duration::from_secs(60));
        let mut bodies = Vec::new();
        for _ in 0..9 {
            let job = jobs.receive(1, minute, minute).await.unwrap().remove(0).unwrap();
            if job.message.body.len() > 1 {
                let _ = client.retry_in(&job.receipt, Some(Duration::ZERO), "").await.unwrap();
            }
            bodies.push(job.message.body);
        }
        assert_eq!(bodies, ["bad", "bad", "worse", "bad", "a", "worse", "b", "bad", "c"]);
    }
}
