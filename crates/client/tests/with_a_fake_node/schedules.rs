//! Schedules that a process holds, when the cluster refuses a tick.

use std::time::Duration;

use swarmmq_admin::frame::Frame;
use swarmmq_client::{Code, Message, Order, Outcome, ProducerOptions, Tick};
use swarmmq_protocol::{
    frame::{Published, PublishedRun, Resolved},
    shard_set::ShardSet,
};

use super::fake::{FakeNode, Peer, soon};

/// Answers like a cluster that keeps no records of schedules, and refuses the first tick.
async fn refuse_first_tick(mut peer: Peer, code: Code) {
    let mut refusal = Some(code);
    while let Some((request, frame)) = peer.next().await {
        match frame {
            Frame::Resolve(_) => {
                let order = Order::Total;
                let shards = ShardSet::first(1);
                let found = Resolved { order, version: 1, shards, message_bytes_max: 1 << 20 };
                peer.send(request, &found).await;
            }
            Frame::Admin(_) => peer.refuse(request, Code::Version).await,
            Frame::Publish(_) => match refusal.take() {
                None => peer.stored(request, 1).await,
                Some(code) => {
                    let refused = PublishedRun {
                        original: None,
                        count: 1,
                        outcome: Outcome::Failed,
                        code: code.number(),
                        duplicate: false,
                        first_offset: None,
                    };
                    peer.send(request, &Published { runs: vec![refused] }).await;
                }
            },
            _ => peer.ok(request).await,
        }
    }
}

/// Found bug: the refusal ended the schedule.
#[tokio::test]
async fn a_schedule_outlasts_a_tick_under_which_the_clock_was_set_back() {
    let node = FakeNode::start().await;
    let (client, peer) = node.connect(node.options()).await;
    tokio::spawn(refuse_first_tick(peer, Code::BadDelivery));
    let message = Message::new("ticks", "x").ttl(Duration::from_hours(1));
    let producer = client.producer(ProducerOptions::default());
    let mut schedule = producer.every("* * * * * *", "UTC", message).unwrap();

    let Tick::Postponed(refused, _) = soon(schedule.next()).await.unwrap() else { panic!() };
    let Tick::Stored(stored, _) = soon(schedule.next()).await.unwrap() else { panic!() };
    assert_eq!(stored, refused);
}
