//! The Rust driver of `bench/breadth`: `measure_paths NAME=VALUE...` does the work of one load.
//! `load.py` there describes the arguments, and `trial.py` the lines on standard input and output.

#![allow(clippy::print_stdout, reason = "the benchmark reads the output")]

use std::{
    collections::HashMap,
    error::Error,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use swarmmq_client::{
    Bytes, Consumer, Job, JobError, Message, PendingAck, ProducerOptions, SubscribeOptions, SwarmMq,
};
use tokio::{
    io::AsyncReadExt,
    sync::{Notify, mpsc},
    task::JoinSet,
};

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// A prime, so that successive messages go to addresses that are far apart.
const STRIDE: usize = 7919;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let load = Load::from_arguments()?;
    let client = SwarmMq::from_env().await?;
    let operations = match load.work.as_str() {
        "send" => send(&client, &load).await?,
        "enqueue" => enqueue(&client, &load).await?,
        "receive" => receive(&client, &load).await?,
        "worker" | "retry" | "follow-up" | "batch" | "result" => worker(&client, &load).await?,
        "request" => request(&client, &load).await?,
        "stream" => stream(&client, &load).await?,
        "idle" => idle(&client, &load).await?,
        work => return Err(format!("no work is called {work}").into()),
    };
    pause(&format!("done {operations}")).await?;
    client.close().await;
    Ok(())
}

/// Prints the line, and waits until the benchmark has read its clocks.
async fn pause(line: &str) -> Outcome {
    println!("{line}");
    tokio::io::stdin().read_u8().await?;
    Ok(())
}

struct Load {
    work: String,
    count: usize,
    slots: usize,
    body: Bytes,
    delay: Duration,
    names: String,
    groups: usize,
    consumers: usize,
    addresses: usize,
    address: String,
}

impl Load {
    fn from_arguments() -> Outcome<Self> {
        fn parse<T: FromStr>(values: &HashMap<&str, &str>, name: &str) -> Outcome<T> {
            let value = values.get(name).and_then(|text| text.parse().ok());
            Ok(value.ok_or_else(|| format!("no valid argument {name}=VALUE"))?)
        }
        let words: Vec<String> = std::env::args().skip(1).collect();
        let values = words.iter().filter_map(|word| word.split_once('=')).collect();
        Ok(Self {
            work: parse(&values, "work")?,
            count: parse(&values, "count")?,
            slots: parse(&values, "slots")?,
            body: body(parse(&values, "body_bytes")?),
            delay: Duration::from_millis(parse(&values, "delay_ms")?),
            names: parse(&values, "names")?,
            groups: parse(&values, "groups")?,
            consumers: parse(&values, "consumers")?,
            addresses: parse(&values, "addresses")?,
            address: parse(&values, "address")?,
        })
    }

    fn message(&self, number: usize) -> Message {
        let mut message = Message::new(&self.address, self.body.clone());
        if !self.delay.is_zero() {
            message = message.delay(self.delay);
        }
        match self.names.as_str() {
            "new" => message.dedup_key(number.to_string()),
            "replace" => message.dedup_key(number.to_string()).replace(),
            _ => message,
        }
    }

    async fn subscribe(&self, client: &SwarmMq, group: &str) -> Outcome<Consumer> {
        let options = SubscribeOptions::default().group(group);
        if self.addresses == 0 {
            return Ok(client.subscribe(&self.address, options).await?);
        }
        Ok(client.subscribe_all([format!("{}.>", self.address)], options).await?)
    }
}

/// The same bytes as in `load.py`.
fn body(length: usize) -> Bytes {
    let text = "x".repeat(length.saturating_sub(r#"{"text":""}"#.len()));
    format!(r#"{{"text":"{text}"}}"#).into()
}

async fn send(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let producer = client.producer(ProducerOptions::default());
    pause("ready").await?;
    for number in 0..load.count {
        producer.send(load.message(number)).await?;
    }
    Ok(load.count)
}

async fn enqueue(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    pause("ready").await?;
    send_all(client, load).await
}

async fn send_all(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let producer = client.producer(ProducerOptions::default());
    let mut pending = Vec::with_capacity(load.count);
    for number in 0..load.count {
        pending.push(producer.enqueue(load.message(number)).await?);
    }
    for receipt in pending {
        receipt.await?;
    }
    Ok(load.count)
}

async fn acknowledge_next(consumer: &mut Consumer) -> Outcome<PendingAck> {
    Ok(consumer.next().await.ok_or("the consumer is closed")??.ack_later())
}

async fn count_committed(pending: Vec<PendingAck>) -> Outcome<usize> {
    let count = pending.len();
    for acknowledgement in pending {
        acknowledgement.await?;
    }
    Ok(count)
}

async fn receive(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    pause("ready").await?;
    let mut acknowledged = 0;
    for number in 0..load.groups {
        let group = if number == 0 { "default".to_owned() } else { format!("group-{number}") };
        let mut consumer = load.subscribe(client, &group).await?;
        let mut pending = Vec::with_capacity(load.count);
        for _ in 0..load.count {
            pending.push(acknowledge_next(&mut consumer).await?);
        }
        acknowledged += count_committed(pending).await?;
        consumer.close().await;
    }
    Ok(acknowledged)
}

/// What the jobs of a worker share.
struct Handler {
    work: String,
    next_address: String,
    count: usize,
    succeeded: AtomicUsize,
    all_succeeded: Notify,
}

impl Handler {
    async fn handle(self: Arc<Self>, job: Job) -> Result<(), JobError> {
        match self.work.as_str() {
            "retry" if job.attempt == 1 => {
                return Err(JobError::retry_in(Duration::ZERO, "the first attempt"));
            }
            "follow-up" => job.send(Message::new(&self.next_address, job.body.clone())).await?,
            "result" => job.set_result(job.body.clone())?,
            _ => {}
        }
        if self.succeeded.fetch_add(1, Ordering::Relaxed) + 1 == self.count {
            self.all_succeeded.notify_one();
        }
        Ok(())
    }
}

async fn worker(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let handler = Arc::new(Handler {
        work: load.work.clone(),
        next_address: format!("{}-next", load.address),
        count: load.count,
        succeeded: AtomicUsize::new(0),
        all_succeeded: Notify::new(),
    });
    let next_count = match load.work.as_str() {
        "follow-up" => load.count as u64,
        "batch" => 1,
        _ => 0,
    };
    pause("ready").await?;
    let consumer = load.subscribe(client, "default").await?;
    let shared = Arc::clone(&handler);
    let worker = consumer.run(load.slots, move |job| Arc::clone(&shared).handle(job));
    worker.until(handler.all_succeeded.notified()).await?;
    let mut stored = 0;
    while stored < next_count {
        stored = client.address_info(&handler.next_address).await?.messages;
    }
    Ok(handler.succeeded.load(Ordering::Relaxed))
}

async fn request(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let producer = client.producer(ProducerOptions::default());
    let responder = load.subscribe(client, "default").await?.run(load.slots, move |job: Job| {
        let producer = producer.clone();
        async move {
            let requester = job.reply_to().ok_or_else(|| JobError::dead_letter("no request"))?;
            producer.reply(&requester, job.body.clone()).await?;
            Ok(())
        }
    });
    pause("ready").await?;
    let mut requesters = JoinSet::new();
    for first in 0..load.slots {
        let share = (first..load.count).step_by(load.slots).len();
        requesters.spawn(repeat(client.clone(), load.address.clone(), load.body.clone(), share));
    }
    let mut replies = Vec::new();
    responder.until(async { replies = requesters.join_all().await }).await?;
    replies.into_iter().sum()
}

async fn repeat(client: SwarmMq, address: String, body: Bytes, count: usize) -> Outcome<usize> {
    for _ in 0..count {
        if client.request(&address, body.clone()).await?.body != body {
            return Err("a reply differs from its request".into());
        }
    }
    Ok(count)
}

async fn stream(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let (sender, mut acknowledgements) = mpsc::channel(load.count);
    let mut consumers = JoinSet::new();
    for _ in 0..load.consumers {
        consumers.spawn(forward(load.subscribe(client, "default").await?, sender.clone()));
    }
    pause("ready").await?;
    send_all(client, load).await?;
    let mut pending = Vec::with_capacity(load.count);
    for _ in 0..load.count {
        pending.push(acknowledgements.recv().await.ok_or("all consumers are closed")??);
    }
    // The consumers stay until the process exits, so that their closing is not timed.
    consumers.detach_all();
    count_committed(pending).await
}

/// Passes on each acknowledgement, and the first error.
async fn forward(mut consumer: Consumer, to: mpsc::Sender<Outcome<PendingAck>>) {
    loop {
        let acknowledgement = acknowledge_next(&mut consumer).await;
        let has_failed = acknowledgement.is_err();
        if to.send(acknowledgement).await.is_err() || has_failed {
            return;
        }
    }
}

async fn idle(client: &SwarmMq, load: &Load) -> Outcome<usize> {
    let producer = client.producer(ProducerOptions::default());
    let mut consumer = load.subscribe(client, "default").await?;
    let mut deliver = async |number: usize| {
        let address = format!("{}.{}", load.address, number * STRIDE % load.addresses);
        producer.send(Message::new(&address, load.body.clone())).await?;
        acknowledge_next(&mut consumer).await
    };
    // The first delivery shows that the subscription has started.
    deliver(0).await?.await?;
    pause("ready").await?;
    let mut pending = Vec::with_capacity(load.count);
    for number in 1..=load.count {
        pending.push(deliver(number).await?);
    }
    count_committed(pending).await
}
