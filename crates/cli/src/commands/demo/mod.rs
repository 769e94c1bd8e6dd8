//! `demo`: runs five nodes under load, injects faults, and checks every message.

mod checker;
mod hot_spot;
mod progress;
pub(crate) mod worker;
mod workspace;

use std::{
    path::PathBuf,
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender},
    time::{Duration, Instant},
};

use clap::Args;
use rustix::process::Signal;
use serde::Serialize;
use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_local_cluster::{self as local_cluster, Cluster};
use swarmmq_protocol::id::Address;

use self::{
    checker::{Checker, Verdict},
    hot_spot::{Hold, HotSpot},
    progress::Progress,
    worker::{WorkerEvent, now_ns},
    workspace::Workspace,
};
use crate::support::{
    measure::LatencyReport,
    output::{Failure, Outcomes, note, print, print_line},
    runtime::runtime,
    signals,
};

const ADDRESS: &str = "demo.orders";
const NODES: u16 = 5;
const PRODUCERS: u16 = 2;
const CONSUMERS: u16 = 2;
/// Messages per second of each producer.
const RATE: u32 = 500;
/// Duration of the load.
const DURATION: Duration = Duration::from_secs(18);
/// On a busy machine faults and the planner take longer, and the load lasts for up to this time.
const LOAD_TIME_MAX: Duration = Duration::from_secs(90);
/// The faults, by time since the start of the load.
const FAULTS: [(Duration, FaultAction); 6] = [
    (Duration::from_secs(3), FaultAction::KillLeader),
    (Duration::from_secs(6), FaultAction::Restart),
    (Duration::from_secs(8), FaultAction::KillFollower),
    (Duration::from_secs(10), FaultAction::Restart),
    (Duration::from_secs(12), FaultAction::Freeze),
    (Duration::from_secs(14), FaultAction::Thaw),
];
/// Longest wait after the load for all messages to arrive. Longer than a message's deadline.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(15);
const _: () = assert!(worker::DEADLINE.as_secs() < DRAIN_TIME_MAX.as_secs());
/// Longest wait for consumers to subscribe.
const JOIN_TIME_MAX: Duration = Duration::from_secs(10);
const PROGRESS_PAUSE: Duration = Duration::from_millis(250);
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// Arguments of `demo`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DemoArgs {
    /// Instead of faults: load two addresses with one leader, and watch the cluster part them
    #[arg(long)]
    hot_spot: bool,
}

/// A fault or its repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultAction {
    KillLeader,
    KillFollower,
    /// Restarts the node that was killed.
    Restart,
    Freeze,
    Thaw,
}

/// Result of the demo.
#[derive(Debug, Serialize)]
struct Report {
    verdict: Verdict,
    nodes: u16,
    sent: u64,
    acknowledged: u64,
    delivered: u64,
    lost: u64,
    duplicated: u64,
    redelivered: u64,
    out_of_order: u64,
    unknown: u64,
    faults: Vec<Fault>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hot_spot: Option<HotSpot>,
    seconds: f64,
    longest_publish_gap_ms: f64,
    longest_delivery_gap_ms: f64,
    latency_us: LatencyReport,
    /// The first of the lost messages, as `producer:sequence`.
    missing: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
struct Fault {
    what: String,
    at_s: f64,
    /// Longest time until the next fault without an acknowledgement for a producer with pending
    /// messages.
    publish_gap_ms: f64,
    /// Longest time until the next fault without a delivery while messages were waiting.
    delivery_gap_ms: f64,
}

/// Events that the checker receives.
enum Event {
    Worker(WorkerEvent),
    Ended(String),
    Interrupted,
}

/// Runs `demo`.
pub(crate) fn run(args: &DemoArgs, as_json: bool) -> Outcomes<u8> {
    let (events, inbox) = mpsc::channel();
    watch_signals(events.clone())?;
    // Dropping it stops all processes and removes the directory, also after an error.
    let mut workspace = Workspace::build()?;
    let result = run_demo(args, &mut workspace, &events, &inbox);
    drop(workspace);
    let report = result?;
    if as_json {
        print(&report);
    } else {
        show(&report);
    }
    Ok(report.verdict.exit_code())
}

fn run_demo(
    args: &DemoArgs,
    workspace: &mut Workspace,
    events: &Sender<Event>,
    inbox: &Receiver<Event>,
) -> Outcomes<Report> {
    announce(args);
    let starting = Instant::now();
    let cluster = local_cluster::up(
        &workspace.temporary.directory,
        Some(NODES),
        None,
        &[],
        local_cluster::Make::default(),
    )?;
    let made = starting.elapsed();
    let mut hot_spot = args.hot_spot.then(|| HotSpot::prepare(&cluster, inbox)).transpose()?;
    let addresses = match &hot_spot {
        Some(hot_spot) => hot_spot.addresses.clone(),
        None => vec![ADDRESS.to_owned()],
    };
    let began = Instant::now();
    let mut progress =
        Progress::new(format!("{NODES} nodes serve after {:.1} s", made.as_secs_f64()));
    let mut checker = Checker::new();
    start_consumers(workspace, &cluster, &addresses, events)?;
    wait_subscribed(&mut checker, inbox)?;
    let mut hold = Some(Hold::create(hold_path(workspace))?);
    start_producers(workspace, &cluster, &addresses, events)?;
    let limit = Instant::now() + LOAD_TIME_MAX + DRAIN_TIME_MAX;
    let mut schedule = FaultSchedule {
        cluster: &cluster,
        down: None,
        next: 0,
        load_began: Instant::now(),
        faults: Vec::new(),
    };
    while !checker.is_complete() && Instant::now() < limit {
        receive_events(&mut checker, inbox, PROGRESS_PAUSE)?;
        progress.show(&checker, began);
        if let Some(hot_spot) = &mut hot_spot {
            if let Some(stage) = hot_spot.observe(&workspace.temporary.directory, began)? {
                progress.set_stage(stage, &checker, began);
            }
            if let Some(hold) =
                hold.take_if(|_| !hot_spot.has_stayed() || began.elapsed() > LOAD_TIME_MAX)
            {
                hold.release()?;
            }
        } else if let Some(action) = schedule.due() {
            schedule.inject(workspace, action, &mut checker, &mut progress, began)?;
            // The producers do not end before this.
            hold.take_if(|_| schedule.next == FAULTS.len()).map(Hold::release).transpose()?;
        }
    }
    if checker.is_complete() {
        addresses.iter().try_for_each(|address| settle(&cluster, address, limit))?;
    }
    while receive_events(&mut checker, inbox, Duration::ZERO)? {}
    progress.end();
    Ok(report(&checker, schedule.faults, hot_spot, began))
}

fn announce(args: &DemoArgs) {
    note(format!(
        "{NODES} nodes, {PRODUCERS} producers and {CONSUMERS} consumers as separate processes; {} messages per second for {} s",
        u32::from(PRODUCERS) * RATE,
        DURATION.as_secs()
    ));
    note(if args.hot_spot {
        "hot spot: all of it goes to two addresses that one node leads; no operator steps in"
    } else {
        "faults: the leader is killed (SIGKILL), then a follower, then the leader is frozen for 2 s (SIGSTOP)"
    });
}

fn report(
    checker: &Checker,
    mut faults: Vec<Fault>,
    hot_spot: Option<HotSpot>,
    began: Instant,
) -> Report {
    for (number, fault) in faults.iter_mut().enumerate() {
        (fault.publish_gap_ms, fault.delivery_gap_ms) = checker.gaps_ms(number);
    }
    let (longest_publish_gap_ms, longest_delivery_gap_ms) = checker.longest_gaps_ms();
    let has_stayed = hot_spot.as_ref().is_some_and(HotSpot::has_stayed);
    Report {
        verdict: if has_stayed { Verdict::Failed } else { checker.verdict() },
        nodes: NODES,
        sent: checker.sent(),
        acknowledged: checker.acknowledged(),
        delivered: checker.delivered(),
        lost: checker.lost(),
        duplicated: checker.duplicated,
        redelivered: checker.redelivered,
        out_of_order: checker.out_of_order,
        unknown: checker.unknown(),
        faults,
        hot_spot,
        seconds: tenths(began.elapsed()),
        longest_publish_gap_ms,
        longest_delivery_gap_ms,
        latency_us: checker.latency(),
        missing: checker.lost_names(),
    }
}

fn start_consumers(
    workspace: &mut Workspace,
    cluster: &Cluster,
    addresses: &[String],
    events: &Sender<Event>,
) -> Outcomes<()> {
    for (number, address) in (0..CONSUMERS).zip(addresses.iter().cycle()) {
        let words = ["demo-consumer", "--address", address];
        workspace.spawn(cluster, &words, &format!("consumer {number}"), events)?;
    }
    Ok(())
}

fn wait_subscribed(checker: &mut Checker, inbox: &Receiver<Event>) -> Outcomes<()> {
    let limit = Instant::now() + JOIN_TIME_MAX;
    while !checker.is_ready() {
        receive_events(checker, inbox, POLL_PAUSE)?;
        if Instant::now() > limit {
            return Err(Failure::new(
                1,
                "demo",
                "the consumers did not subscribe in time",
                "run `swarmmq demo` again",
            ));
        }
    }
    Ok(())
}

fn hold_path(workspace: &Workspace) -> PathBuf {
    workspace.temporary.directory.join("hold")
}

fn start_producers(
    workspace: &mut Workspace,
    cluster: &Cluster,
    addresses: &[String],
    events: &Sender<Event>,
) -> Outcomes<()> {
    let (rate, seconds) = (RATE.to_string(), DURATION.as_secs().to_string());
    let hold = hold_path(workspace).display().to_string();
    for (number, address) in (0..PRODUCERS).zip(addresses.iter().cycle()) {
        let number = number.to_string();
        let words = ["demo-producer", "--address", address, "--number", &number];
        let words =
            [&words[..], &["--rate", &rate, "--seconds", &seconds, "--hold", &hold]].concat();
        workspace.spawn(cluster, &words, &format!("producer {number}"), events)?;
    }
    Ok(())
}

/// Injects the faults one after the other.
struct FaultSchedule<'a> {
    cluster: &'a Cluster,
    /// The node that is currently killed or frozen.
    down: Option<u16>,
    next: usize,
    load_began: Instant,
    faults: Vec<Fault>,
}

impl FaultSchedule<'_> {
    fn due(&mut self) -> Option<FaultAction> {
        let (at, action) = FAULTS.get(self.next).copied()?;
        (self.load_began.elapsed() >= at).then(|| {
            // A fault that is late keeps its distance to the next one.
            self.load_began = Instant::now() - at;
            self.next += 1;
            action
        })
    }

    fn inject(
        &mut self,
        workspace: &Workspace,
        action: FaultAction,
        checker: &mut Checker,
        progress: &mut Progress,
        began: Instant,
    ) -> Outcomes<()> {
        let victim = match (action, self.down.take()) {
            (FaultAction::Restart | FaultAction::Thaw, Some(node)) => node,
            (FaultAction::Restart | FaultAction::Thaw, None) => return Ok(()),
            (FaultAction::KillFollower, _) => replicas(self.cluster)?.1,
            (FaultAction::KillLeader | FaultAction::Freeze, _) => replicas(self.cluster)?.0,
        };
        checker.fault(now_ns());
        let at_s = tenths(began.elapsed());
        let what = match action {
            FaultAction::KillLeader | FaultAction::KillFollower => {
                let which =
                    if action == FaultAction::KillLeader { "the leader" } else { "a follower" };
                local_cluster::kill(&workspace.temporary.directory, victim)?;
                self.down = Some(victim);
                format!("kill -9 node {victim}, {which}")
            }
            FaultAction::Restart => {
                local_cluster::start(&workspace.temporary.directory, victim)?;
                format!("node {victim} restarted")
            }
            FaultAction::Freeze => {
                local_cluster::signal_node(&workspace.temporary.directory, victim, Signal::STOP)?;
                self.down = Some(victim);
                format!("node {victim}, the leader, frozen for 2 s (SIGSTOP)")
            }
            FaultAction::Thaw => {
                local_cluster::signal_node(&workspace.temporary.directory, victim, Signal::CONT)?;
                format!("node {victim} resumed (SIGCONT)")
            }
        };
        progress.set_stage(what.clone(), checker, began);
        self.faults.push(Fault { what, at_s, publish_gap_ms: 0.0, delivery_gap_ms: 0.0 });
        Ok(())
    }
}

/// Returns the leader and one follower of the measured shard.
fn replicas(cluster: &Cluster) -> Outcomes<(u16, u16)> {
    let broken = || {
        Failure::new(
            1,
            "demo",
            "the cluster did not report a leader in time",
            "run `swarmmq demo` again",
        )
    };
    cluster.with_client(async |client| {
        let address = Address::parse(ADDRESS).expect("follows the grammar");
        let limit = Instant::now() + JOIN_TIME_MAX;
        loop {
            let info = client.admin(AdminRequest::AddressInfo { address: address.clone() }).await?;
            let status = client.admin(AdminRequest::Status).await?;
            let (Some(AdminResponse::Address(info)), Some(AdminResponse::Status(status))) =
                (info, status)
            else {
                return Err(broken());
            };
            let shard = info.shards.first().ok_or_else(broken)?.id;
            let shard = status.shards.iter().find(|known| known.id == shard).ok_or_else(broken)?;
            if let Some(follower) = shard.replicas.iter().find(|node| **node != shard.leader)
                && shard.leader != 0
            {
                return Ok((shard.leader, *follower));
            }
            if Instant::now() > limit {
                return Err(broken());
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    })
}

fn tenths(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10.0).round() / 10.0
}

/// Handles all events that have arrived, waiting at most `patience` for the first. Returns false if
/// there was none.
fn receive_events(
    checker: &mut Checker,
    inbox: &Receiver<Event>,
    patience: Duration,
) -> Outcomes<bool> {
    let mut next = inbox.recv_timeout(patience);
    let received = next.is_ok();
    let until = Instant::now() + patience;
    loop {
        match next {
            Ok(Event::Worker(event)) => checker.record(event),
            Ok(Event::Ended(who)) if !who.starts_with("producer") || checker.failure.is_some() => {
                let why = checker.failure.clone().unwrap_or_else(|| "no reason was given".into());
                return Err(Failure::new(
                    1,
                    "demo",
                    format!("{who} ended: {why}"),
                    "run `swarmmq demo` again",
                ));
            }
            Ok(Event::Ended(_)) => {}
            Ok(Event::Interrupted) => return Err(interrupted()),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return Ok(received),
        }
        if patience > Duration::ZERO && Instant::now() > until {
            return Ok(received);
        }
        next = inbox.try_recv().map_err(|_| RecvTimeoutError::Timeout);
    }
}

fn interrupted() -> Failure {
    Failure::interrupted(false, "interrupted; all processes and files of the demo were removed")
}

/// Waits until the group has settled everything. A late duplicate would arrive before that.
fn settle(cluster: &Cluster, address: &str, limit: Instant) -> Outcomes<()> {
    cluster.with_client(async |client| {
        let address = Address::parse(address).expect("follows the grammar");
        while Instant::now() < limit {
            let response =
                client.admin(AdminRequest::AddressInfo { address: address.clone() }).await?;
            let Some(AdminResponse::Address(info)) = response else { break };
            if info.groups.iter().all(|group| group.lag_messages == 0 && group.leased == 0) {
                break;
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
        Ok(())
    })
}

fn watch_signals(events: Sender<Event>) -> Outcomes<()> {
    let runtime = runtime()?;
    std::thread::spawn(move || {
        // The clean-up must not be interrupted, so further signals are ignored.
        let waited = runtime.block_on(signals::wait());
        drop(runtime);
        if waited.is_ok() {
            // The demo may have ended already.
            let _over = events.send(Event::Interrupted).is_err();
        }
    });
    Ok(())
}

fn show(report: &Report) {
    for fault in &report.faults {
        print_line(format!(
            "{:5.1} s: {}; longest pause until the next fault: publishing {} ms, delivering {} ms",
            fault.at_s, fault.what, fault.publish_gap_ms, fault.delivery_gap_ms
        ));
    }
    if let Some(hot_spot) = &report.hot_spot {
        hot_spot.show();
        print_line(format!(
            "longest pause: publishing {} ms, delivering {} ms",
            report.longest_publish_gap_ms, report.longest_delivery_gap_ms
        ));
    }
    print_line(format!(
        "{} messages sent, {} stored and acknowledged, {} received, in {} s",
        report.sent, report.acknowledged, report.delivered, report.seconds
    ));
    print_line(format!(
        "lost {}, duplicated {}, out of order {}, outcome unknown {}; redelivered and marked as such {}",
        report.lost, report.duplicated, report.out_of_order, report.unknown, report.redelivered
    ));
    if !report.missing.is_empty() {
        print_line(format!("not received, as producer:sequence: {}", report.missing.join(" ")));
    }
    let ms = |us: f64| (us / 100.0).round() / 10.0;
    print_line(format!(
        "latency from producer to consumer: p50 {} ms, p99 {} ms, max {} ms",
        ms(report.latency_us.p50),
        ms(report.latency_us.p99),
        ms(report.latency_us.max),
    ));
    print_line(match report.verdict {
        Verdict::Passed if report.hot_spot.is_some() => {
            "PASSED: the hot spot dissolved, and every acknowledged message was received exactly once and in order"
        }
        Verdict::Passed => {
            "PASSED: every acknowledged message was received exactly once and in order, despite the faults"
        }
        Verdict::Failed if report.lost + report.duplicated + report.out_of_order > 0 => {
            "FAILED: messages were lost, duplicated or out of order; please report this bug"
        }
        Verdict::Failed if report.hot_spot.as_ref().is_some_and(HotSpot::has_stayed) => {
            "FAILED: the cluster did not part the two addresses in time"
        }
        Verdict::Failed => "FAILED: the producers did not finish in time",
        Verdict::Unknown => {
            "UNKNOWN: nothing was lost or duplicated, but the outcome of some messages is unknown"
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::measure::Latency;

    #[test]
    fn report_json_has_the_documented_fields() {
        let fault = Fault {
            what: "kill -9 node 1".into(),
            at_s: 4.0,
            publish_gap_ms: 40.0,
            delivery_gap_ms: 41.5,
        };
        let report = Report {
            verdict: Verdict::Passed,
            nodes: 5,
            sent: 2,
            acknowledged: 2,
            delivered: 2,
            lost: 0,
            duplicated: 0,
            redelivered: 0,
            out_of_order: 0,
            unknown: 0,
            faults: vec![fault],
            hot_spot: None,
            seconds: 10.0,
            longest_publish_gap_ms: 40.0,
            longest_delivery_gap_ms: 41.5,
            latency_us: Latency::new().report(),
            missing: vec!["0:17".into()],
        };
        let text = serde_json::to_string(&report).unwrap();
        let expected = r#"{"verdict":"passed","nodes":5,"sent":2,"acknowledged":2,"delivered":2,"lost":0,"duplicated":0,"redelivered":0,"out_of_order":0,"unknown":0,"faults":[{"what":"kill -9 node 1","at_s":4.0,"publish_gap_ms":40.0,"delivery_gap_ms":41.5}],"seconds":10.0,"longest_publish_gap_ms":40.0,"longest_delivery_gap_ms":41.5,"latency_us":{"#;
        assert!(text.starts_with(expected) && text.ends_with(r#","missing":["0:17"]}"#), "{text}");
    }

    #[test]
    fn faults_are_in_order_and_within_the_load() {
        assert!(FAULTS.windows(2).all(|pair| pair[0].0 < pair[1].0));
        assert!(FAULTS.iter().all(|(at, _)| *at < DURATION));
    }
}
