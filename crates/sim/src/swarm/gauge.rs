//! Counts every byte that a node holds, and the processor time of each of its ticks.
//!
//! An allocator counts what happens while the node runs. Inputs are copied within that time, and
//! effects are freed within it, as sockets and disks would do. So no memory changes sides unseen.

use std::time::Duration;

use bytes::Bytes;
use swarmmq_engine::node::{Effects, Input};
use swarmmq_replica::{
    journal::{Command, EventBatch, Response},
    log::{Append, SegmentWrite},
    wire::packet::Packet,
};

use super::host::Arrival;

/// What only a program can have: an allocator and a clock.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    /// Does some work. Returns the bytes that it has allocated less those that it has freed, and
    /// the highest that this difference was meanwhile.
    pub allocated: fn(&mut dyn FnMut()) -> (i64, u64),
    /// Processor time of this thread.
    pub time: fn() -> Duration,
}

/// The costs of one node. Without a meter it counts nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Gauge {
    pub(super) meter: Option<Meter>,
    /// What the node holds now.
    pub(super) bytes: i64,
    pub(super) peak_bytes: u64,
    /// The longest tick since this was last taken.
    pub(super) longest: Duration,
}

impl Gauge {
    /// Does `work` of the node.
    pub(super) fn count<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let Some(meter) = self.meter else { return work() };
        let (mut work, mut result) = (Some(work), None);
        let (bytes, peak) = (meter.allocated)(&mut || result = work.take().map(|work| work()));
        self.peak_bytes = self.peak_bytes.max(peak.saturating_add_signed(self.bytes));
        self.bytes += bytes;
        result.expect("a meter does the work")
    }

    /// Does a tick of the node.
    pub(super) fn count_tick(&mut self, work: impl FnOnce()) {
        let time = self.meter.map_or(Duration::default as fn() -> _, |meter| meter.time);
        let began = time();
        self.count(work);
        self.longest = self.longest.max(time() - began);
    }

    /// Replaces the bytes in `arrivals` by copies that belong to the node.
    pub(super) fn hand_in(&mut self, arrivals: &mut [Arrival]) {
        if self.meter.is_none() {
            return;
        }
        for arrival in arrivals {
            let (Arrival::Input(input) | Arrival::Packet { input, .. }) = arrival else { continue };
            match input {
                Input::Frame { body: bytes, .. }
                | Input::Read { result: Ok(bytes), .. }
                | Input::Datagram { bytes } => *bytes = self.count(|| copy(bytes)),
                Input::Packet { packet, .. } => *packet = self.count(|| copy_packet(packet)),
                Input::Journal(Response::Served(_, part)) => {
                    part.batches = self.count(|| copy_batches(&part.batches));
                }
                Input::Journal(response) => *response = self.count(|| response.clone()),
                _ => {}
            }
        }
    }

    /// Frees the effects of the node, and returns a copy.
    pub(super) fn hand_out(&mut self, effects: Effects) -> Effects {
        if self.meter.is_none() {
            return effects;
        }
        // A clone of `Bytes` would share them.
        let write = |it: &SegmentWrite| SegmentWrite { parts: vec![copy_all(&it.parts)], ..*it };
        let append = |it: &Append| Append { writes: it.writes.iter().map(write).collect(), ..*it };
        let command = |it: &Command| match it {
            Command::Append(batches) => Command::Append(copy_batches(batches)),
            other => other.clone(),
        };
        let out = Effects {
            generations: effects.generations.as_ref().map(copy),
            append: effects.append.as_ref().map(append),
            reads: effects.reads.clone(),
            release: effects.release.clone(),
            damaged_segments: effects.damaged_segments.clone(),
            sends: effects.sends.clone(),
            packets: effects.packets.iter().map(|(to, it)| (*to, copy_packet(it))).collect(),
            datagrams: effects.datagrams.iter().map(|(to, it)| (*to, copy(it))).collect(),
            peers: effects.peers.clone(),
            unwanted: effects.unwanted.clone(),
            audit: effects.audit.clone(),
            journal: effects.journal.iter().map(command).collect(),
            confirmed: effects.confirmed.clone(),
            closes: effects.closes.clone(),
            touched: effects.touched.clone(),
            ..effects
        };
        self.count(|| drop(effects));
        out
    }
}

fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn copy_all(parts: &[Bytes]) -> Bytes {
    parts.concat().into()
}

fn copy_packet(packet: &Packet) -> Packet {
    Packet { path: packet.path.clone(), body: copy(&packet.body), ..*packet }
}

fn copy_batches(all: &[EventBatch]) -> Vec<EventBatch> {
    all.iter().map(|it| EventBatch { events: copy(&it.events), ..*it }).collect()
}
