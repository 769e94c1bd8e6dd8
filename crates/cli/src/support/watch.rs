//! `--watch`: repeats a command that only shows something.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use super::{
    output::{Failure, Outcomes, is_closed, print_line, report},
    parse,
};

/// Last words of the commands that change nothing and end by themselves.
const WATCHABLE: [&str; 6] = ["ls", "info", "show", "status", "plan", "get"];

/// Runs `command` until Ctrl-C, or until the reader of its output leaves. Outages are shown too.
///
/// * `name`: the last word of the command's name.
pub(crate) fn watch(
    name: &str,
    pause: Duration,
    as_json: bool,
    command: impl Fn() -> Outcomes<u8>,
) -> Outcomes<u8> {
    if !WATCHABLE.contains(&name) || pause.is_zero() {
        let message =
            format!("--watch needs a pause, and a command that ends in {}", WATCHABLE.join(", "));
        return Err(Failure::usage(message, "omit it; `swarmmq top` is live by itself"));
    }
    while !is_closed() {
        if !as_json {
            let clear = if stdout().is_terminal() { "\x1b[H\x1b[J" } else { "" };
            print_line(format!("{clear}{}; Ctrl-C ends", parse::rfc3339(parse::now())));
        }
        match command() {
            Err(failure) if failure.exit == 2 => return Err(failure),
            Err(failure) => _ = report(&failure, as_json),
            Ok(_) => {}
        }
        std::thread::sleep(pause);
    }
    Ok(0)
}
