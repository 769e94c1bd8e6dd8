//! A simulated network for tests: machines that run gossip, with loss, delay, stalls and
//! partitions. All random choices follow from one seed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::MacKey,
    time::Instant,
};

use super::{Gossip, KnownPeer, Me};
use crate::{
    datagram::{Gossiped, Header},
    membership::{
        failure_detector::Verdict,
        signed_reports::{Load, ReportContent},
    },
};

pub(super) const CLUSTER: ClusterId = ClusterId(42);

/// A datagram on its way: sealed bytes, or the decoded content for tests that do not need encoding.
enum Datagram {
    Sealed(Bytes),
    Decoded(Box<(Header, Gossiped)>),
}

enum Event {
    Arrives {
        from: usize,
        to: usize,
        datagram: Datagram,
    },
    Wakes(usize),
    Resumes(usize),
    /// The host of the second machine refuses a connection of the first.
    Refused(usize, usize),
}

struct Queued {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

pub(super) struct Machine {
    pub gossip: Gossip,
    pub is_up: bool,
    stalled: bool,
    waiting: Vec<(usize, Datagram)>,
    wakes_at: u64,
    boot: u64,
}

pub(super) struct Testbed {
    pub now: Instant,
    pub machines: Vec<Machine>,
    /// Whether datagrams travel as bytes with MACs instead of decoded values.
    pub seals: bool,
    pub loss_permille: u64,
    /// Most datagrams that wait at the socket of a stalled machine; further ones are dropped.
    pub socket_max: usize,
    pub sent: u64,
    /// Every change of a verdict: time, observer, subject, new verdict.
    pub verdicts: Vec<(Instant, usize, usize, Verdict)>,
    last: Vec<Vec<Verdict>>,
    cut: Vec<Vec<bool>>,
    queue: BinaryHeap<Reverse<Queued>>,
    order: u64,
    random_state: u64,
    fan_out: Option<usize>,
}

pub(super) fn node(index: usize) -> NodeId {
    NodeId(index as u16 + 1)
}

pub(super) fn secret(index: usize) -> PrivateKey {
    let mut seed = [7; 32];
    seed[..8].copy_from_slice(&(index as u64 + 1).to_be_bytes());
    PrivateKey::new(seed)
}

pub(super) fn known_peers(count: usize) -> BTreeMap<NodeId, KnownPeer> {
    let known = |index| (node(index), KnownPeer { incarnation: 1, key: secret(index).public() });
    (0..count).map(known).collect()
}

/// A report without links.
pub(super) fn report_with(load: Load) -> ReportContent {
    ReportContent { roles: 7, release: "0.1.0".to_owned(), load, links: Vec::new() }
}

fn gossip(index: usize, boot: u64, seed: u64, now: Instant) -> Gossip {
    let me = Me { node: node(index), incarnation: 1, boot };
    Gossip::new(me, secret(index), CLUSTER, MacKey::new([9; 32]).into(), seed, now)
}

impl Testbed {
    /// Creates `count` machines that know each other and start within 100 ms.
    pub fn new(count: usize, seed: u64) -> Self {
        let mut bed = Self {
            now: Instant::from_millis(1_000),
            machines: Vec::new(),
            seals: false,
            loss_permille: 0,
            socket_max: usize::MAX,
            sent: 0,
            verdicts: Vec::new(),
            last: vec![vec![Verdict::Alive; count]; count],
            cut: vec![vec![false; count]; count],
            queue: BinaryHeap::new(),
            order: 0,
            random_state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5eed,
            fan_out: None,
        };
        let known = known_peers(count);
        for index in 0..count {
            let mut gossip = gossip(index, 1, seed, bed.now);
            gossip.set_known_peers(bed.now, &known);
            gossip.set_report(bed.now, report_with(Load::default()), false);
            let machine = Machine {
                gossip,
                is_up: true,
                stalled: false,
                waiting: Vec::new(),
                wakes_at: u64::MAX,
                boot: 1,
            };
            bed.machines.push(machine);
            let at = bed.now.0 + bed.random_below(100_000_000);
            bed.schedule(at, Event::Wakes(index));
        }
        bed
    }

    pub fn limit_fan_out(&mut self, peers: usize) {
        self.fan_out = Some(peers);
        self.machines.iter_mut().for_each(|machine| machine.gossip.limit_fan_out(peers));
    }

    pub fn random_below(&mut self, below: u64) -> u64 {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        ((u128::from(self.random_state.wrapping_mul(0x2545_f491_4f6c_dd1d)) * u128::from(below))
            >> 64) as u64
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.order += 1;
        self.queue.push(Reverse(Queued { at, order: self.order, event }));
    }

    /// Cuts or restores the direction from `from` to `to`.
    pub fn cut(&mut self, from: usize, to: usize, is_cut: bool) {
        self.cut[from][to] = is_cut;
    }

    /// Cuts or restores all links between `side` and the other machines.
    pub fn split(&mut self, side: &[usize], is_cut: bool) {
        for from in 0..self.machines.len() {
            for to in 0..self.machines.len() {
                if side.contains(&from) != side.contains(&to) {
                    self.cut[from][to] = is_cut;
                }
            }
        }
    }

    pub fn crash(&mut self, index: usize) {
        self.machines[index].is_up = false;
        self.machines[index].waiting.clear();
    }

    /// Stops the process; it resumes after `pause` as if nothing had happened.
    pub fn stall(&mut self, index: usize, pause: Duration) {
        if !self.machines[index].stalled {
            self.machines[index].stalled = true;
            self.schedule((self.now + pause).0, Event::Resumes(index));
        }
    }

    pub fn start(&mut self, index: usize) {
        let seed = self.random_below(u64::MAX);
        let (now, boot) = (self.now, self.machines[index].boot + 1);
        let mut gossip = gossip(index, boot, seed, now);
        gossip.set_known_peers(now, &known_peers(self.machines.len()));
        gossip.set_report(now, report_with(Load::default()), false);
        if let Some(peers) = self.fan_out {
            gossip.limit_fan_out(peers);
        }
        let machine = &mut self.machines[index];
        (machine.gossip, machine.is_up, machine.boot, machine.wakes_at) =
            (gossip, true, boot, u64::MAX);
        self.last[index].fill(Verdict::Alive);
        self.poll(index);
    }

    /// Lets other machines notice that the host of a crashed one refuses connections: within 5 ms,
    /// plus a second for each lost attempt.
    pub fn refuse(&mut self, crashed: usize) {
        for index in 0..self.machines.len() {
            if index == crashed {
                continue;
            }
            let mut at = self.now.0 + 1_000_000 + self.random_below(4_000_000);
            while self.random_below(1000) < self.loss_permille
                || self.random_below(1000) < self.loss_permille
            {
                at += 1_000_000_000;
            }
            self.schedule(at, Event::Refused(index, crashed));
        }
    }

    /// Runs until no event is left before `until`.
    pub fn run_until(&mut self, until: Instant) {
        self.run_while(until, |_| true);
    }

    pub fn run_for(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    /// Runs until `continues` returns false, which is checked before every event, or until `until`.
    pub fn run_while(&mut self, until: Instant, mut continues: impl FnMut(&Self) -> bool) {
        while continues(self) {
            match self.queue.peek() {
                Some(Reverse(next)) if next.at <= until.0 => {}
                _ => break,
            }
            let Some(Reverse(next)) = self.queue.pop() else { break };
            self.now = Instant(self.now.0.max(next.at));
            self.step(next.event);
        }
        if self.queue.peek().is_none_or(|Reverse(next)| next.at > until.0) {
            self.now = until;
        }
    }

    fn step(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Arrives { from, to, datagram } => {
                let machine = &mut self.machines[to];
                if !machine.is_up {
                    return;
                }
                if machine.stalled {
                    if machine.waiting.len() < self.socket_max {
                        machine.waiting.push((from, datagram));
                    }
                    return;
                }
                machine.receive(now, datagram);
                self.poll(to);
            }
            Event::Wakes(index) => {
                let machine = &mut self.machines[index];
                if machine.wakes_at <= now.0 {
                    machine.wakes_at = u64::MAX;
                }
                self.poll(index);
            }
            Event::Resumes(index) => {
                self.machines[index].stalled = false;
                for (_, datagram) in std::mem::take(&mut self.machines[index].waiting) {
                    self.machines[index].receive(now, datagram);
                }
                self.poll(index);
            }
            Event::Refused(index, subject) => {
                if self.machines[index].is_up && !self.machines[subject].is_up {
                    self.machines[index].gossip.process_ended(now, node(subject));
                    self.poll(index);
                }
            }
        }
    }

    /// Lets a machine do what is due, and records its changed verdicts.
    pub fn poll(&mut self, index: usize) {
        let now = self.now;
        if !self.machines[index].is_up || self.machines[index].stalled {
            return;
        }
        if self.machines[index].gossip.next_wake() <= now {
            let gossip = &mut self.machines[index].gossip;
            let mut datagrams = Vec::new();
            if self.seals {
                let mut out = Vec::new();
                gossip.poll(now, &mut out);
                datagrams.extend(out.into_iter().map(|(to, bytes)| (to, Datagram::Sealed(bytes))));
            } else {
                for (to, is_reply) in gossip.tick(now) {
                    let datagram = gossip
                        .compose(now, to, is_reply)
                        .map(|composed| Datagram::Decoded(Box::new(composed)));
                    datagrams.extend(datagram.map(|datagram| (to, datagram)));
                }
            }
            for (to, datagram) in datagrams {
                self.send(index, usize::from(to.0) - 1, datagram);
            }
        }
        let machine = &mut self.machines[index];
        let wake = machine.gossip.next_wake().0.max(now.0 + 1);
        if wake < machine.wakes_at {
            machine.wakes_at = wake;
            self.schedule(wake, Event::Wakes(index));
        }
        if self.machines[index].gossip.take_changed() {
            for other in 0..self.machines.len() {
                let verdict = self.machines[index].gossip.verdict(node(other));
                if std::mem::replace(&mut self.last[index][other], verdict) != verdict {
                    self.verdicts.push((now, index, other, verdict));
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, datagram: Datagram) {
        self.sent += 1;
        let is_lost = self.random_below(1000) < self.loss_permille;
        if is_lost || self.cut[from][to] || to >= self.machines.len() {
            return;
        }
        let at = self.now.0 + 200_000 + self.random_below(2_800_000);
        self.schedule(at, Event::Arrives { from, to, datagram });
    }

    /// Whether all running machines have this verdict about `subject`.
    pub fn all_believe(&self, subject: usize, verdict: Verdict) -> bool {
        let mut running = self.machines.iter().enumerate().filter(|(_, machine)| machine.is_up);
        running.all(|(index, machine)| {
            index == subject || machine.gossip.verdict(node(subject)) == verdict
        })
    }

    /// Whether all running machines consider every machine alive.
    pub fn all_alive(&self) -> bool {
        (0..self.machines.len()).all(|subject| self.all_believe(subject, Verdict::Alive))
    }
}

impl Machine {
    fn receive(&mut self, now: Instant, datagram: Datagram) {
        // Refused datagrams are counted, and tests read the counters.
        match datagram {
            Datagram::Sealed(bytes) => drop(self.gossip.handle_datagram(now, &bytes)),
            Datagram::Decoded(decoded) => {
                drop(self.gossip.handle_proven(now, decoded.0, &decoded.1))
            }
        }
    }
}
