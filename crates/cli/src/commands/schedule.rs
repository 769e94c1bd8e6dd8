//! `schedule`: sends a message at every tick of a cron expression.

use std::{convert::Infallible, fmt, time::Duration};

use clap::Args;
use serde_json::json;
use swarmmq_client::{
    ConnectionState, Message, Priority, ProducerOptions, Schedule, SwarmMq, Tick,
};

use crate::support::{
    addresses,
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, note, print, print_line},
    parse::{self, rfc3339},
    signals,
};

/// Arguments of `schedule`.
#[derive(Args, Clone)]
pub(crate) struct ScheduleArgs {
    /// Address to send to, e.g. reports
    address: String,
    /// The message
    body: String,
    /// When: five fields as in cron, e.g. '0 9 * * 1-5', or six with the seconds first
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    /// Time zone of the expression, e.g. Europe/Berlin
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    /// Name of the schedule. Without it, processes share their ticks if they have the same
    /// expression, time zone, key, headers and body
    #[arg(long)]
    name: Option<String>,
    /// Key of the messages
    #[arg(long)]
    key: Option<String>,
    /// Header, encrypted together with the message; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse::header)]
    headers: Vec<(String, String)>,
    /// Let each message expire this long after its tick, unless a consumer has it by then
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    ttl: Option<Duration>,
    /// high, normal or low; for addresses with order `key` or `none`
    #[arg(long, default_value = "normal", value_parser = parse::priority)]
    priority: Priority,
}

impl fmt::Debug for ScheduleArgs {
    /// Omits body, key and headers, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduleArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Runs `schedule`, until a signal.
pub(crate) async fn run(args: &ScheduleArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    addresses::sendable(&args.address)?;
    let mut message = Message::new(&args.address, args.body.clone()).priority(args.priority);
    (message.key, message.dedup_key) =
        (args.key.clone().map(Into::into), args.name.clone().map(Into::into));
    message.headers.extend(args.headers.iter().map(|(name, it)| (name.clone(), it.clone().into())));
    message.delivery.ttl = args.ttl;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let producer = client.producer(ProducerOptions::default());
    let schedule = producer.every(&args.cron, &args.time_zone, message)?;
    tokio::select! {
        biased;
        signal = signals::wait() => signal.map(|()| 0),
        Err(failure) = send_ticks(&client, schedule, &args.address, as_json) => Err(failure),
    }
}

async fn send_ticks(
    client: &SwarmMq,
    mut schedule: Schedule,
    address: &str,
    as_json: bool,
) -> Outcomes<Infallible> {
    note(format!("the first tick is at {}", rfc3339(schedule.upcoming().await?)));
    loop {
        match schedule.next().await? {
            Tick::Stored(at, it) if as_json => print(&json!({
                "tick": rfc3339(at), "id": it.id.to_string(), "address": address, "duplicate": it.duplicate,
            })),
            Tick::Stored(at, it) if it.duplicate => {
                print_line(format!("{} was stored already", rfc3339(at)))
            }
            Tick::Stored(at, it) => print_line(format!("{} stored as {}", rfc3339(at), it.id)),
            tick => match client.connection_state() {
                // A client that is locked out waits for a new keyring.
                ConnectionState::Rejected { error, .. } => return Err(error.into()),
                _ => tick.warning().into_iter().for_each(note),
            },
        }
    }
}
