//! A link with more latency or less bandwidth. The kernels that this runs on cannot delay packets,
//! so a thread does.
//!
//! Packets between the two machines are sent inside VXLAN packets to the bridge. A socket there
//! receives them, waits, and sends them on. Other traffic is not affected. Addresses stay the same,
//! so open connections survive.

use std::{
    io::ErrorKind,
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, Sender, channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::net::{Network, address, hub_vxlan_address, vxlan_address};

/// UDP port of VXLAN.
const PORT: u16 = 4789;
/// Name of the VXLAN interface.
const DEVICE: &str = "long";
/// Size of the headers before the inner packet: VXLAN and Ethernet.
const HEAD_BYTES: usize = 8 + 14;
/// How often the receiving thread checks whether it should stop.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Longest queueing time. Packets that would wait longer are dropped, as in a router with a full
/// buffer.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(1);

/// A delayed packet: when to send it, and its bytes.
type DelayedPacket = (Instant, Vec<u8>);

/// Properties of the slow link, in each direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLimits {
    /// Additional latency of every packet.
    pub(super) delay: Duration,
    /// Bandwidth in bytes per second. `None`: unlimited.
    pub(super) bytes: Option<u32>,
}

/// The slow link between two machines, as long as this exists.
pub(super) struct SlowLink {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<u64, String>>>,
}

impl SlowLink {
    /// Routes the packets between two machines over a slow link.
    pub(super) fn make(
        network: &Network,
        pair: [u16; 2],
        limits: LinkLimits,
    ) -> Result<Self, String> {
        let socket = UdpSocket::bind((hub_vxlan_address().as_str(), PORT))
            .map_err(|error| format!("UDP: {error}"))?;
        socket.set_read_timeout(Some(CHECK_PAUSE)).map_err(|error| format!("UDP: {error}"))?;
        let (carriers, stop) = (pair.map(vxlan_address), Arc::new(AtomicBool::new(false)));
        let mut threads = Vec::new();
        let mut ends = Vec::new();
        for to in carriers.clone() {
            let sending = socket.try_clone().map_err(|error| format!("UDP: {error}"))?;
            let (hand, taken) = channel();
            ends.push((to.clone(), hand));
            threads.push(std::thread::spawn(move || send(&sending, &to, &taken)));
        }
        let stopped = Arc::clone(&stop);
        threads.push(std::thread::spawn(move || take(&socket, &ends, limits, &stopped)));
        let link = Self { stop, threads };
        for (here, there) in [(pair[0], pair[1]), (pair[1], pair[0])] {
            let (from, hub, port) = (vxlan_address(here), hub_vxlan_address(), PORT.to_string());
            // One packet at a time: several combined ones would not fit into a datagram.
            network.ip_on(
                here,
                &[
                    "link",
                    "add",
                    DEVICE,
                    "gso_max_segs",
                    "1",
                    "type",
                    "vxlan",
                    "id",
                    "7",
                    "local",
                    &from,
                    "remote",
                    &hub,
                    "dstport",
                    &port,
                    "nolearning",
                ],
            )?;
            network.ip_on(here, &["link", "set", DEVICE, "mtu", "1450", "up"])?;
            network.ip_on(
                here,
                &[
                    "route",
                    "add",
                    &format!("{}/32", address(there)),
                    "dev",
                    DEVICE,
                    "src",
                    &address(here),
                ],
            )?;
        }
        Ok(link)
    }

    /// Restores the direct link. Returns the number of packets that took the slow one.
    pub(super) fn end(mut self, network: &Network, pair: [u16; 2]) -> Result<u64, String> {
        for machine in pair {
            network.ip_on(machine, &["link", "del", DEVICE])?;
        }
        self.stop.store(true, Ordering::Relaxed);
        let mut packets = 0;
        for thread in self.threads.drain(..) {
            packets += thread
                .join()
                .map_err(|_| "the thread that delays packets panicked".to_owned())??;
        }
        Ok(packets)
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn take(
    socket: &UdpSocket,
    ends: &[(String, Sender<DelayedPacket>)],
    limits: LinkLimits,
    stop: &AtomicBool,
) -> Result<u64, String> {
    let mut buffer = [0; 1 << 16];
    // When the next packet to each end may be sent.
    let mut free_at = vec![Instant::now(); ends.len()];
    while !stop.load(Ordering::Relaxed) {
        let (length, from) = match socket.recv_from(&mut buffer) {
            Ok(received) => received,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                continue;
            }
            Err(error) => return Err(format!("cannot delay packets: {error}")),
        };
        let (from, now) = (from.ip().to_string(), Instant::now());
        let Some(end) = ends.iter().position(|(to, _)| *to != from) else { continue };
        let start = free_at[end].max(now);
        if start > now + QUEUE_TIME_MAX {
            continue;
        }
        let takes = limits.bytes.map_or(0.0, |bytes| length as f64 / f64::from(bytes));
        free_at[end] = start + Duration::from_secs_f64(takes);
        let mut bytes = buffer[..length].to_vec();
        complete(bytes.get_mut(HEAD_BYTES..).unwrap_or_default());
        if ends[end].1.send((free_at[end] + limits.delay, bytes)).is_err() {
            break;
        }
    }
    // The sending thread counts the packets.
    Ok(0)
}

/// Sends packets in order of arrival. Returns their number.
fn send(socket: &UdpSocket, to: &str, taken: &Receiver<DelayedPacket>) -> Result<u64, String> {
    let mut packets = 0;
    for (due, bytes) in taken {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        match socket.send_to(&bytes, (to, PORT)) {
            Ok(_) => packets += 1,
            // The receiver's interface may be gone already. Lost packets are normal on a link.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(error) => return Err(format!("cannot delay packets: {error}")),
        }
    }
    Ok(packets)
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
    let length = (total - start) as u32;
    let mut sum = u32::from(protocol) + length;
    for pair in packet[12..20].chunks(2).chain(packet[start..total].chunks(2)) {
        sum += u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |byte| u32::from(*byte));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // In UDP, zero means that there is no checksum.
    let checksum = if sum == 0xffff && protocol == 17 { 0xffff } else { !(sum as u16) };
    packet[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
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
}
