//! This node's own measurements of its links: silence, round trip, recent failures, and throughput
//! where it is low.
//!
//! A link is a connection with a neighbour. It is *quiet* when nothing has arrived for longer than
//! usual. It is *silent* when its other end was heard elsewhere meanwhile. Then the link is at
//! fault and not the node, and packets take another path.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::{id::NodeId, time::Instant};

use crate::{
    smoothing::{Peak, Penalty},
    tick,
};

/// Time between two probes of a link. The first interval may be shorter, because probes follow the
/// node's ticks.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two probes of a link on which nothing is heard, or was not until a moment ago.
const PROBE_INTERVAL_QUIET: Duration = Duration::from_millis(50);
/// Silence after which a link is probed at once.
const PROBE_AFTER: Duration = Duration::from_millis(150);
/// Shortest silence after which a link counts as quiet.
const QUIET_MIN: Duration = Duration::from_millis(250);
/// Longest gap that counts as delay and not as a fault. The timeout of a link is twice its longest
/// such gap.
const LATE_MAX: Duration = Duration::from_millis(600);
/// Each arrival after the longest gap reduces it by one part of this many.
const GAP_DECAY: u64 = 128;
/// How much later than the last arrival over a link its other end must have been heard over other
/// paths before the link counts as silent.
const HEARD_ELSEWHERE_AFTER: Duration = Duration::from_millis(200);
/// Consecutive answers after which a silent link is used again.
const ANSWERS_TO_RETURN: u32 = 3;
/// If a poll of the links is this late, the node itself was stalled, and silence means nothing.
const STALL: Duration = Duration::from_millis(150);
/// Assumed round trip before the first response, in microseconds.
const RTT_UNKNOWN_US: u32 = 1_000;
/// A link with less throughput, in bytes per second, is narrow. Above it other things limit the
/// throughput, mostly a busy node.
const NARROW_BYTES: u64 = 4 << 20;
/// Typical burst under load, in bytes. The time that a narrow link needs for it is added to the
/// latency of every message.
const BURST_BYTES: u64 = 16 << 10;
/// Time after which a narrow link is assumed to have twice the throughput. Little is sent over an
/// avoided link, so no measurement would ever show an improvement.
const THROUGHPUT_DOUBLES_AFTER: Duration = Duration::from_secs(10);
/// Longest assumed time for a burst, in microseconds. A worse link is quiet, or nearly so.
const BURST_US_MAX: u64 = 500_000;
/// A round trip that is this much longer than the shortest of its link shows a queue, in
/// microseconds.
const QUEUE_US: u32 = 20_000;
/// For how long the uplink counts as full after the last sign of it.
const FULL_FOR: Duration = Duration::from_secs(5);
/// Silence of a link that a full uplink explains: TCP repeats a dropped packet after 200 ms, then
/// doubles that pause.
const SILENCE_WHILE_FULL: Duration = Duration::from_millis(1_500);

/// A link has a delay again and again if this many of the last so many seconds had it.
const RECURRING_SECONDS: (usize, usize) = (6, 30);

/// Whether a link carries packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// There is no connection.
    Closed,
    /// There is a connection, and packets may use it.
    Working,
    /// The connection carries nothing although its other end is alive.
    Silent {
        /// Answers to probes that it has carried without a stop, since it became silent.
        responses: u32,
    },
}

/// One link, or what is remembered of it while it is closed.
#[derive(Debug)]
pub struct Link {
    /// Number of the connection; rises with every new one.
    pub session: u32,
    /// Whether it carries packets.
    pub state: LinkState,
    /// When the connection was made.
    pub opened_at: Instant,
    /// When something last arrived over it.
    pub heard_at: Instant,
    /// When something arrived after the latest unusual silence.
    resumed_at: Instant,
    rtt: Peak,
    /// Shortest round trip of this connection, in microseconds.
    rtt_min_us: Option<u32>,
    /// The last seconds with a response, and the longest round trip of each in microseconds.
    longest_rtts: VecDeque<(u64, u32)>,
    /// Longest recent gap that ended by itself, in microseconds; forgotten within half a minute.
    gap_us: u64,
    next_probe: Instant,
    /// Probes sent since something last arrived.
    unanswered: u32,
    /// Throughput in bytes per second, as a power of two, and when it was measured; only of a
    /// narrow link.
    throughput: Option<(u32, Instant)>,
    /// Penalty for recent failures.
    pub failures: Penalty,
}

impl Link {
    fn new(now: Instant) -> Self {
        Self {
            session: 0,
            state: LinkState::Closed,
            opened_at: now,
            heard_at: now,
            resumed_at: now,
            rtt: Peak::default(),
            rtt_min_us: None,
            longest_rtts: VecDeque::new(),
            gap_us: 0,
            next_probe: now,
            unanswered: 0,
            throughput: None,
            failures: Penalty::default(),
        }
    }

    /// Whether there is a connection.
    pub fn is_open(&self) -> bool {
        self.state != LinkState::Closed
    }

    /// Whether packets may use it.
    pub fn is_usable(&self) -> bool {
        self.state == LinkState::Working
    }

    /// Whether the connection carries nothing although its other end is alive.
    pub fn is_silent(&self) -> bool {
        matches!(self.state, LinkState::Silent { .. })
    }

    /// Smoothed round trip in microseconds.
    pub fn rtt_us(&self) -> u32 {
        self.rtt.value().map_or(RTT_UNKNOWN_US, |us| us.min(u64::from(u32::MAX)) as u32)
    }

    fn record_rtt(&mut self, now: Instant, us: u32) {
        let second = now.since(Instant(0)).as_secs();
        match self.longest_rtts.front_mut() {
            Some((latest, longest_us)) if *latest == second => *longest_us = us.max(*longest_us),
            _ => {
                self.longest_rtts.truncate(RECURRING_SECONDS.1 - 1);
                self.longest_rtts.push_front((second, us));
            }
        }
    }

    /// By how many microseconds single probes are later than usual, again and again. Smoothing
    /// hides that from [`Link::rtt_us`].
    pub fn recurring_delay_us(&self) -> u32 {
        let mut all = Vec::from_iter(self.longest_rtts.iter().map(|(_, us)| *us));
        all.sort_unstable();
        let us = all.iter().nth_back(RECURRING_SECONDS.0 - 1);
        us.map_or(0, |us| us.saturating_sub(self.rtt_us()))
    }

    /// Minimum throughput of a narrow link, in bytes per second.
    pub fn narrow_bytes(&self, now: Instant) -> Option<u64> {
        let (class, at) = self.throughput?;
        let doubled = now.since(at).as_secs() / THROUGHPUT_DOUBLES_AFTER.as_secs();
        let bytes = 1u64.checked_shl(class.saturating_add(doubled.min(64) as u32))?;
        (bytes < NARROW_BYTES).then_some(bytes)
    }

    /// Expected round trip of a message under load, in microseconds: that of a probe, plus the time
    /// for a burst on a narrow link.
    pub fn message_rtt_us(&self, now: Instant) -> u32 {
        let burst_us = |bytes: u64| (BURST_BYTES * 1_000_000 / bytes).min(BURST_US_MAX) as u32;
        self.rtt_us().saturating_add(2 * self.narrow_bytes(now).map_or(0, burst_us))
    }

    /// Whether its throughput was low a moment ago, while data waited for it.
    fn is_backed_up(&self, now: Instant) -> bool {
        self.throughput.is_some_and(|(_, at)| now.since(at) < FULL_FOR)
    }

    /// Whether its packets wait in a queue somewhere.
    fn is_queued(&self, now: Instant) -> bool {
        let limit_us = self.rtt_min_us.map(|us| us.saturating_add(QUEUE_US));
        self.is_backed_up(now) || limit_us.is_some_and(|us| self.rtt_us() >= us)
    }

    /// Longest silence that is still usual.
    fn timeout(&self) -> Duration {
        Duration::from_micros(2 * self.gap_us).max(QUIET_MIN)
    }

    /// Records that something arrived. Gaps long enough to be faults do not change what is usual.
    fn record_arrival(&mut self, now: Instant) {
        let gap = now.since(self.heard_at);
        self.heard_at = now;
        if gap > self.timeout() {
            self.resumed_at = now;
        }
        // A gap without an open probe says nothing.
        if self.unanswered > 0 && gap <= LATE_MAX {
            self.gap_us =
                (self.gap_us - self.gap_us.div_ceil(GAP_DECAY)).max(gap.as_micros() as u64);
        }
    }

    /// Whether more than one probe is unanswered.
    pub fn is_unanswered(&self) -> bool {
        self.unanswered > 1
    }

    /// Whether nothing has arrived for unusually long, although the other end was probed.
    pub fn is_quiet(&self, now: Instant) -> bool {
        self.is_open() && self.is_unanswered() && now.since(self.heard_at) > self.timeout()
    }

    /// Whether to probe the other end now. Plans the next probe.
    fn poll_probe(&mut self, now: Instant, me: NodeId) -> bool {
        let is_late = now.since(self.heard_at) >= PROBE_AFTER;
        let is_due =
            self.next_probe <= now || (is_late && self.next_probe > now + PROBE_INTERVAL_QUIET);
        if is_due {
            // A silent link must answer probes before it is used again.
            self.next_probe = if is_late || self.is_silent() {
                now + PROBE_INTERVAL_QUIET
            } else {
                tick::after(me, now + PROBE_INTERVAL / 2)
            };
            self.unanswered += 1;
        }
        is_due
    }

    /// Decides whether an open link is silent. Returns whether that changed.
    ///
    /// * `heard_at`: when its other end was last heard over any path.
    fn update_state(&mut self, now: Instant, heard_at: impl Fn() -> Option<Instant>) -> bool {
        let is_heard_elsewhere =
            || heard_at().is_some_and(|at| at >= self.heard_at + HEARD_ELSEWHERE_AFTER);
        match self.state {
            LinkState::Silent { responses } if responses >= ANSWERS_TO_RETURN => {
                self.state = LinkState::Working;
                true
            }
            LinkState::Working if self.is_quiet(now) && is_heard_elsewhere() => {
                self.state = LinkState::Silent { responses: 0 };
                self.failures.add(now);
                true
            }
            _ => false,
        }
    }
}

/// All links of this node.
#[derive(Debug)]
pub struct Links {
    me: NodeId,
    links: BTreeMap<NodeId, Link>,
    polled_at: Instant,
    /// Until when the uplink of this node counts as full.
    full_until: Instant,
}

impl Links {
    /// Creates the state of a node that has just started.
    pub fn new(me: NodeId, now: Instant) -> Self {
        Self { me, links: BTreeMap::new(), polled_at: now, full_until: now }
    }

    /// All links, including closed ones.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Link)> {
        self.links.iter().map(|(node, link)| (*node, link))
    }

    /// Link with a neighbour.
    pub fn get(&self, node: NodeId) -> Option<&Link> {
        self.links.get(&node)
    }

    fn open_link(&mut self, node: NodeId) -> Option<&mut Link> {
        self.links.get_mut(&node).filter(|link| link.is_open())
    }

    /// Neighbours with narrow links and their throughput in bytes per second, as of the latest
    /// poll.
    pub fn narrow(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.iter().filter_map(|(node, link)| Some((node, link.narrow_bytes(self.polled_at)?)))
    }

    /// Whether the node sends more than its own connection to the network carries: a link is backed
    /// up, and all others have a queue too.
    pub fn is_uplink_full(&self) -> bool {
        self.polled_at < self.full_until
    }

    /// Whether more has waited for a narrow link than it carries, in the last seconds.
    pub fn is_backed_up(&self) -> bool {
        self.links.values().any(|link| link.is_backed_up(self.polled_at))
    }

    /// The round trip of `link` without queues, in microseconds, if the full uplink explains its
    /// delays. A detour would leave through the same uplink, and fill that of the relay too.
    pub fn rtt_behind_full_uplink_us(&self, now: Instant, link: &Link) -> Option<u32> {
        let is_heard = link.is_open() && now.since(link.heard_at) < SILENCE_WHILE_FULL;
        link.rtt_min_us.filter(|_| self.is_uplink_full() && is_heard)
    }

    fn watch_uplink(&mut self, now: Instant) {
        let open = || self.links.values().filter(|link| link.is_open());
        if open().any(|link| link.is_backed_up(now))
            && open().count() > 1
            && open().all(|link| link.is_queued(now))
        {
            self.full_until = now + FULL_FOR;
        }
    }

    /// Records a new connection with `node`.
    pub fn opened(&mut self, now: Instant, node: NodeId) {
        let link = self.links.entry(node).or_insert_with(|| Link::new(now));
        link.session += 1;
        link.state = LinkState::Working;
        link.opened_at = now;
        link.rtt_min_us = None;
        link.heard_at = now;
        link.next_probe = now;
        link.unanswered = 0;
    }

    /// Records the end of the connection with `node`.
    pub fn closed(&mut self, now: Instant, node: NodeId) {
        let Some(link) = self.open_link(node) else { return };
        if !link.is_silent() {
            link.failures.add(now);
        }
        link.state = LinkState::Closed;
    }

    /// Forgets closed links with nodes that are not known.
    pub fn retain_known(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.links.retain(|node, link| link.is_open() || is_known(*node));
    }

    /// Records that something arrived over the link from `node`.
    pub fn packet_received(&mut self, now: Instant, node: NodeId) {
        let Some(link) = self.open_link(node) else { return };
        link.record_arrival(now);
        if !link.is_silent() {
            link.unanswered = 0;
        }
    }

    /// Records the response to a probe of `node`.
    pub fn on_probe_response(&mut self, now: Instant, node: NodeId, rtt: Duration) {
        let Some(link) = self.open_link(node) else { return };
        link.record_arrival(now);
        link.rtt.add(rtt.as_micros() as u64);
        link.record_rtt(now, rtt.as_micros().try_into().unwrap_or(u32::MAX));
        link.rtt_min_us = Some(link.rtt_us().min(link.rtt_min_us.unwrap_or(u32::MAX)));
        link.unanswered = 0;
        // Probes that were held up during the silence come back together, and prove nothing. A
        // later one counts however far it has to go.
        if let LinkState::Silent { responses } = &mut link.state
            && rtt <= now.since(link.resumed_at).max(QUIET_MIN)
        {
            *responses += 1;
        }
    }

    /// Records the throughput of a link, in bytes per second, measured while more was waiting than
    /// the link accepted at once.
    pub fn throughput_measured(&mut self, now: Instant, node: NodeId, bytes: u64) {
        if let Some(link) = self.links.get_mut(&node) {
            link.throughput = (bytes < NARROW_BYTES).then_some((bytes.max(1).ilog2(), now));
        }
    }

    /// Adds the neighbours to probe now to `probes`, and finds silent links. Returns whether a link
    /// became silent or works again.
    ///
    /// * `heard_at`: when a node was last heard over any path.
    pub fn poll(
        &mut self,
        now: Instant,
        heard_at: impl Fn(NodeId) -> Option<Instant>,
        probes: &mut Vec<NodeId>,
    ) -> bool {
        let was_stalled = now.since(self.polled_at) > PROBE_INTERVAL + STALL;
        self.polled_at = now;
        self.watch_uplink(now);
        let mut has_changed = false;
        for (node, link) in self.links.iter_mut().filter(|(_, link)| link.is_open()) {
            if was_stalled {
                link.heard_at = now;
                link.unanswered = 0;
            }
            if link.poll_probe(now, self.me) {
                probes.push(*node);
            }
            has_changed |= link.update_state(now, || heard_at(*node));
        }
        has_changed
    }

    /// When the next poll is due. `None`: there is no open link.
    pub fn next_wake(&self) -> Option<Instant> {
        let open = self.links.values().filter(|link| link.is_open());
        open.map(|link| {
            link.next_probe
                .min((link.heard_at + PROBE_AFTER).max(self.polled_at + PROBE_INTERVAL_QUIET))
        })
        .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: NodeId = NodeId(2);

    fn at(millis: u64) -> Instant {
        Instant(1_000_000_000 + millis * 1_000_000)
    }

    fn open() -> Links {
        let mut links = Links::new(NodeId(1), at(0));
        links.opened(at(0), B);
        links
    }

    #[test]
    fn a_delay_counts_if_it_comes_again_and_again() {
        let delay_us = |every: u64| {
            let mut links = open();
            for probe in 0..200 {
                let rtt = Duration::from_millis(if probe % every == 2 { 151 } else { 1 });
                links.on_probe_response(at(probe * 200), B, rtt);
            }
            links.get(B).unwrap().recurring_delay_us()
        };
        assert_eq!([5, 50].map(delay_us), [150_000, 0]);
    }

    /// Lets time pass in steps of 25 ms; `answers` decides whether a probe is answered at that
    /// time.
    fn pass(
        links: &mut Links,
        from: u64,
        to: u64,
        responses: impl Fn(u64) -> bool,
        heard_at: impl Fn(u64) -> Option<u64>,
    ) -> Vec<u64> {
        let mut changes = Vec::new();
        for now in (from..to).step_by(25) {
            let mut probes = Vec::new();
            if links.poll(at(now), |_| heard_at(now).map(at), &mut probes) {
                changes.push(now);
            }
            if probes.contains(&B) && responses(now) {
                links.on_probe_response(at(now), B, Duration::from_micros(300));
            }
        }
        changes
    }

    #[test]
    fn a_link_that_answers_is_never_silent() {
        let mut links = open();
        assert_eq!(pass(&mut links, 0, 60_000, |_| true, Some), [0; 0]);
        assert_eq!(links.get(B).unwrap().rtt_us(), 300);
    }

    #[test]
    fn a_silent_link_to_a_running_node_is_used_again_after_three_responses() {
        let mut links = open();
        let cut = |now| !(1_000..3_000).contains(&now);
        let changes = pass(&mut links, 0, 5_000, cut, Some);
        assert_eq!(changes.len(), 2, "{changes:?}");
        assert!((1_200..1_400).contains(&changes[0]), "{changes:?}");
        assert!((3_100..3_300).contains(&changes[1]), "{changes:?}");
    }

    /// Found bug: only responses within 250 ms counted, so such a link stayed silent for good.
    #[test]
    fn a_distant_link_is_used_again_but_not_for_probes_that_were_held_up() {
        for rtt_ms in [200, 275, 500, 900] {
            let (mut links, mut sent, mut changes) = (open(), Vec::new(), Vec::new());
            for now in (0..8_000).step_by(25) {
                let mut probes = Vec::new();
                changes.extend(links.poll(at(now), |_| Some(at(now)), &mut probes).then_some(now));
                sent.extend(probes.first().map(|_| now));
                let is_cut = (3_000..5_000).contains(&now);
                for then in sent.extract_if(.., |then| *then + rtt_ms <= now && !is_cut) {
                    links.on_probe_response(at(now), B, Duration::from_millis(now - then));
                }
            }
            let back = *changes.last().unwrap();
            assert!(links.get(B).unwrap().is_usable(), "{rtt_ms} ms: {changes:?}");
            assert!((5_025..5_500 + rtt_ms).contains(&back), "{rtt_ms} ms: {changes:?}");
        }
    }

    #[test]
    fn links_with_a_stalled_node_are_quiet_and_not_silent() {
        let mut links = open();
        let stops = |now: u64| now < 1_000;
        assert_eq!(pass(&mut links, 0, 4_000, stops, |now| Some(now.min(1_000))), [0; 0]);
        assert!(links.get(B).unwrap().is_quiet(at(3_990)));
    }

    #[test]
    fn a_node_does_not_take_its_own_stall_for_a_silent_link() {
        let mut links = open();
        pass(&mut links, 0, 1_000, |_| true, Some);
        assert!(!links.poll(at(3_000), |_| Some(at(3_000)), &mut Vec::new()));
        assert!(!links.get(B).unwrap().is_quiet(at(3_000)));
    }

    #[test]
    fn a_link_that_is_often_late_gets_a_longer_timeout() {
        let mut links = open();
        // Every other second nothing arrives for 400 ms, as when TCP waits before it retransmits.
        let lossy = |now: u64| now % 2_000 < 1_500 || now % 2_000 > 1_900;
        let changes = pass(&mut links, 0, 60_000, lossy, Some);
        assert!(changes.len() <= 8, "{changes:?}");
        assert!(changes.iter().all(|at| *at < 20_000), "{changes:?}");
    }

    #[test]
    fn a_narrow_link_costs_the_time_of_a_burst_and_is_tried_again_later() {
        let mut links = open();
        links.on_probe_response(at(0), B, Duration::from_micros(300));
        let trip = |links: &Links, now| links.get(B).unwrap().message_rtt_us(at(now));
        links.throughput_measured(at(0), B, 50 << 20);
        assert_eq!(trip(&links, 0), 300, "this one is not narrow");
        links.throughput_measured(at(0), B, 1_100_000);
        assert_eq!(trip(&links, 0), 300 + 2 * 15_625);
        assert_eq!(trip(&links, 10_000), 300 + 2 * 7_812);
        assert_eq!(trip(&links, 20_000), 300, "it was narrow long ago");
        links.throughput_measured(at(20_000), B, 0);
        assert_eq!(trip(&links, 20_000), 300 + 2 * 500_000);
        assert_eq!(trip(&links, 20_000_000), 300);
        links.throughput_measured(at(20_000), B, 5 << 20);
        assert_eq!(trip(&links, 20_000), 300);
    }

    #[test]
    fn the_uplink_is_full_if_one_link_is_backed_up_and_the_others_have_a_queue() {
        let rtt_of_b = |is_backed_up: bool, other_ms: u64| {
            let (mut links, other) = (open(), NodeId(3));
            links.opened(at(0), other);
            for (millis, rtts_ms) in [(0, [1, 1]), (100, [300, other_ms]), (200, [300, other_ms])] {
                for (node, ms) in [B, other].into_iter().zip(rtts_ms) {
                    links.on_probe_response(at(millis), node, Duration::from_millis(ms));
                }
            }
            links.throughput_measured(at(200), B, if is_backed_up { 1 << 20 } else { 50 << 20 });
            links.poll(at(200), |_| None, &mut Vec::new());
            [200, 2_000].map(|now| links.rtt_behind_full_uplink_us(at(now), links.get(B).unwrap()))
        };
        assert_eq!(
            rtt_of_b(true, 50),
            [Some(1_000), None],
            "a long silence is a fault of the link"
        );
        assert_eq!([rtt_of_b(true, 5), rtt_of_b(false, 50)], [[None; 2]; 2]);
    }

    #[test]
    fn the_end_of_a_connection_counts_as_one_failure_of_its_link() {
        let mut links = open();
        links.closed(at(10), B);
        links.closed(at(20), B);
        assert_eq!(links.get(B).unwrap().failures.at(at(20)), 1_000, "and not twice");
        links.opened(at(30), B);
        assert_eq!(links.get(B).unwrap().session, 2);
        links.retain_known(|_| false);
        assert!(links.get(B).is_some(), "it is open");
        links.closed(at(40), B);
        links.retain_known(|_| false);
        assert!(links.get(B).is_none());
    }
}
