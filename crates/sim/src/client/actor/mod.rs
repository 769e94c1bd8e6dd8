//! Client processes that choose their own verbs, and record what they requested and were told for
//! the reference model.
//!
//! They use only the public side of the sessions, and see nothing of the nodes. Not here: when they
//! start and die, which `swarm/verbs` decides.

pub mod administrator;
pub mod publisher;
pub mod puller;
pub mod worker;

use std::time::Duration;

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_model::history::Position;
use swarmmq_protocol::{
    handshake::ClientReady,
    id::{Offset, ShardId},
    time::Instant,
};
use swarmmq_session::producer_connections::Via;

use self::{administrator::Administrator, publisher::Publisher, puller::Puller, worker::Worker};
use crate::{client::jobs::Process, clock::virtual_time};

/// Time in which a healthy cluster and its clients react to anything.
pub const REACTION_TIME: Duration = Duration::from_millis(300);

/// One such process.
#[derive(Debug)]
pub enum Actor {
    /// Publishes.
    Publisher(Box<Publisher>),
    /// Receives and settles.
    Worker(Box<Worker>),
    /// Pulls, and settles by receipts.
    Puller(Box<Puller>),
    /// Does what operators do to addresses, groups and dead letters.
    Administrator(Box<Administrator>),
    /// Has any part in a run with jobs.
    Jobs(Process),
}

impl Actor {
    pub(super) fn opened(&mut self, now: Instant, ready: &ClientReady, out: &mut BytesMut) {
        match self {
            Self::Publisher(publisher) => publisher.opened(&ready.welcome, out),
            Self::Worker(worker) => worker.session.connected(now, ready.features),
            Self::Jobs(process) => process.opened(now, ready, out),
            Self::Puller(_) | Self::Administrator(_) => {}
        }
    }

    pub(crate) fn disconnected(&mut self) {
        match self {
            Self::Publisher(publisher) => publisher.process.session.disconnected(Via::Gateway),
            Self::Worker(worker) => worker.session.disconnected(),
            Self::Puller(puller) => puller.disconnected(),
            Self::Administrator(administrator) => administrator.disconnected(),
            Self::Jobs(process) => process.disconnected(),
        }
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        match self {
            Self::Publisher(publisher) => publisher.frame(now, request, frame),
            Self::Worker(worker) => worker.frame(now, request, frame),
            Self::Puller(puller) => puller.frame(now, request, frame),
            Self::Administrator(administrator) => administrator.frame(now, frame),
            Self::Jobs(process) => process.frame(now, request, frame),
        }
    }

    pub(super) fn pump(&mut self, now: Instant, is_open: bool, out: &mut BytesMut) {
        match self {
            Self::Publisher(publisher) => publisher.pump(now, is_open, out),
            Self::Worker(worker) => worker.pump(now, is_open, out),
            Self::Jobs(process) => process.pump(now, is_open, out),
            Self::Administrator(administrator) if is_open => administrator.pump(now, out),
            Self::Puller(puller) if is_open => puller.pump(now, out),
            Self::Puller(_) | Self::Administrator(_) => {}
        }
    }

    pub(super) fn next_wake(&self, now: Instant, is_open: bool) -> Option<Instant> {
        match self {
            Self::Publisher(publisher) => publisher.next_wake(now),
            Self::Worker(worker) => worker.next_wake(is_open),
            Self::Jobs(process) => process.next_wake(now, is_open),
            Self::Puller(puller) => puller.next_wake().filter(|_| is_open),
            Self::Administrator(administrator) => administrator.next_wake().filter(|_| is_open),
        }
    }
}

/// The time of histories: virtual time.
pub fn time_of(instant: Instant) -> Duration {
    Duration::from_nanos(virtual_time(instant))
}

fn position(shard: ShardId, offset: Offset) -> Position {
    Position { shard: shard.0, offset: offset.0 }
}

/// The number that a publisher has put at the start of a body.
fn number_of(body: &[u8]) -> u64 {
    u64::from_be_bytes(*body.first_chunk().expect("a body begins with its number"))
}
