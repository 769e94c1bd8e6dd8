//! What the end of a command means for its message, and what `recv --exec` says about that.
//!
//! Invariant: a message is acknowledged only if its job exited by itself with code 0.

use serde::Serialize;
use swarmmq_client::{CancelCause, Error, Received, SettleError, Settlement};

use super::job::{Exit, Stop};
use crate::support::parse;

/// What happens to the message of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Outcome {
    #[serde(rename = "acknowledged")]
    Acknowledged,
    #[serde(rename = "failed")]
    Failed,
    #[serde(rename = "dead-lettered")]
    DeadLettered,
    #[serde(rename = "given back")]
    GivenBack,
    #[serde(rename = "lease lost")]
    LeaseLost,
    /// The cluster did not confirm the settlement.
    #[serde(rename = "unknown")]
    Unknown,
}

/// How a job ended, and the outcome of its message.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) id: String,
    address: String,
    pub(super) attempt: u32,
    pub(super) result: Outcome,
    exit_code: Option<i32>,
    signal: Option<i32>,
    seconds: f64,
    /// How the job failed. `None`: it succeeded, or the worker stopped it.
    #[serde(skip)]
    pub(super) failure: Option<String>,
    /// Result of the acknowledgement, if the job succeeded.
    #[serde(skip)]
    pub(super) acknowledged: Option<Result<(), SettleError>>,
}

impl Report {
    /// That of a job whose message is not settled yet.
    pub(super) fn new(message: &Received, exit: &Exit) -> Self {
        let result = match exit.stop {
            None if exit.code() == Some(0) => Outcome::Acknowledged,
            Some(Stop::Cancelled(CancelCause::LeaseLost)) => Outcome::LeaseLost,
            Some(Stop::Cancelled(CancelCause::Stop) | Stop::Forbidden) => Outcome::GivenBack,
            Some(Stop::NoRequest) => Outcome::DeadLettered,
            None
            | Some(
                Stop::Cancelled(CancelCause::Timeout(_)) | Stop::Unreplied(_) | Stop::Refused(_),
            ) => Outcome::Failed,
        };
        let has_failed = !matches!(result, Outcome::Acknowledged | Outcome::GivenBack);
        Self {
            id: message.id.to_string(),
            address: message.address.clone(),
            attempt: message.attempt,
            result,
            exit_code: exit.code(),
            signal: exit.signal(),
            seconds: exit.duration.as_secs_f64(),
            failure: has_failed.then(|| describe(exit)),
            acknowledged: None,
        }
    }

    /// The result of the job, for the worker.
    pub(super) fn settlement(&self) -> Settlement {
        let reason = self.failure.clone().unwrap_or_default();
        match self.result {
            Outcome::Acknowledged => Settlement::ACK,
            Outcome::DeadLettered => Settlement::dead_letter(reason),
            Outcome::Failed => Settlement::retry(None, reason),
            Outcome::LeaseLost | Outcome::GivenBack | Outcome::Unknown => Settlement::RELEASE,
        }
    }

    /// Adds how the settlement has ended.
    pub(super) fn settled(self, settled: Result<(), SettleError>) -> Self {
        let result = match &settled {
            Err(Error::LeaseLost) => Outcome::LeaseLost,
            Err(_) if self.result != Outcome::LeaseLost => Outcome::Unknown,
            _ => self.result,
        };
        let acknowledged = (self.result == Outcome::Acknowledged).then_some(settled);
        Self { result, acknowledged, ..self }
    }
}

/// The signal that ended a command. A shell reports it as exit code 128 plus the signal.
pub(super) fn killed_by(exit_code: Option<i32>, signal: Option<i32>) -> Option<i32> {
    signal.or_else(|| exit_code.map(|code| code - 128).filter(|signal| (1..=64).contains(signal)))
}

/// Describes the end of a job. Dead letters carry this text as their reason.
pub(super) fn describe(exit: &Exit) -> String {
    let (exit_code, signal) = (exit.code(), exit.signal());
    match (exit.stop, exit_code, killed_by(exit_code, signal)) {
        (Some(Stop::Cancelled(CancelCause::Timeout(time))), ..) => {
            format!("timed out after {}", parse::time_span(time))
        }
        (Some(Stop::Unreplied(code)), ..) => format!("its reply was not confirmed: {code}"),
        (Some(Stop::Refused(code)), ..) => format!("its output was refused: {code}"),
        (Some(Stop::NoRequest), ..) => "no request".to_owned(),
        (Some(Stop::Cancelled(CancelCause::LeaseLost)), ..) => {
            "stopped, because its lease was lost".to_owned()
        }
        (_, Some(code), Some(signal)) => format!("exit code {code}, killed by signal {signal}"),
        (_, Some(code), None) => format!("exit code {code}"),
        (_, None, Some(signal)) => format!("killed by signal {signal}"),
        (_, None, None) => "ended without an exit code".to_owned(),
    }
}
