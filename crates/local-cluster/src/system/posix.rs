//! The means of other systems, such as macOS. `linux` says what each is for.

use std::{
    process::Command,
    thread,
    time::{Duration, Instant},
};

const POLL_PAUSE: Duration = Duration::from_millis(20);

/// What `ps` prints for one field, without spaces around it. `None`: it finds no such process.
fn field_of(pid: i32, field: &str) -> Option<String> {
    let arguments = ["-ww", "-o", field, "-p", &pid.to_string()];
    let output = Command::new("/bin/ps").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub(crate) fn command_line(pid: i32) -> Option<Vec<u8>> {
    field_of(pid, "args=").map(|line| (line + " ").into_bytes())
}

pub(crate) fn is_frozen(pid: i32) -> bool {
    field_of(pid, "stat=").is_some_and(|state| state.starts_with('T'))
}

pub(crate) fn wait_gone(pid: i32, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while field_of(pid, "stat=").is_some_and(|state| !state.starts_with('Z')) {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(POLL_PAUSE);
    }
    true
}
