//! Records what clients requested, what they were told, and what their applications received. The
//! checkers use nothing else.

use std::collections::BTreeMap;

use swarmmq_protocol::id::{Attempt, MessageId, Offset, ShardId, Term};
use swarmmq_session::consumer::SettleResult;

/// Outcome of a publish, as its client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// The client was told nothing: its process died, or the run ended.
    NotReported,
    /// Durable; with its offset, if the client learned it.
    Stored(Option<Offset>),
    /// Certainly not stored.
    Failed,
    /// Possibly stored.
    Unknown,
}

/// One message that a client tried to publish.
#[derive(Clone, Debug)]
pub struct Sent {
    /// Index of its address in the plan.
    pub address: usize,
    /// Shard that it was sent to.
    pub shard: ShardId,
    /// Key of the message, if it has one.
    pub key: Option<u64>,
    /// Deduplication key of the message, if it has one.
    pub dedup_key: Option<u64>,
    /// Hash of its body.
    pub hash: u64,
    /// Virtual time at which the application sent it.
    pub at: u64,
    /// Outcome that the client was told.
    pub outcome: PublishOutcome,
}

/// A group of an address, or of its dead letters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// Index of the address in the plan.
    pub address: usize,
    /// Whether it reads the dead letters of that address.
    pub dead: bool,
    /// Name of the group.
    pub name: String,
}

/// How an application settles a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// Acknowledge: the message is done.
    Ack,
    /// Nack or release: deliver it again later.
    Nack,
    /// Dead-letter: never deliver it again.
    DeadLetter,
}

/// One delivery to an application.
#[derive(Clone, Debug)]
pub struct Delivered {
    /// Number of the step, for the order of events.
    pub step: u64,
    /// Virtual time of the delivery.
    pub at: u64,
    /// Index of the group.
    pub group: usize,
    /// Number of the consumer process; a restarted one has another number.
    pub consumer: u64,
    /// Term of the leader that delivered it.
    pub term: Term,
    /// Message id from the clear header.
    pub id: MessageId,
    /// Shard of the message.
    pub shard: ShardId,
    /// Offset of the message.
    pub offset: Offset,
    /// Attempt number of the delivery.
    pub attempt: Attempt,
    /// It travelled longer than its lease, or than a new leader waits for reclaims. Its consumer
    /// cannot know that others may have received the message since. Only the result of its
    /// settlement tells.
    pub late: bool,
    /// Hash of the decrypted body; `None`: it could not be decrypted.
    pub hash: Option<u64>,
    /// Why it is a dead letter; empty if it is none.
    pub dead_reason: String,
    /// Step and kind of the settlement that the application requested.
    pub settlement: Option<(u64, Settlement)>,
    /// Step and result of the settlement.
    pub result: Option<(u64, SettleResult)>,
    /// Virtual time of that result.
    pub result_at: u64,
    /// Step at which the group received the message again after the lease had expired. Set only if
    /// the consumer had learned that before, or had given the message up.
    pub lease_expired: Option<u64>,
    /// Step at which its consumer process died.
    pub died: Option<u64>,
    /// Failed attempts before this one, as its leader counted.
    pub failures: u32,
}

/// Messages of one group in one shard that a consumer process held when it died, as the leader knew
/// them.
#[derive(Clone, Debug)]
pub struct Lost {
    /// Index of the group.
    pub group: usize,
    /// Shard of the messages.
    pub shard: ShardId,
    /// Term of the leader.
    pub term: Term,
    /// Virtual time of the death.
    pub at: u64,
    /// Offset, attempt number and earlier failed attempts of each message.
    pub messages: Vec<(Offset, Attempt, u32)>,
}

/// A dead letter that the operator requested to redrive. It may have been settled or held instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redrive {
    /// Shard of the dead letter.
    pub shard: ShardId,
    /// Its offset among the dead letters.
    pub letter: Offset,
    /// Its offset when its group gave it up.
    pub origin: Offset,
    /// The group that gave it up, and receives it again.
    pub group: usize,
    /// Number of deliveries to the group until then.
    pub attempts: u32,
}

/// One term of a shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm {
    /// When it was first seen to serve.
    pub at: u64,
    /// Host of the leader.
    pub host: usize,
    /// Boot number of that host's process.
    pub boot: u64,
}

/// Everything recorded in one run.
#[derive(Debug, Default)]
pub struct History {
    /// What the clients of a run with verbs observed.
    pub observed: crate::checker::model::Observed,
    /// What a run with jobs has done, once it has ended.
    pub jobs: Option<JobTotals>,
    /// Publishes by message id.
    pub sent: BTreeMap<MessageId, Sent>,
    /// Existing groups, in the order of their creation.
    pub groups: Vec<Group>,
    /// Indexes of the groups that must receive every message.
    pub required_groups: Vec<usize>,
    /// All deliveries, in order.
    pub delivered: Vec<Delivered>,
    /// Consumer processes that died while they held messages.
    pub lost: Vec<Lost>,
    /// Leader of each shard in each term, and when it began to serve.
    pub leader_terms: BTreeMap<(ShardId, Term), LeaderTerm>,
    /// Messages that already waited for another delivery when a term began. By shard, term, group
    /// and offset; the value is the next attempt number.
    pub returned: BTreeMap<(ShardId, Term, usize, Offset), Attempt>,
    /// Dead letters that the operator requested to redrive.
    pub redrives: Vec<Redrive>,
    /// Number of node starts.
    pub boots: u64,
    /// Nonces (salt, shard, sequence) seen on the wire, with a hash of the ciphertext under each.
    pub nonces: BTreeMap<([u8; 32], u32, u64), u32>,
    /// Violations found during the run.
    pub violations: Vec<Violation>,
}

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Name of the checker that found it.
    pub checker: &'static str,
    /// Description of what it found.
    pub what: String,
}

/// What a run with jobs has done.
#[derive(Clone, Debug, Default)]
pub struct JobTotals {
    /// Messages that were handed in, and ticks.
    pub messages: u64,
    /// Deliveries to handlers.
    pub attempts: u64,
    /// How often it reached each situation that it looks for.
    pub situations: Vec<(&'static str, u64)>,
}

impl History {
    /// Records a violation.
    pub fn violation(&mut self, checker: &'static str, what: String) {
        self.violations.push(Violation { checker, what });
    }

    /// The next term of `shard` after `term`, if there was one.
    pub fn next_term(&self, shard: ShardId, term: Term) -> Option<LeaderTerm> {
        let later = (shard, Term(term.0 + 1))..=(shard, Term(u64::MAX));
        self.leader_terms.range(later).next().map(|(_, led_term)| *led_term)
    }

    /// Whether the message of `delivered` waited for another delivery when `term` began: its lease
    /// had expired or been returned before.
    pub fn had_returned(&self, delivered: &Delivered, term: Term) -> bool {
        let next = self.returned.get(&(delivered.shard, term, delivered.group, delivered.offset));
        next.is_some_and(|attempt| *attempt > delivered.attempt)
    }

    /// Index of a group, which is added if it is new.
    pub fn group(&mut self, group: Group) -> usize {
        if let Some(known) = self.groups.iter().position(|other| *other == group) {
            return known;
        }
        self.groups.push(group);
        self.groups.len() - 1
    }
}
