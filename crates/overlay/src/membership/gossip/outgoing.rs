//! Composes one gossip datagram: the documents that its receiver lacks, and as much of the digest
//! as fits.

use std::{cmp::Reverse, ops::Bound};

use bytes::Bytes;
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::{
    Documents, Gossip, NEW_DOCUMENT_AGE_MAX,
    peer::{DocumentId, DocumentKind, GossipPeer, Versions},
};
use crate::datagram::{
    DATAGRAM_BODY_BYTES_MAX, DOCUMENT_FRAMING_BYTES, ENTRY_BYTES, Entry, GOSSIP_FIXED_BYTES,
    Gossiped, Header, KIND_GOSSIP,
};

/// Most requests for documents in one datagram.
const REQUESTS_MAX: usize = 16;
/// Bytes of a request: the id of a node.
const REQUEST_BYTES: usize = 2;

/// A document that is known here, when it arrived, and its signed bytes.
type Known<'a> = (DocumentId, Instant, &'a Bytes);

impl Gossip {
    /// All documents of the latest known processes, this node's own first.
    fn known_documents(&self) -> impl Iterator<Item = Known<'_>> {
        let own = std::iter::once((self.me, self.process, &self.own_documents));
        let others = self.documents.iter().filter_map(|(node, documents)| {
            Some((*node, self.detector.process(*node)?, documents))
        });
        own.chain(others).flat_map(|(node, process, documents)| {
            let id = move |kind, version| DocumentId { node, boot: process.boot, kind, version };
            let report = documents
                .report
                .iter()
                .filter(move |(report, _)| report.content().process() == process);
            let report = report.map(move |(report, at)| {
                (id(DocumentKind::Report, report.content().version), *at, report.bytes())
            });
            let accusations = documents.accusations.iter();
            let accusations =
                accusations.filter(move |(signed, _)| signed.content().process == process);
            report.chain(accusations.map(move |(signed, at)| {
                (id(DocumentKind::Accusations, signed.content().version), *at, signed.bytes())
            }))
        })
    }

    /// Documents that `to` is known to lack, and new ones that it may lack.
    fn missing_documents(&self, now: Instant, to: NodeId) -> impl Iterator<Item = Known<'_>> {
        let documents = self.peers.get(&to).into_iter().flat_map(move |peer| {
            self.known_documents().map(move |(document, at, bytes)| (peer, document, at, bytes))
        });
        documents.filter_map(move |(peer, document, at, bytes)| {
            let (is_own, is_new) = (document.node == self.me, now.since(at) < NEW_DOCUMENT_AGE_MAX);
            let is_missing = document.node != to && peer.needs(now, document, is_own, is_new);
            is_missing.then_some((document, at, bytes))
        })
    }

    /// Whether `to` is known to lack a document that is here, or may lack a new one.
    pub(super) fn is_missing_documents(&self, now: Instant, to: NodeId) -> bool {
        self.missing_documents(now, to).next().is_some()
    }

    /// Nodes of which `from` has newer documents than this node.
    pub(super) fn requests(&self, from: NodeId) -> impl Iterator<Item = NodeId> {
        let known = self.peers.get(&from).into_iter().flat_map(GossipPeer::known_versions);
        known.filter_map(|(node, theirs)| {
            let process = self.detector.process(node)?;
            let mine = self.documents.get(&node)?.versions(process);
            let is_newer = theirs.report > mine.report || theirs.accusations > mine.accusations;
            let has_more = theirs.boot > process.boot || (theirs.boot == process.boot && is_newer);
            has_more.then_some(node)
        })
    }

    /// Composes a datagram for `to`: the documents that it lacks, newest first, and as much of the
    /// digest as fits.
    ///
    /// * `is_reply`: the digest of `to` has just arrived.
    pub(super) fn compose(
        &mut self,
        now: Instant,
        to: NodeId,
        is_reply: bool,
    ) -> Option<(Header, Gossiped)> {
        let peer = self.peers.get(&to)?;
        let (echo, held_us) = peer.echo(now);
        let mut body =
            Gossiped { echo, held_us, loss_permille: peer.loss_permille(), ..Gossiped::default() };
        let mut space = DATAGRAM_BODY_BYTES_MAX - GOSSIP_FIXED_BYTES;
        let sent = self.add_documents(now, to, is_reply, &mut space, &mut body);
        let requests_max = REQUESTS_MAX.min((space - 2 * ENTRY_BYTES) / REQUEST_BYTES);
        body.wishes = self.requests(to).take(requests_max).collect();
        space -= REQUEST_BYTES * body.wishes.len();
        body.entries = self.digest(now, to, space / ENTRY_BYTES);

        let to_process = self.detector.process(to)?;
        let peer = self.peers.get_mut(&to)?;
        sent.into_iter().for_each(|document| peer.record_sent(now, document));
        let header = Header {
            kind: KIND_GOSSIP,
            origin: self.me,
            destination: to,
            process: self.process,
            to: to_process,
            counter: peer.next_counter(now),
        };
        Some((header, body))
    }

    /// Adds the documents that `to` lacks, as far as `space` allows. Returns which ones.
    ///
    /// In a large cluster, half of a datagram that is no reply is reserved for the digest, so that
    /// the response contains what is missing. Only this node's own documents may use that part.
    fn add_documents(
        &self,
        now: Instant,
        to: NodeId,
        is_reply: bool,
        space: &mut usize,
        body: &mut Gossiped,
    ) -> Vec<DocumentId> {
        let mut missing: Vec<Known<'_>> = self.missing_documents(now, to).collect();
        missing.sort_by_key(|(document, at, _)| (Reverse(*at), document.node));
        let digest_bytes = ENTRY_BYTES * (self.peers.len() + 1);
        let reserved = digest_bytes.min(*space / 2);
        let mut added = Vec::new();
        for (document, _, bytes) in missing {
            let size = DOCUMENT_FRAMING_BYTES + bytes.len();
            // The first document needs to leave space only for the entries of this node and of the
            // receiver.
            let may_use_reserved =
                added.is_empty() && (is_reply || document.node == self.me || !self.fans_out());
            let kept_free = if may_use_reserved { 2 * ENTRY_BYTES } else { reserved };
            if size + kept_free > *space {
                continue;
            }
            *space -= size;
            added.push(document);
            match document.kind {
                DocumentKind::Report => body.reports.push(bytes.clone()),
                DocumentKind::Accusations => body.accusations.push(bytes.clone()),
            }
        }
        added
    }

    /// The digest, with at most `most` entries. If not all nodes fit, it holds this node, the
    /// receiver, recently changed nodes, and then the others in rotation.
    fn digest(&mut self, now: Instant, to: NodeId, most: usize) -> Vec<Entry> {
        let mut entries = vec![self.entry(self.me)];
        if most > self.peers.len() {
            entries.extend(self.peers.keys().map(|node| self.entry(*node)));
            return entries;
        }
        entries.push(self.entry(to));
        let is_new = |at: &Instant| now.since(*at) < NEW_DOCUMENT_AGE_MAX;
        let has_changed = |documents: &Documents| {
            documents.report.iter().any(|(_, at)| is_new(at))
                || documents.accusations.iter().any(|(_, at)| is_new(at))
        };
        let changed =
            self.documents.iter().filter(|(node, known)| **node != to && has_changed(known));
        let changed: Vec<NodeId> = changed.map(|(node, _)| *node).take(most / 3).collect();
        let after = self.peers.range((Bound::Excluded(self.digest_cursor), Bound::Unbounded));
        let rotation = after.chain(self.peers.range(..=self.digest_cursor)).map(|(node, _)| *node);
        let left = most.saturating_sub(entries.len() + changed.len());
        let rotation: Vec<NodeId> =
            rotation.filter(|node| *node != to && !changed.contains(node)).take(left).collect();
        if let Some(last) = rotation.last() {
            self.digest_cursor = *last;
        }
        entries.extend(changed.into_iter().chain(rotation).map(|node| self.entry(node)));
        entries
    }

    fn entry(&self, node: NodeId) -> Entry {
        let (process, heartbeat, documents) = if node == self.me {
            (self.process, self.heartbeat(), Some(&self.own_documents))
        } else {
            let process = self.detector.process(node).unwrap_or_default();
            (process, self.detector.heartbeat(node), self.documents.get(&node))
        };
        let versions = documents.map(|documents| documents.versions(process)).unwrap_or_default();
        let Versions { report, accusations, .. } = versions;
        Entry { node, process, heartbeat, report, accusations }
    }
}
