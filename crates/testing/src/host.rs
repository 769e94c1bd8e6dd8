//! The task that runs the node: passes it inputs and the runtime's time, and carries out its
//! effects in memory.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use swarmmq_admin::{
    format::Formats,
    roles::{ROLE_INGRESS, ROLE_ROUTER, ROLE_STORE},
};
use swarmmq_engine::node::{Addresses, Config, ConnectionId, Effects, Input, Node, Now};
use swarmmq_protocol::{
    frame::FrameReader,
    handshake::Endpoint,
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::MacKey,
    principal::Source,
    time::{Instant, WallTime},
};
use swarmmq_replica::journal::{Journal, MemoryFiles};
use swarmmq_seal::ClusterKeys;
use tokio::sync::{mpsc, oneshot, watch};

use crate::disk::{Disk, SEGMENT_BYTES};

/// Enough to show what order across shards means. Each one makes simulated time slower.
const SHARDS: u32 = 4;
/// Start of the node's monotonic clock. Above zero, so that instants before the start exist.
const START: Instant = Instant::from_millis(1000);
/// Shortest sleep. A paused clock moves only while all tasks sleep.
const SLEEP_MIN: Duration = Duration::from_millis(1);

/// What clients and the test want from the node.
#[derive(Debug)]
pub(crate) enum Command {
    /// With the sender of the bytes for the client.
    Connect(ConnectionId, mpsc::UnboundedSender<Bytes>),
    Bytes(ConnectionId, Bytes),
    Disconnect(ConnectionId),
    Stop(oneshot::Sender<()>),
    Restart(oneshot::Sender<()>),
}

/// What outlasts a crash of the node.
pub(crate) struct Host {
    config: Config,
    disk: Disk,
    journal: Journal<MemoryFiles>,
    started: (tokio::time::Instant, WallTime),
    written: watch::Sender<()>,
    process: Option<Process>,
}

/// What a crash ends.
struct Process {
    node: Node,
    connections: BTreeMap<ConnectionId, (FrameReader, mpsc::UnboundedSender<Bytes>)>,
}

impl Host {
    /// `written` is notified of every write to the log.
    pub(crate) fn new(keys: &ClusterKeys, written: watch::Sender<()>) -> Self {
        Self {
            config: config(keys),
            disk: Disk::default(),
            journal: Journal::new(MemoryFiles::default()),
            started: (tokio::time::Instant::now(), system_time()),
            written,
            process: None,
        }
    }

    /// Starts the node, and serves until the task is aborted.
    pub(crate) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Command>) {
        self.restart();
        loop {
            let is_busy = self.flush();
            let wake = self.process.as_ref().and_then(|process| process.node.next_wake());
            let sleep = wake.map(|wake| wake.since(self.now().monotonic).max(SLEEP_MIN));
            tokio::select! {
                biased;
                Some(command) = inbox.recv() => self.command(command),
                () = tokio::task::coop::consume_budget(), if is_busy => {}
                () = tokio::time::sleep(sleep.unwrap_or(Duration::MAX)) => self.input(Input::Woken),
            }
        }
    }

    fn now(&self) -> Now {
        let elapsed = self.started.0.elapsed();
        Now { monotonic: START + elapsed, wall: self.started.1.plus(elapsed) }
    }

    fn input(&mut self, input: Input) {
        let now = self.now();
        if let Some(process) = &mut self.process {
            process.node.handle(now, input);
        }
    }

    fn restart(&mut self) {
        self.config.boot += 1;
        self.journal = Journal::new(std::mem::take(self.journal.files()));
        let node = self.disk.restore(&self.config, self.now());
        self.process = Some(Process { node, connections: BTreeMap::new() });
        self.input(Input::DiskSpace { free_bytes: u64::MAX });
    }

    fn command(&mut self, command: Command) {
        let now = self.now();
        match (command, &mut self.process) {
            (Command::Stop(done), process) => {
                *process = None;
                let _has_stopped_waiting = done.send(()).is_err();
            }
            (Command::Restart(done), _) => {
                self.restart();
                let _has_stopped_waiting = done.send(()).is_err();
            }
            // This drops the sender of a new connection, which closes it.
            (_, None) => {}
            (Command::Connect(connection, sender), Some(process)) => {
                process.connections.insert(connection, (FrameReader::new(), sender));
                let (nonce, source) = (random(), Source::default());
                process.node.handle(now, Input::Connected { connection, nonce, source });
            }
            (Command::Bytes(connection, bytes), Some(process)) => {
                process.receive(now, connection, &bytes);
            }
            (Command::Disconnect(connection), Some(process)) => process.close(now, connection),
        }
    }

    /// Carries out the node's effects once. Returns whether that gave it new input.
    fn flush(&mut self) -> bool {
        let now = self.now();
        let Some(process) = &mut self.process else { return false };
        let (mut effects, mut inputs) = (Effects::default(), Vec::new());
        process.node.flush(now, &mut effects);
        if let Some(append) = effects.append {
            self.disk.write(&append);
            self.written.send_replace(());
            inputs.push(Input::Synced { batch: append.batch });
        }
        for read in effects.reads {
            let result = self.disk.read(read.position, read.length);
            inputs.push(Input::Read { ticket: read.ticket, result });
        }
        effects.release.into_iter().for_each(|segment| self.disk.release(segment));
        for (connection, bytes) in effects.sends.into_iter().filter(|send| !send.1.is_empty()) {
            if let Some((_, sender)) = process.connections.get(&connection) {
                // A client that is gone has sent `Disconnect`.
                let _gone = sender.send(bytes.freeze()).is_err();
            }
        }
        let mut responses = Vec::new();
        effects
            .journal
            .into_iter()
            .for_each(|command| self.journal.handle(command, &mut responses));
        inputs.extend(responses.into_iter().map(Input::Journal));
        let is_busy = !inputs.is_empty() || !effects.closes.is_empty();
        effects.closes.into_iter().for_each(|connection| process.close(now, connection));
        inputs.into_iter().for_each(|input| process.node.handle(now, input));
        is_busy
    }
}

impl Process {
    fn receive(&mut self, now: Now, connection: ConnectionId, bytes: &[u8]) {
        let Some((reader, _)) = self.connections.get_mut(&connection) else { return };
        reader.buffer().extend_from_slice(bytes);
        while let Some((header, body)) = reader.next_frame().expect("the client frames correctly") {
            self.node.handle(now, Input::Frame { connection, header, body });
            if self.node.is_authenticated(connection) {
                reader.set_authenticated();
            }
        }
    }

    fn close(&mut self, now: Now, connection: ConnectionId) {
        if self.connections.remove(&connection).is_some() {
            // The node knows if it has asked for that.
            self.node.handle(now, Input::ClosedByPeer { connection, peer: Endpoint::default() });
        }
    }
}

fn config(keys: &ClusterKeys) -> Config {
    Config {
        cluster: ClusterId(u128::from_be_bytes(random())),
        node: NodeId(1),
        incarnation: 1,
        boot: 0,
        founder: true,
        replicas: 1,
        open_join: false,
        initial_nodes: Vec::new(),
        zone: None,
        weight: swarmmq_admin::placement::WEIGHT,
        roles: ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE,
        addresses: Addresses { client: crate::SERVER.into(), ..Addresses::default() },
        shard_count: SHARDS,
        first_roster: keys.nodes.roster().clone().into(),
        backup_key: MacKey::new(random()).into(),
        admission_key: keys.root.admission_key().into(),
        identities: Vec::new(),
        segment_bytes: SEGMENT_BYTES,
        cache_bytes_max: 16 << 20,
        secret: PrivateKey::new(random()),
        cluster_secret: MacKey::new(random()).into(),
        reserve_bytes: 0,
        seed: 1,
        formats: Formats::THIS_BUILD,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        bugs: swarmmq_queues::bug::Bugs::NONE,
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    crate::fill_random(&mut bytes);
    bytes
}

pub(crate) fn system_time() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(since.as_millis() as u64)
}
