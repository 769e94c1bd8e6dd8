//! Opens the data directory and the backup that each released format has in `baseline/`.

use std::{fs, path::Path, process::Command};

use serde_json::json;
use swarmmq_admin::format::{FIRST, Formats};

use crate::{
    backup::{json, run},
    cluster::{Dev, column, ok},
};

const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../baseline");
const NEWEST: u8 = Formats::THIS_BUILD.newest;

#[test]
fn the_data_and_the_backup_of_every_released_format_are_read() {
    for format in FIRST..=NEWEST {
        let archive = Path::new(BASELINE).join(format!("format-{format}/cluster.tar.gz"));
        // The next format gets its files when it is released.
        let is_released = format < NEWEST || archive.exists();
        if is_released {
            open(&archive, format);
        }
    }
}

/// Restores the backup of `archive`, then starts a node on its data directory and finalizes.
fn open(archive: &Path, format: u8) {
    let old = Dev::nothing();
    ok(&Command::new("tar").arg("-xzf").arg(archive).current_dir(old.path("")).output().unwrap());
    let backups = old.path("backups");
    let keys = old.path("keys");
    fs::rename(old.directory(), &keys).unwrap();
    let restore = ["--restore", backups.to_str().unwrap(), "--keys-from", keys.to_str().unwrap()];
    let dev = Dev::up_with(1, &[&restore[..], &["--keep-principals"]].concat());
    ok(&dev.run(&["backup", "verify", "--from", restore[1]]));
    assert_has_what_was_recorded(&dev);
    assert_delivers_in_order(&dev);

    ok(&run(&dev, "dev stop 1"));
    let data = dev.directory().join("node-1/data");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(keys.join("node-1/data"), data).unwrap();
    ok(&run(&dev, "dev start 1"));
    assert_has_what_was_recorded(&dev);
    assert_eq!(json(&dev, "upgrade status")["format"], format);
    assert_applies_definitions(&dev, 3);

    // The log then has entries of both formats.
    ok(&run(&dev, "upgrade finalize"));
    dev.crash_and_start();
    assert_eq!(json(&dev, "upgrade status")["format"], NEWEST);
    assert_applies_definitions(&dev, 4);
    assert_has_what_was_recorded(&dev);
    assert_delivers_in_order(&dev);
}

fn assert_has_what_was_recorded(dev: &Dev) {
    for (address, body) in [("orders", "waiting"), ("orders.dlq", "dead")] {
        assert_eq!(column(&run(dev, &format!("recv {address} --peek --json")), "body"), [body]);
    }
    let settings = json(dev, "settings ls");
    assert_eq!(
        json!([settings["cluster.shards"], settings["consumer.lease_max"]]),
        json!(["3", "1h"])
    );
    assert!(String::from_utf8(run(dev, "access ls").stdout).unwrap().contains("shop"));
}

/// Gives a wildcard a number of attempts, which an address below it inherits.
fn assert_applies_definitions(dev: &Dev, attempts: u32) {
    let file = format!("addresses = {{ 'w.>'.attempts = {attempts}, 'w.a'.lease = '1m' }}");
    fs::write(dev.path("all.toml"), file).unwrap();
    ok(&run(dev, "apply all.toml"));
    ok(&run(dev, "apply all.toml --check"));
    assert_eq!(json(dev, "address info w.a")["attempts"], attempts);
}

fn assert_delivers_in_order(dev: &Dev) {
    json(dev, "send orders later --key k");
    assert_eq!(
        column(&run(dev, "recv orders -n 2 --timeout 30 --json"), "body"),
        ["waiting", "later"]
    );
}

/// Writes a new `archive` with a backup, and a log with snapshots and entries after them.
fn record(archive: &Path) {
    let dev = Dev::up_with(1, &["--shards", "2", "--insecure-plaintext"]);
    for line in [
        "settings set cluster.shards=3",
        "settings set consumer.lease_max=1h",
        "access add shop --allow use:orders --out shop.keyring",
        "address create orders --order key --attempts 1",
        "send orders settled --key k",
        "send orders dead --key k",
        "recv orders -n 1",
        "backup create --to backups",
        "dev stop 1",
        "dev start 1",
    ] {
        ok(&run(&dev, line));
    }
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "send orders waiting --key k --header h=v");
    json(&dev, "backup create --to backups");
    ok(&run(&dev, "dev kill 1"));
    let files =
        ["backups", ".swarmmq/client.keyring", ".swarmmq/node.keyring", ".swarmmq/node-1/data"];
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "--numeric-owner", "-cz"]).args(files).current_dir(dev.path(""));
    ok(&tar.stdout(fs::File::create_new(archive).unwrap()).output().unwrap());
}

/// `cargo x upgrade --freeze` keeps the archive: it sets `SWARMMQ_FREEZE_IN` to a directory.
#[test]
#[ignore = "long"]
fn the_files_of_this_build_can_be_frozen() {
    let temporary = tempfile::tempdir().unwrap();
    let kept = std::env::var_os("SWARMMQ_FREEZE_IN");
    let directory = kept.as_ref().map_or(temporary.path(), Path::new);
    let folder = directory.join(format!("format-{NEWEST}"));
    fs::create_dir(&folder).unwrap();
    record(&folder.join("cluster.tar.gz"));
    open(&folder.join("cluster.tar.gz"), NEWEST);
}
