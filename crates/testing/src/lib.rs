//! A SwarmMQ cluster in memory, for the tests of applications.
//!
//! [`TestCluster`] runs the engine of a real node behind the real client library. Only sockets,
//! disk and clock are replaced, so leases, retries, order and dead letters work as in production.
//!
//! ```
//! use std::time::Duration;
//!
//! use swarmmq_client::{Message, SubscribeOptions};
//! use swarmmq_testing::TestCluster;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), swarmmq_client::Error> {
//! let cluster = TestCluster::start().await;
//! cluster.send(Message::new("jobs", "resize cat.png")).await;
//!
//! let client = cluster.connect().await;
//! let mut jobs = client.subscribe("jobs", SubscribeOptions::default()).await?;
//! jobs.next().await.unwrap()?.retry_in(Some(Duration::from_secs(60)), "busy").await?;
//!
//! cluster.advance(Duration::from_secs(60)).await;
//! assert_eq!(jobs.next().await.unwrap()?.attempt, 2);
//! # Ok(())
//! # }
//! ```
//!
//! **Time** is tokio's. With `#[tokio::test(start_paused = true)]` it jumps ahead whenever all
//! tasks wait, so back-offs and timeouts pass by themselves. A test that also waits for the world
//! outside, such as a database, keeps the real clock and calls [`TestCluster::advance`].
//!
//! **Absent:** several nodes, TLS, and faults other than [`TestCluster::stop`].

mod disk;
mod host;
mod network;

use std::{error::Error, sync::Arc, time::Duration};

use ring::rand::{SecureRandom, SystemRandom};
use swarmmq_client::{Code, Message, Options, Producer, ProducerOptions, Receipt, SwarmMq, Trust};
use swarmmq_seal::ClusterKeys;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::Instant,
};

use self::{
    host::{Command, Host},
    network::Network,
};

/// Name of the node in connection states and errors.
const SERVER: &str = "test-cluster:7420";

/// A cluster of one node with four shards, in a task of the test's runtime. It shares nothing with
/// other clusters, so tests can run in parallel. Dropping it stops the node.
///
/// Its methods panic instead of returning errors, which fails the test.
#[derive(Debug)]
pub struct TestCluster {
    options: Options,
    /// A client of its own, because the application may close the others.
    client: SwarmMq,
    producer: Producer,
    commands: mpsc::UnboundedSender<Command>,
    /// Changes with every write to the log.
    writes: watch::Receiver<()>,
    _host: JoinSet<()>,
}

impl TestCluster {
    /// Starts an empty cluster with new keys. Panics outside of a tokio runtime with time enabled.
    pub async fn start() -> Self {
        let keys = ClusterKeys::generate(&mut fill_random).expect("random secrets differ");
        let keyring = keys.root.with_trust(Trust::InsecurePlaintext).expect("that needs no text");
        let (commands, inbox) = mpsc::unbounded_channel();
        let (written, writes) = watch::channel(());
        let mut host = JoinSet::new();
        host.spawn(Host::new(&keys, written).run(inbox));
        let network = Arc::new(Network::new(commands.clone()));
        let options = Options::new(vec![SERVER.into()], keyring).in_memory(network);
        let client = SwarmMq::connect(options.clone()).await.expect("the test cluster starts");
        let producer = client.producer(ProducerOptions::default());
        Self { options, client, producer, commands, writes, _host: host }
    }

    /// Returns a new client, with all rights. Panics if the cluster stays stopped for 10 s.
    pub async fn connect(&self) -> SwarmMq {
        SwarmMq::connect(self.options()).await.expect("the test cluster accepts clients")
    }

    /// Options that lead to this cluster, for code that calls [`SwarmMq::connect`] itself.
    pub fn options(&self) -> Options {
        self.options.clone()
    }

    /// Publishes a message. Panics if that fails.
    pub async fn send(&self, message: Message) -> Receipt {
        self.producer.send(message).await.expect("the test cluster stores the message")
    }

    /// Waits until `address` has a group, and all its groups have acknowledged or dead-lettered all
    /// messages. It has no deadline. Use it as the stop of a worker:
    ///
    /// ```
    /// # use swarmmq_client::{JobError, Message, SubscribeOptions};
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), swarmmq_client::Error> {
    /// # let cluster = swarmmq_testing::TestCluster::start().await;
    /// # let client = cluster.connect().await;
    /// cluster.send(Message::new("jobs", "resize cat.png")).await;
    /// let consumer = client.subscribe("jobs", SubscribeOptions::default()).await?;
    /// let worker = consumer.run(16, async |_job| Err(JobError::dead_letter("no such file")));
    /// worker.until(cluster.settled("jobs")).await?;
    /// assert_eq!(client.peek("jobs.dlq", None).await?[0].body, "resize cat.png");
    /// # Ok(())
    /// # }
    /// ```
    pub fn settled(&self, address: &str) -> impl Future<Output = ()> + Send + use<> {
        let (client, mut writes) = (self.client.clone(), self.writes.clone());
        let address = address.to_owned();
        async move {
            loop {
                writes.mark_unchanged();
                let groups = match client.address_info(&address).await {
                    Ok(info) => info.groups,
                    // The address appears later, or the cluster is stopped.
                    Err(swarmmq_client::Error::Failed {
                        code: Code::NoSuchAddress | Code::Deadline,
                        ..
                    }) => Vec::new(),
                    Err(error) => panic!("cannot inspect {address}: {error}"),
                };
                if !groups.is_empty() && groups.iter().all(|group| group.lag_messages == 0) {
                    return;
                }
                writes.changed().await.expect("the test cluster outlives this wait");
            }
        }
    }

    /// Lets `duration` pass for the cluster, its clients and all other timers of the runtime,
    /// without waiting for it. Timers fire in order, and tasks run in between.
    ///
    /// Cost: about 2 s of CPU for each hour, in a debug build. Panics on a runtime with several
    /// threads, whose clock tokio cannot pause; `#[tokio::test]` has one.
    pub async fn advance(&self, duration: Duration) {
        let _paused = (!is_paused()).then(Paused::new);
        tokio::time::sleep(duration).await;
    }

    /// Crashes the node. Connections break and new ones are refused. All that was confirmed stays.
    ///
    /// ```
    /// # use swarmmq_client::{ConnectionState, Message};
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), swarmmq_client::Error> {
    /// # let cluster = swarmmq_testing::TestCluster::start().await;
    /// let producer = cluster.connect().await.producer(Default::default());
    /// cluster.stop().await;
    /// let pending = producer.enqueue(Message::new("jobs", "resize cat.png")).await?;
    /// cluster.restart().await;
    /// pending.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn stop(&self) {
        self.command(Command::Stop).await;
    }

    /// Starts the node from its log, after a crash if it still runs. Clients reconnect by
    /// themselves.
    pub async fn restart(&self) {
        self.command(Command::Restart).await;
    }

    async fn command(&self, command: impl FnOnce(oneshot::Sender<()>) -> Command) {
        let (done, is_done) = oneshot::channel();
        let is_sent = self.commands.send(command(done)).is_ok();
        assert!(is_sent && is_done.await.is_ok(), "the node of the test cluster has panicked");
    }
}

/// Pauses the runtime's clock until it is dropped.
struct Paused;

impl Paused {
    fn new() -> Self {
        tokio::time::pause();
        Self
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}

/// Whether the runtime's clock stays while the real one moves. Tokio has no function for this.
fn is_paused() -> bool {
    let (before, real) = (Instant::now(), std::time::Instant::now());
    while std::time::Instant::now() == real {
        std::hint::spin_loop();
    }
    Instant::now() == before
}

fn fill_random(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the operating system gives random bytes");
}

/// Runs an example of the client's documentation with a client of a new cluster.
#[doc(hidden)]
pub fn doctest(example: impl AsyncFnOnce(SwarmMq) -> Result<(), Box<dyn Error>>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().expect("a runtime starts");
    runtime.block_on(async {
        let cluster = TestCluster::start().await;
        let example = example(cluster.connect().await);
        let ended = tokio::time::timeout(Duration::from_secs(60), example).await;
        ended.expect("the example ends").expect("the example succeeds");
    });
}
