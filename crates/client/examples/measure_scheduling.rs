//! Measures requests, urgent messages and delays on the cluster that the environment names.
//!
//! ```sh
//! swarmmq dev up --nodes 3 && eval "$(swarmmq dev env)"
//! cargo run --release --example measure_scheduling -- requests   # or: backlog, delays
//! ```

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::{
    collections::VecDeque,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use swarmmq_client::{
    Consumer, Message, Order, Priority, ProducerOptions, Received, SubscribeOptions, SwarmMq,
    WallTime,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const BACKLOG: u64 = 1_000_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let client = SwarmMq::from_env().await?;
    match std::env::args().nth(1).as_deref() {
        Some("requests") => requests(&client).await,
        Some("backlog") => backlog(&client).await,
        Some("delays") => delays(&client).await,
        _ => Err("name one of: requests, backlog, delays".into()),
    }
}

/// One message from its sending to its arrival, and one request with its reply, by turns.
async fn requests(client: &SwarmMq) -> Result {
    let other = SwarmMq::from_env().await?;
    let (producer, replier) =
        (client.producer(Default::default()), other.producer(Default::default()));
    let mut single = other.subscribe("measure.single", SubscribeOptions::default()).await?;
    let mut requests = other.subscribe("measure.requests", SubscribeOptions::default()).await?;
    let (mut one, mut both) = (Vec::new(), Vec::new());
    for _ in 0..2000 {
        let began = Instant::now();
        let _pending = producer.enqueue(Message::new("measure.single", "x")).await?;
        let received = next(&mut single).await?;
        one.push(began.elapsed());
        received.ack().await?;

        let began = Instant::now();
        let request =
            async { client.request("measure.requests", "x").await.map(|_| began.elapsed()) };
        let (took, replied) = tokio::join!(request, async {
            let request = next(&mut requests).await?;
            replier.reply(&request.reply_to().ok_or("no request")?, "y").await?;
            Result::Ok(request.ack().await?)
        });
        both.push(replied.and(Ok(took?))?);
    }
    report("one message", one);
    report("request and reply", both);
    Ok(())
}

/// Messages behind a backlog, while a consumer works on it with 8 messages fetched ahead.
async fn backlog(client: &SwarmMq) -> Result {
    for (address, priority) in
        [("measure.fair", Priority::Normal), ("measure.urgent", Priority::High)]
    {
        client.create_address(address, Order::None, Default::default()).await?;
        let keys = if priority == Priority::High { 1000 } else { 1 };
        fill(client, |n| Message::new(address, "").key((n % keys).to_string())).await?;
        let producer = client.producer(ProducerOptions::default());
        let mut consumer =
            client.subscribe(address, SubscribeOptions::default().prefetch(8)).await?;
        let (mut times, mut places) = (Vec::new(), Vec::new());
        for round in 0..50 {
            let began = Instant::now();
            let message = Message::new(address, "wanted").key(format!("other{round}"));
            producer.send(message.priority(priority)).await?;
            for place in 1.. {
                let received = next(&mut consumer).await?;
                let took = began.elapsed();
                received.ack().await?;
                if received.body == "wanted" {
                    times.push(took);
                    places.push(place);
                    break;
                }
            }
        }
        report(address, times);
        report("  its place among the deliveries", places);
    }
    Ok(())
}

/// A thousand messages are due in each second. Kill the leader of the address meanwhile.
async fn delays(client: &SwarmMq) -> Result {
    let mut consumer = client.subscribe("measure.delays", SubscribeOptions::default()).await?;
    let first_ms = now().as_millis() as u64 + 15_000;
    let due = |n: u64| Message::new("measure.delays", n.to_string()).at(WallTime(first_ms + n));
    fill(client, due).await?;
    let mut expected = 0..;
    for period in 0..6 {
        let mut late = Vec::new();
        for n in expected.by_ref().take(5000) {
            let received = next(&mut consumer).await?;
            assert_eq!(received.body, n.to_string(), "each comes once, in order");
            late.push(now().checked_sub(Duration::from_millis(first_ms + n)).ok_or("early")?);
            drop(received.ack_later());
        }
        report(&format!("late, seconds {} to {}", period * 5, period * 5 + 5), late);
    }
    Ok(())
}

async fn fill(client: &SwarmMq, message: impl Fn(u64) -> Message) -> Result {
    let (producer, mut pending) = (client.producer(Default::default()), VecDeque::new());
    for n in 0..BACKLOG {
        pending.push_back(producer.enqueue(message(n)).await?);
        while pending.len() > if n + 1 < BACKLOG { 4096 } else { 0 } {
            pending.pop_front().expect("it is not empty").await?;
        }
    }
    Ok(())
}

async fn next(consumer: &mut Consumer) -> Result<Received> {
    Ok(consumer.next().await.ok_or("the subscription has ended")??)
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set")
}

fn report<T: Ord + std::fmt::Debug>(what: &str, mut all: Vec<T>) {
    all.sort();
    let [median, p99, most] = [50, 99, 100].map(|percent| &all[(all.len() - 1) * percent / 100]);
    println!("{what}: median {median:.1?}, p99 {p99:.1?}, most {most:.1?}");
}
