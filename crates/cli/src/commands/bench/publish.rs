//! Producers of the load tests: one task each, paced by the schedule and not by acknowledgements.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_client::{
    Error, Message, Options, Pending, Producer, ProducerOptions, Receipt, SwarmMq,
};
use swarmmq_measure::Bitmap;
use swarmmq_protocol::{error::Outcome, id::ShardId, order::Order};
use tokio::task;

use super::{
    Shared,
    plan::{KEYS, Plan, Stamp},
};
use crate::support::system::Pacer;
use crate::support::{
    discover::CLOSE_TIME_MAX,
    measure::{Gap, Latency},
    output::{Failure, Outcomes},
};

/// Longest wait after the load for the outcome of pending messages.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(60);
/// Shortest pause between bursts, in nanoseconds. At high rates, a burst has several messages. The
/// pause grows with the number of producers.
const PAUSE_NS_MIN: u64 = 100_000;
/// Longest pause, in nanoseconds. It limits how late a producer notices that it must stop.
const PAUSE_NS_MAX: u64 = 50_000_000;
/// Producers that share the shortest pause.
const PRODUCERS_PER_PAUSE: u64 = 4;

/// Results of all producers.
#[derive(Debug)]
pub(super) struct Published {
    producers: Vec<One>,
    pub(super) handed: u64,
    pub(super) failed: u64,
    pub(super) first_error: Option<Error>,
    pub(super) latency: Latency,
    pub(super) longest_gap: Duration,
    pub(super) last_ack_ns: u64,
}

impl Published {
    pub(super) fn acknowledged(&self) -> u64 {
        self.producers.iter().map(|one| one.acknowledged.len()).sum()
    }

    /// Recorded times of all messages: producer, sequence, due time and time of the
    /// acknowledgement.
    pub(super) fn times(&self) -> impl Iterator<Item = (u16, u32, u64, Option<u64>)> {
        (0..).zip(&self.producers).flat_map(|(producer, one)| {
            one.times.iter().map(move |(sequence, (due, acknowledged))| {
                (producer, *sequence, *due, *acknowledged)
            })
        })
    }

    pub(super) fn acknowledged_by_producer(&self) -> Vec<Bitmap> {
        self.producers.iter().map(|one| one.acknowledged.clone()).collect()
    }

    /// Number of acknowledged messages that were not delivered.
    pub(super) fn missing_in(&self, seen: &[Bitmap]) -> u64 {
        self.producers.iter().zip(seen).map(|(one, seen)| one.acknowledged.missing_in(seen)).sum()
    }

    /// Number of messages without an outcome that were not delivered either. A delivery proves that
    /// a message was stored.
    pub(super) fn unknown(&self, seen: &[Bitmap]) -> u64 {
        let of = |(one, seen): (&One, &Bitmap)| {
            one.unknown.iter().filter(|n| !seen.contains(**n)).count() as u64
        };
        self.producers.iter().zip(seen).map(of).sum()
    }
}

/// Results of one producer.
#[derive(Debug)]
struct One {
    acknowledged: Bitmap,
    unknown: Vec<u32>,
    handed: u64,
    failed: u64,
    first_error: Option<Error>,
    latency: Latency,
    /// With `--samples`: due time and time of the acknowledgement by sequence, in nanoseconds since
    /// the start.
    times: BTreeMap<u32, (u64, Option<u64>)>,
    gaps: BTreeMap<ShardId, Gap>,
    /// Gap of messages with an unknown outcome, whose shard is not known.
    unanswered: Gap,
    last_ack_ns: u64,
}

struct InFlight {
    sequence: u32,
    scheduled: u64,
    handed: u64,
    pending: Pending,
}

/// Publishes all messages and waits for their outcomes.
pub(super) async fn run(
    plan: Arc<Plan>,
    options: Options,
    shared: Arc<Shared>,
) -> Outcomes<Published> {
    let client = SwarmMq::connect(options).await?;
    let mut tasks = Vec::new();
    for number in 0..plan.producers {
        let producer = client.producer(
            ProducerOptions::default()
                .in_flight(plan.in_flight)
                .deadline(plan.duration + RESOLVE_TIME_MAX)
                .order(plan.order),
        );
        let pacer = Pacer::new().map_err(|error| {
            Failure::local(
                format!("cannot create a timer: {error}"),
                "check the process limits (`ulimit -a`)",
            )
        })?;
        let worker = Worker {
            plan: Arc::clone(&plan),
            shared: Arc::clone(&shared),
            number,
            keys: plan.keys(number),
            in_flight: VecDeque::with_capacity(plan.in_flight),
            one: One {
                acknowledged: Bitmap::default(),
                unknown: Vec::new(),
                handed: 0,
                failed: 0,
                first_error: None,
                latency: Latency::new(),
                times: BTreeMap::new(),
                gaps: BTreeMap::new(),
                unanswered: Gap::default(),
                last_ack_ns: 0,
            },
        };
        // Without this, the runtime's budget would interrupt the check of many acknowledgements,
        // which would then start over.
        tasks.push(tokio::spawn(task::unconstrained(worker.run(producer, pacer))));
    }
    let mut published = Published {
        producers: Vec::new(),
        handed: 0,
        failed: 0,
        first_error: None,
        latency: Latency::new(),
        longest_gap: Duration::ZERO,
        last_ack_ns: 0,
    };
    for one in tasks {
        let one = one.await.expect("producers' tasks do not panic and are not cancelled")?;
        published.handed += one.handed;
        published.failed += one.failed;
        published.first_error = published.first_error.take().or_else(|| one.first_error.clone());
        published.latency.add(&one.latency);
        published.last_ack_ns = published.last_ack_ns.max(one.last_ack_ns);
        let longest = one.gaps.values().chain([&one.unanswered]).map(Gap::longest).max();
        published.longest_gap = published.longest_gap.max(longest.unwrap_or_default());
        published.producers.push(one);
    }
    client.close().await;
    Ok(published)
}

struct Worker {
    plan: Arc<Plan>,
    shared: Arc<Shared>,
    number: u16,
    keys: Vec<Bytes>,
    in_flight: VecDeque<InFlight>,
    one: One,
}

impl Worker {
    async fn run(mut self, producer: Producer, mut pacer: Pacer) -> Outcomes<One> {
        let end = u64::try_from(self.plan.duration.as_nanos()).unwrap_or(u64::MAX);
        let pause_min = PAUSE_NS_MIN * u64::from(self.plan.producers).div_ceil(PRODUCERS_PER_PAUSE);
        let mut next = 0;
        let mut sending = true;
        loop {
            let mut now = self.plan.now();
            sending &= !self.shared.stop.load(Ordering::Relaxed);
            // Behind its schedule and without a cluster, it would wait a whole deadline per window.
            sending &= now < end || self.one.unknown.is_empty() && self.one.failed == 0;
            let mut due = now;
            while sending && self.in_flight.len() < self.plan.in_flight {
                due = self.plan.schedule(self.number, next).unwrap_or(now);
                if due >= end || next == u32::MAX {
                    sending = false;
                } else if due > now {
                    break;
                } else {
                    self.hand_over(&producer, next, due, now).await?;
                    next += 1;
                    now = self.plan.now();
                }
            }
            if !sending && self.in_flight.is_empty() {
                break;
            }
            let has_capacity = sending && self.in_flight.len() < self.plan.in_flight;
            let pause = due.saturating_sub(now).clamp(pause_min, PAUSE_NS_MAX.max(pause_min));
            tokio::select! {
                biased;
                () = poll_fn(|context| self.take_responses(context)) => {}
                result = pacer.pause(pause), if has_capacity => result.map_err(|error| {
                    Failure::local(format!("a timer failed: {error}"), "check the process limits (`ulimit -a`)")
                })?,
            }
        }
        // All outcomes are known. Closing the producer is optional, and a lost shard does not
        // respond to it.
        let _in_time = tokio::time::timeout(CLOSE_TIME_MAX, producer.close()).await.is_ok();
        Ok(self.one)
    }

    async fn hand_over(
        &mut self,
        producer: &Producer,
        sequence: u32,
        scheduled: u64,
        now: u64,
    ) -> Outcomes<()> {
        let body = self.plan.body(Stamp {
            run: self.plan.run,
            producer: self.number,
            sequence,
            scheduled,
        });
        let mut message = Message::new(self.plan.address.as_str(), body);
        if !self.keys.is_empty() {
            message.key = Some(self.keys[(sequence % KEYS) as usize].clone());
        }
        let pending = producer.enqueue(message).await?;
        self.one.handed += 1;
        self.in_flight.push_back(InFlight { sequence, scheduled, handed: now, pending });
        Ok(())
    }

    /// Takes the acknowledgements that have arrived. Ready if there was one.
    ///
    /// With total order they arrive in order, so the first pending message ends the search.
    fn take_responses(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let now = self.plan.now();
        let before = self.in_flight.len();
        if self.plan.order == Order::Total {
            while let Some(oldest) = self.in_flight.front_mut() {
                let Poll::Ready(result) = Pin::new(&mut oldest.pending).poll(context) else {
                    break;
                };
                let sent = self.in_flight.pop_front().expect("looked at above");
                self.one.settle(&sent, result, now, &self.shared, &self.plan);
            }
        } else {
            let (one, shared, plan) = (&mut self.one, &self.shared, &self.plan);
            self.in_flight.retain_mut(|sent| match Pin::new(&mut sent.pending).poll(context) {
                Poll::Ready(result) => {
                    one.settle(sent, result, now, shared, plan);
                    false
                }
                Poll::Pending => true,
            });
        }
        if self.in_flight.len() < before { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl One {
    fn settle(
        &mut self,
        sent: &InFlight,
        result: Result<Receipt, Error>,
        now: u64,
        shared: &Shared,
        plan: &Plan,
    ) {
        if plan.samples {
            self.times.insert(sent.sequence, (sent.scheduled, result.is_ok().then_some(now)));
        }
        match result {
            Ok(receipt) => {
                self.acknowledged.insert(sent.sequence);
                self.latency.record_ns(now.saturating_sub(sent.scheduled));
                self.gaps.entry(receipt.shard).or_default().progress(sent.handed, now);
                self.last_ack_ns = now;
                shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    self.unknown.push(sent.sequence);
                    self.unanswered.gave_up(sent.handed, now);
                } else {
                    self.failed += 1;
                    // A failure is permanent: later messages would fail too, only faster.
                    shared.stop.store(true, Ordering::Relaxed);
                }
                self.first_error.get_or_insert(error);
            }
        }
    }
}
