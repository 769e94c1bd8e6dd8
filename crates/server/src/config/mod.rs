//! Reads and validates `node.toml`.

mod limits;
mod ports;
mod reload;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use swarmmq_admin::{
    join_token::JoinToken,
    placement::{WEIGHT, WEIGHTS},
    roles::{ROLE_INGRESS, ROLE_ROUTER, ROLE_STORE},
};
use swarmmq_engine::node::Addresses;
use swarmmq_protocol::id::{NodeId, Zone};
use swarmmq_text::{CONFIGURATION_BYTES_MAX, KEY_BYTES_MAX};
use tracing_subscriber::filter::Targets;
use zeroize::Zeroizing;

use self::{
    ports::{AdvertiseSection, ListenSection, Ports},
    reload::{LIVE_KEYS, LIVE_SECTIONS},
};
use crate::{StartError, endpoint::Endpoint, logging, tls::TlsFiles};

pub(crate) use self::{limits::Limits, reload::ConfigFile};

/// All sections and keys of `node.toml`.
const KNOWN_KEYS: &[(&str, &[&str])] = &[
    ("node", &["id", "data", "roles", "keyring", "zone", "weight", "io_threads"]),
    ("listen", &["client", "peer", "gossip", "admin", "insecure_plaintext", "metrics_token_file"]),
    ("advertise", &["client", "peer", "gossip"]),
    ("limits", &["client_connections", "cache_mib", "disk_reserve_mib", "memory_mib"]),
    ("log", &["level"]),
    ("tracing", &["endpoint"]),
    ("tls", &["certificate", "key", "ca"]),
    ("cluster", &["seeds", "initial_nodes", "join_token_file"]),
];
/// Largest edit distance for which a suggestion is made for an unknown key.
const TYPO_EDITS_MAX: usize = 3;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    node: NodeSection,
    #[serde(default)]
    listen: ListenSection,
    #[serde(default)]
    advertise: AdvertiseSection,
    #[serde(default)]
    tls: Option<TlsSection>,
    #[serde(default)]
    cluster: ClusterSection,
    #[serde(default)]
    limits: Limits,
    #[serde(default)]
    log: LogSection,
    #[serde(default)]
    tracing: TracingSection,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct TracingSection {
    endpoint: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct LogSection {
    level: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeSection {
    id: u32,
    data: PathBuf,
    #[serde(default)]
    roles: Option<Vec<String>>,
    keyring: PathBuf,
    zone: Option<String>,
    weight: Option<u32>,
    io_threads: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsSection {
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ClusterSection {
    seeds: Vec<String>,
    initial_nodes: Vec<u16>,
    join_token_file: Option<PathBuf>,
}

/// The validated settings of `node.toml`.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    pub(crate) node: NodeId,
    pub(crate) data: PathBuf,
    pub(crate) keyring: PathBuf,
    /// Its [roles](swarmmq_admin::roles), as a sum of bits.
    pub(crate) roles: u8,
    pub(crate) zone: Option<Zone>,
    pub(crate) weight: u16,
    pub(crate) io_threads: usize,
    pub(crate) ports: Ports,
    /// File with the token that `/metrics` asks for. `None`: it asks for none.
    pub(crate) metrics_token_file: Option<PathBuf>,
    /// Peer endpoints of other nodes, through which this node joins. Its own one is left out.
    pub(crate) seeds: Vec<Endpoint>,
    /// Nodes that create the cluster together. Empty: `init` creates it.
    pub(crate) initial_nodes: Vec<NodeId>,
    /// File with a join token.
    pub(crate) join_token_file: Option<PathBuf>,
    /// Join token, if this node is not a member yet.
    pub(crate) token: Option<JoinToken>,
    /// Whether SIGTERM waits until all shards serve without this node.
    pub(crate) stops_when_safe: bool,
    /// `None`: plain text, and every address is on loopback.
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) limits: Limits,
    /// `None`: the environment decides.
    pub(crate) log_level: Option<Targets>,
    /// Collector for spans. `None`: none are exported.
    pub(crate) tracing_endpoint: Option<reqwest::Url>,
    /// The file that this was read from.
    pub(crate) path: PathBuf,
    /// What the file says for the keys that need a restart, by `section.key`.
    pub(crate) fixed: BTreeMap<String, toml::Value>,
}

impl NodeConfig {
    /// Reads and checks the file. Relative paths in it start at its directory.
    pub(crate) fn load(path: &Path) -> Result<Self, StartError> {
        let text = swarmmq_text::read_file(path, CONFIGURATION_BYTES_MAX).map_err(|error| {
            StartError::config(
                format!("cannot read {}: {error}", path.display()),
                "give the path of a node.toml with --config",
            )
        })?;
        let file: File = toml::from_str(&text).map_err(|error| {
            let message = error.message().lines().next().unwrap_or_default().to_owned();
            let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            StartError::config(
                format!("{}, line {line}: {message}", path.display()),
                suggestion(&message),
            )
        })?;
        let folder =
            path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let id = u16::try_from(file.node.id).ok().filter(|id| *id > 0).ok_or_else(|| {
            StartError::config(
                format!("node.id is {}", file.node.id),
                "use a number from 1 to 65535",
            )
        })?;
        let roles = roles(file.node.roles.as_deref())?;
        check_protection(file.tls.is_some(), file.listen.insecure_plaintext)?;
        let tls = file.tls.map(|tls| TlsFiles {
            certificate: folder.join(tls.certificate),
            key: folder.join(tls.key),
            ca: folder.join(tls.ca),
        });
        let ports = Ports::read(&file.listen, &file.advertise, tls.as_ref())?;
        let mut config = Self {
            node: NodeId(id),
            data: folder.join(&file.node.data),
            keyring: folder.join(&file.node.keyring),
            roles,
            zone: zone(file.node.zone)?,
            weight: weight(file.node.weight)?,
            io_threads: io_threads(file.node.io_threads)?,
            ports,
            metrics_token_file: file.listen.metrics_token_file.map(|path| folder.join(path)),
            seeds: Vec::new(),
            initial_nodes: initial_nodes(&file.cluster.initial_nodes)?,
            join_token_file: file.cluster.join_token_file.map(|path| folder.join(path)),
            token: None,
            stops_when_safe: false,
            tls,
            limits: file.limits.checked()?,
            log_level: file.log.level.as_deref().map(log_level).transpose()?,
            path: path.to_owned(),
            tracing_endpoint: file
                .tracing
                .endpoint
                .as_deref()
                .map(crate::otlp::endpoint)
                .transpose()?,
            fixed: fixed_values(&text),
        };
        if config.is_founder() && config.roles & ROLE_STORE == 0 {
            return Err(StartError::config(
                format!(
                    "node {id} is the first of cluster.initial_nodes, but lacks the role store"
                ),
                "give this node the role store, or a number above that of a node which has it",
            ));
        }
        let seeds = file.cluster.seeds.iter().map(|seed| ports::seed(seed, config.tls.is_some()));
        config.add_seeds(&seeds.collect::<Result<Vec<_>, _>>()?);
        Ok(config)
    }

    /// Reads the join token from its file. A member needs none, so its file may be missing.
    pub(crate) fn read_token(&self) -> Result<Option<JoinToken>, StartError> {
        let Some(path) = &self.join_token_file else { return Ok(None) };
        let text = match swarmmq_text::read_file(path, KEY_BYTES_MAX) {
            Ok(text) => text,
            Err(error)
                if error.kind() == ErrorKind::NotFound
                    && self.data.join("identity.toml").exists() =>
            {
                return Ok(None);
            }
            Err(error) => {
                return Err(StartError::config(
                    format!("cannot read cluster.join_token_file {}: {error}", path.display()),
                    "write the output of `swarmmq node token` to this file, or remove the line",
                ));
            }
        };
        JoinToken::parse(&text).map(Some).map_err(|error| {
            StartError::config(
                format!("{}: {error}", path.display()),
                "copy the whole line that `swarmmq node token` printed",
            )
        })
    }

    /// Adds seeds through which this node can join.
    pub(crate) fn add_seeds(&mut self, seeds: &[Endpoint]) {
        for seed in seeds {
            if *seed != self.ports.advertised.peer && !self.seeds.contains(seed) {
                self.seeds.push(seed.clone());
            }
        }
    }

    /// The addresses of this node, as announced to other nodes.
    pub(crate) fn addresses(&self) -> Addresses {
        self.ports.advertised.addresses(self.takes_clients())
    }

    /// Whether this node creates the cluster as soon as the other initial nodes are there.
    pub(crate) fn is_founder(&self) -> bool {
        self.initial_nodes.first() == Some(&self.node)
    }

    /// Whether clients may connect to this node.
    pub(crate) fn takes_clients(&self) -> bool {
        self.roles & ROLE_INGRESS != 0
    }
}

/// Checks the nodes that create a cluster together.
///
/// A node alone could not tell a first start from a lost disk, so that needs `init` (safety rule
/// 20).
fn initial_nodes(numbers: &[u16]) -> Result<Vec<NodeId>, StartError> {
    let hint = "list the numbers of all nodes that the cluster starts with, two or more, the same on each; one node alone is created with `swarmmq init`";
    let nodes: BTreeSet<NodeId> = numbers.iter().copied().map(NodeId).collect();
    if nodes.len() != numbers.len() || nodes.len() == 1 || nodes.contains(&NodeId(0)) {
        return Err(StartError::config(
            format!("cluster.initial_nodes = {numbers:?} is no list of nodes"),
            hint,
        ));
    }
    Ok(nodes.into_iter().collect())
}

/// The bits of the named roles; all of them if `names` is `None`.
fn roles(names: Option<&[String]>) -> Result<u8, StartError> {
    let hint = "roles are ingress, router, store; without node.roles a node has all three";
    let Some(names) = names else {
        return Ok(ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE);
    };
    if names.is_empty() {
        return Err(StartError::config("node.roles is empty", hint));
    }
    names.iter().try_fold(0, |roles, name| match name.as_str() {
        "ingress" => Ok(roles | ROLE_INGRESS),
        "router" => Ok(roles | ROLE_ROUTER),
        "store" => Ok(roles | ROLE_STORE),
        _ => Err(StartError::config(format!("node.roles has the unknown role {name:?}"), hint)),
    })
}

/// The zone in the file, or else the one that an orchestrator passes in the environment.
fn zone(in_file: Option<String>) -> Result<Option<Zone>, StartError> {
    let variable = std::env::var_os("SWARMMQ_ZONE").filter(|name| !name.is_empty());
    let (source, name) = match (in_file, variable) {
        (Some(name), _) => ("node.zone", name),
        (None, Some(name)) => ("SWARMMQ_ZONE", name.to_string_lossy().into_owned()),
        (None, None) => return Ok(None),
    };
    Zone::parse(&name).map(Some).ok_or_else(|| {
        StartError::config(format!("{source} = {name:?} is no zone"), format!("use {}", Zone::RULE))
    })
}

/// The number in the file or the environment, or else one for each processor beyond those of the
/// event loop and the disk. Limits of the control group count.
fn io_threads(in_file: Option<u32>) -> Result<usize, StartError> {
    /// More than one event loop keeps busy.
    const DEFAULT_MAX: usize = 4;
    const MAX: usize = 64;
    let variable = std::env::var_os("SWARMMQ_IO_THREADS").filter(|text| !text.is_empty());
    let (source, text) = match (in_file, variable) {
        (Some(number), _) => ("node.io_threads", number.to_string()),
        (None, Some(text)) => ("SWARMMQ_IO_THREADS", text.to_string_lossy().into_owned()),
        (None, None) => {
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            return Ok(processors.saturating_sub(2).min(DEFAULT_MAX));
        }
    };
    text.parse().ok().filter(|number| *number <= MAX).ok_or_else(|| {
        StartError::config(format!("{source} is {text}"), format!("use a number from 0 to {MAX}"))
    })
}

fn weight(number: Option<u32>) -> Result<u16, StartError> {
    let number = number.unwrap_or(WEIGHT.into());
    u16::try_from(number).ok().filter(|weight| WEIGHTS.contains(weight)).ok_or_else(|| {
        let (least, most) = WEIGHTS.into_inner();
        let hint = format!("use a number from {least} to {most}; the usual node has {WEIGHT}");
        StartError::config(format!("node.weight is {number}"), hint)
    })
}

/// Plain text must be asked for, and excludes certificates.
fn check_protection(has_tls: bool, insecure_plaintext: bool) -> Result<(), StartError> {
    match (has_tls, insecure_plaintext) {
        (true, false) | (false, true) => Ok(()),
        (true, true) => Err(StartError::config(
            "[tls] and listen.insecure_plaintext cannot be combined",
            "remove one of them",
        )),
        (false, false) => Err(StartError::config(
            "the section [tls] is missing",
            "give this node a certificate (`swarmmq certs`, docs/operate/certificates.md); for tests on loopback, set `insecure_plaintext = true` in [listen]",
        )),
    }
}

/// A suggestion for the unknown key that `message` quotes. The parser's message also lists the keys
/// of that section.
fn suggestion(message: &str) -> String {
    let everything = "docs/reference/configuration.md lists all keys".to_owned();
    let mut quoted = message.split('`').skip(1).step_by(2);
    let (true, Some(word)) = (message.starts_with("unknown field"), quoted.next()) else {
        return everything;
    };
    let here: Vec<&str> = quoted.collect();
    if let Some((section, _)) = KNOWN_KEYS.iter().find(|(_, keys)| keys.contains(&word)) {
        return format!("`{word}` belongs in [{section}]");
    }
    let nearest = here.into_iter().min_by_key(|known| distance(word, known));
    match nearest {
        Some(known) if distance(word, known) <= TYPO_EDITS_MAX => {
            format!("did you mean `{known}`?")
        }
        _ => everything,
    }
}

/// Edit distance of two words (Levenshtein).
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut corner = i;
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let cost = if x == *y { corner } else { 1 + corner.min(row[j]).min(row[j + 1]) };
            corner = row[j + 1];
            row[j + 1] = cost;
        }
    }
    row[b.len()]
}

pub(crate) fn unhex(text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let mut bytes = Zeroizing::new([0; 32]);
    let length = base16ct::mixed::decode(text, &mut *bytes).ok()?.len();
    (length == bytes.len()).then_some(bytes)
}

fn log_level(text: &str) -> Result<Targets, StartError> {
    logging::parse_level(text).ok_or_else(|| {
        let hint = "use error, warn, info, debug or trace; for one module: info,swarmmq_server::disk=debug";
        StartError::config(format!("log.level = {text:?} is no level"), hint)
    })
}

/// See [`NodeConfig::fixed`]. `[cluster]` is left out: it only matters for finding the cluster.
fn fixed_values(text: &str) -> BTreeMap<String, toml::Value> {
    let sections: toml::Table = text.parse().unwrap_or_default();
    let is_fixed = |name: &str| name != "cluster" && !LIVE_SECTIONS.contains(&name);
    let fixed = sections.iter().filter(|(name, _)| is_fixed(name));
    fixed
        .filter_map(|(name, keys)| Some((name, keys.as_table()?)))
        .flat_map(|(name, keys)| {
            keys.iter().map(move |(key, value)| (format!("{name}.{key}"), value.clone()))
        })
        .filter(|(key, _)| !LIVE_KEYS.contains(&key.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "[node]\nid = 1\ndata = \"data\"\nkeyring = \"node.keyring\"\n";
    const TLS: &str = "[tls]\ncertificate = \"node.pem\"\nkey = \"node.key\"\nca = \"../ca.pem\"\n";

    /// Loads a configuration, in plain text unless `text` has its own `[listen]` section.
    fn load(text: &str) -> Result<NodeConfig, StartError> {
        let plain = "[listen]\ninsecure_plaintext = true\n";
        if text.contains("[listen]") {
            load_as_it_is(&text.replacen("[listen]\n", plain, 1))
        } else if text.contains("[tls]") {
            load_as_it_is(text)
        } else {
            load_as_it_is(&format!("{text}\n{plain}"))
        }
    }

    fn load_as_it_is(text: &str) -> Result<NodeConfig, StartError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, text).unwrap();
        NodeConfig::load(&path)
    }

    #[test]
    fn the_minimal_configuration_has_the_documented_ports() {
        let config = load(GOOD).unwrap();
        assert_eq!(config.ports.client, "127.0.0.1:7420".parse().unwrap());
        assert_eq!(config.ports.admin, "127.0.0.1:7423".parse().unwrap());
        assert!(config.data.ends_with("data"));
    }

    #[test]
    fn a_node_has_the_configured_roles_and_all_by_default() {
        let roles = |text: &str| load(&format!("{GOOD}{text}\n")).unwrap().roles;
        assert_eq!(roles(""), 7);
        assert_eq!(roles("roles = [\"store\"]"), ROLE_STORE);
        assert_eq!(roles("roles = [\"router\", \"ingress\", \"router\"]"), 3);
        assert!(!load(&format!("{GOOD}roles = [\"store\"]\n")).unwrap().takes_clients());
    }

    #[test]
    fn seeds_exclude_the_node_itself_and_duplicates() {
        let seeds =
            |list: &str| load(&format!("{GOOD}[cluster]\nseeds = [{list}]\n")).unwrap().seeds;
        assert!(seeds("\"127.0.0.1:7421\"").is_empty(), "this node itself");
        let other: Endpoint = "127.0.0.1:9".parse().unwrap();
        assert_eq!(seeds("\"127.0.0.1:9\", \"127.0.0.1:7421\", \"127.0.0.1:9\""), [other]);
    }

    #[test]
    fn every_configuration_error_is_one_sentence_with_exit_code_2() {
        for (text, says) in [
            ("[node]\nid = 0\ndata = \"d\"\nkeyring = \"k\"\n".to_owned(), "node.id is 0"),
            (format!("{GOOD}datta = 1\n"), "line 5: unknown field `datta`"),
            (format!("{GOOD}[listen]\nclient = \"0.0.0.0:1\"\n"), "not a loopback address"),
            (format!("{GOOD}[tls]\ncertificate = \"c\"\n"), "missing field `key`"),
            (format!("{GOOD}[listen]\nclient = \"here\"\n"), "not an address"),
            (format!("{GOOD}[cluster]\nseeds = [\"here\"]\n"), "no port"),
            (format!("{GOOD}[advertise]\nclient = \"192.0.2.1\"\n"), "not a loopback address"),
            (format!("{GOOD}[listen]\npeer = \"[2001:db8::1]:1\"\n"), "not a loopback address"),
            (format!("{GOOD}[listen]\nadmin = \"127.0.0.1:0\"\n"), "no port"),
            (
                format!("{GOOD}[listen]\nadmin = \"127.0.0.1:7420\"\n"),
                "listen.client and listen.admin",
            ),
            (format!("{GOOD}[cluster]\nseeds = [\"192.0.2.1:1\"]\n"), "not a loopback address"),
            ("[node]\nid = 65536\ndata = \"d\"\nkeyring = \"k\"\n".to_owned(), "node.id is 65536"),
            ("[node]\nid = 1\ndata = \"d\"\n".to_owned(), "missing field `keyring`"),
            (format!("{GOOD}roles = []\n"), "node.roles is empty"),
            (format!("{GOOD}roles = [\"boss\"]\n"), "boss"),
            ("[node\n".to_owned(), "line 1"),
        ] {
            let error = load(&text).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{text}");
            assert!(error.message().contains(says), "{error} does not say {says}");
        }
    }

    #[test]
    fn an_unknown_key_gets_a_suggestion() {
        for (text, hint) in [
            ("datta = 1", "did you mean `data`?"),
            ("keyrings = \"k\"", "did you mean `keyring`?"),
            ("client = \"127.0.0.1:1\"", "`client` belongs in [listen]"),
            ("[listen]\nseeds = []", "`seeds` belongs in [cluster]"),
            ("[listen]\nadmn = \"127.0.0.1:1\"", "did you mean `admin`?"),
            ("[cluster]\nseed = []", "did you mean `seeds`?"),
            ("[listeners]\nclient = \"127.0.0.1:1\"", "did you mean `listen`?"),
            ("[metrics]\nport = 1", "docs/reference/configuration.md lists all keys"),
        ] {
            assert_eq!(load(&format!("{GOOD}{text}\n")).unwrap_err().hint(), hint, "{text}");
        }
    }

    #[test]
    fn plain_text_is_explicit_and_only_on_loopback() {
        let error = load_as_it_is(GOOD).unwrap_err();
        assert!(
            error.message().contains("[tls] is missing")
                && error.hint().contains("insecure_plaintext"),
            "{error}"
        );
        let both = format!("{GOOD}{TLS}[listen]\ninsecure_plaintext = true\n");
        assert!(load_as_it_is(&both).unwrap_err().message().contains("cannot be combined"));
        let wide = "[listen]\nclient = \"10.0.0.5:7420\"\npeer = \"10.0.0.5:7421\"\ngossip = \"10.0.0.5:7422\"\n";
        let config =
            load_as_it_is(&format!("{GOOD}{TLS}{wide}[cluster]\nseeds = [\"10.0.0.6:7421\"]\n"))
                .unwrap();
        assert_eq!(
            (config.ports.client, config.seeds.len()),
            ("10.0.0.5:7420".parse().unwrap(), 1)
        );
        assert!(config.tls.unwrap().ca.ends_with("../ca.pem"));
    }

    #[test]
    fn a_missing_file_is_a_configuration_error() {
        let error = NodeConfig::load(Path::new("/nonexistent/node.toml")).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().contains("/nonexistent/node.toml"), "{error}");
    }
}
