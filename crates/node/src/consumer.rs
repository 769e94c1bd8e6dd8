//! Consumers, and the settlements of their messages.

use std::{
    cell::Cell,
    num::NonZeroUsize,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use serde::Deserialize;
use swarmmq_client::{self as client, Error, Lifetime, SubscribeOptions, Unopened};
use tokio::sync::{Mutex, Notify};

use crate::{
    client::ClientId,
    failure::Result,
    message::{Held, MessageFields, Page},
    objects::{Id, Objects},
    values::{Millis, Start, set},
};

pub(crate) struct Consumer {
    /// A call holds the lock while it waits for a message. `None`: it is closed, or has a worker.
    inner: Mutex<Option<client::Consumer>>,
    /// Ends those waits.
    taken: Notify,
    /// Why it has ended, if that came behind messages which had to be returned first.
    end: Cell<Option<Error>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct GivenOptions {
    group: Option<String>,
    start: Option<Start>,
    lifetime: Option<GivenLifetime>,
    discard: Option<bool>,
    credit_messages: Option<u32>,
    credit_bytes: Option<u64>,
    prefetch: Option<u32>,
    deadline: Option<Millis>,
    undecryptable: Option<Undecryptable>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", expecting = "a lifetime is permanent, temporary or a duration")]
enum GivenLifetime {
    Permanent,
    Temporary,
    #[serde(untagged)]
    Idle(Millis),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Undecryptable {
    DeadLetter,
    Retry,
}

impl From<GivenOptions> for SubscribeOptions {
    fn from(given: GivenOptions) -> Self {
        let mut options = Self::default();
        options.lifetime = match given.lifetime {
            None | Some(GivenLifetime::Permanent) => Lifetime::Permanent,
            Some(GivenLifetime::Temporary) => Lifetime::Temporary,
            Some(GivenLifetime::Idle(time)) => Lifetime::Idle(time.0),
        };
        options.unopened = match given.undecryptable {
            None | Some(Undecryptable::DeadLetter) => Unopened::DeadLetter,
            Some(Undecryptable::Retry) => Unopened::Retry,
        };
        options.group = given.group.unwrap_or(Self::default_group(options.lifetime).into());
        options.start = given.start.map(|it| it.0);
        options.prefetch = given.prefetch;
        set(&mut options.discard, given.discard);
        set(&mut options.credit_messages, given.credit_messages);
        set(&mut options.credit_bytes, given.credit_bytes);
        set(&mut options.deadline, given.deadline.map(|it| it.0));
        options
    }
}

/// Returns the consumer, and the name of its group.
pub(crate) async fn subscribe(
    objects: Objects,
    (client, addresses, options): (ClientId, Vec<String>, GivenOptions),
) -> Result<(Id<Consumer>, String)> {
    let options = SubscribeOptions::from(options);
    let group = options.group.clone();
    let joined = objects.get(client)?.subscribe_all(addresses, options).await?;
    let inner = Mutex::new(Some(joined));
    Ok((objects.add(Consumer { inner, taken: Notify::new(), end: Cell::new(None) }), group))
}

/// Waits for one message, and adds those that are fetched already.
pub(crate) async fn receive(
    objects: Objects,
    (consumer, messages_max): (Id<Consumer>, NonZeroUsize),
) -> Result<Page> {
    let consumer = objects.get(consumer)?;
    tokio::select! {
        biased;
        () = consumer.taken.notified() => Err(Error::Closed.into()),
        page = consumer.next_page(&objects, messages_max.get()) => Ok(page?),
    }
}

impl Consumer {
    async fn next_page(&self, objects: &Objects, messages_max: usize) -> Result<Page, Error> {
        let mut inner = self.inner.lock().await;
        let inner = inner.as_mut().ok_or(Error::Closed)?;
        self.end.take().map_or(Ok(()), Err)?;
        let mut page = Page::default();
        let mut next = Some(inner.next().await.ok_or(Error::Closed)?);
        while let Some(result) = next {
            match result {
                Ok(_) | Err(Error::Open { .. }) => {
                    page.push(result.map(|it| MessageFields::held(objects, Arc::new(it))));
                }
                Err(error) if page.count() == 0 => return Err(error),
                Err(error) => self.end.set(Some(error)),
            }
            next = (page.count() < messages_max).then(|| inner.try_next()).flatten();
        }
        Ok(page)
    }
}

/// Ends the calls that wait for the consumer, and takes it out of the objects.
pub(crate) async fn take(objects: &Objects, consumer: Id<Consumer>) -> Option<client::Consumer> {
    let consumer = objects.remove(consumer)?;
    consumer.taken.notify_waiters();
    consumer.inner.lock().await.take()
}

pub(crate) async fn close(objects: Objects, (consumer,): (Id<Consumer>,)) -> Result<()> {
    if let Some(consumer) = take(&objects, consumer).await {
        consumer.close().await;
    }
    Ok(())
}

/// What becomes of a message.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    Ack,
    Release,
    Retry { reason: String, delay: Option<Millis> },
    DeadLetter { reason: String },
}

pub(crate) async fn settle(objects: Objects, (held, verdict): (Id<Held>, Verdict)) -> Result<()> {
    let message = objects.remove(held).ok_or(Error::LeaseLost)?;
    Ok(match verdict {
        Verdict::Ack => message.ack().await,
        Verdict::Release => message.release().await,
        Verdict::Retry { reason, delay } => message.retry_in(delay.map(|it| it.0), &reason).await,
        Verdict::DeadLetter { reason } => message.dead_letter(&reason).await,
    }?)
}

/// Counts a failed attempt for the messages of a thread that ends, as a crash of the process would.
/// Otherwise a job that exhausts the memory of its thread would run for ever.
pub(crate) fn fail_unsettled(objects: &Objects) {
    for message in objects.all::<Held>() {
        // A settlement starts with its first poll, and nobody is left for its result.
        let settling = pin!(message.retry_in(None, "the thread of its handler has ended"));
        let _has_ended = settling.poll(&mut Context::from_waker(Waker::noop())).is_ready();
    }
}
