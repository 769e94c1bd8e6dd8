//! End-to-end latency from producer to consumer, at a rate that leaves the machine mostly idle.

use super::{
    Setting,
    cluster::Cluster,
    json::Fields,
    process::{Cpu, MachineTime},
    verdict::{Figure, Target, Verdict},
};

/// Runs loads of 1,000 messages a second. Latency is measured from the scheduled send time.
pub(super) fn run(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let (repetitions, seconds) = if setting.quick { (1, "5") } else { (3, "10") };
    let cluster = Cluster::up(setting, "latency")?;
    let pid = cluster.pid()?;
    let (mut p50, mut p99, mut ack, mut others) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..repetitions {
        let (machine, before) = (MachineTime::now()?, Cpu::of(pid)?);
        let report = cluster.json(&[
            "bench",
            "e2e",
            "--rate",
            "1000",
            "--size",
            "1KiB",
            "--duration",
            seconds,
        ])?;
        others.push(
            MachineTime::now()?
                .others_percent_since(&machine, Cpu::of(pid)?.since(&before).total()),
        );
        p50.push(report.number("latency_us.p50")? / 1000.0);
        p99.push(report.number("latency_us.p99")? / 1000.0);
        ack.push(report.number("ack_latency_us.p50")? / 1000.0);
    }
    let figures = vec![
        Figure::new("p50", "ms", p50, Target::AtMost(0.8)),
        Figure::new("p99", "ms", p99, Target::AtMost(4.0)),
        Figure::new("p50 of the acknowledgement", "ms", ack, Target::None),
        Figure::new("CPU use by other programs", "%", others, Target::None),
    ];
    let what = format!("end to end, 1,000 msg/s of 1 KiB, {repetitions} loads of {seconds} s");
    Ok(vec![Verdict::new("latency", what, figures)])
}
