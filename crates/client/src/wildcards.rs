//! Tells the driver which addresses below its wildcards a consumer should subscribe to.
//!
//! While it has a subscription for each, that is the list of all, whenever a node says that it has
//! changed. With more addresses than that, each shard says where messages wait as soon as there are
//! any. Nodes do neither before data format 4: then it is the list of all, twice a second.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use swarmmq_admin::job::{FingerprintQuery, JobResponse, JobVerb, WaitingQuery};
use swarmmq_protocol::{
    error::Code,
    id::{Address, ConsumerId, GroupName, ShardId},
};
use tokio::{sync::oneshot, time::sleep};

use crate::{
    Error, SwarmMq,
    commands::{Admission, Command},
    link::Link,
};

/// Pause after an error, while addresses wait for places, and if no node tells of changes.
const PAUSE: Duration = Duration::from_millis(500);
/// Time that new subscriptions get to reach their shard, which would name them again until then.
const JOINING_TIME: Duration = Duration::from_millis(10);
/// Time for a fingerprint. Without one the addresses are listed, which needs no data shard.
const FINGERPRINT_TIME_MAX: Duration = Duration::from_secs(3);
/// Subscriptions that stay free, so that an address with a new message need not wait for one.
const SPARE_PLACES: usize = 128;

/// Follows the wildcards of one consumer.
pub(crate) struct Watcher {
    pub(crate) client: SwarmMq,
    /// Number of the consumer in its driver.
    pub(crate) number: u64,
    pub(crate) id: ConsumerId,
    pub(crate) group: GroupName,
    pub(crate) wildcards: Vec<Address>,
}

impl Watcher {
    /// Runs until the client ends.
    pub(crate) async fn run(self) {
        while !self.client.commands.is_closed() {
            match self.follow().await {
                // Before data format 4 the addresses take turns, whether they have messages or not.
                Ok(()) | Err(Error::Failed { code: Code::Version, .. }) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot list new addresses; their messages wait")
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Offers all addresses whenever they change. If they are too many, it continues with those
    /// that have messages. Ends when no node tells it of changes.
    async fn follow(&self) -> Result<(), Error> {
        let mut all = self.client.matching(&self.wildcards).await?;
        let first = |wildcard: &Address| {
            self.query_fingerprint(FingerprintQuery {
                wildcard: wildcard.clone(),
                group: self.group.clone(),
                known: None,
            })
        };
        let mut open = FuturesUnordered::from_iter(self.wildcards.iter().map(first));
        loop {
            // Also without a change: a subscription may have ended since, or places have moved.
            let Admission { is_crowded, can_wait } = self.offer(all.clone(), 0).await?;
            if !can_wait {
                return Ok(());
            }
            if is_crowded {
                let searches = Vec::from_iter(self.wildcards.iter().map(|it| self.search(it)));
                return try_join_all(searches).await.map(drop);
            }
            let (query, found) = match open.next().await.ok_or_else(Error::unexpected)? {
                Ok(answered) => answered,
                Err(error) => {
                    tracing::debug!(%error, "no node tells of new addresses; they are listed");
                    return Ok(());
                }
            };
            if query.known != Some(found) {
                all = self.client.matching(&self.wildcards).await?;
            }
            open.push(self.query_fingerprint(FingerprintQuery { known: Some(found), ..query }));
        }
    }

    /// Returns the query with its response. Every leader knows the addresses of all shards.
    async fn query_fingerprint(
        &self,
        query: FingerprintQuery,
    ) -> Result<(FingerprintQuery, u64), Error> {
        let link = Link { deadline: FINGERPRINT_TIME_MAX, ..self.client.link() };
        match link.job(ShardId(0), JobVerb::Fingerprint(query.clone())).await? {
            Some(JobResponse::Fingerprint(found)) => Ok((query, found)),
            _ => Err(Error::unexpected()),
        }
    }

    async fn offer(&self, addresses: BTreeSet<Address>, spare: usize) -> Result<Admission, Error> {
        let (reply, admission) = oneshot::channel();
        let command = Command::Matched { number: self.number, addresses, spare, reply };
        self.client.commands.send(command).map_err(|_| Error::Closed)?;
        admission.await.map_err(|_| Error::Closed)
    }

    /// Keeps one query open at each shard. Ends only with an error.
    async fn search(&self, wildcard: &Address) -> Result<(), Error> {
        let (wildcard, group, consumer) = (wildcard.clone(), self.group.clone(), self.id);
        let first = WaitingQuery { wildcard, group, consumer, after: None, waits: false };
        // The consumer has subscribed there, so that shard serves. It knows the number of all.
        let own = self.client.shards_of(&first.wildcard).await?;
        let mut queried = BTreeSet::from_iter(own);
        let mut open = FuturesUnordered::from_iter(
            queried.iter().map(|it| self.query_shard(*it, first.clone())),
        );
        while let Some(result) = open.next().await {
            let (shard, next, shards) = result?;
            open.push(self.query_shard(shard, next));
            for new in (0..shards).map(ShardId).filter(|it| queried.insert(*it)) {
                open.push(self.query_shard(new, first.clone()));
            }
        }
        Err(Error::unexpected())
    }

    /// Offers what one shard names. Returns it with its next query, and the number of all shards.
    async fn query_shard(
        &self,
        shard: ShardId,
        query: WaitingQuery,
    ) -> Result<(ShardId, WaitingQuery, u32), Error> {
        let page = match self.client.link().job(shard, JobVerb::Waiting(query.clone())).await {
            Ok(Some(JobResponse::Waiting(page))) => page,
            Ok(_) => return Err(Error::unexpected()),
            Err(error @ (Error::Closed | Error::Failed { code: Code::Version, .. })) => {
                return Err(error);
            }
            // One shard must not hold up the others.
            Err(error) => {
                tracing::warn!(%error, shard = shard.0, "cannot ask where messages wait");
                sleep(PAUSE).await;
                return Ok((shard, query, 0));
            }
        };
        let after = page.addresses.last().cloned();
        let addresses = BTreeSet::from_iter(page.addresses);
        let is_empty = addresses.is_empty();
        if self.offer(addresses, SPARE_PLACES).await?.is_crowded {
            sleep(PAUSE).await;
        } else if !is_empty {
            sleep(JOINING_TIME).await;
        }
        Ok((shard, WaitingQuery { after, waits: true, ..query }, page.shards))
    }
}
