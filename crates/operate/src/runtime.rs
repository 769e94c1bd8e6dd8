//! Runs asynchronous commands.

use std::{future::Future, pin::Pin};

use crate::failure::{Failure, Outcomes};

/// Runs an asynchronous command to its end.
pub fn wait<T>(command: impl Future<Output = Outcomes<T>>) -> Outcomes<T> {
    // Otherwise the scheduler is compiled anew for each command.
    let command: Pin<Box<dyn Future<Output = _>>> = Box::pin(command);
    runtime()?.block_on(command)
}

/// A single-threaded runtime.
pub fn runtime() -> Outcomes<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        Failure::local(
            format!("cannot start the runtime: {error}"),
            "check the process limits (`ulimit -a`)",
        )
    })
}
