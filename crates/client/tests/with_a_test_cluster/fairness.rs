//! P3: keys take turns also if they lie in different shards, which compete for a consumer's credit.
//!
//! Each cluster has another secret, and puts the keys into other shards. The bounds hold for all.

use swarmmq_admin::group::ControlChange;
use swarmmq_client::{Message, Order, Priority, SubscribeOptions};
use swarmmq_testing::TestCluster;

use super::{JOBS, take};

const DELIVERIES: usize = 180;
/// Orders, each with a limit of the messages of one key in work.
const RULES: [(Order, u32); 3] = [(Order::Key, 0), (Order::None, 0), (Order::None, 1)];

/// The keys of the first deliveries to a consumer that holds one message at a time.
async fn served(
    (order, key_limit): (Order, u32),
    messages: impl Iterator<Item = (&'static str, Priority)>,
) -> Vec<String> {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, order, Default::default()).await.unwrap();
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
        for other in Priority::ALL {
            let both = [("anna", Priority::High), ("bob", other)].repeat(DELIVERIES);
            let keys = served(rule, both.into_iter()).await;
            // The low priority has 1 of 13, and among shards only on average.
            let least = if other == Priority::High { 24 } else { 1 };
            let of_anna = keys.iter().filter(|key| *key == "anna").count();
            assert!((least..=DELIVERIES - least).contains(&of_anna), "{rule:?}: {keys:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_backlog_starves_many_small_keys() {
    for rule in RULES {
        for priority in Priority::ALL {
            let small = ["a", "b", "c", "d", "e", "f", "g", "h"].repeat(2);
            let all = ["anna"; DELIVERIES].into_iter().chain(small);
            let keys = served(rule, all.map(|key| (key, priority))).await;
            assert_eq!(keys.iter().filter(|key| *key != "anna").count(), 16, "{rule:?}: {keys:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_higher_priority_gets_most_deliveries() {
    for higher in [Priority::High, Priority::Normal] {
        let others = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| (key, Priority::Low));
        let all = others.repeat(DELIVERIES / 4).into_iter().chain([("anna", higher); DELIVERIES]);
        let keys = served((Order::None, 0), all).await;
        // It has 12 of 13 among the shards, and of those 12 of 13 in its own.
        let of_anna = keys.iter().filter(|key| *key == "anna").count();
        assert!(of_anna >= DELIVERIES * 2 / 3, "{keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_message_is_given_back_unprocessed_has_not_had_its_share() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address_in_one_shard(JOBS, Order::Key).await.unwrap();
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
