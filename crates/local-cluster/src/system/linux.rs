//! The means of Linux.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, pidfd_open},
};

/// The words that a process runs with, each followed by a space. Empty: it is ending.
pub(crate) fn command_line(pid: i32) -> Option<Vec<u8>> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(line.into_iter().map(|byte| if byte == 0 { b' ' } else { byte }).collect())
}

/// Whether a signal has stopped the process. Source: proc_pid_status(5).
pub(crate) fn is_frozen(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|text| text.contains("State:\tT"))
}

/// Waits until all threads of a process have ended and its files are closed. Returns false after
/// `limit`.
pub(crate) fn wait_gone(pid: i32, limit: Duration) -> bool {
    let Some(pid) = Pid::from_raw(pid) else { return true };
    // Fails only if the process no longer exists.
    let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else { return true };
    let deadline = Instant::now() + limit;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = Timespec { tv_sec: left.as_secs() as _, tv_nsec: left.subsec_nanos().into() };
        match poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&left)) {
            Ok(0) => return false,
            Ok(_) => return true,
            // A signal interrupted the wait.
            Err(_) if Instant::now() < deadline => {}
            Err(_) => return false,
        }
    }
}
