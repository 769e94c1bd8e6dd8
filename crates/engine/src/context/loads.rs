//! The load of all shards, as their leaders measure it.
//!
//! A load belongs to its shard: a new leader continues with the figure of the one before. Nodes
//! send only changes, so an idle cluster sends nothing.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::placement::{Load, WEIGHT};
use swarmmq_overlay::Overlay;
use swarmmq_protocol::{
    id::{Address, NodeId, ShardId, Term},
    limits::MOVE_WAIT,
    time::Instant,
};
use swarmmq_queues::moves::Obstacle;
use swarmmq_replica::wire::packet::Class;

use super::Context;
use crate::messages::peer::{LoadReport, PeerMessage};

/// Time between two measurements.
pub(crate) const MEASURE_PAUSE: Duration = Duration::from_secs(2);
/// [`Load::cost`] below which a node or shard counts as quiet: about 250 small messages a second.
pub(crate) const BUSY_COST: u64 = 512 << 10;

/// From this loss in 1,000 on, messages often wait for TCP's shortest timeout, in microseconds.
const RESEND: (u16, u32) = (25, 200_000);
const DELAY_STEP_US: u32 = 20_000;

/// Loads of shards and weights of nodes.
#[derive(Debug, Default)]
pub(crate) struct Loads {
    shards: BTreeMap<ShardId, Load>,
    weights: BTreeMap<NodeId, u16>,
    /// See [`LoadReport::delays_us`].
    delays_us: BTreeMap<NodeId, BTreeMap<NodeId, u32>>,
    /// For each shard led here at the last measurement: the term, and messages and bytes since.
    counted: BTreeMap<ShardId, (Term, u64, u64)>,
    /// Cost of what was published here to each address since then.
    published: BTreeMap<String, u64>,
    /// For shards with several busy addresses: one that can move.
    pub(crate) crowded: BTreeMap<ShardId, Address>,
    measured_at: Instant,
    /// What the other nodes were told last.
    sent: Option<LoadReport>,
}

impl Loads {
    pub(crate) fn of(&self, shard: ShardId) -> Load {
        self.shards.get(&shard).copied().unwrap_or_default()
    }

    pub(crate) fn weight(&self, node: NodeId) -> u16 {
        self.weights.get(&node).copied().unwrap_or(WEIGHT)
    }

    /// Counts messages that a shard led here has taken or delivered.
    pub(crate) fn count(&mut self, shard: ShardId, messages: usize, bytes: usize) {
        if let Some(counted) = self.counted.get_mut(&shard) {
            counted.1 += messages as u64;
            counted.2 += bytes as u64;
        }
    }

    /// Counts messages that were published to an existing address.
    pub(crate) fn count_published(&mut self, address: &str, messages: u64, bytes: u64) {
        let cost = Load { messages_per_second: messages, bytes_per_second: bytes }.cost();
        match self.published.get_mut(address) {
            Some(sum) => *sum += cost,
            None => drop(self.published.insert(address.to_owned(), cost)),
        }
    }

    /// Takes the report of a node, this one included.
    pub(crate) fn reported(&mut self, from: NodeId, report: &LoadReport) {
        self.weights.insert(from, report.weight);
        self.delays_us.insert(from, report.delays_us.clone());
        self.shards.extend(report.shards.iter().copied());
        self.crowded.retain(|shard, _| report.shards.iter().all(|(of, _)| of != shard));
        self.crowded.extend(report.crowded.iter().cloned());
    }

    /// The loads of the shards that this node has led since the last measurement. Half of each is
    /// the figure before.
    fn measure(&mut self, now: Instant, led: Vec<(ShardId, Term)>) -> Vec<(ShardId, Load)> {
        let millis = now.since(std::mem::replace(&mut self.measured_at, now)).as_millis() as u64;
        let begun = led.iter().map(|(shard, term)| (*shard, (*term, 0, 0))).collect();
        let counted = std::mem::replace(&mut self.counted, begun);
        let smooth = |before: u64, count: u64| before.midpoint(count * 1_000 / millis.max(1));
        let load = |(shard, term)| {
            let (_, messages, bytes) = *counted.get(&shard).filter(|(of, ..)| *of == term)?;
            let Load { messages_per_second, bytes_per_second } = self.of(shard);
            let messages_per_second = smooth(messages_per_second, messages);
            Some((
                shard,
                Load { messages_per_second, bytes_per_second: smooth(bytes_per_second, bytes) },
            ))
        };
        led.into_iter().filter_map(load).collect()
    }
}

/// For each shard with several busy addresses, the busiest one but the first that can move, or else
/// the first. Busy is what would be half of [`BUSY_COST`] with one group.
fn crowded(cx: &mut Context) -> Vec<(ShardId, Address)> {
    let millis = cx.now.monotonic.since(cx.loads.measured_at).as_millis() as u64;
    let catalog = cx.shards.catalog();
    let published = std::mem::take(&mut cx.loads.published).into_iter();
    let busy = published.filter(|(_, cost)| cost * 1_000 / millis >= BUSY_COST / 4);
    let in_shard = |(name, cost): (String, u64)| {
        let address = Address::parse_any(&name).ok()?;
        Some((catalog.only_shard(&address)?, std::cmp::Reverse(cost), address))
    };
    let mut busy: Vec<_> = busy.filter_map(in_shard).collect();
    busy.sort_unstable();
    let shared = busy.chunk_by(|a, b| a.0 == b.0).filter(|of_shard| of_shard.len() > 1);
    let movable = shared.filter_map(|of_shard| {
        let mut candidates = of_shard[1..].iter().chain(&of_shard[..1]);
        candidates.find(|(shard, _, address)| would_drain(cx, *shard, address))
    });
    movable.map(|(shard, _, address)| (*shard, address.clone())).collect()
}

/// Whether `address` would be empty within [`MOVE_WAIT`] if its publishes were held back now: its
/// groups need less than half of that for a message.
fn would_drain(cx: &Context, shard: ShardId, address: &Address) -> bool {
    let Some(state) = cx.shards.find(shard).map(|index| cx.shards[index].data()) else {
        return false;
    };
    let oldest = state.queues.get(address).and_then(|queue| queue.messages.first());
    let keeps_up = oldest.is_none_or(|(_, it)| state.time.since(it.published_at) < MOVE_WAIT / 2);
    keeps_up && matches!(state.obstacle(address), None | Some(Obstacle::Backlog))
}

/// What the links of this node add to some messages, in coarse steps so that reports seldom change.
fn delays_us(overlay: &Overlay) -> BTreeMap<NodeId, u32> {
    let gossip = overlay.gossip();
    let delays = overlay.links().iter().filter(|(_, link)| link.is_open()).map(|(node, link)| {
        // Probes are too few to meet the losses that a stream of messages does.
        let loss_permille = gossip.loss_permille(node).max(gossip.loss_towards_permille(node));
        let resend_us = if loss_permille >= RESEND.0 { RESEND.1 } else { 0 };
        (node, link.recurring_delay_us().max(resend_us) / DELAY_STEP_US * DELAY_STEP_US)
    });
    delays.filter(|(_, us)| *us > 0).collect()
}

/// What clients often lose before `node` reads their messages, so that no gateway can measure it:
/// the delay that all other nodes see there. Cost: O(nodes).
pub(crate) fn access_delay_us(cx: &Context, node: NodeId) -> u64 {
    let is_witness = |it: NodeId| it != node && (it == cx.me() || cx.reach.reaches(it));
    let witnesses = cx.loads.delays_us.iter().filter(|(it, _)| is_witness(**it));
    witnesses.map(|(_, all)| all.get(&node).copied().unwrap_or(0)).min().unwrap_or(0).into()
}

/// Measures if that is due, and tells the other nodes what has changed.
pub(crate) fn announce(cx: &mut Context, overlay: &Overlay) {
    if cx.now.monotonic.since(cx.loads.measured_at) < MEASURE_PAUSE {
        return;
    }
    let mut crowded = crowded(cx);
    let led = cx.shards.data().map(|index| &cx.shards[index]).filter(|shard| shard.is_serving());
    let shards = cx.loads.measure(cx.now.monotonic, led.map(|it| (it.id(), it.term())).collect());
    crowded.retain(|(shard, _)| shards.iter().any(|(led, _)| led == shard));
    let report =
        LoadReport { weight: cx.config.weight, shards, crowded, delays_us: delays_us(overlay) };
    cx.loads.reported(cx.config.node, &report);
    if cx.loads.sent.as_ref() != Some(&report) {
        cx.loads.sent = Some(report);
        cx.reach.nodes().into_iter().for_each(|node| session_begun(cx, node));
    }
}

/// Tells `node` the latest report.
pub(crate) fn session_begun(cx: &mut Context, node: NodeId) {
    if let Some(report) = cx.loads.sent.clone() {
        cx.actions.send(node, Class::Heartbeat, PeerMessage::Loads(report));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn a_new_leader_continues_with_the_load_of_the_shard_and_it_fades_to_nothing() {
        let load = |rate| Load { messages_per_second: rate, bytes_per_second: rate * 10 };
        let mut loads = Loads::default();
        loads.reported(
            NodeId(2),
            &LoadReport {
                weight: WEIGHT,
                shards: vec![(SHARD, load(100))],
                crowded: Vec::new(),
                delays_us: BTreeMap::new(),
            },
        );
        let mut round = |number: u64, messages: usize| {
            loads.count(SHARD, messages, messages * 10);
            let shards =
                loads.measure(Instant::from_millis(number * 2_000), vec![(SHARD, Term(2))]);
            loads.reported(
                NodeId(1),
                &LoadReport {
                    weight: WEIGHT,
                    shards,
                    crowded: Vec::new(),
                    delays_us: BTreeMap::new(),
                },
            );
            loads.of(SHARD)
        };
        assert_eq!(round(1, 7), load(100), "a part of an interval says nothing");
        assert_eq!([round(2, 200), round(3, 600)], [load(100), load(200)]);
        assert_eq!((4..20).map(|number| round(number, 0)).last(), Some(load(0)));
    }
}
