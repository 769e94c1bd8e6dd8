//! Keeps what clients have to say until a thread of Python logs it.

use std::sync::Mutex;

use pyo3::prelude::*;

/// Warnings that wait. Later ones are dropped: a program that waits for nothing takes none.
const WAITING_MAX: usize = 64;

static WAITING: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Never blocks: a forked child can inherit the lock from a thread that it lacks. A trouble that
/// lasts is reported again.
pub(crate) fn keep(text: &str) {
    if let Some(mut all) = WAITING.try_lock().ok().filter(|all| all.len() < WAITING_MAX) {
        all.push(text.to_owned());
    }
}

/// The warnings since the last call.
#[pyfunction]
pub(crate) fn take_warnings() -> Vec<String> {
    WAITING.try_lock().map(|mut all| std::mem::take(&mut *all)).unwrap_or_default()
}
