//! A message that JavaScript sends, with its options.

use std::{num::NonZeroU32, time::Duration};

use serde::{Deserialize, Serialize};
use swarmmq_client::{Callbacks, Due, Message, Priority, keep_seconds};

use crate::{
    failure,
    objects::Objects,
    values::{Headers, Millis, PriorityName, Time, headers, set},
    wire::Data,
};

/// Address, body, options, and the headers of a trace context.
type Given = (String, Data, SendOptions, Option<Vec<(String, String)>>);

#[derive(Deserialize)]
#[serde(try_from = "Given")]
pub(crate) struct NewMessage(pub(crate) Message);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
struct SendOptions {
    key: Option<Data>,
    headers: Option<Headers>,
    dedup_key: Option<Data>,
    replace: Option<bool>,
    dedup_for: Option<Millis>,
    delay: Option<Millis>,
    at: Option<Time>,
    ttl: Option<Millis>,
    priority: Option<PriorityName>,
    traced: Option<bool>,
    keep: Option<Millis>,
    unique: Option<bool>,
    attempts: Option<NonZeroU32>,
    backoff: Option<Millis>,
    max_backoff: Option<Millis>,
}

impl TryFrom<Given> for NewMessage {
    type Error = &'static str;

    fn try_from((address, body, options, context): Given) -> Result<Self, Self::Error> {
        let needs_name = [options.replace, options.unique].contains(&Some(true));
        if options.dedup_key.is_none() && (needs_name || options.dedup_for.is_some()) {
            return Err("replace, unique and dedupFor need a dedupKey");
        }
        if options.dedup_key.as_ref().is_some_and(|it| it.0.is_empty()) {
            return Err("a dedupKey cannot be empty");
        }
        let mut message = Message::new(address, body.0);
        message.key = options.key.map(|it| it.0);
        message.dedup_key = options.dedup_key.map(|it| it.0);
        let headers = options.headers.into_iter().flatten();
        message.headers.extend(headers.map(|(name, value)| (name, value.0)));
        set(&mut message.is_traced, options.traced);

        let delivery = &mut message.delivery;
        delivery.due = match (options.delay, options.at) {
            (Some(_), Some(_)) => return Err("a message has either delay or at"),
            (delay, at) => delay.map(|it| Due::After(it.0)).or(at.map(|it| Due::At(it.0))),
        };
        delivery.ttl = options.ttl.map(|it| it.0);
        delivery.dedup_for = options.dedup_for.map(|it| it.0);
        set(&mut delivery.replaces, options.replace);
        set(&mut delivery.priority, options.priority.map(|it| it.0));

        let job = &mut delivery.job;
        set(&mut job.keep_s, options.keep.map(|it| keep_seconds(it.0)));
        set(&mut job.is_unique, options.unique);
        set(&mut job.attempts_max, options.attempts.map(NonZeroU32::get));
        set(&mut job.backoff_first_ms, options.backoff.map(pause_ms));
        set(&mut job.backoff_max_ms, options.max_backoff.map(pause_ms));

        if let Some(context) = context {
            message.add_trace_context(context);
        }
        Ok(Self(message))
    }
}

/// Fails for a message with a wrong option.
pub(crate) async fn check(_: Objects, _: (NewMessage,)) -> failure::Result<()> {
    Ok(())
}

/// At least 1, because 0 leaves the pause to the address.
fn pause_ms(pause: Millis) -> u32 {
    u32::try_from(pause.0.as_millis()).unwrap_or(u32::MAX).max(1)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CallbackMessages {
    on_success: Option<NewMessage>,
    on_failure: Option<NewMessage>,
}

impl From<CallbackMessages> for Callbacks {
    fn from(given: CallbackMessages) -> Self {
        let mut callbacks = Self::default();
        callbacks.on_success = given.on_success.map(|it| it.0);
        callbacks.on_failure = given.on_failure.map(|it| it.0);
        callbacks
    }
}

/// The message of a schedule, with the options that it can have.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Template {
    body: Data,
    key: Option<Data>,
    headers: Headers,
    priority: &'static str,
    attempts: Option<NonZeroU32>,
    ttl: Option<Millis>,
    keep: Option<Millis>,
    backoff: Option<Millis>,
    max_backoff: Option<Millis>,
}

impl From<Message> for Template {
    fn from(message: Message) -> Self {
        let unless_zero = |time: Duration| (!time.is_zero()).then_some(Millis(time));
        let job = message.delivery.job;
        Self {
            headers: headers(&message.headers),
            body: Data(message.body),
            key: message.key.map(Data),
            priority: match message.delivery.priority {
                Priority::High => "high",
                Priority::Normal => "normal",
                Priority::Low => "low",
            },
            attempts: NonZeroU32::new(job.attempts_max),
            ttl: message.delivery.ttl.and_then(unless_zero),
            keep: unless_zero(job.keep()),
            backoff: unless_zero(Duration::from_millis(job.backoff_first_ms.into())),
            max_backoff: unless_zero(Duration::from_millis(job.backoff_max_ms.into())),
        }
    }
}
