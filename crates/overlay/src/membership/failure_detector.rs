//! Failure detector: decides from heartbeat counters which nodes seem alive, suspect or dead.
//!
//! Every node raises its heartbeat counter ten times a second, and gossip spreads the counters over
//! any path. Silence therefore means that *no* node in contact with this one heard the other. The
//! tolerated silence follows from how regularly the counter of that node rose before. Silence at
//! one observer makes a node suspect. Dead takes two observers, and each observer signs its
//! accusation. A node that was stalled, or that hears few others, first becomes more patient with
//! them. Not here: datagrams, signatures, measurements of links.
//!
//! Sources: "The phi accrual failure detector" (SRDS 2004) for thresholds from observed gaps, here
//! as mean and deviation, as in TCP. "Lifeguard" (DSN 2018) for an observer that suspects itself
//! first.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::settings::ClusterSettings;
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::signed_reports::{ACCUSED_MAX, Accusation};
use crate::datagram::ProcessId;

/// A heartbeat that has not risen for this long has stopped: pauses of 300 ms, plus the time until
/// their end is heard.
const PAUSE: Duration = Duration::from_millis(400);
/// Usual gap before any was measured, and the smallest one that is assumed.
const GAP_MIN: Duration = Duration::from_millis(100);
/// Longest gap that enters the mean: a single long silence says little about the next one.
const GAP_MAX: Duration = Duration::from_millis(500);
/// Tolerated gap, in deviations above the mean. From [`MANY_NODES`] other nodes on it is doubled,
/// because heartbeats then arrive at random.
const DEVIATIONS: u32 = 4;
const MANY_NODES: usize = 9;
/// Tolerated silence of a node that was never heard: it may still be starting, or this node is.
const NEVER_HEARD: Duration = Duration::from_secs(3);
/// How long the accusations of two other nodes must stand before they suffice without silence
/// observed here.
const ACCUSED_BY_OTHERS: Duration = Duration::from_millis(1000);
/// How long a node stays more patient after it had a reason to distrust itself.
const SELF_DISTRUST: Duration = Duration::from_secs(5);
/// Factor on all timeouts after a stall. It doubles with each further stall, up to the maximum.
const STALLED_FACTOR: u32 = 2;
const STALLED_FACTOR_MAX: u32 = 8;
/// Factor on all timeouts while most other nodes seem silent.
const ISOLATED_FACTOR: u32 = 4;
/// How far a heartbeat may be above the one in an accusation without refuting it. Such heartbeats
/// may be the last ones before the silence, delayed on longer paths.
const SILENT_SLACK: u64 = 2;
const GONE_SLACK: u64 = 3;
/// How far the heartbeat in an accusation may be ahead of the one known here.
const LEAD_MAX: u64 = 50;
/// How far a forwarded heartbeat may be above its reference value, plus one for every `RISE_MIN`
/// since that value. Honest counters rise by ten a second, and arrive in bursts.
const JUMP_MAX: u64 = 64;
const RISE_MIN: Duration = Duration::from_millis(25);

/// By how much an accused node raises its heartbeat counter to refute every accusation.
pub const REFUTING: u64 = GONE_SLACK + 1;

/// What a node believes about another. A hint: no decision about messages or members depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Heard recently, directly or through other nodes.
    Alive,
    /// Not heard for longer than usual. It returns to alive, becomes dead, or stays suspect while
    /// no second observer confirms it.
    Suspect,
    /// At least two observers agree. The node becomes alive again as soon as it is heard; only
    /// membership changes remove a node for good.
    Dead,
}

/// Where a heartbeat was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// In the newest datagram of that node itself. It is correct, whatever others reported.
    Itself,
    /// In a datagram of another node.
    Another,
}

/// One node's verdicts about all others.
#[derive(Debug)]
pub struct FailureDetector {
    subjects: BTreeMap<NodeId, Subject>,
    /// Accusations by other nodes, and since when each one stands.
    accusations_by: BTreeMap<NodeId, Vec<(Accusation, Instant)>>,
    /// `membership.suspect_after`: tolerated silence beyond the usual gap.
    pause: Duration,
    /// `membership.dead_after`. With the defaults, all together is longer than a stall of a second.
    dead_after_suspect: Duration,
    factor: u32,
    distrusts_until: Instant,
    deadline: Instant,
}

#[derive(Debug)]
struct Subject {
    process: ProcessId,
    heartbeat: u64,
    /// Reference for forwarded heartbeats: the last one that the node itself sent in this boot, and
    /// when. Before that, a forwarded one. `None`: no heartbeat is known.
    reference: Option<(u64, Instant)>,
    /// The node itself was heard in this boot.
    was_heard_itself: bool,
    heard_at: Option<Instant>,
    /// Start of the current silence.
    silent_since: Instant,
    mean: Duration,
    deviation: Duration,
    /// Heartbeat at which the node's host refused a connection from this node.
    gone: Option<u64>,
    /// Heartbeat when the node was declared dead, or the first one known since. Later heartbeats
    /// must exceed it to make the node alive again.
    dead_at: u64,
    /// This node accuses it.
    is_accused: bool,
    verdict: Verdict,
}

impl Subject {
    fn new(now: Instant, incarnation: u64) -> Self {
        Self {
            process: ProcessId { incarnation, boot: 0 },
            heartbeat: 0,
            reference: None,
            was_heard_itself: false,
            heard_at: None,
            silent_since: now,
            mean: GAP_MIN,
            deviation: GAP_MIN / 2,
            gone: None,
            dead_at: 0,
            is_accused: false,
            verdict: Verdict::Alive,
        }
    }

    fn suspect_after(&self, pause: Duration, deviations: u32) -> Duration {
        if self.heard_at.is_none() {
            return NEVER_HEARD;
        }
        pause + self.mean.max(GAP_MIN) + self.deviation * deviations
    }

    fn sample(&mut self, gap: Duration) {
        let gap = gap.min(GAP_MAX);
        let off = gap.abs_diff(self.mean);
        self.mean = (self.mean * 15 + gap) / 16;
        self.deviation = (self.deviation * 15 + off) / 16;
    }

    /// Whether `accusation` concerns this process and no later heartbeat refuted it.
    fn stands(&self, accusation: &Accusation) -> bool {
        let slack = if accusation.is_gone { GONE_SLACK } else { SILENT_SLACK };
        accusation.process == self.process
            && self.heartbeat <= accusation.heartbeat.saturating_add(slack)
            && accusation.heartbeat <= self.heartbeat.saturating_add(LEAD_MAX)
    }

    /// Whether a forwarded `heartbeat` shows that the node is alive. It does not if it is old or
    /// implausibly high. The first one does not either: it may be of any age, and serves as
    /// reference for later ones.
    fn accept_forwarded(&mut self, now: Instant, heartbeat: u64) -> bool {
        if heartbeat <= self.heartbeat {
            return false;
        }
        let rise_max = |at| (now.since(at).as_nanos() / RISE_MIN.as_nanos()) as u64;
        let highest = self
            .reference
            .map(|(first, at)| first.saturating_add(JUMP_MAX).saturating_add(rise_max(at)));
        if highest.is_some_and(|highest| heartbeat <= highest) {
            return true;
        }
        // An implausible jump above a forwarded value that no longer rises means that the value was
        // old. A value from the node itself was never old.
        let is_rising = self.heard_at.is_some_and(|at| now.since(at) < PAUSE);
        if highest.is_none() || !(self.was_heard_itself || is_rising) {
            (self.heartbeat, self.reference) = (heartbeat, Some((heartbeat, now)));
            self.dead_at = heartbeat;
            self.gone = self.gone.map(|_| heartbeat);
        }
        false
    }

    /// Decides whether this node accuses the subject. For a dead one it stays with that.
    fn update_accusation(&mut self, now: Instant, suspect_after: Duration) {
        let is_silent = now.since(self.silent_since) >= suspect_after;
        let stays_accused = self.verdict == Verdict::Dead && self.is_accused;
        self.is_accused = is_silent || self.gone.is_some() || stays_accused;
    }

    /// Verdict about a node that is not dead yet.
    ///
    /// * `is_alone`: there is no second observer, so this node decides alone and later.
    fn next_verdict(
        &self,
        now: Instant,
        timeouts: Timeouts,
        is_alone: bool,
        others: &OtherAccusers,
    ) -> Verdict {
        let silence = now.since(self.silent_since);
        let is_gone = self.gone.is_some();
        let is_dead = if is_alone {
            silence >= if is_gone { timeouts.suspect_after } else { timeouts.dead_after }
        } else {
            let observers = others.all + usize::from(self.is_accused);
            let is_certain = is_gone || others.gone >= 1 || silence >= timeouts.dead_after;
            (observers >= 2 && is_certain) || others.lasting >= 2
        };
        if is_dead {
            Verdict::Dead
        } else if self.is_accused || others.all >= 2 {
            Verdict::Suspect
        } else {
            Verdict::Alive
        }
    }

    fn record_arrival(&mut self, now: Instant) {
        if let Some(before) = self.heard_at {
            self.sample(now.since(before));
        }
        self.heard_at = Some(now);
        self.silent_since = now;
        self.gone = None;
        self.is_accused = false;
        self.verdict = Verdict::Alive;
    }
}

/// Silence after which a node becomes suspect or dead.
#[derive(Clone, Copy)]
struct Timeouts {
    suspect_after: Duration,
    dead_after: Duration,
}

/// How many other living nodes accuse one node.
#[derive(Default)]
struct OtherAccusers {
    /// All of them.
    all: usize,
    /// Those that know that its process ended.
    gone: usize,
    /// Those that have accused it for long enough to be believed without silence observed here.
    lasting: usize,
    /// When the next accuser counts as lasting.
    lasts_from: Option<Instant>,
}

impl OtherAccusers {
    fn of(
        now: Instant,
        node: NodeId,
        subject: &Subject,
        accusers: &[(NodeId, &[(Accusation, Instant)])],
    ) -> Self {
        let mut others = Self::default();
        for (_, accusations) in accusers.iter().filter(|(by, _)| *by != node) {
            let is_standing = |(accusation, _): &&(Accusation, Instant)| {
                accusation.node == node && subject.stands(accusation)
            };
            let Some((accusation, since)) = accusations.iter().find(is_standing) else { continue };
            others.all += 1;
            others.gone += usize::from(accusation.is_gone);
            let lasts_from = *since + ACCUSED_BY_OTHERS;
            if now >= lasts_from {
                others.lasting += 1;
            } else {
                others.lasts_from =
                    Some(others.lasts_from.map_or(lasts_from, |at| at.min(lasts_from)));
            }
        }
        others
    }
}

impl FailureDetector {
    /// Creates a detector that knows no node.
    pub fn new(now: Instant) -> Self {
        let defaults = ClusterSettings::default();
        Self {
            pause: defaults.suspect_after,
            dead_after_suspect: defaults.dead_after,
            subjects: BTreeMap::new(),
            accusations_by: BTreeMap::new(),
            factor: 1,
            distrusts_until: now,
            deadline: Instant(u64::MAX),
        }
    }

    /// Takes the limits from the settings. They count from the next update of the verdicts on.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        (self.pause, self.dead_after_suspect) = (settings.suspect_after, settings.dead_after);
    }

    /// Starts to watch `node` with this incarnation and forgets what was known of an earlier one.
    pub fn add(&mut self, now: Instant, node: NodeId, incarnation: u64) {
        self.subjects.insert(node, Subject::new(now, incarnation));
        self.accusations_by.remove(&node);
    }

    /// Stops watching `node` and drops its accusations.
    pub fn remove(&mut self, node: NodeId) {
        self.subjects.remove(&node);
        self.accusations_by.remove(&node);
    }

    /// Latest proven process of `node`; boot 0 if none is proven.
    pub fn process(&self, node: NodeId) -> Option<ProcessId> {
        self.subjects.get(&node).map(|subject| subject.process)
    }

    /// Highest heartbeat of that process.
    pub fn heartbeat(&self, node: NodeId) -> u64 {
        self.subjects.get(&node).map_or(0, |subject| subject.heartbeat)
    }

    /// When its heartbeat last rose here. `None`: never, or the node is not known.
    pub fn heard_at(&self, node: NodeId) -> Option<Instant> {
        self.subjects.get(&node)?.heard_at
    }

    /// What this node believes about `node`. An unknown node is suspect.
    pub fn verdict(&self, node: NodeId) -> Verdict {
        self.subjects.get(&node).map_or(Verdict::Suspect, |subject| subject.verdict)
    }

    /// Records that a later boot of `node` is proven. If an earlier boot was known, the node has
    /// restarted; otherwise this may be old information.
    pub fn restarted(&mut self, now: Instant, node: NodeId, boot: u64) {
        let Some(subject) =
            self.subjects.get_mut(&node).filter(|subject| subject.process.boot < boot)
        else {
            return;
        };
        let has_restarted = subject.process.boot > 0;
        *subject = Subject {
            process: ProcessId { boot, ..subject.process },
            heard_at: if has_restarted { None } else { subject.heard_at },
            silent_since: subject.silent_since,
            mean: subject.mean,
            deviation: subject.deviation,
            verdict: subject.verdict,
            ..Subject::new(now, subject.process.incarnation)
        };
        if has_restarted {
            subject.record_arrival(now);
        }
    }

    /// Handles a `heartbeat` of `node`. Returns whether it rose while any node doubted that
    /// one: then the others must know at once.
    ///
    /// Heartbeats carry no signature, so a lying relay can keep a dead node looking alive for as
    /// long as it lies. It cannot make a running node look dead. A heartbeat from the node itself
    /// always counts, and forwarded ones may exceed it only by a plausible amount. Before the node
    /// itself was heard in its current boot, only forwarded heartbeats are available.
    pub fn heartbeat_received(
        &mut self,
        now: Instant,
        node: NodeId,
        process: ProcessId,
        heartbeat: u64,
        source: Source,
    ) -> bool {
        let Some(subject) =
            self.subjects.get_mut(&node).filter(|subject| subject.process == process)
        else {
            return false;
        };
        // A relay that knows no heartbeat forwards 0, which says nothing.
        if source == Source::Another && !subject.accept_forwarded(now, heartbeat) {
            return false;
        }
        let is_late = match (subject.gone, subject.verdict) {
            (Some(gone), _) => heartbeat <= gone.saturating_add(GONE_SLACK),
            (None, Verdict::Dead) => {
                source == Source::Another
                    && heartbeat <= subject.dead_at.saturating_add(SILENT_SLACK)
            }
            _ => false,
        };
        let was_doubted = subject.verdict != Verdict::Alive || subject.is_accused;
        if is_late {
            subject.heartbeat = subject.heartbeat.max(heartbeat);
            return false;
        }
        subject.heartbeat = heartbeat;
        if source == Source::Itself {
            (subject.reference, subject.was_heard_itself) = (Some((heartbeat, now)), true);
        }
        subject.record_arrival(now);
        was_doubted
            || self.accusations_by.values().flatten().any(|(accusation, _)| accusation.node == node)
    }

    /// Records this node's own evidence that the process of `node` ended: its host refuses
    /// connections.
    pub fn process_ended(&mut self, node: NodeId) {
        if let Some(subject) = self.subjects.get_mut(&node) {
            subject.gone.get_or_insert(subject.heartbeat);
        }
    }

    /// Replaces all accusations of `accuser`. Their signature was checked before.
    pub fn set_accusations(&mut self, now: Instant, accuser: NodeId, accused: &[Accusation]) {
        let before = self.accusations_by.remove(&accuser).unwrap_or_default();
        let since = |accusation: &Accusation| {
            let is_same = |(old, _): &&(Accusation, Instant)| {
                old.node == accusation.node
                    && old.process == accusation.process
                    && accusation.heartbeat.abs_diff(old.heartbeat) <= SILENT_SLACK
            };
            before.iter().find(is_same).map_or(now, |(_, since)| *since)
        };
        if !accused.is_empty() {
            let accused = accused.iter().map(|accusation| (*accusation, since(accusation)));
            self.accusations_by.insert(accuser, accused.collect());
        }
    }

    /// Records that this node itself was stalled. What it missed meanwhile says nothing about
    /// others: every silence starts anew, and the timeouts are longer for a while.
    pub fn stalled(&mut self, now: Instant) {
        for subject in self.subjects.values_mut().filter(|subject| subject.verdict != Verdict::Dead)
        {
            subject.silent_since = now;
        }
        let factor = if now < self.distrusts_until { self.factor * 2 } else { STALLED_FACTOR };
        self.distrust(now, factor.min(STALLED_FACTOR_MAX));
    }

    fn deviations(&self) -> u32 {
        if self.subjects.len() < MANY_NODES { DEVIATIONS } else { 2 * DEVIATIONS }
    }

    fn distrust(&mut self, now: Instant, factor: u32) {
        self.factor = factor;
        self.distrusts_until = now + SELF_DISTRUST;
    }

    /// Updates all verdicts. Returns whether one changed. Cost: O(nodes), and O(nodes x
    /// accusations) while there are any.
    pub fn update_verdicts(&mut self, now: Instant) -> bool {
        if now >= self.distrusts_until {
            self.factor = 1;
        }
        if self.is_isolated(now) {
            self.distrust(now, self.factor.max(ISOLATED_FACTOR));
        }
        self.deadline = if self.factor > 1 { self.distrusts_until } else { Instant(u64::MAX) };
        let (factor, deviations) = (self.factor, self.deviations());
        let living =
            self.subjects.values().filter(|subject| subject.verdict != Verdict::Dead).count();
        // No other living node could confirm an accusation.
        let is_alone = living <= 1;
        let accusers =
            self.accusations_by.iter().filter(|(by, _)| self.verdict(**by) != Verdict::Dead);
        let accusers: Vec<(NodeId, &[(Accusation, Instant)])> =
            accusers.map(|(by, accusations)| (*by, accusations.as_slice())).collect();
        let mut has_changed = false;
        for (node, subject) in &mut self.subjects {
            let suspect_after = subject.suspect_after(self.pause, deviations) * factor;
            let dead_after =
                suspect_after + self.dead_after_suspect * factor * if is_alone { 2 } else { 1 };
            let timeouts = Timeouts { suspect_after, dead_after };
            subject.update_accusation(now, suspect_after);
            if subject.verdict == Verdict::Dead {
                continue;
            }
            let others = OtherAccusers::of(now, *node, subject, &accusers);
            let verdict = subject.next_verdict(now, timeouts, is_alone, &others);
            let deadlines = [suspect_after, dead_after].map(|after| subject.silent_since + after);
            let deadlines = deadlines.into_iter().filter(|at| *at > now).chain(others.lasts_from);
            self.deadline = deadlines.fold(self.deadline, Instant::min);
            has_changed |= verdict != subject.verdict;
            subject.verdict = verdict;
            if verdict == Verdict::Dead {
                subject.dead_at = subject.heartbeat;
            }
        }
        has_changed
    }

    /// Whether more than half of the reachable nodes are silent at once. Then this node is more
    /// likely cut off than the others are down. It is noticed before the first of them becomes
    /// suspect. With two other nodes both must be silent, because one may be missed briefly while
    /// the other crashed. With one other node no conclusion is possible.
    fn is_isolated(&self, now: Instant) -> bool {
        let counts =
            |subject: &&Subject| subject.verdict != Verdict::Dead && subject.gone.is_none();
        let all = self.subjects.values().filter(counts).count();
        let tenths = if all > 2 { 7 } else { 10 };
        let is_silent = |subject: &&Subject| {
            now.since(subject.silent_since)
                >= subject.suspect_after(self.pause, self.deviations()) * tenths / 10
        };
        let silent = self.subjects.values().filter(counts).filter(is_silent).count();
        all >= 2 && silent * 2 > all
    }

    /// Nodes that this one accuses, as of the last verdicts.
    pub fn accusations(&self) -> Vec<Accusation> {
        let accused = self.subjects.iter().filter(|(_, subject)| subject.is_accused);
        let accusations = accused.map(|(node, subject)| Accusation {
            node: *node,
            process: subject.process,
            heartbeat: subject.gone.unwrap_or(subject.heartbeat),
            is_gone: subject.gone.is_some(),
        });
        accusations.take(ACCUSED_MAX).collect()
    }

    /// When a verdict can change although nothing is heard.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Factor on all timeouts; above 1 this node distrusts itself.
    pub fn factor(&self) -> u32 {
        self.factor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const X: NodeId = NodeId(9);
    const PROCESS: ProcessId = ProcessId { incarnation: 1, boot: 1 };

    const fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    /// Three other nodes and X, all heard until 1.0 s.
    fn detector() -> FailureDetector {
        let mut detector = FailureDetector::new(at(0));
        for node in [NodeId(1), NodeId(2), NodeId(3), X] {
            detector.add(at(0), node, 1);
            detector.restarted(at(0), node, 1);
        }
        for heartbeat in 1..=10 {
            heartbeat_all_except(&mut detector, NodeId(0), heartbeat * 100);
        }
        detector
    }

    fn heartbeat_all_except(detector: &mut FailureDetector, silent: NodeId, millis: u64) {
        for node in [NodeId(1), NodeId(2), NodeId(3), X] {
            if node != silent {
                detector.heartbeat_received(
                    at(millis),
                    node,
                    PROCESS,
                    millis / 100,
                    Source::Itself,
                );
            }
        }
        detector.update_verdicts(at(millis));
    }

    /// X is silent from 1.0 s until `millis`; the others are heard.
    fn silent_until(detector: &mut FailureDetector, millis: u64) {
        for at in 11..=millis / 100 {
            heartbeat_all_except(detector, X, at * 100);
        }
    }

    fn accusation(heartbeat: u64, is_gone: bool) -> Accusation {
        Accusation { node: X, process: PROCESS, heartbeat, is_gone }
    }

    #[test]
    fn silence_makes_a_node_suspect_and_only_a_second_observer_makes_it_dead() {
        let mut detector = detector();
        silent_until(&mut detector, 1_400);
        assert_eq!((detector.verdict(X), detector.accusations()), (Verdict::Alive, vec![]));
        silent_until(&mut detector, 1_800);
        assert_eq!(
            (detector.verdict(X), detector.accusations()),
            (Verdict::Suspect, vec![accusation(10, false)])
        );
        silent_until(&mut detector, 20_000);
        assert_eq!(detector.verdict(X), Verdict::Suspect);
        detector.set_accusations(at(20_000), NodeId(1), &[accusation(10, false)]);
        assert!(detector.update_verdicts(at(20_000)));
        assert_eq!(detector.verdict(X), Verdict::Dead);
        assert!(detector.heartbeat_received(at(20_100), X, PROCESS, 13, Source::Another));
        assert_eq!((detector.verdict(X), detector.accusations()), (Verdict::Alive, vec![]));
    }

    #[test]
    fn a_process_end_seen_by_two_observers_or_by_one_plus_silence_at_another_means_dead_at_once() {
        let mut two = detector();
        two.process_ended(X);
        two.update_verdicts(at(1_010));
        assert_eq!(two.verdict(X), Verdict::Suspect);
        two.set_accusations(at(1_010), NodeId(1), &[accusation(11, true)]);
        two.update_verdicts(at(1_010));
        assert_eq!(two.verdict(X), Verdict::Dead);
        let mut by_others = detector();
        by_others.set_accusations(at(1_010), NodeId(1), &[accusation(10, true)]);
        by_others.update_verdicts(at(1_010));
        assert_eq!(by_others.verdict(X), Verdict::Alive, "one liar");
        by_others.set_accusations(at(1_020), NodeId(2), &[accusation(10, false)]);
        by_others.update_verdicts(at(1_020));
        assert_eq!(by_others.verdict(X), Verdict::Dead);
    }

    #[test]
    fn only_heartbeats_after_the_last_ones_of_an_ended_process_make_the_node_alive() {
        let mut detector = detector();
        detector.process_ended(X);
        detector.set_accusations(at(1_010), NodeId(1), &[accusation(10, true)]);
        detector.update_verdicts(at(1_010));
        assert!(!detector.heartbeat_received(at(1_015), X, PROCESS, 11, Source::Another));
        assert_eq!(detector.verdict(X), Verdict::Dead);
        assert!(detector.heartbeat_received(at(1_500), X, PROCESS, 14, Source::Another));
        assert_eq!(detector.verdict(X), Verdict::Alive);
        detector.update_verdicts(at(1_500));
        assert_eq!(detector.verdict(X), Verdict::Alive, "refuted");
    }

    /// Each late heartbeat was taken for the last one of the dead node and raised the reference for
    /// the next. A node that restarted during a partition then considered a running node dead until
    /// that one refuted it.
    #[test]
    fn heartbeats_that_arrive_one_by_one_make_a_dead_node_alive_again() {
        let mut detector = detector();
        silent_until(&mut detector, 2_500);
        detector.set_accusations(at(2_500), NodeId(1), &[accusation(10, false)]);
        detector.update_verdicts(at(2_500));
        assert_eq!(detector.verdict(X), Verdict::Dead);
        for heartbeat in 11..=12 {
            detector.heartbeat_received(
                at(2_000 + heartbeat * 100),
                X,
                PROCESS,
                heartbeat,
                Source::Another,
            );
            assert_eq!(detector.verdict(X), Verdict::Dead, "perhaps its last ones");
        }
        assert!(detector.heartbeat_received(at(3_300), X, PROCESS, 13, Source::Another));
        assert_eq!(detector.verdict(X), Verdict::Alive);
        // The same when the first known heartbeat is read after the verdict.
        let mut fresh = FailureDetector::new(at(0));
        for node in [NodeId(1), NodeId(2), X] {
            fresh.add(at(0), node, 1);
        }
        for millis in (100..=6_000).step_by(100) {
            for node in [NodeId(1), NodeId(2)] {
                fresh.restarted(at(millis), node, 1);
                fresh.heartbeat_received(at(millis), node, PROCESS, millis / 100, Source::Itself);
            }
            let accused = Accusation {
                process: ProcessId { incarnation: 1, boot: 0 },
                ..accusation(0, false)
            };
            fresh.set_accusations(at(millis), NodeId(1), &[accused]);
            fresh.update_verdicts(at(millis));
        }
        assert_eq!(fresh.verdict(X), Verdict::Dead, "never heard");
        fresh.restarted(at(6_000), X, 1);
        for heartbeat in 500..=503 {
            fresh.heartbeat_received(
                at(6_000 + (heartbeat - 499) * 100),
                X,
                PROCESS,
                heartbeat,
                Source::Another,
            );
        }
        assert_eq!(fresh.verdict(X), Verdict::Alive);
    }

    /// Nodes that had just started forwarded heartbeat 0 of a node that was cut off. Measured by
    /// that reference its real heartbeat was implausibly high, and a running node was considered
    /// dead for ten seconds.
    #[test]
    fn a_forwarded_heartbeat_of_zero_does_not_count_as_a_heartbeat() {
        let mut detector = detector();
        detector.add(at(1_000), X, 1);
        detector.restarted(at(1_000), X, 1);
        assert!(!detector.heartbeat_received(at(1_100), X, PROCESS, 0, Source::Another));
        assert!(
            !detector.heartbeat_received(at(1_200), X, PROCESS, 478, Source::Another),
            "the first one"
        );
        detector.heartbeat_received(at(1_300), X, PROCESS, 479, Source::Another);
        assert_eq!((detector.heartbeat(X), detector.heard_at(X)), (479, Some(at(1_300))));
    }

    #[test]
    fn a_later_boot_makes_a_dead_node_alive_again() {
        let mut detector = detector();
        silent_until(&mut detector, 3_000);
        detector.set_accusations(at(3_000), NodeId(1), &[accusation(10, false)]);
        detector.update_verdicts(at(3_000));
        assert_eq!(detector.verdict(X), Verdict::Dead);
        detector.restarted(at(3_000), X, 2);
        detector.update_verdicts(at(3_000));
        assert_eq!((detector.verdict(X), detector.heartbeat(X)), (Verdict::Alive, 0));
        assert!(
            !detector.heartbeat_received(at(3_100), X, PROCESS, 99, Source::Itself),
            "of the earlier process"
        );
    }

    #[test]
    fn a_forwarded_heartbeat_must_be_plausible() {
        let mut detector = detector();
        assert!(!detector.heartbeat_received(at(1_000), X, PROCESS, 1 << 40, Source::Another));
        assert_eq!(detector.heartbeat(X), 10);
        detector.heartbeat_received(at(1_000), X, PROCESS, 70, Source::Another);
        assert_eq!(detector.heartbeat(X), 70);
        detector.heartbeat_received(at(1_100), X, PROCESS, 11, Source::Itself);
        assert_eq!(
            (detector.heartbeat(X), detector.heard_at(X)),
            (11, Some(at(1_100))),
            "its own heartbeat counts"
        );
    }

    #[test]
    fn the_first_forwarded_heartbeat_does_not_show_that_a_node_is_alive() {
        let mut detector = FailureDetector::new(at(0));
        detector.add(at(0), X, 1);
        detector.restarted(at(10), X, 1);
        detector.heartbeat_received(at(20), X, PROCESS, 500, Source::Another);
        assert_eq!((detector.heartbeat(X), detector.heard_at(X)), (500, None));
        detector.heartbeat_received(at(30), X, PROCESS, 501, Source::Another);
        assert_eq!(detector.heard_at(X), Some(at(30)));
    }

    /// A node restarted while another had been cut off for long. It first received a heartbeat of
    /// that one which was 25 s old, then the current one, which seemed implausibly high. It
    /// considered a running node dead for seconds.
    #[test]
    fn an_outdated_first_heartbeat_does_not_make_the_current_one_implausible() {
        let mut fresh = FailureDetector::new(at(0));
        fresh.add(at(0), X, 1);
        fresh.restarted(at(0), X, 1);
        for (millis, heartbeat) in [(10, 261), (500, 518), (600, 519)] {
            fresh.heartbeat_received(at(millis), X, PROCESS, heartbeat, Source::Another);
        }
        assert_eq!((fresh.heartbeat(X), fresh.heard_at(X)), (519, Some(at(600))));
        fresh.heartbeat_received(at(700), X, PROCESS, 1 << 40, Source::Another);
        assert_eq!(fresh.heartbeat(X), 519, "one that rises is not given up for another");
        // The same for a node that was heard before: an old forwarded heartbeat does not shorten
        // the time since.
        let mut detector = detector();
        detector.heartbeat_received(at(26_000), X, PROCESS, 49, Source::Another);
        detector.heartbeat_received(at(26_100), X, PROCESS, 261, Source::Another);
        assert_eq!((detector.heartbeat(X), detector.heard_at(X)), (261, Some(at(26_100))));
        detector.heartbeat_received(at(60_000), X, PROCESS, 1 << 40, Source::Another);
        assert_eq!(detector.heartbeat(X), 261, "however long it was silent");
    }

    #[test]
    fn old_heartbeats_of_an_ended_process_do_not_make_it_alive_when_none_was_known() {
        let mut fresh = FailureDetector::new(at(0));
        fresh.add(at(0), X, 1);
        fresh.restarted(at(0), X, 1);
        fresh.process_ended(X);
        for heartbeat in 261..=264 {
            fresh.heartbeat_received(at(heartbeat), X, PROCESS, heartbeat, Source::Another);
            assert_eq!(fresh.heard_at(X), None, "{heartbeat}: perhaps its last ones");
        }
        fresh.heartbeat_received(at(265), X, PROCESS, 265, Source::Another);
        assert_eq!(fresh.heard_at(X), Some(at(265)));
    }

    #[test]
    fn a_stalled_node_accepts_the_accusations_of_two_others_after_a_second() {
        let mut detector = detector();
        for accuser in [NodeId(1), NodeId(2)] {
            detector.set_accusations(at(1_000), accuser, &[accusation(10, false)]);
        }
        detector.stalled(at(1_900));
        detector.update_verdicts(at(1_900));
        assert_eq!((detector.verdict(X), detector.factor()), (Verdict::Suspect, 2));
        assert_eq!(detector.deadline(), at(2_000));
        heartbeat_all_except(&mut detector, X, 2_000);
        assert_eq!(detector.verdict(X), Verdict::Dead);
        assert_eq!(detector.accusations(), []);
    }

    #[test]
    fn a_node_that_hears_few_others_withdraws_its_accusations() {
        let mut detector = detector();
        silent_until(&mut detector, 1_800);
        assert_eq!(detector.accusations().len(), 1);
        for millis in (1_900..3_000).step_by(100) {
            detector.heartbeat_received(
                at(millis),
                NodeId(1),
                PROCESS,
                millis / 100,
                Source::Itself,
            );
            detector.update_verdicts(at(millis));
        }
        assert_eq!((detector.factor(), detector.accusations()), (ISOLATED_FACTOR, vec![]));
    }

    #[test]
    fn lossy_paths_lengthen_the_timeout() {
        let mut steady = Subject::new(at(0), 1);
        let mut lossy = Subject::new(at(0), 1);
        for n in 0..200 {
            steady.sample(Duration::from_millis(98 + n % 5));
            lossy.sample(Duration::from_millis(if n % 3 == 0 { 200 } else { 100 }));
        }
        steady.heard_at = Some(at(0));
        lossy.heard_at = Some(at(0));
        assert!(steady.suspect_after(PAUSE, 4) < Duration::from_millis(520));
        assert!(lossy.suspect_after(PAUSE, 4) > Duration::from_millis(650));
    }
}
