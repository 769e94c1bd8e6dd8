//! Tests of a producer with several connections and several shards. They check which connection its
//! lanes use and when they change it, and how shards are chosen for messages that any shard may
//! take.

use super::*;

const ONE: Via = Via::Direct(NodeId(1));
const TWO: Via = Via::Direct(NodeId(2));

impl Rig {
    /// Frames that are sent over direct connections now.
    pub(super) fn pump_direct(&mut self) -> Vec<(Via, Out)> {
        let direct = self.session.connections.all().into_iter().filter(|via| *via != Via::Gateway);
        let mut outs = Vec::new();
        for via in direct {
            let mut bytes = BytesMut::new();
            self.session.pump(self.now, via, &mut bytes);
            outs.extend(self.read(&bytes).into_iter().map(|out| (via, out)));
        }
        outs
    }

    /// Publish frames that are sent without further input, with their connections.
    fn published_frames(&mut self) -> Vec<(Via, u64, u64)> {
        let gateway =
            self.step(Input::Wait(Duration::ZERO)).into_iter().map(|out| (Via::Gateway, out));
        let all: Vec<_> =
            gateway.collect::<Vec<_>>().into_iter().chain(self.pump_direct()).collect();
        let publish = |(via, out)| match out {
            Out::Publish { first, last, .. } => Some((via, first, last)),
            Out::Reported(..) => None,
            other => panic!("{other:?}"),
        };
        all.into_iter().filter_map(publish).collect()
    }

    fn send_one(&mut self, ticket: u64) -> Vec<(Via, u64, u64)> {
        self.submit(ticket, A, BYTES, DEADLINE);
        self.published_frames()
    }

    /// Makes this node the leader of shard A.
    fn led_by(&mut self, node: u16) {
        self.session.update_leaders(&[None, Some(NodeId(node))]);
    }

    fn connect(&mut self, via: Via) {
        self.session.connected(via, 1000, 64 << 20);
    }

    /// Responds to the latest frame with success.
    fn stored(&mut self) {
        let request = self.session.next_request - 1;
        let run = PublishedRun {
            original: None,
            count: 1,
            outcome: Taken,
            code: 0,
            duplicate: false,
            first_offset: None,
        };
        self.session.on_published(self.now, request, &Published { runs: vec![run] });
    }
}

#[test]
fn a_lane_changes_its_connection_only_when_everything_is_answered_on_the_old_one() {
    let mut rig = Rig::open();
    assert_eq!(rig.send_one(1), [(Via::Gateway, 2, 2)]);
    rig.led_by(1);
    rig.connect(ONE);
    assert_eq!(rig.send_one(2), [], "it would overtake the one before");
    rig.stored();
    assert_eq!(rig.published_frames(), [(ONE, 3, 3)]);
    rig.led_by(2);
    assert_eq!(rig.send_one(3), [], "the gateway is better than a former leader, but not yet");
    rig.stored();
    assert_eq!(rig.published_frames(), [(Via::Gateway, 4, 4)]);
    rig.stored();
    rig.connect(TWO);
    assert_eq!(rig.send_one(4), [(TWO, 5, 5)]);
}

/// Connections used by consecutive messages. The gateway responds after 3 ms, the leader itself
/// after 100 ms.
fn connections_used(rig: &mut Rig, messages: u64) -> Vec<Via> {
    let mut connections = Vec::new();
    for ticket in 1..=messages {
        let via = rig.send_one(ticket)[0].0;
        rig.step(Input::Wait(Duration::from_millis(if via == Via::Gateway { 3 } else { 100 })));
        rig.stored();
        connections.push(via);
    }
    connections
}

#[test]
fn the_gateway_is_used_if_it_is_faster_unless_the_policy_is_static() {
    let mut rig = Rig::open();
    rig.led_by(1);
    rig.connect(ONE);
    let connections = connections_used(&mut rig, 40);
    assert_eq!(connections[..10], [ONE; 10]);
    assert_eq!(connections[20..], [Via::Gateway; 20]);
    rig.session.set_policy(Policy::StaticHash);
    assert_eq!(connections_used(&mut rig, 40), [ONE; 40]);
}

#[test]
fn unanswered_messages_of_a_lost_connection_move_to_the_gateway_and_do_not_fail() {
    let mut rig = Rig::open();
    rig.led_by(1);
    rig.connect(ONE);
    assert_eq!(rig.send_one(1), [(ONE, 2, 2)]);
    rig.session.disconnected(ONE);
    assert_eq!(rig.published_frames(), [(Via::Gateway, 2, 2)]);
    let refused = rig.session.next_request - 1;
    rig.step(Input::Outcomes(refused, &[(1, Failed, Some(Code::NotLeader))]));
    let out = rig.step(Input::Wait(DEADLINE));
    assert!(
        out.contains(&unknown_result(1, Code::Deadline)),
        "the other copy may have arrived: {out:?}"
    );
}

#[test]
fn the_loss_of_a_connection_does_not_affect_lanes_on_other_connections() {
    let mut rig = Rig::open();
    rig.led_by(1);
    rig.connect(ONE);
    assert_eq!(rig.send_one(1), [(ONE, 2, 2)]);
    rig.session.disconnected(Via::Gateway);
    assert_eq!(rig.published_frames(), []);
    rig.stored();
    assert_eq!(rig.session.open_messages(), 0, "its answer came over the other via");
    assert_eq!(rig.send_one(2), [(ONE, 3, 3)]);
    rig.session.disconnected(ONE);
    assert_eq!(rig.published_frames(), []);
    rig.connect(TWO);
    assert_eq!(rig.published_frames(), [(TWO, 3, 3)], "any node takes it");
}

#[test]
fn each_connection_has_its_own_window() {
    let mut rig = Rig::open();
    rig.session.disconnected(Via::Gateway);
    rig.session.connected(Via::Gateway, 1, 64 << 20);
    rig.session.connected(ONE, 1, 64 << 20);
    rig.session.update_leaders(&[None, None, Some(NodeId(1))]);
    let opened = |out: &[(Via, Out)]| matches!(out[..], [(ONE, Out::Open { shard: B, .. })]);
    rig.submit(1, B, BYTES, DEADLINE);
    rig.step(Input::Wait(Duration::ZERO));
    assert!(opened(&rig.pump_direct()));
    let request = rig.session.next_request - 1;
    rig.step(Input::Response(request, Taken, None));
    assert!(matches!(rig.pump_direct()[..], [(ONE, Out::Publish { shard: B, .. })]));
    assert_eq!(rig.send_one(2), [(Via::Gateway, 2, 2)]);
    assert_eq!(rig.send_one(3), [], "the gateway allows no more");
}

#[test]
fn a_leaving_connection_gets_no_new_frames_but_still_receives_responses() {
    let mut rig = Rig::open();
    rig.led_by(1);
    rig.connect(ONE);
    assert_eq!(rig.send_one(1), [(ONE, 2, 2)]);
    rig.session.drain(ONE);
    assert!(!rig.session.is_drained(ONE));
    assert_eq!(rig.send_one(2), []);
    rig.stored();
    assert!(rig.session.is_drained(ONE));
    assert_eq!(rig.published_frames(), [(Via::Gateway, 3, 3)]);
}

#[test]
fn sending_requests_direct_connections_to_the_leaders() {
    let mut rig = Rig::open();
    rig.session.update_leaders(&[Some(NodeId(7)), Some(NodeId(1))]);
    rig.send_one(1);
    let mut wanted = BTreeSet::new();
    rig.session.take_wanted_leaders(&mut wanted);
    assert_eq!(wanted, BTreeSet::from([NodeId(1)]));
}

#[test]
fn a_message_that_cannot_be_encrypted_uses_no_sequence() {
    let mut rig = Rig::open();
    for shard in [A, B] {
        rig.session.submit(rig.now, (&address(), shard), |_, _, _| None);
    }
    assert_eq!(rig.session.open_messages(), 0);
    assert_eq!(published(&rig.step(Input::Send(&[2]))), [(2, 2)]);
}

#[test]
fn free_messages_avoid_a_slow_shard_and_try_its_next_leader() {
    let (mut rig, both) = (Rig::with(&[ShardId(0), A], 100, 1 << 20).opened(), address());
    let other = ShardId(1 - A.0);
    // The rig has sent one message to A and got an immediate response.
    rig.submit(1, A, BYTES, DEADLINE);
    rig.step(Input::Wait(Duration::from_millis(50)));
    assert_eq!(
        rig.session.choose_shard(rig.now, &both),
        other,
        "nothing is known of it: it gets one"
    );
    rig.submit(2, other, BYTES, DEADLINE);
    rig.step(Input::Wait(Duration::from_millis(1)));
    let chosen: Vec<ShardId> = (0..40).map(|_| rig.session.choose_shard(rig.now, &both)).collect();
    assert!(
        chosen.iter().all(|shard| *shard == other),
        "A has let a message wait for 51 ms: {chosen:?}"
    );
    rig.session.set_policy(Policy::RoundRobin);
    let chosen: Vec<ShardId> = (0..64).map(|_| rig.session.choose_shard(rig.now, &both)).collect();
    assert_eq!(
        chosen.iter().filter(|shard| **shard == A).count(),
        32,
        "in turn, whatever they are like"
    );
}
