//! Waits for the end of a job or a batch, until a timeout or a signal, and prints what came of it.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use bytes::Bytes;
use serde_json::json;
use swarmmq_client::{BatchId, BatchInfo, BatchState, Code, Error, JobHandle, SwarmMq};

use super::{
    output::{Failure, Outcomes, counted, note, print, print_line},
    parse::{self, rfc3339},
    signals, user_bytes,
    writer::{Ended, Writer},
};

/// Wait after which the command says what it waits for.
const SILENT_TIME_MAX: Duration = Duration::from_secs(3);

/// Waits for the result of a job, and prints it.
///
/// * `again`: the command that waits for the same job.
pub(crate) async fn for_job(
    job: &JobHandle,
    timeout: Option<Duration>,
    again: &str,
    as_json: bool,
) -> Outcomes<()> {
    let result = async {
        tokio::select! {
            biased;
            result = job.result() => result.map_err(escaped),
            error = note_changes(job) => Err(error),
        }
    };
    let result = within(timeout, ("job", again), result).await?;
    print_result(result, as_json).await
}

/// The message of a dead job quotes its worker.
fn escaped(error: Error) -> Error {
    match error {
        Error::Failed { code: code @ Code::JobFailed, message } => {
            Error::Failed { code, message: user_bytes::one_line(message.as_bytes()) }
        }
        error => error,
    }
}

/// Notes the state and the progress of a job that takes long. Returns only with an error.
async fn note_changes(job: &JobHandle) -> Error {
    tokio::time::sleep(SILENT_TIME_MAX).await;
    let mut known = None;
    loop {
        known = match job.changed(known.as_ref()).await {
            Ok(record) => record,
            Err(error) => return error,
        };
        if let Some(record) = known.as_ref().filter(|it| !it.info.state.has_ended()) {
            let state = record.info.state;
            let detail =
                record.progress.as_deref().map_or(state.meaning().to_owned(), user_bytes::one_line);
            note(format!("the job is {}: {detail}", state.name()));
        }
    }
}

async fn print_result(result: Option<Bytes>, as_json: bool) -> Outcomes<()> {
    if as_json {
        let mut line = json!({"state": "succeeded"});
        user_bytes::put_json(&mut line, "result", result.as_deref());
        print(&line);
        return Ok(());
    }
    let Some(result) = result else {
        note("the job has succeeded, without a result");
        return Ok(());
    };
    let mut bytes = match stdout().is_terminal() {
        true => user_bytes::lines(&result).into_bytes(),
        false => result.to_vec(),
    };
    if parse::is_text(&bytes) && !bytes.ends_with(b"\n") {
        bytes.push(b'\n');
    }
    let mut output = Writer::for_text()?;
    output.write(bytes);
    match output.finish().await.ended {
        Some(Ended::Failed(error)) => {
            Err(Failure::output(error, "the job has succeeded; `swarmmq job show` has its result"))
        }
        _ => Ok(()),
    }
}

/// Waits for the end of a batch, and prints its counts. Fails unless it has succeeded.
pub(crate) async fn for_batch(
    client: &SwarmMq,
    id: BatchId,
    timeout: Option<Duration>,
    as_json: bool,
) -> Outcomes<()> {
    let ended = async {
        match tokio::time::timeout(SILENT_TIME_MAX, client.wait_for_batch(id)).await {
            Ok(ended) => ended,
            Err(_elapsed) => {
                note(format!("waiting for the jobs; `swarmmq batch show {id}` counts them"));
                client.wait_for_batch(id).await
            }
        }
    };
    let again = format!("swarmmq batch show {id} --wait");
    let info = within(timeout, ("batch", &again), ended).await?;
    print_batch(&info, as_json);
    if info.state == BatchState::Succeeded {
        return Ok(());
    }
    let (why, hint) = match info.failed {
        0 => ("its creator has not closed it".to_owned(), "the jobs that were sent still run"),
        failed => (
            format!("{} dead, expired or cancelled", counted(failed, "job")),
            "`swarmmq dlq ls ADDRESS` counts dead jobs by their reasons; the other jobs still run",
        ),
    };
    Err(Failure::new(1, Code::JobFailed.text(), format!("batch {id} has failed: {why}"), hint))
}

/// Prints the state and the counts of a batch.
pub(crate) fn print_batch(info: &BatchInfo, as_json: bool) {
    let BatchInfo { id, state, total, succeeded, failed, opened_at, ended_at } = *info;
    let (opened_at, ended_at) = (rfc3339(opened_at), ended_at.map(rfc3339));
    if as_json {
        return print(&json!({
            "batch": id.to_string(), "state": state.name(), "total": total, "succeeded": succeeded,
            "failed": failed, "opened_at": opened_at, "ended_at": ended_at,
        }));
    }
    print_line(format!("batch {id}: {}; {}", state.name(), state.meaning()));
    let total = total.map_or("an unknown number of jobs".to_owned(), |it| counted(it, "job"));
    print_line(format!("{total}: {succeeded} succeeded, {failed} failed"));
    let ended = ended_at.map(|at| format!(", ended {at}")).unwrap_or_default();
    print_line(format!("opened {opened_at}{ended}"));
}

/// Awaits the `end` of a job or a batch, unless the time is over or a signal arrives before.
async fn within<T>(
    timeout: Option<Duration>,
    (what, again): (&str, &str),
    end: impl Future<Output = Result<T, Error>>,
) -> Outcomes<T> {
    let hint = format!("that has not stopped it; `{again}` waits again");
    let timeout = timeout.unwrap_or(Duration::MAX);
    tokio::select! {
        biased;
        signal = signals::wait() => {
            signal?;
            let message = format!("interrupted before the end of the {what}");
            Err(Failure { hint, ..Failure::interrupted(false, message) })
        }
        ended = tokio::time::timeout(timeout, end) => match ended {
            Ok(result) => Ok(result?),
            Err(_elapsed) => {
                let time = parse::time_span(timeout);
                let message = format!("the end of the {what} was not reported within {time}");
                Err(Failure::new(8, "timeout", message, hint))
            }
        },
    }
}
