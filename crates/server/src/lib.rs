//! The process around the engine: sockets, disk, clock, signals and telemetry of a node. The engine
//! makes all decisions.

mod audit;
mod buffers;
mod clock;
mod config;
pub mod dashboard;
mod descriptors;
mod disk;
mod endpoint;
mod event_loop;
mod framer;
#[cfg(test)]
mod generated;
mod generations;
mod gossip;
mod http;
mod http_access;
mod identity;
mod io_threads;
mod join;
mod journal;
mod keyring;
mod known_keys;
mod known_peers;
mod link;
mod listener;
#[cfg(test)]
mod log_events;
mod logging;
mod memory;
mod metrics;
mod node_secret;
mod otlp;
mod peers;
mod reachability;
mod resolver;
mod restore;
mod service;
mod shutdown;
mod time_slices;
mod tls;
mod watchdog;

use std::{fmt, io, path::Path, time::Duration};

use rustix::io::Errno;
use swarmmq_admin::{format::Formats, history::Body, join_token::JoinToken, roles::ROLE_STORE};
use swarmmq_engine::node::{self, bug::Bugs};
use swarmmq_protocol::{
    key_pair::PrivateKey,
    limits::{SHARDS, SHARDS_MAX},
    mac::MacKey,
};
use swarmmq_replica::log::{Recovery, SEGMENT_HEADER_BYTES, Verdict};

use self::{
    clock::{Clock, PREDECESSOR_TIME_MAX, retry_for},
    config::NodeConfig,
    descriptors::is_shortage,
    disk::SegmentFiles,
    event_loop::Ended,
    http::Shared,
    http_access::Access,
    identity::{Identity, LogFailure, new_incarnation},
    join::{Found, Search},
    keyring::{KeyringFile, NodeKeyring},
    shutdown::{Reload, Watch},
    tls::Certificates,
};

pub use swarmmq_overlay::routing::replay;

pub use self::{
    journal::JournalReader,
    keyring::is_exposed,
    memory::free_memory_bytes,
    restore::{RestorePlan, RestoredDisk},
};

/// Size of a log segment in bytes.
const SEGMENT_BYTES: u32 = 64 << 20;
/// How long to wait for a shortage of open files or memory to end while the log is read at startup.
const SHORTAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// Version of this build, with its commit if that is known: `0.1.0+3a91bbf24`.
pub const VERSION: &str = env!("SWARMMQ_VERSION");
/// Replicas per shard in a newly created cluster.
pub const REPLICAS: u8 = 3;
/// Exit code of a node that a restart may heal. The unit for systemd restarts none after 2 or 7.
const EXIT_RESTART: u8 = 1;

/// Why a node did not start, or did not go on. A later start misses nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartError {
    code: u8,
    /// Whether the cause may pass without an operator.
    is_transient: bool,
    message: String,
    hint: String,
}

impl StartError {
    /// An error in the operator's configuration or usage. Exit code 2.
    pub(crate) fn config(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code: 2, is_transient: false, message: message.into(), hint: hint.into() }
    }

    /// An error of local data or resources: directory, lock, log, port. Exit code 7.
    pub(crate) fn local(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code: 7, is_transient: false, message: message.into(), hint: hint.into() }
    }

    /// Marks a local error as one that a restart may heal.
    pub(crate) fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    /// The same if `cause` is a full or failing disk: a network or thin volume can recover.
    pub(crate) fn caused_by(self, cause: &io::Error) -> Self {
        let is_failing = Errno::from_io_error(cause) == Some(Errno::IO);
        if is_failing || disk::is_full(cause) { self.transient() } else { self }
    }

    /// Gives the error of a node the exit code that tells its supervisor whether to restart it.
    fn for_supervisor(self) -> Self {
        if self.is_transient { Self { code: EXIT_RESTART, ..self } } else { self }
    }

    /// Exit code of the process.
    pub fn exit_code(&self) -> u8 {
        self.code
    }

    /// What happened.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// What the operator can do about it.
    pub fn hint(&self) -> &str {
        &self.hint
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.message)
    }
}

impl std::error::Error for StartError {}

/// Parameters of a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewCluster {
    /// Number of data shards, 1 to [`SHARDS_MAX`]. More can be added later.
    pub shard_count: u32,
    /// Whether nodes that know the peer secret can join without a join token. The setting
    /// `cluster.open_join` changes it later.
    pub open_join: bool,
}

impl Default for NewCluster {
    fn default() -> Self {
        Self { shard_count: SHARDS, open_join: false }
    }
}

/// Result of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitReport {
    /// Cluster id, 32 hex digits.
    pub cluster: String,
    /// Number of this node.
    pub node: u16,
    /// Number of data shards that it begins with.
    pub shard_count: u32,
}

/// Creates a cluster on its first node: chooses its id and starts the log. Refuses to overwrite an
/// existing one.
pub fn init(config_path: &Path, plan: NewCluster) -> Result<InitReport, StartError> {
    if !(1..=SHARDS_MAX).contains(&plan.shard_count) {
        return Err(StartError::config(
            format!("a cluster cannot have {} shards", plan.shard_count),
            format!("choose 1 to {SHARDS_MAX}"),
        ));
    }
    let config = founder_config(config_path)?;
    restore::refuse_unfinished(&config.data)?;
    identity::make_directory(&config.data)?;
    let _lock = identity::lock(&config.data, PREDECESSOR_TIME_MAX)?;
    let made = Identity::make(&config.data, config.node, plan)?;
    Ok(InitReport {
        cluster: made.cluster.to_string(),
        node: made.node.0,
        shard_count: made.shard_count,
    })
}

/// Reads the configuration of a node that creates a cluster.
fn founder_config(config_path: &Path) -> Result<NodeConfig, StartError> {
    let config = NodeConfig::load(config_path)?;
    if config.roles & ROLE_STORE == 0 {
        return Err(StartError::config(
            "node.roles lacks store, which the first node of a cluster needs",
            "give this node the role store, or create the cluster on another node",
        ));
    }
    Ok(config)
}

/// Number of data shards of the cluster that the disk at `data` belongs to. `None`: the disk
/// belongs to no cluster yet.
pub fn shard_count_of(data: &Path) -> Result<Option<u32>, StartError> {
    Ok(Identity::load(data)?.map(|identity| identity.shard_count))
}

/// Runs a node until it gets a signal to stop, or its log stops. Returns after the drain. Exits the
/// process if the event loop hangs.
///
/// * `token`: lets the node join a cluster if it is not a member yet. If `None`,
///   `cluster.join_token_file` applies.
/// * `stops_when_safe`: after SIGTERM it serves until all shards can do without it.
pub fn run(
    config_path: &Path,
    token: Option<JoinToken>,
    stops_when_safe: bool,
) -> Result<(), StartError> {
    swarmmq_queues::index::scatter_keys(u128::from_le_bytes(clock::random()));
    // First of all: systemd may reload the node while it reads its log, and does not restart a
    // process that SIGHUP has ended.
    let reload = Reload::catch()?;
    logging::init();
    let mut config = NodeConfig::load(config_path)?;
    logging::set_level(config.log_level.clone());
    descriptors::raise_limit()?;
    config.stops_when_safe = stops_when_safe;
    config.token = match token {
        Some(token) => Some(token),
        None => config.read_token()?,
    };
    let named = std::env::var_os("SWARMMQ_KEYRING").is_some();
    let mut keyring = KeyringFile::load(&config.keyring, named)?;
    restore::refuse_unfinished(&config.data)?;
    if Identity::load(&config.data)?.is_none() {
        identity::refuse_orphaned_log(&config.data)?;
        if config.seeds.is_empty() && !config.is_founder() {
            return Err(StartError::local(
                format!(
                    "{} is not part of a cluster: there is no identity.toml",
                    config.data.display()
                ),
                "to create a cluster: `swarmmq init --config FILE`; to join one: set cluster.seeds; if this node had data: mount or restore its disk first",
            ));
        }
        identity::make_directory(&config.data)?;
    }
    let _lock = identity::lock(&config.data, PREDECESSOR_TIME_MAX)?;
    let identity = Identity::load(&config.data)?;
    if let Some(identity) = identity.filter(|identity| identity.node != config.node) {
        return Err(StartError::config(
            format!(
                "{} belongs to node {}, but node.id is {}",
                config.data.display(),
                identity.node.0,
                config.node.0
            ),
            "correct node.id, or use another data directory",
        ));
    }
    if identity.is_some() {
        known_keys::check(&config.data, &config.keyring, keyring.keys())?;
        config.add_seeds(&known_peers::load(&config.data));
    }
    if keyring.keys().peer_secret.is_none() && !config.seeds.is_empty() {
        return Err(NodeKeyring::no_peer_secret(&config.keyring));
    }
    let mut certificates = Certificates::load(&config)?;
    let exporting =
        config.tracing_endpoint.clone().map(|endpoint| otlp::Exporter::new(endpoint, config.node));
    let (spans, exporter) = exporting.transpose()?.unzip();
    let shared = Shared::new(spans);
    // Before the log is read, which may take long: probes can then see that the node is alive.
    let access = Access::new(config.ports.admin, config.metrics_token_file.as_deref())?;
    let admin = http::serve(config.ports.admin, shared.clone(), access, exporter)?;
    let result = run_node(&mut config, identity, &mut keyring, &mut certificates, &shared, &reload);
    admin.stop();
    result.map_err(StartError::for_supervisor)
}

fn run_node(
    config: &mut NodeConfig,
    identity: Option<Identity>,
    keyring: &mut KeyringFile,
    certificates: &mut Certificates,
    shared: &Shared,
    reload: &Reload,
) -> Result<(), StartError> {
    let clock = Clock::start();
    let mut watch = None;
    let secret = keyring.keys().peer_secret.clone();
    let find = |config: &NodeConfig,
                certificates: &mut Certificates,
                watch: &mut Watch,
                is_empty: bool| {
        let secret = secret.clone().ok_or_else(|| NodeKeyring::no_peer_secret(&config.keyring))?;
        join::find(config, secret, certificates, clock, watch, shared, is_empty)
    };
    let mut identity = match identity {
        Some(identity) => identity,
        None => {
            let watch = begin_watch(&mut watch, reload)?;
            match find(config, certificates, watch, true)? {
                None => return Ok(()),
                Some(Search::AllEmpty) => create_cluster(config)?,
                Some(Search::Found(Found { incarnation, cluster, shard_count })) => {
                    Identity::join(&config.data, config.node, incarnation, cluster, shard_count)?
                }
            }
        }
    };
    let mut damage = None;
    loop {
        let incarnation = identity.incarnation;
        let opened =
            during_disk_io(watch.as_ref(), || open(config, &mut identity, keyring.keys(), clock))?;
        let (mut node, files) = match opened {
            Opened::Ready(node, files) => (*node, files),
            Opened::Corrupt(what) => {
                refuse_only_copy(config, &what)?;
                tracing::error!(
                    event = "log_corrupt",
                    data = %config.data.display(),
                    what,
                    "the log is corrupt; it is kept unchanged until another member responds"
                );
                let watch = begin_watch(&mut watch, reload)?;
                let Some(Search::Found(found)) = find(config, certificates, watch, false)? else {
                    return Ok(());
                };
                if found.cluster != identity.cluster {
                    return Err(foreign_seeds(&found, &identity));
                }
                renew(config, &mut identity, found.incarnation, LogFailure::Corrupt)?;
                damage = Some(what);
                continue;
            }
        };
        identity.count_boot(&config.data)?;
        let missing =
            (incarnation != identity.incarnation).then(|| "the log is missing".to_owned());
        if let Some(what) = damage.take().or(missing) {
            record_damage(&mut node, clock, format!("{what}; it rejoins with a new disk identity"));
        }
        // Until here SIGTERM ends the process at once, unless it already waits for a cluster:
        // there is nothing to finish.
        let watch = begin_watch(&mut watch, reload)?;
        let ready = event_loop::Ready { node, files, identity, clock };
        match event_loop::run(config, ready, keyring, certificates, watch, shared)? {
            Ended::Drained => return Ok(()),
            Ended::DiskLost { others } => {
                config.add_seeds(&others);
                identity = Identity::load(&config.data)?.ok_or_else(|| lost(config))?;
                renew(config, &mut identity, new_incarnation(), LogFailure::Lost)?;
            }
        }
    }
}

fn create_cluster(config: &NodeConfig) -> Result<Identity, StartError> {
    let made = Identity::make(&config.data, config.node, NewCluster::default())?;
    tracing::info!(
        event = "cluster_created",
        cluster = %made.cluster,
        "created a cluster: all initial nodes have empty disks"
    );
    Ok(made)
}

/// Starts handling signals. From the first call on a signal requests a stop instead of ending the
/// process.
fn begin_watch<'a>(
    watch: &'a mut Option<Watch>,
    reload: &Reload,
) -> Result<&'a mut Watch, StartError> {
    Ok(match watch.take() {
        Some(begun) => watch.insert(begun),
        None => watch.insert(Watch::start(reload)?),
    })
}

/// Runs `work` without the time limit of the watchdog, if that has started.
fn during_disk_io<T>(watch: Option<&Watch>, work: impl FnOnce() -> T) -> T {
    match watch {
        Some(watch) => watch.watchdog.during_disk_io(work),
        None => work(),
    }
}

/// Result of opening the log.
enum Opened {
    /// The node as restored from its log, and the log files.
    Ready(Box<node::Node>, SegmentFiles),
    /// A corrupt log, and what is wrong with it.
    Corrupt(String),
}

/// Opens the log. If the log is lost and other nodes exist, the disk gets a new identity at once:
/// nothing is left to keep.
fn open(
    config: &NodeConfig,
    identity: &mut Identity,
    keyring: &NodeKeyring,
    clock: Clock,
) -> Result<Opened, StartError> {
    let mut log = Log::read(config, identity, keyring)?;
    if log.as_ref().is_none_or(|log| log.is_blank() && identity.begun) {
        renew(config, identity, new_incarnation(), LogFailure::Lost)?;
        log = Log::read(config, identity, keyring)?;
    }
    Ok(log.ok_or_else(|| lost(config))?.finish(clock))
}

/// Gives the disk a new incarnation after its log was lost or corrupted.
///
/// The log's promises may be lost with it, so the node must not continue under its old incarnation.
/// It would vote again, and answer from a state that it no longer has (safety rules 14 and 20).
fn renew(
    config: &NodeConfig,
    identity: &mut Identity,
    incarnation: u64,
    failure: LogFailure,
) -> Result<(), StartError> {
    if config.seeds.is_empty() {
        return Err(lost(config));
    }
    let before = *identity;
    identity.renew(&config.data, incarnation, failure)?;
    let what = match failure {
        LogFailure::Lost => {
            "the log is missing, or older than the state that other nodes have recorded"
        }
        LogFailure::Corrupt => "the log is corrupt",
    };
    tracing::error!(
        event = "disk_replaced",
        data = %config.data.display(),
        old_log = %before.old_log_path(&config.data, failure).display(),
        before = format!("{:016x}", before.incarnation),
        now = format!("{:016x}", identity.incarnation),
        "{what}: rejoining with a new disk identity; the old log is kept at `old_log`"
    );
    Ok(())
}

/// Refuses to abandon a corrupt log that may be the only copy. This applies if the node knows fewer
/// than three members.
fn refuse_only_copy(config: &NodeConfig, what: &str) -> Result<(), StartError> {
    let others = known_peers::load(&config.data).len();
    let may_be_only =
        if others == 0 { config.seeds.is_empty() } else { others + 1 < usize::from(REPLICAS) };
    if !may_be_only {
        return Ok(());
    }
    Err(StartError::local(
        format!("{}: {what}", config.data.join("log").display()),
        "this may be the only copy, so nothing was changed; copy the data directory, then put back an intact copy of the damaged file, or restore a backup",
    ))
}

fn lost(config: &NodeConfig) -> StartError {
    StartError::local(
        format!(
            "{} has an identity, but no log: the disk was replaced or emptied",
            config.data.display()
        ),
        "restore the directory from a backup; to rejoin the cluster without the data, set cluster.seeds",
    )
}

fn node_config(
    config: &NodeConfig,
    identity: &Identity,
    keyring: &NodeKeyring,
    files: &SegmentFiles,
    secret: PrivateKey,
) -> node::Config {
    node::Config {
        cluster: identity.cluster,
        node: identity.node,
        incarnation: identity.incarnation,
        // `count_boot` stores this number later, once the start has succeeded.
        boot: identity.boot + 1,
        founder: identity.founder,
        replicas: REPLICAS,
        open_join: identity.open_join,
        initial_nodes: config.initial_nodes.clone(),
        roles: config.roles,
        addresses: config.addresses(),
        zone: config.zone.clone(),
        weight: config.weight,
        shard_count: identity.shard_count,
        first_roster: keyring.roster.clone(),
        backup_key: keyring.backup_key.clone(),
        admission_key: keyring.admission_key.clone(),
        identities: keyring.identities(),
        secret,
        // A node without peers shares the secret with no other node.
        cluster_secret: keyring
            .peer_secret
            .clone()
            .unwrap_or_else(|| MacKey::new(clock::random()).into()),
        segment_bytes: SEGMENT_BYTES,
        cache_bytes_max: config.limits.cache_bytes(),
        reserve_bytes: config.limits.reserve_bytes(files.total_bytes()),
        seed: identity.incarnation,
        formats: Formats::THIS_BUILD,
        version: VERSION.to_owned(),
        bugs: Bugs::NONE,
    }
}

/// A log that was read and checked.
struct Log {
    files: SegmentFiles,
    restore: node::Replay,
    verdict: Verdict,
    records: u64,
}

impl Log {
    /// Reads the whole log. `None`: there is no log, not even an empty one.
    fn read(
        config: &NodeConfig,
        identity: &Identity,
        keyring: &NodeKeyring,
    ) -> Result<Option<Self>, StartError> {
        let directory = config.data.join("log");
        if !directory.exists() {
            return Ok(None);
        }
        let mut files = SegmentFiles::open(&directory, SEGMENT_BYTES)?;
        let sequences = files.sequences();
        if sequences.is_empty() {
            return Ok(None);
        }
        let config = node_config(
            config,
            identity,
            keyring,
            &files,
            node_secret::load_or_make(&config.data)?,
        );
        let log = swarmmq_replica::log::Config {
            segment_bytes: config.segment_bytes,
            log_id: config.log_id(),
        };
        let mut recovery = Recovery::new(log, sequences).starting_at(files.start());
        let mut restore = node::Node::replay(config);
        restore.segments(&recovery);
        let mut records = 0;
        let mut buffer = Vec::new();
        for sequence in recovery.order().to_vec() {
            files.read_for_recovery(sequence, &mut buffer)?;
            if buffer.len() < SEGMENT_HEADER_BYTES as usize {
                buffer.resize(SEGMENT_HEADER_BYTES as usize, 0);
            }
            recovery.segment(sequence, &buffer, &mut |record| {
                records += 1;
                restore.record(&record);
            });
        }
        let verdict = recovery.finish();
        match &verdict {
            Verdict::Clean { tail } => {
                tracing::info!(event = "log_clean", ?tail, "the log is clean")
            }
            Verdict::Torn { tail, cut_at } => {
                tracing::warn!(
                    event = "log_torn",
                    ?tail,
                    ?cut_at,
                    "the log ends in a write that a crash interrupted, or in old bytes of a reused file; none of it was acknowledged"
                );
            }
            Verdict::Corrupt { ranges, .. } => {
                tracing::error!(event = "log_damaged", ?ranges, "the log is damaged")
            }
        }
        Ok(Some(Self { files, restore, verdict, records }))
    }

    /// Whether the log is empty and intact.
    fn is_blank(&self) -> bool {
        self.records == 0 && !matches!(self.verdict, Verdict::Corrupt { .. })
    }

    /// Restores the node from the log.
    fn finish(self, clock: Clock) -> Opened {
        let Self { mut files, restore, verdict, .. } = self;
        // An unreadable range counts as damaged, so wait for shortages to end.
        let mut read = |position, length| {
            retry_for(SHORTAGE_TIME_MAX, is_shortage, || files.read_at(position, length))
                .map_err(|error| format!("{length} bytes at {position:?}: {error}"))
        };
        match restore.finish(&verdict, clock.now(), &mut read) {
            Ok(mut node) => {
                node.restore_damaged_segments(files.damaged());
                if let Verdict::Corrupt { ranges, .. } = &verdict {
                    record_damage(&mut node, clock, disk::describe_damage(ranges));
                }
                Opened::Ready(Box::new(node), files)
            }
            Err(error) => Opened::Corrupt(error.to_string()),
        }
    }
}

fn foreign_seeds(found: &Found, identity: &Identity) -> StartError {
    StartError::config(
        format!(
            "the seeds belong to cluster {}, but this disk belongs to {}",
            found.cluster, identity.cluster
        ),
        "correct `cluster.seeds`; nothing was changed",
    )
}

fn record_damage(node: &mut node::Node, clock: Clock, what: String) {
    node.handle(clock.now(), node::Input::Record(Box::new(Body::Damage { what })));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::PathBuf};

    struct Place {
        directory: tempfile::TempDir,
        config: PathBuf,
    }

    impl Place {
        /// A configuration with a keyring, and no data yet.
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let keys = ["backup_key", "admission_key", "peer_secret"];
            let keys = keys.map(|key| format!("{key} = \"{}\"\n", "1f".repeat(32))).concat();
            let keys = keys + &keyring::sample_roster();
            fs::write(directory.path().join("node.keyring"), format!("version = 1\n{keys}"))
                .unwrap();
            let config = directory.path().join("node.toml");
            // These tests never use the ports: every start ends before the client port is opened.
            let text = "[node]\nid = 1\ndata = \"data\"\nkeyring = \"node.keyring\"\n[listen]\ninsecure_plaintext = true\nadmin = \"127.0.0.1:PORT\"\n";
            let port =
                std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            fs::write(&config, text.replace("PORT", &port.to_string())).unwrap();
            Self { directory, config }
        }

        fn data(&self) -> PathBuf {
            self.directory.path().join("data")
        }

        /// Exit code and message of a start that fails.
        fn run(&self) -> (u8, String) {
            let error = run(&self.config, None, false).unwrap_err();
            (error.exit_code(), format!("{error}; {}", error.hint()))
        }
    }

    #[test]
    fn a_start_without_an_identity_points_to_init_and_writes_nothing() {
        let place = Place::new();
        let (code, said) = place.run();
        assert!(code == 7 && said.contains("swarmmq init --config FILE"), "{code} {said}");
        assert!(!place.data().exists());
    }

    #[test]
    fn a_cluster_is_created_only_once() {
        let place = Place::new();
        let made = init(&place.config, NewCluster::default()).unwrap();
        assert_eq!((made.node, made.shard_count, made.cluster.len()), (1, 16, 32));
        let again = init(&place.config, NewCluster::default()).unwrap_err();
        assert!(again.exit_code() == 7 && again.message().contains("already"), "{again}");
    }

    #[test]
    fn a_cluster_keeps_its_initial_number_of_shards() {
        let place = Place::new();
        for shard_count in [0, SHARDS_MAX + 1] {
            let error = init(&place.config, NewCluster { shard_count, ..NewCluster::default() })
                .unwrap_err();
            assert!(error.exit_code() == 2 && error.hint().contains("1 to 256"), "{error}");
        }
        assert!(!place.data().exists());
        let made =
            init(&place.config, NewCluster { shard_count: 3, ..NewCluster::default() }).unwrap();
        assert_eq!(made.shard_count, 3);
        assert_eq!(shard_count_of(&place.data()), Ok(Some(3)));
    }

    #[test]
    fn an_identity_without_a_log_is_a_lost_disk() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let log = place.data().join("log");
        fs::remove_file(log.join(disk::segment_name(1))).unwrap();
        for _ in 0..2 {
            let (code, said) = place.run();
            assert!(code == 7 && said.contains("the disk was replaced"), "{code} {said}");
            let _ = fs::remove_dir(&log);
        }
    }

    #[test]
    fn a_keyring_without_a_peer_secret_works_only_for_a_single_node() {
        let place = Place::new();
        let text = fs::read_to_string(&place.config).unwrap();
        fs::write(&place.config, format!("{text}[cluster]\nseeds = [\"127.0.0.1:9\"]\n")).unwrap();
        let keyring = place.directory.path().join("node.keyring");
        let keys = fs::read_to_string(&keyring).unwrap();
        init(&place.config, NewCluster::default()).unwrap();
        let lines: Vec<&str> = keys.lines().filter(|line| !line.contains("peer")).collect();
        fs::write(&keyring, lines.join("\n")).unwrap();
        let (code, said) = place.run();
        assert!(
            code == 2 && said.contains("no `peer_secret`") && said.contains("keys generate"),
            "{code} {said}"
        );
        // Known peers count as much as seeds.
        fs::write(&place.config, text).unwrap();
        known_peers::save(&place.data(), &["127.0.0.1:9".parse().unwrap()]).unwrap();
        let (code, said) = place.run();
        assert!(code == 2 && said.contains("no `peer_secret`"), "{code} {said}");
    }

    #[test]
    fn a_corrupt_log_that_may_be_the_only_copy_is_kept() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let mut config = NodeConfig::load(&place.config).unwrap();
        let refused = |config: &NodeConfig| refuse_only_copy(config, "corrupt").is_err();
        assert!(refused(&config), "it knows no other node");
        let others = ["127.0.0.1:8", "127.0.0.1:9"].map(|address| address.parse().unwrap());
        known_peers::save(&place.data(), &others[..1]).unwrap();
        config.add_seeds(&others);
        assert!(refused(&config), "two nodes keep one copy");
        known_peers::save(&place.data(), &others).unwrap();
        assert!(!refused(&config));
    }

    /// Opens the log like a start would, with one seed to join through.
    fn open_with_a_seed(place: &Place) -> Identity {
        let text = fs::read_to_string(&place.config).unwrap();
        if !text.contains("seeds") {
            fs::write(&place.config, format!("{text}[cluster]\nseeds = [\"127.0.0.1:9\"]\n"))
                .unwrap();
        }
        let config = NodeConfig::load(&place.config).unwrap();
        let keyring = NodeKeyring::load(&config.keyring, false).unwrap();
        let identity = Identity::load(&config.data).unwrap().unwrap();
        let mut identity = identity;
        let Opened::Ready(node, _) =
            open(&config, &mut identity, &keyring, Clock::start()).unwrap()
        else {
            panic!("the log is corrupt");
        };
        identity.count_boot(&config.data).unwrap();
        assert_eq!(Identity::load(&config.data), Ok(Some(identity)));
        let hello = node.hello();
        assert_eq!((hello.incarnation, hello.boot), (identity.incarnation, identity.boot));
        identity
    }

    #[test]
    fn starts_before_the_first_record_keep_the_incarnation() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let made = Identity::load(&place.data()).unwrap().unwrap();
        for boot in 1..=3 {
            let mut started = made;
            started.boot = boot;
            assert_eq!(open_with_a_seed(&place), started);
        }
    }

    #[test]
    fn a_disk_that_lost_its_log_rejoins_with_a_new_incarnation() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let log = place.data().join("log");
        let mut before = open_with_a_seed(&place);
        // First the log is empty although it had records, then it is missing, then its directory is
        // missing too.
        for lose in [
            |_: &Path| {},
            |log: &Path| fs::remove_file(log.join(disk::segment_name(1))).unwrap(),
            |log: &Path| fs::remove_dir_all(log).unwrap(),
        ] {
            before.set_begun(&place.data()).unwrap();
            lose(&log);
            let after = open_with_a_seed(&place);
            assert_ne!(after.incarnation, before.incarnation);
            assert_eq!((after.founder, after.begun, after.boot), (false, false, 1));
            assert_eq!((after.cluster, after.node), (before.cluster, before.node));
            before = after;
        }
    }

    #[test]
    fn joining_never_overwrites_a_log_without_an_identity() {
        let place = Place::new();
        fs::create_dir_all(place.data().join("log")).unwrap();
        fs::write(place.data().join("log").join(disk::segment_name(1)), "records").unwrap();
        let (code, said) = place.run();
        assert!(code == 7 && said.contains("identity.toml is missing"), "{code} {said}");
    }

    #[test]
    fn the_first_node_must_have_the_store_role() {
        let place = Place::new();
        let text = fs::read_to_string(&place.config).unwrap();
        fs::write(&place.config, text.replace("[listen]", "roles = [\"router\"]\n[listen]"))
            .unwrap();
        let error = init(&place.config, NewCluster::default()).unwrap_err();
        assert!(error.exit_code() == 2 && error.message().contains("store"), "{error}");
        assert!(!place.data().exists());
    }

    #[test]
    fn a_second_node_on_the_same_directory_is_refused_with_the_owner() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let _held = identity::lock(&place.data(), PREDECESSOR_TIME_MAX).unwrap();
        let (code, said) = place.run();
        assert!(
            code == 7 && said.contains(&format!("process {}", std::process::id())),
            "{code} {said}"
        );
    }

    #[test]
    fn a_keyring_with_payload_keys_is_refused_before_anything_is_written() {
        let place = Place::new();
        let keyring = place.directory.path().join("node.keyring");
        let text = fs::read_to_string(&keyring).unwrap();
        fs::write(&keyring, format!("{text}[[payload_keys]]\nid = 1\nkey = \"00\"\n")).unwrap();
        let (code, said) = place.run();
        assert!(code == 2 && said.contains("payload_keys"), "{code} {said}");
        assert!(!place.data().exists());
    }

    #[test]
    fn a_directory_of_another_node_is_refused() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let text = fs::read_to_string(&place.config).unwrap();
        fs::write(&place.config, text.replace("id = 1", "id = 2")).unwrap();
        let (code, said) = place.run();
        assert!(code == 2 && said.contains("belongs to node 1"), "{code} {said}");
    }

    #[test]
    fn damage_below_the_watermark_stops_the_start_and_changes_nothing() {
        let place = Place::new();
        init(&place.config, NewCluster::default()).unwrap();
        let segment = place.data().join("log").join(disk::segment_name(1));
        let (log, identity) = {
            let identity = Identity::load(&place.data()).unwrap().unwrap();
            let log_id = identity.cluster.0
                ^ (u128::from(identity.node.0) << 64)
                ^ u128::from(identity.incarnation);
            (swarmmq_replica::log::Config { segment_bytes: 1 << 20, log_id }, identity)
        };
        assert_eq!(identity.node.0, 1);
        let mut writer =
            swarmmq_replica::log::Writer::new(log, swarmmq_replica::log::Tail::fresh());
        let mut bytes = vec![0; 1 << 20];
        for _ in 0..4 {
            writer.append(swarmmq_replica::shard::RECORD_ENTRY, 0, 1, 1, &[&[7; 100]]);
            let append = writer.take(swarmmq_protocol::time::WallTime(1)).unwrap();
            for write in append.writes {
                let at = write.offset as usize;
                bytes[at..at + write.length()].copy_from_slice(&write.to_bytes());
            }
            writer.synced(append.batch);
        }
        bytes[SEGMENT_HEADER_BYTES as usize + 100] ^= 1;
        fs::write(&segment, &bytes).unwrap();
        let (code, said) = place.run();
        assert!(code == 7 && said.contains("corrupt"), "{code} {said}");
        assert_eq!(fs::read(&segment).unwrap(), bytes);
    }
}
