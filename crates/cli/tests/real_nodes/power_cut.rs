//! Power cuts under load on a real file system: every acknowledged message is there afterwards,
//! exactly once.
//!
//! The test shuts the file system down while it is in use (`xfs_io -x -c shutdown`). From then on
//! nothing reaches the disk, and unsynced data is lost as in a power failure. This needs root, a
//! loop device and xfsprogs. Without them the test prints that it was skipped.

use std::{fs, path::PathBuf, time::Duration};

use rustix::process::Signal;

use crate::{
    cluster::{Dev, Running, ok, signal, until},
    disk::Disk,
    load::Load,
    machine::{free_address, skip},
};

/// Number of power cuts.
const CUTS: usize = 5;
/// mkfs.xfs needs at least 300 MB, and the log needs some segments.
const DISK_BYTES: u64 = 1 << 30;
const PATIENCE: Duration = Duration::from_secs(30);

/// A node whose data is on a separate disk.
struct Node {
    dev: Dev,
    client: String,
    process: Option<Running>,
}

impl Node {
    fn new(data: PathBuf) -> Self {
        let mut dev = Dev::nothing();
        dev.reserve(1);
        ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
        let [client, peer, admin] = [(); 3].map(|()| free_address());
        let text = format!(
            "[node]\nid = 1\ndata = {data:?}\nkeyring = \"keys/node.keyring\"\n[listen]\ninsecure_plaintext = true\nclient = \"{client}\"\nadmin = \"{admin}\"\npeer = \"{peer}\"\ngossip = \"{peer}\"\n"
        );
        fs::write(dev.path("node.toml"), text).unwrap();
        Self { dev, client, process: None }
    }

    fn start(&mut self) {
        let mut command = self.dev.command(&["node", "--config", "node.toml"]);
        let log = self.dev.path("node.log");
        let mut process = Running(command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
        until("the node serves", PATIENCE, || {
            assert_eq!(
                process.0.try_wait().unwrap(),
                None,
                "{}",
                fs::read_to_string(&log).unwrap()
            );
            self.status() == Some(0)
        });
        self.process = Some(process);
    }

    fn kill(&mut self) {
        let process = self.process.take().unwrap();
        signal(process.pid(), Signal::KILL);
        assert_ne!(process.code(), Some(0));
    }

    fn wait_exit(&mut self) -> Option<i32> {
        let mut process = self.process.take().unwrap();
        until("the node exits", PATIENCE, || process.0.try_wait().unwrap().is_some());
        process.code()
    }

    fn with<'a>(&'a self, words: &[&'a str]) -> Vec<&'a str> {
        [words, &["--servers", &self.client, "--keyring", "keys/client.keyring", "--json"]].concat()
    }

    fn status(&self) -> Option<i32> {
        self.dev.run(&self.with(&["status"])).status.code()
    }
}

#[test]
#[ignore = "long"]
fn what_was_acknowledged_survives_power_cuts_under_load() {
    // Declared before the node on it, so that it is dropped after the node.
    let disk = match Disk::make(DISK_BYTES) {
        Ok(disk) => disk,
        Err(why) => return skip("power cuts", "root, loop devices and xfsprogs", &why),
    };
    let mut node = Node::new(disk.path().join("data"));
    ok(&node.dev.run(&["init", "--config", "node.toml"]));
    // A new cluster must survive a power cut at once.
    disk.cut_power();
    disk.bring_back();
    node.start();

    let words = node.with(&Load::words("--producers 2 --consumers 2 --rate 3000"));
    let mut load = Load::start(&mut node.dev.command(&words));
    for _ in 0..CUTS {
        // The power fails under load. A node that lost acknowledged messages would refuse all later
        // ones. The next progress line may describe the time before the last cut, so skip it.
        load.wait_progress();
        load.wait_progress();
        disk.cut_power();
        assert_eq!(node.wait_exit(), Some(1), "its log has stopped");
        disk.bring_back();
        node.start();
    }
    load.finish();
    node.kill();
    disk.bring_back();
}
