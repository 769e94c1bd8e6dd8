//! Examples of how long a name lasts, and of replacements. The reference model checks both with
//! random use, but with windows that never end.

use std::time::Duration;

use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due},
    envelope::{RowHeader, samples},
    error::Code,
    id::{ConsumerId, DedupHash, GroupName, Sequence, ShardId},
    order::Order,
    time::WallTime,
};

use super::*;
use crate::{
    event::Event,
    index::ChunkSize,
    lease::Holder,
    outcome::{Outcome, Placed},
    payload::Position,
    producers::Opening,
    settings::{Settings, Start},
};

const MINUTE: Duration = Duration::from_secs(60);
const OTHER: u128 = 9 << 100;
const REPLACES: DeliveryOptions = DeliveryOptions {
    due: None,
    ttl: None,
    priority: swarmmq_protocol::delivery::Priority::Normal,
    replaces: true,
    dedup_for: None,
    job: swarmmq_protocol::job::JobOptions::NONE,
};

struct Story(State);

fn address() -> Address {
    Address::parse("a").unwrap()
}

fn group(name: &str) -> GroupName {
    GroupName::parse(name).unwrap()
}

impl Story {
    fn new(dedup_window: Duration) -> Self {
        let chunk_size = ChunkSize::for_segments(0);
        let mut story = Self(State { time: WallTime(1), chunk_size, ..State::default() });
        let settings = Settings { dedup_window, ..Settings::default() };
        let (order, shards) = (Order::Total, Default::default());
        story.apply(Event::QueueCreated {
            address: address(),
            order,
            shards,
            settings,
            revision: 1,
        });
        story.create("g", Start::Oldest);
        for producer in [7, OTHER] {
            let (lane, first, age) = (samples::lane(producer, "a"), Sequence(1), Duration::ZERO);
            let salt = samples::head(lane.clone()).salt;
            story.apply(Event::Opened(Opening {
                lane,
                salt,
                first,
                version: 1,
                age,
                lanes_max: 999,
            }));
        }
        story
    }

    fn apply(&mut self, event: Event) -> Outcome {
        let outcome = self.0.apply(self.0.time, Position::default(), &event, &mut Vec::new());
        self.0.check();
        assert_eq!(self.0.reloaded().dedup_keys.tables, self.0.dedup_keys.tables);
        outcome
    }

    fn pass(&mut self, time: Duration) {
        self.0.time = self.0.time.plus(time);
        self.apply(Event::Ticked);
    }

    fn create(&mut self, name: &str, start: Start) {
        let (group, owner) = (group(name), Default::default());
        self.apply(Event::GroupCreated { address: address(), group, start, revision: 1, owner });
    }

    /// Sends one batch, and returns the result of its first run.
    fn send_as(
        &mut self,
        (producer, is_admin): (u128, bool),
        names: &[u8],
        options: DeliveryOptions,
    ) -> Placed {
        let lane = samples::lane(producer, "a");
        let headers =
            (self.0.producers.last(&lane).unwrap().0 + 1..).zip(names).map(|(at, name)| {
                let dedup = Some(DedupHash([*name; 16]));
                RowHeader { dedup, options, ..RowHeader::plain(Sequence(at), WallTime(1)) }
            });
        let batch = samples::batch(samples::head(lane), headers, 1);
        let event = Event::Published { is_admin, batch, at: 0 };
        let Outcome::Placed(runs) = self.apply(event.clone()) else { panic!() };
        if matches!(runs[0].placed, Placed::Duplicate(..)) {
            assert_eq!(self.apply(event), Outcome::Placed(runs.clone()), "a copy gets the same");
        }
        runs[0].placed
    }

    fn is_stored(&mut self, name: u8) -> bool {
        matches!(self.send_as((7, false), &[name], DeliveryOptions::default()), Placed::New(_))
    }

    fn replace(&mut self, name: u8) -> Placed {
        self.send_as((7, false), &[name], REPLACES)
    }

    fn lease(&mut self, name: &str) {
        let (holder, bounds) = (Holder { consumer: ConsumerId(1), order: 1 }, Default::default());
        self.apply(Event::Checkout {
            address: address(),
            group: group(name),
            holder,
            max: 1,
            bounds,
        });
    }

    fn settle(&mut self, offset: u64) {
        self.lease("g");
        let ranges = vec![(Offset(offset), 1)];
        self.apply(Event::Settled { address: address(), group: group("g"), ranges });
    }

    fn give_up(&mut self, offset: u64) {
        self.lease("g");
        let (offset, reason) = (Offset(offset), String::new());
        self.apply(Event::DeadLettered { address: address(), group: group("g"), offset, reason });
    }

    fn cancel(&mut self, name: u8) -> Outcome {
        let found =
            self.0.search_name(ShardId(0), (address(), &DedupHash([name; 16])), self.0.time);
        self.apply(Event::Cancelled(found.unwrap().into()))
    }
}

#[test]
fn a_name_lasts_while_any_copy_is_stored_and_then_for_the_window() {
    let mut story = Story::new(MINUTE);
    let delayed = DeliveryOptions { due: Some(Due::After(5 * MINUTE)), ..Default::default() };
    story.send_as((7, false), &[1], delayed);
    let first = Placed::Duplicate(samples::lane(7, "a").message(Sequence(1)), Some(Offset(0)));
    let steps: [fn(&mut Story); 4] = [
        |_| {},
        |story| _ = story.apply(Event::Due { address: address() }),
        |story| story.give_up(1),
        |story| {
            _ = story.apply(Event::Redriven {
                address: address(),
                to_group: None,
                offsets: vec![Offset(2)],
            })
        },
    ];
    for step in steps {
        step(&mut story);
        story.pass(9 * MINUTE);
        assert_eq!(story.send_as((OTHER, false), &[1], Default::default()), first);
    }
    story.settle(3);
    story.pass(MINUTE - Duration::from_millis(1));
    assert_eq!((story.is_stored(1), story.replace(1)), (false, Placed::Late));
    story.pass(Duration::from_millis(1));
    assert!(story.0.dedup_keys.is_empty() && story.is_stored(1));
}

#[test]
fn the_names_of_a_large_deletion_are_released_in_steps() {
    let seek =
        Event::GroupRepositioned { address: address(), group: group("g"), start: Start::End };
    for deletion in [Event::QueuePurged { address: address() }, seek] {
        let mut story = Story::new(MINUTE);
        story.send_as(
            (7, false),
            &Vec::from_iter(0..3 * RELEASED_AT_ONCE as u8),
            Default::default(),
        );
        story.give_up(0);
        story.apply(deletion);
        for _ in 0..3 {
            assert!(story.0.dedup_keys.first_unchecked().is_some());
            story.apply(Event::Ticked);
        }
        assert!(story.0.dedup_keys.first_unchecked().is_none() && !story.is_stored(20));
        story.pass(MINUTE);
        assert_eq!((story.0.dedup_keys.count(&address()), story.is_stored(0)), (1, false));
    }
}

#[test]
fn without_a_window_a_name_is_free_when_it_is_settled_but_a_fixed_term_holds() {
    let mut story = Story::new(Duration::ZERO);
    assert_eq!([1, 1].map(|name| story.is_stored(name)), [true, false]);
    story.give_up(0);
    assert!(!story.is_stored(1));
    story.apply(Event::Redriven { address: address(), to_group: None, offsets: vec![Offset(1)] });
    story.settle(2);
    let fixed = DeliveryOptions { dedup_for: Some(MINUTE), ..Default::default() };
    assert_eq!(story.send_as((7, false), &[1, 2], fixed), Placed::New(Offset(3)));
    assert_eq!(story.replace(1), Placed::New(Offset(5)));
    assert_eq!((story.cancel(1), story.is_stored(1)), (Outcome::Count(0), false));
    story.pass(MINUTE);
    assert!(story.is_stored(1) && story.is_stored(2), "although the second still waits");
}

#[test]
fn only_its_sender_or_an_administrator_replaces_a_message_also_within_a_batch() {
    let mut story = Story::new(MINUTE);
    assert_eq!(story.send_as((7, false), &[1, 1, 2, 1], REPLACES), Placed::New(Offset(0)));
    assert_eq!(story.send_as((OTHER, false), &[1], REPLACES), Placed::Refused(Code::NotAllowed));
    assert_eq!(story.send_as((OTHER, true), &[1], REPLACES), Placed::New(Offset(4)));
    assert_eq!(Vec::from_iter(story.0.queues[&address()].all().map(|it| it.0)), [2, 4]);
    assert_eq!((story.cancel(1), story.is_stored(1)), (Outcome::Count(0), true));
}

#[test]
fn a_lease_counts_after_a_seek_and_the_removal_of_its_group_but_one_of_a_later_message_does_not() {
    let mut story = Story::new(MINUTE);
    story.is_stored(1);
    story.create("tail", Start::End);
    story.is_stored(2);
    story.lease("tail");
    let seek =
        Event::GroupRepositioned { address: address(), group: group("tail"), start: Start::End };
    for event in [
        Event::Ticked,
        seek,
        Event::GroupRemoved { address: address(), group: group("tail"), revision: 1 },
    ] {
        story.apply(event);
        assert_eq!(story.replace(2), Placed::Late);
    }
    assert_eq!(story.replace(1), Placed::New(Offset(2)));
}

#[test]
fn without_a_window_a_message_that_is_only_kept_for_its_age_has_no_name() {
    let mut story = Story::new(Duration::ZERO);
    let settings =
        Settings { min_age: MINUTE, dedup_window: Duration::ZERO, ..Settings::default() };
    story.apply(Event::QueueChanged { address: address(), settings });
    assert!(story.is_stored(1));
    story.settle(0);
    assert!(story.is_stored(1));
    story.give_up(1);
    assert!(!story.is_stored(1));
}
