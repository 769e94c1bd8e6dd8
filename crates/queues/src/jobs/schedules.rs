//! The schedules of the addresses in a shard, and when each needs its leader next.
//!
//! Only leaders compute ticks. Their events name the next one, so `apply` reads no time zone.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use swarmmq_admin::job::ScheduleRules;
use swarmmq_codec::record;
use swarmmq_protocol::{
    id::{Address, DedupHash, Offset},
    limits::SCHEDULES_MAX,
    principal::PrincipalName,
    time::WallTime,
};

use crate::share::Share;

/// Time after a tick that no process has sent, from which nothing is made up for any more.
const HELD_KEPT: Duration = Duration::from_hours(24);

/// Names a schedule: the address of its ticks, and the hash of its name.
pub type ScheduleKey = (Address, DedupHash);

record! {
    /// One schedule.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Schedule {
        /// `None`: a process sends its ticks.
        pub name: Option<String>,
        /// When it ticks.
        pub rules: ScheduleRules,
        /// The principal that has sealed its template. `None`: root.
        pub sender: Option<PrincipalName>,
        /// Offset of its template among the [attached](super::Jobs::attached) messages.
        pub template: u64,
        /// It leaves all ticks out.
        pub is_paused: bool,
        /// The first tick that is neither stored nor left out.
        pub next: WallTime,
        /// The latest tick that was stored.
        pub last: Option<WallTime>,
        /// Offset at which the shard accepted that.
        pub last_offset: Option<Offset>,
        /// Ticks that were left out because the one before had not ended.
        pub skipped: u64,
        /// The latest time at which it gave up ticks that were too late.
        pub missed_at: Option<WallTime>,
    }
}

impl Schedule {
    /// When it ticks. For one that a process holds: when it is forgotten without one.
    fn due_at(&self) -> Option<WallTime> {
        let due_at = if self.name.is_some() { self.next } else { self.next.plus(HELD_KEPT) };
        (!self.is_paused).then_some(due_at)
    }
}

record! {
    /// All schedules of a shard.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Schedules {
        all: BTreeMap<ScheduleKey, Schedule>,
        due: BTreeSet<(WallTime, ScheduleKey)> = BTreeSet::new(),
        counts: BTreeMap<Option<PrincipalName>, u64> = BTreeMap::new(),
    }
    restore |schedules| {
        let all = std::mem::take(&mut schedules.all);
        all.into_iter().for_each(|(key, schedule)| schedules.insert(key, schedule));
    };
}

impl Schedules {
    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The schedule with this key.
    pub fn get(&self, key: &ScheduleKey) -> Option<&Schedule> {
        self.all.get(key)
    }

    /// The schedules after a key, or from the first.
    pub fn after<'a>(
        &'a self,
        last: Option<&ScheduleKey>,
    ) -> impl Iterator<Item = (&'a ScheduleKey, &'a Schedule)> + use<'a> {
        self.all.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// The schedules of `address`.
    pub fn of<'a>(
        &'a self,
        address: &Address,
    ) -> impl Iterator<Item = (&'a ScheduleKey, &'a Schedule)> + use<'a> {
        let [first, last] = [0, u8::MAX].map(|byte| (address.clone(), DedupHash([byte; 16])));
        self.all.range(first..=last)
    }

    /// Those that are not paused, by the time at which they need their leader.
    pub fn by_due_time(&self) -> impl Iterator<Item = &(WallTime, ScheduleKey)> {
        self.due.iter()
    }

    /// The part of the table that `sender` has.
    pub fn share(&self, sender: &Option<PrincipalName>) -> Share {
        let own = sender.as_ref().map(|_| self.counts.get(sender).copied().unwrap_or_default());
        Share { max: SCHEDULES_MAX, used: self.all.len() as u64, own }
    }

    /// Adds a schedule whose key is free.
    pub(crate) fn insert(&mut self, key: ScheduleKey, schedule: Schedule) {
        self.due.extend(schedule.due_at().map(|at| (at, key.clone())));
        *self.counts.entry(schedule.sender.clone()).or_default() += 1;
        assert!(self.all.insert(key, schedule).is_none(), "the caller has removed the old one");
    }

    pub(crate) fn remove(&mut self, key: &ScheduleKey) -> Option<Schedule> {
        let schedule = self.all.remove(key)?;
        if let Some(at) = schedule.due_at() {
            self.due.remove(&(at, key.clone()));
        }
        let count = self.counts.get_mut(&schedule.sender).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&schedule.sender);
        }
        Some(schedule)
    }

    /// Changes a schedule, if it exists.
    pub(crate) fn change(&mut self, key: &ScheduleKey, change: impl FnOnce(&mut Schedule)) {
        if let Some(mut schedule) = self.remove(key) {
            change(&mut schedule);
            self.insert(key.clone(), schedule);
        }
    }

    /// After a step back to `time`: lets leaders compute the next ticks anew from there.
    pub(crate) fn rewind(&mut self, time: WallTime) {
        for key in Vec::from_iter(self.all.keys().cloned()) {
            self.change(&key, |schedule| schedule.next = schedule.next.min(time));
        }
    }
}
