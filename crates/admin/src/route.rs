//! Routes between nodes and the reasons for them, as a node reports them to an operator. Routing
//! itself is not here.

use bytes::{BufMut, BytesMut};

use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_text},
    id::NodeId,
    limits::HOPS_MAX,
};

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

impl Damping {
    /// What nodes use unless it is set, and what release 0.1 always used.
    pub const DEFAULT: Self = Self { gain_us: 1_000, gain_percent: 20, samples: 3 };

    /// Highest cost at which another path justifies a change from one that costs `current_us`.
    /// `None`: no path does.
    pub fn worth_us(self, current_us: u64) -> Option<u64> {
        current_us.checked_sub(self.gain_us.max(current_us * u64::from(self.gain_percent) / 100))
    }
}

/// Reason for the latest change of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteWhy {
    /// There was no path before.
    Found,
    /// The previous path no longer worked, or only over an avoided link.
    Broken,
    /// The new path was sufficiently cheaper for long enough.
    Cheaper {
        /// Cost of the previous path at that time, in microseconds.
        from_us: u64,
        /// Cost of the new path at that time, in microseconds.
        to_us: u64,
    },
    /// There is no path any more.
    Lost,
}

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

    pub(crate) fn to_numbers(self) -> (u8, (u64, u64)) {
        match self {
            Self::Found => (0, (0, 0)),
            Self::Broken => (1, (0, 0)),
            Self::Cheaper { from_us, to_us } => (2, (from_us, to_us)),
            Self::Lost => (3, (0, 0)),
        }
    }

    pub(crate) fn from_numbers(numbers: (u8, (u64, u64))) -> Option<Self> {
        let (_, (from_us, to_us)) = numbers;
        let all = [Self::Found, Self::Broken, Self::Cheaper { from_us, to_us }, Self::Lost];
        all.into_iter().find(|why| why.to_numbers() == numbers)
    }

    fn put(self, out: &mut BytesMut) {
        let (kind, (from_us, to_us)) = self.to_numbers();
        out.put_u8(kind);
        out.put_u64(from_us);
        out.put_u64(to_us);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Self::from_numbers((reader.u8()?, (reader.u64()?, reader.u64()?)))
            .ok_or(DecodeError::Invalid("why"))
    }
}

/// The path in use from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination of the path.
    pub to: NodeId,
    /// All nodes of the path, origin and destination included. Empty: there is no path.
    pub path: Vec<NodeId>,
    /// Cost of one direction, in microseconds. `None`: there is no path, or it does not work at the
    /// moment.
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

impl Route {
    /// Fewest bytes of an encoded route.
    const BYTES_MIN: usize = 45;

    fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.to.0);
        put_path(out, &self.path);
        out.put_u64(self.cost_us.unwrap_or(u64::MAX));
        put_path(out, &self.before);
        self.why.put(out);
        out.put_u64(self.changed_ms);
        out.put_u64(self.changes);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            to: NodeId(reader.u16()?),
            path: read_path(reader)?,
            cost_us: Some(reader.u64()?).filter(|us| *us != u64::MAX),
            before: read_path(reader)?,
            why: RouteWhy::read(reader)?,
            changed_ms: reader.u64()?,
            changes: reader.u64()?,
        })
    }
}

/// All routes of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRoutes {
    /// Origin of the routes.
    pub from: NodeId,
    /// Routes to every other node. `None`: the node did not respond.
    pub routes: Option<Vec<Route>>,
}

impl NodeRoutes {
    /// Fewest bytes of encoded node routes.
    pub(crate) const BYTES_MIN: usize = 5;

    /// Appends the encoded routes.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.from.0);
        out.put_u8(self.routes.is_some().into());
        let routes = self.routes.as_deref().unwrap_or_default();
        out.put_u16(routes.len() as u16);
        routes.iter().for_each(|route| route.put(out));
    }

    /// Decodes the output of [`NodeRoutes::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (from, has_answered) = (NodeId(reader.u16()?), reader.flag("has answered")?);
        let count = usize::from(reader.u16()?);
        if !has_answered && count > 0 {
            return Err(DecodeError::Invalid("routes"));
        }
        let routes = reader.list(count, Route::BYTES_MIN, "routes", Route::read)?;
        Ok(Self { from, routes: has_answered.then_some(routes) })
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
    /// Part of the cost: surcharge for loss, in microseconds. If the parts add up to less than the
    /// cost, the link is avoided.
    pub loss_us: u32,
    /// Faults of the link.
    pub faults: LinkFaults,
    /// Whether the link starts at the node that explains the route. Then its own measurement
    /// counts, otherwise the reports of both ends.
    pub is_own: bool,
    /// Reports of the two nodes.
    pub words: Vec<LinkWord>,
    /// Penalty for recent failures: 1,000 for each, halved every ten seconds. Only for links of the
    /// node itself.
    pub penalty: u32,
    /// Milliseconds until the link is used normally again if nothing else happens. 0: unknown.
    pub until_ms: u32,
}

impl LinkView {
    const BYTES_MIN: usize = 28;

    fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.from.0);
        out.put_u16(self.to.0);
        out.put_u32(self.cost_us.unwrap_or(u32::MAX));
        out.put_u32(self.half_rtt_us);
        out.put_u32(self.loss_us);
        out.put_u16(self.faults.0);
        out.put_u8(self.is_own.into());
        out.put_u8(self.words.len() as u8);
        for word in &self.words {
            out.put_u16(word.by.0);
            out.put_u32(word.rtt_us);
            out.put_u16(word.loss_permille);
        }
        out.put_u32(self.penalty);
        out.put_u32(self.until_ms);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (from, to) = (NodeId(reader.u16()?), NodeId(reader.u16()?));
        let cost_us = Some(reader.u32()?).filter(|us| *us != u32::MAX);
        let (half_rtt_us, loss_us) = (reader.u32()?, reader.u32()?);
        let faults = reader.u16()?;
        if faults & !LinkFaults::MASK != 0 {
            return Err(DecodeError::Invalid("faults"));
        }
        let is_own = reader.flag("own")?;
        let count = usize::from(reader.u8()?);
        let words = reader.list(count, 8, "words", |reader| {
            let by = NodeId(reader.u16()?);
            Ok(LinkWord { by, rtt_us: reader.u32()?, loss_permille: reader.u16()? })
        })?;
        let (penalty, until_ms) = (reader.u32()?, reader.u32()?);
        let faults = LinkFaults(faults);
        Ok(Self {
            from,
            to,
            cost_us,
            half_rtt_us,
            loss_us,
            faults,
            is_own,
            words,
            penalty,
            until_ms,
        })
    }
}

/// Cost of relaying through a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayView {
    /// Number of the node.
    pub node: NodeId,
    /// Total cost, in microseconds. `None`: the node relays nothing.
    pub cost_us: Option<u32>,
    /// Part of the cost: fixed surcharge of every relay, in microseconds.
    pub surcharge_us: u32,
    /// Rest of the cost: delay of the node's event loop as the node reports it, in microseconds.
    pub lag_us: u32,
    /// Whether the node has the role `router`.
    pub is_router: bool,
    /// Time since its heartbeat counter last increased, in milliseconds. `None`: it was never
    /// received.
    pub heard_ms: Option<u64>,
}

impl RelayView {
    const BYTES: usize = 23;

    fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.node.0);
        out.put_u32(self.cost_us.unwrap_or(u32::MAX));
        out.put_u32(self.surcharge_us);
        out.put_u32(self.lag_us);
        out.put_u8(self.is_router.into());
        out.put_u64(self.heard_ms.unwrap_or(u64::MAX));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            node: NodeId(reader.u16()?),
            cost_us: Some(reader.u32()?).filter(|us| *us != u32::MAX),
            surcharge_us: reader.u32()?,
            lag_us: reader.u32()?,
            is_router: reader.flag("router")?,
            heard_ms: Some(reader.u64()?).filter(|ms| *ms != u64::MAX),
        })
    }
}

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

impl RouteCandidate {
    /// Total cost of one direction, in microseconds.
    pub fn cost_us(&self) -> u64 {
        self.links_us.saturating_add(self.relays_us)
    }
}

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
    /// Highest cost at which another path counts as sufficiently cheaper, in microseconds. `None`:
    /// no path can be.
    pub worth_us: Option<u64>,
    /// The cheapest paths, best first.
    pub candidates: Vec<RouteCandidate>,
    /// The direct link first, then the links of the candidates, then other links from the origin
    /// and to the destination.
    pub links: Vec<LinkView>,
    /// All other nodes as possible relays.
    pub relays: Vec<RelayView>,
    /// What would change the path next, as text for people.
    pub next: String,
}

impl RouteExplanation {
    /// Appends the encoded explanation.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.from.0);
        self.route.put(out);
        out.put_u8(self.streak);
        out.put_u8(self.streak_needed);
        out.put_u64(self.worth_us.unwrap_or(u64::MAX));
        out.put_u8(self.candidates.len() as u8);
        for candidate in &self.candidates {
            put_path(out, &candidate.path);
            out.put_u64(candidate.links_us);
            out.put_u64(candidate.relays_us);
        }
        out.put_u16(self.links.len() as u16);
        self.links.iter().for_each(|link| link.put(out));
        out.put_u16(self.relays.len() as u16);
        self.relays.iter().for_each(|relay| relay.put(out));
        put_text(out, &self.next);
    }

    /// Decodes the output of [`RouteExplanation::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (from, route) = (NodeId(reader.u16()?), Route::read(reader)?);
        let (streak, streak_needed) = (reader.u8()?, reader.u8()?);
        let worth_us = Some(reader.u64()?).filter(|us| *us != u64::MAX);
        let count = usize::from(reader.u8()?);
        let candidates = reader.list(count, 17, "candidates", |reader| {
            let path = read_path(reader)?;
            Ok(RouteCandidate { path, links_us: reader.u64()?, relays_us: reader.u64()? })
        })?;
        let count = usize::from(reader.u16()?);
        let links = reader.list(count, LinkView::BYTES_MIN, "links", LinkView::read)?;
        let count = usize::from(reader.u16()?);
        let relays = reader.list(count, RelayView::BYTES, "relays", RelayView::read)?;
        let next = reader.text("next")?;
        Ok(Self { from, route, streak, streak_needed, worth_us, candidates, links, relays, next })
    }
}

fn put_path(out: &mut BytesMut, path: &[NodeId]) {
    out.put_u8(path.len() as u8);
    path.iter().for_each(|node| out.put_u16(node.0));
}

fn read_path(reader: &mut Reader) -> Result<Vec<NodeId>, DecodeError> {
    let count = usize::from(reader.u8()?);
    if count == 1 || count > HOPS_MAX + 1 {
        return Err(DecodeError::Invalid("path"));
    }
    reader.list(count, 2, "path", |reader| Ok(NodeId(reader.u16()?)))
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
