//! Hands calls to the driver in batches, and their results back.
//!
//! A handle appends to its open batch until the driver takes it. So a batch is what has waited for
//! the driver, and nothing lingers. One command, one allocation and one wake-up serve all its
//! calls.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use tokio::sync::Semaphore;

use crate::Error;

/// Most calls in one batch.
const CALLS_MAX: usize = 1024;

/// The result of a call, from which those of the following calls in its run follow.
pub(crate) trait Consecutive: Sized {
    /// The result of the call that is `count` later.
    fn plus(&self, count: u32) -> Self;
}

impl Consecutive for () {
    fn plus(&self, _: u32) {}
}

enum Slot {
    Waiting(Option<Waker>),
    /// It has the result at this index.
    Done(usize),
}

struct State<I, T> {
    /// What the calls ask for. One item can stand for several calls. `None`: the driver has them.
    items: Option<Vec<I>>,
    slots: Vec<Slot>,
    /// The result of the first call of each run, with its number.
    results: Vec<(u32, Result<T, Error>)>,
    /// Number of [`Replies`]. When the last one goes, no further result can come.
    repliers: usize,
    /// Gets a permit back with each result.
    window: Option<Arc<Semaphore>>,
}

struct Shared<I, T>(Arc<Mutex<State<I, T>>>);

impl<I, T> Shared<I, T> {
    fn lock(&self) -> MutexGuard<'_, State<I, T>> {
        // No step that can panic leaves the state half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn share(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The end of a batch at which a handle appends.
pub(crate) struct Appender<I, T>(Shared<I, T>);

impl<I, T> Appender<I, T> {
    /// Begins a batch with one call. The driver gets the [`Replies`].
    ///
    /// * `window`: from which each call has taken a permit.
    pub(crate) fn begin(
        item: I,
        window: Option<Arc<Semaphore>>,
    ) -> (Self, Replies<I, T>, Outcome<I, T>) {
        let (items, slots) = (Some(vec![item]), vec![Slot::Waiting(None)]);
        let state = State { items, slots, results: Vec::new(), repliers: 1, window };
        let shared = Shared(Arc::new(Mutex::new(state)));
        let replies = Replies { shared: shared.share(), calls: 0..0 };
        (Self(shared.share()), replies, Outcome { shared, call: 0 })
    }

    /// Appends a call, whose item `push` adds. `Err`: the batch is full, or the driver has taken
    /// it.
    #[inline]
    pub(crate) fn append(
        &self,
        item: I,
        push: impl FnOnce(&mut Vec<I>, I),
    ) -> Result<Outcome<I, T>, I> {
        let State { items: Some(items), slots, .. } = &mut *self.0.lock() else { return Err(item) };
        if slots.len() == CALLS_MAX {
            return Err(item);
        }
        push(items, item);
        slots.push(Slot::Waiting(None));
        Ok(Outcome { shared: self.0.share(), call: slots.len() as u32 - 1 })
    }
}

impl<I, T> fmt::Debug for Appender<I, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Appender")
    }
}

/// The result of one call, once it has one.
pub(crate) struct Outcome<I, T> {
    shared: Shared<I, T>,
    call: u32,
}

impl<I, T: Consecutive> Outcome<I, T> {
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<Result<T, Error>> {
        let state = &mut *self.shared.lock();
        match &mut state.slots[self.call as usize] {
            Slot::Done(index) => Poll::Ready(match &state.results[*index] {
                (first, Ok(result)) => Ok(result.plus(self.call - first)),
                (_, Err(error)) => Err(error.clone()),
            }),
            Slot::Waiting(waker) => {
                *waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl<I, T> fmt::Debug for Outcome<I, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Outcome")
    }
}

/// The driver's end of consecutive calls of a batch. When all of a batch are dropped, the calls
/// without a result learn that they were cut off.
pub(crate) struct Replies<I, T> {
    shared: Shared<I, T>,
    calls: Range<u32>,
}

impl<I, T> Replies<I, T> {
    /// Closes the batch, and returns its items. From now on this stands for all its calls.
    pub(crate) fn take_items(&mut self) -> Vec<I> {
        let mut state = self.shared.lock();
        self.calls = 0..state.slots.len() as u32;
        state.items.take().unwrap_or_default()
    }

    /// Number of its calls.
    pub(crate) fn count(&self) -> u32 {
        self.calls.end - self.calls.start
    }

    /// Takes up to `count` of its calls, behind the first `skipped`.
    fn part(&self, skipped: u32, count: u32) -> Self {
        self.shared.lock().repliers += 1;
        let start = self.calls.start + skipped;
        Self {
            shared: self.shared.share(),
            calls: start..self.calls.end.min(start.saturating_add(count)),
        }
    }

    /// Removes its first call.
    pub(crate) fn take_first(&mut self) -> Self {
        let first = self.part(0, 1);
        self.calls.start += 1;
        first
    }

    /// Gives this result to the first of its calls, and what follows from it to the others. A call
    /// keeps the first result that it gets.
    pub(crate) fn respond(&self, result: Result<T, Error>) {
        let (mut state, mut wakers, mut count) = (self.shared.lock(), Vec::new(), 0);
        let index = state.results.len();
        for slot in &mut state.slots[self.calls.start as usize..self.calls.end as usize] {
            if let Slot::Waiting(waker) = slot {
                wakers.extend(waker.take());
                (*slot, count) = (Slot::Done(index), count + 1);
            }
        }
        state.results.extend((count > 0).then_some((self.calls.start, result)));
        let window = state.window.clone();
        // A waker may run anything.
        drop(state);
        window.inspect(|window| window.add_permits(count));
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Closes the batch, and gives all its calls this error.
    pub(crate) fn refuse(mut self, error: Error) {
        self.take_items();
        self.respond(Err(error));
    }
}

impl<I, T> Drop for Replies<I, T> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.repliers -= 1;
        if state.repliers == 0 && state.slots.iter().any(|slot| matches!(slot, Slot::Waiting(_))) {
            drop(state);
            self.take_items();
            self.respond(Err(Error::cut_off()));
        }
    }
}

/// Calls that a session knows by their tickets, with something that each batch has in common.
pub(crate) struct Tickets<I, T, C> {
    /// By first ticket, with the number of calls that have no result.
    batches: BTreeMap<u64, (Replies<I, T>, u32, C)>,
    /// Tickets start at 1.
    issued: u64,
}

impl<I, T, C> Default for Tickets<I, T, C> {
    fn default() -> Self {
        Self { batches: BTreeMap::new(), issued: 0 }
    }
}

impl<I, T, C> Tickets<I, T, C> {
    /// Gives the calls of `replies` consecutive tickets. Returns the first.
    pub(crate) fn issue(&mut self, replies: Replies<I, T>, common: C) -> u64 {
        let (first, count) = (self.issued + 1, replies.count());
        self.issued += u64::from(count);
        self.batches.insert(first, (replies, count, common));
        first
    }

    /// Whether all calls have a result.
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Passes the calls with these tickets to `respond`, batch by batch, each time with the number
    /// of tickets before them. A ticket is used once. One that it does not know is ignored.
    pub(crate) fn redeem(
        &mut self,
        tickets: Range<u64>,
        mut respond: impl FnMut(Replies<I, T>, u64, &C),
    ) {
        let mut end = tickets.end;
        while end > tickets.start
            && let Some((&first, (replies, open, common))) =
                self.batches.range_mut(..end).next_back()
        {
            let start = first.max(tickets.start);
            let count = end.min(first + u64::from(replies.count())).saturating_sub(start) as u32;
            if count > 0 {
                respond(replies.part((start - first) as u32, count), start - tickets.start, common);
                *open -= count;
            }
            if *open == 0 {
                self.batches.remove(&first);
            }
            end = start;
        }
    }

    /// What the oldest batch with open calls has in common.
    pub(crate) fn oldest(&self) -> Option<&C> {
        self.batches.first_key_value().map(|(_, (.., common))| common)
    }

    /// Gives the open calls of the oldest batch this error.
    pub(crate) fn fail_oldest(&mut self, error: Error) {
        self.batches
            .pop_first()
            .into_iter()
            .for_each(|(_, (it, ..))| it.respond(Err(error.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Consecutive for u32 {
        fn plus(&self, count: u32) -> Self {
            self + count
        }
    }

    fn batch(calls: u8, window: &Arc<Semaphore>) -> (Replies<u8, u32>, Vec<Outcome<u8, u32>>) {
        let (appender, mut replies, first) = Appender::begin(0, Some(window.clone()));
        let others = (1..calls).map(|item| appender.append(item, Vec::push).unwrap());
        let outcomes = Vec::from_iter([first].into_iter().chain(others));
        assert_eq!(replies.take_items(), Vec::from_iter(0..calls));
        assert_eq!(appender.append(9, Vec::push).unwrap_err(), 9, "the driver has it");
        (replies, outcomes)
    }

    fn results(outcomes: &[Outcome<u8, u32>]) -> Vec<Option<Option<u32>>> {
        let result = |it: &Outcome<u8, u32>| match it.poll(&Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result.ok()),
            Poll::Pending => None,
        };
        outcomes.iter().map(result).collect()
    }

    #[test]
    fn a_run_of_results_can_span_batches_and_the_rest_is_cut_off_in_the_end() {
        let (window, mut tickets) = (Arc::new(Semaphore::new(0)), Tickets::default());
        let [(first, mut outcomes), (second, more)] = [batch(3, &window), batch(2, &window)];
        outcomes.extend(more);
        assert_eq!([tickets.issue(first, ()), tickets.issue(second, ())], [1, 4]);

        tickets.redeem(2..5, |replies, ahead, ()| replies.respond(Ok(70 + ahead as u32)));
        assert_eq!(
            results(&outcomes),
            [None, Some(Some(70)), Some(Some(71)), Some(Some(72)), None]
        );
        assert_eq!(window.available_permits(), 3);

        drop(tickets);
        assert_eq!(results(&outcomes)[..2], [Some(None), Some(Some(70))]);
        assert_eq!(window.available_permits(), 5);
    }
}
