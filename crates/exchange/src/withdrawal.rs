//! Takes messages back that wait in queues. Those that a consumer holds stay.

use futures_util::{StreamExt, TryStreamExt, stream};
use swarmmq_client::{
    self as client, Address, AdminRequest, Bytes, Code, Cursor, MessageState, StoredMessage,
    admin::message::{LISTED_MAX, MessageRef},
};

use crate::{
    GROUP,
    error::{Error, unless},
    host::VirtualHost,
};

/// Requests that are open at a time.
const REQUESTS_AT_ONCE: usize = 32;
/// Lookups of one name. A delayed message gets another offset when it becomes due.
const LOOKUPS_MAX: usize = 3;

/// A message that was deleted while it waited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Withdrawn {
    /// Name of its queue.
    pub queue: String,
    /// Its [`Publication::body`](crate::Publication::body).
    pub body: Bytes,
}

impl VirtualHost {
    /// Deletes the waiting messages with these [names](crate::Publication::names), in all queues
    /// that are durable or have a binding, and are not exclusive.
    ///
    /// Cost: a request for each queue, and a commit for each name and queue that has messages.
    pub async fn withdraw(&self, names: &[Bytes]) -> Result<Vec<Withdrawn>, Error> {
        let routes = self.watch.fresh_routes().await?;
        let mut all = Vec::new();
        for (queue, address) in &routes.shared_queues {
            let info = self.store.client.address_info(address.as_str()).await;
            if unless(Code::NoSuchAddress, info)?.is_none_or(|info| info.messages == 0) {
                continue;
            }
            let each = Vec::from_iter(names.iter().map(|name| self.withdraw_named(address, name)));
            let bodies: Vec<_> =
                stream::iter(each).buffered(REQUESTS_AT_ONCE).try_collect().await?;
            let withdrawn = |body| Withdrawn { queue: queue.clone(), body };
            all.extend(bodies.into_iter().flatten().map(withdrawn));
        }
        Ok(all)
    }

    async fn withdraw_named(
        &self,
        address: &Address,
        name: &Bytes,
    ) -> Result<Option<Bytes>, Error> {
        let client = &self.store.client;
        for _ in 0..LOOKUPS_MAX {
            let found = client.find_message((address.as_str(), name)).await;
            let Some(found) = unless(Code::NoSuchAddress, found)?.flatten() else {
                return Ok(None);
            };
            // Otherwise it is a dead letter.
            let Some(offset) = found.offset else { return Ok(None) };
            let at = Cursor { shard: found.shard.0, offset: offset.0 };
            let state = state_of(&found);
            let (page, _) = client.browse(address.as_str(), None, state, at, 1).await?;
            if let Some(browsed) = page.into_iter().find(|it| it.listed.id == found.id) {
                let body = browsed.content?.body;
                return Ok(self.cancel(found.into()).await?.then_some(body));
            }
        }
        Ok(None)
    }

    /// Deletes the waiting messages of a queue one by one, because a purge of its address would
    /// also take those that consumers hold. Returns their number.
    ///
    /// * `enough`: it ends with the page that reaches this number, also while messages arrive.
    pub(crate) async fn cancel_waiting(
        &self,
        address: &Address,
        enough: u64,
    ) -> Result<u64, Error> {
        let client = &self.store.client;
        let mut count = 0;
        for state in [MessageState::Delayed, MessageState::Retrying, MessageState::Ready] {
            let mut next = Some(Cursor::default());
            while let Some(from) = next.filter(|_| count < enough) {
                let page;
                (page, next) =
                    client.browse(address.as_str(), Some(GROUP), state, from, LISTED_MAX).await?;
                let each = Vec::from_iter(page.iter().map(|browsed| {
                    self.cancel(MessageRef {
                        id: browsed.listed.id,
                        address: address.clone(),
                        shard: browsed.shard,
                        accepted_as: browsed.listed.accepted_as,
                    })
                }));
                let results: Vec<_> =
                    stream::iter(each).buffer_unordered(REQUESTS_AT_ONCE).try_collect().await?;
                count += results.into_iter().map(u64::from).sum::<u64>();
            }
        }
        Ok(count)
    }

    /// False: a consumer holds it, or it is gone.
    async fn cancel(&self, message: MessageRef) -> Result<bool, Error> {
        match self.store.client.admin(AdminRequest::MessageCancel(message)).await {
            Ok(_) => Ok(true),
            Err(client::Error::Failed { code: Code::TooLate | Code::MessageGone, .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

fn state_of(message: &StoredMessage) -> MessageState {
    if message.due_at.is_some() { MessageState::Delayed } else { MessageState::Ready }
}
