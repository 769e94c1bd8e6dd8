//! Random expiries, redrives and seeks in one queue, against a table of what each group is owed.
//! The reference model knows neither maximum ages nor expiry to dead letters.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use swarmmq_protocol::{
    id::{Address, ConsumerId, GroupName, KeyHash, Offset},
    order::Order,
    split_mix::mix,
    time::WallTime,
};

use super::State;
use crate::{
    event::Event,
    fact::Fact,
    lease::Holder,
    message::{Message, Timing},
    payload::{NOWHERE, crc32c},
    queue::Queue,
    settings::{Settings, Start},
    snapshot::Form,
};

const NEVER_MS: u64 = 1 << 40;

struct Story {
    state: State,
    address: Address,
    max_age_ms: u64,
    /// When each message expires for each group that wants it. `None`: a seek has brought it back.
    owed: BTreeMap<(GroupName, Offset), Option<u64>>,
}

impl Story {
    fn new(seed: u64, groups: &[GroupName]) -> Self {
        let address = Address::parse("a").unwrap();
        let max_age_ms = [40, NEVER_MS][seed as usize % 2];
        let max_age = Duration::from_millis(max_age_ms % NEVER_MS);
        let settings =
            Settings { max_age, dead_letters_expired: seed % 4 < 2, ..Settings::default() };
        let order = [Order::Total, Order::Key, Order::None][seed as usize % 3];
        let mut queue = Queue::new(address.clone(), (order, Default::default()), settings, 1);
        groups.iter().for_each(|name| queue.add_group(name, (1, Default::default()), 0));
        let state = State { queues: [queue].into_iter().collect(), ..State::default() };
        Self { state, address, max_age_ms, owed: BTreeMap::new() }
    }

    fn queue(&self) -> &Queue {
        &self.state.queues[&self.address]
    }

    fn apply(&mut self, event: &Event) -> Vec<Fact> {
        let mut facts = Vec::new();
        self.state.apply(self.state.time, NOWHERE, event, &mut facts);
        self.state.check();
        facts
    }

    fn wanted(&self) -> Vec<(GroupName, Offset)> {
        let mut all = Vec::new();
        for (name, group) in &self.queue().groups {
            let wanted = self.queue().messages.iter().filter(|(offset, _)| group.wants(*offset));
            all.extend(wanted.map(|(_, message)| (name.clone(), message.accepted_as)));
        }
        all.sort();
        all
    }

    fn publish(&mut self, draw: u64) {
        let (offset, now) = (Offset(self.state.next_offset), self.state.time);
        let expires_at = WallTime(now.0 + 1 + draw % 60);
        let timing = Timing { set_at: now, expires_at: Some(expires_at), ..Timing::default() };
        let key = Some(KeyHash([(draw >> 8) as u8 % 3; 16])).filter(|key| key.0[0] > 0);
        let timing = Some(Box::new(timing));
        let message = Message { key, published_at: now, timing, ..Message::sample(offset.0) };
        self.state.add(self.address.clone(), offset.0, message);
        self.state.next_offset += 1;
        let until = Some(expires_at.0.min(now.0 + self.max_age_ms + 1));
        let groups = self.state.queues[&self.address].groups.keys();
        self.owed.extend(groups.map(|name| ((name.clone(), offset), until)));
    }

    /// Leases a message, and makes it a dead letter.
    fn give_up(&mut self, group: GroupName) {
        let (address, holder) =
            (self.address.clone(), Holder { consumer: ConsumerId(1), order: 1 });
        let checkout = Event::Checkout {
            address: address.clone(),
            group: group.clone(),
            holder,
            max: 1,
            bounds: Default::default(),
        };
        let Some(Fact::Leased { offsets: leased, .. }) = self.apply(&checkout).pop() else {
            panic!("no checkout")
        };
        let now = self.state.time.0;
        let Some(offset) = leased.first().map(|run| Offset(run.start)) else {
            // With order `key`, an expired message holds up its key until it is deleted.
            let is_alive =
                self.owed.iter().any(|((of, _), until)| *of == group && *until > Some(now));
            return assert!(!is_alive || self.queue().order == Order::Key, "a message is withheld");
        };
        let id = self.queue().messages.at(offset.0).accepted_as;
        let until = self.owed.remove(&(group.clone(), id)).expect("the group wants it");
        assert!(until.is_none_or(|until| now < until), "it is delivered too late");
        self.apply(&Event::DeadLettered { address, group, offset, reason: "no".into() });
    }

    fn redrive(&mut self, group: GroupName) {
        let letters = self.state.queues.get(&self.address.dead_letter().unwrap());
        let Some((offset, letter)) = letters.and_then(|it| it.messages.iter().last()) else {
            return;
        };
        let (until, id) = (self.state.time.0 + self.max_age_ms + 1, letter.accepted_as);
        let (address, offsets) = (self.address.clone(), vec![Offset(offset)]);
        self.apply(&Event::Redriven { address, to_group: Some(group.clone()), offsets });
        // All messages here can expire, so a letter stays while its group waits for the original.
        let letters = &self.state.queues[&self.address.dead_letter().unwrap()];
        assert!(!letters.messages.contains(offset) || self.owed.contains_key(&(group.clone(), id)));
        self.owed.entry((group, id)).or_insert(Some(until));
    }

    /// Returns how many messages have expired for one group and stay for another.
    fn expire(&mut self) -> usize {
        let now = self.state.time;
        let offsets = self.queue().expired(self.state.horizon_at(now));
        self.apply(&Event::Expired { address: self.address.clone(), offsets });
        let wanted = self.wanted();
        let lost = Vec::from_iter(self.owed.extract_if(.., |owed, _| !wanted.contains(owed)));
        assert!(lost.iter().all(|(_, until)| *until <= Some(now.0)), "too early: {lost:?}");
        let stay = lost.iter().filter(|((_, id), _)| wanted.iter().any(|(_, other)| other == id));
        stay.count()
    }

    fn seek(&mut self, group: GroupName) {
        let address = self.address.clone();
        self.apply(&Event::GroupRepositioned { address, group, start: Start::Oldest });
        self.wanted().into_iter().for_each(|wanted| _ = self.owed.entry(wanted).or_default());
    }
}

/// Runs the story of `seed`, and shows `watch` every state. Returns how many messages have expired
/// for one group and stayed for another.
fn run(seed: u64, mut watch: impl FnMut(&State)) -> usize {
    let groups = ["g", "h", "i"].map(|name| GroupName::parse(name).unwrap());
    let (mut story, mut skipped) = (Story::new(seed, &groups), 0);
    for step in 1..200 {
        let draw = mix(seed << 16 | step);
        let group = groups[(draw >> 8) as usize % 3].clone();
        story.state.time = WallTime(step);
        match draw % 13 {
            0..2 => story.publish(mix(draw)),
            2..7 => story.give_up(group),
            7..10 => story.redrive(group),
            10..12 => skipped += story.expire(),
            _ => story.seek(group),
        }
        assert!(story.owed.keys().eq(&story.wanted()), "seed {seed}, step {step}");
        story.state = story.state.reloaded();
        watch(&story.state);
    }
    skipped
}

#[test]
fn a_message_expires_for_each_group_at_its_own_time() {
    let skipped: usize = (0..24).map(|seed| run(seed, |_| {})).sum();
    assert!(skipped > 10, "{skipped}");
}

/// Another rule or other bytes need a new data format. Each line has a checksum of all states of a
/// story, which have messages, retries and dead letters.
#[test]
fn the_states_of_the_stories_are_the_recorded_ones() {
    let line = |seed| {
        let mut states = BytesMut::new();
        run(seed, |state| state.put(&mut states, Form::Canonical));
        format!("{seed} {:08x}\n", crc32c(&states))
    };
    swarmmq_codec::assert_recorded!("testdata/states.txt", String::from_iter((0..6).map(line)));
}
