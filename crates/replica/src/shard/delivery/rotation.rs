//! The subscriptions of a group in the order of their turns: a ring, so that joining, leaving and a
//! turn each cost O(log subscriptions).

use std::collections::BTreeMap;

use swarmmq_codec::counts::Step;

use super::SubscriberId;

#[derive(Clone, Copy, Debug)]
struct Neighbours {
    before: SubscriberId,
    after: SubscriberId,
}

/// Subscriptions that receive messages.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    ring: BTreeMap<SubscriberId, Neighbours>,
    next: Option<SubscriberId>,
}

impl Rotation {
    pub(super) fn len(&self) -> usize {
        self.ring.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }

    pub(super) fn contains(&self, id: SubscriberId) -> bool {
        self.ring.contains_key(&id)
    }

    /// All of them, the next one first.
    pub(super) fn iter(&self) -> impl Iterator<Item = SubscriberId> {
        let mut latest = None;
        (0..self.len()).map_while(move |_| {
            let after = |id| self.ring[&id].after;
            latest = latest.inspect(|_| Step::Lookup.count()).map(after).or(self.next);
            latest
        })
    }

    /// Adds one whose turn comes after all others.
    pub(super) fn push(&mut self, id: SubscriberId) {
        self.remove(id);
        let after = *self.next.get_or_insert(id);
        let before = self.ring.get(&after).map_or(id, |it| it.before);
        self.ring.insert(id, Neighbours { before, after });
        self.link(before, id);
        self.link(id, after);
    }

    pub(super) fn remove(&mut self, id: SubscriberId) {
        let Some(Neighbours { before, after }) = self.ring.remove(&id) else { return };
        self.link(before, after);
        if self.next == Some(id) {
            self.next = (after != id).then_some(after);
        }
    }

    /// Ends the turn of `id`, and of those before it.
    pub(super) fn served(&mut self, id: SubscriberId) {
        self.next = Some(self.ring[&id].after);
    }

    fn link(&mut self, before: SubscriberId, after: SubscriberId) {
        self.ring.entry(before).and_modify(|it| it.after = after);
        self.ring.entry(after).and_modify(|it| it.before = before);
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::split_mix::mix;

    use super::*;

    #[test]
    fn it_has_the_order_of_a_list_that_is_rotated() {
        let (mut ring, mut list) = (Rotation::default(), Vec::new());
        for draw in (0..5000).map(mix) {
            let id = SubscriberId(draw % 5);
            match list.iter().position(|it| *it == id) {
                None => {
                    ring.push(id);
                    list.push(id);
                }
                Some(at) if draw >> 62 == 0 => {
                    ring.served(id);
                    list.rotate_left(at + 1);
                }
                Some(at) => ring.remove(list.remove(at)),
            }
            assert_eq!(Vec::from_iter(ring.iter()), list);
        }
    }
}
