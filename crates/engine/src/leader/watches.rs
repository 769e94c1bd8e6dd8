//! The leases of the catalog watch, at the leader of the cluster shard.
//!
//! Invariant: a client that awaits the watchers gets its response only when no lease from before
//! its change is left. Leases are not logged, so a new leader waits out those of the old one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
    time::Duration,
};

use swarmmq_admin::{
    address::Metadata,
    watch::{Edition, WATCH_LEASE, WATCHED_MARK, WatchReply, WatchRequest, WatchStep},
};
use swarmmq_catalog::Catalog;
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Term},
    time::Instant,
};
use swarmmq_replica::{
    shard::{Response, set::ShardIndex},
    wire::packet::Class,
};

use crate::{
    context::{Context, timers::Timer},
    messages::purpose::Requester,
};

/// Time for which a leader that is cut off can go on granting leases: two election timeouts.
const DEPOSED_TIME_MAX: Duration = Duration::from_millis(2400);
/// Wildcards with leases. Each costs a walk over its metadata at every change of any metadata.
/// Beyond this and the next limit, watchers get no lease and ask before each use.
const WILDCARDS_MAX: usize = 1024;
/// Leases that were granted within one [`WATCH_LEASE`].
const LEASES_MAX: usize = 32_768;
/// Bytes of metadata after which a response ends.
const PAGE_BYTES: usize = 1 << 20;

/// All leases, and the requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    /// Term in which this node serves the cluster shard, and the cluster's data format. In an
    /// earlier format, watchers keep their copies for a lease's length without telling anyone.
    serving: Option<(Term, u8)>,
    /// Until then, watchers can rely on leases that are not known here.
    unknown_until: Option<Instant>,
    /// The catalog's metadata version and latest removal, as the editions have them.
    followed: (u64, u64),
    wildcards: BTreeMap<Address, Watched>,
    /// The end of each lease, earliest first.
    lapses: VecDeque<(Instant, Address, u64)>,
}

/// The leases for one wildcard.
#[derive(Debug, Default)]
struct Watched {
    edition: Edition,
    /// Number of times that the edition has changed.
    changes: u64,
    leases: BTreeMap<u64, Lease>,
    /// The outdated leases, each after the change that has outdated it.
    outdated: BTreeSet<(u64, u64)>,
    /// Who awaits the watchers, each with the number of the latest change before it asked.
    changers: VecDeque<(u64, Requester)>,
}

#[derive(Debug)]
struct Lease {
    until: Instant,
    /// Number of the change that has outdated it.
    outdated_by: Option<u64>,
    /// The watcher's request that waits for that.
    awaiting: Option<Requester>,
}

impl Watches {
    /// Handles one step of a watch. The response follows at once, or within a few seconds.
    pub(super) fn serve(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        request: WatchRequest,
    ) {
        self.follow(cx);
        if shard != cx.shards.cluster() || self.serving.is_none() {
            return refuse(cx, requester);
        }
        let WatchRequest { wildcard, step } = request;
        let watched = self.wildcards.get_mut(&wildcard);
        match step {
            WatchStep::Read { lease, known } => {
                let reply = self.read(cx, &wildcard, lease, known);
                respond(cx, requester, &reply);
            }
            WatchStep::AwaitChange(id) => match watched.and_then(|it| it.leases.get_mut(&id)) {
                None => respond(cx, requester, &WatchReply::Ended),
                Some(Lease { outdated_by: Some(_), .. }) => {
                    respond(cx, requester, &WatchReply::Outdated);
                }
                Some(lease) => {
                    if let Some(earlier) = lease.awaiting.replace(requester) {
                        respond(cx, earlier, &WatchReply::Outdated);
                    }
                }
            },
            WatchStep::Release(id) => {
                if let Some(watched) = watched {
                    watched.end_lease(cx, id);
                }
                respond(cx, requester, &WatchReply::Ended);
            }
            WatchStep::AwaitWatchers if watched.is_none() && self.unknown_until.is_none() => {
                respond(cx, requester, &WatchReply::Ended);
            }
            WatchStep::AwaitWatchers => {
                let watched = self.watched(cx.shards.catalog(), &wildcard);
                watched.changers.push_back((watched.changes, requester));
            }
        }
        self.answer_changers(cx, &wildcard);
        self.set_timer(cx);
    }

    /// Follows the leadership, the catalog and the time. Cost: O(1) unless one of them has news.
    pub(crate) fn follow(&mut self, cx: &mut Context) {
        self.follow_leadership(cx);
        let catalog = cx.shards.catalog();
        let followed = (catalog.metadata_version, catalog.removed_at);
        if std::mem::replace(&mut self.followed, followed) != followed {
            for (wildcard, watched) in &mut self.wildcards {
                watched.follow_edition(cx, edition_of(cx.shards.catalog(), wildcard));
            }
        }
        let now = cx.now.monotonic;
        while let Some((_, wildcard, id)) = self.lapses.pop_front_if(|lapse| lapse.0 <= now) {
            let Some(watched) = self.wildcards.get_mut(&wildcard) else { continue };
            // A repeated read has extended it.
            if watched.leases.get(&id).is_some_and(|lease| lease.until <= now) {
                watched.end_lease(cx, id);
                self.answer_changers(cx, &wildcard);
            }
        }
        if self.unknown_until.take_if(|until| *until <= now).is_some() {
            for wildcard in Vec::from_iter(self.wildcards.keys().cloned()) {
                self.answer_changers(cx, &wildcard);
            }
        }
        self.set_timer(cx);
    }

    fn follow_leadership(&mut self, cx: &mut Context) {
        let cluster = cx.shards.cluster();
        let shard = &cx.shards[cluster];
        let serving = shard.is_serving().then(|| (shard.term(), shard.catalog().members.format));
        if serving == self.serving {
            return;
        }
        let is_alone = cx.voters(cluster).len() == 1;
        let wait = if is_alone { WATCH_LEASE } else { WATCH_LEASE + DEPOSED_TIME_MAX };
        let unknown_until = serving.map(|_| cx.now.monotonic + wait);
        let earlier = std::mem::replace(self, Self { serving, unknown_until, ..Self::default() });
        for watched in earlier.wildcards.into_values() {
            for awaiting in watched.leases.into_values().filter_map(|lease| lease.awaiting) {
                respond(cx, awaiting, &WatchReply::Ended);
            }
            watched.changers.into_iter().for_each(|(_, changer)| refuse(cx, changer));
        }
    }

    /// The end of the wait for unknown leases needs a timer only while somebody waits.
    fn set_timer(&self, cx: &mut Context) {
        let lapse = self.lapses.front().map(|lapse| lapse.0);
        let unknown_until = self.unknown_until.filter(|_| !self.wildcards.is_empty());
        cx.timers.set(Timer::Watches, lapse.into_iter().chain(unknown_until).min());
    }

    fn watched(&mut self, catalog: &Catalog, wildcard: &Address) -> &mut Watched {
        let new = || Watched { edition: edition_of(catalog, wildcard), ..Watched::default() };
        self.wildcards.entry(wildcard.clone()).or_insert_with(new)
    }

    fn read(&mut self, cx: &Context, wildcard: &Address, id: u64, known: Edition) -> WatchReply {
        let catalog = cx.shards.catalog();
        if self.watched(catalog, wildcard).edition == known {
            return WatchReply::Unchanged { is_leased: self.grant(cx, wildcard, id) };
        }
        let versions = watched_below(catalog, wildcard).map(|(_, it)| it.version).collect();
        let is_newer = |(_, metadata): &(&Address, &Metadata)| metadata.version > known.latest;
        let mut all_newer = Vec::from_iter(watched_below(catalog, wildcard).filter(is_newer));
        all_newer.sort_unstable_by_key(|(_, metadata)| metadata.version);
        let mut newer = Vec::new();
        let mut bytes = 0;
        for (address, metadata) in all_newer.iter().copied() {
            if bytes >= PAGE_BYTES {
                break;
            }
            bytes += address.as_str().len() + metadata.content.len();
            newer.push((address.clone(), metadata.clone()));
        }
        let is_leased = newer.len() == all_newer.len() && self.grant(cx, wildcard, id);
        WatchReply::Changed { is_leased, versions, newer }
    }

    /// Grants a lease for a wildcard that has an entry. Returns false at a limit.
    fn grant(&mut self, cx: &Context, wildcard: &Address, id: u64) -> bool {
        let is_full = self.lapses.len() >= LEASES_MAX || self.wildcards.len() > WILDCARDS_MAX;
        let Some(watched) = self.wildcards.get_mut(wildcard).filter(|_| !is_full) else {
            return false;
        };
        let until = cx.now.monotonic + WATCH_LEASE;
        // The watcher may have the response to an earlier copy, so an outdated lease stays so.
        let new = Lease { until, outdated_by: None, awaiting: None };
        watched.leases.entry(id).or_insert(new).until = until;
        self.lapses.push_back((until, wildcard.clone(), id));
        true
    }

    /// Responds to those whose change every watcher knows of, and forgets an unused wildcard.
    fn answer_changers(&mut self, cx: &mut Context, wildcard: &Address) {
        let Some(watched) = self.wildcards.get_mut(wildcard) else { return };
        let first_unknown = watched.outdated.first().map_or(u64::MAX, |(change, _)| *change);
        let is_done = |changer: &mut (u64, Requester)| {
            self.unknown_until.is_none() && changer.0 < first_unknown
        };
        while let Some((_, changer)) = watched.changers.pop_front_if(is_done) {
            respond(cx, changer, &WatchReply::Ended);
        }
        if watched.leases.is_empty() && watched.changers.is_empty() {
            self.wildcards.remove(wildcard);
        }
    }
}

impl Watched {
    /// Outdates all leases if the edition is another one, and tells their watchers.
    fn follow_edition(&mut self, cx: &mut Context, edition: Edition) {
        if std::mem::replace(&mut self.edition, edition) == edition {
            return;
        }
        self.changes += 1;
        for (id, lease) in self.leases.iter_mut().filter(|(_, it)| it.outdated_by.is_none()) {
            lease.outdated_by = Some(self.changes);
            self.outdated.insert((self.changes, *id));
            if let Some(awaiting) = lease.awaiting.take() {
                respond(cx, awaiting, &WatchReply::Outdated);
            }
        }
    }

    fn end_lease(&mut self, cx: &mut Context, id: u64) {
        let Some(lease) = self.leases.remove(&id) else { return };
        if let Some(change) = lease.outdated_by {
            self.outdated.remove(&(change, id));
        }
        if let Some(awaiting) = lease.awaiting {
            respond(cx, awaiting, &WatchReply::Ended);
        }
    }
}

/// The watched metadata below `wildcard`, by address.
fn watched_below<'a>(
    catalog: &'a Catalog,
    wildcard: &'a Address,
) -> impl Iterator<Item = (&'a Address, &'a Metadata)> {
    let prefix = wildcard.wildcard_prefix().expect("a request with another address is malformed");
    catalog
        .metadata
        .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(address, _)| address.as_str().starts_with(prefix))
        .filter(|(_, metadata)| metadata.content.first() == Some(&WATCHED_MARK))
}

fn edition_of(catalog: &Catalog, wildcard: &Address) -> Edition {
    Edition::of(watched_below(catalog, wildcard).map(|(_, metadata)| metadata.version))
}

fn respond(cx: &mut Context, requester: Requester, reply: &WatchReply) {
    cx.respond(requester, Class::Settlement, Response::Found(reply.to_bytes()));
}

/// Makes the gateway repeat its request at the next leader.
fn refuse(cx: &mut Context, requester: Requester) {
    cx.respond(requester, Class::Settlement, Response::Refused(Code::NotLeader));
}
