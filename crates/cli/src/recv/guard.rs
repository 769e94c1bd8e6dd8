//! Kills the commands of `recv --exec` if `recv` itself is killed. Otherwise the next worker would
//! get their messages while they still run.
//!
//! The guard is a separate process. It reads the process groups of running commands from a pipe.
//! The pipe closes when `recv` ends, for whatever reason; then the guard kills the remaining
//! commands.

use std::{
    collections::BTreeSet,
    io::{BufRead, Write},
    os::unix::process::CommandExt,
    process::{ChildStdin, Command, Stdio},
    sync::{Mutex, PoisonError},
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::output::{Failure, Outcomes};

/// Hidden subcommand that runs the guard.
const COMMAND: &str = "guard-commands";

/// The writing end of the pipe, in `recv`.
pub(super) struct Guard(Mutex<ChildStdin>);

impl Guard {
    /// Starts the guard, which ends by itself.
    pub(super) fn start() -> Outcomes<Self> {
        let broken = |error: std::io::Error| {
            let message = format!("cannot start the guard process for commands: {error}");
            Failure::local(
                message,
                "check the process limits (`ulimit -a`); no message was received",
            )
        };
        let mut command = Command::new("/proc/self/exe");
        command.arg(COMMAND).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // A separate process group, so that Ctrl-C reaches only `recv`.
        let mut process = command.process_group(0).spawn().map_err(broken)?;
        Ok(Self(Mutex::new(process.stdin.take().expect("stdio is piped"))))
    }

    /// Reports a running command by its process group.
    pub(super) fn began(&self, group: Pid) {
        self.notify('+', group);
    }

    /// Reports the end of a command. The system may reuse its process group number from now on.
    pub(super) fn ended(&self, group: Pid) {
        self.notify('-', group);
    }

    fn notify(&self, what: char, group: Pid) {
        let line = format!("{what}{}\n", group.as_raw_nonzero());
        let mut pipe = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // If the guard was killed, commands run without its protection.
        let _gone = pipe.write_all(line.as_bytes()).is_err();
    }
}

/// Runs the guard process.
pub(crate) fn run() {
    let mut running = BTreeSet::new();
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        match line.split_at_checked(1) {
            Some(("+", group)) => drop(running.insert(group.to_owned())),
            Some(("-", group)) => drop(running.remove(group)),
            _ => {}
        }
    }
    let groups = running.iter().filter_map(|group| group.parse().ok().and_then(Pid::from_raw));
    for group in groups {
        let _gone = kill_process_group(group, Signal::KILL).is_err();
    }
}
