//! A worker on one or many addresses, against leaders that deliver after a round trip.

use std::collections::BTreeSet;

use super::*;

const STEP: Duration = Duration::from_millis(1);

/// The leader of one address, and the frames on their way to it and back.
#[derive(Default)]
struct Leader {
    round_trip: Duration,
    start_within: Duration,
    frames: VecDeque<(Instant, u64, Frame)>,
    credit: u32,
    ready: BTreeSet<u64>,
    /// How often each message was leased, and when last.
    leases: BTreeMap<u64, (u32, Instant)>,
}

impl Leader {
    fn new(round_trip_ms: u64, backlog: u64) -> Self {
        let round_trip = Duration::from_millis(round_trip_ms);
        Self { round_trip, ready: (1..=backlog).collect(), ..Self::default() }
    }

    fn respond(&mut self, now: Instant, number: u32, worker: &mut MergedConsumer) {
        while let Some((_, request, frame)) = self.frames.pop_front_if(|(at, ..)| *at <= now) {
            let consumer = worker.get_mut(number).unwrap();
            match frame {
                Frame::Subscribe(frame) => {
                    let subscribed = Subscribed { shards: vec![(S, Term(1))], lost: Vec::new() };
                    consumer.on_subscribed(request, &subscribed);
                    self.credit = frame.credit_messages;
                }
                Frame::Credit(frame) => self.credit += frame.messages,
                Frame::Withdraw(_) => self.credit = 0,
                Frame::Begun(_) => {}
                Frame::Settle(frame) => {
                    let released = frame.items.iter().filter(|it| it.action == Release);
                    self.ready.extend(released.flat_map(SettleItem::offsets));
                    let count = frame.items.iter().map(|it| it.count).sum();
                    let runs = vec![SettledRun { count, outcome: Done, code: 0 }];
                    consumer.on_settled(now, request, &Settled { runs });
                }
                other => panic!("a consumer does not send {other:?}"),
            }
        }
        while self.credit > 0
            && let Some(offset) = self.ready.pop_first()
        {
            self.credit -= 1;
            let lease = self.leases.entry(offset).or_default();
            *lease = (lease.0 + 1, now);
            let mut frame = deliver(1, LEASE, &[(offset, lease.0)]);
            frame.items[0].start_within = self.start_within;
            worker.get_mut(number).unwrap().on_deliver(now, frame);
        }
    }
}

/// A job that has started.
#[derive(Debug)]
struct Started {
    address: u32,
    offset: u64,
    /// Since its latest delivery.
    waited: Duration,
}

/// A worker with one slot.
struct World {
    now: Instant,
    worker: MergedConsumer,
    leaders: Vec<Leader>,
    /// Handed out, and not taken.
    outbox: VecDeque<MergedHandout>,
    running: Option<(Instant, MergedHandout)>,
    started: Vec<Started>,
}

impl World {
    fn new(leaders: impl IntoIterator<Item = Leader>) -> Self {
        let (leaders, now) = (Vec::from_iter(leaders), Instant::from_millis(1000));
        let mut worker = match leaders.len() {
            1 => MergedConsumer::single(),
            _ => MergedConsumer::several(None, 256),
        };
        for subscription in 0..leaders.len() as u32 {
            let credit = ConsumerConfig { credit_messages: 256, credit_bytes: 1 << 30, ..config() };
            let mut consumer = Consumer::new(ConsumerConfig { subscription, ..credit });
            consumer.connected(now, Features::WITHDRAWAL);
            worker.insert(consumer);
        }
        worker.set_job_slots(0);
        worker.allow_runs();
        let (outbox, started) = (VecDeque::new(), Vec::new());
        let mut world = Self { now, worker, leaders, outbox, running: None, started };
        world.run_for(0, 1000);
        world.worker.set_job_slots(1);
        world
    }

    /// Jobs that start from now on take `job_ms`.
    fn run(&mut self, job_ms: u64, mut is_over: impl FnMut(&Self) -> bool) {
        let limit = self.now + Duration::from_secs(100);
        while !is_over(self) {
            assert!(self.now < limit, "stuck after {} jobs", self.started.len());
            self.now = self.now + STEP;
            if let Some((_, (of, job))) = self.running.take_if(|(until, _)| *until <= self.now) {
                self.worker.get_mut(of).unwrap().settle(job, Ack, String::new(), 1);
            }
            self.exchange();
            while let Some((of, next)) =
                self.worker.next_delivery(self.now, self.outbox.len() as u32, 1)
            {
                self.outbox.push_back((of, next.handout()));
            }
            self.start(Duration::from_millis(job_ms));
        }
    }

    fn run_for(&mut self, job_ms: u64, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        self.run(job_ms, |it| it.now >= until);
    }

    fn exchange(&mut self) {
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        self.worker.pump(self.now, reader.buffer());
        while let Some((header, body)) = reader.next_frame().unwrap() {
            let number = u32::from_be_bytes(*body.first_chunk().unwrap());
            let (leader, frame) =
                (&mut self.leaders[number as usize], Frame::decode(header.kind, body));
            leader.frames.push_back((self.now + leader.round_trip, header.request, frame.unwrap()));
        }
        for (leader, number) in self.leaders.iter_mut().zip(0..) {
            leader.respond(self.now, number, &mut self.worker);
        }
    }

    fn start(&mut self, length: Duration) {
        while self.running.is_none()
            && let Some((address, handout)) = self.outbox.pop_front()
        {
            self.worker.begin(self.now, (address, handout));
            let consumer = self.worker.get_mut(address).unwrap();
            consumer.follow(handout);
            if consumer.lease(handout).is_some() {
                self.running = Some((self.now + length, (address, handout)));
                let offset = handout.id.offset.0;
                let waited = self.now.since(self.leaders[address as usize].leases[&offset].1);
                self.started.push(Started { address, offset, waited });
            }
        }
    }

    fn held(&self) -> usize {
        self.worker.iter().map(|it| it.held().count()).sum()
    }

    fn leases(&self) -> usize {
        self.leaders.iter().flat_map(|it| it.leases.values()).map(|it| it.0 as usize).sum()
    }

    fn addresses(&self) -> Vec<u32> {
        self.started.iter().map(|it| it.address).collect()
    }
}

#[test]
fn short_jobs_do_not_wait_for_the_leader_and_hardly_wait_here() {
    for addresses in [1, 3] {
        let mut world = World::new((0..addresses).map(|_| Leader::new(4, 10_000)));
        world.run_for(1, 1000);
        assert!(world.started.len() > 900, "{}", world.started.len());
        assert!(world.started.iter().all(|it| it.waited <= Duration::from_millis(40)));
    }
}

#[test]
fn a_worker_of_long_jobs_holds_one_for_each_slot() {
    let mut world = World::new([Leader::new(4, 100)]);
    world.run(200, |it| it.started.len() == 20);
    assert_eq!(world.leases(), 20);
}

#[test]
fn a_run_goes_back_once_when_a_job_turns_slow_and_keeps_its_order() {
    let mut world = World::new([Leader::new(4, 10_000)]);
    world.run_for(1, 200);
    assert!(world.held() > 5);
    world.run_for(5000, 150);
    assert_eq!((world.held(), world.leaders[0].credit), (1, 0));
    world.run(1, |it| it.started.len() == 400);
    assert!(world.started.iter().map(|it| it.offset).eq(1..=400));
    assert_eq!(world.leaders[0].leases.values().map(|it| it.0).max(), Some(2));
}

/// The credit for a run outlasts its backlog.
#[test]
fn what_arrives_while_a_run_goes_back_does_not_overtake_it() {
    for arrives_ms in 95..115 {
        let mut world = World::new([Leader::new(4, 100)]);
        world.run_for(1, 1000);
        world.leaders[0].ready.extend([101, 102]);
        world.run_for(120, arrives_ms);
        world.leaders[0].ready.insert(103);
        world.run(1, |it| it.started.len() == 103);
        assert!(world.started.iter().map(|it| it.offset).eq(1..=103), "{arrives_ms} ms");
    }
}

#[test]
fn a_backlog_at_many_addresses_is_leased_about_once_and_each_gets_its_turn() {
    let mut world = World::new((0..300).map(|_| Leader::new(2, 20)));
    world.run(5, |it| it.started.len() == 600);
    assert!(world.leases() < 660, "{}", world.leases());
    assert_eq!(BTreeSet::from_iter(world.addresses()).len(), 300);
}

#[test]
fn a_message_to_one_of_many_idle_addresses_starts_at_once() {
    let mut world = World::new((0..300).map(|_| Leader::new(2, 0)));
    world.run_for(1, 500);
    assert_eq!(world.worker.next_wake(), None, "nothing polls");
    for address in (0..300).rev() {
        world.leaders[address].ready.insert(1);
        world.run_for(1, 2);
        assert_eq!(world.started.last().unwrap().address, address as u32);
    }
}

#[test]
fn a_slow_worker_gives_an_address_its_turn_however_far_its_leader_is() {
    for round_trip_ms in [20, 150, 600] {
        let mut world = World::new([10, round_trip_ms].map(|it| Leader::new(it, 100)));
        world.run(3000, |it| it.started.len() == 8);
        assert_eq!(world.addresses(), [0, 1].repeat(4), "{round_trip_ms} ms");
    }
}

/// Promise P3. Found bug: such a job started up to a second late, right beside the next.
#[test]
fn a_delivery_under_a_rate_starts_at_once_or_goes_back_and_keeps_its_turn() {
    let start_within = Duration::from_millis(20);
    for (round_trip_ms, job_ms) in [(20, 500), (150, 900), (20, 3000)] {
        let spaced = Leader { start_within, ..Leader::new(round_trip_ms, 100) };
        let mut world = World::new([Leader::new(10, 100), spaced]);
        world.run(job_ms, |it| it.started.len() == 8);
        assert_eq!(world.addresses(), [0, 1].repeat(4));
        let all = &world.started;
        assert!(all.iter().all(|it| it.address == 0 || it.waited <= start_within), "{all:?}");
    }
}

#[test]
fn a_leader_that_does_not_answer_holds_up_no_other_address() {
    let mut world = World::new([10, 3_600_000].map(|it| Leader::new(it, 100)));
    world.run(3000, |it| it.started.len() == 8);
    assert_eq!(world.addresses(), [0; 8]);
}
