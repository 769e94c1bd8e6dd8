//! What the audit log says: refusals and changes.

use swarmmq_protocol::{error::Code, id::NodeId, principal::Source, time::WallTime};

/// A refusal or a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seen {
    /// Source address. `None`: several addresses, or this node itself.
    pub source: Option<Source>,
    /// Principal that sent the request. For a failed authentication the name that it claimed; for a
    /// node `node N`.
    pub principal: String,
    /// Requested action.
    pub verb: &'static str,
    /// Object of the action: an address, a principal or a node. `*`: the whole cluster, or several.
    pub address: String,
    /// How the request ended.
    pub outcome: Audited,
}

/// How a request in the audit log ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audited {
    /// The change was made.
    Done,
    /// All or a part of the change may have been made, or may still be made.
    Unknown,
    /// Nothing was changed, for this reason.
    Refused(Code),
}

impl Audited {
    /// The field `code` of its line.
    pub fn text(self) -> &'static str {
        match self {
            Self::Done => "ok",
            Self::Unknown => "unknown",
            Self::Refused(code) => code.text(),
        }
    }
}

impl Seen {
    /// A node whose connection or membership was rejected.
    pub(crate) fn refused_peer(source: Option<Source>, node: Option<NodeId>, code: Code) -> Self {
        let principal = node.map_or_else(String::new, |node| format!("node {}", node.0));
        Self {
            source,
            principal,
            verb: "join",
            address: "*".to_owned(),
            outcome: Audited::Refused(code),
        }
    }
}

/// One line of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRecord {
    /// Time of the event; with a count above 1, time of the line that sums them up.
    pub at: WallTime,
    /// The refusal or change.
    pub seen: Seen,
    /// Number of equal events.
    pub count: u64,
}
