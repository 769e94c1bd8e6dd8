//! A lane: the messages of one producer for one shard, starting with the first one whose outcome is
//! not certain.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use super::{congestion_window::CongestionWindow, producer_connections::Via};
use swarmmq_protocol::{
    error::Code,
    time::{Instant, WallTime},
};

/// First pause after a transient refusal. It doubles up to [`BACKOFF_MAX`].
pub(super) const BACKOFF_FIRST: Duration = Duration::from_millis(5);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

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
    pub(super) sealed: Bytes,
    /// When the caller submitted the message.
    pub(super) submitted_at: Instant,
    pub(super) deadline: Instant,
    pub(super) stage: Stage,
    pub(super) ever_sent: bool,
    /// A copy has no certain outcome: its connection broke, or the response was *unknown*.
    pub(super) may_be_stored: bool,
    /// Reason why the latest copy was refused.
    pub(super) refusal: Option<Code>,
    /// The outcome was already reported to the caller.
    pub(super) is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionState {
    Unopened,
    Opening,
    Open,
    Closing,
    Closed,
}

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) session: SessionState,
    /// When the session was first opened. Nothing in it can be older.
    pub(super) created_at: Option<WallTime>,
    /// Connection that the latest frame was sent over.
    pub(super) via: Via,
    /// Requests of this lane without a response, all on that connection.
    pub(super) unanswered: u32,
    /// Sequence of the first item.
    pub(super) first: u64,
    pub(super) items: VecDeque<Item>,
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
    pub(super) fn new() -> Self {
        Self {
            session: SessionState::Unopened,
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

    /// Handles the response that the shard does not know the session. Returns whether the session
    /// may be opened again, and prepares that.
    ///
    /// A session may not be opened again if the shard may have stored a message under it. The shard
    /// has forgotten that message and would store it a second time.
    pub(super) fn prepare_reopen(&mut self) -> bool {
        let is_blank = |item: &Item| !item.may_be_stored && item.stage != Stage::Done;
        let is_new = self.first == 1 && self.items.iter().all(is_blank);
        if is_new && self.session == SessionState::Open {
            self.session = SessionState::Unopened;
        }
        is_new
    }

    /// Whether there is something to send, now or after a pause. Most lanes only wait for responses
    /// or for new messages.
    pub(super) fn has_work(&self) -> bool {
        self.pending > 0
            || self.to_skip > 0
            || self.session == SessionState::Unopened && !self.items.is_empty()
    }

    /// Gives up every message that waits to be sent. A skip decides whether it was stored.
    pub(super) fn give_up_pending(&mut self, code: Code) {
        for item in self.items.iter_mut().filter(|item| item.stage == Stage::Pending) {
            item.stage = Stage::NeedsSkip(code);
        }
        self.to_skip += std::mem::take(&mut self.pending);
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
        self.session = match self.session {
            SessionState::Opening => SessionState::Unopened,
            SessionState::Closing => SessionState::Open,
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
