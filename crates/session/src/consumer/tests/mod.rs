//! Tests of a consumer subscription. They proceed step by step and decode every frame that the
//! subscription writes.

use super::*;
use swarmmq_protocol::{
    envelope::samples,
    error::Outcome::{Failed, Ok as Done, Unknown},
    frame::{
        Deliver, DeliverItem, Frame, FrameReader, LeaseLost,
        SettleAction::{Ack, DeadLetter, Release},
        SettleItem, Settled, SettledRun,
    },
    limits::BATCH_MESSAGES_MAX,
};

const TAG: u16 = 7;
pub(super) const S: ShardId = ShardId(1);
/// Sealed bytes of every message.
const BYTES: usize = 100;
pub(super) const LEASE: Duration = swarmmq_protocol::limits::LEASE;
const LOST: Option<Code> = Some(Code::LeaseLost);
const START: StartAt = StartAt::Oldest;

/// Input of a subscription. Messages are identified by their offsets in shard S.
enum Input<'a> {
    Connect,
    Disconnect,
    /// Request, term, and offsets of messages whose leases are lost.
    Subscribed(u64, u64, &'a [u64]),
    /// Offsets and attempts.
    Deliver(&'a [(u64, u32)]),
    DeliverAs {
        term: u64,
        lease: Duration,
        items: &'a [(u64, u32)],
    },
    /// The application takes everything that is ready.
    Take,
    Settle(u64, SettleAction, u64),
    /// The node reports that these leases ended.
    Lose(&'a [u64]),
    Outcomes(u64, &'a [(u16, Outcome, Option<Code>)]),
    Response(u64, Outcome, Option<Code>),
    Close,
    Wait(Duration),
}

/// Output of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Out {
    /// Offsets and attempts of held messages, and credit in messages.
    Subscribe {
        request: u64,
        held: Vec<(u64, u32)>,
        credit: u32,
        start: Option<StartAt>,
    },
    /// Offsets, terms, attempts and actions.
    Settle {
        request: u64,
        items: Vec<(u64, u64, u32, SettleAction)>,
    },
    Credit(u32, u64),
    /// Offsets.
    Begun(Vec<u64>),
    Unsubscribe {
        request: u64,
    },
    /// Offset and attempt of a message for the application.
    Handed(u64, u32),
    Reported(u64, SettleResult),
}

/// A subscription with its clock.
struct Rig {
    session: Consumer,
    now: Instant,
    /// Attempt in which the application last got each message.
    handed: BTreeMap<u64, Attempt>,
    /// Those of the next gateway.
    features: Features,
}

fn handout(offset: u64, attempt: Attempt) -> Handout {
    Handout { id: DeliveryId { shard: S, offset: Offset(offset) }, count: 1, attempt }
}

pub(super) fn config() -> ConsumerConfig {
    ConsumerConfig {
        tag: TAG,
        subscription: 40,
        consumer: ConsumerId(9),
        address: Address::parse("shop.orders").unwrap(),
        group: GroupName::parse("billing").unwrap(),
        start: Some(START),
        prefetch: Some(u32::MAX),
        credit_messages: 10,
        credit_bytes: 10 * BYTES as u64,
        extend: false,
    }
}

impl Rig {
    fn with(change: impl FnOnce(&mut ConsumerConfig)) -> Self {
        let mut config = config();
        change(&mut config);
        let mut rig = Self {
            session: Consumer::new(config),
            now: Instant::from_millis(1000),
            handed: BTreeMap::new(),
            features: Features::PROOF_OF_DEATH,
        };
        rig.session.wait(rig.now);
        rig
    }

    fn new() -> Self {
        Self::with(|_| {})
    }

    /// Subscribed, in term 5.
    fn active() -> Self {
        Self::new().join()
    }

    /// Subscribed, with automatic extension of leases.
    fn extending() -> Self {
        Self::with(|config| config.extend = true).join()
    }

    fn join(mut self) -> Self {
        let out = self.step(Input::Connect);
        assert_eq!(self.step(Input::Subscribed(request(&out), 5, &[])), []);
        self
    }

    /// The application holds these messages in their first attempt.
    fn holding(offsets: &[u64]) -> Self {
        let mut rig = Self::active();
        let items: Vec<(u64, u32)> = offsets.iter().map(|offset| (*offset, 1)).collect();
        rig.step(Input::Deliver(&items));
        rig.step(Input::Take);
        rig
    }

    /// The only function that calls the session's interface.
    fn step(&mut self, input: Input<'_>) -> Vec<Out> {
        let mut out = Vec::new();
        match input {
            Input::Connect => self.session.connected(self.now, self.features),
            Input::Disconnect => self.session.disconnected(),
            Input::Subscribed(request, term, lost) => {
                let lost = lost.iter().map(|offset| (S, Offset(*offset))).collect();
                let frame = Subscribed { shards: vec![(S, Term(term))], lost };
                self.session.on_subscribed(request, &frame);
            }
            Input::Deliver(items) => self.session.on_deliver(self.now, deliver(5, LEASE, items)),
            Input::DeliverAs { term, lease, items } => {
                self.session.on_deliver(self.now, deliver(term, lease, items));
            }
            Input::Take => {
                while let Some(delivery) = self.session.next_delivery(u32::MAX) {
                    let offsets = delivery.id.offset.0..delivery.handout().ids().end.offset.0;
                    assert_eq!(delivery.sealed, sealed(offsets.clone()));
                    self.handed.extend(offsets.clone().map(|offset| (offset, delivery.attempt)));
                    out.extend(offsets.map(|offset| Out::Handed(offset, delivery.attempt.0)));
                }
            }
            Input::Settle(offset, action, ticket) => {
                let attempt = self.handed.get(&offset).copied().unwrap_or(Attempt(1));
                self.session.settle(handout(offset, attempt), action, String::new(), ticket);
            }
            Input::Lose(offsets) => {
                let held =
                    |offset: &u64| Held { shard: S, offset: Offset(*offset), attempt: Attempt(1) };
                let items = offsets.iter().map(held).collect();
                self.session.on_lease_lost(&LeaseLost { subscription: 40, items });
            }
            Input::Outcomes(request, outcomes) => {
                let runs = outcomes.iter().map(|(count, outcome, code)| SettledRun {
                    count: *count,
                    outcome: *outcome,
                    code: code.map_or(0, Code::number),
                });
                self.session.on_settled(self.now, request, &Settled { runs: runs.collect() });
            }
            Input::Response(request, outcome, code) => {
                let code = code.map_or(0, Code::number);
                let response = Response { outcome, code, message: "why".into() };
                self.session.on_response(self.now, request, &response);
            }
            Input::Close => self.session.close(),
            Input::Wait(duration) => self.now = self.now + duration,
        }
        let mut bytes = BytesMut::new();
        self.session.pump(self.now, &mut bytes);
        self.read(&bytes, &mut out);
        let mut resolutions = Vec::new();
        self.session.take_resolutions(&mut resolutions);
        out.extend(
            resolutions
                .into_iter()
                .flat_map(SettleResolution::singles)
                .map(|resolution| Out::Reported(resolution.ticket, resolution.result)),
        );
        out
    }

    fn read(&self, bytes: &[u8], out: &mut Vec<Out>) {
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(bytes);
        while let Some((header, body)) = reader.next_frame().unwrap() {
            let request = header.request;
            out.push(match Frame::decode(header.kind, body).unwrap() {
                Frame::Subscribe(frame) => {
                    assert_eq!((frame.subscription, frame.consumer), (40, ConsumerId(9)));
                    assert_eq!(
                        (frame.address.as_str(), frame.group.as_str()),
                        ("shop.orders", "billing")
                    );
                    let bytes = u64::from(frame.credit_messages) * BYTES as u64;
                    assert_eq!(frame.credit_bytes, bytes, "every message has the same size here");
                    let held =
                        frame.held.iter().map(|held| (held.offset.0, held.attempt.0)).collect();
                    Out::Subscribe {
                        request,
                        held,
                        credit: frame.credit_messages,
                        start: frame.start,
                    }
                }
                Frame::Settle(frame) => {
                    assert_eq!(frame.subscription, 40);
                    let singles = |SettleItem { offset, count, term, attempt, action, .. }| {
                        (offset.0..)
                            .take(count.into())
                            .map(move |it| (it, term.0, attempt.0, action))
                    };
                    let items = Vec::from_iter(frame.items.into_iter().flat_map(singles));
                    assert!(items.len() <= BATCH_MESSAGES_MAX);
                    Out::Settle { request, items }
                }
                Frame::Credit(frame) => {
                    assert_eq!((frame.subscription, request), (40, 0));
                    Out::Credit(frame.messages, frame.bytes)
                }
                Frame::Begun(frame) => {
                    Out::Begun(frame.items.iter().map(|held| held.offset.0).collect())
                }
                Frame::Unsubscribe(frame) => {
                    assert_eq!(frame.subscription, 40);
                    Out::Unsubscribe { request }
                }
                other => panic!("a consumer does not send {other:?}"),
            });
        }
    }

    /// Advances the time until the session has something to do.
    fn wake(&mut self) -> Vec<Out> {
        let at = self.session.next_wake().expect("it waits for something");
        self.step(Input::Wait(at.since(self.now)))
    }

    /// Reconnects. The node still knows all leases except `lost`.
    fn reconnect(&mut self, term: u64, lost: &[u64]) -> Vec<Out> {
        self.step(Input::Disconnect);
        let subscribe = self.step(Input::Connect);
        self.step(Input::Subscribed(request(&subscribe), term, lost))
    }
}

fn sealed(offsets: Range<u64>) -> Batch {
    samples::plain("shop.orders", offsets.start + 1..offsets.end + 1, BYTES - 32)
}

/// Neighbours with the same attempt come as one batch.
pub(super) fn deliver(term: u64, lease: Duration, items: &[(u64, u32)]) -> Deliver {
    let runs = items.chunk_by(|a, b| (a.0 + 1, a.1) == *b);
    let items = runs.flat_map(|run| run.chunks(BATCH_MESSAGES_MAX)).map(|run| DeliverItem {
        shard: S,
        offset: Offset(run[0].0),
        term: Term(term),
        attempt: Attempt(run[0].1),
        failures: 0,
        is_suspect: false,
        orders_keys: false,
        lease,
        start_within: Duration::ZERO,
        reason: String::new(),
        batch: sealed(run[0].0..run[0].0 + run.len() as u64),
    });
    Deliver { subscription: 40, items: items.collect() }
}

/// Request number of the only request in `out`.
fn request(out: &[Out]) -> u64 {
    let of = |out: &Out| match out {
        Out::Subscribe { request, .. }
        | Out::Settle { request, .. }
        | Out::Unsubscribe { request } => Some(*request),
        Out::Credit(..) | Out::Begun(_) | Out::Handed(..) | Out::Reported(..) => None,
    };
    let requests: Vec<u64> = out.iter().filter_map(of).collect();
    assert_eq!(requests.len(), 1, "{out:?}");
    requests[0]
}

/// Checks that `out` consists of one settle frame with these items.
fn assert_settles(out: &[Out], expected: &[(u64, u64, u32, SettleAction)]) {
    let [Out::Settle { items, .. }] = out else { panic!("{out:?}") };
    assert_eq!(items, expected);
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn subscribing_sends_the_start_position_and_the_credit() {
    let mut rig = Rig::new();
    assert_eq!(rig.step(Input::Wait(millis(0))), [], "not connected");
    let out = rig.step(Input::Connect);
    let [Out::Subscribe { request, held, credit: 10, start: Some(START) }] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(held, &[]);
    assert!(!rig.session.is_active());
    rig.step(Input::Subscribed(*request, 5, &[]));
    assert!(rig.session.is_active());
}

#[test]
fn the_start_position_is_sent_only_until_the_group_exists() {
    let mut rig = Rig::active();
    rig.step(Input::Disconnect);
    let out = rig.step(Input::Connect);
    assert!(matches!(out[..], [Out::Subscribe { start: None, .. }]), "{out:?}");
}

#[test]
fn a_group_created_by_an_earlier_unanswered_request_is_joined() {
    // The response was lost with the connection, was *unknown*, or came too late from a shard that
    // has no leader now.
    for response in [None, Some((Unknown, Code::LogStopped)), Some((Failed, Code::NotLeader))] {
        let mut rig = Rig::new();
        let first = rig.step(Input::Connect);
        let again = match response {
            None => {
                rig.step(Input::Disconnect);
                rig.step(Input::Connect)
            }
            Some((outcome, code)) => {
                assert_eq!(rig.step(Input::Response(request(&first), outcome, Some(code))), []);
                rig.wake()
            }
        };
        assert!(matches!(again[..], [Out::Subscribe { start: Some(START), .. }]), "{again:?}");
        let joins = rig.step(Input::Response(request(&again), Failed, Some(Code::Exists)));
        assert!(matches!(joins[..], [Out::Subscribe { start: None, .. }]), "{joins:?}");
        // A second refusal is final.
        rig.step(Input::Response(request(&joins), Failed, Some(Code::Exists)));
        assert_eq!(rig.session.refusal().map(|refusal| refusal.code), Some(Code::Exists));
    }
}

#[test]
fn a_subscription_with_a_final_refusal_reports_it_and_does_not_retry() {
    for code in [Code::Exists, Code::NoSuchAddress, Code::Limit] {
        let mut rig = Rig::new();
        let out = rig.step(Input::Connect);
        assert_eq!(rig.step(Input::Response(request(&out), Failed, Some(code))), []);
        assert_eq!(rig.session.refusal(), Some(&Refusal { code, message: "why".into() }));
        assert!(rig.session.is_closed());
        assert_eq!(rig.session.next_wake(), None);
        assert_eq!(rig.step(Input::Wait(Duration::from_secs(9))), []);
        rig.step(Input::Disconnect);
        assert_eq!(rig.step(Input::Connect), []);
    }
}

#[test]
fn a_subscription_with_a_transient_refusal_is_retried() {
    for (outcome, code) in
        [(Failed, Code::NotLeader), (Failed, Code::Draining), (Unknown, Code::LogStopped)]
    {
        let mut rig = Rig::new();
        let out = rig.step(Input::Connect);
        assert_eq!(rig.step(Input::Response(request(&out), outcome, Some(code))), []);
        assert_eq!((rig.session.refusal(), rig.session.is_closed()), (None, false));
        let before = rig.now;
        let again = rig.wake();
        assert_ne!(request(&again), request(&out));
        assert_eq!(rig.now.since(before), RESUBSCRIBE_PAUSE);
    }
}

#[test]
fn messages_are_handed_out_once_and_in_order() {
    let mut rig = Rig::active();
    assert_eq!(rig.step(Input::Deliver(&[(3, 1), (1, 2), (2, 1)])), []);
    let handed = [Out::Handed(3, 1), Out::Handed(1, 2), Out::Handed(2, 1)];
    assert_eq!(rig.step(Input::Take), handed);
    assert_eq!(rig.step(Input::Take), []);
    assert_eq!(rig.session.held().count(), 3);
}

#[test]
fn a_held_message_is_not_handed_out_again_and_is_settled_under_its_newest_lease() {
    let mut rig = Rig::active();
    rig.step(Input::Deliver(&[(1, 1), (2, 1)]));
    assert_eq!(rig.session.next_delivery(1).map(|delivery| delivery.id.offset), Some(Offset(1)));
    // The application has the first message; the second one waits for it.
    rig.step(Input::DeliverAs { term: 6, lease: LEASE, items: &[(1, 2), (2, 2)] });
    assert_eq!(rig.step(Input::Take), [Out::Handed(2, 1)]);
    assert_eq!(rig.session.held().count(), 2);
    let mut out = rig.step(Input::Settle(1, Ack, 70));
    assert_eq!(
        out.pop(),
        Some(Out::Credit(3, 300)),
        "of two that came again, and of one that is done"
    );
    assert_settles(&out, &[(1, 6, 2, Ack)]);
}

#[test]
fn a_settlement_succeeds_only_when_it_is_confirmed() {
    let mut rig = Rig::holding(&[1, 2]);
    let ack = rig.step(Input::Settle(1, Ack, 70));
    assert_settles(&ack, &[(1, 5, 1, Ack)]);
    assert_settles(&rig.step(Input::Settle(2, DeadLetter, 71)), &[(2, 5, 1, DeadLetter)]);
    assert_eq!(rig.session.held().count(), 2);
    assert_eq!(
        rig.step(Input::Outcomes(request(&ack), &[(1, Done, None)])),
        [Out::Reported(70, SettleResult::Done)]
    );
    assert_eq!(rig.session.held().count(), 1);
}

#[test]
fn pending_settlements_share_bounded_frames_in_their_order() {
    let count = BATCH_MESSAGES_MAX as u64 + 1;
    let mut rig = Rig::with(|config| {
        (config.credit_messages, config.credit_bytes) = (5000, 5000 * BYTES as u64);
    })
    .join();
    let items: Vec<(u64, u32)> = (0..count).map(|offset| (offset, 1)).collect();
    rig.step(Input::Deliver(&items));
    rig.step(Input::Take);
    for (offset, ticket) in (0..count).rev().zip(0..) {
        rig.session.settle(handout(offset, Attempt(1)), Ack, String::new(), ticket);
    }
    let out = rig.step(Input::Wait(millis(0)));
    let [Out::Settle { items, .. }, Out::Settle { items: rest, .. }, Out::Credit(..)] = &out[..]
    else {
        panic!("{} frames", out.len());
    };
    assert!(items.iter().map(|(offset, ..)| *offset).eq((1..count).rev()));
    assert_eq!(rest, &[(0, 5, 1, Ack)]);
}

#[test]
fn messages_that_the_application_does_not_hold_cannot_be_settled() {
    let mut rig = Rig::active();
    rig.step(Input::Deliver(&[(1, 1), (2, 1)]));
    let lost = |ticket| [Out::Reported(ticket, SettleResult::LeaseLost)];
    assert_eq!(rig.step(Input::Settle(9, Ack, 70)), lost(70), "never seen");
    assert_eq!(rig.step(Input::Settle(1, Ack, 71)), lost(71), "not handed out yet");
    rig.step(Input::Take);
    rig.step(Input::Settle(1, Ack, 72));
    assert_eq!(rig.step(Input::Settle(1, DeadLetter, 73)), lost(73), "settled already");
}

#[test]
fn a_settlement_of_a_lost_handout_does_not_apply_to_the_next_one() {
    let mut rig = Rig::holding(&[1]);
    rig.step(Input::Lose(&[1]));
    rig.step(Input::Deliver(&[(1, 2)]));
    assert_eq!(rig.step(Input::Take), [Out::Handed(1, 2)]);
    rig.session.settle(
        handout(1, Attempt(1)),
        SettleAction::Nack { delay: None },
        String::new(),
        70,
    );
    assert_eq!(rig.step(Input::Wait(millis(0))), [Out::Reported(70, SettleResult::LeaseLost)]);
    let settle = rig.step(Input::Settle(1, Ack, 71));
    assert!(
        matches!(&settle[..], [Out::Settle { items, .. }] if items == &[(1, 5, 2, Ack)]),
        "{settle:?}"
    );
}

#[test]
fn only_settlements_with_transient_refusals_are_retried() {
    for (outcome, code) in [(Failed, Code::NotLeader), (Unknown, Code::LogStopped)] {
        let mut rig = Rig::holding(&[1, 2]);
        rig.session.settle(handout(1, Attempt(1)), Ack, String::new(), 70);
        let both = rig.step(Input::Settle(2, Ack, 71));
        let reported =
            rig.step(Input::Outcomes(request(&both), &[(1, outcome, Some(code)), (1, Done, None)]));
        assert_eq!(reported, [Out::Reported(71, SettleResult::Done)]);
        let before = rig.now;
        let again = rig.wake();
        assert_eq!(rig.now.since(before), RESUBSCRIBE_PAUSE);
        assert_settles(&again, &[(1, 5, 1, Ack)]);
        let reported = rig.step(Input::Outcomes(request(&again), &[(1, Done, None)]));
        assert_eq!(reported, [Out::Reported(70, SettleResult::Done)]);
    }
}

#[test]
fn a_general_response_to_settlements_applies_to_all_of_them() {
    let mut rig = Rig::holding(&[1]);
    let ack = rig.step(Input::Settle(1, Ack, 70));
    assert_eq!(rig.step(Input::Response(request(&ack), Failed, Some(Code::LogStopped))), []);
    let again = rig.wake();
    assert_settles(&again, &[(1, 5, 1, Ack)]);
    assert_eq!(
        rig.step(Input::Response(request(&again), Done, None)),
        [Out::Reported(70, SettleResult::Done)]
    );
}

#[test]
fn a_lost_lease_is_unknown_only_if_an_earlier_copy_may_have_settled() {
    let mut rig = Rig::holding(&[1]);
    let ack = rig.step(Input::Settle(1, Ack, 70));
    let reported = rig.step(Input::Outcomes(request(&ack), &[(1, Failed, LOST)]));
    assert_eq!(reported, [Out::Reported(70, SettleResult::LeaseLost)]);
    assert_eq!(rig.session.held().count(), 0);

    for (outcome, result) in [(Failed, SettleResult::LeaseLost), (Unknown, SettleResult::Unknown)] {
        let mut rig = Rig::holding(&[1]);
        let first = rig.step(Input::Settle(1, Ack, 70));
        rig.step(Input::Outcomes(request(&first), &[(1, outcome, Some(Code::LogStopped))]));
        let second = rig.wake();
        let reported = rig.step(Input::Outcomes(request(&second), &[(1, Failed, LOST)]));
        assert_eq!(reported, [Out::Reported(70, result)], "after {outcome:?}");
    }

    // The connection broke before the response. The shard still knew the lease and then settled the
    // first copy.
    let mut rig = Rig::holding(&[1]);
    rig.step(Input::Settle(1, Ack, 70));
    let second = rig.reconnect(6, &[]);
    let reported = rig.step(Input::Outcomes(request(&second), &[(1, Failed, LOST)]));
    assert_eq!(reported, [Out::Reported(70, SettleResult::Unknown)]);
}

#[test]
fn a_lost_lease_removes_its_message_in_every_stage() {
    let mut rig = Rig::holding(&[1, 2, 3, 4]);
    rig.step(Input::Deliver(&[(5, 1)]));
    let unanswered = rig.step(Input::Settle(2, Ack, 70));
    let refused = rig.step(Input::Settle(3, Ack, 71));
    rig.step(Input::Outcomes(request(&refused), &[(1, Failed, Some(Code::NotLeader))]));
    // The application holds 1 and 4. 2 waits for its response, 3 was refused and waits for a
    // retry, 5 was not taken.
    let reported = rig.step(Input::Lose(&[1, 2, 3, 4, 5]));
    assert_eq!(reported[1..], [Out::Reported(71, SettleResult::LeaseLost)]);
    let busy = Input::Outcomes(request(&unanswered), &[(1, Failed, Some(Code::Busy))]);
    assert_eq!(rig.step(busy), [Out::Reported(70, SettleResult::LeaseLost)]);
    assert_eq!(rig.step(Input::Take), []);
    assert_eq!(rig.step(Input::Settle(4, Ack, 72)), [Out::Reported(72, SettleResult::LeaseLost)]);
    assert_eq!(rig.session.held().count(), 0);
    assert_eq!(rig.step(Input::Wait(RESUBSCRIBE_PAUSE)), [], "nothing is left to be settled");
    assert_eq!(rig.step(Input::Lose(&[8])), [], "others are none of ours");
}

/// Regression test: an acknowledgement just after the end of its lease had an unknown outcome.
#[test]
fn the_response_decides_for_each_message_of_a_range_also_after_its_lease_is_lost() {
    let mut rig = Rig::holding(&[1, 2, 3]);
    rig.session.settle(Handout { count: 3, ..handout(1, Attempt(1)) }, Ack, String::new(), 70);
    let ack = rig.step(Input::Wait(Duration::ZERO));
    assert_eq!(rig.step(Input::Lose(&[2])), []);
    let outcomes = &[(1, Done, None), (1, Failed, LOST), (1, Done, None)];
    let expected =
        [(70, SettleResult::Done), (71, SettleResult::LeaseLost), (72, SettleResult::Done)];
    let expected = expected.map(|(ticket, result)| Out::Reported(ticket, result));
    assert_eq!(rig.step(Input::Outcomes(request(&ack), outcomes)), expected);
    assert_eq!(rig.session.held().count(), 0);
}

#[test]
fn after_a_reconnect_held_messages_are_reclaimed_in_the_new_term() {
    let mut rig = Rig::holding(&[1, 2]);
    rig.step(Input::Deliver(&[(3, 2)]));
    rig.step(Input::Settle(2, Ack, 70));
    rig.step(Input::Disconnect);
    assert_eq!((rig.session.is_active(), rig.session.held().count()), (false, 3));
    let out = rig.step(Input::Connect);
    // Settled messages use no credit, so two of ten are in use.
    let [Out::Subscribe { request, held, credit: 8, start: None }] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(held, &[(1, 1), (2, 1), (3, 2)]);
    assert_settles(&rig.step(Input::Subscribed(*request, 6, &[])), &[(2, 6, 1, Ack)]);
    assert_eq!(rig.step(Input::Take), [Out::Handed(3, 2)], "what waited is handed out as before");
    assert_settles(&rig.step(Input::Settle(1, Ack, 71)), &[(1, 6, 1, Ack)]);
}

#[test]
fn leases_lost_during_a_reconnect_are_reported_and_free_their_credit() {
    let mut rig = Rig::holding(&[1, 2, 3, 4]);
    rig.step(Input::Deliver(&[(5, 1)]));
    rig.step(Input::Settle(1, Ack, 70));
    rig.step(Input::Disconnect);
    assert_eq!(rig.step(Input::Settle(2, Ack, 71)), []);
    let subscribe = rig.step(Input::Connect);
    assert!(matches!(subscribe[..], [Out::Subscribe { credit: 7, .. }]), "{subscribe:?}");
    let out = rig.step(Input::Subscribed(request(&subscribe), 6, &[1, 2, 3, 4, 5]));
    let reported =
        [Out::Reported(70, SettleResult::Unknown), Out::Reported(71, SettleResult::LeaseLost)];
    assert_eq!(out, [vec![Out::Credit(3, 300)], reported.to_vec()].concat());
    assert_eq!(rig.step(Input::Take), []);
}

#[test]
fn a_settlement_made_without_a_connection_is_sent_over_the_next_one() {
    let mut rig = Rig::holding(&[1]);
    rig.step(Input::Disconnect);
    assert_eq!(rig.step(Input::Settle(1, Ack, 70)), []);
    let subscribe = rig.step(Input::Connect);
    assert_settles(&rig.step(Input::Subscribed(request(&subscribe), 5, &[])), &[(1, 5, 1, Ack)]);
}

#[test]
fn stale_responses_and_responses_to_other_sessions_are_ignored() {
    let mut rig = Rig::holding(&[1]);
    let old = request(&rig.step(Input::Settle(1, Ack, 70)));
    let new = request(&rig.reconnect(6, &[]));
    assert_eq!(rig.step(Input::Outcomes(old, &[(1, Failed, LOST)])), []);
    assert_eq!(rig.step(Input::Response(old, Failed, Some(Code::NotLeader))), []);
    assert!(rig.session.owns(new));
    let others = new & 0xffff_ffff_ffff | u64::from(TAG + 1) << 48;
    assert!(!rig.session.owns(others));
    assert_eq!(rig.step(Input::Outcomes(others, &[(1, Done, None)])), []);
    assert_eq!(rig.session.held().count(), 1);
}

#[test]
fn a_late_response_about_an_earlier_lease_does_not_end_the_new_one() {
    let mut rig = Rig::holding(&[1]);
    let ack = rig.step(Input::Settle(1, Ack, 70));
    assert_eq!(rig.step(Input::Lose(&[1])), []);
    rig.step(Input::Deliver(&[(1, 2)]));
    let late = rig.step(Input::Outcomes(request(&ack), &[(1, Failed, LOST)]));
    assert_eq!(late, [Out::Reported(70, SettleResult::LeaseLost)]);
    assert_eq!(rig.session.held().count(), 1);
    assert_eq!(rig.step(Input::Take), [Out::Handed(1, 2)]);
    assert_settles(&rig.step(Input::Settle(1, Ack, 71)), &[(1, 5, 2, Ack)]);

    let mut rig = Rig::extending();
    rig.step(Input::Deliver(&[(1, 1)]));
    rig.step(Input::Take);
    let extension = rig.step(Input::Wait(LEASE / 2));
    rig.step(Input::Deliver(&[(1, 2)]));
    rig.step(Input::Outcomes(request(&extension), &[(1, Failed, LOST)]));
    assert_eq!(rig.session.held().count(), 1);
}

#[test]
fn a_settlement_in_flight_is_sent_again_when_the_message_gets_a_newer_lease() {
    let mut rig = Rig::holding(&[1]);
    let old = rig.step(Input::Settle(1, Ack, 70));
    let new = rig.step(Input::Deliver(&[(1, 2)]));
    assert_settles(&new, &[(1, 5, 2, Ack)]);
    assert_eq!(rig.step(Input::Outcomes(request(&old), &[(1, Failed, LOST)])), []);
    let reported = rig.step(Input::Outcomes(request(&new), &[(1, Done, None)]));
    assert_eq!(reported, [Out::Reported(70, SettleResult::Done)]);
}

/// An application released a message. It was delivered again before the response and released
/// again, hundreds of times.
#[test]
fn a_released_message_that_returns_before_the_response_is_handed_out_again() {
    for action in [Release, SettleAction::Nack { delay: Some(Duration::ZERO) }] {
        for (end, reported) in
            [((1, Done, None), SettleResult::Done), ((1, Failed, LOST), SettleResult::LeaseLost)]
        {
            let mut rig = Rig::holding(&[1]);
            let old = rig.step(Input::Settle(1, action, 70));
            assert_eq!(rig.step(Input::Deliver(&[(1, 2)])), []);
            assert_eq!(rig.step(Input::Take), [Out::Handed(1, 2)]);
            assert_eq!(
                rig.step(Input::Outcomes(request(&old), &[end])),
                [Out::Reported(70, reported)]
            );
            assert_settles(&rig.step(Input::Settle(1, Ack, 71)), &[(1, 5, 2, Ack)]);
        }
        let mut rig = Rig::holding(&[1]);
        rig.step(Input::Settle(1, action, 70));
        rig.step(Input::Deliver(&[(1, 2)]));
        assert_eq!(rig.step(Input::Disconnect), [Out::Reported(70, SettleResult::Unknown)]);
    }
}

#[test]
fn leases_are_extended_while_messages_are_held_but_not_while_they_are_settled() {
    let mut rig = Rig::extending();
    rig.step(Input::Deliver(&[(1, 1), (2, 1), (3, 1)]));
    let extend = SettleAction::Extend { duration: LEASE };
    assert_eq!(rig.session.next_delivery(1).map(|delivery| delivery.id.offset), Some(Offset(1)));
    assert_eq!(rig.session.next_delivery(1).map(|delivery| delivery.id.offset), Some(Offset(2)));
    rig.step(Input::Settle(2, Ack, 70));
    let start = rig.now;
    let mut extended = Vec::new();
    while rig.now.since(start) < LEASE * 4 {
        let out = rig.wake();
        if out.is_empty() {
            continue;
        }
        extended.push(rig.now.since(start));
        let [Out::Settle { request, items }] = &out[..] else { panic!("{out:?}") };
        let mut items = items.clone();
        items.sort_unstable_by_key(|item| item.0);
        assert_eq!(items, [(1, 5, 1, extend), (3, 5, 1, extend)]);
        rig.step(Input::Outcomes(*request, &[(2, Done, None)]));
    }
    let mut ends = Duration::ZERO + LEASE;
    for at in extended {
        assert!(at < ends, "extended at {at:?}, too late for {ends:?}");
        assert!(at >= ends - LEASE / 2, "extended at {at:?}, needlessly early");
        ends = at + LEASE;
    }
    assert!(ends >= LEASE * 4);
}

/// A subscription that extends leases, and whose application works on message 1.
fn working(lease: Duration) -> (Rig, Handout) {
    let (mut rig, job) = (Rig::extending(), handout(1, Attempt(1)));
    rig.step(Input::DeliverAs { term: 5, lease, items: &[(1, 1)] });
    rig.step(Input::Take);
    rig.session.follow(job);
    assert_eq!(rig.step(Input::Wait(Duration::ZERO)), [Out::Begun(vec![1])]);
    (rig, job)
}

fn reconnect(rig: &mut Rig, features: Features) -> Vec<Out> {
    rig.features = features;
    rig.step(Input::Disconnect);
    let subscribe = rig.step(Input::Connect);
    rig.step(Input::Subscribed(request(&subscribe), 5, &[]))
}

#[test]
fn a_lease_counts_from_the_request_that_its_leader_has_granted() {
    let (mut rig, job) = working(LEASE);
    let end = |rig: &Rig| rig.session.lease(job).unwrap().end;
    let first_end = rig.now + LEASE;
    let refused = rig.wake();
    assert_settles(&refused, &[(1, 5, 1, SettleAction::Extend { duration: LEASE })]);
    rig.step(Input::Outcomes(request(&refused), &[(1, Failed, Some(Code::NotLeader))]));
    assert_eq!(end(&rig), first_end);

    let (granted, sent_at) = (rig.wake(), rig.now);
    rig.step(Input::Wait(millis(300)));
    rig.step(Input::Outcomes(request(&granted), &[(1, Done, None)]));
    assert_eq!(end(&rig), sent_at + LEASE);
}

#[test]
fn the_margin_of_a_lease_scales_with_its_length() {
    for (lease, margin) in [(millis(100), millis(10)), (Duration::from_hours(1), millis(2000))] {
        let (rig, job) = working(lease);
        let end = rig.now + lease;
        let times = LeaseTimes { certain_until: end - margin, deadline: end - margin / 2, end };
        assert_eq!(rig.session.lease(job), Some(times));
    }
}

#[test]
fn a_lease_is_certain_for_two_seconds_at_a_gateway_that_takes_any_close_for_a_death() {
    let (mut rig, job) = working(LEASE);
    let left = |rig: &Rig| rig.session.lease(job).unwrap().certain_until.since(rig.now);
    reconnect(&mut rig, Features::default());
    assert_eq!(left(&rig), millis(1800));

    let out = reconnect(&mut rig, Features::PROOF_OF_DEATH);
    assert_eq!(left(&rig), millis(1800), "the earlier gateway can still end it");
    rig.step(Input::Outcomes(request(&out[1..]), &[(1, Done, None)]));
    assert_eq!(left(&rig), LEASE - millis(2000));
}

#[test]
fn no_lease_is_extended_while_the_heartbeats_of_the_application_have_stopped() {
    let (mut rig, job) = working(LEASE);
    let latest = rig.now;
    rig.session.heartbeat(latest);
    while rig.now.since(latest) < LEASE + LEASE / 2 {
        let extension = rig.wake();
        if !extension.is_empty() {
            assert!(rig.now.since(latest) <= LEASE, "extended after {:?}", rig.now.since(latest));
            rig.step(Input::Outcomes(request(&extension), &[(1, Done, None)]));
        }
    }
    assert!(rig.session.lease(job).unwrap().end > rig.now, "it was extended for one lease");

    rig.session.heartbeat(rig.now);
    assert_settles(&rig.wake(), &[(1, 5, 1, SettleAction::Extend { duration: LEASE })]);
}

#[test]
fn a_suspend_of_the_machine_shortens_leases_and_the_extensions_that_are_under_way() {
    let (mut rig, job) = working(LEASE);
    let (extension, sent_at) = (rig.wake(), rig.now);
    rig.session.machine_slept(millis(700));
    rig.step(Input::Outcomes(request(&extension), &[(1, Done, None)]));
    assert_eq!(rig.session.lease(job).unwrap().end, sent_at + LEASE - millis(700));
}

#[test]
fn with_job_slots_a_message_that_is_only_fetched_is_not_reported_as_begun() {
    let mut rig = Rig::active();
    rig.session.set_job_slots(2);
    rig.step(Input::Deliver(&[(1, 1), (2, 1)]));
    rig.step(Input::Take);
    rig.session.begin(rig.now, handout(1, Attempt(1)));
    rig.session.begin(rig.now, handout(2, Attempt(1)));
    assert_eq!(rig.step(Input::Wait(millis(100))), []);
    rig.session.follow(handout(2, Attempt(1)));
    assert_eq!(rig.step(Input::Wait(Duration::ZERO)), [Out::Begun(vec![2])]);
    rig.session.set_job_slots(10);
    assert_eq!(reconnect(&mut rig, Features::PROOF_OF_DEATH)[0], Out::Begun(vec![2]));
}

#[test]
fn a_connection_that_is_given_up_stays_open_for_as_long_as_its_leases_last() {
    let (mut rig, _) = working(LEASE);
    let mut out = BytesMut::new();
    assert_eq!((Consumer::hang_up(rig.now, [], &mut out), out.len()), (None, 0));
    let open_until = Consumer::hang_up(rig.now, [&mut rig.session], &mut out);
    assert_eq!((open_until, out[4]), (Some(rig.now + LEASE), frame::FrameKind::GoAway as u8));
}

#[test]
fn each_request_for_a_start_has_one_result() {
    let (mut rig, job) = (Rig::holding(&[1]), handout(1, Attempt(1)));
    let send_start = |rig: &mut Rig| {
        rig.session.request_start(job);
        rig.step(Input::Wait(Duration::ZERO))
    };
    for (outcome, code) in [(Failed, Some(Code::Busy)), (Unknown, None), (Done, None)] {
        let sent = send_start(&mut rig);
        assert_settles(&sent, &[(1, 5, 1, SettleAction::Start)]);
        rig.step(Input::Outcomes(request(&sent), &[(1, outcome, code)]));
        assert_eq!(rig.session.take_starts(), [(job, outcome == Done)]);
    }
    send_start(&mut rig);
    rig.step(Input::Disconnect);
    assert_eq!(rig.session.take_starts(), [(job, false)]);

    assert_eq!((send_start(&mut rig), rig.session.take_starts()), (vec![], vec![]));
    let subscribe = rig.step(Input::Connect);
    rig.step(Input::Subscribed(request(&subscribe), 5, &[1]));
    assert_eq!(rig.session.take_starts(), [(job, false)], "its lease is lost");
}

#[test]
fn a_newer_lease_is_extended_on_its_own_schedule() {
    let mut rig = Rig::extending();
    rig.step(Input::Deliver(&[(1, 1)]));
    rig.step(Input::Wait(LEASE / 2 - millis(1)));
    rig.step(Input::Deliver(&[(1, 2)]));
    assert_eq!(rig.step(Input::Wait(LEASE / 2 - millis(1))), []);
    let extend = SettleAction::Extend { duration: LEASE };
    assert_settles(&rig.wake(), &[(1, 5, 2, extend)]);
}

#[test]
fn a_message_settled_before_its_extension_is_sent_is_not_extended() {
    let mut rig = Rig::extending();
    rig.step(Input::Deliver(&[(1, 1), (2, 1)]));
    rig.step(Input::Take);
    let due = rig.now + LEASE / 2;
    while rig.session.next_wake() != Some(due) {
        assert_eq!(rig.wake(), []);
    }
    rig.step(Input::Wait(due.since(rig.now) - millis(10)));
    let refused = rig.step(Input::Settle(1, Ack, 70));
    rig.step(Input::Outcomes(request(&refused), &[(1, Failed, Some(Code::NotLeader))]));
    assert_eq!(rig.step(Input::Wait(millis(10))), [], "extensions wait out the pause too");
    assert_eq!(rig.step(Input::Settle(2, Ack, 71)), []);
    rig.step(Input::Wait(RESUBSCRIBE_PAUSE - millis(11)));
    assert_settles(&rig.step(Input::Wait(millis(1))), &[(1, 5, 1, Ack), (2, 5, 1, Ack)]);
}

#[test]
fn a_lost_message_that_is_settled_again_is_settled_once() {
    let mut rig = Rig::holding(&[1]);
    let refused = rig.step(Input::Settle(1, Ack, 70));
    rig.step(Input::Outcomes(request(&refused), &[(1, Failed, Some(Code::NotLeader))]));
    assert_eq!(rig.step(Input::Lose(&[1])), [Out::Reported(70, SettleResult::LeaseLost)]);
    rig.step(Input::Deliver(&[(1, 2)]));
    rig.step(Input::Take);
    assert_eq!(rig.step(Input::Settle(1, Ack, 71)), []);
    assert_settles(&rig.wake(), &[(1, 5, 2, Ack)]);
}

#[test]
fn short_leases_are_extended_in_time_from_the_first_message_on() {
    let short = Duration::from_secs(2);
    let mut rig = Rig::extending();
    rig.step(Input::DeliverAs { term: 5, lease: short, items: &[(1, 1)] });
    let start = rig.now;
    let mut out = Vec::new();
    while out.is_empty() {
        out = rig.wake();
    }
    assert_settles(&out, &[(1, 5, 1, SettleAction::Extend { duration: short })]);
    assert!(rig.now.since(start) < short);
}

/// A message had waited in a buffer until its lease was used up. Other leases were then extended by
/// zero.
#[test]
fn the_rest_of_one_lease_does_not_shorten_the_extension_of_others() {
    let mut rig = Rig::extending();
    let extend = SettleAction::Extend { duration: LEASE };
    rig.step(Input::Deliver(&[(1, 1)]));
    rig.step(Input::Wait(LEASE / 2 - millis(1)));
    let out = rig.step(Input::DeliverAs { term: 5, lease: Duration::ZERO, items: &[(2, 1)] });
    assert_settles(&out, &[(2, 5, 1, extend)]);
    rig.step(Input::Outcomes(request(&out), &[(1, Done, None)]));
    let before = rig.now;
    assert_settles(&rig.wake(), &[(1, 5, 1, extend)]);
    assert_eq!(rig.now.since(before), LEASE / 6, "it checked again and again");
}

#[test]
fn a_final_refusal_of_an_extension_loses_the_message_and_a_transient_one_is_retried() {
    let mut rig = Rig::extending();
    rig.step(Input::Deliver(&[(1, 1), (2, 1)]));
    let out = rig.step(Input::Wait(LEASE / 2));
    let [Out::Settle { request, items }] = &out[..] else { panic!("{out:?}") };
    assert_eq!(items.iter().map(|item| item.0).collect::<Vec<_>>(), [2, 1]);
    rig.step(Input::Outcomes(*request, &[(1, Failed, LOST), (1, Failed, Some(Code::NotLeader))]));
    assert_eq!(rig.session.held().count(), 1);
    assert_settles(&rig.wake(), &[(1, 5, 1, SettleAction::Extend { duration: LEASE })]);
    assert_eq!(rig.step(Input::Take), [Out::Handed(1, 1)]);
}

#[test]
fn leases_expire_when_extension_is_switched_off() {
    let mut rig = Rig::holding(&[1]);
    assert_eq!(rig.session.next_wake(), None);
    assert_eq!(rig.step(Input::Wait(LEASE)), []);
}

#[test]
fn credit_is_returned_in_large_steps() {
    let settle_all = |credit_messages, credit_bytes| {
        let mut rig = Rig::with(|config| {
            (config.credit_messages, config.credit_bytes) = (credit_messages, credit_bytes);
        });
        rig.session.connected(rig.now, rig.features);
        rig.session.pump(rig.now, &mut BytesMut::new());
        rig.session
            .on_subscribed(u64::from(TAG) << 48 | 1, &Subscribed { shards: vec![], lost: vec![] });
        rig.step(Input::Deliver(&[(0, 1), (1, 1), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1)]));
        rig.step(Input::Take);
        let mut credit = Vec::new();
        for offset in 0..7 {
            let sent = rig.step(Input::Settle(offset, Ack, offset));
            let settled = rig.step(Input::Outcomes(request(&sent), &[(1, Done, None)]));
            for (when, out) in [("sent", sent), ("settled", settled)] {
                let given = out.into_iter().filter(|out| matches!(out, Out::Credit(..)));
                credit.extend(given.map(|out| (offset, when, out)));
            }
        }
        credit
    };
    let quarters = [(2, "sent", Out::Credit(3, 300)), (5, "sent", Out::Credit(3, 300))];
    assert_eq!(settle_all(10, 1 << 20), quarters, "a quarter of the messages");
    assert_eq!(settle_all(1000, 1200), quarters, "a quarter of the bytes");
    let one_by_one: Vec<_> =
        (0..7).map(|offset| (offset, "settled", Out::Credit(1, 100))).collect();
    assert_eq!(
        settle_all(1, 100),
        one_by_one,
        "the next only when the one before is settled for good"
    );
}

#[test]
fn unanswered_settlements_free_less_than_the_full_credit_in_advance() {
    let mut rig = Rig::holding(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    let given = |out: Vec<Out>| {
        out.iter().map(|out| if let Out::Credit(n, _) = out { *n } else { 0 }).sum::<u32>()
    };
    let first: u32 =
        (1..=10).map(|offset| given(rig.step(Input::Settle(offset, Ack, offset)))).sum();
    assert_eq!(first, 9);
    let more: Vec<(u64, u32)> = (11..20).map(|offset| (offset, 1)).collect();
    rig.step(Input::Deliver(&more));
    rig.step(Input::Take);
    let second: u32 =
        (11..20).map(|offset| given(rig.step(Input::Settle(offset, Ack, offset)))).sum();
    assert_eq!((second, rig.session.held().count()), (0, 19));
}

#[test]
fn credit_used_by_a_repeated_delivery_is_returned() {
    let mut rig = Rig::holding(&[1, 2, 3, 4, 5]);
    let again: Vec<(u64, u32)> = (1..=5).map(|offset| (offset, 2)).collect();
    assert_eq!(rig.step(Input::Deliver(&again)), [Out::Credit(5, 500)]);
}

mod closing;
mod merging;
mod pair;
