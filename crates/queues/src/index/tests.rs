//! Compares the index with a plain map.

use swarmmq_protocol::{
    delivery::Priority,
    envelope::samples,
    id::{GroupName, KeyHash, Offset, Sequence},
    limits::SEQUENCE_MAX,
    split_mix::mix,
    time::WallTime,
};

use super::*;
use crate::message::{DeadLetter, Timing};

/// One of a batch of equal messages.
fn regular(offset: u64) -> Message {
    Message {
        place: Position { segment: 900, offset: offset as u32 * 120 },
        length: 120,
        crc: mix(offset) as u32,
        published_at: WallTime(1_800_000_000_000),
        owner: Owner([7; 6]),
        ..Message::sample(offset)
    }
}

/// A message that differs from its neighbours in any field.
fn irregular(offset: u64, draw: u64) -> Message {
    let (mut message, number) = (regular(offset), mix(draw) >> (draw >> 58));
    match draw % 20 {
        0 => message.place = Position { segment: number as u32, offset: draw as u32 },
        1 => message.length = number as u32 | 1,
        2 => message.published_at = WallTime(number),
        3 => message.owner = Owner([number as u8; 6]),
        4 => message.sequence = Sequence(number & SEQUENCE_MAX),
        9 => message.head = samples::head(samples::lane((number % 5).into(), "a")),
        5 => message.key = Some(KeyHash([number as u8; 16])),
        6 => message.priority = Priority::High,
        7 => message.accepted_as = Offset(number),
        8 | 10 | 11 => {
            let time = |bit: u64| (draw >> bit & 1 == 0).then_some(WallTime(number >> bit));
            let (set_at, is_absolute) = (WallTime(number), draw >> 9 & 1 == 0);
            let timing = Timing { set_at, due_at: time(7), is_absolute, expires_at: time(8) };
            message.timing = Some(Box::new(timing));
        }
        12 => (message.length, message.crc, message.is_redriven) = (0, 0, true),
        13 => {
            let (group, reason) = (GroupName::parse("g").unwrap(), number.to_string());
            let (origin, at) = (Offset(number), WallTime(draw));
            message.dead =
                Some(Box::new(DeadLetter { group, origin, reason, attempts: 3, failures: 2, at }));
        }
        _ => {}
    }
    message
}

fn assert_equal(index: &MessageIndex, map: &BTreeMap<u64, Message>, from: u64) {
    let expected = || map.range(from..).map(|(offset, it)| (*offset, Cow::Borrowed(it)));
    assert!(index.iter_from(from).eq(expected()));
    assert!(index.iter_back().take_while(|(at, _)| *at >= from).eq(expected().rev()));
    let mut urgent = index.of_priority(Priority::High, from);
    let urgent = std::iter::from_fn(|| urgent.next(None));
    assert!(urgent.eq(expected().filter(|(_, it)| it.priority == Priority::High)));
    let key = KeyHash([0; 16]);
    let found = index.of_key((key, Priority::Normal), from, |_| true);
    assert!(found.eq(expected().filter(|(_, it)| it.key == Some(key))));
    index.check();
    for id in expected().step_by(50).map(|(_, it)| it.id()) {
        assert_eq!(index.with_id(id).map(|(_, it)| it.id()), Some(id));
    }
    assert_eq!(
        index.counts_within(from..=from + 300).sum::<usize>(),
        map.range(from..=from + 300).count()
    );
    assert_eq!((index.len(), index.last_offset()), (map.len(), map.keys().last().copied()));
    assert!(index.open.len() <= OPEN_MAX);
}

#[test]
fn random_changes_have_the_results_of_a_map() {
    for size in [2, 5, 24, 70, 130] {
        let (mut index, mut map) = (MessageIndex::new(Listing::Keys), BTreeMap::new());
        let (mut next, mut saved, mut most_packed) = (0, 0, 0);
        for step in 0..size * 100 {
            let draw = mix(size << 32 | step);
            let (any, is_growing) = (mix(draw) % (next + 1), step < size * 30);
            let stored = map.range(any..).next().map_or(any, |(offset, _)| *offset);
            match (draw >> 8) % if is_growing { 12 } else { 4 } {
                0 => assert_eq!(index.remove(any), map.remove(&any)),
                1 => assert_eq!(index.remove(stored), map.remove(&stored)),
                2 if draw.is_multiple_of(4) => {
                    let place = Position { segment: 1, offset: step as u32 };
                    assert_eq!(index.set_place(any, place).as_ref(), map.get(&any));
                    map.entry(any).and_modify(|it| it.place = place);
                }
                2 | 3 => assert_eq!(index.get(any).as_deref(), map.get(&any)),
                _ => {
                    index.push(next, irregular(next, draw), Some(ChunkSize(size as usize)));
                    map.insert(next, irregular(next, draw));
                    next += 1 + draw % 7 / 6;
                }
            }
            if step == size * 25 {
                let change = |it: &mut Message| it.published_at.0 /= 2;
                index.change_all(change);
                map.values_mut().for_each(change);
                for gone in index.remove_chunks(|it| it.offsets().start().is_multiple_of(5)) {
                    map.retain(|offset, _| !gone.offsets().contains(offset));
                }
            }
            saved += index.take_savings().iter().flatten().map(|it| it.1).sum::<i64>();
            if step.is_multiple_of(size) {
                assert_equal(&index, &map, any);
                let savings = index.chunks().filter_map(Chunk::packed).flat_map(Packed::savings);
                assert_eq!(saved, savings.map(|it| it.1).sum::<i64>());
            }
            most_packed = most_packed.max(index.packed_count());
        }
        assert!(most_packed > 5, "{most_packed} chunks of {size}");
    }
}

#[test]
fn a_message_of_a_batch_takes_six_bytes_and_those_of_its_own_key() {
    let bytes = |change: fn(u64, &mut Message)| {
        let mut messages = Vec::from_iter((0..1024).map(|offset| (offset, regular(offset))));
        messages.iter_mut().for_each(|(offset, message)| change(*offset, message));
        Packed::of(messages.iter()).encoded().0.len().div_ceil(1024)
    };
    assert_eq!(bytes(|_, _| {}), 6);
    assert_eq!(bytes(|_, it| it.key = Some(KeyHash([1; 16]))), 6);
    assert_eq!(bytes(|at, it| it.key = Some(KeyHash([at as u8; 16]))), 23);
    let delay = |_, it: &mut Message| {
        let (set_at, due_at) = (it.published_at, Some(WallTime(it.published_at.0 + 86_400_000)));
        it.timing = Some(Box::new(Timing { set_at, due_at, ..Timing::default() }));
    };
    assert_eq!(bytes(delay), 6);
}

#[test]
fn changed_bytes_are_refused_or_can_be_used() {
    let messages = Vec::from_iter((0..70).map(|offset| (offset, irregular(offset, mix(offset)))));
    let bytes = Packed::of(messages.iter()).encoded().0.clone();
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        if let Ok(packed) = Packed::read((changed.into(), true, &[3]), |_, _| {}) {
            assert_eq!(packed.iter_from(0).count(), packed.len());
        }
    }
    for (bytes, deleted) in [(bytes.clone(), [3, 3]), (bytes, [4, 3]), (Default::default(), [0, 1])]
    {
        assert!(Packed::read((bytes, true, &deleted), |_, _| {}).is_err());
    }
}
