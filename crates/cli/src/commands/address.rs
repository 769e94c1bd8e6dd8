//! `address`: creates, lists, changes, moves, purges and removes addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use swarmmq_admin::{
    address::{AddressInfo, Settings},
    own_settings::{OwnSettingsChange, SettingNames},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::{AddressJobs, Error, SwarmMq};
use swarmmq_definitions::{
    AddressAction,
    address_settings::{attempts_text, expired_text, names, options},
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, ShardId},
    job::keep_seconds,
    order::Order,
};

use crate::support::{
    address_change::{Change, parse_reset},
    address_jobs,
    address_settings::SettingArgs,
    addresses::{
        Removal, SoFar, address, conclude_without, dead_letter_count, info, messages,
        note_wildcard, remove, sendable, wildcards,
    },
    consent::{Consent, Discard},
    definitions::StepContext,
    discover::{CONNECT_TIME_MAX, Target},
    groups::{Group, group_table},
    output::{Failure, Outcomes, counted, note, print, print_line, table},
    own_settings::{self, InheritArgs},
    parse,
    reasons::unexpected,
};

/// Concurrent requests of `address ls --sort`, which asks for every address.
const CONCURRENT_REQUESTS: usize = 16;

/// Subcommands of `address`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AddressCommand {
    /// Create an address; succeeds if it exists with the same order
    Create {
        /// Name of the address, e.g. shop.orders
        address: String,
        /// Order of deliveries: total, key or none; it cannot be changed later
        #[arg(long, default_value = "total", value_parser = parse::order)]
        order: Order,
        /// Number of shards, for an address of order key or none that outgrows one leader. Each is
        /// a queue of its own; it cannot be changed later [default: 1]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        shards: Option<u32>,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        inherit: InheritArgs,
    },
    /// List addresses
    Ls {
        /// Show the backlog of each address, the largest first: bytes or messages
        #[arg(long, value_name = "BY")]
        sort: Option<SortBy>,
    },
    /// Show the shards, groups and settings of an address
    Info {
        /// Name of the address
        address: String,
    },
    /// Change the settings of an address
    Set {
        /// Name of the address; or 'shop.>' for all below shop, also future ones
        address: String,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        inherit: InheritArgs,
        /// Return this setting, such as `lease`, to its default: that of the nearest wildcard that
        /// has it, if any; may be repeated
        #[arg(long, value_name = "SETTING")]
        reset: Vec<String>,
        /// With a wildcard: leave the addresses that exist as they are
        #[arg(long)]
        future_only: bool,
        #[command(flatten)]
        discard: Discard,
        #[arg(long, hide = true)]
        shards: Option<String>,
    },
    /// Move an empty address to another shard, to part it from a busy one
    ///
    /// Its producers pause while its groups get up to 2 s to settle what is stored. If a message or
    /// a dead letter is left then, the address stays where it is.
    Move {
        /// Name of the address
        address: String,
        /// Number of the new shard [default: the one with the least load]
        #[arg(long, value_name = "SHARD")]
        to: Option<u32>,
        /// Only say where it would go, and how many messages its groups would have to settle
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete an address with its messages, groups and dead letters
    Rm {
        /// Name of the address
        address: String,
        /// Only count the messages; change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete the messages of an address
    Purge {
        /// Name of the address
        address: String,
        /// Only those that disk damage has taken from all replicas
        #[arg(long)]
        lost: bool,
        /// Only count the messages; change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Sort key of `address ls`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SortBy {
    Bytes,
    Messages,
}

/// An existing address keeps its settings. Fails if other ones were requested.
async fn check_settings(client: &SwarmMq, address: &Address, wanted: &Settings) -> Outcomes<()> {
    if *wanted == Settings::default() {
        return Ok(());
    }
    let has = options(&SoFar::of(client, address).await?.info.settings);
    if options(wanted).iter().all(|one| has.contains(one)) {
        return Ok(());
    }
    Err(has_other_settings(address))
}

/// Fails if the address cannot keep records, or exists with another `time` for them.
async fn check_keep_records(client: &SwarmMq, address: &Address, time: Duration) -> Outcomes<()> {
    if keep_seconds(address_jobs::kept_for(client, address).await?) == keep_seconds(time) {
        return Ok(());
    }
    match SoFar::of(client, address).await {
        Ok(_) => Err(has_other_settings(address)),
        Err(failure) if failure.code == Code::NoSuchAddress.text() => Ok(()),
        Err(failure) => Err(failure),
    }
}

fn has_other_settings(address: &Address) -> Failure {
    Failure::new(
        1,
        "exists",
        format!("{address} exists with other settings; nothing was changed"),
        format!(
            "`swarmmq address info {address}` shows them, `swarmmq address set {address}` changes them"
        ),
    )
}

#[derive(Serialize)]
struct Info<'a> {
    address: &'a str,
    order: &'static str,
    min_age_seconds: Option<f64>,
    attempts: Option<u32>,
    lease_seconds: Option<f64>,
    backlog_bytes: Option<u64>,
    dedup_window_seconds: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_records_seconds: Option<u32>,
    shards: Vec<Shard>,
    groups: Vec<Group<'a>>,
    #[serde(skip_serializing_if = "<[u32]>::is_empty")]
    silent_shards: &'a [u32],
    #[serde(flatten)]
    timing: Option<Timing>,
}

/// A wildcard lacks the settings that it was not given.
#[derive(Serialize)]
struct Timing {
    delayed: u64,
    delay_seconds: Option<f64>,
    max_age_seconds: Option<f64>,
    expired: Option<&'static str>,
    backoff_seconds: Option<f64>,
    backoff_max_seconds: Option<f64>,
    expire_after_seconds: Option<f64>,
    message_bytes: Option<u64>,
}

impl Timing {
    fn of(AddressInfo { address, settings, delayed, .. }: &AddressInfo) -> Option<Self> {
        let seconds = |time: Option<Duration>| time.map(|time| time.as_secs_f64());
        (settings.delay.is_some() || address.is_wildcard()).then(|| Self {
            delayed: *delayed,
            delay_seconds: seconds(settings.delay),
            max_age_seconds: seconds(settings.max_age),
            expired: settings.dead_letters_expired.map(expired_text),
            backoff_seconds: seconds(settings.backoff_first),
            backoff_max_seconds: seconds(settings.backoff_max),
            expire_after_seconds: seconds(settings.expire_after),
            message_bytes: settings.message_bytes_max,
        })
    }
}

#[derive(Serialize)]
struct Shard {
    id: u32,
    leader: u16,
    messages: u64,
    bytes: u64,
}

impl<'a> From<&'a AddressInfo> for Info<'a> {
    fn from(info: &'a AddressInfo) -> Self {
        let shard = |shard: &swarmmq_admin::address::ShardInfo| Shard {
            id: shard.id.0,
            leader: shard.leader,
            messages: shard.messages,
            bytes: shard.bytes,
        };
        Self {
            address: info.address.as_str(),
            order: info.order.text(),
            min_age_seconds: info.settings.min_age.map(|age| age.as_secs_f64()),
            attempts: info.settings.attempts_max,
            lease_seconds: info.settings.lease.map(|lease| lease.as_secs_f64()),
            backlog_bytes: info.settings.backlog_bytes_max,
            dedup_window_seconds: info.settings.dedup_window.map(|window| window.as_secs_f64()),
            keep_records_seconds: None,
            shards: info.shards.iter().map(shard).collect(),
            groups: info.groups.iter().map(Group::from).collect(),
            silent_shards: &[],
            timing: Timing::of(info),
        }
    }
}

/// The given settings as text, such as `, attempts 3, lease 30 s`.
fn format_settings(settings: &Settings) -> String {
    let Settings { min_age, attempts_max, lease, backlog_bytes_max, dedup_window, .. } = settings;
    let given = [
        settings.shards.map(|count| counted(count.into(), "shard")),
        min_age.map(|age| format!("min-age {}", parse::time_span(age))),
        attempts_max.map(|attempts| format!("attempts {}", attempts_text(attempts))),
        lease.map(|lease| format!("lease {}", parse::time_span(lease))),
        backlog_bytes_max.map(|bytes| format!("backlog-bytes {bytes}")),
        dedup_window.map(|window| format!("dedup-window {}", parse::time_span(window))),
    ];
    given
        .into_iter()
        .flatten()
        .chain(timing_settings(settings))
        .map(|it| format!(", {it}"))
        .collect()
}

fn timing_settings(settings: &Settings) -> Vec<String> {
    let span = |name, time: Option<Duration>| Some(format!("{name} {}", parse::time_span(time?)));
    let given = [
        span("delay", settings.delay),
        settings.max_age.filter(Duration::is_zero).map(|_| "max-age none".to_owned()),
        span("max-age", settings.max_age.filter(|age| !age.is_zero())),
        settings.dead_letters_expired.map(|it| format!("expired {}", expired_text(it))),
        span("backoff", settings.backoff_first),
        span("backoff-max", settings.backoff_max),
        span("expire-after", settings.expire_after.filter(|idle| !idle.is_zero())),
        settings.message_bytes_max.map(|bytes| format!("message-bytes {bytes}")),
    ];
    given.into_iter().flatten().collect()
}

/// Runs `address info`.
async fn describe(client: &SwarmMq, address: &Address, as_json: bool) -> Outcomes<u8> {
    let so_far = SoFar::of(client, address).await?;
    let keep_s = Some(address_jobs::stored(client, &so_far).await?.keep_s).filter(|it| *it > 0);
    let SoFar { info, silent } = so_far;
    if as_json {
        print(&Info { silent_shards: &silent, keep_records_seconds: keep_s, ..Info::from(&info) })
    } else {
        show(&info, keep_s.map(|seconds| Duration::from_secs(seconds.into())))
    }
    let code = conclude_without(&silent);
    note_wildcard(address);
    Ok(code)
}

fn keep_records_text(time: Duration) -> String {
    format!("keep-records {}", parse::time_span(time))
}

fn show(info: &AddressInfo, keep_records: Option<Duration>) {
    print_line(format!("{}: order {}", info.address, info.order.text()));
    let settings = &info.settings;
    let seconds = |duration: Option<Duration>| {
        duration.map_or("default".to_owned(), |d| format!("{} s", d.as_secs_f64()))
    };
    let number =
        |number: Option<u64>| number.map_or("default".to_owned(), |number| number.to_string());
    print_line(format!(
        "settings: min-age {}, attempts {}, lease {}, backlog-bytes {}, dedup-window {}",
        seconds(settings.min_age),
        settings.attempts_max.map_or("default".to_owned(), attempts_text),
        seconds(settings.lease),
        number(settings.backlog_bytes_max),
        seconds(settings.dedup_window)
    ));
    let mut more = timing_settings(settings);
    more.extend(keep_records.map(keep_records_text));
    if !more.is_empty() {
        print_line(format!("          {}", more.join(", ")));
    }
    if info.delayed > 0 {
        print_line(format!("not due yet: {}", messages(info.delayed)));
    }
    let rows: Vec<Vec<String>> = info
        .shards
        .iter()
        .map(|shard| {
            let leader =
                if shard.leader == 0 { "none".to_owned() } else { shard.leader.to_string() };
            vec![
                shard.id.0.to_string(),
                leader,
                shard.messages.to_string(),
                shard.bytes.to_string(),
            ]
        })
        .collect();
    table(&["SHARD", "LEADER", "MESSAGES", "BYTES"], &rows);
    if !info.groups.is_empty() {
        group_table(&info.address, &info.groups);
    }
}

/// Size of the backlog of an address, over all its shards.
#[derive(Serialize)]
struct Size {
    address: String,
    messages: u64,
    bytes: u64,
    /// The group with the largest lag.
    #[serde(skip_serializing_if = "Option::is_none")]
    furthest_behind: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    silent_shards: Vec<u32>,
}

/// Requests the size of every address, [`CONCURRENT_REQUESTS`] at a time. Skips addresses that were
/// removed meanwhile.
async fn sizes(client: &SwarmMq, addresses: Vec<Address>, sort: SortBy) -> Outcomes<Vec<Size>> {
    let mut sizes = Vec::with_capacity(addresses.len());
    for some in addresses.chunks(CONCURRENT_REQUESTS) {
        let mut open = tokio::task::JoinSet::new();
        for address in some {
            let (client, address) = (client.clone(), address.clone());
            open.spawn(async move { SoFar::of(&client, &address).await });
        }
        while let Some(response) = open.join_next().await {
            let SoFar { info, silent } = match response.expect("no request task is cancelled") {
                Err(failure) if failure.code == Code::NoSuchAddress.text() => continue,
                result => result?,
            };
            let behind = info.groups.iter().max_by_key(|group| group.lag_messages);
            sizes.push(Size {
                address: info.address.to_string(),
                messages: info.shards.iter().map(|shard| shard.messages).sum(),
                bytes: info.shards.iter().map(|shard| shard.bytes).sum(),
                furthest_behind: behind.map(|group| group.name.to_string()),
                silent_shards: silent,
            });
        }
    }
    let key = |size: &Size| if sort == SortBy::Bytes { size.bytes } else { size.messages };
    sizes.sort_by(|a, b| key(b).cmp(&key(a)).then_with(|| a.address.cmp(&b.address)));
    Ok(sizes)
}

fn show_sizes(sizes: Vec<Size>, as_json: bool) {
    if as_json {
        print(&json!({"addresses": sizes}));
        return;
    }
    let row = |size: Size| {
        let behind = size.furthest_behind.unwrap_or_else(|| "no group".to_owned());
        let more = if size.silent_shards.is_empty() { "" } else { "+" };
        vec![
            size.address,
            format!("{}{more}", size.messages),
            format!("{}{more}", size.bytes),
            behind,
        ]
    };
    let rows: Vec<Vec<String>> = sizes.into_iter().map(row).collect();
    table(&["ADDRESS", "MESSAGES", "BYTES", "LARGEST LAG"], &rows);
}

/// Moves `address` to the shard `to`, or to the quietest other one.
async fn move_to(
    client: &SwarmMq,
    address: &Address,
    to: Option<ShardId>,
    dry_run: bool,
    as_json: bool,
) -> Outcomes<()> {
    if address.is_wildcard() {
        return Err(Failure::usage(format!("{address} is a wildcard"), "name each address"));
    }
    let shards = info(client, address).await?.shards;
    let holding: Vec<ShardId> = shards.iter().map(|shard| shard.id).collect();
    let to = match to {
        Some(to) => to,
        None => {
            let response =
                client.admin(AdminRequest::Placement { without: None }).await.map_err(|error| {
                    match error {
                        // The rule for looking would not do for the move.
                        swarmmq_client::Error::Failed { code: Code::NotAllowed, .. } => {
                            let why = "moving an address needs the rule admin:*";
                            Failure::new(4, "not_allowed", why, "use root's keyring")
                        }
                        error => error.into(),
                    }
                })?;
            let Some(AdminResponse::Placement(report)) = response else { return Err(unexpected()) };
            // Where it has several shards, the cluster says why it cannot move.
            let except = &holding[..holding.len().min(1)];
            let hint =
                "add shards with `swarmmq settings set cluster.shards=N`, or see `swarmmq status`";
            let none = || Failure::new(1, "unknown_shard", "no other shard has a leader", hint);
            report.quietest_shard(except).ok_or_else(none)?.id
        }
    };
    let mut result = json!({"address": address.as_str(), "shard": to.0, "dry_run": dry_run});
    // Another command can move it meanwhile, so this one cannot tell where it came from.
    let line = if dry_run {
        let [only] = &shards[..] else {
            let why = "only an address with one shard can move";
            return Err(Failure::new(1, Code::NotMovable.text(), why, "create another address"));
        };
        let (stored, dead) = (only.messages, dead_letter_count(client, address).await?);
        (result["messages"], result["dead_letters"]) = (stored.into(), dead.into());
        let has = format!("it has {} and {}", messages(stored), counted(dead, "dead letter"));
        format!("dry run: {address} would go to shard {} if it gets empty; {has}", to.0)
    } else {
        client.admin(AdminRequest::AddressMove { address: address.clone(), to }).await?;
        format!("{address} is in shard {} now", to.0)
    };
    if as_json {
        print(&result)
    } else {
        print_line(line)
    }
    Ok(())
}

/// Creates an address. Its `settings` are its own, but for the `inherited` ones.
async fn create(
    client: &SwarmMq,
    address: &Address,
    order: Order,
    settings: &Settings,
    inherited: SettingNames,
    keep_records: Option<Duration>,
    as_json: bool,
) -> Outcomes<()> {
    if let Some(time) = keep_records {
        check_keep_records(client, address, time).await?;
    }
    let request =
        AdminRequest::AddressCreate { address: address.clone(), order, settings: settings.clone() };
    client.admin(request).await?;
    check_settings(client, address, settings).await?;
    let change = OwnSettingsChange {
        address: address.clone(),
        own: names(settings).difference(inherited),
        inherited: SettingNames::default(),
    };
    own_settings::record(client, change).await?;
    if let Some(time) = keep_records {
        address_jobs::keep_last(client, address, time).await?;
    }
    if address.dead_letter().is_none() {
        note("warning: this name is too long for `.dlq`: failed messages are retried without end");
    }
    let order = order.text();
    if as_json {
        print(&json!({"address": address.as_str(), "order": order}));
    } else {
        let kept = keep_records.map(|time| format!(", {}", keep_records_text(time)));
        let (settings, kept) = (format_settings(settings), kept.unwrap_or_default());
        print_line(format!("address {address} is ready: order {order}{settings}{kept}"));
    }
    Ok(())
}

async fn list(client: &SwarmMq, sort: Option<SortBy>, as_json: bool) -> Outcomes<u8> {
    let addresses = client.list_addresses().await?;
    if let Some(sort) = sort {
        let names = addresses.into_iter().map(|(address, _)| address).collect();
        let sizes = sizes(client, names, sort).await?;
        let silent = BTreeSet::from_iter(sizes.iter().flat_map(|it| it.silent_shards.clone()));
        show_sizes(sizes, as_json);
        return Ok(conclude_without(&Vec::from_iter(silent)));
    } else if as_json {
        let list: Vec<_> = addresses
            .iter()
            .map(|(address, order)| json!({"address": address.as_str(), "order": order.text()}))
            .collect();
        let wildcards = wildcards(client).await?;
        let wildcards = Vec::from_iter(wildcards.iter().map(Address::as_str));
        print(&json!({"addresses": list, "wildcards": wildcards}));
    } else {
        let rows: Vec<Vec<String>> = addresses
            .iter()
            .map(|(address, order)| vec![address.to_string(), order.text().to_owned()])
            .collect();
        table(&["ADDRESS", "ORDER"], &rows);
        for wildcard in wildcards(client).await? {
            print_line(format!(
                "new addresses get the settings and groups of: swarmmq address info '{wildcard}'"
            ));
        }
    }
    Ok(0)
}

/// Refuses an `address set` that cannot change anything.
fn check_set(command: &AddressCommand) -> Outcomes<()> {
    if let AddressCommand::Set { shards: Some(_), .. } = command {
        let hint = "create another address with `swarmmq address create NAME --shards N`";
        return Err(Failure::usage("the number of shards of an address cannot be changed", hint));
    }
    if let AddressCommand::Set { settings, reset, .. } = command
        && settings.settings() == Settings::default()
        && settings.keep_records.is_none()
        && reset.is_empty()
    {
        return Err(Failure::usage(
            "no setting is given",
            "`swarmmq address set --help` lists them",
        ));
    }
    Ok(())
}

/// Runs `address`.
pub(crate) async fn run(command: &AddressCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let name = match command {
        AddressCommand::Ls { .. } => None,
        AddressCommand::Create { address: name, .. } => Some(sendable(name)?),
        AddressCommand::Info { address: name }
        | AddressCommand::Set { address: name, .. }
        | AddressCommand::Move { address: name, .. }
        | AddressCommand::Rm { address: name, .. }
        | AddressCommand::Purge { address: name, .. } => Some(address(name)?),
    };
    check_set(command)?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let mut code = 0;
    match (command, name) {
        (AddressCommand::Create { order, shards, settings, inherit, .. }, Some(address)) => {
            let keep_records = settings.keep_records;
            let settings = Settings { shards: *shards, ..settings.settings() };
            let inherited = inherit.among(names(&settings))?;
            create(&client, &address, *order, &settings, inherited, keep_records, as_json).await?;
        }
        (AddressCommand::Info { .. }, Some(address)) => {
            code = describe(&client, &address, as_json).await?;
        }
        (AddressCommand::Move { to, dry_run, .. }, Some(address)) => {
            move_to(&client, &address, to.map(ShardId), *dry_run, as_json).await?;
        }
        (
            AddressCommand::Set { settings, inherit, reset, future_only, discard, .. },
            Some(address),
        ) => {
            let given = settings.settings();
            let change = Change {
                inherited: inherit.among(names(&given))?,
                reset: parse_reset(reset, &given)?,
                given,
                keep_records: settings.keep_records,
                future_only: *future_only,
                discard: *discard,
            };
            change.run(&client, &address, as_json).await?;
        }
        (AddressCommand::Rm { dry_run, consent, .. }, Some(address)) => {
            remove_address(&client, &address, *dry_run, *consent, as_json).await?;
        }
        (AddressCommand::Purge { lost: true, dry_run, consent, .. }, Some(address)) => {
            purge_lost(&client, &address, (*dry_run, *consent), as_json).await?;
        }
        (AddressCommand::Purge { dry_run, consent, .. }, Some(address)) => {
            let request =
                |dry_run| AdminRequest::AddressPurge { address: address.clone(), dry_run };
            let (line, target) =
                (json!({"address": address.as_str()}), format!("{{}} of {address}"));
            let removal = Removal { target, line, dead_letters: 0 };
            remove(&client, as_json, removal, request, (*dry_run, *consent)).await?;
        }
        (command, _) => {
            let sort = if let AddressCommand::Ls { sort } = command { *sort } else { None };
            code = list(&client, sort, as_json).await?;
        }
    }
    client.close().await;
    Ok(code)
}

/// Runs a step of `apply`.
pub(crate) async fn run_step(
    address: &Address,
    action: &AddressAction,
    context: &StepContext,
) -> Outcomes<()> {
    let StepContext { client, discard, as_json, .. } = context;
    let change = |given: &Settings| Change {
        given: given.clone(),
        inherited: SettingNames::default(),
        reset: SettingNames::default(),
        keep_records: None,
        future_only: false,
        discard: *discard,
    };
    match action {
        AddressAction::Create { order, settings, inherited } => {
            let order = order.unwrap_or(Order::Total);
            create(client, address, order, settings, *inherited, None, *as_json).await
        }
        AddressAction::Set { settings, inherited } => {
            let change = Change { inherited: *inherited, ..change(settings) };
            change.run(client, address, *as_json).await
        }
        AddressAction::SetWildcard { settings, reset } => {
            let change = Change { reset: *reset, future_only: true, ..change(settings) };
            change.run(client, address, *as_json).await
        }
        AddressAction::Remove => {
            remove_address(client, address, false, Consent::GIVEN, *as_json).await
        }
    }
}

async fn remove_address(
    client: &SwarmMq,
    address: &Address,
    dry_run: bool,
    consent: Consent,
    as_json: bool,
) -> Outcomes<()> {
    if address.is_wildcard() && !info(client, address).await?.groups.is_empty() {
        let hint = "name each address; `swarmmq group rm` ends an inherited group";
        return Err(Failure::usage(format!("{address} is a wildcard"), hint));
    }
    let dead = dead_letter_count(client, address).await?;
    let jobs = address_jobs::stored(client, &SoFar::of(client, address).await?).await?;
    let target = removed_with(address, dead, &jobs);
    let request = |dry_run| AdminRequest::AddressRemove { address: address.clone(), dry_run };
    let line = json!({"address": address.as_str(), "dead_letters": dead});
    let removal = Removal { target, line, dead_letters: dead };
    remove(client, as_json, removal, request, (dry_run, consent)).await.map(drop)
}

/// Gives up the messages that no replica has. One request takes only some of them.
async fn purge_lost(
    client: &SwarmMq,
    address: &Address,
    (dry_run, consent): (bool, Consent),
    as_json: bool,
) -> Outcomes<()> {
    let request = async |dry_run| {
        let address = address.clone();
        match client.admin(AdminRequest::AddressPurgeLost { address, dry_run }).await {
            Ok(Some(AdminResponse::Count { messages, .. })) => Ok(messages),
            Ok(_) => Err(unexpected()),
            Err(Error::Failed { code: Code::Corrupt, .. }) => Err(Failure::new(
                1,
                Code::Corrupt.text(),
                "a replica may still have or find a damaged message, so it was not given up",
                "start all nodes that hold the address, and try again when `swarmmq status` says that no replica has it",
            )),
            Err(error) => Err(Failure::from(error)),
        }
    };
    let (found, mut removed) = (request(true).await?, 0);
    let with = |count| format!("{} of {address} that no replica has", messages(count));
    if !dry_run && found > 0 {
        consent.confirm(format!("remove {}", with(found))).await?;
        while removed < found
            && let count @ 1.. = request(false).await?
        {
            removed += count;
        }
    }
    let (count, verb) =
        if dry_run { (found, "dry run: would remove") } else { (removed, "removed") };
    match as_json {
        true => print(&json!({"address": address.as_str(), "messages": count, "dry_run": dry_run})),
        false => print_line(format!("{verb} {}", with(count))),
    }
    Ok(())
}

/// What `address rm` deletes. `{}` stands for the number of messages.
fn removed_with(address: &Address, dead_letters: u64, jobs: &AddressJobs) -> String {
    if address.is_dead_letter() {
        format!("{address} with {{}}, all of them dead letters, and its groups")
    } else {
        let more = [
            (jobs.schedules > 0).then(|| counted(jobs.schedules, "schedule")),
            (jobs.records > 0).then(|| "the records of its jobs".to_owned()),
        ];
        let more = String::from_iter(more.into_iter().flatten().map(|it| format!(", and {it}")));
        format!(
            "{address} with {{}}, its groups and {}{more}",
            counted(dead_letters, "dead letter")
        )
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::{
        address::{GroupInfo, ShardInfo},
        group::Lifetime,
    };
    use swarmmq_protocol::id::{GroupName, ShardId};

    use super::*;

    #[test]
    fn address_info_json_has_the_documented_fields() {
        let info = AddressInfo {
            default_groups: Vec::new(),
            defaults: Settings::default(),
            address: Address::parse("a.b").unwrap(),
            order: Order::Total,
            settings: Settings::default(),
            shards: vec![ShardInfo { id: ShardId(3), leader: 2, messages: 10, bytes: 10_240 }],
            groups: vec![GroupInfo {
                name: GroupName::parse("default").unwrap(),
                lag_messages: 10,
                lag_ms: 1500,
                leased: 2,
                dead_lettered: 0,
                consumers: 3,
                lifetime: Lifetime::Permanent,
                controls: Default::default(),
                first_missing: None,
                limit_reached: None,
            }],
            delayed: 0,
        };
        assert_eq!(
            serde_json::to_string(&Info::from(&info)).unwrap(),
            r#"{"address":"a.b","order":"total","min_age_seconds":null,"attempts":null,"lease_seconds":null,"backlog_bytes":null,"dedup_window_seconds":null,"shards":[{"id":3,"leader":2,"messages":10,"bytes":10240}],"groups":[{"name":"default","lag_messages":10,"lag_seconds":1.5,"leased":2,"dead_lettered":0,"consumers":3,"lifetime":"permanent"}]}"#
        );
    }
}
