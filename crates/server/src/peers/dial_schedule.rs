//! Decides which nodes to dial, and when. Pure: the caller passes time and random numbers.
//!
//! Of two nodes without a link, the lower one dials at once and the higher one after a second, so
//! that usually only one does. A node that knows no members dials its seeds in turn until it is
//! linked to all of them. A node that has reached no member for a while also dials its seeds, until
//! it has a link: all members may have new addresses. A hint at a member's IP address replaces its
//! name in one attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use swarmmq_protocol::{id::NodeId, limits::NODES_MAX, time::Instant};

use crate::endpoint::Endpoint;

/// How long the higher of two nodes waits for the lower one to dial.
const HIGHER_NODE_DELAY: Duration = Duration::from_secs(1);
/// Pause after the first failed attempt; doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time without any link after which seeds are dialled although members are known.
const SEEDS_AFTER: Duration = Duration::from_secs(5);

/// Destination of a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// A node at its known address.
    Node(NodeId),
    /// The seed at this position in the list. The node behind it is unknown.
    Seed(usize),
}

#[derive(Debug)]
struct Entry {
    endpoint: Option<Endpoint>,
    /// Time of the next attempt, if none is in progress.
    at: Instant,
    pause: Duration,
    under_way: bool,
    /// Reason of the latest failure.
    why: Option<String>,
    /// For a seed: the node that answered there last.
    node: Option<NodeId>,
}

impl Entry {
    fn new(endpoint: Option<Endpoint>, at: Instant) -> Self {
        Self { endpoint, at, pause: PAUSE_FIRST, under_way: false, why: None, node: None }
    }

    fn failed(&mut self, now: Instant, why: String, chance: u64) -> bool {
        self.under_way = false;
        self.at = now + jittered(self.pause, chance);
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        let is_news = self.why.as_ref() != Some(&why);
        self.why = Some(why);
        is_news
    }
}

/// Every node and seed that this node may need to dial.
#[derive(Debug)]
pub(crate) struct DialSchedule {
    me: NodeId,
    /// `None` until the node learns the members of its cluster.
    members: Option<BTreeMap<NodeId, Entry>>,
    seeds: Vec<Entry>,
    /// IP addresses for the next attempt to reach a node. They may arrive before the members.
    hints: BTreeMap<NodeId, IpAddr>,
    /// Linked nodes with their own peer endpoints.
    linked: BTreeMap<NodeId, Option<Endpoint>>,
    /// Since when there has been no link at all.
    no_link_since: Instant,
}

impl DialSchedule {
    /// A schedule without known members, which dials `seeds`.
    pub(crate) fn new(me: NodeId, seeds: &[Endpoint], now: Instant) -> Self {
        Self {
            me,
            members: None,
            seeds: seeds.iter().map(|endpoint| Entry::new(Some(endpoint.clone()), now)).collect(),
            hints: BTreeMap::new(),
            linked: BTreeMap::new(),
            no_link_since: now,
        }
    }

    /// Replaces the list of members. Returns the nodes that are no longer on it.
    pub(crate) fn set_members(&mut self, now: Instant, list: &[(NodeId, String)]) -> Vec<NodeId> {
        let before = self.members.take().unwrap_or_default();
        let mut gone: BTreeSet<NodeId> = before.keys().copied().collect();
        let mut before = before;
        let mut members = BTreeMap::new();
        for (node, text) in list.iter().filter(|(node, _)| *node != self.me) {
            gone.remove(node);
            let endpoint = text.parse().ok();
            if endpoint.is_none() {
                tracing::warn!(
                    event = "peer_address_invalid",
                    node = node.0,
                    address = text,
                    "invalid peer address of a member"
                );
            }
            let at = self.first_attempt(now, *node);
            let entry = match before.remove(node) {
                Some(entry) if entry.endpoint == endpoint => entry,
                Some(entry) => Entry { under_way: entry.under_way, ..Entry::new(endpoint, at) },
                None => Entry::new(endpoint, at),
            };
            members.insert(*node, entry);
        }
        self.members = Some(members);
        gone.into_iter().collect()
    }

    /// Records that the link to `node` is up. `endpoint`: where the node says that it listens.
    pub(crate) fn linked(&mut self, node: NodeId, endpoint: Option<Endpoint>) {
        self.linked.insert(node, endpoint);
        self.hints.remove(&node);
        if let Some(entry) = self.member(node) {
            entry.under_way = false;
            entry.why = None;
        }
    }

    /// Records that the link to `node` is down. A short-lived link counts as a failed attempt.
    pub(crate) fn unlinked(&mut self, now: Instant, node: NodeId, lasted: Duration) {
        self.linked.remove(&node);
        if self.linked.is_empty() {
            self.no_link_since = now;
        }
        let at = self.first_attempt(now, node);
        let Some(entry) = self.member(node) else { return };
        if lasted >= PAUSE_MAX {
            entry.at = at;
            entry.pause = PAUSE_FIRST;
        } else {
            entry.at = at + entry.pause;
            entry.pause = (entry.pause * 2).min(PAUSE_MAX);
        }
    }

    /// Dials `node` at `ip` in the next attempt, without the pause after earlier failures.
    pub(crate) fn hint(&mut self, now: Instant, node: NodeId, ip: IpAddr) {
        if self.hints.len() >= NODES_MAX {
            self.hints.pop_last();
        }
        self.hints.insert(node, ip);
        let at = self.first_attempt(now, node);
        if let Some(entry) = self.member(node) {
            (entry.at, entry.pause) = (entry.at.min(at), PAUSE_FIRST);
        }
    }

    /// Peer endpoints of all linked nodes.
    pub(crate) fn linked_endpoints(&self) -> Vec<Endpoint> {
        self.linked.values().flatten().cloned().collect()
    }

    /// Whether there is no link at all.
    pub(crate) fn has_no_link(&self) -> bool {
        self.linked.is_empty()
    }

    /// Whether the members of the cluster are still unknown.
    pub(crate) fn is_joining(&self) -> bool {
        self.members.is_none()
    }

    /// Where `target` is dialled. `None`: it is not dialled any more.
    pub(crate) fn endpoint(&self, target: Target) -> Option<&Endpoint> {
        let entry = match target {
            Target::Node(node) => self.members.as_ref()?.get(&node),
            Target::Seed(seed) => self.seeds.get(seed),
        };
        entry?.endpoint.as_ref()
    }

    /// Marks an attempt as in progress, so that `target` is not dialled twice.
    pub(crate) fn begun(&mut self, target: Target) {
        if let Some(entry) = self.entry(target) {
            entry.under_way = true;
        }
    }

    /// Records that no attempt is in progress any more. That is no failure.
    pub(crate) fn cancelled(&mut self, target: Target) {
        if let Some(entry) = self.entry(target) {
            entry.under_way = false;
        }
    }

    /// Returns the next target to dial and marks it as in progress. Call until it returns `None`.
    pub(crate) fn due(&mut self, now: Instant) -> Option<(Target, Endpoint)> {
        let (linked, hints) = (&self.linked, &mut self.hints);
        let member = self.members.iter_mut().flatten().find_map(|(node, entry)| {
            let wanted = !linked.contains_key(node) && !entry.under_way && entry.at <= now;
            let endpoint = entry.endpoint.clone().filter(|_| wanted)?;
            entry.under_way = true;
            Some((Target::Node(*node), endpoint.at(hints.remove(node))))
        });
        if member.is_some() {
            return member;
        }
        let (seed, at) = self.next_seed()?;
        let entry = self.seeds.get_mut(seed).filter(|_| at <= now)?;
        entry.under_way = true;
        entry.endpoint.clone().map(|endpoint| (Target::Seed(seed), endpoint))
    }

    /// When [`DialSchedule::due`] may return a target.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        let members = self.members.iter().flatten().filter(|(node, entry)| {
            !self.linked.contains_key(*node) && !entry.under_way && entry.endpoint.is_some()
        });
        members.map(|(_, entry)| entry.at).chain(self.next_seed().map(|(_, at)| at)).min()
    }

    /// Records a failed attempt. Returns whether the reason differs from the last one.
    ///
    /// * `chance`: a random number, so that nodes do not dial in lockstep.
    pub(crate) fn failed(
        &mut self,
        now: Instant,
        target: Target,
        why: String,
        chance: u64,
    ) -> bool {
        self.entry(target).is_some_and(|entry| entry.failed(now, why, chance))
    }

    /// Records that an attempt reached `node`: it became the link, or is no longer needed.
    pub(crate) fn ended(&mut self, now: Instant, target: Target, node: NodeId) {
        if let Some(entry) = self.entry(target) {
            entry.under_way = false;
            entry.why = None;
            entry.node = Some(node);
            entry.at = entry.at.max(now + PAUSE_MAX);
        }
    }

    /// Stops dialling a seed that leads back to this node.
    pub(crate) fn is_own_address(&mut self, seed: usize) {
        if let Some(entry) = self.seeds.get_mut(seed) {
            entry.endpoint = None;
            entry.under_way = false;
        }
    }

    /// Status of every seed, as text for people.
    pub(crate) fn describe_seeds(&self) -> String {
        let seeds = self.seeds.iter().filter_map(|entry| {
            let endpoint = entry.endpoint.as_ref()?;
            Some(match &entry.why {
                Some(why) => format!("{endpoint}: {why}"),
                None => format!("{endpoint}: no response yet"),
            })
        });
        seeds.collect::<Vec<_>>().join("; ")
    }

    /// The next seed to dial, and when. `None` while seeds are not needed or one is being dialled.
    fn next_seed(&self) -> Option<(usize, Instant)> {
        if self.seeds.iter().any(|entry| entry.under_way) {
            return None;
        }
        let since = match &self.members {
            None => Instant(0),
            Some(members) if members.is_empty() || !self.linked.is_empty() => return None,
            Some(_) => self.no_link_since + SEEDS_AFTER,
        };
        let is_linked = |entry: &Entry| {
            entry.node.is_some_and(|node| self.linked.contains_key(&node))
                || self.linked.values().any(|endpoint| *endpoint == entry.endpoint)
        };
        let wanted = |entry: &Entry| entry.endpoint.is_some() && !is_linked(entry);
        let seeds = self.seeds.iter().enumerate().filter(|(_, entry)| wanted(entry));
        let (seed, entry) = seeds.min_by_key(|(_, entry)| entry.at)?;
        Some((seed, since.max(entry.at)))
    }

    /// When to dial a node first: the lower node dials at once.
    fn first_attempt(&self, now: Instant, node: NodeId) -> Instant {
        if self.me < node { now } else { now + HIGHER_NODE_DELAY }
    }

    fn member(&mut self, node: NodeId) -> Option<&mut Entry> {
        self.members.as_mut()?.get_mut(&node)
    }

    fn entry(&mut self, target: Target) -> Option<&mut Entry> {
        match target {
            Target::Node(node) => self.member(node),
            Target::Seed(seed) => self.seeds.get_mut(seed),
        }
    }
}

/// Between three and five quarters of `pause`.
fn jittered(pause: Duration, chance: u64) -> Duration {
    pause * 3 / 4 + pause / 2 * (chance % 1024) as u32 / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(100_000 + millis)
    }

    fn address(port: u16) -> Endpoint {
        std::net::SocketAddr::from(([127, 0, 0, 1], port)).into()
    }

    fn members(list: &[u16]) -> Vec<(NodeId, String)> {
        list.iter().map(|node| (NodeId(*node), address(*node).to_string())).collect()
    }

    fn schedule(me: u16, list: &[u16]) -> DialSchedule {
        let mut schedule = DialSchedule::new(NodeId(me), &[], at(0));
        assert!(schedule.set_members(at(0), &members(list)).is_empty());
        schedule
    }

    fn node(node: u16) -> Option<(Target, Endpoint)> {
        Some((Target::Node(NodeId(node)), address(node)))
    }

    fn seed(place: usize, port: u16) -> Option<(Target, Endpoint)> {
        Some((Target::Seed(place), address(port)))
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn the_lower_node_dials_at_once_and_the_higher_after_a_second() {
        let mut schedule = schedule(2, &[1, 2, 3]);
        assert_eq!(schedule.due(at(0)), node(3));
        assert_eq!((schedule.due(at(0)), schedule.next_at()), (None, Some(at(1000))));
        assert_eq!(schedule.due(at(1000)), node(1));
        schedule.linked(NodeId(1), Some(address(1)));
        schedule.linked(NodeId(3), Some(address(3)));
        assert_eq!(schedule.next_at(), None);
        schedule.unlinked(at(9000), NodeId(1), LONG);
        assert_eq!((schedule.due(at(9999)), schedule.due(at(10_000))), (None, node(1)));
    }

    #[test]
    fn pauses_double_up_to_a_second_and_reset_after_a_lasting_link() {
        let mut schedule = schedule(1, &[2]);
        let mut now = at(0);
        for pause in [50, 100, 200, 400, 800, 1000, 1000] {
            assert_eq!(schedule.due(now), node(2));
            schedule.failed(now, Target::Node(NodeId(2)), "refused".into(), 512);
            now = now + Duration::from_millis(pause);
            assert_eq!(schedule.next_at(), Some(now));
        }
        schedule.linked(NodeId(2), Some(address(2)));
        schedule.unlinked(now, NodeId(2), Duration::from_millis(3));
        assert_eq!(
            schedule.next_at(),
            Some(now + PAUSE_MAX),
            "a link that does not last is no success"
        );
        schedule.linked(NodeId(2), Some(address(2)));
        schedule.unlinked(now, NodeId(2), LONG);
        assert_eq!(schedule.next_at(), Some(now));
    }

    #[test]
    fn a_hint_ends_the_pause_and_is_dialled_once() {
        let mut schedule = schedule(1, &[2]);
        let target = Target::Node(NodeId(2));
        assert_eq!(schedule.due(at(0)), node(2));
        schedule.failed(at(0), target, "timed out".into(), 512);
        schedule.hint(at(1), NodeId(2), [10, 0, 0, 9].into());
        assert_eq!(schedule.due(at(1)), Some((target, "10.0.0.9:2".parse().unwrap())));
        schedule.failed(at(2), target, "refused".into(), 512);
        assert_eq!(schedule.due(at(52)), node(2));
    }

    #[test]
    fn pauses_are_randomized_within_a_quarter() {
        let pauses: BTreeSet<Duration> =
            (0..1024).map(|chance| jittered(PAUSE_MAX, chance)).collect();
        assert!(pauses.len() > 1000);
        assert!(*pauses.first().unwrap() >= Duration::from_millis(750));
        assert!(*pauses.last().unwrap() <= Duration::from_millis(1250));
    }

    #[test]
    fn seeds_are_dialled_only_without_known_or_reachable_members() {
        let mut schedule = DialSchedule::new(NodeId(2), &[address(7), address(8)], at(0));
        assert_eq!(schedule.due(at(0)), seed(0, 7));
        assert_eq!(schedule.due(at(0)), None, "one after the other");
        assert!(schedule.failed(at(0), Target::Seed(0), "refused".into(), 0));
        assert_eq!(schedule.due(at(1)), seed(1, 8));
        assert!(schedule.failed(at(1), Target::Seed(1), "refused".into(), 0));
        assert_eq!(schedule.due(at(100)), seed(0, 7));
        assert!(!schedule.failed(at(100), Target::Seed(0), "refused".into(), 0), "no news");
        assert_eq!(schedule.describe_seeds(), "127.0.0.1:7: refused; 127.0.0.1:8: refused");

        schedule.set_members(at(200), &members(&[2, 3]));
        schedule.linked(NodeId(3), Some(address(3)));
        schedule.unlinked(at(1000), NodeId(3), LONG);
        schedule.begun(Target::Node(NodeId(3)));
        assert_eq!(schedule.due(at(5999)), None);
        assert_eq!(schedule.due(at(6000)), seed(1, 8), "all members may have moved");
        schedule.ended(at(6000), Target::Seed(1), NodeId(3));
        schedule.set_members(at(6000), &[]);
        assert_eq!(schedule.due(at(60_000)), None, "a cluster of its own");
    }

    #[test]
    fn a_joining_node_links_to_every_seed_once() {
        let mut schedule =
            DialSchedule::new(NodeId(2), &[address(7), address(8), address(9)], at(0));
        assert_eq!(schedule.due(at(0)), seed(0, 7));
        // Reached under another address than the node announces.
        schedule.linked(NodeId(5), Some(address(55)));
        schedule.ended(at(0), Target::Seed(0), NodeId(5));
        // This node connected by itself.
        schedule.linked(NodeId(6), Some(address(8)));
        assert_eq!(schedule.due(at(9000)), seed(2, 9));
        schedule.linked(NodeId(7), Some(address(9)));
        schedule.ended(at(9000), Target::Seed(2), NodeId(7));
        assert_eq!((schedule.due(at(60_000)), schedule.next_at()), (None, None));
        schedule.unlinked(at(60_000), NodeId(5), LONG);
        assert_eq!(schedule.due(at(60_000)), seed(0, 7));
    }

    #[test]
    fn a_seed_that_leads_to_this_node_is_skipped() {
        let mut schedule = DialSchedule::new(NodeId(2), &[address(7), address(8)], at(0));
        assert_eq!(schedule.due(at(0)), seed(0, 7));
        schedule.is_own_address(0);
        assert_eq!(schedule.due(at(0)), seed(1, 8));
        assert_eq!(schedule.describe_seeds(), "127.0.0.1:8: no response yet");
    }

    #[test]
    fn removed_members_are_returned_and_moved_ones_dialled_at_their_new_address() {
        let mut schedule = schedule(1, &[2, 3]);
        assert_eq!(schedule.due(at(0)), node(2));
        schedule.failed(at(0), Target::Node(NodeId(2)), "refused".into(), 0);
        let moved = vec![(NodeId(2), address(22).to_string()), (NodeId(4), "nowhere".to_owned())];
        assert_eq!(schedule.set_members(at(1), &moved), [NodeId(3)]);
        assert_eq!(schedule.due(at(1)), Some((Target::Node(NodeId(2)), address(22))));
        assert_eq!(schedule.due(at(9999)), None, "nodes without an address are not dialled");
    }
}
