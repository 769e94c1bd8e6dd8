//! Looks for a better gateway while the present one reaches no majority of what the client needs.
//!
//! Such a node answers pings, so only its own word tells it from one that serves. The client keeps
//! the connection and tries the other servers beside it. It moves only to one that serves more.
//! So it has a node to talk to even if none has a majority, and does not move back and forth.
//!
//! The caller connects, and reports what the other node announced.

use std::{collections::BTreeSet, time::Duration};

use super::reconnect::{ATTEMPT_TIMEOUT, Attempt};
use swarmmq_protocol::{frame::Availability, id::ShardId, time::Instant};

/// First pause after all other servers were tried. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(100);
/// Longest such pause. A server that regains its majority is found within 2 s.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// What a client waits for.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// Shards of its subscriptions and of its messages without an outcome. [`ShardId::CLUSTER`]
    /// while it has other requests.
    pub shards: BTreeSet<ShardId>,
    /// Whether it has subscriptions. Another node needs the cluster shard to take them over.
    pub has_subscriptions: bool,
}

impl Needs {
    /// How badly a node serves the client; less is better. All zero: there is no better one.
    fn shortfall(&self, node: &Availability) -> (bool, usize, bool) {
        let lacking = self.shards.iter().filter(|shard| !node.serves(**shard)).count();
        (node.is_fenced, lacking, !node.serves(ShardId::CLUSTER))
    }
}

/// The search of one client.
#[derive(Debug, Default)]
pub struct QuorumSearch {
    gateway: Availability,
    /// Attempts since the gateway has stopped serving everything.
    attempts: usize,
    /// Number of other servers at the latest attempt.
    server_count: usize,
    is_connecting: bool,
    pause: Duration,
    paused_until: Option<Instant>,
}

impl QuorumSearch {
    /// Starts over with a new gateway connection. The caller cancels a pending attempt.
    pub fn on_connected(&mut self, gateway: Availability) {
        *self = Self { gateway, ..Self::default() };
    }

    /// Takes what the gateway announces later.
    pub fn on_availability(&mut self, gateway: Availability) {
        if gateway.is_complete() {
            (self.pause, self.paused_until) = (Duration::ZERO, None);
        }
        self.gateway = gateway;
    }

    /// Whether the gateway serves everything, so that there is no need to [`QuorumSearch::poll`].
    pub fn is_idle(&self) -> bool {
        self.gateway.is_complete()
    }

    /// Whether an attempt is pending.
    pub fn is_connecting(&self) -> bool {
        self.is_connecting
    }

    /// Whether an attempt is pending, and some servers have not been tried yet.
    pub fn is_in_first_round(&self) -> bool {
        self.is_connecting && self.attempts <= self.server_count
    }

    /// The next attempt, if one is due. Its result goes to [`QuorumSearch::on_result`].
    ///
    /// * `others`: servers that do not lead to the gateway.
    pub fn poll(&mut self, now: Instant, needs: &Needs, others: &[String]) -> Option<Attempt> {
        self.paused_until.take_if(|until| *until <= now);
        let is_served = needs.shortfall(&self.gateway) == (false, 0, false);
        if is_served || self.is_connecting || self.paused_until.is_some() || others.is_empty() {
            return None;
        }
        let server = others[self.attempts % others.len()].clone();
        self.attempts += 1;
        (self.server_count, self.is_connecting) = (others.len(), true);
        Some(Attempt { server, deadline: now + ATTEMPT_TIMEOUT })
    }

    /// Ends an attempt. `found`: what the node announced, if one accepted the client. Returns
    /// whether that connection replaces the gateway.
    pub fn on_result(&mut self, now: Instant, needs: &Needs, found: Option<&Availability>) -> bool {
        self.is_connecting = false;
        if self.attempts.is_multiple_of(self.server_count) {
            self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
            self.paused_until = Some(now + self.pause);
        }
        found.is_some_and(|found| {
            needs.shortfall(found) < needs.shortfall(&self.gateway)
                && (found.serves(ShardId::CLUSTER) || !needs.has_subscriptions)
        })
    }

    /// When [`QuorumSearch::poll`] is due without any input.
    pub fn next_wake(&self) -> Option<Instant> {
        self.paused_until.filter(|_| !self.is_idle())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u32 = ShardId::CLUSTER.0;

    fn without(shards: &[u32]) -> Availability {
        let without_quorum = shards.iter().copied().map(ShardId).collect();
        Availability { without_quorum, ..Availability::default() }
    }

    fn needing(shards: &[u32]) -> Needs {
        Needs { shards: shards.iter().copied().map(ShardId).collect(), has_subscriptions: false }
    }

    /// `None`: the client does not look. Otherwise whether it moves.
    fn moves(needs: &Needs, from: Availability, to: &Availability) -> Option<bool> {
        let mut search = QuorumSearch::default();
        search.on_connected(from);
        search.poll(Instant(0), needs, &["b".to_owned()])?;
        Some(search.on_result(Instant(0), needs, Some(to)))
    }

    #[test]
    fn a_client_moves_only_to_a_node_that_serves_more_of_what_it_needs() {
        let cut_off = || without(&[0, 1, CLUSTER]);
        assert_eq!(moves(&needing(&[]), cut_off(), &without(&[])), Some(true));
        assert_eq!(moves(&needing(&[0]), cut_off(), &cut_off()), Some(false));
        assert_eq!(moves(&needing(&[0]), without(&[1]), &without(&[])), None);
        assert_eq!(moves(&needing(&[1]), without(&[1]), &without(&[0])), Some(true));
        let fenced = Availability { is_fenced: true, ..without(&[]) };
        assert_eq!(moves(&needing(&[]), fenced, &cut_off()), Some(true));
    }

    #[test]
    fn a_producer_follows_its_shard_to_the_minority_where_a_consumer_could_not_subscribe() {
        let (majority, minority) = (without(&[1]), without(&[0, CLUSTER]));
        assert_eq!(moves(&needing(&[1]), majority.clone(), &minority), Some(true));
        let consumer = Needs { has_subscriptions: true, ..needing(&[1]) };
        assert_eq!(moves(&consumer, majority.clone(), &minority), Some(false));
        assert_eq!(moves(&consumer, minority, &majority), Some(false), "it is served there");
    }

    #[test]
    fn all_servers_are_tried_at_once_and_then_after_growing_pauses() {
        let (mut search, needs) = (QuorumSearch::default(), needing(&[]));
        search.on_connected(without(&[CLUSTER]));
        let mut attempts = Vec::new();
        for millis in 0..2400 {
            let now = Instant::from_millis(millis);
            while let Some(attempt) = search.poll(now, &needs, &["a".to_owned(), "b".to_owned()]) {
                assert_eq!(search.is_in_first_round(), millis == 0);
                attempts.push(format!("{}{millis}", attempt.server));
                assert!(!search.on_result(now, &needs, None));
            }
        }
        assert_eq!(
            attempts.join(" "),
            "a0 b0 a100 b100 a300 b300 a700 b700 a1500 b1500 a2300 b2300"
        );
    }
}
