//! One run of the command of `recv --exec`: starts it, watches lease and time, and stops it.
//!
//! The body is the standard input, as a file in memory, so a command need not read it. Each command
//! has its own process group: Ctrl-C reaches only `recv`, and running commands can finish.
//!
//! Invariant: the guard kills a job before its lease runs out, and at once if it ends early. The
//! next worker can get the message in that moment, and also while the lease is not certain. For
//! that time the guard suspends the job.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::File,
    io::{self, Read, Seek, Write},
    os::{
        fd::AsFd,
        unix::{
            ffi::OsStringExt,
            process::{CommandExt, ExitStatusExt},
        },
    },
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use swarmmq_client::{Lease, Producer, Received};
use swarmmq_protocol::limits::PLAINTEXT_BYTES_MAX;
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

use super::{
    guard::{Guard, Verdict},
    processes::{MARKS, Processes},
};
use crate::support::system::{ends, unnamed_file};
use crate::support::{
    output::{base64, counted, note},
    parse,
};

/// Time between SIGTERM and SIGKILL for a job that is stopped.
const TERMINATE_TIME_MAX: Duration = Duration::from_secs(2);
/// A job gets SIGTERM when its lease has no more than its duration divided by this left, at most
/// [`TERMINATE_TIME_MAX`]. The client requests an extension twice a second.
///
/// SIGKILL follows after half of that margin. The other half is for the time that the grant took to
/// arrive, by which the lease ends sooner in the cluster.
const LEASE_SHARE: u32 = 10;
/// Pause between two checks that the guard of a suspended job still runs.
const GUARD_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// What happens to running jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Working,
    /// No new jobs start; running ones may finish. One that is killed from outside now is not at
    /// fault.
    Finishing,
    /// Running jobs are stopped.
    Stopping,
}

/// Why a job did not end by itself. Its exit code then says nothing about its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The worker stops.
    Shutdown,
    /// The command has not run: the rate of the group did not allow it, or the worker stops.
    NotStarted,
    LeaseLost,
    /// The job ran for the time of `--job-timeout`.
    Timeout(Duration),
    /// The command succeeded, but sending its reply ended with this error code.
    Unreplied(&'static str),
    /// The command is for replies, and did not run for a message that takes none.
    NoRequest,
}

/// How a job ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exit {
    /// `None`: the command did not start.
    pub(super) status: Option<ExitStatus>,
    pub(super) stop: Option<Stop>,
    pub(super) duration: Duration,
}

impl Exit {
    pub(super) fn code(&self) -> Option<i32> {
        self.status?.code()
    }

    pub(super) fn signal(&self) -> Option<i32> {
        self.status?.signal()
    }
}

/// What all jobs share.
pub(super) struct Work {
    pub(super) command: String,
    pub(super) group: String,
    /// Variables that lead a `swarmmq` in the command to the cluster of the worker.
    pub(super) context: Vec<(&'static str, String)>,
    /// Standard output is for JSON, so the output of commands goes to standard error.
    pub(super) as_json: bool,
    pub(super) timeout: Option<Duration>,
    pub(super) guard: Guard,
    /// Sends the output of commands as replies.
    pub(super) replier: Option<Producer>,
}

/// Runs the command for one message. Unless it succeeds, all processes that it started have exited
/// when this returns: the message goes to another worker next.
pub(super) async fn run(
    work: &Arc<Work>,
    message: &Received,
    phase: &mut watch::Receiver<Phase>,
) -> io::Result<Exit> {
    let Some(replier) = &work.replier else {
        return run_command(work, message, None, phase).await;
    };
    let Some(to) = message.reply_to() else {
        return Ok(Exit { status: None, stop: Some(Stop::NoRequest), duration: Duration::ZERO });
    };
    let mut output = unnamed_file("reply")?;
    let mut exit = run_command(work, message, Some(output.try_clone()?), phase).await?;
    if exit.stop.is_none() && exit.code() == Some(0) {
        let mut body = Vec::new();
        output.rewind()?;
        output.take(PLAINTEXT_BYTES_MAX as u64 + 1).read_to_end(&mut body)?;
        match replier.reply(&to, body).await {
            Ok(true) => {}
            Ok(false) => note(format!(
                "message {}: the reply is dropped: its requester has gone, or has filled its share of the nodes",
                message.id
            )),
            Err(error) => exit.stop = Some(Stop::Unreplied(error.code())),
        }
    }
    Ok(exit)
}

async fn run_command(
    work: &Arc<Work>,
    message: &Received,
    output: Option<File>,
    phase: &mut watch::Receiver<Phase>,
) -> io::Result<Exit> {
    let (begun, mut lease) = (Instant::now(), message.lease().await);
    let end = match may_start(message, &mut lease, phase).await {
        Ok(end) => end,
        Err(stop) => return Ok(Exit { status: None, stop: Some(stop), duration: begun.elapsed() }),
    };
    let margin = (end.duration_since(begun) / LEASE_SHARE).min(TERMINATE_TIME_MAX);
    let mut job = Processes::new();
    // Before the start, so that there is no moment in which only `recv` knows the job.
    work.guard.watch(job, lease.certain_until(), end - margin / 2);
    let mut child = work.start(message, job, output)?;
    let group = Pid::from_child(&child);
    job.group = Some(group);
    let (exited, timed) = (ends(group)?, lease.clone());
    let stop = tokio::select! {
        biased;
        ready = exited.readable() => ready.map(|_| None)?,
        stop = keep(&mut lease, margin, (&work.guard, job), message) => Some(stop),
        true = stopping(phase) => Some(Stop::Shutdown),
        () = timed.certain_for(work.timeout.unwrap_or_default()), if work.timeout.is_some() => {
            work.timeout.map(Stop::Timeout)
        }
    };
    if lease.certain_until().is_none() && stop.is_some() {
        job.suspend();
    }
    // What a successful job leaves behind, such as a compressor behind a pipe, may finish.
    if stop.is_some() || !has_succeeded(group)? {
        let patience = match (stop, lease.certain_until().and(lease.end())) {
            (_, None) => Duration::ZERO,
            (Some(Stop::LeaseLost), Some(end)) => (end - margin / 2).duration_since(Instant::now()),
            _ => TERMINATE_TIME_MAX,
        };
        let mut stopping = spawn_blocking(move || job.stop(patience));
        let survivors = tokio::select! {
            survivors = &mut stopping => survivors?,
            () = follow(&mut lease, margin, &work.guard, job) => stopping.await?,
        };
        if survivors > 0 {
            let survivors = counted(survivors as u64, "program");
            note(format!("message {}: SIGKILL did not stop {survivors} of its job", message.id));
        }
        drop(exited.readable().await?);
    }
    let work = Arc::clone(work);
    let verdict = spawn_blocking(move || {
        let verdict = work.guard.forget(job);
        // The job only seemed to succeed, so what it left behind must not continue.
        if verdict == Verdict::GuardGone {
            job.stop(TERMINATE_TIME_MAX);
        }
        verdict
    });
    let stop = stop.or(match verdict.await? {
        Verdict::Untouched => None,
        Verdict::Killed => Some(Stop::LeaseLost),
        Verdict::GuardGone => Some(Stop::Shutdown),
    });
    // Only now, because the unreaped process keeps the number of its group from being reused.
    Ok(Exit { status: Some(child.wait()?), stop, duration: begun.elapsed() })
}

/// Waits until the lease is certain and the rate allows a start. Returns the end of the lease.
async fn may_start(
    message: &Received,
    lease: &mut Lease,
    phase: &mut watch::Receiver<Phase>,
) -> Result<Instant, Stop> {
    let mut same = lease.clone();
    let allowed = async {
        lease.certain().await;
        let may_start = message.start().await;
        lease
            .end()
            .ok_or(Stop::LeaseLost)
            .and_then(|end| may_start.then_some(end).ok_or(Stop::NotStarted))
    };
    tokio::select! {
        biased;
        end = allowed => end,
        () = same.ending() => Err(Stop::LeaseLost),
        Ok(_) = phase.wait_for(|phase| *phase != Phase::Working) => Err(Stop::NotStarted),
    }
}

/// Waits until running jobs are stopped. False: they never will be.
pub(super) async fn stopping(phase: &mut watch::Receiver<Phase>) -> bool {
    phase.wait_for(|phase| *phase == Phase::Stopping).await.is_ok()
}

/// Passes each confirmation of the lease to the guard. Returns when the lease is lost or has only
/// `margin` left, or when the guard is gone.
async fn keep(
    lease: &mut Lease,
    margin: Duration,
    (guard, job): (&Guard, Processes),
    of: &Received,
) -> Stop {
    let mut was_certain = true;
    while let Some(end) = lease.end().filter(|end| *end - margin > Instant::now()) {
        let certain_until = lease.certain_until();
        guard.watch(job, certain_until, end - margin / 2);
        if guard.is_gone() {
            return Stop::Shutdown;
        }
        if std::mem::replace(&mut was_certain, certain_until.is_some()) != was_certain {
            let what = match was_certain {
                true => "continues",
                false => "is suspended until the cluster confirms its lease",
            };
            note(format!("message {}: its job {what}", of.id));
        }
        let next = certain_until.unwrap_or(Instant::now() + GUARD_CHECK_PAUSE).min(end - margin);
        let _is_due = tokio::time::timeout_at(next, lease.changed()).await.is_err();
    }
    Stop::LeaseLost
}

/// Like [`keep`], for a job that is being stopped. If the lease ends, the guard kills the job.
async fn follow(lease: &mut Lease, margin: Duration, guard: &Guard, job: Processes) {
    while let Some(end) = lease.end() {
        guard.watch(job, lease.certain_until(), end - margin / 2);
        lease.changed().await;
    }
    guard.watch(job, None, Instant::now());
}

/// Whether a child that has exited did so with code 0. Does not reap it.
fn has_succeeded(child: Pid) -> io::Result<bool> {
    let status = waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    Ok(status.is_some_and(|status| status.exit_status() == Some(0)))
}

impl Work {
    fn start(&self, message: &Received, job: Processes, output: Option<File>) -> io::Result<Child> {
        let mut body = unnamed_file("message")?;
        body.write_all(&message.body)?;
        body.rewind()?;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(&self.command).stdin(body).process_group(0);
        if let Some(output) = output {
            command.stdout(output);
        } else if self.as_json {
            command.stdout(Stdio::from(std::io::stderr().as_fd().try_clone_to_owned()?));
        }
        // If another `recv --exec` started this one, the variables of its message must not leak
        // into commands.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(describes_message) {
                command.env_remove(name);
            }
        }
        let outer = std::env::var(MARKS).map_or(String::new(), |marks| marks + ".");
        command
            .envs(self.context.iter().cloned())
            .env(MARKS, outer + &job.mark_text())
            .env("SWARMMQ_ID", message.id.to_string())
            .env("SWARMMQ_ADDRESS", &message.address)
            .env("SWARMMQ_SENDER", &*message.sender)
            .env("SWARMMQ_GROUP", &self.group)
            .env("SWARMMQ_ATTEMPT", message.attempt.to_string())
            .env("SWARMMQ_SHARD", message.shard.0.to_string())
            .env("SWARMMQ_OFFSET", message.offset.0.to_string())
            .env("SWARMMQ_PUBLISHED_AT", parse::rfc3339(message.published_at))
            .envs(sealed_variables(message.key.as_ref(), &message.headers));
        if !message.dead_reason.is_empty() {
            // Any consumer writes reasons, and a zero byte would keep the command from starting.
            command.env("SWARMMQ_DEAD_REASON", message.dead_reason.replace('\0', " "));
        }
        command.spawn()
    }
}

/// Whether a variable describes a message, and so may come from another `recv --exec`.
fn describes_message(name: &str) -> bool {
    matches!(name, "SWARMMQ_KEY" | "SWARMMQ_DEAD_REASON" | "SWARMMQ_BASE64_KEY")
        || name.starts_with("SWARMMQ_HEADER_")
        || name.starts_with("SWARMMQ_BASE64_HEADER_")
}

/// Returns key and headers as variables with their exact bytes.
///
/// A value with a zero byte, which a variable cannot hold, is base64 in `SWARMMQ_BASE64_…`. If
/// several header names map to the same variable, the first header wins.
fn sealed_variables(key: Option<&Bytes>, headers: &[(String, Bytes)]) -> Vec<(String, OsString)> {
    let variable = |name: String, value: &Bytes| {
        if value.contains(&0) {
            (format!("SWARMMQ_BASE64_{name}"), base64(value).into())
        } else {
            (format!("SWARMMQ_{name}"), OsString::from_vec(value.to_vec()))
        }
    };
    let upper = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let mut names = BTreeSet::new();
    let headers =
        headers.iter().map(|(name, value)| (name.chars().map(upper).collect::<String>(), value));
    let headers = headers.filter(|(name, _)| names.insert(name.clone()));
    let headers = headers.map(|(name, value)| variable(format!("HEADER_{name}"), value));
    headers.chain(key.map(|key| variable("KEY".to_owned(), key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_have_exact_bytes_or_are_marked_as_base64() {
        let header =
            |name: &str, value: &'static [u8]| (name.to_owned(), Bytes::from_static(value));
        let headers = [
            header("content-type", b"text/plain"),
            header("Content_Type", b"the second of this name"),
            header("blob", b"a\0b"),
            header("latin", b"caf\xe9"),
        ];
        let variables = sealed_variables(Some(&Bytes::from("anna")), &headers);
        let expected: [(&str, &[u8]); 4] = [
            ("SWARMMQ_HEADER_CONTENT_TYPE", b"text/plain"),
            ("SWARMMQ_BASE64_HEADER_BLOB", b"YQBi"),
            ("SWARMMQ_HEADER_LATIN", b"caf\xe9"),
            ("SWARMMQ_KEY", b"anna"),
        ];
        let expected =
            expected.map(|(name, value)| (name.to_owned(), OsString::from_vec(value.to_vec())));
        assert_eq!(variables, expected);
        assert!(variables.iter().all(|(name, _)| describes_message(name)));
        assert!(!describes_message("SWARMMQ_KEYRING"), "commands may use the cluster themselves");
    }
}
