//! `clock`: lets a jump of the nodes' clocks count before its grace time is over.

use clap::Subcommand;
use serde_json::json;
use swarmmq_admin::status::ProblemKind;
use swarmmq_client::{AdminRequest, AdminResponse};

use crate::support::{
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
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs `clock`.
pub(crate) async fn run(command: &ClockCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let ClockCommand::Accept { consent } = command;
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let Some(AdminResponse::Status(status)) = client.admin(AdminRequest::Status).await? else {
        return Err(unexpected());
    };
    let doubts = status
        .problems
        .into_iter()
        .filter(|it| matches!(it.kind, ProblemKind::ClockJump | ProblemKind::Downtime));
    let doubts: Vec<String> = doubts.map(|problem| problem.what).collect();
    doubts.iter().for_each(|what| note(format!("accepting: {what}")));
    consent.confirm("delete what is too old by the clocks of the nodes".to_owned()).await?;
    client.admin(AdminRequest::ClockAccept).await?;
    if as_json {
        print(&json!({ "accepted": doubts }));
    } else {
        print_line("the cluster follows the clocks of its nodes");
    }
    Ok(0)
}
