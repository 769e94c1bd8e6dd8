//! Compares what the nodes of a run with verbs say about themselves with what was done to them:
//! their readiness (promise P6), and the verdict and the advice of `status` (P8).

use swarmmq_admin::status::{ClusterState, Problem};
use swarmmq_engine::node::Node;

use super::{
    Phase, Swarm,
    recovery::Loss,
    verbs::{Director, FAILOVER_TIME, STEP_PAUSE},
};
use crate::{clock::SECOND, plan::verbs::Verb};

/// Time between two checks.
const CHECK_PAUSE: u64 = SECOND / 2;
/// Time within which the simulated network tells both ends of a link that it broke.
const LINK_DOWN_WITHIN: u64 = 4 * SECOND;

impl Swarm {
    /// Checks all nodes while a verb parts them.
    pub(super) fn check_claims(&mut self, director: &mut Director) {
        let now = self.at - director.began;
        if now % CHECK_PAUSE >= STEP_PAUSE {
            return;
        }
        let is_in_force = |verb, after| {
            let mix = &director.mix;
            mix.has(verb) && (mix.faults_from + after..mix.repair_at).contains(&now)
        };
        let is_isolated = is_in_force(Verb::Isolate, FAILOVER_TIME);
        let is_cut = is_in_force(Verb::CutLink, LINK_DOWN_WITHIN);
        let (has_one_copy, are_back) = match director.loss {
            Loss::None => (false, false),
            Loss::Dead(at) => (self.at >= at + FAILOVER_TIME, false),
            Loss::Returned(at) => (true, self.at >= at + FAILOVER_TIME),
        };
        let (chosen, next) = (director.chosen, (director.chosen + 1) % self.hosts.len());
        let lie = |host: usize, node: &Node| {
            let is_chosen = host == chosen;
            let is_unfit = is_isolated && is_chosen
                || is_cut && (is_chosen || host == next)
                || are_back && !is_chosen;
            let advises_recovery = || node.status().problems.iter().any(names_lost_nodes);
            if is_unfit && node.report().ready {
                Some("is ready")
            } else if (is_isolated || has_one_copy && (is_chosen || are_back))
                && node.status().state() == ClusterState::Healthy
            {
                Some("calls the cluster healthy")
            } else {
                (is_isolated && advises_recovery()).then_some("advises a forced recovery")
            }
        };
        let mut hosts = self.hosts.iter().enumerate();
        if let Some((host, lie)) =
            hosts.find_map(|(at, host)| Some((at, lie(at, host.node.as_ref()?)?)))
        {
            let what = format!("node {} {lie}; the verb chose node {}", host + 1, chosen + 1);
            self.history.violation("claims", what);
            self.phase = Phase::Over;
        }
        if is_cut {
            director.observed.reach("a replica was reached only through another node");
        }
    }

    /// Checks that the members of a repaired cluster are ready.
    pub(super) fn check_ready(&mut self, director: &Director) {
        let is_member = |host: &usize| director.loss == Loss::None || *host == director.chosen;
        for host in (0..self.hosts.len()).filter(is_member) {
            let report = self.hosts[host].node.as_ref().map(|node| node.report());
            if let Some(report) = report.filter(|report| !report.ready) {
                let what = format!("node {} is not ready at the end: {}", host + 1, report.reason);
                self.history.violation("claims", what);
            }
        }
    }
}

/// Whether the advice is a forced recovery, and not only its dry run.
fn names_lost_nodes(problem: &Problem) -> bool {
    let mut commands = problem.action.split("swarmmq recover ").skip(1);
    commands.any(|arguments| !arguments.starts_with("--dry-run"))
}
