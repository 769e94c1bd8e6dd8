//! Changes schedules, and stores their ticks. A tick moves its schedule on in the same event, so
//! it is stored once.

use swarmmq_admin::job::{ScheduleRules, ScheduleWrite, Sealed};
use swarmmq_protocol::{
    error::Code,
    id::{DedupHash, Offset},
    time::WallTime,
};

use super::{Kept, State, place_of};
use crate::{
    bug::Bug,
    fact::Fact,
    job_event::{Editor, JobFact},
    jobs::schedules::{Schedule, ScheduleKey},
    message::Message,
    owner::Owner,
    payload::Position,
};

fn has_same_ticks(a: &ScheduleRules, b: &ScheduleRules) -> bool {
    (&a.expression, &a.zone) == (&b.expression, &b.zone)
}

impl State {
    /// The template of a schedule.
    pub fn template(&self, key: &ScheduleKey) -> Option<Message> {
        let offset = self.jobs.tables.schedules.get(key)?.template;
        Some(self.jobs.attached.get(&key.0)?.get(offset)?.into_owned())
    }

    /// The schedule, if `editor` may change it.
    fn editable(&self, key: &ScheduleKey, editor: &Editor) -> Result<&Schedule, Code> {
        let schedule = self.jobs.tables.schedules.get(key).ok_or(Code::NoSuchJob)?;
        if editor.is_admin || schedule.sender == editor.name {
            Ok(schedule)
        } else {
            Err(Code::NotAllowed)
        }
    }

    pub(super) fn write_schedule(
        &mut self,
        body: Position,
        (name, template): (DedupHash, &Sealed),
        (write, next): (&ScheduleWrite, WallTime),
        by: &Editor,
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        let key = (template.batch.lane().address.clone(), name);
        self.accepting(&key.0)?;
        let old = match self.editable(&key, by) {
            Err(Code::NoSuchJob) => None,
            other => Some(other?.clone()),
        };
        let with = |name: Option<String>, rules: &ScheduleRules| Schedule {
            name,
            rules: rules.clone(),
            sender: by.name.clone(),
            template: 0,
            is_paused: old.as_ref().is_some_and(|it| it.is_paused),
            next: old
                .as_ref()
                .filter(|it| has_same_ticks(&it.rules, rules))
                .map_or(next, |it| it.next),
            last: old.as_ref().and_then(|it| it.last),
            last_offset: old.as_ref().and_then(|it| it.last_offset),
            skipped: old.as_ref().map_or(0, |it| it.skipped),
            missed_at: old.as_ref().and_then(|it| it.missed_at),
        };
        let mut new = match write {
            ScheduleWrite::Set(name, rules) => with(Some(name.clone()), rules),
            ScheduleWrite::Hold(..) if old.as_ref().is_some_and(|it| it.name.is_some()) => {
                return Ok(());
            }
            ScheduleWrite::Hold(rules, None) => with(None, rules),
            ScheduleWrite::Hold(rules, Some(sent)) => {
                let held = with(None, rules);
                Schedule { next: held.next.max(next), last: held.last.max(Some(*sent)), ..held }
            }
            ScheduleWrite::Reseal(id) => {
                let present = self.template(&key).ok_or(Code::NoSuchJob)?;
                if present.id() == template.batch.id() {
                    return Ok(());
                }
                if present.id() != *id || present.owner != Owner::of(template.batch.lane().producer)
                {
                    return Err(Code::TooLate);
                }
                old.clone().expect("it has a template")
            }
        };
        self.drop_schedule(&key);
        new.template = self.park(Kept::Attached, self.message_of(body, template));
        self.jobs.tables.schedules.insert(key, new);
        facts.push(Fact::Job(JobFact::Schedule));
        Ok(())
    }

    pub(super) fn pause_schedule(
        &mut self,
        key: &ScheduleKey,
        by: &Editor,
        next: Option<WallTime>,
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        self.editable(key, by)?;
        self.jobs.tables.schedules.change(key, |schedule| {
            if let Some(next) = next.filter(|_| schedule.is_paused) {
                schedule.next = schedule.next.max(next);
            }
            schedule.is_paused = next.is_none();
        });
        facts.push(Fact::Job(JobFact::Schedule));
        Ok(())
    }

    pub(super) fn remove_schedule(&mut self, key: &ScheduleKey, by: &Editor) -> Result<(), Code> {
        self.editable(key, by)?;
        self.drop_schedule(key);
        Ok(())
    }

    fn drop_schedule(&mut self, key: &ScheduleKey) {
        if let Some(schedule) = self.jobs.tables.schedules.remove(key) {
            self.unpark(Kept::Attached, &key.0, schedule.template);
        }
    }

    pub(super) fn fire(
        &mut self,
        body: Position,
        (key, seen): (&ScheduleKey, (WallTime, u64)),
        tick: Option<&Sealed>,
        (has_missed, next): (bool, WallTime),
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        let schedule = self.jobs.tables.schedules.get(key).ok_or(Code::NoSuchJob)?;
        if schedule.is_paused || (schedule.next, schedule.template) != seen {
            return Err(Code::TooLate);
        }
        if schedule.name.is_none() {
            self.drop_schedule(key);
            return Ok(());
        }
        self.accepting(&key.0)?;
        let is_running = schedule.last_offset.is_some_and(|it| self.is_awaited(&key.0, it));
        let is_skipped = tick.is_some() && is_running && schedule.rules.skips_overlap;
        let stored = tick.filter(|_| !is_skipped).map(|tick| {
            let (at, offset) = (WallTime(tick.batch.id().sequence.0), Offset(self.next_offset));
            let copies = 1 + usize::from(self.bugs.has(Bug::StoreTickTwice) && is_running);
            let messages = std::iter::repeat_n((place_of(body, tick), &tick.batch), copies);
            self.store_owed(&key.0, messages, Some(at), facts);
            (at, offset)
        });
        let time = self.time;
        self.jobs.tables.schedules.change(key, |schedule| {
            schedule.next = next;
            schedule.skipped += u64::from(is_skipped);
            schedule.missed_at = has_missed.then_some(time).or(schedule.missed_at);
            if let Some((at, offset)) = stored {
                schedule.last = Some(at);
                schedule.last_offset = Some(offset);
            }
        });
        facts.push(Fact::Job(JobFact::Schedule));
        Ok(())
    }
}
