//! The options of `send` for a job: its record, its attempts, and the wait for its result.

use std::time::Duration;

use clap::Args;
use swarmmq_client::{JobOptions, Message, Receipt, SwarmMq};

use crate::support::{
    groups,
    output::{Failure, Outcomes},
    parse, waiting,
};

/// Time for which `--wait` keeps a record, unless the message or its address has one.
const WAITED_FOR_KEPT: Duration = Duration::from_hours(1);

/// Options of a job.
#[derive(Args, Clone, Debug)]
pub(super) struct JobArgs {
    /// Keep a record of the job, with its result, for this time after its end; at most 366d
    #[arg(long, value_name = "DURATION", value_parser = parse::record_time)]
    keep: Option<Duration>,
    /// Let the --dedup-key mean "one waiting at a time": while its job runs, one successor is
    /// stored
    #[arg(long, requires = "dedup_key", conflicts_with = "dedup_for")]
    unique: bool,
    /// Failed attempts before the message is dead-lettered [default: those of the address]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempts: Option<u32>,
    /// Pause after the first failed attempt, which doubles with every further one
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    backoff: Option<Duration>,
    /// Longest pause after a failed attempt
    #[arg(long, value_name = "DURATION", requires = "backoff", value_parser = parse::retention)]
    backoff_max: Option<Duration>,
    /// Wait for the end of the job and print its result, or for the end of the batch. The job gets
    /// a record for 1h, unless --keep or its address says otherwise
    #[arg(long)]
    pub(super) wait: bool,
    /// End that wait after this time, with exit code 8; that does not stop the job
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = parse::time_limit)]
    pub(super) timeout: Option<Duration>,
    /// The group whose result --wait prints [default: the only one, or `default`]
    #[arg(long, requires = "wait", conflicts_with = "BatchArgs")]
    group: Option<String>,
}

impl JobArgs {
    /// Refuses what the library would take with another meaning.
    pub(super) fn check(&self) -> Outcomes<()> {
        self.group.as_deref().map(groups::name).transpose()?;
        if self.keep.is_some_and(|time| time.is_zero()) {
            let message = "--keep 0 does not stop an address from keeping a record";
            return Err(Failure::usage(message, "omit it, or give a time"));
        }
        if self.backoff_max.is_some() && self.backoff_max < self.backoff {
            return Err(Failure::usage("--backoff-max is below --backoff", "correct one of them"));
        }
        Ok(())
    }

    pub(super) fn options(&self) -> JobOptions {
        let mut message = Message::new("", "")
            .keep(self.keep.unwrap_or_default())
            .attempts(self.attempts.unwrap_or_default());
        if let Some(first) = self.backoff {
            message = message.backoff(first, self.backoff_max);
        }
        if self.unique {
            message = message.unique();
        }
        message.delivery.job
    }

    /// Makes sure that the job has a record. A time of its own would replace that of its address.
    pub(super) async fn require_record(&mut self, client: &SwarmMq, address: &str) -> Outcomes<()> {
        if self.keep.is_none() && client.records_kept_for(address).await?.is_zero() {
            self.keep = Some(WAITED_FOR_KEPT);
        }
        Ok(())
    }

    /// Waits for the job that was sent, and prints its result.
    pub(super) async fn print_result(
        &self,
        client: &SwarmMq,
        (address, receipt): (&str, &Receipt),
        as_json: bool,
    ) -> Outcomes<()> {
        let mut job = client.sent_job(address, receipt);
        let mut again = format!("swarmmq job wait {}", receipt.id);
        if let Some(group) = &self.group {
            job = job.group(group);
            again += &format!(" --group {group}");
        }
        waiting::for_job(&job, self.timeout, &again, as_json).await.map_err(|failure| Failure {
            hint: format!("the message was stored, so do not send it again; {}", failure.hint),
            ..failure
        })
    }
}
