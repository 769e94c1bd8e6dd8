//! Records the steps of a run: a hash over all of them, and the last ones as text.

use std::collections::VecDeque;

use swarmmq_queues::payload::crc32c;

/// Number of steps that are kept for a report.
const KEPT: usize = 30;

/// One recorded step.
#[derive(Clone, Copy, Debug)]
struct Step {
    at: u64,
    what: &'static str,
    numbers: [u64; 3],
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b, c] = self.numbers;
        write!(f, "{:>14.6} ms  {:<18} {a:>6} {b:>10} {c:>10x}", self.at as f64 / 1e6, self.what)
    }
}

/// The steps of one run.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    steps: u64,
    last: VecDeque<Step>,
    keep: usize,
}

impl Trace {
    /// Creates a trace that keeps all steps, or only the last ones.
    pub fn new(everything: bool) -> Self {
        Self {
            hash: 0xcbf2_9ce4_8422_2325,
            steps: 0,
            last: VecDeque::new(),
            keep: if everything { usize::MAX } else { KEPT },
        }
    }

    /// Records a step.
    pub fn step(&mut self, at: u64, what: &'static str, numbers: [u64; 3]) {
        let [a, b, c] = numbers;
        for number in [at, what.len() as u64, u64::from(what.as_bytes()[0]), a, b, c] {
            self.hash = (self.hash ^ number).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
        self.steps += 1;
        if self.last.len() >= self.keep {
            self.last.pop_front();
        }
        self.last.push_back(Step { at, what, numbers });
    }

    /// Records a step together with bytes, all of which enter the hash.
    pub fn bytes(&mut self, at: u64, what: &'static str, number: u64, bytes: &[u8]) {
        self.step(at, what, [number, bytes.len() as u64, u64::from(crc32c(bytes))]);
    }

    /// Hash of all steps; equal for equal runs.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Number of steps.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// The kept steps as text, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.last.iter().map(Step::to_string).collect()
    }
}
