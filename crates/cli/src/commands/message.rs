//! `message`: shows, cancels, runs and redrives one message, by its id or its name.

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use swarmmq_admin::{dead_letter::DeadLetterRequest, json::Json};
use swarmmq_client::{
    AdminRequest, AdminResponse, Cancellation, Code, MessageId, MessageState, RunOutcome,
    StoredMessage, SwarmMq,
};

use crate::support::{
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    groups,
    output::{Failure, Outcomes, counted, print, print_line, table},
    parse::rfc3339,
    reasons::unexpected,
    selector::Which,
};

/// Subcommands of `message`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MessageCommand {
    /// Show where a message is for each group, without its content
    Show {
        #[command(flatten)]
        which: Which,
    },
    /// Delete a message and its dead letters, and stop its job if that runs; that frees its name,
    /// unless it was sent with --dedup-for
    Cancel {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make a message ready now that is delayed, or pauses before its next attempt
    Run {
        #[command(flatten)]
        which: Which,
    },
    /// Return the dead letters of a message to the groups that gave it up
    Redrive {
        #[command(flatten)]
        which: Which,
        /// Only the dead letter of this group
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Give it to this group instead of the one that gave it up
        #[arg(long, value_name = "GROUP")]
        to_group: Option<String>,
    },
}

fn not_stored(which: &Which) -> Failure {
    let (what, next) = match which.id {
            Some(id) => (
                "no message with this id is stored: it was settled, expired, replaced, deleted or never stored, or your rules do not cover it",
                format!("`swarmmq trace {id}` shows what is recorded of it"),
            ),
            None => (
                "no stored message has this name: it was settled, expired, deleted or never stored, or its --dedup-for has ended",
                "check --address and --dedup-key; a name stays taken for the --dedup-window after its message".to_owned(),
            ),
        };
    Failure::new(1, Code::MessageGone.text(), what, next)
}

#[derive(Serialize)]
struct MessageJson<'a> {
    id: MessageId,
    message: &'a StoredMessage,
}

/// Runs `message`.
pub(crate) async fn run(command: &MessageCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let (MessageCommand::Show { which }
    | MessageCommand::Cancel { which, .. }
    | MessageCommand::Run { which }
    | MessageCommand::Redrive { which, .. }) = command;
    let message = client.find_message(which.selector()).await?.ok_or_else(|| not_stored(which))?;
    let id = message.id;
    match command {
        MessageCommand::Show { .. } if as_json => {
            print_line(MessageJson { id, message: &message }.json());
        }
        MessageCommand::Show { .. } => show(&message),
        MessageCommand::Cancel { consent, .. } => {
            let address = &message.address;
            let action = format!("delete 1 message of {address}, and stop its job if that runs");
            consent.confirm(action).await?;
            cancel(&client, (which, id), as_json).await?;
        }
        MessageCommand::Run { .. } => run_now(&client, (which, id), as_json).await?,
        MessageCommand::Redrive { group, to_group, .. } => {
            let (only, mut message) = (group.as_deref().map(groups::name).transpose()?, message);
            message.groups.retain(|it| only.as_ref().is_none_or(|only| it.group == *only));
            redrive(&client, message, to_group.as_deref(), as_json).await?;
        }
    }
    client.close().await;
    Ok(0)
}

fn show(message: &StoredMessage) {
    let StoredMessage { address, bytes, stored_at, priority, due_at, expires_at, groups, .. } =
        message;
    let (shard, priority) = (message.shard.0, priority.text());
    print_line(format!("{address}, shard {shard}: {bytes} sealed bytes, priority {priority}"));
    print_line(format!("id {}", message.id));
    let times = [("stored", Some(*stored_at)), ("due", *due_at), ("expires", *expires_at)];
    let times = times.into_iter().filter_map(|(what, at)| Some(format!("{what} {}", rfc3339(at?))));
    print_line(times.collect::<Vec<_>>().join(", "));
    if groups.is_empty() {
        return print_line("the address has no group yet");
    }
    let row = |it: &swarmmq_client::GroupProgress| {
        let detail = match (&it.dead_letter, it.retry_at) {
            (Some((_, reason)), _) => reason.escape_debug().to_string(),
            (_, Some(at)) => format!("next attempt at {}", rfc3339(at)),
            _ => it.state.meaning().to_owned(),
        };
        vec![it.group.to_string(), it.state.name().to_owned(), it.attempts.to_string(), detail]
    };
    table(&["GROUP", "STATE", "FAILED", "DETAIL"], &groups.iter().map(row).collect::<Vec<_>>());
    if message.offset.is_none() {
        print_line("only dead letters are left of it; any other group has settled or skipped it");
    }
}

async fn cancel(client: &SwarmMq, (which, id): (&Which, MessageId), as_json: bool) -> Outcomes<()> {
    match client.cancel_job(which.selector()).await? {
        Cancellation::Cancelled { groups_reached } if as_json => {
            print(
                &json!({"id": id.to_string(), "cancelled": true, "groups_reached": groups_reached}),
            );
        }
        Cancellation::Cancelled { groups_reached: 0 } => {
            print_line("cancelled; none of the groups that exist now has had it")
        }
        Cancellation::Cancelled { groups_reached } => {
            let groups = counted(groups_reached, "group");
            print_line(format!(
                "cancelled, but {groups} may have received it; that includes those that skipped it, let it expire or had a dead letter"
            ));
            print_line(
                "a worker that runs it is told to stop; its result and follow-ups are dropped",
            );
        }
        Cancellation::TooLate => {
            let what = "too late: all groups have settled the message, or a consumer holds it in a cluster before data format 4; nothing was changed";
            return Err(Failure::new(
                1,
                Code::TooLate.text(),
                what,
                format!("`swarmmq message show {id}` shows its state in each group"),
            ));
        }
        _ => return Err(not_stored(which)),
    }
    Ok(())
}

async fn run_now(
    client: &SwarmMq,
    (which, id): (&Which, MessageId),
    as_json: bool,
) -> Outcomes<()> {
    match client.run_message(which.selector()).await? {
        RunOutcome::Ready if as_json => print(&json!({"id": id.to_string(), "ready": true})),
        RunOutcome::Ready => print_line("it is ready now"),
        RunOutcome::NotWaiting => {
            let what = "the message is neither delayed nor pausing; nothing was changed";
            let next = format!("`swarmmq message show {id}` shows its state in each group");
            return Err(Failure::new(1, Code::TooLate.text(), what, next));
        }
        _ => return Err(not_stored(which)),
    }
    Ok(())
}

async fn redrive(
    client: &SwarmMq,
    StoredMessage { id, address, shard, groups, .. }: StoredMessage,
    to_group: Option<&str>,
    as_json: bool,
) -> Outcomes<()> {
    let dead = groups.into_iter().filter(|it| it.state == MessageState::DeadLetter);
    let offsets: Vec<_> = dead.filter_map(|it| Some(it.dead_letter?.0)).collect();
    let (wanted, next) =
        (offsets.len() as u64, format!("`swarmmq message show {id}` says where it is"));
    if wanted == 0 {
        return Err(Failure::new(
            1,
            "not_dead",
            "there is no such dead letter that you may read; nothing was changed",
            next,
        ));
    }
    if wanted > 1 && to_group.is_some() {
        return Err(Failure::usage(
            format!(
                "{wanted} groups have a dead letter of it, and would lose that; nothing was changed"
            ),
            "name one of them with --group, or leave out --to-group",
        ));
    }
    let to_group = to_group.map(groups::name).transpose()?;
    groups::note_unread(client, address.as_str(), wanted).await?;
    let request = DeadLetterRequest::Redrive { address, shard, to_group, offsets };
    let Some(AdminResponse::Count { messages, .. }) =
        client.admin(AdminRequest::DeadLetters(request)).await?
    else {
        return Err(unexpected());
    };
    if messages < wanted {
        let what = format!(
            "{messages} of {} redriven: a consumer holds the others, they are gone, or their group does not exist",
            counted(wanted, "dead letter")
        );
        return Err(Failure::new(
            1,
            Code::TooLate.text(),
            what,
            format!("{next}; --to-group names another group"),
        ));
    }
    match as_json {
        true => print(&json!({"id": id.to_string(), "redriven": messages})),
        false => print_line(format!("redrove {}", counted(messages, "dead letter"))),
    }
    Ok(())
}
