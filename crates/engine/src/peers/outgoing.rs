//! Packs everything for other nodes into packets after each event. The catch-up window limits log
//! entries, snapshots and payloads.

use swarmmq_protocol::{
    id::{NodeId, ShardId},
    limits::PACKET_BYTES_MAX,
};
use swarmmq_replica::{
    raft::consensus::APPEND_BYTES_NARROW,
    wire::{
        consensus::Message,
        packet::{Class, OWN_BUFFER_BYTES},
    },
};

use super::{Outbox, Peers, catch_up_window::is_heavy};
use crate::{
    context::{Context, timers::Timer},
    messages::{
        action::Action,
        io::{Effects, KEPT_ITEMS_MAX},
        peer::{ConsensusBatch, PeerMessage},
    },
};

/// Largest size of the consensus messages in one packet, in bytes. A single longer message gets its
/// own packet.
const BATCH_BYTES: usize = 1 << 20;
/// Never expected: everything that is built here has a much lower limit.
const TOO_LONG: &str =
    "a packet for another node was too long to be sent: a fault of SwarmMQ, to be reported";

impl Peers {
    /// Moves all pending messages for other nodes into packets.
    pub(crate) fn pack(&mut self, cx: &mut Context, out: &mut Effects) {
        self.send_paced(cx);
        self.outbox.resume_waiting();
        let waits = self.outbox.spared(cx);
        let (peer_sessions, links) = (&mut cx.reach.sessions, &cx.reach.links);
        let mut too_long = false;
        let is_narrow = self.overlay.links().is_backed_up();
        let batch_bytes = if is_narrow { APPEND_BYTES_NARROW } else { BATCH_BYTES };
        out.packets.extend(peer_sessions.ready().filter(|(next, _)| links.contains_key(next)));
        // Returns the size of the message in bytes.
        let mut send = |to, class, message: PeerMessage| {
            let body = message.to_bytes();
            let bytes = body.len();
            if bytes > PACKET_BYTES_MAX {
                too_long = true;
            } else if matches!(message, PeerMessage::BarrierReached { .. }) {
                // Must not wait: if both ends migrate at the same time, each would wait for the
                // other.
                out.packets.extend(peer_sessions.wrap_at_once(to, class, body));
            } else {
                out.packets.extend(peer_sessions.wrap(to, class, body));
            }
            bytes
        };
        let catch_up = &mut self.outbox.catch_up;
        for ((to, class), messages) in &mut self.outbox.consensus {
            let is_due = *class != Class::Consensus || !waits.contains(to);
            while is_due && !messages.is_empty() {
                if !catch_up.is_open(*to) {
                    let all = std::mem::take(messages).into_iter();
                    let (entries, others) =
                        all.partition(|(_, message)| !message.entries.is_empty());
                    let entries: Vec<_> = entries;
                    *messages = others;
                    if !entries.is_empty() {
                        self.outbox.waiting.entry(*to).or_default().extend(entries);
                        continue;
                    }
                }
                let batch: Vec<(ShardId, Message)> =
                    messages.drain(..fitting(messages, batch_bytes)).collect();
                let is_heavy = has_entries(&batch);
                let bytes = send(*to, *class, PeerMessage::Consensus(ConsensusBatch(batch)));
                if is_heavy {
                    catch_up.sent(*to, bytes);
                }
            }
        }
        while let Some((to, message)) = catch_up.release() {
            catch_up.sent(to, send(to, Class::Bulk, message));
        }
        for (to, class, message) in self.outbox.messages.drain(..) {
            if !is_heavy(&message) {
                send(to, class, message);
            } else if catch_up.is_open(to) {
                catch_up.sent(to, send(to, class, message));
            } else {
                catch_up.hold(to, message);
            }
        }
        if too_long {
            cx.actions.push(Action::Problem(TOO_LONG.to_owned()));
        }
        out.packets
            .extend(self.outbox.relayed.drain(..).filter(|(next, _)| links.contains_key(next)));
        self.outbox.messages.shrink_to(KEPT_ITEMS_MAX);
        self.outbox.relayed.shrink_to(KEPT_ITEMS_MAX);
        out.peers = self.links_changed.take();
        out.unwanted.extend(std::mem::take(&mut self.unwanted));
    }
}

impl Outbox {
    /// Puts the entries that have waited for an open catch-up window before the later ones.
    fn resume_waiting(&mut self) {
        for (to, waited) in &mut self.waiting {
            if !waited.is_empty() && self.catch_up.is_open(*to) {
                let later = self.consensus.entry((*to, Class::Consensus)).or_default();
                waited.append(later);
                std::mem::swap(waited, later);
            }
        }
    }

    /// The nodes whose appends wait for more.
    fn spared(&mut self, cx: &mut Context) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        cx.timers.set(Timer::SpareCopies, None);
        for ((to, class), messages) in &self.consensus {
            if *class == Class::Consensus
                && !messages.is_empty()
                && let Some(until) =
                    self.spare_copies.entry(*to).or_default().wait_until(cx, messages)
            {
                cx.timers.set_by(Timer::SpareCopies, until);
                nodes.push(*to);
            }
        }
        nodes
    }
}

/// Whether a packet of consensus messages carries log entries.
pub(crate) fn has_entries(messages: &[(ShardId, Message)]) -> bool {
    messages.iter().any(|(_, message)| !message.entries.is_empty())
}

/// Number of messages, from the first on, that fit into one packet. At least one.
fn fitting(messages: &[(ShardId, Message)], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |(_, message): &&(ShardId, Message)| {
        let (first, own) = (bytes == 0, message.encoded_bytes());
        // A long one travels alone, so that its receiver can keep the buffer of the packet.
        bytes += if own >= OWN_BUFFER_BYTES { bytes_max + 1 } else { own };
        first || bytes <= bytes_max
    };
    messages.iter().take_while(fits).count()
}
