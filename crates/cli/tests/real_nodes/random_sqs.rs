//! Callers use queues and topics at random, through SQS front ends, while those and the nodes are
//! killed. The reference model judges what they were told (`crates/model`).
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
    cluster::{Dev, Running, last, ok, until},
    nodes::PATIENCE,
};

/// Its callers have a key for it alone, and its dead-letter queue is full until the end.
const REDRIVEN: &str = "jobs";
const DEAD: &str = "dead";
const RECEIVES_MAX: u32 = 2;
/// Each queue, after what its callers send to. The model takes a queue of a topic as its group.
const QUEUES: [(&str, &str); 7] = [
    ("q", "q"),
    ("q.fifo", "q.fifo"),
    (REDRIVEN, REDRIVEN),
    ("t", "a"),
    ("t", "b"),
    ("t", "c"),
    ("t.fifo", "d.fifo"),
];
/// Calls between two faults.
const CALLS_PER_ROUND: u64 = 240;
/// Time after a failed call in which the cluster may still carry it out, also after an outage.
const AFTERMATH: Duration = Duration::from_secs(20);
/// The sequence number of offset 0.
const SEQUENCE_BASE: u64 = 10_u64.pow(19);

/// What a caller was told.
pub enum Reply {
    Done(Value),
    /// Status 400 or 403, with this text.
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
    /// The last one has only the key for [`REDRIVEN`].
    endpoints: Mutex<[String; 3]>,
    history: Mutex<History>,
    /// Last number given to a message, delivery or receive.
    number: AtomicU64,
    calls: AtomicU64,
    is_over: AtomicBool,
}

/// One thread of an application.
struct Caller<'a> {
    run: &'a Run,
    /// The queue or the topic that it sends to.
    source: &'static str,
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

pub fn front_end(dev: &Dev, options: &[&str]) -> (Running, String) {
    let words = ["sqs", "--any-credentials", "--listen", "127.0.0.1:0", "--json"];
    let mut command = dev.command(&[&words, options].concat());
    let mut process = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let endpoint = serde_json::from_str::<Value>(&line).unwrap()["endpoint"].clone();
    (process, endpoint.as_str().unwrap().strip_prefix("http://").unwrap().to_owned())
}

/// Calls a front end, once. With a `TopicArn` or a `Name` it is a call of SNS.
pub fn call(endpoint: &str, queue: &str, action: &str, mut parameters: Value) -> Reply {
    let Ok(mut stream) = TcpStream::connect(endpoint) else { return Reply::Unsent };
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let (head, body) = match parameters.get("TopicArn").or(parameters.get("Name")) {
        Some(_) => {
            let field = |(name, it): (_, &Value)| format!("&{name}={}", it.as_str().unwrap());
            let fields = String::from_iter(parameters.as_object().unwrap().iter().map(field));
            (String::new(), format!("Action={action}{fields}"))
        }
        None => {
            parameters["QueueUrl"] = queue.into();
            (format!("X-Amz-Target: AmazonSQS.{action}\r\n"), parameters.to_string())
        }
    };
    let (head, mut response) = (format!("{head}Content-Length: {}", body.len()), String::new());
    let request = format!("POST / HTTP/1.1\r\nConnection: close\r\n{head}\r\n\r\n{body}");
    if let Err(error) =
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response))
    {
        assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "{action} hangs");
    }
    let Some((head, body)) = response.split_once("\r\n\r\n") else { return Reply::Unknown };
    match &head[9..12] {
        "200" => Reply::Done(serde_json::from_str(body).unwrap_or_default()),
        "400" | "403" => Reply::Refused(body.to_owned()),
        "500" | "503" => Reply::Unknown,
        _ => panic!("{action}: {response}"),
    }
}

fn history_of(seed: u64) -> History {
    let dev = Dev::up_with(3, &["--shards", "4", "--insecure-plaintext"]);
    let keyring = dev.path("worker.keyring").display().to_string();
    ok(&dev.run(&["access", "add", "worker", "--allow", "use:sqs.jobs", "--out", &keyring]));
    let mut fronts = [&[][..], &[], &["--keyring", &keyring]].map(|it| front_end(&dev, it));
    let endpoints = Mutex::new([0, 1, 2].map(|at| fronts[at].1.clone()));
    let (history, number, calls, is_over) = Default::default();
    let run = &Run { started: Instant::now(), endpoints, history, number, calls, is_over };
    let caller_of = |(source, queue), at: usize| Caller {
        run,
        source,
        queue,
        random: seed << 8 | at as u64,
        held: Vec::new(),
    };
    let caller = |at: usize| caller_of(QUEUES[at % QUEUES.len()], at);
    caller_of((DEAD, DEAD), 0).done("CreateQueue", json!({"QueueName": DEAD}));
    ok(&dev.run(&["address", "set", "sqs.dead", "--backlog-bytes", "1KiB"]));
    (0..QUEUES.len()).for_each(|at| caller(at).create());
    thread::scope(|scope| {
        let threads: Vec<_> =
            (0..QUEUES.len() + 2).map(|at| scope.spawn(move || caller(at).work())).collect();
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
                fronts[at] = front_end(&dev, &[]);
                run.endpoints.lock().unwrap()[at] = fronts[at].1.clone();
                ok(&dev.run(&["dev", "start", &node]));
            }
            ["1", "2", "3"].iter().for_each(|node| ok(&dev.run(&["dev", "kill", node])));
            ok(&dev.run(&["dev", "up"]));
            next_round();
        }));
        // The scope waits for the callers, also after a panic.
        run.is_over.store(true, Relaxed);
        faults.unwrap();
    });
    ok(&dev.run(&["address", "set", "sqs.dead", "--backlog-bytes", "1GiB"]));
    dev.wait_whole();
    let forwarded = |address: &str| {
        let is_done = || {
            let groups = last(&dev.run(&["address", "info", address, "--json"]))["groups"].take();
            groups.as_array().is_some_and(|all| all.iter().all(|it| it["lag_messages"] == 0))
        };
        until(address, 4 * PATIENCE, is_done);
    };
    ["sqs.-topic.t", "sqs.-fifo-topic.t"].into_iter().for_each(forwarded);
    thread::scope(|scope| {
        (0..QUEUES.len()).for_each(|at| drop(scope.spawn(move || caller(at).drain())));
    });
    forwarded("sqs.jobs.dlq");
    caller_of((REDRIVEN, DEAD), 0).list_dead_letters();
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
            Operation { address: self.source.to_owned(), call, invoked, completed, outcome };
        self.run.history.lock().unwrap().operations.push(operation);
    }

    fn is_fifo(&self) -> bool {
        self.queue.ends_with(".fifo")
    }

    fn is_of_topic(&self) -> bool {
        self.source.starts_with('t')
    }

    fn done(&mut self, action: &str, parameters: Value) -> Value {
        let Reply::Done(result) = self.call(action, parameters) else { panic!("{action} fails") };
        result
    }

    /// Calls one of the front ends, once.
    fn call(&mut self, action: &str, parameters: Value) -> Reply {
        let is_narrow = self.queue == REDRIVEN && action != "CreateQueue";
        let at = if is_narrow { 2 } else { self.below(2) as usize };
        let endpoint = self.run.endpoints.lock().unwrap()[at].clone();
        let reply = call(&endpoint, self.queue, action, parameters);
        self.run.calls.fetch_add(u64::from(!matches!(reply, Reply::Unsent)), Relaxed);
        reply
    }

    fn create(&mut self) {
        let (is_fifo, invoked) = (self.is_fifo(), self.now());
        let (mut attempts_max, mut attributes) = (u32::MAX, json!({}));
        if is_fifo {
            attributes["FifoQueue"] = "true".into();
        } else if self.queue == REDRIVEN {
            let policy =
                json!({"deadLetterTargetArn": arn("sqs", DEAD), "maxReceiveCount": RECEIVES_MAX});
            (attempts_max, attributes["RedrivePolicy"]) = (RECEIVES_MAX, policy.to_string().into());
        }
        let order = if is_fifo { Order::Key } else { Order::None };
        let settings = Settings::new(order, attempts_max);
        self.run.history.lock().unwrap().addresses.insert(self.source.to_owned(), settings);
        self.done("CreateQueue", json!({"QueueName": self.queue, "Attributes": attributes}));
        if self.is_of_topic() {
            let (key, value) = ("Attributes.entry.1.key", "Attributes.entry.1.value");
            let topic = json!({"Name": self.source, key: "FifoTopic", value: is_fifo.to_string()});
            self.done("CreateTopic", topic);
            let subscription = json!({
                "TopicArn": arn("sns", self.source),
                "Protocol": "sqs",
                "Endpoint": arn("sqs", self.queue),
                key: "RawMessageDelivery",
                value: "true",
            });
            self.done("Subscribe", subscription);
        }
        let creation = Call::CreateGroup(self.queue.into(), Start::Oldest);
        self.record(creation, (invoked, self.now()), Outcome::Done);
    }

    /// Takes all that the dead-letter queue has, for the model to compare.
    fn list_dead_letters(&mut self) {
        let (invoked, mut letters) = (self.now(), Vec::new());
        let all = json!({"MaxNumberOfMessages": 10, "VisibilityTimeout": 600});
        while let Value::Array(messages) =
            self.done("ReceiveMessage", all.clone())["Messages"].take()
        {
            letters.extend(messages.iter().map(|it| (REDRIVEN.to_owned(), number_in(&it["Body"]))));
        }
        let different = std::collections::BTreeSet::from_iter(&letters).len();
        assert!(different == letters.len() && different > 0, "{letters:?}");
        self.record(Call::ListDeadLetters(letters), (invoked, self.now()), Outcome::Done);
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
        let (key, is_fifo) = (format!("k{}", choice % 8), self.is_fifo());
        let dedup_key =
            is_fifo.then(|| if choice < 6 { format!("d{choice}") } else { message.to_string() });
        let delay =
            (!is_fifo && !self.is_of_topic() && choice < 4).then_some(Duration::from_millis(750));
        let mut parameters = json!({"MessageBody": message.to_string(), "MessageGroupId": key});
        dedup_key.iter().for_each(|id| parameters["MessageDeduplicationId"] = id.as_str().into());
        delay.iter().for_each(|_| parameters["DelaySeconds"] = 1.into());
        if self.is_of_topic() {
            parameters["TopicArn"] = arn("sns", self.source).into();
            parameters["Message"] = message.to_string().into();
        }
        let action = if self.is_of_topic() { "Publish" } else { "SendMessage" };
        let (outcome, position, completed) = match self.call(action, parameters) {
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
            self.record(Call::Uncollected(self.queue.into()), during, Outcome::Unknown);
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
                group: self.queue.into(),
                consumer: batch,
                message: number_in(&message["Body"]),
                position: position_of(&message["Attributes"]).filter(|_| !self.is_of_topic()),
                attempt: number_in(&message["Attributes"]["ApproximateReceiveCount"]) as u32,
                holds_until,
                is_begun: true,
                suspects: Suspects::One,
                // So the model takes the order within the response as that of the leases.
                is_only_consumer: self.is_fifo(),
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

    /// Uses a handle. A success says that it has acted only while its lease lasts, and only if no
    /// earlier handle can have deleted the message.
    fn use_handle(&mut self, action: &str, parameters: Value, (held, call): (&Held, Call)) -> bool {
        let (invoked, reply, completed) = (self.now(), self.call(action, parameters), self.now());
        let may_be_gone = matches!(call, Call::Settle(_, Settlement::AckOverLaterPull));
        let (outcome, latest) = match &reply {
            Reply::Done(_) if completed < held.holds_until && !may_be_gone => {
                (Outcome::Done, completed)
            }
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
        let settlement =
            if self.is_fifo() { Settlement::Ack } else { Settlement::AckOverLaterPull };
        let call = (held, Call::Settle(held.delivery, settlement));
        // No queue confirms the deletion of a message that comes again.
        if self.use_handle("DeleteMessage", json!({"ReceiptHandle": held.handle}), call) {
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
                return self.record(
                    Call::Idle(self.queue.into()),
                    (half, self.now()),
                    Outcome::Done,
                );
            }
            std::mem::take(&mut self.held).iter().for_each(|held| self.delete(held));
        }
    }
}

pub fn arn(service: &str, name: &str) -> String {
    format!("arn:aws:{service}:us-east-1:000000000000:{name}")
}

fn number_in(text: &Value) -> u64 {
    text.as_str().unwrap().parse().unwrap()
}

/// A FIFO queue lies in one shard. Other messages have no known place.
fn position_of(fields: &Value) -> Option<Position> {
    let number = number_in(fields.get("SequenceNumber")?);
    Some(Position { shard: 0, offset: number - SEQUENCE_BASE })
}
