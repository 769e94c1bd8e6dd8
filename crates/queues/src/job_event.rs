//! The events about jobs, and what they tell a leader. From data format 4 on.

use swarmmq_admin::{
    job::{JobLease, Note, ScheduleWrite, Sealed},
    message::MessageRef,
};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, DedupHash, Offset, ShardId},
    job::BatchId,
    principal::PrincipalName,
    time::WallTime,
};

use crate::{
    owner::Owner,
    relay::{Handoff, Mark, Report, Route, Stream},
};

record! {
    /// A message for another address, with the route that a leader has chosen for it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Routed {
        /// Where it goes.
        pub route: Route,
        /// The message.
        pub sealed: Sealed,
    }
}

record! {
    /// A batch that begins.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Opening {
        /// Its id.
        pub id: BatchId,
        /// Its creator. `None`: root.
        pub owner: Option<Owner>,
        /// Its callback for success.
        pub on_success: Option<Routed>,
        /// Its callback for failure.
        pub on_failure: Option<Routed>,
    }
}

record! {
    /// The principal that changes a schedule.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Editor {
        /// `None`: root.
        pub name: Option<PrincipalName>,
        /// It may change the schedules of others at this address.
        pub is_admin: bool,
    }
}

variants! {
    /// One change of the [jobs](crate::jobs) of a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum JobEvent {
        /// A job is settled, and all that it leads to is stored. Without its lease nothing is.
        Completed {
            /// Its lease.
            lease: JobLease,
            /// An attachment for its record.
            result: Option<Sealed>,
            /// Messages for the outboxes.
            follow_ups: Vec<Routed>,
            /// Batches that are closed at once, with those follow-ups that name them.
            batches: Vec<Opening>,
        } = 1,
        /// A running job gets an attachment.
        Noted {
            /// Its lease.
            lease: JobLease,
            /// What the attachment is.
            note: Note,
            /// The attachment.
            sealed: Sealed,
        } = 2,
        /// A message and its dead letters are deleted, also if consumers hold them.
        Interrupted(MessageRef) = 3,
        /// Follow-ups of another shard, or of this one, reach their address.
        Arrived {
            /// The address.
            address: Address,
            /// See [`Route::part`].
            part: u32,
            /// Where they continue.
            handoff: Handoff,
            /// The follow-ups, in their order. Without any it only tells the mark.
            items: Vec<(Mark, Sealed)>,
        } = 4,
        /// Counts reach the shard of their batches.
        Reported(Handoff, Vec<Report>) = 5,
        /// The target of a stream has its items up to a mark.
        Relayed {
            /// The stream.
            stream: Stream,
            /// If it names no item, all stay.
            mark: Option<Mark>,
            /// The address has moved from the first shard to the second, which gets the others.
            moved: Option<(ShardId, ShardId)>,
        } = 6,
        /// The records of new messages to an address stay for this many seconds.
        Kept(Address, u32) = 7,
        /// A batch begins.
        BatchOpened(Opening) = 8,
        /// The creator of a batch has stored this many jobs. `None`: it has given up, or is gone.
        BatchClosed(BatchId, Option<u64>) = 9,
        /// A schedule gets a template.
        ScheduleWritten {
            /// Hash of its name.
            key: DedupHash,
            /// The template, which names the address.
            template: Sealed,
            /// What else changes.
            write: ScheduleWrite,
            /// Who has requested it.
            by: Editor,
            /// The first tick of the new rules from now on, or after those that a process has sent.
            next: WallTime,
        } = 10,
        /// A schedule is paused or resumed.
        SchedulePaused {
            /// The schedule.
            key: (Address, DedupHash),
            /// Who has requested it.
            by: Editor,
            /// The tick with which it resumes. `None`: it pauses.
            next: Option<WallTime>,
        } = 11,
        /// A schedule is removed.
        ScheduleRemoved((Address, DedupHash), Editor) = 12,
        /// A schedule is due. One that a process should have ticked for is forgotten.
        Fired {
            /// The schedule.
            key: (Address, DedupHash),
            /// Its next tick and the offset of its template, as the leader saw them. With others
            /// the event changes nothing.
            seen: (WallTime, u64),
            /// The template with the time of the tick. `None`: no tick is due that is in time.
            tick: Option<Sealed>,
            /// Ticks before it were too late.
            has_missed: bool,
            /// The tick after it.
            next: WallTime,
        } = 13,
        /// Time has passed: some records and ended batches can be forgotten.
        Aged = 14,
    }
}

impl JobEvent {
    /// The messages that it can store in a queue of this shard.
    pub fn arrivals(&self) -> impl Iterator<Item = &Sealed> {
        let (items, tick) = match self {
            Self::Arrived { items, .. } => (&items[..], None),
            Self::Fired { tick, .. } => (&[][..], tick.as_ref()),
            _ => (&[][..], None),
        };
        items.iter().map(|(_, sealed)| sealed).chain(tick)
    }

    /// Whether it can hold sealed bytes.
    pub fn has_payloads(&self) -> bool {
        use JobEvent::*;
        matches!(self, Completed { .. } | Noted { .. } | Arrived { .. } | BatchOpened(_))
            || matches!(self, ScheduleWritten { .. } | Fired { .. })
    }
}

/// What an event has done that the leader of the shard must act on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobFact {
    /// The job that the shard has accepted at this offset has another record.
    Record(Offset),
    /// A message with this name has arrived. `apply` does not tell that; its shard can.
    Name(DedupHash),
    /// Messages of this address may be ready. Only a shard tells that, and only on request.
    Ready(Address),
    /// This batch has begun or ended.
    Batch(BatchId),
    /// This stream has new items.
    Stream(Stream),
    /// A schedule has another time.
    Schedule,
}
