//! Links with more latency or less bandwidth. The kernels that this runs on cannot delay packets,
//! so a thread does.
//!
//! Packets between the chosen machines are sent inside VXLAN packets to the bridge. A socket there
//! receives them, waits, and sends them on. Other traffic is not affected. Addresses stay the same,
//! so open connections survive.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::net::{HUB, Network, address, machine_of, vxlan_address};

/// UDP port of VXLAN.
const PORT: u16 = 4789;
/// Name of the VXLAN interface.
const DEVICE: &str = "long";
/// Size of the headers before the inner packet: VXLAN and Ethernet.
const HEAD_BYTES: usize = 8 + 14;
/// How often the receiving thread checks whether it should stop.
const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// Room for what arrives while the receiving thread has no processor. With the kernel's default,
/// a busy machine would lose packets on links that should lose none.
const RECEIVE_BUFFER_BYTES: usize = 32 << 20;

/// What the links between some machines are like.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub(super) machines: Vec<u16>,
    /// Additional latency of a packet, by its sender and receiver. Others have none.
    pub(super) delays: BTreeMap<(u16, u16), Duration>,
    /// What a machine can send to all the others together. Others have no limit.
    pub(super) uplinks: BTreeMap<u16, Uplink>,
}

/// A token bucket with a queue, as `tc-tbf`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uplink {
    bytes_per_s: f64,
    /// Time that it would take to send what an idle uplink sends at once.
    burst_time: Duration,
    /// Packets that would wait longer are dropped, as in a router with a full buffer.
    queue_time_max: Duration,
    /// When everything that it has accepted would be sent without a burst.
    idle_at: Instant,
}

impl Uplink {
    pub(super) fn new(bytes_per_s: f64, burst_bytes: u32, queue_time_max: Duration) -> Self {
        let burst_time = Duration::from_secs_f64(f64::from(burst_bytes) / bytes_per_s);
        Self { bytes_per_s, burst_time, queue_time_max, idle_at: Instant::now() }
    }

    /// Accepts a packet, and returns when it has left. `None`: it is dropped.
    fn send(&mut self, now: Instant, bytes: usize) -> Option<Instant> {
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s);
        let idle_at = self.idle_at.max(now) + takes;
        let waits = (idle_at - now).saturating_sub(self.burst_time);
        if waits > self.queue_time_max {
            return None;
        }
        self.idle_at = idle_at;
        Some(now + waits)
    }
}

impl Shape {
    /// When a packet that is sent now arrives. `None`: never.
    fn arrival(&mut self, now: Instant, (from, to): (u16, u16), bytes: usize) -> Option<Instant> {
        let left_at = self.uplinks.get_mut(&from).map_or(Some(now), |it| it.send(now, bytes))?;
        Some(left_at + self.delays.get(&(from, to)).copied().unwrap_or_default())
    }
}

struct Packet {
    to: u16,
    bytes: Vec<u8>,
}

/// Slow links between some machines, until [`SlowLinks::end`].
pub(super) struct SlowLinks {
    machines: Vec<u16>,
    stop: Stop,
    receiver: JoinHandle<io::Result<()>>,
    sender: JoinHandle<io::Result<u64>>,
}

/// Ends the threads when it is dropped.
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SlowLinks {
    /// Routes the packets between the machines of `shape` through the delaying socket.
    pub(super) fn make(network: &Network, shape: Shape) -> Result<Self, String> {
        let (receiving, sending) = bind().map_err(cannot_delay)?;
        let (machines, stop) = (shape.machines.clone(), Stop(Arc::default()));
        let ((delayed, due), stopped) = (channel(), Arc::clone(&stop.0));
        let receiver = thread::spawn(move || receive(&receiving, shape, &delayed, &stopped));
        let sender = thread::spawn(move || send(&sending, &due));
        let ip = |machine, line: String| network.ip_on(machine, &Vec::from_iter(line.split(' ')));
        for here in machines.iter().copied() {
            let (own, hub) = (vxlan_address(here), vxlan_address(HUB));
            let tunnel = format!("vxlan id 7 local {own} remote {hub} dstport {PORT} nolearning");
            // One packet at a time: several combined ones would not fit into a datagram.
            ip(here, format!("link add {DEVICE} gso_max_segs 1 type {tunnel}"))?;
            ip(here, format!("link set {DEVICE} mtu 1450 up"))?;
        }
        // Only now, because a packet for a machine without the interface would be lost.
        for here in machines.iter().copied() {
            for there in machines.iter().copied().filter(|there| *there != here) {
                let (from, to) = (address(here), address(there));
                ip(here, format!("route add {to}/32 dev {DEVICE} src {from}"))?;
            }
        }
        Ok(Self { machines, stop, receiver, sender })
    }

    /// Restores the direct links. Returns the number of packets that took the slow ones.
    pub(super) fn end(self, network: &Network) -> Result<u64, String> {
        for machine in self.machines {
            network.ip_on(machine, &["link", "del", DEVICE])?;
        }
        drop(self.stop);
        let panicked = "a thread that delays packets panicked";
        self.receiver.join().map_err(|_| panicked)?.map_err(cannot_delay)?;
        self.sender.join().map_err(|_| panicked)?.map_err(cannot_delay)
    }
}

fn cannot_delay(error: io::Error) -> String {
    format!("cannot delay packets: {error}")
}

/// The socket at the bridge, twice.
fn bind() -> io::Result<(UdpSocket, UdpSocket)> {
    let socket = UdpSocket::bind((vxlan_address(HUB), PORT))?;
    socket.set_read_timeout(Some(CHECK_PAUSE))?;
    rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES)?;
    Ok((socket.try_clone()?, socket))
}

/// Passes each packet on, with the time at which it is due.
fn receive(
    socket: &UdpSocket,
    mut shape: Shape,
    delayed: &Sender<(Instant, Packet)>,
    stop: &AtomicBool,
) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    while !stop.load(Ordering::Relaxed) {
        let (length, from) = match socket.recv_from(&mut buffer) {
            Ok((length, SocketAddr::V4(from))) => (length, machine_of(*from.ip())),
            Ok(_) => continue,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                continue;
            }
            Err(error) => return Err(error),
        };
        let Some(to) = destination(&buffer[..length]) else { continue };
        let Some(due) = shape.arrival(Instant::now(), (from, to), length) else { continue };
        let mut bytes = buffer[..length].to_vec();
        complete(&mut bytes[HEAD_BYTES..]);
        if delayed.send((due, Packet { to, bytes })).is_err() {
            // The sending thread has failed, and says why.
            break;
        }
    }
    Ok(())
}

/// The machine that a VXLAN packet is for. `None`: it holds neither IPv4 nor ARP.
fn destination(packet: &[u8]) -> Option<u16> {
    let offset = match packet.get(HEAD_BYTES - 2..HEAD_BYTES)? {
        [8, 0] => 16,
        [8, 6] => 24,
        _ => return None,
    };
    let octets: &[u8; 4] = packet.get(HEAD_BYTES + offset..)?.first_chunk()?;
    Some(machine_of(Ipv4Addr::from(*octets)))
}

/// Sends packets when they are due, until the receiving thread has ended. Returns their number.
fn send(socket: &UdpSocket, delayed: &Receiver<(Instant, Packet)>) -> io::Result<u64> {
    // By due time, and then by order of arrival.
    let mut waiting: BTreeMap<(Instant, u64), Packet> = BTreeMap::new();
    let (mut received, mut sent) = (0, 0);
    loop {
        let now = Instant::now();
        while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= now) {
            let Packet { to, bytes } = first.remove();
            match socket.send_to(&bytes, (vxlan_address(to), PORT)) {
                Ok(_) => sent += 1,
                // The receiver's interface may be gone already. Lost packets are normal on a link.
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                Err(error) => return Err(error),
            }
        }
        let next = waiting.first_key_value().map_or(now + CHECK_PAUSE, |((due, _), _)| *due);
        match delayed.recv_timeout(next.saturating_duration_since(Instant::now())) {
            Ok((due, packet)) => {
                received += 1;
                waiting.insert((due, received), packet);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(sent),
        }
    }
}

/// Writes the TCP or UDP checksum into an IPv4 packet. The kernel leaves this to the network card,
/// which does not exist here.
fn complete(packet: &mut [u8]) {
    let (Some(&first), Some(&protocol)) = (packet.first(), packet.get(9)) else { return };
    let start = usize::from(first & 0x0f) * 4;
    let at = match protocol {
        6 => start + 16,
        17 => start + 6,
        _ => return,
    };
    let total =
        packet.get(2..4).map_or(0, |bytes| usize::from(u16::from_be_bytes([bytes[0], bytes[1]])));
    // Another IP version, or a truncated packet. The receiver discards it.
    if first >> 4 != 4 || total > packet.len() || at + 2 > total {
        return;
    }
    packet[at..at + 2].fill(0);
    let length = (total - start) as u128;
    let mut sum =
        u128::from(protocol) + length + sum_of(&packet[12..20]) + sum_of(&packet[start..total]);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // In UDP, zero means that there is no checksum.
    let checksum = if sum == 0xffff && protocol == 17 { 0xffff } else { !(sum as u16) };
    packet[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
}

/// Adds eight bytes at a time, which folds to the same checksum as two (RFC 1071), and is fast
/// enough without optimization.
fn sum_of(bytes: &[u8]) -> u128 {
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mut sum = u128::from(u64::from_be_bytes(last));
    for word in words {
        sum += u128::from(u64::from_be_bytes(*word));
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A datagram with a checksum that another program computed.
    const DATAGRAM: [u8; 31] = [
        0x45, 0, 0, 31, 0, 1, 0x40, 0, 0x40, 17, 0, 0, 127, 77, 0, 1, 127, 77, 0, 2, 0x1b, 0x58,
        0x1b, 0x59, 0, 11, 0x06, 0x27, b'a', b'b', b'c',
    ];

    #[test]
    fn checksums_match_those_of_another_program() {
        let mut packet = DATAGRAM;
        packet[26..28].copy_from_slice(&[0xab, 0xcd]);
        complete(&mut packet);
        assert_eq!(packet, DATAGRAM, "whatever stood there before");
    }

    #[test]
    fn incomplete_packets_are_left_unchanged() {
        let mut arp = [0, 1, 8, 0, 6, 4, 0, 1, 1, 6, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];
        let before = arp;
        complete(&mut arp);
        assert_eq!(arp, before);
        for length in 0..DATAGRAM.len() {
            let mut cut = DATAGRAM[..length].to_vec();
            complete(&mut cut);
            assert_eq!(cut, DATAGRAM[..length]);
        }
    }

    #[test]
    fn a_packet_goes_to_the_machine_with_its_inner_address() {
        let framed =
            |kind: [u8; 2], inner: &[u8]| [&[0; HEAD_BYTES - 2][..], &kind, inner].concat();
        let arp = [&[0; 24][..], &address(5).octets()].concat();
        assert_eq!(destination(&framed([8, 0], &DATAGRAM)), Some(2));
        assert_eq!(destination(&framed([8, 6], &arp)), Some(5));
        assert_eq!(destination(&framed([0x86, 0xdd], &DATAGRAM)), None, "IPv6");
        assert_eq!(destination(&framed([8, 0], &DATAGRAM[..19])), None);
    }

    #[test]
    fn an_uplink_sends_a_burst_at_once_queues_the_rest_and_drops_what_would_wait_too_long() {
        let second = Duration::from_secs(1);
        let mut uplink = Uplink::new(1000.0, 1000, 2 * second);
        let start = Instant::now();
        assert_eq!(uplink.send(start, 1000), Some(start));
        assert_eq!(uplink.send(start, 1000), Some(start + second));
        assert_eq!(uplink.send(start, 2000), None);
        assert_eq!(uplink.send(start + second, 2000), Some(start + 3 * second));
        let later = start + 60 * second;
        assert_eq!(uplink.send(later, 2000), Some(later + second), "idle time is not saved up");
    }
}
