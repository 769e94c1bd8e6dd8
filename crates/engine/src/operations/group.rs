//! Creates a consumer group: in the catalog, then in every shard of its address.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::{address::UNLIMITED_ATTEMPTS, group::Lifetime};
use swarmmq_catalog::{Catalog, Entry, event::CatalogEvent, expiry::Activity};
use swarmmq_protocol::{
    error::Code,
    frame::Subscribe,
    id::{Address, GroupName, ReplyParts},
    order::Order,
};
use swarmmq_queues::settings::{Settings, Start, start_of};
use swarmmq_replica::shard::set::ShardIndex;

use super::step::{Step, check_position, commit_in_catalog, make_address};
use crate::{context::Context, messages::request::ShardRequest};

/// Time after which a reply that its requester does not read is deleted.
const REPLY_AGE_MAX: Duration = Duration::from_secs(60);

/// Reason why an operation creates a group.
#[derive(Clone, Debug)]
enum Reason {
    /// A consumer joins: the group is in use from now on. `resumes`: the group existed before, so
    /// nothing is created.
    Consumer { resumes: bool },
    /// An operator creates it before its first consumer.
    Operator,
}

/// A group that must exist in the catalog and in every shard of its address.
#[derive(Clone, Debug)]
pub(super) struct GroupGoal {
    address: Address,
    name: GroupName,
    /// Where the group starts if this operation creates it. Taken at creation.
    start: Option<Start>,
    /// The leader was asked whether it keeps the messages from that start on.
    is_start_checked: bool,
    lifetime: Lifetime,
    reason: Reason,
    /// This operation has created the group.
    is_new: bool,
    /// Catalog revision of the group, and the shards that have it or are creating it.
    prepared: Option<(u64, Vec<ShardIndex>)>,
}

impl GroupGoal {
    pub(super) fn of_consumer(frame: &Subscribe) -> Self {
        Self {
            address: frame.address.clone(),
            name: frame.group.clone(),
            start: frame.start.map(start_of),
            lifetime: Lifetime::Permanent,
            reason: Reason::Consumer { resumes: frame.resumes },
            is_start_checked: false,
            is_new: false,
            prepared: None,
        }
    }

    pub(super) fn of_operator(
        address: Address,
        name: GroupName,
        start: Option<Start>,
        lifetime: Lifetime,
    ) -> Self {
        Self {
            address,
            name,
            start,
            lifetime,
            reason: Reason::Operator,
            is_start_checked: false,
            is_new: false,
            prepared: None,
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    /// Whether this operation found no such group, and has defined it.
    pub(super) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Shards that have the group.
    pub(super) fn into_prepared(self) -> Vec<ShardIndex> {
        self.prepared.unwrap_or_default().1
    }

    /// Requests the group again from the shards that can answer.
    pub(super) fn prepare_again(&mut self) {
        self.prepared = None;
        self.is_start_checked = false;
    }

    /// Whether some shards of the address can answer although one of them cannot.
    pub(super) fn may_skip_shard(&self, cx: &Context) -> bool {
        self.prepared.as_ref().is_none_or(|(_, shards)| {
            cx.leaders.responding(cx.now.monotonic, shards).len() < shards.len()
        })
    }

    /// Finds out what is missing.
    pub(super) fn step(&mut self, cx: &Context) -> Step {
        let catalog = cx.shards.catalog();
        let (address, name) = (&self.address, &self.name);
        let of = catalog.addresses.get(&address.base());
        let known = catalog.group(address, name);
        if let Some(refusal) = self.check_names() {
            return refusal;
        }
        if matches!(self.reason, Reason::Consumer { resumes: true, .. }) && known.is_none() {
            return match of {
                Some(_) => Step::Fail(Code::GroupRemoved, "the group was removed, or expired"),
                None => Step::Fail(Code::AddressRemoved, "the address was removed"),
            };
        }
        if let (None, Some(Start::Position(mark))) = (known, self.start)
            && !self.is_start_checked
        {
            let step = check_position(cx, address, mark);
            self.is_start_checked = matches!(step, Step::Send(_));
            return step;
        }
        let (Some(of), Some(entry)) = (of, catalog.addresses.get(address)) else {
            return create_address(cx, address, of);
        };
        let Some(group) = known else {
            let start = self.start.take().or_else(|| self.default_start(catalog, entry));
            let lifetime = self.lifetime;
            let (address, group) = (address.clone(), name.clone());
            self.is_new = true;
            return commit_in_catalog(
                cx,
                CatalogEvent::GroupDefined { address, group, start, lifetime },
            );
        };
        if let Some(step) = self.check_existing(cx) {
            return step;
        }
        if self.prepared.as_ref().is_some_and(|(revision, _)| *revision == group.revision) {
            return Step::Done;
        }
        let prepare = |shard| {
            let request = ShardRequest::Prepare {
                address: address.clone(),
                order: entry.order,
                shards: of.shards,
                settings: entry.settings.clone(),
                revision: of.revision,
                group: name.clone(),
                start: group.start,
                group_revision: group.revision,
                owner: catalog.owner_of(address, name),
                inherited: entry.inherited().collect(),
            };
            (shard, request)
        };
        let all = cx.shards.holding(address);
        // A consumer starts with the shards that can answer. An explicitly created group is
        // confirmed when all shards have it.
        let shards = match self.reason {
            Reason::Consumer { .. } => cx.leaders.responding(cx.now.monotonic, &all),
            Reason::Operator => all,
        };
        let requests = shards.iter().copied().map(prepare).collect();
        self.prepared = Some((group.revision, shards));
        Step::Send(requests)
    }

    /// Where the group begins if its creator names no start. `None`: the catalog decides, for which
    /// only the very first group of an address begins at the oldest message.
    ///
    /// The groups of wildcards do not count as first. Nor does a temporary group, for one that
    /// lasts. Otherwise an auditor or a quick look would hide the backlog from the first worker.
    fn default_start(&self, catalog: &Catalog, entry: &Entry) -> Option<Start> {
        let of_wildcards = catalog.inheritance(&self.address).map(|(name, _)| name);
        let inherited = BTreeSet::from_iter(of_wildcards.chain(entry.inherited()));
        let counts = |name: &GroupName| {
            let is_temporary = catalog.lifetime(&self.address, name) == Lifetime::Temporary;
            !inherited.contains(name) && (!is_temporary || self.lifetime == Lifetime::Temporary)
        };
        let is_first_among_others = !entry.groups.is_empty() && !entry.groups.keys().any(counts);
        is_first_among_others.then_some(Start::Oldest)
    }

    /// Refuses a group that cannot exist.
    fn check_names(&self) -> Option<Step> {
        let (address, name) = (&self.address, &self.name);
        let is_other = address.reply_parts().is_some() && name.as_str() != ReplyParts::GROUP;
        (is_other || address.is_reserved() && address.is_dead_letter())
            .then_some(Step::Fail(Code::NotAllowed, "such a group would never get a message"))
    }

    /// Compares an existing group with what is wanted. `None`: it fits.
    fn check_existing(&self, cx: &Context) -> Option<Step> {
        let catalog = cx.shards.catalog();
        let (address, name) = (&self.address, &self.name);
        if let Reason::Consumer { .. } = self.reason {
            let is_idle =
                |of: &_| catalog.expiring.get(of).is_some_and(|it| it.usage != Activity::Used);
            let of = [(address.base(), None), (address.clone(), Some(name.clone()))];
            // Logged before the consumer joins, so that nothing expires under it.
            let of = of.into_iter().find(is_idle)?;
            return Some(commit_in_catalog(cx, CatalogEvent::Used { of, is_used: true }));
        }
        // A consumer may name a start although the group exists, because its service may have
        // restarted. An explicit creation may not.
        if self.start.is_some() {
            return Some(Step::Fail(
                Code::Exists,
                "the group exists: move it with `swarmmq group seek`",
            ));
        }
        let lifetime = catalog.lifetime(address, name);
        let why = match lifetime {
            Lifetime::Permanent => {
                "the group exists and is permanent\nnext: leave out --temporary and --expire-after, or use another group name; `swarmmq group set` changes it"
            }
            Lifetime::Temporary => {
                "the group exists and is temporary\nnext: use another group name, or stop its consumers, also those of wildcards, and wait until `swarmmq group ls` no longer lists it"
            }
            Lifetime::Idle(_) => {
                "the group exists and expires when idle\nnext: give the --expire-after that `swarmmq group info` shows, or change that with `swarmmq group set`"
            }
        };
        (!self.is_new && lifetime != self.lifetime).then_some(Step::Fail(Code::Exists, why))
    }
}

/// Creates the address of a group.
///
/// * `base`: the entry of the address whose dead letters it has.
fn create_address(cx: &Context, address: &Address, base: Option<&Entry>) -> Step {
    if base.is_none() && address.is_dead_letter() {
        return Step::Fail(Code::NoSuchAddress, "no such address, and therefore no dead letters");
    }
    let order = base.map_or(Order::Total, |base| base.order);
    make_address(cx, address, (order, 1), first_settings(cx, address))
}

/// The settings of an address that its first group creates. Replies can be as large as requests.
fn first_settings(cx: &Context, address: &Address) -> swarmmq_admin::address::Settings {
    let addresses = &cx.shards.catalog().addresses;
    let Some(parts) = address.reply_parts() else {
        // A wildcard has no use for them, and must not expire as the addresses below it do.
        return if address.is_wildcard() {
            Settings::default().to_wire()
        } else {
            Default::default()
        };
    };
    let service = Address::parse(parts.service).ok().and_then(|it| addresses.get(&it));
    let Settings { message_bytes_max, .. } =
        service.map(|it| it.settings.clone()).unwrap_or_default();
    Settings {
        max_age: REPLY_AGE_MAX,
        attempts_max: UNLIMITED_ATTEMPTS,
        message_bytes_max,
        ..Settings::default()
    }
    .to_wire()
}
