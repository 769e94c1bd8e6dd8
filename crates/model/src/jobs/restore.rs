//! A restore to one moment undoes what happened later. All rules then hold for the history up to
//! that moment, continued by that of the restored cluster.

use std::time::Duration;

use super::{Creator, History, Origin, Request};
use crate::history::Outcome;

impl History {
    /// Replaces the cluster at `now` by its state as of `moment`. What is recorded later belongs to
    /// the restored cluster.
    pub fn restore(&mut self, moment: Duration, now: Duration) {
        let earliest = moment.saturating_sub(self.clock_error);
        let latest = moment + self.clock_error;
        for request in self.requests().filter(|it| it.is_possible() && it.completed > earliest) {
            request.completed = request.completed.min(now);
            request.outcome =
                if request.invoked > latest { Outcome::Failed } else { Outcome::Unknown };
        }
        for attempt in &mut self.attempts {
            attempt.is_doubtful |= attempt.received > earliest;
        }
        self.readings.retain(|it| it.during.end <= earliest);
        self.downtimes.retain(|it| it.end <= earliest);
        self.downtimes.push(latest..now);
    }

    fn requests(&mut self) -> impl Iterator<Item = &mut Request> {
        let mut all: Vec<&mut Request> = Vec::new();
        for job in &mut self.jobs {
            if let Origin::Published(request) = &mut job.origin {
                all.push(request);
            }
            all.extend(job.cancels.iter_mut().chain(&mut job.redrives));
        }
        for attempt in &mut self.attempts {
            all.extend(attempt.steps.iter_mut().map(|(_, request)| request));
            all.extend(&mut attempt.completion);
            all.extend(attempt.failure.as_mut().map(|(_, request)| request));
        }
        for batch in &mut self.batches {
            if let Creator::Producer { open, close } = &mut batch.creator {
                all.push(open);
                all.extend(close);
            }
        }
        for schedule in &mut self.schedules {
            all.push(&mut schedule.set);
            for pause in &mut schedule.pauses {
                all.push(&mut pause.begin);
                all.extend(&mut pause.end);
            }
        }
        all.into_iter()
    }
}
