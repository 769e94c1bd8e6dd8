//! Handles SIGINT and SIGTERM.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use signal_hook::{
    consts::{SIGINT, SIGTERM},
    flag,
};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::output::{Failure, Outcomes};

/// Receives the signals that ask the process to stop.
pub(crate) struct Stops {
    interrupt: Signal,
    terminate: Signal,
}

impl Stops {
    /// Installs the handlers. From now on, these signals do not end the process by themselves.
    pub(crate) fn watch() -> Outcomes<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).map_err(broken)?,
            terminate: signal(SignalKind::terminate()).map_err(broken)?,
        })
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Lets the next signal end the process at once.
    pub(crate) fn end_at_next(mut self) {
        tokio::spawn(async move {
            self.next().await;
            #[allow(
                clippy::disallowed_methods,
                reason = "a second signal means that the user does not want to wait"
            )]
            std::process::exit(130);
        });
    }
}

/// Returns after the first signal. A second one ends the process at once.
pub(crate) async fn wait() -> Outcomes<()> {
    let mut stops = Stops::watch()?;
    stops.next().await;
    stops.end_at_next();
    Ok(())
}

/// Lets the signals end the process at once, except during steps that must not be left half done.
pub(crate) struct Deferral {
    ends_at_once: Arc<AtomicBool>,
}

impl Deferral {
    /// Installs the handlers.
    pub(crate) fn install() -> Outcomes<Self> {
        let ends_at_once = Arc::new(AtomicBool::new(true));
        for number in [SIGINT, SIGTERM] {
            flag::register_conditional_default(number, ends_at_once.clone()).map_err(broken)?;
            flag::register(number, ends_at_once.clone()).map_err(broken)?;
        }
        Ok(Self { ends_at_once })
    }

    /// Runs `step` to its end, and returns whether a signal arrived meanwhile. A second one ends
    /// the process at once.
    pub(crate) fn complete(&self, step: impl FnOnce() -> Outcomes<()>) -> Outcomes<bool> {
        self.ends_at_once.store(false, Ordering::SeqCst);
        let outcome = step();
        let has_arrived = self.ends_at_once.swap(true, Ordering::SeqCst);
        outcome.map(|()| has_arrived)
    }
}

fn broken(error: std::io::Error) -> Failure {
    Failure::local(format!("cannot install signal handlers: {error}"), "try again")
}
