//! Priorities, turns and limits on three nodes whose leader is killed. The reference model judges
//! every delivery (`crates/model`).

use std::time::{Duration, Instant};

use swarmmq_admin::{group::ControlChange, rate::Rate};
use swarmmq_client::{ClientKeyring, Message, Options, Priority, Puller, ReceiptStatus, SwarmMq};
use swarmmq_model::history::{
    self, Call, Delivery, History, Limits, Operation, Order, Outcome, Position, Settings,
    Settlement, Start, Suspects,
};
use swarmmq_protocol::{error::Code, id::PullId, split_mix::mix};

use crate::{cluster::Dev, scheduling::run};

const ADDRESS: &str = "jobs";
const GROUP: &str = "default";
const MESSAGES: u64 = 120;
const LEASE: Duration = Duration::from_hours(1);
const PATIENCE: Duration = Duration::from_secs(120);

/// The only consumer of a group, which pulls one message at a time and records all it is told.
struct Driver {
    client: SwarmMq,
    puller: Puller,
    began: Instant,
    history: History,
    deliveries: u64,
    /// Leases that are not settled yet, the oldest first.
    held: Vec<(u64, swarmmq_client::Leased)>,
    acknowledged: u64,
}

impl Driver {
    fn record(&mut self, call: Call, invoked: Duration) {
        let (address, completed, outcome) = (ADDRESS.into(), self.began.elapsed(), Outcome::Done);
        self.history.operations.push(Operation { address, call, invoked, completed, outcome });
    }

    async fn publish(&mut self) {
        let producer = self.client.producer(Default::default());
        for message in 1..=MESSAGES {
            // One key has most of the backlog.
            let key = (mix(message) % 8).min(4).to_string();
            let (sent, priority) = match message % 3 {
                0 => (Priority::High, history::Priority::High),
                1 => (Priority::Normal, history::Priority::Normal),
                _ => (Priority::Low, history::Priority::Low),
            };
            let body = Message::new(ADDRESS, message.to_string()).key(key.clone()).priority(sent);
            let invoked = self.began.elapsed();
            producer.send(body).await.unwrap();
            let (key, (dedup_key, position, timing)) = (Some(key), Default::default());
            let call = Call::Publish { message, key, dedup_key, position, timing, priority };
            self.record(call, invoked);
        }
    }

    /// Pulls once, without waiting for long. A pull with an unknown outcome is repeated.
    async fn pull(&mut self) -> bool {
        let (id, invoked) = (self.deliveries + 1, self.began.elapsed());
        let wait = Duration::from_millis(10);
        let mut is_unsure = false;
        let leased = loop {
            assert!(self.began.elapsed() < PATIENCE, "stuck at delivery {id}");
            match self.puller.receive_as(PullId(id.into()), 1, wait, LEASE).await {
                Ok(mut one) if !one.is_empty() => break one.remove(0).unwrap(),
                Ok(_) if !is_unsure || !self.held.is_empty() => return false,
                Ok(_) => {}
                Err(_) => is_unsure = true,
            }
        };
        let seen = &leased.message;
        let delivery = Delivery {
            id,
            group: GROUP.into(),
            consumer: 1,
            message: std::str::from_utf8(&seen.body).unwrap().parse().unwrap(),
            position: Some(Position { shard: seen.shard.0, offset: seen.offset.0 }),
            attempt: leased.attempt,
            holds_until: LEASE,
            is_begun: true,
            suspects: Suspects::One,
            is_only_consumer: true,
            batch: None,
        };
        self.record(Call::Deliver(delivery), invoked);
        self.deliveries = id;
        self.held.push((id, leased));
        true
    }

    /// Settles the oldest lease. A quarter fail, and an eighth go back unprocessed.
    async fn settle(&mut self) {
        let (id, leased) = self.held.remove(0);
        let (invoked, receipt, now) = (self.began.elapsed(), &leased.receipt, Duration::ZERO);
        let (settlement, status) = match mix(id) % 8 {
            0 | 1 => (Settlement::Nack(now), self.client.retry_in(receipt, Some(now), "").await),
            2 => (Settlement::Defer(now), self.client.release(receipt, now).await),
            _ => (Settlement::Ack, self.client.ack(receipt).await),
        };
        // A request that is repeated at a new leader can find that its first copy was committed.
        // Nothing else ends these leases: they last an hour, and there is no other consumer.
        let is_committed = match &status {
            Ok(ReceiptStatus::Done) => true,
            Ok(ReceiptStatus::Gone) => settlement == Settlement::Ack,
            Err(swarmmq_client::Error::Unknown { code: Code::LeaseLost, .. }) => {
                settlement != Settlement::Ack
            }
            _ => false,
        };
        assert!(is_committed, "{settlement:?} of delivery {id}: {status:?}");
        self.acknowledged += u64::from(settlement == Settlement::Ack);
        self.record(Call::Settle(id, settlement), invoked);
    }

    /// Works on up to six messages at a time, until so many are acknowledged in all.
    async fn work_until(&mut self, acknowledged: u64) {
        while self.acknowledged < acknowledged {
            let is_served = self.held.len() < 6 && self.pull().await;
            if !is_served && !self.held.is_empty() {
                self.settle().await;
            }
        }
    }

    async fn limit(&self, rate: Rate, per_key: u32) {
        let (key_limit, rate_limit) = (Some(per_key), Some(rate));
        let change = ControlChange { pause_ms: None, key_limit, rate_limit, lifetime: None };
        self.client.control_group(ADDRESS, GROUP, change).await.unwrap();
    }
}

async fn work_through_failover(order: Order, name: &str, per_key: Option<u32>) {
    let dev = Dev::up_with(3, &["--shards", "3", "--insecure-plaintext"]);
    run(&dev, &format!("address create {ADDRESS} --order {name} --attempts 100"));
    let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    let servers = (1..=3).map(|node| dev.node_of(node, "client")).collect::<Vec<_>>();
    let client = SwarmMq::connect(Options::new(servers, keyring)).await.unwrap();
    let (began, puller) = (Instant::now(), client.puller(ADDRESS, GROUP).await.unwrap());
    let settings = Settings::new(order, 100);
    let history = History { addresses: [(ADDRESS.into(), settings)].into(), operations: vec![] };
    let mut driver =
        Driver { client, puller, began, history, deliveries: 0, held: vec![], acknowledged: 0 };
    driver.record(Call::CreateGroup(GROUP.into(), Start::Oldest), Duration::ZERO);
    driver.publish().await;
    driver.work_until(30).await;

    let rate = Rate::new(4, Duration::from_millis(200));
    driver.limit(rate, per_key.unwrap_or(0)).await;
    let limited_from = began.elapsed();
    driver.work_until(45).await;
    let leader = run(&dev, &format!("address info {ADDRESS}"))["shards"][0]["leader"].clone();
    run(&dev, &format!("dev kill {leader}"));
    driver.work_until(60).await;
    let limits = Limits { rate: Some((rate.count, rate.period())), per_key };
    driver.record(Call::Limited(GROUP.into(), limits), limited_from);
    driver.limit(Rate::UNLIMITED, 0).await;
    driver.work_until(MESSAGES).await;

    let seen = Call::AllLeasesSeen { group: GROUP.into(), may_limit_keys: per_key.is_some() };
    driver.record(seen, Duration::ZERO);
    let violations = swarmmq_model::check(&driver.history);
    assert_eq!(violations.iter().map(ToString::to_string).collect::<Vec<_>>(), [""; 0]);
}

#[tokio::test]
async fn shares_and_limits_are_exact_across_a_new_leader_without_order() {
    work_through_failover(Order::None, "none", Some(1)).await;
}

#[tokio::test]
async fn shares_and_a_rate_are_exact_across_a_new_leader_with_order_key() {
    work_through_failover(Order::Key, "key", None).await;
}
