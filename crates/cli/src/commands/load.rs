//! `load` stores the lines of a file as messages, or moves the backlog of an SQS queue here.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use swarmmq_client::Address;
use swarmmq_dump::{
    input::Input,
    load::{Loaded, load},
    sqs::{Moved, Queue},
};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, counted, note, print, print_line},
    signals,
};

/// Options of `load`.
#[derive(Args, Debug)]
pub(crate) struct LoadArgs {
    /// JSON Lines: a dump, the output of `recv --json`, or {"body": ...}; - for standard input
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    file: Option<PathBuf>,
    /// Move the messages of this queue of Amazon SQS: each is deleted there when it is stored here
    #[arg(long, value_name = "sqs://QUEUE", requires = "to", value_parser = queue_name)]
    from: Option<String>,
    /// The address that gets all messages [default: the one that each line names]
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse)]
    to: Option<Address>,
    /// Store the lines although they were loaded before: once for each label
    #[arg(long, value_name = "TEXT", conflicts_with = "from")]
    label: Option<String>,
}

fn queue_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("sqs://").filter(|name| !name.is_empty() && !name.contains('/'));
    name.map(str::to_owned).ok_or("give sqs:// and the name of a queue, and set AWS_REGION")
}

/// Runs `load`.
pub(crate) async fn run(args: &LoadArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if let Some((name, to)) = args.from.as_ref().zip(args.to.as_ref()) {
        return move_queue(name, to, target, as_json).await;
    }
    let path = args.file.as_deref().filter(|path| *path != Path::new("-"));
    let input = Input::check(path, args.to.clone(), args.label.as_deref().unwrap_or_default())?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let loaded = until_signal(load(&client, input)).await?;
    report(loaded, as_json);
    if loaded.activated > loaded.stored {
        note("this has completed a load that was interrupted");
    } else if loaded.stored == 0 && loaded.present > 0 {
        note("to store these lines once more, give a new --label");
    }
    Ok(0)
}

async fn move_queue(name: &str, to: &Address, target: &Target, as_json: bool) -> Outcomes<u8> {
    let queue = Queue::find(name).await?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let Moved { loaded, left } = until_signal(queue.move_to(&client, to)).await?;
    report(loaded, as_json);
    if left > 0 {
        let message = format!(
            "SQS still counts {} in {name}: they are delayed or hidden, or its count lags",
            counted(left, "message")
        );
        return Err(Failure::new(1, "source_not_empty", message, "run this again in a minute"));
    }
    Ok(0)
}

async fn until_signal<T>(work: impl Future<Output = Outcomes<T>>) -> Outcomes<T> {
    tokio::select! {
        done = work => done,
        _ = signals::wait() => Err(Failure::interrupted(true, "interrupted; a part may be loaded")),
    }
}

fn report(Loaded { stored, present, expired, without_origin, .. }: Loaded, as_json: bool) {
    if expired > 0 {
        note(format!("warning: {expired} had expired, so no group gets them"));
    }
    if without_origin > 0 {
        note(format!(
            "warning: {without_origin} had no space for the header with their earlier id"
        ));
    }
    if as_json {
        print(&json!({"stored": stored, "present": present, "expired": expired}));
    } else if present > 0 {
        print_line(format!(
            "loaded {}; {present} had been loaded before",
            counted(stored, "message")
        ));
    } else {
        print_line(format!("loaded {}", counted(stored, "message")));
    }
}
