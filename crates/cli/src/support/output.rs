//! Prints results as text or JSON, and failures with their cause and the next step.

use std::{
    cell::RefCell,
    io::{self, Write},
    process::ExitCode,
    sync::OnceLock,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use serde::Serialize;
pub(crate) use swarmmq_admin::group::counted;
pub(crate) use swarmmq_operate::failure::{Failure, Outcomes};
use swarmmq_operate::notes::{self, draw};

/// The first error of a write to standard output, other than a closed pipe.
static WRITE_ERROR: OnceLock<Errno> = OnceLock::new();

tokio::task_local! {
    /// What the future within [`hold_back`] has printed so far.
    static HELD_BACK: RefCell<Vec<Line>>;
}

/// A line for standard output, or for standard error.
enum Line {
    Result(String),
    Note(String),
}

/// Lines that are yet to be printed.
#[must_use]
pub(crate) struct HeldBack(Vec<Line>);

impl HeldBack {
    pub(crate) fn print(self) {
        for line in self.0 {
            match line {
                Line::Result(text) => print_line(text),
                Line::Note(text) => note(text),
            }
        }
    }
}

/// Runs `work`, and keeps what it prints. So the lines of concurrent commands do not mix.
pub(crate) async fn hold_back<T>(work: impl Future<Output = T>) -> (T, HeldBack) {
    let collecting = async {
        let result = work.await;
        (result, HeldBack(HELD_BACK.with(RefCell::take)))
    };
    HELD_BACK.scope(RefCell::default(), collecting).await
}

/// Keeps a line if the caller runs within [`hold_back`], and returns whether it does.
fn is_held_back(line: impl FnOnce() -> Line) -> bool {
    HELD_BACK.try_with(|lines| lines.borrow_mut().push(line())).is_ok()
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

/// An invalid command line, as the parser has found it.
pub(crate) fn usage_of(error: &clap::Error) -> Failure {
    let text = error.render().to_string();
    let message = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    let tip = text.lines().find_map(|line| line.trim().strip_prefix("tip: "));
    Failure::usage(message.trim(), tip.unwrap_or("see `swarmmq --help`"))
}

/// Prints a failure and returns its exit code.
///
/// An interrupted command ends at once and does not wait for a slow reader of standard output.
pub(crate) fn report(failure: &Failure, as_json: bool) -> ExitCode {
    let can_print = failure.code != "output_failed" && write_failure().is_none();
    if as_json && can_print && (failure.exit != 130 || has_capacity()) {
        let outcome = if failure.unknown { "unknown" } else { "failed" };
        let (code, message, hint) = (failure.code, &failure.message, &failure.hint);
        print(&ErrorLine { error: ErrorObject { code, outcome, message, hint } });
    } else {
        // To stop a worker is no error.
        let label = if failure.exit == 130 && !failure.unknown { "" } else { "error: " };
        note(format!("{label}{}", failure.message));
        if !failure.hint.is_empty() {
            note(format!("  next: {}", failure.hint));
        }
    }
    ExitCode::from(failure.exit)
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
    if is_held_back(|| Line::Result(line.as_ref().to_owned())) {
        return;
    }
    draw("");
    if let Err(error) = writeln!(io::stdout().lock(), "{}", line.as_ref())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        WRITE_ERROR.get_or_init(|| Errno::from_io_error(&error).unwrap_or(Errno::IO));
    }
}

/// Prints a line about progress or problems to standard error.
pub(crate) fn note(line: impl AsRef<str>) {
    if !is_held_back(|| Line::Note(line.as_ref().to_owned())) {
        notes::note(line);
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
