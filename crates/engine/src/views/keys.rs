//! What a node says about the roster and its key epochs.

use std::collections::BTreeSet;

use swarmmq_admin::{
    roster::RosterState,
    status::{Problem, ProblemKind},
};
use swarmmq_protocol::id::KeyId;

use crate::context::Context;

/// The roster, for the operator who makes the next one.
pub(crate) fn roster_state(cx: &Context) -> RosterState {
    let access = &cx.shards.catalog().access;
    let running = access.overlaps.iter().filter(|(_, until)| cx.now.wall < **until);
    let overlapping = running.map(|(name, _)| name.clone()).collect();
    RosterState { roster: cx.roster().clone(), overlapping, is_restored: access.is_restored }
}

/// The epochs that this node has refused for as long as it had accepted them after their end. What
/// it had accepted has arrived by then.
pub(crate) fn expired(cx: &Context) -> impl Iterator<Item = KeyId> {
    let ended = cx.shards.catalog().access.ended_keys.keys().copied();
    // A key is deleted by its age, so a doubtful clock keeps it (promise P7).
    ended.filter(|id| cx.has_ended(*id, 2) && !cx.doubt.is_open())
}

/// Those of the [`expired`] ones that no message here has. None while a replica may lack messages.
pub(crate) fn unused(cx: &Context) -> BTreeSet<KeyId> {
    let mut unused = BTreeSet::from_iter(expired(cx));
    for shard in cx.shards.iter().filter(|shard| shard.is_replica()) {
        match shard.is_current() {
            true => shard.data().remove_used_keys(&mut unused),
            false => unused.clear(),
        }
    }
    unused
}

/// The warning after a restore.
pub(crate) fn problem(cx: &Context) -> Option<Problem> {
    cx.shards.catalog().access.is_restored.then(|| Problem {
        kind: ProblemKind::Restored,
        node: None,
        what: "the restored cluster still has the principals and keys of its backup".to_owned(),
        meaning: "it admits only the master key".to_owned(),
        action: "`swarmmq access rotate`, on the machine that made the latest change of access; then check `swarmmq access ls`".to_owned(),
    })
}
