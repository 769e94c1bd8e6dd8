//! `address set`: changes the settings of one address, or of all below a wildcard.

use std::collections::BTreeMap;

use serde_json::json;
use swarmmq_admin::{
    address::Settings,
    loss::{self, Cause},
    request::AdminRequest,
};
use swarmmq_client::{Code, SwarmMq};
use swarmmq_protocol::id::Address;

use super::{
    address_settings::{options, parsed},
    addresses::{SoFar, info, messages, wildcards},
    consent::Discard,
    output::{Failure, Outcomes, counted, print, print_line},
    parse,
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
pub(crate) struct Change<'a> {
    pub(crate) given: Settings,
    /// Names of the settings that return to their defaults.
    pub(crate) reset: &'a [String],
    pub(crate) future_only: bool,
    pub(crate) discard: Discard,
}

impl Change<'_> {
    pub(crate) async fn run(
        &self,
        client: &SwarmMq,
        address: &Address,
        as_json: bool,
    ) -> Outcomes<()> {
        let given = values(&self.given);
        let is_known =
            |name: &&String| NAMES.contains(&name.as_str()) && !given.contains_key(name.as_str());
        if let Some(name) = self.reset.iter().find(|name| !is_known(name)) {
            let hint = format!("reset one of these that is not given too: {}", NAMES.join(", "));
            return Err(Failure::usage(format!("cannot reset {name}"), hint));
        }
        let (count, below) = if address.is_wildcard() {
            let count = self.set_below(client, address).await?;
            (count, format!(" for new addresses, and in {count} of those that exist"))
        } else if self.future_only {
            return Err(Failure::usage(
                "--future-only needs a wildcard",
                "name one, like 'shop.>'",
            ));
        } else {
            let mut all = given;
            if !self.reset.is_empty() {
                let defaults = values(&SoFar::of(client, address).await?.info.defaults);
                all.extend(defaults.into_iter().filter(|(name, _)| self.resets(name)));
            }
            let settings = settings(all);
            check_losses(client, address, &settings, self.discard).await?;
            client.admin(AdminRequest::AddressSet { address: address.clone(), settings }).await?;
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

    fn resets(&self, name: &str) -> bool {
        self.reset.iter().any(|it| it == name)
    }

    /// Changes a wildcard, and the addresses that have their defaults from it. Returns how many of
    /// these have changed. The wildcard comes last, so that a repetition still knows who follows
    /// it.
    async fn set_below(&self, client: &SwarmMq, wildcard: &Address) -> Outcomes<u64> {
        check_right(client, wildcard).await?;
        let mut presets = BTreeMap::new();
        for other in wildcards(client).await? {
            presets.insert(other.clone(), SoFar::of(client, &other).await?.info);
        }
        let old = presets.remove(wildcard);
        let (mut own, mut wider) =
            old.map(|it| (values(&it.settings), values(&it.defaults))).unwrap_or_default();
        wider.retain(|name, _| self.resets(name) && own.remove(name).is_some());
        own.extend(values(&self.given));
        wider.extend(values(&self.given));
        presets.retain(|other, _| other.as_str().len() > wildcard.as_str().len());
        let mut changes = Vec::new();
        for address in self.below(client, wildcard).await? {
            let Some(info) = if_there(SoFar::of(client, &address).await)?.map(|it| it.info) else {
                continue;
            };
            let (has, defaults, mut all) =
                (values(&info.settings), values(&info.defaults), wider.clone());
            all.retain(|name, value| has[name] == defaults[name] && has[name] != *value);
            for (_, nearer) in presets.iter().filter(|(it, _)| it.matches(&address)) {
                values(&nearer.settings).keys().for_each(|name| _ = all.remove(name));
            }
            if !all.is_empty() {
                let old = settings(all.keys().map(|name| (*name, has[name].clone())).collect());
                let new = settings(all);
                check_losses(client, &address, &new, self.discard).await?;
                changes.push(Follower { address, old, new });
            }
        }
        let mut count = 0;
        for (done, Follower { address, new, .. }) in changes.iter().enumerate() {
            match set(client, address, new).await {
                Ok(is_there) => count += u64::from(is_there),
                Err(failure) => return Err(undo(client, &changes[..done], address, failure).await),
            }
        }
        let set = AdminRequest::WildcardSet { address: wildcard.clone(), settings: settings(own) };
        match client.admin(set).await {
            Ok(_) => Ok(count),
            Err(error) => Err(undo(client, &changes, wildcard, error.into()).await),
        }
    }

    async fn below(&self, client: &SwarmMq, wildcard: &Address) -> Outcomes<Vec<Address>> {
        if self.future_only {
            return Ok(Vec::new());
        }
        Ok(client.matching(std::slice::from_ref(wildcard)).await?.into_iter().collect())
    }
}

/// The options of the settings.
const NAMES: [&str; 12] = [
    "min-age",
    "attempts",
    "lease",
    "backlog-bytes",
    "dedup-window",
    "delay",
    "max-age",
    "expired",
    "backoff",
    "backoff-max",
    "expire-after",
    "message-bytes",
];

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
    if !loss::can_delete(changes) {
        return Ok(());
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
        discard.allow(action).await?;
    }
    Ok(())
}
