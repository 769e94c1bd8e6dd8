//! A lane: the messages of one producer for one address in one shard, starting with the first one
//! whose outcome is not certain.

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bytes::{Buf, BytesMut};

use super::{congestion_window::CongestionWindow, producer::SendResult, producer_connections::Via};
use swarmmq_protocol::{
    envelope::{Head, Row},
    error::Code,
    id::{LaneName, MessageId, Offset, ShardId},
    limits::RETRY_PAUSE_MAX,
    mac::pinned_shard,
    shard_set::ShardSet,
    time::{Instant, WallTime},
};

/// First pause after a transient refusal. It doubles up to [`BACKOFF_MAX`].
pub(super) const BACKOFF_FIRST: Duration = Duration::from_millis(5);
/// Jitter adds up to a half.
pub(super) const BACKOFF_MAX: Duration =
    Duration::from_millis(RETRY_PAUSE_MAX.as_millis() as u64 * 2 / 3);
/// Memory that an idle lane may keep for its next rows, and again for their items.
const IDLE_BYTES_MAX: usize = 32 << 10;
/// The refusals that hold only for new messages, and can last for any time.
pub(super) const LIMITS: [Code; 4] =
    [Code::BacklogFull, Code::DiskFull, Code::MemoryFull, Code::StorageQuota];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waits to be sent, for the first time or again.
    Pending,
    InFlight,
    /// Failed for the caller. Its sequence still has to be closed by a skip.
    NeedsSkip(Code),
    Skipping(Code),
    Done,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) ticket: u64,
    pub(super) head: Arc<Head>,
    /// Where its row is among all bytes that the lane has had.
    pub(super) row: Range<usize>,
    /// When the caller submitted the message.
    pub(super) submitted_at: Instant,
    pub(super) deadline: Instant,
    pub(super) stage: Stage,
    pub(super) ever_sent: bool,
    /// A copy has no certain outcome: its connection broke, or the response was *unknown*.
    pub(super) may_be_stored: bool,
    /// Reason why the latest copy was refused.
    pub(super) refusal: Option<Code>,
    /// The message that had its deduplication key while it waited behind a refused one.
    pub(super) original: Option<Box<(MessageId, Option<Offset>)>>,
    /// The outcome was already reported to the caller.
    pub(super) is_reported: bool,
}

impl Item {
    /// Whether the refusal of an earlier message holds for this one too. A limit does not if its
    /// deduplication key is taken. `rows`: those of its lane, and the bytes that were before them.
    pub(super) fn shares(&self, refusal: Code, (rows, start): (&[u8], usize)) -> bool {
        let (row, _) = Row::split(&rows[self.row.start - start..]).expect("it was sealed here");
        row.dedup().is_none() || !LIMITS.contains(&refusal)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LaneState {
    Unopened,
    Opening,
    Open,
    Closing,
    Closed,
}

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) name: LaneName,
    /// Shard that has its address, and the version of the address that says so.
    pub(super) shard: ShardId,
    pub(super) version: u64,
    /// The first sequence that may belong to another shard: see [`Lane::go_to_next_shard`].
    pub(super) shard_end: u64,
    pub(super) state: LaneState,
    /// It takes no more messages, and is closed once all have an outcome.
    pub(super) is_retired: bool,
    /// When the request to open it was first sent. Nothing in it can be older.
    pub(super) created_at: Option<WallTime>,
    /// Connection that the latest frame was sent over.
    pub(super) via: Via,
    /// Requests of this lane without a response, all on that connection.
    pub(super) unanswered: u32,
    /// Sequence of the first item.
    pub(super) first: u64,
    pub(super) items: VecDeque<Item>,
    /// The rows of the items, one after the other, and the bytes that were before them.
    pub(super) rows: BytesMut,
    pub(super) rows_start: usize,
    /// Hint for searches: no item before this index is pending.
    pub(super) search_from: usize,
    pub(super) pending: usize,
    /// Items that need a skip or are being skipped. The shard accepts nothing behind them yet.
    pub(super) to_skip: usize,
    pub(super) retry_at: Instant,
    pub(super) backoff: Duration,
    /// Why the shard last refused a message, unless it has accepted one since.
    pub(super) refusal: Option<Code>,
    pub(super) skipping: bool,
    /// The shard refused to skip a range, because it had stored a message under one of the
    /// sequences. The sequences are now skipped one by one.
    pub(super) skip_one_by_one: bool,
    /// Earliest deadline that can still pass. No item has an earlier one.
    pub(super) next_deadline: Instant,
    pub(super) congestion: CongestionWindow,
}

impl Lane {
    pub(super) fn new(name: LaneName, shard: ShardId, version: u64) -> Self {
        Self {
            name,
            shard,
            version,
            shard_end: u64::MAX,
            is_retired: false,
            rows: BytesMut::new(),
            rows_start: 0,
            state: LaneState::Unopened,
            created_at: None,
            via: Via::Gateway,
            unanswered: 0,
            first: 1,
            items: VecDeque::new(),
            search_from: 0,
            pending: 0,
            to_skip: 0,
            retry_at: Instant(0),
            backoff: BACKOFF_FIRST,
            refusal: None,
            skipping: false,
            skip_one_by_one: false,
            next_deadline: Instant(u64::MAX),
            congestion: CongestionWindow::new(),
        }
    }

    /// Whether it has messages, waits for a response, or has to be closed.
    pub(super) fn is_active(&self) -> bool {
        !self.items.is_empty() || self.unanswered > 0 || self.is_retired
    }

    /// Whether there is something to send, now or after a pause. Most lanes only wait for responses
    /// or for new messages.
    pub(super) fn has_work(&self) -> bool {
        self.pending > 0 || self.to_skip > 0 || self.is_retired && self.items.is_empty()
    }

    /// Whether it is retired, and no shard has to be told.
    pub(super) fn has_ended(&self) -> bool {
        let is_closed = self.state == LaneState::Closed || self.created_at.is_none();
        self.is_retired && is_closed && self.items.is_empty() && self.unanswered == 0
    }

    /// The rows of these items.
    pub(super) fn rows_of(&self, items: Range<usize>) -> &[u8] {
        let (first, last) = (&self.items[items.start], &self.items[items.end - 1]);
        &self.rows[first.row.start - self.rows_start..last.row.end - self.rows_start]
    }

    /// Turns to the shard of its first message, for as many messages as belong there. That is how a
    /// lane ends whose address was created again with another number of `shards`: its messages have
    /// keys of several, and are never sealed anew. Cost: a hash for each of those messages.
    pub(super) fn go_to_next_shard(&mut self, shards: &ShardSet) {
        let shard_of = |at: usize| {
            let (row, _) =
                Row::split(self.rows_of(at..at + 1)).expect("this process has sealed it");
            let (key, dedup) = (row.key_hash(), row.dedup());
            pinned_shard(&self.name.address, key.as_ref(), dedup.as_ref(), shards)
        };
        let shard = shard_of(0).or(shards.iter().next()).expect("an address has a shard");
        let fits = |at: &usize| shard_of(*at).is_none_or(|it| it == shard);
        let count = (0..self.items.len()).take_while(fits).count();
        (self.shard, self.shard_end) = (shard, self.first + count as u64);
        (self.state, self.created_at) = (LaneState::Unopened, None);
    }

    /// Removes finished messages from the front. Returns their number and their bytes.
    pub(super) fn remove_finished(&mut self) -> (usize, usize) {
        let count = self.items.iter().take_while(|item| item.stage == Stage::Done).count();
        let bytes = if count == 0 { 0 } else { self.rows_of(0..count).len() };
        self.items.drain(..count);
        self.rows.advance(bytes);
        (self.first, self.rows_start) = (self.first + count as u64, self.rows_start + bytes);
        self.search_from = self.search_from.saturating_sub(count);
        if self.items.is_empty() {
            self.next_deadline = Instant(u64::MAX);
        }
        (count, bytes)
    }

    /// Frees the memory that large or many messages have taken, unless it has messages again.
    pub(super) fn shrink(&mut self) {
        if self.items.is_empty() {
            self.items.shrink_to(IDLE_BYTES_MAX / size_of::<Item>());
            // `capacity` omits the space before the rows.
            if self.rows.try_reclaim(IDLE_BYTES_MAX + 1) {
                self.rows = BytesMut::new();
            }
        }
    }

    /// Ends the first `count` messages without a skip, because none of them is sent again. Reports
    /// what is certain about each, with `code` as the reason unless it has its own.
    pub(super) fn give_up(
        &mut self,
        count: usize,
        code: Code,
        mut report: impl FnMut(u64, SendResult),
    ) {
        for item in self.items.range_mut(..count) {
            let is_unknown = item.may_be_stored || item.stage == Stage::InFlight;
            let result = match std::mem::replace(&mut item.stage, Stage::Done) {
                Stage::NeedsSkip(own) | Stage::Skipping(own) => {
                    self.to_skip -= 1;
                    SendResult::Failed(own)
                }
                stage => {
                    self.pending -= usize::from(stage == Stage::Pending);
                    SendResult::Failed(code)
                }
            };
            if !std::mem::replace(&mut item.is_reported, true) {
                report(item.ticket, if is_unknown { SendResult::Unknown(code) } else { result });
            }
        }
    }

    /// Pauses the lane after a transient refusal.
    pub(super) fn pause(&mut self, now: Instant) {
        self.retry_at = now + self.backoff;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }

    /// Marks everything unanswered to be sent again. `may_be_stored`: the shard may have received
    /// it.
    pub(super) fn requeue_unanswered(&mut self, may_be_stored: bool) {
        self.unanswered = 0;
        self.congestion.reset();
        self.state = match self.state {
            LaneState::Opening => LaneState::Unopened,
            LaneState::Closing => LaneState::Open,
            other => other,
        };
        self.skipping = false;
        self.search_from = 0;
        for item in &mut self.items {
            match item.stage {
                Stage::InFlight => {
                    item.stage = Stage::Pending;
                    item.may_be_stored |= may_be_stored;
                    self.pending += 1;
                    self.next_deadline = self.next_deadline.min(item.deadline);
                }
                Stage::Skipping(code) => item.stage = Stage::NeedsSkip(code),
                _ => {}
            }
        }
    }
}
