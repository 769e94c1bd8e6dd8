//! Puts a roster in force that the operator has signed in advance, when a replaced keyring's
//! overlap ends. See docs/decisions/0049-revocation.md.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_catalog::{access::AccessEvent, event::CatalogEvent};

use super::Operations;
use crate::{
    context::{Context, timers::Timer},
    messages::{purpose::Purpose, request::ShardRequest},
};

/// Pause before a proposal is repeated.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause between two looks at the wall clock, which can be corrected.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long the next scheduled roster still waits. `None`: there is none, or another node leads.
fn time_left(cx: &Context) -> Option<Duration> {
    let cluster = cx.shards.cluster_shard();
    let (_, due_at) = cluster.catalog().access.next_scheduled().filter(|_| cluster.is_serving())?;
    Some(due_at.since(cx.now.wall))
}

impl Operations {
    /// Lets the leader of the cluster shard wake when the next scheduled roster is due.
    pub(crate) fn watch_scheduled_roster(&mut self, cx: &mut Context) {
        let Some(left) = time_left(cx) else { return };
        let pause = match self.roster_proposed_at {
            Some(at) if left.is_zero() => (at + REPEAT_PAUSE).since(cx.now.monotonic),
            _ => left.min(PAUSE_MAX),
        };
        cx.timers.set_by(Timer::ScheduledRoster, cx.now.monotonic + pause);
    }

    /// Proposes that roster if it is due.
    pub(crate) fn propose_scheduled_roster(&mut self, cx: &mut Context) {
        if time_left(cx) == Some(Duration::ZERO) {
            let roster = Box::new(cx.shards.catalog().access.scheduled[0].clone());
            let event =
                AccessEvent::RosterSet { roster, overlap: Duration::ZERO, quotas: BTreeMap::new() };
            let request = ShardRequest::Propose(CatalogEvent::Access(event).into());
            cx.actions.request(cx.shards.cluster(), request, Purpose::Ignore);
            self.roster_proposed_at = Some(cx.now.monotonic);
        }
        self.watch_scheduled_roster(cx);
    }
}
