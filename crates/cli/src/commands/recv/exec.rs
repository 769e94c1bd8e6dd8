//! `recv --exec`: runs one job per message, and settles the message by how the job ended.
//!
//! Invariant: a message is acknowledged only if its job exited by itself with code 0.

use std::{sync::Arc, time::Duration};

use serde::Serialize;
use swarmmq_client::{Code, Consumer, Error, Producer, Received, SettleError};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{
    CLOSE_TIME_MAX, End, Ends, RecvArgs, Tally, connected,
    guard::Guard,
    job::{self, Exit, Phase, Stop, Work},
    sleep_until,
};
use crate::support::{
    line::Format,
    output::{self, Failure, Outcomes, note},
    parse,
    writer::Writer,
};

/// Longest time between the signals that a service manager sends to all processes of a service.
const TOGETHER_TIME_MAX: Duration = Duration::from_millis(100);
/// Exit codes of a shell that cannot run or cannot find a command.
const NOT_RUN: [i32; 2] = [126, 127];
/// Messages for which the command must end with [`NOT_RUN`] before it counts as missing.
pub(super) const NOT_RUN_MAX: u16 = 16;
/// Longest wait for the next of these messages.
const NOT_RUN_TIME_MAX: Duration = Duration::from_secs(1);

/// What happens to the message of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
enum Outcome {
    #[serde(rename = "acknowledged")]
    Acknowledged,
    #[serde(rename = "failed")]
    Failed,
    #[serde(rename = "dead-lettered")]
    DeadLettered,
    #[serde(rename = "given back")]
    GivenBack,
    #[serde(rename = "lease lost")]
    LeaseLost,
    /// The cluster did not confirm the settlement.
    #[serde(rename = "unknown")]
    Unknown,
}

/// How a job ended, and the outcome of its message.
#[derive(Serialize)]
struct Report {
    id: String,
    address: String,
    attempt: u32,
    result: Outcome,
    exit_code: Option<i32>,
    signal: Option<i32>,
    seconds: f64,
    /// How the job failed. `None`: it succeeded, or the worker stopped it.
    #[serde(skip)]
    failure: Option<String>,
    /// Result of the acknowledgement, if the job succeeded.
    #[serde(skip)]
    acknowledged: Option<Result<(), SettleError>>,
}

/// A finished step of a job.
enum Step {
    Exited(Box<Received>, std::io::Result<Exit>),
    Settled(Report),
    /// A message whose job has not started is given back.
    Skipped,
}

/// The jobs of a worker, each from its start until its message is settled.
struct Jobs<'a> {
    work: Arc<Work>,
    phase: watch::Sender<Phase>,
    steps: JoinSet<Step>,
    /// Jobs that ended with [`NOT_RUN`] before any other ended. Either their messages are at fault,
    /// or the command is missing and would dead-letter the whole backlog. The next messages decide.
    undecided: Vec<(Box<Received>, Exit)>,
    /// A job has ended otherwise, which proves that the shell can run the command.
    has_run: bool,
    output: Writer,
    tally: &'a mut Tally,
}

/// Runs jobs until there is a reason to end, then waits for the running ones.
pub(super) async fn run(
    args: &RecvArgs,
    (command, replier, context): (&str, Option<Producer>, Vec<(&'static str, String)>),
    consumer: &mut Consumer,
    ends: &mut Ends,
    format: Format,
    tally: &mut Tally,
) -> Outcomes<End> {
    let work = Work {
        command: command.to_owned(),
        group: args.group().to_owned(),
        context,
        as_json: format == Format::Json,
        timeout: args.job_timeout,
        guard: Guard::start()?,
        replier,
    };
    let mut jobs = Jobs {
        work: Arc::new(work),
        phase: watch::Sender::new(Phase::Working),
        steps: JoinSet::new(),
        undecided: Vec::new(),
        has_run: false,
        output: Writer::for_text()?,
        tally,
    };
    let mut end = jobs.take_messages(args, consumer, ends).await;
    let stops = &mut ends.stops;
    jobs.phase.send_replace(Phase::Finishing);
    let mut grace = std::pin::pin!(tokio::time::sleep(args.grace));
    while !jobs.steps.is_empty() {
        let may_finish = *jobs.phase.borrow() == Phase::Finishing;
        tokio::select! {
            biased;
            Some(step) = jobs.steps.join_next() => {
                let advanced = jobs.advance(step);
                end = end.and_then(|end| advanced.map(|()| end));
            }
            () = stops.next(), if may_finish => { jobs.phase.send_replace(Phase::Stopping); }
            () = &mut grace, if may_finish => { jobs.phase.send_replace(Phase::Stopping); }
        }
    }
    tokio::select! {
        progress = jobs.output.finish() => { super::closed(progress)?; }
        () = stops.next() => {}
    }
    match (end?, jobs.undecided.first()) {
        (End::Signal, _) => Ok(End::Signal),
        (_, Some((_, exit))) => Err(Failure::new(
            2,
            "command_not_run",
            format!("the command cannot be run: {}", describe(exit)),
            "correct --exec; the messages stay in the group. If it is right and they are at fault, end it with `|| exit 1`",
        )),
        (end, None) => Ok(end),
    }
}

impl Jobs<'_> {
    /// Starts a job for each message until there is a reason to end.
    async fn take_messages(
        &mut self,
        args: &RecvArgs,
        consumer: &mut Consumer,
        Ends { until, stops, connection }: &mut Ends,
    ) -> Outcomes<End> {
        // Commands write to the same pipe, so all of them would fail once its reader has left.
        let is_pipe = self.output.is_pipe();
        let mut started = 0;
        let mut quiet_since = Instant::now();
        loop {
            let wants_more = args.left(started) > 0 && self.undecided.len() < NOT_RUN_MAX.into();
            if !wants_more && self.steps.is_empty() {
                return Ok(End::Enough);
            }
            let idle =
                if self.undecided.is_empty() { args.idle_timeout } else { Some(NOT_RUN_TIME_MAX) };
            tokio::select! {
                biased;
                () = stops.next() => return Ok(End::Signal),
                () = sleep_until(*until) => return Ok(End::TimeOut),
                () = connected(connection) => quiet_since = Instant::now(),
                progress = self.output.changed(), if is_pipe => {
                    if progress.ended.is_some() {
                        return Ok(End::ReaderLeft);
                    }
                }
                Some(step) = self.steps.join_next() => {
                    quiet_since = Instant::now();
                    let is_settled = matches!(step, Ok(Step::Settled(_)));
                    started -= u64::from(matches!(step, Ok(Step::Skipped)));
                    self.advance(step)?;
                    if is_settled && self.work.guard.is_gone() {
                        let message = "the process that guards the commands was killed";
                        return Err(Failure::local(message, "start the worker again"));
                    }
                }
                () = sleep_until(idle.and_then(|idle| quiet_since.checked_add(idle))), if self.steps.is_empty() => {
                    return Ok(End::Idle);
                }
                next = consumer.next(), if wants_more && self.steps.len() < args.parallel.into() => {
                    match next.unwrap_or(Err(Error::Closed)) {
                        Ok(message) => {
                            started += 1;
                            self.start(Box::new(message));
                        }
                        Err(error) => self.tally.unopened.take(error)?,
                    }
                }
            }
        }
    }

    fn start(&mut self, message: Box<Received>) {
        let (work, mut phase) = (Arc::clone(&self.work), self.phase.subscribe());
        self.steps.spawn(async move {
            let exit = job::run(&work, &message, &mut phase).await;
            Step::Exited(message, exit)
        });
    }

    /// Starts the next step of a job. Fails if no job can be started.
    fn advance(&mut self, step: Result<Step, tokio::task::JoinError>) -> Outcomes<()> {
        match step.expect("job tasks do not panic and are not cancelled") {
            Step::Exited(_, Err(error)) => {
                return Err(Failure::local(
                    format!("cannot run the command: {error}"),
                    "check the process limits (`ulimit -a`); messages that were not processed return to the group",
                ));
            }
            // It says nothing about whether the command can run.
            Step::Exited(message, Ok(exit))
                if matches!(exit.stop, Some(Stop::NoRequest | Stop::NotStarted)) =>
            {
                self.steps.spawn(settle(message, exit, self.phase.subscribe()));
            }
            Step::Exited(message, Ok(exit)) => {
                let is_not_run = exit.code().is_some_and(|code| NOT_RUN.contains(&code));
                self.has_run |= !is_not_run || exit.stop.is_some();
                self.undecided.push((message, exit));
                if self.has_run {
                    for (message, exit) in self.undecided.drain(..) {
                        self.steps.spawn(settle(message, exit, self.phase.subscribe()));
                    }
                }
            }
            Step::Settled(report) => self.report(report),
            Step::Skipped => {}
        }
        Ok(())
    }

    fn report(&mut self, report: Report) {
        if self.work.as_json {
            let mut line =
                serde_json::to_vec(&report).expect("plain fields can be written to memory");
            line.push(b'\n');
            self.output.write(line);
        }
        let Report { id, attempt, failure, acknowledged, result, .. } = report;
        if failure.is_none() && acknowledged.is_none() && result != Outcome::LeaseLost {
            note(format!("message {id}: its job was stopped; it stays in the group"));
        }
        self.tally.done += u64::from(failure.is_some() || acknowledged.is_some());
        if let Some(how) = failure {
            let next = match result {
                Outcome::DeadLettered => "it is a dead letter now",
                _ => "it is redelivered, unless it was deleted or this was its last attempt",
            };
            note(format!("message {id}, attempt {attempt}: {how}; {next}"));
            self.tally.failed += 1;
            self.tally.first_failed.get_or_insert(how);
        }
        if let Some(result) = acknowledged {
            if let Err(error) = &result {
                note(format!("message {id}: its job is done, but is not acknowledged: {error}"));
            }
            self.tally.acks.settled(result);
        }
    }
}

/// Settles a message by how its job ended.
async fn settle(message: Box<Received>, exit: Exit, mut phase: watch::Receiver<Phase>) -> Step {
    let (exit_code, signal) = (exit.code(), exit.signal());
    let may_be_innocent = || killed_by(exit_code, signal).is_some() || output::is_closed();
    let intended = match exit.stop {
        None if exit_code == Some(0) => Outcome::Acknowledged,
        Some(Stop::LeaseLost) => Outcome::LeaseLost,
        Some(Stop::Shutdown | Stop::NotStarted) => Outcome::GivenBack,
        Some(Stop::NoRequest) => Outcome::DeadLettered,
        None if may_be_innocent() && is_ending(&mut phase).await => Outcome::GivenBack,
        // A timeout counts. Otherwise a job that always hangs would occupy a worker forever.
        None | Some(Stop::Timeout(_) | Stop::Unreplied(_)) => Outcome::Failed,
    };
    let settlement = async {
        match intended {
            Outcome::Acknowledged => message.ack().await,
            Outcome::DeadLettered => message.dead_letter(&describe(&exit)).await,
            Outcome::Failed => message.retry_in(None, &describe(&exit)).await,
            // The cluster may still count a lost lease as ours, for instance after it was down.
            Outcome::LeaseLost | Outcome::GivenBack | Outcome::Unknown => message.release().await,
        }
    };
    let too_late = async {
        // Without its guard, `recv` stops too.
        if exit.stop != Some(Stop::Shutdown) {
            job::stopping(&mut phase).await;
        }
        tokio::time::sleep(CLOSE_TIME_MAX).await;
        Error::Unknown { code: Code::Deadline, message: "no answer before `recv` stopped".into() }
    };
    let settled = tokio::select! {
        biased;
        settled = settlement => settled,
        error = too_late => Err(error),
    };
    // If that has failed, the message returns with the end of its lease.
    if exit.stop == Some(Stop::NotStarted) {
        return Step::Skipped;
    }
    let result = match &settled {
        Err(Error::LeaseLost) => Outcome::LeaseLost,
        Err(_) if intended != Outcome::LeaseLost => Outcome::Unknown,
        _ => intended,
    };
    Step::Settled(Report {
        id: message.id.to_string(),
        address: message.address,
        attempt: message.attempt,
        result,
        exit_code,
        signal,
        seconds: exit.duration.as_secs_f64(),
        failure: matches!(intended, Outcome::Failed | Outcome::DeadLettered | Outcome::LeaseLost)
            .then(|| describe(&exit)),
        acknowledged: (intended == Outcome::Acknowledged).then_some(settled),
    })
}

/// Whether `recv` is stopping.
///
/// Whatever stops `recv` may reach the command first, as the exit of the reader of their output
/// does. This waits [`TOGETHER_TIME_MAX`] for it.
async fn is_ending(phase: &mut watch::Receiver<Phase>) -> bool {
    let ending = async { phase.wait_for(|phase| *phase != Phase::Working).await.is_ok() };
    tokio::time::timeout(TOGETHER_TIME_MAX, ending).await.unwrap_or(false)
}

/// The signal that ended a command. A shell reports it as exit code 128 plus the signal.
fn killed_by(exit_code: Option<i32>, signal: Option<i32>) -> Option<i32> {
    signal.or_else(|| exit_code.map(|code| code - 128).filter(|signal| (1..=64).contains(signal)))
}

/// Describes the end of a job. Dead letters carry this text as their reason.
fn describe(exit: &Exit) -> String {
    let (exit_code, signal) = (exit.code(), exit.signal());
    match (exit.stop, exit_code, killed_by(exit_code, signal)) {
        (Some(Stop::Timeout(time)), ..) => format!("timed out after {}", parse::time_span(time)),
        (Some(Stop::Unreplied(code)), ..) => format!("its reply was not confirmed: {code}"),
        (Some(Stop::NoRequest), ..) => "no request".to_owned(),
        (Some(Stop::LeaseLost), ..) => "stopped, because its lease was lost".to_owned(),
        (_, Some(code), Some(signal)) => format!("exit code {code}, killed by signal {signal}"),
        (_, Some(code), None) => format!("exit code {code}"),
        (_, None, Some(signal)) => format!("killed by signal {signal}"),
        (_, None, None) => "ended without an exit code".to_owned(),
    }
}
