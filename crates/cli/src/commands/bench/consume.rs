//! Consumers of the load tests: one task each, all on one thread, so that the shared results need
//! no lock.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, atomic::Ordering, mpsc},
    time::Duration,
};

use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_client::{Consumer, Error, Options, Received, SubscribeOptions, SwarmMq};
use swarmmq_measure::Bitmap;
use swarmmq_protocol::id::ShardId;
use tokio::{
    sync::{Notify, oneshot, watch},
    task::LocalSet,
    time::Instant,
};

use super::{Shared, plan::Plan};
use crate::support::{
    acks::Acks,
    discover::CLOSE_TIME_MAX,
    measure::{Gap, Latency},
    output::{Failure, Outcomes, note},
};

const GROUP: &str = "bench";
/// Credit of each consumer, in messages.
const CREDIT_MESSAGES: u32 = 1024;
/// Time without a delivery after which missing messages count as lost.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Longest wait for the last settlements to be committed.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Polling interval for the lag of the group.
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// Results of all consumers.
#[derive(Debug)]
pub(super) struct Delivered {
    /// Delivered sequences, by producer.
    pub(super) seen: Vec<Bitmap>,
    pub(super) duplicated: u64,
    pub(super) out_of_order: u64,
    pub(super) foreign_messages: u64,
    /// Messages that could not be decrypted and were dead-lettered.
    pub(super) undecryptable: u64,
    pub(super) first_undecryptable: Option<Error>,
    pub(super) latency: Latency,
    /// With `--samples`: time of the first delivery by producer and sequence, in nanoseconds since
    /// the start.
    pub(super) times: BTreeMap<(u16, u32), u64>,
    pub(super) last_ns: u64,
    gaps: BTreeMap<ShardId, Gap>,
    unsettled: u64,
    /// Error of the first failed acknowledgement.
    unsettled_why: Option<Error>,
    /// Shard, offset, attempt and time (in nanoseconds) of the first duplicate.
    first_duplicate: Option<(ShardId, u64, u32, u64)>,
    /// Messages that are still missing. Known only after the load.
    missing: Option<Missing>,
}

#[derive(Debug)]
struct Missing {
    acknowledged: Vec<Bitmap>,
    count: u64,
}

impl Delivered {
    fn new(plan: &Plan) -> Self {
        Self {
            seen: vec![Bitmap::default(); plan.producers.into()],
            duplicated: 0,
            out_of_order: 0,
            foreign_messages: 0,
            undecryptable: 0,
            first_undecryptable: None,
            latency: Latency::new(),
            times: BTreeMap::new(),
            last_ns: 0,
            gaps: BTreeMap::new(),
            unsettled: 0,
            unsettled_why: None,
            first_duplicate: None,
            missing: None,
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.seen.iter().map(Bitmap::len).sum()
    }

    pub(super) fn longest_gap(&self) -> Duration {
        self.gaps.values().map(Gap::longest).max().unwrap_or_default()
    }

    fn expect(&mut self, acknowledged: Vec<Bitmap>) {
        let count = acknowledged.iter().zip(&self.seen).map(|(a, seen)| a.missing_in(seen)).sum();
        self.missing = Some(Missing { acknowledged, count });
    }

    /// Whether every acknowledged message has been delivered.
    fn is_complete(&self) -> bool {
        self.missing.as_ref().is_some_and(|missing| missing.count == 0)
    }

    /// Records a delivery. `last` holds the highest sequence that this consumer saw in each ordered
    /// sequence of messages.
    fn take(&mut self, plan: &Plan, last: &mut [Option<u32>], received: &Delivery<'_>, now: u64) {
        let Some(stamp) = plan.stamp(received.body) else {
            self.foreign_messages += 1;
            return;
        };
        self.last_ns = now;
        if self.seen[usize::from(stamp.producer)].insert(stamp.sequence) {
            self.latency.record_ns(now.saturating_sub(stamp.scheduled));
            if plan.samples {
                self.times.insert((stamp.producer, stamp.sequence), now);
            }
            let missing = self.missing.as_mut();
            if let Some(missing) = missing
                .filter(|m| m.acknowledged[usize::from(stamp.producer)].contains(stamp.sequence))
            {
                missing.count -= 1;
            }
        } else {
            self.duplicated += 1;
            self.first_duplicate.get_or_insert((
                received.shard,
                received.offset,
                received.attempt,
                now,
            ));
        }
        self.gaps.entry(received.shard).or_default().progress(stamp.scheduled, now);
        if let Some(line) = plan.line(&stamp) {
            let last = &mut last[line];
            // Only first deliveries must be in order.
            self.out_of_order += u64::from(!received.redelivered && *last > Some(stamp.sequence));
            *last = (*last).max(Some(stamp.sequence));
        }
    }

    /// Prints the first problem of each kind to standard error.
    fn note_problems(&self) {
        if self.unsettled > 0 {
            let why =
                self.unsettled_why.as_ref().map_or_else(String::new, |error| format!(": {error}"));
            note(format!(
                "{} acknowledgements of deliveries failed or are unknown{why}",
                self.unsettled
            ));
        }
        if let Some((shard, offset, attempt, at)) = self.first_duplicate {
            let second = at as f64 / 1e9;
            note(format!(
                "the first duplicate: shard {}, offset {offset}, attempt {attempt}, after {second:.3} s",
                shard.0
            ));
        }
        if let Some(error) = &self.first_undecryptable {
            note(format!("the first message that was dead-lettered: {error}"));
        }
    }
}

/// The fields of a received message that are checked.
struct Delivery<'a> {
    body: &'a [u8],
    shard: ShardId,
    offset: u64,
    attempt: u32,
    redelivered: bool,
}

impl<'a> From<&'a Received> for Delivery<'a> {
    fn from(received: &'a Received) -> Self {
        Self {
            body: &received.body,
            shard: received.shard,
            offset: received.offset.0,
            attempt: received.attempt,
            redelivered: received.redelivered,
        }
    }
}

/// Consumes until every message in `expected` is delivered and settled, or nothing arrives any
/// more.
pub(super) async fn run(
    plan: Arc<Plan>,
    options: Options,
    shared: Arc<Shared>,
    ready: mpsc::Sender<()>,
    expected: oneshot::Receiver<Vec<Bitmap>>,
) -> Outcomes<Delivered> {
    LocalSet::new().run_until(run_here(plan, options, shared, ready, expected)).await
}

async fn run_here(
    plan: Arc<Plan>,
    options: Options,
    shared: Arc<Shared>,
    ready: mpsc::Sender<()>,
    expected: oneshot::Receiver<Vec<Bitmap>>,
) -> Outcomes<Delivered> {
    let client = SwarmMq::connect(options).await?;
    if let Some(shards) = plan.shards {
        let options = swarmmq_client::AddressOptions::default().shards(shards);
        client.create_address(plan.address.as_str(), plan.order, options).await?;
    }
    client.resolve(&plan.address, true, Some(plan.order)).await?;
    let delivered = Rc::new(RefCell::new(Delivered::new(&plan)));
    let progress = Rc::new(Notify::new());
    let (stop, stopped) = watch::channel(false);
    let mut tasks = Vec::new();
    for _ in 0..plan.consumers {
        let options = SubscribeOptions::default().group(GROUP).credit_messages(CREDIT_MESSAGES);
        let consumer = client.subscribe(plan.address.as_str(), options).await?;
        let worker = Worker {
            plan: Arc::clone(&plan),
            shared: Arc::clone(&shared),
            delivered: Rc::clone(&delivered),
            progress: Rc::clone(&progress),
            last: vec![None; plan.lines()],
            acks: Acks::default(),
        };
        tasks.push(tokio::task::spawn_local(worker.run(consumer, stopped.clone())));
    }
    // If the receiver is gone, the test has ended.
    let _gone = ready.send(()).is_err();
    let failed = || tasks.iter().any(tokio::task::JoinHandle::is_finished);
    let mut expected = std::pin::pin!(expected);
    let acknowledged = loop {
        tokio::select! {
            biased;
            result = &mut expected => break result.ok(),
            () = progress.notified(), if !failed() => {}
            () = std::future::ready(()), if failed() => {
                // A consumer has failed: the load stops early, and the failure is reported below.
                shared.stop.store(true, Ordering::Relaxed);
                break (&mut expected).await.ok();
            }
        }
    };
    let mut complete = false;
    if let Some(acknowledged) = acknowledged
        && !failed()
    {
        delivered.borrow_mut().expect(acknowledged);
        complete = drain(&delivered, &progress).await && settle(&client, &plan).await;
    }
    // The tasks own the receivers. Failed tasks have dropped theirs.
    let _closed = stop.send(true).is_err();
    let mut failure = None;
    for task in tasks {
        let result: Outcomes<()> =
            task.await.expect("consumers' tasks do not panic and are not cancelled");
        failure = failure.or(result.err());
    }
    if let Some(failure) = failure {
        return Err(failure);
    }
    let delivered =
        Rc::into_inner(delivered).expect("every task that shared it has ended").into_inner();
    delivered.note_problems();
    let clean = delivered.duplicated + delivered.out_of_order + delivered.undecryptable == 0;
    if plan.fresh && complete && clean {
        let request = AdminRequest::AddressRemove { address: plan.address.clone(), dry_run: false };
        if let Err(error) = client.admin(request).await {
            note(format!("cannot remove the address {}: {error}", plan.address));
        }
    }
    client.close().await;
    Ok(delivered)
}

/// Waits until every acknowledged message is delivered. Returns false after [`SILENCE_MAX`] without
/// a delivery.
async fn drain(delivered: &RefCell<Delivered>, progress: &Notify) -> bool {
    let mut last = (delivered.borrow().last_ns, Instant::now());
    while !delivered.borrow().is_complete() {
        // The timeout only matters if nothing arrives.
        let _in_time =
            tokio::time::timeout(Duration::from_secs(1), progress.notified()).await.is_ok();
        let now = delivered.borrow().last_ns;
        if now != last.0 {
            last = (now, Instant::now());
        } else if last.1.elapsed() > SILENCE_MAX {
            return false;
        }
    }
    true
}

/// Waits until the group has settled everything. A late duplicate would arrive before that.
async fn settle(client: &SwarmMq, plan: &Plan) -> bool {
    let deadline = Instant::now() + SETTLE_TIME_MAX;
    loop {
        let request = AdminRequest::AddressInfo { address: plan.address.clone() };
        match client.admin(request).await {
            Ok(Some(AdminResponse::Address(info))) => {
                let group = info.groups.iter().find(|group| group.name.as_str() == GROUP);
                if group.is_none_or(|group| group.lag_messages == 0 && group.leased == 0) {
                    return true;
                }
            }
            Ok(_) => return false,
            Err(error) => note(format!("cannot read the lag of the group: {error}")),
        }
        if Instant::now() > deadline {
            note("the group still has unsettled messages");
            return false;
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

struct Worker {
    plan: Arc<Plan>,
    shared: Arc<Shared>,
    delivered: Rc<RefCell<Delivered>>,
    progress: Rc<Notify>,
    last: Vec<Option<u32>>,
    acks: Acks,
}

impl Worker {
    async fn run(
        mut self,
        mut consumer: Consumer,
        mut stopped: watch::Receiver<bool>,
    ) -> Outcomes<()> {
        let result = self.consume(&mut consumer, &mut stopped).await;
        self.acks.finish().await;
        {
            let mut delivered = self.delivered.borrow_mut();
            delivered.unsettled += self.acks.failed();
            delivered.unsettled_why = delivered.unsettled_why.take().or(self.acks.into_error());
        }
        let _in_time = tokio::time::timeout(CLOSE_TIME_MAX, consumer.close()).await.is_ok();
        self.progress.notify_one();
        result
    }

    async fn consume(
        &mut self,
        consumer: &mut Consumer,
        stopped: &mut watch::Receiver<bool>,
    ) -> Outcomes<()> {
        loop {
            let mut next = tokio::select! {
                biased;
                // A dropped sender also means the end.
                _ = stopped.changed() => return Ok(()),
                next = consumer.next() => next,
            };
            if next.is_none() {
                return Err(Failure::from(Error::Closed));
            }
            let now = self.plan.now();
            let mut burst = 0;
            while let Some(item) = next {
                let received = match item {
                    Err(error @ Error::Open { .. }) => {
                        let mut delivered = self.delivered.borrow_mut();
                        delivered.undecryptable += 1;
                        delivered.first_undecryptable.get_or_insert(error);
                        next = consumer.try_next();
                        continue;
                    }
                    other => other?,
                };
                self.delivered.borrow_mut().take(
                    &self.plan,
                    &mut self.last,
                    &Delivery::from(&received),
                    now,
                );
                self.acks.push(received.ack_later());
                burst += 1;
                next = if burst < CREDIT_MESSAGES { consumer.try_next() } else { None };
            }
            self.shared.delivered.fetch_add(burst.into(), Ordering::Relaxed);
            if self.delivered.borrow().missing.is_some() {
                self.progress.notify_one();
            }
            self.acks.reap();
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::order::Order;

    use super::{
        super::plan::{Stamp, example},
        *,
    };

    struct Fixture {
        plan: Plan,
        delivered: Delivered,
        last: Vec<Option<u32>>,
    }

    impl Fixture {
        fn new(order: Order) -> Self {
            let plan = example(order);
            Self { delivered: Delivered::new(&plan), last: vec![None; plan.lines()], plan }
        }

        fn take(&mut self, producer: u16, sequence: u32, delivery: u32) {
            let redelivered = delivery > 1;
            let body =
                self.plan.body(Stamp { run: self.plan.run, producer, sequence, scheduled: 0 });
            let delivery =
                Delivery { body: &body, shard: ShardId(0), offset: 0, attempt: 1, redelivered };
            self.delivered.take(&self.plan, &mut self.last, &delivery, 1000);
        }

        fn verdict(&self) -> (u64, u64, u64) {
            (self.delivered.count(), self.delivered.duplicated, self.delivered.out_of_order)
        }
    }

    #[test]
    fn a_second_delivery_is_a_duplicate_and_a_late_first_delivery_is_out_of_order() {
        let mut fixture = Fixture::new(Order::Total);
        fixture.take(0, 0, 1);
        fixture.take(0, 2, 1);
        fixture.take(1, 0, 1);
        assert_eq!(fixture.verdict(), (3, 0, 0));
        assert_eq!(fixture.delivered.times.len(), 3);
        fixture.take(0, 1, 2);
        assert_eq!(fixture.verdict(), (4, 0, 0), "a redelivery may be out of order");
        fixture.take(0, 2, 2);
        assert_eq!(fixture.verdict(), (4, 1, 0));
        fixture.take(1, 5, 1);
        fixture.take(1, 4, 1);
        assert_eq!(fixture.verdict(), (6, 1, 1));
    }

    #[test]
    fn order_is_checked_for_each_key_separately() {
        let mut fixture = Fixture::new(Order::Key);
        [65, 0, 64, 1].into_iter().for_each(|sequence| fixture.take(0, sequence, 1));
        assert_eq!(
            fixture.verdict(),
            (4, 0, 1),
            "1 after 65 is the same key, 0 and 64 are in order"
        );
    }

    #[test]
    fn the_test_is_complete_when_every_acknowledged_message_was_delivered() {
        let mut fixture = Fixture::new(Order::None);
        fixture.take(0, 1, 1);
        assert!(!fixture.delivered.is_complete());
        let mut acknowledged = vec![Bitmap::default(); 4];
        acknowledged[0].insert(1);
        acknowledged[3].insert(7);
        fixture.delivered.expect(acknowledged);
        assert!(!fixture.delivered.is_complete());
        fixture.take(3, 6, 1);
        fixture.take(3, 7, 1);
        assert!(fixture.delivered.is_complete());
    }

    #[test]
    fn messages_that_are_not_from_this_test_are_not_counted() {
        let mut fixture = Fixture::new(Order::Total);
        let delivery = Delivery {
            body: b"hello",
            shard: ShardId(0),
            offset: 0,
            attempt: 1,
            redelivered: false,
        };
        fixture.delivered.take(&fixture.plan, &mut fixture.last, &delivery, 1000);
        assert_eq!((fixture.verdict(), fixture.delivered.foreign_messages), ((0, 0, 0), 1));
    }
}
