//! For each rule, a history that is accepted and a similar one that is rejected.

use std::time::Duration;

use crate::{History, check, history::*};

const HOUR: Duration = Duration::from_hours(1);
const NOW: Duration = Duration::ZERO;
const ACCEPTED: [&str; 0] = [];

/// A history of one address with the group `g`, in which each operation takes one second.
#[derive(Clone)]
struct Story(History);

impl Story {
    fn new(order: Order) -> Self {
        let settings = Settings { keeps_settled: true, ..Settings::new(order, 2) };
        let addresses = [("a".to_owned(), settings)].into();
        Self(History { addresses, operations: Vec::new() })
            .then(Call::CreateGroup("g".into(), Start::Oldest))
    }

    /// Message 1 is published and delivered, as delivery 1.
    fn delivered() -> Self {
        Self::new(Order::None).publish(1).deliver(1, 1, 1)
    }

    fn then(mut self, call: Call) -> Self {
        let invoked = Duration::from_secs(2 * self.0.operations.len() as u64);
        let completed = invoked + Duration::from_secs(1);
        let (address, outcome) = ("a".to_owned(), Outcome::Done);
        self.0.operations.push(Operation { address, call, invoked, completed, outcome });
        self
    }

    fn last(mut self, change: impl FnOnce(&mut Operation)) -> Self {
        change(self.0.operations.last_mut().unwrap());
        self
    }

    fn failed(self) -> Self {
        self.last(|last| last.outcome = Outcome::Failed)
    }

    fn unknown(self) -> Self {
        self.last(|last| (last.outcome, last.completed) = (Outcome::Unknown, Duration::MAX))
    }

    fn publish_with(self, message: u64, key: &str, dedup_key: Option<&str>) -> Self {
        let position = Some(Position { shard: 0, offset: message });
        let (key, dedup_key) = (Some(key.to_owned()), dedup_key.map(str::to_owned));
        let (timing, priority) = Default::default();
        self.then(Call::Publish { message, key, dedup_key, position, timing, priority })
    }

    fn without_key(self) -> Self {
        self.last(|last| match &mut last.call {
            Call::Publish { key, .. } => *key = None,
            other => panic!("{other:?} is no publish"),
        })
    }

    fn publish(self, message: u64) -> Self {
        self.publish_with(message, "k", None)
    }

    fn deliver(self, id: u64, message: u64, attempt: u32) -> Self {
        self.then(Call::Deliver(Delivery {
            id,
            group: "g".into(),
            consumer: 1,
            message,
            position: Some(Position { shard: 0, offset: message }),
            attempt,
            holds_until: HOUR,
            is_begun: true,
            suspects: Suspects::One,
            is_only_consumer: true,
            batch: None,
        }))
    }

    fn lease(self, change: impl FnOnce(&mut Delivery)) -> Self {
        self.last(|last| match &mut last.call {
            Call::Deliver(delivery) => change(delivery),
            other => panic!("{other:?} is no delivery"),
        })
    }

    fn crash(self) -> Self {
        self.lease(|delivery| delivery.holds_until = NOW)
    }

    fn settle(self, id: u64, settlement: Settlement) -> Self {
        self.then(Call::Settle(id, settlement))
    }

    fn idle(self) -> Self {
        self.then(Call::Idle("g".into()))
    }

    fn rules(self) -> Vec<&'static str> {
        check(&self.0).into_iter().map(|violation| violation.rule).collect()
    }
}

fn letter() -> Vec<(String, MessageId)> {
    vec![("g".to_owned(), 1)]
}

/// Behaviour B1.
#[test]
fn a_confirmed_message_must_be_delivered_and_a_refused_one_must_not() {
    let published = || Story::new(Order::None).publish(1);
    assert_eq!(Story::delivered().settle(1, Settlement::Ack).idle().rules(), ACCEPTED);
    assert_eq!(published().idle().rules(), ["progress"]);
    assert_eq!(published().failed().deliver(1, 1, 1).rules(), ["delivery"]);
    assert_eq!(published().deliver(1, 9, 1).rules(), ["delivery"]);
}

/// Behaviour B2.
#[test]
fn an_unknown_outcome_allows_both_but_only_once() {
    let published = || Story::new(Order::None).publish(1).unknown();
    assert_eq!(published().idle().rules(), ACCEPTED);
    let acked = published().idle().deliver(1, 1, 1).settle(1, Settlement::Ack);
    assert_eq!(acked.clone().rules(), ACCEPTED);
    assert_eq!(acked.deliver(2, 1, 1).rules(), ["delivery"]);
}

/// Behaviour B11.
#[test]
fn a_message_has_one_holder_and_its_lease_does_not_end_early() {
    assert_eq!(Story::delivered().deliver(2, 1, 2).rules(), ["delivery"]);
    assert_eq!(Story::delivered().settle(1, Settlement::Ack).failed().rules(), ["settlement"]);
    let second = Story::delivered().crash().deliver(2, 1, 2);
    assert_eq!(second.clone().settle(1, Settlement::Ack).failed().rules(), ACCEPTED);
    assert_eq!(second.settle(1, Settlement::Ack).rules(), ["delivery"]);
}

/// Behaviour B12.
#[test]
fn no_other_consumer_gets_a_message_while_a_silent_worker_runs_its_job() {
    let ran_until = |seconds| {
        let story = Story::delivered();
        story.lease(|delivery| delivery.holds_until = Duration::from_secs(seconds)).deliver(2, 1, 2)
    };
    assert_eq!(ran_until(6).rules(), ACCEPTED);
    assert_eq!(ran_until(8).rules(), ["delivery"]);
}

/// Behaviour B3.
#[test]
fn the_attempt_counts_exactly_the_failures() {
    let after =
        |settlement, attempt| Story::delivered().settle(1, settlement).deliver(2, 1, attempt);
    assert_eq!(after(Settlement::Nack(NOW), 2).rules(), ACCEPTED);
    assert_eq!(after(Settlement::Nack(NOW), 1).rules(), ["delivery"]);
    assert_eq!(after(Settlement::Defer(NOW), 1).rules(), ACCEPTED);
    assert_eq!(after(Settlement::Defer(NOW), 2).rules(), ["delivery"]);
    assert_eq!(Story::delivered().crash().deliver(2, 1, 1).rules(), ["delivery"]);
    assert_eq!(Story::delivered().crash().deliver(2, 1, 3).rules(), ["delivery"]);
    let unreported = Story::delivered().crash().lease(|delivery| delivery.is_begun = false);
    assert_eq!(unreported.deliver(2, 1, 1).rules(), ACCEPTED);
}

/// Behaviour B5.
#[test]
fn a_pause_does_not_end_early_but_it_ends() {
    let paused = |delay| Story::delivered().settle(1, Settlement::Nack(delay));
    assert_eq!(paused(HOUR).idle().rules(), ACCEPTED);
    assert_eq!(paused(HOUR).deliver(2, 1, 2).rules(), ["delivery"]);
    assert_eq!(paused(Duration::from_secs(1)).idle().rules(), ["progress"]);
}

/// Behaviour B4.
#[test]
fn the_last_failure_creates_a_dead_letter_and_no_earlier_one_does() {
    let once = Story::delivered().settle(1, Settlement::Nack(NOW));
    assert_eq!(once.clone().then(Call::ListDeadLetters(letter())).rules(), ["dead letters"]);
    let twice = once.deliver(2, 1, 2).settle(2, Settlement::Nack(NOW));
    assert_eq!(twice.clone().then(Call::ListDeadLetters(letter())).idle().rules(), ACCEPTED);
    assert_eq!(twice.clone().then(Call::ListDeadLetters(vec![])).rules(), ["dead letters"]);
    assert_eq!(twice.deliver(3, 1, 3).rules(), ["delivery"]);
}

/// Behaviour B8.
#[test]
fn a_crash_with_several_suspects_gives_none_of_them_up() {
    let last = Story::delivered().settle(1, Settlement::Nack(NOW)).deliver(2, 1, 2).crash();
    assert_eq!(last.clone().then(Call::ListDeadLetters(letter())).rules(), ACCEPTED);
    let shared = last.lease(|delivery| delivery.suspects = Suspects::Several);
    assert_eq!(shared.then(Call::ListDeadLetters(letter())).rules(), ["dead letters"]);
}

/// Behaviour B41.
#[test]
fn a_redriven_message_returns_with_fresh_counts_and_a_purged_dead_letter_does_not() {
    let dead = || Story::delivered().settle(1, Settlement::DeadLetter);
    assert_eq!(dead().then(Call::Redrive(letter())).deliver(2, 1, 1).rules(), ACCEPTED);
    assert_eq!(dead().then(Call::Redrive(letter())).idle().rules(), ["progress"]);
    let purged = dead().then(Call::PurgeDeadLetters(letter()));
    assert_eq!(purged.then(Call::Redrive(letter())).rules(), ["dead letters"]);
}

/// Behaviour B42.
#[test]
fn redriven_messages_join_at_the_tail_in_their_own_order() {
    let dead =
        |story: Story, n| story.publish(n).deliver(n, n, 1).settle(n, Settlement::DeadLetter);
    let redrive = Call::Redrive(vec![("g".into(), 1), ("g".into(), 2)]);
    let story = dead(dead(Story::new(Order::Key), 1), 2).publish(3).then(redrive).publish(4);
    let rules = |order: [u64; 4]| {
        let acked = |story: Story, n| story.deliver(10 + n, n, 1).settle(10 + n, Settlement::Ack);
        order.into_iter().fold(story.clone(), acked).rules()
    };
    assert_eq!(rules([3, 1, 2, 4]), ACCEPTED);
    for wrong in [[1, 3, 2, 4], [3, 2, 1, 4], [3, 1, 4, 2]] {
        assert_eq!(rules(wrong), ["order"], "{wrong:?}");
    }
}

/// Behaviour B43.
#[test]
fn a_dead_letter_for_another_group_reaches_that_group_and_no_other() {
    let redriven = Story::delivered()
        .settle(1, Settlement::DeadLetter)
        .then(Call::CreateGroup("h".into(), Start::End))
        .then(Call::RedriveTo("h".into(), letter()));
    assert_eq!(redriven.clone().then(Call::ListDeadLetters(vec![])).idle().rules(), ACCEPTED);
    assert_eq!(redriven.clone().then(Call::Idle("h".into())).rules(), ["progress"]);
    assert_eq!(redriven.deliver(2, 1, 1).rules(), ["delivery"]);
}

/// Behaviour B43.
#[test]
fn a_replay_of_one_group_does_not_depend_on_what_another_gets_back() {
    let redriven = Story::delivered()
        .settle(1, Settlement::DeadLetter)
        .then(Call::Purge(None))
        .then(Call::CreateGroup("h".into(), Start::End))
        .then(Call::RedriveTo("h".into(), letter()))
        .then(Call::Seek("g".into(), Start::Oldest));
    assert_eq!(redriven.clone().idle().rules(), ACCEPTED);
    assert_eq!(redriven.deliver(2, 1, 1).rules(), ["delivery"]);
}

/// Behaviour B53.
#[test]
fn a_seek_to_a_time_skips_what_is_older_and_nothing_else() {
    let time = Duration::from_millis(3500);
    let seek = Call::Seek("g".into(), Start::Between(time, time));
    let sought = Story::new(Order::None).publish(1).publish(2).then(seek);
    assert_eq!(sought.clone().deliver(2, 2, 1).settle(2, Settlement::Ack).idle().rules(), ACCEPTED);
    assert_eq!(sought.clone().deliver(1, 1, 1).rules(), ["delivery"]);
    assert_eq!(sought.idle().rules(), ["progress"]);
}

/// Behaviour B5, B6.
#[test]
fn a_downtime_can_end_the_pauses_before_it_and_no_later_ones() {
    let (pause, down) = (Settlement::Nack(HOUR), |story: Story| story.then(Call::Downtime));
    assert_eq!(down(Story::delivered().settle(1, pause)).deliver(2, 1, 2).rules(), ACCEPTED);
    assert_eq!(down(Story::delivered()).settle(1, pause).deliver(2, 1, 2).rules(), ["delivery"]);
}

/// Behaviour B57.
#[test]
fn a_deletion_counts_what_it_deletes() {
    let rules = |call| Story::delivered().settle(1, Settlement::Ack).publish(2).then(call).rules();
    assert_eq!([1, 2, 3].map(|n| rules(Call::Purge(Some(n))).len()), [1, 0, 1]);
    let removal = |count| rules(Call::RemoveGroup("g".into(), Some(count))).len();
    assert_eq!([0, 1, 2].map(removal), [1, 0, 1]);
}

/// Behaviour B52.
#[test]
fn a_seek_ends_leases_and_pauses_and_brings_back_what_is_kept() {
    let seek = |start| Call::Seek("g".into(), start);
    let paused = || Story::delivered().settle(1, Settlement::Nack(HOUR));
    assert_eq!(paused().then(seek(Start::Oldest)).deliver(2, 1, 1).rules(), ACCEPTED);
    assert_eq!(paused().then(seek(Start::Oldest)).idle().rules(), ["progress"]);
    let held = Story::delivered().then(seek(Start::Oldest));
    assert_eq!(held.settle(1, Settlement::Ack).rules(), ["settlement"]);
    let skipped = Story::new(Order::None).publish(1).then(seek(Start::End));
    assert_eq!(skipped.deliver(1, 1, 1).rules(), ["delivery"]);
}

/// Behaviour B56.
#[test]
fn deleting_affects_earlier_messages_and_no_later_ones() {
    for call in [Call::Purge(None), Call::RemoveAddress, Call::RemoveGroup("g".into(), None)] {
        let create = Call::CreateGroup("g".into(), Start::End);
        let deleted = Story::new(Order::None).publish(1).then(call).then(create);
        assert_eq!(deleted.clone().idle().rules(), ACCEPTED);
        assert_eq!(deleted.clone().deliver(1, 1, 1).rules(), ["delivery"]);
        assert_eq!(deleted.publish(2).idle().rules(), ["progress"]);
    }
}

/// Behaviour B66.
#[test]
fn exactly_one_message_of_a_deduplication_key_is_stored() {
    let both =
        Story::new(Order::None).publish_with(1, "k", Some("d")).publish_with(2, "k", Some("d"));
    let acked = both.clone().deliver(1, 1, 1).settle(1, Settlement::Ack);
    assert_eq!(acked.clone().idle().rules(), ACCEPTED);
    assert_eq!(acked.deliver(2, 2, 1).rules(), ["delivery"]);
    assert_eq!(both.idle().rules(), ["progress"]);
}

/// Behaviour B17.
#[test]
fn a_key_waits_for_its_own_messages_and_for_no_others() {
    let first = || Story::new(Order::Key).publish(1).publish(2).deliver(1, 1, 1);
    assert_eq!(first().settle(1, Settlement::Ack).deliver(2, 2, 1).rules(), ACCEPTED);
    assert_eq!(first().deliver(2, 2, 1).rules(), ["order"]);
    let paused = first().settle(1, Settlement::Nack(HOUR));
    assert_eq!(paused.clone().deliver(2, 2, 1).rules(), ["order"]);
    assert_eq!(paused.clone().idle().rules(), ACCEPTED);
    assert_eq!(paused.publish_with(3, "other", None).idle().rules(), ["progress"]);
}

/// Behaviour B16.
#[test]
fn with_total_order_a_single_consumer_receives_the_lowest_offset_first() {
    let early = |last: &mut Operation| last.invoked = Duration::from_secs(6);
    let both = || Story::new(Order::Total).publish(1).without_key().publish(2).without_key();
    assert_eq!(both().deliver(1, 1, 1).deliver(2, 2, 1).last(early).rules(), ACCEPTED);
    assert_eq!(both().deliver(1, 2, 1).deliver(2, 1, 1).last(early).rules(), ["order"]);
}

/// Behaviour B16.
#[test]
fn with_total_order_only_messages_of_other_keys_overtake_one_that_pauses() {
    let failed = |key| {
        let both = Story::new(Order::Total).publish(1).publish_with(2, key, None);
        both.deliver(1, 1, 1).settle(1, Settlement::Nack(HOUR))
    };
    assert_eq!(failed("other").deliver(2, 2, 1).rules(), ACCEPTED);
    assert_eq!(failed("k").deliver(2, 2, 1).rules(), ["order"]);
    assert_eq!(failed("k").idle().rules(), ACCEPTED);
}

/// Behaviour B81.
#[test]
fn a_run_of_a_key_has_one_consumer() {
    let both = || Story::new(Order::Total).publish(1).publish(2).deliver(1, 1, 1).deliver(2, 2, 1);
    assert_eq!(both().rules(), ACCEPTED);
    assert_eq!(both().lease(|second| second.consumer = 2).rules(), ["order"]);
}

/// Behaviour B82.
#[test]
fn a_failure_returns_the_rest_of_a_run() {
    let story = |is_leased_early| {
        let first = Story::new(Order::Total).publish(1).publish(2).deliver(1, 1, 1);
        let leased_at = first.0.operations.last().unwrap().invoked;
        let failed = first.settle(1, Settlement::Nack(NOW));
        let second = |story: Story| story.deliver(2, 2, 1).last(|it| it.invoked = leased_at);
        match is_leased_early {
            true => second(failed).settle(2, Settlement::Ack).deliver(3, 1, 2),
            false => second(failed.deliver(3, 1, 2)).settle(2, Settlement::Ack),
        }
    };
    assert_eq!(story(true).rules(), ["order"]);
    assert_eq!(story(false).rules(), ACCEPTED);
}

/// Behaviour B51.
#[test]
fn a_count_includes_paused_messages_and_no_settled_ones() {
    let count = |settlement, count| {
        Story::delivered().settle(1, settlement).then(Call::Count("g".into(), count)).rules()
    };
    assert_eq!(count(Settlement::Nack(HOUR), 1), ACCEPTED);
    assert_eq!(count(Settlement::Nack(HOUR), 0), ["count"]);
    assert_eq!(count(Settlement::Ack, 1), ["count"]);
}

/// Behaviour B71.
#[test]
fn a_cancelled_message_is_not_held_and_never_comes() {
    let published = Story::new(Order::None).publish(1).then(Call::Cancel(1));
    assert_eq!(published.clone().then(Call::Count("g".into(), 0)).rules(), ACCEPTED);
    assert_eq!(published.clone().failed().deliver(1, 1, 1).rules(), ACCEPTED);
    assert_eq!(published.deliver(1, 1, 1).rules(), ["delivery"]);
    assert_eq!(Story::delivered().then(Call::Cancel(1)).rules(), ["group"]);
}

/// Behaviour B5, B32.
#[test]
fn running_a_message_ends_its_pause_and_no_lease() {
    let pausing = Story::delivered().settle(1, Settlement::Nack(HOUR)).then(Call::Run(1));
    assert_eq!(pausing.clone().deliver(2, 1, 2).rules(), ACCEPTED);
    assert_ne!(pausing.clone().failed().deliver(2, 1, 2).rules(), ACCEPTED);
    assert_ne!(pausing.then(Call::Idle("g".into())).rules(), ACCEPTED);
    assert_ne!(Story::delivered().then(Call::Run(1)).deliver(2, 1, 1).rules(), ACCEPTED);
}

/// Behaviour B28.
#[test]
fn no_lease_begins_in_a_pause() {
    let paused = Story::new(Order::None).publish(1).then(Call::Paused("g".into()));
    assert_eq!(paused.clone().deliver(1, 1, 1).rules(), ACCEPTED);
    assert_eq!(paused.last(|it| it.completed = HOUR).deliver(1, 1, 1).rules(), ["pause"]);
}

/// Behaviour B18.
#[test]
fn a_batch_has_consecutive_messages_of_a_key_and_holds_back_the_rest() {
    let batch = |number| move |delivery: &mut Delivery| delivery.batch = Some(number);
    let first = Story::new(Order::Key).publish(1).publish(2).publish(3).deliver(1, 1, 1);
    let first = first.lease(batch(7));
    let both = first.clone().deliver(2, 2, 1).lease(batch(7));
    assert_eq!(both.clone().rules(), [""; 0]);
    assert_eq!(first.clone().deliver(2, 2, 1).lease(batch(8)).rules(), ["order"]);
    assert_eq!(first.deliver(2, 3, 1).lease(batch(7)).rules(), ["order"]);
    let acked = both.clone().then(Call::Settle(1, Settlement::Ack));
    assert_eq!(acked.deliver(3, 3, 1).rules(), ["order"]);
    let returned = both.then(Call::Settle(1, Settlement::Nack(Duration::ZERO)));
    assert_eq!(returned.deliver(3, 1, 2).rules(), [""; 0]);
}

impl Story {
    /// Makes the last operation span the whole history.
    fn always(self) -> Self {
        self.last(|last| (last.invoked, last.completed) = (NOW, HOUR))
    }

    fn all_seen(self) -> Self {
        self.then(Call::AllLeasesSeen { group: "g".into(), may_limit_keys: false }).always()
    }

    /// Delivers and acknowledges these messages, as their first attempts.
    fn work(self, messages: impl IntoIterator<Item = u64>) -> Self {
        let work = |story: Self, it| story.deliver(it, it, 1).settle(it, Settlement::Ack);
        messages.into_iter().fold(self, work)
    }
}

/// Behaviour B25.
#[test]
fn a_rate_holds_in_every_period() {
    // The three leases are certain to lie within 9 s.
    let limited = |count, seconds| {
        let limits = Limits { rate: Some((count, Duration::from_secs(seconds))), per_key: None };
        let story = (1..=3).fold(Story::new(Order::None), Story::publish).work(1..=3);
        story.then(Call::Limited("g".into(), limits)).always().rules()
    };
    assert_eq!([limited(3, 10), limited(2, 9)], [ACCEPTED; 2]);
    assert_eq!(limited(2, 10), ["rate"]);
}

/// Behaviour B79.
#[test]
fn jobs_keep_a_rate_although_their_deliveries_have_waited() {
    let limited = |count| {
        let story =
            (1..=3).fold(Story::new(Order::None), |it, id| it.publish(id).deliver(id, id, 1));
        let story = (1..=3).fold(story, |it, id| it.then(Call::Start(id)));
        let limits = Limits { rate: Some((count, Duration::from_secs(6))), per_key: None };
        story.then(Call::Limited("g".into(), limits)).always().rules()
    };
    assert_eq!(limited(3), ACCEPTED);
    assert_eq!(limited(2), ["rate of jobs"]);
}

/// Behaviour B27.
#[test]
fn a_key_has_no_more_leases_than_its_limit() {
    let limited = |limit| {
        let both = Story::delivered().publish(2).work([2]).settle(1, Settlement::Ack);
        let limits = Limits { rate: None, per_key: Some(limit) };
        both.then(Call::Limited("g".into(), limits)).always().rules()
    };
    assert_eq!(limited(2), ACCEPTED);
    assert_eq!(limited(1), ["limit per key"]);
}

/// Behaviour B21.
#[test]
fn priorities_get_their_weights_and_none_starves() {
    let publish = |story: Story, message: u64| {
        story.publish(message).last(|last| {
            if let Call::Publish { priority, .. } = &mut last.call {
                *priority = if message <= 2 { Priority::Low } else { Priority::High };
            }
        })
    };
    let with_low_at = |first: usize, second: usize| {
        let mut order: Vec<u64> = (3..=20).collect();
        order.insert(first, 1);
        order.insert(second, 2);
        (1..=20).fold(Story::new(Order::None), publish).work(order).all_seen().rules()
    };
    assert_eq!(with_low_at(3, 16), ACCEPTED);
    assert_eq!([with_low_at(3, 15), with_low_at(3, 17)], [["priorities"]; 2]);
}

/// Behaviour B23.
#[test]
fn a_key_waits_for_one_turn_of_each_other_key() {
    for order in [Order::None, Order::Key] {
        let published = Story::new(order).publish(1).publish(2).publish_with(3, "other", None);
        assert_eq!(published.clone().work([1, 3, 2]).all_seen().rules(), ACCEPTED);
        assert_eq!(published.work([1, 2, 3]).all_seen().rules(), ["turns of keys"]);
    }
}

/// Behaviour B24.
#[test]
fn retries_take_turns_with_new_messages_and_returned_ones_are_first() {
    let came_back = |how, attempt, order: [u64; 4]| {
        let story = (1..=4).fold(Story::new(Order::None), Story::publish);
        let story = story.deliver(11, 1, 1).deliver(12, 2, 1).settle(11, how).settle(12, how);
        let work = |story: Story, it| {
            story.deliver(it, it, if it <= 2 { attempt } else { 1 }).settle(it, Settlement::Ack)
        };
        order.into_iter().fold(story, work).all_seen().rules()
    };
    let (failed, released) = (Settlement::Nack(NOW), Settlement::Defer(NOW));
    assert_eq!(came_back(failed, 2, [1, 3, 2, 4]), ACCEPTED);
    for unfair in [[1, 2, 3, 4], [3, 1, 4, 2], [1, 3, 4, 2], [2, 3, 1, 4]] {
        assert_eq!(came_back(failed, 2, unfair), ["turns of retries"], "{unfair:?}");
    }
    assert_eq!(came_back(released, 1, [1, 2, 3, 4]), ACCEPTED);
    assert_eq!(came_back(released, 1, [1, 3, 2, 4]), ["turns of retries"]);
}

impl Story {
    /// Publishes with the deduplication key `d`.
    fn named(self, message: u64, naming: Naming) -> Self {
        self.publish_with(message, "k", Some("d")).then(Call::Named(message, naming))
    }

    fn broken_rules(&self) -> Vec<&'static str> {
        check(&self.0).iter().map(|it| it.rule).collect()
    }
}

/// Behaviour B69.
#[test]
fn only_one_version_of_a_replaced_message_runs() {
    let first = Story::new(Order::None).named(1, Naming::Took);
    let replaced = first.clone().named(2, Naming::Replaces);
    assert_eq!(replaced.clone().deliver(1, 2, 1).broken_rules(), ACCEPTED);
    assert_eq!(replaced.deliver(1, 1, 1).broken_rules(), ["delivery"]);
    let begun = first.deliver(1, 1, 1).then(Call::Settle(1, Settlement::Defer(NOW)));
    assert_eq!(begun.named(2, Naming::Replaces).broken_rules(), ["name"]);
}

#[test]
fn without_a_window_a_late_replacement_is_stored_and_both_messages_run() {
    let mut begun = Story::new(Order::None).named(1, Naming::Took).deliver(1, 1, 1);
    begun.0.addresses.get_mut("a").unwrap().frees_names = true;
    let followed = begun.named(2, Naming::Replaces);
    let idle = || Call::Idle("g".into());
    let paused = Settlement::Defer(Duration::from_hours(1));
    assert_eq!(
        followed.clone().then(Call::Settle(1, paused)).then(idle()).broken_rules(),
        ACCEPTED
    );
    let settled = followed.then(Call::Settle(1, Settlement::Ack));
    assert_eq!(settled.clone().deliver(2, 2, 1).broken_rules(), ACCEPTED);
    assert_eq!(settled.then(idle()).broken_rules(), ["progress"]);
}

/// Behaviour B66, B68.
#[test]
fn a_cancellation_frees_a_name_and_a_settlement_only_where_the_address_says_so() {
    let cancelled = Story::new(Order::None).named(1, Naming::Took).then(Call::Cancel(1));
    assert_eq!(cancelled.clone().named(2, Naming::DuplicateOf(1)).broken_rules(), ["name"]);
    let second = cancelled.named(2, Naming::Took).deliver(1, 2, 1);
    let mut stories = [second.clone(), second.then(Call::Settle(1, Settlement::Ack))]
        .map(|it| it.named(3, Naming::Took));
    assert_eq!(stories.each_ref().map(Story::broken_rules), [["name"]; 2]);
    stories.iter_mut().for_each(|it| it.0.addresses.get_mut("a").unwrap().frees_names = true);
    assert_eq!(stories.each_ref().map(Story::broken_rules), [vec!["name"], vec![]]);
}

/// An address whose messages expire 10 to 11 s after they became ready.
fn aging(dead_letters_expired: bool) -> Story {
    let max_age = Some((Duration::from_secs(10), Duration::from_secs(11)));
    let settings = Settings { max_age, dead_letters_expired, ..Settings::new(Order::None, 2) };
    let mut story = Story::new(Order::None);
    story.0.addresses.insert("a".to_owned(), settings);
    story
}

impl Story {
    /// Lets about so many seconds pass.
    fn wait(self, seconds: u64) -> Self {
        (0..seconds / 2).fold(self, |story, _| story.then(Call::Purge(None)).failed())
    }
}

/// Behaviour B34.
#[test]
fn a_message_expires_at_the_maximum_age_which_begins_when_it_is_ready() {
    let published = || aging(false).publish(1);
    assert_eq!(published().wait(4).idle().rules(), ["progress"]);
    assert_eq!(published().wait(4).deliver(1, 1, 1).rules(), ACCEPTED);
    assert_eq!(published().wait(14).idle().rules(), ACCEPTED);
    assert_eq!(published().wait(14).deliver(1, 1, 1).rules(), ["expiry"]);
    let delayed = published().last(|last| {
        let Call::Publish { timing, .. } = &mut last.call else { unreachable!() };
        timing.delay = Some(Duration::from_secs(10));
    });
    assert_eq!(delayed.clone().wait(14).idle().rules(), ["progress"]);
    assert_eq!(delayed.wait(24).idle().rules(), ACCEPTED);
}

/// Behaviour B36, B46.
#[test]
fn an_expired_message_becomes_a_dead_letter_and_a_redrive_begins_its_age_anew() {
    let expired = |makes_letters| aging(makes_letters).publish(1).wait(14).idle();
    let listed = |story: Story, letters| story.then(Call::ListDeadLetters(letters)).rules();
    assert_eq!(listed(expired(true), letter()), ACCEPTED);
    assert_eq!(listed(expired(true), vec![]), ["dead letters"]);
    assert_eq!(listed(expired(false), letter()), ["dead letters"]);
    let settled = aging(true).publish(1).deliver(1, 1, 1).settle(1, Settlement::Ack);
    assert_eq!(listed(settled.wait(14), letter()), ["dead letters"]);
    let redriven = || expired(true).then(Call::Redrive(letter()));
    assert_eq!(redriven().wait(4).deliver(1, 1, 1).rules(), ACCEPTED);
    assert_eq!(redriven().wait(4).idle().rules(), ["progress"]);
    assert_eq!(redriven().wait(14).deliver(1, 1, 1).rules(), ["expiry"]);
}

/// Behaviour B78.
#[test]
fn a_requester_gets_a_reply_to_its_own_request_if_one_is_confirmed() {
    let replied = || Story::delivered().publish(2).then(Call::Reply(1));
    assert_eq!(replied().then(Call::Response(1, Some(1))).rules(), ACCEPTED);
    assert_eq!(replied().then(Call::Response(2, Some(1))).rules(), ["reply"]);
    assert_eq!(replied().then(Call::Response(1, None)).rules(), ["reply"]);
    assert_eq!(replied().failed().then(Call::Response(1, Some(1))).rules(), ["reply"]);
    assert_eq!(replied().unknown().then(Call::Response(1, None)).rules(), ACCEPTED);
    assert_eq!(Story::delivered().then(Call::Response(1, Some(1))).rules(), ["reply"]);
}
