//! Maximum throughput: acknowledged messages per second, compared with the speed of the disk, and
//! the node's CPU time per message.

use super::{
    Setting,
    cluster::Cluster,
    disk,
    json::Fields,
    process::{Cpu, MachineTime},
    verdict::{Figure, Target, Verdict, median},
};

/// Size of a message's body in bytes.
const MESSAGE_BYTES: f64 = 1024.0;
/// Target in messages per second on a fast disk.
const RATE_MIN: f64 = 150_000.0;
/// Target on a slower disk, as a share of its write speed.
const DISK_SHARE_MIN: f64 = 0.6;
const CPU_US_MAX: f64 = 6.0;

/// Alternates between loads and disk writes, so that both see the same disk.
pub(super) fn run(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let (repetitions, seconds) = if setting.quick { (2, "4") } else { (5, "8") };
    let cluster = Cluster::up(setting, "saturation")?;
    let pid = cluster.pid()?;
    let (mut disk, mut rates, mut delivered, mut cpu) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    // Kernel time is mostly the copy into the page cache. Its cost depends more on the machine than
    // on the node.
    let (mut user, mut system) = (Vec::new(), Vec::new());
    let (mut client_cpu, mut others) = (Vec::new(), Vec::new());
    for number in 1..=repetitions {
        disk.push(disk::sequential_write(cluster.directory())?);
        let (machine, before) = (MachineTime::now()?, Cpu::of(pid)?);
        let report = cluster.json(&[
            "bench",
            "e2e",
            "--rate",
            "0",
            "--in-flight",
            "4096",
            "--size",
            "1KiB",
            "--producers",
            "1",
            "--consumers",
            "1",
            "--duration",
            seconds,
        ])?;
        // All messages are settled when the load test ends, so this covers their complete
        // processing.
        let node = Cpu::of(pid)?.since(&before);
        others.push(MachineTime::now()?.others_percent_since(&machine, node.total()));
        rates.push(report.number("publish_per_s")?);
        delivered.push(report.number("deliver_per_s")?);
        let per_message = 1e6 / report.number("acknowledged")?;
        cpu.push(node.total() * per_message);
        user.push(node.user * per_message);
        system.push(node.system * per_message);
        client_cpu.push(report.number("client_cpu_us_per_message")?);
        eprintln!("  {number} of {repetitions} loads");
    }
    let target = rate_target(median(&disk).unwrap_or(f64::INFINITY));
    let what = format!(
        "messages of 1 KiB at saturation, one producer and one consumer, {repetitions} loads of {seconds} s"
    );
    let others = Figure::new("CPU use by other programs", "%", others, Target::None);
    Ok(vec![
        Verdict::new(
            "throughput",
            what.clone(),
            vec![
                Figure::new("acknowledged", "msg/s", rates, target),
                Figure::new("delivered", "msg/s", delivered, Target::None),
                Figure::new(
                    "disk, sequential",
                    "MB/s",
                    disk.iter().map(|rate| rate / 1e6).collect(),
                    Target::None,
                ),
                others.clone(),
            ],
        ),
        Verdict::new(
            "cpu",
            what,
            vec![
                Figure::new("node, per message", "us", cpu, Target::AtMost(CPU_US_MAX)),
                Figure::new("of it user", "us", user, Target::None),
                Figure::new("of it system", "us", system, Target::None),
                Figure::new("client, per message", "us", client_cpu, Target::None),
                others,
            ],
        ),
    ])
}

/// The target for acknowledged messages per second on a disk that writes `disk` bytes per second.
fn rate_target(disk: f64) -> Target {
    Target::AtLeast(RATE_MIN.min(DISK_SHARE_MIN * disk / MESSAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_lowers_the_target_and_a_fast_one_does_not_raise_it() {
        assert_eq!(rate_target(102_400_000.0), Target::AtLeast(60_000.0));
        assert_eq!(rate_target(1e12), Target::AtLeast(150_000.0));
    }
}
