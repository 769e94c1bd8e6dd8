//! Routes between nodes and the reasons for them, as a node reports them to an operator. Routing
//! itself is not here.

use swarmmq_codec::{encoded_as, record, variants};
use swarmmq_protocol::{id::NodeId, limits::HOPS_MAX, shown_as};

use crate::json::view;

view! {
    /// By how much and for how long another path must be cheaper.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Damping {
        /// Least gain in microseconds.
        pub gain_us: u64,
        /// Least gain as a part of the current cost.
        pub gain_percent: u8,
        /// Samples in a row, one every 200 ms.
        pub samples: u8,
    }
}

impl Damping {
    /// What nodes use unless it is set.
    pub const DEFAULT: Self = Self { gain_us: 1_000, gain_percent: 20, samples: 3 };

    /// Highest cost at which another path justifies a change from one that costs `current_us`.
    /// `None`: no path does.
    pub fn worth_us(self, current_us: u64) -> Option<u64> {
        current_us.checked_sub(self.gain_us.max(current_us * u64::from(self.gain_percent) / 100))
    }
}

variants! {
    /// Reason for the latest change of a path.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum RouteWhy {
        /// There was no path before.
        Found = 0,
        /// The previous path no longer worked, or only over an avoided link.
        Broken = 1,
        /// The new path was sufficiently cheaper for long enough.
        Cheaper {
            /// Cost of the previous path at that time, in microseconds.
            from_us: u64,
            /// Cost of the new path at that time, in microseconds.
            to_us: u64,
        } = 2,
        /// There is no path any more.
        Lost = 3,
    }
}

shown_as!(RouteWhy => |this| this.text());

impl RouteWhy {
    /// Name in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Found => "found",
            Self::Broken => "broken",
            Self::Cheaper { .. } => "cheaper",
            Self::Lost => "lost",
        }
    }
}

record! {
    /// The path in use from one node to another.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Route {
        /// Destination of the path.
        pub to: NodeId,
        /// All nodes of the path, origin and destination included. Empty: there is no path.
        pub path: Vec<NodeId>,
        /// Cost of one direction, in microseconds. `None`: there is no path, or it does not work at
        /// the moment.
        pub cost_us: Option<u64>,
        /// The previous path, in the same form. Empty: there was none.
        pub before: Vec<NodeId>,
        /// Reason for the latest change.
        pub why: RouteWhy,
        /// Time since the latest change, in milliseconds.
        pub changed_ms: u64,
        /// Number of changes since the node started.
        pub changes: u64,
    }
    check |route| is_path(&route.path) && is_path(&route.before);
}

record! {
    /// All routes of one node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NodeRoutes {
        /// Origin of the routes.
        pub from: NodeId,
        /// Routes to every other node. `None`: the node did not respond.
        pub routes: Option<Vec<Route>>,
    }
}

/// Reason why a link is avoided or not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkFault {
    /// There is no connection.
    NoConnection,
    /// Nothing arrives over the link, although the node at its end is alive.
    Silent,
    /// The node at its end reports that nothing arrives there.
    Unheard,
    /// The link has failed repeatedly.
    Suppressed,
    /// A relay could not use the link a moment ago.
    Doubted,
    /// The process at its end has ended.
    Gone,
    /// The node at its start reports that the link is down or silent.
    DownByFrom,
    /// The node at its end reports that the link is down or silent.
    DownByTo,
    /// One of the two nodes has not reported the link.
    Unreported,
    /// An operator avoids the link.
    Overridden,
}

impl LinkFault {
    /// All faults, in the order of their bits.
    pub const ALL: [Self; 10] = [
        Self::NoConnection,
        Self::Silent,
        Self::Unheard,
        Self::Suppressed,
        Self::Doubted,
        Self::Gone,
        Self::DownByFrom,
        Self::DownByTo,
        Self::Unreported,
        Self::Overridden,
    ];

    /// Name in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::NoConnection => "no_connection",
            Self::Silent => "silent",
            Self::Unheard => "unheard",
            Self::Suppressed => "suppressed",
            Self::Doubted => "doubted",
            Self::Gone => "gone",
            Self::DownByFrom => "down_by_from",
            Self::DownByTo => "down_by_to",
            Self::Unreported => "unreported",
            Self::Overridden => "overridden",
        }
    }

    /// Whether the link is still used if no other one leads to the destination.
    pub const fn only_avoids(self) -> bool {
        matches!(self, Self::Silent | Self::Unheard | Self::Suppressed | Self::Overridden)
    }
}

/// All faults of one link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFaults(u16);

encoded_as!(LinkFaults, u16, |this| this.0, |bits| (bits & !Self::MASK == 0).then_some(Self(bits)));

impl LinkFaults {
    const MASK: u16 = (1 << LinkFault::ALL.len()) - 1;

    /// Adds `fault` if `is_there` is true.
    pub fn note(&mut self, fault: LinkFault, is_there: bool) {
        self.0 |= u16::from(is_there) << fault as u16;
    }

    /// All faults that are present.
    pub fn iter(self) -> impl Iterator<Item = LinkFault> {
        LinkFault::ALL.into_iter().filter(move |fault| self.0 >> *fault as u16 & 1 == 1)
    }

    /// Whether the link is never used.
    pub fn exclude(self) -> bool {
        self.iter().any(|fault| !fault.only_avoids())
    }

    /// Whether the link is used at most if no other one leads to the destination.
    pub fn avoid(self) -> bool {
        self != Self::default()
    }
}

record! {
    /// Measurements of a link, as one of its two nodes reports them.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LinkWord {
        /// Node that reports.
        pub by: NodeId,
        /// Round trip, in microseconds.
        pub rtt_us: u32,
        /// Loss in the direction towards the reporting node, in thousandths.
        pub loss_permille: u16,
    }
}

record! {
    /// One direction of a link, from the view of the node that explains the route.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct LinkView {
        /// Node at the start of the link.
        pub from: NodeId,
        /// Node at the end of the link.
        pub to: NodeId,
        /// Cost of this direction, in microseconds. `None`: the link is not used.
        pub cost_us: Option<u32>,
        /// Part of the cost: half of the round trip, in microseconds.
        pub half_rtt_us: u32,
        /// Part of the cost: surcharge for loss, in microseconds. If the parts add up to less than
        /// the cost, the link is avoided.
        pub loss_us: u32,
        /// Faults of the link.
        pub faults: LinkFaults,
        /// Whether the link starts at the node that explains the route. Then its own measurement
        /// counts, otherwise the reports of both ends.
        pub is_own: bool,
        /// Reports of the two nodes.
        pub words: Vec<LinkWord>,
        /// Penalty for recent failures: 1,000 for each, halved every ten seconds. Only for links of
        /// the node itself.
        pub penalty: u32,
        /// Milliseconds until the link is used normally again if nothing else happens. 0: unknown.
        pub until_ms: u32,
    }
}

record! {
    /// Cost of relaying through a node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RelayView {
        /// Number of the node.
        pub node: NodeId,
        /// Total cost, in microseconds. `None`: the node relays nothing.
        pub cost_us: Option<u32>,
        /// Part of the cost: fixed surcharge of every relay, in microseconds.
        pub surcharge_us: u32,
        /// Rest of the cost: delay of the node's event loop as the node reports it, in
        /// microseconds.
        pub lag_us: u32,
        /// Whether the node has the role `router`.
        pub is_router: bool,
        /// Time since its heartbeat counter last increased, in milliseconds. `None`: it was never
        /// received.
        pub heard_ms: Option<u64>,
    }
}

record! {
    /// A path that could be used.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RouteCandidate {
        /// All nodes of the path, origin and destination included.
        pub path: Vec<NodeId>,
        /// Cost of all its links, in microseconds.
        pub links_us: u64,
        /// Cost of all its relays, in microseconds.
        pub relays_us: u64,
    }
    check |candidate| is_path(&candidate.path);
}

impl RouteCandidate {
    /// Total cost of one direction, in microseconds.
    pub fn cost_us(&self) -> u64 {
        self.links_us.saturating_add(self.relays_us)
    }
}

record! {
    /// Explains why packets from one node to another take their current path.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RouteExplanation {
        /// Origin of the packets. This node explains the route.
        pub from: NodeId,
        /// Route in use.
        pub route: Route,
        /// Consecutive samples in which another path was sufficiently cheaper.
        pub streak: u8,
        /// Consecutive samples that are needed for a change.
        pub streak_needed: u8,
        /// Highest cost at which another path counts as sufficiently cheaper, in microseconds.
        /// `None`: no path can be.
        pub worth_us: Option<u64>,
        /// The cheapest paths, best first.
        pub candidates: Vec<RouteCandidate>,
        /// The direct link first, then the links of the candidates, then other links from the
        /// origin and to the destination.
        pub links: Vec<LinkView>,
        /// All other nodes as possible relays.
        pub relays: Vec<RelayView>,
        /// What would change the path next, as text for people.
        pub next: String,
    }
}

/// Whether `nodes` are no path at all, or one with both ends and not too many links.
fn is_path(nodes: &[NodeId]) -> bool {
    nodes.len() != 1 && nodes.len() <= HOPS_MAX + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_avoided_link_can_still_be_used() {
        let mut faults = LinkFaults::default();
        assert!(!faults.avoid() && !faults.exclude());
        faults.note(LinkFault::Silent, true);
        faults.note(LinkFault::Gone, false);
        assert!(faults.avoid() && !faults.exclude());
        faults.note(LinkFault::Doubted, true);
        assert!(faults.exclude());
        assert_eq!(faults.iter().collect::<Vec<_>>(), [LinkFault::Silent, LinkFault::Doubted]);
    }
}
