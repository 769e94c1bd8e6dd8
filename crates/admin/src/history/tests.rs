//! Tests of events: their order, their encoding and their words.

use proptest::prelude::*;
use swarmmq_codec::Field;
use swarmmq_protocol::{
    id::{NodeId, ShardId, Term},
    time::WallTime,
};

use super::*;
use crate::{json::Json, status::NodeState};

fn id(node: u16, sequence: u64) -> EventId {
    EventId { process: Origin { node: NodeId(node), disk: 5, boot: 2, nonce: 9 }, sequence }
}

fn event(id: EventId, time_ms: u64, seen: &[EventId]) -> Event {
    let (seen, time) =
        (VectorClock::default().with(seen.iter().copied()), HybridTime::at(WallTime(time_ms)));
    Event { id, seen, time, clock_ahead_ms: -3, body: Body::Stop { why: "a".to_owned() } }
}

#[test]
fn a_cause_comes_before_its_effect_although_its_clock_is_ahead() {
    let (cause, effect, other) =
        (event(id(1, 1), 9_000, &[]), event(id(2, 1), 20, &[id(1, 1)]), event(id(3, 1), 10, &[]));
    assert!(cause.happened_before(&effect) && !effect.happened_before(&cause));
    assert!(!other.happened_before(&cause) && !cause.happened_before(&other));
    assert_eq!(
        in_causal_order(vec![effect.clone(), cause.clone(), other.clone(), cause.clone()]),
        [other, cause, effect]
    );
}

#[test]
fn clocks_that_form_a_circle_lose_no_event() {
    assert_eq!(
        in_causal_order(vec![event(id(1, 1), 0, &[id(2, 1)]), event(id(2, 1), 0, &[id(1, 1)])])
            .len(),
        2
    );
}

#[test]
fn recorded_events_stay_readable_and_those_of_a_later_release_are_skipped() {
    let first = [1, 1, 5, 2, 9, 1, 2, 5, 2, 9, 4, 7, 0xe8, 7, 5, 2, 2, 1, b'a'];
    let expected = event(id(1, 7), 1, &[id(2, 4)]);
    assert_eq!(encode_events(std::slice::from_ref(&expected))[..], first);
    let (new_field, new_kind) = ([0, 8, 0, 0, 2, 3, 1, b'a', 77], [0, 9, 0, 0, 200, 1, 77]);
    let events = decode_events([&first[..], &new_field, &new_kind].concat().into()).unwrap();
    assert_eq!(
        (&events[0], &events[1].body, events[2].body.kind()),
        (&expected, &expected.body, Kind::Gap)
    );
}

#[test]
fn an_event_in_json_has_its_fields_in_a_fixed_order() {
    let body = Body::Start { version: "1.2.3".to_owned(), boot: 2 };
    let text = body.to_string();
    let event = Event { body, ..event(id(1, 4), 0, &[id(2, 7)]) };
    let expected = [
        r#"{"time_ms":0,"node":1,"kind":"start","level":"info","#,
        &format!(r#""text":"{text}","fields":{{"version":"1.2.3","boot":2}},"#),
        r#""process":"1-00000005-2-0009","sequence":4,"#,
        r#""seen":[{"process":"2-00000005-2-0009","sequence":7}],"clock_ahead_ms":-3}"#,
    ];
    assert_eq!(event.json(), expected.concat());
}

#[test]
fn names_that_clients_choose_forge_no_line() {
    let (principal, empty) = ("x\n\u{1b}[2J\u{9b}\"".to_owned(), String::new);
    let body = Body::Refused {
        principal,
        source: empty(),
        verb: empty(),
        object: empty(),
        code: empty(),
        count: 1,
    };
    assert!(!body.to_string().contains(char::is_control));
    assert!(
        Event { body, ..event(id(1, 1), 0, &[]) }
            .json()
            .contains(r#""principal":"x\n\u001b[2J\u009b\"""#)
    );
}

#[test]
fn a_timeline_joins_observers_and_shards_but_no_repetitions() {
    let dead = Body::Node {
        peer: NodeId(3),
        old: NodeState::Alive,
        new: NodeState::Dead,
        fsync_us: 0,
        lag_us: 0,
        failed_permille: 0,
    };
    let leads = |shard| Body::Leader {
        silent_ms: None,
        shard: ShardId(shard),
        term: Term(2),
        peer: None,
        reason: LeaderReason::Start,
    };
    let events = [
        (1, dead.clone()),
        (1, leads(4)),
        (2, dead.clone()),
        (2, leads(5)),
        (1, leads(0)),
        (1, dead),
    ];
    let events = events.map(|(node, body)| Event { body, ..event(id(node, 1), 0, &[]) });
    let lines: Vec<String> = timeline(&events)
        .iter()
        .map(|line| format!("{} {}", line.nodes(), &line.text()[..14]))
        .collect();
    assert_eq!(
        lines,
        ["1,2 node 3 is dead", "1 leads shards 0", "2 leads shard 5:", "1 node 3 is dead"]
    );
}

#[test]
fn joining_puts_no_election_above_the_transfer_that_caused_it() {
    let leads = |shard| Body::Leader {
        silent_ms: None,
        shard: ShardId(shard),
        term: Term(2),
        peer: None,
        reason: LeaderReason::Transfer,
    };
    let transfers =
        Body::Transfer { shard: ShardId(1), peer: NodeId(2), reason: TransferReason::Slow };
    let events = [(2, leads(0)), (1, transfers), (2, leads(1))]
        .map(|(node, body)| Event { body, ..event(id(node, 1), 0, &[]) });
    assert_eq!(timeline(&events).len(), 3);
}

#[test]
fn merged_measurements_keep_sums_and_peaks() {
    let of = |confirmed, fsync_us, free| Measurement {
        confirmed,
        fsync_us,
        free_bytes: Some(free),
        ..Measurement::default()
    };
    let mut all = Measurement::default();
    [of(1, 900, 7), of(2, 100, 5), of(4, 200, 6)].iter().for_each(|one| all.merge(one));
    assert_eq!(all, of(7, 900, 5));
}

proptest! {
    #[test]
    fn a_number_has_one_encoding(number: i64, bytes in prop::collection::vec(any::<u8>(), 0..11)) {
        prop_assert_eq!(i64::from_bytes(number.to_bytes()), Ok(number));
        if let Ok(number) = u64::from_bytes(bytes.clone().into()) {
            prop_assert_eq!(number.to_bytes(), bytes);
        }
    }
}
