//! Parses addresses, counts their messages, and deletes after saying how many.

use swarmmq_admin::{address::AddressInfo, request::AdminRequest, response::AdminResponse};
use swarmmq_client::{Error, SwarmMq};
use swarmmq_protocol::{error::Code, id::Address};

use super::{
    consent::Consent,
    output::{Failure, Outcomes, counted, note, print, print_line},
    reasons::unexpected,
};

/// Parses an address from the command line.
pub(crate) fn address(text: &str) -> Outcomes<Address> {
    Address::parse_any(text)
        .map_err(|error| swarmmq_client::Error::Name { given: text.to_owned(), error })
        .map_err(Failure::from)
}

/// Parses an address that clients may publish to, so no dead-letter queue.
pub(crate) fn sendable(text: &str) -> Outcomes<Address> {
    let address = address(text)?;
    if address.is_reserved() {
        let hint = match address.is_wildcard() {
            true => "name one address; wildcards are for `recv`, `group` and `address set`",
            false => "`swarmmq recv --exec COMMAND --reply` sends replies",
        };
        return Err(Failure::usage(format!("{address} is a wildcard or a reply address"), hint));
    }
    if address.is_dead_letter() {
        return Err(Failure::usage(
            format!("{address} is a dead-letter queue: messages cannot be sent to it"),
            "use an address that does not end in .dlq",
        ));
    }
    Ok(address)
}

/// Sends a request whose response is a number of messages.
pub(crate) async fn count(client: &SwarmMq, request: AdminRequest) -> Outcomes<u64> {
    match client.admin(request).await? {
        Some(AdminResponse::Count { messages, .. }) => Ok(messages),
        _ => Err(unexpected()),
    }
}

/// `1 message`, `2 messages`.
pub(crate) fn messages(count: u64) -> String {
    counted(count, "message")
}

/// Describes an address. Fails if one of its shards does not respond.
pub(crate) async fn info(client: &SwarmMq, address: &Address) -> Outcomes<AddressInfo> {
    match describe(client, address, AdminRequest::AddressInfo { address: address.clone() }).await? {
        Some(AdminResponse::Address(info)) => Ok(info),
        _ => Err(unexpected()),
    }
}

/// An address whose counts lack the shards that do not respond. Its settings and groups are whole.
pub(crate) struct SoFar {
    pub(crate) info: AddressInfo,
    pub(crate) silent: Vec<u32>,
}

impl SoFar {
    pub(crate) async fn of(client: &SwarmMq, address: &Address) -> Outcomes<Self> {
        match describe(client, address, AdminRequest::AddressInfoSoFar(address.clone())).await? {
            Some(AdminResponse::Address(info)) => Ok(Self { info, silent: Vec::new() }),
            Some(AdminResponse::PartialAddress { so_far, silent }) => {
                Ok(Self { info: so_far, silent: silent.iter().map(|shard| shard.0).collect() })
            }
            _ => Err(unexpected()),
        }
    }
}

/// Says which shards the printed counts lack, and returns the exit code for that.
pub(crate) fn conclude_without(silent: &[u32]) -> u8 {
    if silent.is_empty() {
        return 0;
    }
    note(format!("shards {silent:?} did not respond; their messages are not counted"));
    10
}

async fn describe(
    client: &SwarmMq,
    address: &Address,
    request: AdminRequest,
) -> Outcomes<Option<AdminResponse>> {
    let explain = |error: Error| match error {
        Error::Failed { code: Code::NoSuchAddress, .. } if address.is_wildcard() => Failure {
            message: format!("the wildcard {address} has no group and no settings"),
            hint: format!(
                "`swarmmq group create '{address}' GROUP` creates one; `swarmmq address ls` lists the addresses"
            ),
            ..error.into()
        },
        _ => error.into(),
    };
    client.admin(request).await.map_err(explain)
}

/// Number of messages that an address stores.
pub(crate) fn stored(info: &AddressInfo) -> u64 {
    info.shards.iter().map(|shard| shard.messages).sum()
}

/// What a command removes.
pub(crate) struct Removal {
    /// In words, with `{}` in place of the messages.
    pub(crate) target: String,
    /// As JSON, without the messages.
    pub(crate) line: serde_json::Value,
    /// Dead letters that `target` names. The response counts them as messages.
    pub(crate) dead_letters: u64,
}

/// Counts the affected messages, asks, removes them unless `dry_run` is set, and prints how many
/// were removed, which it returns.
pub(crate) async fn remove(
    client: &SwarmMq,
    as_json: bool,
    Removal { target, mut line, dead_letters }: Removal,
    request: impl Fn(bool) -> AdminRequest,
    (dry_run, consent): (bool, Consent),
) -> Outcomes<u64> {
    let with = |count| target.replace("{}", &messages(count));
    let mut count = count(client, request(true)).await?;
    // Without consent, a purge of nothing is not sent: it would take messages that arrive now.
    let is_purge = matches!(request(true), AdminRequest::AddressPurge { .. });
    let is_skipped = is_purge && count == 0 && consent.is_needed();
    let removes = !dry_run && !is_skipped;
    if removes && consent.is_needed() {
        let action = format!("remove {}, and all messages that arrive until then", with(count));
        consent.confirm(action).await?;
        // A removal does not wait for a shard that is lost after this count, and has no count then.
        count = self::count(client, request(true)).await?;
    }
    if removes {
        match client.admin(request(false)).await? {
            Some(AdminResponse::Count { messages, .. }) => {
                count = messages.saturating_sub(dead_letters)
            }
            _ => note("a shard did not respond: the number is from just before the removal"),
        }
    }
    if as_json {
        line["messages"] = count.into();
        line["dry_run"] = dry_run.into();
        print(&line);
    } else {
        let verb = if dry_run { "dry run: would remove" } else { "removed" };
        print_line(format!("{verb} {}", with(count)));
    }
    Ok(count)
}

/// Number of dead letters that are removed together with `address`.
pub(crate) async fn dead_letter_count(client: &SwarmMq, address: &Address) -> Outcomes<u64> {
    match address.dead_letter() {
        Some(queue) if !address.is_dead_letter() => Ok(stored(&info(client, &queue).await?)),
        _ => Ok(0),
    }
}

/// Says that the figures of a wildcard are not those of the addresses below it.
pub(crate) fn note_wildcard(address: &Address) {
    if address.is_wildcard() {
        note("a wildcard holds no messages: each address below it has its own backlog");
    }
}

/// The wildcards that have groups or settings.
pub(crate) async fn wildcards(client: &SwarmMq) -> Outcomes<Vec<Address>> {
    let all = client.list_below(&address(">")?).await?;
    Ok(all.into_iter().map(|(it, _)| it).filter(Address::is_wildcard).collect())
}
