//! `batch`: shows the counts of a batch of jobs, and waits for its end.

use std::time::Duration;

use clap::Subcommand;
use swarmmq_client::BatchId;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::Outcomes,
    parse, waiting,
};

/// Subcommands of `batch`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BatchCommand {
    /// Show the state of a batch, and how many of its jobs have succeeded and failed
    Show {
        /// Id of the batch, as `send --batch` prints it
        #[arg(value_parser = id)]
        id: BatchId,
        /// Wait for its end first, and fail with job_failed unless it has succeeded
        #[arg(long)]
        wait: bool,
        /// End that wait after this time, with exit code 8
        #[arg(long, value_name = "TIME", requires = "wait", value_parser = parse::time_limit)]
        timeout: Option<Duration>,
    },
}

fn id(text: &str) -> Result<BatchId, &'static str> {
    BatchId::parse(text).ok_or("the id of a batch has 32 hexadecimal digits")
}

/// Runs `batch`.
pub(crate) async fn run(command: &BatchCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let BatchCommand::Show { id, wait, timeout } = *command;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    if wait {
        waiting::for_batch(&client, id, timeout, as_json).await?;
    } else {
        waiting::print_batch(&client.batch_info(id).await?, as_json);
    }
    client.close().await;
    Ok(0)
}
