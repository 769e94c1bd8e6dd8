//! How links and connection attempts end, and the consequences: a new attempt, a report that the
//! other process ended, or the end of this node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use swarmmq_engine::node::Now;
use swarmmq_protocol::{error::Code, id::NodeId, time::Instant};
use swarmmq_replica::wire::handshake::{PeerError, PeerHello};
use swarmmq_tls::TlsError;

use super::{Origin, Owner, PeerEvent, Peers, dial_schedule::Target};
use crate::{StartError, clock, endpoint::Endpoint};

/// Time limit for finding out whether the process behind a broken link has ended.
const PROCESS_CHECK_TIME_MAX: Duration = Duration::from_millis(100);
/// Shortest time between two such checks of one node.
const PROCESS_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Largest number of attempts in that time. A port that is being closed may still accept a
/// connection and then reset it.
const PROCESS_CHECK_DIALS_MAX: u8 = 3;
/// A node ends if other nodes report for this long that its number is taken or its disk was
/// removed, and none disagrees.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(3);
/// Reports separated by a pause of this length are unrelated.
const CONFLICT_MEMORY: Duration = Duration::from_secs(30);

/// A broken link, while this node finds out whether the process behind it has ended.
#[derive(Debug)]
pub(super) struct ProcessCheck {
    pub(super) boot: u64,
    pub(super) until: Instant,
    dials: u8,
}

/// Why a connection attempt failed.
#[derive(Debug)]
pub(super) enum DialError {
    Io(io::Error),
    Peer(PeerError),
    Other(String),
    /// The TLS session failed: a wrong certificate, or none.
    Tls(TlsError),
}

impl DialError {
    fn in_words(&self) -> String {
        match self {
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the connection was closed".into()
            }
            Self::Io(error) => error.to_string(),
            Self::Peer(error) => error.to_string(),
            Self::Other(why) => why.clone(),
            Self::Tls(failure) => failure.to_string(),
        }
    }

    /// No process listens at the address.
    fn is_refused(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// The connection was accepted and then reset.
    fn is_reset(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        matches!(self, Self::Io(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof))
    }
}

impl Peers {
    /// Handles a connection that broke, was refused, or timed out.
    pub(super) fn broken(
        &mut self,
        now: Now,
        token: usize,
        error: &io::Error,
        owner: &mut dyn Owner,
    ) {
        let Some(entry) = self.close(token) else { return };
        match (entry.peer, entry.origin) {
            (Some(peer), _) => {
                tracing::info!(
                    event = "peer_connection_lost",
                    node = peer.node.0, %error,
                    "peer connection lost"
                );
                self.check_process(now, (&peer, entry.ip), now.monotonic.since(entry.since), owner);
            }
            (None, Origin::Dialled { target, address, .. }) if TlsError::of(error).is_some() => {
                let Some(failure) = TlsError::of(error) else { return };
                self.failures.count(now.monotonic, "out", Some(address), failure);
                self.dial_failed(now, target, address, &DialError::Tls(failure.clone()), owner);
            }
            (None, Origin::Dialled { target, address, .. }) => {
                let error = io::Error::new(error.kind(), error.to_string());
                self.dial_failed(now, target, address, &DialError::Io(error), owner);
            }
            (None, Origin::Accepted) => {
                if let Some(failure) = TlsError::of(error) {
                    let from = entry.link.stream.lock().socket().peer_addr().ok();
                    self.failures.count(now.monotonic, "peer", from, failure);
                }
                tracing::debug!(
                    event = "peer_connection_lost",
                    %error,
                    "peer connection ended before its handshake"
                );
            }
        }
    }

    /// Closes a link by decision of this node.
    pub(super) fn close_link(&mut self, now: Now, token: usize, why: &str, owner: &mut dyn Owner) {
        let Some(entry) = self.close(token) else { return };
        match (entry.peer, entry.origin) {
            (Some(peer), _) => {
                tracing::warn!(
                    event = "peer_connection_closed",
                    node = peer.node.0,
                    why,
                    "closing peer connection"
                );
                self.up.remove(&peer.node);
                self.schedule.unlinked(now.monotonic, peer.node, now.monotonic.since(entry.since));
                self.down(now, peer.node, false, owner);
            }
            (None, Origin::Dialled { target, address, .. }) => {
                self.dial_failed(now, target, address, &DialError::Other(why.to_owned()), owner);
            }
            (None, Origin::Accepted) => {}
        }
    }

    /// Dials the other end of a broken link at once, to find out whether its process has ended.
    ///
    /// It does so at most once per [`PROCESS_CHECK_PAUSE`]. Otherwise it would dial a peer that
    /// breaks every link without pause.
    fn check_process(
        &mut self,
        now: Now,
        (peer, ip): (&PeerHello, Option<IpAddr>),
        lasted: Duration,
        owner: &mut dyn Owner,
    ) {
        let node = peer.node;
        self.up.remove(&node);
        self.schedule.unlinked(now.monotonic, node, lasted);
        let is_recent = |at: &Instant| now.monotonic.since(*at) < PROCESS_CHECK_PAUSE;
        let endpoint =
            peer.peer.parse().ok().filter(|_| !self.checked_at.get(&node).is_some_and(is_recent));
        let Some(endpoint) = endpoint else { return self.down(now, node, false, owner) };
        // The name may still lead to an earlier address, which says nothing about this process.
        let endpoint = Endpoint::at(endpoint, ip);
        let until = now.monotonic + PROCESS_CHECK_TIME_MAX;
        self.checked_at.insert(node, now.monotonic);
        self.process_checks.insert(node, ProcessCheck { boot: peer.boot, until, dials: 1 });
        self.schedule.begun(Target::Node(node));
        self.begin_dial(now, Target::Node(node), &endpoint, owner);
    }

    pub(super) fn finish_process_check(
        &mut self,
        now: Now,
        node: NodeId,
        gone: bool,
        owner: &mut dyn Owner,
    ) {
        if self.process_checks.remove(&node).is_some() {
            self.down(now, node, gone, owner);
        }
    }

    /// Reports that a link is finally down.
    pub(super) fn down(&mut self, now: Now, node: NodeId, gone: bool, owner: &mut dyn Owner) {
        tracing::info!(event = "peer_disconnected", node = node.0, gone, "peer disconnected");
        self.lost += 1;
        self.ended.remove(&node);
        self.ended.extend(gone.then_some(node));
        owner.on_peer_event(now, PeerEvent::Down { node, gone });
    }

    pub(super) fn dial_failed(
        &mut self,
        now: Now,
        target: Target,
        address: SocketAddr,
        failure: &DialError,
        owner: &mut dyn Owner,
    ) {
        if !matches!(failure, DialError::Peer(_))
            && let Some(next) = self.names.next_address(target)
        {
            tracing::debug!(
                event = "peer_unreachable",
                %address, why = failure.in_words(), %next,
                "trying the next address of the same name"
            );
            return self.dial(now, target, next, owner);
        }
        let why = failure.in_words();
        let is_news = self.schedule.failed(now.monotonic, target, why.clone(), random_number());
        match failure {
            DialError::Peer(PeerError::Refused { code, .. }) if *code == Code::Busy.number() => {}
            // `failures` already logs these.
            DialError::Tls(_) => {}
            DialError::Io(_) | DialError::Other(_) => {
                if is_news {
                    tracing::info!(event = "peer_unreachable", %address, why, "cannot connect to a peer");
                }
            }
            DialError::Peer(error) => {
                if is_news {
                    tracing::error!(
                        event = "peer_refused",
                        %address, why,
                        "a peer refused the connection, or was refused"
                    );
                }
                if error.code() == Code::WrongCluster && matches!(target, Target::Node(_)) {
                    self.cluster_mismatch = Some(format!("the node at {address}: {error}"));
                }
                // A fenced node keeps running: it tells operators, and nodes that have not heard.
                if !owner.is_fenced() {
                    self.check_conflict(now, target, address, error);
                }
            }
        }
        let Target::Node(node) = target else { return };
        if !failure.is_refused() && self.ended.remove(&node) {
            owner.on_peer_event(now, PeerEvent::InDoubt(node));
        }
        let Some(check) = self.process_checks.get_mut(&node) else { return };
        let again = failure.is_reset()
            && check.dials < PROCESS_CHECK_DIALS_MAX
            && now.monotonic < check.until;
        if again {
            check.dials += 1;
            self.schedule.begun(target);
            self.dial(now, target, address, owner);
        } else {
            self.finish_process_check(now, node, failure.is_refused(), owner);
        }
    }

    /// Checks whether a peer's refusal means that this node cannot continue.
    fn check_conflict(&mut self, now: Now, target: Target, address: SocketAddr, error: &PeerError) {
        let is_removed =
            matches!(error, PeerError::Refused { code, .. } if *code == Code::Removed.number());
        let is_conflict = match error {
            PeerError::SameNode(_) => matches!(target, Target::Seed(_)),
            PeerError::Refused { code, .. } => *code == Code::NodeConflict.number() || is_removed,
            // The other end has proven its identity, and this node knows no member that could
            // disagree.
            PeerError::WrongCluster { .. } if self.schedule.is_joining() => {
                self.fatal = Some(StartError::config(
                    format!("the seed {address} belongs to another cluster: {error}"),
                    "correct cluster.seeds, or use the data directory that belongs to that cluster",
                ));
                return;
            }
            _ => return,
        };
        if !is_conflict || !self.schedule.has_no_link() {
            return;
        }
        // A refusal is not proof, and the other process with this number may be about to end.
        let recent = |(_, last): &(Instant, Instant)| now.monotonic.since(*last) < CONFLICT_MEMORY;
        let (since, _) = self.conflict.filter(recent).unwrap_or((now.monotonic, now.monotonic));
        self.conflict = Some((since, now.monotonic));
        if now.monotonic.since(since) >= CONFLICT_TIME_MAX {
            self.fatal = Some(if is_removed {
                StartError::local(
                    format!(
                        "the node at {address} reports that this node was removed from the cluster: {error}"
                    ),
                    "to join again as a new node, move the data directory away first; its messages are on other nodes",
                )
            } else {
                StartError::config(
                    format!(
                        "the node at {address} reports that another process uses this node.id: {error}"
                    ),
                    "give every node its own node.id, and run only one process for each data directory",
                )
            });
        }
    }
}

pub(super) fn random_number() -> u64 {
    u64::from_be_bytes(clock::random())
}
