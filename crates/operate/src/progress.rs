//! Shows the progress of long work on standard error: a bar on a terminal, else a line at times.

use std::{
    cell::Cell,
    io::{IsTerminal, stderr},
    time::{Duration, Instant},
};

use crate::{
    notes::{draw, note},
    time::age,
};

/// Pause between two lines.
const LINE_PAUSE: Duration = Duration::from_secs(5);
/// Pause between two drawings of the bar.
const BAR_PAUSE: Duration = Duration::from_millis(100);
const BAR_COLUMNS: usize = 24;

/// The progress of one piece of work. The bar vanishes when this is dropped.
pub struct Progress {
    began: Instant,
    shown: Cell<Instant>,
    is_terminal: bool,
}

impl Progress {
    /// Shows nothing until the first pause is over.
    pub fn start() -> Self {
        let began = Instant::now();
        Self { began, shown: Cell::new(began), is_terminal: stderr().is_terminal() }
    }

    /// Reports that `done` of `total` are done. `words` says that with units.
    pub fn show(&self, done: u64, total: u64, words: impl FnOnce() -> String) {
        if self.shown.get().elapsed() < if self.is_terminal { BAR_PAUSE } else { LINE_PAUSE } {
            return;
        }
        self.shown.set(Instant::now());
        match self.is_terminal {
            true => draw(&format!("{} {}", bar(done, total, self.began.elapsed()), words())),
            false => note(words()),
        }
    }

    /// Draws the bar now, if there is a terminal. For work that prints its own lines.
    pub fn redraw(&self, done: u64, total: u64, words: &str) {
        if self.is_terminal {
            draw(&format!("{} {words}", bar(done, total, self.began.elapsed())));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        draw("");
    }
}

fn bar(done: u64, total: u64, time: Duration) -> String {
    let share = done.min(total) as f64 / total.max(1) as f64;
    let filled = "#".repeat((share * BAR_COLUMNS as f64) as usize);
    format!("[{filled:.<BAR_COLUMNS$}] {:3.0} % {}", (share * 100.0).floor(), age(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_is_full_only_at_the_end() {
        let time = Duration::from_secs(725);
        assert_eq!(bar(0, 0, time), "[........................]   0 % 12m");
        assert_eq!(bar(999, 1000, time), "[#######################.]  99 % 12m");
        assert_eq!(bar(7, 5, time), "[########################] 100 % 12m");
    }
}
