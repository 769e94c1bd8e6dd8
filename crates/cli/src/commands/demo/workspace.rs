//! Creates the directory and processes of a demo, and removes all of them at the end.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::Sender,
};

use super::Event;
use swarmmq_local_cluster::{Cluster, Temporary};

use crate::support::output::{Failure, Outcomes};

/// Directory and worker processes of a demo.
pub(super) struct Workspace {
    pub(super) temporary: Temporary,
    workers: Vec<Child>,
}

impl Workspace {
    pub(super) fn build() -> Outcomes<Self> {
        Ok(Self { temporary: Temporary::create("demo")?, workers: Vec::new() })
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
    }
}
