//! Attacks over the network on real nodes: idle and slow connections, and datagrams that must be
//! neither answered nor trusted.
//!
//! Part of `cargo x attack`, which also measures their effect on honest clients. Normal test runs
//! check only the guarantees.
//!
//! One test captures genuine gossip with `tcpdump`, which needs root. Without it the test prints
//! that it was skipped.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    net::{TcpStream, UdpSocket},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::Value;

use crate::{
    cluster::{Dev, Running, column, figures, get, last, ok, resident_bytes, until},
    machine::skip,
};

/// Time that an unauthenticated connection has, and the additional time until a test on a busy
/// machine sees its end.
const UNAUTHENTICATED_TIME_MAX: Duration = Duration::from_secs(2);
const SLACK: Duration = Duration::from_secs(3);

/// Whether this run measures the effect of attacks, on an otherwise idle machine.
fn measures() -> bool {
    std::env::var_os("SWARMMQ_ATTACK").is_some_and(|value| value == "measure")
}

/// Latency of an honest client at 500 messages a second, while `beside` runs: the 99th percentile
/// in microseconds.
fn honest_p99(dev: &Dev, seconds: u64, beside: impl FnOnce(Instant)) -> f64 {
    let duration = seconds.to_string();
    let words = ["bench", "e2e", "--rate", "500", "--duration", &duration];
    let mut bench = dev.command(&words);
    bench.args(["--order", "key", "--shards", "16", "--size", "128", "--json"]);
    let mut bench = Running(bench.stdout(Stdio::piped()).spawn().unwrap());
    beside(Instant::now() + Duration::from_secs(seconds));
    let mut text = String::new();
    bench.0.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    let result: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    for field in ["lost", "duplicated", "out_of_order", "failed", "unknown"] {
        assert_eq!(result[field], 0, "{field}: {result}");
    }
    result["latency_us"]["p99"].as_f64().unwrap_or_else(|| panic!("no p99: {result}"))
}

/// Number of connections opened at a time.
const GROUP: usize = 20;

/// Unauthenticated connections that send one byte each. There are at most `most`, and each closed
/// one is replaced.
struct SlowClients {
    address: String,
    most: usize,
    /// In the order in which they were opened, which is the order in which the node closes them.
    open: VecDeque<(TcpStream, Instant)>,
    closed: usize,
}

impl SlowClients {
    fn hold_open(&mut self, until: Instant, mut inspect: impl FnMut()) {
        while Instant::now() < until {
            // Opens a few at a time. The attacker shares the processors with the node, and a burst
            // would delay the node by itself.
            for _ in 0..(self.most - self.open.len()).min(GROUP) {
                let mut stream = TcpStream::connect(&self.address).unwrap();
                let _early = stream.write_all(&[0]).is_err();
                stream.set_nonblocking(true).unwrap();
                self.open.push_back((stream, Instant::now()));
            }
            inspect();
            // For the same reason it reads only from connections that are due to be closed.
            while let Some((stream, since)) = self.open.front_mut() {
                match stream.read(&mut [0; 64]) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        let age = since.elapsed();
                        assert!(
                            age < UNAUTHENTICATED_TIME_MAX + SLACK,
                            "an unauthenticated client is kept for {age:?}"
                        );
                        break;
                    }
                    Ok(1..) => {}
                    Ok(0) | Err(_) => {
                        self.open.pop_front();
                        self.closed += 1;
                    }
                }
            }
            let Some((oldest, _)) = self.open.front() else { continue };
            let mut polled = [PollFd::new(oldest, PollFlags::IN)];
            poll(&mut polled, Some(&Timespec { tv_sec: 0, tv_nsec: 5_000_000 })).unwrap();
        }
    }
}

/// S3. Thousands of connections that send a byte now and then are closed after two seconds each,
/// and hardly affect others.
///
/// In a measurement, attackers and node share the processors, which has a cost whatever the target
/// is. So the same connections also go to a node of another cluster, in turns. The difference is
/// the node's own cost.
#[test]
#[ignore = "long"]
fn slow_unauthenticated_connections_are_closed_and_cheap() {
    let dev = Dev::up_in_plain_text();
    let (most, rounds, seconds) = if measures() { (5_000, 5, 10) } else { (500, 1, 6) };
    let slow = |address| SlowClients { address, most, open: VecDeque::new(), closed: 0 };
    let mut slow_clients = slow(dev.node("client"));
    let (mut alone, mut beside, mut under_load) = (Vec::new(), Vec::new(), Vec::new());
    let (mut before, mut peak) = (None, 0);
    for _ in 0..rounds {
        alone.push(honest_p99(&dev, seconds, |_| {}));
        // What the honest client costs is not the attackers' doing.
        before.get_or_insert_with(|| resident_bytes(dev.pid()));
        under_load.push(honest_p99(&dev, seconds, |until| {
            slow_clients.hold_open(until, || peak = peak.max(resident_bytes(dev.pid())));
        }));
        slow_clients.open.clear();
        if measures() {
            let other = Dev::up_in_plain_text();
            let mut elsewhere = slow(other.node("client"));
            beside.push(honest_p99(&dev, seconds, |until| elsewhere.hold_open(until, || {})));
        }
    }
    for runs in [&mut alone, &mut beside, &mut under_load] {
        runs.sort_by(f64::total_cmp);
    }
    let (with, closed, each) = (
        under_load[rounds / 2],
        slow_clients.closed,
        peak.saturating_sub(before.unwrap()) / most as u64,
    );
    figures(format_args!(
        "{most} slow clients at a time, {closed} closed; p99 of others {under_load:?} us, {beside:?} us if they are elsewhere, {alone:?} us without; {each} bytes each"
    ));
    assert!(closed >= most * rounds, "{closed} closed");
    assert!(each <= 16 << 10, "{each} bytes of memory for each slow client");
    if measures() {
        let (without, control) = (alone[rounds / 2], beside[rounds / 2]);
        assert!(
            with <= 1.2 * without,
            "p99 {with} us with {most} slow clients, {without} us without; {control} us if they are elsewhere"
        );
    }
}

/// Datagrams that resemble gossip, and random ones.
fn datagrams() -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> =
        vec![vec![], vec![0], b"SWMG".to_vec(), vec![0xff; 1200], vec![0; 1472], vec![7; 9000]];
    for (version, kind, cluster, length) in [
        (1, 1, 0_u32, 70),
        (1, 1, u32::MAX, 300),
        (1, 9, 5, 200),
        (2, 1, 5, 200),
        (1, 1, 5, 54),
        (1, 1, 5, 1200),
    ] {
        for (origin, destination) in [(2_u16, 1_u16), (1, 1), (0, 1), (3, 2), (u16::MAX, 1)] {
            let mut bytes = b"SWMG".to_vec();
            bytes.extend([version, kind]);
            bytes.extend(cluster.to_be_bytes());
            bytes.extend(origin.to_be_bytes());
            bytes.extend(destination.to_be_bytes());
            bytes.resize(length, 0xa5);
            all.push(bytes);
        }
    }
    all
}

/// The members and those considered dead, as the cluster reports them. Leadership is left out,
/// because it moves for other reasons too.
fn view(dev: &Dev) -> (Vec<Value>, Vec<Value>) {
    let status = last(&dev.run(&["status", "--json"]));
    let nodes = status["nodes"].as_array().unwrap();
    let gone = |node: &&Value| !["alive", "slow"].contains(&node["state"].as_str().unwrap());
    let ids =
        |nodes: &mut dyn Iterator<Item = &Value>| nodes.map(|node| node["id"].clone()).collect();
    (ids(&mut nodes.iter()), ids(&mut nodes.iter().filter(gone)))
}

/// Number of datagrams that a node rejected, from its metrics.
fn refused(dev: &Dev, node: u16) -> f64 {
    let (_, text) = get(&dev.node_of(node, "admin"), "/metrics");
    let lines = text.lines().filter(|line| line.starts_with("swarmmq_gossip_refused_total"));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// S12, S13. Datagrams from a sender without keys get no response, not a single byte, and are not
/// trusted.
#[test]
#[ignore = "long"]
fn datagrams_without_keys_are_neither_answered_nor_trusted() {
    let dev = Dev::up_with(3, &[]);
    let (before, counted) = (view(&dev), refused(&dev, 1));
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let gossip = dev.node("gossip");
    let mut sent = 0_u64;
    for _ in 0..10 {
        for datagram in datagrams().iter().cycle().take(100) {
            // The local kernel refuses to send datagrams above the network's limit.
            sent += u64::from(socket.send_to(datagram, &gossip).is_ok());
        }
        // No more than the kernel buffers for the node: datagrams dropped on the way prove nothing.
        until("the node has looked at them", Duration::from_secs(20), || {
            refused(&dev, 1) - counted >= 0.95 * sent as f64
        });
    }
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let response = socket.recv_from(&mut [0; 2048]);
    assert!(response.is_err(), "an unauthenticated client was answered: {response:?}");
    assert_eq!(view(&dev), before, "the datagrams changed nothing");
    figures(format_args!("{sent} unauthenticated datagrams, 0 bytes answered"));
    ok(&dev.run(&["send", "honest", "x"]));
}

/// The payloads of UDP packets in a capture of the loopback interface.
fn payloads(capture: &[u8]) -> Vec<(u16, Vec<u8>)> {
    let word = |at: usize| u32::from_ne_bytes(capture[at..at + 4].try_into().unwrap()) as usize;
    let (mut at, mut found) = (24, Vec::new());
    while at + 16 <= capture.len() {
        let length = word(at + 8);
        let Some(packet) = capture.get(at + 16..at + 16 + length) else { break };
        // Ethernet, IPv4 without options, UDP.
        if packet.len() > 42 && packet[12..14] == [8, 0] && packet[14] == 0x45 && packet[23] == 17 {
            let port = u16::from_be_bytes([packet[36], packet[37]]);
            found.push((port, packet[42..].to_vec()));
        }
        at += 16 + length;
    }
    found
}

/// S13. Replayed genuine gossip is rejected: from another address, later, or at another node.
#[test]
fn gossip_that_comes_again_is_not_taken() {
    let dev = Dev::up_with(3, &[]);
    let file = dev.path("capture");
    let port =
        |node| dev.node_of(node, "gossip").rsplit(':').next().unwrap().parse::<u16>().unwrap();
    let ports = [port(1), port(2), port(3)];
    let filter = format!(
        "udp and (dst port {} or dst port {} or dst port {})",
        ports[0], ports[1], ports[2]
    );
    let capturing = Command::new("tcpdump")
        .args(["-i", "lo", "-U", "-c", "120", "-w", file.to_str().unwrap(), &filter])
        .stderr(Stdio::null())
        .stdout(Stdio::null())
        .status();
    if !capturing.as_ref().is_ok_and(std::process::ExitStatus::success) {
        return skip("replayed gossip", "tcpdump and root", &format!("{capturing:?}"));
    }
    let captured = payloads(&std::fs::read(&file).unwrap());
    assert!(captured.len() >= 100, "{} datagrams captured", captured.len());
    let (before, counted) = (view(&dev), [1, 2, 3].map(|node| refused(&dev, node)));
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut sent = 0_u64;
    for (_, datagram) in &captured {
        for to in ports {
            socket.send_to(datagram, ("127.0.0.1", to)).unwrap();
            sent += 1;
        }
    }
    until("every one of them was refused", Duration::from_secs(20), || {
        let now: f64 = [1, 2, 3].map(|node| refused(&dev, node)).iter().sum();
        now - counted.iter().sum::<f64>() >= 0.95 * sent as f64
    });
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    assert!(socket.recv_from(&mut [0; 2048]).is_err(), "a replay was answered");
    assert_eq!(view(&dev), before);
    figures(format_args!("{sent} genuine datagrams replayed, 0 taken"));
    let received = {
        ok(&dev.run(&["send", "honest", "x"]));
        dev.run(&["recv", "honest", "-n", "1", "--timeout", "20s", "--json"])
    };
    assert_eq!(column(&received, "body"), ["x"]);
}

/// S4. Idle connections at every TCP port: their file descriptors are freed, and other clients are
/// served.
#[test]
#[ignore = "long"]
fn idle_connections_leave_no_open_files() {
    let dev = Dev::up_in_plain_text();
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", dev.pid())).unwrap().count();
    let before = descriptors();
    let mut open = Vec::new();
    for _ in 0..200 {
        for port in ["client", "peer", "admin"] {
            open.push(TcpStream::connect(dev.node(port)).unwrap());
        }
    }
    ok(&dev.run(&["send", "honest", "x"]));
    until("unauthenticated clients are closed", UNAUTHENTICATED_TIME_MAX + SLACK, || {
        descriptors() <= before + 200 + 8
    });
    drop(open);
    until("descriptors come back", Duration::from_secs(20), || descriptors() <= before + 4);
    ok(&dev.run(&["send", "honest", "x"]));
}
