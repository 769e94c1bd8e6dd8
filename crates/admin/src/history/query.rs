//! Queries for events, and the pages that answer them.

use bytes::Bytes;
use swarmmq_protocol::{
    id::{MessageId, NodeId, Offset, ShardId},
    time::WallTime,
};

use super::{Body, Event, Kind, Origin, Space};
use crate::{json::view, overrides::Subject};

view! {
    /// Which events are wanted. An event must meet all conditions.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Filter {
        /// First millisecond.
        pub since: WallTime,
        /// Last millisecond.
        pub until: WallTime,
        /// Gaps among the events of these kinds are always included.
        pub kinds: Vec<Kind>,
        /// Recorded by one of these nodes, or about one. Empty: any.
        pub nodes: Vec<NodeId>,
        /// About this address or its dead letters.
        pub address: Option<String>,
        /// A step that names this message.
        pub message: Option<MessageId>,
        /// A step of the message that was accepted at this position.
        pub position: Option<(ShardId, Offset)>,
    }
}

impl Filter {
    /// All events of these kinds.
    pub fn of(kinds: &[Kind]) -> Self {
        let (since, until) = (WallTime(0), WallTime(u64::MAX));
        Self {
            since,
            until,
            kinds: kinds.to_vec(),
            nodes: Vec::new(),
            address: None,
            message: None,
            position: None,
        }
    }

    /// Whether it asks only what became of one message, or what was deleted in one address. That
    /// needs no rule for the whole cluster.
    pub fn follows_messages(&self) -> bool {
        let names_message = self.message.is_some() || self.position.is_some();
        let is_step = |kind: &Kind| matches!(kind, Kind::Trace | Kind::Sample);
        names_message && self.kinds.iter().all(is_step)
            || self.address.is_some() && self.kinds == [Kind::Deleted]
    }

    /// Whether events of `space` can match.
    pub fn reads(&self, space: Space) -> bool {
        self.kinds == [Kind::Gap] || self.kinds.iter().any(|kind| kind.space() == space)
    }

    /// Whether `event` is wanted.
    pub fn matches(&self, event: &Event) -> bool {
        let (body, trace) = (&event.body, event.body.trace());
        let concerns = |node: &NodeId| event.node() == *node || is_about_node(body, *node);
        if !(self.since..=self.until).contains(&event.time.wall())
            || !self.nodes.is_empty() && !self.nodes.iter().any(concerns)
        {
            return false;
        }
        body.kind() == Kind::Gap
            || self.kinds.contains(&body.kind())
                && self.address.as_ref().is_none_or(|address| is_about_address(body, address))
                && self.message.is_none_or(|id| trace.is_some_and(|trace| trace.id == Some(id)))
                && self
                    .position
                    .is_none_or(|at| trace.is_some_and(|trace| (trace.shard, trace.offset) == at))
    }
}

fn is_about_node(body: &Body, node: NodeId) -> bool {
    match body {
        Body::Override { subject: Subject::Link(a, b), .. } => [*a, *b].contains(&node),
        Body::Replicas { old, new, .. } => old.contains(&node) != new.contains(&node),
        _ => body.peer() == Some(node),
    }
}

fn is_about_address(body: &Body, wanted: &str) -> bool {
    let names = |text: &str| {
        text.split([' ', ':', '@'])
            .any(|word| word == wanted || word.strip_suffix(".dlq") == Some(wanted))
    };
    match body {
        Body::Setting { address, .. }
        | Body::Address { address, .. }
        | Body::Expired { address, .. }
        | Body::Returned { address, .. } => names(address),
        Body::Deleted { messages, .. } => names(&messages.address),
        Body::Flow { flows } | Body::LongFlow { flows } => {
            flows.has_more || flows.rows.iter().any(|row| names(&row.address))
        }
        Body::Command { object, .. }
        | Body::Routine { object, .. }
        | Body::Refused { object, .. } => names(object),
        Body::Trace { message } | Body::Sample { message } => names(&message.address),
        Body::Problem { problem, .. } => problem.node.is_none() && names(&problem.what),
        _ => body
            .measurement()
            .is_some_and(|all| all.groups.iter().any(|group| names(&group.address))),
    }
}

view! {
    /// Where a query continues. With the cursor of another process it starts again, so readers must
    /// drop events that they have.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Cursor {
        /// Identifies the files that the positions refer to.
        pub journal: u64,
        /// For each space: segment and byte.
        pub positions: Vec<(u32, u32)>,
    }
}

view! {
    /// A request for the next events that match.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Query {
        /// Which events.
        pub filter: Filter,
        /// From the previous page, or the default.
        pub cursor: Cursor,
    }
}

/// The warning of a [`Page`] for a principal that may not observe the whole cluster.
pub const OWN_MESSAGES_ONLY: &str =
    "without the rule observe:*, this shows only messages that the principal has sent or may read";

view! {
    /// Events in the order in which they reached the node.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Page {
        /// For [`decode_events`](super::decode_events).
        #[serde(serialize_with = "crate::json::length")]
        pub events: Bytes,
        /// For the processes of the `view` events: until when each is known to have run.
        pub ran_until: Vec<(Origin, WallTime)>,
        /// Where to continue, also for events that arrive later.
        pub cursor: Cursor,
        /// The journal has no further events at the moment.
        pub is_last: bool,
        /// Why events may be missing, for people.
        pub warnings: Vec<String>,
    }
}
