//! Tracks which messages a program has taken out of its consumer's outbox: those it has begun.
//!
//! Taking a message must be cheap, so it only increments a counter. The driver reads the counter
//! when it runs anyway. Taking a message wakes the driver only if nothing else would wake it soon.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use swarmmq_protocol::time::Instant;
use swarmmq_session::consumer::{MergedConsumer, MergedHandout};

/// Pause between reads of the counter while a program takes messages.
const POLL_PAUSE: Duration = Duration::from_millis(5);

/// Shared by the program's and the driver's end of an outbox.
#[derive(Debug, Default)]
pub(crate) struct TakenCounter {
    taken: AtomicU64,
    /// The next message that is taken must notify the driver.
    is_awaited: AtomicBool,
}

impl TakenCounter {
    /// Counts a taken message. Returns whether the driver must be notified.
    pub(crate) fn take(&self) -> bool {
        self.taken.fetch_add(1, SeqCst);
        self.is_awaited.swap(false, SeqCst)
    }
}

/// The driver's end of an outbox.
pub(crate) struct OutboxTracker {
    shared: Arc<TakenCounter>,
    /// Messages in the outbox, or taken and not yet counted here; in order.
    handed: VecDeque<MergedHandout>,
    /// Number of those.
    untaken: u32,
    noticed: u64,
    /// When to read the counter next. `None`: the program notifies the driver, or the outbox is
    /// empty.
    poll_at: Option<Instant>,
    is_quick: bool,
}

impl OutboxTracker {
    pub(crate) fn new(shared: Arc<TakenCounter>) -> Self {
        Self {
            shared,
            handed: VecDeque::new(),
            untaken: 0,
            noticed: 0,
            poll_at: None,
            is_quick: false,
        }
    }

    /// Records messages that are about to enter the outbox.
    pub(crate) fn hand(&mut self, now: Instant, handout: MergedHandout) {
        if self.handed.is_empty() {
            if self.is_quick {
                self.poll_at = Some(now + POLL_PAUSE);
            } else {
                self.shared.is_awaited.store(true, SeqCst);
            }
        }
        self.untaken += handout.1.count;
        self.handed.push_back(handout);
    }

    /// Reports to the session which messages were taken since the last call.
    pub(crate) fn poll(&mut self, now: Instant, session: &mut MergedConsumer) {
        let is_due = self.poll_at.is_some_and(|at| at <= now);
        if self.notice(now, session) {
            self.is_quick = true;
            self.poll_at = (!self.handed.is_empty()).then_some(now + POLL_PAUSE);
        } else if is_due {
            (self.is_quick, self.poll_at) = (false, None);
            self.shared.is_awaited.store(true, SeqCst);
            // A message taken just before the flag was set did not notify the driver.
            if self.notice(now, session) {
                self.poll_at = Some(now);
            }
        }
    }

    fn notice(&mut self, now: Instant, session: &mut MergedConsumer) -> bool {
        let taken = self.shared.taken.load(SeqCst);
        let count = (taken - self.noticed).min(self.untaken.into()) as u32;
        let mut left = count;
        while left > 0 {
            let (subscription, handout) = self.handed.pop_front().expect("it has so many");
            let begun = left.min(handout.count);
            session.begin(now, (subscription, handout.part(0, begun)));
            if begun < handout.count {
                self.handed.push_front((subscription, handout.part(begun, handout.count - begun)));
            }
            left -= begun;
        }
        (self.noticed, self.untaken) = (self.noticed + u64::from(count), self.untaken - count);
        count > 0
    }

    /// Number of messages that the program has not taken, as far as known.
    pub(crate) fn untaken(&self) -> u32 {
        self.untaken
    }

    /// When [`OutboxTracker::poll`] has something to do.
    pub(crate) fn next_poll(&self) -> Option<Instant> {
        self.poll_at
    }
}
