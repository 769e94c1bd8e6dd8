//! Batches at the leader of their shard: their beginning, and the silence of their creators.

use std::collections::BTreeMap;

use swarmmq_admin::job::NewBatch;
use swarmmq_protocol::{
    error::Code, job::BatchId, limits::BATCH_SILENCE_MAX, principal::PrincipalName,
};
use swarmmq_queues::{
    job_event::{JobEvent, Opening},
    owner::Owner,
};
use swarmmq_replica::shard::set::ShardIndex;

use crate::{context::Context, leader::Leader};

impl Leader {
    pub(super) fn opening(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        by: Option<&PrincipalName>,
        NewBatch { id, on_success, on_failure }: NewBatch,
    ) -> Result<Opening, Code> {
        let (owner, batches) = (by.map(Owner::named), &cx.shards[index].data().jobs.tables.batches);
        if id.shard() != cx.shards[index].id() {
            return Err(Code::WrongShard);
        }
        match batches.get(id) {
            Some(known) if known.owner != owner => return Err(Code::NotAllowed),
            None if !batches.share(owner).has_capacity() => return Err(Code::Limit),
            _ => {}
        }
        self.check_space(cx, index, owner, true)?;
        let on_success = on_success.map(|it| self.routed(cx, index, it)).transpose()?;
        let on_failure = on_failure.map(|it| self.routed(cx, index, it)).transpose()?;
        Ok(Opening { id, owner, on_success, on_failure })
    }

    /// Lets the open batches fail whose creators have been silent for too long. The time counts on
    /// this node's monotonic clock, and only while it leads, so no outage ends a batch (P2).
    pub(super) fn fail_abandoned(&mut self, cx: &mut Context, led: &[ShardIndex]) {
        let (now, mut heard) = (cx.now.monotonic, BTreeMap::new());
        for index in led.iter().copied() {
            let mut events = Vec::new();
            for id in cx.shards[index].data().jobs.tables.batches.open() {
                match self.jobs.heard.get(&id).copied().unwrap_or(now) {
                    at if now.since(at) < BATCH_SILENCE_MAX => _ = heard.insert(id, at),
                    _ => events.push(JobEvent::BatchClosed(id, None).into()),
                }
            }
            self.propose_all(cx, index, &events);
        }
        self.jobs.heard = heard;
    }
}

/// Checks that the principal `by` has created a batch, or is root.
pub(super) fn check_creator(
    cx: &Context,
    index: ShardIndex,
    by: Option<&PrincipalName>,
    id: BatchId,
) -> Result<(), Code> {
    let batch = cx.shards[index].data().jobs.tables.batches.get(id).ok_or(Code::NoSuchJob)?;
    if by.is_none() || batch.owner == by.map(Owner::named) { Ok(()) } else { Err(Code::NotAllowed) }
}
