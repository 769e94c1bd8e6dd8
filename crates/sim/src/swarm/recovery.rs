//! The verb `Recover`: two of three nodes die, the operator continues with the third, and the two
//! return with their disks. They must not form a second cluster (promise P5).
//!
//! They die at a moment when the third has every entry, so the reference model excuses no loss.

use swarmmq_admin::request::AdminRequest;
use swarmmq_engine::node::Node;
use swarmmq_replica::shard::Shard;

use super::{
    Phase, Swarm,
    host::node_id,
    verbs::{Director, FAILOVER_TIME},
};
use crate::{client::Role, plan::verbs::Verb};

/// What has happened to the two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    /// They died at this time.
    Dead(u64),
    /// They were started again at this time.
    Returned(u64),
}

impl Swarm {
    /// Takes the next step of the verb, if the run has it.
    pub(super) fn step_recovery(&mut self, director: &mut Director) {
        let (mix, now) = (&director.mix, self.at - director.began);
        if !mix.has(Verb::Recover) {
            return;
        }
        let lost: Vec<usize> = (0..self.hosts.len()).filter(|it| *it != director.chosen).collect();
        match director.loss {
            Loss::None
                if (mix.faults_from..mix.faults_from + FAILOVER_TIME).contains(&now)
                    && self.are_logs_equal() =>
            {
                for host in &lost {
                    self.hosts[*host].gone = true;
                    self.die(*host);
                }
                let lost = lost.into_iter().map(node_id).collect();
                self.instruct(AdminRequest::RecoveryPlan { lost });
                director.loss = Loss::Dead(self.at);
            }
            Loss::Dead(_) if now >= mix.repair_at => {
                if !matches!(&self.clients[0].role, Role::Operator(first) if first.is_done()) {
                    self.history.violation("liveness", "the recovery has not ended".to_owned());
                }
                for host in lost {
                    self.hosts[host].gone = false;
                    self.start(host);
                }
                director.loss = Loss::Returned(self.at);
                director.observed.reach("expelled nodes returned");
            }
            Loss::Returned(at) if self.at >= at + FAILOVER_TIME => {
                let serves = |node: &Node| node.shards().iter().any(Shard::is_serving);
                let second =
                    lost.iter().find(|it| self.hosts[**it].node.as_deref().is_some_and(serves));
                if let Some(host) = second {
                    let what = format!("node {} leads a shard although it was expelled", host + 1);
                    self.history.violation("one_cluster", what);
                    self.phase = Phase::Over;
                }
            }
            _ => {}
        }
    }

    fn are_logs_equal(&self) -> bool {
        let ends = |node: &Node| node.shards().iter().map(Shard::last_entry).collect::<Vec<_>>();
        let all: Vec<_> = self.hosts.iter().map(|host| host.node.as_deref().map(ends)).collect();
        all.iter().all(|ends| ends.is_some() && *ends == all[0])
    }
}
