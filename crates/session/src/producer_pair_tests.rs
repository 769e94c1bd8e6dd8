//! Property tests with a producer, a simplified shard, and connections that lose frames or deliver
//! them long after they broke. Each message is stored at most once, under its own sequence.
//! Reported outcomes are true, and no lane uses two connections at a time.

use std::collections::{BTreeSet, btree_map::Entry};

use proptest::prelude::*;

use super::*;

/// Outcome of a number of consecutive messages.
type MessageOutcome = (u16, Outcome, Option<Code>);

/// How the shard handles the next frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardMode {
    Normal,
    /// Refuses every frame with a transient error.
    Busy,
    /// Refuses every frame for good, also copies of stored messages.
    Refuses,
    /// Stores the messages but loses its log before it can respond.
    LosesLog,
}

/// State of a shard for one producer. It follows the rules of `producers.rs` in the queues.
#[derive(Default)]
struct Shard {
    open: bool,
    last: u64,
    stored: BTreeSet<u64>,
    skipped: BTreeSet<u64>,
}

impl Shard {
    fn take(&mut self, frame: &Out, mode: ShardMode) -> (u64, Vec<MessageOutcome>) {
        let request = request_of(frame).expect("only frames travel");
        let verdict = match *frame {
            Out::Publish { first, last, .. } => match mode {
                ShardMode::Busy => vec![((last - first + 1) as u16, Failed, Some(Code::Busy))],
                ShardMode::Refuses => {
                    vec![((last - first + 1) as u16, Failed, Some(Code::Malformed))]
                }
                ShardMode::Normal => {
                    (first..=last).map(|sequence| self.publish(sequence)).collect()
                }
                ShardMode::LosesLog => {
                    let unknown = |sequence| {
                        self.publish(sequence);
                        (1, Unknown, Some(Code::LogStopped))
                    };
                    (first..=last).map(unknown).collect()
                }
            },
            Out::Open { .. } if mode == ShardMode::Busy => vec![(1, Failed, Some(Code::NotLeader))],
            Out::Open { .. } => {
                self.open = true;
                vec![(1, Taken, None)]
            }
            Out::Skip { .. } if mode == ShardMode::Busy => vec![(1, Failed, Some(Code::NotLeader))],
            Out::Skip { first, last, .. } => vec![self.skip(first, last)],
            Out::Close { .. } => vec![(1, Taken, None)],
            Out::Reported(..) | Out::Resolve { .. } => unreachable!("no shard gets that"),
        };
        (request, verdict)
    }

    fn publish(&mut self, sequence: u64) -> MessageOutcome {
        if !self.open {
            return (1, Failed, Some(Code::NotOpen));
        }
        if sequence > self.last + 1 {
            return (1, Failed, Some(Code::Gap));
        }
        if sequence == self.last + 1 {
            self.last = sequence;
            assert!(self.stored.insert(sequence), "stored once");
        }
        (1, Taken, None)
    }

    fn skip(&mut self, first: u64, last: u64) -> MessageOutcome {
        if !self.open {
            return (1, Failed, Some(Code::NotOpen));
        }
        if first > self.last + 1 {
            return (1, Failed, Some(Code::Gap));
        }
        if self.stored.range(first..=last).next().is_some() {
            return (1, Failed, Some(Code::Exists));
        }
        self.skipped.extend(first..=last);
        self.last = self.last.max(last);
        (1, Taken, None)
    }
}

const CONNECTIONS: [Via; 3] = [Via::Gateway, Via::Direct(NodeId(1)), Via::Direct(NodeId(2))];

/// Frames in transit over one connection.
#[derive(Default)]
struct Connection {
    up: VecDeque<Out>,
    down: VecDeque<(Out, u64, Vec<MessageOutcome>)>,
}

/// Producer, shard and the frames between them.
struct Pair {
    rig: Rig,
    shard: Shard,
    connections: BTreeMap<Via, Connection>,
    /// Frames of broken connections. They may still arrive, but the producer gets no responses to
    /// them.
    late_frames: VecDeque<Out>,
    reported: BTreeMap<u64, SendResult>,
    tickets: u64,
}

impl Pair {
    fn new() -> Self {
        Self {
            rig: Rig::new(),
            shard: Shard::default(),
            connections: BTreeMap::new(),
            late_frames: VecDeque::new(),
            reported: BTreeMap::new(),
            tickets: 0,
        }
    }

    fn step(&mut self, input: Input<'_>) {
        for out in self.rig.step(input) {
            match out {
                Out::Reported(ticket, result) => {
                    assert_eq!(
                        self.reported.insert(ticket, result),
                        None,
                        "an outcome is reported once"
                    );
                }
                frame => {
                    self.connections.get_mut(&Via::Gateway).expect("it is open").up.push_back(frame)
                }
            }
        }
        for (via, frame) in self.rig.pump_direct() {
            self.connections.get_mut(&via).expect("it is open").up.push_back(frame);
        }
        let busy =
            |connection: &&Connection| !(connection.up.is_empty() && connection.down.is_empty());
        assert!(
            self.connections.values().filter(busy).count() <= 1,
            "two connections are in use at a time"
        );
    }

    fn send(&mut self, count: u64, deadline: Duration) {
        for _ in 0..count {
            // There is only one shard, so ticket and sequence are the same number.
            self.tickets += 1;
            self.step(Input::SendTo { ticket: self.tickets, shard: A, bytes: BYTES, deadline });
        }
    }

    fn connect(&mut self, via: Via) {
        if let Entry::Vacant(free) = self.connections.entry(via) {
            free.insert(Connection::default());
            self.rig.session.connected(via, 4, 1 << 20);
            self.step(Input::Wait(Duration::ZERO));
        }
    }

    /// Breaks a connection. Frames in transit are lost; with `late_frames`, those to the shard may
    /// still arrive later.
    fn cut(&mut self, via: Via, late_frames: bool) {
        let Some(connection) = self.connections.remove(&via) else { return };
        if late_frames {
            self.late_frames.extend(connection.up);
        }
        self.rig.session.disconnected(via);
        self.step(Input::Wait(Duration::ZERO));
    }

    /// Lets the shard handle one frame of a connection, if there is one.
    fn take(&mut self, via: Via, mode: ShardMode) {
        let Some(connection) = self.connections.get_mut(&via) else { return };
        let Some(frame) = connection.up.pop_front() else { return };
        let (request, outcomes) = self.shard.take(&frame, mode);
        connection.down.push_back((frame, request, outcomes));
    }

    /// Lets the shard handle one frame of a connection that broke earlier.
    fn take_late_frame(&mut self) {
        if let Some(frame) = self.late_frames.pop_front() {
            self.shard.take(&frame, ShardMode::Normal);
        }
    }

    /// Lets the producer handle one response, if there is one.
    fn receive(&mut self, via: Via) {
        match self.connections.get_mut(&via).and_then(|connection| connection.down.pop_front()) {
            None => {}
            Some((Out::Publish { .. }, request, outcomes)) => {
                self.step(Input::Outcomes(request, &outcomes))
            }
            Some((_, request, outcomes)) => {
                self.step(Input::Response(request, outcomes[0].1, outcomes[0].2))
            }
        }
    }

    /// Stops all losses and refusals, and continues until every outcome is known and the session is
    /// closed.
    fn heal(&mut self) {
        self.connect(Via::Gateway);
        self.step(Input::Close);
        for _ in 0..2000 {
            if self
                .connections
                .values()
                .all(|connection| connection.up.is_empty() && connection.down.is_empty())
            {
                if self.rig.session.is_closed() {
                    break;
                }
                let at = self
                    .rig
                    .session
                    .next_wake(self.rig.now)
                    .expect("something is still to be done");
                self.step(Input::Wait(at.since(self.rig.now)));
            }
            for via in CONNECTIONS {
                self.take(via, ShardMode::Normal);
                self.receive(via);
            }
        }
        assert!(self.rig.session.is_closed(), "never comes to rest");
        while !self.late_frames.is_empty() {
            self.take_late_frame();
        }
    }

    fn check(&self) {
        assert_eq!(self.reported.len() as u64, self.tickets, "every outcome was reported");
        for (ticket, result) in &self.reported {
            let stored = self.shard.stored.contains(ticket);
            match result {
                SendResult::Stored { id: named, .. } => {
                    assert!(stored, "{ticket} was reported stored");
                    assert_eq!(*named, id(*ticket));
                }
                SendResult::Failed(_) => assert!(!stored, "{ticket} was reported failed"),
                SendResult::Unknown(_) => {}
            }
        }
        let closed: BTreeSet<u64> = self.shard.stored.union(&self.shard.skipped).copied().collect();
        assert!(self.shard.stored.is_disjoint(&self.shard.skipped));
        assert_eq!(closed, (1..=self.tickets).collect(), "no gap stays");
    }
}

#[test]
fn a_session_ends_when_its_shard_has_lost_acknowledged_messages() {
    let mut rig = Rig::open();
    let sent = rig.step(Input::SendTo { ticket: 1, shard: A, bytes: BYTES, deadline: millis(50) });
    rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::Gap))]));
    rig.step(Input::Send(&[2]));
    let out = rig.step(Input::Wait(millis(60)));
    let [Out::Skip { .. }, Out::Reported(1, SendResult::Failed(Code::Gap))] = out[..] else {
        panic!("{out:?}")
    };
    let out = rig.step(Input::Response(request(&out[..1]), Failed, Some(Code::Gap)));
    assert_eq!(rig.session.fenced(), Some(Code::Gap), "the next session begins anew");
    assert_eq!(out, [Out::Reported(2, SendResult::Failed(Code::Gap))], "it was never sent");
}

#[test]
fn a_session_ends_when_its_producer_belongs_to_another_principal() {
    let mut rig = Rig::open();
    let sent = rig.step(Input::Send(&[1]));
    let out = rig.step(Input::Outcomes(request(&sent), &[(1, Failed, Some(Code::NotAllowed))]));
    assert!(matches!(out[..], [Out::Skip { .. }]), "{out:?}");
    let out = rig.step(Input::Response(request(&out), Failed, Some(Code::NotAllowed)));
    assert_eq!(
        rig.session.fenced(),
        Some(Code::NotAllowed),
        "the next session begins under its own number"
    );
    assert_eq!(
        out,
        [Out::Reported(1, SendResult::Failed(Code::NotAllowed))],
        "its only copy was refused"
    );
}

#[test]
fn each_message_is_stored_once_wherever_the_connection_breaks() {
    // Nine messages with four per frame need one open frame and three publish frames, and as many
    // responses. The connection breaks after each possible number of both.
    for (taken, received) in
        (0..=4).flat_map(|taken| (0..=taken).map(move |received| (taken, received)))
    {
        for waits in [Duration::ZERO, DEADLINE, DEADLINE + RETRY_AFTER_UNKNOWN] {
            let mut pair = Pair::new();
            pair.connect(Via::Gateway);
            pair.send(9, DEADLINE);
            for n in 0..taken {
                pair.take(Via::Gateway, ShardMode::Normal);
                if n < received {
                    pair.receive(Via::Gateway);
                }
            }
            pair.cut(Via::Gateway, false);
            pair.step(Input::Wait(waits));
            pair.heal();
            pair.check();
            if waits == Duration::ZERO {
                assert_eq!(pair.shard.stored.len(), 9, "cut after {taken} and {received}");
                let stored = |result: &SendResult| matches!(result, SendResult::Stored { .. });
                assert!(pair.reported.values().all(stored), "cut after {taken} and {received}");
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Act {
    Send { count: u64, hurried: bool },
    Take(Via, ShardMode),
    Receive(Via),
    Cut(Via, bool),
    TakeLateFrame,
    Connect(Via),
    Drain(Via),
    Lead(u16),
    Wait(Duration),
}

/// `connections`: number of possible connections.
fn act(connections: usize) -> impl Strategy<Value = Act> {
    let via = move || (0..connections).prop_map(|via| CONNECTIONS[via]);
    let mode = prop_oneof![
        6 => Just(ShardMode::Normal),
        1 => Just(ShardMode::Busy),
        1 => Just(ShardMode::Refuses),
        1 => Just(ShardMode::LosesLog),
    ];
    let wait = prop_oneof![
        4 => Just(millis(5)),
        2 => Just(millis(1500)),
        1 => Just(DEADLINE),
        1 => Just(RETRY_AFTER_UNKNOWN),
    ];
    prop_oneof![
        3 => (1..6u64, any::<bool>()).prop_map(|(count, hurried)| Act::Send { count, hurried }),
        6 => (via(), mode).prop_map(|(via, mode)| Act::Take(via, mode)),
        5 => via().prop_map(Act::Receive),
        1 => (via(), any::<bool>()).prop_map(|(via, late_frames)| Act::Cut(via, late_frames)),
        1 => Just(Act::TakeLateFrame),
        2 => via().prop_map(Act::Connect),
        1 => via().prop_map(Act::Drain),
        1 => (1..3u16).prop_map(Act::Lead),
        2 => wait.prop_map(Act::Wait),
    ]
}

fn run(pair: &mut Pair, acts: Vec<Act>) {
    for act in acts {
        match act {
            Act::Send { count, hurried } => {
                pair.send(count, if hurried { millis(50) } else { DEADLINE })
            }
            Act::Take(via, mode) => pair.take(via, mode),
            Act::Receive(via) => pair.receive(via),
            Act::Cut(via, late_frames) => pair.cut(via, late_frames),
            Act::TakeLateFrame => pair.take_late_frame(),
            Act::Connect(via) => pair.connect(via),
            // The gateway connection is never drained in this test. A connection that drains is
            // closed in the end.
            Act::Drain(Via::Gateway) => {}
            Act::Drain(via) => pair.rig.session.drain(via),
            Act::Lead(node) => pair.rig.session.update_leaders(&[None, Some(NodeId(node))]),
            Act::Wait(duration) => pair.step(Input::Wait(duration)),
        }
    }
    pair.heal();
    pair.check();
}

proptest! {
    #[test]
    fn despite_losses_and_refusals_outcomes_are_true_and_no_gap_remains(acts in prop::collection::vec(act(1), 1..80)) {
        run(&mut Pair::new(), acts);
    }

    #[test]
    fn with_changing_connections_outcomes_are_true_and_no_gap_remains(acts in prop::collection::vec(act(3), 1..160)) {
        run(&mut Pair::new(), acts);
    }
}
