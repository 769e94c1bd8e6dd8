//! Tests of the client library with one real node on loopback. They are in this crate because the
//! server's own tests must not depend on code that decrypts messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_client::{
    KeyLimits, LeaseReceipt, Message, Options, ProducerOptions, PullId, ReceiptStatus,
    SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::{id::Address, order::Order};
use swarmmq_seal::ClientKeyring;

use crate::cluster::Dev;

struct Node {
    dev: Dev,
    keyring: ClientKeyring,
    client: String,
}

fn start() -> Node {
    let dev = Dev::up_in_plain_text();
    let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    Node { keyring, client: dev.node("client"), dev }
}

async fn connect(node: &Node) -> SwarmMq {
    SwarmMq::connect(Options::new(vec![node.client.clone()], node.keyring.clone())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_delivered_with_every_order_and_settled_once() {
    let node = start();
    let client = connect(&node).await;
    for order in [Order::Total, Order::Key, Order::None] {
        let address = format!("shop.{}", order.text());
        let shards = if order == Order::Total { 1 } else { 2 };
        let options = swarmmq_client::AddressOptions::default().shards(shards);
        client.create_address(&address, order, options).await.unwrap();
        let producer = client.producer(ProducerOptions::default().order(order));
        let mut pending = Vec::new();
        for n in 0..500u32 {
            let message = Message::new(&address, n.to_be_bytes().to_vec())
                .key(format!("k{}", n % 7))
                .header("n", n.to_string());
            pending.push(producer.enqueue(message).await.unwrap());
        }
        for one in pending {
            assert!(!one.await.unwrap().duplicate);
        }
        let mut consumer = client.subscribe(&address, SubscribeOptions::default()).await.unwrap();
        let mut seen = vec![0u32; 500];
        let mut last_of_key = [None; 7];
        for _ in 0..500 {
            let received = tokio::time::timeout(Duration::from_secs(10), consumer.next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            let n = u32::from_be_bytes(received.body[..].try_into().unwrap());
            assert_eq!(received.attempt, 1);
            assert_eq!(received.key.as_deref(), Some(format!("k{}", n % 7).as_bytes()));
            seen[n as usize] += 1;
            if order != Order::None {
                let last = last_of_key[n as usize % 7].replace(n);
                assert!(last < Some(n), "{order:?}: {n} after {last:?}");
            }
            received.ack().await.unwrap();
        }
        assert!(seen.iter().all(|count| *count == 1), "{order:?}");
        consumer.close().await;
        producer.close().await;
    }
    client.close().await;
}

/// Size of the stored encrypted messages of an address in bytes.
async fn sealed_bytes(client: &SwarmMq, address: &str) -> u64 {
    let address = Address::parse(address).unwrap();
    let response = client.admin(AdminRequest::AddressInfo { address }).await.unwrap();
    let Some(AdminResponse::Address(info)) = response else { panic!("{response:?}") };
    info.shards.iter().map(|shard| shard.bytes).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compressed_body_is_stored_smaller_and_delivered_unchanged() {
    let node = start();
    let client = connect(&node).await;
    let text = "a line that is there again and again\n".repeat(500);
    let mut sealed = Vec::new();
    for compress in [false, true] {
        let address = format!("text.{compress}");
        let producer = client.producer(ProducerOptions::default().compress(compress));
        let message = Message::new(&address, text.clone()).key("k").header("h", "v");
        producer.send(message).await.unwrap();
        sealed.push(sealed_bytes(&client, &address).await);
        let mut consumer = client.subscribe(&address, SubscribeOptions::default()).await.unwrap();
        let received = tokio::time::timeout(Duration::from_secs(10), consumer.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!(received.body, text);
        assert_eq!(received.key.as_deref(), Some(&b"k"[..]));
        received.ack().await.unwrap();
        consumer.close().await;
        producer.close().await;
    }
    assert!(sealed[0] > text.len() as u64 && sealed[1] < text.len() as u64 / 10, "{sealed:?}");
    client.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn throughput_is_plausible() {
    let node = start();
    let client = connect(&node).await;
    let count: u64 =
        std::env::var("LOAD_MESSAGES").ok().and_then(|n| n.parse().ok()).unwrap_or(100_000);
    let began = Instant::now();
    let receiver = {
        let client = client.clone();
        tokio::spawn(async move {
            let options = SubscribeOptions::default().credit_messages(4096).credit_bytes(32 << 20);
            let mut consumer = client.subscribe("load", options).await.unwrap();
            let mut acks = std::collections::VecDeque::new();
            for _ in 0..count {
                let received = consumer.next().await.unwrap().unwrap();
                acks.push_back(received.ack_later());
                if acks.len() > 2048 {
                    acks.pop_front().unwrap().await.unwrap();
                }
            }
            for ack in acks {
                ack.await.unwrap();
            }
            consumer.close().await;
        })
    };
    let mut senders = Vec::new();
    for _ in 0..4 {
        let client = client.clone();
        senders.push(tokio::spawn(async move {
            let producer = client.producer(ProducerOptions::default().in_flight(256));
            let mut pending = std::collections::VecDeque::new();
            for _ in 0..count / 4 {
                pending.push_back(
                    producer.enqueue(Message::new("load", vec![7u8; 1024])).await.unwrap(),
                );
                if pending.len() > 200 {
                    pending.pop_front().unwrap().await.unwrap();
                }
            }
            for one in pending {
                one.await.unwrap();
            }
        }));
    }
    for sender in senders {
        sender.await.unwrap();
    }
    let published = began.elapsed();
    receiver.await.unwrap();
    let all = began.elapsed();
    eprintln!(
        "published {:.0}/s, all {:.0}/s",
        count as f64 / published.as_secs_f64(),
        count as f64 / all.as_secs_f64()
    );
    assert!(all < Duration::from_secs(60), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_takeover_of_a_named_producer_fences_the_previous_one() {
    let node = start();
    let (first, second) = (connect(&node).await, connect(&node).await);
    let message = |body: &str| Message::new("tills.sales", body.to_owned());
    let old = first.named_producer("till-7", ProducerOptions::default()).await.unwrap();
    old.send(message("one")).await.unwrap();
    let new = second.named_producer("till-7", ProducerOptions::default()).await.unwrap();
    old.send(message("two")).await.expect("an epoch fences from its first message on");
    new.send(message("three")).await.unwrap();
    for _ in 0..2 {
        let refused = old.send(message("never")).await.unwrap_err();
        assert_eq!(refused.code(), "fenced", "{refused}");
    }
    new.send(message("four")).await.unwrap();
    let seen = first.peek("tills.sales", None).await.unwrap();
    let bodies: Vec<&[u8]> = seen.iter().map(|seen| &seen.body[..]).collect();
    assert_eq!(bodies, [&b"one"[..], b"two", b"three", b"four"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_and_exhausted_keys_keep_the_producer_epoch_and_the_order() {
    let node = start();
    let mut options = Options::new(vec![node.client.clone()], node.keyring.clone());
    options.key_limits = KeyLimits { messages: 3, ..KeyLimits::default() };
    let (client, reader) = (SwarmMq::connect(options).await.unwrap(), connect(&node).await);
    for (order, name) in [(Order::Total, "total"), (Order::Key, "key")] {
        let address = format!("keys.{name}");
        let with = ProducerOptions::default().order(order);
        let named = client.named_producer(&format!("till-{name}"), with.clone()).await.unwrap();
        let unnamed = client.producer(with);
        let mut pending = Vec::new();
        for n in 0..600u32 {
            if n % 50 == 49 {
                // Replace the keys while messages are in flight.
                let mut rotate = node.dev.command(&["access", "rotate"]);
                let rotated = tokio::task::spawn_blocking(move || rotate.output().unwrap());
                crate::cluster::ok(&rotated.await.unwrap());
            }
            for (who, producer) in [(b'n', &named), (b'u', &unnamed)] {
                let body = [&[who][..], &n.to_be_bytes()].concat();
                pending.push(
                    producer.enqueue(Message::new(&address, body).key("anna")).await.unwrap(),
                );
            }
        }
        let mut producers = BTreeSet::new();
        for one in pending {
            let receipt = one.await.unwrap();
            assert!(!receipt.duplicate);
            producers.insert((receipt.id.producer, receipt.id.epoch));
        }
        assert_eq!(producers.len(), 2, "each has one epoch");
        let mut consumer = reader.subscribe(&address, SubscribeOptions::default()).await.unwrap();
        let mut next = BTreeMap::from([(b'n', 0), (b'u', 0)]);
        for _ in 0..1200 {
            let received =
                tokio::time::timeout(Duration::from_secs(20), consumer.next()).await.unwrap();
            let received = received.unwrap().unwrap();
            let n = u32::from_be_bytes(received.body[1..].try_into().unwrap());
            let next = next.get_mut(&received.body[0]).unwrap();
            assert_eq!((n, received.attempt), (*next, 1), "{order:?}");
            *next += 1;
            received.ack().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipts_work_in_another_client_after_the_node_has_crashed() {
    let (node, minute) = (start(), Duration::from_secs(60));
    let client = connect(&node).await;
    let options = ProducerOptions::default().order(Order::None);
    let producer = client.producer(options);
    producer.send(Message::new("jobs", "first")).await.unwrap();
    let jobs = client.puller("jobs", "default").await.unwrap();
    let first = jobs.receive(10, minute, minute).await.unwrap().remove(0).unwrap();
    assert_eq!((&first.message.body[..], first.attempt), (&b"first"[..], 1));
    assert_eq!(jobs.receive(0, minute, minute).await.unwrap_err().code(), "limit");

    // A call that was given up must not keep the next message.
    let given_up = tokio::time::timeout(Duration::from_millis(50), jobs.receive(1, minute, minute));
    assert!(given_up.await.is_err());
    let waiting = jobs.receive_as(PullId(7), 10, minute, minute);
    let (second, sent) = tokio::join!(waiting, producer.send(Message::new("jobs", "second")));
    let second = sent.and(second).unwrap().remove(0).unwrap();
    assert_eq!(second.attempt, 1);
    client.close().await;

    node.dev.crash_and_start();
    let client = connect(&node).await;
    let jobs = client.puller("jobs", "default").await.unwrap();
    assert_eq!(jobs.receive(10, Duration::ZERO, minute).await.unwrap(), []);
    let again = jobs.receive_as(PullId(7), 10, Duration::ZERO, minute).await.unwrap();
    assert_eq!(again[0].as_ref().unwrap().receipt, second.receipt);
    let receipt: LeaseReceipt = first.receipt.to_string().parse().unwrap();
    assert_eq!(client.ack(&receipt).await, Ok(ReceiptStatus::Done));
    assert_eq!(client.ack(&receipt).await, Ok(ReceiptStatus::Gone));
    assert_eq!(client.set_lease(&second.receipt, Duration::ZERO).await, Ok(ReceiptStatus::Done));
    let third = jobs.receive(10, minute / 2, minute).await.unwrap().remove(0).unwrap();
    assert_eq!((third.message.id, third.attempt), (second.message.id, 2));
    assert_eq!(client.ack(&second.receipt).await, Ok(ReceiptStatus::Stale));
}

/// P2. A crash finds some requests on the disk but unconfirmed, so the client repeats them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_gets_its_own_reply_while_the_node_crashes() {
    let node = start();
    let client = connect(&node).await;
    let requests = client.subscribe("echo", SubscribeOptions::default()).await.unwrap();
    let producer = client.producer(ProducerOptions::default());
    let responder = requests.run(64, move |request| {
        let producer = producer.clone();
        async move {
            producer.reply(&request.reply_to().unwrap(), request.body.clone()).await?;
            Ok(())
        }
    });
    tokio::spawn(responder.into_future());
    let (mut calls, mut numbers) = (tokio::task::JoinSet::new(), 0..);
    for replies in 1..=1_600 {
        for number in numbers.by_ref().take(64 - calls.len()) {
            let (client, body) = (client.clone(), format!("request {number}"));
            let message = Message::new("echo", body.clone());
            let message = if number % 2 == 0 { message.dedup_key(body.clone()) } else { message };
            calls.spawn(async move {
                let reply = client.request_with(message, Duration::from_secs(120)).await;
                assert_eq!(reply.unwrap().body, body);
            });
        }
        calls.join_next().await.unwrap().unwrap();
        if replies % 200 == 0 {
            node.dev.crash_and_start();
        }
    }
    calls.join_all().await;
}
