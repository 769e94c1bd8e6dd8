//! A stop of this node that waits until all shards serve without it (promise P6).
//!
//! It is for supervisors that stop nodes without asking, as a rollout of Kubernetes does.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::{id::NodeId, time::Instant};

/// A node that has heard no other for this long since the request helps no majority.
const ALONE_AFTER: Duration = Duration::from_secs(10);

/// The state of such a stop.
#[derive(Debug)]
pub(crate) struct WantedStop {
    since: Instant,
    /// Whether each node that was heard since then wanted to stop too, when it was heard last.
    pub(crate) others: BTreeMap<NodeId, bool>,
    /// The latest refusal.
    pub(crate) obstacle: Option<String>,
    pub(crate) is_permitted: bool,
}

impl WantedStop {
    pub(crate) fn new(since: Instant) -> Self {
        Self { since, others: BTreeMap::new(), obstacle: None, is_permitted: false }
    }

    /// Whether the whole cluster is being stopped, so that waiting would never end. A node that
    /// has fallen silent without wanting to stop may be back in a moment.
    pub(crate) fn concerns_all(&self, now: Instant) -> bool {
        match self.others.is_empty() {
            true => now.since(self.since) >= ALONE_AFTER,
            false => self.others.values().all(|wants_to_stop| *wants_to_stop),
        }
    }

    pub(crate) fn problem(&self, me: NodeId) -> Option<Problem> {
        self.obstacle.as_ref().filter(|_| !self.is_permitted).map(|obstacle| Problem {
            kind: ProblemKind::Draining,
            node: Some(me),
            what: "was asked to stop, and waits until the others serve without it".to_owned(),
            meaning: format!("it serves meanwhile, because {obstacle}"),
            action: "bring the other nodes back; to stop it all the same, send it SIGINT, or run `kubectl delete pod --now`".to_owned(),
        })
    }
}
