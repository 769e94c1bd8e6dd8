//! Checked load that lasts until a test ends it, however long its faults take on this machine.

use std::{
    io::{self, BufRead, BufReader},
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver},
    time::Instant,
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    cluster::{Running, signal},
    nodes::PATIENCE,
};

/// A running `swarmmq bench e2e`.
pub struct Load {
    process: Running,
    lines: Receiver<String>,
    /// What it has printed on standard error so far.
    printed: Vec<String>,
}

impl Load {
    /// The words of a command for [`Load::start`]. `options` are separated by spaces.
    pub fn words(options: &str) -> Vec<&str> {
        ["bench", "e2e", "--duration", "1h"].into_iter().chain(options.split(' ')).collect()
    }

    /// Starts a command with [`Load::words`] and `--json`, and waits until messages flow.
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stderr.take().unwrap()).lines();
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || output.try_for_each(|line| sender.send(line.unwrap())));
        let mut load = Self { process: Running(child), lines, printed: Vec::new() };
        load.wait_progress();
        load
    }

    /// Waits until more messages have been acknowledged and delivered, and returns their numbers.
    /// They are printed once a second, so the progress may be from just before the call.
    pub fn wait_progress(&mut self) -> (u64, u64) {
        self.printed.extend(self.lines.try_iter());
        let before = self.printed.iter().rev().find_map(|line| counts(line)).unwrap_or_default();
        let deadline = Instant::now() + PATIENCE;
        loop {
            let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line = line.unwrap_or_else(|why| panic!("no progress, {why}: {:#?}", self.tail()));
            let now = counts(&line).filter(|now| now.0 > before.0 && now.1 > before.1);
            self.printed.push(line);
            if let Some(now) = now {
                return now;
            }
        }
    }

    /// Stops the load and returns its report. Asserts that every message was acknowledged, and
    /// delivered once and in order.
    pub fn finish(mut self) -> Value {
        self.wait_progress();
        signal(self.process.pid(), Signal::INT);
        let output = io::read_to_string(self.process.0.stdout.take().unwrap()).unwrap();
        self.printed.extend(self.lines.iter());
        let printed = format!("{output}{:#?}", self.tail());
        let report: Value = serde_json::from_str(&output).expect(&printed);
        for field in ["lost", "duplicated", "out_of_order", "undecryptable", "unknown", "failed"] {
            assert_eq!(report[field], 0, "{field} in {printed}");
        }
        for field in ["acknowledged", "delivered"] {
            assert_eq!(report[field], report["published"], "{field} in {printed}");
        }
        assert_eq!(self.process.code(), Some(130), "{printed}");
        report
    }

    fn tail(&self) -> &[String] {
        &self.printed[self.printed.len().saturating_sub(8)..]
    }
}

/// The counts in a progress line such as "3 s: 12 acknowledged (+4), 12 delivered (+4)".
fn counts(line: &str) -> Option<(u64, u64)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let before = |word: &str| {
        let at = words.iter().position(|one| *one == word)?;
        words.get(at.checked_sub(1)?)?.parse().ok()
    };
    Some((before("acknowledged")?, before("delivered")?))
}
