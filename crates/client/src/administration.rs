//! Typed administration of addresses and groups, and the status of the cluster.
//!
//! The types here are the library's own, so that the wire protocol can change without them.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    address::{self as wire, Metadata, Settings},
    group::{GroupRequest, Lifetime},
    loss,
    request::AdminRequest,
    response::AdminResponse,
    status::ClusterState,
};
use swarmmq_protocol::{
    error::Code, frame::StartAt, id::Address, limits::ADDRESS_PAGE_MAX, order::Order,
};
use tokio::task::JoinSet;

use crate::{Error, PublicKey, SwarmMq, options::setters, parse_address, parse_group};

/// Longest wait for each response of [`SwarmMq::backlogs`]. An election takes less.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);
/// Addresses that [`SwarmMq::backlogs`] asks about at a time.
const BACKLOGS_AT_ONCE: usize = 64;

/// Settings of an address. `None` is the default in a new address, and no change in an existing
/// one. Each field has a method of the same name that sets it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressOptions {
    /// Time that messages stay at least, even if they are settled. Default 0.
    pub min_age: Option<Duration>,
    /// Failed attempts after which a message becomes a dead letter. Default 10. `u32::MAX`:
    /// unlimited.
    pub attempts_max: Option<u32>,
    /// Lease duration of a delivery. Default 30 s.
    pub lease: Option<Duration>,
    /// Largest backlog of one shard, in encrypted bytes. Publishing beyond it is refused.
    pub backlog_bytes_max: Option<u64>,
    /// Time for which a [deduplication key](crate::Message::dedup_key) outlasts its message.
    /// Default 24 hours. Zero frees it as soon as all groups have settled the message.
    pub dedup_window: Option<Duration>,
    /// Delay of messages that name [none](crate::Message::delay). Default 0.
    pub delay: Option<Duration>,
    /// Time after which a message expires, from when it became ready. Default 0: never.
    pub max_age: Option<Duration>,
    /// Whether expired messages become dead letters. Default false: they are deleted.
    pub dead_letters_expired: Option<bool>,
    /// Pause after the first failed attempt. It doubles with every further one. Default 1 s.
    pub backoff_first: Option<Duration>,
    /// Longest pause after a failed attempt. Default 60 s.
    pub backoff_max: Option<Duration>,
    /// Time without messages and consumers after which the address is removed, at least 10 s.
    /// Default 0: never.
    pub expire_after: Option<Duration>,
    /// Limit for body and headers of one message, in bytes. Default 1 MiB, at most 16 MiB.
    pub message_bytes_max: Option<u64>,
    /// Number of shards, for an address of order `key` or `none` that outgrows one leader. Each is
    /// a queue of its own. Default 1. It cannot be changed: another one fails with code `exists`.
    pub shards: Option<u32>,
    /// Allows [`SwarmMq::update_address`] to delete stored messages. Default false. It is no
    /// setting: the address does not keep it.
    pub discard: bool,
}

/// Copies all settings from one of their two types to the other.
macro_rules! convert {
    ($from:ident => $to:ident { $($own:tt)* }) => {
        $to {
            $($own)*
            min_age: $from.min_age,
            attempts_max: $from.attempts_max,
            lease: $from.lease,
            backlog_bytes_max: $from.backlog_bytes_max,
            dedup_window: $from.dedup_window,
            delay: $from.delay,
            max_age: $from.max_age,
            dead_letters_expired: $from.dead_letters_expired,
            backoff_first: $from.backoff_first,
            backoff_max: $from.backoff_max,
            expire_after: $from.expire_after,
            message_bytes_max: $from.message_bytes_max,
            shards: $from.shards,
        }
    };
}

impl AddressOptions {
    setters! {
        min_age: into Option<Duration>,
        attempts_max: into Option<u32>,
        lease: into Option<Duration>,
        backlog_bytes_max: into Option<u64>,
        dedup_window: into Option<Duration>,
        delay: into Option<Duration>,
        max_age: into Option<Duration>,
        dead_letters_expired: into Option<bool>,
        backoff_first: into Option<Duration>,
        backoff_max: into Option<Duration>,
        expire_after: into Option<Duration>,
        message_bytes_max: into Option<u64>,
        shards: into Option<u32>,
        discard: bool,
    }

    fn into_wire(self) -> Settings {
        convert!(self => Settings {})
    }

    fn from_wire(settings: Settings) -> Self {
        convert!(settings => Self { discard: false, })
    }
}

/// An address with its groups, from [`SwarmMq::address_info`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressInfo {
    /// Order that the address was created with.
    pub order: Order,
    /// All settings with their current values.
    pub options: AddressOptions,
    /// Messages that it stores, in all shards.
    pub messages: u64,
    /// Those of them that are not due yet.
    pub delayed: u64,
    /// Encrypted bytes of all.
    pub bytes: u64,
    /// Groups that consume from it.
    pub groups: Vec<GroupInfo>,
}

impl AddressInfo {
    /// The group with this name, if it exists.
    pub fn group(&self, name: &str) -> Option<&GroupInfo> {
        self.groups.iter().find(|group| group.name == name)
    }
}

/// One group of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupInfo {
    /// Name of the group.
    pub name: String,
    /// Messages that the group has not settled, including leased ones and those that wait for a
    /// retry.
    pub lag_messages: u64,
    /// Age of the oldest of them.
    pub lag: Duration,
    /// Messages that its consumers hold.
    pub leased: u64,
    /// Messages that the group has given up.
    pub dead_lettered: u64,
    /// Consumers of the group on all nodes.
    pub consumers: u64,
    /// When the group is removed automatically.
    pub lifetime: Lifetime,
    /// Its pause and its limits.
    pub controls: swarmmq_admin::group::Controls,
    /// When the first of its unsettled messages was stored that a leader lacks because of disk
    /// damage. It waits until it is repaired or skipped, and so do those that must follow it.
    pub first_missing: Option<crate::WallTime>,
    /// The bound that keeps it from beginning new messages in a shard.
    pub limit_reached: Option<crate::group::GroupLimit>,
}

impl GroupInfo {
    fn from_wire(group: wire::GroupInfo) -> Self {
        Self {
            name: group.name.to_string(),
            lag_messages: group.lag_messages,
            lag: Duration::from_millis(group.lag_ms),
            leased: group.leased,
            dead_lettered: group.dead_lettered,
            consumers: group.consumers,
            lifetime: group.lifetime,
            controls: group.controls,
            first_missing: group.first_missing,
            limit_reached: group.limit_reached,
        }
    }
}

/// The cluster as the node that this client is connected to sees it, from [`SwarmMq::status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// Summary of nodes, shards and problems.
    pub state: ClusterState,
    /// What an operator should know.
    pub problems: Vec<Problem>,
}

/// A problem of the cluster. Its sentences are for people.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// Its cause, for programs: a name such as `node_unreachable`, from the reference of metrics.
    pub kind: &'static str,
    /// What is wrong.
    pub what: String,
    /// What it means for messages and clients.
    pub meaning: String,
    /// What to do.
    pub action: String,
}

/// A request that can delete messages, and has not been sent.
///
/// ```
/// # use swarmmq_client::Message;
/// # swarmmq_testing::doctest(async |client| {
/// # client.producer(Default::default()).send(Message::new("shop.orders", "apples")).await?;
/// let purge = client.purge_address("shop.orders")?;
/// assert_eq!(purge.count().await?, 1);
/// purge.execute().await?;
/// assert_eq!(client.address_info("shop.orders").await?.messages, 0);
/// # Ok(()) });
/// ```
#[derive(Debug)]
#[must_use = "nothing is deleted until `execute` is awaited"]
pub struct Deletion {
    client: SwarmMq,
    dry_run: AdminRequest,
    request: AdminRequest,
}

impl Deletion {
    /// Counts the messages that the request concerns now. Changes nothing.
    pub async fn count(&self) -> Result<u64, Error> {
        match self.client.admin(self.dry_run.clone()).await? {
            Some(AdminResponse::Count { messages, .. }) => Ok(messages),
            _ => Err(Error::unexpected()),
        }
    }

    /// Sends the request. Returns the number of messages, or `None` if it is done but the cluster
    /// could not count all of them.
    ///
    /// [`Error::Unknown`]: it may be done. The client never repeats it, because a repeat could
    /// delete newer messages.
    pub async fn execute(self) -> Result<Option<u64>, Error> {
        match self.client.admin(self.request).await? {
            Some(AdminResponse::Count { messages, .. }) => Ok(Some(messages)),
            None => Ok(None),
            Some(_) => Err(Error::unexpected()),
        }
    }
}

/// Waits for a response about `subject`, for at most [`RESPONSE_TIME_MAX`].
async fn in_time<T>(
    subject: &str,
    response: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(RESPONSE_TIME_MAX, response).await.unwrap_or_else(|_| {
        let seconds = RESPONSE_TIME_MAX.as_secs();
        let message = format!("no response about {subject} within {seconds} s");
        Err(Error::Failed { code: crate::Code::Deadline, message })
    })
}

/// Administration. Each method fails with [`Error::Name`] for an invalid name, and otherwise like
/// [`SwarmMq::admin`]. Codes to expect are `no_such_address`, `no_such_group` and `not_allowed`.
impl SwarmMq {
    /// Creates an address. Succeeds too if it exists with the same order, so a service can call it
    /// at every start. With another order it fails with code `order_conflict`.
    ///
    /// ```
    /// use swarmmq_client::{AddressOptions, Order};
    ///
    /// # swarmmq_testing::doctest(async |client| {
    /// let options = AddressOptions::default().attempts_max(3);
    /// client.create_address("shop.orders", Order::Key, options).await?;
    /// assert_eq!(client.addresses().await?, ["shop.orders"]);
    /// # Ok(()) });
    /// ```
    pub async fn create_address(
        &self,
        address: &str,
        order: Order,
        options: AddressOptions,
    ) -> Result<(), Error> {
        let (address, settings) = (parse_address(address)?, options.into_wire());
        self.admin(AdminRequest::AddressCreate { address, order, settings }).await.map(drop)
    }

    /// Creates the address of a kind of jobs if need be, with the rights of a sender or a consumer.
    /// Without `order` a new one has the order `none`, and an existing one may have any.
    pub async fn ensure_address(&self, address: &str, order: Option<Order>) -> Result<(), Error> {
        match self.resolve(&parse_address(address)?, true, order.or(Some(Order::None))).await {
            Err(Error::Failed { code: Code::OrderConflict, .. }) if order.is_none() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Changes the settings that `options` has. The others stay.
    ///
    /// A lower `min_age`, `max_age` or `backlog_bytes_max`, or the end of `dead_letters_expired`,
    /// can delete stored messages. It then fails with [`Error::WouldDiscard`], unless `options` has
    /// [`discard`](AddressOptions::discard). Counting them needs every shard of the address.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::{AddressOptions, Order};
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.create_address("jobs", Order::None, AddressOptions::default()).await?;
    /// let lease = Duration::from_secs(5);
    /// client.update_address("jobs", AddressOptions::default().lease(lease)).await?;
    /// assert_eq!(client.address_info("jobs").await?.options.lease, Some(lease));
    /// # Ok(()) });
    /// ```
    pub async fn update_address(
        &self,
        address: &str,
        options: AddressOptions,
    ) -> Result<(), Error> {
        let (address, discard) = (parse_address(address)?, options.discard);
        let settings = options.into_wire();
        if !discard && loss::can_delete(&settings) {
            let losses = loss::losses(&self.whole_info(address.clone()).await?, &settings);
            if let Some(messages) = losses.into_iter().map(|(_, count)| count).max() {
                return Err(Error::WouldDiscard { messages });
            }
        }
        self.admin(AdminRequest::AddressSet { address, settings }).await.map(drop)
    }

    /// What clients have stored with an address. Cost: one round trip to the cluster shard.
    ///
    /// Fails with code `forged` unless a principal with `admin` for the address has signed it.
    pub async fn metadata(&self, address: &str) -> Result<Metadata, Error> {
        Ok(self.metadata_with_writer(address).await?.0)
    }

    /// Like [`SwarmMq::metadata`], with the key that has signed it. A program that acts on other
    /// addresses because of it checks that with [`Keys::is_administrator`](crate::Keys).
    pub async fn metadata_with_writer(
        &self,
        address: &str,
    ) -> Result<(Metadata, Option<PublicKey>), Error> {
        let address = parse_address(address)?;
        let request = AdminRequest::MetadataGet { address: address.clone() };
        let Some(AdminResponse::Metadata(signed)) = self.admin(request).await? else {
            return Err(Error::unexpected());
        };
        let content = self.keys().await?.open_metadata(&address, &signed.content);
        let writer = swarmmq_admin::roster::writer_of(&signed.content);
        content.map(|content| (Metadata { content, ..signed }, writer)).ok_or_else(|| Error::Failed {
            code: crate::Code::Forged,
            message: format!(
                "no administrator of {address} has signed its metadata\nnext: store it anew; its version is {}",
                signed.version
            ),
        })
    }

    /// Stores up to 32 KiB with an address, if its metadata still has the version of `metadata`.
    /// Returns false if it has another one. **Nodes can read it,** but not change it.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.create_group("jobs", "default", None).await?;
    /// let mut metadata = client.metadata("jobs").await?;
    /// metadata.content = "owner: billing".into();
    /// assert!(client.set_metadata("jobs", metadata.clone()).await?);
    /// metadata.content = "owner: sales".into();
    /// assert!(!client.set_metadata("jobs", metadata).await?);
    /// # Ok(()) });
    /// ```
    pub async fn set_metadata(&self, address: &str, metadata: Metadata) -> Result<bool, Error> {
        let address = parse_address(address)?;
        let content = self.keys().await?.sign_metadata(&address, &metadata.content);
        let metadata = Metadata { content, ..metadata };
        match self.admin(AdminRequest::MetadataSet { address, metadata }).await {
            Err(Error::Failed { code: crate::Code::Exists, .. }) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// The names of all addresses.
    pub async fn addresses(&self) -> Result<Vec<String>, Error> {
        Ok(self.list_addresses().await?.iter().map(|(address, _)| address.to_string()).collect())
    }

    /// All addresses with their orders, by name. A long list comes in pages, so it may or may not
    /// have an address that is created or removed meanwhile.
    pub async fn list_addresses(&self) -> Result<Vec<(Address, Order)>, Error> {
        let all = self.list_below(&parse_address(">")?).await?;
        Ok(all.into_iter().filter(|(address, _)| !address.is_wildcard()).collect())
    }

    /// The addresses, dead-letter queues and wildcards below `wildcard`, by name. Cost: one request
    /// for each 4,096 of them.
    pub async fn list_below(&self, wildcard: &Address) -> Result<Vec<(Address, Order)>, Error> {
        let mut all: Vec<(Address, Order)> = Vec::new();
        loop {
            let after = all.last().map(|(address, _)| address.clone());
            let request = AdminRequest::AddressMatch { wildcard: wildcard.clone(), after };
            let Some(AdminResponse::Addresses(page)) = self.admin(request).await? else {
                return Err(Error::unexpected());
            };
            let is_last = page.len() < ADDRESS_PAGE_MAX;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// What the leaders of all shards of `address` say about it now.
    async fn whole_info(&self, address: Address) -> Result<wire::AddressInfo, Error> {
        let request = AdminRequest::AddressInfo { address };
        let Some(AdminResponse::Address(info)) = self.admin(request).await? else {
            return Err(Error::unexpected());
        };
        Ok(info)
    }

    /// The state of `group` in each of these addresses and below these wildcards, as far as it
    /// exists. Use it when no message arrives, to tell an empty queue from a silent shard.
    ///
    /// Every shard has responded since the call. Otherwise it fails with code `deadline`, after 5 s
    /// without a response about an address. Cost: as [`SwarmMq::address_info`] for each.
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.create_group("shop.orders", "billing", None).await?;
    /// # client.producer(Default::default()).send(Message::new("shop.orders", "apples")).await?;
    /// let backlogs = client.backlogs(["shop.>"], "billing").await?;
    /// assert_eq!(backlogs["shop.orders"].lag_messages, 1);
    /// # Ok(()) });
    /// ```
    pub async fn backlogs(
        &self,
        addresses: impl IntoIterator<Item: AsRef<str>>,
        group: &str,
    ) -> Result<BTreeMap<String, GroupInfo>, Error> {
        let named = addresses.into_iter().map(|it| parse_address(it.as_ref()));
        let named: Vec<Address> = named.collect::<Result<_, _>>()?;
        let mut all = in_time("the cluster", self.matching(&named)).await?;
        all.extend(named.into_iter().filter(|it| !it.is_wildcard()));
        let mut remaining = all.into_iter();
        let mut requested = JoinSet::new();
        let mut backlogs = BTreeMap::new();
        loop {
            for address in remaining.by_ref().take(BACKLOGS_AT_ONCE - requested.len()) {
                let client = self.clone();
                requested.spawn(async move {
                    in_time(address.as_str(), client.whole_info(address.clone())).await
                });
            }
            let Some(response) = requested.join_next().await else { return Ok(backlogs) };
            // The task ends early only when the runtime shuts down.
            let info = match response.unwrap_or(Err(Error::Closed)) {
                Err(Error::Failed { code: crate::Code::NoSuchAddress, .. }) => continue,
                info => info?,
            };
            if let Some(own) = info.groups.into_iter().find(|known| known.name.as_str() == group) {
                backlogs.insert(info.address.to_string(), GroupInfo::from_wire(own));
            }
        }
    }

    /// Settings, size and groups of an address. Fails with code `quorum_lost` if one of its shards
    /// does not respond. Cost: one request to the leader of each.
    pub async fn address_info(&self, address: &str) -> Result<AddressInfo, Error> {
        let info = self.whole_info(parse_address(address)?).await?;
        Ok(AddressInfo {
            order: info.order,
            options: AddressOptions::from_wire(info.settings),
            messages: info.shards.iter().map(|shard| shard.messages).sum(),
            delayed: info.delayed,
            bytes: info.shards.iter().map(|shard| shard.bytes).sum(),
            groups: info.groups.into_iter().map(GroupInfo::from_wire).collect(),
        })
    }

    /// Creates a permanent group, so that it keeps messages before its first consumer starts.
    /// `start` is as in [`SubscribeOptions::start`](crate::SubscribeOptions::start).
    ///
    /// Without `start` it succeeds too if the permanent group exists. Otherwise an existing group
    /// is an error with code `exists`. For a wildcard, all addresses below it get the group.
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// client.create_group("shop.orders", "billing", None).await?;
    /// producer.send(Message::new("shop.orders", "two apples")).await?;
    ///
    /// let orders = client.address_info("shop.orders").await?;
    /// assert_eq!(orders.group("billing").unwrap().lag_messages, 1);
    /// # Ok(()) });
    /// ```
    pub async fn create_group(
        &self,
        address: &str,
        group: &str,
        start: Option<StartAt>,
    ) -> Result<(), Error> {
        let (address, group) = (parse_address(address)?, parse_group(group)?);
        let create = |address, start| {
            let (group, lifetime) = (group.clone(), Lifetime::Permanent);
            self.admin(AdminRequest::Group(GroupRequest::Create {
                address,
                group,
                start,
                lifetime,
            }))
        };
        let named = [address];
        create(named[0].clone(), start).await?;
        for address in self.matching(&named).await? {
            match create(address, start).await {
                Err(error) if error.code() != crate::Code::Exists.text() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Prepares to delete the messages of an address. Its groups and settings stay.
    pub fn purge_address(&self, address: &str) -> Result<Deletion, Error> {
        let address = parse_address(address)?;
        self.deletion(|dry_run| AdminRequest::AddressPurge { address: address.clone(), dry_run })
    }

    /// Prepares to remove an address with its messages, groups and dead letters.
    pub fn remove_address(&self, address: &str) -> Result<Deletion, Error> {
        let address = parse_address(address)?;
        self.deletion(|dry_run| AdminRequest::AddressRemove { address: address.clone(), dry_run })
    }

    /// Prepares to remove a group. The count is that of the messages that it has not settled.
    pub fn remove_group(&self, address: &str, group: &str) -> Result<Deletion, Error> {
        let (address, group) = (parse_address(address)?, parse_group(group)?);
        self.deletion(|dry_run| AdminRequest::GroupRemove {
            address: address.clone(),
            group: group.clone(),
            dry_run,
        })
    }

    /// Prepares to move a group to `start`. The count is that of the messages that it gets from
    /// there on. It never gets those that it skips, and they are deleted if no group needs them.
    pub fn seek_group(
        &self,
        address: &str,
        group: &str,
        start: StartAt,
    ) -> Result<Deletion, Error> {
        let (address, group) = (parse_address(address)?, parse_group(group)?);
        self.deletion(|dry_run| AdminRequest::GroupSeek {
            address: address.clone(),
            group: group.clone(),
            start,
            dry_run,
        })
    }

    fn deletion(&self, request: impl Fn(bool) -> AdminRequest) -> Result<Deletion, Error> {
        Ok(Deletion { client: self.clone(), dry_run: request(true), request: request(false) })
    }

    /// The state of the cluster and its problems. Takes at most 3 s.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// let status = client.status().await?;
    /// assert_eq!(status.state, swarmmq_client::ClusterState::Healthy, "{:?}", status.problems);
    /// # Ok(()) });
    /// ```
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        let Some(AdminResponse::Status(report)) = self.admin(AdminRequest::Status).await? else {
            return Err(Error::unexpected());
        };
        let state = report.state();
        let problem = |swarmmq_admin::status::Problem { kind, what, meaning, action, .. }| {
            Problem { kind: kind.name(), what, meaning, action }
        };
        Ok(ClusterStatus { state, problems: report.problems.into_iter().map(problem).collect() })
    }
}
