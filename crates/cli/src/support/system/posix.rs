//! The means of other systems, such as macOS. `linux` says what each is for.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::OwnedFd,
        unix::{fs::OpenOptionsExt, net::UnixStream, process::parent_id},
    },
    path::PathBuf,
    process::Command,
    thread,
    time::Duration,
};

use rustix::{
    io::retry_on_intr,
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid},
};
use tokio::io::unix::AsyncFd;

use super::{Process, watched};

pub(crate) const PIPES_SHOW_UNREAD: bool = false;
const POLL_PAUSE: Duration = Duration::from_millis(20);

pub(crate) fn shrink_pipe(_: &OwnedFd) -> bool {
    false
}

pub(crate) fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// It has a name only while it is empty.
pub(crate) fn unnamed_file(purpose: &str) -> io::Result<File> {
    let mut random = [0; 16];
    crate::support::random::random(&mut random);
    let path =
        std::env::temp_dir().join(format!("swarmmq-{purpose}-{:x}", u128::from_be_bytes(random)));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

pub(crate) fn end_with_parent() -> io::Result<()> {
    let parent = parent_id();
    let watch = move || {
        while parent_id() == parent {
            thread::sleep(POLL_PAUSE);
        }
        kill_process(getpid(), Signal::KILL)
    };
    thread::Builder::new().spawn(watch).map(drop)
}

pub(crate) fn ends(child: Pid) -> io::Result<AsyncFd<OwnedFd>> {
    let (reader, writer) = UnixStream::pair()?;
    thread::Builder::new().spawn(move || {
        // It does not reap the child. An error means that another call has.
        let wait = || waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        let _is_reaped = retry_on_intr(wait).is_err();
        drop(writer);
    })?;
    watched(reader.into())
}

/// What `ps` prints, without spaces around it. `None`: it finds no such process.
fn ps(arguments: &[&str]) -> Option<String> {
    let output = Command::new("/bin/ps").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Process {
    /// Their start times are not known.
    pub(crate) fn all() -> Vec<Self> {
        let all = ps(&["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat="]);
        let parse = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [pid, parent, group, state] if !state.starts_with('Z') => Some(Self {
                identity: (pid.parse().ok()?, 0),
                parent: parent.parse().ok()?,
                group: group.parse().ok()?,
            }),
            _ => None,
        };
        all.unwrap_or_default().lines().filter_map(parse).collect()
    }

    /// Environments cannot be read.
    pub(crate) fn has_mark(&self, _: &str) -> bool {
        false
    }
}

/// It has a resolution of a millisecond.
pub(crate) struct Pacer;

impl Pacer {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    pub(crate) async fn pause(&mut self, nanoseconds: u64) -> io::Result<()> {
        tokio::time::sleep(Duration::from_nanos(nanoseconds)).await;
        Ok(())
    }
}
