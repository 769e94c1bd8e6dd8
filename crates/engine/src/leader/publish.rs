//! Publishing at the leader: the checks that only the leader of a shard can make.

use bytes::Bytes;
use swarmmq_admin::access::Quota;
use swarmmq_catalog::{event::CatalogEvent, replicas::node_of};
use swarmmq_protocol::{
    delivery::Priority,
    envelope::{self, HeaderView},
    error::Code,
    id::{Address, DedupHash, KeyHash, NodeId, Offset, Sequence, ShardId},
    limits::{PLAINTEXT_BYTES_DEFAULT, SEQUENCE_MAX},
    mac,
};
use swarmmq_queues::{
    bug::Bug,
    dedup_keys::DedupLimit,
    event::Event,
    outcome::{Outcome, Placed, PlacedRun},
    owner::Owner,
    producers::Verdict,
    share::Share,
    usage::{DEDUP_KEY_MEMORY_BYTES, MESSAGE_MEMORY_BYTES, Usage, listing_bytes},
};

use super::Leader;
use crate::{
    context::Context,
    messages::request::ShardRequest,
    replica::{
        Batch, Response, Ticket, Work, entry::Command, set::ShardIndex, traces::reason_to_trace,
    },
};

/// A batch that has reached a limit, and whose first messages are stored already.
#[derive(Debug)]
pub(super) struct Duplicates {
    /// Where those are stored, if that is known.
    offsets: Vec<Option<Offset>>,
    /// All messages of the batch.
    count: u32,
    limit: Code,
}

impl Duplicates {
    /// The response to the batch, given the one to the skip of their sequences.
    pub(super) fn response(self, skipped: Response) -> Response {
        match skipped {
            Response::Committed(Outcome::Done) => {}
            Response::Committed(_) => return Response::Refused(self.limit),
            other => return other,
        }
        let rest = self.count - self.offsets.len() as u32;
        let rest =
            (rest > 0).then_some(PlacedRun { count: rest, placed: Placed::Refused(self.limit) });
        let seen = |offset| PlacedRun { count: 1, placed: Placed::Seen(offset) };
        Response::Committed(Outcome::Placed(
            self.offsets.into_iter().map(seen).chain(rest).collect(),
        ))
    }
}

impl Leader {
    /// Passes the messages of a request to their shard, which responds with `ticket`.
    pub(super) fn publish(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        (ticket, gateway): (Ticket, NodeId),
        count: u16,
        messages: &Bytes,
    ) -> Result<(), Code> {
        // Safety rule 19.
        let has_space = holds_for_majority(cx, index, |node| !cx.has_full_disk(node));
        let mut limit = (!has_space).then_some(Code::DiskFull);
        let shard = cx.shards[index].id();
        if !cx.shards[index].is_serving() {
            return Err(limit.unwrap_or(Code::NotLeader));
        }
        let (tracing, keys_max) = (cx.settings.history(), cx.settings.dedup_keys_max);
        let mut usage = Usage { memory_bytes: 0, stored_bytes: messages.len() as u64 };
        // Memory in further groups: of one message of the latest address, and of all.
        let (mut each_bytes, mut listing_bytes) = (0, 0);
        let mut rest: &[u8] = messages;
        let mut batch: Option<Batch> = None;
        let mut checked: Option<(String, Option<KeyHash>, Option<DedupHash>)> = None;
        while !rest.is_empty() {
            let (sealed, after) = envelope::split_sealed(rest).map_err(|_| Code::Malformed)?;
            rest = after;
            let header = sealed.header();
            let batch = batch.get_or_insert_with(|| Batch {
                producer: header.producer(),
                epoch: header.epoch(),
                first: header.sequence(),
                count: 0,
                messages: Bytes::new(),
                gateway,
                has_traced: false,
                dedup: DedupLimit { keys_max, has_share: false },
            });
            check_next(&header, shard, batch)?;
            batch.count += 1;
            batch.has_traced |=
                reason_to_trace(header.message_id(), header.wants_trace(), &tracing).is_some();
            let (key, dedup) = (header.key_hash(), header.dedup());
            usage.memory_bytes +=
                MESSAGE_MEMORY_BYTES + dedup.map_or(0, |_| DEDUP_KEY_MEMORY_BYTES);
            let is_like = |(address, of, id): &(String, _, _)| {
                address == header.address() && *of == key && *id == dedup
            };
            if !checked.as_ref().is_some_and(is_like) {
                match self.check_address(cx, index, header.address(), key, dedup) {
                    Err(code @ (Code::BacklogFull | Code::Moved | Code::Moving)) => {
                        limit = limit.or(Some(code))
                    }
                    other => other.map_err(|code| limit.unwrap_or(code))?,
                }
                if checked.as_ref().is_none_or(|(address, ..)| address != header.address()) {
                    each_bytes = bytes_in_groups(cx, header.address());
                }
                checked = Some((header.address().to_owned(), key, dedup));
            }
            if each_bytes > 0 && (key.is_some() || header.options().priority != Priority::Normal) {
                listing_bytes += each_bytes;
            }
        }
        let mut batch = batch.ok_or(Code::Malformed)?;
        if batch.count != u32::from(count) {
            return Err(Code::Malformed);
        }
        batch.messages = messages.clone();
        if is_too_large(cx, index, messages) {
            limit = Some(Code::TooLarge);
        }
        cx.loads.count(shard, count.into(), messages.len());
        // Batches with several addresses count for the last one, which varies with their shares.
        if let Some((address, ..)) = checked.filter(|_| limit.is_none()) {
            cx.loads.count_published(&address, count.into(), usage.stored_bytes);
        }
        self.admit(cx, index, ticket, (batch, usage, listing_bytes), limit)
    }

    /// Passes a valid batch to its shard, unless it reaches `limit` or another one.
    fn admit(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        ticket: Ticket,
        (mut batch, mut usage, listing_bytes): (Batch, Usage, u64),
        limit: Option<Code>,
    ) -> Result<(), Code> {
        let owner = Owner::of(batch.producer);
        let names = cx.shards.catalog().access.names();
        batch.dedup.has_share = names.contains_key(&owner);
        // A copy of stored messages takes no capacity, and its producer must learn that they are
        // stored.
        if !batch.is_stored_in(cx.shards[index].data()) {
            let principal = batch.dedup.has_share.then_some(owner);
            let access = &cx.shards.catalog().access;
            let quota = principal.map_or(0, |owner| access.quota(owner, Quota::StoredBytes));
            // The batch itself may exceed the limit, but not many times over.
            cx.count_groups_for(principal, self.promised.of(None).memory_bytes + listing_bytes);
            let check = || self.check_capacity(cx, index, (principal, listing_bytes), quota).err();
            if let Some(code) = limit.or_else(check) {
                return self.confirm_duplicates(cx, index, ticket, &batch, code);
            }
            usage.memory_bytes += listing_bytes;
            self.admitted.insert(ticket, (owner, usage));
            self.promised.add(owner, usage);
        }
        let mut work = Work::default();
        cx.shards.get_mut(index).requests().publish(batch, ticket, &mut work);
        self.carry_out(cx, index, work);
        Ok(())
    }

    /// Refuses a batch with `limit`, except for its first messages if they are stored already.
    ///
    /// Their sequences are skipped, which writes no payload. The commit of that also proves that
    /// this replica was the leader when it looked up the keys.
    fn confirm_duplicates(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        ticket: Ticket,
        batch: &Batch,
        limit: Code,
    ) -> Result<(), Code> {
        let (state, catalog) = (cx.shards[index].data(), cx.shards.catalog());
        let time = state.deletion_time_at(cx.now.wall.max(state.time));
        let Batch { producer, epoch, first, .. } = *batch;
        let (mut rest, mut offsets, mut taken) = (&batch.messages[..], Vec::new(), 0);
        while let Ok((sealed, after)) = envelope::split_sealed(rest) {
            let header = sealed.header();
            let by_key = || {
                let (key, address) = (header.dedup()?, Address::parse_any(header.address()).ok()?);
                let queue = state.queues.get(&address).filter(|queue| queue.takes_messages())?;
                let is_current = queue.revision > catalog.address_gone(&address);
                let first = state.dedup_keys.find_at(time, &address, &key).filter(|_| is_current);
                first.map(|first| queue.own(first))
            };
            match state.producers.classify(producer, epoch, header.sequence()) {
                Verdict::Seen(offset) => {
                    offsets.push(offset);
                    taken += 1;
                }
                _ => match by_key() {
                    Some(offset) => offsets.push(offset),
                    None => break,
                },
            }
            rest = after;
        }
        if offsets.is_empty() {
            return Err(limit);
        }
        let last = Sequence(first.0 + offsets.len() as u64 - 1);
        let first = Sequence(first.0 + taken);
        self.duplicates.insert(ticket, Duplicates { offsets, count: batch.count, limit });
        if first > last {
            self.responded(cx, ticket, Response::Committed(Outcome::Done));
        } else {
            let (skip, mut work) =
                (Event::Skipped { producer, epoch, first, last }, Work::default());
            cx.shards.get_mut(index).requests().propose(skip.into(), Some(ticket), &mut work);
            self.carry_out(cx, index, work);
        }
        Ok(())
    }

    /// Whether every replica of the shard has `listing_bytes` of memory and some more for a batch
    /// of a principal, and its quota of `max` bytes, or with 0 its share of most disks, allows one.
    /// `None`: of root.
    fn check_capacity(
        &self,
        cx: &Context,
        index: ShardIndex,
        (owner, listing_bytes): (Option<Owner>, u64),
        max: u64,
    ) -> Result<(), Code> {
        let (all, own) = (self.promised.of(None), self.promised.of(owner));
        if let Some(owner) = owner.filter(|_| !cx.config.bugs.has(Bug::IgnoreStorageQuota)) {
            let has_space = if max > 0 {
                cx.stored_bytes(owner).saturating_add(own.stored_bytes) < max
            } else {
                holds_for_majority(cx, index, |node| {
                    cx.disk_of(node, owner).plus(own.stored_bytes, all.stored_bytes).has_capacity()
                })
            };
            if !has_space {
                // On full disks every share is empty, however little the principal has stored.
                let is_free = |node| Share { own: None, ..cx.disk_of(node, owner) }.has_capacity();
                let is_full = max == 0 && !holds_for_majority(cx, index, is_free);
                return Err(if is_full { Code::DiskFull } else { Code::StorageQuota });
            }
        }
        let has_capacity = cx.shards[index].membership().members().all(|replica| {
            let memory = cx.memory_of(node_of(replica), owner).plus(listing_bytes, listing_bytes);
            memory.plus(own.memory_bytes, all.memory_bytes).has_capacity()
        });
        if has_capacity || cx.config.bugs.has(Bug::IgnoreMemoryLimit) {
            Ok(())
        } else {
            Err(Code::MemoryFull)
        }
    }

    /// Whether messages of `address` with `key` and `dedup` belong to this shard and can be
    /// accepted. Creates a missing queue.
    fn check_address(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        text: &str,
        key: Option<KeyHash>,
        dedup: Option<DedupHash>,
    ) -> Result<(), Code> {
        let address = Address::parse_any(text).map_err(|_| Code::Malformed)?;
        if address.is_dead_letter() || address.is_wildcard() {
            return Err(Code::NotAllowed);
        }
        let catalog = cx.shards.catalog();
        let queue = cx.shards[index].data().queues.get(&address);
        let queue = queue.filter(|queue| queue.revision > catalog.address_gone(&address));
        let entry = catalog.addresses.get(&address);
        let of_queue = queue.map(|queue| (queue.order, queue.shards));
        let of_entry = || entry.map(|entry| (entry.order, entry.shards));
        let Some((order, shards)) = of_queue.or_else(of_entry) else {
            return Err(self.refuse_unknown(cx, &address));
        };
        let shard = cx.shards[index].id();
        if let Some(queue) = queue.filter(|queue| !queue.takes_messages()) {
            // A client that is sent away must find the other shard in the catalog.
            let has_left = queue.version() <= catalog.version(&address)
                && entry.is_some_and(|entry| !entry.shards.contains(shard));
            return Err(if has_left { Code::Moved } else { Code::Moving });
        }
        let pinned = mac::pinned_shard(&address, key.as_ref(), dedup.as_ref(), &shards);
        if pinned.map_or(!shards.contains(shard), |pinned| pinned != shard) {
            return Err(Code::Moved);
        }
        if entry.is_some_and(|entry| !entry.settings.expire_after.is_zero())
            && catalog.is_idle(&address)
        {
            return Err(wake(cx, address));
        }
        // Its quota stops only the requests of a requester: a refused reply delays those to others.
        let requester =
            Owner::of_replies(&address).filter(|it| catalog.access.names().contains_key(it));
        if requester.is_some() && self.check_capacity(cx, index, (requester, 0), 0).is_err() {
            return Err(Code::BacklogFull);
        }
        match (queue, entry) {
            // Only the size limits the backlog. Messages may wait for any time (safety rule 9).
            (Some(queue), _) if queue.bytes >= queue.settings.backlog_bytes_max => {
                if queue.evictable().is_empty() {
                    return Err(Code::BacklogFull);
                }
                self.propose_all(cx, index, &[Event::Evicted { address }]);
                Ok(())
            }
            (None, Some(entry)) => {
                let made = (order, shards, entry.settings.clone(), entry.revision);
                let (revision, inherited) = (entry.revision, entry.inherited().collect());
                self.make_queue(cx, index, &address, made)?;
                self.make_inherited(cx, index, (&address, revision), inherited)
            }
            _ => Ok(()),
        }
    }
}

/// Whether the message with `header` can be the next one of `batch` in `shard`.
fn check_next(header: &HeaderView<'_>, shard: ShardId, batch: &Batch) -> Result<(), Code> {
    if header.shard() != shard {
        return Err(Code::WrongShard);
    }
    let follows = (1..=SEQUENCE_MAX).contains(&header.sequence().0)
        && header.producer() == batch.producer
        && header.epoch() == batch.epoch
        && header.sequence().0 == batch.first.0 + u64::from(batch.count);
    if follows { Ok(()) } else { Err(Code::Malformed) }
}

/// Most memory that a message with a key or a priority takes in the groups of its address.
fn bytes_in_groups(cx: &Context, address: &str) -> u64 {
    let addresses = &cx.shards.catalog().addresses;
    let entry = Address::parse_any(address).ok().and_then(|address| addresses.get(&address));
    entry.map_or(0, |entry| listing_bytes(entry.order, entry.groups.len()))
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
fn is_too_large(cx: &Context, index: ShardIndex, messages: &[u8]) -> bool {
    let Ok((sealed, [])) = envelope::split_sealed(messages) else { return false };
    if messages.len() <= PLAINTEXT_BYTES_DEFAULT {
        return false;
    }
    let Ok(address) = Address::parse_any(sealed.header().address()) else { return false };
    let of_queue = cx.shards[index].data().queues.get(&address).map(|queue| &queue.settings);
    let entry = cx.shards.catalog().addresses.get(&address);
    of_queue.or(entry.map(|it| &it.settings)).is_some_and(|it| !it.takes(&sealed.header()))
}

/// Whether `test` holds for the nodes of a majority of the voters of a shard.
fn holds_for_majority(cx: &Context, index: ShardIndex, test: impl Fn(NodeId) -> bool) -> bool {
    let voters = &cx.shards[index].membership().voters;
    voters.iter().filter(|voter| test(node_of(**voter))).count() * 2 > voters.len()
}
