//! Tests of one replica driven step by step: what it stores before it promises, and the traps of
//! the `raft` crate.

use super::*;
use crate::wire::consensus::EntryKind;

fn founded() -> Restored {
    Restored {
        snapshot_index: 1,
        snapshot_term: 1,
        membership: Membership::alone(1),
        ..Restored::default()
    }
}

fn entry(index: u64, term: u64, data: &'static str) -> LogEntry {
    LogEntry { index, term, kind: EntryKind::Normal, data: data.into() }
}

fn run(consensus: &mut Consensus, persist: bool) -> (Vec<LogEntry>, Vec<LogEntry>) {
    let (mut stored, mut committed) = (Vec::new(), Vec::new());
    while let Some(round) = consensus.round() {
        stored.extend(round.entries);
        if let Some(last) = round.committed.last() {
            let index = last.index;
            committed.extend(round.committed);
            consensus.applied(index);
        }
        if persist {
            consensus.persisted(round.number);
        }
    }
    (stored, committed)
}

#[test]
fn a_single_voter_becomes_leader_after_its_vote_is_stored() {
    let mut consensus = Consensus::new(1, founded(), 0, Bugs::NONE);
    consensus.tick();
    let (stored, committed) = run(&mut consensus, true);
    assert!(consensus.is_leader());
    assert_eq!(stored.len(), 1, "the entry that opens the term");
    assert_eq!(committed, stored);
}

#[test]
fn the_capacity_for_a_burst_of_entries_is_freed_at_the_next_tick() {
    let mut consensus = leading();
    assert!((0..10_000).all(|_| consensus.propose(b"x".to_vec()).is_some()));
    run(&mut consensus, true);
    consensus.tick();
    assert!(consensus.raw.raft.raft_log.unstable.entries.capacity() < 100);
}

#[test]
fn an_entry_is_committed_only_after_it_is_stored() {
    let mut consensus = Consensus::new(1, founded(), 0, Bugs::NONE);
    consensus.tick();
    run(&mut consensus, true);
    let index = consensus.propose(b"x".to_vec()).unwrap();
    let round = consensus.round().unwrap();
    assert_eq!(round.entries[0].index, index);
    assert!(round.must_sync);
    assert_eq!(round.committed, []);
    assert!(consensus.round().is_none());
    consensus.persisted(round.number);
    assert_eq!(consensus.round().unwrap().committed[0].data, "x");
}

#[test]
fn a_leader_removed_by_a_change_steps_down_and_tolerates_a_late_disk_write() {
    let mut consensus = Consensus::new(1, founded(), 0, Bugs::NONE);
    consensus.tick();
    run(&mut consensus, true);
    consensus.propose(b"x".to_vec()).unwrap();
    let round = consensus.round().unwrap();
    for change in [Change::AddLearner(2), Change::Promote(2), Change::Remove(1)] {
        consensus.apply_change(change);
    }
    assert_eq!(consensus.membership().voters, [2]);
    consensus.persisted(round.number);
    assert!(!consensus.is_leader());
}

#[test]
fn a_replica_starts_no_election_before_its_received_snapshot_is_stored() {
    let restored = Restored { membership: Membership::of(vec![1, 2], vec![3]), ..founded() };
    let mut consensus = Consensus::new(1, restored, 0, Bugs::NONE);
    let mark = Membership::of(vec![1, 2], vec![3]).mark(50, 2);
    let from_leader = |kind| Message { kind, from: 2, to: 1, term: 2, ..Message::default() };
    consensus.step(Message { snapshot: Some(mark), ..from_leader(MessageKind::Snapshot) });
    let round = consensus.round().unwrap();
    assert_eq!(round.snapshot.unwrap().index, 50);
    consensus.step(from_leader(MessageKind::TimeoutNow));
    consensus.campaign();
    (0..30).for_each(|_| consensus.tick());
    assert_eq!(consensus.term(), Term(2));
    consensus.persisted(round.number);
    consensus.step(from_leader(MessageKind::TimeoutNow));
    assert_eq!(consensus.term(), Term(3));
}

/// The crate counted one entry more than there was, and panicked at a commit index beyond its log.
#[test]
fn an_append_whose_entries_do_not_follow_its_index_is_ignored() {
    let entries = vec![entry(6, 2, "a"), entry(7, 2, "b")];
    let hard = Hard { term: 2, vote: 2, commit: 6 };
    let membership = Membership::of(vec![1, 2], Vec::new());
    let restored = Restored {
        hard,
        snapshot_index: 5,
        snapshot_term: 1,
        membership,
        entries,
        ..Restored::default()
    };
    let mut consensus = Consensus::new(1, restored, 0, Bugs::NONE);
    let append = |index, entries| Message {
        kind: MessageKind::Append,
        from: 2,
        to: 1,
        term: 2,
        log_term: 2,
        index,
        commit: 8,
        entries,
        ..Message::default()
    };
    consensus.step(append(7, vec![entry(7, 2, "b")]));
    assert_eq!((consensus.last_index(), consensus.committed()), (7, 6));
    consensus.step(append(7, vec![entry(8, 2, "c")]));
    assert_eq!((consensus.last_index(), consensus.committed()), (8, 8));
}

#[test]
fn a_restarted_voter_commits_its_stored_entries_in_a_higher_term() {
    let entries = vec![entry(6, 2, "a"), entry(7, 2, "b")];
    let hard = Hard { term: 2, vote: 1, commit: 5 };
    let membership = Membership::alone(1);
    let restored = Restored {
        hard,
        snapshot_index: 5,
        snapshot_term: 1,
        membership,
        entries,
        ..Restored::default()
    };
    let mut consensus = Consensus::new(1, restored, 0, Bugs::NONE);
    consensus.tick();
    let (stored, committed) = run(&mut consensus, true);
    assert_eq!(stored.iter().map(|entry| (entry.index, entry.term)).collect::<Vec<_>>(), [(8, 3)]);
    assert_eq!(committed.iter().map(|entry| entry.index).collect::<Vec<_>>(), [6, 7, 8]);
}

/// Replica 1 of three, elected with the vote of replica 2.
fn leading() -> Consensus {
    let membership = Membership::of(vec![1, 2, 3], Vec::new());
    let mut consensus = Consensus::new(1, Restored { membership, ..founded() }, 0, Bugs::NONE);
    consensus.campaign();
    while !consensus.is_leader() {
        run(&mut consensus, true);
        let mut said = Vec::new();
        consensus.take_messages(&mut said);
        let requested = said.into_iter().filter(|message| message.to == 2);
        for Message { kind, term, .. } in requested.collect::<Vec<_>>() {
            let kind = match kind {
                MessageKind::RequestPreVote => MessageKind::RequestPreVoteResponse,
                MessageKind::RequestVote => MessageKind::RequestVoteResponse,
                other => panic!("{other:?}"),
            };
            consensus.step(Message { kind, from: 2, to: 1, term, ..Message::default() });
        }
    }
    run(&mut consensus, true);
    consensus
}

/// Appends that replica 1 sends to replica 2 now.
fn appends(consensus: &mut Consensus) -> Vec<Message> {
    run(consensus, true);
    let mut said = Vec::new();
    consensus.take_messages(&mut said);
    said.retain(|message| message.to == 2 && message.kind == MessageKind::Append);
    said
}

fn accepts(consensus: &mut Consensus, append: &Message) {
    let index = append.index + append.entries.len() as u64;
    let kind = MessageKind::AppendResponse;
    let commit = append.commit;
    consensus.step(Message {
        kind,
        from: 2,
        to: 1,
        term: append.term,
        index,
        commit,
        ..Message::default()
    });
}

/// Replica 1 after replica 2 has accepted its first append. From now on it sends appends without
/// waiting for responses.
fn replicating() -> Consensus {
    let mut consensus = leading();
    let first = appends(&mut consensus).remove(0);
    accepts(&mut consensus, &first);
    appends(&mut consensus);
    consensus
}

/// The crate put all entries that a follower lacked into one append. It was larger than a packet
/// and was dropped, so the follower refused the appends behind it. The leader then sent everything
/// again, in one append.
#[test]
fn a_lagging_follower_receives_appends_that_fit_into_packets() {
    let mut consensus = leading();
    let first = appends(&mut consensus).remove(0);
    let megabyte = vec![7; 1 << 20];
    let last = (0..20).map(|_| consensus.propose(megabyte.clone()).unwrap()).last().unwrap();
    assert_eq!(appends(&mut consensus), [], "it has not answered yet");
    accepts(&mut consensus, &first);
    let mut next = first.index + first.entries.len() as u64 + 1;
    for append in appends(&mut consensus) {
        assert!(append.encoded_bytes() <= 2 << 20, "{} bytes", append.encoded_bytes());
        assert_eq!(append.index + 1, next);
        assert!(
            append
                .entries
                .iter()
                .map(|entry| entry.index)
                .eq(next..next + append.entries.len() as u64)
        );
        next += append.entries.len() as u64;
    }
    assert_eq!(next, last + 1, "all of it is under way");
}

#[test]
fn entries_proposed_together_are_sent_in_one_append() {
    let mut consensus = replicating();
    let indices: Vec<u64> = (0..16).map(|_| consensus.propose(b"x".to_vec()).unwrap()).collect();
    let said = appends(&mut consensus);
    let [append] = &said[..] else { panic!("{} appends", said.len()) };
    assert!(append.entries.iter().map(|entry| entry.index).eq(indices));
    assert_eq!(append.index, append.entries[0].index - 1);
}

/// Appends in flight to a follower that does not respond are limited, however large they are.
#[test]
fn appends_to_a_follower_that_does_not_respond_are_limited() {
    let mut consensus = replicating();
    let megabyte = vec![7; 1 << 20];
    (0..100).for_each(|_| assert!(consensus.propose(megabyte.clone()).is_some()));
    let bytes: usize = appends(&mut consensus).iter().map(Message::encoded_bytes).sum();
    assert!(bytes <= (APPENDS_IN_FLIGHT_MAX + 1) << 20, "{bytes} bytes");
}

/// Kinds and indexes of the messages sent now. The index of a heartbeat is the length of the log.
fn says(consensus: &mut Consensus) -> Vec<(MessageKind, u64)> {
    run(consensus, true);
    let mut said = Vec::new();
    consensus.take_messages(&mut said);
    said.into_iter().map(|message| (message.kind, message.index)).collect()
}

#[test]
fn a_heartbeat_carries_the_length_of_the_log() {
    let mut consensus = replicating();
    let length = consensus.propose(b"x".to_vec()).unwrap();
    says(&mut consensus);
    consensus.tick();
    let said = says(&mut consensus);
    let heartbeats: Vec<_> =
        said.iter().filter(|(kind, _)| *kind == MessageKind::Heartbeat).collect();
    assert_eq!(heartbeats, [&(MessageKind::Heartbeat, length); 2], "{said:?}");
}

#[test]
fn a_heartbeat_response_waits_for_the_next_tick_if_nothing_depends_on_it() {
    let membership = Membership::of(vec![1, 2], Vec::new());
    let hard = Hard { term: 2, vote: 2, commit: 7 };
    let entries = vec![entry(6, 2, "a"), entry(7, 2, "b")];
    let restored = Restored {
        hard,
        snapshot_index: 5,
        snapshot_term: 1,
        membership,
        entries,
        ..Restored::default()
    };
    let mut consensus = Consensus::new(1, restored, 0, Bugs::NONE);
    let heartbeat = |index, commit| Message {
        kind: MessageKind::Heartbeat,
        from: 2,
        to: 1,
        term: 2,
        index,
        commit,
        ..Message::default()
    };
    let response = (MessageKind::HeartbeatResponse, 0);
    says(&mut consensus);
    for (index, commit) in [(8, 7), (7, 6), (0, 7)] {
        consensus.step(heartbeat(index, commit));
        assert_eq!(
            says(&mut consensus),
            [response],
            "it lacks something, or its leader does not say: {index}, {commit}"
        );
    }
    for _ in 0..2 {
        consensus.step(heartbeat(7, 7));
        assert_eq!(says(&mut consensus), []);
    }
    consensus.tick();
    assert_eq!(says(&mut consensus), [response], "one for both");
    consensus.step(heartbeat(7, 7));
    consensus.step(heartbeat(8, 7));
    assert_eq!(
        says(&mut consensus),
        [response, response],
        "who is in a hurry later does not wait for what waits"
    );
}

/// Found bug: a follower that responded with its next tick counted as inactive whenever its leader
/// had checked for a majority. An idle cluster was degraded a third of the time.
#[test]
fn a_follower_that_responds_one_tick_later_stays_active_and_a_silent_one_does_not() {
    let mut consensus = replicating();
    let response = Message {
        kind: MessageKind::HeartbeatResponse,
        from: 2,
        to: 1,
        term: consensus.term().0,
        ..Message::default()
    };
    for tick in 0..60 {
        consensus.tick();
        says(&mut consensus);
        assert!(consensus.progress(2).unwrap().is_active, "before the answer of tick {tick}");
        consensus.step(response.clone());
    }
    assert!(consensus.is_leader());
    assert!(!consensus.progress(3).unwrap().is_active, "it never said anything");
    let is_known = (0..ELECTION_TICKS + RESPONSE_TICKS as usize).any(|_| {
        consensus.tick();
        says(&mut consensus);
        !consensus.progress(2).unwrap().is_active
    });
    assert!(is_known, "2 is silent");
}

/// The replica had promised entry 7, which is committed if another replica has it too. A vote for a
/// candidate without it could lose the entry.
#[test]
fn a_replica_with_lost_entries_votes_by_their_terms_follows_and_never_leads() {
    let membership = Membership::of(vec![1, 2, 3], Vec::new());
    let entries = vec![entry(6, 2, "a"), entry(7, 2, "")];
    let restored = Restored {
        hard: Hard { term: 2, vote: 2, commit: 5 },
        snapshot_index: 5,
        snapshot_term: 1,
        membership,
        entries,
        only_follows: true,
    };
    let mut consensus = Consensus::new(1, restored, 0, Bugs::NONE);
    let message = |kind, term, index| Message {
        kind,
        from: 3,
        to: 1,
        term,
        index,
        log_term: 2,
        ..Message::default()
    };
    for _ in 0..10 * ELECTION_TICKS {
        consensus.tick();
        assert_eq!(says(&mut consensus), [], "it requests no votes");
    }
    consensus.campaign();
    consensus.step(message(MessageKind::TimeoutNow, 2, 7));
    assert_eq!(says(&mut consensus), []);
    let mut refuses = |index| {
        consensus.step(message(MessageKind::RequestVote, 2 + index, index));
        run(&mut consensus, true);
        let mut said = Vec::new();
        consensus.take_messages(&mut said);
        assert_eq!(said.len(), 1, "{said:?}");
        said[0].reject
    };
    assert!(refuses(6), "who has less than it promised to have");
    assert!(!refuses(7));
    consensus.may_lead_again();
    for _ in 0..3 * ELECTION_TICKS {
        consensus.tick();
    }
    assert!(says(&mut consensus).iter().any(|(kind, _)| *kind == MessageKind::RequestPreVote));
}

#[test]
fn a_transfer_lasts_while_its_target_gains_entries_and_not_longer() {
    let mut consensus = Consensus::new(1, founded(), 0, Bugs::NONE);
    consensus.tick();
    run(&mut consensus, true);
    for change in [Change::AddLearner(2), Change::Promote(2)] {
        consensus.apply_change(change);
    }
    (0..100).for_each(|_| assert!(consensus.propose(b"x".to_vec()).is_some()));
    run(&mut consensus, true);
    consensus.transfer(2);
    let (kind, term) = (MessageKind::AppendResponse, consensus.term().0);
    let mut tick_after = |index| {
        consensus.step(Message { kind, from: 2, to: 1, term, index, ..Message::default() });
        consensus.tick();
        consensus.is_transferring()
    };
    assert!((3..30).all(&mut tick_after));
    assert!(![29; ELECTION_TICKS].into_iter().all(tick_after));
}

#[test]
fn during_a_swap_a_commit_needs_a_majority_before_and_after_it_also_after_a_restart() {
    let before = Membership::of(vec![1], vec![2]);
    let swap = Change::Swap { old: 1, new: 2 };
    let mut first =
        Consensus::new(1, Restored { membership: before.clone(), ..founded() }, 0, Bugs::NONE);
    first.tick();
    run(&mut first, true);
    first.apply_change(swap);
    assert_eq!(*first.membership(), before.after(swap));
    let index = first.propose(b"x".to_vec()).unwrap();
    assert_eq!(run(&mut first, true).1, []);
    let (kind, term) = (MessageKind::AppendResponse, first.term().0);
    first.step(Message { kind, from: 2, to: 1, term, index, ..Message::default() });
    assert_eq!(run(&mut first, true).1.len(), 1);

    let membership = first.membership().clone();
    let mut second = Consensus::new(2, Restored { membership, ..founded() }, 0, Bugs::NONE);
    let leads = |it: &mut Consensus| {
        (0..3 * ELECTION_TICKS).for_each(|_| _ = (it.tick(), run(it, true)));
        it.is_leader()
    };
    assert!(!leads(&mut second));
    second.apply_change(Change::CompleteSwap);
    assert_eq!(*second.membership(), Membership::of(vec![2], vec![1]));
    assert!(leads(&mut second));
}
