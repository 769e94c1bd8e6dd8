//! `job`: shows the record of a job, and waits for its result.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use swarmmq_client::{Code, Error, JobRecord, JobState};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    groups,
    output::{Outcomes, print, print_line},
    parse::{self, rfc3339},
    selector::Which,
    user_bytes::{one_line, put_json},
    waiting,
};

/// Subcommands of `job`.
#[derive(Clone, Debug, Subcommand)]
#[command(
    after_help = "`swarmmq message cancel` stops a job, and `swarmmq message redrive` runs a dead one again."
)]
pub(crate) enum JobCommand {
    /// Show the state of a job, its failed attempts, its progress and its result
    Show(RecordArgs),
    /// Wait for the end of a job, and print its result
    ///
    /// It fails with job_failed if the job is dead, cancelled or expired; with record_gone if it
    /// has ended and has no record any more; with no_such_job if the cluster does not know it.
    Wait {
        #[command(flatten)]
        record: RecordArgs,
        /// End after this time, with exit code 8; that does not stop the job
        #[arg(long, value_name = "TIME", value_parser = parse::time_limit)]
        timeout: Option<Duration>,
    },
}

/// One job in one group.
#[derive(Args, Clone, Debug)]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    which: Which,
    /// The group whose record is meant [default: the only one, or `default`]
    #[arg(long)]
    group: Option<String>,
}

/// Runs `job`.
pub(crate) async fn run(command: &JobCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let (JobCommand::Show(args) | JobCommand::Wait { record: args, .. }) = command;
    let group = args.group.as_deref().map(groups::name).transpose()?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let mut job = client.job(args.which.selector());
    if let Some(group) = group {
        job = job.group(group.as_str());
    }
    match command {
        JobCommand::Wait { timeout, .. } => {
            waiting::for_job(&job, *timeout, "swarmmq job wait", as_json).await?;
        }
        JobCommand::Show(_) => {
            let message = "the cluster knows no such job".to_owned();
            let unknown = Error::Failed { code: Code::NoSuchJob, message };
            let record = job.record().await?.ok_or(unknown)?;
            if as_json { print(&as_object(&record)) } else { show(&record) }
        }
    }
    client.close().await;
    Ok(0)
}

/// A job that is gone has no counts, because they are not known any more.
fn as_object(JobRecord { address, info, progress, result, .. }: &JobRecord) -> Value {
    let mut object = json!({
        "id": info.id.to_string(),
        "address": address,
        "group": info.group.as_ref().map(ToString::to_string),
        "state": info.state.name(),
    });
    if info.state == JobState::Gone {
        return object;
    }
    let attempts =
        info.attempts.iter().map(|it| json!({"at": rfc3339(it.at), "reason": it.reason}));
    object["failures"] = info.failures.into();
    object["attempts"] = attempts.collect();
    object["redrives"] = info.redrives.into();
    object["steps"] = info.steps.into();
    object["batch"] = info.batch.map(|id| id.to_string()).into();
    object["due_at"] = info.due_at.map(rfc3339).into();
    object["ended_at"] = info.ended_at.map(rfc3339).into();
    object["kept_until"] = info.kept_until.map(rfc3339).into();
    put_json(&mut object, "progress", progress.as_deref());
    put_json(&mut object, "result", result.as_deref());
    object
}

fn show(JobRecord { address, info, progress, result, .. }: &JobRecord) {
    let field = |name: &str, value: Option<String>| {
        if let Some(value) = value {
            print_line(format!("{name:12}{value}"));
        }
    };
    let count = |count: u32| (count > 0).then(|| count.to_string());
    let text = |bytes: &[u8]| one_line(bytes.strip_suffix(b"\n").unwrap_or(bytes));
    field("job", Some(info.id.to_string()));
    field("address", Some(address.clone()));
    field("group", info.group.as_ref().map(ToString::to_string));
    field("state", Some(format!("{}: {}", info.state.name(), info.state.meaning())));
    field("due", info.due_at.map(rfc3339));
    field("ended", info.ended_at.map(rfc3339));
    field("kept until", info.kept_until.map(rfc3339));
    field("failures", count(info.failures));
    for attempt in &info.attempts {
        let reason = text(attempt.reason.as_bytes());
        field("failed", Some(format!("{}: {reason}", rfc3339(attempt.at))));
    }
    field("redrives", count(info.redrives));
    field("steps", count(info.steps));
    field("batch", info.batch.map(|id| id.to_string()));
    field("progress", progress.as_deref().map(text));
    field("result", result.as_deref().map(text));
}
