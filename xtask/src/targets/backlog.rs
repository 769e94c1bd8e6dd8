//! Measures a large backlog: how much memory it takes, and how long a node with it takes to start.

use super::{
    Setting,
    cluster::Cluster,
    json::Fields,
    process,
    verdict::{Figure, Target, Verdict},
};

const MESSAGE_BYTES: usize = 1024;
const MANY: u64 = 1_000_000;
/// Number of unsettled messages sent before the settled ones, and again after them, so that both
/// ends of the log are needed.
const LIVE_EACH: u64 = 50_000;

/// Memory use with a million unread messages.
pub(super) fn memory(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let cluster = Cluster::up(setting, "memory")?;
    cluster.feed(&["send", "targets.backlog", "-"], MANY, MESSAGE_BYTES)?;
    holds(&cluster, "targets.backlog", MANY)?;
    let filled = process::memory(cluster.pid()?)?;
    cluster.restart()?;
    holds(&cluster, "targets.backlog", MANY)?;
    let started = process::memory(cluster.pid()?)?;
    let mb = |bytes: u64| vec![bytes as f64 / 1e6];
    let target = Target::NeverAbove(300.0);
    let figures = vec![
        Figure::new("resident with the backlog", "MB", mb(filled.resident), target),
        Figure::new("peak while filling", "MB", mb(filled.peak), target),
        Figure::new("resident after a restart", "MB", mb(started.resident), target),
        Figure::new("peak while starting", "MB", mb(started.peak), target),
    ];
    Ok(vec![Verdict::new("memory", "a backlog of 1,000,000 messages of 1 KiB", figures)])
}

/// Restart time with a million settled messages between two groups of unsettled ones.
pub(super) fn restart(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let repetitions = if setting.quick { 2 } else { 5 };
    let cluster = Cluster::up(setting, "restart")?;
    cluster.feed(&["send", "targets.live", "-"], LIVE_EACH, MESSAGE_BYTES)?;
    cluster.feed(&["send", "targets.settled", "-"], MANY, MESSAGE_BYTES)?;
    let count = MANY.to_string();
    let mut taking = cluster.command(&["recv", "targets.settled", "-n", &count]);
    let taken =
        taking.stdout(std::process::Stdio::null()).status().map_err(|error| error.to_string())?;
    if !taken.success() {
        return Err(format!("cannot receive all messages: {taken}"));
    }
    cluster.feed(&["send", "targets.live", "-"], LIVE_EACH, MESSAGE_BYTES)?;
    let (mut seconds, mut peaks) = (Vec::new(), Vec::new());
    for _ in 0..repetitions {
        seconds.push(cluster.restart()?);
        peaks.push(process::memory(cluster.pid()?)?.peak as f64 / 1e6);
        holds(&cluster, "targets.live", 2 * LIVE_EACH)?;
        holds(&cluster, "targets.settled", 0)?;
    }
    let figures = vec![
        Figure::new("kill -9 to serving", "s", seconds, Target::NeverAbove(3.0)),
        Figure::new("peak memory while starting", "MB", peaks, Target::None),
    ];
    let what = format!(
        "restart with 1,000,000 settled and 100,000 live messages of 1 KiB, {repetitions} times"
    );
    Ok(vec![Verdict::new("restart", what, figures)])
}

/// Checks that the node still has its messages; otherwise the figure would mean nothing.
fn holds(cluster: &Cluster, address: &str, expected: u64) -> Result<(), String> {
    let info = cluster.json(&["address", "info", address])?;
    let mut messages = 0.0;
    for shard in 0.. {
        if info.at(&format!("shards.{shard}")).is_none() {
            break;
        }
        messages += info.number(&format!("shards.{shard}.messages"))?;
    }
    if messages == expected as f64 {
        Ok(())
    } else {
        Err(format!("{address} holds {messages} messages, not {expected}"))
    }
}
