//! Property tests with a consumer, a simplified group, and a connection that loses frames and
//! responses. No message is handed out twice under one lease, reported outcomes are true, and every
//! message is settled in the end.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const MESSAGES: u64 = 30;

/// How the group handles the next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderMode {
    Normal,
    /// Refuses every request with a transient error.
    Busy,
    /// Executes the request but loses its log before it can respond.
    LosesLog,
}

/// Frames from the group to the consumer.
#[derive(Clone, Debug)]
enum Down {
    Subscribed(u64, u64, Vec<u64>),
    Deliver(u64, Vec<(u64, u32)>),
    Outcomes(u64, Vec<(u16, Outcome, Option<Code>)>),
    Response(u64, Outcome, Option<Code>),
    Lost(Vec<u64>),
}

/// One group of an address in one shard. It follows the rules of the engine's delivery module.
struct Group {
    term: u64,
    /// Messages that are not settled, with their next attempts.
    wanted: BTreeMap<u64, u32>,
    leased: BTreeSet<u64>,
    /// `None`: no consumer is subscribed.
    credit: Option<u32>,
    /// Messages that the consumer has acknowledged, in this order.
    acked: Vec<u64>,
}

impl Group {
    fn take(&mut self, frame: &Out, mode: LeaderMode) -> Option<Down> {
        match frame {
            Out::Subscribe { request, .. } if mode == LeaderMode::Busy => {
                Some(Down::Response(*request, Failed, Some(Code::NotLeader)))
            }
            Out::Subscribe { request, held, credit, .. } => {
                self.credit = Some(*credit);
                let ours = |(offset, attempt): &&(u64, u32)| {
                    self.leased.contains(offset) && self.wanted.get(offset) == Some(attempt)
                };
                let lost =
                    held.iter().filter(|held| !ours(held)).map(|(offset, _)| *offset).collect();
                Some(Down::Subscribed(*request, self.term, lost))
            }
            Out::Settle { request, items } => {
                let outcomes = items.iter().map(|item| self.settle(*item, mode)).collect();
                Some(Down::Outcomes(*request, outcomes))
            }
            Out::Credit(messages, _) => {
                self.credit = self.credit.map(|credit| credit + messages);
                None
            }
            Out::Unsubscribe { request } => {
                self.credit = None;
                Some(Down::Response(*request, Done, None))
            }
            Out::Begun(_) => None,
            Out::Handed(..) | Out::Reported(..) => unreachable!("only frames travel"),
        }
    }

    fn settle(
        &mut self,
        (offset, term, attempt, action): (u64, u64, u32, SettleAction),
        mode: LeaderMode,
    ) -> (u16, Outcome, Option<Code>) {
        let ours = self.credit.is_some()
            && term == self.term
            && self.leased.contains(&offset)
            && self.wanted.get(&offset) == Some(&attempt);
        if mode == LeaderMode::Busy {
            return (1, Failed, Some(Code::NotLeader));
        }
        if !ours {
            return (1, Failed, LOST);
        }
        match action {
            Ack => {
                self.leased.remove(&offset);
                self.wanted.remove(&offset);
                self.acked.push(offset);
            }
            Release => self.give_back(offset),
            other => panic!("unexpected: {other:?}"),
        }
        if mode == LeaderMode::LosesLog {
            (1, Unknown, Some(Code::LogStopped))
        } else {
            (1, Done, None)
        }
    }

    fn give_back(&mut self, offset: u64) {
        self.leased.remove(&offset);
        *self.wanted.get_mut(&offset).expect("only what is wanted is leased") += 1;
    }

    fn deliver(&mut self) -> Option<Down> {
        let credit = self.credit.as_mut()?;
        let free = self.wanted.iter().filter(|(offset, _)| !self.leased.contains(offset));
        let items: Vec<(u64, u32)> =
            free.take(*credit as usize).map(|(offset, attempt)| (*offset, *attempt)).collect();
        *credit -= items.len() as u32;
        self.leased.extend(items.iter().map(|(offset, _)| *offset));
        (!items.is_empty()).then_some(Down::Deliver(self.term, items))
    }

    /// Lets every lease expire. Another consumer takes and settles some of the messages.
    fn expire(&mut self, stolen: u64) -> Vec<u64> {
        let ended: Vec<u64> = self.leased.iter().copied().collect();
        for offset in &ended {
            self.give_back(*offset);
            if offset % 4 < stolen {
                self.wanted.remove(offset);
            }
        }
        ended
    }
}

/// Consumer and group, the frames between them, and an application that acknowledges every message
/// once.
struct Pair {
    rig: Rig,
    group: Group,
    connected: bool,
    up: VecDeque<Out>,
    down: VecDeque<Down>,
    /// Highest attempt of each message that the application has seen.
    seen: BTreeMap<u64, u32>,
    holding: VecDeque<u64>,
    /// Message and outcome of each settlement.
    tickets: Vec<(u64, Option<SettleResult>)>,
    /// Tickets of the acknowledgements that the group has applied.
    applied: BTreeSet<usize>,
}

impl Pair {
    fn new() -> Self {
        let wanted = (0..MESSAGES).map(|offset| (offset, 1)).collect();
        Self {
            rig: Rig::with(|config| {
                (config.credit_messages, config.credit_bytes) = (4, 4 * BYTES as u64);
            }),
            group: Group {
                term: 5,
                wanted,
                leased: BTreeSet::new(),
                credit: None,
                acked: Vec::new(),
            },
            connected: false,
            up: VecDeque::new(),
            down: VecDeque::new(),
            seen: BTreeMap::new(),
            holding: VecDeque::new(),
            tickets: Vec::new(),
            applied: BTreeSet::new(),
        }
    }

    fn step(&mut self, input: Input<'_>) {
        for out in self.rig.step(input) {
            match out {
                Out::Reported(ticket, result) => {
                    let end = &mut self.tickets[ticket as usize].1;
                    assert_eq!(end.replace(result), None, "an outcome is reported once");
                }
                Out::Handed(offset, attempt) => {
                    let before = self.seen.insert(offset, attempt);
                    assert!(
                        before < Some(attempt),
                        "{offset} at attempt {attempt} after {before:?}"
                    );
                    // A later attempt replaces an earlier one whose lease was lost.
                    self.holding.retain(|held| *held != offset);
                    self.holding.push_back(offset);
                }
                frame => self.up.push_back(frame),
            }
        }
        assert!(
            self.rig.session.held().count() <= 4 + 3,
            "more is held than credit and what may go ahead of commits"
        );
    }

    fn acknowledge(&mut self) {
        let Some(offset) = self.holding.pop_front() else { return };
        self.tickets.push((offset, None));
        self.step(Input::Settle(offset, Ack, self.tickets.len() as u64 - 1));
    }

    fn connect(&mut self) {
        if !self.connected {
            self.connected = true;
            self.step(Input::Connect);
        }
    }

    fn cut(&mut self) {
        self.connected = false;
        self.group.credit = None;
        self.up.clear();
        self.down.clear();
        self.step(Input::Disconnect);
    }

    /// Lets the group handle one request, if there is one, and deliver what it can.
    fn take(&mut self, mode: LeaderMode) {
        let acked = self.group.acked.len();
        if let Some(frame) = self.up.pop_front() {
            self.down.extend(self.group.take(&frame, mode));
        }
        for offset in &self.group.acked[acked..] {
            let ticket = self
                .tickets
                .iter()
                .rposition(|(of, _)| of == offset)
                .expect("a caller waits for the offset");
            assert!(self.applied.insert(ticket), "settled once");
        }
        self.down.extend(self.group.deliver());
    }

    fn receive(&mut self) {
        match self.down.pop_front() {
            None => {}
            Some(Down::Subscribed(request, term, lost)) => {
                self.step(Input::Subscribed(request, term, &lost));
            }
            Some(Down::Deliver(term, items)) => {
                self.step(Input::DeliverAs { term, lease: LEASE, items: &items });
            }
            Some(Down::Outcomes(request, outcomes)) => {
                self.step(Input::Outcomes(request, &outcomes))
            }
            Some(Down::Response(request, outcome, code)) => {
                self.step(Input::Response(request, outcome, code))
            }
            Some(Down::Lost(offsets)) => self.step(Input::Lose(&offsets)),
        }
    }

    fn expire(&mut self, stolen: u64, notifies: bool) {
        let ended = self.group.expire(stolen);
        if notifies && self.group.credit.is_some() {
            self.down.push_back(Down::Lost(ended));
        }
    }

    /// Transfers all frames without loss or refusal until nothing is left to do.
    fn settle_down(&mut self) {
        for _ in 0..5000 {
            self.take(LeaderMode::Normal);
            self.receive();
            self.step(Input::Take);
            self.acknowledge();
            if self.up.is_empty() && self.down.is_empty() && self.holding.is_empty() {
                let Some(at) = self.rig.session.next_wake() else { return };
                self.step(Input::Wait(at.since(self.rig.now)));
            }
        }
        panic!("never comes to rest");
    }

    fn check(&self) {
        for (ticket, (offset, result)) in self.tickets.iter().enumerate() {
            let settled = self.applied.contains(&ticket);
            match result.unwrap_or_else(|| panic!("the outcome of {offset} was never reported")) {
                SettleResult::Done => assert!(settled, "{offset} was reported done"),
                SettleResult::LeaseLost => {
                    assert!(!settled, "{offset} was reported as not settled");
                }
                SettleResult::Unknown => {}
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Act {
    Take(LeaderMode),
    Receive,
    Hand,
    Acknowledge,
    Expire { stolen: u64, notifies: bool },
    NewTerm,
    Cut,
    Connect,
    Wait(Duration),
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let mode = prop_oneof![6 => Just(LeaderMode::Normal), 1 => Just(LeaderMode::Busy), 1 => Just(LeaderMode::LosesLog)];
    let act = prop_oneof![
        6 => mode.prop_map(Act::Take),
        6 => Just(Act::Receive),
        3 => Just(Act::Hand),
        4 => Just(Act::Acknowledge),
        1 => (0..3u64, any::<bool>()).prop_map(|(stolen, notifies)| Act::Expire { stolen, notifies }),
        1 => Just(Act::NewTerm),
        1 => Just(Act::Cut),
        2 => Just(Act::Connect),
        2 => prop_oneof![Just(millis(5)), Just(RESUBSCRIBE_PAUSE), Just(LEASE)].prop_map(Act::Wait),
    ];
    prop::collection::vec(act, 1..120)
}

fn play(acts: Vec<Act>) -> Pair {
    let mut pair = Pair::new();
    for act in acts {
        match act {
            Act::Take(mode) => pair.take(mode),
            Act::Receive => pair.receive(),
            Act::Hand => pair.step(Input::Take),
            Act::Acknowledge => pair.acknowledge(),
            Act::Expire { stolen, notifies } => pair.expire(stolen, notifies),
            Act::NewTerm => {
                pair.group.term += 1;
                pair.cut();
            }
            Act::Cut => pair.cut(),
            Act::Connect => pair.connect(),
            Act::Wait(duration) => pair.step(Input::Wait(duration)),
        }
    }
    pair
}

proptest! {
    #[test]
    fn despite_losses_and_refusals_outcomes_are_true_and_everything_is_settled(acts in acts()) {
        let mut pair = play(acts);
        pair.connect();
        pair.settle_down();
        // Messages whose leases were lost without notice to the application are delivered again
        // after the leases expire.
        pair.group.expire(0);
        pair.settle_down();
        pair.check();
        prop_assert!(pair.group.wanted.is_empty(), "{:?} were never settled", pair.group.wanted);
    }

    #[test]
    fn closing_at_any_time_leaves_no_message_leased(acts in acts()) {
        let mut pair = play(acts);
        pair.connect();
        pair.step(Input::Close);
        // Leases of messages that were lost on their way to the consumer expire by themselves.
        let mut known: BTreeMap<u64, u32> =
            pair.rig.session.held.iter().map(|(id, message)| (id.offset.0, message.attempt.0)).collect();
        for down in &pair.down {
            if let Down::Deliver(_, items) = down {
                known.extend(items.iter().copied());
            }
        }
        pair.group.leased.retain(|offset| known.get(offset) == pair.group.wanted.get(offset));
        pair.settle_down();
        pair.check();
        prop_assert!(pair.rig.session.is_closed());
        prop_assert_eq!(&pair.group.leased, &BTreeSet::new());
    }
}
