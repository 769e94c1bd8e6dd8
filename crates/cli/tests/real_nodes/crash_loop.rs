//! Load while the node is killed repeatedly: no acknowledged message is lost, duplicated or out of
//! order.

use crate::cluster::{Dev, ok};

/// How often the node is killed.
const CRASHES: usize = 4;

fn load_through_crashes(order: &str) {
    let dev = Dev::up();
    let options = "--producers 3 --consumers 2 --rate 2000 --size 256";
    let mut load = dev.load(&format!("{options} --order {order}"));
    for _ in 0..CRASHES {
        dev.crash_and_start();
        load.wait_progress();
    }
    load.finish();
    ok(&dev.run(&["status"]));
}

#[test]
#[ignore = "long"]
fn total_order_survives_crashes() {
    load_through_crashes("total");
}

#[test]
fn key_order_survives_crashes() {
    load_through_crashes("key");
}

#[test]
#[ignore = "long"]
fn no_order_survives_crashes() {
    load_through_crashes("none --shards 16");
}
