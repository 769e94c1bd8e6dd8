//! Describes the requests of operators for the audit log.

use swarmmq_admin::{
    access::AccessRequest,
    dead_letter::DeadLetterRequest,
    export::{ExportRequest, ExportStep},
    group::GroupRequest,
    request::AdminRequest,
};
use swarmmq_catalog::{access::AccessEvent, event::CatalogEvent};
use swarmmq_queues::settings::{Start, start_of};
use swarmmq_replica::shard::backup::restored;

use super::goal::Goal;
use crate::context::Context;

/// Verb and object of an administrator's change, for the audit log. `None`: the request changes
/// nothing.
#[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
pub(super) fn change_of(request: &AdminRequest) -> Option<(&'static str, String)> {
    Some(match request {
        AdminRequest::AddressCreate { address, .. } => ("address create", address.to_string()),
        AdminRequest::AddressSet { address, .. } => ("address set", address.to_string()),
        AdminRequest::AddressRemove { address, dry_run: false } => {
            ("address remove", address.to_string())
        }
        AdminRequest::AddressPurge { address, dry_run: false } => {
            ("address purge", address.to_string())
        }
        AdminRequest::AddressPurgeLost { address, dry_run: false } => {
            ("address purge lost", address.to_string())
        }
        AdminRequest::GroupSeek { address, group, start, dry_run: false } => {
            ("group seek", format!("{address} {group} to {}", start_text(*start)))
        }
        AdminRequest::GroupRemove { address, group, dry_run: false } => {
            ("group remove", format!("{address} {group}"))
        }
        AdminRequest::DeadLetters(request) => match request {
            DeadLetterRequest::List { .. } => return None,
            DeadLetterRequest::Redrive { address, .. } => {
                ("dead letters redrive", address.to_string())
            }
            DeadLetterRequest::Purge { address, .. } => ("dead letters purge", address.to_string()),
        },
        AdminRequest::Group(GroupRequest::Create { address, group, .. }) => {
            ("group create", format!("{address} {group}"))
        }
        AdminRequest::Group(GroupRequest::Control { address, group, change }) => {
            let verb = match change.pause_ms {
                None => "group set",
                Some(0) => "group resume",
                Some(_) => "group pause",
            };
            (verb, format!("{address} {group}"))
        }
        AdminRequest::GroupLimitWait { address, group, .. } => {
            ("group set", format!("{address} {group}"))
        }
        AdminRequest::GroupGive { address, group, to } => {
            ("access give", format!("{to} {address} {group}"))
        }
        AdminRequest::WildcardSet { address, .. } => ("address set", address.to_string()),
        AdminRequest::OwnSettingsChange(change) => {
            ("address own settings", change.address.to_string())
        }
        AdminRequest::MetadataSet { address, .. } => ("address metadata", address.to_string()),
        AdminRequest::AddressMakeEphemeral(address) => ("address ephemeral", address.to_string()),
        AdminRequest::MessageCancel(it) => ("message cancel", format!("{} {}", it.address, it.id)),
        AdminRequest::MessageRun(it) => ("message run", format!("{} {}", it.address, it.id)),
        // It has one for each thousand messages. An empty one begins it.
        AdminRequest::MessageActivate(it) if it.messages.is_empty() => {
            ("load", it.address.to_string())
        }
        // It changes nothing, but it reads everything.
        AdminRequest::Export(ExportRequest { step: ExportStep::Begin { .. }, .. }) => {
            ("backup", "*".to_owned())
        }
        AdminRequest::BackupFollowed(None) => ("backup unfollow", "*".to_owned()),
        AdminRequest::ProducerTakeOver { name } => ("producer take-over", name.to_string()),
        AdminRequest::NodeOkToStop { node, time } if time.is_zero() => {
            ("node ok-to-stop --undo", node.0.to_string())
        }
        AdminRequest::NodeOkToStop { node, .. } => ("node ok-to-stop", node.0.to_string()),
        AdminRequest::NodeDrain { node, draining: true } | AdminRequest::NodeDrainIfSafe(node) => {
            ("node drain", node.0.to_string())
        }
        AdminRequest::NodeDrain { node, .. } => ("node drain --undo", node.0.to_string()),
        AdminRequest::NodeRemove { node } => ("node remove", node.0.to_string()),
        AdminRequest::Pin { shard, node: None } => ("placement unpin", shard.0.to_string()),
        AdminRequest::Pin { shard, node: Some(node) } => {
            ("placement pin", format!("{} {}", shard.0, node.0))
        }
        AdminRequest::AddressMove { address, to } => {
            ("address move", format!("{address} {}", to.0))
        }
        AdminRequest::ClockAccept(_) => ("clock accept", "*".to_owned()),
        AdminRequest::Restored { address, backup, time, count } => {
            ("restore", format!("{address}: {count} messages of {}", restored(*backup, *time)))
        }
        AdminRequest::SettingSet { name, value } => ("setting set", format!("{name}={value}")),
        AdminRequest::TrialStart(plan) => ("trial start", format!("{}={}", plan.name, plan.value)),
        AdminRequest::TrialEnd { number, keeps: true } => ("trial confirm", number.to_string()),
        AdminRequest::TrialEnd { number, keeps: false } => ("trial stop", number.to_string()),
        AdminRequest::Access(request) => match request {
            AccessRequest::Bound { name, .. } => ("access quota", name.to_string()),
            AccessRequest::Enable { name, enabled: true } => ("access enable", name.to_string()),
            AccessRequest::Enable { name, enabled: false } => ("access disable", name.to_string()),
            AccessRequest::RevokeJoinTokens => ("node token --revoke", "*".to_owned()),
            AccessRequest::JoinToken { node, .. } => {
                ("node token", node.map_or_else(|| "*".to_owned(), |node| node.0.to_string()))
            }
            _ => return None,
        },
        _ => return None,
    })
}

/// As [`change_of`], for a new roster: the first principal that it changes.
pub(super) fn roster_change(cx: &Context, goal: &Goal) -> Option<(&'static str, String)> {
    let Goal::Catalog(CatalogEvent::Access(AccessEvent::RosterSet { roster, .. })) = goal else {
        return None;
    };
    let (old, new) = (&cx.roster().contents.members, &roster.contents.members);
    let change = |name: &String| {
        let verb = match (old.get(name), new.get(name)) {
            (None, _) => "access add",
            (_, None) => "access remove",
            (Some(old), Some(new)) if old.rules != new.rules => "access change",
            (Some(old), Some(new)) if old.key != new.key => "access rotate",
            _ => return None,
        };
        Some((verb, name.clone()))
    };
    old.keys().chain(new.keys()).find_map(change).or(Some(("access rotate", "*".to_owned())))
}

fn start_text(start: swarmmq_protocol::frame::StartAt) -> String {
    match start_of(start) {
        Start::Oldest => "the start".to_owned(),
        Start::End => "the end".to_owned(),
        Start::Time(time) => swarmmq_protocol::time::rfc3339(time),
        Start::Position(mark) => {
            format!("offset {} of shard {}", mark.first_offset(), mark.shard.0)
        }
    }
}
