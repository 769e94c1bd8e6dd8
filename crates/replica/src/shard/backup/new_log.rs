//! Turns the shards of a backup into the log of the first node of a new cluster.
//!
//! The log looks as if the node had received each shard as a snapshot. Further nodes join and get
//! their replicas as in any other cluster.

use std::collections::BTreeMap;

use swarmmq_admin::export::NOTHING_SAVED;
use swarmmq_catalog::{
    Catalog, Definition, Entry, expiry::Activity, members::Members, summary::Summary,
};
use swarmmq_protocol::{id::ShardId, time::WallTime};
use swarmmq_queues::{payload::Position, producers::Producers, queue::Queue, settings::Start};

use super::{Image, Payload, moves::end_moves};
use crate::{
    log::{self, Append, Tail, Writer},
    raft::{consensus::Hard, group::FOUNDING_INDEX, membership::Membership},
    shard::{
        RECORD_INSTALLED,
        replica_log::{RecoveredLog, ReplicaLog},
    },
};

/// Index and term of restored states. They are above those of a founder's empty shards, so that a
/// damaged snapshot is not mistaken for one of these.
const HARD: Hard = Hard { term: FOUNDING_INDEX + 1, vote: 0, commit: FOUNDING_INDEX + 1 };

/// Removes the old nodes from the cluster shard, and adds what only the data shards know.
///
/// * `shards`: the data shards, by their numbers.
/// * `origin`: the backup in words, for the history.
/// * `keeps_principals`: those of the backup are admitted without a new roster.
pub fn prepare_cluster(
    (cluster, shards): (&mut Image, &mut [Image]),
    origin: String,
    keeps_principals: bool,
    now: WallTime,
) {
    let catalog = &mut cluster.state.catalog;
    catalog.restored_from = origin;
    catalog.forget_trials();
    // No backup has the new cluster. It expects a following one if the old cluster had one.
    catalog.backup_at = WallTime(0);
    catalog.followed_until.take_if(|until| *until == NOTHING_SAVED);
    let Members { rebuild_after, replicas, uses_planner, .. } = catalog.members;
    // A data shard can have been copied after an upgrade that the catalog does not have.
    let format = shards.iter().map(|it| it.state.format).fold(catalog.members.format, u8::max);
    catalog.members =
        Members { rebuild_after, replicas, uses_planner, format, ..Members::default() };
    // The new cluster begins with all shards.
    catalog.founders.clear();
    catalog.access.tickets.clear();
    // Principals may have been revoked since, and later ones have keys of its epochs.
    catalog.access.is_restored = !keeps_principals;
    // The time in the backup does not count as idle.
    catalog.expiring.values_mut().for_each(|expiry| expiry.usage = Activity::Unused(now));
    let known = catalog.revision;
    for shard in &*shards {
        catalog.revision = catalog.revision.max(shard.state.data.removed_revision);
        shard.state.data.queues.values().for_each(|queue| define(catalog, known, queue));
    }
    end_moves(catalog, shards);
    catalog.summary = Summary::of(catalog);
}

/// Defines the address and groups of `queue` if they are newer than revision `known`. Leaders
/// would otherwise delete them as removed.
fn define(catalog: &mut Catalog, known: u64, queue: &Queue) {
    let Queue { revision, order, shards, .. } = *queue;
    let entry = || Entry {
        revision,
        order,
        shards,
        settings: queue.settings.clone(),
        groups: BTreeMap::new(),
    };
    let base = queue.address.base();
    if revision > known
        && catalog.addresses.get(&base).is_none_or(|entry| entry.revision < revision)
    {
        catalog.moves.remove(&base);
        catalog.addresses.insert(base.clone(), entry());
    }
    catalog.revision = catalog.revision.max(queue.version());
    for (name, group) in queue.groups.iter().filter(|(_, group)| group.revision > known) {
        let groups =
            &mut catalog.addresses.entry(queue.address.clone()).or_insert_with(entry).groups;
        if groups.get(name).is_none_or(|defined| defined.revision < group.revision) {
            groups.insert(name.clone(), Definition::new(group.revision, Start::Oldest));
        }
        catalog.revision = catalog.revision.max(group.revision);
        // The shard may have been copied after a pause that the catalog does not have.
        let defined = groups.get_mut(name).filter(|it| it.revision == group.revision);
        if let Some(it) = defined.filter(|it| it.controls.version < group.controls.version) {
            it.controls = group.controls;
        }
        catalog.controlled_at = catalog.controlled_at.max(group.controls.version);
    }
}

/// Writes a log, shard after shard: first the payloads, then the state.
#[derive(Debug)]
pub struct NewLog {
    writer: Writer,
    membership: Membership,
    shards: BTreeMap<ShardId, ReplicaLog>,
    /// Positions of the current shard's payloads in the log, by their position in the backup.
    places: BTreeMap<Position, Position>,
}

impl NewLog {
    /// * `replica`: id of the node's replicas.
    pub fn new(config: log::Config, replica: u64) -> Self {
        let (writer, membership) = (Writer::new(config, Tail::fresh()), Membership::alone(replica));
        Self { writer, membership, shards: BTreeMap::new(), places: BTreeMap::new() }
    }

    /// Appends the sealed bytes of a message.
    pub fn put_payload(&mut self, shard: ShardId, payload: &Payload, sealed: &[u8]) {
        let records = records_of(&mut self.shards, shard);
        // Not as a moved one: a start would hold all those in memory until it meets the snapshot.
        let write = || records.append_payload(payload.offset, sealed, &mut self.writer);
        self.places.entry(payload.place).or_insert_with(write);
    }

    /// Appends the state of a shard. Panics unless all its payloads were appended before.
    pub fn put_state(&mut self, shard: ShardId, mut image: Image) {
        let places = std::mem::take(&mut self.places);
        image.relocate(|message| places[&message.place]);
        let mut state = image.state;
        state.membership = self.membership.clone();
        state.applied = HARD.commit;
        // Clients of the old cluster refuse the new one, so no session continues.
        state.data.producers = Producers::default();
        state.data.release_all();
        records_of(&mut self.shards, shard).append_snapshot(
            RECORD_INSTALLED,
            &mut state,
            HARD,
            &mut self.writer,
        );
    }

    /// The next batch, if it has more than this many bytes. The caller writes and syncs it.
    pub fn take_batch(&mut self, above_bytes: usize, now: WallTime) -> Option<Append> {
        if self.writer.buffered_bytes() <= above_bytes {
            return None;
        }
        self.writer.take(now).inspect(|append| self.writer.synced(append.batch))
    }

    /// The last batches. After them, damage in the log cannot look like an interrupted write.
    pub fn finish(mut self, now: WallTime) -> Vec<Append> {
        let states = self.take_batch(0, now);
        for records in self.shards.values() {
            records.append_identifiers(&self.membership, HARD, &mut self.writer);
        }
        states.into_iter().chain(self.take_batch(0, now)).collect()
    }
}

fn records_of(shards: &mut BTreeMap<ShardId, ReplicaLog>, shard: ShardId) -> &mut ReplicaLog {
    let empty = || {
        ReplicaLog::new(shard, RecoveredLog { applied_term: HARD.term, ..RecoveredLog::default() })
    };
    shards.entry(shard).or_insert_with(empty)
}
