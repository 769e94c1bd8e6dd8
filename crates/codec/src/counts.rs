//! Counts steps that a batch should need, and not each of its messages. A test fails when they
//! rise. Only builds with debug assertions count, and nothing else reads the counts.

use std::cell::Cell;

/// What is counted.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The row of a message is found in its batch.
    Parse,
    /// A queue is found by its name, a message or a run of leases by its offset, or a consumer
    /// among those of its group.
    Lookup,
}

thread_local! {
    static COUNTS: [Cell<u64>; 2] = const { [Cell::new(0), Cell::new(0)] };
}

impl Step {
    /// Counts one.
    #[inline]
    pub fn count(self) {
        if cfg!(debug_assertions) {
            COUNTS.with(|all| all[self as usize].update(|count| count + 1));
        }
    }

    /// How many this thread has counted.
    pub fn total(self) -> u64 {
        COUNTS.with(|all| all[self as usize].get())
    }
}
