//! Creates the directory and processes of a demo, and removes all of them at the end.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc::Sender,
};

use super::Event;
use crate::support::{
    local_cluster::{self, Cluster},
    output::{Failure, Outcomes, note},
    random,
};

/// Directory and worker processes of a demo.
pub(super) struct Workspace {
    pub(super) directory: PathBuf,
    workers: Vec<Child>,
}

impl Workspace {
    pub(super) fn build() -> Outcomes<Self> {
        let mut random = [0; 8];
        random::random(&mut random);
        let directory =
            std::env::temp_dir().join(format!("swarmmq-demo-{:016x}", u64::from_be_bytes(random)));
        fs::DirBuilder::new().mode(0o700).create(&directory).map_err(|error| {
            Failure::local(
                format!("cannot create {}: {error}", directory.display()),
                "set TMPDIR to a writable directory with free space",
            )
        })?;
        Ok(Self { directory, workers: Vec::new() })
    }

    pub(super) fn spawn(
        &mut self,
        cluster: &Cluster,
        words: &[&str],
        who: &str,
        events: &Sender<Event>,
    ) -> Outcomes<()> {
        let broken = |error: std::io::Error| {
            Failure::local(
                format!("cannot start {who}: {error}"),
                "check the process limits (`ulimit -a`)",
            )
        };
        let servers: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
        let mut child = Command::new(std::env::current_exe().map_err(broken)?)
            .args(words)
            .args(["--servers", &servers.join(",")])
            .arg("--keyring")
            .arg(&cluster.keyring)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(broken)?;
        let output = child.stdout.take().expect("stdio is piped");
        self.workers.push(child);
        let (events, who) = (events.clone(), who.to_owned());
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let Ok(event) = serde_json::from_str(&line) else { continue };
                if events.send(Event::Worker(event)).is_err() {
                    return;
                }
            }
            // The checker may have ended already.
            let _over = events.send(Event::Ended(who)).is_err();
        });
        Ok(())
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            // Killing an ended process fails, but waiting still removes its zombie.
            let _ended = worker.kill().and_then(|()| worker.wait()).is_err();
        }
        clean_up(&self.directory);
    }
}

/// Kills the nodes and removes the directory. Prints what cannot be removed.
fn clean_up(directory: &Path) {
    if let Ok(cluster) = Cluster::load(directory) {
        for node in cluster.nodes.iter().filter(|node| node.pid.is_some()) {
            if let Err(failure) = local_cluster::kill(directory, node.id) {
                note(format!(
                    "cannot stop node {}: {}; stop its process yourself",
                    node.id, failure.message
                ));
            }
        }
    }
    if let Err(error) = fs::remove_dir_all(directory) {
        note(format!("cannot remove {}: {error}; delete it yourself", directory.display()));
    }
}
