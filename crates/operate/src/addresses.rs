//! Parses the names of addresses and groups, and asks a cluster about an address.

use swarmmq_admin::{address::AddressInfo, request::AdminRequest, response::AdminResponse};
use swarmmq_client::{Error, SwarmMq};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
};

use crate::{
    failure::{Failure, Outcomes},
    reasons::unexpected,
};

/// Parses an address that a person has given.
pub fn address(text: &str) -> Outcomes<Address> {
    Address::parse_any(text)
        .map_err(|error| swarmmq_client::Error::Name { given: text.to_owned(), error })
        .map_err(Failure::from)
}

/// Parses an address that clients may publish to, so no dead-letter queue.
pub fn sendable(text: &str) -> Outcomes<Address> {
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

/// Parses a group name that a person has given.
pub fn group_name(text: &str) -> Outcomes<GroupName> {
    GroupName::parse(text)
        .map_err(|error| Failure::from(Error::Name { given: text.to_owned(), error }))
}

/// Sends a request whose response is a number of messages.
pub async fn count(client: &SwarmMq, request: AdminRequest) -> Outcomes<u64> {
    match client.admin(request).await? {
        Some(AdminResponse::Count { messages, .. }) => Ok(messages),
        _ => Err(unexpected()),
    }
}

/// Describes an address. Fails if one of its shards does not respond.
pub async fn info(client: &SwarmMq, address: &Address) -> Outcomes<AddressInfo> {
    match describe(client, address, AdminRequest::AddressInfo { address: address.clone() }).await? {
        Some(AdminResponse::Address(info)) => Ok(info),
        _ => Err(unexpected()),
    }
}

/// An address whose counts lack the shards that do not respond. Its settings and groups are whole.
pub struct SoFar {
    /// What the catalog and the responding shards have.
    pub info: AddressInfo,
    /// Numbers of the other shards.
    pub silent: Vec<u32>,
}

impl SoFar {
    /// Describes an address, also while shards of it do not respond.
    pub async fn of(client: &SwarmMq, address: &Address) -> Outcomes<Self> {
        match describe(client, address, AdminRequest::AddressInfoSoFar(address.clone())).await? {
            Some(AdminResponse::Address(info)) => Ok(Self { info, silent: Vec::new() }),
            Some(AdminResponse::PartialAddress { so_far, silent }) => {
                Ok(Self { info: so_far, silent: silent.iter().map(|shard| shard.0).collect() })
            }
            _ => Err(unexpected()),
        }
    }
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
pub fn stored(info: &AddressInfo) -> u64 {
    info.shards.iter().map(|shard| shard.messages).sum()
}

/// Number of dead letters that are removed together with `address`.
pub async fn dead_letter_count(client: &SwarmMq, address: &Address) -> Outcomes<u64> {
    match address.dead_letter() {
        Some(queue) if !address.is_dead_letter() => Ok(stored(&info(client, &queue).await?)),
        _ => Ok(0),
    }
}

/// The wildcards that have groups or settings.
pub async fn wildcards(client: &SwarmMq) -> Outcomes<Vec<Address>> {
    let all = client.list_below(&address(">")?).await?;
    Ok(all.into_iter().map(|(it, _)| it).filter(Address::is_wildcard).collect())
}
