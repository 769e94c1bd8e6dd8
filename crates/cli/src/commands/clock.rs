//! `clock`: lets a jump of the nodes' clocks count before its grace time is over.

use clap::Subcommand;
use serde_json::json;
use swarmmq_admin::status::ProblemKind;
use swarmmq_client::{AdminRequest, AdminResponse};

use crate::support::{
    addresses::messages,
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    output::{Outcomes, note, print, print_line},
    reasons::unexpected,
};

/// Subcommands of `clock`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClockCommand {
    /// Declare the nodes' clocks right: what is too old by them is deleted now, not after
    /// clock.grace. Check `date` on the nodes first
    Accept {
        /// Only count the messages that can end by it
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs `clock`.
pub(crate) async fn run(command: &ClockCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let ClockCommand::Accept { dry_run, consent } = *command;
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    // First, because it refuses those who may not accept, and clocks that differ.
    let checked = client.admin(AdminRequest::ClockCheck).await?;
    let Some(AdminResponse::ClockCheck(count)) = checked else {
        return Err(unexpected());
    };
    let Some(AdminResponse::Status(status)) = client.admin(AdminRequest::Status).await? else {
        return Err(unexpected());
    };
    let doubts = status
        .problems
        .into_iter()
        .filter(|it| matches!(it.kind, ProblemKind::ClockJump | ProblemKind::Downtime));
    let doubts: Vec<String> = doubts.map(|problem| problem.what).collect();
    let messages_max = if doubts.is_empty() { 0 } else { count.messages_max };
    let action = format!(
        "delete at most {}, or make dead letters of them, and remove the groups and addresses that have expired",
        messages(messages_max)
    );
    let is_accepted = !doubts.is_empty() && !dry_run;
    let line = if is_accepted {
        doubts.iter().for_each(|what| note(format!("accepting: {what}")));
        if !consent.is_needed() {
            note(format!("this will {action}"));
        }
        consent.confirm(action).await?;
        client.admin(AdminRequest::ClockAccept(count)).await?;
        format!("accepted: {}", doubts.join(", and "))
    } else if doubts.is_empty() {
        "the node that answered sees no downtime, and no jump of a majority of the clocks; nothing was changed".to_owned()
    } else {
        format!("dry run: {}; accepting that would {action}", doubts.join(", and "))
    };
    if as_json {
        print(&json!({ "accepted": is_accepted, "pending": doubts, "messages_max": messages_max }));
    } else {
        print_line(line);
    }
    Ok(0)
}
