//! Decides when a client connects, to which server, how long it pauses, and when it gives up.
//!
//! After a failure the next server is tried at once, and after all of them comes a pause. The first
//! connection has a deadline; later the client tries for ever. While the gateway is connected but
//! does not respond, the client also tries other servers. It switches only to one that accepts it.
//!
//! The caller connects, waits, and reports what happened.

use std::time::Duration;

use super::keepalive::{FailoverTimeout, Timeouts};
use swarmmq_protocol::{error::Code, id::NodeId, split_mix::mix, time::Instant};

/// Timeout of an attempt while there are other servers to try. A stalled node accepts connections
/// but never answers.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of an attempt when all other servers have failed.
const LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// An attempt with less time than this says nothing about the server.
const CONCLUSIVE_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// First pause after all servers failed. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(10);
/// Longest such pause. A connection that lasted at least this long resets it.
const PAUSE_MAX: Duration = Duration::from_millis(400);
/// Pause after all servers failed and one of them rejected a client that it had accepted before. An
/// operator may accept it again.
const REJECTED_PAUSE: Duration = Duration::from_secs(5);
/// Limits of [`ReconnectConfig::keepalive_timeout`].
const KEEPALIVE_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const KEEPALIVE_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// Servers and timeouts of a client.
#[derive(Clone, Debug)]
pub struct ReconnectConfig {
    /// Addresses to try, in any order.
    pub servers: Vec<String>,
    /// Time until the client gives up, if no server accepts it at all.
    pub connect_timeout: Duration,
    /// Time without a response after which a connection counts as broken.
    pub keepalive_timeout: Duration,
    /// Seed for the order of servers and for jitter. It spreads many clients over the servers.
    pub seed: u64,
}

/// An attempt to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// Address to connect to.
    pub server: String,
    /// When the attempt fails, unless both ends are authenticated by then.
    pub deadline: Instant,
}

/// What to do without a gateway connection. `E` is the error of a refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<E> {
    /// Connect. Then call [`Reconnect::on_connected`] or [`Reconnect::on_failed`].
    Connect(Attempt),
    /// Call [`Reconnect::poll`] again at this time.
    Wait {
        /// End of the pause.
        until: Instant,
    },
    /// Stop connecting, and report why.
    GiveUp(GiveUp<E>),
}

/// Why a client gives up before its first connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GiveUp<E> {
    /// All servers refused the client. Contains the last refusal.
    Refused(E),
    /// Time is up, and the last server was at its connection limit.
    Full {
        /// Cause as text for people.
        cause: String,
    },
    /// Time is up.
    Unreachable {
        /// Cause of the last failure that says something about a server.
        cause: String,
    },
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectFailure<E> {
    /// Another attempt or another server may succeed. Contains the cause as text for people.
    Transient(String),
    /// The server is at its connection limit. Contains its message.
    Full(String),
    /// Trying this server again does not help. `code`: reason of the server, if it was the server
    /// that refused.
    Refused {
        /// What to report if all servers refuse.
        error: E,
        /// Error code from the server.
        code: Option<Code>,
    },
}

impl<E> ConnectFailure<E> {
    /// Failure because the handshake ended with `code`. `error` is used if the refusal is final.
    pub fn of_handshake(code: Code, message: String, error: impl FnOnce(String) -> E) -> Self {
        match code {
            // The node is stopping, overloaded, or sends malformed bytes. Another one may work.
            Code::Draining | Code::Busy | Code::NotLeader | Code::Malformed => {
                Self::Transient(message)
            }
            Code::TooManyConnections => Self::Full(message),
            _ => Self::Refused { error: error(message), code: Some(code) },
        }
    }
}

#[derive(Debug)]
enum State<E> {
    /// The next attempt starts at this time.
    Paused {
        until: Instant,
    },
    Connecting {
        timeout: Duration,
    },
    Connected {
        since: Instant,
    },
    /// The reason is taken when it is reported.
    GaveUp(Option<GiveUp<E>>),
}

/// Attempts to find another gateway while the present one does not respond.
#[derive(Debug)]
struct Failover {
    next_server: usize,
    is_connecting: bool,
    /// After all servers were tried.
    paused_until: Option<Instant>,
}

/// Gateway connection of one client.
#[derive(Debug)]
pub struct Reconnect<E> {
    /// Configured servers, in random order.
    servers: Vec<String>,
    /// Client addresses of the nodes as the cluster named them, in random order.
    nodes: Vec<(NodeId, String)>,
    state: State<E>,
    /// Node and address of the current or last gateway connection.
    gateway: Option<(NodeId, String)>,
    /// End of the time for the first connection. `None`: there was one.
    first_deadline: Option<Instant>,
    next_server: usize,
    /// Number of servers to choose from at the last attempt.
    server_count: usize,
    /// Failures in a row.
    failures: usize,
    /// Refusals in a row.
    refusals: usize,
    pause: Duration,
    /// A server rejected the credentials since the last pause.
    is_rejected: bool,
    rejection: Option<E>,
    /// What to report if the time for the first connection is up.
    cause: Option<GiveUp<E>>,
    failover: Failover,
    failover_timeout: FailoverTimeout,
    keepalive_timeout: Duration,
    random: u64,
}

impl<E: Clone> Reconnect<E> {
    /// Client without a connection. The first attempt starts at `now`.
    pub fn new(now: Instant, config: ReconnectConfig) -> Self {
        let mut random = config.seed;
        let mut servers = config.servers;
        shuffle(&mut servers, &mut random);
        let state = if servers.is_empty() {
            State::GaveUp(Some(GiveUp::Unreachable { cause: "none was given".into() }))
        } else {
            State::Paused { until: now }
        };
        let next_server = next(&mut random) as usize >> 1;
        Self {
            server_count: servers.len(),
            servers,
            nodes: Vec::new(),
            state,
            gateway: None,
            first_deadline: Some(now + config.connect_timeout),
            next_server: 0,
            failures: 0,
            refusals: 0,
            pause: PAUSE_FIRST,
            is_rejected: false,
            rejection: None,
            cause: None,
            failover: Failover { next_server, is_connecting: false, paused_until: None },
            failover_timeout: FailoverTimeout::default(),
            keepalive_timeout: config
                .keepalive_timeout
                .clamp(KEEPALIVE_TIMEOUT_MIN, KEEPALIVE_TIMEOUT_MAX),
            random,
        }
    }

    /// Next step towards a gateway connection. `None`: there is a connection or an attempt, or the
    /// client gave up.
    pub fn poll(&mut self, now: Instant) -> Option<Step<E>> {
        match &mut self.state {
            State::Paused { until } if *until > now => Some(Step::Wait { until: *until }),
            State::Paused { .. } => Some(Step::Connect(self.next_attempt(now))),
            State::GaveUp(reason) => reason.take().map(Step::GiveUp),
            State::Connecting { .. } | State::Connected { .. } => None,
        }
    }

    fn next_attempt(&mut self, now: Instant) -> Attempt {
        let mut candidates = self.candidates();
        self.server_count = candidates.len();
        let server = candidates.swap_remove(self.next_server % self.server_count);
        self.next_server = self.next_server.wrapping_add(1);
        let is_last = self.failures + 1 >= self.server_count;
        let timeout = if is_last { LAST_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT };
        let deadline = self.first_deadline.map_or(now + timeout, |first| first.min(now + timeout));
        self.state = State::Connecting { timeout: deadline.since(now) };
        Attempt { server, deadline }
    }

    /// The configured servers, then those that only the cluster named.
    fn candidates(&self) -> Vec<String> {
        let named = self.nodes.iter().map(|(_, address)| address);
        let named = named.filter(|address| !self.servers.contains(address));
        self.servers.iter().chain(named).cloned().collect()
    }

    /// Handles a failed attempt.
    pub fn on_failed(&mut self, now: Instant, failure: ConnectFailure<E>) {
        self.failures += 1;
        let reason = match failure {
            ConnectFailure::Refused { error, code } => {
                self.refusals += 1;
                self.is_rejected |= matches!(
                    code,
                    Some(Code::Unauthenticated | Code::Throttled | Code::WrongCluster)
                );
                if self.is_rejected {
                    self.rejection = Some(error.clone());
                }
                // One wrong address among good ones must not be the end.
                (self.refusals >= self.server_count).then_some(GiveUp::Refused(error))
            }
            ConnectFailure::Full(cause) => {
                self.cause = Some(GiveUp::Full { cause });
                self.on_transient_failure(now)
            }
            ConnectFailure::Transient(cause) => {
                if self.cause.is_none() || self.is_attempt_conclusive() {
                    self.cause = Some(GiveUp::Unreachable { cause });
                }
                self.on_transient_failure(now)
            }
        };
        match reason.filter(|_| self.first_deadline.is_some()) {
            Some(reason) => self.state = State::GaveUp(Some(reason)),
            None => self.pause(now),
        }
    }

    /// An attempt that had almost no time says less than an earlier one.
    fn is_attempt_conclusive(&self) -> bool {
        matches!(self.state, State::Connecting { timeout } if timeout > CONCLUSIVE_TIMEOUT_MIN)
    }

    /// Returns the reason to give up, if the time is up.
    fn on_transient_failure(&mut self, now: Instant) -> Option<GiveUp<E>> {
        self.refusals = 0;
        if self.is_late(now) { self.cause.take() } else { None }
    }

    fn is_late(&self, now: Instant) -> bool {
        self.first_deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Schedules the next attempt: at once, or after a pause if all servers failed.
    fn pause(&mut self, now: Instant) {
        let mut until = now;
        if self.failures >= self.server_count {
            let jitter = 0.5 + (next(&mut self.random) >> 40) as f64 / (1u64 << 24) as f64;
            until = now + self.pause.mul_f64(jitter);
            self.pause = (self.pause * 2).min(PAUSE_MAX);
            let is_rejected = std::mem::take(&mut self.is_rejected);
            match self.first_deadline {
                Some(deadline) => until = until.min(deadline),
                None if is_rejected => until = until.max(now + REJECTED_PAUSE.mul_f64(jitter)),
                None => {}
            }
        }
        self.state = State::Paused { until };
    }

    /// Handles a new gateway connection to `node` at the address `server`: the first one, one after
    /// a loss, or one that replaces the present one.
    pub fn on_connected(&mut self, now: Instant, node: NodeId, server: &str) {
        self.refusals = 0;
        self.first_deadline = None;
        self.rejection = None;
        self.gateway = Some((node, server.to_owned()));
        self.state = State::Connected { since: now };
        self.stop_failover();
    }

    /// Handles the loss of the gateway connection.
    pub fn on_disconnected(&mut self, now: Instant) {
        if matches!(self.state, State::Connected { since } if now.since(since) >= PAUSE_MAX) {
            self.pause = PAUSE_FIRST;
            self.failures = 0;
        } else {
            self.failures += 1;
        }
        self.stop_failover();
        self.pause(now);
    }

    /// Sets the client addresses of the nodes. They are tried after the configured servers.
    pub fn update_nodes(&mut self, nodes: &[(NodeId, String)]) {
        self.nodes.retain(|node| nodes.contains(node));
        let mut new: Vec<_> =
            nodes.iter().filter(|node| !self.nodes.contains(node)).cloned().collect();
        shuffle(&mut new, &mut self.random);
        self.nodes.extend(new);
    }

    /// Client address of a node. `None`: unknown.
    pub fn address(&self, node: NodeId) -> Option<&String> {
        self.nodes.iter().find(|(known, _)| *known == node).map(|(_, address)| address)
    }

    /// Whether the client could use another node than the present gateway.
    pub fn has_other_node(&self) -> bool {
        let gateway = self.gateway.as_ref().map(|(node, _)| *node);
        self.servers.len() > 1 || self.nodes.iter().any(|(node, _)| Some(*node) != gateway)
    }

    /// Why the cluster rejects the client since its last connection.
    pub fn rejection(&self) -> Option<&E> {
        self.rejection.as_ref()
    }

    /// Timeouts of the gateway connection. They are shorter if there is another node.
    pub fn gateway_timeouts(&self, now: Instant) -> Timeouts {
        self.timeouts(now, self.has_other_node())
    }

    /// Timeouts of direct connections. They are shorter while there is a gateway connection.
    pub fn direct_timeouts(&self, now: Instant) -> Timeouts {
        self.timeouts(now, matches!(self.state, State::Connected { .. }))
    }

    /// Half of the time passes before a ping, the other half waits for its response.
    fn timeouts(&self, now: Instant, has_alternative: bool) -> Timeouts {
        Timeouts {
            dead: self.keepalive_timeout / 2,
            failover: has_alternative.then(|| self.failover_timeout.current(now)),
        }
    }

    /// Handles a direct connection that was closed because its node did not respond.
    pub fn on_direct_timeout(&mut self, now: Instant) {
        self.failover_timeout.on_expired(now);
    }

    /// Starts an attempt to replace the gateway, which does not respond. `None`: an attempt is
    /// pending, there is no other server, or all were just tried.
    ///
    /// The caller then reports the result to [`Reconnect::on_failover_result`], unless
    /// [`Reconnect::on_gateway_response`] cancels the attempt.
    pub fn fail_over(&mut self, now: Instant) -> Option<Attempt> {
        let is_paused = self.failover.paused_until.is_some_and(|until| until > now);
        if self.failover.is_connecting || is_paused {
            return None;
        }
        let others = self.other_servers(false);
        let server = others.get(self.failover.next_server % others.len().max(1))?.clone();
        let deadline = now + ATTEMPT_TIMEOUT;
        let next_server = self.failover.next_server.wrapping_add(1);
        let were_all_tried = next_server.is_multiple_of(others.len());
        let paused_until = were_all_tried.then(|| deadline + PAUSE_MAX);
        self.failover = Failover { next_server, is_connecting: true, paused_until };
        Some(Attempt { server, deadline })
    }

    /// Addresses that do not lead to the present gateway. With `only_configured`, those that only
    /// the cluster named are left out.
    pub fn other_servers(&self, only_configured: bool) -> Vec<String> {
        let mut others = if only_configured { self.servers.clone() } else { self.candidates() };
        others.retain(|server| !self.is_gateway(server));
        others
    }

    fn is_gateway(&self, server: &String) -> bool {
        self.gateway.as_ref().is_some_and(|(node, address)| {
            address == server
                || self.nodes.iter().any(|known| (&known.0, &known.1) == (node, server))
        })
    }

    /// Whether a failover attempt is pending.
    pub fn is_failing_over(&self) -> bool {
        self.failover.is_connecting
    }

    /// Handles the end of a failover attempt. `node`: the node that accepted the client, if any.
    /// Returns whether that connection replaces the gateway, which still does not respond.
    pub fn on_failover_result(&mut self, now: Instant, node: Option<NodeId>) -> bool {
        self.failover.is_connecting = false;
        let gateway = self.gateway.as_ref().map(|(node, _)| *node);
        let is_other = node.is_some() && node != gateway;
        if is_other {
            self.failover_timeout.on_expired(now);
        }
        is_other
    }

    /// Handles a response of the gateway. Returns whether it cancels a failover attempt. The client
    /// waits longer before the next one, because this one was premature.
    pub fn on_gateway_response(&mut self, now: Instant) -> bool {
        let was_connecting = self.stop_failover();
        if was_connecting {
            self.failover_timeout.on_expired(now);
        }
        was_connecting
    }

    fn stop_failover(&mut self) -> bool {
        self.failover.paused_until = None;
        std::mem::take(&mut self.failover.is_connecting)
    }
}

fn next(random: &mut u64) -> u64 {
    *random = mix(random.wrapping_add(1));
    *random
}

fn shuffle<T>(items: &mut [T], random: &mut u64) {
    for index in 1..items.len() {
        items.swap(index, (next(random) % (index as u64 + 1)) as usize);
    }
}

#[cfg(test)]
#[path = "reconnect_tests.rs"]
mod tests;
