//! Subscribes to one address, to several, or to all below a wildcard.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use swarmmq_admin::{
    group::{GroupRequest, Lifetime},
    request::AdminRequest,
};
use swarmmq_protocol::{
    error::Code,
    frame::StartAt,
    id::{Address, GroupName, NameError},
};

use crate::{
    Consumer, DeathToken, Error, SubscribeOptions, SwarmMq, commands::Request, parse_address,
    parse_group, wildcards::Watcher,
};

/// So many addresses below its wildcards a consumer subscribes to at once, as a rule.
const MATCHED_AT_ONCE: usize = 64;
/// Groups that are created at a time.
const CREATIONS_MAX: usize = 64;

impl SwarmMq {
    /// Joins a group of an address and creates the group if it does not exist. Returns when the
    /// subscription is active. `address` can be a wildcard: see [`SwarmMq::subscribe_all`].
    ///
    /// * [`Error::Name`]: the address or group name is invalid; nothing was sent.
    /// * [`Error::Failed`]: the cluster refused. Code `exists` means that the group exists with
    ///   another lifetime. After code `deadline` a new group may exist all the same. That of a
    ///   wildcard stays too if one of its addresses refuses.
    /// * [`Error::WouldDiscard`]: a temporary group would use up the messages that the address
    ///   keeps for its first group. See [`SubscribeOptions::discard`].
    /// * Cancel safe: if this future is dropped, the consumer leaves the group by itself.
    pub async fn subscribe(
        &self,
        address: &str,
        options: SubscribeOptions,
    ) -> Result<Consumer, Error> {
        self.subscribe_all([address], options).await
    }

    /// Like [`SwarmMq::subscribe`], with one consumer for several addresses. They take turns, and
    /// each keeps its own order. The credit of `options` counts for each of them.
    ///
    /// A wildcard such as `shop.>` stands for all addresses below `shop`, without dead letters. An
    /// address that is created later has the group from its first message on, also while no
    /// consumer runs. One that is removed, or loses the group, drops out. The principal needs its
    /// rules for all of `shop`.
    ///
    /// Cost: one subscription for each address, of which a client can have 1,024. With a permanent
    /// group, the nodes say at which further addresses messages wait, and those get their turns.
    ///
    /// ```
    /// # use swarmmq_client::{Message, SubscribeOptions};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let options = SubscribeOptions::default().group("audit");
    /// let mut consumer = client.subscribe_all(["shop.>", "mail"], options).await?;
    /// producer.send(Message::new("shop.returns", "one apple")).await?;
    /// assert_eq!(consumer.next().await.unwrap()?.address, "shop.returns");
    /// # Ok(()) });
    /// ```
    pub async fn subscribe_all(
        &self,
        addresses: impl IntoIterator<Item: AsRef<str>>,
        mut options: SubscribeOptions,
    ) -> Result<Consumer, Error> {
        let named = addresses.into_iter().map(|it| parse_address(it.as_ref()));
        let named: Vec<Address> = named.collect::<Result<_, _>>()?;
        if named.is_empty() {
            return Err(Error::Name { given: String::new(), error: NameError::EmptySegment });
        }
        let group = parse_group(&options.group)?;
        let wildcards: Vec<Address> = named.iter().filter(|it| it.is_wildcard()).cloned().collect();
        let may_use_backlog = options.discard || options.start == Some(StartAt::Oldest);
        if options.lifetime == Lifetime::Temporary && !may_use_backlog {
            self.refuse_unclaimed(&named).await?;
        }
        for wildcard in &wildcards {
            if !options.create {
                self.require_group(wildcard, &options.group).await?;
            }
            self.ensure_group(wildcard, &group, None, &options).await?;
        }
        // Every address that is not listed now inherits the group.
        let matched: Vec<Address> = self.matching(&wildcards).await?.into_iter().collect();
        // One that has to wait for its subscription must have the group meanwhile.
        // A node of release 0.2 would close the connection over a position in a subscription.
        if options.lifetime != Lifetime::Permanent
            || matched.len() > MATCHED_AT_ONCE
            || matches!(options.start, Some(StartAt::Position(_)))
        {
            let start = options.start.take();
            let plain = named.iter().filter(|address| options.create && !address.is_wildcard());
            for some in Vec::from_iter(plain.chain(&matched)).chunks(CREATIONS_MAX) {
                let create = |address| self.ensure_group(address, &group, start, &options);
                try_join_all(Vec::from_iter(some.iter().copied().map(create))).await?;
            }
        }
        let client = self.on_next_task();
        let token = DeathToken::new(&self.requesters.principal);
        let mut consumer =
            Consumer::join(client.commands.clone(), (named, matched), options, token).await?;
        if !wildcards.is_empty() {
            let (client, id) = (client.detached(), token.consumer);
            consumer.watch(|number| Watcher { client, number, id, group, wildcards }.run());
        }
        Ok(consumer)
    }

    /// The addresses that these wildcards stand for now. Others are ignored.
    pub async fn matching(&self, wildcards: &[Address]) -> Result<BTreeSet<Address>, Error> {
        let mut matched = BTreeSet::new();
        for wildcard in wildcards.iter().filter(|it| it.is_wildcard()) {
            let all = self.list_below(wildcard).await?;
            matched.extend(all.into_iter().map(|(it, _)| it).filter(|it| wildcard.matches(it)));
        }
        Ok(matched)
    }

    /// The messages that wait for a first group, in each of these addresses and below these
    /// wildcards. Addresses without such messages are left out. Cost: one request for each address.
    pub async fn unclaimed(&self, named: &[Address]) -> Result<BTreeMap<Address, u64>, Error> {
        let mut addresses = self.matching(named).await?;
        addresses.extend(named.iter().filter(|address| !address.is_reserved()).cloned());
        let mut unclaimed = BTreeMap::new();
        for address in addresses {
            match self.address_info(address.as_str()).await {
                Ok(info) if info.groups.is_empty() && info.messages > 0 => {
                    unclaimed.insert(address, info.messages);
                }
                Ok(_) | Err(Error::Failed { code: Code::NoSuchAddress, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(unclaimed)
    }

    async fn refuse_unclaimed(&self, named: &[Address]) -> Result<(), Error> {
        match self.unclaimed(named).await?.values().sum() {
            0 => Ok(()),
            messages => Err(Error::WouldDiscard { messages }),
        }
    }

    /// Fails unless `wildcard` has the group.
    async fn require_group(&self, wildcard: &Address, group: &str) -> Result<(), Error> {
        match self.address_info(wildcard.as_str()).await {
            Ok(info) if info.group(group).is_some() => Ok(()),
            Ok(_) | Err(Error::Failed { code: Code::NoSuchAddress, .. }) => {
                let message = format!("{wildcard} has no group {group}");
                Err(Error::Failed { code: Code::GroupRemoved, message })
            }
            Err(error) => Err(error),
        }
    }

    /// Creates a group with the lifetime of `options`, unless it exists.
    async fn ensure_group(
        &self,
        address: &Address,
        group: &GroupName,
        start: Option<StartAt>,
        &SubscribeOptions { lifetime, deadline, .. }: &SubscribeOptions,
    ) -> Result<(), Error> {
        let create = |start| {
            let (address, group) = (address.clone(), group.clone());
            let request =
                AdminRequest::Group(GroupRequest::Create { address, group, start, lifetime });
            self.call(deadline, |reply| Request::Admin(request, reply))
        };
        match create(start).await {
            // The start is for a new group. This one exists, because the service was restarted for
            // instance.
            Err(
                Error::Failed { code: Code::Exists, .. }
                | Error::Unknown { code: Code::Exists, .. },
            ) if start.is_some() => create(None).await,
            // A consumer that names no lifetime joins a group with any.
            Err(Error::Failed { code: Code::Exists, .. }) if lifetime == Lifetime::Permanent => {
                Ok(None)
            }
            result => result,
        }
        .map(drop)
    }
}
