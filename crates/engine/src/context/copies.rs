//! Space for new replicas: the node that is to get one reserves disk and memory for it, or refuses
//! (promise P10).
//!
//! Leaders report the sizes of their shards. Each second a node decides anew about the replicas
//! that the placement wants on it, and reports that. A leader neither begins nor completes a copy
//! without a reservation, so it keeps its good replicas.

use std::collections::BTreeMap;

use swarmmq_admin::{
    placement::{Misfit, Resource},
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::{
    members::Members,
    replicas::{Placement, node_of},
};
use swarmmq_protocol::id::{NodeId, ShardId};
use swarmmq_queues::usage::Usage;
use swarmmq_replica::shard::set::ShardIndex;

use super::{Context, rounding::roughly};

/// Replicas that `status` names for one node.
const MISFITS_LISTED_MAX: usize = 4;

/// What a node knows and has decided about new replicas.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// What a new replica takes, as a leader has last reported it.
    pub(super) sizes: BTreeMap<ShardId, Usage>,
    /// Disk space that the replicas which come to this node will still take, in bytes.
    pub(super) reserved_disk_bytes: u64,
    /// Memory that each of them takes when it is complete, in bytes. It arrives all at once.
    pub(super) reserved_memory_bytes: BTreeMap<ShardId, u64>,
    /// For each replica that is to come: whether it fits.
    pub(super) verdicts: Vec<(ShardId, bool)>,
    misfits: Vec<Misfit>,
}

/// Takes `needed` from `free`, unless it does not fit.
fn take(free: &mut Usage, needed: Usage, (shard, node): (ShardId, NodeId)) -> Option<Misfit> {
    let each = [
        (Resource::Disk, needed.stored_bytes, free.stored_bytes),
        (Resource::Memory, needed.memory_bytes, free.memory_bytes),
    ];
    let lacking = each.into_iter().find(|(_, needed, free)| needed > free);
    let Some((lacks, needed_bytes, free_bytes)) = lacking else {
        *free -= needed;
        return None;
    };
    Some(Misfit { shard, node, lacks, needed_bytes, free_bytes: roughly(free_bytes) })
}

impl Context {
    /// What a new replica of a data shard takes. `None`: no leader has said it.
    fn copy_size(&self, index: ShardIndex) -> Option<Usage> {
        let shard = &self.shards[index];
        let reported = self.capacity.copies.sizes.get(&shard.id()).copied();
        if shard.is_serving() { Some(shard.copy_size()) } else { reported }
    }

    /// The replicas that `members` want for a data shard, and that do not vote yet.
    fn newcomers(&self, members: &Members, index: ShardIndex) -> Vec<u64> {
        let mut intended = members.placement(self.shards[index].id()).voters;
        intended.retain(|replica| !self.voters(index).contains(replica));
        intended
    }

    /// Whether this node has no space for the replica of a shard that belongs on it.
    pub(crate) fn refuses(&self, index: ShardIndex) -> bool {
        self.verdict_of(self.me(), self.shards[index].id()) == Some(false)
    }

    /// The nodes without a replica of a data shard whose space is too small for one.
    pub(crate) fn too_small_for(
        &self,
        index: ShardIndex,
        spaces: &[(NodeId, Usage)],
    ) -> Vec<NodeId> {
        let (id, size) = (self.shards[index].id(), self.copy_size(index).unwrap_or_default());
        let has_none = |node: &NodeId| !self.voters(index).iter().any(|it| node_of(*it) == *node);
        let misfits =
            spaces.iter().filter_map(|(node, free)| take(&mut { *free }, size, (id, *node)));
        let is_open = |node: &NodeId| has_none(node) && self.verdict_of(*node, id) != Some(true);
        misfits.map(|it| it.node).filter(is_open).collect()
    }

    /// The replicas that `members` want, and that their nodes would refuse. Cost: O(shards ×
    /// nodes).
    pub(crate) fn misfits(&self, members: &Members) -> Vec<Misfit> {
        let (mut free, mut misfits) = (BTreeMap::new(), Vec::new());
        for index in self.shards.data() {
            let (id, size) = (self.shards[index].id(), self.copy_size(index).unwrap_or_default());
            let nodes = self.newcomers(members, index).into_iter().map(node_of);
            for node in nodes.filter(|node| self.verdict_of(*node, id) != Some(true)) {
                let free = free.entry(node).or_insert_with(|| self.space_of(node));
                misfits.extend(take(free, size, (id, node)));
            }
        }
        misfits
    }

    /// The part of `intended` that a shard led here can move towards. Voters stay in the place of
    /// replicas that do not fit. `None`: a node has not decided yet.
    pub(crate) fn feasible(
        &self,
        index: ShardIndex,
        intended: &Placement,
        is_up: &dyn Fn(NodeId) -> bool,
    ) -> Option<Placement> {
        let (shard, Placement { voters: wanted, learners }) = (&self.shards[index], intended);
        let voters = &shard.membership().voters;
        let mut feasible = Vec::new();
        for replica in wanted.iter().copied() {
            let node = node_of(replica);
            // Nothing is copied to a node that is down.
            let fits = match () {
                () if shard.is_clusters() || voters.contains(&replica) || !is_up(node) => true,
                () if self.has_full_disk(node) => false,
                () => shard.copy_size() == Usage::default() || self.verdict_of(node, shard.id())?,
            };
            feasible.extend(fits.then_some(replica));
        }
        let mut others = Vec::from_iter(voters.iter().copied().filter(|it| !wanted.contains(it)));
        others.sort_by_key(|it| !is_up(node_of(*it)));
        feasible.extend(others.into_iter().take(wanted.len() - feasible.len()));
        // A group that grows needs all its new voters: an even number survives no further loss.
        let is_halfway = feasible.len() < wanted.len() && feasible.len().is_multiple_of(2);
        if is_halfway && let Some(new) = feasible.iter().rposition(|it| !voters.contains(it)) {
            feasible.remove(new);
        }
        Some(Placement { voters: feasible, learners: learners.clone() })
    }
}

/// The sizes of the shards led here, for the report of this node.
pub(super) fn sizes(cx: &Context) -> Vec<(ShardId, Usage)> {
    let led = cx.shards.data().map(|index| &cx.shards[index]).filter(|it| it.is_serving());
    let rounded = |Usage { memory_bytes, stored_bytes }| Usage {
        memory_bytes: roughly(memory_bytes),
        stored_bytes: roughly(stored_bytes),
    };
    led.map(|shard| (shard.id(), rounded(shard.copy_size()))).collect()
}

/// Decides about the replicas that are to come to this node. Those that have a reservation keep it
/// while they fit.
pub(super) fn reserve(cx: &mut Context) {
    cx.capacity.copies.reserved_disk_bytes = 0;
    cx.capacity.copies.reserved_memory_bytes.clear();
    let (me, members) = (cx.me(), &cx.shards.catalog().members);
    let is_coming = |it: &ShardIndex| cx.newcomers(members, *it).iter().any(|r| node_of(*r) == me);
    let mut coming = Vec::from_iter(cx.shards.data().filter(is_coming));
    coming.sort_by_key(|index| cx.verdict_of(me, cx.shards[*index].id()) != Some(true));
    let (mut free, mut next) = (cx.space_of(me), Copies::default());
    for index in coming {
        let (shard, Some(size)) = (&cx.shards[index], cx.copy_size(index)) else { continue };
        let here = shard.copied();
        let needed = Usage {
            memory_bytes: size.memory_bytes.saturating_sub(here.memory_bytes),
            stored_bytes: size.stored_bytes.saturating_sub(here.stored_bytes),
        };
        let misfit = take(&mut free, needed, (shard.id(), me));
        next.verdicts.push((shard.id(), misfit.is_none()));
        match misfit {
            Some(misfit) => next.misfits.push(misfit),
            None => {
                next.reserved_disk_bytes += needed.stored_bytes;
                next.reserved_memory_bytes.insert(shard.id(), size.memory_bytes);
            }
        }
    }
    next.verdicts.sort_unstable();
    cx.capacity.copies = Copies { sizes: std::mem::take(&mut cx.capacity.copies.sizes), ..next };
}

/// The replicas that this node refuses.
pub(crate) fn problems(cx: &Context) -> impl Iterator<Item = Problem> {
    cx.capacity.copies.misfits.iter().take(MISFITS_LISTED_MAX).map(|misfit| Problem {
        kind: ProblemKind::Misfit,
        node: Some(misfit.node),
        what: misfit.what(),
        meaning: format!("{}; the shard keeps its present replicas", misfit.figures()),
        action: "let consumers catch up, give the node more, or take it out with `swarmmq node drain`; `swarmmq placement plan` lists all that does not fit".to_owned(),
    })
}
