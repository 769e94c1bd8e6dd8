//! Prints the progress of the demo.

use std::{
    io::{IsTerminal, Write},
    time::{Duration, Instant},
};

use super::{PROGRESS_PAUSE, checker::Checker};
use crate::support::output::note;

/// On a terminal, one line that is updated. Elsewhere, one line per second and one per fault.
pub(super) struct Progress {
    terminal: bool,
    last: Instant,
    stage: String,
}

impl Progress {
    pub(super) fn new(stage: String) -> Self {
        Self { terminal: std::io::stderr().is_terminal(), last: Instant::now(), stage }
    }

    /// Prints a new stage at once, such as a fault.
    pub(super) fn set_stage(&mut self, stage: String, checker: &Checker, began: Instant) {
        self.stage = stage;
        self.write(checker, began);
    }

    pub(super) fn show(&mut self, checker: &Checker, began: Instant) {
        let pause = if self.terminal { PROGRESS_PAUSE } else { Duration::from_secs(1) };
        if self.last.elapsed() >= pause {
            self.write(checker, began);
        }
    }

    fn write(&mut self, checker: &Checker, began: Instant) {
        self.last = Instant::now();
        let line = format!(
            "{:5.1} s: {} stored, {} received, {} duplicated; {}",
            began.elapsed().as_secs_f64(),
            checker.acknowledged(),
            checker.delivered(),
            checker.duplicated,
            self.stage
        );
        if self.terminal {
            let _closed = write!(std::io::stderr().lock(), "\r\x1b[K{line}").is_err();
        } else {
            note(line);
        }
    }

    pub(super) fn end(&self) {
        if self.terminal {
            note("");
        }
    }
}
