//! Explains to operators which paths are in use and why. It reads the same figures as the decision
//! and decides nothing.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::{
    history::path_text,
    route::{Damping, LinkView, LinkWord, RelayView, Route, RouteCandidate, RouteExplanation},
};
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::{
    Routing,
    flap_damping::Choice,
    link_measurements::PROBE_INTERVAL,
    topology::{AVOIDED_US, Path, RELAY_US, Topology},
};
use crate::membership::{peer_states::PeerStates, signed_reports::LinkReport};

/// Most candidates in one explanation.
const CANDIDATES_MAX: usize = 5;

impl Routing {
    /// Path in use to every other known node, ordered by node.
    pub fn routes(&self, now: Instant, peers: &PeerStates<'_>) -> Vec<Route> {
        let topology = self.topology(now, peers);
        let nodes: BTreeSet<NodeId> =
            peers.nodes().chain(self.selection.choices().keys().copied()).collect();
        let others = nodes.into_iter().filter(|node| *node != self.me);
        others.map(|node| self.route(now, &topology, node)).collect()
    }

    fn route(&self, now: Instant, topology: &Topology, to: NodeId) -> Route {
        let never_reached = Choice::new(now);
        let choice = self.selection.choices().get(&to).unwrap_or(&never_reached);
        Route {
            to,
            path: choice.path.clone().unwrap_or_default(),
            cost_us: choice.path.as_ref().and_then(|path| topology.cost_us(path)),
            before: choice.before.clone().unwrap_or_default(),
            why: choice.why,
            changed_ms: millis(now.since(choice.changed_at)),
            changes: choice.changes,
        }
    }

    /// Why packets to another node, `to`, take their current path.
    pub fn explain(&self, now: Instant, peers: &PeerStates<'_>, to: NodeId) -> RouteExplanation {
        let topology = self.topology(now, peers);
        let route = self.route(now, &topology, to);
        let paths = topology.candidates(self.me, to, CANDIDATES_MAX);
        let candidates: Vec<RouteCandidate> =
            paths.into_iter().map(|path| candidate(&topology, path)).collect();
        let relays = peers.reports().map(|report| report.node);
        let relays: Vec<NodeId> = relays.filter(|node| *node != self.me && *node != to).collect();
        let links = self.links_to_show(to, &candidates, &relays);
        let choice = self.selection.choices().get(&to);
        let streak = choice.map_or(0, |choice| choice.streak);
        let damping = self.selection.damping;
        let streak_needed = choice.map_or(damping.samples, |it| it.samples_needed(now, damping));
        let next = match self.selection.is_frozen && !route.path.is_empty() {
            true => "only if it breaks: an operator has frozen the routes".to_owned(),
            false => next_change(&route, candidates.first(), damping, (streak, streak_needed)),
        };
        RouteExplanation {
            from: self.me,
            worth_us: route.cost_us.and_then(|us| damping.worth_us(us)),
            streak,
            streak_needed,
            links: links
                .into_iter()
                .map(|(from, to)| self.link_view(now, peers, from, to))
                .collect(),
            relays: relays
                .into_iter()
                .filter_map(|node| self.relay_view(now, peers, node))
                .collect(),
            route,
            candidates,
            next,
        }
    }

    /// The direct link first, then those of the candidates, those of this node, and those from
    /// possible relays to the destination. Each one appears once.
    fn links_to_show(
        &self,
        to: NodeId,
        candidates: &[RouteCandidate],
        relays: &[NodeId],
    ) -> Vec<(NodeId, NodeId)> {
        let mut links = vec![(self.me, to)];
        links.extend(
            candidates.iter().flat_map(|candidate| candidate.path.windows(2)).map(|p| (p[0], p[1])),
        );
        links.extend(self.links.iter().map(|(node, _)| (self.me, node)));
        links.extend(relays.iter().map(|node| (*node, to)));
        let mut shown = BTreeSet::new();
        links.retain(|link| shown.insert(*link));
        links
    }

    fn link_view(
        &self,
        now: Instant,
        peers: &PeerStates<'_>,
        from: NodeId,
        to: NodeId,
    ) -> LinkView {
        let word = |by: NodeId, link: &LinkReport| LinkWord {
            by,
            rtt_us: link.rtt_us,
            loss_permille: link.loss_permille,
        };
        let (mut words, mut penalty, mut until) = (Vec::new(), 0, Duration::ZERO);
        if from == self.me {
            if let Some(link) = self.links.get(to) {
                let loss_permille = peers.loss_permille(to);
                words.push(LinkWord { by: from, rtt_us: link.message_rtt_us(now), loss_permille });
                (penalty, until) = (link.failures.at(now), link.failures.suppressed_for(now));
            }
        } else {
            words.extend(peers.link_report(from, to).map(|there| word(from, there)));
            until = self.broken_links.get(&(from, to)).map_or(until, |until| until.since(now));
        }
        words.extend(peers.link_report(to, from).map(|back| word(to, back)));
        let cost = self.link_cost(now, peers, from, to);
        LinkView {
            from,
            to,
            cost_us: cost.us(),
            half_rtt_us: cost.half_rtt_us,
            loss_us: cost.loss_us,
            faults: cost.faults,
            is_own: from == self.me,
            words,
            penalty,
            until_ms: millis(until) as u32,
        }
    }

    fn relay_view(&self, now: Instant, peers: &PeerStates<'_>, node: NodeId) -> Option<RelayView> {
        let cost = self.relay_cost(now, peers, peers.report(node)?);
        Some(RelayView {
            node,
            cost_us: cost.us(),
            surcharge_us: RELAY_US + cost.extra_us() - cost.lag_us,
            lag_us: cost.lag_us,
            is_router: cost.is_router,
            heard_ms: cost.heard.map(millis),
        })
    }
}

fn candidate(topology: &Topology, path: Path) -> RouteCandidate {
    let relays = &path.nodes[1..path.nodes.len() - 1];
    let relays_us = relays.iter().filter_map(|node| topology.relay_us(*node)).map(u64::from).sum();
    RouteCandidate { links_us: path.cost_us - relays_us, relays_us, path: path.nodes }
}

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}

fn ms(us: u64) -> String {
    format!("{}.{:02} ms", us / 1_000, us % 1_000 / 10)
}

/// Describes in words what would make the path change next.
fn next_change(
    route: &Route,
    best: Option<&RouteCandidate>,
    damping: Damping,
    (streak, needed): (u8, u8),
) -> String {
    if route.path.is_empty() {
        return "the first path that leads there is taken at once".to_owned();
    }
    let Some(current_us) = route.cost_us else {
        return "the path does not lead there any more: another one is taken at once, as soon as there is one"
            .to_owned();
    };
    let avoided = u64::from(AVOIDED_US);
    if current_us >= avoided {
        return match best {
            Some(best) if best.cost_us() < avoided => format!(
                "a link on the path is avoided: {} is taken at once, for {}",
                path_text(&best.path),
                ms(best.cost_us())
            ),
            _ => "a link on every path is avoided: the first path without one is taken at once"
                .to_owned(),
        };
    }
    let failure = "at once if a link or relay on it fails or is to be avoided";
    let samples = format!("{needed} samples in a row, one every {} ms", millis(PROBE_INTERVAL));
    let Some(worth) = damping.worth_us(current_us) else {
        let gain_ms = damping.gain_us / 1_000;
        return format!("{failure}; no other can save enough, which is {gain_ms} ms at least");
    };
    let cheaper = best.filter(|best| best.path != route.path);
    match cheaper {
        Some(best) if best.cost_us() <= worth => {
            let left = needed.saturating_sub(streak);
            let (name, cost) = (path_text(&best.path), ms(best.cost_us()));
            if left == 0 {
                return format!(
                    "{failure}; {name} costs {cost}, which is cheaper by enough for long enough: it is taken with one of the next samples, after paths that gain more"
                );
            }
            format!(
                "{failure}; {name} costs {cost}, which is cheaper by enough: it is taken after {left} more of {samples}"
            )
        }
        _ => format!("{failure}; for another that costs {} or less in {samples}", ms(worth)),
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::route::RouteWhy;

    use super::*;

    fn nodes(path: &[u16]) -> Vec<NodeId> {
        path.iter().copied().map(NodeId).collect()
    }

    fn next(path: &[u16], cost_us: Option<u64>, best: Option<(&[u16], u64)>, streak: u8) -> String {
        let route = Route {
            to: NodeId(2),
            path: nodes(path),
            cost_us,
            before: Vec::new(),
            why: RouteWhy::Found,
            changed_ms: 0,
            changes: 1,
        };
        let best = best.map(|(path, cost)| RouteCandidate {
            path: nodes(path),
            links_us: cost,
            relays_us: 0,
        });
        next_change(&route, best.as_ref(), Damping::DEFAULT, (streak, Damping::DEFAULT.samples))
    }

    #[test]
    fn the_next_step_in_an_explanation_follows_from_the_path_in_use() {
        let detour: Option<(&[u16], u64)> = Some((&[1, 3, 2], 1_900));
        assert!(next(&[], None, None, 0).starts_with("the first path"));
        assert!(next(&[1, 2], None, detour, 0).contains("does not lead there any more"));
        assert!(
            next(&[1, 2], Some(1_000_000), detour, 0)
                .contains("1-3-2 is taken at once, for 1.90 ms")
        );
        assert!(
            next(&[1, 2], Some(1_000_000), Some((&[1, 2], 1_000_000)), 0).contains("every path")
        );
        assert!(
            next(&[1, 2], Some(200), Some((&[1, 2], 200)), 0).contains("no other can save enough")
        );
        let far = next(&[1, 2], Some(10_000), Some((&[1, 2], 10_000)), 0);
        assert!(
            far.contains("costs 8.00 ms or less in 3 samples in a row, one every 200 ms"),
            "{far}"
        );
        let near = next(&[1, 2], Some(10_000), Some((&[1, 3, 2], 9_000)), 0);
        assert!(near.contains("costs 8.00 ms or less"), "a tenth is not enough: {near}");
        let better = next(&[1, 2], Some(10_000), detour, 1);
        assert!(
            better.contains("1-3-2 costs 1.90 ms") && better.contains("after 2 more of 3"),
            "{better}"
        );
        let held = next(&[1, 2], Some(10_000), detour, 3);
        assert!(held.contains("with one of the next samples"), "{held}");
    }
}
