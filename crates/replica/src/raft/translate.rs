//! Converts entries, messages, snapshots and membership changes between the `raft` crate's types
//! and ours.

use bytes::Bytes;
use raft::eraftpb::{
    self, ConfChangeSingle,
    ConfChangeTransition::{Auto, Explicit},
    ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, MessageType, Snapshot,
};

use super::membership::{Change, Membership};
use crate::wire::{
    consensus::{EntryKind, LogEntry, Message, MessageKind, SnapshotMark},
    packet::OWN_BUFFER_BYTES,
};

/// Converts one membership change.
pub(super) fn change_to_raft(change: Change) -> ConfChangeV2 {
    use ConfChangeType::*;
    let (changes, transition) = match change {
        Change::AddLearner(replica) => (vec![(AddLearnerNode, replica)], Auto),
        Change::Promote(replica) => (vec![(AddNode, replica)], Auto),
        Change::Remove(replica) => (vec![(RemoveNode, replica)], Auto),
        // The entry with which the crate would end it by itself lacks our bytes.
        Change::Swap { old, new } => (vec![(AddNode, new), (AddLearnerNode, old)], Explicit),
        Change::CompleteSwap => (Vec::new(), Auto),
    };
    let single =
        |(change_type, node_id)| ConfChangeSingle { change_type, node_id, ..Default::default() };
    let changes = Vec::from_iter(changes.into_iter().map(single)).into();
    ConfChangeV2 { changes, transition, ..ConfChangeV2::default() }
}

pub(super) fn membership_to_raft(membership: Membership) -> ConfState {
    let Membership { voters, learners, outgoing: voters_outgoing } = membership;
    let (learners_next, learners) = learners.iter().partition(|it| voters_outgoing.contains(it));
    ConfState { voters, learners, voters_outgoing, learners_next, ..ConfState::default() }
}

pub(super) fn membership_from_raft(state: &ConfState) -> Membership {
    let learners = [&state.learners[..], &state.learners_next].concat();
    Membership { voters: state.voters.clone(), learners, outgoing: state.voters_outgoing.clone() }
        .sorted()
}

/// Converts a log entry. A membership entry carries our bytes beside the crate's own, which only
/// the proposer reads.
pub(super) fn to_raft(entry: LogEntry) -> Entry {
    let LogEntry { index, term, kind, data } = entry;
    match kind {
        EntryKind::Normal => {
            Entry { entry_type: EntryType::EntryNormal, index, term, data, ..Entry::default() }
        }
        EntryKind::Membership => Entry {
            entry_type: EntryType::EntryConfChangeV2,
            index,
            term,
            context: data,
            ..Entry::default()
        },
    }
}

pub(super) fn from_raft(entry: Entry) -> LogEntry {
    let Entry { entry_type, index, term, data, context, .. } = entry;
    match entry_type {
        EntryType::EntryNormal => LogEntry { index, term, kind: EntryKind::Normal, data },
        _ => LogEntry { index, term, kind: EntryKind::Membership, data: context },
    }
}

/// Converts entries into a new vector. Collecting in place would shrink the crate's longer entries
/// to ours, which costs more.
pub(super) fn all_from_raft(entries: Vec<Entry>) -> Vec<LogEntry> {
    let mut ours = Vec::with_capacity(entries.len());
    ours.extend(entries.into_iter().map(from_raft));
    ours
}

pub(super) fn snapshot_to_raft(mark: SnapshotMark) -> Snapshot {
    let SnapshotMark { index, term, voters, learners, outgoing } = mark;
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    metadata.set_conf_state(membership_to_raft(Membership { voters, learners, outgoing }));
    snapshot
}

pub(super) fn mark_of(snapshot: &Snapshot) -> SnapshotMark {
    let metadata = snapshot.get_metadata();
    membership_from_raft(metadata.get_conf_state()).mark(metadata.index, metadata.term)
}

const KINDS: [(MessageKind, MessageType); 11] = [
    (MessageKind::Append, MessageType::MsgAppend),
    (MessageKind::AppendResponse, MessageType::MsgAppendResponse),
    (MessageKind::RequestVote, MessageType::MsgRequestVote),
    (MessageKind::RequestVoteResponse, MessageType::MsgRequestVoteResponse),
    (MessageKind::RequestPreVote, MessageType::MsgRequestPreVote),
    (MessageKind::RequestPreVoteResponse, MessageType::MsgRequestPreVoteResponse),
    (MessageKind::Heartbeat, MessageType::MsgHeartbeat),
    (MessageKind::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
    (MessageKind::Snapshot, MessageType::MsgSnapshot),
    (MessageKind::TimeoutNow, MessageType::MsgTimeoutNow),
    (MessageKind::TransferLeader, MessageType::MsgTransferLeader),
];

/// Converts a received message and copies its entries. They stay in memory for long, and slices of
/// a socket buffer would keep the whole buffer, which mostly holds unrelated deliveries.
pub(super) fn message_to_raft(message: Message) -> eraftpb::Message {
    let kind =
        KINDS.iter().find(|(ours, _)| *ours == message.kind).expect("only these kinds travel").1;
    // Others share their buffer with what is dropped much earlier or later.
    let has_own_buffer = message.encoded_bytes() >= OWN_BUFFER_BYTES;
    let mut raft = eraftpb::Message {
        msg_type: kind,
        from: message.from,
        to: message.to,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.match_hint,
        request_snapshot: message.request_snapshot,
        context: message.context,
        entries: message
            .entries
            .into_iter()
            .map(|entry| to_raft(if has_own_buffer { entry } else { apart(entry) }))
            .collect::<Vec<_>>()
            .into(),
        ..eraftpb::Message::default()
    };
    if let Some(mark) = message.snapshot {
        raft.set_snapshot(snapshot_to_raft(mark));
    }
    raft
}

fn apart(entry: LogEntry) -> LogEntry {
    LogEntry { data: Bytes::copy_from_slice(&entry.data), ..entry }
}

pub(super) fn message_from_raft(mut raft: eraftpb::Message) -> Option<Message> {
    let kind = KINDS.iter().find(|(_, theirs)| *theirs == raft.msg_type)?.0;
    let snapshot = (kind == MessageKind::Snapshot).then(|| mark_of(raft.get_snapshot()));
    Some(Message {
        kind,
        from: raft.from,
        to: raft.to,
        term: raft.term,
        log_term: raft.log_term,
        index: raft.index,
        commit: raft.commit,
        commit_term: raft.commit_term,
        reject: raft.reject,
        match_hint: raft.reject_hint,
        request_snapshot: raft.request_snapshot,
        context: std::mem::take(&mut raft.context),
        entries: all_from_raft(raft.take_entries().into()),
        snapshot,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_received_entry_does_not_keep_the_socket_buffer_in_memory() {
        let mut read = Bytes::from(vec![7; 1 << 20]);
        let entry =
            LogEntry { index: 1, term: 1, kind: EntryKind::Normal, data: read.split_to(100) };
        let message =
            Message { kind: MessageKind::Append, entries: vec![entry], ..Message::default() };
        let raft = message_to_raft(message);
        assert_eq!(raft.get_entries()[0].data, [7; 100][..]);
        assert!(read.is_unique(), "what was read can be given back");
    }
}
