//! The leases of one consumer that its program follows, and what it was last told about each.

use std::time::Duration;

use swarmmq_session::consumer::{LeaseTimes, MergedConsumer, MergedHandout as Handout};
use tokio::sync::watch;

use crate::{
    Lease,
    clock::Clock,
    commands::{Follower, JobChannel, JobNews},
    lease::Times,
};

/// Pause between two checks whether the machine was suspended. No timer fires for that.
pub(super) const SLEEP_CHECK_PAUSE: Duration = Duration::from_millis(250);

enum Listener {
    Program(watch::Sender<Times>),
    Job(JobChannel),
}

struct Followed {
    handout: Handout,
    times: LeaseTimes,
    listener: Listener,
}

#[derive(Default)]
pub(super) struct FollowedLeases {
    /// Those whose followers have heard nothing yet.
    new: Vec<(Handout, Follower)>,
    all: Vec<Followed>,
}

impl FollowedLeases {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Begins a message. [`FollowedLeases::report_new`] responds.
    pub(super) fn add(&mut self, sessions: &mut MergedConsumer, handout: Handout, by: Follower) {
        if let Some(session) = sessions.get_mut(handout.0) {
            session.follow(handout.1);
            self.new.push((handout, by));
        }
    }

    /// Gives new followers their leases.
    ///
    /// Call it after writing the output. A job starts when it has its lease, and may crash the
    /// process at once. The report that it has begun must have left by then.
    pub(super) fn report_new(&mut self, sessions: &MergedConsumer, clock: Clock) {
        for (handout, follower) in self.new.drain(..) {
            let Some(times) = lease(sessions, handout) else { continue };
            let listener = match follower {
                Follower::Job(channel) => {
                    channel.send(JobNews::Lease(Some(times)));
                    Listener::Job(channel)
                }
                Follower::Program(reply) => {
                    let (sender, receiver) = watch::channel(for_program(times, clock));
                    if reply.send(Lease { times: receiver }).is_err() {
                        continue;
                    }
                    Listener::Program(sender)
                }
            };
            self.all.push(Followed { handout, times, listener });
        }
    }

    /// Passes on the response to the request for a start.
    pub(super) fn report_start(&self, handout: Handout, is_granted: bool) {
        for Followed { listener, .. } in self.all.iter().filter(|it| it.handout == handout) {
            if let Listener::Job(channel) = listener {
                channel.send(JobNews::Start(is_granted));
            }
        }
    }

    /// Reports extended and ended leases.
    pub(super) fn report_changes(&mut self, sessions: &MergedConsumer, clock: Clock) {
        self.all.retain_mut(|followed| {
            let Some(times) = lease(sessions, followed.handout) else { return false };
            if std::mem::replace(&mut followed.times, times) == times {
                return true;
            }
            match &followed.listener {
                Listener::Program(sender) => sender.send(for_program(times, clock)).is_ok(),
                Listener::Job(channel) => channel.send(JobNews::Lease(Some(times))),
            }
        });
    }
}

fn lease(sessions: &MergedConsumer, handout: Handout) -> Option<LeaseTimes> {
    sessions.get(handout.0)?.lease(handout.1)
}

fn for_program(times: LeaseTimes, clock: Clock) -> Times {
    Times { certain_until: clock.at(times.certain_until), end: clock.at(times.end) }
}
