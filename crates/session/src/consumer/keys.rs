//! Keeps the messages of a key in order, in a group that leases runs of keys.
//!
//! The leader sends a key's messages oldest first, and only to one consumer. When one of them goes
//! back, its *followers* go back too, unless the application has taken them. So do those that
//! arrive until the leader has confirmed the return: none is sent after that. A worker with several
//! slots gets a follower only when the job before it is settled.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::{self, RunLimit},
    id::KeyHash,
    range_map::Key,
    time::Instant,
};

use super::{Consumer, Delivery, DeliveryId, Stage};

/// Time for which a worker has wanted shorter runs before it tells the leader.
const LOWERING_PAUSE: Duration = Duration::from_millis(50);

/// What becomes of a message that arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    Ready,
    /// It waits for the job before it.
    Waits,
    GoesBack,
}

/// The held messages that have ordered keys. A key has only one shard.
#[derive(Debug, Default)]
pub(super) struct KeyedMessages {
    keys: BTreeMap<DeliveryId, KeyHash>,
    by_key: BTreeSet<(KeyHash, DeliveryId)>,
    /// Those that go back.
    returning: BTreeSet<(KeyHash, DeliveryId)>,
    /// Single messages that wait for the job before them.
    pub(super) waiting: BTreeMap<DeliveryId, Delivery>,
    /// The consumer has had such a message, so its nodes take a [`RunLimit`].
    has_had_any: bool,
    /// The limit that this subscription has sent, and when it last wanted no less.
    pub(super) limit: Option<(u32, Instant)>,
}

/// The message of `key` in `all` that precedes `id`.
fn previous(
    all: &BTreeSet<(KeyHash, DeliveryId)>,
    key: KeyHash,
    id: DeliveryId,
) -> Option<DeliveryId> {
    all.range((key, id.at(0))..(key, id)).next_back().map(|(_, previous)| *previous)
}

impl KeyedMessages {
    fn followers(&self, key: KeyHash, id: DeliveryId) -> impl Iterator<Item = DeliveryId> {
        self.by_key.range((key, id.span(1).end)..=(key, id.at(u64::MAX))).map(|(_, it)| *it)
    }

    fn within(&self, ids: Range<DeliveryId>) -> Vec<(DeliveryId, KeyHash)> {
        self.keys.range(ids).map(|(id, key)| (*id, *key)).collect()
    }

    /// Forgets messages that are no longer held.
    pub(super) fn forget(&mut self, ids: Range<DeliveryId>) {
        for (id, key) in self.keys.extract_if(ids, |_, _| true) {
            self.by_key.remove(&(key, id));
            self.returning.remove(&(key, id));
            self.waiting.remove(&id);
        }
    }
}

impl Consumer {
    /// Whether its application can work on several messages at once, without knowing their keys.
    fn has_several_slots(&self) -> bool {
        self.demand.job_slots.is_some_and(|slots| slots != 1)
    }

    /// Lets the held messages of `delivery` wait for the application or their keys, or go back.
    pub(super) fn sort_by_key(&mut self, delivery: Delivery) {
        if delivery.sealed.rows().all(|row| row.key_hash().is_none()) {
            return self.ready.push_back(delivery);
        }
        let ids = (delivery.id.offset.0..).map(|offset| delivery.id.at(offset));
        let placement =
            |(key, id): (Option<KeyHash>, _)| key.map_or(Placement::Ready, |it| self.note(it, id));
        let placements = Vec::from_iter(
            delivery.sealed.rows().map(|row| row.key_hash()).zip(ids).map(placement),
        );
        let mut rest = Some(delivery);
        for alike in placements.chunk_by(|a, b| (*a, *b) == (Placement::Ready, Placement::Ready)) {
            let mut part = rest.take().expect("each message has a placement");
            rest = part.split_off(alike.len() as u32);
            match alike[0] {
                Placement::Ready => self.ready.push_back(part),
                Placement::Waits => _ = self.keyed.waiting.insert(part.id, part),
                Placement::GoesBack => _ = self.release_untaken(part.id),
            }
        }
    }

    /// Notes the keys of a `delivery` that goes back as a whole.
    pub(super) fn note_returning(&mut self, delivery: &Delivery) {
        let ids = (delivery.id.offset.0..).map(|offset| delivery.id.at(offset));
        for (row, id) in delivery.sealed.rows().zip(ids) {
            if let Some(key) = row.key_hash() {
                self.note(key, id);
                self.keyed.returning.insert((key, id));
            }
        }
    }

    fn note(&mut self, key: KeyHash, id: DeliveryId) -> Placement {
        let has_several_slots = self.has_several_slots();
        let keyed = &mut self.keyed;
        keyed.has_had_any = true;
        keyed.keys.insert(id, key);
        keyed.by_key.insert((key, id));
        if previous(&keyed.returning, key, id).is_some() {
            keyed.returning.insert((key, id));
            return Placement::GoesBack;
        }
        // It can be the next lease of a message whose return is not confirmed yet.
        keyed.returning.remove(&(key, id));
        let is_unsettled = |previous: DeliveryId| {
            self.held.get(&previous).is_some_and(|it| !matches!(it.stage, Stage::Settling { .. }))
        };
        let waits = has_several_slots && previous(&keyed.by_key, key, id).is_some_and(is_unsettled);
        if waits { Placement::Waits } else { Placement::Ready }
    }

    /// Gives back a message that the application has not taken. Returns its stage until now.
    fn release_untaken(&mut self, id: DeliveryId) -> Option<Stage> {
        let mut stage = None;
        self.held.update(id.span(1), |ids, message| {
            if message.is_untaken && !message.is_begun {
                message.is_untaken = false;
                stage = Some(std::mem::replace(&mut message.stage, Stage::release()));
                self.untaken -= 1;
                self.to_settle.push_back(ids);
            }
        });
        stage
    }

    /// These messages go back, or have lost their leases. So their followers go back.
    pub(super) fn return_followers(&mut self, ids: Range<DeliveryId>) {
        for (id, key) in self.keyed.within(ids) {
            if !self.keyed.returning.insert((key, id)) {
                continue;
            }
            for follower in Vec::from_iter(self.keyed.followers(key, id)) {
                if self.release_untaken(follower) == Some(Stage::Buffered)
                    && self.keyed.waiting.remove(&follower).is_none()
                {
                    self.withdraw(&follower.span(1));
                }
                if self.held.get(&follower).is_some_and(|it| it.stage.is_release()) {
                    self.keyed.returning.insert((key, follower));
                }
            }
        }
    }

    /// The jobs of these messages have ended for good, so the next ones of their keys can start.
    pub(super) fn free_followers(&mut self, ids: Range<DeliveryId>) {
        if self.keyed.waiting.is_empty() {
            return;
        }
        for (id, key) in self.keyed.within(ids) {
            let next = self.keyed.followers(key, id).next();
            self.ready.extend(next.and_then(|next| self.keyed.waiting.remove(&next)));
        }
    }

    /// Tells the leaders how many messages of one key it can use. For a worker with several slots
    /// that is its run: longer ones would leave its slots empty while other keys wait.
    pub(super) fn limit_runs(&mut self, now: Instant, out: &mut BytesMut) {
        if !self.keyed.has_had_any {
            return;
        }
        let run = self.merged_run.unwrap_or_else(|| self.demand.run());
        let wanted = match self.has_several_slots() {
            true => run.checked_next_power_of_two().unwrap_or(u32::MAX),
            false => u32::MAX,
        };
        let sent = self.keyed.limit;
        if sent.is_some_and(|(sent, at)| wanted < sent && now < at + LOWERING_PAUSE) {
            return;
        }
        self.keyed.limit = Some((wanted, now));
        if sent.is_none_or(|(sent, _)| sent != wanted) {
            let limit = RunLimit { subscription: self.config.subscription, per_key: wanted };
            frame::encode(&limit, 0, out);
        }
    }
}
