//! Creates queues and groups in the shards led here, when they are first used.
//!
//! The catalog says what exists. Its revisions distinguish an address or group from an earlier one
//! of the same name, so a node with an outdated catalog never creates anything that was removed.

use std::time::Duration;

use swarmmq_catalog::Catalog;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    order::Order,
    shard_set::ShardSet,
};
use swarmmq_queues::{
    bug::Bug,
    event::Event,
    moves::MoveStep,
    owner::Owner,
    settings::{Settings, Start},
};
use swarmmq_replica::shard::set::{ShardIndex, Shards};

use super::Leader;
use crate::{context::Context, messages::request::ShardRequest};

/// Time after which an address that is missing from the catalog of a follower counts as
/// nonexistent. A new address reaches the followers within milliseconds.
const NEWS_TIME_MAX: Duration = Duration::from_secs(1);
/// Largest number of unknown addresses that are remembered. Beyond it, further ones get
/// [`Code::AddressUnknown`] until there is space.
const UNKNOWN_MAX: usize = 1024;

/// Whether something created at `revision` still exists, as far as the local catalog can tell
/// for the shard at `index`.
fn check_exists(
    shards: &Shards,
    index: ShardIndex,
    revision: u64,
    gone: impl Fn(&Catalog) -> u64,
    code: Code,
) -> Result<(), Code> {
    let catalog = shards.catalog();
    let removed = shards[index].removed_revision();
    if revision <= gone(catalog) {
        return Err(code);
    }
    // The shard knows of a removal that the local catalog lacks. It may be the removal of this
    // very thing.
    if revision <= removed && catalog.revision < removed {
        Err(Code::AddressUnknown)
    } else {
        Ok(())
    }
}

impl Leader {
    /// Makes sure that a queue exists. Returns the event that creates its group, or `None` if the
    /// group exists.
    pub(super) fn prepare(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        request: ShardRequest,
    ) -> Result<Option<Event>, Code> {
        let ShardRequest::Prepare {
            address,
            order,
            shards,
            settings,
            revision,
            group,
            start,
            group_revision,
            owner,
            inherited,
        } = request
        else {
            return Err(Code::Malformed);
        };
        if !cx.shards[index].is_serving() {
            return Err(Code::NotLeader);
        }
        self.make_queue(cx, index, &address, (order, shards, settings, revision))?;
        self.make_inherited(cx, index, (&address, revision), (inherited, owner))?;
        let gone = |catalog: &Catalog| catalog.group_gone(&address, &group);
        check_exists(&cx.shards, index, group_revision, gone, Code::NoSuchGroup)?;
        let queue = cx.shards[index].data().queues.get(&address);
        match queue.and_then(|queue| queue.groups.get(&group)).map(|known| known.revision) {
            Some(known) if known >= group_revision => return Ok(None),
            Some(_) => {
                // A removed group of this name may have left state behind. It is deleted first.
                let (address, group) = (address.clone(), group.clone());
                let removed = Event::GroupRemoved { address, group, revision: group_revision - 1 };
                self.propose_all(cx, index, &[removed]);
            }
            None => {}
        }
        let start = match start {
            // The address has moved here since, when it was empty.
            Start::Position(mark) if mark.shard != cx.shards[index].id() => Start::Oldest,
            start => start,
        };
        Ok(Some(Event::GroupCreated { address, group, start, revision: group_revision, owner }))
    }

    /// Creates the groups that an address of this revision has inherited, unless they exist or were
    /// removed. They belong to `owner` if the catalog here does not have them yet.
    pub(super) fn make_inherited(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        (address, revision): (&Address, u64),
        (groups, owner): (Vec<GroupName>, Owner),
    ) -> Result<(), Code> {
        if cx.config.bugs.has(Bug::InheritLate) {
            return Ok(());
        }
        let queue = cx.shards[index].data().queues.get(address);
        let queue = queue.filter(|queue| queue.revision == revision);
        let mut events = Vec::new();
        for group in
            groups.into_iter().filter(|it| queue.is_none_or(|q| !q.groups.contains_key(it)))
        {
            let gone = |catalog: &Catalog| catalog.group_gone(address, &group);
            match check_exists(&cx.shards, index, revision, gone, Code::NoSuchGroup) {
                Err(Code::NoSuchGroup) => continue,
                other => other?,
            }
            let (address, start) = (address.clone(), Start::Oldest);
            let catalog = cx.shards.catalog();
            let known = catalog.group(&address, &group).map(|_| catalog.owner_of(&address, &group));
            let owner = known.unwrap_or(owner);
            events.push(Event::GroupCreated { address, group, start, revision, owner });
        }
        self.propose_all(cx, index, &events);
        Ok(())
    }

    /// Creates the queues that `event` needs: that of a new lane, those of an address that is about
    /// to move here, or the dead-letter queue whose settings it changes. Its first letter would
    /// create that one with the settings of the address.
    pub(super) fn prepare_change(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        event: &Event,
    ) -> Result<(), Code> {
        let (address, settings) = match event {
            Event::Moved { address, of, step: MoveStep::Copy(keys) } => {
                return self.prepare_copy(cx, index, (address, *of), keys);
            }
            _ if !cx.shards[index].is_serving() => return Ok(()),
            Event::Opened(opening) => {
                return self.check_address(cx, index, &opening.lane.address, std::iter::empty());
            }
            Event::Skipped { lane, .. } | Event::Deduplicated { lane, .. } => {
                return super::publish::check_move(cx, index, &lane.address);
            }
            Event::Job(event) => return self.admit_relayed(cx, index, event),
            Event::QueueChanged { address, settings } => (address, settings),
            _ => return Ok(()),
        };
        if !address.is_dead_letter() {
            return Ok(());
        }
        let (catalog, base) = (cx.shards.catalog(), address.base());
        let entry = catalog.addresses.get(&base).ok_or(Code::AddressUnknown)?;
        let made = (entry.order, entry.shards, settings.clone(), entry.revision);
        self.make_queue(cx, index, address, made)
    }

    /// Creates the queue of `address` in a shard led here, unless it exists. First drops what is
    /// left of a removed address of the same name.
    ///
    /// * `revision`: catalog revision of the address. For dead letters, that of the address they
    ///   come from.
    pub(super) fn make_queue(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        address: &Address,
        (order, shards, settings, revision): (Order, ShardSet, Settings, u64),
    ) -> Result<(), Code> {
        let base = address.base();
        check_exists(
            &cx.shards,
            index,
            revision,
            |catalog| catalog.address_gone(&base),
            Code::NoSuchAddress,
        )?;
        let queues = &cx.shards[index].data().queues;
        if queues.get(address).is_some_and(|queue| queue.revision >= revision) {
            return Ok(());
        }
        let dead = base.dead_letter();
        let earlier = [Some(base), dead].into_iter().flatten();
        let earlier =
            earlier.filter(|name| queues.get(name).is_some_and(|queue| queue.revision < revision));
        let mut events: Vec<Event> = earlier
            .map(|address| Event::QueueRemoved { address, revision: revision - 1 })
            .collect();
        events.push(Event::QueueCreated {
            address: address.clone(),
            order,
            shards,
            settings,
            revision,
        });
        self.propose_all(cx, index, &events);
        Ok(())
    }

    /// Reason to refuse a message to an address that the local catalog lacks.
    pub(super) fn refuse_unknown(&mut self, cx: &mut Context, address: &Address) -> Code {
        if cx.shards.cluster_shard().is_serving() {
            return Code::NoSuchAddress;
        }
        let unknown = &mut self.unknown;
        unknown.retain(|_, since| cx.now.monotonic.since(*since) < NEWS_TIME_MAX * 10);
        if unknown.len() >= UNKNOWN_MAX && !unknown.contains_key(address) {
            return Code::AddressUnknown;
        }
        let since = *unknown.entry(address.clone()).or_insert(cx.now.monotonic);
        let is_old = cx.now.monotonic.since(since) >= NEWS_TIME_MAX;
        if is_old && cx.shards.cluster_shard().is_current() {
            Code::NoSuchAddress
        } else {
            Code::AddressUnknown
        }
    }
}
