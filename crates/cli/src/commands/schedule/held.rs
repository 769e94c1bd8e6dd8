//! `schedule ADDRESS BODY`: a schedule that ticks while this process holds it.

use std::{convert::Infallible, fmt};

use clap::Args;
use serde_json::json;
use swarmmq_client::{ConnectionState, ProducerOptions, Schedule, SwarmMq, Tick};

use super::ticks::TickArgs;
use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, note, print, print_line},
    parse::rfc3339,
    signals,
};

// The first three are missing only beside a subcommand.
#[derive(Args, Clone, Default, PartialEq, Eq)]
pub(super) struct HeldArgs {
    /// Address to send to, e.g. reports
    #[arg(required = true)]
    address: Option<String>,
    /// The message
    #[arg(required = true)]
    body: Option<String>,
    /// When: five fields as in cron, e.g. '0 9 * * 1-5', or six with the seconds first
    #[arg(long, value_name = "EXPRESSION", required = true)]
    cron: Option<String>,
    /// Name of the schedule. Without it, processes share their ticks if they have the same
    /// expression, time zone, key, headers and body
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    ticks: TickArgs,
}

impl fmt::Debug for HeldArgs {
    /// Omits body and name, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeldArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Sends ticks until a signal.
pub(super) async fn run(args: &HeldArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let [address, body, cron] = [&args.address, &args.body, &args.cron]
        .map(|given| given.as_deref().expect("the parser requires it"));
    let mut message = args.ticks.message(address, body)?;
    message.dedup_key = args.name.clone().map(Into::into);
    if address == "add" {
        note("the address is `add`; a schedule in the cluster is `schedule add NAME ADDRESS BODY`");
    }
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let producer = client.producer(ProducerOptions::default());
    let schedule = producer.every(cron, args.ticks.zone(), message)?;
    tokio::select! {
        biased;
        signal = signals::wait() => signal.map(|()| 0),
        Err(failure) = send_ticks(&client, schedule, address, as_json) => Err(failure),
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
