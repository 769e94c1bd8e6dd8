//! `recv --exec`: runs a command for each job that the client's worker starts, and decides when
//! `recv` has had enough.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use swarmmq_client::{
    CancelCause, Code, Consumer, Error, JobEvent, JobId, Jobs, Received, Settlement, WorkerConfig,
};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{
    CLOSE_TIME_MAX, End, Ends, RecvArgs, Tally, connected,
    job::{self, Exit, Orders, Stop, Work},
    report::{Outcome, Report, describe, killed_by},
    sleep_until,
};
use crate::support::{
    output::{self, Failure, Outcomes, note},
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

/// A job whose command runs.
struct Running {
    message: Arc<Received>,
    orders: watch::Sender<Orders>,
}

/// The commands of a worker, each from its start until its message is settled.
struct Commands<'a> {
    args: &'a RecvArgs,
    jobs: Jobs,
    work: Arc<Work>,
    tasks: JoinSet<(JobId, io::Result<Exit>)>,
    running: BTreeMap<JobId, Running>,
    /// Jobs that ended with [`NOT_RUN`] before any other ended. Either their messages are at fault,
    /// or the command is missing and would dead-letter the whole backlog. The next messages decide.
    undecided: BTreeMap<JobId, Report>,
    /// How the first of them ended.
    not_run: Option<String>,
    /// A job has ended otherwise, which proves that the shell can run the command.
    has_run: bool,
    settling: BTreeMap<JobId, Report>,
    /// Jobs whose results the worker has got.
    finished: u64,
    /// Why `recv` ends. `None`: it starts new jobs.
    end: Option<Outcomes<End>>,
    /// That is the end of its guard, and no signal has arrived since.
    has_lost_guard: bool,
    is_ending: watch::Sender<bool>,
    output: Writer,
    tally: &'a mut Tally,
}

/// Runs jobs until there is a reason to end, waits for the running ones, and closes the consumer.
pub(super) async fn run(
    args: &RecvArgs,
    work: Work,
    consumer: Consumer,
    ends: &mut Ends,
    tally: &mut Tally,
) -> Outcomes<End> {
    let config = WorkerConfig {
        slots: args.left(0).min(args.parallel.into()) as u32,
        grace: args.grace,
        job_timeout: args.job_timeout,
        cleanup: None,
    };
    let mut commands = Commands {
        args,
        output: Writer::for_text()?,
        jobs: consumer.jobs(config),
        work: Arc::new(work),
        tasks: JoinSet::new(),
        running: BTreeMap::new(),
        undecided: BTreeMap::new(),
        not_run: None,
        has_run: false,
        settling: BTreeMap::new(),
        finished: 0,
        end: None,
        has_lost_guard: false,
        is_ending: watch::Sender::new(false),
        tally,
    };
    commands.serve(ends).await;
    for report in std::mem::take(&mut commands.settling).into_values() {
        let message = "no answer before `recv` stopped".into();
        commands.report(report.settled(Err(Error::Unknown { code: Code::Deadline, message })));
    }
    tokio::select! {
        progress = commands.output.finish() => { super::closed(progress)?; }
        () = ends.stops.next() => {}
    }
    match (commands.end.expect("only that stops the worker")?, commands.not_run) {
        (End::Signal, _) => Ok(End::Signal),
        (_, Some(how)) if !commands.has_run => Err(Failure::new(
            2,
            "command_not_run",
            format!("the command cannot be run: {how}"),
            "correct --exec; the messages stay in the group. If it is right and they are at fault, end it with `|| exit 1`",
        )),
        (end, _) => Ok(end),
    }
}

impl Commands<'_> {
    /// Serves the worker until it has ended. A signal or [`CLOSE_TIME_MAX`] cuts its closing short.
    async fn serve(&mut self, Ends { until, stops, connection }: &mut Ends) {
        // Commands write to the same pipe, so all of them would fail once its reader has left.
        let is_pipe = self.output.is_pipe();
        let mut quiet_since = Instant::now();
        let mut closed_by = None;
        loop {
            let is_quiet = self.running.is_empty() && self.settling.is_empty();
            let undecided = self.undecided.len() as u64;
            if is_quiet
                && (self.args.left(self.finished + undecided) == 0
                    || undecided >= NOT_RUN_MAX.into())
            {
                self.stop(Ok(End::Enough));
            }
            let is_working = self.end.is_none();
            if !is_working && self.running.is_empty() {
                closed_by.get_or_insert_with(|| Instant::now() + CLOSE_TIME_MAX);
            }
            let idle = if undecided == 0 { self.args.idle_timeout } else { Some(NOT_RUN_TIME_MAX) };
            let idle_at = idle.and_then(|idle| quiet_since.checked_add(idle));
            tokio::select! {
                biased;
                () = stops.next() => match (is_working, self.running.is_empty()) {
                    (true, _) => self.stop(Ok(End::Signal)),
                    // A signal to all processes of a service can reach the guard first.
                    (false, _) if self.has_lost_guard => {
                        self.has_lost_guard = false;
                        self.end = Some(Ok(End::Signal));
                    }
                    (false, false) => self.jobs.stop_now(),
                    (false, true) => return,
                },
                () = sleep_until(*until), if is_working => self.stop(Ok(End::TimeOut)),
                () = connected(connection) => quiet_since = Instant::now(),
                progress = self.output.changed(), if is_pipe && is_working => {
                    if progress.ended.is_some() {
                        self.stop(Ok(End::ReaderLeft));
                    }
                }
                Some(exited) = self.tasks.join_next() => {
                    quiet_since = Instant::now();
                    let (job, exit) = exited.expect("job tasks do not panic and are not cancelled");
                    self.on_exit(job, exit);
                }
                event = self.jobs.next() => {
                    quiet_since = Instant::now();
                    if let JobEvent::Ended(result) = event {
                        return result.unwrap_or_else(|error| self.stop(Err(error.into())));
                    }
                    self.on_event(event);
                }
                () = sleep_until(closed_by) => return,
                () = sleep_until(idle_at), if is_quiet && is_working => self.stop(Ok(End::Idle)),
            }
        }
    }

    /// Starts no more jobs. The first reason counts, unless a later one is a failure.
    fn stop(&mut self, end: Outcomes<End>) {
        if self.end.as_ref().is_none_or(|first| first.is_ok() && end.is_err()) {
            self.end = Some(end);
            self.is_ending.send_replace(true);
            self.jobs.stop();
            self.give_back_undecided();
        }
    }

    fn give_back_undecided(&mut self) {
        for job in std::mem::take(&mut self.undecided).into_keys() {
            self.jobs.finish(job, Settlement::RELEASE);
        }
    }

    fn on_event(&mut self, event: JobEvent) {
        match event {
            JobEvent::Start { job, message, deadline } => self.start(job, message, deadline),
            JobEvent::Deadline(job, deadline) => {
                self.order(job, |orders| orders.deadline = deadline)
            }
            JobEvent::Cancel(job, cause) => self.cancel(job, cause),
            JobEvent::Settled { job, result, .. } => {
                if let Some(report) = self.settling.remove(&job) {
                    self.report(report.settled(result));
                }
            }
            JobEvent::Skipped(error) => self.tally.unopened.report("dead-lettered", error),
            JobEvent::Abandon(_) | JobEvent::Ended(_) => {}
        }
    }

    fn cancel(&self, job: JobId, cause: CancelCause) {
        // Its report waits for the cluster, which may be down for long.
        if let (Some(running), CancelCause::LeaseLost) = (self.running.get(&job), cause) {
            note(format!(
                "message {}: stopping its job, because its lease ends",
                running.message.id
            ));
        }
        self.order(job, |orders| orders.cancel = Some(cause));
    }

    fn order(&self, job: JobId, change: impl FnOnce(&mut Orders)) {
        if let Some(running) = self.running.get(&job) {
            running.orders.send_modify(change);
        }
    }

    fn start(&mut self, job: JobId, message: Arc<Received>, deadline: Instant) {
        let (orders, mut received_orders) = watch::channel(Orders { deadline, cancel: None });
        self.running.insert(job, Running { message: Arc::clone(&message), orders });
        let (work, is_ending) = (Arc::clone(&self.work), self.is_ending.subscribe());
        self.tasks.spawn(async move {
            let mut exit = job::run(&work, &message, &mut received_orders).await;
            if let Ok(exit) = &mut exit
                && is_stopped_with_recv(exit, is_ending).await
            {
                exit.stop = Some(Stop::Cancelled(CancelCause::Stop));
            }
            (job, exit)
        });
    }

    fn on_exit(&mut self, job: JobId, exit: io::Result<Exit>) {
        let Running { message, orders } = self.running.remove(&job).expect("it was started");
        let mut exit = match exit {
            Ok(exit) => exit,
            Err(error) => {
                self.jobs.finish(job, Settlement::RELEASE);
                return self.stop(Err(Failure::local(
                    format!("cannot run the command: {error}"),
                    "check the process limits (`ulimit -a`); messages that were not processed return to the group",
                )));
            }
        };
        // The worker ignores the result of a job that it has cancelled meanwhile.
        exit.stop = orders.borrow().cancel.map(Stop::Cancelled).or(exit.stop);
        if exit.stop == Some(Stop::Forbidden) {
            // First, or the job would come again at once.
            self.stop(Err(Failure::new(
                4,
                Code::NotAllowed.text(),
                "this principal may not send to an address of --then, or may not create it",
                "let an administrator create it, or add the rule; the messages stay in the group",
            )));
        }
        let report = Report::new(&message, &exit);
        let is_not_run =
            exit.stop.is_none() && exit.code().is_some_and(|code| NOT_RUN.contains(&code));
        self.has_run |= !is_not_run && exit.status.is_some();
        if is_not_run && !self.has_run {
            self.not_run.get_or_insert_with(|| describe(&exit));
            self.undecided.insert(job, report);
            self.jobs.defer_result(job);
            self.set_slots();
        } else {
            let decided = self.undecided.extract_if(.., |_, _| self.has_run);
            for (job, report) in Vec::from_iter(decided).into_iter().chain([(job, report)]) {
                self.finish(job, report);
            }
        }
        if self.work.guard.is_gone() && self.end.is_none() {
            self.has_lost_guard = true;
            let message = "the process that guards the commands was killed";
            self.stop(Err(Failure::local(message, "start the worker again")));
        }
        if self.end.is_some() {
            self.give_back_undecided();
        }
    }

    fn finish(&mut self, job: JobId, report: Report) {
        self.finished += 1;
        // First, or the free slot could fetch a message too many.
        self.set_slots();
        self.jobs.finish(job, report.settlement());
        self.settling.insert(job, report);
    }

    /// An undecided job has a slot of the worker, but runs no command.
    fn set_slots(&mut self) {
        let undecided = self.undecided.len() as u64;
        let free = if undecided < NOT_RUN_MAX.into() { self.args.parallel.into() } else { 0 };
        self.jobs.set_slots(self.args.left(self.finished).min(undecided + free) as u32);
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
                // This cluster takes no result, so every further job would fail too.
                if matches!(error, Error::Failed { code: Code::Version, .. }) {
                    self.stop(Err(error.clone().into()));
                }
            }
            self.tally.acks.settled(result);
        }
    }
}

/// Whether a command has failed for the reason for which `recv` stops.
///
/// Whatever stops `recv` may reach the command first, as the exit of the reader of their output
/// does. This waits [`TOGETHER_TIME_MAX`] for it.
async fn is_stopped_with_recv(exit: &Exit, mut is_ending: watch::Receiver<bool>) -> bool {
    let may_be_innocent = || killed_by(exit.code(), exit.signal()).is_some() || output::is_closed();
    if exit.stop.is_some() || exit.code() == Some(0) || !may_be_innocent() {
        return false;
    }
    let ending = async { is_ending.wait_for(|is_ending| *is_ending).await.is_ok() };
    tokio::time::timeout(TOGETHER_TIME_MAX, ending).await.unwrap_or(false)
}
