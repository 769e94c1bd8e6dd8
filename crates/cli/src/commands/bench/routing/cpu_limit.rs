//! Limits the CPU time of a process without privileges, by SIGSTOP and SIGCONT.
//!
//! As with the quota of a cgroup, a process that has used its share of a period waits for the next.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

/// Longest time between two calls of [`CpuLimit::enforce`]. What a process uses beyond its share
/// meanwhile is taken from the next period.
pub(super) const CHECK_PAUSE: Duration = Duration::from_millis(4);
/// The default period of cgroups.
const PERIOD: Duration = Duration::from_millis(100);

/// The limit of one process. Dropping it lets the process run.
pub(super) struct CpuLimit {
    pid: Pid,
    quota_ns: u64,
    /// The `schedstat` of each thread, and the CPU time in it when it was last read.
    threads: BTreeMap<PathBuf, (File, u64)>,
    /// The CPU time of the process at which it has to wait.
    allowed_ns: u64,
    period_ends: Instant,
    is_stopped: bool,
}

impl CpuLimit {
    /// `share`: of one CPU, above 0.
    pub(super) fn new(pid: i32, share: f64) -> io::Result<Self> {
        Ok(Self {
            pid: Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?,
            quota_ns: PERIOD.mul_f64(share).as_nanos() as u64,
            threads: BTreeMap::new(),
            allowed_ns: u64::MAX,
            period_ends: Instant::now(),
            is_stopped: false,
        })
    }

    /// Stops or continues the process. Fails if it has exited, or the kernel hides its CPU time.
    pub(super) fn enforce(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if now >= self.period_ends {
            self.find_threads()?;
            self.allowed_ns = self.allowed_ns.min(self.used_ns()) + self.quota_ns;
            self.period_ends = now + PERIOD;
        }
        let must_wait = self.used_ns() >= self.allowed_ns;
        if must_wait != self.is_stopped {
            kill_process(self.pid, if must_wait { Signal::STOP } else { Signal::CONT })?;
            self.is_stopped = must_wait;
        }
        Ok(())
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    fn find_threads(&mut self) -> io::Result<()> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid.as_raw_nonzero()))? {
            let path = thread?.path().join("schedstat");
            // A thread may exit at any time.
            if !self.threads.contains_key(&path)
                && let Ok(file) = File::open(&path)
            {
                self.threads.insert(path, (file, 0));
            }
        }
        if self.threads.is_empty() {
            return Err(io::Error::other("this kernel has no /proc/PID/schedstat"));
        }
        Ok(())
    }

    /// CPU time of all threads. One that has exited keeps its last value.
    fn used_ns(&mut self) -> u64 {
        let read = |file: &File| {
            let mut text = [0; 64];
            let length = file.read_at(&mut text, 0).ok()?;
            str::from_utf8(&text[..length]).ok()?.split(' ').next()?.parse().ok()
        };
        let mut sum = 0;
        for (file, used_ns) in self.threads.values_mut() {
            *used_ns = read(file).unwrap_or(*used_ns);
            sum += *used_ns;
        }
        sum
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // It fails only for a process that has exited.
        let _exited = kill_process(self.pid, Signal::CONT).is_err();
    }
}
