//! What a handler hands in and stores within one attempt at its job.

use swarmmq_client::Error;

use crate::{
    failure::Result,
    message::Held,
    new_message::{CallbackMessages, NewMessage},
    objects::{Id, Objects},
    wire::Data,
};

fn attempt(objects: &Objects, held: Id<Held>) -> Result<Held, Error> {
    objects.get(held).map(|it| Held::clone(&it)).map_err(|_| Error::LeaseLost)
}

pub(crate) async fn send(objects: Objects, (held, message): (Id<Held>, NewMessage)) -> Result<()> {
    Ok(attempt(&objects, held)?.send(message.0).await?)
}

pub(crate) async fn add_to_batch(
    objects: Objects,
    (held, message): (Id<Held>, NewMessage),
) -> Result<()> {
    Ok(attempt(&objects, held)?.add_to_batch(message.0).await?)
}

pub(crate) async fn send_batch(
    objects: Objects,
    (held, messages, callbacks): (Id<Held>, Vec<NewMessage>, CallbackMessages),
) -> Result<String> {
    let messages = messages.into_iter().map(|it| it.0);
    Ok(attempt(&objects, held)?.send_batch(messages, callbacks.into()).await?.to_string())
}

pub(crate) async fn set_result(objects: Objects, (held, body): (Id<Held>, Data)) -> Result<()> {
    Ok(attempt(&objects, held)?.set_result(body.0)?)
}

pub(crate) async fn progress(objects: Objects, (held, body): (Id<Held>, Data)) -> Result<()> {
    Ok(attempt(&objects, held)?.progress(body.0).await?)
}

pub(crate) async fn stored_step(
    objects: Objects,
    (held, name): (Id<Held>, String),
) -> Result<Option<Data>> {
    Ok(attempt(&objects, held)?.stored_step(&name).await?.map(Data))
}

/// Returns what is stored.
pub(crate) async fn store_step(
    objects: Objects,
    (held, name, result): (Id<Held>, String, Data),
) -> Result<Data> {
    attempt(&objects, held)?.store_step(&name, result.0.clone()).await?;
    Ok(result)
}

pub(crate) async fn redrives(objects: Objects, (held,): (Id<Held>,)) -> Result<u32> {
    Ok(attempt(&objects, held)?.redrives().await?)
}
