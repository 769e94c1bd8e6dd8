//! A network with delays and narrow uplinks that needs no privileges.
//!
//! Every node advertises the ports of this relay, so all connections and datagrams pass through it.
//! Absent here: lost packets and TCP's reaction to them. A full uplink makes its senders wait.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpSocket, TcpStream, UdpSocket,
        tcp::{ReadHalf, WriteHalf},
    },
    runtime::{Builder, Runtime},
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::situation::{End, NODES, Situation};
use crate::support::{
    local_cluster::ports::{self, BEHIND_RELAY, CLIENT, GOSSIP, PEER, PER_NODE},
    output::{Failure, Outcomes},
};

/// Most bytes that are read at once, so that connections take turns on an uplink.
const CHUNK_BYTES: usize = 16 << 10;
/// Most chunks under way in one direction of a connection. No load here comes near it.
const CHUNKS_MAX: usize = 1024;
/// Receive buffer of the relay's sockets. With a large one, a backlog would not stay at its node.
const RECEIVE_BUFFER_BYTES: u32 = 64 << 10;
/// What an idle uplink sends at once, as `burst` of `tc-tbf`.
const BURST_BYTES: f64 = 65_536.0;
/// Length of the queue of an uplink, as `latency` of `tc-tbf`.
const QUEUE_TIME: Duration = Duration::from_millis(50);

/// The relay for the nodes of one cluster. It forwards at once until [`Network::impose`].
pub(super) struct Network {
    links: Arc<Links>,
    /// Dropping it closes all sockets.
    _runtime: Runtime,
    _ports: ports::Block,
}

struct Links {
    first_port: u16,
    conditions: Mutex<Option<Conditions>>,
}

struct Conditions {
    situation: Situation,
    /// Process of each node.
    pids: BTreeMap<u16, i32>,
    uplinks: BTreeMap<u16, Uplink>,
}

/// A token bucket with a queue, in order of arrival.
struct Uplink {
    bytes_per_s: f64,
    /// When everything that it has accepted is sent.
    idle_at: Instant,
}

impl Uplink {
    /// Accepts bytes, and returns when they have left.
    fn send(&mut self, now: Instant, bytes: usize) -> Instant {
        let time = |bytes: f64| Duration::from_secs_f64(bytes / self.bytes_per_s);
        self.idle_at = self.idle_at.max(now) + time(bytes as f64);
        (self.idle_at - time(BURST_BYTES)).max(now)
    }
}

/// The times of bytes that were accepted.
struct Passage {
    /// When the queue of the uplink takes more from their sender.
    next_at: Instant,
    arrives_at: Instant,
}

impl Network {
    /// Reserves the ports of a cluster, and listens on those that are dialled.
    pub(super) fn start() -> Outcomes<Self> {
        let block = ports::block(NODES, None)?;
        let links = Arc::new(Links { first_port: block.first, conditions: Mutex::new(None) });
        let listen = || {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            runtime.block_on(links.listen())?;
            io::Result::Ok(runtime)
        };
        let runtime = listen().map_err(|error| {
            Failure::local(
                format!("cannot start the relay between the nodes: {error}"),
                "check the process limits (`ulimit -a`)",
            )
        })?;
        Ok(Self { links, _runtime: runtime, _ports: block })
    }

    /// The base port for the cluster.
    pub(super) fn first_port(&self) -> u16 {
        self.links.first_port
    }

    /// From now on the links are those of `situation`. `pids`: the process of each node.
    pub(super) fn impose(&self, situation: Situation, pids: BTreeMap<u16, i32>) {
        let uplink = |node: &u16| {
            let bytes_per_s = situation.uplink_bytes_per_s()?;
            Some((*node, Uplink { bytes_per_s, idle_at: Instant::now() }))
        };
        let uplinks = pids.keys().filter_map(uplink).collect();
        *self.links.conditions() = Some(Conditions { situation, pids, uplinks });
    }
}

impl Links {
    fn conditions(&self) -> MutexGuard<'_, Option<Conditions>> {
        self.conditions.lock().expect("nothing panics while it holds the lock")
    }

    fn address(&self, node: u16, offset: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first_port + PER_NODE * (node - 1) + offset).into()
    }

    async fn listen(self: &Arc<Self>) -> io::Result<()> {
        for node in 1..=NODES {
            for offset in [CLIENT, PEER] {
                let socket = tcp_socket()?;
                socket.set_reuseaddr(true)?;
                socket.bind(self.address(node, offset))?;
                tokio::spawn(Arc::clone(self).accept(socket.listen(128)?, node, offset));
            }
            let socket = UdpSocket::bind(self.address(node, GOSSIP)).await?;
            tokio::spawn(Arc::clone(self).relay_datagrams(Arc::new(socket), node));
        }
        Ok(())
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, node: u16, offset: u16) {
        // After an error the port is closed, and the load fails with that reason.
        while let Ok((stream, _)) = listener.accept().await {
            // An error closes both connections, which is how their ends learn of it.
            tokio::spawn(Arc::clone(&self).relay(stream, node, offset));
        }
    }

    async fn relay(
        self: Arc<Self>,
        mut outer: TcpStream,
        node: u16,
        offset: u16,
    ) -> io::Result<()> {
        let mut inner = tcp_socket()?.connect(self.address(node, offset + BEHIND_RELAY)).await?;
        outer.set_nodelay(true)?;
        inner.set_nodelay(true)?;
        let ports = (outer.peer_addr()?.port(), outer.local_addr()?.port());
        let known = (offset == CLIENT).then_some(End::Client);
        let direction = |is_inbound: bool| {
            let (links, mut known) = (&self, known);
            move |bytes: usize| {
                let mut conditions = links.conditions();
                let Some(conditions) = conditions.as_mut() else { return Ok(Passage::at_once()) };
                let dialler = known.map_or_else(|| conditions.dialler(ports), Ok)?;
                known = Some(dialler);
                let (from, to) = if is_inbound {
                    (dialler, End::Node(node))
                } else {
                    (End::Node(node), dialler)
                };
                Ok(conditions.send(from, to, bytes))
            }
        };
        let ((from_outer, to_outer), (from_inner, to_inner)) = (outer.split(), inner.split());
        let inbound = forward(from_outer, to_inner, direction(true));
        tokio::try_join!(inbound, forward(from_inner, to_outer, direction(false))).map(drop)
    }

    async fn relay_datagrams(self: Arc<Self>, socket: Arc<UdpSocket>, node: u16) {
        let gossip = |node| self.address(node, GOSSIP + BEHIND_RELAY);
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, source)) = socket.recv_from(&mut buffer).await {
            let Some(from) = (1..=NODES).find(|from| gossip(*from) == source) else { continue };
            let send = |it: &mut Conditions| it.send(End::Node(from), End::Node(node), length);
            let passage = self.conditions().as_mut().map_or_else(Passage::at_once, send);
            let (socket, bytes, to) =
                (Arc::clone(&socket), buffer[..length].to_vec(), gossip(node));
            tokio::spawn(async move {
                wait_until(passage.arrives_at).await;
                socket.send_to(&bytes, to).await
            });
        }
    }
}

impl Conditions {
    fn send(&mut self, from: End, to: End, bytes: usize) -> Passage {
        let now = Instant::now();
        let uplink = match from {
            End::Node(node) => self.uplinks.get_mut(&node),
            End::Client => None,
        };
        let left_at = uplink.map_or(now, |uplink| uplink.send(now, bytes));
        Passage {
            next_at: left_at - QUEUE_TIME,
            arrives_at: left_at + self.situation.delay(from, to),
        }
    }

    /// Finds the node that has the socket with these ports, its own first. All nodes have the same
    /// IP address and the bytes are encrypted, so only the kernel knows.
    fn dialler(&self, (own, remote): (u16, u16)) -> io::Result<End> {
        let (own, remote) = (format!(":{own:04X}"), format!(":{remote:04X}"));
        let table = fs::read_to_string("/proc/net/tcp")?;
        let socket = table.lines().find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, from, to, _, _, _, _, _, _, inode, ..] = fields[..] else { return None };
            (from.ends_with(&own) && to.ends_with(&remote)).then(|| format!("socket:[{inode}]"))
        });
        let socket = socket.ok_or(io::ErrorKind::NotConnected)?;
        for (node, pid) in &self.pids {
            let files = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
            if files
                .flat_map(|file| fs::read_link(file.path()))
                .any(|it| *it.as_os_str() == *socket)
            {
                return Ok(End::Node(*node));
            }
        }
        Err(io::ErrorKind::NotConnected.into())
    }
}

impl Passage {
    fn at_once() -> Self {
        let now = Instant::now();
        Self { next_at: now, arrives_at: now }
    }
}

fn tcp_socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    Ok(socket)
}

/// Forwards one direction of a connection. `send` tells the times of a number of bytes.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut send: impl FnMut(usize) -> io::Result<Passage>,
) -> io::Result<()> {
    let (sender, mut under_way) = mpsc::channel(CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from.read(&mut buffer).await? {
            let passage = send(length)?;
            let chunk = (passage.arrives_at, buffer[..length].to_vec());
            sender.send(chunk).await.map_err(io::Error::other)?;
            wait_until(passage.next_at).await;
        }
        Ok(())
    };
    let write = async move {
        while let Some((arrives_at, bytes)) = under_way.recv().await {
            wait_until(arrives_at).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

/// A timer rounds up to the next millisecond, so none is set for a time that has passed.
async fn wait_until(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_uplink_sends_a_burst_at_once_and_the_rest_at_its_rate() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut uplink = Uplink { bytes_per_s: BURST_BYTES, idle_at: start };
        let burst = BURST_BYTES as usize;
        assert_eq!(uplink.send(start, burst), start);
        assert_eq!(uplink.send(start, burst), start + second);
        assert_eq!(uplink.send(start + second, 2 * burst), start + 3 * second);
        let later = start + 60 * second;
        assert_eq!(uplink.send(later, 2 * burst), later + second, "idle time is not saved up");
    }
}
