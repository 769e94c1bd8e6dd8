//! Uses a real cluster at random, through the command line and the library, and lets the reference
//! model judge what it was told (`crates/model`).
//!
//! `SWARMMQ_TEST_SEED` is the first seed, and `SWARMMQ_TEST_SECONDS` the time for further ones. A
//! seed fixes the order of the verbs, but not the timing of the cluster. The driver does one thing
//! at a time; leases, pauses, elections and clients that reconnect overlap with it.
//! `SWARMMQ_TEST_WITHOUT=Seek,Restore` omits verbs, to find those that a violation needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::Output,
    time::{Duration, Instant},
};

use serde_json::Value;
use swarmmq_client::{
    Consumer, Error, Message, Options, Producer, ProducerOptions, ReceiptStatus, Received, Reply,
    Seen, SubscribeOptions, SwarmMq,
};
use swarmmq_model::history::{
    Call, Delivery, History, Operation, Order, Outcome, Position, Settings, Settlement, Start,
    Suspects, Timing,
};
use swarmmq_protocol::split_mix;
use swarmmq_seal::ClientKeyring;
use tokio::task::JoinHandle;

use crate::{
    cluster::{Dev, SWARMMQ, exits, last, lines, ok, read_lines, until},
    nodes::PATIENCE,
};

/// Each address is named after its order, and so is the principal that it belongs to.
const ADDRESSES: [(&str, Order); 3] =
    [("use.total", Order::Total), ("use.key", Order::Key), ("use.none", Order::None)];
/// They inherit their first group from this wildcard. It stands for a consumer of all of them.
const ALL: &str = "use.>";
/// The address with several shards. Its messages have keys, and so no deduplication keys.
const SPREAD: &str = "use.none";
const GROUPS: [&str; 2] = ["a", "b"];
const ATTEMPTS: u32 = 3;
/// Time after a fault in which a consumer may lose its leases.
const FAILOVER: Duration = Duration::from_secs(5);
/// Longer than every pause that the workload causes, except the one of an hour.
const QUIET: Duration = Duration::from_secs(4);
/// Time in which a confirmed reply reaches its requester, in a cluster without faults.
const REPLY_TIME: Duration = Duration::from_secs(8);
/// By how much the nodes' time may differ from the driver's.
const CLOCK_ERROR: Duration = Duration::from_millis(500);
/// Bodies are large from here on: they exceed the default limit, and some a whole pull.
const LARGE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verb {
    Publish,
    Send,
    Request,
    Receive,
    ReceiveFromAll,
    Ack,
    Retry,
    RetryLate,
    Release,
    DeadLetter,
    Leave,
    Pull,
    UseReceipt,
    Work,
    Crash,
    Count,
    Redrive,
    PurgeDeadLetters,
    Seek,
    Purge,
    Move,
    RecreateGroup,
    RecreateAddress,
    Trespass,
    KillOrStart,
    RestartAll,
    Restore,
}

/// How often one seed uses each verb, in random order.
const DECK: [(Verb, usize); 27] = [
    (Verb::Publish, 50),
    (Verb::Send, 10),
    (Verb::Request, 20),
    (Verb::Receive, 110),
    (Verb::ReceiveFromAll, 24),
    (Verb::Ack, 25),
    (Verb::Retry, 20),
    (Verb::RetryLate, 4),
    (Verb::Release, 10),
    (Verb::DeadLetter, 12),
    (Verb::Leave, 10),
    (Verb::Pull, 12),
    (Verb::UseReceipt, 30),
    (Verb::Work, 10),
    (Verb::Crash, 4),
    (Verb::Count, 15),
    (Verb::Redrive, 8),
    (Verb::PurgeDeadLetters, 3),
    (Verb::Seek, 6),
    (Verb::Purge, 2),
    (Verb::Move, 6),
    (Verb::RecreateGroup, 2),
    (Verb::RecreateAddress, 1),
    (Verb::Trespass, 3),
    (Verb::KillOrStart, 4),
    (Verb::RestartAll, 1),
    (Verb::Restore, 1),
];

/// An address and one of its groups.
type Group = (&'static str, &'static str);

struct Subscription {
    number: u64,
    consumer: Consumer,
    since: Duration,
    /// No other consumer has held a message meanwhile, and this one has lost none.
    is_alone: bool,
}

/// A request whose sender still waits, or has not been asked yet.
struct Request {
    address: &'static str,
    publish: Call,
    invoked: Duration,
    timeout: Duration,
    result: JoinHandle<Result<Reply, Error>>,
}

pub struct Run {
    pub dev: Dev,
    random: u64,
    started: Instant,
    history: History,
    /// Last number given to a message, delivery or subscription.
    number: u64,
    clients: BTreeMap<&'static str, (SwarmMq, Producer)>,
    subscriptions: BTreeMap<Group, Subscription>,
    /// Each with its address, and the subscription that it came from.
    held: Vec<(&'static str, Group, u64, Received)>,
    requests: Vec<Request>,
    /// The numbers of all requests. No other message can expire.
    expiring: BTreeSet<u64>,
    /// The rare things that the run has seen.
    reached: BTreeSet<&'static str>,
    /// Receipts of pulled messages as text, each with its delivery. Some have been used.
    receipts: Vec<(Group, u64, String)>,
    /// Groups in which a puller or a lost consumer may still hold leases.
    crashed: BTreeSet<Group>,
    /// Addresses with a change that may still happen. The driver no longer knows their groups.
    abandoned: BTreeSet<&'static str>,
    down: Option<u64>,
    failover_until: Duration,
    /// Groups from before data format 4 ignore keys with order `total`. The model knows no such
    /// group, so those messages get no key.
    pub has_earlier_groups: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn random_use_keeps_the_promises() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, seconds) = (setting("SWARMMQ_TEST_SEED", 1), setting("SWARMMQ_TEST_SECONDS", 0));
    let omitted = std::env::var("SWARMMQ_TEST_WITHOUT").unwrap_or_default();
    let started = Instant::now();
    for seed in first.. {
        let mut run =
            Run::start(Dev::up_with(3, &["--shards", "4", "--insecure-plaintext"]), seed).await;
        // Most seeds omit some verbs, because a mix of everything hides rare orders.
        let verbs =
            DECK.iter().filter(|(_, count)| *count >= 25 || seed % 4 == 1 || run.below(4) > 0);
        let mut deck: Vec<Verb> = verbs.flat_map(|(verb, count)| vec![*verb; *count]).collect();
        deck.retain(|verb| !omitted.split(',').any(|name| name == format!("{verb:?}")));
        while !deck.is_empty() {
            let verb = deck.swap_remove(run.below(deck.len() as u64) as usize);
            run.step(verb).await;
        }
        let rare = [Verb::Request, Verb::Publish, Verb::ReceiveFromAll, Verb::Ack];
        let mut further = rare.into_iter().cycle().take(1000);
        while run.reached.len() < 3 && omitted.is_empty() && run.abandoned.is_empty() {
            run.step(further.next().expect("large messages and responses arrive")).await;
        }
        run.check(seed).await;
        if started.elapsed().as_secs() >= seconds {
            break;
        }
    }
}

fn outcome_of(output: &Output) -> Outcome {
    if output.status.success() {
        return Outcome::Done;
    }
    assert_ne!(output.status.code(), Some(2), "{}", last(output));
    // A recorded redrive omits the dead letters that may stay (B47). All that it lists must move.
    if last(output)["error"]["code"] == "dead_letters_stay" {
        return Outcome::Done;
    }
    if last(output)["error"]["outcome"] == "failed" { Outcome::Failed } else { Outcome::Unknown }
}

/// The order of an address, and its principal.
fn short(address: &str) -> &str {
    address.strip_prefix("use.").unwrap()
}

/// A body that says its number and its length. Its bytes depend on both and on their place.
fn body_of(number: u64, bytes: u64) -> String {
    let words = (number..).map(|word| format!("{:01024x}", split_mix::mix(word)));
    let mut body = format!("{number},{bytes},")
        + &String::from_iter(words.take(bytes.div_ceil(1024) as usize));
    body.truncate(bytes.max(32) as usize);
    body
}

/// The number of a body that must be whole.
fn number_in(body: &[u8]) -> u64 {
    let mut parts = str::from_utf8(body).unwrap().split(',').map(|it| it.parse().unwrap());
    let (number, bytes) = (parts.next().unwrap(), parts.next().unwrap());
    assert!(body == body_of(number, bytes).as_bytes(), "message {number} has changed");
    number
}

/// The group and the message of a listed dead letter.
fn letter_name(letter: &Value) -> (String, u64) {
    let text = |field: &str| letter[field].as_str().unwrap();
    (text("group").to_owned(), number_in(text("body").as_bytes()))
}

fn publish_call(
    message: u64,
    key: Option<String>,
    dedup_key: Option<String>,
    at: Option<Position>,
) -> Call {
    let (timing, priority) = Default::default();
    Call::Publish { message, key, dedup_key, position: at, timing, priority }
}

impl Run {
    /// Creates principals, addresses and groups in a new cluster.
    pub async fn start(dev: Dev, seed: u64) -> Self {
        let mut run = Self {
            dev,
            random: seed,
            started: Instant::now(),
            history: History::default(),
            number: 0,
            clients: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            held: Vec::new(),
            requests: Vec::new(),
            expiring: BTreeSet::new(),
            reached: BTreeSet::new(),
            receipts: Vec::new(),
            crashed: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            down: None,
            // Leadership is spread over the nodes after the start.
            failover_until: FAILOVER,
            has_earlier_groups: false,
        };
        let inherit = format!("group create {ALL} {}", GROUPS[0]);
        until("the wildcard has its group", PATIENCE, || {
            let output = run.cli(&inherit);
            output.status.success() || last(&output)["error"]["code"] == "exists"
        });
        for (address, order) in ADDRESSES {
            let keeps_settled = run.below(2) == 0;
            let settings = Settings { keeps_settled, ..Settings::new(order, ATTEMPTS) };
            run.history.addresses.insert(address.to_owned(), settings);
            run.add_principal(short(address));
            run.create(address);
        }
        assert!(run.abandoned.is_empty());
        run.connect().await;
        run
    }

    /// The same in a cluster that earlier runs may have used.
    pub async fn start_anew(dev: Dev, seed: u64) -> Self {
        // `start` fails if one of these was needed and has failed.
        for (address, _) in ADDRESSES.iter().filter(|(it, _)| dev.path(short(it)).exists()) {
            dev.run(&["address", "rm", address, "--yes"]);
            dev.run(&["access", "remove", short(address), "--yes"]);
            fs::remove_file(dev.path(short(address))).unwrap();
        }
        let files = fs::read_dir(dev.path("")).unwrap().map(|file| file.unwrap());
        let jobs = files.filter(|file| file.file_name().to_string_lossy().starts_with("job"));
        jobs.for_each(|job| fs::remove_file(job.path()).unwrap());
        Self::start(dev, seed).await
    }

    /// A slow sync can cause an election, which leaves the outcome unknown. The principal may then
    /// exist without a keyring, so the driver removes it and adds it again.
    fn add_principal(&self, name: &str) {
        let add =
            |out: &str| self.cli(&format!("access add {name} --allow use:use.{name} --out {out}"));
        let added = add(name);
        if added.status.code() != Some(5) {
            return ok(&added);
        }
        self.cli(&format!("access remove {name} --yes"));
        ok(&add("anew"));
        fs::rename(self.dev.path("anew"), self.dev.path(name)).unwrap();
    }

    fn verb_without_restarts(&mut self) -> Verb {
        let restarts = [Verb::KillOrStart, Verb::RestartAll, Verb::Restore];
        let verbs = DECK.iter().filter(|(verb, _)| !restarts.contains(verb));
        let deck: Vec<Verb> = verbs.flat_map(|(verb, count)| vec![*verb; *count]).collect();
        deck[self.below(deck.len() as u64) as usize]
    }

    /// Uses ten verbs of clients or operators a second.
    pub async fn use_for(&mut self, time: Duration) {
        let (until, mut pace) =
            (self.now() + time, tokio::time::interval(Duration::from_millis(100)));
        while self.now() < until {
            pace.tick().await;
            let verb = self.verb_without_restarts();
            self.step(verb).await;
        }
    }

    /// Causes a fault from which the cluster recovers by itself.
    pub fn disturb(&mut self, fault: impl FnOnce(&Dev)) {
        self.begin_fault();
        fault(&self.dev);
        self.begin_fault();
    }

    /// Uses one verb of clients or operators, with one of `programs`, while others restart nodes.
    pub async fn step_during_restarts(&mut self, programs: &[PathBuf]) {
        let verb = self.verb_without_restarts();
        self.dev.program = programs[self.below(programs.len() as u64) as usize].clone();
        self.begin_fault();
        self.step(verb).await;
        self.begin_fault();
    }

    /// Consumes what is left, and lets the model check the history.
    pub async fn check(&mut self, seed: u64) {
        self.drain().await;
        let violations = swarmmq_model::check(&self.history);
        violations.iter().take(5).for_each(|violation| eprintln!("{violation}"));
        assert!(violations.is_empty(), "seed {seed}: {} violations", violations.len());
        let done = self.history.operations.iter().filter(|one| one.outcome == Outcome::Done);
        let deliveries = done.filter(|one| matches!(one.call, Call::Deliver(_))).count();
        let Self { reached, abandoned, .. } = self;
        eprintln!(
            "seed {seed}: {deliveries} deliveries, with {reached:?}; abandoned {abandoned:?}"
        );
        assert!(deliveries >= 20, "seed {seed} shows nothing: {deliveries} deliveries");
    }

    fn below(&mut self, limit: u64) -> u64 {
        split_mix::next(&mut self.random) % limit
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn cli(&self, line: &str) -> Output {
        self.dev.run(&line.split(' ').chain(["--json"]).collect::<Vec<_>>())
    }

    fn record(&mut self, address: &str, call: Call, invoked: Duration, outcome: Outcome) {
        let completed = if outcome == Outcome::Unknown { Duration::MAX } else { self.now() };
        let address = address.to_owned();
        self.history.operations.push(Operation { address, call, invoked, completed, outcome });
    }

    async fn connect(&mut self) {
        let servers: Vec<String> = (1..=3).map(|node| self.dev.node_of(node, "client")).collect();
        let keyrings = ADDRESSES.map(|(address, _)| (address, self.dev.path(short(address))));
        for (address, path) in
            keyrings.into_iter().chain([(ALL, self.dev.directory().join("client.keyring"))])
        {
            let keyring = ClientKeyring::load(&path).unwrap();
            let client = SwarmMq::connect(Options::new(servers.clone(), keyring)).await.unwrap();
            let producer = client.producer(ProducerOptions::default());
            self.clients.insert(address, (client, producer));
        }
    }

    async fn step(&mut self, verb: Verb) {
        let (address, name) = (ADDRESSES[self.below(3) as usize].0, GROUPS[self.below(2) as usize]);
        let group = (address, name);
        self.collect_responses(false).await;
        match verb {
            Verb::Ack | Verb::Retry | Verb::RetryLate | Verb::Release | Verb::DeadLetter => {
                self.settle(verb).await;
            }
            Verb::UseReceipt => self.use_receipt().await,
            Verb::KillOrStart => self.kill_or_start(),
            Verb::RestartAll => self.restart_all(),
            Verb::Restore => self.restore().await,
            Verb::ReceiveFromAll => {
                self.receive((ALL, GROUPS[0]), Duration::from_millis(100)).await;
            }
            _ if self.abandoned.contains(address) => {}
            Verb::Request => self.request(address),
            Verb::Publish => self.publish(address).await,
            Verb::Send => drop(self.send(address, short(address))),
            Verb::Trespass => {
                let other = if address == "use.key" { "none" } else { "key" };
                assert!(!self.send(address, other).status.success());
                exits(&self.cli(&format!("address purge {address} --keyring {other}")), 4);
            }
            Verb::Receive => drop(self.receive(group, Duration::from_millis(100)).await),
            Verb::Pull => self.pull(group).await,
            Verb::Leave if self.below(4) == 0 => self.leave((ALL, GROUPS[0])).await,
            Verb::Leave => self.leave(group).await,
            Verb::Work | Verb::Crash => self.work(group, verb),
            Verb::Count => drop(self.count(address)),
            Verb::Redrive | Verb::PurgeDeadLetters => self.move_dead_letters(address, verb),
            Verb::Seek => {
                let (to, start) = self.position();
                let line = format!("group seek {address} {name} --to {to} --discard --yes");
                self.change(address, &line, Call::Seek(name.to_owned(), start));
            }
            Verb::Purge => {
                self.change(address, &format!("address purge {address} --yes"), Call::Purge(None))
            }
            // The model has no step for it, whatever its outcome is.
            Verb::Move => drop(self.cli("address move use.total")),
            Verb::RecreateGroup => {
                let line = format!("group rm {address} {name} --yes");
                self.change(address, &line, Call::RemoveGroup(name.to_owned(), None));
                self.create_group(group);
            }
            Verb::RecreateAddress => {
                self.change(address, &format!("address rm {address} --yes"), Call::RemoveAddress);
                self.create(address);
            }
        }
    }

    fn position(&mut self) -> (&'static str, Start) {
        if self.below(3) == 0 { ("end", Start::End) } else { ("start", Start::Oldest) }
    }

    /// Runs a command of the operator.
    fn change(&mut self, address: &'static str, line: &str, call: Call) {
        if self.abandoned.contains(address) {
            return;
        }
        let (invoked, output) = (self.now(), self.cli(line));
        let outcome = outcome_of(&output);
        let is_lacking = matches!(call, Call::CreateGroup(..)) && outcome == Outcome::Failed;
        if outcome == Outcome::Unknown || is_lacking && last(&output)["error"]["code"] != "exists" {
            eprintln!("{line}: {}", last(&output));
            self.abandoned.insert(address);
        }
        self.record(address, call, invoked, outcome);
        let affected = self.subscriptions.iter_mut().filter(|(group, _)| group.0 == address);
        affected.for_each(|(_, subscription)| subscription.is_alone = false);
    }

    fn create(&mut self, address: &'static str) {
        let min_age = if self.history.addresses[address].keeps_settled { "1d" } else { "0" };
        let shards = if address == SPREAD { 4 } else { 1 };
        let settings =
            format!("--shards {shards} --attempts {ATTEMPTS} --lease 10s --min-age {min_age}");
        let order = short(address);
        let line =
            format!("address create {address} --order {order} --message-bytes 4MiB {settings}");
        self.change(address, &line, Call::CreateGroup(GROUPS[0].to_owned(), Start::Oldest));
        self.create_group((address, GROUPS[1]));
    }

    fn create_group(&mut self, (address, name): Group) {
        let (from, start) = self.position();
        let line = format!("group create {address} {name} --from {from} --discard --yes");
        self.change(address, &line, Call::CreateGroup(name.to_owned(), start));
    }

    /// A new message: its number, its key, and perhaps a deduplication key that others have too.
    fn message(&mut self, address: &str) -> (u64, Option<String>, Option<String>) {
        let choice = self.below(30);
        let dedup_key = (choice < 6 && address != SPREAD).then(|| format!("d{choice}"));
        let has_key = !(self.has_earlier_groups && address == "use.total");
        (self.next_number(), has_key.then(|| format!("k{}", choice % 5)), dedup_key)
    }

    async fn publish(&mut self, address: &'static str) {
        let (invoked, mut pending) = (self.now(), Vec::new());
        for _ in 0..=self.below(3) {
            let (number, key, dedup_key) = self.message(address);
            let bytes = if self.below(12) == 0 { LARGE_BYTES + self.below(5 << 19) } else { 32 };
            let mut message = Message::new(address, body_of(number, bytes));
            message.key = key.clone().map(Into::into);
            message.dedup_key = dedup_key.clone().map(Into::into);
            pending.push((number, key, dedup_key, self.clients[address].1.enqueue(message).await));
        }
        for (message, key, dedup_key, enqueued) in pending {
            let (outcome, position) = match async { enqueued?.await }.await {
                Ok(receipt) => {
                    let shard = receipt.shard.0;
                    (
                        Outcome::Done,
                        receipt.offset.map(|offset| Position { shard, offset: offset.0 }),
                    )
                }
                Err(Error::Unknown { .. }) => (Outcome::Unknown, None),
                Err(_) => (Outcome::Failed, None),
            };
            let call = publish_call(message, key, dedup_key, position);
            self.record(address, call, invoked, outcome);
        }
    }

    fn send(&mut self, address: &str, principal: &str) -> Output {
        let (message, key, dedup_key) = self.message(address);
        let dedup = dedup_key.as_ref().map_or(String::new(), |id| format!(" --dedup-key {id}"));
        let body = body_of(message, 32);
        let keyed = key.as_ref().map_or(String::new(), |key| format!(" --key {key}"));
        let line = format!("send {address} {body}{keyed} --keyring {principal}{dedup}");
        let (invoked, output) = (self.now(), self.cli(&line));
        let place = last(&output)["shard"].as_u64().zip(last(&output)["offset"].as_u64());
        let position = place.map(|(shard, offset)| Position { shard: shard as u32, offset });
        let call = publish_call(message, key, dedup_key, position);
        self.record(address, call, invoked, outcome_of(&output));
        output
    }

    /// Sends a request, which waits beside the other verbs. It expires when its sender gives up.
    fn request(&mut self, address: &'static str) {
        let (number, key, _) = self.message(address);
        let (invoked, timeout) = (self.now(), Duration::from_secs([1, 15][self.below(2) as usize]));
        let mut message = Message::new(address, body_of(number, 32));
        message.key = key.clone().map(Into::into);
        let client = self.clients[address].0.clone();
        let result = tokio::spawn(async move { client.request_with(message, timeout).await });
        let mut publish = publish_call(number, key, None, None);
        if let Call::Publish { timing, .. } = &mut publish {
            let ttl = Some((timeout - CLOCK_ERROR, timeout + CLOCK_ERROR));
            *timing = Timing { delay: None, ttl };
        }
        self.expiring.insert(number);
        self.requests.push(Request { address, publish, invoked, timeout, result });
    }

    /// Records the requests that have ended. With `gives_up` the others end too.
    async fn collect_responses(&mut self, gives_up: bool) {
        let ended = self.requests.extract_if(.., |it| gives_up || it.result.is_finished());
        for Request { address, publish, invoked, timeout, result } in Vec::from_iter(ended) {
            let Call::Publish { message, .. } = publish else { unreachable!("it was sent") };
            result.abort();
            let outcome = match result.await {
                Ok(Ok(reply)) => {
                    let response = Call::Response(message, Some(number_in(&reply.body)));
                    self.record(address, response, invoked, Outcome::Done);
                    self.reached.insert("a response");
                    Outcome::Done
                }
                Ok(Err(Error::Unknown { .. })) if self.failover_until < invoked => {
                    self.record(address, Call::Response(message, None), invoked, Outcome::Done);
                    let response = self.history.operations.last_mut().unwrap();
                    response.completed = invoked + timeout.saturating_sub(REPLY_TIME);
                    Outcome::Unknown
                }
                Ok(Err(Error::Failed { .. })) => Outcome::Failed,
                Err(error) if error.is_panic() => panic!("{error}"),
                Ok(Err(_)) | Err(_) => Outcome::Unknown,
            };
            self.record(address, publish, invoked, outcome);
        }
    }

    /// Replies with the number of the delivery, if it is a request.
    async fn reply(&mut self, address: &str, id: u64, received: &Received) {
        let Some(requester) = received.reply_to() else { return };
        let invoked = self.now();
        let outcome = match self.clients[address].1.reply(&requester, body_of(id, 32)).await {
            Ok(true) => Outcome::Done,
            Err(Error::Unknown { .. }) => Outcome::Unknown,
            Ok(false) | Err(_) => Outcome::Failed,
        };
        self.record(address, Call::Reply(id), invoked, outcome);
    }

    /// Waits for one message and holds it. Returns whether one arrived.
    async fn receive(&mut self, group: Group, wait: Duration) -> bool {
        if !self.subscriptions.contains_key(&group) {
            let (since, name) = (self.now(), group.1.to_owned());
            let options = SubscribeOptions::default().group(name).prefetch(0);
            let consumer = self.clients[group.0].0.subscribe(group.0, options).await.unwrap();
            let mut rivals = self
                .subscriptions
                .iter_mut()
                .filter(|(other, _)| other.1 == group.1 && (other.0 == ALL || group.0 == ALL));
            let has_rivals = rivals.by_ref().map(|(_, it)| it.is_alone = false).count() > 0;
            let is_lost = [group, (ALL, group.1)].iter().any(|it| self.crashed.contains(it));
            let is_alone = group.0 != ALL && !has_rivals && !is_lost && since > self.failover_until;
            let number = self.next_number();
            self.subscriptions.insert(group, Subscription { number, consumer, since, is_alone });
        }
        let Subscription { number, consumer, since, is_alone } =
            self.subscriptions.get_mut(&group).unwrap();
        let (consumer, since, is_only_consumer, next) =
            (*number, *since, *is_alone, tokio::time::timeout(wait, consumer.next()).await);
        let received = match next {
            Ok(Some(Ok(received))) => received,
            Ok(Some(Err(error))) => {
                assert!(["group_removed", "address_removed"].contains(&error.code()), "{error}");
                self.leave(group).await;
                return false;
            }
            Ok(None) => panic!("the consumer of {group:?} ended without a reason"),
            Err(_) => return false,
        };
        let id = self.next_number();
        let (address, _) = *ADDRESSES.iter().find(|it| it.0 == received.address).unwrap();
        assert!([address, ALL].contains(&group.0), "{group:?} got a message of {address}");
        self.reached.extend((group.0 == ALL).then_some("a consumer of several addresses"));
        self.reached
            .extend((received.body.len() as u64 >= LARGE_BYTES).then_some("a large message"));
        let delivery = Delivery {
            id,
            group: group.1.to_owned(),
            consumer,
            message: number_in(&received.body),
            position: Some(Position { shard: received.shard.0, offset: received.offset.0 }),
            attempt: received.attempt,
            holds_until: if since > self.failover_until { Duration::MAX } else { Duration::ZERO },
            is_begun: false,
            suspects: Suspects::Unknown,
            is_only_consumer,
            batch: None,
        };
        self.record(address, Call::Deliver(delivery), since, Outcome::Done);
        self.reply(address, id, &received).await;
        self.held.push((address, group, id, received));
        true
    }

    async fn settle(&mut self, verb: Verb) {
        if self.held.is_empty() {
            return;
        }
        let index = self.below(self.held.len() as u64) as usize;
        let (address, _, id, received) = self.held.swap_remove(index);
        let delay_ms = if verb == Verb::RetryLate { 3_600_000 } else { self.below(4) * 500 };
        let (invoked, delay) = (self.now(), Duration::from_millis(delay_ms));
        let (settlement, result) = match verb {
            Verb::Ack => (Settlement::Ack, received.ack().await),
            Verb::Release => (Settlement::Defer(Duration::ZERO), received.release().await),
            Verb::DeadLetter => (Settlement::DeadLetter, received.dead_letter("rejected").await),
            // The nodes agree on the time only roughly.
            _ => {
                (Settlement::Nack(delay * 3 / 4), received.retry_in(Some(delay), "rejected").await)
            }
        };
        let outcome = match result {
            Ok(()) => Outcome::Done,
            Err(Error::LeaseLost) => Outcome::Failed,
            Err(_) => Outcome::Unknown,
        };
        self.record(address, Call::Settle(id, settlement), invoked, outcome);
    }

    async fn pull(&mut self, group: Group) {
        let (invoked, lease) = (self.now(), Duration::from_secs(3 + self.below(12)));
        let puller = self.clients[group.0].0.puller(group.0, group.1).await.unwrap();
        let pull = self.next_number();
        let batch = (self.below(2) == 0).then_some(pull);
        let puller = if batch.is_some() { puller.with_key_batches() } else { puller };
        let pulled = puller.receive(2, Duration::from_millis(50), lease).await.unwrap();
        self.subscriptions.entry(group).and_modify(|other| other.is_alone = false);
        self.crashed.insert(group);
        for leased in pulled {
            let (leased, id) = (leased.unwrap(), self.next_number());
            let Seen { body, shard, offset, .. } = leased.message;
            let delivery = Delivery {
                id,
                group: group.1.to_owned(),
                consumer: pull,
                message: number_in(&body),
                position: Some(Position { shard: shard.0, offset: offset.0 }),
                attempt: leased.attempt,
                holds_until: invoked + lease * 3 / 4,
                is_begun: true,
                suspects: Suspects::One,
                is_only_consumer: false,
                batch,
            };
            self.record(group.0, Call::Deliver(delivery), invoked, Outcome::Done);
            self.receipts.push((group, id, leased.receipt.to_string()));
        }
    }

    /// Uses one of the latest receipts, and keeps some for another use.
    async fn use_receipt(&mut self) {
        let age = self.below(3) as usize;
        let Some(index) = self.receipts.len().checked_sub(1 + age) else { return };
        let ((address, _), id, text) = self.receipts[index].clone();
        let (choice, delay) = (self.below(8), Duration::from_secs(self.below(3)));
        let (invoked, client, receipt) =
            (self.now(), &self.clients[address].0, text.parse().unwrap());
        let settle = |settlement| Call::Settle(id, settlement);
        let (call, result) = match choice {
            0 | 1 => (
                Call::SetLease(id, invoked + delay * 3 / 4),
                client.set_lease(&receipt, delay).await,
            ),
            2 => (settle(Settlement::LateAck), client.ack_late(&receipt).await),
            3 => (settle(Settlement::Defer(delay * 3 / 4)), client.release(&receipt, delay).await),
            4 => (settle(Settlement::DeadLetter), client.dead_letter(&receipt, "rejected").await),
            _ => (settle(Settlement::Ack), client.ack(&receipt).await),
        };
        let outcome = match result {
            Ok(ReceiptStatus::Done) => Outcome::Done,
            // A repetition of this very call can be the reason.
            Ok(ReceiptStatus::Gone) if invoked < self.failover_until => Outcome::Unknown,
            Ok(ReceiptStatus::Stale | ReceiptStatus::Gone) => Outcome::Failed,
            Err(Error::Unknown { .. }) => Outcome::Unknown,
            Err(error) => panic!("{call:?}: {error}"),
        };
        self.record(address, call, invoked, outcome);
        if choice > 2 && self.below(4) > 0 {
            self.receipts.remove(index);
        }
    }

    /// Closes a consumer, which releases what it holds.
    async fn leave(&mut self, group: Group) {
        let Some(subscription) = self.subscriptions.remove(&group) else { return };
        let invoked = self.now();
        if subscription.since < self.failover_until {
            self.crashed.insert(group);
        }
        subscription.consumer.close().await;
        for (address, _, id, _) in Vec::from_iter(self.held.extract_if(.., |it| it.1 == group)) {
            let release = Call::Settle(id, Settlement::Defer(Duration::ZERO));
            self.record(address, release, invoked, Outcome::Unknown);
        }
    }

    /// Runs `recv --exec` for one message. Its job succeeds, fails, or kills the worker.
    fn work(&mut self, group: Group, verb: Verb) {
        let (id, (address, name)) = (self.next_number(), group);
        let end = if verb == Verb::Crash {
            "kill -9 $PPID"
        } else {
            ["true", "false"][self.below(2) as usize]
        };
        let reported = "$SWARMMQ_ATTEMPT $SWARMMQ_SHARD $SWARMMQ_OFFSET";
        let job = format!("cat >job{id}.body; echo {reported} >job{id}; {end}");
        let keyring = short(address);
        let line = format!(
            "recv {address} --group {name} --keyring {keyring} -n 1 --idle-timeout 200ms --json"
        );
        let invoked = self.now();
        let output = self.dev.run(&line.split(' ').chain(["--exec", &job]).collect::<Vec<_>>());
        self.subscriptions.entry(group).and_modify(|other| other.is_alone = false);
        if verb == Verb::Crash || invoked < self.failover_until {
            self.crashed.insert(group);
        }
        let Ok(seen) = fs::read_to_string(self.dev.path(&format!("job{id}"))) else { return };
        let seen: Vec<u64> = seen.split_whitespace().map(|word| word.parse().unwrap()).collect();
        let delivery = Delivery {
            id,
            group: name.to_owned(),
            consumer: id,
            message: number_in(&fs::read(self.dev.path(&format!("job{id}.body"))).unwrap()),
            position: Some(Position { shard: seen[1] as u32, offset: seen[2] }),
            attempt: seen[0] as u32,
            holds_until: Duration::ZERO,
            is_begun: false,
            suspects: Suspects::Unknown,
            is_only_consumer: false,
            batch: None,
        };
        self.record(address, Call::Deliver(delivery), invoked, Outcome::Done);
        let Some(report) = read_lines(&output).into_iter().next() else { return };
        let settlement =
            if end == "true" { Settlement::Ack } else { Settlement::Nack(Duration::ZERO) };
        let is_done = report["result"] == "acknowledged" || report["result"] == "failed";
        let outcome = if is_done { Outcome::Done } else { Outcome::Unknown };
        self.record(address, Call::Settle(id, settlement), invoked, outcome);
    }

    /// Records the lag of the groups. Returns their leases, if all shards responded.
    fn count(&mut self, address: &str) -> Option<u64> {
        let (invoked, info) = (self.now(), last(&self.cli(&format!("address info {address}"))));
        if info["shards"].as_array()?.iter().any(|shard| shard["leader"] == 0) {
            return None;
        }
        let groups = info["groups"].as_array()?;
        for group in groups {
            let (name, lag) = (group["name"].as_str()?.to_owned(), group["lag_messages"].as_u64()?);
            self.record(address, Call::Count(name, lag), invoked, Outcome::Done);
        }
        groups.iter().map(|group| group["leased"].as_u64()).sum()
    }

    /// Lists the dead letters, and returns those with one reason. Others can arise at any moment.
    fn rejected_letters(&mut self, address: &str) -> Option<Vec<Value>> {
        // The command of release 0.2.0 misses a letter whose successors are gone.
        let program = std::mem::replace(&mut self.dev.program, SWARMMQ.into());
        let (invoked, output) = (self.now(), self.cli(&format!("dlq show {address} -n 10000")));
        self.dev.program = program;
        let mut letters = output.status.success().then(|| lines(&output))?;
        let all = letters.iter().map(letter_name).collect();
        self.record(address, Call::ListDeadLetters(all), invoked, Outcome::Done);
        letters.retain(|one| one["reason"].to_string().contains("rejected"));
        Some(letters)
    }

    fn move_dead_letters(&mut self, address: &'static str, verb: Verb) {
        let Some(mut chosen) = self.rejected_letters(address) else { return };
        if verb == Verb::PurgeDeadLetters {
            let call = Call::PurgeDeadLetters(chosen.iter().map(letter_name).collect());
            return self.change(
                address,
                &format!("dlq purge {address} --reason rejected --yes"),
                call,
            );
        }
        chosen.retain(|one| one["group_exists"] == true);
        chosen.sort_by_key(|one| one["origin_offset"].as_u64().unwrap());
        let mut moved = Vec::from_iter(chosen.iter().map(letter_name));
        let (line, at) =
            (format!("dlq redrive {address} --reason rejected"), self.history.operations.len());
        self.change(address, &line, Call::Redrive(moved.clone()));
        if self.abandoned.contains(address) || !moved.iter().any(|it| self.expiring.contains(&it.1))
        {
            return;
        }
        // The letter of a request stays if its group waits for the original again.
        let left = self.rejected_letters(address);
        let redrive = &mut self.history.operations[at];
        let Some(left) = left else { return redrive.outcome = Outcome::Unknown };
        let left = BTreeSet::from_iter(left.iter().map(letter_name));
        moved.retain(|it| !self.expiring.contains(&it.1) || !left.contains(it));
        redrive.call = Call::Redrive(moved);
    }

    /// Consumers may lose their connections, and so their leases.
    fn begin_fault(&mut self) {
        let now = self.now();
        self.failover_until = now + FAILOVER;
        self.subscriptions.values_mut().for_each(|subscription| subscription.is_alone = false);
        for operation in &mut self.history.operations {
            // Only pulled leases are known to be begun, and no fault ends those.
            if let Call::Deliver(delivery @ Delivery { is_begun: false, .. }) = &mut operation.call
            {
                delivery.holds_until = delivery.holds_until.min(now);
            }
        }
    }

    fn kill_or_start(&mut self) {
        self.begin_fault();
        if let Some(node) = self.down.take() {
            ok(&self.cli(&format!("dev start {node}")));
        } else {
            let (node, how) = (1 + self.below(3), ["kill", "kill", "stop"][self.below(3) as usize]);
            ok(&self.cli(&format!("dev {how} {node}")));
            self.down = Some(node);
        }
        self.begin_fault();
    }

    fn restart_all(&mut self) {
        self.begin_fault();
        let down = self.down.take();
        for node in (1..=3).filter(|node| Some(*node) != down) {
            ok(&self.cli(&format!("dev kill {node}")));
        }
        ok(&self.cli("dev up"));
        self.begin_fault();
    }

    async fn leave_all(&mut self) {
        for group in self.subscriptions.keys().copied().collect::<Vec<_>>() {
            self.leave(group).await;
        }
    }

    /// Replaces the cluster by one from a backup. That ends leases, and changes nothing else.
    async fn restore(&mut self) {
        self.leave_all().await;
        self.collect_responses(true).await;
        self.clients.clear();
        self.begin_fault();
        let invoked = self.now();
        ok(&self.cli("backup create --to backups"));
        ok(&self.cli("dev down"));
        fs::rename(self.dev.directory(), self.dev.path("old")).unwrap();
        ok(&self.cli("dev up --nodes 3 --insecure-plaintext --restore backups --keys-from old"));
        self.down = None;
        self.begin_fault();
        self.connect().await;
        for ((address, _), _, text) in std::mem::take(&mut self.receipts) {
            let refused = self.clients[address].0.ack(&text.parse().unwrap()).await.unwrap_err();
            assert_eq!(refused.code(), "wrong_cluster");
        }
        let pulled = self.history.operations.iter().filter_map(|one| match &one.call {
            Call::Deliver(delivery) if delivery.is_begun => {
                Some((one.address.clone(), delivery.id))
            }
            _ => None,
        });
        for (address, id) in pulled.collect::<Vec<_>>() {
            let release = Call::Settle(id, Settlement::Defer(Duration::ZERO));
            self.record(&address, release, invoked, Outcome::Unknown);
        }
    }

    /// Acknowledges everything that still arrives. What is left then must have a reason.
    async fn drain(&mut self) {
        if self.down.is_some() {
            self.kill_or_start();
        }
        self.leave_all().await;
        let all = ADDRESSES.iter().map(|(address, _)| *address);
        let addresses: Vec<&str> = all.filter(|one| !self.abandoned.contains(one)).collect();
        let groups: Vec<Group> =
            addresses.iter().flat_map(|address| GROUPS.map(|name| (*address, name))).collect();
        let (until, mut quiet_since) = (self.now() + Duration::from_secs(120), self.now());
        while self.now() < quiet_since + QUIET {
            assert!(self.now() < until, "leases or deliveries do not end");
            let mut is_busy = false;
            for group in &groups {
                while self.receive(*group, Duration::from_millis(100)).await {
                    self.settle(Verb::Ack).await;
                    is_busy = true;
                }
            }
            if is_busy || addresses.iter().any(|address| self.count(address) != Some(0)) {
                quiet_since = self.now();
            }
        }
        self.collect_responses(true).await;
        for (address, name) in groups {
            self.record(address, Call::Idle(name.to_owned()), quiet_since, Outcome::Done);
        }
        for address in addresses {
            self.move_dead_letters(address, Verb::PurgeDeadLetters);
        }
    }
}
