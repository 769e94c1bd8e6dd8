//! `group`: creates, lists, moves, pauses, limits and removes the groups of an address, and shows
//! their lag and consumers.

use std::time::Duration;

use clap::Subcommand;
use futures_util::TryStreamExt;
use serde::Serialize;
use serde_json::json;
use swarmmq_admin::{
    address::{AddressInfo, GroupInfo},
    group::{ConsumerInfo, ControlChange, GroupRequest, Lifetime},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::{Error, SwarmMq};
use swarmmq_definitions::{GroupAction, values::expire_after};
use swarmmq_protocol::{
    error::Code,
    frame::StartAt,
    id::{Address, GroupName},
};

use crate::support::{
    addresses::{self, Removal, SoFar, address, conclude_without, messages, note_wildcard, remove},
    consent::{Consent, Discard},
    definitions::StepContext,
    discover::{CONNECT_TIME_MAX, Target},
    groups::{
        Group, LifetimeArgs, check_expiry, check_start, check_temporary, group_table, missing,
        name, note_lost_history, seek_request,
    },
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    pipeline::pipelined,
    reasons::unexpected,
};

/// Subcommands of `group`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a group before its first consumer
    ///
    /// The address keeps messages for the group from then on. Without --temporary or
    /// --expire-after, it does so until `swarmmq group rm`.
    Create {
        /// Name of the address, which is created if it does not exist; or 'shop.>' for all below
        /// shop, also future ones
        address: String,
        /// Name of the group
        group: String,
        /// First message of the group: start, end, a time (2026-01-31T12:00:00Z, seconds since
        /// 1970, -1h), POSITION or after:POSITION; by default the first group of an address's own
        /// begins at the oldest message, later groups at the end
        #[arg(long, value_name = "WHERE", allow_hyphen_values = true, value_parser = parse::start)]
        from: Option<StartAt>,
        /// With a wildcard: leave the addresses that exist as they are
        #[arg(long, conflicts_with = "from")]
        future_only: bool,
        #[command(flatten)]
        lifetime: LifetimeArgs,
        #[command(flatten)]
        discard: Discard,
    },
    /// Show the lag of a group and its consumers: principal, source address, connected since
    Info {
        /// Name of the address
        address: String,
        /// Name of the group
        group: String,
    },
    /// List the groups of an address and their lag
    Ls {
        /// Name of the address
        address: String,
    },
    /// Move a group forwards or backwards in the address
    Seek {
        /// Name of the address
        address: String,
        /// Name of the group
        group: String,
        /// Its next message: start, end, a time (2026-01-31T12:00:00Z, seconds since 1970, -1h),
        /// POSITION or after:POSITION
        #[arg(long = "to", alias = "from", value_name = "WHERE", allow_hyphen_values = true, value_parser = parse::start)]
        to: StartAt,
        /// Only count the messages; change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        discard: Discard,
    },
    /// Stop the deliveries to a group; consumers keep what they hold, and no attempt is used up
    Pause {
        #[command(flatten)]
        names: Names,
        /// Resume by itself after this time, also if the group was paused for longer
        #[arg(long = "for", value_name = "DURATION", value_parser = parse::retention)]
        time: Option<Duration>,
    },
    /// End the pause of a group
    Resume(Names),
    /// Limit the deliveries to a group, or change when it expires
    #[command(group = clap::ArgGroup::new("limit").required(true).multiple(true))]
    Set {
        #[command(flatten)]
        names: Names,
        /// Most deliveries in any such period, to all consumers together: 100 (a second), 12/min,
        /// 1/5s; 0: no limit. Each of N shards has 1/N of it, and its own spacing
        #[arg(long, value_name = "N[/PERIOD]", group = "limit")]
        rate: Option<swarmmq_admin::rate::Rate>,
        /// Most messages of one key that are leased at a time; with the orders total and key, to
        /// one consumer and in order. 0: one with order key, and otherwise no limit
        #[arg(long, value_name = "N", group = "limit")]
        per_key: Option<u32>,
        /// Remove the group after this time without a consumer; 0: never. With a wildcard: in
        /// future addresses
        #[arg(long, value_name = "DURATION", group = "limit", value_parser = lifetime)]
        expire_after: Option<Lifetime>,
        #[command(flatten)]
        discard: Discard,
    },
    /// Remove a group
    Rm {
        /// Name of the address
        address: String,
        /// Name of the group
        group: String,
        /// Only count the messages; change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// One group of an address.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Names {
    /// Name of the address
    address: String,
    /// Name of the group
    group: String,
}

fn lifetime(text: &str) -> Result<Lifetime, String> {
    match parse::retention(text)? {
        Duration::ZERO => Ok(Lifetime::Permanent),
        _ => expire_after(text).map(Lifetime::Idle),
    }
}

/// Connects, and does what [`change_controls`] does.
async fn control(
    target: &Target,
    names: &Names,
    change: ControlChange,
    discard: Discard,
    as_json: bool,
) -> Outcomes<()> {
    let address = address(&names.address)?;
    let group = name(&names.group)?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    change_controls(&client, &address, &group, change, discard, as_json).await?;
    client.close().await;
    Ok(())
}

/// Changes the pause, the limits or the lifetime of a group, and prints what holds afterwards.
async fn change_controls(
    client: &SwarmMq,
    address: &Address,
    group: &GroupName,
    change: ControlChange,
    discard: Discard,
    as_json: bool,
) -> Outcomes<()> {
    if let Some(Lifetime::Idle(idle)) = change.lifetime {
        check_expiry(client, address, group, idle, discard).await?;
    }
    client.control_group(address.as_str(), group.as_str(), change).await?;
    let AddressInfo { groups, shards, .. } = SoFar::of(client, address).await?.info;
    let found = groups.iter().find(|info| info.name == *group);
    let found = found.ok_or(Error::Failed { code: Code::NoSuchGroup, message: String::new() })?;
    let mut words = found.controls.in_words(parse::now());
    words.extend(change.lifetime.map(|lifetime| match lifetime {
        Lifetime::Idle(time) => {
            format!("expires after {} without a consumer", parse::time_span(time))
        }
        _ => "does not expire".to_owned(),
    }));
    match words.join(", ") {
        _ if as_json => print(&json!({"address": address.as_str(), "group": Group::from(found)})),
        none if none.is_empty() => {
            print_line(format!("group {group} of {address}: not paused, no limits"))
        }
        words => print_line(format!("group {group} of {address}: {words}")),
    }
    if found.controls.rate_limit.is_limited() && shards.len() > 1 {
        let count = shards.len();
        note(format!(
            "each of its {count} shards has 1/{count} of that rate, and all can deliver at once"
        ));
    }
    Ok(())
}

#[derive(Serialize)]
struct ConsumerLine {
    principal: String,
    source: String,
    node: u16,
    since: String,
    /// Messages delivered to it and not settled yet.
    held: u64,
    /// Messages delivered to it per second, averaged over the last 10 to 20 s.
    rate: f64,
}

impl From<&ConsumerInfo> for ConsumerLine {
    fn from(info: &ConsumerInfo) -> Self {
        Self {
            principal: info.principal.clone(),
            source: info.source.to_string(),
            node: info.node.0,
            since: parse::rfc3339(info.since),
            held: info.held,
            rate: info.rate_thousandths as f64 / 1000.0,
        }
    }
}

/// Prints a group and its consumers on all nodes.
async fn info(
    client: &SwarmMq,
    address: &Address,
    group: &GroupName,
    as_json: bool,
) -> Outcomes<()> {
    let response = client.admin(AdminRequest::GroupList { address: address.clone() }).await?;
    let Some(AdminResponse::Groups(groups)) = response else { return Err(unexpected()) };
    let Some(found) = groups.into_iter().find(|info| info.name == *group) else {
        return Err(Error::Failed { code: Code::NoSuchGroup, message: String::new() }.into());
    };
    let request = GroupRequest::Consumers { address: address.clone(), group: group.clone() };
    let Some(AdminResponse::Consumers(all)) = client.admin(AdminRequest::Group(request)).await?
    else {
        return Err(unexpected());
    };
    let consumers: Vec<ConsumerLine> = all.consumers.iter().map(ConsumerLine::from).collect();
    let silent: Vec<u16> = all.silent.iter().map(|node| node.0).collect();
    if as_json {
        let group = Group::from(&found);
        print(&json!({
            "address": address.as_str(), "group": group, "consumers": consumers, "silent_nodes": silent,
        }));
        return Ok(());
    }
    let is_pulled = found.consumers > 0;
    group_table(address, &[found]);
    note_wildcard(address);
    if consumers.is_empty() {
        print_line(if is_pulled {
            "no subscribed consumers; clients that pull are not listed"
        } else {
            "no consumers"
        });
    } else {
        let rows: Vec<Vec<String>> = consumers
            .into_iter()
            .map(|line| {
                let rate = format!("{:.1}/s", line.rate);
                let (node, held) = (line.node.to_string(), line.held.to_string());
                vec![line.principal, line.source, node, line.since, held, rate]
            })
            .collect();
        table(&["PRINCIPAL", "SOURCE", "NODE", "SINCE", "HELD", "RATE"], &rows);
    }
    if !silent.is_empty() {
        note(format!("nodes {silent:?} did not respond; the group may have more consumers there"));
    }
    Ok(())
}

/// The groups of an address, for a remark on a change that has succeeded. So a failure is only a
/// note: as an error, it would deny that change (promise P8).
async fn groups_afterwards(client: &SwarmMq, address: &Address) -> Option<Vec<GroupInfo>> {
    let why = match client.admin(AdminRequest::GroupList { address: address.clone() }).await {
        Ok(Some(AdminResponse::Groups(groups))) => return Some(groups),
        Ok(_) => unexpected().message,
        Err(error) => error.code().to_owned(),
    };
    note(format!("that is done, but the groups of {address} cannot be listed now ({why})"));
    None
}

/// Prints a note if the removed group was the last one. Its messages then stay for the next group.
async fn note_if_last(client: &SwarmMq, address: &Address) {
    if groups_afterwards(client, address).await.is_some_and(|groups| groups.is_empty()) {
        note(format!(
            "this was the last group: {address} keeps its messages for the next one\n  next: `swarmmq address purge {address}` deletes them"
        ));
    }
}

fn note_if_wildcard(address: &Address, group: &GroupName) {
    if address.is_wildcard() {
        note(format!(
            "this concerns future addresses; existing ones keep the group and its messages\n  next: `swarmmq group rm ADDRESS {group}` for each"
        ));
    }
}

async fn create_noting_backlog(
    client: &SwarmMq,
    (of, name): (&Address, &GroupName),
    start: Option<StartAt>,
    lifetime: Lifetime,
) -> Result<(), Error> {
    let missing =
        if start.is_none() { missing(client, of.as_str(), name.as_str()).await } else { None };
    let request =
        GroupRequest::Create { address: of.clone(), group: name.clone(), start, lifetime };
    client.admin(AdminRequest::Group(request)).await?;
    missing.inspect(|missing| missing.note_backlog(of.as_str(), name.as_str()));
    Ok(())
}

/// The failure of a wildcard's group at one address, with what stays of it (promise P8).
fn stopped_at(
    address: &Address,
    (wildcard, group): (&Address, &GroupName),
    error: Error,
) -> Failure {
    let failure = Failure::from(error);
    Failure {
        message: format!(
            "stopped at {address}: {}; the addresses before it and future ones of {wildcard} keep messages for {group}",
            failure.message
        ),
        hint: format!(
            "{}; then repeat this command, or give up with `swarmmq group rm '{wildcard}' {group}`",
            failure.hint
        ),
        ..failure
    }
}

/// A group to create.
#[derive(Clone, Copy)]
struct NewGroup<'a> {
    address: &'a Address,
    group: &'a GroupName,
    start: Option<StartAt>,
    is_future_only: bool,
    lifetime: Lifetime,
}

/// Gives the group of a wildcard to one address below it.
async fn create_below(client: &SwarmMq, new: NewGroup<'_>, address: Address) -> Outcomes<()> {
    let NewGroup { address: wildcard, group, start, lifetime, .. } = new;
    let create = |start| create_noting_backlog(client, (&address, group), start, lifetime);
    let result = match create(start).await {
        // Without a start, only another lifetime is refused.
        Err(error) if error.code() == Code::Exists.text() => create(None).await,
        result => result,
    };
    if let Err(Error::Failed { code: Code::Exists, .. }) = result {
        note(format!(
            "{address} keeps its own group {group}, which has another lifetime; if that one ends, the wildcard does not replace it\n  next: `swarmmq group ls {address}`"
        ));
        return Ok(());
    }
    result.map_err(|error| stopped_at(&address, (wildcard, group), error))
}

async fn create(
    client: &SwarmMq,
    new: NewGroup<'_>,
    discard: Discard,
    as_json: bool,
) -> Outcomes<()> {
    let NewGroup { address, group, start, is_future_only, lifetime } = new;
    let named = std::slice::from_ref(address);
    check_start(client, address, group, start, discard).await?;
    let reaches_messages = !(is_future_only && address.is_wildcard());
    if lifetime == Lifetime::Temporary && start.is_none() && reaches_messages {
        check_temporary(client, named, discard).await?;
    }
    let own_start = start.filter(|_| !address.is_wildcard());
    create_noting_backlog(client, (address, group), own_start, lifetime).await?;
    if !is_future_only {
        let below = client.matching(named).await?.into_iter();
        let creations = below.map(|address| create_below(client, new, address));
        pipelined(creations).try_collect::<()>().await?;
    }
    if as_json {
        print(&json!({"address": address.as_str(), "group": group.as_str()}));
        return Ok(());
    }
    print_line(match is_future_only && address.is_wildcard() {
        true => format!(
            "future addresses of {address} get group {group}; this adds it to none that exists"
        ),
        false => format!("{address} keeps messages for group {group}"),
    });
    if address.is_wildcard() {
        note(format!(
            "new addresses there begin with {group}, and keep a message only until their groups have settled it"
        ));
    }
    if matches!(own_start, Some(StartAt::Oldest))
        && let Some(groups) = groups_afterwards(client, address).await
        && groups.iter().any(|info| info.name == *group && info.lag_messages == 0)
    {
        note("no message is ready for it yet");
    }
    Ok(())
}

/// Moves a group, unless that skips unread messages without the user's permission.
async fn seek(
    client: &SwarmMq,
    (address, group): (&Address, &GroupName),
    to: StartAt,
    (dry_run, discard): (bool, Discard),
    as_json: bool,
) -> Outcomes<()> {
    note_lost_history(client, address, Some(to)).await?;
    let info = addresses::info(client, address).await?;
    // Second, so that messages which arrive between the two counts do not count as skipped.
    let Some(AdminResponse::Count { messages: ahead, skipped: Some(skipped) }) =
        client.admin(seek_request(address, group, to, true)).await?
    else {
        return Err(unexpected());
    };
    let Some(before) = info.groups.iter().find(|info| info.name == *group) else {
        return Err(Error::Failed { code: Code::NoSuchGroup, message: String::new() }.into());
    };
    let skip = format!("skip {} that group {group} has not settled", messages(skipped));
    let unsettled_ahead = before.lag_messages.saturating_sub(skipped);
    if let more @ 1.. = ahead.saturating_sub(unsettled_ahead) {
        note(format!(
            "this seek includes about {} that the group has settled or skipped before",
            messages(more)
        ));
    }
    if info.delayed > 0 {
        note(format!("no seek skips what is not due yet: {}", messages(info.delayed)));
    }
    if !dry_run {
        if skipped > 0 {
            discard.allow(skip.clone()).await?;
        }
        client.admin(seek_request(address, group, to, false)).await?;
    }
    if as_json {
        print(&json!({
            "address": address.as_str(), "group": group.as_str(), "messages": ahead,
            "skipped": skipped, "dry_run": dry_run,
        }));
    } else if dry_run {
        let skip = if skipped > 0 { format!("; this would {skip}") } else { String::new() };
        let ahead = messages(ahead);
        print_line(format!(
            "dry run: group {group} of {address} would have {ahead} to receive{skip}"
        ));
    } else {
        print_line(format!(
            "moved group {group} of {address}: it has {} to receive",
            messages(ahead)
        ));
    }
    Ok(())
}

/// Runs `group`.
#[expect(clippy::too_many_lines, reason = "a table with one arm for each subcommand")]
pub(crate) async fn run(command: &GroupCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        GroupCommand::Create { address: of, group, from, future_only, lifetime, discard } => {
            let (address, group) = (address(of)?, name(group)?);
            let client = target.connect(CONNECT_TIME_MAX).await?;
            let new = NewGroup {
                address: &address,
                group: &group,
                start: *from,
                is_future_only: *future_only,
                lifetime: lifetime.lifetime(),
            };
            create(&client, new, *discard, as_json).await?;
            client.close().await;
        }
        GroupCommand::Info { address: of, group } => {
            let (address, group) = (address(of)?, name(group)?);
            let client = target.connect(CONNECT_TIME_MAX).await?;
            info(&client, &address, &group, as_json).await?;
            client.close().await;
        }
        GroupCommand::Ls { address: of } => {
            let address = address(of)?;
            let client = target.connect(CONNECT_TIME_MAX).await?;
            let SoFar { info: AddressInfo { groups, .. }, silent } =
                SoFar::of(&client, &address).await?;
            if as_json {
                let list: Vec<Group<'_>> = groups.iter().map(Group::from).collect();
                let mut object = json!({"address": address.as_str(), "groups": list});
                if !silent.is_empty() {
                    object["silent_shards"] = json!(silent);
                }
                print(&object);
            } else {
                group_table(&address, &groups);
            }
            note_wildcard(&address);
            client.close().await;
            return Ok(conclude_without(&silent));
        }
        GroupCommand::Seek { address: of, group, to, dry_run, discard } => {
            let (address, group) = (address(of)?, name(group)?);
            let client = target.connect(CONNECT_TIME_MAX).await?;
            seek(&client, (&address, &group), *to, (*dry_run, *discard), as_json).await?;
            client.close().await;
        }
        GroupCommand::Pause { names, time } => {
            if *time == Some(Duration::ZERO) {
                let hint =
                    "leave out --for to pause without an end; `swarmmq group resume` ends a pause";
                return Err(Failure::usage("--for 0 could mean no pause, or no end", hint));
            }
            let pause_ms = Some(time.map_or(u64::MAX, |time| (time.as_millis() as u64).max(1)));
            let change = ControlChange { pause_ms, ..Default::default() };
            control(target, names, change, Discard::default(), as_json).await?;
        }
        GroupCommand::Resume(names) => {
            let change = ControlChange { pause_ms: Some(0), ..Default::default() };
            control(target, names, change, Discard::default(), as_json).await?;
        }
        GroupCommand::Set { names, rate, per_key, expire_after, discard } => {
            let change = ControlChange {
                pause_ms: None,
                key_limit: *per_key,
                rate_limit: *rate,
                lifetime: *expire_after,
            };
            control(target, names, change, *discard, as_json).await?;
        }
        GroupCommand::Rm { address: of, group, dry_run, consent } => {
            let (address, group) = (address(of)?, name(group)?);
            let client = target.connect(CONNECT_TIME_MAX).await?;
            remove_group(&client, &address, &group, *dry_run, *consent, as_json).await?;
            client.close().await;
        }
    }
    Ok(0)
}

async fn remove_group(
    client: &SwarmMq,
    address: &Address,
    group: &GroupName,
    dry_run: bool,
    consent: Consent,
    as_json: bool,
) -> Outcomes<()> {
    let mut target = format!("group {group} of {address}, with {{}} to receive");
    if address.is_wildcard() {
        target += " (the addresses below it keep theirs)";
    }
    let mut what = json!({"address": address.as_str(), "group": group.as_str()});
    if let delayed @ 1.. = addresses::info(client, address).await?.delayed {
        target += &format!(" and {delayed} not due yet");
        what["delayed"] = delayed.into();
    }
    let request = |dry_run| AdminRequest::GroupRemove {
        address: address.clone(),
        group: group.clone(),
        dry_run,
    };
    let removal = Removal { target, line: what, dead_letters: 0 };
    let waited = remove(client, as_json, removal, request, (dry_run, consent)).await?;
    if waited > 0 && !dry_run {
        note_if_last(client, address).await;
    }
    note_if_wildcard(address, group);
    Ok(())
}

/// Runs a step of `apply`.
pub(crate) async fn run_step(
    address: &Address,
    group: &GroupName,
    action: &GroupAction,
    context: &StepContext,
) -> Outcomes<()> {
    let StepContext { client, discard, as_json, .. } = context;
    match action {
        GroupAction::Create { from, expire_after, future_only } => {
            let new = NewGroup {
                address,
                group,
                start: from.as_ref().map(|from| from.at),
                is_future_only: *future_only,
                lifetime: expire_after.map_or(Lifetime::Permanent, Lifetime::Idle),
            };
            match create(client, new, *discard, *as_json).await {
                // A consumer has created it since the plan. Its lifetime must still fit.
                Err(failure) if failure.code == Code::Exists.text() => {
                    create(client, NewGroup { start: None, ..new }, *discard, *as_json).await
                }
                result => result,
            }
        }
        GroupAction::Set(change) => {
            change_controls(client, address, group, *change, *discard, *as_json).await
        }
        GroupAction::Remove => {
            remove_group(client, address, group, false, Consent::GIVEN, *as_json).await
        }
    }
}
