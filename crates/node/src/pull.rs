//! Pulls messages for a fixed time, and settles them by their receipts.

use std::num::NonZeroU16;

use serde::Deserialize;

use crate::{
    client::ClientId,
    failure::Result,
    message::{MessageFields, Page},
    objects::Objects,
    values::{Millis, ReceiptText},
};

pub(crate) async fn open(
    objects: Objects,
    (client, address, group): (ClientId, String, String),
) -> Result<()> {
    Ok(objects.get(client)?.puller(&address, &group).await.map(drop)?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct PullOptions {
    messages_max: NonZeroU16,
    timeout: Millis,
    lease: Millis,
}

pub(crate) async fn pull(
    objects: Objects,
    (client, address, group, options): (ClientId, String, String, PullOptions),
) -> Result<Page> {
    let PullOptions { messages_max, timeout, lease } = options;
    let puller = objects.get(client)?.puller_of_existing(&address, &group)?;
    let mut page = Page::default();
    for leased in puller.receive(messages_max.get(), timeout.0, lease.0).await? {
        page.push(leased.as_ref().map(MessageFields::leased));
    }
    Ok(page)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) enum ReceiptUse {
    Ack { late: Option<bool> },
    SetLease { lease: Millis },
    Release { delay: Option<Millis> },
    Retry { reason: String, delay: Option<Millis> },
    DeadLetter { reason: String },
}

pub(crate) async fn use_receipt(
    objects: Objects,
    (client, ReceiptText(receipt), action): (ClientId, ReceiptText, ReceiptUse),
) -> Result<&'static str> {
    let client = objects.get(client)?;
    let status = match action {
        ReceiptUse::Ack { late: Some(true) } => client.ack_late(&receipt).await,
        ReceiptUse::Ack { .. } => client.ack(&receipt).await,
        ReceiptUse::SetLease { lease } => client.set_lease(&receipt, lease.0).await,
        ReceiptUse::Release { delay } => {
            client.release(&receipt, delay.map(|it| it.0).unwrap_or_default()).await
        }
        ReceiptUse::Retry { reason, delay } => {
            client.retry_in(&receipt, delay.map(|it| it.0), &reason).await
        }
        ReceiptUse::DeadLetter { reason } => client.dead_letter(&receipt, &reason).await,
    };
    Ok(status?.name())
}
