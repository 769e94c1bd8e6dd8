//! Changes of `node.toml` while the node runs.

use std::{fs, path::Path, time::Duration};

use crate::cluster::{Dev, last, until};

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn log_level_limits_and_advertised_addresses_change_without_a_restart() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    let config = dev.node_of(2, "config");
    let original = fs::read_to_string(&config).unwrap();
    let set = |more: &str| fs::write(&config, format!("{original}{more}")).unwrap();
    let reports =
        |words: &str| last(&dev.run(&["status", "--json"]))["problems"].to_string().contains(words);
    let log = || fs::read_to_string(Path::new(&config).with_file_name("node.log")).unwrap();

    set("[limits]\ncache_mb = 20\n");
    until("the mistake", PATIENCE, || reports("did you mean `cache_mib`?"));

    set("[log]\nlevel = \"error\"\n[advertise]\npeer = \"localhost\"\n");
    let known = Path::new(&dev.node_of(1, "data")).join("peers.toml");
    until("the new name at another node", PATIENCE, || {
        fs::read_to_string(&known).unwrap().contains("localhost")
    });
    assert!(!log().contains("configuration reloaded"));

    set("[limits]\ndisk_reserve_mib = 1073741824\n");
    until("the larger reserve", PATIENCE, || reports("node 2 has too little free disk space"));
    assert!(log().contains("configuration reloaded"));

    set("[log]\nlevel = \"debug\"\n[advertise]\nclient = \"127.0.0.9\"\n");
    until("the warning", PATIENCE, || reports("its certificate does not contain"));
    until("a line for debugging", PATIENCE, || {
        !reports("disk space") && log().contains("client connected")
    });

    set("");
    dev.wait_whole();
    assert_eq!(log().matches(" listening ").count(), 1);
}
