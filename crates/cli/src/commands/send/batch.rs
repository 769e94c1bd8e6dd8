//! `send --batch`: all messages of the command become one batch of jobs, with its callbacks.

use std::time::Duration;

use clap::Args;
use swarmmq_client::{Callbacks, JobBatch, Message, Producer, SwarmMq};

use super::{SendArgs, bodies::Bodies};
use crate::support::{
    addresses,
    output::{Failure, Outcomes, note, print_line},
    signals::Stops,
    waiting,
};

/// Longest wait for the cluster to confirm that an unfinished batch has failed.
const GIVE_UP_TIME_MAX: Duration = Duration::from_secs(2);

/// Options of a batch.
#[derive(Args, Clone)]
#[group(conflicts_with = "dedup_key")]
pub(super) struct BatchArgs {
    /// Make all messages one batch of jobs, and print its id for `swarmmq batch show`
    #[arg(long)]
    batch: bool,
    /// Make them a batch, and send this message once when all its jobs have succeeded
    #[arg(long, value_name = "ADDRESS[=BODY]")]
    on_success: Option<String>,
    /// Make them a batch, and send this message once when the first job is dead, expired or
    /// cancelled, or if not all of them could be sent
    #[arg(long, value_name = "ADDRESS[=BODY]")]
    on_failure: Option<String>,
}

impl BatchArgs {
    /// `None`: the messages are no batch.
    pub(super) fn callbacks(&self) -> Outcomes<Option<Callbacks>> {
        let mut callbacks = Callbacks::default();
        callbacks.on_success = self.on_success.as_deref().map(callback).transpose()?;
        callbacks.on_failure = self.on_failure.as_deref().map(callback).transpose()?;
        Ok((self.batch || callbacks != Callbacks::default()).then_some(callbacks))
    }
}

fn callback(text: &str) -> Outcomes<Message> {
    let (address, body) = text.split_once('=').unwrap_or((text, ""));
    addresses::sendable(address)?;
    Ok(Message::new(address, body.to_owned()))
}

/// Sends all `bodies` as one batch. It fails unless each of them is stored.
pub(super) async fn run(
    args: &SendArgs,
    (client, producer): (&SwarmMq, &Producer),
    (bodies, callbacks): (Bodies, Callbacks),
    as_json: bool,
) -> Outcomes<()> {
    let batch = producer.batch(callbacks).await?;
    let (id, mut stops) = (batch.id(), Stops::watch()?);
    let closed = async { Ok(fill(args, batch, bodies).await?.close().await?) };
    let closed: Outcomes<_> = tokio::select! {
        biased;
        () = stops.next() => Err(Failure::interrupted(true, "interrupted")),
        closed = closed => closed,
    };
    let info = match closed {
        Ok(info) => info,
        Err(failure) => {
            stops.end_at_next();
            // The dropped batch reports its failure in the background.
            let ended = tokio::time::timeout(GIVE_UP_TIME_MAX, client.wait_for_batch(id)).await;
            let state = match ended {
                Ok(Ok(info)) => format!("batch {id} has {}", info.state.name()),
                _ => format!("batch {id} fails within 30 s, unless it was closed"),
            };
            let message = format!("{}; {state}; jobs that were stored still run", failure.message);
            let hint = match failure.exit {
                130 => format!("`swarmmq batch show {id}` counts those that have ended"),
                _ => failure.hint,
            };
            return Err(Failure { message, hint, unknown: true, ..failure });
        }
    };
    let count = addresses::messages(info.total.unwrap_or_default());
    let sent = format!("sent {count} to {} as batch {id}", args.address);
    match (as_json, args.job.wait) {
        (true, _) => waiting::print_batch(&info, true),
        (false, true) => note(sent),
        (false, false) => print_line(sent),
    }
    if args.job.wait {
        waiting::for_batch(client, id, args.job.timeout, as_json).await?;
    }
    Ok(())
}

async fn fill(args: &SendArgs, mut batch: JobBatch, mut bodies: Bodies) -> Outcomes<JobBatch> {
    while let Some((place, body)) = bodies.next().await {
        let body = body.map_err(|failure| Failure {
            message: format!("{place}: {}", failure.message),
            ..failure
        })?;
        batch.send(args.message(body)).await?;
    }
    Ok(batch)
}
