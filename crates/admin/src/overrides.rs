//! Overrides: what an operator can change without a quorum, and the settings that they can become.

use std::fmt;

use swarmmq_codec::encoded_as;
use swarmmq_protocol::{id::NodeId, shown_as, time::WallTime};

use crate::{
    history::{EventId, VectorClock},
    json::{names, view},
};

/// What an override restricts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The node neither leads nor relays where another one can.
    Node(NodeId),
    /// The link carries packets only if no other path exists. The lower node comes first.
    Link(NodeId, NodeId),
    /// Paths change only when they break.
    Routes,
    /// Replicas and leaders stay where they are.
    Placement,
}

encoded_as!(Subject, String, |this| this.name(), |name| Self::parse(&name)
    .filter(|it| it.name() == name));
shown_as!(Subject => |this| this.name());

impl Subject {
    /// The link between two nodes, in both directions.
    pub fn link(a: NodeId, b: NodeId) -> Self {
        Self::Link(a.min(b), a.max(b))
    }

    /// Parses `3`, `1-2`, `routes` or `placement`.
    pub fn parse(text: &str) -> Option<Self> {
        let node = |text: &str| text.parse().ok().filter(|number| *number > 0).map(NodeId);
        match (text, text.split_once('-')) {
            ("routes", _) => Some(Self::Routes),
            ("placement", _) => Some(Self::Placement),
            (_, Some((a, b))) => (node(a)? != node(b)?).then_some(Self::link(node(a)?, node(b)?)),
            (_, None) => node(text).map(Self::Node),
        }
    }

    /// The text that [`Subject::parse`] reads.
    pub fn name(self) -> String {
        match self {
            Self::Node(node) => node.0.to_string(),
            Self::Link(a, b) => format!("{}-{}", a.0, b.0),
            Self::Routes => "routes".to_owned(),
            Self::Placement => "placement".to_owned(),
        }
    }

    /// The nodes that it names.
    pub fn nodes(self) -> Vec<NodeId> {
        match self {
            Self::Node(node) => vec![node],
            Self::Link(a, b) => vec![a, b],
            Self::Routes | Self::Placement => Vec::new(),
        }
    }

    /// Its state in words, such as `node 3 is avoided`.
    pub fn text(self, is_on: bool) -> String {
        let not = if is_on { "" } else { "not " };
        match self {
            Self::Node(_) | Self::Link(..) => format!("{self} is {not}avoided"),
            Self::Routes => format!("routes are {not}frozen"),
            Self::Placement => format!("placement is {not}paused"),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(_) => write!(f, "node {}", self.name()),
            Self::Link(..) => write!(f, "link {}", self.name()),
            Self::Routes | Self::Placement => f.write_str(&self.name()),
        }
    }
}

/// Nodes and links of the setting `routing.avoid`, in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Avoided([Option<Subject>; Self::MAX]);

impl Avoided {
    /// Most nodes and links.
    pub const MAX: usize = 8;

    /// `None`: there are too many, or one is neither node nor link.
    pub fn of(mut subjects: Vec<Subject>) -> Option<Self> {
        subjects.sort_unstable();
        subjects.dedup();
        let fits = subjects.len() <= Self::MAX && subjects.iter().all(|it| !it.nodes().is_empty());
        fits.then(|| Self(std::array::from_fn(|at| subjects.get(at).copied())))
    }

    /// Parses `none`, or a list such as `3,1-2`.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "none" {
            Some(Self::default())
        } else {
            Self::of(text.split(',').map(Subject::parse).collect::<Option<_>>()?)
        }
    }

    /// The nodes and links.
    pub fn subjects(self) -> impl Iterator<Item = Subject> {
        self.0.into_iter().flatten()
    }
}

impl fmt::Display for Avoided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.subjects().map(Subject::name).collect();
        if names.is_empty() { f.write_str("none") } else { f.write_str(&names.join(",")) }
    }
}

names! {
    /// What a version of an override says.
    OverrideState {
        On = 0, "on", "restricts its subject";
        Off = 1, "off", "lifts the restriction, also that of a setting";
        Expired = 2, "expired", "expired";
        Kept = 3, "kept", "became a setting";
        Lifted = 4, "lifted", "lifted the restriction for good";
        Replaced = 5, "replaced", "ended, because its setting was changed";
    }
}

view! {
    /// One version of the override of a subject.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Override {
        /// What it restricts.
        pub subject: Subject,
        /// What it says.
        pub state: OverrideState,
        /// The process that made it, and its number there.
        pub id: EventId,
        /// The versions that it replaces: those that its node knew.
        pub replaces: VectorClock,
        /// Principal that set it.
        pub principal: String,
        /// When it was set.
        pub set_ms: WallTime,
        /// It expires when the cluster has a quorum after this time. `None`: it becomes a setting.
        pub until_ms: Option<WallTime>,
    }
}

view! {
    /// An operator's change of an override.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct OverrideChange {
        /// What to restrict.
        pub subject: Subject,
        /// Whether to restrict it.
        pub is_on: bool,
        /// For how long. `None`: it becomes a setting.
        pub duration_ms: Option<u64>,
        /// Must be true if and only if the subject has a conflict.
        pub resolves: bool,
    }
}

view! {
    /// The overrides that one node knows.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct OverrideList {
        /// All versions that are on or off. Concurrent ones stand side by side.
        pub overrides: Vec<Override>,
        /// What is restricted now, by overrides or settings.
        pub in_force: Vec<Subject>,
        /// Members that this node cannot reach. They learn of changes later.
        pub unreachable: Vec<NodeId>,
        /// Where the overrides have no effect, or may get lost, for people.
        pub warnings: Vec<String>,
    }
}
