//! The faults of the lab: their names, how they are injected, and how they are repaired.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::{
    cpu_limit::CpuLimit,
    delay::{Shape, SlowLinks, Uplink},
    net::{Drop, MACHINES, Network, call},
    nodes::Nodes,
};

/// The nodes with clients. Link faults are between these two; node faults affect one of the others.
pub(super) const A: u16 = 1;
pub(super) const B: u16 = 2;

/// How long a process is stopped.
const FREEZE: Duration = Duration::from_secs(2);
/// A node that answers in about two seconds: how long it is stopped, and how long it runs in
/// between.
const STOPPED: Duration = Duration::from_millis(1900);
const WORKING: Duration = Duration::from_millis(100);
/// What a slow node gets of one processor.
const SLOW_CPU_PERCENT: u32 = 5;
/// Longest wait of a packet for a narrow link.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(1);

/// Time limit for strace to attach to a thread.
const ATTACHING: Duration = Duration::from_secs(5);
/// Interval between checks whether strace has attached.
const CHECK_PAUSE: Duration = Duration::from_millis(5);

/// One fault with its targets.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// Description for people.
    pub(super) what: &'static str,
    pub(super) kind: Kind,
    /// Longest time in which no publish may be answered, in milliseconds. `None` if no document
    /// sets a target.
    pub(super) publish_gap_ms_max: Option<f64>,
    /// Longest time in which nothing may be delivered, in milliseconds. `None` if no document sets
    /// a target.
    pub(super) delivery_gap_ms_max: Option<f64>,
}

/// What the fault does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Nothing,
    Cut,
    CutOneWay,
    Loss {
        percent: u32,
    },
    /// Loses random packets between A and B, in both directions.
    LossyLink {
        percent: u32,
    },
    /// Delays packets between A and B, in both directions.
    Delay {
        ms: u64,
    },
    /// Limits the bandwidth between A and B, in both directions.
    Narrow {
        kilobytes: u32,
    },
    SlowCpu,
    Isolated,
    Freeze,
    /// Stops a process again and again.
    RepeatedStop,
    /// Makes each sync take longer.
    SlowSync {
        ms: u64,
    },
}

/// All faults, in the order in which they run.
pub(super) const FAULTS: &[Fault] = &[
    fault("control", "nothing", Kind::Nothing, None, None),
    // Rule 23 and the link masks: clients that reach a majority are served within 2 s. Leaders do
    // not change, so consumers need not wait either.
    fault("cut", "A and B cut from each other", Kind::Cut, Some(2000.0), Some(2000.0)),
    fault(
        "cut-one-way",
        "packets from A to B are dropped, packets from B to A are not",
        Kind::CutOneWay,
        Some(2000.0),
        Some(2000.0),
    ),
    fault(
        "loss10",
        "every link loses 10 % in each direction",
        Kind::Loss { percent: 10 },
        None,
        None,
    ),
    fault(
        "loss30",
        "every link loses 30 % in each direction",
        Kind::Loss { percent: 30 },
        None,
        None,
    ),
    fault(
        "delay",
        "20 ms more in each direction between A and B",
        Kind::Delay { ms: 20 },
        None,
        None,
    ),
    fault("narrow", "100 kB a second between A and B", Kind::Narrow { kilobytes: 100 }, None, None),
    fault("slow-cpu", "one node without clients has 5 % of a processor", Kind::SlowCpu, None, None),
    fault(
        "isolated",
        "one node without clients cut from all others",
        Kind::Isolated,
        Some(2000.0),
        None,
    ),
    // From the page of benchmarks: SIGSTOP of a leader for 2 s.
    fault("freeze", "one node without clients stopped for 2 s", Kind::Freeze, Some(3000.0), None),
    fault(
        "slow-fsync",
        "every sync of one node without clients takes 150 ms more",
        Kind::SlowSync { ms: 150 },
        None,
        None,
    ),
];

pub(super) const fn fault(
    name: &'static str,
    what: &'static str,
    kind: Kind,
    publish_gap_ms_max: Option<f64>,
    delivery_gap_ms_max: Option<f64>,
) -> Fault {
    Fault { name, what, kind, publish_gap_ms_max, delivery_gap_ms_max }
}

/// An active fault, with what is needed to end it.
pub(super) enum ActiveFault {
    Nothing,
    /// Packets are dropped by nftables rules.
    Net,
    Long(SlowLinks),
    Slow(CpuLimit),
    Stopped,
    RepeatedlyStopped(RepeatedStop),
    Traced(Child),
}

impl Kind {
    /// Duration of the fault within a load of this length.
    pub(super) fn lasts(self, load: Duration) -> Duration {
        if self == Self::Freeze { FREEZE } else { load / 2 }
    }

    /// What this machine lacks for the fault.
    pub(super) fn lacks(self, network: &Network) -> Option<String> {
        match self {
            Self::Delay { .. } | Self::Narrow { .. } => {
                let words = ["link", "add", "trial", "type", "vxlan", "id", "1", "dstport", "4790"];
                let made = network
                    .ip_on(A, &words)
                    .and_then(|()| network.ip_on(A, &["link", "del", "trial"]));
                made.err().map(|error| format!("VXLAN: {error}"))
            }
            Self::SlowCpu => CpuLimit::lacks(network),
            Self::SlowSync { .. } => {
                let works = call(Command::new("strace").args(["-f", "-o", "/dev/null", "true"]));
                works.err().map(|error| format!("strace, and permission to use it: {error}"))
            }
            _ => None,
        }
    }

    /// Injects the fault.
    ///
    /// * `victim`: the affected node, for faults of a single node.
    pub(super) fn begin(
        self,
        network: &Network,
        nodes: &Nodes<'_>,
        victim: u16,
    ) -> Result<ActiveFault, String> {
        match self {
            Self::Nothing => return Ok(ActiveFault::Nothing),
            Self::Cut => {
                network.drop_on(A, &[Drop::From(B)])?;
                network.drop_on(B, &[Drop::From(A)])?;
            }
            Self::CutOneWay => network.drop_on(B, &[Drop::From(A)])?,
            Self::Loss { percent } => {
                (1..=MACHINES).try_for_each(|machine| {
                    network.drop_on(machine, &[Drop::Random { percent }])
                })?;
            }
            Self::LossyLink { percent } => {
                network.drop_on(A, &[Drop::RandomFrom { machine: B, percent }])?;
                network.drop_on(B, &[Drop::RandomFrom { machine: A, percent }])?;
            }
            Self::Delay { ms } => {
                let delays = [(A, B), (B, A)].map(|link| (link, Duration::from_millis(ms))).into();
                let shape = Shape { machines: vec![A, B], delays, uplinks: BTreeMap::new() };
                return SlowLinks::make(network, shape).map(ActiveFault::Long);
            }
            Self::Narrow { kilobytes } => {
                let uplink = Uplink::new(f64::from(kilobytes) * 1000.0, 0, QUEUE_TIME_MAX);
                let uplinks = [(A, uplink), (B, uplink)].into();
                let shape = Shape { machines: vec![A, B], delays: BTreeMap::new(), uplinks };
                return SlowLinks::make(network, shape).map(ActiveFault::Long);
            }
            Self::SlowCpu => {
                let limit = CpuLimit::begin(network, nodes.pid(victim), SLOW_CPU_PERCENT);
                return limit.map(ActiveFault::Slow);
            }
            Self::Isolated => {
                let others: Vec<u16> =
                    (1..=MACHINES).filter(|machine| *machine != victim).collect();
                let from_all: Vec<Drop> =
                    others.iter().map(|machine| Drop::From(*machine)).collect();
                network.drop_on(victim, &from_all)?;
                others
                    .iter()
                    .try_for_each(|machine| network.drop_on(*machine, &[Drop::From(victim)]))?;
            }
            Self::Freeze => {
                signal("STOP", nodes.pid(victim))?;
                return Ok(ActiveFault::Stopped);
            }
            Self::RepeatedStop => {
                return Ok(ActiveFault::RepeatedlyStopped(RepeatedStop::begin(nodes.pid(victim))));
            }
            Self::SlowSync { ms } => return trace(nodes.pid(victim), ms).map(ActiveFault::Traced),
        }
        Ok(ActiveFault::Net)
    }
}

impl ActiveFault {
    /// Repairs the fault. Also fails if the fault had no effect, because then the run proves
    /// nothing.
    pub(super) fn end(
        self,
        network: &Network,
        nodes: &Nodes<'_>,
        victim: u16,
    ) -> Result<(), String> {
        match self {
            Self::Nothing => Ok(()),
            Self::Net => {
                let dropped = network.dropped()?;
                network.clear_all()?;
                had_effect(dropped, "packet was dropped")
            }
            Self::Long(link) => had_effect(link.end(network)?, "packet took the slow link"),
            Self::Slow(limit) => {
                had_effect(limit.end()?, "processor time was withheld from the node")
            }
            Self::Stopped => signal("CONT", nodes.pid(victim)),
            Self::RepeatedlyStopped(repeated_stop) => {
                had_effect(repeated_stop.end()?, "signal stopped the node")
            }
            Self::Traced(mut tracer) => {
                signal("TERM", tracer.id())?;
                tracer.wait().map(drop).map_err(|error| format!("strace: {error}"))
            }
        }
    }
}

fn had_effect(count: u64, what: &str) -> Result<(), String> {
    if count > 0 { Ok(()) } else { Err(format!("the fault had no effect: no {what}")) }
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn signal(name: &str, process: u32) -> Result<(), String> {
    let line = format!("kill -s {name} {process}");
    call(Command::new("sh").args(["-c", &line])).map(drop)
}

/// A thread that repeatedly stops a process and lets it run for a moment, until this is dropped.
pub(super) struct RepeatedStop {
    /// Never sends. Dropping it ends the thread.
    go: Sender<()>,
    thread: JoinHandle<Result<u64, String>>,
}

impl RepeatedStop {
    fn begin(process: u32) -> Self {
        let (go, gone) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            for times in 1.. {
                signal("STOP", process)?;
                let ended = gone.recv_timeout(STOPPED);
                signal("CONT", process)?;
                if ended != Err(RecvTimeoutError::Timeout)
                    || gone.recv_timeout(WORKING) != Err(RecvTimeoutError::Timeout)
                {
                    return Ok(times);
                }
            }
            unreachable!("there is always a next number")
        });
        Self { go, thread }
    }

    /// Lets the process run again. Returns how often it was stopped.
    fn end(self) -> Result<u64, String> {
        drop(self.go);
        self.thread.join().map_err(|_| "the thread that stopped the node panicked".to_owned())?
    }
}

/// Slows down the syncs of a node with strace. It traces only the threads that sync: the disk
/// thread and the main thread, which writes small batches while the disk is fast. Tracing the
/// others would slow down all their system calls.
fn trace(process: u32, ms: u64) -> Result<Child, String> {
    let threads = [thread_of(process, "disk")?, process];
    let inject = format!("inject=fdatasync:delay_enter={}", ms * 1000);
    let mut command = Command::new("strace");
    command.args(["-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject]);
    for thread in threads {
        command.args(["-p", &thread.to_string()]);
    }
    let tracer = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    let mut tracer = tracer.map_err(|error| format!("strace: {error}"))?;
    let attached = format!("TracerPid:\t{}\n", tracer.id());
    let began = Instant::now();
    for thread in threads {
        let status = format!("/proc/{process}/task/{thread}/status");
        while !read(Path::new(&status))?.contains(&attached) {
            let ended = tracer.try_wait().map_err(|error| format!("strace: {error}"))?;
            if ended.is_some() || began.elapsed() > ATTACHING {
                return Err(format!("strace cannot attach to thread {thread}: {ended:?}"));
            }
            std::thread::sleep(CHECK_PAUSE);
        }
    }
    Ok(tracer)
}

/// The thread of a process with this name.
fn thread_of(process: u32, name: &str) -> Result<u32, String> {
    let tasks = format!("/proc/{process}/task");
    let entries = fs::read_dir(&tasks).map_err(|error| format!("{tasks}: {error}"))?;
    let is_it = |entry: &fs::DirEntry| {
        fs::read_to_string(entry.path().join("comm")).is_ok_and(|comm| comm.trim_end() == name)
    };
    let thread = entries.filter_map(Result::ok).find(is_it);
    let number = thread.and_then(|entry| entry.file_name().to_string_lossy().parse().ok());
    number.ok_or_else(|| format!("process {process} has no thread {name:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_found_by_its_name() {
        let (ready, wait) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::Builder::new().name("lab-sought".into()).spawn(move || {
            ready.send(()).unwrap();
            assert!(ended.recv().is_err(), "it lives until it is let go");
        });
        wait.recv().unwrap();
        let own = std::process::id();
        assert_ne!(thread_of(own, "lab-sought").unwrap(), own);
        assert!(thread_of(own, "lab-missing").unwrap_err().contains("lab-missing"));
        drop(end);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn a_repeatedly_stopped_process_runs_on_afterwards() {
        let mut process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let repeated_stop = RepeatedStop::begin(process.id());
        let state = format!("/proc/{}/stat", process.id());
        let began = Instant::now();
        while !read(Path::new(&state)).unwrap().contains(" T ") {
            assert!(began.elapsed() < ATTACHING, "it is never stopped");
        }
        assert_eq!(repeated_stop.end(), Ok(1));
        drop(process.stdin.take());
        assert!(process.wait().unwrap().success(), "it reads its end");
    }

    #[test]
    fn a_fault_without_effect_is_an_error() {
        assert_eq!(had_effect(1, "packet was dropped"), Ok(()));
        assert!(had_effect(0, "packet was dropped").unwrap_err().contains("no packet was dropped"));
    }

    #[test]
    fn fault_names_are_unique_and_faults_end_before_the_load() {
        let names: std::collections::BTreeSet<&str> =
            FAULTS.iter().map(|fault| fault.name).collect();
        assert_eq!(names.len(), FAULTS.len());
        for fault in FAULTS {
            let load = Duration::from_secs(super::super::SECONDS_MIN);
            assert!(super::super::warm_up(load) + fault.kind.lasts(load) < load, "{}", fault.name);
        }
    }
}
