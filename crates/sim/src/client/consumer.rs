//! A simulated consumer process: several subscriptions over one connection, and an application that
//! handles their messages.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    error::Code,
    extension::Features,
    frame::{DeliverItem, SettleAction, StartAt},
    id::{Address, ConsumerId, GroupName, Term},
    time::Instant,
};
use swarmmq_replica::shard::delivery::Leased;
use swarmmq_session::consumer::{
    Consumer, ConsumerConfig, Delivery, DeliveryId, Handout, LeaseTimes, SettleResolution,
};

/// One subscription to create.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Address to read.
    pub address: Address,
    /// Group to join.
    pub group: GroupName,
    /// Index of the group in the history.
    pub number: usize,
    /// Where the group starts reading, if it is new.
    pub start: Option<StartAt>,
    /// Most messages held at a time.
    pub credit: u32,
    /// Whether to keep extending leases.
    pub extend: bool,
}

/// Origin of a delivery.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// Term of the leader that delivered it.
    pub term: Term,
    /// Remaining lease when a node sent it to the client.
    pub lease: Duration,
    /// How it arrived; filled in when the application asks for its next message.
    pub arrival: Arrival,
}

/// Path of a delivery, in virtual time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrival {
    /// When it arrived.
    pub at: u64,
    /// When the leader sent it.
    pub sent_at: u64,
    /// Host that forwarded it, and when.
    pub handed: (usize, u64),
}

#[derive(Debug)]
struct Subscription {
    wanted: Wanted,
    session: Consumer,
    /// Origins of messages that the application has not taken yet; the session does not show those.
    origins: BTreeMap<DeliveryId, Origin>,
}

/// One consumer process.
#[derive(Debug)]
pub struct ConsumerProcess {
    /// Number of this process in the history.
    pub name: u64,
    consumer: ConsumerId,
    subscriptions: Vec<Subscription>,
    /// Messages that the application can begin now.
    free: usize,
    /// What its gateway has announced.
    features: Features,
}

impl ConsumerProcess {
    /// Creates a process with a new identity.
    ///
    /// * `parallel`: messages that its application handles at once.
    pub fn new(name: u64, consumer: ConsumerId, wanted: Vec<Wanted>, parallel: usize) -> Self {
        let subscriptions = wanted
            .into_iter()
            .enumerate()
            .map(|(index, wanted)| Subscription {
                session: session(consumer, index, &wanted),
                wanted,
                origins: BTreeMap::new(),
            })
            .collect();
        Self { name, consumer, subscriptions, free: parallel, features: Features::default() }
    }

    /// Whether all its subscriptions are active.
    pub fn is_active(&self) -> bool {
        self.subscriptions.iter().all(|subscription| subscription.session.is_active())
    }

    /// Number of messages held.
    pub fn held(&self) -> usize {
        self.subscriptions.iter().map(|subscription| subscription.session.held().count()).sum()
    }

    /// Whether it holds a message of the group with this index, as far as it knows.
    pub fn holds(&self, group: usize, id: DeliveryId) -> bool {
        let mut of =
            self.subscriptions.iter().filter(|subscription| subscription.wanted.number == group);
        of.any(|subscription| subscription.session.held().any(|held| held == id))
    }

    /// Follows the lease of a handout, as a worker does.
    pub fn follow(&mut self, subscription: usize, handout: Handout) {
        self.subscriptions[subscription].session.follow(handout);
    }

    /// What it knows of its lease of a handout in the group with this index.
    pub fn lease(&self, group: usize, handout: Handout) -> Option<LeaseTimes> {
        let mut of = self.subscriptions.iter().filter(|it| it.wanted.number == group);
        of.find_map(|subscription| subscription.session.lease(handout))
    }

    /// Whether this process is `consumer`.
    pub fn is(&self, consumer: ConsumerId) -> bool {
        self.consumer == consumer
    }

    /// Whether a message is leased to this consumer, whose subscription is active, but not held by
    /// it.
    pub fn lacks(&self, leased: &Leased<'_>, id: DeliveryId) -> bool {
        let mut fed =
            self.subscriptions.iter().filter(|subscription| subscription.session.is_active());
        self.consumer == leased.consumer
            && fed.any(|Subscription { wanted, session, .. }| {
                (&wanted.address, &wanted.group) == (leased.address, leased.group)
                    && !session.held().any(|held| held == id)
            })
    }

    /// Why a subscription was refused for good, if one was.
    pub fn refusal(&self) -> Option<String> {
        self.subscriptions.iter().find_map(|subscription| {
            let refusal = subscription.session.refusal()?;
            Some(format!(
                "{} {}: {} {}",
                subscription.wanted.address,
                subscription.wanted.group,
                refusal.code,
                refusal.message
            ))
        })
    }

    pub(super) fn disconnected(&mut self) {
        self.subscriptions.iter_mut().for_each(|subscription| subscription.session.disconnected());
    }

    pub(super) fn sessions(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.subscriptions.iter_mut().map(|subscription| &mut subscription.session)
    }

    pub(super) fn opened(&mut self, now: Instant, features: Features) {
        self.features = features;
        self.sessions().for_each(|session| session.connected(now, features));
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        let number = match &frame {
            Frame::Deliver(deliver) => u64::from(deliver.subscription),
            Frame::LeaseLost(lost) => u64::from(lost.subscription),
            _ => request >> 48,
        };
        let Some(index) = (number as usize).checked_sub(1) else { return };
        let Some(subscription) = self.subscriptions.get_mut(index) else { return };
        let session = &mut subscription.session;
        match frame {
            Frame::Deliver(deliver) => {
                let items = deliver.items.iter().flat_map(DeliverItem::singles);
                let origin = |item: &DeliverItem| Origin {
                    term: item.term,
                    lease: item.lease,
                    arrival: Arrival::default(),
                };
                let origins = items.map(|item| {
                    (DeliveryId { shard: item.shard, offset: item.offset }, origin(&item))
                });
                subscription.origins.extend(origins);
                session.on_deliver(now, deliver);
            }
            Frame::LeaseLost(lost) => session.on_lease_lost(&lost),
            Frame::Subscribed(subscribed) => session.on_subscribed(request, &subscribed),
            Frame::Settled(settled) => session.on_settled(now, request, &settled),
            Frame::Response(response) => session.on_response(now, request, &response),
            _ => {}
        }
        // Another consumer created the group first, or the response to our own first request was
        // lost.
        let exists = session.refusal().is_some_and(|refusal| refusal.code == Code::Exists);
        if exists && subscription.wanted.start.take().is_some() {
            subscription.session = self::session(self.consumer, index, &subscription.wanted);
            subscription.session.connected(now, self.features);
        }
    }

    pub(super) fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        self.subscriptions.iter_mut().for_each(|subscription| subscription.session.pump(now, out));
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.subscriptions.iter().filter_map(|subscription| subscription.session.next_wake()).min()
    }

    /// The next message for the application: index of its subscription, index of its group, origin,
    /// and the delivery. Call it after each input until it returns `None`. The application begins
    /// each message at once.
    ///
    /// * `arrival`: how everything arrived that is new since the last call.
    pub fn next_delivery(
        &mut self,
        now: Instant,
        arrival: Arrival,
    ) -> Option<(usize, usize, Origin, Delivery)> {
        let origins = self
            .subscriptions
            .iter_mut()
            .flat_map(|subscription| subscription.origins.values_mut());
        origins.filter(|origin| origin.arrival.at == 0).for_each(|origin| origin.arrival = arrival);
        if self.free == 0 {
            return None;
        }
        let next = self.subscriptions.iter_mut().enumerate().find_map(|(index, subscription)| {
            let Some(delivery) = subscription.session.next_delivery(1) else {
                subscription.origins.clear();
                subscription.session.wait(now);
                return None;
            };
            subscription.session.begin(now, delivery.handout());
            let origin = *subscription.origins.get(&delivery.id).expect("noted when it came");
            Some((index, subscription.wanted.number, origin, delivery))
        });
        self.free -= usize::from(next.is_some());
        next
    }

    /// Settles a message for the application.
    pub fn settle(
        &mut self,
        subscription: usize,
        handout: Handout,
        action: SettleAction,
        ticket: u64,
    ) {
        self.free = self.free.saturating_add(1);
        let reason = if action == SettleAction::Ack { String::new() } else { "because".to_owned() };
        self.subscriptions[subscription].session.settle(handout, action, reason, ticket);
    }

    /// Results of settlements since the last call.
    pub fn take_resolutions(&mut self, into: &mut Vec<SettleResolution>) {
        self.subscriptions
            .iter_mut()
            .for_each(|subscription| subscription.session.take_resolutions(into));
    }
}

fn session(consumer: ConsumerId, index: usize, wanted: &Wanted) -> Consumer {
    let mut session = Consumer::new(ConsumerConfig {
        tag: index as u16 + 1,
        subscription: index as u32 + 1,
        consumer,
        address: wanted.address.clone(),
        group: wanted.group.clone(),
        start: wanted.start,
        prefetch: None,
        credit_messages: wanted.credit,
        credit_bytes: 1 << 20,
        extend: wanted.extend,
    });
    session.wait(Instant(0));
    session
}
