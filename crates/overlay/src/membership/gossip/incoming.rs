//! Handles incoming gossip: proves its sender, compares digests, and takes over newer documents.

use bytes::Bytes;
use swarmmq_protocol::{id::NodeId, key_pair::PublicKey, time::Instant};

use super::{
    Gossip,
    peer::{DocumentId, DocumentKind, Versions},
};
use crate::{
    datagram::{DatagramError, Entry, Gossiped, Header, ProcessId, Unproven},
    membership::{
        failure_detector::{REFUTING, Source},
        signed_reports::{Accusation, Accusations, DocumentError, SignedAccusations, SignedReport},
    },
};

impl Gossip {
    /// Handles a datagram from the socket. A refused one never gets a reply.
    pub fn handle_datagram(&mut self, now: Instant, bytes: &[u8]) -> Result<(), DatagramError> {
        let opened = self.open(bytes);
        let handled = opened.and_then(|(header, body)| self.handle_proven(now, header, &body));
        match &handled {
            Ok(()) => {
                self.counters.received += 1;
                self.counters.received_bytes += bytes.len() as u64;
            }
            Err(error) => self.counters.refused[error.index()] += 1,
        }
        handled
    }

    fn open(&self, bytes: &[u8]) -> Result<(Header, Gossiped), DatagramError> {
        let unproven = Unproven::read(bytes, self.tag, self.me)?;
        let origin = unproven.origin();
        let peer = self.peers.get(&origin).ok_or(DatagramError::UnknownNode(origin))?;
        let (header, body) = unproven.prove(&peer.pair)?;
        Ok((header, Gossiped::decode(Bytes::copy_from_slice(body))?))
    }

    /// Handles a datagram that is proven and decoded.
    pub(super) fn handle_proven(
        &mut self,
        now: Instant,
        header: Header,
        body: &Gossiped,
    ) -> Result<(), DatagramError> {
        self.detect_stall(now);
        let from = header.origin;
        let is_newest = self.accept_header(now, &header)?;
        if header.to != self.process {
            // Possibly a recording. The reply names both processes; the repeated datagram then
            // counts.
            self.reply(now, from);
            return Ok(());
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.handle_echo(now, body);
        }
        let mut has_doubted_risen = false;
        for entry in &body.entries {
            has_doubted_risen |= self.handle_entry(now, from, is_newest, entry);
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            body.wishes.iter().for_each(|node| peer.record_request(*node));
        }
        for bytes in &body.reports {
            self.handle_report(now, from, bytes);
        }
        for bytes in &body.accusations {
            self.handle_accusations(now, from, bytes);
        }
        if has_doubted_risen {
            (self.needs_check, self.has_changed) = (true, true);
            self.burst(now);
        }
        if self.is_missing_documents(now, from)
            || (self.fans_out() && self.requests(from).next().is_some())
        {
            self.reply(now, from);
        }
        Ok(())
    }

    /// Checks processes and counter of a proven datagram. Returns whether it is the newest one of
    /// its sender.
    fn accept_header(&mut self, now: Instant, header: &Header) -> Result<bool, DatagramError> {
        let from = header.origin;
        let peer = self.peers.get_mut(&from).ok_or(DatagramError::UnknownNode(from))?;
        let known =
            self.detector.process(from).expect("the failure detector knows every gossip peer");
        if header.process.incarnation != peer.incarnation || header.process.boot < known.boot {
            return Err(DatagramError::OtherProcess);
        }
        // A sender that knows an earlier process of this node, or none, gets a reply with the
        // current one. Without it, two nodes that restarted during a partition would refuse each
        // other forever.
        let is_stale =
            header.to.incarnation == self.process.incarnation && header.to.boot < self.process.boot;
        if header.to.boot != 0 && !is_stale && header.to != self.process {
            return Err(DatagramError::OtherProcess);
        }
        if header.process.boot > known.boot {
            (self.needs_check, self.has_changed) = (true, true);
            self.detector.restarted(now, from, header.process.boot);
            peer.restarted();
        }
        let is_newest = header.counter > peer.window.highest();
        let was_stalled = now < self.catches_up_until;
        if peer.accept(now, header.counter, was_stalled) {
            Ok(is_newest)
        } else {
            Err(DatagramError::Replayed)
        }
    }

    /// Handles one entry of a digest. Returns whether it shows that a doubted node is alive.
    fn handle_entry(&mut self, now: Instant, from: NodeId, is_newest: bool, entry: &Entry) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        let Entry { node, process, heartbeat, report, accusations } = *entry;
        let versions = Versions { boot: process.boot, report, accusations };
        if node == self.me {
            if process == self.process {
                peer.record_versions(now, node, versions);
                let ahead = heartbeat.saturating_sub(self.heartbeat);
                if (1..=u64::from(u32::MAX)).contains(&ahead) {
                    self.heartbeat = heartbeat + 1;
                }
            }
            return false;
        }
        if self.detector.process(node).is_none_or(|known| known.incarnation != process.incarnation)
        {
            return false;
        }
        peer.record_versions(now, node, versions);
        let source = if node == from { Source::Itself } else { Source::Another };
        let is_current = source == Source::Another || is_newest;
        is_current && self.detector.heartbeat_received(now, node, process, heartbeat, source)
    }

    fn handle_report(&mut self, now: Instant, from: NodeId, bytes: &Bytes) {
        let verified = SignedReport::read(bytes).and_then(|unverified| {
            let Some(key) = self.key_if_newer(unverified.claim(), DocumentKind::Report) else {
                return Ok(None);
            };
            self.counters.verified += 1;
            unverified.verify(&key).map(Some)
        });
        let Some(report) = self.count_bad(verified) else { return };
        let node = report.content().node;
        let claim = (node, report.content().process(), report.content().version);
        self.record_document(now, from, claim, DocumentKind::Report);
        self.documents.entry(node).or_default().report = Some((report, now));
        self.has_changed = true;
    }

    fn handle_accusations(&mut self, now: Instant, from: NodeId, bytes: &Bytes) {
        let verified = SignedAccusations::read(bytes).and_then(|unverified| {
            let Some(key) = self.key_if_newer(unverified.claim(), DocumentKind::Accusations) else {
                return Ok(None);
            };
            self.counters.verified += 1;
            unverified.verify(&key).map(Some)
        });
        let Some(accusations) = self.count_bad(verified) else { return };
        let Accusations { node, process, version, accused } = accusations.content();
        let (node, claim) = (*node, (*node, *process, *version));
        self.detector.set_accusations(now, node, accused);
        self.refute(now, node, accused);
        self.record_document(now, from, claim, DocumentKind::Accusations);
        self.documents.entry(node).or_default().accusations = Some((accusations, now));
        self.needs_check = true;
    }

    fn count_bad<T>(&mut self, document: Result<Option<T>, DocumentError>) -> Option<T> {
        self.counters.bad_documents += u64::from(document.is_err());
        document.ok().flatten()
    }

    /// Key to check a document with. `None`: the document is not newer, or its node is not known.
    fn key_if_newer(
        &self,
        (node, process, version): (NodeId, ProcessId, u64),
        kind: DocumentKind,
    ) -> Option<PublicKey> {
        let peer = self.peers.get(&node)?;
        let known = self.detector.process(node)?;
        let has = self.documents.get(&node)?.versions(known).of(kind);
        let is_new = process.boot > known.boot || (process.boot == known.boot && version > has);
        (process.incarnation == peer.incarnation && is_new).then_some(peer.key)
    }

    /// Records that a verified document proves the process it names, and that its sender has it.
    fn record_document(
        &mut self,
        now: Instant,
        from: NodeId,
        (node, process, version): (NodeId, ProcessId, u64),
        kind: DocumentKind,
    ) {
        if self.detector.process(node).is_some_and(|known| known.boot < process.boot) {
            (self.needs_check, self.has_changed) = (true, true);
            self.detector.restarted(now, node, process.boot);
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.restarted();
            }
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.record_received(DocumentId { node, boot: process.boot, kind, version });
        }
    }

    /// If this node is accused, raises its heartbeat counter and replies at once.
    fn refute(&mut self, now: Instant, accuser: NodeId, accused: &[Accusation]) {
        let is_against_this = |accusation: &&Accusation| {
            accusation.node == self.me && accusation.process == self.process
        };
        let Some(accusation) = accused.iter().find(is_against_this) else { return };
        let highest = self
            .heartbeat
            .max(accusation.heartbeat.min(self.heartbeat.saturating_add(u64::from(u32::MAX))));
        self.heartbeat = highest + REFUTING;
        self.burst(now);
        self.reply(now, accuser);
    }
}
