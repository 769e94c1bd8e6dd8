//! P3: keys take turns also if they lie in different shards, which compete for a consumer's credit.
//!
//! Each cluster has another secret, and puts the keys into other shards. The bounds hold for all.

use swarmmq_client::{Message, Order, Priority, SubscribeOptions};
use swarmmq_testing::TestCluster;

use super::{JOBS, take};

/// The keys of the first deliveries to a consumer that holds one message at a time.
async fn served(order: Order, backlogs: &[(&'static str, Priority)], count: usize) -> Vec<String> {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, order, Default::default()).await.unwrap();
    let (producer, mut pending) = (client.producer(Default::default()), Vec::new());
    for (key, priority) in backlogs.iter().flat_map(|backlog| vec![*backlog; count]) {
        let message = Message::new(JOBS, key).key(key).priority(priority);
        pending.push(producer.enqueue(message).await.unwrap());
    }
    for one in pending {
        one.await.unwrap();
    }
    let options = SubscribeOptions::default().credit_messages(1);
    let (mut consumer, mut keys) = (client.subscribe(JOBS, options).await.unwrap(), Vec::new());
    for _ in 0..count {
        keys.push(take(&mut consumer).await);
    }
    keys
}

#[tokio::test(start_paused = true)]
async fn no_backlog_starves_another_whatever_their_shards_and_priorities() {
    for order in [Order::Key, Order::None] {
        for first in Priority::ALL {
            for second in Priority::ALL {
                let keys = served(order, &[("anna", first), ("bob", second)], 120).await;
                // In one shard, the low priority has 1 of 13.
                let least = if first == second { 24 } else { 8 };
                let of_anna = keys.iter().filter(|key| *key == "anna").count();
                assert!((least..=120 - least).contains(&of_anna), "{order:?}: {keys:?}");
            }
        }
    }
}
