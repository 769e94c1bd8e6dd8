//! Compares the verdicts of trials with what their values really do (promise P8).
//!
//! A seed draws a load and some values of random settings. The load runs five times without them,
//! five times with each value on all nodes, and once with a trial of each. The applications measure
//! the figures themselves, with no code of the product.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    request::AdminRequest,
    settings::{ClusterSettings, DECLARATIONS, Setting},
    trial::{Finding, TrialPlan, Verdict},
};
use swarmmq_protocol::id::{Attempt, MessageId};

use super::{Event, Swarm};
use crate::{
    clock::{MILLISECOND, SECOND},
    history::PublishOutcome,
    plan::Plan,
    rng::{Rng, Stream},
};

/// Values that one seed tries.
pub const VALUES: u64 = 8;
/// Runs with a value, and as many without it.
const RUNS: u64 = 5;
/// Time of a run before it is measured, and the time that is.
const WARM_UP_TIME: u64 = SECOND;
const MEASURED_TIME: u64 = 5 * SECOND;
/// Time of the load before a trial, and the length of the trial.
const PAST_TIME: u64 = 10 * SECOND;
const TRIAL_TIME: u64 = 15 * SECOND;
/// What runs without a value set in its place, so that chance treats both alike.
const INERT: Setting = Setting::ScrubRate(9 << 20);
/// The settings that can do most harm in a healthy cluster. Half of the values are theirs.
const POTENT: [&str; 4] =
    ["batch.write_pause", "batch.ack_linger", "consumer.lease_max", "consumer.max_active"];

/// What a value really does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Truth {
    /// A figure is twice as bad in all runs.
    Harmful,
    /// All figures are within a fifth in all runs.
    Harmless,
    /// Neither, so any verdict is right.
    Between,
}

/// One trial beside the truth.
#[derive(Clone, Debug)]
pub struct Compared {
    /// What the value does.
    pub truth: Truth,
    /// What the trial said.
    pub verdict: Verdict,
    /// The value, the load and the figures, for people.
    pub text: String,
}

/// The producer of one address.
#[derive(Clone, Debug)]
struct Sender {
    /// Mean time between two messages.
    pause: u64,
    /// Whether that time begins with the confirmation of the last one.
    waits: bool,
    next_at: u64,
}

/// The producers of a run, and what they have measured.
#[derive(Clone, Debug)]
struct Load {
    senders: Vec<Sender>,
    open: Vec<MessageId>,
    ended_at: BTreeMap<MessageId, u64>,
}

/// Figures by address and name. More is worse.
type Figures = BTreeMap<(usize, &'static str), f64>;

impl Load {
    /// Frequent and rare messages, to the addresses of [`Plan::with_jobs`].
    fn draw(rng: &mut Rng) -> Self {
        let sender = |pause_ms, waits| Sender { pause: pause_ms * MILLISECOND, waits, next_at: 0 };
        let events = match rng.chance(300) {
            true => sender(rng.between(5, 20), true),
            false => sender(rng.between(20, 50), false),
        };
        let senders = vec![events, sender(rng.between(100, 700), false)];
        Self { senders, open: Vec::new(), ended_at: BTreeMap::new() }
    }

    fn run(&mut self, swarm: &mut Swarm, time: u64) {
        let end = swarm.at + time;
        swarm.push(end, Event::CheckPhase);
        while swarm.at < end {
            if swarm.step() {
                self.act(swarm);
            }
        }
    }

    fn act(&mut self, swarm: &mut Swarm) {
        let (now, mut ended) = (swarm.at, Vec::new());
        let has_ended =
            |id: &mut MessageId| swarm.history.sent[id].outcome != PublishOutcome::NotReported;
        for id in self.open.extract_if(.., has_ended) {
            self.ended_at.insert(id, now);
            ended.push(swarm.history.sent[&id].address);
        }
        for (address, sender) in self.senders.iter_mut().enumerate() {
            let client = 1 + swarm.plan.consumers.len() + address;
            let mut has_paused = sender.waits && ended.contains(&address);
            if sender.next_at <= now {
                let message = swarm.publish(client, address, None);
                swarm.pump(client);
                self.open.extend(message.map(|(id, _)| id));
                (sender.next_at, has_paused) = (u64::MAX, !sender.waits || message.is_none());
            }
            if has_paused {
                sender.next_at =
                    now + swarm.workload.between(sender.pause / 2, sender.pause * 3 / 2);
                swarm.push(sender.next_at, Event::CheckPhase);
            }
        }
    }

    /// The figures of the messages since `since`. What has not ended counts with its age.
    fn figures(&self, swarm: &Swarm, since: u64) -> Figures {
        let (history, mut all) = (&swarm.history, Figures::new());
        let is_dead = |group: usize| history.groups[group].dead;
        let deliveries = history.delivered.iter().rev().filter(|it| !is_dead(it.group));
        let first: BTreeMap<_, _> = deliveries.map(|it| (it.id, it.at)).collect();
        for address in 0..self.senders.len() {
            let sent =
                history.sent.iter().filter(|(_, it)| it.address == address && it.at >= since);
            let median = |ends: &BTreeMap<MessageId, u64>| {
                let time = |(id, it): (_, &crate::history::Sent)| {
                    ends.get(id).unwrap_or(&swarm.at) - it.at
                };
                let mut times = Vec::from_iter(sent.clone().map(time));
                times.sort_unstable();
                times.get(times.len() / 2).map_or(MEASURED_TIME, |it| *it) as f64
                    / MILLISECOND as f64
            };
            let outcomes = |is: fn(&PublishOutcome) -> bool| {
                sent.clone().filter(|it| is(&it.1.outcome)).count() as f64
            };
            let of_it =
                history.delivered.iter().filter(|it| history.groups[it.group].address == address);
            let again = of_it.clone().filter(|it| !is_dead(it.group) && it.attempt > Attempt(1));
            let stored = outcomes(|it| matches!(it, PublishOutcome::Stored(_)));
            all.extend(
                [
                    ("ms for each message", (MEASURED_TIME / MILLISECOND) as f64 / stored.max(0.5)),
                    ("ms to confirm", median(&self.ended_at)),
                    ("ms to deliver", median(&first)),
                    (
                        "failures",
                        outcomes(|it| {
                            matches!(it, PublishOutcome::Failed | PublishOutcome::Unknown)
                        }),
                    ),
                    ("expired leases", again.count() as f64),
                    ("dead letters", of_it.filter(|it| is_dead(it.group)).count() as f64),
                ]
                .map(|(name, value)| ((address, name), value)),
            );
        }
        all
    }
}

/// A value other than the default that can be tried. Numbers are uniform in their logarithm.
fn draw_value(rng: &mut Rng) -> Setting {
    let (defaults, is_potent) = (ClusterSettings::default(), rng.chance(500));
    loop {
        let name = match is_potent {
            true => POTENT[rng.below(POTENT.len() as u64) as usize],
            false => DECLARATIONS[rng.below(DECLARATIONS.len() as u64) as usize].name,
        };
        let bits = rng.below(14);
        let number = rng.between(1 << bits, 2 << bits);
        let words = ["false", "true", "static-hash", "p2c-ewma", "round-robin"];
        let word = words[rng.below(words.len() as u64) as usize];
        let texts =
            [format!("{number}ms"), format!("{number}MiB"), number.to_string(), word.into()];
        let fits = |it: &Setting| {
            let changed = defaults.clone().with(it.clone());
            // These clusters have no zones.
            let is_possible = !matches!(it, Setting::LeaderZones(_));
            is_possible
                && it.revert().why_no_trial().is_none()
                && changed != defaults
                && changed.check().is_ok()
        };
        if let Some(found) = texts.iter().find_map(|it| Setting::parse(name, it).ok()).filter(fits)
        {
            return found;
        }
    }
}

fn measure(plan: &Plan, load: &Load, run: u64, value: &Setting) -> Figures {
    let (seed, settings) = (plan.seed ^ (run + 1) << 48, vec![value.clone()]);
    let mut swarm = Swarm::new(Plan { seed, settings, ..plan.clone() }, false);
    let mut load = load.clone();
    swarm.set_up();
    load.run(&mut swarm, WARM_UP_TIME);
    let since = swarm.at;
    load.run(&mut swarm, MEASURED_TIME);
    load.figures(&swarm, since)
}

/// The truth about a value, and the figure that shows it.
fn truth(old: &[Figures], new: &[Figures]) -> (Truth, String) {
    let pairs = |key| old.iter().zip(new).map(move |(old, new)| (old[key], new[key]));
    let text = |key| format!("{key:?} {:.1?}", Vec::from_iter(pairs(key)));
    let is_doubled = |key: &_| pairs(*key).all(|(old, new)| new > 0.0 && new >= 2.0 * old);
    let has_risen = |key: &_| pairs(*key).any(|(old, new)| new > 1.2 * old);
    match (old[0].keys().find(is_doubled), old[0].keys().find(has_risen)) {
        (Some(key), _) => (Truth::Harmful, text(key)),
        (None, Some(key)) => (Truth::Between, text(key)),
        (None, None) => (Truth::Harmless, String::new()),
    }
}

fn try_value(plan: &Plan, load: &Load, value: &Setting, seed: u64) -> Finding {
    let (mut swarm, mut load) = (Swarm::new(Plan { seed, ..plan.clone() }, false), load.clone());
    swarm.set_up();
    load.run(&mut swarm, PAST_TIME);
    let trial = TrialPlan::new(value, Duration::from_nanos(TRIAL_TIME), seed);
    swarm.instruct(AdminRequest::TrialStart(Box::new(TrialPlan {
        keeps_if_harmless: true,
        ..trial
    })));
    for _ in 0..TRIAL_TIME / SECOND + 10 {
        load.run(&mut swarm, SECOND);
        let report = swarm.hosts[0].node.as_ref().expect("it runs").settings_report();
        if let Some(end) = report.trial.and_then(|it| it.trial.end) {
            assert_eq!(end.is_kept, end.finding.verdict == Verdict::NoHarm);
            return end.finding;
        }
    }
    Finding { verdict: Verdict::Undecided, figures: "it has not ended".to_owned() }
}

/// Tries the [`VALUES`] values of `seed`.
pub fn compare(seed: u64) -> Vec<Compared> {
    let (plan, mut rng) = (Plan::with_jobs(seed), Rng::new(seed, Stream::Verbs));
    let load = Load::draw(&mut rng);
    let runs = |value| Vec::from_iter((0..RUNS).map(|run| measure(&plan, &load, run, value)));
    let (old, values) = (runs(&INERT), Vec::from_iter((0..VALUES).map(|_| draw_value(&mut rng))));
    let compare = |value| {
        let (truth, figure) = truth(&old, &runs(value));
        let Finding { verdict, figures } = try_value(&plan, &load, value, rng.bits());
        let text =
            format!("{value:?} on {} nodes: {figure}; the trial: {figures}", plan.hosts.len());
        Compared { truth, verdict, text }
    };
    values.iter().map(compare).collect()
}
