//! SwarmMQ with its defaults: `swarmmq dev up --nodes 3`, three replicas, TLS, end-to-end
//! encryption, synced before a confirmation.

use std::{
    collections::VecDeque,
    fs,
    future::poll_fn,
    path::PathBuf,
    pin::Pin,
    process::Command,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::Deserialize;
use swarmmq_client::{
    Address, AddressOptions, AdminRequest, ClientKeyring, Consumer as ClientConsumer, Message,
    Options, Order, Pending, Producer as ClientProducer, ProducerOptions,
    Received as ClientReceived, StartAt, SubscribeOptions, SwarmMq,
};
use tokio::task::JoinSet;

use super::{Broker, Connector, Consumer, Description, Environment, Producer, Received};
use crate::{
    failure::{During, Failure, Outcome},
    plan::{IN_FLIGHT, InOrder, KEYS, Load},
    process::{Pid, check_interrupted, output_of, wait_until},
};

const GROUP: &str = "bench";
/// Credit of a consumer: enough for all messages in flight at saturation. NATS gets more, 20,000.
const CREDIT_MESSAGES: u32 = 4096;
const CREDIT_BYTES: u64 = 32 << 20;
/// Time limit for the outcome of a message, longer than any failover.
const DEADLINE: Duration = Duration::from_secs(60);
/// Messages in flight while a backlog is filled, and their size.
const FILL_IN_FLIGHT: usize = 4096;
const FILL_BYTES: usize = 128;
const CONNECTS_AT_ONCE: usize = 64;
const HEALTHY_TIME_MAX: Duration = Duration::from_secs(60);

/// A local cluster.
pub(crate) struct Swarm {
    program: PathBuf,
    directory: PathBuf,
    description: Description,
    setup: Setup,
    killed: Option<u16>,
}

/// Size of the cluster, and what it serves besides the measured load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) nodes: u16,
    pub(crate) order: Order,
    /// Additional connected clients that do nothing.
    pub(crate) connections: u32,
    /// Number of addresses.
    pub(crate) addresses: u32,
    /// Number of groups, each with a consumer that acknowledges everything.
    pub(crate) groups: u16,
    /// Backlog of a group without consumers, in messages.
    pub(crate) backlog: u64,
    pub(crate) shards: u32,
}

impl Setup {
    pub(crate) const PLAIN: Self = Self {
        nodes: 3,
        order: Order::Total,
        connections: 0,
        addresses: 1,
        groups: 1,
        backlog: 0,
        shards: 16,
    };
}

#[derive(Deserialize)]
struct Cluster {
    keyring: PathBuf,
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    id: u16,
    pid: Option<u32>,
    client: String,
}

#[derive(Deserialize)]
struct AddressInfo {
    shards: Vec<ShardInfo>,
}

#[derive(Deserialize)]
struct ShardInfo {
    /// Process id; 0 if the node does not run.
    leader: u16,
}

#[derive(Deserialize)]
struct Status {
    healthy: bool,
}

impl Swarm {
    /// Starts a cluster. Its additional clients, groups and messages are created with the address
    /// of a load.
    pub(crate) fn with(environment: &Environment, setup: Setup) -> Outcome<Self> {
        let (in_order, spread) = match setup.order {
            Order::None => {
                (InOrder::None, format!("one address of order `none` ({} shards)", setup.shards))
            }
            Order::Key => (
                InOrder::Key,
                format!("one address of order `key` ({} shards, 256 keys)", setup.shards),
            ),
            Order::Total => (InOrder::Producer, "one address of order `total` (one shard)".into()),
        };
        let copies = if setup.nodes < 3 { 1 } else { 3 };
        let version =
            output_of(Command::new(&environment.swarmmq).arg("--version"))?.trim().to_owned();
        let swarm = Self {
            program: environment.swarmmq.clone(),
            directory: environment.directory.join("swarm"),
            description: Description {
                version,
                setup: format!(
                    "{} nodes, {copies} copies, {spread}, encrypted messages, TLS",
                    setup.nodes
                ),
                durability: "`fdatasync` on a majority".into(),
                in_order,
                replicated: true,
            },
            setup,
            killed: None,
        };
        swarm.dev(&[
            "up",
            "--nodes",
            &setup.nodes.to_string(),
            "--shards",
            &setup.shards.to_string(),
        ])?;
        swarm.wait_healthy()?;
        Ok(swarm)
    }

    fn cluster(&self) -> Outcome<Cluster> {
        let file = self.directory.join("cluster.json");
        let text = fs::read_to_string(&file).during(file.display())?;
        serde_json::from_str(&text).during(file.display())
    }

    fn dev(&self, words: &[&str]) -> Outcome<String> {
        output_of(
            Command::new(&self.program).arg("dev").args(words).arg("--dir").arg(&self.directory),
        )
    }

    /// Runs a command and parses its JSON output.
    fn query<T: for<'de> Deserialize<'de>>(&self, words: &[&str]) -> Outcome<T> {
        let cluster = self.cluster()?;
        let servers: Vec<String> = running(&cluster).map(|node| node.client.clone()).collect();
        let output = output_of(
            Command::new(&self.program)
                .args(words)
                .arg("--json")
                .args(["--servers", &servers.join(",")])
                .arg("--keyring")
                .arg(&cluster.keyring),
        )?;
        serde_json::from_str(output.trim()).during(format!("swarmmq {}", words.join(" ")))
    }

    fn leader(&self, name: &str) -> Outcome<u16> {
        wait_until("waiting for the address to have a leader", HEALTHY_TIME_MAX, || {
            let info: AddressInfo = self.query(&["address", "info", name])?;
            Ok(info.shards.first().map(|shard| shard.leader).filter(|leader| *leader != 0))
        })
    }

    fn wait_healthy(&self) -> Outcome<()> {
        wait_until("waiting for the cluster to be healthy", HEALTHY_TIME_MAX, || {
            // Until then the command has a nonzero exit code.
            Ok(self.query::<Status>(&["status"]).ok().filter(|status| status.healthy).map(|_| ()))
        })
    }
}

fn running(cluster: &Cluster) -> impl Iterator<Item = &Node> {
    cluster.nodes.iter().filter(|node| node.pid.is_some())
}

impl Drop for Swarm {
    fn drop(&mut self) {
        for pid in self.nodes() {
            // Each consumer is the leader of its own group.
            pid.kill_group();
        }
    }
}

impl Broker for Swarm {
    type Connector = SwarmConnector;

    fn start(environment: &Environment, configuration: &str) -> Outcome<Self> {
        let order = match configuration {
            "spread" => Order::None,
            "key" => Order::Key,
            _ => Order::Total,
        };
        Self::with(environment, Setup { order, ..Setup::PLAIN })
    }

    fn describe(&self) -> &Description {
        &self.description
    }

    fn nodes(&self) -> Vec<Pid> {
        let Ok(cluster) = self.cluster() else { return Vec::new() };
        running(&cluster).filter_map(|node| node.pid.map(Pid)).collect()
    }

    async fn create(&mut self, name: &str, _load: Load) -> Outcome<()> {
        let address = Address::parse(name).during(name)?;
        let client = self.connector(name, Load::Idle)?.connect().await?;
        let shards = if self.setup.order == Order::Total { 1 } else { self.setup.shards };
        client
            .create_address(
                address.as_str(),
                self.setup.order,
                AddressOptions::default().shards(shards),
            )
            .await
            .during("cannot create the address")?;
        for number in 1..self.setup.addresses {
            let other = Address::parse(&format!("{name}.other-{number}")).during(name)?;
            client
                .resolve(&other, true, Some(Order::Total))
                .await
                .during("cannot create another address")?;
        }
        if self.setup.backlog > 0 {
            fill(&client, name, self.setup.backlog).await?;
        }
        client.close().await;
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> Outcome<()> {
        if self.setup.backlog > 0 {
            // The address is deleted with the cluster. Removing millions of messages takes longer
            // than a client waits.
            return Ok(());
        }
        let address = Address::parse(name).during(name)?;
        let client = self.connector(name, Load::Idle)?.connect().await?;
        let removed = client.admin(AdminRequest::AddressRemove { address, dry_run: false }).await;
        client.close().await;
        removed.during("cannot remove the address").map(|_| ())
    }

    fn connector(&self, name: &str, load: Load) -> Outcome<SwarmConnector> {
        let killed = if let Load::Failover { .. } = load { Some(self.leader(name)?) } else { None };
        let cluster = self.cluster()?;
        let survivors = running(&cluster).filter(|node| Some(node.id) != killed);
        let servers = survivors.map(|node| node.client.clone()).collect();
        Ok(SwarmConnector { keyring: cluster.keyring, servers, setup: self.setup })
    }

    async fn kill_leader(&mut self, name: &str) -> Outcome<()> {
        let leader = self.leader(name)?;
        self.killed = Some(leader);
        self.dev(&["kill", &leader.to_string()]).map(|_| ())
    }

    async fn repair(&mut self, _name: &str) -> Outcome<()> {
        if let Some(node) = self.killed.take() {
            self.dev(&["start", &node.to_string()])?;
        }
        self.wait_healthy()
    }
}

/// Publishes `count` small messages for a group without consumers.
async fn fill(client: &SwarmMq, name: &str, count: u64) -> Outcome<()> {
    let options = SubscribeOptions::default().group("behind").credit_messages(1);
    client.subscribe(name, options).await.during("cannot create a group")?.close().await;
    let options = ProducerOptions::default().in_flight(FILL_IN_FLIGHT).deadline(DEADLINE);
    let producer = client.producer(options);
    let mut open = VecDeque::with_capacity(FILL_IN_FLIGHT);
    for number in 0..count {
        check_interrupted()?;
        let body = Bytes::from(format!("{number:0FILL_BYTES$}"));
        open.push_back(
            producer.enqueue(Message::new(name, body)).await.during("cannot fill the backlog")?,
        );
        if open.len() >= FILL_IN_FLIGHT
            && let Some(oldest) = open.pop_front()
        {
            oldest.await.during("cannot fill the backlog")?;
        }
    }
    for pending in open {
        pending.await.during("cannot fill the backlog")?;
    }
    producer.close().await;
    Ok(())
}

#[derive(Clone)]
pub(crate) struct SwarmConnector {
    keyring: PathBuf,
    servers: Vec<String>,
    setup: Setup,
}

impl SwarmConnector {
    async fn connect(&self) -> Outcome<SwarmMq> {
        let keyring = ClientKeyring::load(&self.keyring).during("cannot read the keyring")?;
        let options = Options::new(self.servers.clone(), keyring);
        SwarmMq::connect(options).await.during("cannot connect to swarmmq")
    }

    /// Connects clients that do nothing, several at a time.
    async fn idle(&self) -> Outcome<Vec<SwarmMq>> {
        let mut clients = Vec::new();
        while clients.len() < self.setup.connections as usize {
            check_interrupted()?;
            let count = (self.setup.connections as usize - clients.len()).min(CONNECTS_AT_ONCE);
            clients.extend(try_join_all((0..count).map(|_| self.connect())).await?);
        }
        Ok(clients)
    }
}

impl Connector for SwarmConnector {
    type Producer = SwarmProducer;
    type Consumer = SwarmConsumer;

    async fn producer(&self, name: &str, number: u16) -> Outcome<SwarmProducer> {
        let client = self.connect().await?;
        let producer = client.producer(
            ProducerOptions::default()
                .in_flight(IN_FLIGHT)
                .deadline(DEADLINE)
                .order(self.setup.order),
        );
        let keys = match self.setup.order {
            Order::Key => (0..KEYS).map(|key| Bytes::from(format!("p{number}k{key}"))).collect(),
            Order::Total | Order::None => Vec::new(),
        };
        let in_order = self.setup.order == Order::Total;
        Ok(SwarmProducer {
            client,
            producer,
            address: name.into(),
            keys,
            in_order,
            open: VecDeque::new(),
        })
    }

    async fn consumer(&self, name: &str) -> Outcome<SwarmConsumer> {
        let client = self.connect().await?;
        let options = SubscribeOptions::default()
            .group(GROUP)
            .credit_messages(CREDIT_MESSAGES)
            .credit_bytes(CREDIT_BYTES)
            // Start after the existing backlog.
            .start(StartAt::End);
        let mut others = JoinSet::new();
        for number in 1..self.setup.groups {
            let options = options.clone().group(format!("{GROUP}-{number}"));
            let mut other = client.subscribe(name, options).await.during("cannot subscribe")?;
            others.spawn_local(async move {
                while let Some(Ok(received)) = other.next().await {
                    drop(received.ack_later());
                }
            });
        }
        let consumer = client.subscribe(name, options).await.during("cannot subscribe")?;
        Ok(SwarmConsumer { client, consumer, _idle: self.idle().await?, _others: others })
    }
}

/// A publishing connection.
pub(crate) struct SwarmProducer {
    client: SwarmMq,
    producer: ClientProducer,
    address: String,
    /// Keys by sequence. Empty unless the order is by key.
    keys: Vec<Bytes>,
    /// All messages go to one shard, so confirmations arrive in order.
    in_order: bool,
    open: VecDeque<(u32, Pending)>,
}

impl SwarmProducer {
    /// Collects available responses. In one shard they arrive in order, so checking the oldest
    /// message is enough.
    fn take(&mut self, context: &mut Context<'_>, sequences: &mut Vec<u32>) -> Poll<Outcome<()>> {
        let before = sequences.len();
        let mut failure = None;
        if self.in_order {
            while let Some((sequence, pending)) = self.open.front_mut() {
                let Poll::Ready(result) = Pin::new(pending).poll(context) else { break };
                match result {
                    Ok(_) => sequences.push(*sequence),
                    Err(error) => failure = Some(error),
                }
                self.open.pop_front();
            }
        } else {
            self.open.retain_mut(|(sequence, pending)| match Pin::new(pending).poll(context) {
                Poll::Ready(Ok(_)) => {
                    sequences.push(*sequence);
                    false
                }
                Poll::Ready(Err(error)) => {
                    failure = Some(error);
                    false
                }
                Poll::Pending => true,
            });
        }
        match failure {
            Some(error) => {
                Poll::Ready(Err(Failure::broken(format!("a message was not confirmed: {error}"))))
            }
            None if sequences.len() > before => Poll::Ready(Ok(())),
            None => Poll::Pending,
        }
    }
}

impl Producer for SwarmProducer {
    async fn send(&mut self, sequence: u32, body: Bytes) -> Outcome<()> {
        let mut message = Message::new(self.address.as_str(), body);
        if !self.keys.is_empty() {
            message.key = Some(self.keys[(sequence % KEYS) as usize].clone());
        }
        let pending = self.producer.enqueue(message).await.during("cannot publish")?;
        self.open.push_back((sequence, pending));
        Ok(())
    }

    async fn confirmed(&mut self, sequences: &mut Vec<u32>) -> Outcome<()> {
        poll_fn(|context| self.take(context, sequences)).await
    }

    async fn close(self) -> u64 {
        self.producer.close().await;
        self.client.close().await;
        // The library does not report its own retries; nodes store each message once.
        0
    }
}

/// A consuming connection.
pub(crate) struct SwarmConsumer {
    client: SwarmMq,
    consumer: ClientConsumer,
    /// Stays connected as long as this consumer exists.
    _idle: Vec<SwarmMq>,
    /// Consumers of other groups.
    _others: JoinSet<()>,
}

impl Consumer for SwarmConsumer {
    type Token = ClientReceived;

    async fn receive(&mut self, messages: &mut Vec<Received<ClientReceived>>) -> Outcome<()> {
        let ended = || Failure::broken("the subscription has ended");
        let mut next = Some(self.consumer.next().await.ok_or_else(ended)?);
        while let Some(result) = next {
            let token = result.during("cannot receive")?;
            messages.push(Received { body: token.body.clone(), again: token.attempt > 1, token });
            next = if messages.len() < CREDIT_MESSAGES as usize {
                self.consumer.try_next()
            } else {
                None
            };
        }
        Ok(())
    }

    async fn acknowledge(&mut self, token: ClientReceived) -> Outcome<()> {
        // The acknowledgement is sent without waiting for its result. A lost one shows up as a
        // duplicate.
        drop(token.ack_later());
        Ok(())
    }

    async fn close(self) {
        self.consumer.close().await;
        self.client.close().await;
    }
}
