//! Which consumer has acknowledged which messages lately (rule B80).
//!
//! The response to an acknowledgement can get lost with a leader or a connection. Its repetition
//! finds no lease, and neither does that of a consumer whose message another one has settled. This
//! table tells the two apart. Every replica fills it as it applies entries, so the next leader has
//! it too. Snapshots leave it out: what it lacks only keeps an outcome unknown.

use std::{collections::BTreeMap, ops::Range};

use swarmmq_protocol::{
    id::{ConsumerId, GroupName},
    time::WallTime,
};

use crate::{group::Group, owner::Owner};

/// Runs of consecutive acknowledgements that a shard remembers at least. The creators of groups
/// have equal parts of them (promise P4).
const RECENT_ACK_RUNS: usize = 2048;
/// Time for which it remembers them at least, in milliseconds.
const PERIOD_MS: u64 = 60_000;

/// Consecutive messages that one consumer has acknowledged.
#[derive(Clone, Debug)]
struct Run {
    consumer: ConsumerId,
    /// They need no address: no two queues of a shard have the same offset.
    offsets: Range<u64>,
    group: GroupName,
    /// Catalog revision of the group.
    revision: u64,
}

impl Run {
    fn is_in(&self, (name, group): (&GroupName, &Group)) -> bool {
        self.revision == group.revision && self.group == *name
    }
}

/// The acknowledgements in the groups of one creator. They have no index, because every replica
/// adds each of them, and few are ever looked for.
#[derive(Clone, Debug, Default)]
struct Generations {
    newer: Vec<Run>,
    older: Vec<Run>,
}

impl Generations {
    fn forget_older(&mut self) {
        self.older = std::mem::take(&mut self.newer);
    }
}

/// The latest acknowledgements of subscribed consumers in one shard. Local.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentAcks {
    by_owner: BTreeMap<Owner, Generations>,
    /// Time of the latest one, in units of [`PERIOD_MS`].
    period: u64,
}

impl RecentAcks {
    /// Notes that `consumer` has acknowledged its leases of `offsets`.
    pub(crate) fn insert(
        &mut self,
        time: WallTime,
        (name, group): (&GroupName, &Group),
        consumer: ConsumerId,
        offsets: Range<u64>,
    ) {
        if std::mem::replace(&mut self.period, time.0 / PERIOD_MS) != self.period {
            self.by_owner.values_mut().for_each(Generations::forget_older);
            self.by_owner.retain(|_, it| !it.older.is_empty());
        }
        let share = RECENT_ACK_RUNS / self.by_owner.len().max(1);
        let own = self.by_owner.entry(group.owner).or_default();
        if let Some(last) = own.newer.last_mut()
            && (last.consumer, last.offsets.end) == (consumer, offsets.start)
            && last.is_in((name, group))
        {
            last.offsets.end = offsets.end;
            return;
        }
        if own.newer.len() >= share {
            own.forget_older();
        }
        own.newer.push(Run { consumer, offsets, group: name.clone(), revision: group.revision });
    }

    /// Forgets the acknowledgements in a group, whose messages a seek lets come again.
    pub(crate) fn forget(&mut self, name: &GroupName, group: &Group) {
        if let Some(Generations { newer, older }) = self.by_owner.get_mut(&group.owner) {
            newer.retain(|run| !run.is_in((name, group)));
            older.retain(|run| !run.is_in((name, group)));
        }
    }

    /// What `consumer` is known to have acknowledged in a group, in no order.
    pub(crate) fn of<'a>(
        &'a self,
        group: (&'a GroupName, &'a Group),
        consumer: ConsumerId,
    ) -> impl Iterator<Item = Range<u64>> {
        let own = self.by_owner.get(&group.1.owner).into_iter();
        let all = own.flat_map(|it| it.older.iter().chain(&it.newer));
        let its = all.filter(move |run| run.consumer == consumer && run.is_in(group));
        its.map(|run| run.offsets.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name() -> GroupName {
        GroupName::parse("g").unwrap()
    }

    fn group(owner: u8) -> Group {
        let mut group = Group::default();
        group.owner = Owner([owner; 6]);
        group
    }

    fn insert(acks: &mut RecentAcks, time_ms: u64, owner: u8, offset: u64) {
        acks.insert(WallTime(time_ms), (&name(), &group(owner)), ConsumerId(1), offset..offset + 1);
    }

    fn count(acks: &RecentAcks, owner: u8) -> usize {
        acks.of((&name(), &group(owner)), ConsumerId(1)).count()
    }

    #[test]
    fn a_busy_creator_has_a_bounded_part_and_displaces_no_other() {
        let mut acks = RecentAcks::default();
        insert(&mut acks, 0, 1, 0);
        (1..10_000).for_each(|offset| insert(&mut acks, 0, 2, 2 * offset));
        assert_eq!(count(&acks, 1), 1);
        assert!((RECENT_ACK_RUNS / 2..=RECENT_ACK_RUNS).contains(&count(&acks, 2)));
    }

    #[test]
    fn a_silent_creator_gives_up_its_part_in_the_second_period() {
        let mut acks = RecentAcks::default();
        insert(&mut acks, PERIOD_MS - 1, 1, 0);
        insert(&mut acks, 2 * PERIOD_MS - 1, 2, 1);
        assert_eq!(count(&acks, 1), 1);
        insert(&mut acks, 2 * PERIOD_MS, 2, 2);
        assert_eq!((count(&acks, 1), acks.by_owner.len()), (0, 1));
    }

    #[test]
    fn a_group_does_not_get_the_acknowledgements_of_another_or_of_its_predecessor() {
        let (mut acks, mut group) = (RecentAcks::default(), Group::default());
        insert(&mut acks, 0, 0, 0);
        let has = |name: &str, group: &Group| {
            let name = GroupName::parse(name).unwrap();
            acks.of((&name, group), ConsumerId(1)).count() == 1
        };
        assert!(has("g", &group) && !has("h", &group));
        group.revision = 1;
        assert!(!has("g", &group));
    }

    #[test]
    fn a_seek_forgets_only_its_own_group() {
        let mut acks = RecentAcks::default();
        insert(&mut acks, 0, 1, 0);
        acks.forget(&GroupName::parse("h").unwrap(), &group(1));
        assert_eq!(count(&acks, 1), 1);
        acks.forget(&name(), &group(1));
        assert_eq!(count(&acks, 1), 0);
    }
}
