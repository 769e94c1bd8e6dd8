//! Exits the process when its event loop hangs, so that a supervisor can start it again.
//!
//! The watchdog counts its own ticks and reads no clock. A process that is frozen as a whole, by
//! SIGSTOP or with its machine, therefore loses at most one tick. A restart does not make a disk
//! faster, so a wait for the disk counts only after a signal to stop.

use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::EXIT_RESTART;

const TICK: Duration = Duration::from_secs(1);
/// Ticks without progress after which the event loop hangs. It wakes at least once a second.
const SILENT_TICKS_MAX: u32 = 30;
/// The same after a signal to stop: as long as a drain may take.
const SILENT_TICKS_STOPPING_MAX: u32 = 10;

/// The event loop's end of the watchdog. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Watchdog(Arc<Pulse>);

#[derive(Debug, Default)]
struct Pulse {
    iterations: AtomicU64,
    waits_for_disk: AtomicBool,
}

impl Watchdog {
    pub(crate) fn start() -> io::Result<Self> {
        // A flag of its own: the thread for signals logs, so it can hang with the event loop.
        let is_stopping = Arc::new(AtomicBool::new(false));
        for signal in [SIGTERM, SIGINT] {
            signal_hook::flag::register(signal, Arc::clone(&is_stopping))?;
        }
        let pulse = Arc::new(Pulse::default());
        let watched = Arc::downgrade(&pulse);
        thread::Builder::new()
            .name("watchdog".into())
            .spawn(move || watch(&watched, &is_stopping))?;
        Ok(Self(pulse))
    }

    /// Reports that the event loop has made progress.
    pub(crate) fn count_iteration(&self) {
        self.0.iterations.fetch_add(1, Relaxed);
    }

    /// Runs `work`, which may wait for the disk for any time.
    pub(crate) fn during_disk_io<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.waits_for_disk.store(true, Relaxed);
        let result = work();
        self.0.waits_for_disk.store(false, Relaxed);
        result
    }
}

fn watch(pulse: &Weak<Pulse>, is_stopping: &AtomicBool) {
    let mut silence = Silence::default();
    loop {
        thread::sleep(TICK);
        let Some(pulse) = pulse.upgrade() else { return };
        silence.add(Tick {
            iterations: pulse.iterations.load(Relaxed),
            waits_for_disk: pulse.waits_for_disk.load(Relaxed),
            is_stopping: is_stopping.load(Relaxed),
        });
        if silence.is_too_long() {
            exit(silence.ticks);
        }
    }
}

/// Exits like a crash, which loses no confirmed message.
fn exit(seconds: u32) -> ! {
    // On another thread, because a blocked standard error may be why the event loop hangs.
    let logger = thread::Builder::new().spawn(move || {
        tracing::error!(event = "event_loop_hung", seconds, "the event loop hangs; the node exits");
    });
    if logger.is_ok() {
        thread::sleep(TICK);
    }
    signal_hook::low_level::exit(EXIT_RESTART.into())
}

/// What the watchdog sees when it wakes.
#[derive(Clone, Copy, Debug, Default)]
struct Tick {
    iterations: u64,
    waits_for_disk: bool,
    is_stopping: bool,
}

/// For how many ticks the event loop has made no progress.
#[derive(Debug, Default)]
struct Silence {
    latest: Tick,
    ticks: u32,
}

impl Silence {
    fn add(&mut self, tick: Tick) {
        let has_progressed = tick.iterations != self.latest.iterations;
        let is_excused = tick.waits_for_disk && !tick.is_stopping;
        self.ticks = if has_progressed || is_excused { 0 } else { self.ticks + 1 };
        self.latest = tick;
    }

    fn is_too_long(&self) -> bool {
        let ticks_max =
            if self.latest.is_stopping { SILENT_TICKS_STOPPING_MAX } else { SILENT_TICKS_MAX };
        self.ticks >= ticks_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the tick, from 1, at which the process exits.
    fn exits_at(tick: impl Fn(u64) -> Tick) -> Option<u64> {
        let mut silence = Silence::default();
        (1..1000).find(|number| {
            silence.add(tick(*number));
            silence.is_too_long()
        })
    }

    #[test]
    fn a_silent_event_loop_exits_after_thirty_ticks_and_a_slow_one_never() {
        assert_eq!(
            exits_at(|number| Tick { iterations: number.min(5), ..Tick::default() }),
            Some(35)
        );
        assert_eq!(exits_at(|number| Tick { iterations: number / 29, ..Tick::default() }), None);
    }

    #[test]
    fn a_wait_for_the_disk_counts_only_after_a_signal_to_stop() {
        let waiting = Tick { waits_for_disk: true, ..Tick::default() };
        assert_eq!(exits_at(|_| waiting), None);
        assert_eq!(exits_at(|number| Tick { is_stopping: number > 100, ..waiting }), Some(110));
    }

    #[test]
    fn a_node_that_serves_while_its_stop_waits_does_not_exit() {
        assert_eq!(
            exits_at(|iterations| Tick { iterations, is_stopping: true, ..Tick::default() }),
            None
        );
    }
}
