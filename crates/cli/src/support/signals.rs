//! Handles SIGINT and SIGTERM.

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
        let broken = |error: std::io::Error| {
            Failure::local(format!("cannot install signal handlers: {error}"), "try again")
        };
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
