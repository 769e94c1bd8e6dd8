//! Names and lifetimes of consumer groups, how they are shown, and what creating one would do.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use swarmmq_admin::{
    address::{AddressInfo, GroupInfo},
    group::{Controls, Lifetime},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::{Error, SwarmMq};
use swarmmq_definitions::values::expire_after;
pub(crate) use swarmmq_operate::addresses::group_name as name;
use swarmmq_protocol::{
    error::Code,
    frame::StartAt,
    id::{Address, GroupName},
    time::WallTime,
};

use super::{
    addresses::{self, SoFar, address, count, messages, stored},
    consent::Discard,
    output::{Failure, Outcomes, counted, note, print_line, table},
    parse,
    reasons::unexpected,
};

/// One group in JSON.
#[derive(Serialize)]
pub(crate) struct Group<'a> {
    name: &'a str,
    lag_messages: u64,
    lag_seconds: f64,
    leased: u64,
    dead_lettered: u64,
    consumers: u64,
    /// `permanent`, `temporary` or `idle`.
    lifetime: &'static str,
    /// Time without a consumer after which the group is removed; only with lifetime `idle`.
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_after_seconds: Option<f64>,
    /// Only while it pauses: the end as a time, or `resumed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    paused_until: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    per_key: Option<u32>,
    /// As `--rate` takes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<String>,
    /// Only after disk damage: when the first missing message was stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_missing: Option<String>,
    /// Only while a bound keeps it from beginning new messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    limit_reached: Option<&'static str>,
}

impl<'a> From<&'a GroupInfo> for Group<'a> {
    fn from(info: &'a GroupInfo) -> Self {
        Self {
            name: info.name.as_str(),
            lag_messages: info.lag_messages,
            lag_seconds: info.lag_ms as f64 / 1000.0,
            leased: info.leased,
            dead_lettered: info.dead_lettered,
            consumers: info.consumers,
            lifetime: match info.lifetime {
                Lifetime::Permanent => "permanent",
                Lifetime::Temporary => "temporary",
                Lifetime::Idle(_) => "idle",
            },
            expire_after_seconds: match info.lifetime {
                Lifetime::Idle(idle) => Some(idle.as_secs_f64()),
                _ => None,
            },
            paused_until: info.controls.is_paused(parse::now()).then(|| {
                match info.controls.paused_until {
                    Controls::UNTIL_RESUMED => "resumed".to_owned(),
                    until => parse::rfc3339(until),
                }
            }),
            per_key: Some(info.controls.key_limit).filter(|it| *it > 0),
            rate: Some(info.controls.rate_limit)
                .filter(|it| it.is_limited())
                .map(|it| it.to_string()),
            first_missing: info.first_missing.map(parse::rfc3339),
            limit_reached: info.limit_reached.map(|limit| limit.name()),
        }
    }
}

/// Prints a table of groups.
pub(crate) fn group_table(address: &Address, groups: &[GroupInfo]) {
    let rows: Vec<Vec<String>> = groups
        .iter()
        .map(|group| {
            vec![
                group.name.to_string(),
                group.lag_messages.to_string(),
                parse::age(Duration::from_millis(group.lag_ms)),
                group.leased.to_string(),
                group.dead_lettered.to_string(),
                group.consumers.to_string(),
                match group.lifetime {
                    Lifetime::Permanent => "never".to_owned(),
                    Lifetime::Temporary if group.consumers == 0 => {
                        "soon; if never used, 1 h after creation".to_owned()
                    }
                    Lifetime::Temporary => "after its last consumer leaves".to_owned(),
                    Lifetime::Idle(idle) => {
                        format!("after {} without a consumer", parse::time_span(idle))
                    }
                },
            ]
        })
        .collect();
    table(&["GROUP", "LAG", "OLDEST", "LEASED", "DEAD-LETTERED", "CONSUMERS", "EXPIRES"], &rows);
    for group in groups {
        let controls = group.controls.in_words(parse::now());
        if !controls.is_empty() {
            print_line(format!("group {}: {}", group.name, controls.join(", ")));
        }
        if let Some(limit) = group.limit_reached {
            let (name, meaning, action) = (&group.name, limit.meaning(), limit.action());
            print_line(format!("group {name} begins no new messages: {meaning}\n  next: {action}"));
        }
        if let Some(Failure { message, hint, .. }) =
            stall(address.as_str(), group.name.as_str(), group.lag_messages, group.first_missing)
        {
            print_line(format!("{message}\n  next: {hint}"));
        }
    }
}

/// Where disk damage holds up the delivery to `group`, if it does.
fn stall(address: &str, name: &str, lag: u64, first_missing: Option<WallTime>) -> Option<Failure> {
    let stored_at = first_missing?;
    Some(Failure::new(
        1,
        Code::Corrupt.text(),
        format!(
            "group {name} of {address} has not settled {}, and cannot get all of them: the first that is damaged on disk was stored at {}",
            messages(lag),
            parse::rfc3339(stored_at)
        ),
        format!(
            "if another replica has it, the node is repairing it, and delivers it then. `swarmmq status` says if none has, and what can save it. To give up exactly what is lost: `swarmmq address purge {address} --lost`"
        ),
    ))
}

/// When a new group is removed automatically.
#[derive(Args, Clone, Debug)]
pub(crate) struct LifetimeArgs {
    /// Remove a new group about 20 s after its last consumer has left. As the first group, it takes
    /// stored messages only with --from start
    #[arg(long, conflicts_with = "expire_after")]
    temporary: bool,
    /// Remove a new group after this time without a consumer, e.g. 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = expire_after)]
    expire_after: Option<Duration>,
}

impl LifetimeArgs {
    pub(crate) fn lifetime(&self) -> Lifetime {
        match self.expire_after {
            _ if self.temporary => Lifetime::Temporary,
            Some(idle) => Lifetime::Idle(idle),
            None => Lifetime::Permanent,
        }
    }

    /// Prints what a subscription created, if the address keeps messages for it from now on.
    pub(crate) fn note_created(&self, made: Missing, address: &str, group: &str) {
        if self.lifetime() != Lifetime::Permanent {
            return;
        }
        let made = match made {
            Missing::Permanence => {
                return note(format!(
                    "warning: group {group} of {address} is temporary, so it ends with its messages when its last consumer has left\n  next: to keep it: `swarmmq group set '{address}' {group} --expire-after 0`"
                ));
            }
            _ if address.ends_with('>') => {
                return note(format!(
                    "joined or created group {group} in all addresses below {address}, and shares its messages with its other consumers; new ones get it until `swarmmq group rm '{address}' {group}`"
                ));
            }
            Missing::Group { .. } => format!("created group {group}"),
            Missing::Address => format!("created address {address} and its group {group}"),
        };
        note(format!(
            "{made}: {address} keeps messages for it until `swarmmq group rm {address} {group}`"
        ));
    }
}

/// What a subscription does not find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// With the longest backlog of the address's own groups, in messages.
    Group { backlog: u64 },
    /// The address and the group.
    Address,
    /// The group exists, but it is temporary. A subscription does not change that.
    Permanence,
}

impl Missing {
    /// Prints what a group that was created without a start has passed over.
    pub(crate) fn note_backlog(self, address: &str, group: &str) {
        if let Self::Group { backlog: backlog @ 1.. } = self {
            note(format!(
                "group {group} begins at the end, after the {} that another group has yet to settle\n  next: if it needs earlier messages: `swarmmq group seek {address} {group} --to start`, which also repeats what it has settled by then and is still stored",
                messages(backlog)
            ));
        }
    }
}

/// The groups that an address has for itself: neither those of wildcards, nor temporary ones.
fn own_groups(info: &AddressInfo) -> impl Iterator<Item = &GroupInfo> {
    info.groups.iter().filter(|group| {
        group.lifetime != Lifetime::Temporary && !info.default_groups.contains(&group.name)
    })
}

/// What a subscription to `group` would not find. `None`: nothing, or the cluster did not say.
pub(crate) async fn missing(client: &SwarmMq, address: &str, group: &str) -> Option<Missing> {
    let address = Address::parse_any(address).ok()?;
    match client.admin(AdminRequest::AddressInfo { address }).await {
        Ok(Some(AdminResponse::Address(info))) => {
            let backlog = own_groups(&info).map(|known| known.lag_messages).max().unwrap_or(0);
            match info.groups.iter().find(|known| known.name.as_str() == group) {
                Some(known) => {
                    (known.lifetime == Lifetime::Temporary).then_some(Missing::Permanence)
                }
                None => Some(Missing::Group { backlog }),
            }
        }
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Some(Missing::Address),
        _ => None,
    }
}

/// Says where `group` is held back or has messages left, so that silence is not taken for their
/// end. Returns the first stall at disk damage instead of saying it. Fails unless every shard of
/// the addresses responds.
///
/// * `is_idle`: the caller holds no message, so all leases are those of others, running or lost.
pub(crate) async fn note_waiting(
    client: &SwarmMq,
    addresses: &[String],
    group: &str,
    is_idle: bool,
) -> Result<Option<Failure>, Error> {
    let mut first_stall = None;
    for (address, own) in client.backlogs(addresses, group).await? {
        if is_idle && own.leased > 0 {
            let leased = messages(own.leased);
            note(format!("group {group} of {address} has {leased} leased and not settled"));
        }
        let waiting = own.lag_messages.saturating_sub(own.leased);
        let limits = Controls { paused_until: Controls::default().paused_until, ..own.controls };
        let state = match stall(&address, group, own.lag_messages, own.first_missing) {
            Some(further) if first_stall.is_some() => {
                note(further.message);
                continue;
            }
            Some(stall) => {
                first_stall = Some(stall);
                continue;
            }
            None if own.controls.is_paused(parse::now()) => "is paused, with",
            None if waiting == 0 => continue,
            None if limits != Controls::default() || own.limit_reached.is_some() => {
                "has a limit, and still"
            }
            None => "still has",
        };
        note(format!("group {group} of {address} {state} {} waiting", messages(waiting)));
    }
    Ok(first_stall)
}

/// Fails if a temporary group would use up messages that wait for the first group of an address,
/// unless the user allows that. The group is gone soon, and they would be gone with it.
pub(crate) async fn check_temporary(
    client: &SwarmMq,
    named: &[Address],
    discard: Discard,
) -> Outcomes<()> {
    let unclaimed = client.unclaimed(named).await?;
    let Some(first) = unclaimed.keys().next() else { return Ok(()) };
    let count = messages(unclaimed.values().sum());
    let keepers = match unclaimed.len() {
        1 => format!("{first} keeps for its"),
        all => format!("{all} addresses, such as {first}, keep for their"),
    };
    let action = format!("let a temporary group use up {count} that {keepers} first group");
    discard.allow(action).await.map_err(|mut failure| {
        if failure.code == "would_discard" {
            failure.hint = format!(
                "to look without taking them: `swarmmq recv {first} --peek`; to take them, add --from start"
            );
        }
        failure
    })
}

/// Fails if `group` would be created beside the own groups of an address. The user has named no
/// group, and would leave one behind that keeps every message from then on.
pub(crate) async fn check_unnamed(
    client: &SwarmMq,
    named: &[Address],
    group: &GroupName,
) -> Outcomes<()> {
    let mut addresses = client.matching(named).await?;
    addresses.extend(named.iter().filter(|address| !address.is_wildcard()).cloned());
    for address in addresses {
        let Some(info) = definition(client, &address).await? else { continue };
        let own = Vec::from_iter(own_groups(&info).map(|known| known.name.as_str()));
        let Some(first) = own.first() else { continue };
        if info.groups.iter().any(|known| known.name == *group) {
            continue;
        }
        let noun = if own.len() == 1 { "group" } else { "groups" };
        let own = own.join(", ");
        return Err(Failure::new(
            2,
            "group_needed",
            format!(
                "{address} has the {noun} {own}, and a new group {group} would make it keep every message; nothing was changed"
            ),
            format!(
                "to look without taking anything: `swarmmq recv {address} --peek`; to share the work of a group, add --group {first}; for a further group, add --group {group} or --temporary"
            ),
        ));
    }
    Ok(())
}

/// Fails if a new or shorter idle time would end `group` with messages that wait for a consumer,
/// unless the user allows that.
pub(crate) async fn check_expiry(
    client: &SwarmMq,
    address: &Address,
    group: &GroupName,
    idle: Duration,
    discard: Discard,
) -> Outcomes<()> {
    let info = addresses::info(client, address).await?;
    let Some(known) = info.groups.iter().find(|known| known.name == *group) else { return Ok(()) };
    let ends_sooner = match known.lifetime {
        Lifetime::Permanent => true,
        Lifetime::Temporary => false,
        Lifetime::Idle(present) => idle < present,
    };
    if !ends_sooner || known.consumers > 0 || known.lag_messages == 0 {
        return Ok(());
    }
    let (unread, idle) = (messages(known.lag_messages), parse::time_span(idle));
    let action =
        format!("remove group {group} of {address} with {unread}, after {idle} without a consumer");
    discard.allow(action).await
}

/// The groups that a new `address` would get, each as `GROUP of WILDCARD`.
pub(crate) async fn inherited_by(client: &SwarmMq, address: &Address) -> Outcomes<Vec<String>> {
    let mut all = Vec::new();
    for wildcard in addresses::wildcards(client).await?.iter().filter(|it| it.matches(address)) {
        let groups = definition(client, wildcard).await?.into_iter().flat_map(|info| info.groups);
        all.extend(groups.map(|group| format!("{} of {wildcard}", group.name)));
    }
    Ok(all)
}

/// Settings and groups of `address`, if it exists. They are known also while shards do not respond.
async fn definition(client: &SwarmMq, address: &Address) -> Outcomes<Option<AddressInfo>> {
    match SoFar::of(client, address).await {
        Ok(so_far) => Ok(Some(so_far.info)),
        Err(failure) if failure.code == Code::NoSuchAddress.text() => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Names the groups of the dead-letter queue that may not have read the `selected` dead letters.
pub(crate) async fn note_unread(client: &SwarmMq, of: &str, selected: u64) -> Outcomes<()> {
    let queue = address(of)?.base().dead_letter();
    let Some(queue) = queue.filter(|_| selected > 0) else { return Ok(()) };
    let response = client.admin(AdminRequest::GroupList { address: queue.clone() }).await?;
    let Some(AdminResponse::Groups(groups)) = response else { return Err(unexpected()) };
    for group in groups.iter().filter(|group| group.lag_messages > group.leased) {
        let unread = counted(selected.min(group.lag_messages - group.leased), "dead letter");
        note(format!("this takes up to {unread} from group {} of {queue}, unread", group.name));
    }
    Ok(())
}

/// Fails if the first group of an address would begin behind stored messages, unless the user
/// allows that. No group would want these messages, so they would be deleted.
pub(crate) async fn check_start(
    client: &SwarmMq,
    address: &Address,
    group: &GroupName,
    start: Option<StartAt>,
    discard: Discard,
) -> Outcomes<()> {
    let Some(start) = start.filter(|start| *start != StartAt::Oldest) else { return Ok(()) };
    if address.is_wildcard() {
        for address in client.matching(std::slice::from_ref(address)).await? {
            Box::pin(check_start(client, &address, group, Some(start), discard)).await?;
        }
        return Ok(());
    }
    note_lost_history(client, address, Some(start)).await?;
    if !definition(client, address).await?.is_some_and(|info| info.groups.is_empty()) {
        return Ok(());
    }
    let info = addresses::info(client, address).await?;
    // Delayed messages take their places later, so no start skips them.
    let stored = stored(&info).saturating_sub(info.delayed);
    let (bound, skipped) = match count(client, seek_request(address, group, start, true)).await {
        Ok(ahead) => ("", stored.saturating_sub(ahead)),
        // Counting from a position needs the right to administer the address.
        Err(failure) if failure.code == Code::NotAllowed.text() => ("up to ", stored),
        // Another process has created the first group meanwhile.
        Err(failure) if failure.code == Code::NoSuchGroup.text() => return Ok(()),
        Err(failure) => return Err(failure),
    };
    if skipped == 0 {
        return Ok(());
    }
    let skipped = messages(skipped);
    discard.allow(format!("skip {bound}{skipped} that {address} keeps for its first group")).await
}

/// Says so if `start` is a time from which the address no longer keeps settled messages.
pub(crate) async fn note_lost_history(
    client: &SwarmMq,
    address: &Address,
    start: Option<StartAt>,
) -> Outcomes<()> {
    let Some(StartAt::Time(time)) = start else { return Ok(()) };
    let Some(info) = definition(client, address).await? else { return Ok(()) };
    let min_age = info.settings.min_age.unwrap_or_default();
    if info.groups.is_empty() || time.plus(min_age) >= parse::now() {
        return Ok(());
    }
    let kept = match min_age.is_zero() {
        true => "no history".to_owned(),
        false => format!("a history of only {}", parse::time_span(min_age)),
    };
    note(format!(
        "{address} keeps {kept} (--min-age): what all groups have settled before that is gone"
    ));
    Ok(())
}

/// Warns a follower whose messages are deleted as soon as the groups have settled them.
pub(crate) async fn note_no_history(client: &SwarmMq, address: &Address) -> Outcomes<()> {
    let Some(info) = definition(client, address).await? else { return Ok(()) };
    if !info.groups.is_empty() && info.settings.min_age.unwrap_or_default().is_zero() {
        note(format!(
            "{address} keeps no history (--min-age), so this ends when its groups are faster"
        ));
    }
    Ok(())
}

pub(crate) fn seek_request(
    address: &Address,
    group: &GroupName,
    start: StartAt,
    dry_run: bool,
) -> AdminRequest {
    AdminRequest::GroupSeek { address: address.clone(), group: group.clone(), start, dry_run }
}
