//! What a node says about the roster and its key epochs.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::{
    access::Pattern,
    format::FOURTH,
    key_uses::KeyUses,
    roster::RosterState,
    status::{Problem, ProblemKind},
};
use swarmmq_codec::record;
use swarmmq_protocol::id::{KeyId, ShardId};

use crate::context::Context;

/// Time in which a scheduled roster takes effect, even with an election.
const SCHEDULE_TIME_MAX: Duration = Duration::from_secs(10);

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

record! {
    /// Where some shards store messages of each key epoch.
    #[derive(Debug, Default)]
    pub(crate) struct ShardUses {
        shards: BTreeSet<ShardId>,
        uses: KeyUses,
    }
}

impl ShardUses {
    pub(crate) fn merge(&mut self, other: Self) {
        self.shards.extend(other.shards);
        self.uses.merge(other.uses);
    }

    /// `None`: a shard is missing.
    pub(crate) fn of_cluster(self, cx: &Context) -> Option<KeyUses> {
        let mut all = (0..cx.shards.catalog().shard_count).map(ShardId);
        all.all(|shard| self.shards.contains(&shard)).then(|| self.uses.bounded())
    }
}

/// The uses in the shards that this node leads.
pub(crate) fn uses(cx: &Context) -> ShardUses {
    let mut shards = BTreeSet::new();
    let mut uses = KeyUses::default();
    for shard in cx.shards.iter().filter(|shard| shard.is_serving() && !shard.is_clusters()) {
        shards.insert(shard.id());
        for (address, used) in shard.data().used_keys() {
            // Dead letters stay sealed for their address.
            let prefix = Pattern::parse(address.base().keyed_as()).unwrap_or(Pattern::All);
            used.into_iter().for_each(|id| uses.add(id, prefix.clone()));
        }
    }
    ShardUses { shards, uses: uses.bounded() }
}

/// The warnings about the roster.
pub(crate) fn problems(cx: &Context) -> impl Iterator<Item = Problem> {
    restored(cx).into_iter().chain(owed_rotation(cx)).chain(replaced_keyrings(cx))
}

/// Keyrings whose overlap has ended, and that are still in the roster.
fn replaced_keyrings(cx: &Context) -> Option<Problem> {
    let catalog = cx.shards.catalog();
    let overlaps = catalog.access.overlaps.iter();
    let ended = overlaps.filter(|(_, until)| cx.now.wall.since(**until) > SCHEDULE_TIME_MAX);
    let names = Vec::from_iter(ended.map(|(name, _)| name.as_str()));
    // Release 0.2.0 cannot read a status with this kind.
    (!names.is_empty() && catalog.members.format >= FOURTH).then(|| Problem {
        kind: ProblemKind::KeysExposed,
        node: None,
        what: "replaced keyrings have the keys of new messages".to_owned(),
        meaning: format!(
            "{} cannot connect, but open them with a disk or a backup; one is that of {}",
            names.len(),
            names[0]
        ),
        action: "`swarmmq access rotate`".to_owned(),
    })
}

fn owed_rotation(cx: &Context) -> Option<Problem> {
    // Release 0.2.0 cannot read a status with the other kind.
    let is_first_format = cx.shards.catalog().members.format < FOURTH;
    cx.roster().contents.edition.owes_rotation().then(|| Problem {
        kind: if is_first_format { ProblemKind::TableFilling } else { ProblemKind::KeysExposed },
        node: None,
        what: "rights were taken away while the roster had no space for new keys".to_owned(),
        meaning: "nodes enforce that, but with a disk or a backup the revoked keys still open new messages".to_owned(),
        action: "`swarmmq access rotate`; if it has no space, let consumers take the messages of the ended key epochs first".to_owned(),
    })
}

fn restored(cx: &Context) -> Option<Problem> {
    cx.shards.catalog().access.is_restored.then(|| Problem {
        kind: ProblemKind::Restored,
        node: None,
        what: "the restored cluster still has the principals and keys of its backup".to_owned(),
        meaning: "it admits only the master key".to_owned(),
        action: "`swarmmq access rotate`, on the machine that made the latest change of access; then check `swarmmq access ls`".to_owned(),
    })
}
