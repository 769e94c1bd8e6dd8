//! The files that an operator may change while the node runs: `node.toml`, keyring and
//! certificates. New certificates apply to new connections, new keys to all.

use swarmmq_admin::{history::Body, status::Problem};
use swarmmq_engine::node::{Input, Node, Now};
use swarmmq_protocol::{mac::MacKey, time::Instant};

use crate::{
    clock,
    config::{ConfigFile, NodeConfig},
    keyring::{KeyringFile, NodeKeyring},
    known_keys,
    peers::Peers,
    tls::Certificates,
};

/// The present content of the files. It outlasts the event loop, which may start again.
pub(super) struct NodeFiles<'a> {
    config: &'a mut NodeConfig,
    config_file: ConfigFile,
    keyring: &'a mut KeyringFile,
    certificates: &'a mut Certificates,
    /// Size of the log's disk, on which the default reserve depends.
    disk_bytes: u64,
    /// See [`Self::live_values`].
    recorded_values: Vec<(&'static str, String)>,
}

impl<'a> NodeFiles<'a> {
    pub(super) fn new(
        config: &'a mut NodeConfig,
        keyring: &'a mut KeyringFile,
        certificates: &'a mut Certificates,
        disk_bytes: u64,
    ) -> Self {
        let (config_file, recorded_values) = (ConfigFile::new(&config.path), Vec::new());
        let mut files =
            Self { config, config_file, keyring, certificates, disk_bytes, recorded_values };
        files.recorded_values = files.live_values();
        files
    }

    pub(super) fn config(&self) -> &NodeConfig {
        self.config
    }

    pub(super) fn keyring(&self) -> &KeyringFile {
        self.keyring
    }

    pub(super) fn certificates(&self) -> &Certificates {
        self.certificates
    }

    /// When keyring or certificates are checked next.
    pub(super) fn next_at(&self) -> Instant {
        let keyring_at = self.keyring.next_at();
        self.certificates.next_at().map_or(keyring_at, |at| at.min(keyring_at))
    }

    /// Reads `node.toml` if it has changed, or `is_requested`, and tells the node. Returns whether
    /// it has.
    pub(super) fn poll_config(
        &mut self,
        now: Now,
        is_requested: bool,
        peers: &mut Peers,
        node: &mut Node,
    ) -> bool {
        if !self.config_file.poll(now.monotonic, is_requested, self.config) {
            return false;
        }
        let values = self.live_values();
        for ((name, old), (_, new)) in self.recorded_values.iter().zip(&values) {
            if old != new {
                record_change(now, name, old, new, node);
            }
        }
        self.recorded_values = values;
        let (limits, addresses, hello) =
            (self.config.limits, self.config.addresses(), node.hello());
        let (cache_bytes_max, reserve_bytes) =
            (limits.cache_bytes(), limits.reserve_bytes(self.disk_bytes));
        let (zone, weight) = (self.config.zone.clone(), self.config.weight);
        node.handle(
            now,
            Input::Configured { addresses, zone, weight, cache_bytes_max, reserve_bytes },
        );
        if node.hello() != hello {
            peers.set_own_ip(self.config.ports.interface_behind_name());
            peers.reconnect(now, node);
        }
        true
    }

    /// The same for the keyring.
    pub(super) fn poll_keyring(
        &mut self,
        now: Now,
        is_requested: bool,
        peers: &mut Peers,
        node: &mut Node,
    ) {
        let Some(keys) = self.keyring.poll(now.monotonic, is_requested).cloned() else { return };
        let identities = keys.identities();
        let NodeKeyring { backup_key, admission_key, peer_secret, .. } = keys;
        let cluster_secret = peer_secret.unwrap_or_else(|| MacKey::new(clock::random()).into());
        peers.set_secret(cluster_secret.clone());
        known_keys::save(&self.config.data, self.keyring.keys());
        record_change(now, "keyring", "previous keys", "reloaded", node);
        node.handle(now, Input::Keys { backup_key, admission_key, identities, cluster_secret });
    }

    /// The same for the certificates. Returns whether there are new ones.
    pub(super) fn poll_certificates(
        &mut self,
        now: Now,
        is_requested: bool,
        peers: &mut Peers,
        node: &mut Node,
    ) -> bool {
        let Some(security) = self.certificates.poll(now.monotonic, is_requested) else {
            return false;
        };
        peers.set_security(security);
        record_change(now, "certificate", "previous files", "reloaded", node);
        true
    }

    /// Problems of the certificate and of `node.toml`.
    pub(super) fn problems(&self, now: Now) -> impl Iterator<Item = Problem> {
        let expiry = self.certificates.warning(now.wall).map(|(kind, what)| Problem {
            kind,
            node: Some(self.config.node),
            what,
            meaning: "after it expires, clients and nodes refuse new connections to this node; open connections are not affected"
                .to_owned(),
            action: "renew it with `swarmmq certs renew --ca DIR FILE`; the running node loads it automatically"
                .to_owned(),
        });
        [expiry, self.certificates.host_problem(self.config), self.config_file.problem()]
            .into_iter()
            .flatten()
    }

    /// What can change without a restart, by name.
    fn live_values(&self) -> Vec<(&'static str, String)> {
        let (limits, advertised) = (self.config.limits, &self.config.ports.advertised);
        vec![
            ("node.zone", self.config.zone.as_ref().map_or("none", |it| it.as_str()).to_owned()),
            ("node.weight", self.config.weight.to_string()),
            ("advertise.client", advertised.client.to_string()),
            ("advertise.peer", advertised.peer.to_string()),
            ("limits.client_connections", limits.client_connections.to_string()),
            ("limits.cache_mib", (limits.cache_bytes() >> 20).to_string()),
            ("limits.memory_mib", (limits.memory_bytes() >> 20).to_string()),
            ("limits.disk_reserve_mib", (limits.reserve_bytes(self.disk_bytes) >> 20).to_string()),
            (
                "log.level",
                self.config
                    .log_level
                    .as_ref()
                    .map_or_else(|| "default".to_owned(), ToString::to_string),
            ),
        ]
    }
}

fn record_change(now: Now, name: &str, old: &str, new: &str, node: &mut Node) {
    let body = Body::Config { name: name.to_owned(), old: old.to_owned(), new: new.to_owned() };
    node.handle(now, Input::Record(Box::new(body)));
}
