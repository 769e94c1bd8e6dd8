//! One connection to another node: a handshake, then packets in both directions, urgent ones first.
//!
//! Waiting packets are queued by class. Only as many are serialized as the socket is likely to
//! accept soon. So a heartbeat waits only for data that is already being sent, not for the whole
//! queue.

use std::{collections::VecDeque, io, time::Duration};

use bytes::BytesMut;
use swarmmq_engine::node::KEPT_ITEMS_MAX;
use swarmmq_protocol::{handshake::ChannelBinding, time::Instant};
use swarmmq_replica::wire::{
    handshake::{self, PeerError, PeerHandshake, PeerHello},
    packet::{Class, Packet, PacketError, PacketReader},
};

use crate::framer::Pieces;
use crate::link::{
    Outbox, READ_BUDGET_BYTES, ReadState, Reading, Transport, UNAUTHENTICATED_BUDGET_BYTES,
};

/// Largest amount of queued output in bytes. Consensus limits its data in flight far below.
pub(crate) const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Number of bytes serialized at a time, plus at most one packet.
const WIRE_BYTES: usize = 256 << 10;
/// The same once the socket has refused output for a while: a heartbeat waits for all of it.
const WIRE_BYTES_NARROW: usize = 16 << 10;
const NARROW_AFTER: Duration = Duration::from_millis(20);
/// Bodies up to this size are copied next to their headers, because few long parts are cheaper to
/// send than many short ones.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Time after which a link is closed if output is waiting and the peer accepts nothing.
pub(crate) const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Shortest time with more output than the socket accepts that gives a throughput measurement.
const THROUGHPUT_TIME_MIN: Duration = Duration::from_millis(250);

/// Measures the throughput of the socket while more output is waiting than it accepts.
#[derive(Debug, Default)]
struct Throughput {
    /// Since when output has been waiting.
    waits_since: Option<Instant>,
    /// The same, or the latest measurement if that is later.
    since: Option<Instant>,
    /// Bytes accepted since then.
    taken: u64,
    /// Latest measurement in bytes per second, until it is reported.
    measured: Option<u64>,
}

impl Throughput {
    /// The socket accepts no more output for now.
    fn blocks(&mut self, now: Instant) {
        self.waits_since.get_or_insert(now);
        if self.since.is_none() || self.measure(now) {
            (self.since, self.taken) = (Some(now), 0);
        }
    }

    /// All output was sent.
    fn ends(&mut self, now: Instant) {
        self.measure(now);
        (self.since, self.waits_since) = (None, None);
    }

    fn measure(&mut self, now: Instant) -> bool {
        let time = self.since.map_or(Duration::ZERO, |since| now.since(since));
        let is_long_enough = time >= THROUGHPUT_TIME_MIN;
        if is_long_enough {
            self.measured = Some(self.taken * 1_000 / time.as_millis() as u64);
        }
        is_long_enough
    }
}

/// One connection over `S`, a non-blocking socket.
#[derive(Debug)]
pub(crate) struct PeerLink<S> {
    pub(crate) stream: S,
    /// `None` once both ends are authenticated.
    handshake: Option<PeerHandshake>,
    reader: PacketReader,
    input: Pieces,
    /// Handshake messages waiting to be sent.
    handshake_output: BytesMut,
    /// Serialized output: handshake messages or whole packets.
    wire: Outbox,
    /// Waiting packets by class.
    queues: [VecDeque<Packet>; Class::ALL.len()],
    queued_bytes: usize,
    /// Since when the socket has accepted nothing.
    blocked_since: Option<Instant>,
    throughput: Throughput,
    /// The peer sends nothing beyond what has already arrived.
    pub(crate) ended: bool,
    /// Queued for another read.
    pub(crate) unread: bool,
}

impl<S: Transport> PeerLink<S> {
    /// A link that starts with its handshake. `first`: initial bytes if this end dialled, otherwise
    /// empty.
    pub(crate) fn new(stream: S, handshake: PeerHandshake, first: BytesMut) -> Self {
        Self {
            stream,
            handshake: Some(handshake),
            reader: PacketReader::new(),
            input: Pieces::default(),
            handshake_output: first,
            wire: Outbox::default(),
            queues: Default::default(),
            queued_bytes: 0,
            blocked_since: None,
            throughput: Throughput::default(),
            ended: false,
            unread: false,
        }
    }

    /// Whether both ends have proven that they know the secret.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.handshake.is_none()
    }

    /// Reads available bytes. Returns how many.
    pub(crate) fn read(&mut self) -> (ReadState, usize) {
        let budget =
            if self.is_authenticated() { READ_BUDGET_BYTES } else { UNAUTHENTICATED_BUDGET_BYTES };
        self.stream.fill(&mut self.input, Reading { budget, ended: self.ended })
    }

    /// Continues the handshake. `Some`: it is complete, and this describes the peer. Responses are
    /// queued for sending.
    ///
    /// * `binding`: of the TLS session. `None`: that is not established, so nothing has arrived.
    pub(crate) fn advance_handshake(
        &mut self,
        binding: Option<ChannelBinding>,
    ) -> Result<Option<PeerHello>, PeerError> {
        let Some((handshake, binding)) = self.handshake.as_mut().zip(binding) else {
            return Ok(None);
        };
        handshake.bind(binding);
        while self.input.move_first(self.reader.buffer()) {}
        let met = handshake.advance(self.reader.buffer(), &mut self.handshake_output)?;
        if met.is_some() {
            self.handshake = None;
        }
        Ok(met)
    }

    /// The authenticated hello of a peer that has refused this node.
    pub(crate) fn refused_by(&self) -> Option<&PeerHello> {
        self.handshake.as_ref()?.refused_by()
    }

    /// Replaces the queued welcome with a refusal. Call only right after
    /// [`PeerLink::advance_handshake`], before anything is written.
    pub(crate) fn refuse(&mut self, code: swarmmq_protocol::error::Code, message: &str) {
        handshake::refuse(code, message, &mut self.handshake_output);
    }

    /// Returns the next complete packet from the read buffer. An idle link holds no buffer.
    pub(crate) fn next_packet(&mut self) -> Result<Option<Packet>, PacketError> {
        loop {
            let next = self.reader.next();
            if !matches!(next, Ok(None)) || !self.input.move_first(self.reader.buffer()) {
                return next;
            }
        }
    }

    /// Queues a packet. False: the peer reads too slowly and the limit is reached.
    pub(crate) fn queue(&mut self, packet: Packet) -> bool {
        self.queued_bytes += packet.body.len();
        self.queues[usize::from(packet.class.to_u8())].push_back(packet);
        self.queued_bytes + self.wire.len() <= OUTPUT_BYTES_MAX
    }

    /// Writes as much as the socket accepts. Returns whether everything was sent.
    pub(crate) fn write(&mut self, now: Instant) -> io::Result<bool> {
        loop {
            self.wire.push(std::mem::take(&mut self.handshake_output).freeze());
            let is_all = self.wire.is_empty() && !self.fill_wire(now);
            // The TLS session may still hold accepted bytes as records.
            let written = if is_all {
                self.stream.send_held().map(|()| 0)
            } else {
                self.stream.send(&mut self.wire)
            };
            let sent = self.stream.take_sent(*written.as_ref().unwrap_or(&0));
            self.throughput.taken += sent as u64;
            self.blocked_since.take_if(|_| sent > 0);
            match written {
                Ok(_) => {
                    self.blocked_since = None;
                    if is_all {
                        self.throughput.ends(now);
                        return Ok(true);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.blocked_since.get_or_insert(now);
                    self.throughput.blocks(now);
                    return Ok(false);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Throughput in bytes per second, if it was measured since the last call. It is measured only
    /// while more output is waiting than the link carries.
    pub(crate) fn take_throughput(&mut self) -> Option<u64> {
        self.throughput.measured.take()
    }

    /// Whether output is waiting.
    pub(crate) fn has_output(&self) -> bool {
        let is_empty = self.handshake_output.is_empty() && self.wire.is_empty();
        !is_empty || self.queues.iter().any(|queue| !queue.is_empty())
    }

    /// Whether output waits for the socket.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// When this link is closed, unless the peer accepts output before.
    pub(crate) fn stalls_at(&self) -> Option<Instant> {
        self.blocked_since.map(|since| since + STALL_TIME_MAX)
    }

    /// Serializes waiting packets, the lowest class first. Returns whether there is any output.
    fn fill_wire(&mut self, now: Instant) -> bool {
        // During the handshake the peer would read packets as handshake messages.
        if !self.is_authenticated() {
            return false;
        }
        let mut small = BytesMut::new();
        let is_narrow = self.throughput.waits_since.is_some_and(|at| now.since(at) >= NARROW_AFTER);
        let bytes_max = if is_narrow { WIRE_BYTES_NARROW } else { WIRE_BYTES };
        while self.wire.len() + small.len() < bytes_max
            && let Some(packet) = self.queues.iter_mut().find_map(VecDeque::pop_front)
        {
            self.queued_bytes -= packet.body.len();
            if packet.body.len() <= COPIED_BYTES_MAX {
                packet.encode(&mut small);
            } else {
                packet.encode_head(&mut small);
                self.wire.push(small.split().freeze());
                self.wire.push(packet.body);
            }
        }
        self.wire.push(small.freeze());
        let emptied = self.queues.iter_mut().filter(|queue| queue.is_empty());
        emptied.for_each(|queue| queue.shrink_to(KEPT_ITEMS_MAX));
        !self.wire.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use bytes::Bytes;
    use swarmmq_protocol::{id::NodeId, mac::MacKey};

    /// A socket that accepts a limited number of bytes.
    #[derive(Default)]
    struct Socket {
        incoming: VecDeque<u8>,
        free_bytes: usize,
        written: Vec<u8>,
    }

    impl Read for Socket {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            if self.incoming.is_empty() {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.incoming.read(into)
        }
    }

    impl Write for Socket {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.free_bytes == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.free_bytes);
            self.free_bytes -= count;
            self.written.extend_from_slice(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn hello(node: u16) -> PeerHello {
        PeerHello {
            cluster: None,
            shard_count: 0,
            node: NodeId(node),
            incarnation: 1,
            boot: 1,
            roles: 7,
            client: String::new(),
            peer: String::new(),
            admin: String::new(),
            gossip: String::new(),
            version: String::new(),
            key: PeerHello::NO_KEY,
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            format: swarmmq_admin::format::FIRST,
            planned: 0,
            generations: Vec::new(),
            zone: None,
            join: None,
        }
    }

    /// A link with a completed handshake.
    fn link() -> PeerLink<Socket> {
        let handshake = PeerHandshake::accept(MacKey::new([1; 32]), hello(1), [1; 32]);
        let mut link = PeerLink::new(Socket::default(), handshake, BytesMut::new());
        link.handshake = None;
        link
    }

    fn packet(class: Class, mark: u8, bytes: usize) -> Packet {
        Packet::direct(class, NodeId(1), NodeId(2), Bytes::from(vec![mark; bytes]))
    }

    /// The first byte of every packet written so far.
    fn marks(link: &mut PeerLink<Socket>) -> Vec<u8> {
        let mut reader = PacketReader::new();
        reader.buffer().extend_from_slice(&link.stream.written);
        std::iter::from_fn(|| reader.next().unwrap()).map(|packet| packet.body[0]).collect()
    }

    const NOW: Instant = Instant::from_millis(5_000);

    #[test]
    fn urgent_packets_go_first_and_packets_of_one_class_keep_their_order() {
        let mut link = link();
        let bulk = WIRE_BYTES / 2;
        for (class, mark, bytes) in [
            (Class::Bulk, 50, bulk),
            (Class::Bulk, 51, bulk),
            (Class::Bulk, 52, bulk),
            (Class::Publish, 40, 1),
            (Class::Consensus, 10, 1),
            (Class::Consensus, 11, 1),
        ] {
            assert!(link.queue(packet(class, mark, bytes)));
        }
        link.stream.free_bytes = 100;
        assert!(!link.write(NOW).unwrap());
        assert!(link.is_blocked() && link.has_output());
        // Serialized packets stay in front. The heartbeat overtakes all others.
        assert!(link.queue(packet(Class::Heartbeat, 1, 1)));
        link.stream.free_bytes = usize::MAX;
        assert!(link.write(NOW).unwrap());
        assert_eq!(marks(&mut link), [10, 11, 40, 50, 51, 1, 52]);
        assert!(!link.is_blocked() && !link.has_output());
        assert_eq!((link.queued_bytes, link.wire.len()), (0, 0), "an idle link holds no buffer");
    }

    #[test]
    fn on_a_link_that_stays_full_a_heartbeat_waits_for_little() {
        let mut link = link();
        (0..100).for_each(|_| assert!(link.queue(packet(Class::Consensus, 10, WIRE_BYTES_NARROW))));
        assert!(!link.write(NOW).unwrap());
        link.stream.free_bytes = 3 * WIRE_BYTES / 2;
        assert!(!link.write(NOW + NARROW_AFTER).unwrap());
        let sent = marks(&mut link).len();
        assert!(link.queue(packet(Class::Heartbeat, 1, 1)));
        link.stream.free_bytes = usize::MAX;
        assert!(link.write(NOW + NARROW_AFTER).unwrap());
        assert_eq!(marks(&mut link)[sent..sent + 2], [10, 1]);
    }

    #[test]
    fn output_for_a_slow_peer_is_limited() {
        let mut link = link();
        let part = OUTPUT_BYTES_MAX / 16;
        let taken: Vec<bool> = (0..17).map(|_| link.queue(packet(Class::Bulk, 1, part))).collect();
        assert_eq!(taken.iter().filter(|taken| **taken).count(), 16);
        assert_eq!(taken.last(), Some(&false));
    }

    #[test]
    fn a_link_is_closed_ten_seconds_after_the_last_accepted_byte() {
        let mut link = link();
        assert_eq!(link.stalls_at(), None);
        link.queue(packet(Class::Bulk, 1, 1000));
        assert!(!link.write(NOW).unwrap());
        let later = NOW + Duration::from_secs(3);
        assert!(!link.write(later).unwrap());
        assert_eq!(link.stalls_at(), Some(NOW + STALL_TIME_MAX));
        link.stream.free_bytes = 10;
        assert!(!link.write(later).unwrap());
        assert_eq!(link.stalls_at(), Some(later + STALL_TIME_MAX));
        link.stream.free_bytes = usize::MAX;
        assert!(link.write(later).unwrap());
        assert_eq!(link.stalls_at(), None);
    }

    #[test]
    fn throughput_is_measured_while_output_exceeds_what_the_link_carries() {
        let mut link = link();
        link.queue(packet(Class::Bulk, 1, 1_000_000));
        // Bytes that fit into the socket buffer do not count. Then the socket accepts 10 kB every
        // 100 ms.
        link.stream.free_bytes = 500_000;
        assert!(!link.write(NOW).unwrap());
        let mut reported = Vec::new();
        for step in 1..=10 {
            link.stream.free_bytes = 10_000;
            assert!(!link.write(NOW + Duration::from_millis(100 * step)).unwrap());
            reported.extend(link.take_throughput());
        }
        assert_eq!(reported, [100_000; 3]);
        link.stream.free_bytes = usize::MAX;
        assert!(link.write(NOW + Duration::from_millis(1_010)).unwrap());
        assert_eq!(link.take_throughput(), None, "too short a time to tell");
        link.queue(packet(Class::Bulk, 1, 1_000));
        assert!(link.write(NOW + Duration::from_secs(60)).unwrap());
        assert_eq!(link.take_throughput(), None, "nothing had to wait");
    }

    #[test]
    fn no_packet_is_sent_before_the_handshake_is_complete() {
        let handshake = PeerHandshake::accept(MacKey::new([1; 32]), hello(1), [1; 32]);
        let mut link = PeerLink::new(Socket::default(), handshake, BytesMut::new());
        link.stream.free_bytes = usize::MAX;
        link.queue(packet(Class::Heartbeat, 1, 1));
        assert!(link.write(NOW).unwrap());
        assert!(link.stream.written.is_empty() && link.has_output());
    }

    #[test]
    fn no_more_than_the_allowance_is_read_from_an_unauthenticated_client() {
        let handshake = PeerHandshake::accept(MacKey::new([1; 32]), hello(1), [1; 32]);
        let mut link = PeerLink::new(Socket::default(), handshake, BytesMut::new());
        link.stream.incoming.extend(std::iter::repeat_n(0, 1 << 20));
        let (state, taken) = link.read();
        assert_eq!((state, taken), (ReadState::More, UNAUTHENTICATED_BUDGET_BYTES));
        assert!(link.advance_handshake(Some(Default::default())).is_err());
    }
}
