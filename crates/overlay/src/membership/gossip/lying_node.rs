//! A node that lies, for tests: it claims to be near all others and idle, and accuses every one.

use bytes::Bytes;
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::Gossip;
use crate::membership::signed_reports::{
    Accusation, Accusations, LinkReport, Load, ReportContent, SignedAccusations,
};

impl Gossip {
    /// Does the same as [`Gossip::poll`], with false documents.
    pub(crate) fn poll_with_lies(&mut self, now: Instant, out: &mut Vec<(NodeId, Bytes)>) {
        let near = |to: &NodeId| LinkReport {
            to: *to,
            session: 1,
            is_up: true,
            rtt_us: 0,
            loss_permille: 0,
        };
        let links = self.peers.keys().map(near).collect();
        let content =
            ReportContent { roles: 7, release: "test".to_owned(), load: Load::default(), links };
        self.set_report(now, content, false);
        let due = self.tick(now);
        // Always the latest heartbeat, so that no earlier one has refuted the accusation yet.
        let accuse = |node: &NodeId| Accusation {
            node: *node,
            process: self.detector.process(*node).expect("it is a peer"),
            heartbeat: self.detector.heartbeat(*node),
            is_gone: false,
        };
        let accusations = Accusations {
            node: self.me,
            process: self.process,
            version: now.0 / 1_000_000,
            accused: self.peers.keys().map(accuse).collect(),
        };
        self.own_documents.accusations =
            Some((SignedAccusations::new(accusations, &self.secret), now));
        for (to, is_reply) in due {
            out.extend(self.seal_datagram(now, to, is_reply).map(|bytes| (to, bytes)));
        }
    }
}
