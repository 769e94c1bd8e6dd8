//! Flow control of deliveries: the credit of each subscription and a window for each node.
//!
//! Credit limits what one subscription can take. Many subscriptions on one node together can have
//! more credit than a link can queue. All deliveries to a node therefore share a window. Without it
//! an overfull link would be closed, and all its messages delivered again. Pulled messages use the
//! same window. The clients of this node have one too, for each flush: their output is bounded only
//! once it is built, so no flush may build much of it (promise P10).

use std::collections::BTreeMap;

use swarmmq_protocol::id::NodeId;

use super::delivery::SubscriberId;

/// Bytes of deliveries in flight from a leader to one other node. The last batch can exceed it.
///
/// It is far below the capacity of a link, even if a relay carries the windows of several leaders
/// on one link. It suffices for 80 MB/s at a round trip of 100 ms.
pub const WINDOW_BYTES: u64 = 8 << 20;

/// Credits and windows, shared by the shards of an address.
#[derive(Debug, Default)]
pub struct Credits {
    credits: BTreeMap<SubscriberId, Credit>,
    windows: BTreeMap<NodeId, Window>,
    /// Nodes with a full window. Usually there are none, and this is checked often for every
    /// subscription.
    full: Vec<NodeId>,
    /// Bytes for the clients of this node since its last flush.
    own_bytes: u64,
}

/// Messages and bytes that a subscription can take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Credit {
    /// Messages that are sent again can make it negative.
    messages: i64,
    /// Sealed bytes. The last message can make it negative.
    bytes: i64,
    /// Node with the subscription's connection; `None` for this node.
    at: Option<NodeId>,
}

/// Credit that was spent on messages which may not be sent after all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refund {
    /// Subscription that has paid.
    pub subscriber: SubscriberId,
    /// Number of messages.
    pub messages: u32,
    /// Sealed bytes. Negative if the messages were longer than expected.
    pub bytes: i64,
}

impl Refund {
    pub(super) fn is_empty(self) -> bool {
        (self.messages, self.bytes) == (0, 0)
    }

    /// Leaves what is not `used`.
    pub(super) fn subtract(&mut self, used: Self) {
        self.messages = self.messages.saturating_sub(used.messages);
        self.bytes -= used.bytes;
    }
}

/// Bytes of deliveries for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Window {
    /// Chosen for the next packets, but not sent yet.
    chosen: u64,
    /// Sent, but not confirmed as received.
    under_way: u64,
}

impl Window {
    fn is_open(self) -> bool {
        self.chosen + self.under_way < WINDOW_BYTES
    }
}

impl Credits {
    /// Adds credit to `subscriber`, up to the limits.
    ///
    /// * `at`: node with its connection; `None` for this node.
    pub fn grant(
        &mut self,
        subscriber: SubscriberId,
        at: Option<NodeId>,
        messages: u32,
        bytes: u64,
    ) {
        use swarmmq_protocol::limits::{CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX};
        let credit = self.credits.entry(subscriber).or_default();
        credit.at = at;
        credit.messages = (credit.messages + i64::from(messages)).min(CREDIT_MESSAGES_MAX.into());
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        credit.bytes = credit.bytes.saturating_add(bytes).min(CREDIT_BYTES_MAX as i64);
    }

    /// Removes the credit of `subscriber`.
    pub fn remove(&mut self, subscriber: SubscriberId) {
        self.credits.remove(&subscriber);
    }

    /// Ends a delivery round. Chosen bytes have been sent, as reported by [`Credits::sent`], or
    /// never will be.
    pub fn chosen_is_over(&mut self) {
        for window in self.windows.values_mut() {
            window.chosen = 0;
        }
        self.full.retain(|node| !self.windows[node].is_open());
    }

    /// Adds `bytes` sent to `node`.
    pub fn sent(&mut self, node: NodeId, bytes: u64) {
        self.change(node, |window| window.under_way += bytes);
    }

    /// Handles a confirmation of `bytes` received bytes. Returns whether it opened a full window.
    ///
    /// A window begins with the first confirmation of a peer session, because a gateway never
    /// confirms bytes that were sent without one.
    pub fn arrived(&mut self, node: NodeId, bytes: u64) -> bool {
        let was_full = self.full.contains(&node);
        self.windows.entry(node).or_default();
        self.change(node, |window| window.under_way = window.under_way.saturating_sub(bytes));
        was_full && !self.full.contains(&node)
    }

    /// Everything in flight to `node` is lost.
    pub fn lost(&mut self, node: NodeId) {
        self.windows.remove(&node);
        self.full.retain(|full| *full != node);
    }

    fn change(&mut self, node: NodeId, how: impl FnOnce(&mut Window)) {
        let Some(window) = self.windows.get_mut(&node) else { return };
        let was_open = window.is_open();
        how(window);
        match (was_open, window.is_open()) {
            (true, false) => self.full.push(node),
            (false, true) => self.full.retain(|full| *full != node),
            _ => {}
        }
    }

    /// Whether `subscriber` has credit for a message, whatever the window of its node allows.
    #[inline]
    pub fn is_left(&self, subscriber: SubscriberId) -> bool {
        self.credits.get(&subscriber).is_some_and(|credit| credit.messages > 0 && credit.bytes > 0)
    }

    pub(super) fn allows(&self, subscriber: SubscriberId) -> bool {
        self.credits.get(&subscriber).is_some_and(|credit| {
            let is_open = || credit.at.is_none_or(|node| !self.full.contains(&node));
            credit.messages > 0 && credit.bytes > 0 && (self.full.is_empty() || is_open())
        })
    }

    /// Whether the way to the client of `subscriber` takes another message.
    pub(super) fn has_capacity(&self, subscriber: SubscriberId) -> bool {
        let at = || self.credits.get(&subscriber).and_then(|credit| credit.at);
        self.full.is_empty() && !self.is_own_full() || self.is_open(at())
    }

    /// The same for any client of `node`. One without a window counts as this node.
    pub(super) fn is_open(&self, node: Option<NodeId>) -> bool {
        node.and_then(|it| self.windows.get(&it)).map_or(!self.is_own_full(), |it| it.is_open())
    }

    /// Counts the response to a pull at `node`, which is on its way.
    pub(super) fn handed_out(&mut self, node: NodeId, bytes: u64) {
        match self.windows.contains_key(&node) {
            true => self.sent(node, bytes),
            false => self.own_bytes += bytes,
        }
    }

    /// Whether the clients of this node get no more before the next flush.
    #[inline]
    pub fn is_own_full(&self) -> bool {
        self.own_bytes >= WINDOW_BYTES
    }

    /// Begins a flush. Returns whether messages may have waited for it.
    pub fn reopen_own(&mut self) -> bool {
        std::mem::take(&mut self.own_bytes) >= WINDOW_BYTES
    }

    /// The messages and bytes that `subscriber` can take. The last message may exceed the bytes.
    pub(super) fn left(&self, subscriber: SubscriberId) -> (u32, i64) {
        self.credits.get(&subscriber).map_or((0, 0), |it| (it.messages.max(0) as u32, it.bytes))
    }

    /// Takes this credit.
    pub fn spend(&mut self, cost: Refund) {
        if let Some(credit) = self.credits.get_mut(&cost.subscriber) {
            credit.messages -= i64::from(cost.messages);
            credit.bytes -= cost.bytes;
        }
    }

    /// Returns credit. Returns whether its subscription had none before.
    pub fn refund(&mut self, refund: Refund) -> bool {
        let Some(credit) = self.credits.get_mut(&refund.subscriber) else { return false };
        let was_out = credit.messages <= 0 || credit.bytes <= 0;
        credit.messages += i64::from(refund.messages);
        credit.bytes += refund.bytes;
        was_out
    }

    /// Counts messages that are about to be sent against the window of its node.
    pub(super) fn choose(&mut self, subscriber: SubscriberId, bytes: u32) {
        match self.credits.get(&subscriber).and_then(|credit| credit.at) {
            Some(node) => self.change(node, |window| window.chosen += u64::from(bytes)),
            None => self.own_bytes += u64::from(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: SubscriberId = SubscriberId(1);
    const THERE: [SubscriberId; 2] = [SubscriberId(2), SubscriberId(3)];
    const NODE: NodeId = NodeId(2);
    const MIB: u32 = 1 << 20;

    fn credits() -> Credits {
        let mut credits = Credits::default();
        assert!(!credits.arrived(NODE, 0));
        credits.grant(HERE, None, 100, u64::from(100 * MIB));
        THERE.iter().for_each(|there| credits.grant(*there, Some(NODE), 100, u64::from(100 * MIB)));
        credits
    }

    #[test]
    fn the_subscriptions_of_one_node_share_its_window() {
        let mut credits = credits();
        for round in 0..8 {
            assert!(credits.allows(THERE[round % 2]), "{round}");
            credits.choose(THERE[round % 2], MIB);
        }
        assert!(THERE.iter().all(|there| !credits.allows(*there)), "what is only chosen counts");
        assert!(credits.allows(HERE), "who is here needs no link");
        credits.chosen_is_over();
        credits.sent(NODE, u64::from(8 * MIB));
        assert!(!credits.allows(THERE[0]));
        assert!(credits.arrived(NODE, u64::from(2 * MIB)), "it opens");
        assert!(!credits.arrived(NODE, u64::from(MIB)), "it was open");
        assert!(THERE.iter().all(|there| credits.allows(*there)));
    }

    #[test]
    fn lost_and_unsent_messages_do_not_count_as_in_flight() {
        let mut credits = credits();
        (0..8).for_each(|_| credits.choose(THERE[0], MIB));
        credits.chosen_is_over();
        assert!(credits.allows(THERE[0]), "its consumer left before it was sent");
        credits.sent(NODE, u64::from(9 * MIB));
        assert!(!credits.allows(THERE[0]));
        credits.lost(NODE);
        assert!(credits.allows(THERE[0]), "another path");
        assert!(!credits.arrived(NODE, 1), "late word of what was lost opens nothing");
        assert!(credits.allows(THERE[0]));
    }

    #[test]
    fn a_node_that_never_confirms_messages_is_limited_by_credit_only() {
        let mut credits = credits();
        credits.lost(NODE);
        (0..9).for_each(|_| credits.choose(THERE[0], MIB));
        credits.chosen_is_over();
        credits.sent(NODE, u64::from(9 * MIB));
        assert!(credits.allows(THERE[0]));
    }

    #[test]
    fn one_message_of_any_length_can_exceed_the_window() {
        let mut credits = credits();
        credits.choose(THERE[0], 8 * MIB - 1);
        assert!(credits.allows(THERE[1]));
        credits.choose(THERE[1], 16 * MIB);
        assert!(!credits.allows(THERE[1]));
    }
}
