//! Ten thousand idle clients, and a hundred active ones that must not be slowed down by them.

use super::{
    Setting,
    cluster::{Cluster, Load},
    json::{Fields, Value},
    process,
    verdict::{Figure, Target, Verdict},
};

const ACTIVE: u32 = 100;
const IDLE: u32 = 10_000;

/// Opens all connections and keeps them for a while.
pub(super) fn run(setting: &Setting) -> Result<Vec<Verdict>, String> {
    let seconds = if setting.quick { "5" } else { "20" };
    let cluster = Cluster::up(setting, "connections")?;
    let pid = cluster.pid()?;
    let (count, active) = ((IDLE + ACTIVE).to_string(), ACTIVE.to_string());
    let mut load = Load::start(cluster.command(&[
        "bench",
        "connections",
        "--json",
        "--connections",
        &count,
        "--active",
        &active,
        "--duration",
        seconds,
    ]))?;
    // This line comes after the active clients have run and before any connection is closed. The
    // node's metric is up to a second old.
    load.wait_for(|line| line.contains("round trips"))?;
    let open = cluster.metric("swarmmq_connections")?;
    let resident = process::memory(pid)?.resident;
    let (code, report) = load.finish()?;
    let peak = process::memory(pid)?.peak;
    let shed = cluster.metric("swarmmq_connections_shed_total")?
        + cluster.metric("swarmmq_connections_refused_total")?;
    let one = |field: &str| report.number(field).map(|value| vec![value]);
    let mb = |bytes: u64| vec![bytes as f64 / 1e6];
    let none = Target::NeverAbove(0.0);
    let figures = vec![
        Figure::new("resident, all connected", "MB", mb(resident), Target::NeverAbove(500.0)),
        Figure::new("peak", "MB", mb(peak), Target::NeverAbove(500.0)),
        Figure::new("connected at once", "", vec![open], Target::AtLeast((IDLE + ACTIVE).into())),
        Figure::new("refused", "", one("refused")?, none),
        Figure::new("refused, as counted by the node", "", vec![shed], none),
        Figure::new("active ones that failed", "", one("active_failed")?, none),
        Figure::new("unresponsive at the end", "", one("silent")?, none),
        Figure::new("round trips of active connections", "", one("messages")?, Target::None),
        Figure::new(
            "p99 of these round trips",
            "ms",
            vec![report.number("latency_us.p99")? / 1000.0],
            Target::None,
        ),
    ];
    let mut verdict = Verdict::new(
        "connections",
        "10,000 idle authenticated connections and 100 active ones",
        figures,
    );
    verdict.error = (code != Some(0)).then(|| describe(code, &report));
    Ok(vec![verdict])
}

fn describe(code: Option<i32>, report: &Value) -> String {
    match report.text("error.message") {
        Ok(message) => message.to_owned(),
        Err(_) => format!("the clients ended with exit code {code:?}"),
    }
}
