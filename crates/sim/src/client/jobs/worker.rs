//! Gets jobs for the handlers of a process, by pulls or by subscriptions, and settles them.

use std::time::Duration;

use swarmmq_admin::{frame::Frame, job::JobLease};
use swarmmq_model::{
    history::{Outcome, Position},
    jobs::{Attempt, AttemptId, Options, Origin, Request},
};
use swarmmq_protocol::{
    envelope::Batch,
    frame::{self, LeaseReceipt, Pull, SettleAction, SettleReceipt},
    id::{self, ConsumerId, GroupName, Offset, PullId, ShardId},
    job::Membership,
};
use swarmmq_seal::Opener;
use swarmmq_session::consumer::{ConsumerConfig, Handout, SettleResult};

use super::{App, CONTRACTOR, drafts::Draft, handler};
use crate::{
    clock::Clock,
    plan::{
        jobs::{Feature, MAIL, ORDERS},
        verbs::GROUPS,
    },
    swarm::CLUSTER,
};

/// How a job is settled without a completion.
#[derive(Clone)]
enum Channel {
    Receipt(LeaseReceipt),
    /// By the subscription with this index.
    Session(usize, Handout),
}

/// A delivery, however it has come.
struct Arrival {
    shard: ShardId,
    offset: Offset,
    lease: id::Attempt,
    failures: u32,
    sealed: Batch,
    leased_from: Duration,
    channel: Channel,
}

/// A job in the hands of its handler.
pub(super) struct Held {
    pub(super) attempt: AttemptId,
    pub(super) address: usize,
    pub(super) shard: ShardId,
    pub(super) lease: JobLease,
    pub(super) sender: String,
    pub(super) depth: u8,
    pub(super) membership: Option<Membership>,
    channel: Channel,
}

pub(super) fn group_name(index: usize) -> GroupName {
    GroupName::parse(GROUPS[index]).expect("a good name")
}

pub(super) fn start(app: &App) {
    let addresses = app.mix().groups.into_iter().enumerate();
    for (address, groups) in
        addresses.filter(|(it, _)| app.principal != CONTRACTOR || *it == ORDERS)
    {
        (0..groups).for_each(|group| app.spawn(work(app.clone(), (address, group))));
    }
}

async fn work(app: App, queue: (usize, usize)) {
    if queue.0 == MAIL && app.has(Feature::FullTarget) {
        app.wait_until(app.time(app.mix().load_until)).await;
    }
    if app.uses(Feature::Subscribe, 600) {
        subscribe(&app, queue).await
    } else {
        pull(&app, queue).await
    }
}

async fn pull(app: &App, queue: (usize, usize)) {
    let (address, group) = (app.address(queue.0), group_name(queue.1));
    loop {
        let pull = Pull {
            id: PullId(u128::from_be_bytes(app.bytes())),
            address: address.clone(),
            group: group.clone(),
            messages_max: 3,
            wait: Duration::from_secs(4),
            lease: None,
            batches_keys: false,
        };
        let leased_from = app.now();
        let Some(Frame::Pulled(pulled)) = app.call(|it, out| frame::encode(&pull, it, out)).await
        else {
            app.wait(50, 250).await;
            continue;
        };
        for item in pulled.items {
            let (address, group, shard) = (address.clone(), group.clone(), item.shard);
            let receipt =
                LeaseReceipt { cluster: CLUSTER, address, group, shard, lease: item.lease };
            let arrival = Arrival {
                shard,
                offset: item.lease.offset,
                lease: item.lease.attempt,
                failures: item.failures,
                sealed: item.sealed,
                leased_from,
                channel: Channel::Receipt(receipt),
            };
            begin(app, queue, arrival);
        }
        // Jobs get time to wait.
        app.wait(1, if app.is_loading() && app.chance(300) { 600 } else { 5 }).await;
    }
}

async fn subscribe(app: &App, queue: (usize, usize)) {
    let config = ConsumerConfig {
        tag: 0,
        subscription: 0,
        consumer: ConsumerId(u128::from_be_bytes(app.bytes())),
        address: app.address(queue.0),
        group: group_name(queue.1),
        start: None,
        prefetch: None,
        credit_messages: 8,
        credit_bytes: 1 << 20,
        extend: app.chance(600),
    };
    let (leased_from, index) = (app.now(), app.io().subscribe(config));
    loop {
        let next = app.until(|io| {
            let session = &mut io.sessions[index];
            session.next_delivery(1).or_else(|| {
                session.wait(io.now);
                None
            })
        });
        let delivery = next.await;
        let arrival = Arrival {
            shard: delivery.id.shard,
            offset: delivery.id.offset,
            lease: delivery.attempt,
            failures: delivery.failures,
            channel: Channel::Session(index, delivery.handout()),
            sealed: delivery.sealed,
            leased_from,
        };
        begin(app, queue, arrival);
    }
}

/// Notes the attempt, and starts its handler.
fn begin(app: &App, (address, group): (usize, usize), arrival: Arrival) {
    let Arrival { shard, offset, lease, failures, sealed, leased_from, channel } = arrival;
    let (id, options, received) = (sealed.id(), sealed.first().options().job, app.now());
    let opened = match Opener::new(&app.keys()).open_from(&app.address(address), &sealed) {
        Ok(opened) => opened,
        Err(_) if app.principal == CONTRACTOR && app.ledger().revocation.is_none() => return,
        Err(error) => return app.ledger().problems.push(format!("{id} does not open: {error}")),
    };
    let ((mut job, depth), mut ledger) = (Draft::read(&opened.body), app.ledger());
    if options.is_tick {
        let at = Duration::from_millis(id.sequence.0 - Clock::default().wall(0).0);
        let (tick, known) = ((job, at), ledger.ticks.get(&(job, at)).copied());
        let options = Options { keeps_record: options.keep_s > 0, ..Options::default() };
        job = known.unwrap_or_else(|| ledger.add_job(address, Origin::Tick(job, at), options));
        ledger.ticks.insert(tick, job);
        ledger.ids.insert(job, id);
        ledger.reach("a tick came late", known.is_none() && received > at + Duration::from_secs(3));
    }
    ledger.active_at = received;
    ledger.history.attempts.push(Attempt {
        job,
        group,
        position: Position { shard: shard.0, offset: offset.0 },
        lease: lease.0,
        failures,
        leased_from,
        received,
        is_doubtful: false,
        steps: Vec::new(),
        completion: None,
        has_result: false,
        failure: None,
    });
    let (name, group) = (app.address(address), group_name(group));
    let held = Held {
        attempt: ledger.history.attempts.len() - 1,
        address,
        shard,
        lease: JobLease { address: name, group, id, offset, attempt: lease },
        sender: opened.sender.to_string(),
        depth,
        membership: options.batch,
        channel,
    };
    app.spawn(handler::handle(app.clone(), held));
}

impl Held {
    /// Whether its session must be told of a completion.
    pub(super) fn is_pushed(&self) -> bool {
        matches!(self.channel, Channel::Session(..))
    }

    /// The reason of a failure is the number of its attempt.
    pub(super) async fn settle(&self, app: &App, action: SettleAction) -> Request {
        let is_failure = matches!(action, SettleAction::Nack { .. } | SettleAction::DeadLetter);
        let reason = if is_failure { self.attempt.to_string() } else { String::new() };
        match self.channel.clone() {
            Channel::Receipt(receipt) => {
                let settle = SettleReceipt { receipt, action, is_late: false, reason };
                app.request(|number, out| frame::encode(&settle, number, out)).await.request
            }
            Channel::Session(index, handout) => {
                let (request, ticket) = (Request::open(app.now()), app.io().take_number());
                app.io().sessions[index].settle(handout, action, reason, ticket);
                let outcome = match app.until(|io| io.settled.remove(&ticket)).await {
                    SettleResult::Done => Outcome::Done,
                    SettleResult::LeaseLost => Outcome::Failed,
                    SettleResult::Unknown => Outcome::Unknown,
                };
                app.ended(request, outcome)
            }
        }
    }
}
