//! Interface to a broker under test. To add a broker, add a file here and an entry in
//! [`crate::run`].

pub(crate) mod nats;
pub(crate) mod rabbitmq;
pub(crate) mod swarmmq;

use std::{path::PathBuf, process::Command};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    failure::Outcome,
    plan::{InOrder, Load},
    process::{Pid, output_of},
};

/// Paths of programs and of the data directory.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    /// Empty directory that is removed afterwards.
    pub(crate) directory: PathBuf,
    pub(crate) swarmmq: PathBuf,
    pub(crate) nats: Option<PathBuf>,
}

/// Files for TLS on loopback. All nodes of a broker share them.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) authority: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Environment {
    /// Certificates of the kind that the nodes of SwarmMQ have.
    pub(crate) fn tls(&self) -> Outcome<Tls> {
        for words in ["init --out tls", "issue --ca tls --node 1 --hosts localhost,127.0.0.1"] {
            let mut command = Command::new(&self.swarmmq);
            output_of(command.arg("certs").args(words.split(' ')).current_dir(&self.directory))?;
        }
        let [authority, certificate, key] = ["ca.pem", "node-1.pem", "node-1.key"]
            .map(|name| self.directory.join("tls").join(name));
        Ok(Tls { authority, certificate, key })
    }
}

/// Description of a broker for the tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) version: String,
    /// Number of nodes and replicas, and settings.
    pub(crate) setup: String,
    /// What a confirmation guarantees.
    pub(crate) durability: String,
    pub(crate) in_order: InOrder,
    /// Whether the broker survives the loss of a node.
    pub(crate) replicated: bool,
}

/// A running broker. Dropping it ends its processes and deletes its files.
pub(crate) trait Broker: Sized {
    type Connector: Connector;

    /// Starts all nodes and waits until they serve.
    fn start(environment: &Environment, configuration: &str) -> Outcome<Self>;

    fn describe(&self) -> &Description;

    /// Main process of every running node.
    fn nodes(&self) -> Vec<Pid>;

    /// Creates an empty queue, stream or address for one load.
    async fn create(&mut self, name: &str, load: Load) -> Outcome<()>;

    async fn remove(&mut self, name: &str) -> Outcome<()>;

    /// Returns a factory for clients of the queue. Clients are created on the threads that use
    /// them.
    fn connector(&self, name: &str, load: Load) -> Outcome<Self::Connector>;

    /// Kills the node that leads the queue.
    async fn kill_leader(&mut self, name: &str) -> Outcome<()>;

    /// Starts the killed node and waits until all replicas are in sync.
    async fn repair(&mut self, name: &str) -> Outcome<()>;
}

/// Creates clients. In a failover they are not connected to the node that is killed.
pub(crate) trait Connector: Clone + Send + 'static {
    type Producer: Producer;
    type Consumer: Consumer;

    async fn producer(&self, name: &str, number: u16) -> Outcome<Self::Producer>;
    async fn consumer(&self, name: &str) -> Outcome<Self::Consumer>;
}

/// Publishes with confirmation, and repeats messages until they are confirmed.
pub(crate) trait Producer {
    /// Sends a message without waiting for its confirmation. Buffered messages are sent by the next
    /// `confirmed`.
    async fn send(&mut self, sequence: u32, body: Bytes) -> Outcome<()>;

    /// Waits for confirmations and adds their sequences. Cancel safe.
    async fn confirmed(&mut self, sequences: &mut Vec<u32>) -> Outcome<()>;

    /// Closes the connection. Returns how many messages were sent more than once.
    async fn close(self) -> u64;
}

/// Consumes with explicit acknowledgement.
pub(crate) trait Consumer {
    /// Identifies a message in its acknowledgement.
    type Token;

    /// Waits for messages and adds all that are available. Cancel safe.
    async fn receive(&mut self, messages: &mut Vec<Received<Self::Token>>) -> Outcome<()>;

    /// Acknowledges a message. Buffered acknowledgements are sent by the next `receive`.
    async fn acknowledge(&mut self, token: Self::Token) -> Outcome<()>;

    async fn close(self);
}

#[derive(Debug)]
pub(crate) struct Received<Token> {
    pub(crate) body: Bytes,
    /// The broker marked the message as possibly redelivered.
    pub(crate) again: bool,
    pub(crate) token: Token,
}
