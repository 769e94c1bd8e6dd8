//! Signal handling. SIGTERM and SIGINT stop the node: it takes no new work, finishes pending work,
//! and ends. SIGHUP reloads the certificates and the keyring.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mio::{Events, Poll, Registry, Token, Waker};
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM},
    iterator::Signals,
};

use crate::{StartError, watchdog::Watchdog};

/// Event token for news from a thread and for signals.
pub(crate) const WAKER: Token = Token(1);
/// Time limit for finishing pending work.
pub(crate) const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// Whether SIGHUP has requested a reload.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reload(Arc<AtomicBool>);

impl Reload {
    /// From now on SIGHUP no longer ends the process. Its request waits for a [`Watch`].
    pub(crate) fn catch() -> Result<Self, StartError> {
        let reload = Self::default();
        signal_hook::flag::register(SIGHUP, Arc::clone(&reload.0)).map_err(cannot_start)?;
        Ok(reload)
    }
}

fn cannot_start(error: io::Error) -> StartError {
    StartError::local(format!("cannot start: {error}"), "check the limits of the process")
}

/// What the event loop waits for: sockets, threads and signals.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) poll: Poll,
    pub(crate) waker: Arc<Waker>,
    pub(crate) shutdown: Shutdown,
    pub(crate) watchdog: Watchdog,
}

impl Watch {
    /// Starts handling signals: from now on they request a stop instead of ending the process.
    /// The caller must then [`Self::wait`] regularly, or the watchdog exits the process.
    pub(crate) fn start(reload: &Reload) -> Result<Self, StartError> {
        Self::start_io(reload).map_err(cannot_start)
    }

    /// What a component needs to register sockets and to wake the event loop.
    pub(crate) fn handles(&self) -> Result<(Registry, Arc<Waker>), StartError> {
        let registry = self.poll.registry().try_clone().map_err(cannot_start)?;
        Ok((registry, Arc::clone(&self.waker)))
    }

    fn start_io(reload: &Reload) -> io::Result<Self> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let shutdown = Shutdown::watch(Arc::clone(&waker), reload)?;
        Ok(Self { poll, waker, shutdown, watchdog: Watchdog::start()? })
    }

    /// Waits for events, at most for `timeout`.
    pub(crate) fn wait(
        &mut self,
        events: &mut Events,
        timeout: Duration,
    ) -> Result<(), StartError> {
        self.watchdog.count_iteration();
        match self.poll.poll(events, Some(timeout)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(StartError::local(
                format!("waiting for events failed: {error}"),
                "restart the node",
            )),
            _ => Ok(()),
        }
    }
}

/// Requests from signals.
#[derive(Clone, Debug)]
pub(crate) struct Shutdown {
    stop: Arc<AtomicBool>,
    interrupt: Arc<AtomicBool>,
    reload: Reload,
}

impl Shutdown {
    /// Registers the signal handlers. Each signal wakes `waker`.
    fn watch(waker: Arc<Waker>, reload: &Reload) -> io::Result<Self> {
        let shutdown =
            Self { stop: Arc::default(), interrupt: Arc::default(), reload: reload.clone() };
        let requests = shutdown.clone();
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
        std::thread::Builder::new().name("signals".into()).spawn(move || {
            for signal in signals.forever() {
                if signal == SIGHUP {
                    // The handler of `Reload` is older, so it has noted the request already.
                    tracing::info!(
                        event = "reload_requested",
                        "reload of certificates and keyring requested"
                    );
                } else {
                    tracing::info!(event = "stop_requested", signal, "stop requested");
                    requests.interrupt.fetch_or(signal == SIGINT, Ordering::SeqCst);
                    requests.stop.store(true, Ordering::SeqCst);
                }
                if let Err(error) = waker.wake() {
                    tracing::error!(event = "wake_failed", %error, "cannot wake the event loop");
                }
            }
        })?;
        Ok(shutdown)
    }

    /// Whether a stop was requested.
    pub(crate) fn is_requested(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    /// Whether that was SIGINT, which never waits. A supervisor can repeat its SIGTERM.
    pub(crate) fn is_interrupt(&self) -> bool {
        self.interrupt.load(Ordering::SeqCst)
    }

    /// Whether a reload was requested. Clears the request.
    pub(crate) fn take_reload(&self) -> bool {
        self.reload.0.swap(false, Ordering::SeqCst)
    }
}
