//! Runs that a checker drives step by step: it sets a cluster up, acts, and lets time pass.

use swarmmq_admin::request::AdminRequest;
use swarmmq_protocol::id::{MessageId, ShardId};

use super::{Event, Phase, Swarm};
use crate::{
    client::{Role, operator::Operator, producer::Item},
    clock::{MILLISECOND, SECOND, instant},
    history::{PublishOutcome, Sent},
};

/// Time between two checks of a condition.
const POLL_PAUSE: u64 = 50 * MILLISECOND;
/// Deadline of each message.
const PATIENCE: u64 = 30 * SECOND;

impl Swarm {
    /// Runs until the addresses and the replicas of the plan exist. Its clients then send nothing.
    pub(super) fn set_up(&mut self) {
        while self.phase == Phase::Setup {
            self.step();
        }
        self.phase = Phase::Scripted;
    }

    /// Handles the next event. Returns whether an application can have noticed it.
    pub(super) fn step(&mut self) -> bool {
        let (at, event) = self.queue.pop().expect("nodes wake up again and again");
        let is_noticed =
            matches!(event, Event::ToClient { .. } | Event::Wake { .. } | Event::CheckPhase);
        self.at = at;
        self.handle_event(event);
        is_noticed
    }

    pub(super) fn pass(&mut self, time: u64) {
        let end = self.at + time;
        self.push(end, Event::CheckPhase);
        while self.at < end {
            self.step();
        }
    }

    /// Lets time pass until `is_done`. Returns whether that came within `most`.
    pub(super) fn wait(&mut self, most: u64, mut is_done: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.at + most;
        while !is_done(self) {
            if self.at >= end {
                return false;
            }
            self.pass(POLL_PAUSE);
        }
        true
    }

    /// Starts a client at `host`, and returns its index.
    pub(super) fn join_at(&mut self, host: usize, role: Role) -> usize {
        self.join(role, vec![self.hosts[host].client_address().to_owned()]);
        self.clients.len() - 1
    }

    /// Starts an operator at `host` that does not repeat `request` after a refusal.
    pub(super) fn request_at(&mut self, host: usize, request: AdminRequest) -> usize {
        self.join_at(host, Role::Operator(Operator::once(request)))
    }

    /// Whether the request of that operator has succeeded. `None`: it has no response yet.
    pub(super) fn has_succeeded(&self, client: usize) -> Option<bool> {
        let Role::Operator(operator) = &self.clients[client].role else { return None };
        operator.is_done().then_some(!operator.was_refused)
    }

    /// Lets a producer send a small message, if it can. The caller pumps it.
    pub(super) fn publish(
        &mut self,
        client: usize,
        address: usize,
        shard: Option<ShardId>,
    ) -> Option<(MessageId, ShardId)> {
        let item = Item {
            address,
            key: None,
            dedup_key: None,
            body: b"masked",
            spread: shard.map(|it| it.0.into()),
            now: instant(self.at),
            deadline: instant(self.at + PATIENCE),
            wall: self.clients[client].clock.wall(self.at),
            options: Default::default(),
        };
        let Role::Producer(producer) = &mut self.clients[client].role else { return None };
        let (id, shard) =
            producer.can_send(address, item.body.len()).then(|| producer.send(&item))?;
        let (key, dedup_key, outcome) = (None, None, PublishOutcome::NotReported);
        let sent = Sent { address, shard, key, dedup_key, hash: 0, at: self.at, outcome };
        self.trace.step(self.at, "send", [client as u64, id.sequence.0, u64::from(shard.0)]);
        self.history.sent.insert(id, sent);
        Some((id, shard))
    }
}
