//! Callers use a standard and a FIFO queue at random, through two SQS front ends, while those and
//! the nodes are killed. The reference model judges what they were told (`crates/model`).
//!
//! `SWARMMQ_TEST_SEED` and `SWARMMQ_TEST_SECONDS` mean the same as in `random_use`.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::Stdio,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use swarmmq_model::history::{
    Call, Delivery, History, Operation, Order, Outcome, Position, Settings, Settlement, Start,
    Suspects, Timing,
};
use swarmmq_protocol::split_mix;

use crate::{
    cluster::{Dev, Running, ok, until},
    nodes::PATIENCE,
};

const FIFO: &str = "q.fifo";
const QUEUES: [(&str, Order); 2] = [("q", Order::None), (FIFO, Order::Key)];
const GROUP: &str = "default";
/// Calls between two faults.
const CALLS_PER_ROUND: u64 = 120;
/// Time after a failed call in which the cluster may still carry it out. A majority always runs.
const AFTERMATH: Duration = Duration::from_secs(10);
/// The sequence number of offset 0.
const SEQUENCE_BASE: u64 = 10_u64.pow(19);

/// What a caller was told.
enum Reply {
    Done(Value),
    /// Status 400, with this text.
    Refused(String),
    /// No front end took the request.
    Unsent,
    Unknown,
}

/// A received message.
#[derive(Clone)]
struct Held {
    delivery: u64,
    handle: Value,
    /// Its lease certainly lasts until then.
    holds_until: Duration,
}

struct Run {
    started: Instant,
    endpoints: Mutex<[String; 2]>,
    history: Mutex<History>,
    /// Last number given to a message, delivery or receive.
    number: AtomicU64,
    calls: AtomicU64,
    is_over: AtomicBool,
}

/// One thread of an application.
struct Caller<'a> {
    run: &'a Run,
    queue: &'static str,
    random: u64,
    held: Vec<Held>,
}

#[test]
#[ignore = "long"]
fn random_use_of_sqs_keeps_the_promises() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let started = Instant::now();
    for seed in setting("SWARMMQ_TEST_SEED", 1).. {
        let history = history_of(seed);
        let violations = swarmmq_model::check(&history);
        violations.iter().take(5).for_each(|violation| eprintln!("{violation}"));
        assert!(violations.is_empty(), "seed {seed}: {} violations", violations.len());
        let count =
            |is: fn(&Operation) -> bool| history.operations.iter().filter(|it| is(it)).count();
        let again = count(|it| matches!(&it.call, Call::Deliver(one) if one.attempt > 1));
        let unsure = count(|it| matches!(it.call, Call::Uncollected(_)));
        let all = history.operations.len();
        eprintln!("seed {seed}: {all} operations, {again} redeliveries, {unsure} unsure receives");
        assert!(again >= 20, "seed {seed} shows nothing");
        if started.elapsed().as_secs() >= setting("SWARMMQ_TEST_SECONDS", 0) {
            break;
        }
    }
}

fn front_end(dev: &Dev) -> (Running, String) {
    let mut command =
        dev.command(&["sqs", "--any-credentials", "--listen", "127.0.0.1:0", "--json"]);
    let mut process = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let endpoint = serde_json::from_str::<Value>(&line).unwrap()["endpoint"].clone();
    (process, endpoint.as_str().unwrap().strip_prefix("http://").unwrap().to_owned())
}

fn history_of(seed: u64) -> History {
    let dev = Dev::up_with(3, &["--shards", "4", "--insecure-plaintext"]);
    let mut fronts = [front_end(&dev), front_end(&dev)];
    let endpoints = Mutex::new([0, 1].map(|at| fronts[at].1.clone()));
    let (history, number, calls, is_over) = Default::default();
    let run = &Run { started: Instant::now(), endpoints, history, number, calls, is_over };
    let caller = |at: u64| Caller {
        run,
        queue: QUEUES[at as usize % 2].0,
        random: seed << 8 | at,
        held: Vec::new(),
    };
    (0..2).for_each(|at| caller(at).create(QUEUES[at as usize].1));
    thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|at| scope.spawn(move || caller(at).work())).collect();
        let next_round = || {
            let wanted = run.calls.load(Relaxed) + CALLS_PER_ROUND;
            let has_failed = || threads.iter().any(|thread| thread.is_finished());
            until("calls", 4 * PATIENCE, || run.calls.load(Relaxed) >= wanted || has_failed());
        };
        let faults = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in seed..seed + 4 {
                let (node, at) = ((1 + round % 3).to_string(), round as usize % 2);
                next_round();
                ok(&dev.run(&["dev", "kill", &node]));
                fronts[at].0.0.kill().unwrap();
                next_round();
                fronts[at] = front_end(&dev);
                run.endpoints.lock().unwrap()[at] = fronts[at].1.clone();
                ok(&dev.run(&["dev", "start", &node]));
            }
        }));
        // The scope waits for the callers, also after a panic.
        run.is_over.store(true, Relaxed);
        faults.unwrap();
    });
    dev.wait_whole();
    thread::scope(|scope| (0..2).for_each(|at| drop(scope.spawn(move || caller(at).drain()))));
    std::mem::take(&mut run.history.lock().unwrap())
}

impl Caller<'_> {
    fn below(&mut self, limit: u64) -> u64 {
        split_mix::next(&mut self.random) % limit
    }

    fn now(&self) -> Duration {
        self.run.started.elapsed()
    }

    fn next_number(&self) -> u64 {
        self.run.number.fetch_add(1, Relaxed) + 1
    }

    fn record(&self, call: Call, (invoked, completed): (Duration, Duration), outcome: Outcome) {
        let operation =
            Operation { address: self.queue.to_owned(), call, invoked, completed, outcome };
        self.run.history.lock().unwrap().operations.push(operation);
    }

    /// Calls one of the front ends, once.
    fn call(&mut self, action: &str, mut parameters: Value) -> Reply {
        let at = self.below(2) as usize;
        let endpoint = self.run.endpoints.lock().unwrap()[at].clone();
        let Ok(mut stream) = TcpStream::connect(endpoint) else { return Reply::Unsent };
        self.run.calls.fetch_add(1, Relaxed);
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        parameters["QueueUrl"] = self.queue.into();
        let (body, mut response) = (parameters.to_string(), String::new());
        let head = format!("X-Amz-Target: AmazonSQS.{action}\r\nContent-Length: {}", body.len());
        let request = format!("POST / HTTP/1.1\r\nConnection: close\r\n{head}\r\n\r\n{body}");
        if let Err(error) =
            stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response))
        {
            assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "{action} hangs");
        }
        let Some((head, body)) = response.split_once("\r\n\r\n") else { return Reply::Unknown };
        match &head[9..12] {
            "200" => Reply::Done(serde_json::from_str(body).unwrap_or_default()),
            "400" => Reply::Refused(body.to_owned()),
            "500" | "503" => Reply::Unknown,
            _ => panic!("{action}: {response}"),
        }
    }

    fn create(&mut self, order: Order) {
        let settings =
            Settings { order, attempts_max: u32::MAX, frees_names: false, keeps_settled: false };
        self.run.history.lock().unwrap().addresses.insert(self.queue.to_owned(), settings);
        let attributes = if self.queue == FIFO { json!({"FifoQueue": "true"}) } else { json!({}) };
        let invoked = self.now();
        let reply =
            self.call("CreateQueue", json!({"QueueName": self.queue, "Attributes": attributes}));
        assert!(matches!(reply, Reply::Done(_)));
        self.record(
            Call::CreateGroup(GROUP.into(), Start::Oldest),
            (invoked, self.now()),
            Outcome::Done,
        );
    }

    fn work(&mut self) {
        while !self.run.is_over.load(Relaxed) {
            match self.below(20) {
                0..6 => self.send(),
                6..9 => _ = self.receive(1),
                _ if self.held.is_empty() => {}
                choice => {
                    // Mostly in the order of the receive.
                    let at = if choice % 4 == 0 { self.below(self.held.len() as u64) } else { 0 };
                    let held = self.held.remove(at as usize);
                    match choice {
                        9..15 => self.delete(&held),
                        15..19 => self.change_visibility(held),
                        _ => {}
                    }
                }
            }
        }
    }

    fn send(&mut self) {
        let (message, choice, invoked) = (self.next_number(), self.below(40), self.now());
        let (key, is_fifo) = (format!("k{}", choice % 8), self.queue == FIFO);
        let dedup_key =
            is_fifo.then(|| if choice < 6 { format!("d{choice}") } else { message.to_string() });
        let delay = (!is_fifo && choice < 4).then_some(Duration::from_millis(750));
        let mut parameters = json!({"MessageBody": message.to_string(), "MessageGroupId": key});
        dedup_key.iter().for_each(|id| parameters["MessageDeduplicationId"] = id.as_str().into());
        delay.iter().for_each(|_| parameters["DelaySeconds"] = 1.into());
        let (outcome, position, completed) = match self.call("SendMessage", parameters) {
            Reply::Done(sent) => (Outcome::Done, position_of(&sent), self.now()),
            Reply::Unknown => (Outcome::Unknown, None, self.now() + AFTERMATH),
            Reply::Unsent => return,
            Reply::Refused(why) => panic!("{why}"),
        };
        let timing = Timing { delay, ttl: None };
        let (key, priority) = (Some(key), Default::default());
        let call = Call::Publish { message, key, dedup_key, position, timing, priority };
        self.record(call, (invoked, completed), outcome);
    }

    /// Returns whether the queue was empty for `wait_s` seconds.
    fn receive(&mut self, wait_s: u64) -> bool {
        let (lease, most) = (Duration::from_secs(2 + self.below(2)), 1 + self.below(6));
        let (invoked, batch) = (self.now(), self.next_number());
        let parameters = json!({
            "MaxNumberOfMessages": most,
            "WaitTimeSeconds": wait_s,
            "VisibilityTimeout": lease.as_secs(),
            "MessageSystemAttributeNames": ["All"],
        });
        let reply = self.call("ReceiveMessage", parameters);
        let (completed, holds_until) = (self.now(), invoked + lease * 3 / 4);
        // The front end repeats a pull whose node is killed. It can miss a shard then, or be late.
        if matches!(reply, Reply::Unknown) || completed > holds_until {
            let during = (invoked, completed + lease + AFTERMATH);
            self.record(Call::Uncollected(GROUP.into()), during, Outcome::Unknown);
        }
        let messages = match reply {
            Reply::Done(received) => received["Messages"].as_array().cloned().unwrap_or_default(),
            Reply::Unknown | Reply::Unsent => return false,
            Reply::Refused(why) => panic!("{why}"),
        };
        for message in &messages {
            let id = self.next_number();
            let delivery = Delivery {
                id,
                group: GROUP.into(),
                consumer: batch,
                message: number_in(&message["Body"]),
                position: position_of(&message["Attributes"]),
                attempt: number_in(&message["Attributes"]["ApproximateReceiveCount"]) as u32,
                holds_until,
                is_begun: true,
                suspects: Suspects::One,
                // So the model takes the order within the response as that of the leases.
                is_only_consumer: self.queue == FIFO,
                batch: Some(batch),
            };
            self.record(Call::Deliver(delivery), (invoked, completed), Outcome::Done);
            self.held.push(Held {
                delivery: id,
                handle: message["ReceiptHandle"].clone(),
                holds_until,
            });
        }
        messages.is_empty()
    }

    /// Uses a handle. A success says that it has acted only while its lease lasts.
    fn use_handle(&mut self, action: &str, parameters: Value, (held, call): (&Held, Call)) -> bool {
        let (invoked, reply, completed) = (self.now(), self.call(action, parameters), self.now());
        let (outcome, latest) = match &reply {
            Reply::Done(_) if completed < held.holds_until => (Outcome::Done, completed),
            Reply::Done(_) => (Outcome::Unknown, completed),
            Reply::Refused(why) => {
                assert!(why.contains("has expired") || why.contains("not available"), "{why}");
                (Outcome::Failed, completed)
            }
            Reply::Unknown => (Outcome::Unknown, completed + AFTERMATH),
            Reply::Unsent => return false,
        };
        self.record(call, (invoked, latest), outcome);
        matches!(reply, Reply::Done(_))
    }

    fn delete(&mut self, held: &Held) {
        let settlement = if self.queue == FIFO { Settlement::Ack } else { Settlement::LateAck };
        let call = (held, Call::Settle(held.delivery, settlement));
        // A FIFO queue confirms no deletion of a message that comes again.
        if self.use_handle("DeleteMessage", json!({"ReceiptHandle": held.handle}), call)
            && self.queue == FIFO
        {
            self.record(Call::Gone(held.delivery), (self.now(), self.now()), Outcome::Done);
        }
    }

    fn change_visibility(&mut self, held: Held) {
        let seconds = [0, 0, 1, 3][self.below(4) as usize];
        let end = self.now() + Duration::from_secs(seconds) * 3 / 4;
        let call = match seconds {
            0 => Call::Settle(held.delivery, Settlement::Nack(Duration::ZERO)),
            _ => Call::SetLease(held.delivery, end),
        };
        let parameters = json!({"ReceiptHandle": held.handle, "VisibilityTimeout": seconds});
        self.use_handle("ChangeMessageVisibility", parameters, (&held, call));
        // Its next use may come too late.
        self.held.push(Held { holds_until: held.holds_until.min(end), ..held });
    }

    /// Deletes everything that still arrives. Then nothing may be left.
    fn drain(&mut self) {
        let deadline = self.now() + Duration::from_secs(120);
        loop {
            assert!(self.now() < deadline, "deliveries do not end");
            let invoked = self.now();
            if self.receive(5) {
                let half = (invoked + self.now()) / 2;
                return self.record(Call::Idle(GROUP.into()), (half, self.now()), Outcome::Done);
            }
            std::mem::take(&mut self.held).iter().for_each(|held| self.delete(held));
        }
    }
}

fn number_in(text: &Value) -> u64 {
    text.as_str().unwrap().parse().unwrap()
}

/// A FIFO queue lies in one shard. Other messages have no known place.
fn position_of(fields: &Value) -> Option<Position> {
    let number = number_in(fields.get("SequenceNumber")?);
    Some(Position { shard: 0, offset: number - SEQUENCE_BASE })
}
