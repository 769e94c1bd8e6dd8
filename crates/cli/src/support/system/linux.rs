//! The means of Linux.

use std::{
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    path::PathBuf,
};

use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, PidfdFlags, Signal, pidfd_open, set_parent_process_death_signal},
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use tokio::io::unix::AsyncFd;

use super::{Process, watched};

/// Whether the writer of a pipe can see how much its reader has left.
pub(crate) const PIPES_SHOW_UNREAD: bool = true;

/// Lets a pipe hold one page. Returns false if it cannot.
pub(crate) fn shrink_pipe(pipe: &OwnedFd) -> bool {
    rustix::pipe::fcntl_setpipe_size(pipe, 1).is_ok()
}

/// This program, even if its file was replaced.
pub(crate) fn own_executable() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// A file that only its holders can reach, in memory.
pub(crate) fn unnamed_file(purpose: &str) -> io::Result<File> {
    Ok(memfd_create(purpose, MemfdFlags::CLOEXEC)?.into())
}

/// Has this process killed when its parent ends.
pub(crate) fn end_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// A descriptor that becomes readable when a child ends.
pub(crate) fn ends(child: Pid) -> io::Result<AsyncFd<OwnedFd>> {
    watched(pidfd_open(child, PidfdFlags::NONBLOCK)?)
}

impl Process {
    /// Reads `/proc/PID/stat`. `None`: the process has exited.
    fn parse(pid: i32, stat: &[u8]) -> Option<Self> {
        // The name in parentheses can contain any bytes.
        let after_name = stat.rsplit(|byte| *byte == b')').next()?;
        let fields: Vec<&str> = str::from_utf8(after_name).ok()?.split_whitespace().collect();
        // The main thread can exit before the others.
        if matches!(*fields.first()?, "Z" | "X") && *fields.get(17)? == "1" {
            return None;
        }
        Some(Self {
            identity: (pid, fields.get(19)?.parse().ok()?),
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
        })
    }

    pub(crate) fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter_map(|pid| Self::parse(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?))
            .collect()
    }

    /// Whether `mark` is in its environment.
    pub(crate) fn has_mark(&self, mark: &str) -> bool {
        fs::read(format!("/proc/{}/environ", self.identity.0))
            .is_ok_and(|variables| String::from_utf8_lossy(&variables).contains(mark))
    }
}

/// A kernel timer. The runtime's timers have a resolution of a millisecond, too coarse for a
/// benchmark.
pub(crate) struct Pacer(AsyncFd<OwnedFd>);

impl Pacer {
    pub(crate) fn new() -> io::Result<Self> {
        let timer = timerfd_create(
            TimerfdClockId::Monotonic,
            TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
        )?;
        Ok(Self(watched(timer)?))
    }

    /// Waits for `nanoseconds`. Cancel safe: setting the timer clears an earlier expiry.
    pub(crate) async fn pause(&mut self, nanoseconds: u64) -> io::Result<()> {
        let nanoseconds = nanoseconds.max(1);
        let once = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec {
                tv_sec: (nanoseconds / 1_000_000_000) as _,
                tv_nsec: (nanoseconds % 1_000_000_000) as _,
            },
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        let mut expiries = [0; 8];
        loop {
            let mut ready = self.0.readable().await?;
            match rustix::io::read(&self.0, &mut expiries) {
                Ok(_) => return Ok(()),
                Err(rustix::io::Errno::AGAIN) => ready.clear_ready(),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_cannot_hide_it() {
        let stat = |state: &str, threads: u32| {
            let rest =
                format!(") Z 1 1) {state} 5 6 0 0 0 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 77 0\n");
            Process::parse(9, &[b"9 (\xff", rest.as_bytes()].concat())
        };
        assert_eq!(stat("S", 1), Some(Process { identity: (9, 77), parent: 5, group: 6 }));
        assert_eq!(stat("Z", 1), None);
        assert!(stat("Z", 2).is_some(), "another thread still runs");
    }
}
