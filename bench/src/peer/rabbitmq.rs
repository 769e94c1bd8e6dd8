//! RabbitMQ: three nodes, a quorum queue with three members, confirmed persistent messages, and
//! acknowledgements in batches. The client is `lapin`.

use std::{
    fs,
    path::{Path, PathBuf},
    pin::Pin,
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use lapin::{
    BasicProperties, Channel, Connection, DefaultConnectionBuilder,
    options::{BasicAckOptions, QueueDeclareOptions},
    tcp::OwnedTLSConfig,
    types::{AMQPValue, FieldTable},
};

use super::{Broker, Connector, Consumer, Description, Environment, Producer, Received, Tls};
use crate::{
    failure::{During, Failure, Outcome},
    plan::{InOrder, Load},
    process::{Guarded, Pid, free_ports, listens, wait_until},
};

const NODES: usize = 3;
const PREFETCH: u16 = 2000;
const PERSISTENT: u8 = 2;
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// Three nodes and the name service (epmd) with which they find each other.
pub(crate) struct RabbitMq {
    directory: PathBuf,
    tls: Option<Tls>,
    ports: Vec<u16>,
    distribution_ports: Vec<u16>,
    names_port: u16,
    nodes: Vec<Option<Guarded>>,
    _names: Guarded,
    description: Description,
    /// Node that creates the next queue and so leads it.
    leader: usize,
}

impl RabbitMq {
    fn start_node(&mut self, index: usize) -> Outcome<()> {
        let name = format!("r{}", index + 1);
        let data = self.directory.join(&name);
        fs::create_dir_all(&data)?;
        let config = data.join("rabbitmq.conf");
        fs::write(&config, configuration(index, self.ports[index], self.tls.as_ref()))?;
        fs::write(data.join("env"), "")?;
        fs::write(data.join("plugins"), "[].\n")?;
        let mut erlang = "-kernel inet_dist_use_interface {127,0,0,1}".to_owned();
        if let Some(Tls { authority, certificate, key }) = &self.tls {
            let options = format!(
                "[{{cacertfile, {authority:?}}}, {{certfile, {certificate:?}}}, {{keyfile, {key:?}}}, {{verify, verify_peer}}]"
            );
            fs::write(
                data.join("links"),
                format!("[{{server, {options}}}, {{client, {options}}}].\n"),
            )?;
            erlang += &format!(
                " -proto_dist inet_tls -ssl_dist_optfile {}",
                data.join("links").display()
            );
        }
        let mut command = Command::new(programs().join("rabbitmq-server"));
        command
            .env("PATH", format!("{}:/usr/bin:/bin", programs().display()))
            .env("HOME", &self.directory)
            // Runs without a shell, which would start a clean-up when it ends.
            .env("RUNNING_UNDER_SYSTEMD", "true")
            .env("RABBITMQ_NODENAME", format!("{name}@localhost"))
            .env("RABBITMQ_CONF_ENV_FILE", data.join("env"))
            .env("RABBITMQ_CONFIG_FILE", &config)
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", data.join("plugins"))
            .env("RABBITMQ_MNESIA_BASE", data.join("data"))
            .env("RABBITMQ_LOG_BASE", data.join("log"))
            .env("RABBITMQ_PID_FILE", data.join("pid"))
            .env("RABBITMQ_DIST_PORT", self.distribution_ports[index].to_string())
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang)
            .env("ERL_EPMD_PORT", self.names_port.to_string());
        self.nodes[index] =
            Some(Guarded::start(&mut command, &self.directory.join(format!("{name}.log")))?);
        Ok(())
    }

    fn at(&self, nodes: impl IntoIterator<Item = usize>) -> RabbitConnector {
        RabbitConnector {
            ports: nodes.into_iter().map(|it| self.ports[it]).collect(),
            tls: self.tls.clone(),
        }
    }

    /// Waits until a node accepts clients, which it does after joining the others.
    fn wait_serving(&mut self, index: usize) -> Outcome<()> {
        let port = self.ports[index];
        wait_until("starting a RabbitMQ node", START_TIME_MAX, || {
            if let Some(node) = &mut self.nodes[index] {
                node.check()?;
            }
            Ok(listens(port).then_some(()))
        })
    }
}

fn configuration(index: usize, port: u16, tls: Option<&Tls>) -> String {
    let mut text = match tls {
        None => format!("listeners.tcp.1 = 127.0.0.1:{port}\n"),
        Some(Tls { authority, certificate, key }) => format!(
            "listeners.tcp = none\nlisteners.ssl.1 = 127.0.0.1:{port}\nssl_options.cacertfile = {}\n\
             ssl_options.certfile = {}\nssl_options.keyfile = {}\nssl_options.verify = verify_none\n",
            authority.display(),
            certificate.display(),
            key.display()
        ),
    };
    // Each node joins those before it.
    text += "cluster_formation.peer_discovery_backend = classic_config\n";
    for number in 1..=index + 1 {
        text += &format!("cluster_formation.classic_config.nodes.{number} = r{number}@localhost\n");
    }
    text
}

/// Where `peers.sh` has installed RabbitMQ and Erlang.
fn programs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers/rabbitmq/bin")
}

impl Broker for RabbitMq {
    type Connector = RabbitConnector;

    fn start(environment: &Environment, configuration: &str) -> Outcome<Self> {
        if !programs().join("rabbitmq-server").is_file() {
            let (what, install) = ("rabbitmq-server".into(), "bash bench/peers.sh".into());
            return Err(Failure::Absent { what, install });
        }
        let tls = (configuration == "tls").then(|| environment.tls()).transpose()?;
        let ports = free_ports(2 * NODES + 1)?;
        let names_port = ports[2 * NODES];
        let mut command = Command::new(programs().join("epmd"));
        command.args(["-address", "127.0.0.1", "-port", &names_port.to_string()]);
        let names = Guarded::start(&mut command, &environment.directory.join("epmd.log"))?;
        wait_until("starting epmd", START_TIME_MAX, || Ok(listens(names_port).then_some(())))?;
        let links = if tls.is_some() { "TLS" } else { "plain text" };
        let mut rabbit = Self {
            directory: environment.directory.clone(),
            tls,
            ports: ports[..NODES].to_vec(),
            distribution_ports: ports[NODES..2 * NODES].to_vec(),
            names_port,
            nodes: (0..NODES).map(|_| None).collect(),
            _names: names,
            description: Description {
                version: String::new(),
                setup: format!("3 nodes, quorum queue with 3 members, {links}; client lapin"),
                durability: "write-ahead log synced on a majority, in batches".into(),
                in_order: InOrder::Producer,
                replicated: true,
            },
            leader: NODES - 1,
        };
        for index in 0..NODES {
            rabbit.start_node(index)?;
            rabbit.wait_serving(index)?;
        }
        let banner = fs::read_to_string(environment.directory.join("r1.log"))?;
        let version = banner.lines().find_map(|line| Some(&line[line.find("RabbitMQ ")?..]));
        rabbit.description.version = version.unwrap_or("RabbitMQ").to_owned();
        Ok(rabbit)
    }

    fn describe(&self) -> &Description {
        &self.description
    }

    fn nodes(&self) -> Vec<Pid> {
        self.nodes.iter().flatten().map(Guarded::pid).collect()
    }

    async fn create(&mut self, name: &str, _load: Load) -> Outcome<()> {
        // The node that creates a queue leads it. The nodes alternate, so that each is killed once.
        self.leader = (self.leader + 1) % NODES;
        let (_connection, channel) = self.at([self.leader]).open(0).await?;
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments
            .insert("x-queue-leader-locator".into(), AMQPValue::LongString("client-local".into()));
        let durable = QueueDeclareOptions { durable: true, ..Default::default() };
        channel
            .queue_declare(name.into(), durable, arguments)
            .await
            .during("cannot create the queue")?;
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> Outcome<()> {
        let (_connection, channel) = self.at([self.leader]).open(0).await?;
        channel
            .queue_delete(name.into(), Default::default())
            .await
            .during("cannot remove the queue")?;
        Ok(())
    }

    fn connector(&self, _name: &str, load: Load) -> Outcome<RabbitConnector> {
        // At the leader a message takes one hop less.
        let fails_over = matches!(load, Load::Failover { .. });
        Ok(self.at((0..NODES).filter(|index| (*index == self.leader) != fails_over)))
    }

    async fn kill_leader(&mut self, _name: &str) -> Outcome<()> {
        if let Some(mut node) = self.nodes[self.leader].take() {
            node.kill();
        }
        Ok(())
    }

    async fn repair(&mut self, _name: &str) -> Outcome<()> {
        for index in 0..NODES {
            if self.nodes[index].is_none() {
                // Wait until the listening socket of the killed node is closed. Otherwise its port
                // would be taken for the new node.
                let port = self.ports[index];
                wait_until(
                    "waiting for a killed node to release its port",
                    START_TIME_MAX,
                    || Ok((!listens(port)).then_some(())),
                )?;
                self.start_node(index)?;
                self.wait_serving(index)?;
            }
        }
        Ok(())
    }
}

/// Connects to some nodes in turn.
#[derive(Clone)]
pub(crate) struct RabbitConnector {
    ports: Vec<u16>,
    tls: Option<Tls>,
}

impl RabbitConnector {
    async fn open(&self, number: u16) -> Outcome<(Connection, Channel)> {
        let port = self.ports[usize::from(number) % self.ports.len()];
        let scheme = if self.tls.is_some() { "amqps" } else { "amqp" };
        let cert_chain =
            self.tls.as_ref().map(|it| fs::read_to_string(&it.authority)).transpose()?;
        let builder = DefaultConnectionBuilder::new().during("cannot start lapin")?;
        let builder = builder
            .with_uri_str(format!("{scheme}://127.0.0.1:{port}/%2f"))
            .with_tls_config(OwnedTLSConfig { cert_chain, identity: None });
        let connection = builder.connect().await.during("cannot connect to RabbitMQ")?;
        let channel = connection.create_channel().await.during("cannot open a channel")?;
        Ok((connection, channel))
    }
}

impl Connector for RabbitConnector {
    type Producer = RabbitProducer;
    type Consumer = RabbitConsumer;

    async fn producer(&self, name: &str, number: u16) -> Outcome<RabbitProducer> {
        let (_connection, channel) = self.open(number).await?;
        channel.confirm_select(Default::default()).await.during("cannot ask for confirmations")?;
        let open = FuturesUnordered::new();
        Ok(RabbitProducer { _connection, channel, queue: name.into(), open, retried: 0 })
    }

    async fn consumer(&self, name: &str) -> Outcome<RabbitConsumer> {
        let (_connection, channel) = self.open(0).await?;
        channel.basic_qos(PREFETCH, Default::default()).await.during("cannot set the prefetch")?;
        let consuming = channel.basic_consume(
            name.into(),
            "bench".into(),
            Default::default(),
            FieldTable::default(),
        );
        let deliveries = consuming.await.during("cannot consume")?;
        Ok(RabbitConsumer {
            _connection,
            channel,
            deliveries,
            done: None,
            acks: FuturesUnordered::new(),
        })
    }
}

type Pending<T> = FuturesUnordered<Pin<Box<dyn Future<Output = lapin::Result<T>>>>>;

/// A publishing connection.
pub(crate) struct RabbitProducer {
    _connection: Connection,
    channel: Channel,
    queue: String,
    /// Each message, and whether it was confirmed.
    open: Pending<(u32, Bytes, bool)>,
    retried: u64,
}

impl Producer for RabbitProducer {
    async fn send(&mut self, sequence: u32, body: Bytes) -> Outcome<()> {
        let (channel, queue) = (self.channel.clone(), self.queue.as_str().into());
        // Waiting here for each write would measure the thread of the library.
        self.open.push(Box::pin(async move {
            let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
            let sent =
                channel.basic_publish("".into(), queue, Default::default(), &body, properties);
            let is_confirmed = sent.await?.await?.is_ack();
            Ok((sequence, body, is_confirmed))
        }));
        Ok(())
    }

    async fn confirmed(&mut self, sequences: &mut Vec<u32>) -> Outcome<()> {
        loop {
            let next = match sequences.is_empty() {
                true => self.open.next().await,
                false => self.open.next().now_or_never().flatten(),
            };
            match next.transpose().during("cannot publish")? {
                Some((sequence, _, true)) => sequences.push(sequence),
                Some((sequence, body, false)) => {
                    self.retried += 1;
                    self.send(sequence, body).await?;
                }
                None if sequences.is_empty() => std::future::pending().await,
                None => return Ok(()),
            }
        }
    }

    async fn close(self) -> u64 {
        self.retried
    }
}

/// A consuming connection.
pub(crate) struct RabbitConsumer {
    _connection: Connection,
    channel: Channel,
    deliveries: lapin::Consumer,
    /// The tag up to which the next `receive` acknowledges.
    done: Option<u64>,
    acks: Pending<()>,
}

impl Consumer for RabbitConsumer {
    type Token = u64;

    async fn receive(&mut self, messages: &mut Vec<Received<u64>>) -> Outcome<()> {
        if let Some(tag) = self.done.take() {
            let (channel, all) = (self.channel.clone(), BasicAckOptions { multiple: true });
            self.acks.push(Box::pin(async move { channel.basic_ack(tag, all).await }));
        }
        while let Some(Some(sent)) = self.acks.next().now_or_never() {
            sent.during("cannot acknowledge")?;
        }
        let mut next = Some(self.deliveries.next().await);
        while let Some(delivery) = next {
            let delivery =
                delivery.ok_or_else(|| Failure::broken("RabbitMQ ended the subscription"))?;
            let delivery = delivery.during("cannot receive")?;
            let (again, token) = (delivery.redelivered, delivery.delivery_tag);
            messages.push(Received { body: delivery.data.into(), again, token });
            next = self.deliveries.next().now_or_never();
        }
        Ok(())
    }

    async fn acknowledge(&mut self, tag: u64) -> Outcome<()> {
        self.done = Some(tag);
        Ok(())
    }

    async fn close(self) {}
}
