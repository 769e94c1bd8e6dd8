//! Flow control for replicas that catch up: limits how many bytes of entries, snapshots and
//! payloads are in flight to a node.
//!
//! A node that was down for minutes gets everything that it missed from all leaders at once.
//! Without a limit this fills the queue of a link, and a full queue closes the link. That could
//! also hit a link between healthy nodes that only relay.
//!
//! The receiver confirms what has arrived. Messages beyond the window wait here, so heartbeats and
//! requests overtake them.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::{id::NodeId, time::Instant};

use crate::messages::peer::PeerMessage;

/// Bytes that may be in flight to one node. Low enough that all leaders together stay below the
/// queue limit of a link.
pub(crate) const CATCH_UP_BYTES: usize = 8 << 20;
/// Without a confirmation for this long, bytes in flight count as lost.
const LOST_AFTER: Duration = Duration::from_secs(2);

/// Window of one destination.
#[derive(Debug, Default)]
struct Flow {
    bytes: usize,
    /// Since when the window has been full without a confirmation.
    blocked_since: Option<Instant>,
    /// Snapshot parts and payloads that wait for the window.
    waiting: VecDeque<PeerMessage>,
}

/// Windows of all destinations, and the unconfirmed bytes of all sources.
#[derive(Debug, Default)]
pub(crate) struct CatchUpWindows {
    to: BTreeMap<NodeId, Flow>,
    /// Bytes that arrived from each node and are not confirmed yet.
    from: BTreeMap<NodeId, usize>,
}

/// Whether a peer message waits for the window. Entries also use it, but they are limited where
/// they are collected.
pub(crate) fn is_heavy(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::SnapshotPart { .. } | PeerMessage::Payloads { .. })
}

impl CatchUpWindows {
    /// Whether the window of `node` has space.
    pub(crate) fn is_open(&self, node: NodeId) -> bool {
        self.to.get(&node).is_none_or(|flow| flow.bytes < CATCH_UP_BYTES)
    }

    /// Counts `bytes` as in flight to `node`.
    pub(crate) fn sent(&mut self, node: NodeId, bytes: usize) {
        self.to.entry(node).or_default().bytes += bytes;
    }

    /// Keeps a message until the window of `node` has space.
    pub(crate) fn hold(&mut self, node: NodeId, message: PeerMessage) {
        self.to.entry(node).or_default().waiting.push_back(message);
    }

    /// Returns the next waiting message whose window has space.
    pub(crate) fn release(&mut self) -> Option<(NodeId, PeerMessage)> {
        let (node, flow) = self
            .to
            .iter_mut()
            .find(|(_, flow)| flow.bytes < CATCH_UP_BYTES && !flow.waiting.is_empty())?;
        Some((*node, flow.waiting.pop_front()?))
    }

    /// Counts `bytes` that arrived from `node`. `Some`: confirm this number of bytes to it now.
    pub(crate) fn came(&mut self, node: NodeId, bytes: usize) -> Option<u64> {
        let arrived = self.from.entry(node).or_default();
        *arrived += bytes;
        (*arrived >= CATCH_UP_BYTES / 8).then(|| std::mem::take(arrived) as u64)
    }

    /// Takes a confirmation: `node` has received `bytes` more.
    pub(crate) fn confirmed(&mut self, node: NodeId, bytes: u64) {
        if let Some(flow) = self.to.get_mut(&node) {
            flow.bytes = flow.bytes.saturating_sub(bytes as usize);
            flow.blocked_since = None;
        }
    }

    /// Forgets everything in flight from and to `node`. It is lost.
    pub(crate) fn lost(&mut self, node: NodeId) {
        self.to.remove(&node);
        self.from.remove(&node);
    }

    /// Opens windows whose confirmations are overdue. Consensus and requests repeat what was lost.
    pub(crate) fn tick(&mut self, now: Instant) {
        for flow in self.to.values_mut().filter(|flow| flow.bytes >= CATCH_UP_BYTES) {
            let since = *flow.blocked_since.get_or_insert(now);
            if now.since(since) >= LOST_AFTER {
                (flow.bytes, flow.blocked_since) = (0, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: NodeId = NodeId(2);

    #[test]
    fn a_full_window_stops_sending_until_the_receiver_confirms() {
        let (mut here, mut there) = (CatchUpWindows::default(), CatchUpWindows::default());
        let mut confirmed = 0;
        let part = CATCH_UP_BYTES / 16;
        for _ in 0..1000 {
            let mut sent = 0;
            while here.is_open(THERE) {
                here.sent(THERE, part);
                sent += part;
            }
            assert!(sent <= CATCH_UP_BYTES);
            for _ in 0..sent / part {
                if let Some(bytes) = there.came(NodeId(1), part) {
                    here.confirmed(THERE, bytes);
                    confirmed += bytes;
                }
            }
            assert!(here.is_open(THERE));
        }
        assert!(confirmed as usize > 900 * CATCH_UP_BYTES / 2);
    }

    #[test]
    fn waiting_messages_keep_their_order_and_leave_after_a_timeout() {
        let at = Instant::from_millis;
        let mut catch_up = CatchUpWindows::default();
        catch_up.sent(THERE, CATCH_UP_BYTES);
        (1..=2).for_each(|bytes| catch_up.hold(THERE, PeerMessage::Arrived(bytes)));
        catch_up.tick(at(1000));
        assert!(catch_up.release().is_none());
        catch_up.tick(at(2999));
        assert!(catch_up.release().is_none());
        catch_up.tick(at(3000));
        let released =
            std::iter::from_fn(|| catch_up.release()).map(|(_, message)| match message {
                PeerMessage::Arrived(bytes) => bytes,
                other => panic!("{other:?}"),
            });
        assert_eq!(released.collect::<Vec<_>>(), [1, 2]);
    }
}
