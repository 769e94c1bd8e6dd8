//! The specification: everything that can happen to one message in one group, step by step.
//!
//! A queue is this program, once for each pair of message and group. Messages affect each other
//! only through order, which is the step [`Step::OtherLeased`], and through `shares`. Groups do
//! not affect each other, and neither do addresses (promise P4).
//!
//! There is no step for a restart, a new leader or a wrong clock, because those change nothing (P2,
//! P7). Only [`Step::Downtime`] needs the three at once. Nor is there one for the move of an
//! address to another shard, or for the end of an idle address, which has nothing to lose. The size
//! of a message does not matter, nor how many addresses its consumer has.

use std::time::Duration;

use crate::history::{
    DeliveryId, MessageId, Order, Position, Settings, Settlement, Start, Suspects, Timing,
};

/// Most time by which a driver may understate a delay.
pub(crate) const DELAY_ERROR: Duration = Duration::from_millis(500);

/// Where a message is for a group. It is always in exactly one stage (P1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Not published.
    #[default]
    Absent,
    /// Stored, and not due before this time. No group sees it.
    Delayed(Duration),
    /// Stored, but the group has settled it, has skipped it, or does not exist.
    Kept,
    /// Waits for a consumer, but not before this time: until then it pauses.
    Ready(Duration),
    /// One consumer holds it.
    Leased(Lease),
    /// Purged, or deleted after all groups had settled it. Its deduplication key is still taken.
    Deleted,
}

/// What is known about a lease; see [`Delivery`](crate::history::Delivery).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    /// The delivery that it belongs to.
    pub delivery: DeliveryId,
    /// It does not expire before this time.
    pub holds_until: Duration,
    /// The cluster knows that the application has begun the message. Otherwise it may know.
    pub is_begun: bool,
    /// Whether another message can be the reason if its consumer is lost.
    pub suspects: Suspects,
    /// Names its pull, if that asked for batches of a key; or its consumer, if that gets runs.
    pub batch: Option<u64>,
}

/// One message, as one group sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct State {
    /// Where the message is.
    pub stage: Stage,
    /// Whether the group exists.
    pub has_group: bool,
    /// Which of the publishes with its deduplication key was stored.
    pub body: Option<MessageId>,
    /// Its place in the order. `None`: unknown.
    pub position: Option<Position>,
    /// A redrive may have put it at the tail.
    pub is_redriven: bool,
    /// Failed attempts since the group began to want it.
    pub failures: u32,
    /// Its dead letters from this group. A seek can lead to more than one.
    pub dead_letters: u32,
    /// It can expire from this time on, unless the group holds it.
    pub expires_from: Option<Duration>,
    /// The group wants it since a redrive, which ends its time to live for this group.
    pub is_renewed: bool,
    /// Since a redrive, it can reach the maximum age from this time on.
    pub renewed_until: Option<Duration>,
    /// The address has it only since a redrive, and no seek finds it once the group has passed it.
    pub is_original_gone: bool,
    /// It was redriven to a group that may be removed. The first new group then takes it over.
    pub may_be_left: bool,
    /// The group has had a lease of it.
    pub was_leased: bool,
    /// It has lost its deduplication key; or may have, if its address frees them.
    pub is_unnamed: bool,
}

/// Something that happens at one instant, with the response that it got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The message, or another one with its deduplication key, is published.
    Publish(MessageId, Option<Position>),
    /// The message is published with a timing, by a request of this time.
    PublishTimed(MessageId, Option<Position>, Timing, Duration),
    /// This body is leased to an application, as this attempt.
    Lease(MessageId, u32, Lease),
    /// The holder settles it. The time is that of its request.
    Settle(DeliveryId, Settlement, Duration),
    /// The holder moves the deadline of a pulled lease, to this time at the earliest.
    SetLease(DeliveryId, Duration),
    /// A consumer is killed while the message is on its way to it, or was just taken.
    Presumed {
        /// That makes it a dead letter if it has no attempts left.
        is_final: bool,
    },
    /// A pull leases the message, its response is lost, and the lease runs out.
    Uncollected,
    /// A receipt is refused, because the group does not want the message.
    Gone,
    /// The group is created, unless it exists.
    CreateGroup(Start),
    /// The group is moved.
    Seek(Start),
    /// The group is removed.
    RemoveGroup,
    /// The address is purged.
    Purge,
    /// The message is cancelled.
    Cancel,
    /// Another message takes its place.
    Replace,
    /// Another message is stored as its successor, because some group has leased this one.
    Succeed,
    /// Another message has taken its deduplication key.
    NameTaken,
    /// Another message is not stored, because this one has its deduplication key.
    Duplicated,
    /// Its delay or its pause is ended, by a request of this time.
    Run(Duration),
    /// The address is removed.
    RemoveAddress,
    /// Its dead letter returns to the group, by a request of this time.
    Redrive(Duration),
    /// Its dead letter from another group is given to this group.
    RedriveFromOther(Duration),
    /// Its dead letter goes to another group.
    RedriveToOther(Duration),
    /// Its dead letter is deleted.
    PurgeDeadLetter,
    /// A settlement is refused, because this lease has ended.
    LeaseLost(DeliveryId),
    /// Another message is leased, from this place: one of the same key, or any with total order.
    /// The number is its [`Lease::batch`], if it has the same key.
    OtherLeased(Option<Position>, Option<u64>),
    /// The same, but the other message joined later, by its publish or by a redrive. That holds
    /// also for places in different shards, after the address has moved.
    LaterLeased(Option<u64>),
    /// All nodes start with clocks that are far ahead. They cannot tell that from a long downtime.
    Downtime,
    /// A list shows this number of its dead letters.
    Listed(u32),
    /// A consumer has waited since this time, in vain.
    Idle {
        /// When it began to wait.
        since: Duration,
        /// Whether another message of the key pauses.
        is_key_paused: bool,
        /// Whether it can be the successor of a message that pauses, or waits behind one.
        is_held_back: bool,
    },
}

impl Step {
    /// Whether it only shows the state, and never changes it.
    pub fn is_read(self) -> bool {
        matches!(
            self,
            Self::LeaseLost(_)
                | Self::Gone
                | Self::NameTaken
                | Self::Duplicated
                | Self::OtherLeased(..)
                | Self::LaterLeased(_)
                | Self::Listed(_)
                | Self::Idle { .. }
        )
    }
}

impl State {
    /// The state after `step` at time `now`. `None`: the step cannot happen in this state.
    pub fn after(mut self, step: Step, now: Duration, settings: Settings) -> Option<Self> {
        // No other group may wait for it either.
        self.is_unnamed |= settings.frees_names
            && self.dead_letters == 0
            && matches!(self.stage, Stage::Kept | Stage::Deleted);
        self.by_step(step, now, settings)
    }

    #[expect(clippy::too_many_lines, reason = "a table with one arm for each step")]
    fn by_step(self, step: Step, now: Duration, settings: Settings) -> Option<Self> {
        let only_if = |is_possible: bool| is_possible.then_some(self);
        let is_due = matches!(self.stage, Stage::Ready(from) if from <= now);
        let aged = |since: Duration| settings.max_age.map(|(least, _)| since + least);
        match step {
            Step::Publish(body, position) if self.stage == Stage::Absent => {
                Some(Self { body: Some(body), position, ..self }.wanted(self.has_group))
            }
            Step::PublishTimed(body, position, Timing { delay, ttl }, at)
                if self.stage == Stage::Absent =>
            {
                let state = Self { expires_from: ttl.map(|(least, _)| at + least), ..self };
                let state = state.expiring(aged(at + delay.unwrap_or_default()));
                let state = state.after(Step::Publish(body, position), now, settings)?;
                // It gets its place when it is due (P3).
                let delayed =
                    |delay| Self { stage: Stage::Delayed(at + delay), position: None, ..state };
                Some(delay.map_or(state, delayed))
            }
            // A duplicate is confirmed, and stores nothing.
            Step::Publish(..) | Step::PublishTimed(..) => Some(self),

            // One holder at a time, never early, and the attempt counts exactly the failures (P2).
            Step::Lease(body, attempt, lease) => {
                (is_due && self.body == Some(body) && attempt == 1 + self.failures)
                    .then_some(Self { stage: Stage::Leased(lease), was_leased: true, ..self })
            }
            Step::Settle(_, Settlement::AckOverLaterPull, _) => {
                matches!(self.stage, Stage::Ready(_) | Stage::Leased(_)).then(|| self.wanted(false))
            }
            // Otherwise an old receipt never touches a later lease.
            Step::Settle(_, Settlement::LateAck, _) if matches!(self.stage, Stage::Ready(_)) => {
                Some(self.wanted(false))
            }
            Step::Settle(delivery, settlement, at) => {
                self.is_leased_as(delivery).then(|| self.settled(settlement, at, settings))
            }
            Step::SetLease(delivery, holds_until) => match self.stage {
                Stage::Leased(lease) if lease.delivery == delivery => {
                    Some(Self { stage: Stage::Leased(Lease { holds_until, ..lease }), ..self })
                }
                _ => None,
            },
            // No node can tell whether it has killed the consumer, so it counts a failure. But no
            // message is given up for that alone.
            Step::Presumed { is_final: false } => is_due.then(|| self.suspected()),
            Step::Presumed { is_final: true } if self.failures == 0 => None,
            Step::Presumed { is_final: true } | Step::Uncollected => {
                is_due.then(|| self.failed(Duration::ZERO, settings))
            }
            Step::Gone => only_if(!self.is_wanted()),
            Step::LeaseLost(delivery) => only_if(!self.is_leased_as(delivery)),

            Step::CreateGroup(_) if self.has_group => Some(self),
            Step::CreateGroup(start) => {
                Some(Self { has_group: true, ..self }.moved_to(start, settings))
            }
            Step::Seek(start) => self.has_group.then(|| self.moved_to(start, settings)),
            Step::RemoveGroup => {
                Some(Self { has_group: false, ..self }.moved_to(Start::End, settings))
            }
            Step::Purge if self.stage == Stage::Absent => Some(self),
            Step::Purge => Some(Self { may_be_left: false, ..self.deleted() }),
            // It is too late while a consumer holds the message.
            Step::Cancel if matches!(self.stage, Stage::Leased(_)) => None,
            Step::Cancel if self.stage == Stage::Absent => Some(self),
            Step::Cancel => {
                Self { dead_letters: 0, is_unnamed: true, ..self }.after(Step::Purge, now, settings)
            }
            // Of the versions of a message, only one ever runs.
            Step::Replace if self.was_leased || !self.is_stored() => None,
            Step::Replace => self.after(Step::Cancel, now, settings),
            Step::Succeed if matches!(self.stage, Stage::Absent | Stage::Delayed(_)) => None,
            Step::Succeed => Some(Self { is_unnamed: true, ..self }),
            Step::NameTaken => only_if(self.stage == Stage::Absent || self.is_unnamed),
            Step::Duplicated => {
                only_if(self.stage != Stage::Absent && (!self.is_unnamed || settings.frees_names))
            }
            // A lease stays as it is.
            Step::Run(_) if matches!(self.stage, Stage::Leased(_)) => Some(self),
            Step::Run(at) => Some(self.made_due(now).expiring(aged(at))),
            Step::RemoveAddress => Some(Self::default()),

            Step::Redrive(at) => Self { dead_letters: self.dead_letters.checked_sub(1)?, ..self }
                .after(Step::RedriveFromOther(at), now, settings),
            Step::RedriveFromOther(_) if !self.has_group || self.stage == Stage::Absent => None,
            // If the group waits for it already, it keeps its place. If it can expire there, the
            // dead letter stays.
            Step::RedriveFromOther(_) if self.is_wanted() => only_if(!self.can_expire()),
            Step::RedriveFromOther(at) => {
                let (is_original_gone, renewed_until) = (self.stage == Stage::Deleted, aged(at));
                Some(Self { is_original_gone, renewed_until, may_be_left: true, ..self }.redriven())
            }
            // What one group gives up and gets back changes nothing for the others.
            Step::RedriveToOther(at) => {
                let renewed_until = self.renewed_until.or(aged(at));
                Some(Self { renewed_until, may_be_left: true, ..self })
            }
            Step::PurgeDeadLetter => {
                Some(Self { dead_letters: self.dead_letters.checked_sub(1)?, ..self })
            }
            Step::Listed(count) => only_if(self.dead_letters == count),

            // An expired message waits for its deletion, while another group holds it.
            Step::OtherLeased(..) | Step::LaterLeased(_)
                if settings.order == Order::Total && self.has_group && self.may_expire(now) =>
            {
                Some(self)
            }
            Step::OtherLeased(other, batch) => {
                let is_earlier = |(own, other): (Position, Position)| {
                    own.shard == other.shard && own.offset < other.offset
                };
                let own = self.position.filter(|_| !self.is_redriven);
                only_if(self.lets_pass(own.zip(other).is_some_and(is_earlier), batch, settings))
            }
            Step::LaterLeased(batch) => only_if(self.lets_pass(true, batch, settings)),
            // What became due is delivered at once (P7).
            Step::Downtime => Some(self.made_due(now)),
            // Nothing is lost or stuck (P1), and no key holds up another (P3).
            Step::Idle { since, is_key_paused, is_held_back } => only_if(match self.stage {
                Stage::Ready(from) => from > since || is_key_paused,
                Stage::Delayed(from) => from + DELAY_ERROR > since || is_held_back,
                Stage::Leased(_) => false,
                Stage::Absent | Stage::Kept | Stage::Deleted => true,
            }),
        }
    }

    /// The states that can follow at `now` without any request.
    pub fn by_itself(self, now: Duration, settings: Settings) -> Vec<Self> {
        let is_original_gone = self.stage == Stage::Deleted;
        let is_taken_over = is_original_gone || self.stage == Stage::Kept && self.can_expire();
        let left = (self.may_be_left && !self.has_group && is_taken_over).then(|| Self {
            stage: Stage::Kept,
            is_original_gone,
            ..self.redriven()
        });
        let dead_letters =
            self.dead_letters + u32::from(settings.dead_letters_expired && self.is_wanted());
        let expired = self.may_expire(now).then(|| self.expired(dead_letters));
        self.by_stage(now, settings).into_iter().chain(expired).chain(left).collect()
    }

    fn may_expire(self, now: Duration) -> bool {
        let from = if self.is_renewed { self.renewed_until } else { self.expires_from };
        matches!(self.stage, Stage::Ready(_) | Stage::Kept) && from.is_some_and(|from| from <= now)
    }

    fn expiring(self, from: Option<Duration>) -> Self {
        Self { expires_from: self.expires_from.into_iter().chain(from).min(), ..self }
    }

    /// Another group can still hold the original of a redriven message, and a seek then finds it.
    fn expired(self, dead_letters: u32) -> Self {
        Self { dead_letters, ..if self.is_renewed { self.wanted(false) } else { self.deleted() } }
    }

    /// Whether the group has the original, and that can expire.
    fn can_expire(self) -> bool {
        self.expires_from.is_some() && !self.is_renewed
    }

    fn deleted(self) -> Self {
        Self { stage: Stage::Deleted, is_original_gone: false, ..self.wanted(false) }
    }

    fn redriven(self) -> Self {
        Self { is_redriven: true, is_renewed: true, ..self }.wanted(true)
    }

    fn by_stage(self, now: Duration, settings: Settings) -> Vec<Self> {
        match self.stage {
            Stage::Delayed(from) if from <= now => vec![self.wanted(self.has_group)],
            // The lease expires, or its consumer is lost. That is a failure if the message was
            // begun. One of several suspects is not given up for what another may have done.
            Stage::Leased(lease) if lease.holds_until <= now => {
                let returned = Self { stage: Stage::Ready(Duration::ZERO), ..self };
                let (suspected, failed) = (self.suspected(), self.failed(Duration::ZERO, settings));
                match lease.suspects {
                    Suspects::One if lease.is_begun => vec![failed],
                    Suspects::Several => vec![suspected, returned],
                    Suspects::One | Suspects::Unknown => vec![failed, suspected, returned],
                }
            }
            // All other groups may have settled it too.
            Stage::Kept if !settings.keeps_settled => vec![self.deleted()],
            _ => Vec::new(),
        }
    }

    /// Whether the group still has to settle the message.
    pub fn is_wanted(self) -> bool {
        matches!(self.stage, Stage::Ready(_) | Stage::Leased(_))
    }

    /// Whether the address has the message.
    pub fn is_stored(self) -> bool {
        self.is_wanted() || matches!(self.stage, Stage::Kept | Stage::Delayed(_))
    }

    fn is_leased_as(self, delivery: DeliveryId) -> bool {
        matches!(self.stage, Stage::Leased(lease) if lease.delivery == delivery)
    }

    /// The group wants the stored message from now on, with fresh counts, or does not want it.
    fn wanted(self, is_wanted: bool) -> Self {
        if is_wanted {
            return Self { stage: Stage::Ready(Duration::ZERO), failures: 0, ..self };
        }
        let stage = if self.is_original_gone { Stage::Deleted } else { Stage::Kept };
        let (is_redriven, is_renewed, is_original_gone) = (false, false, false);
        Self { stage, failures: 0, is_redriven, is_renewed, is_original_gone, ..self }
    }

    /// Moving a group ends its leases and pauses. It cannot bring back what is deleted. A redriven
    /// message returns to its first place if the original is kept there, and cannot expire. A start
    /// at a time can lie between the two.
    fn moved_to(self, start: Start, settings: Settings) -> Self {
        let is_kept =
            settings.keeps_settled && !self.is_original_gone && self.expires_from.is_none();
        let is_back = is_kept && start == Start::Oldest;
        match self.stage {
            Stage::Absent | Stage::Deleted | Stage::Delayed(_) => self,
            _ => Self { is_redriven: self.is_redriven && !is_back, ..self }
                .wanted(start != Start::End),
        }
    }

    fn settled(self, settlement: Settlement, at: Duration, settings: Settings) -> Self {
        match settlement {
            Settlement::Ack | Settlement::LateAck | Settlement::AckOverLaterPull => {
                self.wanted(false)
            }
            Settlement::Nack(delay) => self.failed(at + delay, settings),
            Settlement::Defer(delay) => Self { stage: Stage::Ready(at + delay), ..self },
            Settlement::DeadLetter => self.given_up(),
        }
    }

    fn failed(self, retry_at: Duration, settings: Settings) -> Self {
        let failures = self.failures + 1;
        if failures >= settings.attempts_max {
            return self.given_up();
        }
        Self { stage: Stage::Ready(retry_at), failures, ..self }
    }

    fn made_due(self, now: Duration) -> Self {
        let stage = match self.stage {
            Stage::Ready(from) => Stage::Ready(from.min(now)),
            Stage::Delayed(from) => Stage::Delayed(from.min(now)),
            Stage::Leased(lease) => {
                Stage::Leased(Lease { holds_until: lease.holds_until.min(now), ..lease })
            }
            other => other,
        };
        Self { stage, ..self }
    }

    fn suspected(self) -> Self {
        Self { stage: Stage::Ready(Duration::ZERO), failures: self.failures + 1, ..self }
    }

    fn given_up(self) -> Self {
        Self { dead_letters: self.dead_letters + 1, ..self.wanted(false) }
    }

    /// Whether another message may be leased while this one is in its present state (P3).
    fn lets_pass(self, is_earlier: bool, batch: Option<u64>, settings: Settings) -> bool {
        // With total order, the messages of one key follow the rules of order `key`.
        let order = if batch.is_some() { Order::Key } else { settings.order };
        match (order, self.stage) {
            _ if !self.has_group => false,
            // A batch has consecutive messages. One that returns from it waits for no later one.
            (Order::Key, Stage::Leased(Lease { batch: own, .. })) => {
                own.is_some() && (own == batch || !is_earlier)
            }
            (Order::Key, Stage::Ready(_)) => !is_earlier,
            // A message that was given back may be overtaken during its pause.
            (Order::Total, Stage::Ready(from)) => !is_earlier || !from.is_zero(),
            _ => true,
        }
    }
}
