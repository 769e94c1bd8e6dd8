//! Prints results as text or JSON, and failures with their cause and the next step.

use std::{
    io::{self, Write},
    process::ExitCode,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use serde::Serialize;
pub(crate) use swarmmq_admin::group::counted;
use swarmmq_server::StartError;

/// The first error of a write to standard output, other than a closed pipe.
static WRITE_ERROR: OnceLock<Errno> = OnceLock::new();

/// Error of a command, with its exit code (docs/reference/errors.md).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) exit: u8,
    pub(crate) code: &'static str,
    pub(crate) unknown: bool,
    pub(crate) message: String,
    pub(crate) hint: String,
}

#[derive(Serialize)]
struct ErrorLine<'a> {
    error: ErrorObject<'a>,
}

#[derive(Serialize)]
struct ErrorObject<'a> {
    code: &'a str,
    outcome: &'a str,
    message: &'a str,
    hint: &'a str,
}

/// Result of a command.
pub(crate) type Outcomes<T> = Result<T, Failure>;

impl Failure {
    pub(crate) fn new(
        exit: u8,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self { exit, code, unknown: false, message: message.into(), hint: hint.into() }
    }

    /// An invalid command line or configuration file.
    pub(crate) fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(2, "usage", message, hint)
    }

    /// An invalid command line, as the parser has found it.
    pub(crate) fn of_clap(error: &clap::Error) -> Self {
        let text = error.render().to_string();
        let message = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        let tip = text.lines().find_map(|line| line.trim().strip_prefix("tip: "));
        Self::usage(message.trim(), tip.unwrap_or("see `swarmmq --help`"))
    }

    /// A missing, locked or damaged file, or another problem of this machine.
    pub(crate) fn local(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(7, "local_data", message, hint)
    }

    /// Standard output cannot be written.
    pub(crate) fn output(error: Errno, hint: &str) -> Self {
        let exit = if matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::FBIG) { 6 } else { 7 };
        let message = format!("cannot write to standard output: {}", io::Error::from(error));
        Self::new(exit, "output_failed", message, hint)
    }

    /// The command was interrupted by a signal.
    pub(crate) fn interrupted(unknown: bool, message: impl Into<String>) -> Self {
        Self {
            unknown,
            ..Self::new(130, "interrupted", message, "run the command again to continue")
        }
    }

    /// Adds a problem that the cluster reports, which may be the reason.
    pub(crate) fn because(mut self, problem: Option<&str>) -> Self {
        // The message of a full backlog contains the reason already.
        if let Some(problem) = problem.filter(|_| self.code != "backlog_full") {
            self.message = format!("{}; {problem}", self.message);
        }
        self
    }

    /// Prints the failure and returns its exit code.
    ///
    /// An interrupted command ends at once and does not wait for a slow reader of standard output.
    pub(crate) fn report(&self, as_json: bool) -> ExitCode {
        let can_print = self.code != "output_failed" && write_failure().is_none();
        if as_json && can_print && (self.exit != 130 || has_capacity()) {
            let outcome = if self.unknown { "unknown" } else { "failed" };
            let (code, message, hint) = (self.code, &self.message, &self.hint);
            print(&ErrorLine { error: ErrorObject { code, outcome, message, hint } });
        } else {
            // To stop a worker is no error.
            let label = if self.exit == 130 && !self.unknown { "" } else { "error: " };
            note(format!("{label}{}", self.message));
            if !self.hint.is_empty() {
                note(format!("  next: {}", self.hint));
            }
        }
        ExitCode::from(self.exit)
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let code = if error.exit_code() == 2 { "configuration" } else { "local_data" };
        Self::new(error.exit_code(), code, error.message(), error.hint())
    }
}

/// Whether standard output accepts a line without blocking.
fn has_capacity() -> bool {
    let stdout = io::stdout();
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(&stdout, PollFlags::OUT)], Some(&now)) == Ok(1)
}

/// Set if printed lines were lost, so that a truncated file does not pass for a whole one.
pub(crate) fn write_failure() -> Option<Failure> {
    let hint = "free disk space or redirect the output; what the command changed stays changed";
    WRITE_ERROR.get().map(|error| Failure::output(*error, hint))
}

/// Whether the reader of standard output has gone, or writing has failed.
pub(crate) fn is_closed() -> bool {
    let stdout = io::stdout();
    WRITE_ERROR.get().is_some()
        || poll(
            &mut [PollFd::new(&stdout, PollFlags::empty())],
            Some(&Timespec { tv_sec: 0, tv_nsec: 0 }),
        ) == Ok(1)
}

/// Prints a compact JSON object on one line. A closed pipe is not an error.
pub(crate) fn print(value: &impl Serialize) {
    let line = serde_json::to_string(value).expect("plain fields can be written");
    print_line(line);
}

/// Prints a line of text to standard output. An error becomes the [`write_failure`].
pub(crate) fn print_line(line: impl AsRef<str>) {
    draw("");
    if let Err(error) = writeln!(io::stdout().lock(), "{}", line.as_ref())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        WRITE_ERROR.get_or_init(|| Errno::from_io_error(&error).unwrap_or(Errno::IO));
    }
}

/// Prints a line about progress or problems to standard error.
pub(crate) fn note(line: impl AsRef<str>) {
    draw("");
    let _closed = writeln!(io::stderr().lock(), "{}", line.as_ref()).is_err();
}

/// Shows `line` on the terminal of standard error, until it is replaced or something is printed.
pub(crate) fn draw(line: &str) {
    static IS_DRAWN: AtomicBool = AtomicBool::new(false);
    if IS_DRAWN.swap(!line.is_empty(), Relaxed) || !line.is_empty() {
        let _closed = write!(io::stderr().lock(), "\r\x1b[K{line}").is_err();
    }
}

/// Prints a table with aligned columns.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) {
    table_lines(head, rows).into_iter().for_each(print_line);
}

pub(crate) fn table_lines(head: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.chain([head[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |cells: Vec<&str>| {
        let padded: Vec<String> =
            cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        padded.join("  ").trim_end().to_owned()
    };
    [line(head.to_vec())]
        .into_iter()
        .chain(rows.iter().map(|row| line(row.iter().map(String::as_str).collect())))
        .collect()
}

/// Encodes bytes as base64 with padding (RFC 4648).
pub(crate) fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_matches_the_examples_of_rfc_4648() {
        let examples = [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("foobar", "Zm9vYmFy"),
        ];
        for (bytes, text) in examples {
            assert_eq!(base64(bytes.as_bytes()), text);
        }
    }
}
