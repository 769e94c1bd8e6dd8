//! Costs of links and relays, and the faults of links. Decisions and explanations read the same
//! figures.

use std::time::Duration;

use swarmmq_admin::{
    overrides::Subject,
    roles::ROLE_ROUTER,
    route::{LinkFault, LinkFaults},
    settings::ClusterSettings,
};
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::{
    Routing,
    link_measurements::Link,
    topology::{AVOIDED_US, RELAY_US},
};
use crate::membership::{
    peer_states::PeerStates,
    signed_reports::{LinkReport, Report},
};

/// How long a new link may be missing from the report of its other end.
const OPENING: Duration = Duration::from_secs(1);
/// Loss below this, in 1,000 packets, counts as noise.
const LOSS_NOISE_PERMILLE: u32 = 20;
/// A node whose heartbeat has not risen for this long is not used as a relay. The failure detector
/// takes longer to decide whether it is alive.
const RELAY_SILENCE_MAX: Duration = Duration::from_millis(350);
/// More than the longest path of avoided links and relays, in microseconds.
const DEAD_US: u32 = 1_000 * AVOIDED_US;
/// Longest delay within a node that is assumed, in microseconds.
const LAG_US_MAX: u32 = 200_000;
/// Round trip that a node reports at least for a link that it avoids after repeated failures, in
/// microseconds. No real one is as long.
pub(super) const RTT_SUPPRESSED_US: u32 = 2 * AVOIDED_US;

/// Cost of one direction of a link, in parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LinkCost {
    pub(super) half_rtt_us: u32,
    pub(super) loss_us: u32,
    is_lossy: bool,
    pub(super) faults: LinkFaults,
}

impl LinkCost {
    /// Cost of a link about which only this fault is known.
    fn without(fault: LinkFault) -> Self {
        let mut faults = LinkFaults::default();
        faults.note(fault, true);
        Self { faults, ..Self::default() }
    }

    /// One-way cost in microseconds. `None`: the link is not used.
    pub(super) fn us(self) -> Option<u32> {
        let sum = self.half_rtt_us.saturating_add(self.loss_us);
        let cost = if self.faults.avoid() { sum.max(AVOIDED_US) } else { sum };
        (!self.faults.exclude()).then_some(cost)
    }
}

/// Cost of passing through a relay, in parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RelayCost {
    pub(super) lag_us: u32,
    penalty_us: u32,
    pub(super) is_router: bool,
    /// An operator avoids the node.
    is_avoided: bool,
    pub(super) heard: Option<Duration>,
}

impl RelayCost {
    /// Whether the node relays packets.
    pub(super) fn is_open(self) -> bool {
        self.is_router && self.heard.is_some_and(|heard| heard < RELAY_SILENCE_MAX)
    }

    /// Cost beyond [`RELAY_US`], in microseconds.
    pub(super) fn extra_us(self) -> u32 {
        self.lag_us + self.penalty_us + if self.is_avoided { AVOIDED_US } else { 0 }
    }

    /// In microseconds. `None`: the node does not relay.
    pub(super) fn us(self) -> Option<u32> {
        self.is_open().then(|| self.extra_us() + RELAY_US)
    }
}

/// What operators can tune in the costs, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Prices {
    /// For each packet lost in 1,000. TCP waits at least 200 ms before it repeats the last packet
    /// of a burst.
    loss_us: u32,
    relay_us: u32,
}

impl Prices {
    pub(super) fn of(settings: &ClusterSettings) -> Self {
        let [loss_us, relay_us] =
            [settings.loss_cost / 10, settings.relay_penalty].map(|it| it.as_micros() as u32);
        Self { loss_us, relay_us }
    }

    fn link(self, rtt_us: u32, loss_permille: u16, faults: LinkFaults) -> LinkCost {
        let lost = u32::from(loss_permille).saturating_sub(LOSS_NOISE_PERMILLE);
        LinkCost {
            half_rtt_us: rtt_us / 2,
            loss_us: lost * self.loss_us,
            is_lossy: lost > 0,
            faults,
        }
    }
}

impl Routing {
    /// Cost of one of this node's links. Its own measurements outweigh the reports of the
    /// neighbour. Only the neighbour can know that it receives nothing.
    pub(super) fn own_link_cost(
        &self,
        now: Instant,
        peers: &PeerStates<'_>,
        node: NodeId,
        link: &Link,
    ) -> LinkCost {
        let is_new = now.since(link.opened_at) < OPENING;
        let theirs = peers.link_report(node, self.me);
        let mut faults = LinkFaults::default();
        faults.note(LinkFault::Overridden, self.restricted.contains(&Subject::link(self.me, node)));
        if let Some(rtt_us) = self.links.rtt_behind_full_uplink_us(now, link) {
            return self.prices.link(rtt_us, 0, faults);
        }
        faults.note(LinkFault::NoConnection, !link.is_open());
        faults.note(LinkFault::Silent, link.is_silent());
        faults.note(LinkFault::Unheard, !is_new && theirs.is_some_and(|theirs| !theirs.is_up));
        faults.note(LinkFault::Suppressed, link.failures.clone().is_suppressed(now));
        let loss_permille =
            peers.loss_permille(node).max(theirs.map_or(0, |theirs| theirs.loss_permille));
        self.prices.link(link.message_rtt_us(now), loss_permille, faults)
    }

    /// Cost of a link between other nodes: the worse of what both ends report. A node that claims
    /// to be near therefore attracts no traffic.
    pub(super) fn reported_link_cost(
        &self,
        peers: &PeerStates<'_>,
        report: &Report,
        link: &LinkReport,
    ) -> LinkCost {
        let back = peers.link_report(link.to, report.node);
        let mut faults = LinkFaults::default();
        faults.note(LinkFault::Doubted, self.broken_links.contains_key(&(report.node, link.to)));
        faults.note(LinkFault::Gone, self.ended_processes.contains_key(&link.to));
        faults.note(LinkFault::DownByFrom, !link.is_up);
        faults.note(
            LinkFault::Overridden,
            self.restricted.contains(&Subject::link(report.node, link.to)),
        );
        faults.note(LinkFault::DownByTo, back.is_some_and(|back| !back.is_up));
        faults.note(LinkFault::Unreported, back.is_none());
        let rtt_us = link.rtt_us.max(back.map_or(0, |back| back.rtt_us));
        faults.note(LinkFault::Suppressed, rtt_us >= RTT_SUPPRESSED_US);
        self.prices.link(
            rtt_us,
            link.loss_permille.max(back.map_or(0, |back| back.loss_permille)),
            faults,
        )
    }

    /// Cost of the link between any two nodes.
    pub(super) fn link_cost(
        &self,
        now: Instant,
        peers: &PeerStates<'_>,
        from: NodeId,
        to: NodeId,
    ) -> LinkCost {
        if from == self.me {
            let own = self.links.get(to).map(|link| self.own_link_cost(now, peers, to, link));
            return own.unwrap_or(LinkCost::without(LinkFault::NoConnection));
        }
        let reported = peers.report(from).and_then(|report| Some((report, report.link_to(to)?)));
        let cost = reported.map(|(report, link)| self.reported_link_cost(peers, report, link));
        cost.unwrap_or(LinkCost::without(LinkFault::Unreported))
    }

    /// Whether a path loses packets, so that later packets on it may wait long for earlier ones.
    pub(super) fn is_lossy(&self, now: Instant, peers: &PeerStates<'_>, path: &[NodeId]) -> bool {
        path.windows(2).any(|pair| self.link_cost(now, peers, pair[0], pair[1]).is_lossy)
    }

    /// What a link costs in the topology. While operators avoid anything, a link that carries
    /// nothing costs more than any path that is only avoided: an override must not cut a node off.
    pub(super) fn ranked_us(&self, cost: LinkCost) -> Option<u32> {
        let is_dead = || {
            cost.faults.iter().any(|fault| matches!(fault, LinkFault::Silent | LinkFault::Unheard))
        };
        cost.us()
            .map(|us| if !self.restricted.is_empty() && is_dead() { us.max(DEAD_US) } else { us })
    }

    /// Cost of passing through the node that sent `report`.
    pub(super) fn relay_cost(
        &self,
        now: Instant,
        peers: &PeerStates<'_>,
        report: &Report,
    ) -> RelayCost {
        RelayCost {
            lag_us: report.load.lag_us.min(LAG_US_MAX),
            penalty_us: self.prices.relay_us,
            is_router: report.roles & ROLE_ROUTER != 0,
            is_avoided: self.restricted.contains(&Subject::Node(report.node)),
            heard: peers.heard_at(report.node).map(|at| now.since(at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(rtt_us: u32, loss_permille: u16, fault: Option<LinkFault>) -> LinkCost {
        let mut faults = LinkFaults::default();
        fault.into_iter().for_each(|fault| faults.note(fault, true));
        Prices::of(&ClusterSettings::default()).link(rtt_us, loss_permille, faults)
    }

    #[test]
    fn a_link_costs_half_a_round_trip_plus_its_losses() {
        assert_eq!(cost(400, 0, None).us(), Some(200));
        assert_eq!(cost(400, 20, None).us(), Some(200), "noise");
        assert_eq!(cost(400, 70, None).us(), Some(200 + 10_000));
    }

    #[test]
    fn an_avoided_link_has_a_cost_and_a_broken_one_is_not_used() {
        assert_eq!(cost(400, 0, Some(LinkFault::Silent)).us(), Some(AVOIDED_US));
        assert_eq!(cost(400, 0, Some(LinkFault::NoConnection)).us(), None);
    }

    #[test]
    fn only_a_router_that_was_heard_recently_relays() {
        let relay = RelayCost {
            is_avoided: false,
            lag_us: 100,
            penalty_us: 0,
            is_router: true,
            heard: Some(Duration::from_millis(100)),
        };
        assert_eq!(relay.us(), Some(RELAY_US + 100));
        assert_eq!(RelayCost { is_router: false, ..relay }.us(), None);
        assert_eq!(RelayCost { heard: None, ..relay }.us(), None);
        assert_eq!(RelayCost { heard: Some(RELAY_SILENCE_MAX), ..relay }.us(), None);
    }
}
