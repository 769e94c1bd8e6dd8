//! Creates a local cluster, or a further node of it: keyrings, the certificate authority, and a
//! folder for each node.

use std::{fmt::Write as _, fs, path::Path};

use swarmmq_admin::roster::Roster;
use swarmmq_backup::Repository;
use swarmmq_client::SwarmMq;
use swarmmq_operate::{
    certificates,
    failure::{Failure, Outcomes},
    keyrings::{self, OperatorKeys, ROSTER_FILE, load_keyring},
    master_key::MasterKeySource,
    notes::note,
    restored_cluster,
    roster::check_root,
    runtime::wait,
    time::now,
};
use swarmmq_protocol::{
    id::{NodeId, Zone},
    limits::SHARDS,
    mac::MacKey,
    time::{WallTime, rfc3339},
};
use swarmmq_seal::{Rotation, Trust};
use swarmmq_server::{NewCluster, RestorePlan};
use swarmmq_text::CONFIGURATION_BYTES_MAX;
use swarmmq_tls::{Authority, DAYS_AUTHORITY, DAYS_CERTIFICATE, Name};

use crate::{
    directory::{CLUSTER, Cluster, Node, local, port_of},
    ports,
    roles::{ROLES, RolesOf},
};

/// Hosts in the certificates of local nodes.
const HOSTS: [&str; 3] = ["127.0.0.1", "::1", "localhost"];

/// Options that only apply to a new cluster.
#[derive(Clone, Copy, Default)]
pub struct Make<'a> {
    /// `None`: the cluster begins empty.
    pub backup: Option<Backup<'a>>,
    /// Whether the nodes do without TLS.
    pub insecure_plaintext: bool,
    /// `None`: the default number.
    pub shards: Option<u32>,
    /// Zone of each node, or none at all.
    pub zones: &'a [Zone],
}

/// Gets the backup keys of root's keyring, and returns those that a backup may be made with.
/// `None`: the backup is not authenticated.
pub type TrustedKeys<'a> = &'a dyn Fn(Vec<MacKey>) -> Outcomes<Option<Vec<MacKey>>>;

/// The content of a new cluster.
#[derive(Clone, Copy)]
pub struct Backup<'a> {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub location: &'a str,
    /// The moment to restore. `None`: the latest one.
    pub at: Option<WallTime>,
    /// Directory with the keyrings and the master key of the cluster that was backed up.
    pub keys_from: &'a Path,
    /// Decides how the backup is authenticated.
    pub trusted_keys: TrustedKeys<'a>,
    /// Whether the principals of the backup are admitted at once, with their keys.
    pub keep_principals: bool,
}

impl Cluster {
    /// Gives a restored cluster the latest principals, and keys of its own.
    pub(crate) fn rotate_keys(&self) -> Outcomes<()> {
        wait(async {
            let options = self.client_options()?;
            let mut operator = MasterKeySource::default().load(&options.keyring).await?;
            operator.roster_file = self.keyring.with_file_name(ROSTER_FILE);
            let client = operator
                .connect(options, async |options| Ok(SwarmMq::connect(options).await?))
                .await?;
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
                let trusted = (backup.trusted_keys)(Vec::from_iter(keys.root.backup_key()))?;
                let repository =
                    Repository::open(backup.location, false, swarmmq_server::free_memory_bytes)?
                        .trusting(trusted)
                        .with_tail(true)
                        .await?;
                let point = repository.restore_point(None, backup.at, now()).await?;
                point.check_memory(None)?;
                // A failure after the first file would block the next attempt.
                repository.verify(&point.manifest, &mut Default::default()).await?;
                restored_cluster::warn_of_gap(&point.gap);
                check_keys(backup, point.roster()).await?;
                let nodes = write_files(Some(keys))?;
                note(format!("restoring the cluster as of {}", rfc3339(point.time)));
                let plan = RestorePlan { open_join: true, ..restored_cluster::plan(&point) };
                let cluster = restored_cluster::into_node(
                    point,
                    plan,
                    &nodes[0].config,
                    backup.keep_principals,
                )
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

/// Keeps the keys of a new directory out of git. One that exists may hold other files too.
pub(crate) fn create_directory(directory: &Path) -> Outcomes<()> {
    if directory.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(directory.join(".gitignore"), "*\n"))
        .map_err(|error| local(directory, &error))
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
    if !backup.keep_principals {
        let hint = "put master.key into --keys-from, or set SWARMMQ_MASTER_KEY_COMMAND; if it is lost, add --keep-principals";
        let loaded = MasterKeySource::default().load(&root).await;
        let mut operator =
            loaded.map_err(|failure| Failure { hint: hint.to_owned(), ..failure })?;
        operator.roster_file = backup.keys_from.join(ROSTER_FILE);
        remembered = operator.remembered()?;
    }
    let own = stored
        .into_iter()
        .chain(&remembered)
        .filter(|it| it.first_master() == *root.first_master());
    let or = "or root's keyring of the time of the backup with --keep-principals";
    own.max_by_key(|it| it.version())
        .map_or(Ok(()), |it| check_root(root.private_key().public(), it, or))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn git_ignores_a_new_directory_but_not_one_that_the_user_has_made() {
        let project = tempfile::tempdir().unwrap();
        create_directory(project.path()).unwrap();
        assert!(!project.path().join(".gitignore").exists());
        create_directory(&project.path().join(".swarmmq")).unwrap();
        assert_eq!(fs::read_to_string(project.path().join(".swarmmq/.gitignore")).unwrap(), "*\n");
    }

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
}
