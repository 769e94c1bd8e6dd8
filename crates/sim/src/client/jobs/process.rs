//! One process: its tasks, and the sessions and open requests that they wait for.

use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    extension::Features,
    handshake::ClientReady,
    id::{Address, MessageId},
    time::{Instant, WallTime},
};
use swarmmq_seal::Keys;
use swarmmq_session::{
    consumer::{Consumer, ConsumerConfig, SettleResolution, SettleResult},
    producer::SendResult,
    producer_connections::Via,
};

use super::{Ledger, Part};
use crate::{
    client::{actor::time_of, producer::ProducerProcess},
    clock::{Clock, instant, virtual_time},
    plan::{
        Plan,
        jobs::{Feature, Mix},
    },
    rng::Rng,
};

/// Tag of the first subscription. Own requests have tag 0, and the producer has the others.
const FIRST_TAG: u16 = 2;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// One copy of a request.
enum Call {
    Unsent(BytesMut),
    Sent,
    /// `None`: the connection has ended first.
    Ended(Option<Box<Frame>>),
}

/// What the tasks of a process share with its connection.
pub(super) struct Io {
    pub(super) now: Instant,
    pub(super) producer: ProducerProcess,
    /// Outcomes of publishes that no task has taken yet.
    pub(super) published: BTreeMap<MessageId, SendResult>,
    pub(super) sessions: Vec<Consumer>,
    /// The same for settlements, by their tickets.
    pub(super) settled: BTreeMap<u64, SettleResult>,
    rng: Rng,
    /// Those of the open connection.
    features: Option<Features>,
    numbers: u64,
    calls: BTreeMap<u64, Call>,
    wake_at: Option<Instant>,
    spawned: Vec<Task>,
}

/// What a task can do in its process.
#[derive(Clone)]
pub(super) struct App {
    pub(super) principal: &'static str,
    pub(super) plan: Rc<Plan>,
    io: Rc<RefCell<Io>>,
    ledger: Rc<RefCell<Ledger>>,
}

/// A process of a run with jobs. Dropping it kills it.
pub struct Process {
    app: App,
    tasks: Vec<Task>,
}

impl Process {
    /// Creates a process that publishes through `producer`.
    pub fn new(
        part: Part,
        (plan, ledger): (Rc<Plan>, Rc<RefCell<Ledger>>),
        producer: ProducerProcess,
        rng: Rng,
    ) -> Self {
        let io = Io {
            now: Instant(0),
            producer,
            published: BTreeMap::new(),
            sessions: Vec::new(),
            settled: BTreeMap::new(),
            rng,
            features: None,
            numbers: 0,
            calls: BTreeMap::new(),
            wake_at: None,
            spawned: Vec::new(),
        };
        let app = App { principal: part.principal(), plan, io: Rc::new(RefCell::new(io)), ledger };
        Self { tasks: vec![Box::pin(part.run(app.clone()))], app }
    }

    pub(in crate::client) fn opened(
        &mut self,
        now: Instant,
        ready: &ClientReady,
        out: &mut BytesMut,
    ) {
        let mut io = self.app.io();
        io.features = Some(ready.features);
        io.producer.opened(Via::Gateway, &ready.welcome, out);
        io.sessions.iter_mut().for_each(|session| session.connected(now, ready.features));
    }

    pub(in crate::client) fn hang_up(&mut self, now: Instant, out: &mut BytesMut) {
        Consumer::hang_up(now, Vec::from_iter(&mut self.app.io().sessions), out);
    }

    pub(in crate::client) fn disconnected(&mut self) {
        let mut io = self.app.io();
        io.features = None;
        io.producer.session.disconnected(Via::Gateway);
        io.sessions.iter_mut().for_each(Consumer::disconnected);
        for call in io.calls.values_mut().filter(|call| matches!(call, Call::Sent)) {
            *call = Call::Ended(None);
        }
    }

    pub(in crate::client) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        let io = &mut *self.app.io();
        let subscription = match &frame {
            Frame::Deliver(deliver) => Some(deliver.subscription),
            Frame::LeaseLost(lost) => Some(lost.subscription),
            _ => None,
        };
        let is_its =
            |it: &&mut Consumer| subscription == Some(it.subscription()) || it.owns(request);
        match (io.sessions.iter_mut().find(is_its), frame) {
            (Some(session), Frame::Deliver(deliver)) => session.on_deliver(now, deliver),
            (Some(session), Frame::LeaseLost(lost)) => session.on_lease_lost(&lost),
            (Some(session), Frame::Subscribed(it)) => session.on_subscribed(request, &it),
            (Some(session), Frame::Settled(it)) => session.on_settled(now, request, &it),
            (Some(session), Frame::Response(it)) => session.on_response(now, request, &it),
            (_, frame) => match io.calls.get_mut(&request) {
                Some(call) => *call = Call::Ended(Some(Box::new(frame))),
                None => io.producer.frame(now, request, frame),
            },
        }
    }

    /// Runs all tasks until they wait.
    pub(in crate::client) fn pump(&mut self, now: Instant, is_open: bool, out: &mut BytesMut) {
        self.app.io().now = now;
        loop {
            self.app.io().wake_at = None;
            let mut context = Context::from_waker(Waker::noop());
            self.tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
            let mut io = self.app.io();
            if !io.flush(is_open, out) && io.spawned.is_empty() {
                return;
            }
            self.tasks.append(&mut io.spawned);
        }
    }

    pub(in crate::client) fn next_wake(&self, now: Instant, is_open: bool) -> Option<Instant> {
        let io = self.app.io();
        let sessions = io.sessions.iter().filter(|_| is_open).filter_map(Consumer::next_wake);
        sessions.chain(io.wake_at).chain(io.producer.next_wake(now)).min()
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("principal", &self.app.principal).finish_non_exhaustive()
    }
}

impl Io {
    /// Sends what is due. Returns whether the sessions have new outcomes.
    fn flush(&mut self, is_open: bool, out: &mut BytesMut) -> bool {
        let mut resolutions = Vec::new();
        for call in self.calls.values_mut().filter(|_| is_open) {
            if let Call::Unsent(bytes) = call {
                out.extend_from_slice(bytes);
                *call = Call::Sent;
            }
        }
        for session in &mut self.sessions {
            if is_open {
                session.pump(self.now, out);
            }
            session.take_resolutions(&mut resolutions);
        }
        self.producer.pump(self.now, is_open, out);
        let outcomes = self.producer.take_outcomes();
        let has_news = !outcomes.is_empty() || !resolutions.is_empty();
        self.published.extend(outcomes.into_iter().map(|((id, _), result)| (id, result)));
        let singles = resolutions.into_iter().flat_map(SettleResolution::singles);
        self.settled.extend(singles.map(|it| (it.ticket, it.result)));
        has_news
    }

    /// A number that this process has not used for a request or a ticket.
    pub(super) fn take_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Begins a subscription, whose tag and number it chooses. Returns its index.
    pub(super) fn subscribe(&mut self, config: ConsumerConfig) -> usize {
        let index = self.sessions.len();
        let tag = FIRST_TAG + index as u16;
        let mut session = Consumer::new(ConsumerConfig { tag, subscription: tag.into(), ..config });
        self.features.into_iter().for_each(|features| session.connected(self.now, features));
        self.sessions.push(session);
        index
    }
}

impl App {
    pub(super) fn io(&self) -> RefMut<'_, Io> {
        self.io.borrow_mut()
    }

    pub(super) fn ledger(&self) -> RefMut<'_, Ledger> {
        self.ledger.borrow_mut()
    }

    pub(super) fn mix(&self) -> &Mix {
        self.plan.jobs.as_ref().expect("the run has jobs")
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.mix().has(feature)
    }

    pub(super) fn address(&self, index: usize) -> Address {
        self.plan.addresses[index].address.clone()
    }

    pub(super) fn keys(&self) -> Keys {
        self.ledger().keys[self.principal].clone()
    }

    /// The time of histories.
    pub(super) fn now(&self) -> Duration {
        time_of(self.io().now)
    }

    pub(super) fn wall(&self) -> WallTime {
        Clock::default().wall(virtual_time(self.io().now))
    }

    /// A time of the [`Mix`] as one of histories.
    pub(super) fn time(&self, planned: u64) -> Duration {
        Duration::from_nanos(self.ledger().began.expect("the load has begun") + planned)
    }

    pub(super) fn is_loading(&self) -> bool {
        self.now() < self.time(self.mix().load_until)
    }

    pub(super) fn chance(&self, per_mille: u64) -> bool {
        self.io().rng.chance(per_mille)
    }

    /// False if the run lacks `feature`, and otherwise true by chance.
    pub(super) fn uses(&self, feature: Feature, per_mille: u64) -> bool {
        self.has(feature) && self.chance(per_mille)
    }

    pub(super) fn between(&self, low: u64, high: u64) -> u64 {
        self.io().rng.between(low, high)
    }

    pub(super) fn bytes<const N: usize>(&self) -> [u8; N] {
        self.io().rng.bytes()
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.io().spawned.push(Box::pin(task));
    }

    /// Waits until `ready` has a result. It is tried whenever something happens in this process.
    pub(super) async fn until<T>(&self, mut ready: impl FnMut(&mut Io) -> Option<T>) -> T {
        poll_fn(|_| ready(&mut self.io()).map_or(Poll::Pending, Poll::Ready)).await
    }

    pub(super) async fn wait_until(&self, time: Duration) {
        let at = instant(time.as_nanos() as u64);
        let is_due = |io: &mut Io| {
            if io.now < at {
                io.wake_at = Some(io.wake_at.map_or(at, |other| other.min(at)));
            }
            (io.now >= at).then_some(())
        };
        self.until(is_due).await;
    }

    /// Waits for a random number of milliseconds.
    pub(super) async fn wait(&self, low: u64, high: u64) {
        self.wait_until(self.now() + Duration::from_millis(self.between(low, high))).await;
    }

    /// Sends one copy of a request, as soon as there is a connection. `None`: that has ended
    /// before the response.
    pub(super) async fn call(&self, encode: impl FnOnce(u64, &mut BytesMut)) -> Option<Frame> {
        let (number, mut bytes) = (self.io().take_number(), BytesMut::new());
        encode(number, &mut bytes);
        self.io().calls.insert(number, Call::Unsent(bytes));
        let ended = |io: &mut Io| {
            let Call::Ended(response) = io.calls.get_mut(&number)? else { return None };
            let response = response.take();
            io.calls.remove(&number);
            Some(response)
        };
        self.until(ended).await.map(|frame| *frame)
    }
}
