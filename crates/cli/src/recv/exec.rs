//! `recv --exec`: runs one process per message and acknowledges the message if it exits with code
//! 0.
//!
//! The body is the standard input, as a file in memory, so a command need not read it. Each command
//! has its own process group: Ctrl-C reaches only `recv`, and running commands can finish.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::File,
    io::{Seek, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            ffi::OsStringExt,
            process::{CommandExt, ExitStatusExt},
        },
    },
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open},
};
use serde::Serialize;
use swarmmq_client::{Consumer, Error, Received, SettleError};
use tokio::{io::unix::AsyncFd, sync::watch, task::JoinSet, time::Instant};

use super::{End, RecvArgs, Tally, guard::Guard, line::Format, sleep_until};
use crate::{
    output::{Failure, Outcomes, base64, note},
    parse,
    signals::Stops,
    writer::Writer,
};

/// Time between SIGTERM and SIGKILL for a command that is stopped.
const TERMINATE_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest time between the signals that a service manager sends to all processes of a service.
const TOGETHER_TIME_MAX: Duration = Duration::from_millis(100);
/// Exit codes of a shell that cannot run or cannot find a command.
const NOT_RUN: [i32; 2] = [126, 127];

/// What happens to running commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Working,
    /// No new commands start; running ones may finish. One that is killed from outside now is not
    /// at fault.
    Finishing,
    /// Running commands are stopped.
    Stopping,
}

/// State that all commands share.
struct Work {
    command: String,
    group: String,
    /// Standard output is for JSON, so the output of commands goes to standard error.
    as_json: bool,
    /// Set once a command has run, which proves that the shell can find it.
    has_run: AtomicBool,
    guard: Guard,
}

/// How a command ended, and the outcome of its message.
#[derive(Serialize)]
struct Report {
    id: String,
    address: String,
    attempt: u32,
    result: &'static str,
    exit_code: Option<i32>,
    signal: Option<i32>,
    seconds: f64,
    #[serde(skip)]
    settled: Result<(), SettleError>,
}

/// Runs commands until there is a reason to end, then waits for the running ones.
pub(super) async fn run(
    args: &RecvArgs,
    command: &str,
    consumer: &mut Consumer,
    (until, stops): (Option<Instant>, &mut Stops),
    format: Format,
    tally: &mut Tally,
) -> Outcomes<End> {
    let as_json = format == Format::Json;
    let (command, group, guard) = (command.to_owned(), args.group.clone(), Guard::start()?);
    let work = Arc::new(Work { command, group, as_json, has_run: AtomicBool::new(false), guard });
    let phase = watch::Sender::new(Phase::Working);
    // Commands write to the same pipe, so all of them would fail once its reader has left.
    let mut output = Writer::for_text()?;
    let is_pipe = output.is_pipe();
    let mut jobs = JoinSet::new();
    let mut started = 0;
    let mut quiet_since = Instant::now();
    let mut end = loop {
        if args.left(started) == 0 && jobs.is_empty() {
            break Ok(End::Enough);
        }
        tokio::select! {
            biased;
            () = stops.next() => break Ok(End::Signal),
            () = sleep_until(until) => break Ok(End::TimeOut),
            progress = output.changed(), if is_pipe => {
                if progress.ended.is_some() {
                    break Ok(End::ReaderLeft);
                }
            }
            Some(ended) = jobs.join_next() => {
                quiet_since = Instant::now();
                if let Err(failure) = tally.report(ended, as_json.then_some(&mut output)) {
                    break Err(failure);
                }
            }
            () = sleep_until(args.idle_timeout.map(|idle| quiet_since + idle)), if jobs.is_empty() => {
                break Ok(End::Idle);
            }
            next = consumer.next(), if args.left(started) > 0 && jobs.len() < args.parallel.into() => {
                let message = match next.unwrap_or(Err(Error::Closed)) {
                    Ok(message) => message,
                    Err(error) => match tally.unopened.take(error, started > 0) {
                        Ok(()) => continue,
                        Err(failure) => break Err(failure),
                    },
                };
                started += 1;
                jobs.spawn(work_on(message, Arc::clone(&work), phase.subscribe()));
            }
        }
    };
    phase.send_replace(Phase::Finishing);
    let mut grace = std::pin::pin!(tokio::time::sleep(args.grace));
    while !jobs.is_empty() {
        let may_finish = *phase.borrow() == Phase::Finishing;
        tokio::select! {
            biased;
            Some(ended) = jobs.join_next() => {
                let reported = tally.report(ended, as_json.then_some(&mut output));
                end = end.and_then(|end| reported.map(|()| end));
            }
            () = stops.next(), if may_finish => { phase.send_replace(Phase::Stopping); }
            () = &mut grace, if may_finish => { phase.send_replace(Phase::Stopping); }
        }
    }
    tokio::select! {
        _ = output.finish() => {}
        () = stops.next() => {}
    }
    end
}

impl Tally {
    /// Records the end of a command. Fails if commands cannot be run at all.
    fn report(
        &mut self,
        ended: Result<Outcomes<Report>, tokio::task::JoinError>,
        output: Option<&mut Writer>,
    ) -> Outcomes<()> {
        let report = ended.expect("command tasks do not panic and are not cancelled")?;
        let Report { id, attempt, .. } = &report;
        if report.result == "retried" {
            let how = how_it_ended(report.exit_code, report.signal);
            note(format!(
                "message {id}, attempt {attempt}: {how}; it is redelivered, unless this was its last attempt"
            ));
            self.failed += 1;
            self.first_failed.get_or_insert(how);
        }
        self.done += u64::from(report.result != "given back");
        if let Some(output) = output {
            let mut line =
                serde_json::to_vec(&report).expect("plain fields can be written to memory");
            line.push(b'\n');
            output.write(line);
        }
        self.acks.settled(report.settled);
        Ok(())
    }
}

/// Runs the command for one message and settles the message by its exit code. The client extends
/// the lease meanwhile.
async fn work_on(
    message: Received,
    work: Arc<Work>,
    mut phase: watch::Receiver<Phase>,
) -> Outcomes<Report> {
    let begun = Instant::now();
    let status = match work.start(&message) {
        Ok(child) => wait(child, &mut phase, &work.guard).await,
        Err(error) => Err(error),
    };
    let status = status.map_err(|error| {
        let hint =
            "check the process limits (`ulimit -a`); messages that were not processed return to the group";
        Failure::local(format!("cannot run the command: {error}"), hint)
    })?;
    let (exit_code, signal) = (status.code(), status.signal());
    if exit_code.is_some_and(|code| NOT_RUN.contains(&code))
        && !work.has_run.load(Ordering::Relaxed)
    {
        // A missing command would dead-letter the whole backlog.
        let message = format!("the command cannot be run: {}", how_it_ended(exit_code, signal));
        return Err(Failure::new(
            2,
            "command_not_run",
            message,
            "correct --exec; the message stays in the group",
        ));
    }
    work.has_run.store(true, Ordering::Relaxed);
    let (result, settled) = if exit_code == Some(0) {
        ("acknowledged", message.ack().await)
    } else if killed_by(exit_code, signal).is_some() && is_ending(&mut phase).await {
        ("given back", message.release().await)
    } else {
        ("retried", message.retry_in(None, &how_it_ended(exit_code, signal)).await)
    };
    Ok(Report {
        id: message.id.to_string(),
        address: message.address,
        attempt: message.attempt,
        result,
        exit_code,
        signal,
        seconds: begun.elapsed().as_secs_f64(),
        settled,
    })
}

/// Whether `recv` is stopping.
///
/// A service manager stops all processes of a service at once, so the command may end before `recv`
/// gets its own signal. This waits [`TOGETHER_TIME_MAX`] for it.
async fn is_ending(phase: &mut watch::Receiver<Phase>) -> bool {
    let ending = async { phase.wait_for(|phase| *phase != Phase::Working).await.is_ok() };
    tokio::time::timeout(TOGETHER_TIME_MAX, ending).await.unwrap_or(false)
}

/// The signal that ended a command. A shell reports it as exit code 128 plus the signal.
fn killed_by(exit_code: Option<i32>, signal: Option<i32>) -> Option<i32> {
    signal.or_else(|| exit_code.map(|code| code - 128).filter(|signal| (1..=64).contains(signal)))
}

/// Describes the end of a command. Dead letters carry this text as their reason.
fn how_it_ended(exit_code: Option<i32>, signal: Option<i32>) -> String {
    match (exit_code, signal) {
        (Some(code), _) => match killed_by(exit_code, None) {
            Some(signal) => format!("exit code {code}, killed by signal {signal}"),
            None => format!("exit code {code}"),
        },
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => "ended without an exit code".to_owned(),
    }
}

impl Work {
    fn start(&self, message: &Received) -> std::io::Result<Child> {
        let mut body = File::from(memfd_create("message", MemfdFlags::CLOEXEC)?);
        body.write_all(&message.body)?;
        body.rewind()?;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(&self.command).stdin(body).process_group(0);
        if self.as_json {
            command.stdout(Stdio::from(std::io::stderr().as_fd().try_clone_to_owned()?));
        }
        // If another `recv --exec` started this one, the variables of its message must not leak
        // into commands.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(describes_message) {
                command.env_remove(name);
            }
        }
        command
            .env("SWARMMQ_ID", message.id.to_string())
            .env("SWARMMQ_ADDRESS", &message.address)
            .env("SWARMMQ_GROUP", &self.group)
            .env("SWARMMQ_ATTEMPT", message.attempt.to_string())
            .env("SWARMMQ_SHARD", message.shard.0.to_string())
            .env("SWARMMQ_OFFSET", message.offset.0.to_string())
            .env("SWARMMQ_PUBLISHED_AT", parse::rfc3339(message.published_at))
            .envs(sealed_variables(message.key.as_ref(), &message.headers));
        if !message.dead_reason.is_empty() {
            command.env("SWARMMQ_DEAD_REASON", &message.dead_reason);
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

/// Waits for a command to end. Stops it in [`Phase::Stopping`].
async fn wait(
    mut child: Child,
    phase: &mut watch::Receiver<Phase>,
    guard: &Guard,
) -> std::io::Result<ExitStatus> {
    let group = Pid::from_child(&child);
    guard.began(group);
    let ended = ends(group)?;
    tokio::select! {
        biased;
        ready = ended.readable() => { drop(ready?); }
        true = async { phase.wait_for(|phase| *phase == Phase::Stopping).await.is_ok() } => {
            // Fails only if the whole process group has ended already.
            let _gone = kill_process_group(group, Signal::TERM).is_err();
            if tokio::time::timeout(TERMINATE_TIME_MAX, ended.readable()).await.is_err() {
                let _gone = kill_process_group(group, Signal::KILL).is_err();
                drop(ended.readable().await?);
            }
        }
    }
    guard.ended(group);
    child.wait()
}

/// A descriptor that becomes readable when the process ends.
fn ends(process: Pid) -> std::io::Result<AsyncFd<OwnedFd>> {
    let process = pidfd_open(process, PidfdFlags::NONBLOCK)?;
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an `OwnedFd` meets all of its conditions"
    )]
    AsyncFd::new(process)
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
