//! `address set`: changes the settings of one address, or of all below a wildcard.

use std::{collections::BTreeMap, time::Duration};

use futures_util::TryStreamExt;
use serde_json::json;
use swarmmq_admin::{
    address::{AddressInfo, Settings},
    loss::{self, Cause},
    own_settings::{OwnSettingsChange, SETTING_NAMES, SettingNames},
    request::AdminRequest,
};
use swarmmq_client::{Code, SwarmMq};
use swarmmq_definitions::{
    address_settings::{names, options, parsed},
    wildcards_above,
};
use swarmmq_protocol::id::Address;

use super::{
    address_jobs,
    addresses::{SoFar, info, messages},
    consent::Discard,
    output::{Failure, Outcomes, counted, print, print_line},
    own_settings, parse,
    pipeline::pipelined,
};

/// Values of settings by the names of their options.
type Values = BTreeMap<&'static str, String>;

fn values(settings: &Settings) -> Values {
    options(settings).into_iter().collect()
}

fn settings(values: Values) -> Settings {
    parsed(values).expect("options parse as they are printed")
}

/// What the command is to do.
pub(crate) struct Change {
    pub(crate) given: Settings,
    /// Those of `given` that do not become the address's own.
    pub(crate) inherited: SettingNames,
    /// The settings that return to their defaults.
    pub(crate) reset: SettingNames,
    /// The shards of the address have this, and not its settings.
    pub(crate) keep_records: Option<Duration>,
    pub(crate) future_only: bool,
    pub(crate) discard: Discard,
}

/// Parses the values of `--reset`, which must not be `given` too.
pub(crate) fn parse_reset(reset: &[String], given: &Settings) -> Outcomes<SettingNames> {
    let possible = SettingNames::ALL.difference(names(given));
    if let Some(name) = reset.iter().find(|name| !possible.contains(name)) {
        let hint =
            format!("reset one of these that is not given too: {}", SETTING_NAMES.join(", "));
        return Err(Failure::usage(format!("cannot reset {name}"), hint));
    }
    Ok(SettingNames::of(reset.iter().map(String::as_str)))
}

impl Change {
    pub(crate) async fn run(
        &self,
        client: &SwarmMq,
        address: &Address,
        as_json: bool,
    ) -> Outcomes<()> {
        if self.keep_records.is_some() {
            address_jobs::kept_for(client, address).await?;
        }
        let (count, below) = if address.is_wildcard() {
            let count = self.set_below(client, address).await?;
            (count, format!(" for new addresses, and in {count} of those that exist"))
        } else {
            self.set_one(client, address).await?;
            (1, String::new())
        };
        match as_json {
            true if address.is_wildcard() => {
                print(&json!({"address": address.as_str(), "changed": count}))
            }
            true => print(&json!({"address": address.as_str()})),
            false => print_line(format!("{address}: settings changed{below}")),
        }
        Ok(())
    }

    async fn set_one(&self, client: &SwarmMq, address: &Address) -> Outcomes<()> {
        if self.future_only {
            return Err(Failure::usage(
                "--future-only needs a wildcard",
                "name one, like 'shop.>'",
            ));
        }
        let has_settings = self.given != Settings::default() || !self.reset.is_empty();
        match self.keep_records {
            None => self.set_settings(client, address).await,
            Some(time) if has_settings => {
                self.set_settings(client, address).await?;
                address_jobs::keep_last(client, address, time).await
            }
            Some(time) => Ok(client.keep_records(address.as_str(), time).await?),
        }
    }

    async fn set_settings(&self, client: &SwarmMq, address: &Address) -> Outcomes<()> {
        let mut all = values(&self.given);
        if !self.reset.is_empty() {
            let defaults = values(&SoFar::of(client, address).await?.info.defaults);
            all.extend(defaults.into_iter().filter(|(name, _)| self.reset.contains(name)));
        }
        let settings = settings(all);
        check_losses(client, address, &settings, self.discard).await?;
        client.admin(AdminRequest::AddressSet { address: address.clone(), settings }).await?;
        let change = OwnSettingsChange {
            address: address.clone(),
            own: names(&self.given).difference(self.inherited),
            inherited: self.inherited.union(self.reset),
        };
        own_settings::record(client, change).await
    }

    /// Changes a wildcard, and the addresses that inherit from it. Returns how many of these have
    /// changed. The wildcard comes last, so that a repetition still knows which ones follow it.
    async fn set_below(&self, client: &SwarmMq, wildcard: &Address) -> Outcomes<u64> {
        if !self.inherited.is_empty() {
            return Err(Failure::usage("--inherit is not for a wildcard", "omit it"));
        }
        check_right(client, wildcard).await?;
        // All settings of the wildcard afterwards, and the defaults that change below it.
        let mut preset = Values::new();
        let mut defaults = Values::new();
        if let Some(SoFar { info, .. }) = if_there(SoFar::of(client, wildcard).await)? {
            preset = values(&info.settings);
            defaults = values(&info.defaults);
        }
        defaults.retain(|name, _| self.reset.contains(name) && preset.contains_key(name));
        preset.retain(|name, _| !self.reset.contains(name));
        preset.extend(values(&self.given));
        defaults.extend(values(&self.given));
        let followers = match self.future_only {
            true => Vec::new(),
            false => followers(client, wildcard, &defaults).await?,
        };
        for Follower { address, new, .. } in &followers {
            check_losses(client, address, new, self.discard).await?;
        }
        let mut count = 0;
        for (done, Follower { address, new, .. }) in followers.iter().enumerate() {
            match set(client, address, new).await {
                Ok(is_there) => count += u64::from(is_there),
                Err(failure) => {
                    return Err(undo(client, &followers[..done], address, failure).await);
                }
            }
        }
        let set =
            AdminRequest::WildcardSet { address: wildcard.clone(), settings: settings(preset) };
        match client.admin(set).await {
            Ok(_) => Ok(count),
            Err(error) => Err(undo(client, &followers, wildcard, error.into()).await),
        }
    }
}

/// The addresses that change if `wildcard` gives them these `defaults`. A setting stays if the
/// address has set it itself, or has it from a nearer wildcard.
async fn followers(
    client: &SwarmMq,
    wildcard: &Address,
    defaults: &Values,
) -> Outcomes<Vec<Follower>> {
    let own = own_settings::below(client, wildcard).await?.unwrap_or_default();
    let listed = client.list_below(wildcard).await?.into_iter().map(|(address, _)| address);
    let below = listed.filter(|address| address != wildcard && !address.is_dead_letter());
    let requests = below.map(|address| async move { if_there(SoFar::of(client, &address).await) });
    let described: Vec<Option<SoFar>> = pipelined(requests).try_collect().await?;
    let infos = described.into_iter().flatten().map(|so_far| so_far.info);
    let (nearer, addresses): (Vec<AddressInfo>, Vec<AddressInfo>) =
        infos.partition(|info| info.address.is_wildcard());
    let nearer = BTreeMap::from_iter(
        nearer.iter().map(|info| (info.address.as_str(), names(&info.settings))),
    );
    let mut followers = Vec::new();
    for info in addresses {
        let mut kept = own.get(&info.address).copied().unwrap_or_default();
        for above in wildcards_above(&info.address) {
            kept = kept.union(nearer.get(above.as_str()).copied().unwrap_or_default());
        }
        followers.extend(Follower::of(info, defaults, kept));
    }
    Ok(followers)
}

/// `None`: the address was removed meanwhile.
fn if_there<T>(result: Outcomes<T>) -> Outcomes<Option<T>> {
    match result {
        Err(failure) if failure.code == Code::NoSuchAddress.text() => Ok(None),
        result => result.map(Some),
    }
}

/// An address that changes with its wildcard.
struct Follower {
    address: Address,
    old: Settings,
    new: Settings,
}

impl Follower {
    /// `None`: none of the new `defaults` changes the address, which has `kept` anyway.
    fn of(info: AddressInfo, defaults: &Values, kept: SettingNames) -> Option<Self> {
        let old_defaults = values(&info.defaults);
        let mut old = values(&info.settings);
        old.retain(|name, value| {
            let inherits = !kept.contains(name) && *value == old_defaults[name];
            inherits && defaults.get(name).is_some_and(|default| default != value)
        });
        if old.is_empty() {
            return None;
        }
        let new = old.keys().map(|name| (*name, defaults[name].clone())).collect();
        Some(Self { address: info.address, old: settings(old), new: settings(new) })
    }
}

/// Fails unless the principal administers all that `wildcard` stands for. The dry run of a removal
/// needs that right, and changes nothing.
async fn check_right(client: &SwarmMq, wildcard: &Address) -> Outcomes<()> {
    let probe = AdminRequest::AddressRemove { address: wildcard.clone(), dry_run: true };
    if_there(client.admin(probe).await.map_err(Failure::from)).map(drop)
}

/// Changes one address. Returns whether it still exists.
async fn set(client: &SwarmMq, address: &Address, settings: &Settings) -> Outcomes<bool> {
    let set = AdminRequest::AddressSet { address: address.clone(), settings: settings.clone() };
    Ok(if_there(client.admin(set).await.map_err(Failure::from))?.is_some())
}

/// Takes back what was `done` before a refusal at `address`, because those addresses would no
/// longer follow their wildcard. Returns the failure, with what stays changed (promise P8).
async fn undo(
    client: &SwarmMq,
    mut done: &[Follower],
    address: &Address,
    failure: Failure,
) -> Failure {
    while let Some((last, rest)) = done.split_last()
        && !failure.unknown
        && set(client, &last.address, &last.old).await.is_ok()
    {
        done = rest;
    }
    let Some(last) = done.last() else {
        return Failure { message: format!("{address}: {}", failure.message), ..failure };
    };
    let why = failure.message.replace("nothing was changed", "it is unchanged");
    let (count, last) = (counted(done.len() as u64, "change"), &last.address);
    let message = format!("stopped at {address} after {count}, the last of {last}: {why}");
    let hint = format!("{}; then repeat this command to finish it", failure.hint);
    Failure { message, hint, unknown: true, ..failure }
}

/// Fails if `changes` would delete stored messages, unless the user allows that.
async fn check_losses(
    client: &SwarmMq,
    address: &Address,
    changes: &Settings,
    discard: Discard,
) -> Outcomes<()> {
    for action in losses(client, address, changes).await? {
        discard.allow(action).await?;
    }
    Ok(())
}

/// The ways in which `changes` would delete stored messages, in words.
pub(crate) async fn losses(
    client: &SwarmMq,
    address: &Address,
    changes: &Settings,
) -> Outcomes<Vec<String>> {
    let mut actions = Vec::new();
    if !loss::can_delete(changes) {
        return Ok(actions);
    }
    let when = |age| format!(", as soon as they are {} old", parse::time_span(age));
    for (cause, count) in loss::losses(&info(client, address).await?, changes) {
        let count = messages(count);
        let action = match cause {
            Cause::MinAge(age) => {
                let when = if age.is_zero() { String::new() } else { when(age) };
                format!("delete up to {count} that {address} keeps for replay{when}")
            }
            Cause::MaxAge(age) => format!("let up to {count} of {address} expire{}", when(age)),
            Cause::NoDeadLetters => format!("delete up to {count} of {address} if they expire"),
            Cause::BacklogBytes(limit) => {
                format!("delete up to {count} that {address} keeps for replay beyond {limit} bytes")
            }
        };
        actions.push(action);
    }
    Ok(actions)
}
