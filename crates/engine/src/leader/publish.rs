//! Publishing at the leader: the checks that only the leader of a shard can make.

use swarmmq_admin::{access::Quota, format};
use swarmmq_catalog::{event::CatalogEvent, replicas::node_of};
use swarmmq_protocol::{
    envelope::{Batch, Row},
    error::Code,
    id::{Address, LaneId, LaneName, NodeId, Sequence},
    limits::{FORWARDING_OVERDRAFT_BYTES, PLAINTEXT_BYTES_DEFAULT},
    mac,
};
use swarmmq_queues::{
    bug::Bug,
    event::Event,
    outcome::{Outcome, Placed, PlacedRun, extend_runs},
    owner::Owner,
    payload::Live,
    share::Share,
    usage::{MESSAGE_MEMORY_BYTES, Usage},
};

use super::{
    Leader,
    admitted::{DISK, MEMORY, Resource},
};
use swarmmq_queues::queue::Queue;
use swarmmq_replica::shard::{Response, Ticket, Work, entry::Command, set::ShardIndex};

use crate::{
    context::{Context, stored},
    messages::request::ShardRequest,
};

/// A batch that has reached a limit, and of which some messages are stored already.
#[derive(Debug)]
pub(super) struct Duplicates {
    /// The results for its first messages, whose sequences are used up.
    seen: Vec<PlacedRun>,
    /// Those for the others, each by its own deduplication key.
    by_key: Vec<PlacedRun>,
    limit: Code,
}

impl Duplicates {
    /// The response to the batch, given the one to the skip of its first duplicates.
    pub(super) fn response(self, skipped: Response) -> Response {
        let Response::Committed(outcome) = skipped else { return skipped };
        let (mut runs, mut is_behind) = (self.seen, outcome != Outcome::Done);
        for PlacedRun { count, placed } in self.by_key {
            is_behind |= !matches!(placed, Placed::Duplicate(..));
            let placed = match placed {
                Placed::Duplicate(id, at) if is_behind => Placed::Behind(self.limit, id, at),
                other => other,
            };
            extend_runs(&mut runs, placed, count);
        }
        Response::Committed(Outcome::Placed(runs))
    }
}

/// What bounds the stored bytes of a principal, for the messages of one lane.
#[derive(Clone, Copy, Debug)]
struct StorageLimit {
    /// Its quota with the overdraft. 0: it has none, and its share of each disk counts.
    quota_bytes: u64,
    overdraft_bytes: u64,
}

impl StorageLimit {
    /// * `principal`: `None` for root.
    fn of(cx: &Context, principal: Option<Owner>, lane: &LaneName) -> Self {
        let access = &cx.shards.catalog().access;
        let quota = principal.map_or(0, |owner| access.quota(owner, Quota::StoredBytes));
        let is_forwarding = lane.id >= LaneId::FIRST_FORWARDING;
        let overdraft_bytes = if is_forwarding { FORWARDING_OVERDRAFT_BYTES } else { 0 };
        let quota_bytes = if quota > 0 { quota.saturating_add(overdraft_bytes) } else { 0 };
        Self { quota_bytes, overdraft_bytes }
    }

    /// `disk` without the overdraft in the principal's part. The whole does not grow.
    fn share(self, disk: Share) -> Share {
        Share { own: disk.own.map(|own| own.saturating_sub(self.overdraft_bytes)), ..disk }
    }
}

impl Leader {
    /// Passes a batch to its shard, which responds with `ticket`.
    pub(super) fn publish(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        (ticket, gateway): (Ticket, NodeId),
        (batch, is_admin): (Batch, bool),
    ) -> Result<(), Code> {
        // Safety rule 19.
        let has_space = holds_for_majority(cx, index, |node| !cx.has_full_disk(node));
        let mut limit = (!has_space).then_some(Code::DiskFull);
        if !cx.shards[index].is_serving() {
            return Err(limit.unwrap_or(Code::NotLeader));
        }
        let (lane, bytes) = (batch.lane(), batch.bytes().len());
        batch.detailed_rows().try_for_each(|row| check_job_options(cx, index, row))?;
        let checked = self.check_address(cx, index, &lane.address, batch.detailed_rows());
        match checked.and_then(|()| self.check_backlog(cx, index, &lane.address)) {
            Err(code @ (Code::BacklogFull | Code::Moved | Code::Moving)) => {
                limit = limit.or(Some(code))
            }
            other => other.map_err(|code| limit.unwrap_or(code))?,
        }
        if is_too_large(cx, index, &batch) {
            limit = Some(Code::TooLarge);
        }
        let owner = Owner::of(lane.producer);
        let has_share = cx.shards.catalog().access.names().contains_key(&owner);
        // A copy of stored messages takes no capacity, and its producer must learn that they are
        // stored.
        if cx.shards[index].data().producers.last(lane) < Some(batch.last_sequence()) {
            let (principal, usage) = (has_share.then_some(owner), needs(&batch));
            let storage = StorageLimit::of(cx, principal, lane);
            let check = || self.check_capacity(cx, index, principal, storage).err();
            if let Some(code) = limit.or_else(check) {
                return self.confirm_duplicates(cx, index, ticket, &batch, code);
            }
            // A client sends less after this refusal, down to a single message.
            let more = |of: Resource| of(usage) - of(usage) / u64::from(batch.count());
            let more = Usage { memory_bytes: more(MEMORY), stored_bytes: more(DISK) };
            if !self.leaves_space_to_others(cx, index, owner, storage, (usage, more)) {
                return Err(Code::Busy);
            }
            self.admitted.begin(cx, (index, ticket), (owner, usage));
            // What is refused is no load, or any principal could steer the planner.
            cx.loads.count(cx.shards[index].id(), batch.count() as usize, bytes);
            cx.loads.count_published(lane.address.as_str(), batch.count().into(), bytes as u64);
        }
        let mut work = Work::default();
        cx.shards.get_mut(index).requests().publish(
            (batch, is_admin),
            (ticket, gateway),
            &mut work,
        );
        self.carry_out(cx, index, work);
        Ok(())
    }

    /// Whether disks and memory have room for more of `owner` beside the queues. With
    /// `counts_quota` its quota must have too.
    pub(super) fn check_space(
        &self,
        cx: &Context,
        index: ShardIndex,
        owner: Option<Owner>,
        counts_quota: bool,
    ) -> Result<(), Code> {
        if !holds_for_majority(cx, index, |node| !cx.has_full_disk(node)) {
            return Err(Code::DiskFull);
        }
        let access = &cx.shards.catalog().access;
        let principal = owner.filter(|owner| access.names().contains_key(owner));
        let quota =
            principal.filter(|_| counts_quota).map(|it| access.quota(it, Quota::StoredBytes));
        let storage = StorageLimit { quota_bytes: quota.unwrap_or_default(), overdraft_bytes: 0 };
        self.check_capacity(cx, index, principal, storage)
    }

    /// Whether `address` has room for follow-ups or a tick. Their senders have paid for them, so no
    /// quota or share counts: it could be full of these very messages.
    pub(super) fn check_owed(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        address: &Address,
    ) -> Result<(), Code> {
        self.check_address(cx, index, address, std::iter::empty())?;
        self.check_backlog(cx, index, address)?;
        self.check_space(cx, index, None, false)
    }

    /// Refuses a batch with `limit`, and says which of its messages are stored already.
    ///
    /// Only the sequences of the first such ones are logged, and no payload. The commit of that
    /// also proves that this replica was the leader when it looked up the keys.
    fn confirm_duplicates(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        ticket: Ticket,
        batch: &Batch,
        limit: Code,
    ) -> Result<(), Code> {
        let (state, lane) = (cx.shards[index].data(), batch.lane());
        let time = state.deletion_time_at(cx.now.wall.max(state.time));
        let gone = cx.shards.catalog().address_gone(&lane.address);
        let queue = state.queues.get(&lane.address);
        let queue = queue.filter(|queue| queue.takes_messages() && queue.revision > gone);
        let (seen, mut by_key) = (state.seen(batch), Vec::new());
        let used: u32 = seen.iter().map(|run| run.count).sum();
        let duplicate = |row: Row<'_>| {
            let key =
                row.dedup().filter(|_| !row.options().replaces && !row.options().job.is_unique)?;
            Some(queue?.duplicate_of(state.holder(time, &lane.address, &key)?))
        };
        for row in batch.rows().skip(used as usize) {
            extend_runs(&mut by_key, duplicate(row).unwrap_or(Placed::Refused(limit)), 1);
        }
        let is_known = |run: &&PlacedRun| matches!(run.placed, Placed::Duplicate(..));
        let leading: u32 = by_key.iter().take_while(is_known).map(|run| run.count).sum();
        let has_known = by_key.iter().any(|run| is_known(&run));
        if used == 0 && !has_known {
            return Err(limit);
        }
        self.duplicates.insert(ticket, Duplicates { seen, by_key, limit });
        if has_known {
            let first = batch.id().plus(used.into()).sequence;
            let last = Sequence((first.0 + u64::from(leading)).saturating_sub(1));
            let (skip, mut work) =
                (Event::Deduplicated { lane: lane.clone(), first, last }, Work::default());
            cx.shards.get_mut(index).requests().propose(skip.into(), Some(ticket), &mut work);
            self.carry_out(cx, index, work);
        } else {
            self.responded(cx, ticket, Response::Committed(Outcome::Done));
        }
        Ok(())
    }

    /// Whether every replica of the shard has memory for a batch of a principal, and its quota, or
    /// else its share of most disks, allows one. `None`: of root.
    fn check_capacity(
        &self,
        cx: &Context,
        index: ShardIndex,
        owner: Option<Owner>,
        storage: StorageLimit,
    ) -> Result<(), Code> {
        let max = storage.quota_bytes;
        let (all, own) = (self.admitted.promised(None), self.admitted.promised(owner));
        if let Some(owner) = owner.filter(|_| !cx.config.bugs.has(Bug::IgnoreStorageQuota)) {
            let has_space = if max > 0 {
                cx.stored_bytes(owner).saturating_add(own.stored_bytes) < max
            } else {
                holds_for_majority(cx, index, |node| {
                    let disk = storage.share(cx.disk_of(node, owner));
                    disk.plus(own.stored_bytes, all.stored_bytes).has_capacity()
                })
            };
            if !has_space {
                // On full disks every share is empty, however little the principal has stored.
                let is_free = |node| Share { own: None, ..cx.disk_of(node, owner) }.has_capacity();
                let is_full = max == 0 && !holds_for_majority(cx, index, is_free);
                return Err(if is_full { Code::DiskFull } else { Code::StorageQuota });
            }
        }
        let has_capacity = nodes_of(cx, index).all(|node| {
            let memory = cx.memory_of(node, owner);
            let memory = memory.plus(own.memory_bytes, all.memory_bytes);
            memory.at_least(cx.reserve_of(memory)).has_capacity()
        });
        if has_capacity || cx.config.bugs.has(Bug::IgnoreMemoryLimit) {
            Ok(())
        } else {
            Err(Code::MemoryFull)
        }
    }

    /// Whether memory, disks and the quota of `owner` would suffice if every leader took `more`,
    /// and as much as this one has admitted that the others may not know. `more` is the `usage` of
    /// a batch without one message.
    fn leaves_space_to_others(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        owner: Owner,
        storage: StorageLimit,
        (usage, more): (Usage, Usage),
    ) -> bool {
        let quota = storage.quota_bytes;
        let leaders = cx.stores().count().min(cx.shards.data().len()).max(1) as u64;
        let checks_storage = !cx.config.bugs.has(Bug::IgnoreStorageQuota);
        if quota > 0
            && checks_storage
            && !self.fits_quota(cx, index, (owner, quota), leaders, [usage, more].map(DISK))
        {
            return false;
        }
        if leaders == 1 || cx.config.bugs.has(Bug::IgnoreMemoryLimit) {
            return true;
        }
        self.admitted.advance(cx.now.monotonic);
        let cx = &*cx;
        let principal =
            |owner| cx.shards.catalog().access.names().contains_key(&owner).then_some(owner);
        let fits = |node, resource: Resource, share_of: &dyn Fn(Owner) -> Share| {
            let is_there = |index| nodes_of(cx, index).any(|it| it == node);
            let taken = |of| leaders * self.admitted.unreported_bytes(resource, of, is_there);
            self.fits_share(cx, owner, leaders * resource(more), taken, share_of)
        };
        let has_memory = |node| fits(node, MEMORY, &|of| cx.memory_of(node, principal(of)));
        let has_disk = |node| fits(node, DISK, &|of| storage.share(cx.disk_of(node, of)));
        let shares_disk = quota == 0 && checks_storage && principal(owner).is_some();
        nodes_of(cx, index).all(has_memory)
            && (!shares_disk || holds_for_majority(cx, index, has_disk))
    }

    /// Whether `more_bytes` of all leaders fit the share of `owner`, beside what they have `taken`.
    ///
    /// Leaders may exceed the limit by half of the overdraft. Otherwise usage would only converge
    /// to it, and producers would get `busy` for ever instead of `memory_full`.
    fn fits_share(
        &self,
        cx: &Context,
        owner: Owner,
        more_bytes: u64,
        taken: impl Fn(Option<Owner>) -> u64,
        share_of: impl Fn(Owner) -> Share,
    ) -> bool {
        let widened = |it: Share| Share { max: it.max.midpoint(it.overdraft().max), ..it };
        let (share, own) = (share_of(owner), taken(Some(owner)));
        let (reserve, wanted) = (cx.reserve_of(share), own + more_bytes);
        let fits = |of_others: u64| {
            widened(share).plus(wanted, wanted + of_others).at_least(reserve).has_capacity()
        };
        // No leader lets a principal exceed its share, so none seems to take that of another.
        let others = || self.admitted.owners().into_iter().filter(|it| *it != owner);
        let within_share = |other| taken(Some(other)).min(widened(share_of(other)).left());
        let is_reserved = share.own.is_some() && wanted < reserve;
        fits(taken(None) - own)
            || fits(0) && (is_reserved || fits(others().map(within_share).sum()))
    }

    /// Whether a batch of `bytes` fits this leader's part of a quota. While the others know all
    /// that it has taken, only `least_bytes` must. From half of that part on, it lets them confirm
    /// what it has taken, so that a producer seldom has to wait.
    fn fits_quota(
        &self,
        cx: &mut Context,
        index: ShardIndex,
        (owner, quota): (Owner, u64),
        leaders: u64,
        [bytes, least_bytes]: [u64; 2],
    ) -> bool {
        let promised = &self.admitted.promised;
        let in_flight = self.admitted.promised(Some(owner)).stored_bytes;
        let left = quota.saturating_sub(cx.stored_bytes(owner).saturating_add(in_flight));
        let unknown = cx.unconfirmed_bytes(owner, promised) * (leaders - 1);
        let needed = |unknown| unknown + leaders * if unknown > 0 { bytes } else { least_bytes };
        let mut fits = needed(unknown) < left;
        if unknown > 0 && needed(unknown) >= left / 2 {
            stored::begin_round(cx, promised);
            // It is over at once if this node leads all shards.
            fits = needed(cx.unconfirmed_bytes(owner, promised) * (leaders - 1)) < left;
        }
        if fits {
            cx.take_of_quota((owner, index), promised, bytes);
        }
        fits
    }

    /// Whether `address` takes messages in this shard, and these `rows` belong there. Creates a
    /// missing queue.
    pub(super) fn check_address<'a>(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        address: &Address,
        mut rows: impl Iterator<Item = Row<'a>>,
    ) -> Result<(), Code> {
        if address.is_dead_letter() || address.is_wildcard() {
            return Err(Code::NotAllowed);
        }
        let catalog = cx.shards.catalog();
        let queue = cx.shards[index].data().queues.get(address);
        let queue = queue.filter(|queue| queue.revision > catalog.address_gone(address));
        let entry = catalog.addresses.get(address);
        let of_queue = queue.map(|queue| (queue.order, queue.shards));
        let of_entry = || entry.map(|entry| (entry.order, entry.shards));
        let Some((order, shards)) = of_queue.or_else(of_entry) else {
            return Err(self.refuse_unknown(cx, address));
        };
        check_move(cx, index, address)?;
        let shard = cx.shards[index].id();
        let is_misplaced = |row: Row<'_>| {
            let (key, dedup) = (row.key_hash(), row.dedup());
            let pinned = mac::pinned_shard(address, key.as_ref(), dedup.as_ref(), &shards);
            pinned.is_some_and(|pinned| pinned != shard)
        };
        if !shards.contains(shard) || shards.len() > 1 && rows.any(is_misplaced) {
            return Err(Code::Moved);
        }
        if entry.is_some_and(|entry| !entry.settings.expire_after.is_zero())
            && catalog.is_idle(address)
            && !catalog.ephemeral.contains(address)
            && !cx.config.bugs.has(Bug::PublishToIdleAddress)
        {
            return Err(wake(cx, address.clone()));
        }
        let Some(entry) = entry.filter(|_| queue.is_none()) else { return Ok(()) };
        let made = (order, shards, entry.settings.clone(), entry.revision);
        let (revision, inherited) = (entry.revision, entry.inherited().collect());
        self.make_queue(cx, index, address, made)?;
        self.make_inherited(cx, index, (address, revision), (inherited, Owner::default()))
    }

    /// Whether the backlog of `address` has room, or can make some.
    fn check_backlog(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        address: &Address,
    ) -> Result<(), Code> {
        let catalog = cx.shards.catalog();
        // Its quota stops only the requests of a requester: a refused reply delays those to others.
        let requester =
            Owner::of_replies(address).filter(|it| catalog.access.names().contains_key(it));
        let share = StorageLimit { quota_bytes: 0, overdraft_bytes: 0 };
        if requester.is_some() && self.check_capacity(cx, index, requester, share).is_err() {
            return Err(Code::BacklogFull);
        }
        // Only the size limits the backlog. Messages may wait for any time (safety rule 9).
        let is_full = |queue: &&Queue| {
            queue.bytes >= queue.settings.backlog_bytes_max
                && queue.revision > catalog.address_gone(address)
        };
        let Some(full) = cx.shards[index].data().queues.get(address).filter(is_full) else {
            return Ok(());
        };
        if full.evictable().is_empty() {
            return Err(Code::BacklogFull);
        }
        self.propose_all(cx, index, &[Event::Evicted { address: address.clone() }]);
        Ok(())
    }
}

/// Refuses options of a job that the data format would ignore, and a batch that no shard counts.
pub(super) fn check_job_options(cx: &Context, index: ShardIndex, row: Row<'_>) -> Result<(), Code> {
    if !row.has_options() {
        return Ok(());
    }
    let options = row.options().job;
    if !options.is_default() && cx.shards[index].format() < format::FOURTH {
        return Err(Code::Version);
    }
    match options.batch {
        // A duplicate would never be counted.
        Some(_) if row.dedup().is_some() => Err(Code::BadDelivery),
        Some(of) => cx.shards.find_data(of.batch.shard()).map(drop),
        None => Ok(()),
    }
}

/// Refuses if a move keeps messages out of the queue that `address` has in this shard.
pub(super) fn check_move(cx: &Context, index: ShardIndex, address: &Address) -> Result<(), Code> {
    let (catalog, shard) = (cx.shards.catalog(), &cx.shards[index]);
    let is_shut = |it: &&Queue| !it.takes_messages() && it.revision > catalog.address_gone(address);
    let Some(queue) = shard.data().queues.get(address).filter(is_shut) else { return Ok(()) };
    // A client that is sent away must find the other shard in the catalog.
    let has_left = queue.version() <= catalog.version(address)
        && catalog.addresses.get(address).is_some_and(|it| !it.shards.contains(shard.id()));
    Err(if has_left { Code::Moved } else { Code::Moving })
}

/// What the messages of `batch` and their deduplication keys will take at most.
fn needs(batch: &Batch) -> Usage {
    let live = Live { messages: batch.count().into(), bytes: batch.bytes().len() as u64 };
    let keys = batch.detailed_rows().filter(|row| row.dedup().is_some()).count() as u64;
    let mut usage = Usage::of_published(live);
    usage.memory_bytes += keys * MESSAGE_MEMORY_BYTES;
    usage
}

/// Asks the cluster shard to count an idle address as used. Until it does, the address could expire
/// with a new message, which therefore gets the returned refusal and is repeated.
fn wake(cx: &mut Context, address: Address) -> Code {
    let (cluster, of) = (cx.shards.cluster(), (address, None));
    if let Some((_, leader)) = cx.leaders.of(cluster) {
        let used = Command::Catalog(CatalogEvent::Used { of, is_used: true });
        cx.actions.notify(leader, cluster, ShardRequest::Propose(used));
    }
    Code::AddressUnknown
}

/// Whether the only message of a batch exceeds the limit of its address. It is refused before it is
/// logged; those of other batches when their entry is applied.
fn is_too_large(cx: &Context, index: ShardIndex, batch: &Batch) -> bool {
    if batch.count() > 1 || batch.longest() <= PLAINTEXT_BYTES_DEFAULT {
        return false;
    }
    let address = &batch.lane().address;
    let of_queue = cx.shards[index].data().queues.get(address).map(|queue| &queue.settings);
    let settings = of_queue.or(cx.shards.catalog().addresses.get(address).map(|it| &it.settings));
    settings.is_some_and(|it| !it.takes(batch.first().ciphertext_bytes()))
}

/// The nodes with a replica of a shard.
fn nodes_of(cx: &Context, index: ShardIndex) -> impl Iterator<Item = NodeId> {
    cx.shards[index].membership().members().map(node_of)
}

/// Whether `test` holds for the nodes of a majority of the voters of a shard.
fn holds_for_majority(cx: &Context, index: ShardIndex, test: impl Fn(NodeId) -> bool) -> bool {
    let voters = &cx.shards[index].membership().voters;
    voters.iter().filter(|voter| test(node_of(**voter))).count() * 2 > voters.len()
}
