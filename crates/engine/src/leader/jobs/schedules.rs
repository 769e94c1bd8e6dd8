//! Schedules at the leader of their shard: it computes their ticks, and describes them.

use std::time::Duration;

use swarmmq_admin::{
    access::Verb,
    job::{ScheduleInfo, SchedulePage, ScheduleRules, ScheduleState, ScheduleWrite, Sealed},
    timetable::Timetable,
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, DedupHash, Sequence},
    principal::PrincipalName,
    time::WallTime,
};
use swarmmq_queues::{
    job_event::{Editor, JobEvent},
    jobs::schedules::{Schedule, ScheduleKey},
    message::Message,
    owner::Owner,
};
use swarmmq_replica::shard::{Work, set::ShardIndex};

use super::{DISK_PAUSE, read};
use crate::{
    context::{Context, timers::Timer},
    leader::Leader,
    rights::{self, Rights},
};

/// Schedules that tick in one step of the event loop.
const TICKS_AT_ONCE: usize = 128;
/// Time between two such steps.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// Time after which a tick is tried again that was refused, or has not been applied.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A tick may always be this late, so that no election loses one.
const CATCH_UP_MIN: Duration = Duration::from_secs(10);
/// Schedules in one page of a list.
const PAGE_MAX: usize = 512;

fn timetable(rules: &ScheduleRules) -> Result<Timetable, Code> {
    Timetable::new(&rules.expression, &rules.zone).map_err(|_| Code::BadDelivery)
}

fn tick_after(timetable: &Timetable, time: WallTime) -> Result<WallTime, Code> {
    timetable.after(time).map_err(|_| Code::BadDelivery)
}

pub(super) fn editor(cx: &Context, name: Option<PrincipalName>, address: &Address) -> Editor {
    let rights = name.as_ref().map(|name| Rights::of_principal(cx.shards.catalog(), name));
    Editor {
        is_admin: rights.is_none_or(|it| it.allows(Verb::Admin, Some(address.as_str()))),
        name,
    }
}

pub(super) fn paused(
    cx: &Context,
    index: ShardIndex,
    by: Option<PrincipalName>,
    key: ScheduleKey,
    is_paused: bool,
) -> Result<JobEvent, Code> {
    let schedule =
        cx.shards[index].data().jobs.tables.schedules.get(&key).ok_or(Code::NoSuchJob)?;
    let next =
        (!is_paused).then(|| tick_after(&timetable(&schedule.rules)?, cx.now.wall)).transpose()?;
    Ok(JobEvent::SchedulePaused { by: editor(cx, by, &key.0), key, next })
}

impl Leader {
    pub(super) fn schedule_written(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        by: Option<PrincipalName>,
        (key, template): (DedupHash, Sealed),
        write: ScheduleWrite,
    ) -> Result<JobEvent, Code> {
        let address = template.batch.lane().address.clone();
        let template = self.routed(cx, index, template)?.sealed;
        self.check_address(cx, index, &address, template.batch.rows())?;
        let schedules = &cx.shards[index].data().jobs.tables.schedules;
        if schedules.get(&(address.clone(), key)).is_none() {
            if !schedules.share(&by).has_capacity() {
                return Err(Code::Limit);
            }
            self.check_space(cx, index, by.as_ref().map(Owner::named), true)?;
        }
        let now = cx.now.wall;
        let next = match &write {
            ScheduleWrite::Set(_, rules) => tick_after(&timetable(rules)?, now)?,
            // The clock of its process may be wrong.
            ScheduleWrite::Hold(rules, sent) => {
                tick_after(&timetable(rules)?, sent.map_or(now, |at| at.min(now)))?
            }
            ScheduleWrite::Reseal(_) => now,
        };
        Ok(JobEvent::ScheduleWritten { key, template, write, by: editor(cx, by, &address), next })
    }

    /// Proposes the first ticks that are due in these shards, and sets the timer for the others.
    pub(super) fn continue_ticks(&mut self, cx: &mut Context, led: &[ShardIndex]) {
        let (now, mut due) = (cx.now.monotonic, Vec::new());
        for index in led.iter().copied() {
            for (at, key) in cx.shards[index].data().jobs.tables.schedules.by_due_time() {
                let resting =
                    self.jobs.resting.get(key).filter(|(of, until)| of == at && now < *until);
                if let Some((_, until)) = resting {
                    cx.timers.set_by(Timer::Jobs, *until);
                } else if *at <= cx.now.wall && due.len() < TICKS_AT_ONCE {
                    due.push((index, *at, key.clone()));
                } else {
                    cx.timers.set_by(Timer::Jobs, now + at.since(cx.now.wall).max(STEP_PAUSE));
                    break;
                }
            }
        }
        for (index, at, key) in due {
            let mut work = Work::default();
            let fired = self.fired(cx, index, &key, &mut work);
            let pause = if fired == Ok(None) { DISK_PAUSE } else { RETRY_PAUSE };
            self.jobs.resting.insert(key, (at, now + pause));
            cx.timers.set_by(Timer::Jobs, now + pause);
            // A refusal is one that `status` reports: a full address, disk or memory.
            if let Ok(Some(event)) = fired {
                self.propose_all(cx, index, &[event.into()]);
            }
            self.carry_out(cx, index, work);
        }
    }

    /// The event for a schedule that is due. `None`: its template is read from disk.
    fn fired(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        key: &ScheduleKey,
        work: &mut Work,
    ) -> Result<Option<JobEvent>, Code> {
        let state = cx.shards[index].data();
        let (schedule, template) = state
            .jobs
            .tables
            .schedules
            .get(key)
            .cloned()
            .zip(state.template(key))
            .ok_or(Code::NoSuchJob)?;
        let (now, seen) = (cx.now.wall, (schedule.next, schedule.template));
        let event = |tick, has_missed, next| {
            Some(JobEvent::Fired { key: key.clone(), seen, tick, has_missed, next })
        };
        if schedule.name.is_none() {
            return Ok(event(None, false, now));
        }
        // A node that has just started may not know of a revocation yet.
        if cx.shards.is_learning() {
            return Err(Code::NotAllowed);
        }
        // As in any pause, its ticks are left out. They do not come when the sender returns.
        if rights::is_revoked(cx.shards.catalog(), schedule.sender.as_ref(), &key.0) {
            return Ok(event(None, false, tick_after(&timetable(&schedule.rules)?, now)?));
        }
        let Some(template) = read(cx, index, &template, work)? else { return Ok(None) };
        let ttl = template.batch.first().options().ttl.unwrap_or(Duration::MAX);
        let in_time = schedule.rules.catch_up.max(CATCH_UP_MIN).min(ttl);
        let oldest =
            WallTime(now.0.saturating_sub(in_time.as_millis().try_into().unwrap_or(u64::MAX)));
        let timetable = timetable(&schedule.rules)?;
        let at = tick_after(&timetable, WallTime(schedule.next.max(oldest).0.saturating_sub(1)))?;
        let has_missed = schedule.next < oldest;
        if at > now {
            return Ok(event(None, has_missed, at));
        }
        self.check_owed(cx, index, &key.0)?;
        let tick = template.batch.renumbered(Sequence(at.0));
        Ok(event(Some(tick.into()), has_missed, tick_after(&timetable, at)?))
    }
}

fn describe(
    cx: &Context,
    index: ShardIndex,
    key: &ScheduleKey,
    schedule: &Schedule,
) -> Option<(ScheduleInfo, Message)> {
    let template = cx.shards[index].data().template(key)?;
    let state = if schedule.is_paused {
        ScheduleState::Paused
    } else if rights::is_revoked(cx.shards.catalog(), schedule.sender.as_ref(), &key.0) {
        ScheduleState::Revoked
    } else if schedule.name.is_some() {
        ScheduleState::Active
    } else {
        ScheduleState::Held
    };
    let Schedule { name, rules, sender, next, last, skipped, missed_at, .. } = schedule.clone();
    let (address, key) = key.clone();
    let key_id = template.head.key_id;
    let info = ScheduleInfo {
        address,
        key,
        is_held: name.is_none(),
        name,
        rules,
        state,
        sender,
        key_id,
        last,
        next,
        skipped,
        missed_at,
    };
    Some((info, template))
}

/// Whether `by` is the sender of a schedule, or observes or administrates its address.
fn may_see(
    cx: &Context,
    by: Option<&PrincipalName>,
    address: &Address,
    schedule: &Schedule,
) -> bool {
    let observes =
        |name| Rights::of_principal(cx.shards.catalog(), name).observes(Some(address.as_str()));
    by.is_none_or(|name| schedule.sender.as_ref() == Some(name) || observes(name))
}

/// A schedule with its template.
pub(super) fn find(
    cx: &Context,
    (index, by): (ShardIndex, Option<&PrincipalName>),
    key: &ScheduleKey,
) -> Result<(ScheduleInfo, Message), Code> {
    let schedule = cx.shards[index].data().jobs.tables.schedules.get(key).ok_or(Code::NoSuchJob)?;
    if !may_see(cx, by, &key.0, schedule) {
        return Err(Code::NotAllowed);
    }
    describe(cx, index, key, schedule).ok_or(Code::NoSuchJob)
}

pub(super) fn list(
    cx: &Context,
    (index, by): (ShardIndex, Option<&PrincipalName>),
    address: Option<&Address>,
    after: Option<&ScheduleKey>,
) -> SchedulePage {
    let all = cx.shards[index].data().jobs.tables.schedules.after(after);
    let selected =
        all.filter(|((of, _), it)| address.is_none_or(|it| it == of) && may_see(cx, by, of, it));
    let described = selected.take(PAGE_MAX).filter_map(|(key, it)| describe(cx, index, key, it));
    let schedules = Vec::from_iter(described.map(|(info, _)| info));
    let next = schedules.get(PAGE_MAX - 1).map(|last| (last.address.clone(), last.key));
    SchedulePage { schedules, next }
}
