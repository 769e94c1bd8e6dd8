//! `recv`: passes messages to the reader of standard output or to a command, and acknowledges those
//! that were taken.

mod exec;
pub(crate) mod guard;
mod job;
mod joining;
mod outputs;
mod peek;
mod print;
mod processes;
pub(crate) mod reply;
mod report;

use std::time::Duration;

use clap::Args;
use swarmmq_client::{
    Address, ConnectionEvents, ConnectionState, Consumer, Error, KeyId, SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::frame::StartAt;
use tokio::time::Instant;

use crate::support::{
    acks::Acks,
    addresses,
    consent::Discard,
    discover::{CLOSE_TIME_MAX, CONNECT_TIME_MAX, Target},
    groups,
    line::Format,
    output::{Failure, Outcomes, note},
    parse,
    signals::Stops,
    writer::{self, Ended, Progress},
};

/// Undecryptable messages that are reported one by one. Further ones are only counted.
const UNOPENED_PRINTED_MAX: u64 = 10;
/// Time after which a client that the cluster rejects gives up. Until then its keyring may be
/// replaced.
const REJECTED_TIME_MAX: Duration = Duration::from_secs(10);
/// Polling interval for keys that messages wait for.
const KEY_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// What to do about a key that does not arrive.
const WITHHELD: &str = "a node lags or withholds it: try another one with --servers; after a restore, `swarmmq access rotate` brings keys back";

/// Arguments of `recv`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RecvArgs {
    /// Addresses to receive from, e.g. shop.orders; 'shop.>' is all below shop, also future ones
    #[arg(required = true, value_name = "ADDRESS")]
    addresses: Vec<String>,
    /// Consumer group, which is created if needed; its consumers share its messages. Without this:
    /// `default`, which is not created beside the address's own groups, or `temporary`
    #[arg(long, conflicts_with = "peek")]
    group: Option<String>,
    /// End after this many messages
    #[arg(short = 'n', long = "number", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    number: Option<u64>,
    /// First message of a new group or of --peek: start, end, a time (2026-01-31T12:00:00Z, seconds
    /// since 1970, -1h), POSITION or after:POSITION
    #[arg(long, value_name = "WHERE", allow_hyphen_values = true, value_parser = parse::start)]
    from: Option<StartAt>,
    #[command(flatten)]
    lifetime: groups::LifetimeArgs,
    #[command(flatten)]
    discard: Discard,
    /// Print messages without taking them, in no group; ends with the last stored message, or after
    /// N
    #[arg(long)]
    peek: bool,
    /// With --peek: print the messages that are not due yet instead
    #[arg(long, requires = "peek", conflicts_with = "from")]
    delayed: bool,
    /// With --peek: wait for further messages; fails if one is deleted before it is printed
    #[arg(long, requires = "peek", conflicts_with = "delayed")]
    follow: bool,
    /// Send what the command prints as the reply to a request, if it exits with 0
    #[arg(long, requires = "exec")]
    reply: bool,
    /// Store what the command prints as the result of the job, if it exits with 0 and the job has a
    /// record
    #[arg(long, requires = "exec")]
    result: bool,
    /// Send what the command prints to this address, with the key of the job: exactly once,
    /// together with the acknowledgement; may be repeated
    #[arg(long, value_name = "ADDRESS", requires = "exec")]
    then: Vec<String>,
    /// Print exactly the bytes of each message, without a line feed after it
    #[arg(long, conflicts_with = "exec")]
    raw: bool,
    /// Run this shell command for each message: the body is its standard input, everything else is
    /// in SWARMMQ_… variables. Exit code 0 acknowledges the message; after any other, it is
    /// redelivered later
    #[arg(long, value_name = "COMMAND", conflicts_with = "peek", value_parser = parse::command)]
    exec: Option<String>,
    /// Number of commands that run at a time
    #[arg(long, value_name = "N", default_value_t = 1, requires = "exec",
        value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    /// Time for running commands to finish after SIGTERM, Ctrl-C or --timeout; after it, they are
    /// stopped and their messages are released
    #[arg(long, value_name = "TIME", default_value = "10s", requires = "exec", value_parser = parse::duration)]
    grace: Duration,
    /// Stop a command that runs for longer than this; it counts as a failed attempt
    #[arg(long, value_name = "TIME", requires = "exec", value_parser = parse::time_limit)]
    job_timeout: Option<Duration>,
    /// End after this time, with exit code 8 if that is before N messages
    #[arg(long, value_name = "S", value_parser = parse::time_limit)]
    timeout: Option<Duration>,
    /// End when no message has arrived for this time, e.g. after the backlog
    #[arg(long, value_name = "TIME", conflicts_with = "peek", value_parser = parse::time_limit)]
    idle_timeout: Option<Duration>,
}

impl RecvArgs {
    fn group(&self) -> &str {
        self.group.as_deref().unwrap_or(SubscribeOptions::default_group(self.lifetime.lifetime()))
    }

    fn parsed_addresses(&self) -> Outcomes<Vec<Address>> {
        self.addresses.iter().map(|text| addresses::address(text)).collect()
    }

    fn format(&self, as_json: bool) -> Outcomes<Format> {
        match (as_json, self.raw) {
            (true, true) => {
                Err(Failure::usage("--raw and --json cannot be combined", "omit one of them"))
            }
            (true, false) => Ok(Format::Json),
            (false, true) => Ok(Format::Raw),
            (false, false) if self.number == Some(1) => Ok(Format::Single),
            (false, false) => Ok(Format::Lines),
        }
    }

    /// Number of messages still wanted after `done`.
    fn left(&self, done: u64) -> u64 {
        self.number.map_or(u64::MAX, |number| number.saturating_sub(done))
    }
}

/// Why `recv` ends.
enum End {
    Enough,
    TimeOut,
    /// No message arrived for the time of `--idle-timeout`.
    Idle,
    Signal,
    ReaderLeft,
}

/// What ends `recv` from outside, or postpones its end.
struct Ends {
    /// When `--timeout` is over.
    until: Option<Instant>,
    stops: Stops,
    connection: ConnectionEvents,
}

/// Returns when the client has a new connection, or its node serves other shards. Time without them
/// does not count as idle.
async fn connected(connection: &mut ConnectionEvents) {
    while let Some(state) = connection.next().await {
        if matches!(state, ConnectionState::Connected { .. } | ConnectionState::Degraded { .. }) {
            return;
        }
    }
    std::future::pending().await
}

/// Outcomes of the messages so far.
#[derive(Default)]
struct Tally {
    /// Messages that the reader took or a command processed.
    done: u64,
    acks: Acks,
    unopened: Unopened,
    /// Number of failed commands, and how the first of them ended.
    failed: u64,
    first_failed: Option<String>,
}

/// Runs `recv`.
pub(crate) async fn run(args: &RecvArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let named = args.parsed_addresses()?;
    if args.peek && (named.len() > 1 || named[0].is_wildcard()) {
        return Err(Failure::usage("--peek reads one address", "`swarmmq address ls` lists them"));
    }
    groups::name(args.group())?;
    args.then.iter().try_for_each(|target| addresses::sendable(target).map(drop))?;
    let format = args.format(as_json)?;
    let until = args.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let connect_time = args.timeout.unwrap_or(CONNECT_TIME_MAX).min(CONNECT_TIME_MAX);
    let stopped = |what: &str| Err(Failure::interrupted(false, format!("interrupted {what}")));
    let mut stops = Stops::watch()?;
    if !args.peek && args.exec.is_none() {
        writer::refuse_closed_output()?;
    }
    if args.peek {
        return tokio::select! {
            biased;
            result = peek::run(args, target, (connect_time, until), format) => result,
            () = stops.next() => stopped("before all messages were printed"),
        };
    }
    let (client, consumer) = tokio::select! {
        biased;
        result = joining::run(args, target, connect_time, until) => result?,
        () = stops.next() => return stopped("before anything was received"),
    };
    let ends = Ends { until, stops, connection: client.connection_events() };
    receive((args, target), client, consumer, ends, format).await
}

async fn receive(
    (args, target): (&RecvArgs, &Target),
    client: SwarmMq,
    consumer: Consumer,
    mut ends: Ends,
    format: Format,
) -> Outcomes<u8> {
    let mut tally = Tally::default();
    let mut open = None;
    let work = async {
        let Some(command) = &args.exec else {
            return print::run(args, open.insert(consumer), &mut ends, format, &mut tally).await;
        };
        let outputs = tokio::select! {
            outputs = outputs::Outputs::new(&client, args) => outputs?,
            () = ends.stops.next() => return Ok(End::Signal),
        };
        let work = job::Work {
            command: command.clone(),
            group: args.group().to_owned(),
            context: target.variables()?,
            as_json: format == Format::Json,
            guard: guard::Guard::start(target, consumer.death_token(), args.group())?,
            outputs,
        };
        exec::run(args, work, consumer, &mut ends, &mut tally).await
    };
    let result = tokio::select! {
        result = work => result,
        rejected = watch_keyring(&client) => Err(rejected),
    };
    // Closing takes a few seconds at most; another signal ends the process at once.
    ends.stops.end_at_next();
    let at_end = client.connection_state();
    tally.acks.finish().await;
    // A rejected client cannot release messages, so closing would only wait for its timeouts.
    if let (Err(failure), ConnectionState::Rejected { .. }) = (&result, &at_end)
        && tally.acks.failed() == 0
    {
        return Err(failure.clone());
    }
    // Messages without an acknowledgement return to the group at once, or, without a connection,
    // when their lease expires.
    if let Some(consumer) = open {
        let _is_late = tokio::time::timeout(CLOSE_TIME_MAX, consumer.close()).await.is_err();
    }
    let left = match result {
        Ok(End::Idle | End::TimeOut) => check_silence(&client, args, at_end).await,
        _ => rejection(at_end),
    };
    let missing_key =
        client.keyring_state().await.ok().and_then(|state| state.missing.first().copied());
    client.close().await;
    if tally.acks.failed() > 0 {
        note(format!(
            "the acknowledgement of {} failed or is unknown; what was processed may be redelivered",
            addresses::messages(tally.acks.failed())
        ));
    }
    conclude(args, result?, tally, left.or(missing_key.map(lacks_key)))
}

/// Finds out why no message has arrived, and says what waits. `None`: every shard of the addresses
/// has responded since, so the silence was theirs and not that of a fault.
///
/// * `at_end`: the state of the connection when the time was over.
async fn check_silence(
    client: &SwarmMq,
    args: &RecvArgs,
    at_end: ConnectionState,
) -> Option<Failure> {
    let why = match at_end {
        ConnectionState::Connected { .. } | ConnectionState::Degraded { .. } => {
            let is_idle = args.idle_timeout.is_some();
            match groups::note_waiting(client, &args.addresses, args.group(), is_idle).await {
                Ok(stall) => return stall,
                Err(error) if Failure::from(error.clone()).exit == 4 => return Some(error.into()),
                Err(error) => Failure::from(error).message,
            }
        }
        ConnectionState::Rejected { error, .. } => return Some(error.into()),
        _ => "the connection was lost".to_owned(),
    };
    let message = format!("more messages may be waiting: {}", why.trim_start_matches("refused: "));
    let hint = "`swarmmq status` shows what to do; then run the command again";
    rejection(client.connection_state()).or(Some(Failure::new(3, "unreachable", message, hint)))
}

/// Why the cluster rejects this client, if it does.
fn rejection(state: ConnectionState) -> Option<Failure> {
    let ConnectionState::Rejected { error, .. } = state else { return None };
    Some(error.into())
}

fn lacks_key(key: KeyId) -> Failure {
    Failure::new(
        4,
        "cannot_open",
        format!("messages were left in the group: they need key epoch {key}"),
        WITHHELD,
    )
}

/// Derives the exit code or failure from the reason for the end and the outcomes.
///
/// * `left`: why messages may be left, although none arrived.
fn conclude(args: &RecvArgs, end: End, tally: Tally, mut left: Option<Failure>) -> Outcomes<u8> {
    let Tally { done, acks, unopened, failed, first_failed } = tally;
    let seen = done + unopened.count;
    if let Some(failure) = acks.into_error().map(Failure::from).or(unopened.into_failure(seen)) {
        return Err(failure);
    }
    if let End::Signal = end {
        return Err(Failure::interrupted(
            false,
            format!("interrupted after {}", addresses::messages(done)),
        ));
    }
    // Jobs are stopped when access is taken away, which is no failure of their command.
    if let Some(refused) = left.take_if(|it| it.exit == 4 && first_failed.is_some()) {
        return Err(refused);
    }
    if let Some(first) = first_failed {
        return Err(Failure::new(
            1,
            "command_failed",
            format!("the command failed in {failed} of {done} runs, the first: {first}"),
            format!(
                "failed messages are redelivered unless they expire; after the last attempt they are dead-lettered, once the nodes have memory for that: `swarmmq dlq ls {}`",
                match &args.addresses[..] {
                    [only] if !only.ends_with('>') => only,
                    _ => "ADDRESS",
                }
            ),
        ));
    }
    match (end, args.number) {
        (End::TimeOut | End::Idle, Some(number)) if done < number => Err(Failure::new(
            8,
            "timeout",
            format!("{done} of {number} messages were processed in time"),
            "use a longer --timeout, or check the backlog with `swarmmq address ls --sort messages`",
        )
        .because(left.as_ref().map(|failure| failure.message.as_str()))),
        (End::TimeOut | End::Idle, None) => left.map_or(Ok(0), Err),
        (End::ReaderLeft, Some(number)) if done < number => Err(Failure::new(
            1,
            "output_closed",
            format!(
                "the reader of the output took {done} of {number} messages and closed it; the others stay in the group"
            ),
            "",
        )),
        _ => Ok(0),
    }
}

/// Prints each missing key that messages wait for, once. Returns if the cluster has
/// rejected this client for [`REJECTED_TIME_MAX`].
async fn watch_keyring(client: &SwarmMq) -> Failure {
    let mut named: Vec<KeyId> = Vec::new();
    let mut rejected_since = None;
    let mut interval = tokio::time::interval(KEY_CHECK_PAUSE);
    loop {
        interval.tick().await;
        let Ok(state) = client.keyring_state().await else { return std::future::pending().await };
        match state.rejected {
            None => rejected_since = None,
            Some(error) => {
                if rejected_since.is_none() {
                    note(format!(
                        "the cluster rejects this client: {error}; waiting for an updated keyring"
                    ));
                }
                if rejected_since.get_or_insert_with(Instant::now).elapsed() >= REJECTED_TIME_MAX {
                    return error.into();
                }
            }
        }
        for key in state.missing {
            if named.contains(&key) {
                continue;
            }
            note(format!(
                "waiting for key epoch {key}: messages need it, and it has not arrived\n  next: {WITHHELD}"
            ));
            named.push(key);
        }
    }
}

/// Received messages that could not be decrypted.
#[derive(Default)]
struct Unopened {
    first: Option<Error>,
    count: u64,
}

impl Unopened {
    fn report(&mut self, outcome: &str, error: Error) {
        self.count += 1;
        if self.count <= UNOPENED_PRINTED_MAX {
            note(format!("{outcome}: {error}"));
        }
        self.first.get_or_insert(error);
    }

    /// Handles an error that arrived instead of a message.
    fn take(&mut self, error: Error) -> Outcomes<()> {
        match error {
            error @ Error::Open { .. } => {
                self.report("dead-lettered", error);
                Ok(())
            }
            error => Err(error.into()),
        }
    }

    fn into_failure(self, seen: u64) -> Option<Failure> {
        let failure = Failure::from(self.first?);
        let message = format!(
            "{} of {seen} messages cannot be decrypted; the first: {}",
            self.count, failure.message
        );
        Some(Failure { message, ..failure })
    }
}

/// Whether the reader of the output has left. Fails if the output cannot be written.
fn closed(progress: Progress) -> Outcomes<bool> {
    match progress.ended {
        None => Ok(false),
        Some(Ended::ReaderLeft | Ended::Stopped) => Ok(true),
        Some(Ended::Failed(error)) => Err(Failure::output(
            error,
            "free disk space or redirect the output, then run the command again; messages that were not written return to the group",
        )),
    }
}

async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}
