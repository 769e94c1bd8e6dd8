//! Connects and closes, and reads messages without leases.

use std::{
    mem,
    num::NonZeroUsize,
    sync::{Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};
use swarmmq_client::{Error, Options, Peeking, SwarmMq};

use crate::{
    failure::Result,
    message::{MessageFields, Page},
    new_message::NewMessage,
    objects::{Id, Objects},
    values::{Headers, JobIdText, Millis, Start, ZoneName, headers, set},
    wire::Data,
};

pub(crate) type ClientId = Id<SwarmMq>;
type Follower = tokio::sync::Mutex<Peeking>;

/// Warnings that wait for a heartbeat. Later ones are dropped; a trouble that lasts comes again.
const WARNINGS_MAX: usize = 64;

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct ConnectOptions {
    connect_timeout: Option<Millis>,
    deadline: Option<Millis>,
    close_timeout: Option<Millis>,
    keepalive_timeout: Option<Millis>,
    direct: Option<bool>,
    sends_create: Option<bool>,
    zone: Option<ZoneName>,
}

pub(crate) async fn connect(
    objects: Objects,
    (url, given): (Option<String>, ConnectOptions),
) -> Result<ClientId> {
    let options = url.as_deref().map_or_else(Options::from_env, Options::from_url)?;
    let mut options = options.on_trouble(keep_warning);
    set(&mut options.connect_timeout, given.connect_timeout.map(|it| it.0));
    set(&mut options.deadline, given.deadline.map(|it| it.0));
    set(&mut options.close_timeout, given.close_timeout.map(|it| it.0));
    set(&mut options.keepalive_timeout, given.keepalive_timeout.map(|it| it.0));
    set(&mut options.direct, given.direct);
    set(&mut options.sends_create, given.sends_create);
    set(&mut options.zone, given.zone.map(|it| Some(it.0)));
    let client = SwarmMq::connect(options).await?;
    client.heartbeat();
    Ok(objects.add(client))
}

fn keep_warning(text: &str) {
    let mut all = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    if all.len() < WARNINGS_MAX {
        all.push(text.to_owned());
    }
}

/// Tells all clients of this thread that its event loop runs. Returns the warnings that wait.
pub(crate) async fn heartbeat(objects: Objects, clients: Vec<ClientId>) -> Result<Vec<String>> {
    clients.into_iter().flat_map(|id| objects.get(id)).for_each(|client| client.heartbeat());
    Ok(mem::take(&mut *WARNINGS.lock().unwrap_or_else(PoisonError::into_inner)))
}

pub(crate) async fn close(objects: Objects, (client,): (ClientId,)) -> Result<()> {
    if let Some(client) = objects.remove(client) {
        SwarmMq::clone(&client).close().await;
    }
    Ok(())
}

pub(crate) async fn state(objects: Objects, (client,): (ClientId,)) -> Result<&'static str> {
    Ok(objects.get(client).map_or("closed", |client| client.connection_state().name()))
}

pub(crate) async fn keyring_problem(
    objects: Objects,
    (client,): (ClientId,),
) -> Result<Option<String>> {
    Ok(objects.get(client)?.keyring_state().await?.problem)
}

#[derive(Serialize)]
pub(crate) struct ReplyFields {
    id: String,
    headers: Headers,
    body: Data,
}

pub(crate) async fn request(
    objects: Objects,
    (client, message, timeout): (ClientId, NewMessage, Millis),
) -> Result<ReplyFields> {
    let reply = objects.get(client)?.request_with(message.0, timeout.0).await?;
    Ok(ReplyFields {
        id: reply.id.to_string(),
        headers: headers(&reply.headers),
        body: Data(reply.body),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct PeekOptions {
    start: Option<Start>,
    messages_max: NonZeroUsize,
}

pub(crate) async fn peek(
    objects: Objects,
    (client, address, options): (ClientId, String, PeekOptions),
) -> Result<Vec<MessageFields>> {
    let start = options.start.map(|it| it.0);
    let seen = objects.get(client)?.peek_first(&address, start, options.messages_max.get()).await?;
    Ok(seen.iter().map(MessageFields::seen).collect())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with options")]
pub(crate) struct StartOptions {
    pub(crate) start: Option<Start>,
}

pub(crate) async fn follow(
    objects: Objects,
    (client, address, options): (ClientId, String, StartOptions),
) -> Result<Id<Follower>> {
    let peeking = objects.get(client)?.follow(&address, options.start.map(|it| it.0)).await?;
    Ok(objects.add(Follower::new(peeking)))
}

pub(crate) async fn next_page(objects: Objects, (follower,): (Id<Follower>,)) -> Result<Page> {
    let follower = objects.get(follower)?;
    let mut page = Page::default();
    for seen in follower.lock().await.next_page().await?.ok_or(Error::Closed)? {
        page.push(seen.as_ref().map(MessageFields::seen));
    }
    Ok(page)
}

/// The ids of the trace and the span that nodes have for a message.
pub(crate) async fn node_span(_: Objects, (id,): (JobIdText,)) -> Result<[String; 2]> {
    Ok([format!("{:032x}", id.0.trace_id()), format!("{:016x}", id.0.span_id())])
}
