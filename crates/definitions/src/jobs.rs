//! The steps for what the shards of an address keep: its time for records, and its schedules.
//!
//! Wildcards pass neither on. Setting a schedule makes the principal its sender, so only one that
//! differs is set.

use std::time::Duration;

use swarmmq_protocol::{id::Address, job::keep_seconds, limits::RECORD_KEPT_MAX, order::Order};

use crate::{
    error::{Error, Result, parse_address},
    file::{AddressDefinition, Definitions},
    schedule_table::ScheduleDefinition,
    state::{State, takes_jobs},
    step::{ScheduleAction, ScheduleChange, Step},
    values,
};

/// The steps for the tables of `wanted`. They come after those that create addresses and groups, so
/// that every group gets the first tick. None of them removes.
pub(crate) fn steps(wanted: &Definitions, state: &State) -> Result<Vec<Step>> {
    let (mut steps, mut schedules) = (Vec::new(), Vec::new());
    for (name, table) in &wanted.addresses {
        let address = parse_address(name)?;
        let time = checked_keep(&address, table).map_err(|error| error.about(name))?;
        if takes_jobs(&address) && time != state.kept.get(&address).copied().unwrap_or_default() {
            steps.push(Step::KeepRecords(address.clone(), time));
        }
        for (schedule, defined) in &table.schedules {
            let actions = actions((&address, table), (schedule, defined), state)
                .map_err(|error| error.about(format!("schedule {schedule} of {address}")))?;
            let step = |action| Step::Schedule(address.clone(), schedule.clone(), action);
            schedules.extend(actions.into_iter().map(step));
        }
    }
    steps.extend(schedules);
    Ok(steps)
}

/// The steps that remove the schedules without a table, also at addresses that are to go.
pub(crate) fn removals(wanted: &Definitions, state: &State) -> Vec<Step> {
    let others =
        state.schedules.keys().filter(|(at, name)| !wanted.has_schedule(at, name)).cloned();
    others.map(|(address, name)| Step::Schedule(address, name, ScheduleAction::Remove)).collect()
}

/// The time for the records of a table, if its address can have what the table says about jobs.
fn checked_keep(address: &Address, table: &AddressDefinition) -> Result<Duration> {
    if table.has_jobs() && !takes_jobs(address) {
        let message = "wildcards and dead letters have neither keep-records nor schedules";
        return Err(Error::invalid_with(message, "give them to each address"));
    }
    let Some(text) = &table.keep_records else { return Ok(Duration::ZERO) };
    let time = values::retention(&text.to_string())
        .map_err(|why| Error::invalid(format!("keep-records: {why}")))?;
    if time > RECORD_KEPT_MAX {
        return Err(Error::invalid("keep-records is at most 366d"));
    }
    Ok(Duration::from_secs(keep_seconds(time).into()))
}

fn actions(
    (address, table): (&Address, &AddressDefinition),
    (name, wanted): (&str, &ScheduleDefinition),
    state: &State,
) -> Result<Vec<ScheduleAction>> {
    let rules = wanted.rules().map_err(Error::invalid)?;
    let given = wanted.template().map_err(Error::invalid)?;
    let has = state.schedules.get(&(address.clone(), name.to_owned()));
    let template = match (given, has) {
        (None, None) => {
            let hint = "add the line `body`, or `body = \"\"` for an empty one; `swarmmq export --bodies` prints those of a cluster";
            return Err(Error::invalid_with("it is new, and the file has no body for it", hint));
        }
        (None, Some(has)) if has.rules == rules => None,
        (_, Some(has)) if has.template.is_none() => {
            let hint =
                "use a keyring with the rule consume for the address, or remove the schedule first";
            return Err(Error::conflict("this keyring cannot read its message", hint));
        }
        (Some(given), Some(has)) if has.rules == rules && has.template.as_ref() == Some(&given) => {
            None
        }
        (given, has) => given.or_else(|| has?.template.clone()),
    };
    let mut actions = Vec::new();
    let is_paused = has.is_some_and(|has| has.is_paused);
    if has.is_some() && !is_paused && wanted.paused == Some(true) {
        actions.push(ScheduleAction::Pause);
    }
    if let Some(template) = template {
        let present = state.tables.addresses.get(address.as_str());
        let tables = || present.into_iter().chain([table]);
        let order = tables().find_map(|it| Order::parse(it.order.as_deref()?));
        let fits = template.delivery.check(order.unwrap_or(Order::Total));
        fits.map_err(|error| Error::invalid(error.to_string()))?;
        if template.key.is_some() && tables().any(|it| it.shards > Some(1)) {
            let message = "an address with several shards takes no ticks that have a key";
            return Err(Error::invalid(message));
        }
        actions.push(ScheduleAction::Set(Box::new(ScheduleChange {
            rules,
            template,
            sender: has.map(|has| has.sender.clone()),
            begins_paused: has.is_none() && wanted.paused == Some(true),
        })));
    }
    if is_paused && wanted.paused == Some(false) {
        actions.push(ScheduleAction::Resume);
    }
    Ok(actions)
}

#[cfg(test)]
#[path = "jobs_tests.rs"]
mod tests;
