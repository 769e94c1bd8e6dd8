//! Threads that apply the entries of several shards at once. The event loop is one of them, and
//! waits for the others. Reasons: docs/decisions/0040-workers.md.

use std::{
    cmp::Reverse,
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Mutex,
};

use rayon_core::{ThreadPool, ThreadPoolBuilder};
use swarmmq_engine::node::Job;

/// Entries that take about as long to apply as it takes to wake a thread.
const WAKE_BYTES: usize = 64 << 10;

/// The workers of a node.
#[derive(Debug)]
pub(crate) struct Workers {
    /// Those beside the event loop.
    others: Option<ThreadPool>,
}

impl Workers {
    /// `count` includes the calling thread.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let pool = ThreadPoolBuilder::new().thread_name(|at| format!("worker-{}", at + 2));
        let others = (count > 1).then(|| pool.num_threads(count - 1).build());
        Ok(Self { others: others.transpose().map_err(io::Error::other)? })
    }

    /// Runs all jobs. A panic in one continues in the calling thread, so that no effect of the
    /// flush leaves the node.
    pub(crate) fn run(&self, jobs: &mut [Job<'_>]) {
        self.for_each(jobs, Job::entry_bytes, |job| {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| job.run())) {
                tracing::error!(
                    event = "thread_failed",
                    shard = job.shard().0,
                    "a worker panicked, so the node stops; what it has confirmed is in its log"
                );
                resume_unwind(panic);
            }
        });
    }

    /// Wakes only as many threads as the items are worth. The longest items come first, so that all
    /// threads end together ("Bounds on multiprocessing timing anomalies", Graham 1969).
    fn for_each<T: Send>(
        &self,
        items: &mut [T],
        bytes: impl Fn(&T) -> usize,
        run: impl Fn(&mut T) + Sync,
    ) {
        let wanted = helpers_for(items.iter().map(&bytes));
        let Some(pool) = self.others.as_ref().filter(|_| wanted > 0) else {
            return items.iter_mut().for_each(run);
        };
        let mut sorted = Vec::from_iter(items);
        sorted.sort_by_key(|item| Reverse(bytes(item)));
        let waiting = Mutex::new(sorted.into_iter());
        let next = || waiting.lock().expect("taking an item does not panic").next();
        let work = || std::iter::from_fn(next).for_each(&run);
        pool.in_place_scope(|scope| {
            (0..wanted.min(pool.current_num_threads())).for_each(|_| scope.spawn(|_| work()));
            work();
        });
    }
}

/// Number of further threads that shorten jobs of these lengths. None shortens the longest.
fn helpers_for(bytes: impl Iterator<Item = usize>) -> usize {
    let (sum, longest) = bytes.fold((0, 0), |(sum, longest), it| (sum + it, it.max(longest)));
    let rest = sum - longest;
    (rest / WAKE_BYTES).min(rest.div_ceil(longest.max(1)))
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, sync::Barrier, thread};

    use super::*;

    #[test]
    fn small_jobs_and_a_single_large_one_wake_no_thread() {
        assert_eq!(helpers_for([0; 0].into_iter()), 0);
        assert_eq!(helpers_for([2 << 10; 16].into_iter()), 0);
        assert_eq!(helpers_for([1 << 20, 100, 0].into_iter()), 0);
        assert_eq!(helpers_for([1 << 20, 1 << 20, 0].into_iter()), 1);
    }

    #[test]
    fn large_jobs_run_at_once() {
        let (mut threads, all) = ([None; 4], Barrier::new(4));
        let run = |id: &mut Option<_>| {
            all.wait();
            assert_eq!(id.replace(thread::current().id()), None);
        };
        Workers::start(4).unwrap().for_each(&mut threads, |_| WAKE_BYTES, run);
        assert_eq!(threads.into_iter().flatten().collect::<HashSet<_>>().len(), 4);
    }

    #[test]
    #[should_panic(expected = "on another thread")]
    fn a_panic_of_another_worker_reaches_the_event_loop() {
        let (own, both) = (thread::current().id(), Barrier::new(2));
        let run = |(): &mut ()| {
            both.wait();
            assert!(thread::current().id() == own, "on another thread");
        };
        Workers::start(2).unwrap().for_each(&mut [(); 2], |()| WAKE_BYTES, run);
    }
}
