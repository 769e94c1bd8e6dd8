//! The subcommands of `schedule`, for the schedules that the cluster keeps.

use std::{fmt, time::Duration};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use swarmmq_client::{Code, NewSchedule, ScheduleInfo, ScheduleState, SwarmMq, WallTime};

use super::ticks::TickArgs;
use crate::support::{
    addresses,
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print, print_line, table},
    parse::{self, rfc3339},
    user_bytes::one_line,
};

/// Subcommands of `schedule`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ScheduleCommand {
    /// Create a schedule that ticks while no client runs, or replace the one with this name
    ///
    /// Options that you leave out get their defaults, also in a schedule that exists.
    Add(Box<AddArgs>),
    /// List schedules with their last and next ticks
    Ls {
        /// Only those of this address
        address: Option<String>,
    },
    /// Leave out the ticks of a schedule until `resume`
    Pause(Named),
    /// Let a paused schedule continue with its next tick
    Resume(Named),
    /// Send the message of a schedule now, also if it is paused; its ticks stay as they are
    Run(Named),
    /// Remove a schedule; the ticks that it has stored stay
    Rm {
        #[command(flatten)]
        named: Named,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Arguments of `schedule add`.
#[derive(Args, Clone)]
pub(super) struct AddArgs {
    /// Name of the schedule in its address, e.g. daily-sales; nodes can read it
    name: String,
    /// Address to send to, e.g. reports
    address: String,
    /// The message
    body: String,
    /// When: five fields as in cron, e.g. '0 9 * * 1-5', or six with the seconds first
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    #[command(flatten)]
    ticks: TickArgs,
    /// How late a tick may come after an outage or a full address; older ones are left out
    /// [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    catch_up: Option<Duration>,
    /// Leave a tick out while the one before it waits or runs
    #[arg(long)]
    skip_overlap: bool,
}

impl AddArgs {
    fn schedule(&self) -> Outcomes<NewSchedule> {
        let message = self.ticks.message(&self.address, &self.body)?;
        let mut schedule =
            NewSchedule::new(&self.name, &self.cron, message).zone(self.ticks.zone());
        if let Some(time) = self.catch_up {
            schedule = schedule.catch_up(time);
        }
        if self.skip_overlap {
            schedule = schedule.skip_overlap();
        }
        schedule.check()?;
        Ok(schedule)
    }
}

impl fmt::Debug for AddArgs {
    /// Omits the body, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

/// One schedule.
#[derive(Args, Clone, Debug)]
pub(super) struct Named {
    /// Name of the schedule, as `schedule ls` prints it
    name: String,
    /// Its address, if several have a schedule with this name
    #[arg(long)]
    address: Option<String>,
}

impl Named {
    async fn find(&self, client: &SwarmMq) -> Outcomes<ScheduleInfo> {
        let mut found = client.schedules(self.address.as_deref()).await?;
        found.retain(|it| it.name.as_ref() == Some(&self.name));
        let name = &self.name;
        if found.len() > 1 {
            let all = Vec::from_iter(found.iter().map(|it| it.address.as_str())).join(", ");
            let message = format!("several addresses have a schedule {name:?}: {all}");
            return Err(Failure::usage(message, "choose one with --address"));
        }
        found.pop().ok_or_else(|| {
            let message = format!("there is no schedule {name:?} that this principal may see");
            Failure::new(1, Code::NoSuchJob.text(), message, "`swarmmq schedule ls` lists them")
        })
    }
}

/// Runs a subcommand of `schedule`.
pub(super) async fn run(command: &ScheduleCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    if let ScheduleCommand::Add(args) = command {
        // Bad input needs no cluster.
        args.schedule()?;
    }
    let client = target.connect(CONNECT_TIME_MAX).await?;
    match command {
        ScheduleCommand::Add(args) => show(&client.set_schedule(&args.schedule()?).await?, as_json),
        ScheduleCommand::Ls { address } => {
            // A wildcard would match nothing.
            address.as_deref().map(addresses::sendable).transpose()?;
            list(&client.schedules(address.as_deref()).await?, as_json);
        }
        ScheduleCommand::Pause(named) | ScheduleCommand::Resume(named) => {
            let address = named.find(&client).await?.address.to_string();
            match command {
                ScheduleCommand::Pause(_) => client.pause_schedule(&address, &named.name).await?,
                _ => client.resume_schedule(&address, &named.name).await?,
            }
            let named = Named { address: Some(address), ..named.clone() };
            show(&named.find(&client).await?, as_json);
        }
        ScheduleCommand::Run(named) => run_now(&client, named, as_json).await?,
        ScheduleCommand::Rm { named, consent } => remove(&client, named, *consent, as_json).await?,
    }
    client.close().await;
    Ok(0)
}

async fn run_now(client: &SwarmMq, named: &Named, as_json: bool) -> Outcomes<()> {
    let ScheduleInfo { address, is_held, .. } = named.find(client).await?;
    if is_held {
        let message = "a process holds this schedule, and only that has its message";
        let hint = format!("send the message with `swarmmq send {address} BODY`");
        return Err(Failure::new(1, Code::NoSuchJob.text(), message, hint));
    }
    let id = client.run_schedule(address.as_str(), &named.name).await?.id.to_string();
    match as_json {
        true => print(&json!({"name": named.name, "address": address.as_str(), "id": id})),
        false => print_line(format!("sent {id} to {address}")),
    }
    Ok(())
}

async fn remove(client: &SwarmMq, named: &Named, consent: Consent, as_json: bool) -> Outcomes<()> {
    let info = named.find(client).await?;
    consent.confirm(format!("remove {}", title(&info))).await?;
    client.remove_schedule(info.address.as_str(), &named.name).await?;
    if info.is_held {
        note("a process that still holds it creates it again: stop that, or pause the schedule");
    }
    let address = info.address.as_str();
    match as_json {
        true => print(&json!({"name": named.name, "address": address, "removed": true})),
        false => print_line(format!("removed {}; its stored ticks stay", title(&info))),
    }
    Ok(())
}

/// Only the readers of its address can see the name of a schedule that a process holds.
fn name(info: &ScheduleInfo) -> String {
    info.name.as_ref().map_or("(encrypted)".to_owned(), |name| one_line(name.as_bytes()))
}

fn title(info: &ScheduleInfo) -> String {
    format!("schedule {} of {}", name(info), info.address)
}

fn sender(info: &ScheduleInfo) -> String {
    info.sender.as_ref().map_or("root".to_owned(), ToString::to_string)
}

/// `None`: it does not tick.
fn next_tick(info: &ScheduleInfo) -> Option<WallTime> {
    matches!(info.state, ScheduleState::Active | ScheduleState::Held).then_some(info.next)
}

fn as_object(info: &ScheduleInfo) -> Value {
    json!({
        "name": info.name,
        "address": info.address.as_str(),
        "cron": info.rules.expression,
        "time_zone": info.rules.zone,
        "catch_up_seconds": info.rules.catch_up.as_secs_f64(),
        "skip_overlap": info.rules.skips_overlap,
        "state": info.state.name(),
        "held": info.is_held,
        "sender": sender(info),
        "last": info.last.map(rfc3339),
        "next": next_tick(info).map(rfc3339),
        "skipped": info.skipped,
        "missed_at": info.missed_at.map(rfc3339),
    })
}

fn show(info: &ScheduleInfo, as_json: bool) {
    if as_json {
        return print(&as_object(info));
    }
    let next = next_tick(info).map(|at| format!("; the next is at {}", rfc3339(at)));
    let (state, next) = (info.state, next.unwrap_or_default());
    print_line(format!("{} is {}: {}{next}", title(info), state.name(), state.meaning()));
}

fn list(all: &[ScheduleInfo], as_json: bool) {
    if as_json {
        return print(&json!({"schedules": Value::from_iter(all.iter().map(as_object))}));
    }
    let time = |time: Option<WallTime>| time.map_or("-".to_owned(), rfc3339);
    let row = |info: &ScheduleInfo| {
        let skipped = (info.skipped > 0).then(|| format!("{} skipped", info.skipped));
        let missed = info.missed_at.map(|at| format!("missed some before {}", rfc3339(at)));
        vec![
            info.address.to_string(),
            name(info),
            one_line(format!("{} {}", info.rules.expression, info.rules.zone).as_bytes()),
            info.state.name().to_owned(),
            time(info.last),
            time(next_tick(info)),
            sender(info),
            Vec::from_iter(skipped.into_iter().chain(missed)).join(", "),
        ]
    };
    let head = ["ADDRESS", "NAME", "WHEN", "STATE", "LAST", "NEXT", "SENDER", "LEFT OUT"];
    table(&head, &Vec::from_iter(all.iter().map(row)));
}
