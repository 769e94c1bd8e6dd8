//! Finds the latest deletion in an address, and the messages that it has taken.
//!
//! Within a shard the log gives the order. Between shards only stamps do, as far as no step back
//! has shown them to be wrong.

use std::cmp::Reverse;

use swarmmq_admin::history::{self, DeletionCause};
use swarmmq_protocol::{
    id::{Address, GroupName, ShardId},
    time::WallTime,
};
use swarmmq_replica::shard::backup::{DELETION_SPREAD, Deleted, DeletionSearch, Stop};

use crate::{Error, Manifest, Repository, RestorePoint, manifest::ShardFiles, timeline::Place};

/// A deletion in the history, after index and stamp of its entry.
type Recorded = ((u64, WallTime), history::Deletion);

/// The deletion that [`Repository::before_deletion`] has found.
#[derive(Clone, Debug)]
pub struct Undone {
    /// The kind of command.
    pub cause: DeletionCause,
    /// Stamp of its last part.
    pub time: WallTime,
    /// No part of it has a later stamp.
    ended_by: WallTime,
    /// Index and stamp of its last entry in each shard.
    entries: Vec<(ShardId, (u64, WallTime))>,
}

impl Undone {
    /// Those of the deletions in `history`, which is in causal order, that are of later commands.
    pub fn later(&self, history: Vec<Recorded>) -> Vec<Recorded> {
        let own =
            history.iter().rposition(|(entry, it)| self.entries.contains(&(it.shard, *entry)));
        let is_later = |(position, ((index, time), it)): &(usize, Recorded)| {
            let here = self.entries.iter().find(|(shard, _)| *shard == it.shard);
            let follows = match (here, own) {
                (Some((_, (own_index, _))), _) if index > own_index => true,
                // After `recover`, a later entry can have a lower index.
                (_, Some(own)) => *position > own,
                (Some(_), None) => false,
                (None, None) => *time > self.time,
            };
            let is_near = self.time.since(*time) <= DELETION_SPREAD && *time <= self.ended_by;
            follows && !(it.cause == self.cause && is_near)
        };
        history.into_iter().enumerate().filter(is_later).map(|(_, it)| it).collect()
    }
}

/// The latest deletion in one shard.
struct Part {
    /// The backup that has it.
    number: u64,
    /// Of the shard in a manifest.
    position: usize,
    shard: ShardFiles,
    deleted: Deleted,
    later: Later,
}

/// What has happened in a shard after some entry.
#[derive(Clone, Default)]
struct Later {
    /// See [`DeletionSearch::idle`].
    idle: Vec<(DeletionCause, WallTime)>,
    /// The lowest time to which it was set back.
    set_back: Option<WallTime>,
}

impl Later {
    fn add_set_back(&mut self, time: Option<WallTime>) {
        self.set_back = self.set_back.into_iter().chain(time).min();
    }
}

/// The part that happened last. One whose stamp was taken back happened before that step.
fn latest(parts: &[Part]) -> Option<&Part> {
    let taken_back = |part: &Part| part.later.set_back.filter(|to| *to < part.deleted.until);
    parts.iter().max_by(|a, b| {
        let (a_stamp, b_stamp) = (a.deleted.until, b.deleted.until);
        match (taken_back(a), taken_back(b)) {
            // Shards log one step at slightly different times.
            (Some(a), Some(b)) if a.max(b).since(a.min(b)) <= DELETION_SPREAD => {
                a_stamp.cmp(&b_stamp)
            }
            (a, b) => a.unwrap_or(a_stamp).cmp(&b.unwrap_or(b_stamp)),
        }
    })
}

impl Repository {
    /// The messages that the latest deletion up to `until` has taken from `address`, exact to the
    /// event. Reads the entries of all backups since then. Other addresses are incomplete.
    ///
    /// * `group`: also the messages that it has taken only from this group, by a seek or a removal.
    ///   Seeks and removals of other groups do not count.
    pub async fn before_deletion(
        &self,
        address: &Address,
        group: Option<&GroupName>,
        until: Option<WallTime>,
    ) -> Result<RestorePoint<'_>, Error> {
        let mut numbers = self.numbers().await?;
        let backups_end = self.choose(&numbers, None, true).await?.time();
        let limit = match until.filter(|until| *until < backups_end) {
            Some(until) => Some((self.choose(&numbers, Some(until), true).await?, until)),
            None => None,
        };
        let mut parts = self.latest_deletions(&numbers, (address, group), limit).await?;
        let Part { number, deleted, .. } = latest(&parts).ok_or(Error::NoDeletion)?;
        numbers.retain(|it| it <= number);
        let (cause, end, mut first) = (deleted.cause, deleted.until, deleted.from);
        parts.sort_by_key(|part| Reverse(part.deleted.until));
        parts.retain(|Part { deleted, later, .. }| {
            // If the latest command found nothing in this shard, `deleted` is of an earlier one.
            let is_nearer = |(of, time): &(DeletionCause, WallTime)| {
                *of == cause && time.0.abs_diff(end.0) < end.0.abs_diff(deleted.until.0)
            };
            let belongs = deleted.cause == cause
                && first.since(deleted.until) <= DELETION_SPREAD
                && deleted.until.since(end) <= DELETION_SPREAD
                && !later.idle.iter().any(is_nearer);
            first = if belongs { first.min(deleted.from) } else { first };
            belongs
        });
        // For shards whose entries of that moment are missing.
        let time = WallTime(first.0.saturating_sub(1));
        let manifest = self.choose(&numbers, Some(time), true).await?;
        let mut point = self.point_at(manifest, time, false).await?;
        if point.gap.shards == 0 {
            point.images.iter_mut().for_each(|image| image.omit(address));
        }
        let mut entries = Vec::new();
        for Part { position, shard, deleted, .. } in parts {
            entries.push((shard.id(), (deleted.index, deleted.until)));
            (point.images[position], point.manifest.shards[position]) = (deleted.image, shard);
        }
        let ended_by = backups_end.clamp(end, end.plus(DELETION_SPREAD));
        point.undone = Some(Undone { cause, time: end, ended_by, entries });
        Ok(point)
    }

    /// The latest deletion of each shard, except those that are long before the latest of all.
    ///
    /// * `limit`: the backup that has the time at which the search begins, and that time.
    async fn latest_deletions(
        &self,
        numbers: &[u64],
        of: (&Address, Option<&GroupName>),
        limit: Option<(Manifest, WallTime)>,
    ) -> Result<Vec<Part>, Error> {
        let limits = limit.map(|(manifest, until)| manifest.moments(until));
        let (mut parts, mut all_later) = (Vec::<Part>::new(), Vec::new());
        for number in numbers.iter().copied().rev() {
            let manifest = self.manifest(number).await?;
            let is_over = |it: &Part| it.deleted.from.since(manifest.time()) > DELETION_SPREAD;
            if latest(&parts).is_some_and(is_over) {
                break;
            }
            all_later.resize(manifest.shards.len(), Later::default());
            let ends = manifest.moments(manifest.time());
            for (position, shard) in manifest.shards.into_iter().enumerate() {
                if parts.iter().any(|part| part.position == position) {
                    continue;
                }
                let limit = limits.as_ref().and_then(|limits| limits.get(position));
                let end = ends[position].before;
                let end = limit.map_or(end, |limit| limit.before.min(end));
                let later = &mut all_later[position];
                if let Some(deleted) = self.search(&shard, of, end, later).await? {
                    parts.push(Part { number, position, shard, deleted, later: later.clone() });
                }
            }
        }
        Ok(parts)
    }

    /// The last deletion of `shard` up to `end`. Adds to `later` what follows it, or else all.
    async fn search(
        &self,
        shard: &ShardFiles,
        (address, group): (&Address, Option<&GroupName>),
        end: Option<Place>,
        later: &mut Later,
    ) -> Result<Option<Deleted>, Error> {
        let (mut search, mut found_at) =
            (DeletionSearch { address, group, found: None, idle: Vec::new() }, (0, 0));
        for period in &shard.periods {
            let Some(end) = end.filter(|end| period.state <= end.state) else { break };
            let stop = if period.state == end.state { end.stop } else { Stop::NEVER };
            self.replay(shard, period, stop, Some(&mut search)).await?;
            if let Some(found) = search.found.as_ref().filter(|it| it.index != found_at.1) {
                found_at = (period.state, found.index);
            }
        }
        later.idle.extend(search.idle);
        later.add_set_back(shard.set_back_after(found_at.0, found_at.1));
        Ok(search.found)
    }
}
