//! Limit for the number of connected clients.
//!
//! The process can open only a limited number of files. The log, other nodes and operators need
//! some of them, and the shell reports how many are left for clients.
//!
//! Beyond the limit, a client is refused with `too_many_connections` after it has authenticated.
//! Connections that only administrate are still accepted, so that `status` can show the problem.

use std::collections::BTreeMap;

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::{error::Code, handshake::Purpose};
use swarmmq_queues::share::Share;

use super::Clients;
use crate::{context::Context, messages::action::Identity};

/// Message for clients that are refused at the limit.
const FULL: &str = "the node has reached its limit of client connections: connect to another node";

/// Connections that are never beyond the share of a principal, so that an administrator gets in.
const SHARE_MIN: u64 = 4;

/// Slots for client connections, and how many are in use.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    pub(crate) max: usize,
    taken: usize,
    /// A client was refused, and at least 90 % of the slots have been in use since.
    is_crowded: bool,
}

impl Default for ConnectionSlots {
    fn default() -> Self {
        Self { max: usize::MAX, taken: 0, is_crowded: false }
    }
}

impl ConnectionSlots {
    /// Reason to refuse an authenticated client, if there is one.
    pub(crate) fn refusal(&self, purpose: Purpose) -> Option<(Code, &'static str)> {
        let is_full = purpose == Purpose::All && self.taken >= self.max;
        is_full.then_some((Code::TooManyConnections, FULL))
    }

    fn share(&self, own: Option<u64>) -> Share {
        Share { max: self.max as u64, used: own.unwrap_or(0).max(self.taken as u64), own }
    }

    /// Whether a principal with `own` connections of any purpose has used up its share.
    pub(crate) fn is_share_used(&self, own: u64) -> bool {
        own >= SHARE_MIN && !self.share(Some(own)).has_capacity()
    }

    /// Whether it has used three quarters of its share.
    pub(crate) fn is_share_nearly_used(&self, own: u64) -> bool {
        own >= SHARE_MIN && self.share(Some(own)).is_nearly_used()
    }

    pub(crate) fn refused(&mut self) {
        self.is_crowded = true;
    }

    /// Registers an accepted connection. Returns whether it uses a slot.
    pub(crate) fn take(&mut self, purpose: Purpose) -> bool {
        let takes_slot = purpose == Purpose::All;
        self.taken += usize::from(takes_slot);
        takes_slot
    }

    pub(crate) fn free(&mut self) {
        self.taken -= 1;
        self.is_crowded &= self.taken >= self.max - self.max / 10;
    }
}

impl Clients {
    /// Problem report for operators: clients use up the connections of this node.
    pub(crate) fn connection_problem(&self, cx: &Context) -> Option<Problem> {
        let slots = &self.connection_slots;
        let (kind, state, then) = match () {
            () if slots.is_crowded && slots.share(None).is_nearly_used() => {
                (ProblemKind::ConnectionsFull, "has reached", "refuses")
            }
            () if slots.share(None).is_nearly_used() => {
                (ProblemKind::ConnectionsFilling, "is near", "will refuse")
            }
            () => return None,
        };
        let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
        for state in self.connections.values().filter(|state| state.takes_slot) {
            let name = state.identity.as_ref().and_then(Identity::name);
            let name = name.map_or_else(|| "root".to_owned(), ToString::to_string);
            *counts.entry((name, state.source.to_string())).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, count)| *count);
        let most = most.map_or_else(String::new, |((name, source), count)| {
            format!("; {count} connections belong to principal {name} at {source}")
        });
        Some(Problem {
            kind,
            node: Some(cx.config.node),
            what: format!("{state} its limit of client connections: {}", slots.max),
            meaning: format!(
                "it {then} new clients; its log and other nodes are not affected{most}"
            ),
            action: format!(
                "stop the client that leaks connections; or raise `limits.client_connections` of node {} if it is set, and its limit of open files: `prlimit --nofile=N --pid PID` while it runs, `LimitNOFILE=` or `ulimit -n` for its next start",
                cx.config.node.0
            ),
        })
    }
}
