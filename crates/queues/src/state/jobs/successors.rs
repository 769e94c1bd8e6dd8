//! The successor of a unique job. It is stored as a delayed message, and joins its queue when no
//! group waits for its predecessor any more. So two jobs with one name never run at once.

use swarmmq_protocol::{
    id::{Address, DedupHash, Offset},
    limits::DELAY_MAX,
    time::WallTime,
};

use super::State;
use crate::{
    fact::Fact,
    job_details::{Succession, Tracking},
    message::{Message, Timing},
};

/// Delays a message that is stored at `time` until the end of the job that was accepted as `of`.
pub(in crate::state) fn hold_back(
    message: &mut Message,
    (of, name): (Offset, DedupHash),
    time: WallTime,
) {
    let follows = Some(Succession { of, name, due_at: message.due_at() });
    message.set_tracking(Tracking { follows, ..message.tracking() });
    let timing = message
        .timing
        .get_or_insert_with(|| Box::new(Timing { set_at: time, ..Timing::default() }));
    timing.due_at = Some(time.plus(DELAY_MAX));
    timing.is_absolute = true;
}

impl State {
    /// Gives the successor of the job that was accepted as `of` its own delay back.
    pub(super) fn release_successor(
        &mut self,
        address: &Address,
        of: Offset,
        facts: &mut Vec<Fact>,
    ) {
        let tables = &mut self.jobs.tables;
        let Some((offset, name)) = tables.successors.remove(&(address.clone(), of)) else {
            return;
        };
        if tables.predecessors.get(&(address.clone(), name)) == Some(&of) {
            tables.predecessors.remove(&(address.clone(), name));
        }
        // It may have been cancelled or started by hand.
        if !self.queues.get(address).is_some_and(|queue| queue.delayed.contains(offset.0)) {
            return;
        }
        let mut message = self.take_message(address, offset.0).expect("it was found");
        let tracking = message.tracking();
        let due_at = tracking.follows.and_then(|it| it.due_at).filter(|at| *at > self.time);
        message.set_tracking(Tracking { follows: None, ..tracking });
        message.timing.as_mut().expect("it is delayed").due_at = due_at;
        message.published_at = self.time;
        let next = self.take_offset();
        self.add(address.clone(), next, message);
        facts.push(Fact::Ready(address.clone()));
    }
}
