//! Listeners for client and node connections. Connections above the limit wait in the kernel.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mio::{
    Interest, Registry, Token,
    net::{TcpListener, TcpStream},
};
use swarmmq_protocol::{principal::Source, time::Instant};

use crate::{
    StartError,
    clock::{PREDECESSOR_TIME_MAX, retry_for},
    http::{is_in_use, port_error},
};

/// Pause after the process ran out of file descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);
/// Shortest time between two log lines about failures.
const LOG_PAUSE: Duration = Duration::from_secs(10);

/// A listening port.
#[derive(Debug)]
pub(crate) struct Listener {
    listener: TcpListener,
    /// Accepts nothing before this time. Afterwards it must be polled: the kernel sends no new
    /// event for waiting connections.
    retry_at: Option<Instant>,
    quiet_until: Instant,
}

impl Listener {
    /// Listens on the port configured as `listen.{what}`.
    pub(crate) fn bind(
        what: &str,
        address: SocketAddr,
        registry: &Registry,
        token: Token,
    ) -> Result<Self, StartError> {
        let failed = |error: io::Error| port_error(what, address, &error);
        let mut listener =
            retry_for(PREDECESSOR_TIME_MAX, is_in_use, || TcpListener::bind(address))
                .map_err(failed)?;
        // The kernel lowers this to `somaxconn`. With the default of 128, the clients that come
        // together after a failover would lose their handshakes, and repeat them seconds later.
        rustix::net::listen(&listener, i32::MAX).map_err(|error| failed(error.into()))?;
        registry.register(&mut listener, token, Interest::READABLE).map_err(failed)?;
        Ok(Self { listener, retry_at: None, quiet_until: Instant(0) })
    }

    /// Accepts nothing for the duration of `pause`. Connections wait in the kernel meanwhile.
    pub(crate) fn rest(&mut self, now: Instant, pause: Duration) {
        self.retry_at = Some(now + pause);
    }

    /// Accepts the next waiting connection, if there is one.
    pub(crate) fn accept(&mut self, now: Instant) -> Option<TcpStream> {
        if self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        self.retry_at = None;
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => return Some(stream),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                // The peer gave up before it was accepted, or a signal interrupted the call.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted
                    ) => {}
                Err(error) => {
                    if now >= self.quiet_until {
                        self.quiet_until = now + LOG_PAUSE;
                        tracing::warn!(
                            event = "accept_failed",
                            %error,
                            "cannot accept connections; open connections are not affected"
                        );
                    }
                    self.rest(now, PAUSE);
                    return None;
                }
            }
        }
    }

    /// When to try accepting again, although no event will come.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }
}

/// Source address of a connection. `None`: it is already closed.
pub(crate) fn source_of(stream: &TcpStream) -> Option<Source> {
    // A listener for all IPv6 addresses also accepts IPv4.
    Some(match stream.peer_addr().ok()?.ip().to_canonical() {
        IpAddr::V4(address) => Source::v4(address.octets()),
        IpAddr::V6(address) => Source(address.octets()),
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn hundreds_of_connections_wait_while_the_node_is_busy() {
        let (poll, any_port) = (mio::Poll::new().unwrap(), ([127, 0, 0, 1], 0).into());
        let port = Listener::bind("client", any_port, poll.registry(), Token(0)).unwrap();
        let address = port.listener.local_addr().unwrap();
        for _ in 0..300 {
            std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10)).unwrap();
        }
    }
}
