//! Disk faults on real nodes under load: power cuts, corruption, full disks and failed syncs. All
//! acknowledged messages are delivered exactly once and in order, and the cluster becomes healthy
//! again.
//!
//! Power cuts and full disks need file systems in image files (root, loop devices, xfsprogs).
//! Failed syncs need strace. Without them a test prints that it was skipped. `cargo x chaos` runs
//! the tests in `by_hand`; the other one is among the long tests.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::fs::{FallocateFlags, fallocate};

use crate::{
    chaos_run::{ChaosRun, is_long},
    cluster::until,
    disk::Disk,
    machine::skip,
    nodes::{Nodes, PATIENCE},
};

const NODES: u16 = 5;
/// Space for some segments; mkfs.xfs needs at least 300 MB.
const DISK_BYTES: u64 = 1 << 30;
/// Position of the log's header and first records.
const EARLY: u64 = 4096 + 64;

/// One disk for each node. `Err`: why there are none.
fn disks(count: u16) -> Result<Vec<Disk>, String> {
    (0..count).map(|_| Disk::make(DISK_BYTES)).collect()
}

fn data(disks: &[Disk], id: u16) -> Option<PathBuf> {
    disks.get(usize::from(id) - 1).map(|disk| disk.path().join("data"))
}

/// Cuts the power of these nodes at once, and restores it.
fn cut_power(name: &str, victims: &[usize]) {
    // Declared before the nodes on them, so that they are dropped after the nodes.
    let disks = match disks(NODES) {
        Ok(disks) => disks,
        Err(why) => return skip(name, "root, loop devices and xfsprogs", &why),
    };
    let mut nodes = Nodes::on(NODES, |id| data(&disks, id));
    let mut run = ChaosRun::begin(name, &nodes, &nodes.all());
    for _ in 0..if is_long() { 10 } else { 1 } {
        victims.iter().for_each(|at| disks[*at].cut_power());
        victims.iter().for_each(|at| nodes.kill(*at));
        run.fault();
        if victims.len() * 2 < nodes.members.len() {
            run.wait_progress();
        }
        for at in victims {
            disks[*at].bring_back();
            nodes.start(*at);
        }
        nodes.wait_healthy();
        run.wait_progress();
    }
    run.end(&mut nodes);
}

/// The current segment.
fn latest_segment(data: &Path) -> PathBuf {
    let entries = fs::read_dir(data.join("log")).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.extension().is_some_and(|ending| ending == "seg")).max().unwrap()
}

/// Position after the last nonzero byte of a file, where the written data ends.
fn end_of(path: &Path) -> u64 {
    let bytes = fs::read(path).unwrap();
    bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64
}

fn flip(path: &Path, at: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at as usize] ^= 1 << (at % 8);
    fs::write(path, bytes).unwrap();
}

/// Stops one node after another, changes its log, and starts it again.
fn damage(nodes: &mut Nodes, name: &str, victims: &[usize], how: &dyn Fn(&Path, u64)) {
    let mut run = ChaosRun::begin(name, nodes, &nodes.all());
    for at in victims {
        nodes.stop(*at);
        let segment = latest_segment(&nodes.members[*at].data);
        let end = end_of(&segment);
        assert!(end > EARLY, "{} is empty", segment.display());
        how(&segment, end);
        run.fault();
        nodes.start(*at);
        run.wait_progress();
        nodes.wait_healthy();
    }
    run.end(nodes);
}

fn flip_early(path: &Path, _: u64) {
    flip(path, EARLY);
}

fn flip_in_the_middle(path: &Path, end: u64) {
    flip(path, end / 2);
}

fn truncate(path: &Path, end: u64) {
    File::options().write(true).open(path).unwrap().set_len(end / 2).unwrap();
}

#[test]
#[ignore = "long"]
fn a_corrupt_log_is_repaired_from_other_replicas() {
    let mut nodes = Nodes::up(NODES);
    damage(&mut nodes, "a flipped bit", &[1], &flip_in_the_middle);
}

/// For `cargo x chaos`.
mod by_hand {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_power_cut_of_one_node_loses_nothing() {
        cut_power("power cut of one", &[0]);
    }

    #[test]
    #[ignore = "long"]
    fn a_power_cut_of_three_nodes_loses_nothing() {
        cut_power("power cut of three", &[1, 2, 3]);
    }

    #[test]
    #[ignore = "long"]
    fn a_power_cut_of_all_nodes_loses_nothing() {
        cut_power("power cut of five", &[0, 1, 2, 3, 4]);
    }

    #[test]
    #[ignore = "long"]
    fn corrupt_and_truncated_logs_are_repaired() {
        let mut nodes = Nodes::up(NODES);
        let victims: &[usize] = if is_long() { &[0, 1, 2, 3, 4] } else { &[0] };
        damage(&mut nodes, "a flipped bit early in the log", victims, &flip_early);
        damage(&mut nodes, "a flipped bit in the middle", victims, &flip_in_the_middle);
        damage(&mut nodes, "a log cut short", &[2], &truncate);
    }

    /// Every node is killed, and every disk is damaged in another place. Repair needs all of them.
    #[test]
    #[ignore = "long"]
    fn corruption_on_all_disks_at_once_is_repaired() {
        const LATEST: u64 = 1 << 20;
        let mut nodes = Nodes::up(NODES);
        let mut run = ChaosRun::begin("rot on all disks", &nodes, &nodes.all());
        for _ in 0..if is_long() { 10 } else { 2 } {
            run.wait_progress();
            // The identifiers of the latest entries may not be logged yet
            // (docs/decisions/0021-repair.md).
            let ends = |at: &usize| end_of(&latest_segment(&nodes.members[*at].data));
            until("every log is long enough", PATIENCE, || {
                nodes.all().iter().map(ends).min() > Some(2 * LATEST)
            });
            nodes.all().into_iter().for_each(|at| nodes.kill(at));
            for at in nodes.all() {
                let segment = latest_segment(&nodes.members[at].data);
                let end = end_of(&segment) - LATEST;
                for place in 1..=5 {
                    flip(&segment, EARLY + (end - EARLY) * place / 6 + 4099 * at as u64);
                }
                run.fault();
            }
            nodes.all().into_iter().for_each(|at| nodes.start(at));
            nodes.wait_healthy();
        }
        run.end(&mut nodes);
        let remade = |at: &usize| nodes.members[*at].log().contains("with a new disk identity");
        assert_eq!(nodes.all().iter().find(|at| remade(at)), None);
    }

    #[test]
    #[ignore = "long"]
    fn a_full_disk_on_one_node_loses_nothing() {
        let name = "a full disk";
        let disk = match Disk::make(DISK_BYTES) {
            Ok(disk) => disk,
            Err(why) => return skip(name, "root, loop devices and xfsprogs", &why),
        };
        let mut nodes = Nodes::on(NODES, |id| (id == 2).then(|| disk.path().join("data")));
        let mut run = ChaosRun::begin(name, &nodes, &nodes.all());
        let filler = disk.path().join("filler");
        let file = File::create(&filler).unwrap();
        // Fills all free space, in pieces of decreasing size.
        let mut piece = DISK_BYTES;
        let mut size = 0;
        while piece >= 64 << 10 {
            match fallocate(&file, FallocateFlags::empty(), size, piece) {
                Ok(()) => size += piece,
                Err(_) => piece /= 2,
            }
        }
        run.fault();
        until("the node sees it", PATIENCE, || {
            let number = |name: &str| nodes.members[1].metric(name);
            let (free, reserve) =
                (number("swarmmq_disk_free_bytes"), number("swarmmq_disk_reserve_bytes"));
            free.zip(reserve).is_some_and(|(free, reserve)| free < reserve)
        });
        for _ in 0..3 {
            run.wait_progress();
        }
        assert_eq!(nodes.status(1)["healthy"], false, "a full disk is a problem");
        fs::remove_file(&filler).unwrap();
        drop(file);
        run.end(&mut nodes);
    }

    #[test]
    #[ignore = "long"]
    fn a_failed_sync_on_one_node_loses_nothing() {
        let name = "a failed sync";
        let works = Command::new("strace")
            .args(["-f", "-o", "/dev/null", "true"])
            .stderr(Stdio::null())
            .status();
        if !works.as_ref().is_ok_and(|status| status.success()) {
            return skip(name, "strace and the right to use it", &format!("{works:?}"));
        }
        let mut nodes = Nodes::up(NODES);
        let mut run = ChaosRun::begin(name, &nodes, &nodes.all());
        let words = [
            "strace",
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-e",
            "trace=fdatasync",
            "-e",
            "inject=fdatasync:error=EIO:when=300+",
        ];
        for at in [0, 3] {
            nodes.stop(at);
            nodes.start_under(at, &words);
            assert_eq!(nodes.wait_exit(at), Some(1));
            assert!(nodes.members[at].log().contains("the log stopped"));
            run.fault();
            for _ in 0..2 {
                run.wait_progress();
            }
            nodes.start(at);
            run.wait_progress();
            nodes.wait_healthy();
        }
        run.end(&mut nodes);
    }
}
