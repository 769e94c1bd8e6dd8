//! Any sequence of frames in any state: the input is a small program of events at a node.

use std::{sync::OnceLock, time::Duration};

use bytes::Bytes;
use swarmmq_admin::frame::Frame;
use swarmmq_engine::node::{ConnectionId, Input};
use swarmmq_protocol::{
    frame::Ping,
    id::{ClusterId, NodeId},
};
use swarmmq_replica::wire::{
    handshake::PeerHello,
    packet::{Class, Packet},
};

use super::{Mark, magnitude, recorded};
use crate::world::{SHARDS, Sender, World};

const FRAMES: &str = include_str!("../../../crates/protocol/testdata/frames_v1.txt");
const ADMIN: &str = include_str!("../../../crates/protocol/testdata/admin_v1.txt");
/// Most steps of one program.
const STEPS_MAX: usize = 48;

/// Recorded frames, about addresses and shards that exist here.
fn frames() -> &'static [Vec<u8>] {
    static FRAMES_READ: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    FRAMES_READ.get_or_init(|| [recorded(FRAMES), recorded(ADMIN)].concat())
}

/// Source of the steps: the bytes of the input, then zeros.
struct Steps<'a>(&'a [u8]);

impl Steps<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn bytes(&mut self, count: usize) -> &[u8] {
        let (taken, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// A recorded frame with up to three changed bytes.
    fn frame(&mut self) -> Vec<u8> {
        let all = frames();
        let mut frame = all[usize::from(self.byte()) % all.len()].clone();
        for _ in 0..self.byte() % 4 {
            // The length field stays: broken framing is another step.
            let at = 4 + usize::from(self.byte()) % (frame.len() - 4);
            frame[at] = self.byte();
        }
        frame
    }
}

pub(super) fn histories() -> Vec<Vec<u8>> {
    let count = frames().len() as u8;
    let mut seeds: Vec<Vec<u8>> = (0..count).map(|frame| vec![0, 0, frame, 0, 10, 4]).collect();
    // All frames in sequence, on an authenticated connection and on another that is not.
    seeds.push((0..count.min(STEPS_MAX as u8)).flat_map(|frame| [0, 0, frame, 0]).collect());
    seeds.push((0..count.min(STEPS_MAX as u8)).flat_map(|frame| [0, 2, frame, 0]).collect());
    seeds.push(vec![6, 20, 6, 30, 7, 6, 10, 8, 6, 20, 9, 6, 10, 10, 12]);
    seeds.push(vec![11, 13, 0, 4, 1, 2, 3, 4, 14, 8, 1, 2, 3, 4, 5, 6, 7, 8, 12]);
    seeds
}

/// A node with hostile clients and peers, and an honest client that it must serve all the time.
struct History {
    world: World,
    honest: ConnectionId,
    /// Hostile clients. The last one is not authenticated.
    hostile: [ConnectionId; 3],
    /// Producer of the honest client, once it has published.
    sender: Option<Sender>,
}

impl History {
    fn new(mut world: World) -> Self {
        let honest = world.client();
        let hostile = [world.client(), world.client(), world.unauthenticated_client()];
        Self { world, honest, hostile, sender: None }
    }

    /// Runs step number `step`, which takes its parameters from `steps`.
    fn run(mut self, step: u8, steps: &mut Steps<'_>, mark: &mut Mark) -> Self {
        let world = &mut self.world;
        match step {
            0..4 => {
                let client = self.hostile[usize::from(steps.byte()) % 3];
                let frame = steps.frame();
                world.bytes(client, &frame);
                for (_, response) in world.take(client) {
                    if let Frame::Response(response) = &response {
                        mark.note(response.code);
                    }
                    mark.note(std::mem::discriminant(&response));
                }
            }
            4 => {
                let client = self.hostile[usize::from(steps.byte()) % 3];
                let count = steps.byte().into();
                let bytes = steps.bytes(count).to_vec();
                world.bytes(client, &bytes);
                world.take(client);
            }
            5 => {
                let which = usize::from(steps.byte()) % 3;
                world.disconnect(self.hostile[which]);
                self.hostile[which] =
                    if which == 2 { world.unauthenticated_client() } else { world.client() };
            }
            6 => {
                if self.sender.is_none() {
                    world.send(self.honest, &Sender::new(40).open());
                }
                let sender = self.sender.get_or_insert_with(|| Sender::new(40));
                world.send(self.honest, &sender.publish(steps.byte().into()));
                world.take(self.honest);
            }
            7 => world.hold_syncs = !world.hold_syncs,
            8 => {
                world.sync();
                world.run();
            }
            9 => return Self::new(self.world.crash()),
            10 => world.advance(Duration::from_millis(1 << (steps.byte() % 16))),
            _ => world.input(peer_input(step, steps)),
        }
        self
    }

    /// Checks that the node still serves the honest client, and can read its own log.
    fn check(mut self, mark: &mut Mark) {
        let world = &mut self.world;
        world.hold_syncs = false;
        world.sync();
        world.run();
        world.take(self.honest);
        world.send(self.honest, &Frame::Ping(Ping));
        let pong = world.take(self.honest).iter().any(|(_, frame)| matches!(frame, Frame::Pong(_)));
        assert!(pong, "the honest client gets no more responses: {}", world.node.report().reason);
        mark.note((magnitude(world.disk.len()), world.node.report().ready));
        let world = self.world.crash();
        assert!(world.node.shards().len() == SHARDS as usize + 1, "all shards are back");
    }
}

/// Input from another node, from step 11 on.
fn peer_input(step: u8, steps: &mut Steps<'_>) -> Input {
    match step {
        11 => Input::PeerUp { hello: Box::new(hello(steps.byte())) },
        12 => Input::PeerDown { node: NodeId(2), gone: steps.byte() & 1 != 0 },
        13 => {
            let class = Class::ALL[usize::from(steps.byte()) % Class::ALL.len()];
            let count = steps.byte().into();
            let body = Bytes::copy_from_slice(steps.bytes(count));
            Input::Packet {
                from: NodeId(2),
                packet: Packet::direct(class, NodeId(2), NodeId(1), body),
            }
        }
        _ => {
            let count = steps.byte().into();
            Input::Datagram { bytes: Bytes::copy_from_slice(steps.bytes(count)) }
        }
    }
}

/// Runs a program of hostile clients and peers beside an honest client. The node must keep running
/// and answering the honest client.
pub(super) fn history(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let mut steps = Steps(input);
    let mut history = History::new(World::new());
    for _ in 0..STEPS_MAX {
        if steps.0.is_empty() {
            break;
        }
        let step = steps.byte() % 15;
        mark.note(step);
        history = history.run(step, &mut steps, &mut mark);
    }
    history.check(&mut mark);
    mark.done()
}

fn hello(byte: u8) -> PeerHello {
    PeerHello {
        cluster: Some(ClusterId(5)),
        shard_count: SHARDS,
        node: NodeId(2),
        incarnation: 1 + u64::from(byte >> 4),
        boot: 1 + u64::from(byte & 15),
        roles: 7,
        client: String::new(),
        peer: "10.0.0.2:7421".into(),
        admin: String::new(),
        gossip: "10.0.0.2:7422".into(),
        version: "fuzzed".into(),
        key: PeerHello::NO_KEY,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        format: swarmmq_admin::format::FIRST,
        planned: 0,
        generations: Vec::new(),
        zone: None,
        join: None,
    }
}
