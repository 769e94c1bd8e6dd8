//! Writes warnings and progress to standard error.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Prints a line about progress or problems to standard error.
pub fn note(line: impl AsRef<str>) {
    draw("");
    let _closed = writeln!(io::stderr().lock(), "{}", line.as_ref()).is_err();
}

/// Shows `line` on the terminal of standard error, until it is replaced or something is printed.
pub fn draw(line: &str) {
    static IS_DRAWN: AtomicBool = AtomicBool::new(false);
    if IS_DRAWN.swap(!line.is_empty(), Relaxed) || !line.is_empty() {
        let _closed = write!(io::stderr().lock(), "\r\x1b[K{line}").is_err();
    }
}
