//! Draws the messages of a run, notes them in the history, and seals those that a shard holds.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::job::{NewBatch, Sealed};
use swarmmq_model::jobs::{Batch, Creator, JobId, Name, Options, Origin};
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due},
    id::{LaneId, ProducerEpoch, ProducerId, Salt, Sequence, ShardId},
    job::{BatchId, JobOptions, Membership},
    mac,
};
use swarmmq_seal::{Sealer, UserHeader};

use super::{App, MEMBER};
use crate::plan::jobs::{BILLS, Feature, MAIL, ORDERS};

/// Seconds for which records stay: longer than any run.
pub(super) const KEEP_S: u32 = 3600;
/// Jobs at this depth have no follow-ups.
pub(super) const DEPTH_MAX: u8 = 2;
/// Names of unique jobs.
const NAMES: u64 = 2;
/// The pause of a message with its own back-off, far above that of its address.
const OWN_BACKOFF_MS: u32 = 1200;

/// A message before it is sealed.
pub(super) struct Draft {
    /// Its job, or for a template its schedule.
    pub(super) number: usize,
    pub(super) address: usize,
    /// Number of jobs that have led to it.
    pub(super) depth: u8,
    pub(super) padding: usize,
    pub(super) name: Option<u64>,
    pub(super) options: DeliveryOptions,
}

impl Draft {
    pub(super) fn body(&self) -> Vec<u8> {
        let mut body = [&(self.number as u64).to_be_bytes()[..], &[self.depth]].concat();
        body.resize(body.len() + self.padding, 0);
        body
    }

    /// The number and the depth in a body.
    pub(super) fn read(body: &[u8]) -> (usize, u8) {
        let (number, rest) = body.split_first_chunk().expect("a body begins with its number");
        (u64::from_be_bytes(*number) as usize, rest[0])
    }
}

impl App {
    /// Draws a job, for a batch if it has a `membership`.
    pub(super) fn draft(&self, origin: Origin, depth: u8, membership: Option<Membership>) -> Draft {
        let is_held = !matches!(origin, Origin::Published(_));
        let address = match self.between(0, 10) {
            0..4 if is_held && membership.is_none() => MAIL,
            0..7 if !is_held || membership.is_some() => ORDERS,
            _ => BILLS,
        };
        let is_callback = matches!(origin, Origin::Callback(..));
        let may_be_named = address == BILLS && membership.is_none() && !is_callback;
        // Only its sender may replace a message.
        let name = (may_be_named && self.principal == MEMBER && self.uses(Feature::Unique, 600))
            .then(|| Name { key: self.between(0, NAMES), replaces: self.chance(300) });
        let needs_record = name.is_some() || membership.is_some();
        let keeps_record =
            address == ORDERS || address == BILLS && (needs_record || self.chance(600));
        let has_own = address != MAIL && self.uses(Feature::OwnAttempts, 400);
        let attempts_max = has_own.then(|| self.between(1, 6) as u32);
        let backoff_ms = if has_own && self.chance(400) { OWN_BACKOFF_MS } else { 0 };
        let delay = self.uses(Feature::Timing, 150).then(|| self.between(100, 2000));
        let delay = delay.map(Duration::from_millis);
        let expires = keeps_record && name.is_none() && self.uses(Feature::Timing, 100);
        let ttl = Duration::from_millis(self.between(1, 400)) + delay.unwrap_or_default();
        let batch =
            membership.and_then(|of| self.ledger().batches.iter().position(|it| *it == of.batch));
        let options = Options {
            keeps_record,
            attempts_max,
            // Each pause varies by 20 %.
            pause: Duration::from_millis(backoff_ms.into()) * 4 / 5,
            delay: delay.unwrap_or_default(),
            expires,
            name,
            batch,
        };
        let job = JobOptions {
            keep_s: if keeps_record && address != ORDERS { KEEP_S } else { 0 },
            attempts_max: attempts_max.unwrap_or(0),
            backoff_first_ms: backoff_ms,
            backoff_max_ms: backoff_ms,
            is_unique: name.is_some(),
            is_tick: false,
            batch: membership,
        };
        let number = self.ledger().add_job(address, origin, options);
        let options = DeliveryOptions {
            due: delay.map(Due::After),
            ttl: expires.then_some(ttl),
            replaces: name.is_some_and(|it| it.replaces),
            job,
            ..DeliveryOptions::default()
        };
        let (padding, name) = (self.draw_padding(), name.map(|it| it.key));
        Draft { number, address, depth, padding, name, options }
    }

    pub(super) fn draw_padding(&self) -> usize {
        self.between(0, if self.has(Feature::SmallLog) { 3000 } else { 300 }) as usize
    }
}

/// A producer session for follow-ups, callbacks and templates, which need no open lane.
pub(super) struct Session<'a> {
    app: &'a App,
    sealer: Sealer,
    /// The last sequence for each address.
    sequences: BTreeMap<usize, u64>,
}

impl<'a> Session<'a> {
    pub(super) fn new(app: &'a App) -> Self {
        let (keys, any) = (app.keys(), ProducerId(u128::from_be_bytes(app.bytes())));
        let producer = mac::owned_by(keys.keyring().principal(), any);
        let sealer = Sealer::new(&keys, producer, ProducerEpoch(1), Salt(app.bytes()));
        Self { app, sealer, sequences: BTreeMap::new() }
    }

    pub(super) fn seal(&mut self, draft: &Draft, headers: &[UserHeader]) -> Sealed {
        let sequence = self.sequences.entry(draft.address).or_default();
        *sequence += 1;
        let name = draft.name.map(u64::to_be_bytes);
        let sealed = self.sealer.seal_single(&swarmmq_seal::Draft {
            address: &self.app.address(draft.address),
            lane: LaneId(draft.address as u32),
            sequence: Sequence(*sequence),
            key: None,
            headers,
            origin: None,
            body: &draft.body(),
            published_at: self.app.wall(),
            trace: None,
            compress: false,
            dedup_key: name.as_ref().map(|name| &name[..]),
            options: draft.options,
        });
        sealed.expect("its principal may publish everywhere").into()
    }

    /// Draws a job and seals it.
    pub(super) fn job(&mut self, origin: Origin, depth: u8, of: Option<Membership>) -> Sealed {
        let draft = self.app.draft(origin, depth, of);
        let (job, sealed): (JobId, _) = (draft.number, self.seal(&draft, &[]));
        self.app.ledger().ids.insert(job, sealed.batch.id());
        sealed
    }

    /// Draws a batch of `shard` with its callbacks. Returns its index too.
    pub(super) fn batch(&mut self, shard: ShardId, creator: Creator) -> (usize, NewBatch) {
        let id = BatchId::new(shard, self.app.bytes());
        let index = self.app.ledger().batches.len();
        self.app.ledger().batches.push(id);
        self.app.ledger().history.batches.push(Batch { creator, counts: None });
        let [on_success, on_failure] = [true, false].map(|is_for_success| {
            let origin = Origin::Callback(index, is_for_success);
            self.app.chance(900).then(|| self.job(origin, DEPTH_MAX, None))
        });
        (index, NewBatch { id, on_success, on_failure })
    }
}
