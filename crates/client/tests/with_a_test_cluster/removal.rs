//! Producers whose address is removed and created again while they send.

use swarmmq_client::{AddressOptions, Message, Order, ProducerOptions, SwarmMq};
use swarmmq_testing::TestCluster;

use super::{JOBS, soon};

const KEYS: u32 = 7;

/// Sends to [`JOBS`] and to another address by turns, and gives way after every `burst` messages.
/// Returns shard and offset of the messages of each key of [`JOBS`], in the order of sending.
async fn send(client: &SwarmMq, burst: u32, started: impl FnOnce()) -> Vec<Vec<(u32, u64)>> {
    let producer = client.producer(ProducerOptions::default());
    let message = |address, number: u32| Message::new(address, "").key((number % KEYS).to_string());
    for number in 0..KEYS {
        producer.send(message(JOBS, number)).await.unwrap();
        producer.send(message("other", number)).await.unwrap();
    }
    started();
    let mut pending = Vec::new();
    for number in 0..300 {
        let job = producer.enqueue(message(JOBS, number)).await.unwrap();
        pending.push((job, producer.enqueue(message("other", number)).await.unwrap()));
        if number % burst == 0 {
            tokio::task::yield_now().await;
        }
    }
    let mut places = vec![Vec::new(); KEYS as usize];
    for (key, (job, other)) in (0..KEYS as usize).cycle().zip(pending) {
        other.await.expect("the other address was never removed");
        let receipt = job.await.expect("any order is accepted");
        places[key].push((receipt.shard.0, receipt.offset.unwrap().0));
    }
    places
}

#[tokio::test(start_paused = true)]
async fn a_removal_neither_reorders_nor_fails_the_messages_of_a_producer() {
    let options = AddressOptions::default;
    for (burst, is_replaced) in (1..=6).flat_map(|burst| [(burst, false), (burst, true)]) {
        let cluster = TestCluster::start().await;
        let (client, operator) = (cluster.connect().await, cluster.connect().await);
        for address in [JOBS, "other"] {
            operator.create_address(address, Order::Key, options().shards(4)).await.unwrap();
        }
        let (started, has_started) = tokio::sync::oneshot::channel();
        let replace = async {
            has_started.await.unwrap();
            operator.remove_address(JOBS).unwrap().execute().await.unwrap();
            // The producer may be first to create it.
            is_replaced && operator.create_address(JOBS, Order::Total, options()).await.is_ok()
        };
        let sending = send(&client, burst, || started.send(()).unwrap());
        let (places, is_total) = soon(async { tokio::join!(sending, replace) }).await;
        for pair in places.iter().flat_map(|of_key| of_key.windows(2)) {
            assert!(pair[0].0 != pair[1].0 || pair[0].1 < pair[1].1, "burst {burst}: {pair:?}");
        }
        let order = operator.address_info(JOBS).await.unwrap().order;
        assert_eq!(order, if is_total { Order::Total } else { Order::Key });
    }
}
