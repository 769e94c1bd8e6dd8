//! What systemd is told about the node, if it started the process (`sd_notify(3)`).
//!
//! The service counts as started when the process runs, not when the node is ready: the first node
//! of a cluster waits for the others, which may be started after it.

use std::time::Duration;

use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::sleep;

use crate::http::Shared;

/// Interval between checks of the status line. The event loop reports once a second.
const STATUS_PAUSE: Duration = Duration::from_secs(1);

/// Reports the start, then the state, and that the process is alive while it is. Never ends under
/// systemd; without it, it does nothing.
pub(crate) async fn keep_informed(shared: Shared) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }
    notify_systemd(&[NotifyState::Ready]);
    let pause = watchdog_enabled().map_or(STATUS_PAUSE, |limit| (limit / 3).min(STATUS_PAUSE));
    let mut status = String::new();
    loop {
        let now = shared.status();
        if now != status {
            notify_systemd(&[NotifyState::Status(&now)]);
            status = now;
        }
        if shared.is_alive() {
            notify_systemd(&[NotifyState::Watchdog]);
        }
        sleep(pause).await;
    }
}

/// Reports that the node stops.
pub(crate) fn stopping() {
    notify_systemd(&[NotifyState::Stopping]);
}

fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = notify(state) {
        tracing::warn!(event = "systemd_notify_failed", %error, "cannot notify systemd");
    }
}
