//! The wall clock of this machine, and ages in words.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarmmq_protocol::time::WallTime;

/// Current time of the wall clock.
pub fn now() -> WallTime {
    WallTime(
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
    )
}

/// Formats an age in its largest unit, rounded down: `0s`, `45s`, `12m`, `5h`, `3d`. Hours and days
/// begin with 2, so that none is off by half.
pub fn age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}
