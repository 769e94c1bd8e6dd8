//! Finds and stops the processes of one job of `recv --exec`.
//!
//! A process belongs to the job if it is in the job's process group, has the job's mark in its
//! environment, or is a child of one that belongs. The mark finds daemons, which leave the group
//! and lose their parent. Control groups would be exact, but most workers may not create them.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::support::system::{Identity, Process};

/// Variable with the marks of all jobs that a process belongs to. Workers can start workers.
pub(super) const MARKS: &str = "SWARMMQ_RUN";
/// Longest pause between two searches for processes that are about to exit. Most exit at once, so
/// the first pauses are shorter.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Longest wait for processes to exit after SIGKILL. It does not reach those of other users.
const KILL_TIME_MAX: Duration = Duration::from_secs(2);

/// Identifies the processes of one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Processes {
    /// Random, and different for each run of the command.
    pub(super) mark: u128,
    /// The process group. `None`: the command is being started.
    pub(super) group: Option<Pid>,
}

impl Processes {
    /// A job that has no process yet.
    pub(super) fn new() -> Self {
        let mut mark = [0; 16];
        crate::support::random::random(&mut mark);
        Self { mark: u128::from_be_bytes(mark), group: None }
    }

    pub(super) fn mark_text(&self) -> String {
        format!("{:032x}", self.mark)
    }

    /// Sends SIGTERM to all processes, and SIGKILL to those that still run after `patience`. With
    /// zero it sends only SIGKILL. Blocks until they have exited.
    ///
    /// Returns the number of processes that still run. Cost: reads `/proc` until then.
    pub(super) fn stop(&self, patience: Duration) -> usize {
        if patience.is_zero() {
            // The search takes time, and needs the processes as the parents of others.
            self.signal(&BTreeSet::new(), Signal::STOP);
        }
        let mut running = self.find(&BTreeSet::new());
        let begun = Instant::now();
        if !patience.is_zero() {
            self.signal(&running, Signal::TERM);
            // A stopped process handles no signal.
            self.signal(&running, Signal::CONT);
        }
        while !running.is_empty() && begun.elapsed() < patience + KILL_TIME_MAX {
            if begun.elapsed() >= patience {
                self.signal(&running, Signal::KILL);
            }
            std::thread::sleep(begun.elapsed().clamp(Duration::from_millis(1), POLL_PAUSE_MAX));
            running = self.find(&running);
        }
        // Also if the search found nothing: it can miss a process that forks and exits.
        self.signal(&running, Signal::KILL);
        running.len()
    }

    /// The running processes of the job. Those in `known` belong to it, whatever they did since.
    fn find(&self, known: &BTreeSet<Identity>) -> BTreeSet<Identity> {
        let (mark, group) = (self.mark_text(), self.group.map(|pid| pid.as_raw_nonzero().get()));
        let all = Process::all();
        // Reading an environment is slow, and processes older than this one cannot have the mark.
        let own = all.iter().find(|process| process.identity.0 as u32 == std::process::id());
        let since = own.map_or(0, |own| own.identity.1);
        let (mut members, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(|process| {
            Some(process.group) == group
                || known.contains(&process.identity)
                || process.identity.1 >= since && process.has_mark(&mark)
        });
        let mut found = BTreeSet::new();
        while let Some(Process { identity, .. }) = members.pop() {
            members.extend(others.extract_if(.., |other| other.parent == identity.0));
            found.insert(identity);
        }
        found
    }

    /// Signals each process once. An error means that it has exited or belongs to another user.
    fn signal(&self, running: &BTreeSet<Identity>, signal: Signal) {
        if let Some(group) = self.group {
            let _gone = kill_process_group(group, signal).is_err();
        }
        for pid in running.iter().filter_map(|(pid, _)| Pid::from_raw(*pid)) {
            if self.group.is_none() || rustix::process::getpgid(Some(pid)).ok() != self.group {
                let _gone = kill_process(pid, signal).is_err();
            }
        }
    }
}
