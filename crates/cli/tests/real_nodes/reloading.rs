//! Changes of `node.toml` while the node runs.

use std::{
    fs::{self, File},
    os::unix::{fs::MetadataExt, net::UnixDatagram},
    path::Path,
    time::Duration,
};

use rustix::process::Signal;

use crate::cluster::{Dev, Running, last, ok, signal, until};

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn log_level_limits_and_advertised_addresses_change_without_a_restart() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    let config = dev.node_of(2, "config");
    let original = fs::read_to_string(&config).unwrap();
    let set = |more: &str| fs::write(&config, format!("{original}{more}")).unwrap();
    let status = || last(&dev.run(&["status", "--json"]));
    let reports = |kind| crate::cluster::has_problem(&status(), kind);
    let log = || fs::read_to_string(Path::new(&config).with_file_name("node.log")).unwrap();

    set("[limits]\ncache_mb = 20\n");
    // The next status may come from a node that gossip has not reached yet.
    let mut seen = status();
    until("the mistake", PATIENCE, || {
        seen = status();
        crate::cluster::has_problem(&seen, "configuration")
    });
    assert!(seen["problems"].to_string().contains("`cache_mib`"));

    set("[log]\nlevel = \"error\"\n[advertise]\npeer = \"localhost\"\n");
    let known = Path::new(&dev.node_of(1, "data")).join("peers.toml");
    until("the new name at another node", PATIENCE, || {
        fs::read_to_string(&known).unwrap().contains("localhost")
    });
    assert!(!log().contains("configuration reloaded"));

    set("[limits]\ndisk_reserve_mib = 1073741824\n");
    until("the larger reserve", PATIENCE, || reports("disk_full"));
    assert!(log().contains("configuration reloaded"));

    set("[log]\nlevel = \"debug\"\n[advertise]\nclient = \"127.0.0.9\"\n");
    until("the warning", PATIENCE, || reports("configuration"));
    until("a line for debugging", PATIENCE, || {
        !reports("disk_full") && !reports("disk_filling") && log().contains("client connected")
    });

    set("");
    dev.wait_whole();
    assert_eq!(log().matches(" listening ").count(), 1);
}

/// systemd sends a reload that is queued behind a start as soon as the node reports `READY=1`.
#[test]
fn a_reload_during_the_start_does_not_end_the_node() {
    let dev = Dev::up();
    let config = dev.node("config");
    ok(&dev.run(&["dev", "down"]));
    let systemd = UnixDatagram::bind(dev.path("notify")).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let wait_for = |state: &str| {
        let mut buffer = [0; 1024];
        loop {
            let length = systemd.recv(&mut buffer).expect(state);
            if buffer[..length].trim_ascii() == state.as_bytes() {
                return;
            }
        }
    };
    let journal = File::create(dev.path("journal")).unwrap();
    let stream = journal.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap();
    let mut command = dev.command(&["node", "--config", &config]);
    command.env("NOTIFY_SOCKET", dev.path("notify")).env("JOURNAL_STREAM", stream);
    let node = Running(command.stderr(journal).spawn().unwrap());

    wait_for("READY=1");
    signal(node.pid(), Signal::HUP);
    wait_for("STATUS=ready");

    signal(node.pid(), Signal::TERM);
    assert_eq!(node.code(), Some(0));
    let journal = fs::read_to_string(dev.path("journal")).unwrap();
    let stop = journal.lines().find(|line| line.contains("stop_requested"));
    assert!(stop.is_some_and(|line| line.starts_with("<6> INFO")), "{journal}");
}
