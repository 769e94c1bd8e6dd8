//! Tests of a producer session. They proceed step by step and decode and check every frame that the
//! session writes.

use std::collections::VecDeque;

use bytes::Bytes;

use super::*;
use swarmmq_protocol::{
    envelope::{RowHeader, samples},
    error::Outcome::{Failed, Ok as Taken, Unknown},
    frame::{Frame, FrameReader, PublishedRun},
    id::{DedupHash, KeyHash},
    mac::pinned_shard,
    shard_set::ShardSet,
};

const TAG: u16 = 7;
/// Sealed bytes of a message unless a test sets another size.
const BYTES: usize = 100;
const ROW_MIN: usize = 32;
const A: ShardId = ShardId(1);
const B: ShardId = ShardId(2);
/// Shard whose session is opened after the wall clock has advanced.
const LATER: ShardId = ShardId(3);
const DEADLINE: Duration = Duration::from_secs(30);

/// Input of a session.
enum Input<'a> {
    Connect,
    ConnectWith {
        messages: u32,
        bytes: u64,
    },
    Disconnect,
    /// Messages with these tickets for shard A, with a long deadline.
    Send(&'a [u64]),
    SendTo {
        ticket: u64,
        shard: ShardId,
        bytes: usize,
        deadline: Duration,
    },
    /// Response to a publish frame: numbers of messages with their outcomes.
    Outcomes(u64, &'a [(u16, Outcome, Option<Code>)]),
    Response(u64, Outcome, Option<Code>),
    /// Response to a question about the address: its shards and its version.
    Resolved(u64, &'a [ShardId], u64),
    Close,
    Wait(Duration),
}

/// Output of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Out {
    /// Question about the address.
    Resolve {
        request: u64,
    },
    Open {
        request: u64,
        shard: ShardId,
        first: u64,
    },
    /// First and last sequence.
    Publish {
        request: u64,
        shard: ShardId,
        first: u64,
        last: u64,
    },
    Skip {
        request: u64,
        shard: ShardId,
        first: u64,
        last: u64,
    },
    Close {
        request: u64,
        shard: ShardId,
    },
    Reported(u64, SendResult),
}

/// A session with its clock, and the sealed bytes under each sequence.
struct Rig {
    session: Producer,
    /// Where it sends to.
    address: Address,
    /// The deduplication key of the next messages.
    dedup: Option<DedupHash>,
    now: Instant,
    sealed: BTreeMap<(LaneId, u64), Bytes>,
}

fn address() -> Address {
    Address::parse("a").unwrap()
}

fn lane(id: LaneId) -> LaneName {
    LaneName { producer: ProducerId(9), epoch: ProducerEpoch(3), id, address: address() }
}

fn resolved(shards: &[ShardId], version: u64) -> Resolved {
    let shards = ShardSet::from_iter(shards.iter().copied());
    Resolved { order: Order::None, shards, version, message_bytes_max: 1 << 20 }
}

impl Rig {
    fn new() -> Self {
        Self::with_window(1 << 20, 64 << 20)
    }

    /// Connected, with an open lane in shard A, which is the only one of the address.
    fn in_one_shard() -> Self {
        Self::with(&[A], 1 << 20, 64 << 20).opened()
    }

    fn with_window(window_messages: usize, window_bytes: usize) -> Self {
        Self::with(&[ShardId(0), A, B, LATER], window_messages, window_bytes)
    }

    fn with(shards: &[ShardId], window_messages: usize, window_bytes: usize) -> Self {
        let mut session = Producer::new(ProducerConfig {
            policy: None,
            tag: TAG,
            producer: ProducerId(9),
            epoch: ProducerEpoch(3),
            salt: Salt([4; 32]),
            created_at: WallTime(5),
            admission: MacKey::new([2; 32]),
            creates: true,
            order: None,
            window_messages,
            window_bytes,
            seed: 11,
            planted_bug: None,
        });
        session.learn(Instant(0), &address(), resolved(shards, 1));
        Self {
            session,
            address: address(),
            dedup: None,
            now: Instant::from_millis(1000),
            sealed: BTreeMap::new(),
        }
    }

    /// Connected, with an open lane in shard A.
    fn open() -> Self {
        Self::new().opened()
    }

    fn opened(self) -> Self {
        let mut rig = self;
        rig.step(Input::Connect);
        let open =
            rig.step(Input::SendTo { ticket: 0, shard: A, bytes: BYTES, deadline: DEADLINE });
        let published = rig.step(Input::Response(request(&open), Taken, None));
        assert_eq!(rig.step(stored(&published)), [stored_result(0, 1)]);
        rig
    }

    fn lane(&self, id: LaneId) -> LaneName {
        LaneName { address: self.address.clone(), ..lane(id) }
    }

    fn submit(&mut self, ticket: u64, shard: ShardId, bytes: usize, deadline: Duration) {
        let (mut ticket, deadline) = (Some(ticket), self.now + deadline);
        self.session.submit(self.now, (&self.address, shard), |id, sequence, rows| {
            let (ticket, start) = (ticket.take()?, rows.len());
            let header =
                RowHeader { dedup: self.dedup, ..RowHeader::plain(sequence, WallTime(ticket)) };
            samples::put_row(&header, bytes - ROW_MIN, rows);
            let before = self.sealed.insert((id, sequence.0), rows[start..].to_vec().into());
            assert_eq!(before, None, "a sequence is sealed once");
            let lane = LaneName { address: self.address.clone(), ..lane(id) };
            Some(Sealed { ticket, deadline, head: samples::head(lane) })
        });
    }

    /// The only function that calls the session's interface.
    fn step(&mut self, input: Input<'_>) -> Vec<Out> {
        match input {
            Input::Connect => self.session.connected(Via::Gateway, 65_536, 64 << 20),
            Input::ConnectWith { messages, bytes } => {
                self.session.connected(Via::Gateway, messages, bytes)
            }
            Input::Disconnect => self.session.disconnected(Via::Gateway),
            Input::Send(tickets) => {
                tickets.iter().for_each(|ticket| self.submit(*ticket, A, BYTES, DEADLINE));
            }
            Input::SendTo { ticket, shard, bytes, deadline } => {
                self.submit(ticket, shard, bytes, deadline)
            }
            Input::Outcomes(request, outcomes) => {
                let runs = outcomes.iter().map(|(count, outcome, code)| PublishedRun {
                    original: None,
                    count: *count,
                    outcome: *outcome,
                    code: code.map_or(0, Code::number),
                    duplicate: false,
                    first_offset: None,
                });
                self.session.on_published(self.now, request, &Published { runs: runs.collect() });
            }
            Input::Response(request, outcome, code) => {
                let code = code.map_or(0, Code::number);
                let response = Response { outcome, code, message: String::new() };
                self.session.on_response(self.now, request, &response);
            }
            Input::Resolved(request, shards, version) => {
                self.session.on_resolved(self.now, request, resolved(shards, version)).unwrap();
            }
            Input::Close => self.session.close(),
            Input::Wait(duration) => self.now = self.now + duration,
        }
        let mut bytes = BytesMut::new();
        self.session.pump(self.now, Via::Gateway, &mut bytes);
        let mut out = self.read(&bytes);
        let mut resolutions = Vec::new();
        self.session.take_resolutions(&mut resolutions);
        out.extend(
            resolutions
                .into_iter()
                .flat_map(Resolution::singles)
                .map(|resolution| Out::Reported(resolution.ticket, resolution.result)),
        );
        out
    }

    fn read(&self, bytes: &[u8]) -> Vec<Out> {
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(bytes);
        let mut out = Vec::new();
        while let Some((header, body)) = reader.next_frame().unwrap() {
            let request = header.request;
            assert!(self.session.owns(request));
            out.push(match Frame::decode(header.kind, body).unwrap() {
                Frame::OpenLane(open) => {
                    assert_eq!(
                        (open.lane.producer, open.lane.epoch, open.salt),
                        self.session.identity()
                    );
                    let created_at = if open.shard == LATER { WallTime(6) } else { WallTime(5) };
                    assert_eq!(open.created_at, created_at);
                    Out::Open { request, shard: open.shard, first: open.first.0 }
                }
                Frame::Resolve(_) => Out::Resolve { request },
                Frame::Publish(publish) => self.read_publish(request, &publish),
                Frame::Skip(skip) => {
                    assert_eq!(skip.lane, self.lane(skip.lane.id));
                    Out::Skip { request, shard: skip.shard, first: skip.first.0, last: skip.last.0 }
                }
                Frame::CloseLane(close) => {
                    assert_eq!(close.lane, self.lane(close.lane.id));
                    Out::Close { request, shard: close.shard }
                }
                other => panic!("a producer does not send {other:?}"),
            });
        }
        out
    }

    /// Checks safety rule 1 for every publish frame of every test: each sequence has the bytes that
    /// were sealed under it.
    fn read_publish(&self, request: u64, publish: &Publish) -> Out {
        let Publish { shard, deadline, ref batch, .. } = *publish;
        for row in batch.rows() {
            assert_eq!(row.bytes(), self.sealed[&(batch.lane().id, row.sequence().0)], "{row:?}");
        }
        assert!(publish.is_signed_with(&MacKey::new([2; 32])));
        assert!(deadline >= Duration::from_millis(100));
        Out::Publish { request, shard, first: batch.id().sequence.0, last: batch.last_sequence().0 }
    }

    /// Sends messages in an open session and responds to the first frame with `outcomes`.
    fn send_and_respond(
        &mut self,
        tickets: &[u64],
        outcomes: &[(u16, Outcome, Option<Code>)],
    ) -> Vec<Out> {
        let published = self.step(Input::Send(tickets));
        self.step(Input::Outcomes(request(&published), outcomes))
    }

    /// Advances the time until the session has something to do.
    fn wake(&mut self) -> Vec<Out> {
        let at = self.session.next_wake(self.now).expect("it waits for something");
        self.step(Input::Wait(at.since(self.now)))
    }
}

/// Request number of the only request in `out`.
fn request(out: &[Out]) -> u64 {
    let requests: Vec<u64> = out.iter().filter_map(request_of).collect();
    assert_eq!(requests.len(), 1, "{out:?}");
    requests[0]
}

fn request_of(out: &Out) -> Option<u64> {
    match out {
        Out::Open { request, .. }
        | Out::Resolve { request }
        | Out::Publish { request, .. }
        | Out::Skip { request, .. }
        | Out::Close { request, .. } => Some(*request),
        Out::Reported(..) => None,
    }
}

/// First and last sequences of the publish frames in `out`. Other frames are an error.
fn published(out: &[Out]) -> Vec<(u64, u64)> {
    let publish = |out: &Out| match out {
        Out::Publish { first, last, .. } => (*first, *last),
        other => panic!("{other:?}"),
    };
    out.iter().map(publish).collect()
}

/// Response that the only frame in `out` was stored.
fn stored(out: &[Out]) -> Input<'static> {
    Input::Response(request(out), Taken, None)
}

fn id(sequence: u64) -> MessageId {
    lane(LaneId(0)).message(Sequence(sequence))
}

fn stored_result(ticket: u64, sequence: u64) -> Out {
    Out::Reported(
        ticket,
        SendResult::Stored {
            deduplicated: false,
            id: id(sequence),
            shard: A,
            offset: None,
            duplicate: false,
        },
    )
}

fn failed_result(ticket: u64, code: Code) -> Out {
    Out::Reported(ticket, SendResult::Failed(code))
}

fn unknown_result(ticket: u64, code: Code) -> Out {
    Out::Reported(ticket, SendResult::Unknown(code))
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn a_session_is_opened_first_and_all_waiting_messages_share_one_frame() {
    let mut rig = Rig::new();
    assert_eq!(rig.step(Input::Send(&[10, 11])), [], "not connected");
    let open = rig.step(Input::Connect);
    assert!(matches!(open[..], [Out::Open { shard: A, .. }]), "{open:?}");
    assert_eq!(rig.step(Input::Send(&[12])), [], "the session is not open yet");
    let all = rig.step(Input::Response(request(&open), Taken, None));
    assert_eq!(published(&all), [(1, 3)]);
    assert_eq!(
        rig.step(stored(&all)),
        [stored_result(10, 1), stored_result(11, 2), stored_result(12, 3)]
    );
    assert_eq!(rig.session.open_messages(), 0);
}

#[test]
fn each_shard_has_its_own_session_and_sequences() {
    let mut rig = Rig::open();
    let other = rig.step(Input::SendTo { ticket: 20, shard: B, bytes: BYTES, deadline: DEADLINE });
    assert!(matches!(other[..], [Out::Open { shard: B, .. }]), "{other:?}");
    assert_eq!(
        published(&rig.step(Input::Send(&[21]))),
        [(2, 2)],
        "shard A does not wait for shard B"
    );
    let first = rig.step(Input::Response(request(&other), Taken, None));
    assert!(matches!(first[..], [Out::Publish { shard: B, first: 1, last: 1, .. }]), "{first:?}");
}

#[test]
fn a_stored_message_reports_its_id_its_offset_and_whether_it_was_a_copy() {
    let mut rig = Rig::open();
    let out = rig.step(Input::Send(&[1, 2, 3]));
    let run = |count, duplicate, first_offset| PublishedRun {
        original: None,
        count,
        outcome: Taken,
        code: 0,
        duplicate,
        first_offset,
    };
    let runs = vec![run(1, true, Some(Offset(50))), run(2, false, Some(Offset(70)))];
    rig.session.on_published(rig.now, request(&out), &Published { runs });
    let notify = |ticket, sequence, offset, duplicate| {
        let (id, offset) = (id(sequence), Some(Offset(offset)));
        Out::Reported(
            ticket,
            SendResult::Stored { deduplicated: false, id, shard: A, offset, duplicate },
        )
    };
    assert_eq!(
        rig.step(Input::Wait(millis(0))),
        [notify(1, 2, 50, true), notify(2, 3, 70, false), notify(3, 4, 71, false)]
    );
}

#[test]
fn a_new_connection_resends_exactly_the_unanswered_messages() {
    let mut rig = Rig::open();
    let first = rig.step(Input::Send(&[1, 2]));
    rig.step(Input::Send(&[3]));
    assert_eq!(rig.step(stored(&first)), [stored_result(1, 2), stored_result(2, 3)]);
    rig.step(Input::Disconnect);
    assert_eq!(rig.step(Input::Send(&[4])), []);
    // The session is in the shard's log, so it does not have to be opened again.
    assert_eq!(published(&rig.step(Input::Connect)), [(4, 5)]);
    rig.step(Input::Disconnect);
    let again = rig.step(Input::Connect);
    assert_eq!(published(&again), [(4, 5)]);
    assert_eq!(rig.step(stored(&again)), [stored_result(3, 4), stored_result(4, 5)]);
}

#[test]
fn a_new_connection_does_not_wait_for_the_pauses_of_the_old_one() {
    let mut rig = Rig::open();
    rig.send_and_respond(&[1], &[(1, Failed, Some(Code::Busy))]);
    rig.step(Input::Disconnect);
    assert_eq!(published(&rig.step(Input::Connect)), [(2, 2)]);
}

#[test]
fn responses_of_earlier_connections_and_second_responses_are_ignored() {
    let mut rig = Rig::open();
    let old = rig.step(Input::Send(&[1]));
    rig.step(Input::Disconnect);
    let new = rig.step(Input::Connect);
    assert_eq!(rig.step(Input::Response(request(&old), Failed, Some(Code::Malformed))), []);
    assert_eq!(rig.step(stored(&new)), [stored_result(1, 2)]);
    assert_eq!(rig.step(Input::Response(request(&new), Failed, Some(Code::Fenced))), []);
    assert_eq!(rig.step(Input::Outcomes(request(&new), &[(1, Failed, Some(Code::Gap))])), []);
    assert_eq!(rig.session.fenced(), None);
}

#[test]
fn responses_to_other_sessions_are_ignored() {
    let mut rig = Rig::open();
    let ours = request(&rig.step(Input::Send(&[1])));
    assert!(rig.session.owns(ours));
    let others = ours & 0xffff_ffff_ffff | u64::from(TAG + 1) << 48;
    assert!(!rig.session.owns(others));
    assert_eq!(rig.step(Input::Response(others, Taken, None)), []);
    assert_eq!(rig.step(Input::Outcomes(others, &[(1, Taken, None)])), []);
    assert_eq!(rig.session.open_messages(), 1);
}

#[test]
fn a_session_whose_open_frame_was_lost_is_opened_again() {
    let mut rig = Rig::new();
    rig.step(Input::Send(&[1]));
    let lost = rig.step(Input::Connect);
    rig.step(Input::Disconnect);
    let open = rig.step(Input::Connect);
    assert!(matches!(open[..], [Out::Open { .. }]), "{open:?}");
    assert_eq!(
        rig.step(Input::Response(request(&lost), Taken, None)),
        [],
        "a stale answer opens nothing"
    );
    assert_eq!(published(&rig.step(Input::Response(request(&open), Taken, None))), [(1, 1)]);
}

#[test]
fn the_age_of_a_session_in_a_shard_starts_with_its_first_open_frame() {
    let mut rig = Rig::open();
    rig.session.set_wall_clock(WallTime(6));
    let to = |ticket, shard| Input::SendTo { ticket, shard, bytes: BYTES, deadline: DEADLINE };
    // `read` checks the creation time in every open frame.
    assert!(matches!(rig.step(to(1, LATER))[..], [Out::Open { shard: LATER, .. }]));
    rig.session.set_wall_clock(WallTime(7));
    rig.step(Input::Disconnect);
    let again = rig.step(Input::Connect);
    assert!(again.iter().any(|out| matches!(out, Out::Open { shard: LATER, .. })), "{again:?}");
}

#[test]
fn a_session_with_a_transient_refusal_is_opened_later() {
    for (outcome, code) in [(Failed, Code::NotLeader), (Unknown, Code::LogStopped)] {
        let mut rig = Rig::new();
        rig.step(Input::Send(&[1]));
        let open = rig.step(Input::Connect);
        assert_eq!(rig.step(Input::Response(request(&open), outcome, Some(code))), []);
        let again = rig.wake();
        assert!(matches!(again[..], [Out::Open { .. }]), "{again:?}");
        assert_ne!(request(&again), request(&open));
    }
}

#[test]
fn an_unknown_session_is_opened_again_and_the_same_bytes_are_resent() {
    let mut rig = Rig::new();
    rig.step(Input::Connect);
    let open = rig.step(Input::Send(&[1, 2]));
    let sent = rig.step(Input::Response(request(&open), Taken, None));
    let open = rig.step(Input::Outcomes(request(&sent), &[(2, Failed, Some(Code::NotOpen))]));
    assert!(matches!(open[..], [Out::Open { .. }]), "{open:?}");
    let again = rig.step(Input::Response(request(&open), Taken, None));
    assert_eq!(published(&again), [(1, 2)]);
}

/// A shard that has forgotten a lane would take a copy for a new message.
#[test]
fn a_forgotten_lane_begins_again_behind_all_that_may_have_been_stored() {
    let mut rig = Rig::open();
    rig.step(Input::Send(&[1]));
    rig.step(Input::Disconnect);
    rig.step(Input::Send(&[2]));
    let both = rig.step(Input::Connect);
    let out = rig.step(Input::Outcomes(request(&both), &[(2, Failed, Some(Code::NotOpen))]));
    assert!(matches!(out[0], Out::Open { first: 3, .. }), "{out:?}");
    assert_eq!(out[1..], [unknown_result(1, Code::NotOpen)]);
    assert_eq!(published(&rig.step(stored(&out))), [(3, 3)]);
    assert_eq!(rig.session.fenced(), None);
}

#[test]
fn a_lane_follows_its_address_with_the_same_bytes_once_it_has_all_its_responses() {
    let mut rig = Rig::in_one_shard();
    let (first, second) = (rig.step(Input::Send(&[1])), rig.step(Input::Send(&[2])));
    assert_eq!(rig.step(Input::Response(request(&first), Failed, Some(Code::Moved))), []);
    assert_eq!(rig.step(Input::Send(&[3])), []);
    let resolve = rig.step(Input::Response(request(&second), Failed, Some(Code::Moved)));
    assert!(matches!(resolve[..], [Out::Resolve { .. }]), "{resolve:?}");
    let again = rig.step(Input::Resolved(request(&resolve), &[B], 2));
    assert!(matches!(again[..], [Out::Publish { shard: B, first: 2, last: 4, .. }]), "{again:?}");
    let result = SendResult::Stored {
        deduplicated: false,
        id: id(2),
        shard: B,
        offset: None,
        duplicate: false,
    };
    assert_eq!(rig.step(stored(&again))[0], Out::Reported(1, result));
}

#[test]
fn a_lane_ends_with_its_address() {
    let mut rig = Rig::in_one_shard();
    rig.step(Input::Send(&[1]));
    rig.step(Input::Disconnect);
    rig.step(Input::Send(&[2]));
    let (both, code) = (rig.step(Input::Connect), Code::NoSuchAddress);
    let resolve = request(&rig.step(Input::Response(request(&both), Failed, Some(code))));
    let out = rig.step(Input::Response(resolve, Failed, Some(code)));
    assert!(matches!(out[0], Out::Close { .. }), "{out:?}");
    assert_eq!(out[1..], [unknown_result(1, code), failed_result(2, code)]);
    rig.step(stored(&out));
    assert_eq!(Vec::from_iter(rig.session.take_ended_lanes()), [LaneId(0)]);
    rig.session.learn(rig.now, &address(), resolved(&[A, B], 9));
    let next = rig.step(Input::Send(&[3]));
    assert!(matches!(next[..], [Out::Open { first: 1, .. }]), "another lane: {next:?}");
}

#[test]
fn with_another_number_of_shards_a_lane_visits_those_of_its_keys_before_new_lanes_begin() {
    let (mut rig, wide) = (Rig::in_one_shard(), resolved(&[A, B], 9).shards);
    let key_in = |shard| {
        let is_there =
            |key: &KeyHash| pinned_shard(&address(), Some(key), None, &wide) == Some(shard);
        (0..).map(|it| KeyHash([it; 16])).find(is_there)
    };
    let mut keys = (1..).zip([B, B, A].map(key_in));
    rig.session.submit(rig.now, (&address(), A), |id, sequence, rows| {
        let ((ticket, key_hash), start) = (keys.next()?, rows.len());
        samples::put_row(
            &RowHeader { key_hash, ..RowHeader::plain(sequence, WallTime(1)) },
            1,
            rows,
        );
        rig.sealed.insert((id, sequence.0), rows[start..].to_vec().into());
        Some(Sealed { ticket, deadline: rig.now + DEADLINE, head: samples::head(lane(id)) })
    });
    let sent = request(&rig.step(Input::Wait(Duration::ZERO)));
    let resolve = request(&rig.step(Input::Response(sent, Failed, Some(Code::Moved))));
    let mut out = rig.step(Input::Resolved(resolve, &[A, B], 9));
    assert_eq!(rig.step(Input::Send(&[4])), []);
    for (shard, first, last) in [(B, 2, 3), (A, 4, 4)] {
        let open = request(&out);
        assert_eq!(out[0], Out::Open { request: open, shard, first });
        let sent = rig.step(Input::Response(open, Taken, None));
        assert_eq!(sent, [Out::Publish { request: request(&sent), shard, first, last }]);
        out = rig.step(stored(&sent));
    }
    assert!(matches!(out[0], Out::Close { .. }), "{out:?}");
    let next = rig.step(stored(&out[..1]));
    assert!(matches!(next[..], [Out::Open { shard: A, first: 1, .. }]), "{next:?}");
}

#[test]
fn a_finally_refused_message_fails_only_when_its_skip_is_committed() {
    let mut rig = Rig::open();
    let skip = rig.send_and_respond(&[1], &[(1, Failed, Some(Code::NotAllowed))]);
    assert!(matches!(skip[..], [Out::Skip { shard: A, first: 2, last: 2, .. }]), "{skip:?}");
    assert_eq!(rig.step(Input::Wait(millis(1000))), [], "nothing is known before the skip is");
    assert_eq!(rig.step(stored(&skip)), [failed_result(1, Code::NotAllowed)]);
    assert_eq!(
        published(&rig.step(Input::Send(&[2]))),
        [(3, 3)],
        "its sequence is never used again"
    );
}

#[test]
fn a_skip_is_repeated_until_it_is_answered() {
    let mut rig = Rig::open();
    let skip = rig.send_and_respond(&[1], &[(1, Failed, Some(Code::Forged))]);
    rig.step(Input::Response(request(&skip), Failed, Some(Code::NotLeader)));
    let skip = rig.wake();
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
    rig.step(Input::Response(request(&skip), Unknown, Some(Code::LogStopped)));
    let lost = rig.wake();
    rig.step(Input::Disconnect);
    let skip = rig.step(Input::Connect);
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
    assert_eq!(rig.step(stored(&lost)), [], "a stale answer");
    assert_eq!(rig.step(stored(&skip)), [failed_result(1, Code::Forged)]);
}

#[test]
fn a_skip_that_is_too_late_shows_that_the_message_is_stored() {
    let mut rig = Rig::open();
    let skip = rig.send_and_respond(&[1], &[(1, Failed, Some(Code::Malformed))]);
    let reported = rig.step(Input::Response(request(&skip), Failed, Some(Code::Exists)));
    let stored = SendResult::Stored {
        deduplicated: false,
        id: id(2),
        shard: A,
        offset: None,
        duplicate: true,
    };
    assert_eq!(reported, [Out::Reported(1, stored)]);
    assert_eq!(rig.session.open_messages(), 0);
}

#[test]
fn sequences_are_skipped_one_by_one_if_one_of_them_is_stored() {
    let mut rig = Rig::open();
    let skip = rig.send_and_respond(&[1, 2, 3], &[(3, Failed, Some(Code::Malformed))]);
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 4, .. }]), "{skip:?}");
    let single = rig.step(Input::Response(request(&skip), Failed, Some(Code::Exists)));
    assert!(
        matches!(single[..], [Out::Skip { first: 2, last: 2, .. }]),
        "nothing reported yet: {single:?}"
    );
    let next = rig.step(Input::Response(request(&single), Failed, Some(Code::Exists)));
    let stored = SendResult::Stored {
        deduplicated: false,
        id: id(2),
        shard: A,
        offset: None,
        duplicate: true,
    };
    assert_eq!(next.last(), Some(&Out::Reported(1, stored)));
    let next = rig.step(Input::Response(request(&next), Taken, None));
    assert_eq!(next.last(), Some(&failed_result(2, Code::Malformed)));
    let last = rig.step(Input::Response(request(&next), Taken, None));
    assert_eq!(last, [failed_result(3, Code::Malformed)]);
    // The next sequences that are given up share one skip again.
    let skip = rig.send_and_respond(&[4, 5], &[(2, Failed, Some(Code::Malformed))]);
    assert!(matches!(skip[..], [Out::Skip { first: 5, last: 6, .. }]), "{skip:?}");
}

#[test]
fn a_message_that_is_given_up_holds_back_later_but_not_earlier_ones() {
    let mut rig = Rig::open();
    let outcomes = [
        (1, Failed, Some(Code::Busy)),
        (1, Failed, Some(Code::Forged)),
        (1, Failed, Some(Code::Gap)),
    ];
    assert_eq!(rig.send_and_respond(&[1, 2, 3], &outcomes), []);
    let before = rig.wake();
    assert_eq!(published(&before), [(2, 2)]);
    assert_eq!(rig.step(Input::Send(&[4])), [], "it would only be a gap");
    let skip = rig.step(stored(&before));
    assert!(matches!(skip[0], Out::Skip { first: 3, last: 3, .. }), "{skip:?}");
    let rest = rig.step(stored(&skip[..1]));
    assert_eq!(published(&rest[..1]), [(4, 5)]);
    assert_eq!(rest[1..], [failed_result(2, Code::Forged)]);
}

#[test]
fn a_message_never_sent_fails_at_its_deadline_and_is_not_sent_later() {
    let mut rig = Rig::new();
    rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
    rig.step(Input::SendTo { ticket: 2, shard: A, bytes: BYTES, deadline: millis(500) });
    assert_eq!(rig.step(Input::Wait(millis(49))), []);
    assert_eq!(rig.wake(), [failed_result(1, Code::Deadline)]);
    let open = rig.step(Input::Connect);
    let skip = rig.step(Input::Response(request(&open), Taken, None));
    assert!(matches!(skip[..], [Out::Skip { first: 1, last: 1, .. }]), "no gap may stay: {skip:?}");
    let rest = rig.step(stored(&skip));
    assert_eq!(published(&rest), [(2, 2)]);
}

#[test]
fn a_message_that_was_sent_is_unknown_at_its_deadline_and_still_retried() {
    let mut rig = Rig::open();
    rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
    rig.step(Input::Disconnect);
    assert_eq!(rig.wake(), [unknown_result(1, Code::Deadline)]);
    assert_eq!(rig.step(Input::Wait(Duration::from_secs(60))), []);
    let copy = rig.step(Input::Connect);
    assert_eq!(published(&copy), [(2, 2)]);
    assert_eq!(rig.step(stored(&copy)), [], "no caller waits for it any more");
    assert_eq!(rig.session.open_messages(), 0);
}

#[test]
fn a_refused_message_fails_at_its_deadline_unless_a_copy_is_unanswered() {
    for lose_a_response in [false, true] {
        let mut rig = Rig::open();
        let mut sent =
            rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
        if lose_a_response {
            rig.step(Input::Disconnect);
            sent = rig.step(Input::Connect);
        }
        rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::DiskFull))]));
        let result = if lose_a_response {
            SendResult::Unknown(Code::Deadline)
        } else {
            SendResult::Failed(Code::DiskFull)
        };
        let reported = rig.step(Input::Wait(millis(60)));
        assert!(reported.contains(&Out::Reported(1, result)), "{reported:?}");
    }
}

#[test]
fn a_message_that_waits_behind_a_refused_one_fails_for_the_same_reason() {
    let mut rig = Rig::open();
    let sent = rig.step(Input::Send(&[1]));
    rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::BacklogFull))]));
    rig.step(Input::SendTo { ticket: 2, shard: A, bytes: BYTES, deadline: millis(1) });
    assert_eq!(rig.step(Input::Wait(millis(2))), [failed_result(2, Code::BacklogFull)]);
}

/// B74. Found bug: both failed with `backlog_full`, which says that their keys are new.
#[test]
fn a_deduplication_key_behind_a_refused_message_is_never_taken_for_a_new_one() {
    let mut rig = Rig::open();
    rig.dedup = Some(DedupHash([7; 16]));
    let sent = rig.step(Input::Send(&[1, 2]));
    let run = |original: Option<MessageId>| PublishedRun {
        count: 1,
        outcome: Failed,
        code: Code::BacklogFull.number(),
        duplicate: original.is_some(),
        first_offset: None,
        original,
    };
    let runs = vec![run(None), run(Some(id(9)))];
    rig.session.on_published(rig.now, request(&sent), &Published { runs });
    rig.step(Input::Disconnect);
    assert_eq!(rig.step(Input::Send(&[3])), [], "the key could still become free");
    let known = SendResult::Stored {
        id: id(9),
        shard: A,
        offset: None,
        duplicate: true,
        deduplicated: true,
    };
    assert_eq!(
        rig.step(Input::Wait(DEADLINE)),
        [
            failed_result(1, Code::BacklogFull),
            Out::Reported(2, known),
            failed_result(3, Code::Deadline)
        ]
    );
    let skip = rig.step(Input::Connect);
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 4, .. }]), "{skip:?}");
}

/// Found bug: for two minutes it kept all later messages from the leader, also known keys.
#[test]
fn a_message_that_was_reported_as_unknown_is_given_up_when_a_limit_refuses_it() {
    let mut rig = Rig::open();
    rig.step(Input::Send(&[1]));
    rig.step(Input::Disconnect);
    assert_eq!(rig.step(Input::Wait(DEADLINE)), [unknown_result(1, Code::Deadline)]);
    let again = rig.step(Input::Connect);
    let skip = rig.step(Input::Outcomes(request(&again), &[(1, Failed, Some(Code::BacklogFull))]));
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
    assert_eq!(rig.step(Input::Response(request(&skip), Taken, None)), []);
    assert_eq!(published(&rig.step(Input::Send(&[2]))), [(3, 3)]);
}

#[test]
fn a_reply_that_its_requester_has_no_space_for_fails_at_once() {
    let mut rig = Rig::new();
    rig.address = Address::parse_any("_reply.eve.1.a").unwrap();
    rig.session.learn(rig.now, &rig.address, resolved(&[A], 1));
    let mut rig = rig.opened();
    let sent = rig.step(Input::Send(&[1]));
    let skip = rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::BacklogFull))]));
    assert!(skip.iter().any(|it| matches!(it, Out::Skip { first: 2, last: 2, .. })), "{skip:?}");
    let all = [rig.step(stored(&skip)), skip].concat();
    assert!(all.contains(&failed_result(1, Code::BacklogFull)), "{all:?}");
}

#[test]
fn that_reason_holds_when_the_refused_message_is_stored_too_late_for_the_next() {
    let mut rig = Rig::open();
    let sent = rig.step(Input::Send(&[1]));
    rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::BacklogFull))]));
    // The second message expires, so the third waits for its skip.
    rig.step(Input::SendTo { ticket: 2, shard: A, bytes: BYTES, deadline: millis(1) });
    rig.step(Input::SendTo { ticket: 3, shard: A, bytes: BYTES, deadline: millis(500) });
    rig.step(Input::Wait(millis(2)));
    let again = rig.wake();
    rig.now = rig.now + millis(500);
    assert!(rig.step(stored(&again)).contains(&failed_result(3, Code::BacklogFull)));
}

#[test]
fn a_refusal_after_the_deadline_does_not_turn_unknown_into_failed() {
    let mut rig = Rig::open();
    let sent = rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
    assert_eq!(rig.wake(), [unknown_result(1, Code::Deadline)]);
    let skip = rig.step(Input::Response(request(&sent), Failed, Some(Code::NotAllowed)));
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
    assert_eq!(rig.step(stored(&skip)), []);
}

#[test]
fn a_message_with_an_unknown_outcome_is_given_up_after_two_minutes() {
    let mut rig = Rig::open();
    rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
    rig.step(Input::Disconnect);
    assert_eq!(rig.wake(), [unknown_result(1, Code::Deadline)]);
    assert_eq!(rig.wake(), []);
    assert_eq!(rig.now, Instant::from_millis(1050) + RETRY_AFTER_UNKNOWN);
    let skip = rig.step(Input::Connect);
    assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
}

#[test]
fn a_message_in_flight_at_the_end_of_its_retry_time_is_given_up_on_return() {
    for comes_back_by_refusal in [true, false] {
        let mut rig = Rig::open();
        let sent =
            rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
        assert_eq!(rig.wake(), [unknown_result(1, Code::Deadline)]);
        rig.step(Input::Wait(RETRY_AFTER_UNKNOWN));
        let skip = if comes_back_by_refusal {
            rig.step(Input::Response(request(&sent), Failed, Some(Code::Busy)));
            rig.wake()
        } else {
            rig.step(Input::Disconnect);
            rig.step(Input::Connect)
        };
        assert!(matches!(skip[..], [Out::Skip { first: 2, last: 2, .. }]), "{skip:?}");
        assert_eq!(rig.step(stored(&skip)), []);
        assert_eq!((rig.session.open_messages(), rig.session.next_wake(rig.now)), (0, None));
    }
}

#[test]
fn after_transient_refusals_the_same_bytes_are_resent_with_growing_pauses() {
    for (outcome, code) in
        [(Failed, Code::BacklogFull), (Failed, Code::Gap), (Unknown, Code::LogStopped)]
    {
        let mut rig = Rig::open();
        let mut out = rig.step(Input::Send(&[1]));
        let mut pause = BACKOFF_FIRST;
        for _ in 0..12 {
            assert_eq!(rig.step(Input::Response(request(&out), outcome, Some(code))), []);
            assert_eq!(
                rig.step(Input::Wait(pause / 2 - millis(1))),
                [],
                "not before half the pause"
            );
            let before = rig.now;
            out = rig.wake();
            assert_eq!(published(&out), [(2, 2)]);
            assert!(rig.now.since(before) <= pause + millis(1), "not after one and a half");
            pause = (pause * 2).min(BACKOFF_MAX);
        }
        assert_eq!(rig.step(stored(&out)), [stored_result(1, 2)]);
        // After a success, pauses are short again.
        assert_eq!(rig.send_and_respond(&[2], &[(1, outcome, Some(code))]), []);
        let wait = rig.session.next_wake(rig.now).unwrap().since(rig.now);
        assert!(wait <= BACKOFF_FIRST * 3 / 2, "{wait:?}");
    }
}

#[test]
fn retries_beyond_the_budget_get_the_longest_pause() {
    let first_pause = |count: u64| {
        let mut rig = Rig::open();
        let tickets: Vec<u64> = (1..=count).collect();
        rig.send_and_respond(&tickets, &[(count as u16, Failed, Some(Code::Busy))]);
        rig.session.next_wake(rig.now).unwrap().since(rig.now)
    };
    // The budget starts at 256 retries and grows by one per ten first transmissions.
    assert!(first_pause(280) <= BACKOFF_FIRST * 3 / 2);
    assert!(first_pause(290) >= BACKOFF_MAX / 2);
}

#[test]
fn a_batch_that_finds_the_node_busy_is_halved_down_to_one_message_and_then_grows_again() {
    let mut rig = Rig::open();
    let mut out = rig.step(Input::Send(&[1, 2, 3, 4, 5, 6, 7, 8]));
    for last in [5, 3, 2, 2] {
        rig.step(Input::Response(request(&out), Failed, Some(Code::Busy)));
        out = rig.wake();
        assert_eq!(published(&out), [(2, last)]);
    }
    assert_eq!(published(&rig.step(stored(&out))[..2]), [(3, 3), (4, 4)]);
}

#[test]
fn messages_of_one_frame_can_have_different_outcomes() {
    let mut rig = Rig::open();
    let outcomes =
        [(2, Taken, None), (1, Failed, Some(Code::TooLarge)), (2, Failed, Some(Code::Gap))];
    let out = rig.send_and_respond(&[1, 2, 3, 4, 5], &outcomes);
    let (skip, results) = out.split_at(1);
    assert_eq!(results, [stored_result(1, 2), stored_result(2, 3)]);
    assert!(matches!(skip, [Out::Skip { first: 4, last: 4, .. }]), "{skip:?}");
    let out = rig.step(stored(skip));
    assert_eq!(published(&out[..1]), [(5, 6)]);
    assert_eq!(out[1..], [failed_result(3, Code::TooLarge)]);
}

#[test]
fn outcomes_for_messages_outside_the_frame_are_ignored() {
    let mut rig = Rig::open();
    let out = rig.step(Input::Send(&[1]));
    rig.step(Input::Send(&[2]));
    assert_eq!(
        rig.step(Input::Outcomes(request(&out), &[(9, Taken, None)])),
        [stored_result(1, 2)]
    );
    assert_eq!(rig.session.open_messages(), 1);
}

#[test]
fn a_frame_has_limits_for_messages_and_bytes() {
    let mut rig = Rig::new();
    let tickets: Vec<u64> = (0..5000).collect();
    rig.step(Input::Send(&tickets));
    let half = BATCH_BYTES / 2;
    for ticket in 0..3 {
        rig.step(Input::SendTo { ticket, shard: B, bytes: half, deadline: DEADLINE });
    }
    rig.step(Input::SendTo { ticket: 3, shard: B, bytes: BATCH_BYTES * 2, deadline: DEADLINE });
    let opens = rig.step(Input::Connect);
    let per_frame = (BATCH_BYTES / BYTES).min(BATCH_MESSAGES_MAX) as u64;
    let small = rig.step(stored(&opens[..1]));
    assert_eq!(published(&small), [(1, per_frame), (per_frame + 1, 5000)]);
    let large = rig.step(stored(&opens[1..]));
    assert_eq!(published(&large), [(1, 2), (3, 3), (4, 4)], "one that is too large goes alone");

    let mut rig = Rig::open();
    for ticket in 1..=5000 {
        rig.submit(ticket, A, ROW_MIN, DEADLINE);
    }
    let many = BATCH_MESSAGES_MAX as u64;
    assert_eq!(published(&rig.step(Input::Wait(millis(0)))), [(2, many + 1), (many + 2, 5001)]);
}

#[test]
fn no_more_is_in_flight_than_the_connection_allows() {
    let mut rig = Rig::open();
    rig.step(Input::Disconnect);
    rig.step(Input::ConnectWith { messages: 3, bytes: 1 << 20 });
    let first = rig.step(Input::Send(&[1, 2, 3, 4, 5]));
    assert_eq!(published(&first), [(2, 4)]);
    assert_eq!(rig.step(Input::Send(&[6])), []);
    let rest = rig
        .step(Input::Outcomes(request(&first), &[(2, Taken, None), (1, Failed, Some(Code::Busy))]));
    assert_eq!(rest, [stored_result(1, 2), stored_result(2, 3)], "after a refusal it waits");
    assert_eq!(published(&rig.wake()), [(4, 6)]);

    rig.step(Input::Disconnect);
    let by_bytes = rig.step(Input::ConnectWith { messages: 100, bytes: 2 * BYTES as u64 + 1 });
    assert_eq!(published(&by_bytes), [(4, 5)]);
    let next = rig.step(stored(&by_bytes));
    assert_eq!(published(&next[..1]), [(6, 7)], "an answer makes room again");
}

#[test]
fn the_window_limits_messages_and_bytes_but_always_allows_one_message() {
    let mut rig = Rig::with_window(3, 250);
    assert!(
        rig.session.has_capacity(1, 1000),
        "one that is larger than the window must still be possible"
    );
    rig.step(Input::Send(&[1]));
    assert!(rig.session.has_capacity(1, 150));
    assert!(!rig.session.has_capacity(1, 151));
    rig.step(Input::Send(&[2]));
    let open = rig.step(Input::Connect);
    assert!(!rig.session.has_capacity(1, 100));
    let both = rig.step(stored(&open));
    rig.step(stored(&both));
    assert!(rig.session.has_capacity(1, 250));
    for ticket in 3..6 {
        rig.submit(ticket, A, ROW_MIN, DEADLINE);
    }
    assert!(!rig.session.has_capacity(1, 1), "three messages are all");
}

#[test]
fn a_frame_has_the_latest_deadline_of_its_messages() {
    let mut rig = Rig::open();
    rig.submit(1, A, BYTES, millis(10));
    rig.submit(2, A, BYTES, millis(700));
    rig.submit(3, A, BYTES, millis(300));
    let mut bytes = BytesMut::new();
    rig.session.pump(rig.now, Via::Gateway, &mut bytes);
    let publish: Publish =
        frame::decode(bytes.freeze().slice(frame::FRAME_HEADER_BYTES..)).unwrap();
    assert_eq!(publish.deadline, millis(700));
}

#[test]
fn a_fenced_session_reports_unknown_or_failed_outcomes_and_sends_nothing_more() {
    for code in [Code::Fenced, Code::StaleSession] {
        let mut rig = Rig::open();
        rig.step(Input::Disconnect);
        rig.step(Input::ConnectWith { messages: 3, bytes: 1 << 20 });
        let out = rig.step(Input::Send(&[1, 2]));
        let unanswered = rig.step(Input::Send(&[3, 4]));
        assert_eq!((published(&out), published(&unanswered)), (vec![(2, 3)], vec![(4, 4)]));
        let reported =
            rig.step(Input::Outcomes(request(&out), &[(1, Taken, None), (1, Failed, Some(code))]));
        assert_eq!(
            reported,
            [
                stored_result(1, 2),
                failed_result(2, code),
                unknown_result(3, code),
                failed_result(4, code)
            ]
        );
        assert_eq!(rig.session.fenced(), Some(code));
        assert!(!rig.session.has_capacity(1, 1));
        assert_eq!(rig.session.next_wake(rig.now), None);
        assert_eq!(rig.step(Input::Wait(RETRY_AFTER_UNKNOWN)), []);
        rig.step(Input::Disconnect);
        assert_eq!(rig.step(Input::Connect), []);
    }
}

#[test]
fn a_refused_open_frame_or_a_fenced_skip_ends_the_session() {
    let mut rig = Rig::new();
    rig.step(Input::Send(&[1]));
    let open = rig.step(Input::Connect);
    let reported = rig.step(Input::Response(request(&open), Failed, Some(Code::StaleSession)));
    assert_eq!(reported, [failed_result(1, Code::StaleSession)]);
    assert_eq!(rig.session.fenced(), Some(Code::StaleSession));

    let mut rig = Rig::open();
    let skip = rig.send_and_respond(&[1], &[(1, Failed, Some(Code::Forged))]);
    let reported = rig.step(Input::Response(request(&skip), Failed, Some(Code::Fenced)));
    assert_eq!(reported, [failed_result(1, Code::Forged)], "its only copy was refused");
    assert_eq!(rig.session.fenced(), Some(Code::Fenced));
}

#[test]
fn the_session_after_a_fenced_one_has_the_whole_window_of_the_connection() {
    let mut rig = Rig::open();
    rig.step(Input::Disconnect);
    rig.step(Input::ConnectWith { messages: 2, bytes: 2 * BYTES as u64 });
    let first = rig.step(Input::Send(&[1]));
    rig.step(Input::Send(&[2]));
    rig.step(Input::Response(request(&first), Failed, Some(Code::Fenced)));
    let mut fresh = Rig::new();
    fresh.session.inherit_connections(&rig.session);
    assert!(fresh.session.is_connected());
    let open = fresh.step(Input::Send(&[5, 6]));
    assert_eq!(published(&fresh.step(stored(&open))), [(1, 2)]);
}

#[test]
fn closing_waits_for_all_outcomes_and_then_closes_the_session_in_every_shard() {
    let mut rig = Rig::open();
    let open = rig.step(Input::SendTo { ticket: 1, shard: B, bytes: BYTES, deadline: DEADLINE });
    let last = rig.step(stored(&open));
    let close = rig.step(Input::Close);
    assert!(matches!(close[..], [Out::Close { shard: A, .. }]), "shard B is not done: {close:?}");
    assert!(!rig.session.has_capacity(1, 1), "no more messages are taken");
    let close_b = rig.step(stored(&last));
    assert!(matches!(close_b[0], Out::Close { shard: B, .. }), "{close_b:?}");
    assert!(!rig.session.is_closed());
    assert_eq!(rig.step(stored(&close)), []);
    // A refusal has the same effect, because the shard forgets the session by itself later.
    assert_eq!(rig.step(Input::Response(request(&close_b), Failed, Some(Code::Fenced))), []);
    assert!(rig.session.is_closed());
    assert_eq!(rig.step(Input::Wait(RETRY_AFTER_UNKNOWN)), [], "once is enough");
}

#[test]
fn a_session_that_never_opened_or_was_fenced_is_closed_at_once() {
    let mut rig = Rig::new();
    assert!(!rig.session.is_closed());
    rig.step(Input::Close);
    assert!(rig.session.is_closed());

    let mut rig = Rig::open();
    let out = rig.step(Input::Send(&[1]));
    rig.step(Input::Close);
    assert!(!rig.session.is_closed());
    let reported = rig.step(Input::Response(request(&out), Failed, Some(Code::Fenced)));
    assert_eq!(reported, [failed_result(1, Code::Fenced)], "there is no session left to be closed");
    assert!(rig.session.is_closed());
}

#[test]
fn a_close_frame_without_a_response_is_sent_again() {
    let mut rig = Rig::open();
    rig.step(Input::Close);
    rig.step(Input::Disconnect);
    assert!(!rig.session.is_closed());
    let again = rig.step(Input::Connect);
    assert!(matches!(again[..], [Out::Close { shard: A, .. }]), "{again:?}");
    rig.step(stored(&again));
    assert!(rig.session.is_closed());
}

#[path = "producer_pair_tests.rs"]
mod pair;
#[path = "producer_connections_tests.rs"]
mod several;

/// Promise P10. Found bug: a responder kept the size of its reply for each requester.
#[test]
fn of_the_idle_lanes_only_the_latest_keeps_the_memory_of_a_burst() {
    let mut rig = Rig::new();
    rig.step(Input::Connect);
    for (burst, shard) in (0..).zip([ShardId(0), A, B]) {
        (0..2000).for_each(|it| rig.submit(2000 * burst + it, shard, BYTES, DEADLINE));
        let mut sent = rig.step(Input::Wait(Duration::ZERO));
        while !sent.is_empty() {
            let requests = Vec::from_iter(sent.drain(..).filter_map(|it| request_of(&it)));
            sent.extend(requests.iter().flat_map(|it| rig.step(Input::Response(*it, Taken, None))));
        }
        assert_eq!(rig.session.open_messages(), 0);
    }
    let keeps =
        |lane: &mut Lane| (lane.rows.try_reclaim(2000 * BYTES), lane.items.capacity() > 999);
    let kept = Vec::from_iter(rig.session.lanes.values_mut().map(keeps));
    assert_eq!(kept, [(false, false), (false, false), (true, true)]);
}
