//! What the console reads. Every response is bounded in size and time, and says if it is a part.

use std::{collections::BTreeMap, time::Duration};

use serde::Deserialize;
use serde_json::{Value, json};
use swarmmq_admin::json::Json;
use swarmmq_client::{
    Browsed, Code, Cursor, DeadLetter, DeadLetterFilter, Error, MessageId, MessageState, Seen,
    StoredMessage, SwarmMq,
};
use swarmmq_operate::{
    addresses,
    failure::{Failure, Outcomes},
    time::now,
};
use tokio::{task::JoinSet, time::Instant};

const ADDRESSES_MAX: usize = 100;
const ROWS_MAX: usize = 50;
/// Bytes of a body that are shown.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Bytes that are shown of what is no text.
const BINARY_BYTES_MAX: usize = 512;
/// After this time a search or a count returns what it has.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// A request that changes nothing.
#[derive(Deserialize)]
#[serde(tag = "view", rename_all = "snake_case")]
pub(crate) enum View {
    /// The addresses whose names contain the text, or the message with that id.
    Addresses {
        text: String,
    },
    Address {
        address: String,
    },
    Reasons {
        address: String,
    },
    Messages(Selection),
}

#[derive(Deserialize)]
pub(crate) struct Selection {
    address: String,
    group: Option<String>,
    state: String,
    /// Part of the id, the key, a header, the body or the reason.
    text: String,
    /// Only dead letters with exactly this reason.
    reason: Option<String>,
    /// Shard and offset.
    from: (u32, u64),
}

pub(crate) async fn serve(client: SwarmMq, view: View) -> Outcomes<Value> {
    match view {
        View::Addresses { text } => match MessageId::parse(&text) {
            Some(id) => {
                Ok(json!({"id": text, "message": value_of(&client.find_message(id).await?)}))
            }
            None => list_addresses(client, &text).await,
        },
        View::Address { address } => describe(&client, &address).await,
        View::Reasons { address } => reasons(&client, &address).await,
        View::Messages(selection) => messages(&client, &selection).await,
    }
}

fn value_of(it: &impl Json) -> Value {
    serde_json::from_str(&it.json()).expect("views are valid JSON")
}

async fn list_addresses(client: SwarmMq, text: &str) -> Outcomes<Value> {
    let all = client.list_addresses().await?.into_iter().map(|(address, _)| address);
    let named =
        all.filter(|it| !it.is_dead_letter() && !it.is_wildcard() && it.as_str().contains(text));
    let (named, mut tasks) = (Vec::from_iter(named), JoinSet::new());
    for address in named.iter().take(ADDRESSES_MAX).map(ToString::to_string) {
        let client = client.clone();
        tasks.spawn(async move {
            let failed = |it: Failure| json!({"address": address, "problem": it.message});
            describe(&client, &address).await.unwrap_or_else(failed)
        });
    }
    Ok(json!({"addresses": tasks.join_all().await, "count": named.len()}))
}

async fn describe(client: &SwarmMq, address: &str) -> Outcomes<Value> {
    let info = client.address_info(address).await?;
    let dead = match addresses::dead_letter_count(client, &addresses::sendable(address)?).await {
        Err(failure) if failure.code == "not_allowed" => None,
        count => Some(count?),
    };
    let groups = info.groups.iter().map(|it| {
        let is_paused = it.controls.is_paused(now());
        json!({
            "name": it.name, "waiting": it.lag_messages.saturating_sub(it.leased), "leased": it.leased,
            "consumers": it.consumers, "is_paused": is_paused,
        })
    });
    Ok(json!({
        "address": address, "due": info.messages.saturating_sub(info.delayed), "delayed": info.delayed, "dead": dead,
        "groups": Vec::from_iter(groups),
    }))
}

async fn reasons(client: &SwarmMq, address: &str) -> Outcomes<Value> {
    let mut letters = client.dead_letters(address, DeadLetterFilter::default()).await?;
    let (until, mut counts, mut is_partial) =
        (Instant::now() + SEARCH_TIME, BTreeMap::new(), false);
    while let Some(page) = letters.next_page().await? {
        for DeadLetter { info, .. } in page {
            *counts.entry((info.group.to_string(), info.reason)).or_insert(0_u64) += 1;
        }
        if Instant::now() > until {
            is_partial = letters.next_page().await?.is_some();
            break;
        }
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let row =
        |((group, reason), count): &_| json!({"group": group, "reason": reason, "count": count});
    let rows = Vec::from_iter(counts.iter().take(ROWS_MAX).map(row));
    Ok(json!({"reasons": rows, "kinds": counts.len(), "is_partial": is_partial}))
}

async fn messages(client: &SwarmMq, selection: &Selection) -> Outcomes<Value> {
    let Selection { address, group, state, text, reason, from: (shard, offset) } = selection;
    let state = MessageState::ALL.iter().copied().find(|it| it.name() == state);
    let state = state.ok_or_else(|| Failure::usage("there is no such state", "choose a tab"))?;
    let (until, mut next) =
        (Instant::now() + SEARCH_TIME, Some(Cursor { shard: *shard, offset: *offset }));
    let named = find_named(client, address, text).await?;
    let (text, mut rows, [mut searched, mut unopened]) = (text.to_lowercase(), Vec::new(), [0; 2]);
    let is_named = |it: &Browsed| named.as_ref().is_some_and(|named| named.id == it.listed.id);
    // It comes first, however far behind it is.
    for from in
        named.iter().flat_map(|it| places(it, state)).filter(|_| (*shard, *offset) == (0, 0))
    {
        let (found, _) = client.browse(address, group.as_deref(), state, from, 1).await?;
        let is_it = |it: &&Browsed| is_named(it) && it.listed.offset.0 == from.offset;
        rows.extend(found.iter().filter(is_it).map(row));
    }
    while let Some(from) = next.filter(|_| rows.len() < ROWS_MAX && Instant::now() < until) {
        let is_search = !text.is_empty() || reason.is_some();
        let most = if is_search { usize::MAX } else { ROWS_MAX - rows.len() };
        let found;
        (found, next) = client.browse(address, group.as_deref(), state, from, most).await?;
        for message in found {
            if rows.len() == ROWS_MAX {
                next = Some(Cursor { shard: message.shard.0, offset: message.listed.offset.0 });
                break;
            }
            searched += 1;
            unopened += u64::from(message.content.is_err());
            let has_reason = reason.as_deref().is_none_or(|it| reason_of(&message) == it);
            rows.extend(
                (has_reason && !is_named(&message) && contains(&message, &text))
                    .then(|| row(&message)),
            );
        }
    }
    Ok(
        json!({"messages": rows, "named": value_of(&named), "searched": searched, "unopened": unopened, "next": next.map(|it| (it.shard, it.offset))}),
    )
}

/// The message that has `text` as its name. Without the rule for names, there is none.
async fn find_named(
    client: &SwarmMq,
    address: &str,
    text: &str,
) -> Outcomes<Option<StoredMessage>> {
    if text.is_empty() {
        return Ok(None);
    }
    match client.find_message((address, text)).await {
        Err(Error::Failed { code: Code::NotAllowed, .. }) => Ok(None),
        found => Ok(found?),
    }
}

/// Where the list of `state` can have a message.
fn places(message: &StoredMessage, state: MessageState) -> Vec<Cursor> {
    let letters = message.groups.iter().filter_map(|it| Some(it.dead_letter.as_ref()?.0));
    let offsets = if state == MessageState::DeadLetter {
        letters.collect()
    } else {
        Vec::from_iter(message.offset)
    };
    offsets.into_iter().map(|at| Cursor { shard: message.shard.0, offset: at.0 }).collect()
}

fn reason_of(message: &Browsed) -> &str {
    let letter = message.listed.progress.as_ref().and_then(|it| it.dead_letter.as_ref());
    letter.map_or("", |(_, reason)| reason)
}

/// Whether any part of the message has the `text`, which is in lower case.
fn contains(message: &Browsed, text: &str) -> bool {
    let has = |part: &[u8]| String::from_utf8_lossy(part).to_lowercase().contains(text);
    let is_inside = |Seen { key, headers, body, .. }: &Seen| {
        let headers = headers.iter().flat_map(|(name, value)| [name.as_bytes(), value]);
        key.as_deref().into_iter().chain(headers).chain([&body[..]]).any(has)
    };
    text.is_empty()
        || message.listed.id.to_string() == text
        || has(reason_of(message).as_bytes())
        || message.content.as_ref().is_ok_and(is_inside)
}

fn row(Browsed { shard, listed, content, .. }: &Browsed) -> Value {
    let mut row = value_of(listed);
    row["shard"] = shard.0.into();
    match content {
        Err(error) => row["problem"] = Failure::from(error.clone()).message.into(),
        Ok(Seen { sender, key, headers, body, delivery, .. }) => {
            let headers = Vec::from_iter(headers.iter().map(|(name, it)| json!([name, shown(it)])));
            row["content"] = json!({
                "sender": **sender, "key": key.as_deref().map(shown), "headers": headers, "body": shown(body),
                "priority": delivery.priority.text(),
            });
        }
    }
    row
}

/// The start of `bytes`: as text if all of them are UTF-8, and else as numbers.
fn shown(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) => {
            let start = &text[..text.floor_char_boundary(BODY_BYTES_MAX)];
            json!({"text": start, "bytes": bytes.len(), "is_cut": start.len() < bytes.len()})
        }
        Err(_) => {
            let start = &bytes[..bytes.len().min(BINARY_BYTES_MAX)];
            json!({"binary": start, "bytes": bytes.len(), "is_cut": start.len() < bytes.len()})
        }
    }
}
