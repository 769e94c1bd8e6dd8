//! Starts the processes of a local cluster, and finds out why one has ended.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use swarmmq_operate::failure::{Failure, Outcomes};

use crate::{
    directory::{Cluster, Node, local},
    readiness::Probe,
};

/// Longest wait for a node to serve.
pub(crate) const START_TIME_MAX: Duration = Duration::from_secs(20);
/// Further wait for each full segment of log, which a node reads or receives before it is ready.
const SEGMENT_TIME_MAX: Duration = Duration::from_secs(10);
/// Polling interval where no event is available.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// This binary, without input and without the keyring of the shell.
pub(crate) fn own_program() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.env_remove("SWARMMQ_KEYRING").stdin(Stdio::null());
    Ok(command)
}

/// What a process appends to its log file.
pub(crate) struct Log {
    path: PathBuf,
    earlier_bytes: usize,
}

impl Log {
    /// Also returns the file for the process to write to.
    pub(crate) fn open(path: PathBuf) -> io::Result<(Self, File)> {
        let file = OpenOptions::new().create(true).append(true).open(&path)?;
        Ok((Self { path, earlier_bytes: file.metadata()?.len() as usize }, file))
    }

    /// The error that `process` has printed before it exited with `code`.
    pub(crate) fn why_it_ended(&self, process: &str, code: Option<i32>) -> Failure {
        let log = fs::read(&self.path).unwrap_or_default();
        let log = String::from_utf8_lossy(log.get(self.earlier_bytes..).unwrap_or_default());
        let line = |mark: &str| {
            log.lines().find_map(|line| line.trim().strip_prefix(mark).map(str::to_owned))
        };
        let message = line("error: ").unwrap_or_else(|| match code {
            Some(code) => format!("exit code {code}"),
            None => "a signal ended it, as the system does when memory runs out".to_owned(),
        });
        let hint =
            line("next: ").unwrap_or_else(|| format!("read its log: {}", self.path.display()));
        let exit = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
        let what = format!("{process} stopped during its start: {message}");
        Failure::new(exit.max(1), "node_ended", what, hint)
    }
}

/// A node that was just started and may not serve yet.
pub(crate) struct Starting {
    child: Child,
    log: Log,
}

/// Starts a node and records its process in `cluster.json` at once, so that a running node is never
/// forgotten.
pub(crate) fn spawn(directory: &Path, cluster: &mut Cluster, id: u16) -> Outcomes<Starting> {
    let node = cluster.node(id)?.clone();
    let (log, output) = Log::open(node.log()).map_err(|error| local(directory, &error))?;
    let errors = output.try_clone().map_err(|error| local(directory, &error))?;
    let child = own_program()
        .map_err(|error| local(directory, &error))?
        .args(["node", "--own-session", "--config"])
        .arg(&node.config)
        .stdout(output)
        .stderr(errors)
        .spawn()
        .map_err(|error| {
            Failure::local(
                format!("cannot start node {id}: {error}"),
                "check that the swarmmq program is executable",
            )
        })?;
    cluster.node_mut(id)?.pid = i32::try_from(child.id()).ok();
    cluster.save(directory)?;
    Ok(Starting { child, log })
}

impl Starting {
    /// Whether the node serves. Fails with the reason if it has ended.
    ///
    /// * `alone`: too few other nodes run for every shard to have a leader, so leaders are not
    ///   required.
    pub(crate) async fn is_up(
        &mut self,
        probe: &Probe,
        node: &Node,
        alone: bool,
    ) -> Outcomes<bool> {
        // Checked first: another process may respond on this port.
        self.has_not_ended(node)?;
        Ok(probe.serves(node, alone).await)
    }

    /// Fails with the reason if the node has ended.
    pub(crate) fn has_not_ended(&mut self, node: &Node) -> Outcomes<()> {
        match self.child.try_wait() {
            Ok(Some(status)) => {
                Err(self.log.why_it_ended(&format!("node {}", node.id), status.code()))
            }
            _ => Ok(()),
        }
    }
}

/// Longest wait for the nodes of this cluster to serve.
pub(crate) fn start_time_max(cluster: &Cluster) -> Duration {
    let segments = |node: &Node| {
        let files = node.data.join("log").read_dir().into_iter().flatten().flatten();
        files.filter(|file| file.path().extension().is_some_and(|ending| ending == "seg")).count()
            as u32
    };
    START_TIME_MAX
        + SEGMENT_TIME_MAX * cluster.nodes.iter().map(segments).max().unwrap_or(0).saturating_sub(1)
}

pub(crate) fn not_ready(node: &Node, waited: Duration) -> Failure {
    Failure::new(
        3,
        "not_ready",
        format!("node {} runs but does not serve after {} s", node.id, waited.as_secs()),
        format!("read its log: {}", node.log().display()),
    )
}
