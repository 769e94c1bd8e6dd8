//! All that the driver owns, and the change of its keyring, which concerns all of it.

use swarmmq_protocol::{handshake::ClientReady, id::ClusterId};
use swarmmq_seal::{ClientKeyring, Keys};
use swarmmq_session::{
    quorum_search::QuorumSearch,
    reconnect::{Reconnect, ReconnectConfig},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::{
    background_attempt::{BackgroundAttempt, ConnectResult},
    backlogs::Backlogs,
    consumers::Consumers,
    direct::DirectConnections,
    gateway_selection::GatewaySelection,
    keyring::{Adopted, FileCheck, Keyring},
    other_cluster::FailedServers,
    producers::Producers,
    requests::Requests,
    tags::{self, Tags},
    trouble::Trouble,
};
use crate::{
    Error, KeyringState, Options,
    clock::Clock,
    commands::{Command, ReloadReply},
    connection::{Access, Connection},
    events::StateSender,
};

/// Receives the result of the first connection: the id of the cluster.
pub(crate) type First = oneshot::Sender<Result<ClusterId, Error>>;

pub(super) struct Closing {
    pub(super) until: tokio::time::Instant,
    pub(super) done: Vec<oneshot::Sender<()>>,
}

/// An open connection and what its node reported.
pub(super) type Gateway = (Connection, ClientReady);

pub(crate) struct Driver {
    pub(super) options: Options,
    pub(super) access: Access,
    pub(super) inbox: mpsc::UnboundedReceiver<Command>,
    /// All handles of the program are gone, so no more commands come.
    pub(super) abandoned: bool,
    pub(super) first: Option<First>,
    /// Until when `first` may wait for a gateway with a majority, and what it gets then.
    pub(super) unreported: Option<(tokio::time::Instant, ClusterId)>,
    pub(super) cluster: Option<ClusterId>,
    pub(super) reconnect: Reconnect<Error>,
    pub(super) failed_servers: FailedServers,
    pub(super) direct: DirectConnections,
    /// Attempt to replace a gateway that does not respond.
    pub(super) failover: BackgroundAttempt,
    pub(super) quorum_search: QuorumSearch,
    /// Attempt to replace a gateway without a majority.
    pub(super) quorum_attempt: BackgroundAttempt,
    /// Connections that only carry a new generation to other servers.
    pub(super) visits: JoinSet<ConnectResult>,
    pub(super) gateway_selection: GatewaySelection,
    pub(super) clock: Clock,
    pub(super) tags: Tags,
    pub(super) producers: Producers,
    pub(super) consumers: Consumers,
    pub(super) requests: Requests,
    pub(super) backlogs: Backlogs,
    pub(super) keyring: Keyring,
    pub(super) states: StateSender,
    pub(super) trouble: Trouble,
    pub(super) closing: Option<Closing>,
}

impl Driver {
    pub(crate) fn new(
        options: Options,
        access: Access,
        inbox: mpsc::UnboundedReceiver<Command>,
        first: First,
        states: StateSender,
    ) -> Self {
        let clock = Clock::start();
        let close_timeout = options.close_timeout;
        let reconnect = ReconnectConfig {
            servers: options.servers.clone(),
            connect_timeout: options.connect_timeout,
            keepalive_timeout: options.keepalive_timeout,
            seed: u64::from_be_bytes(crate::random()),
        };
        Self {
            clock,
            abandoned: false,
            first: Some(first),
            cluster: None,
            reconnect: Reconnect::new(clock.now(), reconnect),
            failed_servers: FailedServers::default(),
            direct: DirectConnections::new(),
            failover: BackgroundAttempt::default(),
            quorum_search: QuorumSearch::default(),
            quorum_attempt: BackgroundAttempt::default(),
            unreported: None,
            visits: JoinSet::new(),
            gateway_selection: GatewaySelection::new(),
            tags: Tags::default(),
            producers: Producers::new(clock, &options, tags::ORDERS),
            consumers: Consumers::new(clock, &options.keyring, close_timeout),
            requests: Requests::new(tags::REQUESTS, &options.keyring),
            backlogs: Backlogs::default(),
            keyring: Keyring::new(&options),
            states,
            trouble: Trouble::default(),
            closing: None,
            access,
            options,
            inbox,
        }
    }

    /// Handles the result of a check of the keyring file.
    pub(super) fn on_keyring_check(&mut self, check: FileCheck) {
        if let Some(adopted) = self.keyring.on_check(check, &self.access) {
            self.take_keyring(adopted);
        }
    }

    /// Uses another keyring for all further connections and keys.
    fn take_keyring(&mut self, Adopted { keys, access }: Adopted) {
        self.take_keys(&keys);
        self.access = access;
        self.options.keyring = keys.keyring().clone();
    }

    /// Encrypts and decrypts with `keys` from now on.
    pub(super) fn take_keys(&mut self, keys: &Keys) {
        self.producers.take_keys(keys);
        self.consumers.take_keys(keys);
        self.requests.take_keys(keys);
    }

    pub(super) fn keyring_state(&self) -> KeyringState {
        let (roster, replaced, problem) = self.keyring.report();
        KeyringState {
            roster,
            replaced,
            problem,
            undecryptable: self.consumers.undecryptable(),
            missing: self.consumers.missing_keys().collect(),
            rejected: self.reconnect.rejection().cloned(),
        }
    }

    /// Uses a keyring that the program provides.
    pub(super) fn use_keyring(&mut self, keyring: ClientKeyring, reply: ReloadReply) {
        if let Some(adopted) = self.keyring.replace(keyring, &self.access, reply) {
            self.take_keyring(adopted);
        }
    }
}
