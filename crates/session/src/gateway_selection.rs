//! Gateway selection for a client that consumes. The best gateway is the node that leads most of
//! the shards its consumers read from. Deliveries from other nodes cost an additional hop, a copy
//! and a delay. If no node leads most of them, the client draws one of their leaders, so that
//! clients with the same list of servers spread as the shards do. A client that knows its zone
//! takes only nodes in that zone, if there are any: traffic between zones costs money.
//!
//! Only speed depends on it: any node can deliver to any consumer. The gateway connection therefore
//! moves rarely, and only to a node that has been the best for a while. Pauses grow while that node
//! is unreachable. The driver decides when no requests are in flight, so that a move is safe.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{id::NodeId, split_mix::mix, time::Instant};

/// How long a node must be the best before the gateway connection moves to it. Leadership may
/// change again soon.
const STABLE_FOR: Duration = Duration::from_millis(100);
/// First pause after a move or a failed attempt. After failures it doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Current and best gateway of a client.
#[derive(Debug)]
pub struct GatewaySelector {
    gateway: Option<NodeId>,
    /// Best node if it is not the current gateway, and since when it is the best.
    candidate: Option<(NodeId, Instant)>,
    /// Nodes in the zone of the client.
    near: Vec<NodeId>,
    /// The leader that was drawn. It counts until it fails or is left.
    drawn: Option<NodeId>,
    seed: u64,
    paused_until: Instant,
    pause: Duration,
}

impl GatewaySelector {
    /// Starts without a gateway connection. `seed`: random, and different for each client.
    pub fn new(seed: u64) -> Self {
        let (near, paused_until) = (Vec::new(), Instant(0));
        Self {
            gateway: None,
            candidate: None,
            near,
            drawn: None,
            seed,
            paused_until,
            pause: PAUSE_FIRST,
        }
    }

    /// Sets the nodes in the zone of the client. Empty: any node is as near as another.
    pub fn set_near(&mut self, nodes: Vec<NodeId>) {
        self.near = nodes;
    }

    fn is_near(&self, node: NodeId) -> bool {
        self.near.is_empty() || self.near.contains(&node)
    }

    /// A near node for a client whose gateway is not. The time chooses, so that clients spread.
    fn any_near(&self, now: Instant) -> Option<NodeId> {
        self.gateway.filter(|gateway| !self.is_near(*gateway))?;
        let drawn = self.near[mix(now.0) as usize % self.near.len()];
        self.best().filter(|node| self.is_near(*node)).or(Some(drawn))
    }

    /// Notes that the gateway connection is now with `node`.
    pub fn connected(&mut self, node: NodeId) {
        self.gateway = Some(node);
        self.drawn.take_if(|drawn| *drawn != node);
        self.candidate = None;
    }

    /// Notes that there is no gateway connection, or that it must not move any more.
    pub fn disconnected(&mut self) {
        self.gateway = None;
        self.candidate = None;
    }

    /// Best node at the last [`GatewaySelector::poll`], if it is not the current gateway.
    pub fn best(&self) -> Option<NodeId> {
        self.candidate.map(|(node, _)| node)
    }

    /// Updates the choice with the leaders of the shards that the consumers read from. `None` in
    /// `leaders`: unknown.
    ///
    /// Returns the node that the gateway connection should move to now, if any. The caller then
    /// reports the result with [`GatewaySelector::moved`] or [`GatewaySelector::failed`].
    pub fn poll(
        &mut self,
        now: Instant,
        leaders: impl Iterator<Item = Option<NodeId>>,
    ) -> Option<NodeId> {
        let mut shares = BTreeMap::<NodeId, usize>::new();
        let mut shards = 0;
        for leader in leaders {
            shards += 1;
            if let Some(node) = leader {
                *shares.entry(node).or_default() += 1;
            }
        }
        let most = shares.iter().max_by_key(|(_, led)| **led).filter(|(_, led)| **led * 2 > shards);
        let best = most
            .map(|(node, _)| *node)
            .or_else(|| self.draw(&shares, shards))
            .filter(|node| self.is_near(*node))
            .or_else(|| self.any_near(now))
            .filter(|node| self.gateway.is_some() && self.gateway != Some(*node));
        if best != self.best() {
            self.candidate = best.map(|node| (node, now));
        }
        self.due().filter(|due| *due <= now).and(best)
    }

    /// One of the near leaders, by their `shares` of the `shards`. `None`: a leader is unknown.
    fn draw(&mut self, shares: &BTreeMap<NodeId, usize>, shards: usize) -> Option<NodeId> {
        if shards == 0 || shares.values().sum::<usize>() < shards {
            return None;
        }
        if self.drawn.is_none() {
            let near = shares.iter().filter(|(node, _)| self.is_near(**node));
            let lots: Vec<NodeId> = near.flat_map(|(node, led)| vec![*node; *led]).collect();
            self.seed = mix(self.seed.wrapping_add(1));
            self.drawn = Some(lots[(self.seed as usize).checked_rem(lots.len())?]);
        }
        self.drawn
    }

    fn due(&self) -> Option<Instant> {
        self.candidate.map(|(_, since)| (since + STABLE_FOR).max(self.paused_until))
    }

    /// Notes that the gateway connection moved as requested.
    pub fn moved(&mut self, now: Instant) {
        self.pause = PAUSE_FIRST;
        self.paused_until = now + PAUSE_FIRST;
    }

    /// Notes that the move failed or took too long.
    pub fn failed(&mut self, now: Instant) {
        // Another near node, or another leader, may be reachable.
        self.drawn = None;
        self.candidate.take_if(|_| !self.near.is_empty());
        self.paused_until = now + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
    }

    /// Next time at which [`GatewaySelector::poll`] may return another result without any input.
    pub fn next_wake(&self) -> Option<Instant> {
        self.due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::from_millis(10_000);

    fn at(millis: u64) -> Instant {
        START + Duration::from_millis(millis)
    }

    fn led_by(nodes: &[u16]) -> impl Iterator<Item = Option<NodeId>> {
        nodes.iter().map(|node| (*node > 0).then_some(NodeId(*node)))
    }

    fn with_gateway_one() -> GatewaySelector {
        let mut selector = GatewaySelector::new(1);
        selector.connected(NodeId(1));
        selector
    }

    #[test]
    fn the_gateway_moves_to_the_leader_of_the_consumed_shards_after_a_delay() {
        let mut selector = with_gateway_one();
        assert_eq!(selector.poll(at(0), led_by(&[2])), None);
        assert_eq!(selector.next_wake(), Some(at(100)));
        assert_eq!(selector.poll(at(99), led_by(&[2])), None);
        assert_eq!(selector.poll(at(100), led_by(&[2])), Some(NodeId(2)));
        selector.connected(NodeId(2));
        selector.moved(at(110));
        assert_eq!((selector.poll(at(500), led_by(&[2])), selector.next_wake()), (None, None));
    }

    #[test]
    fn short_changes_of_leadership_do_not_move_the_gateway() {
        let mut selector = with_gateway_one();
        for millis in (0..2_000).step_by(60) {
            let leader = if millis % 120 == 0 { 2 } else { 3 };
            assert_eq!(selector.poll(at(millis), led_by(&[leader])), None);
        }
        assert_eq!(selector.poll(at(2_000), led_by(&[0])), None, "not known");
        assert_eq!(selector.next_wake(), None);
    }

    #[test]
    fn without_a_gateway_connection_no_move_is_due() {
        let mut selector = with_gateway_one();
        selector.poll(at(0), led_by(&[2]));
        assert_eq!((selector.best(), selector.next_wake()), (Some(NodeId(2)), Some(at(100))));
        selector.disconnected();
        assert_eq!((selector.best(), selector.next_wake()), (None, None));
        selector.poll(at(200), led_by(&[2]));
        assert_eq!(selector.next_wake(), None);
    }

    #[test]
    fn the_gateway_moves_to_a_node_that_leads_most_of_the_consumed_shards() {
        for (leaders, best) in [
            (&[2, 2, 2, 4][..], Some(NodeId(2))),
            (&[1, 1, 1, 2], None),
            (&[2, 0, 0], None),
            (&[], None),
        ] {
            let mut selector = with_gateway_one();
            selector.poll(at(0), led_by(leaders));
            assert_eq!(selector.poll(at(1_000), led_by(leaders)), best, "{leaders:?}");
        }
    }

    #[test]
    fn clients_of_many_leaders_spread_over_them_and_move_once() {
        let mut counts = [0; 6];
        for seed in 0..1_000 {
            let mut selector = GatewaySelector::new(seed);
            selector.connected(NodeId(1));
            selector.poll(at(0), led_by(&[1, 2, 2, 3, 4]));
            let gateway = selector.poll(at(100), led_by(&[1, 2, 2, 3, 4])).unwrap_or(NodeId(1));
            counts[usize::from(gateway.0)] += 1;
            selector.connected(gateway);
            selector.poll(at(20_000), led_by(&[5, 2, 3, 3, 4]));
            assert_eq!(selector.best(), None);
        }
        let expected = [0, 200, 400, 200, 200, 0];
        assert!(counts.iter().zip(expected).all(|(a, b)| i32::abs(a - b) < 50), "{counts:?}");
    }

    #[test]
    fn a_client_with_a_zone_moves_there_and_follows_only_leaders_there() {
        let chosen = |gateway: u16, leader: u16, start: u64| {
            let mut selector = GatewaySelector::new(1);
            selector.connected(NodeId(gateway));
            selector.set_near(vec![NodeId(3), NodeId(4)]);
            selector.poll(at(start), led_by(&[leader]));
            selector.poll(at(start + 100), led_by(&[leader])).map(|node| node.0)
        };
        assert_eq!([chosen(3, 2, 0), chosen(3, 4, 0), chosen(1, 4, 0)], [None, Some(4), Some(4)]);
        let spread: Vec<_> = (0..40).map(|start| chosen(1, 1, start)).collect();
        let count = |node| spread.iter().filter(|it| **it == Some(node)).count();
        assert!(count(3) >= 10 && count(4) >= 10 && count(3) + count(4) == 40, "{spread:?}");
    }

    #[test]
    fn pauses_grow_after_failed_moves() {
        let mut selector = with_gateway_one();
        let mut attempts = Vec::new();
        for second in 0..200 {
            if selector.poll(at(second * 1_000), led_by(&[2])).is_some() {
                attempts.push(second);
                selector.failed(at(second * 1_000));
            }
        }
        assert_eq!(attempts, [1, 11, 31, 71, 151]);
        selector.connected(NodeId(2));
        selector.moved(at(200_000));
        selector.poll(at(200_100), led_by(&[3]));
        assert_eq!(selector.poll(at(209_000), led_by(&[3])), None);
        assert_eq!(selector.poll(at(210_000), led_by(&[3])), Some(NodeId(3)));
    }
}
