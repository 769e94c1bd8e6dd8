//! Measures a front end on this machine, which takes any credentials.
//!
//! ```sh
//! swarmmq dev up --nodes 3 --sqs && eval "$(swarmmq dev env)"
//! cargo run --release -p swarmmq-sqs --example measure_sqs -- load PID   # or: latency, polls
//! ```
//!
//! `PID` is that of the front end: see `swarmmq dev status`. `polls` needs `ulimit -n 11000`.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::time::{Duration, Instant};

use futures_util::future::{select_all, try_join_all};
use serde_json::{Value, json};
use swarmmq_client::{Message, SwarmMq};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const PERIOD: Duration = Duration::from_secs(10);
const BATCH: usize = 10;
const BODY_BYTES: usize = 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["load", pid] => load(pid).await,
        ["polls", pid] => polls(pid).await,
        ["latency", ..] => latency().await,
        _ => Err("name one of: load PID, polls PID, latency".into()),
    }
}

/// One connection, for one queue.
struct Caller(BufReader<TcpStream>, &'static str);

impl Caller {
    async fn connect(queue: &'static str) -> Result<Self> {
        let endpoint = std::env::var("AWS_ENDPOINT_URL_SQS")?;
        let stream = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream), queue))
    }

    async fn create(queue: &'static str) -> Result<Self> {
        let mut caller = Self::connect(queue).await?;
        caller.call("CreateQueue", json!({"QueueName": queue})).await?;
        Ok(caller)
    }

    async fn request(&mut self, action: &str, mut parameters: Value) -> Result {
        parameters["QueueUrl"] = self.1.into();
        let body = parameters.to_string();
        let head = format!("X-Amz-Target: AmazonSQS.{action}\r\nContent-Length: {}", body.len());
        Ok(self.0.write_all(format!("POST / HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes()).await?)
    }

    async fn response(&mut self) -> Result<Value> {
        let mut head = String::new();
        while self.0.read_line(&mut head).await? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.ok_or("no response")?.parse()?];
        self.0.read_exact(&mut body).await?;
        let result: Value = serde_json::from_slice(&body)?;
        let is_done = head.starts_with("HTTP/1.1 200") && result["Failed"][0].is_null();
        if is_done { Ok(result) } else { Err(result.to_string().into()) }
    }

    async fn call(&mut self, action: &str, parameters: Value) -> Result<Value> {
        self.request(action, parameters).await?;
        self.response().await
    }

    /// Sends a batch, and receives and deletes as many messages.
    async fn cycle(&mut self) -> Result {
        let entry =
            |id: usize| json!({"Id": id.to_string(), "MessageBody": "x".repeat(BODY_BYTES)});
        let entries: Vec<Value> = (0..BATCH).map(entry).collect();
        self.call("SendMessageBatch", json!({"Entries": entries})).await?;
        let mut left = BATCH;
        while left > 0 {
            let wanted = json!({"MaxNumberOfMessages": left, "WaitTimeSeconds": 5});
            let received = self.call("ReceiveMessage", wanted).await?;
            let messages = received["Messages"].as_array().ok_or("nothing arrived")?;
            let entry = |(id, it): (usize, &Value)| json!({"Id": id.to_string(), "ReceiptHandle": it["ReceiptHandle"]});
            let entries: Vec<Value> = messages.iter().enumerate().map(entry).collect();
            left -= entries.len();
            self.call("DeleteMessageBatch", json!({"Entries": entries})).await?;
        }
        Ok(())
    }
}

/// Processor time of a process, and its resident MB.
fn usage(pid: &str) -> Result<(Duration, u64)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let field = |at: usize| Result::Ok(stat.split(' ').nth(at).ok_or("too short")?.parse::<u64>()?);
    Ok((Duration::from_millis(10 * (field(13)? + field(14)?)), field(23)? * 4096 / 1_000_000))
}

fn report(what: &str, mut times: Vec<Duration>) {
    times.sort();
    let at = |percent: usize| times[times.len() * percent / 100];
    println!("{what}: median {:.2?}, p99 {:.2?}", at(50), at(99));
}

async fn load(pid: &str) -> Result {
    Caller::create("load").await?;
    let (before, began) = (usage(pid)?.0, Instant::now());
    let caller = async || {
        let (mut caller, mut count) = (Caller::connect("load").await?, 0);
        while began.elapsed() < PERIOD {
            caller.cycle().await?;
            count += BATCH as u32;
        }
        Result::Ok(count)
    };
    let count: u32 = try_join_all((0..32).map(|_| caller())).await?.into_iter().sum();
    let (rate, cost) = (f64::from(count) / began.elapsed().as_secs_f64(), usage(pid)?.0 - before);
    println!("{rate:.0} messages a second, {:.1?} of the front end's CPU each", cost / count);
    Ok(())
}

/// The same cycle through the front end and with the library, by turns.
async fn latency() -> Result {
    let (mut caller, client) = (Caller::create("latency").await?, SwarmMq::from_env().await?);
    let (producer, puller) =
        (client.producer(Default::default()), client.puller("sqs.latency", "default").await?);
    let (mut through, mut native) = (Vec::new(), Vec::new());
    for _ in 0..2000 {
        let began = Instant::now();
        caller.cycle().await?;
        through.push(began.elapsed());
        let (began, mut left) = (Instant::now(), BATCH);
        let send = |_| producer.send(Message::new("sqs.latency", "x".repeat(BODY_BYTES)));
        try_join_all((0..BATCH).map(send)).await?;
        while left > 0 {
            let pulled = puller.receive(left as u16, PERIOD, PERIOD).await?;
            let pulled = pulled.into_iter().collect::<std::result::Result<Vec<_>, _>>()?;
            left -= try_join_all(pulled.iter().map(|one| client.ack(&one.receipt))).await?.len();
        }
        native.push(began.elapsed());
    }
    report("send, receive and delete through the front end", through);
    report("the same with the library", native);
    Ok(())
}

async fn polls(pid: &str) -> Result {
    let (mut sender, mut waiting) = (Caller::create("polls").await?, Vec::new());
    let poll = json!({"WaitTimeSeconds": 20});
    for _ in 0..10_000 {
        let mut caller = Caller::connect("polls").await?;
        caller.request("ReceiveMessage", poll.clone()).await?;
        waiting.push(caller);
    }
    // In 20 s each of them ends once, and is renewed.
    let (before, began) = (usage(pid)?.0, Instant::now());
    for caller in &mut waiting {
        caller.response().await?;
        caller.request("ReceiveMessage", poll.clone()).await?;
    }
    let (after, megabytes) = usage(pid)?;
    let share = 100.0 * (after - before).as_secs_f64() / began.elapsed().as_secs_f64();
    println!("10,000 long polls: {megabytes} MB, {share:.1} % of a CPU");
    let mut times = Vec::new();
    for _ in 0..200 {
        let began = Instant::now();
        sender.call("SendMessage", json!({"MessageBody": "x"})).await?;
        // Those that have waited longest are served first.
        let first = waiting.iter_mut().take(256).map(|it| Box::pin(it.0.fill_buf()));
        let at = select_all(first).await.1;
        times.push(began.elapsed());
        waiting.remove(at).response().await?.get("Messages").ok_or("a poll has ended empty")?;
    }
    report("from a send to the end of a long poll", times);
    Ok(())
}
