//! Why a command has failed, what to do next, and its exit code.

use std::io;

use rustix::io::Errno;
use swarmmq_server::StartError;

/// Error of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// One of the exit codes of docs/reference/errors.md.
    pub exit: u8,
    /// The cause, for programs.
    pub code: &'static str,
    /// Whether the command may have changed something.
    pub unknown: bool,
    /// What has happened.
    pub message: String,
    /// The next step. Empty: there is none.
    pub hint: String,
}

/// Result of a command.
pub type Outcomes<T> = Result<T, Failure>;

impl Failure {
    /// A failure that has changed nothing.
    pub fn new(
        exit: u8,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self { exit, code, unknown: false, message: message.into(), hint: hint.into() }
    }

    /// An invalid command line or configuration file.
    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(2, "usage", message, hint)
    }

    /// A missing, locked or damaged file, or another problem of this machine.
    pub fn local(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(7, "local_data", message, hint)
    }

    /// Standard output cannot be written.
    pub fn output(error: Errno, hint: &str) -> Self {
        let exit = if matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::FBIG) { 6 } else { 7 };
        let message = format!("cannot write to standard output: {}", io::Error::from(error));
        Self::new(exit, "output_failed", message, hint)
    }

    /// The command was interrupted by a signal.
    pub fn interrupted(unknown: bool, message: impl Into<String>) -> Self {
        Self {
            unknown,
            ..Self::new(130, "interrupted", message, "run the command again to continue")
        }
    }

    /// Adds a problem that the cluster reports, which may be the reason.
    pub fn because(mut self, problem: Option<&str>) -> Self {
        // The message of a full backlog contains the reason already.
        if let Some(problem) = problem.filter(|_| self.code != "backlog_full") {
            self.message = format!("{}; {problem}", self.message);
        }
        self
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let code = if error.exit_code() == 2 { "configuration" } else { "local_data" };
        Self::new(error.exit_code(), code, error.message(), error.hint())
    }
}
