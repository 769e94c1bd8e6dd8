//! What the console changes. The cluster checks the rights, and records each request.

use serde::Deserialize;
use serde_json::{Value, json};
use swarmmq_admin::{dead_letter::DeadLetterRequest, message::MessageRef};
use swarmmq_client::{
    AdminRequest, AdminResponse, Code, DeadLetterFilter, Error, Message, MessageId, Offset,
    ProducerOptions, ShardId, SwarmMq,
};
use swarmmq_operate::{
    addresses,
    failure::{Failure, Outcomes},
};

/// Most dead letters that one request moves.
const STEP_MAX: usize = 256;

#[derive(Deserialize)]
pub(crate) struct Request {
    address: String,
    #[serde(flatten)]
    action: Action,
}

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Each { verb: Verb, messages: Vec<Named> },
    RetryReason { group: String, reason: String },
    Pause { group: String },
    Resume { group: String },
    Send { key: String, body: String },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Verb {
    Run,
    Cancel,
    /// Redrives a dead letter.
    Retry,
    /// Deletes a dead letter.
    Delete,
}

/// A row of a list of messages.
#[derive(Deserialize)]
struct Named {
    id: String,
    shard: u32,
    offset: u64,
    accepted_as: u64,
}

pub(crate) async fn serve(
    client: SwarmMq,
    Request { address, action }: Request,
) -> Outcomes<Value> {
    let mut done = 0;
    let result = match action {
        Action::Each { verb, messages } => {
            each(&client, &address, verb, &messages, &mut done).await
        }
        Action::RetryReason { group, reason } => {
            retry_reason(&client, &address, (&group, &reason), &mut done).await
        }
        Action::Pause { group } => {
            return Ok(client.pause_group(&address, &group, None).await?.into());
        }
        Action::Resume { group } => return Ok(client.resume_group(&address, &group).await?.into()),
        Action::Send { key, body } => {
            let mut message = Message::new(address, body);
            message.key = (!key.is_empty()).then(|| key.into());
            let receipt = client.producer(ProducerOptions::default()).send(message).await?;
            return Ok(json!({"id": receipt.id.to_string()}));
        }
    };
    match result {
        Ok(wanted) => Ok(json!({"done": done, "wanted": wanted})),
        Err(failure) if done == 0 => Err(failure),
        Err(it) => {
            Err(Failure { message: format!("{done} were done, then: {}", it.message), ..it })
        }
    }
}

/// Returns how many were to be changed. Those that have moved on meanwhile are not `done`.
async fn each(
    client: &SwarmMq,
    address: &str,
    verb: Verb,
    messages: &[Named],
    done: &mut u64,
) -> Outcomes<u64> {
    let address = addresses::sendable(address)?;
    for Named { id, shard, offset, accepted_as } in messages {
        let id = MessageId::parse(id)
            .ok_or_else(|| Failure::usage("that is no id", "reload the page"))?;
        let (address, shard, offsets) = (address.clone(), ShardId(*shard), vec![Offset(*offset)]);
        let message =
            MessageRef { id, address: address.clone(), shard, accepted_as: Offset(*accepted_as) };
        let request = match verb {
            Verb::Run => AdminRequest::MessageRun(message),
            Verb::Cancel => AdminRequest::MessageCancel(message),
            Verb::Retry => AdminRequest::DeadLetters(DeadLetterRequest::Redrive {
                address,
                shard,
                to_group: None,
                offsets,
            }),
            Verb::Delete => {
                AdminRequest::DeadLetters(DeadLetterRequest::Purge { address, shard, offsets })
            }
        };
        *done += match (verb, client.admin(request).await) {
            (Verb::Retry | Verb::Delete, Ok(Some(AdminResponse::Count { messages, .. }))) => {
                messages
            }
            (_, Ok(_)) => 1,
            (_, Err(Error::Failed { code: Code::TooLate | Code::MessageGone, .. })) => 0,
            (_, Err(error)) => return Err(error.into()),
        };
    }
    Ok(messages.len() as u64)
}

/// Redrives the dead letters of a group that have exactly this reason. Returns their number.
async fn retry_reason(
    client: &SwarmMq,
    address: &str,
    (group, reason): (&str, &str),
    done: &mut u64,
) -> Outcomes<u64> {
    let letters = client
        .dead_letters(address, DeadLetterFilter::default().group(addresses::group_name(group)?))
        .await?;
    let mut moving = letters.redrive_if(|it| it.info.reason == reason).await?;
    while let Some(count) = moving.step(STEP_MAX).await? {
        *done += count;
    }
    Ok(moving.selected() + moving.held() + moving.orphaned())
}
