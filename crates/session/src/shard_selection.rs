//! Chooses a shard for messages that any shard may take.
//!
//! The choice affects only speed: a message never changes its shard afterwards. The cost of a shard
//! is its response time as this session measured it, or the age of the oldest waiting message. The
//! higher value counts. The session therefore avoids a shard whose leader stops responding before
//! its first response is late.
//!
//! The estimate rises quickly and falls slowly. An avoided shard still gets single messages as
//! probes. They are rarer the higher its cost is.
//!
//! Source of the cost: "peak EWMA", as in the load balancers of Finagle and Linkerd.

use std::{ops::RangeInclusive, time::Duration};

use swarmmq_protocol::{
    id::ShardId, policy::Policy, shard_set::ShardSet, split_mix::mix, time::Instant,
};

/// Messages to one shard before the next shard is chosen. Messages that are sent together are
/// stored together.
const RUN: u32 = 32;
/// Shortest time at one shard. A session that sends faster than [`RUN`] in this time stays for more
/// messages, up to [`RUN_MAX`].
const RUN_TIME: Duration = Duration::from_millis(2);
/// Most consecutive messages to one shard.
const RUN_MAX: u32 = 256;
/// A shard counts as equally good if its cost exceeds the best one by at most a fifth...
const SAME_SHARE: u64 = 5;
/// ...or by at most this, in microseconds. Smaller differences are noise.
const SAME_US: u64 = 1_000;
/// When two shards are drawn at random, shards whose cost exceeds the best one by this factor are
/// excluded.
const OUTLIER_FACTOR: u64 = 4;
/// Time after which the old estimate and one new, better sample have equal weight.
const MEMORY_US: u64 = 2_000_000;
/// Interval between probes of an avoided shard, as a multiple of its cost...
const PROBE_FACTOR: u64 = 10;
/// ...within these limits, in microseconds.
const PROBE_US: RangeInclusive<u64> = 100_000..=10_000_000;

/// At most one in this many messages is a probe, for all avoided shards together. Fewer than 1 % of
/// messages are slow because of probes...
const PROBE_SHARE: u32 = 250;
/// ...but a session that sends little may still probe after this time.
const PROBE_PAUSE: Duration = Duration::from_secs(10);

/// Messages of a session that wait in one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    /// Number of messages.
    pub(super) messages: usize,
    /// When the first of them was submitted.
    pub(super) since: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ShardStats {
    /// Estimated response time, in microseconds. `None`: not known yet.
    response_us: Option<u64>,
    sampled_at: Instant,
    probe_at: Instant,
}

impl ShardStats {
    fn add_sample(&mut self, now: Instant, sample_us: u64) {
        let elapsed_us = us(now.since(self.sampled_at));
        self.sampled_at = now;
        self.response_us = Some(match self.response_us {
            None => sample_us,
            Some(estimate) if sample_us >= estimate => (estimate + 3 * sample_us) / 4,
            Some(estimate) => {
                let gain = estimate - sample_us;
                estimate
                    - (gain / 4).max(
                        (u128::from(gain) * u128::from(elapsed_us)
                            / u128::from(elapsed_us + MEMORY_US)) as u64,
                    )
            }
        });
    }
}

fn us(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// State of the choice for one session.
#[derive(Clone, Debug)]
pub struct ShardSelector {
    policy: Policy,
    shards: Vec<ShardStats>,
    /// The current shard, how many more messages it gets, since when, and the cost above which the
    /// session leaves it early.
    current: usize,
    run_left: u32,
    run_since: Instant,
    cost_max_us: u64,
    round_robin: u64,
    random: u64,
    /// Messages since the last probe of an avoided shard.
    since_probe: u32,
    probed_at: Instant,
}

impl ShardSelector {
    /// Knows nothing of any shard. `seed`: for random choices.
    pub fn new(seed: u64) -> Self {
        let (policy, shards) = (Policy::default(), Vec::new());
        Self {
            policy,
            shards,
            current: 0,
            run_left: 0,
            run_since: Instant(0),
            cost_max_us: 0,
            round_robin: seed >> 1,
            random: seed,
            since_probe: PROBE_SHARE,
            probed_at: Instant(0),
        }
    }

    /// Begins to measure `shards`. The first shard is chosen at random, so that sessions do not all
    /// start with the same one.
    fn include(&mut self, shards: &[usize]) {
        let count = shards.last().expect("an address has shards") + 1;
        if self.shards.len() < count {
            self.shards.resize(count, ShardStats::default());
            self.current = shards[(self.random % shards.len() as u64) as usize];
            self.run_left = 0;
        }
    }

    /// Sets the policy. Measurements are kept.
    pub fn set_policy(&mut self, policy: Policy) {
        if self.policy != policy {
            (self.policy, self.run_left) = (policy, 0);
        }
    }

    /// Whether measurements affect the choice.
    pub(super) fn is_adaptive(&self) -> bool {
        self.policy.is_adaptive()
    }

    /// Forgets the measurements of a shard, because it has a new leader or is reached over another
    /// connection.
    pub(super) fn reset(&mut self, shard: ShardId) {
        if let Some(stats) = self.shards.get_mut(shard.0 as usize) {
            *stats = ShardStats::default();
        }
    }

    /// Records the response time of a shard. Transient refusals do not count as responses, because
    /// the messages still wait.
    pub(super) fn on_response(&mut self, now: Instant, shard: ShardId, response_time: Duration) {
        if let Some(stats) = self.shards.get_mut(shard.0 as usize) {
            stats.add_sample(now, us(response_time));
        }
    }

    /// Chooses one of `among` for the next message. `queued`: messages of this session that wait in
    /// a shard. Cost: O(shards) once per run.
    pub(super) fn choose(
        &mut self,
        now: Instant,
        among: &ShardSet,
        queued: impl Fn(ShardId) -> Queued,
    ) -> ShardId {
        if !self.policy.is_adaptive() {
            self.round_robin += 1;
            let run = self.round_robin / u64::from(RUN);
            let number = if self.policy == Policy::StaticHash { mix(run) } else { run };
            let chosen = among.iter().nth((number % u64::from(among.len())) as usize);
            return chosen.expect("it is below their number");
        }
        self.since_probe = self.since_probe.saturating_add(1);
        let of = |shard: usize| queued(ShardId(shard as u32));
        let is_on = self.run_left > RUN_MAX - RUN
            || (self.run_left > 0 && now.since(self.run_since) < RUN_TIME);
        if is_on
            && among.contains(ShardId(self.current as u32))
            && self
                .cost_us(now, self.current, of(self.current))
                .is_some_and(|us| us <= self.cost_max_us)
        {
            self.run_left -= 1;
            return ShardId(self.current as u32);
        }
        let mut shards: Vec<usize> = among.iter().map(|shard| shard.0 as usize).collect();
        self.include(&shards);
        let queued: Vec<Queued> = (0..self.shards.len()).map(of).collect();
        let after_current = shards.partition_point(|shard| *shard <= self.current);
        shards.rotate_left(after_current);
        self.begin_run(now, &shards, &queued)
    }

    /// Chooses anew. `shards`: the candidates, beginning after the current one.
    fn begin_run(&mut self, now: Instant, shards: &[usize], queued: &[Queued]) -> ShardId {
        let mut costs = vec![None; queued.len()];
        shards.iter().for_each(|shard| costs[*shard] = self.cost_us(now, *shard, queued[*shard]));
        let candidates = || shards.iter().copied();
        // Shards without a measurement get one message each...
        let unmeasured =
            candidates().find(|shard| costs[*shard].is_none() && queued[*shard].messages == 0);
        let best = costs.iter().flatten().min().copied();
        let limit = best.map_or(u64::MAX, |best| match self.policy {
            Policy::P2cEwma => OUTLIER_FACTOR * (best + SAME_US),
            _ => best + (best / SAME_SHARE).max(SAME_US),
        });
        let is_avoided = |shard: &usize| costs[*shard].is_some_and(|cost| cost > limit);
        // ...and avoided shards get probes, to find out whether they have recovered.
        let may_probe = self.since_probe >= PROBE_SHARE || now.since(self.probed_at) >= PROBE_PAUSE;
        let probe = candidates().find(|shard| {
            may_probe
                && is_avoided(shard)
                && queued[*shard].messages == 0
                && self.shards[*shard].probe_at <= now
        });
        if let Some(shard) = unmeasured.or(probe) {
            if unmeasured.is_none() {
                (self.since_probe, self.probed_at) = (0, now);
            }
            let cost = costs[shard].unwrap_or(0);
            let pause = (cost * PROBE_FACTOR).clamp(*PROBE_US.start(), *PROBE_US.end());
            self.random = mix(self.random.wrapping_add(1));
            let jittered = pause * (900 + self.random % 200) / 1000;
            self.shards[shard].probe_at = now + Duration::from_micros(jittered);
            (self.current, self.run_left) = (shard, 0);
            return ShardId(shard as u32);
        }
        let equal = |shard: &usize| costs[*shard].is_some_and(|cost| cost <= limit);
        let chosen = match self.policy {
            Policy::P2cEwma => {
                let drawable: Vec<usize> = (0..costs.len()).filter(equal).collect();
                self.better_of_two(&drawable, &costs, queued).unwrap_or(shards[0])
            }
            _ => candidates().find(equal).unwrap_or(shards[0]),
        };
        self.current = chosen;
        (self.run_left, self.run_since) = (RUN_MAX - 1, now);
        self.cost_max_us = costs[chosen].map_or(u64::MAX, |cost| 2 * (cost + SAME_US));
        ShardId(chosen as u32)
    }

    fn better_of_two(
        &mut self,
        among: &[usize],
        costs: &[Option<u64>],
        queued: &[Queued],
    ) -> Option<usize> {
        let mut drawn = || {
            self.random = mix(self.random.wrapping_add(1));
            among.get((self.random % among.len().max(1) as u64) as usize).copied()
        };
        let (one, other) = (drawn()?, drawn()?);
        let weight = |shard: usize| {
            costs[shard].unwrap_or(0) as u128
                * (queued[shard].messages as u128 / u128::from(RUN) + 1)
        };
        Some(if weight(one) <= weight(other) { one } else { other })
    }

    /// Expected response time for the next message to a shard, in microseconds. `None`: nothing is
    /// known.
    fn cost_us(&self, now: Instant, shard: usize, queued: Queued) -> Option<u64> {
        let age = queued.since.map(|since| us(now.since(since)));
        match (self.shards[shard].response_us, age) {
            (Some(response), age) => Some(response.max(age.unwrap_or(0))),
            (None, Some(age)) if age >= SAME_US => Some(age),
            (None, _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARDS: usize = 16;

    /// Simulated shards with fixed response times in microseconds, and a session that sends one
    /// message per millisecond.
    struct Simulation {
        selector: ShardSelector,
        response_times_us: [u64; SHARDS],
        open: Vec<(usize, Instant, Instant)>,
        now: Instant,
        sent: [u32; SHARDS],
        late: u32,
    }

    impl Simulation {
        fn new(policy: Policy) -> Self {
            let mut selector = ShardSelector::new(7);
            selector.set_policy(policy);
            let response_times_us = [800; SHARDS];
            let (open, now, sent) = (Vec::new(), Instant(1_000_000_000), [0; SHARDS]);
            Self { selector, response_times_us, open, now, sent, late: 0 }
        }

        /// Sends for `millis` milliseconds and counts responses that take longer than a second.
        fn run(&mut self, millis: u64) {
            self.sent = [0; SHARDS];
            for _ in 0..millis {
                let selector = &mut self.selector;
                self.open.retain(|(shard, since, until)| {
                    if *until <= self.now {
                        selector.on_response(
                            self.now,
                            ShardId(*shard as u32),
                            self.now.since(*since),
                        );
                    }
                    *until > self.now
                });
                let open = &self.open;
                let shard = selector.choose(self.now, &ShardSet::first(SHARDS as u32), |shard| {
                    let of: Vec<Instant> = open
                        .iter()
                        .filter(|(at, ..)| *at == shard.0 as usize)
                        .map(|(_, at, _)| *at)
                        .collect();
                    Queued { messages: of.len(), since: of.first().copied() }
                });
                let shard = shard.0 as usize;
                self.sent[shard] += 1;
                self.late += u32::from(self.response_times_us[shard] > 1_000_000);
                let until = self.now + Duration::from_micros(self.response_times_us[shard]);
                self.open.push((shard, self.now, until));
                self.now = self.now + Duration::from_millis(1);
            }
        }
    }

    #[test]
    fn every_policy_distributes_evenly_over_equally_good_shards() {
        for policy in Policy::ALL {
            let mut simulation = Simulation::new(policy);
            simulation.run(32_000);
            assert!(
                simulation.sent.iter().all(|sent| (900..3_200).contains(sent)),
                "{policy}: {:?}",
                simulation.sent
            );
        }
    }

    #[test]
    fn a_shard_that_stops_responding_is_avoided_within_milliseconds_and_used_again_later() {
        for (policy, is_adaptive) in Policy::ALL.map(|policy| (policy, policy.is_adaptive())) {
            let mut simulation = Simulation::new(policy);
            simulation.run(5_000);
            // One node of five leads three of sixteen shards and takes two seconds for each
            // response, for half a minute.
            for shard in [2, 7, 12] {
                simulation.response_times_us[shard] = 2_000_000;
            }
            simulation.late = 0;
            simulation.run(30_000);
            if is_adaptive {
                assert!(simulation.late <= 30, "{policy}: {} of 30,000", simulation.late);
            } else {
                assert!(
                    (4_500..6_800).contains(&simulation.late),
                    "{policy}: {} of 30,000",
                    simulation.late
                );
            }
            simulation.response_times_us = [800; SHARDS];
            simulation.run(20_000);
            simulation.run(16_000);
            // This policy takes the better of two shards, so a shard that was slow recovers more
            // slowly.
            let least = if policy == Policy::P2cEwma { 20 } else { 300 };
            assert!(
                [2, 7, 12].iter().all(|shard| simulation.sent[*shard] > least),
                "{policy}: {:?}",
                simulation.sent
            );
        }
    }

    #[test]
    fn a_fast_sender_stays_longer_with_one_shard() {
        // Microseconds between two messages, and the resulting number of consecutive messages to
        // one shard.
        for (pause_us, in_a_row) in [(1_000, 32), (100, 32), (20, 100), (1, 256)] {
            let mut simulation = Simulation::new(Policy::LeastCost);
            simulation.run(2_000);
            let mut runs = [(usize::MAX, 0); 6];
            while runs[5].1 == 0 {
                simulation.now = simulation.now + Duration::from_micros(pause_us);
                let shard = simulation
                    .selector
                    .choose(simulation.now, &ShardSet::first(SHARDS as u32), |_| Queued::default())
                    .0 as usize;
                let last = runs.iter().rposition(|(_, count)| *count > 0).unwrap_or(0);
                let at = if runs[last].0 == shard || runs[last].1 == 0 { last } else { last + 1 };
                runs[at] = (shard, runs[at].1 + 1);
            }
            assert!(
                runs[1..5].iter().all(|(_, count)| *count == in_a_row),
                "{pause_us} us: {runs:?}"
            );
        }
    }

    #[test]
    fn one_late_response_is_soon_forgotten() {
        let mut simulation = Simulation::new(Policy::LeastCost);
        simulation.run(2_000);
        simulation.selector.on_response(simulation.now, ShardId(3), Duration::from_millis(30));
        simulation.run(1_000);
        assert!(simulation.sent[3] <= 8, "{:?}", simulation.sent);
        simulation.run(3_000);
        simulation.run(3_000);
        assert!(simulation.sent[3] > 60, "{:?}", simulation.sent);
    }

    #[test]
    fn probes_of_avoided_shards_slow_down_fewer_than_one_percent_of_messages() {
        for policy in [Policy::LeastCost, Policy::P2cEwma] {
            let mut simulation = Simulation::new(policy);
            simulation.run(2_000);
            for shard in [2, 7, 12] {
                simulation.response_times_us[shard] = 30_000;
            }
            simulation.run(2_000);
            simulation.run(20_000);
            let slow: u32 = [2, 7, 12].map(|shard| simulation.sent[shard]).iter().sum();
            assert!((20..=100).contains(&slow), "{policy}: {slow} of 20,000");
        }
    }

    #[test]
    fn a_new_leader_is_tried_at_once_with_a_single_message() {
        let mut simulation = Simulation::new(Policy::LeastCost);
        simulation.run(2_000);
        simulation.response_times_us[5] = 2_000_000;
        simulation.run(3_000);
        simulation.response_times_us[5] = 800;
        simulation.open.retain(|(shard, ..)| *shard != 5);
        simulation.selector.reset(ShardId(5));
        simulation.run(40);
        assert!(
            (1..=2).contains(&simulation.sent[5]) || simulation.sent[5] == 33,
            "{:?}",
            simulation.sent
        );
        simulation.run(2_000);
        assert!(simulation.sent[5] > 60, "{:?}", simulation.sent);
    }

    #[test]
    fn each_message_goes_to_a_shard_of_its_own_address() {
        let sets = [[0, 1], [1, 70]].map(|set| set.into_iter().map(ShardId).collect::<ShardSet>());
        for policy in [Policy::StaticHash, Policy::RoundRobin, Policy::LeastCost, Policy::P2cEwma] {
            let mut selector = ShardSelector::new(3);
            selector.set_policy(policy);
            for among in sets.iter().cycle().take(500) {
                let shard = selector.choose(Instant(1), among, |_| Queued::default());
                assert!(among.contains(shard), "{policy}: {shard:?} of {among:?}");
                selector.on_response(Instant(1), shard, Duration::from_micros(500));
            }
        }
    }

    #[test]
    fn a_burst_before_the_first_response_is_distributed_over_all_shards() {
        let mut selector = ShardSelector::new(3);
        let mut sent = [0usize; 16];
        let now = Instant(1);
        for _ in 0..16 * 64 {
            let counts = sent;
            let shard = selector.choose(now, &ShardSet::first(16), |shard| {
                let messages = counts[shard.0 as usize];
                Queued { messages, since: (messages > 0).then_some(now) }
            });
            sent[shard.0 as usize] += 1;
        }
        assert!(sent.iter().all(|sent| (32..=97).contains(sent)), "{sent:?}");
    }
}
