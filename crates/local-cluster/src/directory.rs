//! The directory of a local cluster: its `cluster.json`, and the lock on it.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use swarmmq_client::{Options, SwarmMq};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    keyrings::load_keyring,
    runtime::wait,
};
use swarmmq_text::CONFIGURATION_BYTES_MAX;

use crate::pids::{is_front_end, is_node};

/// Default directory of a local cluster.
pub const LOCAL: &str = ".swarmmq";

/// The file in it that lists the nodes and their ports.
pub const CLUSTER: &str = "cluster.json";

/// One node of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Its number in the cluster.
    pub id: u16,
    /// `None`: it is stopped.
    pub pid: Option<i32>,
    /// IP:PORT for clients.
    pub client: String,
    /// IP:PORT for other nodes.
    pub peer: String,
    /// IP:PORT for gossip.
    pub gossip: String,
    /// IP:PORT of its probes, metrics and dashboard.
    pub admin: String,
    /// Its `node.toml`.
    pub config: PathBuf,
    /// Its data directory.
    pub data: PathBuf,
}

impl Node {
    /// File with the node's output.
    pub fn log(&self) -> PathBuf {
        self.config.with_file_name("node.log")
    }
}

/// The entry `sqs` of `cluster.json`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct FrontEnd {
    /// `None`: it is stopped.
    pub pid: Option<i32>,
    /// Where it serves.
    pub listen: SocketAddr,
}

impl FrontEnd {
    /// The URL for SDKs.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.listen)
    }
}

/// Content of `cluster.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cluster {
    /// Id of the cluster, in hex.
    pub cluster: String,
    /// Root's keyring.
    pub keyring: PathBuf,
    /// All nodes that were not removed, running or not.
    pub nodes: Vec<Node>,
    /// `None`: the cluster has no front end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sqs: Option<FrontEnd>,
}

impl Cluster {
    pub(crate) fn path(directory: &Path) -> PathBuf {
        directory.join(CLUSTER)
    }

    /// Reads `cluster.json` and clears the ids of processes that have ended.
    pub fn load(directory: &Path) -> Outcomes<Self> {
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

    /// The node with this number, or a usage error.
    pub fn node(&self, id: u16) -> Outcomes<&Node> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| unknown(id))
    }

    pub(crate) fn node_mut(&mut self, id: u16) -> Outcomes<&mut Node> {
        self.nodes.iter_mut().find(|node| node.id == id).ok_or_else(|| unknown(id))
    }

    /// Client addresses of the running nodes.
    pub fn servers(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.pid.is_some())
            .map(|node| node.client.clone())
            .collect()
    }

    /// Options for a client of all nodes, with root's keyring.
    pub fn client_options(&self) -> Outcomes<Options> {
        let servers = self.nodes.iter().map(|node| node.client.clone()).collect();
        Ok(Options::new(servers, load_keyring(&self.keyring.to_string_lossy())?))
    }

    /// Connects, does `work`, and disconnects.
    pub fn with_client<T>(&self, work: impl AsyncFnOnce(&SwarmMq) -> Outcomes<T>) -> Outcomes<T> {
        wait(async {
            let client = SwarmMq::connect(self.client_options()?).await?;
            let result = work(&client).await;
            client.close().await;
            result
        })
    }
}

fn unknown(id: u16) -> Failure {
    Failure::usage(format!("there is no node {id}"), "`swarmmq dev status` lists the nodes")
}

/// Returns the port of HOST:PORT.
pub(crate) fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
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
