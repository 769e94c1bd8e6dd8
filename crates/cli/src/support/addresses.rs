//! What commands say about the messages of an address, and how they delete after saying how many.

use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_client::SwarmMq;
pub(crate) use swarmmq_operate::addresses::{
    SoFar, address, count, dead_letter_count, info, sendable, stored, wildcards,
};
use swarmmq_protocol::id::Address;

use super::{
    consent::Consent,
    output::{Outcomes, counted, note, print, print_line},
};

/// `1 message`, `2 messages`.
pub(crate) fn messages(count: u64) -> String {
    counted(count, "message")
}

/// Says which shards the printed counts lack, and returns the exit code for that.
pub(crate) fn conclude_without(silent: &[u32]) -> u8 {
    if silent.is_empty() {
        return 0;
    }
    note(format!("shards {silent:?} did not respond; their messages are not counted"));
    10
}

/// What a command removes.
pub(crate) struct Removal {
    /// In words, with `{}` in place of the messages.
    pub(crate) target: String,
    /// As JSON, without the messages.
    pub(crate) line: serde_json::Value,
    /// Dead letters that `target` names. The response counts them as messages.
    pub(crate) dead_letters: u64,
}

/// Counts the affected messages, asks, removes them unless `dry_run` is set, and prints how many
/// were removed, which it returns.
pub(crate) async fn remove(
    client: &SwarmMq,
    as_json: bool,
    Removal { target, mut line, dead_letters }: Removal,
    request: impl Fn(bool) -> AdminRequest,
    (dry_run, consent): (bool, Consent),
) -> Outcomes<u64> {
    let with = |count| target.replace("{}", &messages(count));
    let mut count = count(client, request(true)).await?;
    // Without consent, a purge of nothing is not sent: it would take messages that arrive now.
    let is_purge = matches!(request(true), AdminRequest::AddressPurge { .. });
    let is_skipped = is_purge && count == 0 && consent.is_needed();
    let removes = !dry_run && !is_skipped;
    if removes && consent.is_needed() {
        let action = format!("remove {}, and all messages that arrive until then", with(count));
        consent.confirm(action).await?;
        // A removal does not wait for a shard that is lost after this count, and has no count then.
        count = self::count(client, request(true)).await?;
    }
    if removes {
        match client.admin(request(false)).await? {
            Some(AdminResponse::Count { messages, .. }) => {
                count = messages.saturating_sub(dead_letters)
            }
            _ => note("a shard did not respond: the number is from just before the removal"),
        }
    }
    if as_json {
        line["messages"] = count.into();
        line["dry_run"] = dry_run.into();
        print(&line);
    } else {
        let verb = if dry_run { "dry run: would remove" } else { "removed" };
        print_line(format!("{verb} {}", with(count)));
    }
    Ok(count)
}

/// Says that the figures of a wildcard are not those of the addresses below it.
pub(crate) fn note_wildcard(address: &Address) {
    if address.is_wildcard() {
        note("a wildcard holds no messages: each address below it has its own backlog");
    }
}
