//! Seals the messages that a shard holds before it sends them on: follow-ups, and the callbacks of
//! batches. They need no open lane, because shards pass them on exactly once by themselves.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use swarmmq_admin::job::{NewBatch, Sealed};
use swarmmq_protocol::{
    delivery::DeliveryOptions,
    id::{Address, LaneId, ProducerEpoch, ProducerId, Salt, Sequence},
    job::BatchId,
    mac,
    time::WallTime,
};
use swarmmq_seal::{Draft, Keys, Sealer, UserHeader};

use crate::{Error, Message, parse_address, random, refusals::unsealed};

/// The header of a callback with the id of its batch.
pub const BATCH_HEADER: &str = "swarmmq-batch";
/// Time after which a session draws another key. Two copies of a machine that has slept or was
/// cloned would otherwise use the same nonces.
const REDRAW_AFTER: Duration = Duration::from_secs(1);
/// Addresses after which a session ends.
const LANES_MAX: usize = 1024;

/// What a batch leads to. At most one of the two is sent, exactly once. It has the id of the batch
/// in its header `swarmmq-batch`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Callbacks {
    /// Sent when the batch is closed, and every group has settled all its jobs.
    pub on_success: Option<Message>,
    /// Sent when the first of its jobs is dead, expired or cancelled, or its creator has not closed
    /// it. The other jobs go on.
    pub on_failure: Option<Message>,
}

impl Callbacks {
    /// Sets [`Callbacks::on_success`].
    #[must_use]
    pub fn on_success(self, message: Message) -> Self {
        Self { on_success: Some(message), ..self }
    }

    /// Sets [`Callbacks::on_failure`].
    #[must_use]
    pub fn on_failure(self, message: Message) -> Self {
        Self { on_failure: Some(message), ..self }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Message> {
        self.on_success.iter().chain(&self.on_failure)
    }
}

/// A producer session of its own.
#[derive(Debug)]
pub(crate) struct Session {
    sealer: Sealer,
    roster: u64,
    /// The lane for each address, and its last sequence.
    lanes: BTreeMap<Address, (LaneId, Sequence)>,
    drawn_at: WallTime,
}

/// The time by this machine's clock.
pub(crate) fn wall_time() -> WallTime {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(since_epoch.as_millis() as u64)
}

impl Session {
    pub(crate) fn new(keys: &Keys) -> Self {
        let producer =
            mac::owned_by(keys.keyring().principal(), ProducerId(u128::from_be_bytes(random())));
        Self {
            sealer: Sealer::new(keys, producer, ProducerEpoch(1), Salt(random())),
            roster: keys.version(),
            lanes: BTreeMap::new(),
            drawn_at: wall_time(),
        }
    }

    /// Prepares `session` for messages under `keys`, or replaces it.
    pub(crate) fn renew<'a>(session: &'a mut Option<Self>, keys: &Keys) -> &'a mut Self {
        session.take_if(|it| it.roster != keys.version() || it.lanes.len() >= LANES_MAX);
        let (session, now) = (session.get_or_insert_with(|| Self::new(keys)), wall_time());
        if u128::from(now.0.abs_diff(session.drawn_at.0)) >= REDRAW_AFTER.as_millis() {
            session.sealer.redraw(u32::from_be_bytes(random()));
            session.drawn_at = now;
        }
        session
    }

    pub(crate) fn seal(&mut self, message: &Message) -> Result<Sealed, Error> {
        self.seal_with(message, message.options())
    }

    /// The first message of a session to an address has sequence 1.
    pub(crate) fn seal_with(
        &mut self,
        message: &Message,
        options: DeliveryOptions,
    ) -> Result<Sealed, Error> {
        let (address, unused) = (parse_address(&message.address)?, LaneId(self.lanes.len() as u32));
        let (lane, last) = self.lanes.entry(address.clone()).or_insert((unused, Sequence(0)));
        last.0 += 1;
        let user = |(name, value)| UserHeader { name, value };
        let draft = Draft {
            address: &address,
            lane: *lane,
            sequence: *last,
            key: message.key.as_deref(),
            headers: &Vec::from_iter(message.headers.iter().cloned().map(user)),
            origin: message.origin.as_deref(),
            body: &message.body,
            published_at: wall_time(),
            trace: None,
            compress: false,
            dedup_key: message.dedup_key.as_deref(),
            options,
        };
        self.sealer.seal_single(&draft).map(Sealed::from).map_err(|error| unsealed(error, &address))
    }

    pub(crate) fn seal_batch(
        &mut self,
        id: BatchId,
        callbacks: &Callbacks,
    ) -> Result<NewBatch, Error> {
        let mut seal = |callback: &Option<Message>| {
            let named = callback.clone().map(|mut it| {
                it.headers.retain(|(name, _)| name != BATCH_HEADER);
                it.header(BATCH_HEADER, id.to_string())
            });
            named.map(|it| self.seal(&it)).transpose()
        };
        Ok(NewBatch {
            id,
            on_success: seal(&callbacks.on_success)?,
            on_failure: seal(&callbacks.on_failure)?,
        })
    }
}
