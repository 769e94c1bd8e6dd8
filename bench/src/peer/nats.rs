//! NATS JetStream: three servers, a file stream with three replicas, a durable pull consumer,
//! explicit acknowledgement.

use std::{
    collections::BTreeMap,
    fs,
    future::poll_fn,
    path::{Path, PathBuf},
    pin::Pin,
    process::Command,
    task::{self, Poll},
    time::Duration,
};

use async_nats::{
    Client, ConnectOptions,
    jetstream::{
        self, Context, Message,
        consumer::{
            AckPolicy, PullConsumer,
            pull::{self, MessagesError},
        },
        context::{PublishAckFuture, PublishError},
        message::PublishMessage,
        stream::{ClusterInfo, Config, StorageType},
    },
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Broker, Connector, Consumer, Description, Environment, Producer, Received, Tls};
use crate::{
    failure::{During, Failure, Outcome},
    plan::{InOrder, Load},
    process::{Guarded, Pid, free_ports, listens, output_of, wait_until},
};

const NODES: usize = 3;
const START_TIME_MAX: Duration = Duration::from_secs(60);
const ACK_PENDING_MAX: i64 = 20_000;
const BATCH: usize = 500;
/// After an error, how long the newest pull may take to recover.
const PULL_PATIENCE: Duration = Duration::from_secs(1);
/// Number of concurrent pulls.
const PULLS_MAX: usize = 16;
/// Pause before a refused message is sent again. Only one message is used as a probe, so that a
/// thousand retries do not flood the server.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// Time without a response after which a message is sent again in a failover. Its id prevents
/// duplicates.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);
/// The same without a failover: long enough for a full queue.
const RESPONSE_TIME_MAX_QUIET: Duration = Duration::from_secs(30);

/// A cluster of three servers.
pub(crate) struct Nats {
    program: PathBuf,
    directory: PathBuf,
    ports: Vec<u16>,
    nodes: Vec<Option<Guarded>>,
    tls: Option<Tls>,
    description: Description,
}

impl Nats {
    fn start_node(&mut self, index: usize) -> Outcome<()> {
        let name = format!("n{}", index + 1);
        let log = self.directory.join(format!("{name}.log"));
        let config = self.directory.join(format!("{name}.conf"));
        self.nodes[index] =
            Some(Guarded::start(Command::new(&self.program).arg("-c").arg(config), &log)?);
        let port = self.ports[index];
        wait_until("starting a NATS server", START_TIME_MAX, || {
            self.nodes[index].as_mut().expect("started above").check()?;
            Ok(listens(port).then_some(()))
        })
    }

    async fn context(&self) -> Outcome<Context> {
        let servers: Vec<String> = self.addresses(None);
        let client = connect(&servers, self.tls.as_ref()).await?;
        Ok(jetstream::new(client))
    }

    /// Client addresses of the running servers, except `without`.
    fn addresses(&self, without: Option<usize>) -> Vec<String> {
        (0..NODES)
            .filter(|index| self.nodes[*index].is_some() && Some(*index) != without)
            .map(|index| format!("127.0.0.1:{}", self.ports[index]))
            .collect()
    }

    async fn cluster_of(&self, name: &str) -> Outcome<ClusterInfo> {
        let context = self.context().await?;
        let mut stream =
            context.get_stream(name).await.during("cannot read the state of the stream")?;
        let info = stream.info().await.during("cannot read the state of the stream")?;
        info.cluster.clone().ok_or_else(|| Failure::broken("the stream has no copies"))
    }

    async fn leader(&self, name: &str) -> Outcome<usize> {
        let deadline = Instant::now() + START_TIME_MAX;
        loop {
            let leader = self.cluster_of(name).await.ok().and_then(|cluster| cluster.leader);
            let number = leader.and_then(|leader| leader.strip_prefix('n')?.parse::<usize>().ok());
            match number {
                Some(number) if (1..=NODES).contains(&number) => return Ok(number - 1),
                _ if Instant::now() > deadline => {
                    return Err(Failure::broken("the stream has no leader"));
                }
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until every replica is in sync.
    async fn wait_whole(&self, name: &str) -> Outcome<()> {
        let deadline = Instant::now() + START_TIME_MAX;
        loop {
            let whole = self.cluster_of(name).await.is_ok_and(|cluster| {
                cluster.leader.is_some()
                    && cluster.replicas.len() == NODES - 1
                    && cluster.replicas.iter().all(|replica| replica.current && !replica.offline)
            });
            if whole {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(Failure::broken("the replicas of the stream do not catch up"));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Broker for Nats {
    type Connector = NatsConnector;

    fn start(environment: &Environment, configuration: &str) -> Outcome<Self> {
        let program = environment.nats.clone().ok_or_else(|| Failure::Absent {
            what: "nats-server".into(),
            install: "bash bench/peers.sh, or --nats PATH".into(),
        })?;
        let tls = (configuration == "tls").then(|| environment.tls()).transpose()?;
        let always = tls.is_some();
        let version = output_of(Command::new(&program).arg("--version"))?.trim().to_owned();
        let ports = free_ports(2 * NODES)?;
        let (clients, routes) = ports.split_at(NODES);
        for index in 0..NODES {
            let config = config(&environment.directory, index, clients, routes, tls.as_ref());
            fs::write(environment.directory.join(format!("n{}.conf", index + 1)), config)?;
        }
        let mut nats = Self {
            program,
            directory: environment.directory.clone(),
            ports: clients.to_vec(),
            nodes: (0..NODES).map(|_| None).collect(),
            tls,
            description: Description {
                version,
                setup: format!(
                    "3 servers, stream R3, file storage, {}; client async-nats",
                    if always { "`sync_interval: always`, TLS" } else { "plain text" }
                ),
                durability: if always {
                    "synced before the confirmation, in batches".into()
                } else {
                    "page cache of a majority; synced every 2 minutes".into()
                },
                in_order: InOrder::Producer,
                replicated: true,
            },
        };
        (0..NODES).try_for_each(|index| nats.start_node(index))?;
        Ok(nats)
    }

    fn describe(&self) -> &Description {
        &self.description
    }

    fn nodes(&self) -> Vec<Pid> {
        self.nodes.iter().flatten().map(Guarded::pid).collect()
    }

    async fn create(&mut self, name: &str, _load: Load) -> Outcome<()> {
        let context = self.context().await?;
        let config = Config {
            name: name.into(),
            subjects: vec![subject(name)],
            num_replicas: NODES,
            storage: StorageType::File,
            ..Config::default()
        };
        let deadline = Instant::now() + START_TIME_MAX;
        let stream = loop {
            match context.create_stream(config.clone()).await {
                Ok(stream) => break stream,
                // The servers may not have elected a leader yet.
                Err(error) if Instant::now() > deadline => {
                    return Err(Failure::broken(format!("cannot create the stream: {error}")));
                }
                Err(_) => sleep(Duration::from_millis(200)).await,
            }
        };
        self.wait_whole(name).await?;
        let consumer = pull::Config {
            durable_name: Some(name.into()),
            ack_policy: AckPolicy::Explicit,
            max_ack_pending: ACK_PENDING_MAX,
            ..pull::Config::default()
        };
        stream.create_consumer(consumer).await.during("cannot create the consumer")?;
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> Outcome<()> {
        self.context().await?.delete_stream(name).await.during("cannot remove the stream")?;
        Ok(())
    }

    fn connector(&self, name: &str, load: Load) -> Outcome<NatsConnector> {
        let fails_over = matches!(load, Load::Failover { .. });
        let leader = crate::load::runtime()?.block_on(self.leader(name))?;
        // At the leader a message takes one hop less.
        let servers = match fails_over {
            true => self.addresses(Some(leader)),
            false => vec![format!("127.0.0.1:{}", self.ports[leader])],
        };
        Ok(NatsConnector { servers, fails_over, tls: self.tls.clone() })
    }

    async fn kill_leader(&mut self, name: &str) -> Outcome<()> {
        let leader = self.leader(name).await?;
        if let Some(mut node) = self.nodes[leader].take() {
            node.kill();
        }
        Ok(())
    }

    async fn repair(&mut self, name: &str) -> Outcome<()> {
        for index in 0..NODES {
            if self.nodes[index].is_none() {
                self.start_node(index)?;
            }
        }
        self.wait_whole(name).await
    }
}

fn config(
    directory: &Path,
    index: usize,
    clients: &[u16],
    routes: &[u16],
    tls: Option<&Tls>,
) -> String {
    let name = format!("n{}", index + 1);
    let store = directory.join(&name);
    let sync = if tls.is_some() { "sync_interval: always" } else { "" };
    let tls = tls.map_or_else(String::new, |Tls { authority, certificate, key }| {
        format!("tls {{ cert_file: {certificate:?}, key_file: {key:?}, ca_file: {authority:?} }}\n")
    });
    let seeds: Vec<String> =
        routes.iter().map(|port| format!("nats-route://127.0.0.1:{port}")).collect();
    format!(
        "server_name: {name}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"{}\"\n {sync} }}\n\
         {tls}cluster {{ name: bench\n {tls} listen: \"127.0.0.1:{}\"\n routes: [{}] }}\n",
        clients[index],
        store.display(),
        routes[index],
        seeds.join(", ")
    )
}

fn subject(name: &str) -> String {
    format!("{name}.in")
}

async fn connect(servers: &[String], tls: Option<&Tls>) -> Outcome<Client> {
    let mut options = ConnectOptions::new().ignore_discovered_servers();
    if let Some(tls) = tls {
        options = options.add_root_certificates(tls.authority.clone()).require_tls(true);
    }
    options.connect(servers.to_vec()).await.during("cannot connect to NATS")
}

#[derive(Clone)]
pub(crate) struct NatsConnector {
    servers: Vec<String>,
    fails_over: bool,
    tls: Option<Tls>,
}

impl NatsConnector {
    /// Connects each number to another server, as far as there are enough.
    async fn context(&self, number: u16) -> Outcome<Context> {
        let mut servers = self.servers.clone();
        let offset = usize::from(number) % servers.len().max(1);
        servers.rotate_left(offset);
        servers.truncate(1);
        let mut context = jetstream::new(connect(&servers, self.tls.as_ref()).await?);
        context.set_timeout(if self.fails_over {
            RESPONSE_TIME_MAX
        } else {
            RESPONSE_TIME_MAX_QUIET
        });
        Ok(context)
    }
}

impl Connector for NatsConnector {
    type Producer = NatsProducer;
    type Consumer = NatsConsumer;

    async fn producer(&self, name: &str, number: u16) -> Outcome<NatsProducer> {
        Ok(NatsProducer {
            context: self.context(number).await?,
            subject: subject(name),
            ids: self.fails_over.then_some(number),
            open: FuturesUnordered::new(),
            refused: BTreeMap::new(),
            probe: None,
            retry_at: None,
            retried: 0,
        })
    }

    async fn consumer(&self, name: &str) -> Outcome<NatsConsumer> {
        let context = self.context(0).await?;
        let consumer: PullConsumer = context
            .get_consumer_from_stream(name, name)
            .await
            .during("cannot find the consumer")?;
        let pulls = vec![Box::pin(open(&consumer).await?)];
        Ok(NatsConsumer { consumer, pulls, opened_at: Instant::now(), fails_over: self.fails_over })
    }
}

/// A message and the result of publishing it.
type Response = (u32, Bytes, Result<(), PublishError>);

/// A message to send.
struct Waiting {
    body: Bytes,
    /// The message was sent before, without success.
    was_sent: bool,
}

/// A publishing connection.
pub(crate) struct NatsProducer {
    context: Context,
    subject: String,
    /// Number of this producer, if messages have ids, which make repetitions safe.
    ids: Option<u16>,
    open: FuturesUnordered<Pin<Box<dyn Future<Output = Response>>>>,
    /// Messages to send again, and those after them.
    refused: BTreeMap<u32, Waiting>,
    /// Sequence of the refused message that is used as a probe.
    probe: Option<u32>,
    retry_at: Option<Instant>,
    retried: u64,
}

impl NatsProducer {
    fn message(&self, sequence: u32, body: &Bytes) -> PublishMessage {
        let message = PublishMessage::build().payload(body.clone());
        match self.ids {
            Some(number) => message.message_id(format!("{number}-{sequence}")),
            None => message,
        }
    }

    /// Waits for the response together with the others.
    fn await_response(
        &mut self,
        sequence: u32,
        body: Bytes,
        sent: Result<PublishAckFuture, PublishError>,
    ) {
        self.open.push(Box::pin(async move {
            let response = match sent {
                Ok(sent) => sent.await.map(|_| ()),
                Err(error) => Err(error),
            };
            (sequence, body, response)
        }));
    }

    fn take(&mut self, (sequence, body, response): Response, sequences: &mut Vec<u32>) {
        let was_probe = self.probe.take_if(|probe| *probe == sequence).is_some();
        match response {
            Ok(()) => {
                sequences.push(sequence);
                if !self.refused.is_empty() && (was_probe || self.probe.is_none()) {
                    // The probe succeeded, so the others follow at once.
                    self.probe = None;
                    self.retry_at = Some(Instant::now());
                }
            }
            Err(_) => {
                self.refused.insert(sequence, Waiting { body, was_sent: true });
                if self.probe.is_none() && (was_probe || self.retry_at.is_none()) {
                    self.retry_at = Some(Instant::now() + RETRY_PAUSE);
                }
            }
        }
    }

    /// Sends waiting messages in order. It never waits: the caller may cancel the surrounding
    /// future, which must not lose messages.
    fn retry(&mut self, all: bool) {
        self.retry_at = None;
        while let Some((sequence, waiting)) = self.refused.pop_first() {
            let message = self.message(sequence, &waiting.body);
            let sending = self.context.send_publish(self.subject.clone(), message);
            let Some(sent) = sending.now_or_never() else {
                // The connection accepts no more at the moment.
                self.refused.insert(sequence, waiting);
                self.retry_at = Some(Instant::now() + RETRY_PAUSE);
                break;
            };
            self.retried += u64::from(waiting.was_sent);
            self.await_response(sequence, waiting.body, sent);
            if !all {
                self.probe = Some(sequence);
                break;
            }
        }
    }
}

impl Producer for NatsProducer {
    async fn send(&mut self, sequence: u32, body: Bytes) -> Outcome<()> {
        if self.refused.is_empty() && self.probe.is_none() {
            let message = self.message(sequence, &body);
            let sent = self.context.send_publish(self.subject.clone(), message).await;
            self.await_response(sequence, body, sent);
        } else {
            // Keep the order of earlier messages.
            self.refused.insert(sequence, Waiting { body, was_sent: false });
        }
        Ok(())
    }

    async fn confirmed(&mut self, sequences: &mut Vec<u32>) -> Outcome<()> {
        loop {
            let retry_at = self.retry_at;
            let due = async {
                match retry_at {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(response) = self.open.next() => {
                    self.take(response, sequences);
                    while let Some(Some(response)) = self.open.next().now_or_never() {
                        self.take(response, sequences);
                    }
                    if !sequences.is_empty() && self.retry_at.is_none_or(|at| at > Instant::now()) {
                        return Ok(());
                    }
                    if !sequences.is_empty() {
                        self.retry(true);
                        return Ok(());
                    }
                }
                () = due => self.retry(false),
            }
        }
    }

    async fn close(self) -> u64 {
        self.retried
    }
}

/// A consuming connection.
pub(crate) struct NatsConsumer {
    consumer: PullConsumer,
    /// Pulls, the newest last. Until a server learns that a pull was abandoned, it still sends
    /// messages to it. Unread messages are redelivered only after 30 s, so old pulls are read too.
    pulls: Vec<Pin<Box<pull::Stream>>>,
    opened_at: Instant,
    fails_over: bool,
}

impl NatsConsumer {
    /// Returns the next message or error. `None`: there is no open pull.
    fn poll(
        &mut self,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Message, MessagesError>>> {
        for index in (0..self.pulls.len()).rev() {
            match self.pulls[index].poll_next_unpin(context) {
                Poll::Ready(Some(next)) => return Poll::Ready(Some(next)),
                Poll::Ready(None) => drop(self.pulls.remove(index)),
                Poll::Pending => {}
            }
        }
        if self.pulls.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }

    /// Opens another pull if the newest one did not recover in time.
    async fn open_another(&mut self) {
        if self.pulls.is_empty() || self.opened_at.elapsed() > PULL_PATIENCE {
            self.opened_at = Instant::now();
            if let Ok(another) = open(&self.consumer).await {
                self.pulls.push(Box::pin(another));
                let surplus = self.pulls.len().saturating_sub(PULLS_MAX);
                self.pulls.drain(..surplus);
            }
        }
        if self.pulls.is_empty() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn open(consumer: &PullConsumer) -> Outcome<pull::Stream> {
    consumer
        .stream()
        .max_messages_per_batch(BATCH)
        .expires(Duration::from_secs(5))
        .heartbeat(Duration::from_secs(1))
        .messages()
        .await
        .during("cannot pull")
}

impl Consumer for NatsConsumer {
    type Token = Message;

    async fn receive(&mut self, messages: &mut Vec<Received<Message>>) -> Outcome<()> {
        let mut next = poll_fn(|context| self.poll(context)).await;
        loop {
            match next {
                Some(Ok(token)) => {
                    // Parsing this costs the client time, so it is done only for a failover.
                    let again =
                        self.fails_over && token.info().is_ok_and(|info| info.delivered > 1);
                    messages.push(Received { body: token.payload.clone(), again, token });
                }
                Some(Err(_)) | None if self.fails_over => {
                    self.open_another().await;
                    return Ok(());
                }
                Some(Err(error)) => {
                    return Err(Failure::broken(format!("cannot receive: {error}")));
                }
                None => return Err(Failure::broken("the pull has ended")),
            }
            if messages.len() >= BATCH {
                return Ok(());
            }
            match poll_fn(|context| self.poll(context)).now_or_never() {
                Some(more) => next = more,
                None => return Ok(()),
            }
        }
    }

    async fn acknowledge(&mut self, token: Message) -> Outcome<()> {
        token.ack().await.during("cannot acknowledge")
    }

    async fn close(self) {
        // Give the last acknowledgements time to be sent.
        let _pulls = self.pulls;
        sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_name_each_other_and_sync_only_where_asked() {
        let of = |tls| config(Path::new("d"), 1, &[1, 2, 3], &[4, 5, 6], tls);
        let tls = Tls { authority: "a".into(), certificate: "c".into(), key: "k".into() };
        let (text, synced) = (of(None), of(Some(&tls)));
        assert!(
            text.contains("server_name: n2") && text.contains("listen: \"127.0.0.1:2\""),
            "{text}"
        );
        assert!(text.contains(
            "nats-route://127.0.0.1:4, nats-route://127.0.0.1:5, nats-route://127.0.0.1:6"
        ));
        assert!(!text.contains("sync_interval") && synced.contains("sync_interval: always"));
    }
}
