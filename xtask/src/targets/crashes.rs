//! Kills the node repeatedly under load: no acknowledged message may be lost, duplicated or out of
//! order.

use std::process::Command;

use super::{
    Setting,
    cluster::{Cluster, Load},
    json::Fields,
    verdict::{Figure, Target, Verdict},
};

/// Upper limit for a kill and the recovery after it. The load is stopped when all kills are done.
const SECONDS_PER_KILL: usize = 20;

/// Kills the node, and evaluates the report of the load test.
pub(super) fn run(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let kills = if setting.quick { 5 } else { 50 };
    let cluster = Cluster::up(setting, "crashes")?;
    let duration = (kills * SECONDS_PER_KILL).to_string();
    let mut load = Load::start(cluster.command(&[
        "bench",
        "e2e",
        "--json",
        "--rate",
        "2000",
        "--size",
        "1KiB",
        "--producers",
        "2",
        "--consumers",
        "2",
        "--duration",
        &duration,
    ]))?;
    let mut restarts = Vec::new();
    for number in 1..=kills {
        load.wait_for(shows_progress)?;
        restarts.push(cluster.restart()? * 1000.0);
        if number % 10 == 0 {
            eprintln!("  {number} of {kills} kills");
        }
        // Lines from before the restart are outdated.
        load.skip();
    }
    load.wait_for(shows_progress)?;
    interrupt(load.pid())?;
    let (code, report) = load.finish()?;
    let count = |field: &str| report.number(field).map(|value| vec![value]);
    let none = |what: &str, field: &str| {
        Ok::<_, String>(Figure::new(what, "", count(field)?, Target::NeverAbove(0.0)))
    };
    let reported = |what: &str, unit, field: &str| {
        Ok::<_, String>(Figure::new(what, unit, count(field)?, Target::None))
    };
    let figures = vec![
        none("lost", "lost")?,
        none("duplicated", "duplicated")?,
        none("out of order", "out_of_order")?,
        none("unknown at the end", "unknown")?,
        none("refused", "failed")?,
        reported("acknowledged", "", "acknowledged")?,
        reported("delivered", "", "delivered")?,
        Figure::new("kill to serving", "ms", restarts, Target::None),
        reported("longest publish gap", "ms", "longest_publish_gap_ms")?,
        reported("longest delivery gap", "ms", "longest_delivery_gap_ms")?,
    ];
    let mut verdict = Verdict::new(
        "crashes",
        format!("kill -9 of the node under 2,000 msg/s and restart, {kills} times"),
        figures,
    );
    // 130: interrupted by us, and all checks passed.
    verdict.error = (code != Some(130)).then(|| format!("the load ended with exit code {code:?}"));
    Ok(vec![verdict])
}

/// Requests an early end of the load. It still checks everything.
fn interrupt(pid: u32) -> Result<(), String> {
    let status = Command::new("sh")
        .args(["-c", "kill -s INT \"$1\"", "interrupt", &pid.to_string()])
        .status();
    match status {
        Ok(status) if status.success() => Ok(()),
        other => Err(format!("cannot interrupt the load: {other:?}")),
    }
}

/// Whether a progress line shows both acknowledged and delivered messages in the last second.
fn shows_progress(line: &str) -> bool {
    let counts: Vec<u64> =
        line.split("(+").skip(1).filter_map(|rest| rest.split(')').next()?.parse().ok()).collect();
    matches!(counts[..], [acknowledged, delivered] if acknowledged > 0 && delivered > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_needs_both_acknowledged_and_delivered_messages() {
        assert!(shows_progress("3 s: 6000 acknowledged (+2000), 5999 delivered (+1999)"));
        assert!(!shows_progress("3 s: 6000 acknowledged (+2000), 5999 delivered (+0)"));
        assert!(!shows_progress("3 s: 6000 acknowledged (+0), 5999 delivered (+5)"));
        assert!(!shows_progress("warning: something (+1)"));
    }
}
