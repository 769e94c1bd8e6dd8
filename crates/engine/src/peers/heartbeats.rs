//! Lets quiet shards sleep: one heartbeat for each pair of nodes stands for all of theirs.
//!
//! A replica that sleeps only postpones its next tick, and each heartbeat postpones it again. So
//! nothing has to wake it: without heartbeats it ticks, and everything else works without ticks.
//! The cluster shard never sleeps. Reasons: docs/decisions/0044-quiet-path.md.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_catalog::replicas::node_of;
use swarmmq_overlay::tick;
use swarmmq_protocol::{id::NodeId, shard_set::ShardSet, time::Instant};
use swarmmq_replica::wire::packet::Class;

use super::Peers;
use crate::{
    context::{Context, timers::Timer},
    messages::peer::{Heartbeat, PeerMessage},
};

/// Time for which a heartbeat counts as the response of a follower: two ticks and a half.
const FOLLOWED_FOR: Duration = tick::PAUSE.saturating_mul(5).checked_div(2).unwrap();

/// The shards in which each node follows this one, and until when that is believed.
pub(super) type Followers = BTreeMap<NodeId, (ShardSet, Instant)>;

impl Peers {
    /// Runs at each tick, before the shards. Cost: O(shards).
    pub(crate) fn send_heartbeats(&mut self, cx: &mut Context) {
        let (now, me) = (cx.now.monotonic, cx.me());
        cx.timers.set(Timer::Heartbeat, tick::after(me, now));
        self.followers.retain(|_, (_, until)| now < *until && !cx.generations.is_fenced());
        let mut heartbeats = BTreeMap::<NodeId, Heartbeat>::new();
        for index in cx.shards.data() {
            let shard = &cx.shards[index];
            let id = shard.id();
            if !shard.is_leader() {
                let leader = shard.leader().filter(|_| shard.may_sleep());
                leader
                    .into_iter()
                    .for_each(|it| heartbeats.entry(it).or_default().followed.insert(id));
                continue;
            }
            let others = || shard.membership().members().map(node_of).filter(|node| *node != me);
            let follows = |node| self.followers.get(&node).is_some_and(|it| it.0.contains(id));
            if shard.may_sleep() && shard.group.consensus().is_settled() && others().all(follows) {
                others().for_each(|node| heartbeats.entry(node).or_default().asleep.insert(id));
                cx.shards.sleep(index, now);
            } else {
                cx.shards.get_mut(index).group.wake(now);
            }
        }
        for (node, heartbeat) in heartbeats.into_iter().filter(|_| !cx.generations.is_fenced()) {
            self.send(cx, node, Class::Heartbeat, PeerMessage::Heartbeat(heartbeat));
        }
    }

    /// Takes the heartbeat of another node.
    pub(crate) fn heartbeat(&mut self, cx: &mut Context, from: NodeId, heartbeat: Heartbeat) {
        self.followers.insert(from, (heartbeat.followed, cx.now.monotonic + FOLLOWED_FOR));
        for id in heartbeat.asleep.iter() {
            if let Some(index) = cx.shards.find(id)
                && cx.shards[index].leader() == Some(from)
                && cx.shards[index].may_sleep()
            {
                cx.shards.sleep(index, cx.now.monotonic);
            }
        }
    }
}
