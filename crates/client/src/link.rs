//! Requests about jobs, from any handle that can reach the driver.

use std::time::Duration;

use swarmmq_admin::{
    job::{JobRequest, JobResponse, JobVerb, Sealed},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{
    error::Code,
    frame::{Resolve, Resolved},
    id::{Address, DedupHash, ShardId},
    mac,
};
use swarmmq_seal::{
    Keys, OpenError,
    attachment::{Attachment, Subject},
};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    Error,
    clock::after,
    commands::{self, Command, Request},
};

/// Pause before a client looks again for keys that another one has already.
const KEYS_PAUSE: Duration = Duration::from_millis(20);

/// The way to the driver, with the deadline of each request.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) deadline: Duration,
}

impl Link {
    /// Sends a request to the leader of `shard`. `None`: it has succeeded, and has no result.
    pub(crate) async fn job(
        &self,
        shard: ShardId,
        verb: JobVerb,
    ) -> Result<Option<JobResponse>, Error> {
        let request = AdminRequest::Job(Box::new(JobRequest { shard, verb }));
        match commands::call(&self.commands, self.deadline, |it| Request::Admin(request, it))
            .await?
        {
            Some(AdminResponse::Job(response)) => Ok(Some(*response)),
            Some(_) => Err(Error::unexpected()),
            None => Ok(None),
        }
    }

    /// The same for a request that changes nothing. `None`: the cluster has no such shard.
    pub(crate) async fn query_shard(
        &self,
        shard: u32,
        verb: JobVerb,
    ) -> Result<Option<JobResponse>, Error> {
        match self.job(ShardId(shard), verb).await {
            Err(Error::Failed { code: Code::UnknownShard, .. }) => Ok(None),
            result => result?.map(Some).ok_or_else(Error::unexpected),
        }
    }

    pub(crate) async fn keys(&self) -> Result<Keys, Error> {
        commands::call(&self.commands, self.deadline, Request::Keys).await
    }

    /// Describes an address. With `publishes` it is created if need be, and the client must have
    /// the rule for that.
    pub(crate) async fn resolve(
        &self,
        address: &Address,
        publishes: bool,
    ) -> Result<Resolved, Error> {
        let (address, deadline) = (address.clone(), self.deadline);
        let resolve =
            Resolve { address, create: publishes, order: None, publishes, outdated: 0, deadline };
        commands::call(&self.commands, deadline, |it| Request::Resolve(resolve, it)).await
    }

    /// The hash that nodes have of a name in `address`.
    pub(crate) async fn hash(&self, address: &Address, name: &[u8]) -> Result<DedupHash, Error> {
        let routing = self.keys().await?.routing_key(address).ok_or_else(|| Error::Failed {
            code: Code::NotAllowed,
            message: format!("a name needs the rule publish, consume or admin for {address}"),
        })?;
        Ok(mac::dedup_hash(&routing, address, name))
    }

    /// Opens an attachment. If its worker had newer keys, it waits for those.
    pub(crate) async fn open(
        &self,
        subject: Subject<'_>,
        sealed: &Sealed,
    ) -> Result<Attachment, Error> {
        let until = after(self.deadline);
        loop {
            let keys = self.keys().await?;
            match subject.open(&keys, &sealed.batch) {
                Err(OpenError::UnknownKey(id)) if keys.precede(id) && Instant::now() < until => {
                    tokio::time::sleep(KEYS_PAUSE).await;
                }
                result => {
                    return result
                        .map_err(|error| Error::Open { id: subject.id.to_string(), error });
                }
            }
        }
    }
}

/// The shard that has the name with this hash.
pub(crate) fn shard_of_name(address: &Address, name: &DedupHash, resolved: &Resolved) -> ShardId {
    mac::pinned_shard(address, None, Some(name), &resolved.shards).expect("a name has one shard")
}

/// Whether the same request can succeed later.
pub(crate) fn can_pass(error: &Error) -> bool {
    match error {
        Error::Failed { code, .. } | Error::Unknown { code, .. } => {
            code.is_transient() || *code == Code::Deadline
        }
        Error::Unreachable { .. } => true,
        _ => false,
    }
}
