//! Manages the directory of a local cluster: `cluster.json`, keyrings, the certificate authority,
//! and a folder for each node.

use std::{
    fmt::Write as _,
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use swarmmq_admin::roster::Roster;
use swarmmq_backup::Repository;
use swarmmq_client::{Options, SwarmMq};
use swarmmq_protocol::{
    id::{NodeId, Zone},
    limits::SHARDS,
};
use swarmmq_seal::{Rotation, Trust};
use swarmmq_server::{NewCluster, RestorePlan};
use swarmmq_text::CONFIGURATION_BYTES_MAX;
use swarmmq_tls::{Authority, DAYS_AUTHORITY, DAYS_CERTIFICATE, Name};

use super::{
    Backup, Make,
    front_end::{FrontEnd, is_front_end},
    ports,
    process::is_node,
};
use crate::support::{
    certificates,
    discover::{CLUSTER, load_keyring},
    keyrings::{self, OperatorKeys},
    master_key::{MasterKeyArgs, Operator, ROSTER_FILE},
    output::{Failure, Outcomes, note},
    parse::rfc3339,
    restored_cluster,
    roster::check_root,
    runtime::wait,
};

/// Roles of a node, as named in `node.toml`.
pub(crate) const ROLES: [&str; 3] = ["ingress", "router", "store"];
/// Hosts in the certificates of local nodes.
const HOSTS: [&str; 3] = ["127.0.0.1", "::1", "localhost"];
/// Longest wait for a process to end.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(15);

/// One node of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: u16,
    pub(crate) pid: Option<i32>,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) gossip: String,
    pub(crate) admin: String,
    pub(crate) config: PathBuf,
    pub(crate) data: PathBuf,
}

impl Node {
    /// File with the node's output.
    pub(crate) fn log(&self) -> PathBuf {
        self.config.with_file_name("node.log")
    }
}

/// Content of `cluster.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Cluster {
    pub(crate) cluster: String,
    pub(crate) keyring: PathBuf,
    pub(crate) nodes: Vec<Node>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sqs: Option<FrontEnd>,
}

/// Roles of one node. Nodes without an entry have all roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RolesOf {
    pub(crate) node: u16,
    pub(crate) roles: Vec<&'static str>,
}

/// Parses `ROLE,ROLE,...`.
pub(crate) fn parse_roles(text: &str) -> Result<Vec<&'static str>, String> {
    let known = |word: &str| ROLES.into_iter().find(|role| *role == word);
    let mut roles = Vec::new();
    for word in text.split(',') {
        let role = known(word)
            .ok_or_else(|| format!("{word:?} is not a role; roles are ingress, router, store"))?;
        if !roles.contains(&role) {
            roles.push(role);
        }
    }
    Ok(roles)
}

/// Parses `NODE=ROLE,ROLE,...`.
pub(crate) fn parse_roles_of(text: &str) -> Result<RolesOf, String> {
    let (node, roles) = text.split_once('=').ok_or("write NODE=ROLE,ROLE")?;
    let node = node.parse().map_err(|_| format!("{node:?} is not a node number"))?;
    Ok(RolesOf { node, roles: parse_roles(roles)? })
}

impl Cluster {
    pub(crate) fn path(directory: &Path) -> PathBuf {
        directory.join(CLUSTER)
    }

    /// Reads `cluster.json` and clears the ids of processes that have ended.
    pub(crate) fn load(directory: &Path) -> Outcomes<Self> {
        let path = Self::path(directory);
        let text = swarmmq_text::read_file(&path, CONFIGURATION_BYTES_MAX).map_err(|error| {
            Failure::local(
                format!("no local cluster in {}: {error}", directory.display()),
                "create one with `swarmmq dev up`",
            )
        })?;
        let mut cluster: Self = serde_json::from_str(&text).map_err(|error| {
            Failure::local(
                format!("{} is damaged: {error}", path.display()),
                "restore it from a backup, or write it again: node-N/node.toml beside it has the ports; the messages in node-N/data are not affected",
            )
        })?;
        cluster.check_made_in(directory)?;
        for node in &mut cluster.nodes {
            node.pid = node.pid.filter(|pid| is_node(*pid, &node.config));
        }
        if let Some(sqs) = &mut cluster.sqs {
            sqs.pid = sqs.pid.filter(|pid| is_front_end(*pid, &cluster.keyring));
        }
        Ok(cluster)
    }

    /// Its files hold absolute paths, so in a copy every command would act on the original.
    fn check_made_in(&self, directory: &Path) -> Outcomes<()> {
        let identity = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        match self.keyring.parent().filter(|made_in| identity(made_in) != identity(directory)) {
            None => Ok(()),
            Some(made_in) => Err(Failure::local(
                format!(
                    "{} was copied or moved from {}, which its files still name",
                    directory.display(),
                    made_in.display()
                ),
                "put it back at that path; for a second cluster with its messages use `swarmmq backup create` and `swarmmq dev up --restore`",
            )),
        }
    }

    pub(crate) fn save(&self, directory: &Path) -> Outcomes<()> {
        let text = serde_json::to_string(self).expect("plain fields can be written");
        let temporary = directory.join("cluster.json.tmp");
        let written = File::create(&temporary)
            .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&temporary, Self::path(directory)));
        written.map_err(|error| local(directory, &error))
    }

    pub(crate) fn node(&self, id: u16) -> Outcomes<&Node> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| unknown(id))
    }

    pub(crate) fn node_mut(&mut self, id: u16) -> Outcomes<&mut Node> {
        self.nodes.iter_mut().find(|node| node.id == id).ok_or_else(|| unknown(id))
    }

    /// Client addresses of the running nodes.
    pub(crate) fn servers(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.pid.is_some())
            .map(|node| node.client.clone())
            .collect()
    }

    /// Options for a client of all nodes, with root's keyring.
    pub(crate) fn client_options(&self) -> Outcomes<Options> {
        let servers = self.nodes.iter().map(|node| node.client.clone()).collect();
        Ok(Options::new(servers, load_keyring(&self.keyring.to_string_lossy())?))
    }

    /// Connects, does `work`, and disconnects.
    pub(crate) fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&SwarmMq) -> Outcomes<T>,
    ) -> Outcomes<T> {
        wait(async {
            let client = SwarmMq::connect(self.client_options()?).await?;
            let result = work(&client).await;
            client.close().await;
            result
        })
    }

    /// Gives a restored cluster the latest principals, and keys of its own.
    pub(crate) fn rotate_keys(&self) -> Outcomes<()> {
        wait(async {
            let options = self.client_options()?;
            let loaded = MasterKeyArgs::default().load(&options.keyring).await?;
            let operator =
                Operator { roster_file: self.keyring.with_file_name(ROSTER_FILE), ..loaded };
            let client = SwarmMq::connect(operator.as_root(options)).await?;
            operator.change(&client, &Rotation::All.into(), |_| Ok(())).await?;
            client.close().await;
            Ok(())
        })
    }

    /// Creates keys, folders and files for `nodes` nodes, and the cluster on the first of them. The
    /// returned block reserves their ports until they have started.
    pub(crate) fn make(
        directory: &Path,
        nodes: u16,
        base_port: Option<u16>,
        roles: &[RolesOf],
        make: Make<'_>,
    ) -> Outcomes<(Self, ports::Block)> {
        let block = ports::block(nodes, base_port)?;
        let write_files = |keys| Self::write_files(directory, (nodes, &block), roles, make, keys);
        let (nodes, cluster) = match make.backup {
            None => {
                let nodes = write_files(None)?;
                let plan =
                    NewCluster { shard_count: make.shards.unwrap_or(SHARDS), open_join: true };
                let cluster = swarmmq_server::init(&nodes[0].config, plan)?.cluster;
                (nodes, cluster)
            }
            Some(backup) => wait(async {
                let keys = OperatorKeys::inherit(backup.keys_from)?;
                let trusted = backup.trust.with(Vec::from_iter(keys.root.backup_key()))?;
                let repository =
                    Repository::open(backup.location, false, swarmmq_server::free_memory_bytes)?
                        .trusting(trusted)
                        .with_tail(true)
                        .await?;
                let point =
                    repository.restore_point(None, backup.at, crate::support::parse::now()).await?;
                point.check_memory(None)?;
                // A failure after the first file would block the next attempt.
                repository.verify(&point.manifest, &mut Default::default()).await?;
                restored_cluster::warn_of_gap(&point.gap);
                check_keys(backup, point.roster()).await?;
                let nodes = write_files(Some(keys))?;
                note(format!("restoring the cluster as of {}", rfc3339(point.time)));
                let plan = RestorePlan { open_join: true, ..restored_cluster::plan(&point) };
                let cluster =
                    restored_cluster::into_node(point, plan, &nodes[0].config, backup.principals)
                        .await?;
                Ok((nodes, cluster.to_string()))
            })?,
        };
        let cluster = Self { cluster, keyring: directory.join("client.keyring"), nodes, sqs: None };
        cluster.save(directory)?;
        Ok((cluster, block))
    }

    /// Writes keys and configurations for at least one node. `keys`: to use instead of new ones.
    fn write_files(
        directory: &Path,
        (nodes, block): (u16, &ports::Block),
        roles: &[RolesOf],
        make: Make<'_>,
        keys: Option<OperatorKeys>,
    ) -> Outcomes<Vec<Node>> {
        let authority = (!make.insecure_plaintext)
            .then(|| certificates::make_authority(directory, DAYS_AUTHORITY));
        let authority = authority.transpose()?;
        let trusted = authority.as_ref().map(|authority| authority.certificate_pem().to_owned());
        let trust = trusted.map_or(Trust::InsecurePlaintext, Trust::Authorities);
        match keys {
            None => keyrings::generate(directory, trust)?,
            Some(keys) => keys.write(directory, trust)?,
        }
        let all: Vec<Node> = (1..=nodes)
            .map(|id| describe(directory, id, block.first + ports::PER_NODE * (id - 1)))
            .collect();
        for node in &all {
            let roles =
                roles.iter().find(|of| of.node == node.id).map_or(&ROLES[..], |of| &of.roles);
            let zone = make.zones.get(usize::from(node.id) - 1);
            write_config(node, &all, (roles, zone), authority.as_ref())?;
        }
        Ok(all)
    }

    /// Whether the nodes use TLS.
    pub(crate) fn is_encrypted(&self, directory: &Path) -> bool {
        directory.join(certificates::CA).exists()
    }

    /// Creates the folder and files of a new node with the next number. The returned block reserves
    /// its ports until it has started.
    pub(crate) fn extend(
        &mut self,
        directory: &Path,
        roles: &[&str],
        zone: Option<&Zone>,
    ) -> Outcomes<(u16, ports::Block)> {
        let last = self.nodes.iter().map(|node| node.id).max().unwrap_or(0);
        // A removed node leaves its data directory, and its number is not reused.
        let is_free = |id: &u16| !directory.join(format!("node-{id}")).join("data").exists();
        let id = (last..u16::MAX).map(|id| id + 1).find(is_free);
        let id = id.ok_or_else(|| {
            Failure::usage("all node numbers are used", "create a new cluster with another --dir")
        })?;
        let first = self.nodes.first().and_then(|node| Some((node.id, port_of(&node.client)?)));
        // The ports after those of the other nodes, if they are free.
        let regular = first
            .and_then(|(first, port)| port.checked_add(ports::PER_NODE.checked_mul(id - first)?));
        let block = match regular.and_then(ports::node_at) {
            Some(block) => block,
            None => {
                let block = ports::block(1, None)?;
                note(format!(
                    "the ports after those of the other nodes are in use: node {id} uses port {} and up",
                    block.first
                ));
                block
            }
        };
        let node = describe(directory, id, block.first);
        let authority = if self.is_encrypted(directory) {
            Some(certificates::load_authority(directory)?)
        } else {
            None
        };
        write_config(&node, &self.nodes, (roles, zone), authority.as_ref())?;
        self.nodes.push(node);
        self.save(directory)?;
        Ok((id, block))
    }
}

fn unknown(id: u16) -> Failure {
    Failure::usage(format!("there is no node {id}"), "`swarmmq dev status` lists the nodes")
}

/// Returns the port of HOST:PORT.
pub(crate) fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

fn describe(directory: &Path, id: u16, base: u16) -> Node {
    let port = |offset: u16| format!("127.0.0.1:{}", base + offset);
    let folder = directory.join(format!("node-{id}"));
    Node {
        id,
        pid: None,
        client: port(ports::CLIENT),
        peer: port(ports::PEER),
        gossip: port(ports::GOSSIP),
        admin: port(3),
        config: folder.join("node.toml"),
        data: folder.join("data"),
    }
}

fn roles_line(roles: &[&str]) -> String {
    format!("roles = {roles:?}\n")
}

fn zone_line(zone: &Zone) -> String {
    format!("zone = \"{zone}\"\n")
}

/// Writes `node.toml`. All other nodes are seeds, so that a node with a lost disk can rejoin
/// through any of them.
fn write_config(
    node: &Node,
    all: &[Node],
    (roles, zone): (&[&str], Option<&Zone>),
    authority: Option<&Authority>,
) -> Outcomes<()> {
    let folder = node.config.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(folder).map_err(|error| local(folder, &error))?;
    let seeds: Vec<&str> =
        all.iter().filter(|other| other.id != node.id).map(|other| other.peer.as_str()).collect();
    let mut text = format!("[node]\nid = {}\ndata = \"data\"\n{}", node.id, roles_line(roles));
    text.extend(zone.map(zone_line));
    text.push_str("keyring = \"../node.keyring\"\n\n");
    let Node { client, peer, gossip, admin, .. } = node;
    text.push_str("[listen]\n");
    for (name, at) in [("client", client), ("peer", peer), ("gossip", gossip), ("admin", admin)] {
        writeln!(text, "{name} = \"{at}\"").expect("a string takes everything");
    }
    match authority {
        None => text.push_str("insecure_plaintext = true\n"),
        Some(authority) => {
            let (certificate, key) = (folder.join("node.pem"), folder.join("node.key"));
            // Certificate and key of an earlier node with this number would block new ones.
            for path in [&certificate, &key].into_iter().filter(|path| path.exists()) {
                fs::remove_file(path).map_err(|error| local(folder, &error))?;
            }
            let name = Name::Node(NodeId(node.id));
            let hosts = certificates::parse_hosts(&HOSTS.map(str::to_owned))?;
            certificates::issue(authority, &name, &hosts, DAYS_CERTIFICATE, &certificate, &key)?;
            text.push_str(
                "\n[tls]\ncertificate = \"node.pem\"\nkey = \"node.key\"\nca = \"../ca.pem\"\n",
            );
        }
    }
    writeln!(text, "\n[cluster]\nseeds = {seeds:?}").expect("a string takes everything");
    fs::write(&node.config, text).map_err(|error| local(folder, &error))
}

/// Whether the `node.toml` of a node has these roles.
pub(crate) fn has_roles(node: &Node, roles: &[&str]) -> bool {
    has_line(node, &roles_line(roles))
}

/// Whether the `node.toml` of a node has this zone.
pub(crate) fn has_zone(node: &Node, zone: &Zone) -> bool {
    has_line(node, &zone_line(zone))
}

fn has_line(node: &Node, wanted: &str) -> bool {
    let text = swarmmq_text::read_file(&node.config, CONFIGURATION_BYTES_MAX);
    text.is_ok_and(|text| text.lines().any(|line| line == wanted.trim_end()))
}

pub(crate) fn local(directory: &Path, error: &std::io::Error) -> Failure {
    Failure::local(
        format!("cannot write to {}: {error}", directory.display()),
        "check the permissions and free space of the directory",
    )
}

/// Locks the directory, so that only one `dev` command at a time changes it. Others wait.
pub(crate) fn lock(directory: &Path) -> Outcomes<File> {
    let path = directory.join("dev.lock");
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path);
    let file = file.map_err(|error| local(directory, &error))?;
    file.lock().map_err(|error| local(directory, &error))?;
    Ok(file)
}

/// Returns the absolute path of a directory, which must contain a cluster.
pub(crate) fn existing(directory: &Path) -> Outcomes<PathBuf> {
    Cluster::load(directory)?;
    directory.canonicalize().map_err(|error| local(directory, &error))
}

/// Fails if the directory contains keys or data without `cluster.json`. A new cluster would
/// overwrite them.
pub(crate) fn refuse_leftovers(directory: &Path) -> Outcomes<()> {
    let left = ["client.keyring", "node.keyring", certificates::CA, "node-1"]
        .map(|name| directory.join(name));
    let Some(left) = left.iter().find(|path| path.exists()) else { return Ok(()) };
    Err(Failure::local(
        format!("{} exists without {CLUSTER}; nothing was changed", left.display()),
        "if `swarmmq dev up` was interrupted, delete the directory; otherwise restore cluster.json, or use another --dir",
    ))
}

/// Fails unless the restored cluster will admit root's keyring of `--keys-from`.
///
/// * `stored`: the roster of the backup.
async fn check_keys(backup: Backup<'_>, stored: Option<&Roster>) -> Outcomes<()> {
    let root = load_keyring(&backup.keys_from.join("client.keyring").display().to_string())?;
    let mut remembered = None;
    if !backup.principals.keep_principals {
        let hint = "put master.key into --keys-from, or set SWARMMQ_MASTER_KEY_COMMAND; if it is lost, add --keep-principals";
        let loaded = MasterKeyArgs::default().load(&root).await;
        let loaded = loaded.map_err(|it| Failure { hint: hint.to_owned(), ..it })?;
        remembered =
            Operator { roster_file: backup.keys_from.join(ROSTER_FILE), ..loaded }.remembered()?;
    }
    let own = stored.into_iter().chain(&remembered).filter(|it| it.master == *root.master());
    let or = "or root's keyring of the time of the backup with --keep-principals";
    own.max_by_key(|it| it.version())
        .map_or(Ok(()), |it| check_root(root.private_key().public(), it, or))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_json_has_the_documented_fields() {
        let node = describe(Path::new("d"), 1, 20_000);
        let cluster = Cluster {
            cluster: "c".into(),
            keyring: "d/client.keyring".into(),
            nodes: vec![node],
            sqs: None,
        };
        assert_eq!(
            serde_json::to_string(&cluster).unwrap(),
            r#"{"cluster":"c","keyring":"d/client.keyring","nodes":[{"id":1,"pid":null,"client":"127.0.0.1:20000","peer":"127.0.0.1:20001","gossip":"127.0.0.1:20002","admin":"127.0.0.1:20003","config":"d/node-1/node.toml","data":"d/node-1/data"}]}"#
        );
    }

    #[test]
    fn each_node_gets_its_own_ports_and_all_others_as_seeds() {
        let place = tempfile::tempdir().unwrap();
        let roles = [RolesOf { node: 3, roles: vec!["ingress"] }];
        let (mut cluster, _ports) =
            Cluster::make(place.path(), 3, Some(21_000), &roles, Make::default()).unwrap();
        assert_eq!(cluster.cluster.len(), 32);
        let config =
            |id: u16| fs::read_to_string(&cluster.nodes[usize::from(id) - 1].config).unwrap();
        assert!(
            config(1).contains("seeds = [\"127.0.0.1:21011\", \"127.0.0.1:21021\"]"),
            "{}",
            config(1)
        );
        assert!(
            config(3).contains("roles = [\"ingress\"]\n") && config(2).contains("\"store\"]\n")
        );
        assert!(
            config(3).contains("client = \"127.0.0.1:21020\"") && config(3).contains("id = 3\n")
        );
        assert!(
            has_roles(&cluster.nodes[2], &["ingress"])
                && !has_roles(&cluster.nodes[1], &["ingress"])
        );
        assert!(config(1).contains("[tls]"));
        assert_eq!(cluster.extend(place.path(), &ROLES, None).unwrap().0, 4);
        assert_eq!(Cluster::load(place.path()).unwrap().nodes.len(), 4);
        assert!(place.path().join("node-4/node.key").exists());
        let plain = tempfile::tempdir().unwrap();
        let (cluster, _ports) = Cluster::make(
            plain.path(),
            1,
            Some(21_100),
            &[],
            Make { insecure_plaintext: true, ..Make::default() },
        )
        .unwrap();
        assert!(
            !cluster.is_encrypted(plain.path()) && !plain.path().join("node-1/node.key").exists()
        );
        assert!(
            fs::read_to_string(&cluster.nodes[0].config)
                .unwrap()
                .contains("insecure_plaintext = true")
        );
    }

    #[test]
    fn roles_are_parsed_and_unknown_ones_refused() {
        assert_eq!(parse_roles("ingress,store"), Ok(vec!["ingress", "store"]));
        assert_eq!(parse_roles_of("4=router"), Ok(RolesOf { node: 4, roles: vec!["router"] }));
        assert!(parse_roles("ingres").unwrap_err().contains("not a role"));
        assert!(parse_roles_of("ingress").is_err() && parse_roles_of("x=store").is_err());
    }
}
