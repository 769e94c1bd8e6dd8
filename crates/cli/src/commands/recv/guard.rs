//! Kills the jobs of `recv --exec` at their deadlines, also when `recv` itself is killed or frozen.
//! Otherwise the next worker would get their messages while they still run.
//!
//! The guard is a separate process. It reads lines from a pipe:
//!
//! * `TOKEN GROUP`, first: the death token of the consumer, and its group.
//! * `MARK GROUP DEADLINE [ADDRESS]`: the job is killed then, in nanoseconds of the monotonic
//!   clock. The first line of a job has the address of its message.
//! * `MARK`: the job has ended. The guard responds with one byte: 1 if it had killed the job.
//!
//! The pipe closes when `recv` exits, for whatever reason. Then the guard kills the remaining jobs
//! and reports the death, which a node cannot see through a proxy.

use std::{
    collections::BTreeMap,
    io::{BufRead, Read, Write},
    os::unix::process::CommandExt,
    process::{ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, getppid, kill_process},
    time::{ClockId, clock_gettime},
};
use swarmmq_client::DeathToken;
use tokio::time::Instant;

use super::processes::Processes;
use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes},
    runtime::wait,
};

/// Hidden subcommand that runs the guard.
const COMMAND: &str = "guard-commands";
/// Longest wait for the exit of `recv`. Its messages go to other workers after 2 s.
const EXIT_TIME_MAX: Duration = Duration::from_millis(250);

/// The guard, as `recv` sees it.
pub(super) struct Guard {
    /// It is never reaped, so no other process gets this number.
    pid: Pid,
    requests: ChildStdin,
    /// Locked from a request to its response.
    responses: Mutex<ChildStdout>,
    is_gone: AtomicBool,
}

/// What the guard knows about the end of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Untouched,
    Killed,
    /// A signal has ended the guard. Signals from a service manager reach the jobs as well.
    GuardGone,
}

impl Guard {
    /// Starts the guard of a consumer in `group`. It ends by itself.
    pub(super) fn start(target: &Target, token: DeathToken, group: &str) -> Outcomes<Self> {
        let broken = |error: std::io::Error| {
            let message = format!("cannot start the guard process for commands: {error}");
            Failure::local(message, "check the process limits (`ulimit -a`); no command was run")
        };
        let mut command = Command::new(crate::support::system::own_executable().map_err(broken)?);
        command.arg(COMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.envs(target.variables()?);
        // A separate process group, so that Ctrl-C and Ctrl-Z reach only `recv`.
        let mut process = command.process_group(0).spawn().map_err(broken)?;
        let guard = Self {
            pid: Pid::from_child(&process),
            requests: process.stdin.take().expect("stdio is piped"),
            responses: Mutex::new(process.stdout.take().expect("stdio is piped")),
            is_gone: AtomicBool::new(false),
        };
        guard.send(&format!("{token} {group}\n"));
        Ok(guard)
    }

    /// Announces the job for a message of `address`, and has it killed at `deadline`.
    pub(super) fn begin(&self, job: Processes, deadline: Instant, address: &str) {
        self.send(&format!("{} {address}\n", deadline_line(job, deadline)));
    }

    /// Has a job killed at `deadline`. Replaces the one that was given before.
    pub(super) fn watch(&self, job: Processes, deadline: Instant) {
        self.send(&format!("{}\n", deadline_line(job, deadline)));
    }

    /// Reports the end of a job, and blocks until the guard has responded. The system may reuse the
    /// number of its process group from then on.
    pub(super) fn forget(&self, job: Processes) -> Verdict {
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        self.send(&format!("{}\n", job.mark));
        let mut response = [0];
        match responses.read_exact(&mut response) {
            Ok(()) if response == [0] => Verdict::Untouched,
            Ok(()) => Verdict::Killed,
            Err(_) => {
                self.is_gone.store(true, Ordering::Relaxed);
                Verdict::GuardGone
            }
        }
    }

    /// Whether the guard is known to have exited.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }

    /// Writes a line. Pipes do not interleave such short writes.
    fn send(&self, line: &str) {
        // A guard that was stopped would kill no job, and never respond.
        let has_failed = kill_process(self.pid, Signal::CONT).is_err();
        if (&self.requests).write_all(line.as_bytes()).is_err() || has_failed {
            self.is_gone.store(true, Ordering::Relaxed);
        }
    }
}

fn deadline_line(job: Processes, deadline: Instant) -> String {
    let group = job.group.map_or(0, |group| group.as_raw_nonzero().get());
    let nanos = (monotonic() + deadline.duration_since(Instant::now())).as_nanos();
    format!("{} {group} {nanos}", job.mark)
}

/// The clock that all processes of this machine share.
fn monotonic() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}

/// A job, as the guard sees it.
struct Watched {
    job: Processes,
    /// Of its message.
    address: String,
    /// By [`monotonic`]. `None`: the job is killed.
    deadline: Option<Duration>,
}

/// Runs the guard process.
pub(crate) fn run(target: &Target) -> Outcomes<u8> {
    let parent = getppid();
    let (sender, lines) = mpsc::sync_channel(256);
    std::thread::spawn(move || {
        std::io::stdin().lock().lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
    });
    let Ok(consumer) = lines.recv() else { return Ok(0) };
    let mut jobs = BTreeMap::new();
    loop {
        let next = jobs.values().filter_map(|watched: &Watched| watched.deadline).min();
        match lines.recv_timeout(next.map_or(Duration::MAX, |at| at.saturating_sub(monotonic()))) {
            Ok(line) => handle(&line, &mut jobs),
            Err(RecvTimeoutError::Timeout) => kill_next(&mut jobs),
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if !jobs.is_empty() {
        await_exit_of(parent);
    }
    let survivors: usize = jobs.values().map(|watched| watched.job.stop(Duration::ZERO)).sum();
    if jobs.is_empty() || survivors > 0 {
        return Ok(0);
    }
    let addresses = Vec::from_iter(jobs.values().map(|watched| watched.address.as_str()));
    wait(report_death(target, &consumer, &addresses))
}

/// The pipe closes a moment before `recv` has exited. A job that is stopped in between gets SIGHUP
/// from the kernel, and the children that only their parent leads to would be lost.
fn await_exit_of(parent: Option<Pid>) {
    let until = monotonic() + EXIT_TIME_MAX;
    while getppid() == parent && monotonic() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// If this fails, the messages return when their leases end.
async fn report_death(target: &Target, consumer: &str, addresses: &[&str]) -> Outcomes<u8> {
    let parsed =
        consumer.split_once(' ').and_then(|(token, group)| Some((token.parse().ok()?, group)));
    let Some((token, group)) = parsed else {
        return Err(Failure::local(
            "the first line names no consumer",
            "use `swarmmq recv --exec`",
        ));
    };
    let client = target.connect(CONNECT_TIME_MAX).await?;
    client.report_death(token, group, addresses).await?;
    Ok(0)
}

/// Kills the job that is most overdue. That takes time, in which the others may get new deadlines.
fn kill_next(jobs: &mut BTreeMap<u128, Watched>) {
    let now = monotonic();
    let overdue = jobs.values_mut().filter(|watched| watched.deadline.is_some_and(|at| at <= now));
    if let Some(watched) = overdue.min_by_key(|watched| watched.deadline) {
        watched.job.stop(Duration::ZERO);
        watched.deadline = None;
    }
}

fn handle(line: &str, jobs: &mut BTreeMap<u128, Watched>) {
    let mut words = line.split(' ');
    let numbers: Vec<u128> = words.by_ref().take(3).map_while(|word| word.parse().ok()).collect();
    match numbers[..] {
        [mark, group, nanos] => {
            let job = Processes { mark, group: i32::try_from(group).ok().and_then(Pid::from_raw) };
            let deadline = Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX));
            let watched = jobs.entry(mark).or_insert_with(|| Watched {
                job,
                address: words.collect(),
                deadline: Some(deadline),
            });
            watched.job = job;
            watched.deadline = watched.deadline.and(Some(deadline));
        }
        [mark] => {
            let was_killed = jobs.remove(&mark).is_some_and(|ended| ended.deadline.is_none());
            let mut out = std::io::stdout();
            // If `recv` has exited, the input ends next.
            let _gone = out.write_all(&[was_killed.into()]).and_then(|()| out.flush()).is_err();
        }
        _ => {}
    }
}
