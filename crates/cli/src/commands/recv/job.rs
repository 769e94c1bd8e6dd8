//! One run of the command of `recv --exec`: starts it, and stops it when the worker says so.
//!
//! The body is the standard input, as a file in memory, so a command need not read it. Each command
//! has its own process group: Ctrl-C reaches only `recv`, and running commands can finish.
//!
//! Invariant: the guard knows the latest deadline of the job for as long as it runs.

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
use swarmmq_client::{CancelCause, Code, Error, Received};
use swarmmq_protocol::limits::PLAINTEXT_BYTES_MAX;
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

use super::{
    guard::{Guard, Verdict},
    outputs::Outputs,
    processes::{MARKS, Processes},
};
use crate::support::{
    output::{Failure, base64, counted, note},
    parse,
    system::{ends, unnamed_file},
};

/// Time between SIGTERM and SIGKILL for a job that is stopped.
const TERMINATE_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause between two checks that the guard still runs.
const GUARD_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Longest delay of a command by the request for the redrives of its job.
const REDRIVES_TIME_MAX: Duration = Duration::from_secs(5);

/// What the worker wants of a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Orders {
    /// By then its processes must have ended.
    pub(super) deadline: Instant,
    pub(super) cancel: Option<CancelCause>,
}

/// Why a job did not end by itself. Its exit code then says nothing about its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Cancelled(CancelCause),
    /// The command succeeded, but sending its reply ended with this error code.
    Unreplied(&'static str),
    /// The command succeeded, but its output was refused as result or follow-up, with this code.
    Refused(&'static str),
    /// The command succeeded, but this principal may not send its follow-up, or that of any job.
    Forbidden,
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
    pub(super) guard: Guard,
    pub(super) outputs: Outputs,
}

/// Runs the command for one message. Unless it succeeds, all processes that it started have exited
/// when this returns: the message goes to another worker next.
pub(super) async fn run(
    work: &Arc<Work>,
    message: &Received,
    orders: &mut watch::Receiver<Orders>,
) -> io::Result<Exit> {
    let not_run = |stop| Ok(Exit { status: None, stop: Some(stop), duration: Duration::ZERO });
    let reply = match (&work.outputs.replier, message.reply_to()) {
        (Some(_), None) => return not_run(Stop::NoRequest),
        (replier, to) => replier.as_ref().zip(to),
    };
    let redrives = match unless_cancelled(orders, redrives(message)).await {
        Ok(redrives) => redrives,
        Err(cause) => return not_run(Stop::Cancelled(cause)),
    };
    if !work.outputs.are_wanted() {
        return run_command(work, (message, redrives), None, orders).await;
    }
    let mut output = unnamed_file("output")?;
    let exit = run_command(work, (message, redrives), Some(output.try_clone()?), orders).await?;
    if exit.stop.is_some() || exit.code() != Some(0) {
        return Ok(exit);
    }
    let mut body = Vec::new();
    output.rewind()?;
    output.take(PLAINTEXT_BYTES_MAX as u64 + 1).read_to_end(&mut body)?;
    let body = Bytes::from(body);
    let mut stop = match unless_cancelled(orders, work.outputs.hand_in(message, &body)).await {
        Ok(result) => result.err().map(|error| refused(message, error)),
        Err(cause) => Some(Stop::Cancelled(cause)),
    };
    if let Some((replier, to)) = reply.filter(|_| stop.is_none()) {
        match replier.reply(&to, body).await {
            Ok(true) => {}
            Ok(false) => note(format!(
                "message {}: the reply is dropped: its requester has gone, or has filled its share of the nodes",
                message.id
            )),
            Err(error) => stop = Some(Stop::Unreplied(error.code())),
        }
    }
    Ok(Exit { stop, ..exit })
}

/// Awaits `work`, which runs no process, unless the job is cancelled before it is done.
async fn unless_cancelled<T>(
    orders: &mut watch::Receiver<Orders>,
    work: impl Future<Output = T>,
) -> Result<T, CancelCause> {
    let cancelled = async { orders.wait_for(|it| it.cancel.is_some()).await.ok()?.cancel };
    tokio::select! {
        biased;
        done = work => Ok(done),
        Some(cause) = cancelled => Err(cause),
    }
}

/// How often the job has returned from the dead letters. `None`: unknown, which holds no job up.
async fn redrives(message: &Received) -> Option<u32> {
    // Dead letters have no records.
    if message.address.ends_with(".dlq") {
        return None;
    }
    let why = match tokio::time::timeout(REDRIVES_TIME_MAX, message.redrives()).await {
        Ok(Ok(count)) => return Some(count),
        Ok(Err(Error::Failed { code: Code::Version, .. })) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_elapsed) => "the cluster has not responded".to_owned(),
    };
    note(format!("message {}: SWARMMQ_REDRIVES is not set: {why}", message.id));
    None
}

/// What it means for a job that its output was not taken. An outage or a missing rule is no
/// failure of the job.
fn refused(message: &Received, error: Error) -> Stop {
    let failure = Failure::from(error.clone());
    note(format!("message {}: its output was not taken: {}", message.id, failure.message));
    match error {
        Error::Failed { code: Code::NotAllowed, .. } => Stop::Forbidden,
        _ if failure.unknown || failure.exit == 3 => Stop::Cancelled(CancelCause::Stop),
        _ => Stop::Refused(failure.code),
    }
}

async fn run_command(
    work: &Arc<Work>,
    (message, redrives): (&Received, Option<u32>),
    output: Option<File>,
    orders: &mut watch::Receiver<Orders>,
) -> io::Result<Exit> {
    let (begun, mut job) = (Instant::now(), Processes::new());
    // Before the start, so that there is no moment in which only `recv` knows the job.
    work.guard.begin(job, orders.borrow().deadline, &message.address);
    let mut child = work.start((message, redrives), job, output)?;
    let group = Pid::from_child(&child);
    job.group = Some(group);
    let exited = ends(group)?;
    let cancel = tokio::select! {
        biased;
        ready = exited.readable() => ready.map(|_| None)?,
        cause = until_cancelled(orders, &work.guard, job) => Some(cause),
    };
    // What a successful job leaves behind, such as a compressor behind a pipe, may finish.
    if cancel.is_some() || !has_succeeded(group)? {
        let survivors = stop_processes(orders, &work.guard, job).await?;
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
    let cancel = cancel.or(match verdict.await? {
        Verdict::Untouched => None,
        Verdict::Killed => Some(CancelCause::LeaseLost),
        Verdict::GuardGone => Some(CancelCause::Stop),
    });
    // Only now, because the unreaped process keeps the number of its group from being reused.
    let status = Some(child.wait()?);
    Ok(Exit { status, stop: cancel.map(Stop::Cancelled), duration: begun.elapsed() })
}

/// Passes the deadline to the guard, and waits until the orders may have changed.
async fn pass_deadline(orders: &mut watch::Receiver<Orders>, guard: &Guard, job: Processes) {
    guard.watch(job, orders.borrow_and_update().deadline);
    tokio::select! {
        Ok(()) = orders.changed() => {}
        () = tokio::time::sleep(GUARD_CHECK_PAUSE) => {}
    }
}

/// Returns when the job is cancelled, or its guard is gone.
async fn until_cancelled(
    orders: &mut watch::Receiver<Orders>,
    guard: &Guard,
    job: Processes,
) -> CancelCause {
    loop {
        if let Some(cause) = orders.borrow().cancel {
            return cause;
        } else if guard.is_gone() {
            return CancelCause::Stop;
        }
        pass_deadline(orders, guard, job).await;
    }
}

/// Stops all processes of a job by its deadline. Returns how many still run.
async fn stop_processes(
    orders: &mut watch::Receiver<Orders>,
    guard: &Guard,
    job: Processes,
) -> io::Result<usize> {
    let patience = orders.borrow().deadline.duration_since(Instant::now()).min(TERMINATE_TIME_MAX);
    let mut stopping = spawn_blocking(move || job.stop(patience));
    loop {
        tokio::select! {
            survivors = &mut stopping => return Ok(survivors?),
            () = pass_deadline(orders, guard, job) => {}
        }
    }
}

/// Whether a child that has exited did so with code 0. Does not reap it.
fn has_succeeded(child: Pid) -> io::Result<bool> {
    let status = waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    Ok(status.is_some_and(|status| status.exit_status() == Some(0)))
}

impl Work {
    fn start(
        &self,
        (message, redrives): (&Received, Option<u32>),
        job: Processes,
        output: Option<File>,
    ) -> io::Result<Child> {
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
            .env("SWARMMQ_POSITION", message.position().to_string())
            .env("SWARMMQ_PUBLISHED_AT", parse::rfc3339(message.published_at))
            .envs(redrives.map(|count| ("SWARMMQ_REDRIVES", count.to_string())))
            .envs(message.batch().map(|id| ("SWARMMQ_BATCH", id.to_string())))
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
        || matches!(name, "SWARMMQ_REDRIVES" | "SWARMMQ_BATCH")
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
