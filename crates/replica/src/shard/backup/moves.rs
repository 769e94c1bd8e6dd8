//! Gives each moved address one shard in a restored cluster.
//!
//! The shards of a backup are copied one after another, so each can show another step of a move.
//! The latest decision that any of them knows holds. An address was empty when it left a shard, so
//! what an earlier copy of that shard has of it was settled or deleted before the backup ended.

use std::collections::BTreeMap;

use swarmmq_catalog::{Catalog, address_moves::LatestMove};
use swarmmq_protocol::id::{Address, ShardId};
use swarmmq_queues::{
    event::Event,
    moves::{AddressMove, Keys, MoveEnd, MoveStep, Stage},
    payload::NOWHERE,
    queue::Queue,
    state::State,
};

use super::Image;

/// Ends all moves. `shards`: the data shards, by their numbers.
pub(super) fn end_moves(catalog: &mut Catalog, shards: &mut [Image]) {
    let queues = shards.iter().flat_map(|image| image.state.data.queues.values());
    let of_queues = queues.filter(|queue| is_current(catalog, queue)).filter_map(|queue| {
        queue.moved.map(|(of, _)| (&queue.address, of, queue.shards.contains(of.to)))
    });
    let of_catalog =
        catalog.moves.iter().map(|(at, it)| (at, it.of, it.end == Some(MoveEnd::Moved)));
    let mut known: Vec<_> = of_queues.chain(of_catalog).collect();
    known.sort_by_key(|(_, of, has_moved)| (of.version, *has_moved));
    let targets = known
        .into_iter()
        .map(|(address, of, has_moved)| (address.clone(), if has_moved { of.to } else { of.from }));
    // A shard that was added during the backup is not in it. Of the others, the latest wins.
    let targets = targets.filter(|(_, target)| (target.0 as usize) < shards.len());
    for (address, target) in targets.collect::<BTreeMap<_, _>>() {
        gather(catalog, shards, &address, target);
    }
}

fn is_current(catalog: &Catalog, queue: &Queue) -> bool {
    catalog.addresses.get(&queue.address).is_some_and(|entry| entry.revision == queue.revision)
}

/// Closes the queues of `address` in all shards but `target`, which gets the deduplication keys of
/// all. Its leader then opens it, as after a move.
fn gather(catalog: &mut Catalog, shards: &mut [Image], address: &Address, target: ShardId) {
    catalog.revision += 1;
    let of = AddressMove { version: catalog.revision, from: target, to: target };
    catalog.moves.insert(address.clone(), LatestMove { of, end: None });
    catalog.end_move(address, of.version, MoveEnd::Moved);

    let (mut keys, mut time) = (Vec::new(), shards[target.0 as usize].state.data.time);
    for (shard, image) in (0..).map(ShardId).zip(&mut *shards) {
        let state = &mut image.state.data;
        if !state.queues.get(address).is_some_and(|queue| is_current(catalog, queue)) {
            continue;
        }
        keys.extend(state.dedup_keys.since(address, 0).map(|(_, taken)| taken));
        time = time.max(state.time);
        if shard != target {
            for address in [Some(address.clone()), address.dead_letter()].into_iter().flatten() {
                state.apply(state.time, NOWHERE, &Event::QueuePurged { address }, &mut Vec::new());
            }
            state.enter(address, (of, Stage::Closed), target);
        }
    }
    let state = &mut shards[target.0 as usize].state.data;
    define_queues(catalog, state, address);
    // A key that was used again after its window counts from its latest use.
    let latest: BTreeMap<_, _> = {
        keys.sort_by_key(|taken| taken.at);
        keys.iter().map(|taken| (taken.key, taken.at)).collect()
    };
    keys.retain(|taken| latest[&taken.key] == taken.at);
    // No producer continues in a restored cluster.
    let (count, lanes) = (keys.len() as u64, Vec::new());
    let keys = Keys { from_offset: 0, next_offset: None, count, time, keys, lanes };
    let step = MoveStep::Copy(keys);
    state.apply(
        time,
        NOWHERE,
        &Event::Moved { address: address.clone(), of, step },
        &mut Vec::new(),
    );
}

/// Gives a shard that was copied before `base` arrived its queues and their settings.
fn define_queues(catalog: &Catalog, state: &mut State, base: &Address) {
    let (revision, shards) = (catalog.addresses[base].revision, catalog.addresses[base].shards);
    let has_arrived = state.queues.get(base).is_some_and(|queue| {
        queue.revision == revision && !matches!(queue.moved, Some((_, Stage::Closed)))
    });
    for (address, entry) in catalog.queues_of(base).into_iter().filter(|_| !has_arrived) {
        let (order, settings) = (entry.order, entry.settings.clone());
        let events = [
            Event::QueueRemoved { address: address.clone(), revision: revision - 1 },
            Event::QueueCreated { address: address.clone(), order, shards, settings, revision },
            Event::QueueChanged { address, settings: entry.settings },
        ];
        events
            .iter()
            .for_each(|event| _ = state.apply(state.time, NOWHERE, event, &mut Vec::new()));
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::{entry::Command, state::ReplicaState};
    use swarmmq_catalog::Stamp;
    use swarmmq_catalog::event::CatalogEvent;
    use swarmmq_protocol::{
        id::DedupHash, limits::DEDUP_WINDOW, order::Order, shard_set::ShardSet, time::WallTime,
    };
    use swarmmq_queues::{dedup_keys::UsedKey, message::Message, settings::Settings};

    use super::*;

    const NOW: WallTime = WallTime(5);
    const KEY: DedupHash = DedupHash([1; 16]);

    /// The catalog and both shards after each step of a move. The old one begins with a message.
    fn stages(address: &Address) -> Vec<(Catalog, [State; 2])> {
        let (order, shards, settings) = (Order::Total, ShardSet::first(1), Settings::default());
        let mut catalog = Catalog { shard_count: 2, ..Catalog::default() };
        let created = CatalogEvent::AddressCreated {
            address: address.clone(),
            order,
            shards,
            settings: settings.to_wire(),
        };
        catalog.apply(Stamp::default(), &created, &mut Vec::new());
        let (settings, revision) = (Settings::default(), catalog.revision);
        let queue =
            Event::QueueCreated { address: address.clone(), order, shards, settings, revision };
        let mut states = [State::default(), State::default()];
        states[0].apply(NOW, NOWHERE, &queue, &mut Vec::new());
        states[0].next_offset = 1;
        states[0].add(address.clone(), 0, Message::sample(0));
        let taken = UsedKey::sample(NOW, KEY, 0);
        states[0].dedup_keys.take(address, DEDUP_WINDOW, taken, Default::default());

        let of = AddressMove { version: revision + 1, from: ShardId(0), to: ShardId(1) };
        let step = |step| Event::Moved { address: address.clone(), of, step };
        let (address, end) = (address.clone(), MoveEnd::Moved);
        let begun =
            CatalogEvent::AddressMoveBegun { address: address.clone(), after: revision, to: of.to };
        let ended =
            CatalogEvent::AddressMoveEnded { address: address.clone(), version: of.version, end };
        let mut all = vec![(catalog.clone(), states.clone())];
        for (shard, event) in [
            (0, Command::Catalog(begun)),
            (0, step(MoveStep::Hold).into()),
            (0, Event::QueuePurged { address: address.clone() }.into()),
            (1, queue.into()),
            (1, step(MoveStep::Copy(states[0].keys_from(&address, 0))).into()),
            (0, step(MoveStep::Decide(end)).into()),
            (0, Command::Catalog(ended)),
            (1, step(MoveStep::Open).into()),
        ] {
            match &event {
                Command::Catalog(event) => catalog.apply(Stamp::default(), event, &mut Vec::new()),
                Command::Queues(event) => states[shard].apply(NOW, NOWHERE, event, &mut Vec::new()),
            };
            all.push((catalog.clone(), states.clone()));
        }
        all
    }

    #[test]
    fn an_address_has_one_shard_and_its_keys_at_whichever_step_each_shard_was_copied() {
        let address = Address::parse("a").unwrap();
        let (stages, count) = (stages(&address), 9);
        for at in
            (0..count * count * count).map(|n| [n % count, n / count % count, n / count / count])
        {
            let mut catalog = Catalog { revision: 9, ..stages[at[2]].0.clone() };
            let mut images = [0, 1].map(|it| stages[at[it]].1[it].clone()).map(|data| Image {
                state: ReplicaState { data, ..ReplicaState::default() },
                term: 1,
            });
            end_moves(&mut catalog, &mut images);

            let target = usize::from(at[0] >= 6 || at[2] >= 7 || at[1] >= 8);
            assert_eq!(catalog.only_shard(&address), Some(ShardId(target as u32)), "{at:?}");
            assert_eq!(catalog.pending_move(&address), None);
            let (state, other) =
                (&images[target].state.data, images[1 - target].state.data.queues.get(&address));
            assert!(matches!(state.queues[&address].moved, None | Some((_, Stage::Copied))));
            assert!(state.dedup_keys.find(&address, &KEY).is_some(), "{at:?}");
            assert_eq!(
                state.queues[&address].count(),
                u64::from(target == 0 && at[0] < 3),
                "{at:?}"
            );
            let is_away = |it: &Queue| !it.takes_messages() || !it.shards.contains(ShardId(1));
            assert!(other.is_none_or(|it| it.count() == 0 && is_away(it)), "{at:?}");
        }
    }
}
