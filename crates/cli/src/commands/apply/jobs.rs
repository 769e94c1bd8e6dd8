//! Schedules, and the times for which addresses keep records: reads them, and runs their steps.

use std::{collections::BTreeMap, time::Duration};

use futures_util::TryStreamExt;
use serde_json::json;
use swarmmq_client::{Address, Code, Error, Message, NewSchedule, ScheduleState, SwarmMq};
use swarmmq_definitions::{
    Definitions, PresentSchedule, ScheduleAction, ScheduleChange, State, Step, Template,
};
use swarmmq_operate::templates::sender_of;
use swarmmq_protocol::time::format_duration;

use crate::support::{
    definitions::StepContext,
    output::{Failure, Outcomes, print, print_line},
    pipeline::pipelined,
};

/// What a schedule that is to begin paused has until its pause: one tick in four years.
const RARE_TICKS: &str = "0 0 29 2 *";

/// Whose messages are decrypted.
#[derive(Clone, Copy)]
pub(super) enum Messages<'a> {
    None,
    /// One that cannot be read is a failure.
    All,
    /// Those that the plan for this file may depend on, as far as they can be read.
    Of(&'a Definitions),
}

/// Adds what the principal sees. Before data format 4 there is nothing.
pub(super) async fn add(client: &SwarmMq, state: &mut State, opened: Messages<'_>) -> Outcomes<()> {
    let is_required = matches!(opened, Messages::Of(file) if file.has_jobs());
    let kept = match client.kept_records().await {
        Err(Error::Failed { code: Code::Version, .. }) if !is_required => return Ok(()),
        kept => kept?,
    };
    for (address, time) in kept {
        state.add_kept_records(address, time);
    }
    let all = client.schedules(None).await?.into_iter().filter(|it| !it.is_held);
    let requests =
        all.filter_map(|info| Some((info.name.clone()?, info))).map(async |(name, info)| {
            let template = template_of(client, &info.address, &name, opened).await?;
            let (sender, is_paused) =
                (sender_of(&info).into(), info.state == ScheduleState::Paused);
            let schedule = PresentSchedule { rules: info.rules, is_paused, sender, template };
            Outcomes::Ok((info.address, name, schedule))
        });
    let found: Vec<(Address, String, PresentSchedule)> = pipelined(requests).try_collect().await?;
    for (address, name, schedule) in found {
        state.add_schedule(address, name, schedule);
    }
    Ok(())
}

async fn template_of(
    client: &SwarmMq,
    address: &Address,
    name: &str,
    opened: Messages<'_>,
) -> Outcomes<Option<Template>> {
    let is_optional = match opened {
        Messages::All => false,
        Messages::Of(file) if file.has_schedule(address, name) => true,
        Messages::Of(_) | Messages::None => return Ok(None),
    };
    let Message { key, headers, body, delivery, .. } = match client
        .schedule(address.as_str(), name)
        .await
    {
        Ok(schedule) => schedule.message,
        Err(Error::Open { .. } | Error::Failed { code: Code::NotAllowed, .. }) if is_optional => {
            return Ok(None);
        }
        Err(error) => return Err(about(address, name, error)),
    };
    let headers = headers.into_iter().map(|(name, value)| (name, value.into())).collect();
    Ok(Some(Template { key: key.map(Into::into), headers, body: body.into(), delivery }))
}

fn about(address: &Address, name: &str, error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure { message: format!("schedule {name} of {address}: {}", failure.message), ..failure }
}

fn schedule_of(address: &Address, name: &str, change: &ScheduleChange) -> NewSchedule {
    let Template { key, headers, body, delivery } = change.template.clone();
    let mut message = Message::new(address.as_str(), body);
    message.key = key.map(Into::into);
    message.headers = headers.into_iter().map(|(name, value)| (name, value.into())).collect();
    message.delivery = delivery;
    let mut schedule = NewSchedule::new(name, "", message);
    schedule.rules = change.rules.clone();
    schedule
}

/// Refuses the schedules of `steps` that this principal could not set, before any step runs.
pub(super) async fn check(client: &SwarmMq, steps: &[Step]) -> Outcomes<()> {
    for step in steps {
        let Step::Schedule(address, name, ScheduleAction::Set(change)) = step else { continue };
        schedule_of(address, name, change).check().map_err(|it| about(address, name, it))?;
        let keys = client.keys().await?;
        let (code, message) = if keys.scheme() < 2 {
            (Code::Version, "it needs key scheme 2\nnext: `swarmmq access upgrade`".to_owned())
        } else if !keys.can_seal(address) {
            (Code::NotAllowed, format!("{} needs publish:{address}", keys.keyring().principal()))
        } else {
            continue;
        };
        return Err(about(address, name, Error::Failed { code, message }));
    }
    Ok(())
}

/// Takes the removals of schedules out of `steps` that belong to others: the principal only
/// observes their addresses.
pub(super) async fn keep_foreign(client: &SwarmMq, steps: &mut Vec<Step>) -> Outcomes<()> {
    if !steps.iter().any(|step| matches!(step, Step::Schedule(_, _, ScheduleAction::Remove))) {
        return Ok(());
    }
    let keys = client.keys().await?;
    let own = keys.keyring().private_key().public();
    steps.retain(|step| match step {
        Step::Schedule(address, _, ScheduleAction::Remove) => {
            keys.is_administrator(&own, address.as_str())
        }
        _ => true,
    });
    Ok(())
}

/// What the commands of `steps` do not show, by those commands.
pub(super) async fn remarks(
    client: &SwarmMq,
    steps: &[Step],
) -> Outcomes<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for step in steps {
        let Step::Schedule(_, _, ScheduleAction::Set(change)) = step else { continue };
        let keys = client.keys().await?;
        let new = keys.keyring().principal();
        let remark = match &change.sender {
            Some(old) if old != new => format!("its sender changes from {old} to {new}"),
            _ if change.begins_paused => "it begins paused".to_owned(),
            _ => continue,
        };
        all.insert(step.to_string(), remark);
    }
    Ok(all)
}

/// Runs a step for the records of an address.
pub(crate) async fn keep_records(
    address: &Address,
    time: Duration,
    context: &StepContext,
) -> Outcomes<()> {
    context.client.keep_records(address.as_str(), time).await?;
    let time = format_duration(time);
    match context.as_json {
        true => print(&json!({"address": address.as_str(), "keep_records": time})),
        false => print_line(format!("{address} keeps the records of new messages for {time}")),
    }
    Ok(())
}

/// Runs a step for a schedule.
pub(crate) async fn change_schedule(
    (address, name): (&Address, &str),
    action: &ScheduleAction,
    context: &StepContext,
) -> Outcomes<()> {
    let (client, at) = (&context.client, address.as_str());
    let done = match action {
        ScheduleAction::Set(change) => {
            let schedule = schedule_of(address, name, change);
            // Only a schedule that exists can be paused, and it must not tick before that.
            if change.begins_paused {
                let mut idle = schedule.clone();
                idle.rules.expression = RARE_TICKS.to_owned();
                client.set_schedule(&idle).await?;
                client.pause_schedule(at, name).await?;
            }
            client.set_schedule(&schedule).await.map(|_| "set")
        }
        ScheduleAction::Pause => client.pause_schedule(at, name).await.map(|()| "paused"),
        ScheduleAction::Resume => client.resume_schedule(at, name).await.map(|()| "resumed"),
        ScheduleAction::Remove => client.remove_schedule(at, name).await.map(|()| "removed"),
    }?;
    match context.as_json {
        true => print(&json!({"address": at, "schedule": name, "changed": done})),
        false => print_line(format!("schedule {name} of {address}: {done}")),
    }
    Ok(())
}
