//! The documents that a node signs for all others: a report about itself, and accusations of nodes
//! that it does not hear.
//!
//! ```text
//!  report      | node u16 | incarnation u64 | boot u64 | version u64 | roles u8 | release name
//!              | lag_us u32 | fsync_us u32 | queued u32 | errors_permille u16 | draining u8
//!              | links u8
//!              | { to u16 | session u32 | up u8 | rtt_us u32 | loss_permille u16 } x links
//!              | signature [64] |
//!  accusations | node u16 | incarnation u64 | boot u64 | version u64
//!              | accused u8
//!              | { node u16 | incarnation u64 | boot u64 | heartbeat u64 | gone u8 } x accused
//!              | signature [64] |
//! ```
//! A document is decoded first, then verified with the key of the node it names, and counts only
//! after that. Relays forward the same bytes. A later version replaces an earlier one completely,
//! so no document is assembled from parts.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, cut_at, put_name},
    id::NodeId,
    key_pair::{PrivateKey, PublicKey, SIGNATURE_BYTES},
    limits::{DATAGRAM_DOCUMENT_BYTES_MAX, NODES_MAX},
};

use crate::datagram::ProcessId;

/// Longest release name, in bytes.
pub const RELEASE_BYTES_MAX: usize = 64;
/// Most nodes that one node accuses at a time. A node that does not hear more than half of the
/// others distrusts itself and accuses none.
pub const ACCUSED_MAX: usize = 32;

/// A quantity (microseconds, messages) is reported again when it differs by more than this plus one
/// [`CHANGE_PART`]th of the reported value. It is a quarter of the gain that justifies a change of
/// path.
const CHANGE_MIN: u32 = 250;
const CHANGE_PART: u32 = 8;

const REPORT_LABEL: &str = "swarmmq/report/v1";
const ACCUSATIONS_LABEL: &str = "swarmmq/accusations/v1";
const LINK_BYTES: usize = 13;
const ACCUSATION_BYTES: usize = 27;
/// Node, incarnation, boot and version.
const OPENING_BYTES: usize = 26;
const REPORT_BYTES_MAX: usize =
    OPENING_BYTES + 1 + 1 + RELEASE_BYTES_MAX + 15 + 1 + NODES_MAX * LINK_BYTES + SIGNATURE_BYTES;
const ACCUSATIONS_BYTES_MAX: usize =
    OPENING_BYTES + 1 + ACCUSED_MAX * ACCUSATION_BYTES + SIGNATURE_BYTES;

const _: () = assert!(REPORT_BYTES_MAX <= DATAGRAM_DOCUMENT_BYTES_MAX);
const _: () = assert!(ACCUSATIONS_BYTES_MAX <= DATAGRAM_DOCUMENT_BYTES_MAX);
const _: () = assert!(2 * ACCUSED_MAX >= NODES_MAX);

/// What a node reports about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The node itself.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// Boot number of its process.
    pub boot: u64,
    /// Rises with every change, from 1 in each boot.
    pub version: u64,
    /// Sum of `ROLE_INGRESS`, `ROLE_ROUTER` and `ROLE_STORE`, as they apply.
    pub roles: u8,
    /// Release that it runs; at most [`RELEASE_BYTES_MAX`] bytes.
    pub release: String,
    /// Its current load.
    pub load: Load,
    /// Its links to others, as it measures them; at most [`NODES_MAX`].
    pub links: Vec<LinkReport>,
}

/// The part of a report that its node decides; the rest identifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportContent {
    /// As in [`Report`].
    pub roles: u8,
    /// As in [`Report`].
    pub release: String,
    /// As in [`Report`].
    pub load: Load,
    /// As in [`Report`].
    pub links: Vec<LinkReport>,
}

/// Load of a node, as it reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Delay of its event loop, in microseconds.
    pub lag_us: u32,
    /// Time that its disk needs to make a write durable, in microseconds.
    pub fsync_us: u32,
    /// Messages that wait in its queues.
    pub queued: u32,
    /// Requests that fail through the node's own fault, in 1,000.
    pub errors_permille: u16,
    /// Whether it takes no new work.
    pub is_draining: bool,
}

/// One direction of one link, as measured by the node at its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkReport {
    /// Node at the other end.
    pub to: NodeId,
    /// Number of the connection; rises with every new one.
    pub session: u32,
    /// Whether there is a connection now.
    pub is_up: bool,
    /// Round trip, in microseconds.
    pub rtt_us: u32,
    /// Packets lost, in 1,000.
    pub loss_permille: u16,
}

impl Report {
    /// Creates the report of `node`, which runs `process`.
    pub fn new(node: NodeId, process: ProcessId, version: u64, content: ReportContent) -> Self {
        let ProcessId { incarnation, boot } = process;
        let ReportContent { roles, release, load, links } = content;
        Self { node, incarnation, boot, version, roles, release, load, links }
    }

    /// Whether the report says the same as `content`.
    pub fn has(&self, content: &ReportContent) -> bool {
        let Self { roles, release, load, links, .. } = self;
        (*roles, release, load, links)
            == (content.roles, &content.release, &content.load, &content.links)
    }

    /// Process that the report is about.
    pub fn process(&self) -> ProcessId {
        ProcessId { incarnation: self.incarnation, boot: self.boot }
    }

    /// What the node reports about its link to `node`.
    pub fn link_to(&self, node: NodeId) -> Option<&LinkReport> {
        self.links.iter().find(|link| link.to == node)
    }

    fn encode(&self, out: &mut BytesMut) {
        assert!(self.links.len() <= NODES_MAX, "a report of {} links", self.links.len());
        put_opening(out, self.node, self.process(), self.version);
        out.put_u8(self.roles);
        put_name(out, cut_at(&self.release, RELEASE_BYTES_MAX));
        out.put_u32(self.load.lag_us);
        out.put_u32(self.load.fsync_us);
        out.put_u32(self.load.queued);
        out.put_u16(self.load.errors_permille);
        out.put_u8(self.load.is_draining.into());
        out.put_u8(self.links.len() as u8);
        for link in &self.links {
            out.put_u16(link.to.0);
            out.put_u32(link.session);
            out.put_u8(link.is_up.into());
            out.put_u32(link.rtt_us);
            out.put_u16(link.loss_permille);
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (node, process, version) = opening(&mut reader)?;
        let roles = reader.u8()?;
        let release = reader.name("release")?;
        if release.len() > RELEASE_BYTES_MAX {
            return Err(DecodeError::TooLarge("release"));
        }
        let load = Load {
            lag_us: reader.u32()?,
            fsync_us: reader.u32()?,
            queued: reader.u32()?,
            errors_permille: permille(&mut reader, "errors")?,
            is_draining: reader.flag("draining")?,
        };
        let count = usize::from(reader.u8()?);
        if count > NODES_MAX {
            return Err(DecodeError::TooLarge("links"));
        }
        let links = reader.list(count, LINK_BYTES, "links", |reader| {
            Ok(LinkReport {
                to: node_id(reader)?,
                session: reader.u32()?,
                is_up: reader.flag("up")?,
                rtt_us: reader.u32()?,
                loss_permille: permille(reader, "loss")?,
            })
        })?;
        reader.end()?;
        let ProcessId { incarnation, boot } = process;
        Ok(Self { node, incarnation, boot, version, roles, release, load, links })
    }
}

/// Value to report for a quantity: the one reported before while the current one is close enough.
/// Each new report costs every node a signature check, and often a new comparison of paths.
pub fn value_to_report(reported: Option<u32>, current: u32) -> u32 {
    let is_close =
        |reported: &u32| reported.abs_diff(current) <= CHANGE_MIN + reported / CHANGE_PART;
    reported.filter(is_close).unwrap_or(current)
}

/// A statement that one node does not hear another, or that the other's process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accusation {
    /// The node that is not heard.
    pub node: NodeId,
    /// Its latest process that the accuser knows.
    pub process: ProcessId,
    /// Last heartbeat that the accuser knows; a later one refutes the accusation.
    pub heartbeat: u64,
    /// Whether its host refuses connections, which means that the process ended. Otherwise there is
    /// only silence.
    pub is_gone: bool,
}

/// All current accusations of one node. An empty list withdraws the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accusations {
    /// The accuser.
    pub node: NodeId,
    /// Process of the accuser.
    pub process: ProcessId,
    /// Rises with every change, from 1 in each boot.
    pub version: u64,
    /// Accused nodes; at most [`ACCUSED_MAX`].
    pub accused: Vec<Accusation>,
}

impl Accusations {
    fn encode(&self, out: &mut BytesMut) {
        assert!(self.accused.len() <= ACCUSED_MAX, "{} accused", self.accused.len());
        put_opening(out, self.node, self.process, self.version);
        out.put_u8(self.accused.len() as u8);
        for accusation in &self.accused {
            out.put_u16(accusation.node.0);
            out.put_u64(accusation.process.incarnation);
            out.put_u64(accusation.process.boot);
            out.put_u64(accusation.heartbeat);
            out.put_u8(accusation.is_gone.into());
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (node, process, version) = opening(&mut reader)?;
        let count = usize::from(reader.u8()?);
        if count > ACCUSED_MAX {
            return Err(DecodeError::TooLarge("accused"));
        }
        let accused = reader.list(count, ACCUSATION_BYTES, "accused", |reader| {
            Ok(Accusation {
                node: node_id(reader)?,
                process: ProcessId { incarnation: reader.u64()?, boot: reader.u64()? },
                heartbeat: reader.u64()?,
                is_gone: reader.flag("gone")?,
            })
        })?;
        reader.end()?;
        Ok(Self { node, process, version, accused })
    }
}

/// A signed document together with the signed bytes, which relays forward unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signed<T> {
    content: T,
    bytes: Bytes,
}

/// A report and the bytes that prove it.
pub type SignedReport = Signed<Report>;
/// Accusations and the bytes that prove them.
pub type SignedAccusations = Signed<Accusations>;

/// Why a document was refused. Nothing changed. Blame: the node that made it; a relay could have
/// noticed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DocumentError {
    /// It cannot be decoded.
    Malformed(DecodeError),
    /// It is not signed by the node that it names.
    Forged,
}

impl From<DecodeError> for DocumentError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error)
    }
}

/// A decoded document whose signature was not checked yet. If its version is known already, the
/// check is unnecessary.
#[derive(Debug)]
pub struct Unverified<T>(Signed<T>);

impl<T> Signed<T> {
    /// Decoded content.
    pub fn content(&self) -> &T {
        &self.content
    }

    /// Bytes to forward, signature included.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

fn sign<T>(
    content: T,
    secret: &PrivateKey,
    label: &'static str,
    encode: impl Fn(&T, &mut BytesMut),
) -> Signed<T> {
    let mut out = BytesMut::with_capacity(256);
    encode(&content, &mut out);
    let signature = secret.sign(label, &[&out]);
    out.put_slice(&signature);
    Signed { content, bytes: out.freeze() }
}

fn unsigned(bytes: &Bytes) -> Result<Bytes, DecodeError> {
    let length = bytes.len().checked_sub(SIGNATURE_BYTES).ok_or(DecodeError::Truncated)?;
    Ok(bytes.slice(..length))
}

fn verified<T>(
    unverified: Unverified<T>,
    key: &PublicKey,
    label: &'static str,
) -> Result<Signed<T>, DocumentError> {
    let signed = unverified.0;
    let (text, signature) = signed.bytes.split_at(signed.bytes.len() - SIGNATURE_BYTES);
    let signature = signature.try_into().expect("the signature was cut off by its length");
    if !key.verify(label, &[text], signature) {
        return Err(DocumentError::Forged);
    }
    // The bytes are a slice of a datagram; keeping the slice would keep the whole datagram in
    // memory.
    Ok(Signed { content: signed.content, bytes: Bytes::copy_from_slice(&signed.bytes) })
}

impl SignedReport {
    /// Signs a report. Cost: 20 us.
    pub fn new(report: Report, secret: &PrivateKey) -> Self {
        sign(report, secret, REPORT_LABEL, Report::encode)
    }

    /// Decodes a report without checking the signature.
    pub fn read(bytes: &Bytes) -> Result<Unverified<Report>, DocumentError> {
        let content = Report::decode(unsigned(bytes)?)?;
        Ok(Unverified(Signed { content, bytes: bytes.clone() }))
    }
}

impl Unverified<Report> {
    /// Node, process and version that the document claims.
    pub fn claim(&self) -> (NodeId, ProcessId, u64) {
        let report = &self.0.content;
        (report.node, report.process(), report.version)
    }

    /// Checks the signature of the node itself. Cost: 50 us.
    pub fn verify(self, key: &PublicKey) -> Result<SignedReport, DocumentError> {
        verified(self, key, REPORT_LABEL)
    }
}

impl SignedAccusations {
    /// Signs accusations. Cost: 20 us.
    pub fn new(accusations: Accusations, secret: &PrivateKey) -> Self {
        sign(accusations, secret, ACCUSATIONS_LABEL, Accusations::encode)
    }

    /// Decodes accusations without checking the signature.
    pub fn read(bytes: &Bytes) -> Result<Unverified<Accusations>, DocumentError> {
        let content = Accusations::decode(unsigned(bytes)?)?;
        Ok(Unverified(Signed { content, bytes: bytes.clone() }))
    }
}

impl Unverified<Accusations> {
    /// Node, process and version that the document claims.
    pub fn claim(&self) -> (NodeId, ProcessId, u64) {
        let accusations = &self.0.content;
        (accusations.node, accusations.process, accusations.version)
    }

    /// Checks the signature of the accuser. Cost: 50 us.
    pub fn verify(self, key: &PublicKey) -> Result<SignedAccusations, DocumentError> {
        verified(self, key, ACCUSATIONS_LABEL)
    }
}

fn put_opening(out: &mut BytesMut, node: NodeId, process: ProcessId, version: u64) {
    out.put_u16(node.0);
    out.put_u64(process.incarnation);
    out.put_u64(process.boot);
    out.put_u64(version);
}

fn opening(reader: &mut Reader) -> Result<(NodeId, ProcessId, u64), DecodeError> {
    let node = node_id(reader)?;
    let process = ProcessId { incarnation: reader.u64()?, boot: reader.u64()? };
    let version = reader.u64()?;
    if process.boot == 0 || version == 0 {
        return Err(DecodeError::Invalid("boot or version"));
    }
    Ok((node, process, version))
}

fn node_id(reader: &mut Reader) -> Result<NodeId, DecodeError> {
    match reader.u16()? {
        0 => Err(DecodeError::Invalid("node")),
        node => Ok(NodeId(node)),
    }
}

fn permille(reader: &mut Reader, field: &'static str) -> Result<u16, DecodeError> {
    let permille = reader.u16()?;
    if permille > 1000 { Err(DecodeError::Invalid(field)) } else { Ok(permille) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(n: u8) -> PrivateKey {
        PrivateKey::new([n; 32])
    }

    fn report(links: u16) -> Report {
        let link = |to| LinkReport {
            to: NodeId(to),
            session: 7,
            is_up: to % 2 == 0,
            rtt_us: 350,
            loss_permille: 12,
        };
        Report {
            node: NodeId(1),
            incarnation: 2,
            boot: 3,
            version: 4,
            roles: 7,
            release: "0.1.0".into(),
            load: Load { lag_us: 1, fsync_us: 2, queued: 3, errors_permille: 4, is_draining: true },
            links: (1..=links).map(link).collect(),
        }
    }

    fn accusations(count: u16) -> Accusations {
        let process = ProcessId { incarnation: 5, boot: 6 };
        let accused =
            |node| Accusation { node: NodeId(node), process, heartbeat: 700, is_gone: node == 2 };
        Accusations {
            node: NodeId(1),
            process,
            version: 9,
            accused: (1..=count).map(accused).collect(),
        }
    }

    fn known(bytes: &[u8]) -> Result<SignedReport, DocumentError> {
        SignedReport::read(&Bytes::copy_from_slice(bytes))?.verify(&secret(1).public())
    }

    #[test]
    fn a_signed_document_can_be_read_and_forwarded() {
        let signed = SignedReport::new(report(2), &secret(1));
        let read = SignedReport::read(signed.bytes()).unwrap();
        assert_eq!(read.claim(), (NodeId(1), ProcessId { incarnation: 2, boot: 3 }, 4));
        assert_eq!(read.verify(&secret(1).public()), Ok(signed));

        let signed = SignedAccusations::new(accusations(2), &secret(1));
        let read = SignedAccusations::read(signed.bytes()).unwrap();
        assert_eq!(read.claim(), (NodeId(1), ProcessId { incarnation: 5, boot: 6 }, 9));
        assert_eq!(read.verify(&secret(1).public()), Ok(signed));
    }

    #[test]
    fn a_document_signed_by_another_node_or_as_another_kind_is_forged() {
        let signed = SignedReport::new(report(1), &secret(2));
        assert_eq!(known(signed.bytes()), Err(DocumentError::Forged));
        // Accusations, signed with the label of a report.
        let mut text = BytesMut::new();
        accusations(0).encode(&mut text);
        let signature = secret(1).sign(REPORT_LABEL, &[&text]);
        text.put_slice(&signature);
        let read = SignedAccusations::read(&text.freeze()).unwrap();
        assert_eq!(read.verify(&secret(1).public()), Err(DocumentError::Forged));
    }

    #[test]
    fn a_report_that_was_changed_or_truncated_anywhere_is_refused() {
        let signed = SignedReport::new(report(2), &secret(1));
        for at in 0..signed.bytes().len() {
            let mut changed = signed.bytes().to_vec();
            changed[at] ^= 0x10;
            assert!(known(&changed).is_err(), "byte {at}");
            assert!(known(&signed.bytes()[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn the_encoded_bytes_match_the_documentation() {
        let signed = SignedReport::new(report(1), &secret(1));
        let hex = base16ct::lower::encode_string;
        let text = "0001000000000000000200000000000000030000000000000004".to_owned()
            + "0705302e312e30"
            + "000000010000000200000003000401"
            + "01000100000007000000015e000c";
        let length = signed.bytes().len() - SIGNATURE_BYTES;
        assert_eq!(hex(&signed.bytes()[..length]), text);
        let signed = SignedAccusations::new(accusations(1), &secret(1));
        let text = "0001000000000000000500000000000000060000000000000009".to_owned()
            + "01000100000000000000050000000000000006"
            + "00000000000002bc00";
        let length = signed.bytes().len() - SIGNATURE_BYTES;
        assert_eq!(hex(&signed.bytes()[..length]), text);
    }

    #[test]
    fn the_largest_documents_fit_and_larger_ones_are_refused() {
        let mut large = report(NODES_MAX as u16);
        large.release = "x".repeat(100);
        let signed = SignedReport::new(large, &secret(1));
        assert_eq!(signed.bytes().len(), REPORT_BYTES_MAX);
        assert!(known(signed.bytes()).is_ok());
        let most = SignedAccusations::new(accusations(ACCUSED_MAX as u16), &secret(1));
        assert_eq!(most.bytes().len(), ACCUSATIONS_BYTES_MAX);
        let mut more = signed.bytes().to_vec();
        more[REPORT_BYTES_MAX - SIGNATURE_BYTES - NODES_MAX * LINK_BYTES - 1] += 1;
        assert_eq!(known(&more), Err(DecodeError::TooLarge("links").into()));
    }
}
