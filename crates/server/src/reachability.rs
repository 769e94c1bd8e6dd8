//! Checks whether the address that another node advertises to clients leads there.
//!
//! A wrong address goes unnoticed as long as that node connects to the others by itself: clients
//! get the address, fail, and use other nodes. So each node tries the others' addresses when their
//! links come up, and again while an attempt fails.

use std::{
    collections::BTreeMap,
    io,
    net::{TcpStream, ToSocketAddrs},
    sync::mpsc::{Receiver, Sender, channel},
    time::Duration,
};

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_replica::wire::handshake::PeerHello;

use crate::endpoint::Endpoint;

/// Longest wait for one address of a name.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause before an address that failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Failures in a row that make it a problem. A node may still be starting.
const FAILURES_MIN: u32 = 2;

type Outcome = (NodeId, Result<(), String>);

struct Check {
    /// Boot of the process that advertised the address.
    boot: u64,
    address: String,
    /// `None`: it was reached, or an attempt is in progress.
    next_at: Option<Instant>,
    failures: u32,
    why: String,
}

/// Attempts to reach other nodes as clients do.
pub(crate) struct Reachability {
    me: NodeId,
    checks: BTreeMap<NodeId, Check>,
    sender: Sender<Outcome>,
    receiver: Receiver<Outcome>,
    connect: fn(&Endpoint) -> io::Result<()>,
}

impl Reachability {
    pub(crate) fn new(me: NodeId) -> Self {
        Self::with_connect(me, connect)
    }

    fn with_connect(me: NodeId, connect: fn(&Endpoint) -> io::Result<()>) -> Self {
        let (sender, receiver) = channel();
        Self { me, checks: BTreeMap::new(), sender, receiver, connect }
    }

    /// Starts attempts for new links, and repeats failed ones. Call it about once a second.
    ///
    /// * `linked`: what the nodes with a link say about themselves.
    pub(crate) fn poll<'a>(&mut self, now: Instant, linked: impl Iterator<Item = &'a PeerHello>) {
        while let Ok((node, outcome)) = self.receiver.try_recv() {
            let Some(check) = self.checks.get_mut(&node) else { continue };
            match outcome {
                Ok(()) => check.failures = 0,
                Err(why) => {
                    check.failures += 1;
                    check.why = why;
                    check.next_at = Some(now + RETRY_PAUSE);
                }
            }
        }
        let mut before = std::mem::take(&mut self.checks);
        for hello in linked.filter(|hello| !hello.client.is_empty()) {
            let known = before
                .remove(&hello.node)
                .filter(|known| known.boot == hello.boot && known.address == hello.client);
            let mut check = known.unwrap_or_else(|| Check {
                boot: hello.boot,
                address: hello.client.clone(),
                next_at: Some(now),
                failures: 0,
                why: String::new(),
            });
            if check.next_at.take_if(|at| *at <= now).is_some() {
                self.begin(hello.node, &check.address);
            }
            self.checks.insert(hello.node, check);
        }
    }

    fn begin(&self, node: NodeId, address: &str) {
        let (sender, connect) = (self.sender.clone(), self.connect);
        let Ok(endpoint) = address.parse::<Endpoint>() else {
            // Without a receiver the node has ended.
            let _ended = sender.send((node, Err("it is not an address".to_owned()))).is_err();
            return;
        };
        let started = std::thread::Builder::new().name("reachability".into()).spawn(move || {
            let outcome = connect(&endpoint).map_err(|error| error.to_string());
            let _ended = sender.send((node, outcome)).is_err();
        });
        if let Err(error) = started {
            let _ended = self.sender.send((node, Err(error.to_string()))).is_err();
        }
    }

    /// Addresses that this node cannot reach.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        let failing = self.checks.iter().filter(|(_, check)| check.failures >= FAILURES_MIN);
        failing.map(|(node, check)| Problem {
            kind: ProblemKind::WrongAdvertisement,
            node: None,
            what: format!("node {} advertises {} to clients, where nothing answers", node.0, check.address),
            meaning: format!(
                "clients that are sent there fail and use other nodes (tried by node {}: {})",
                self.me.0, check.why
            ),
            action: format!(
                "if node {} has just moved, wait a minute for DNS caches; otherwise correct `advertise.client` in its node.toml, or the name, port or firewall behind it",
                node.0
            ),
        })
    }
}

/// Connects to any address of the endpoint, and closes the connection again.
fn connect(endpoint: &Endpoint) -> io::Result<()> {
    let mut failure = io::Error::other("the name has no address");
    for address in (endpoint.host.to_string().as_str(), endpoint.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT_TIME_MAX) {
            Ok(_) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Stopwatch;

    fn hello(client: &str, boot: u64) -> PeerHello {
        PeerHello {
            cluster: None,
            shard_count: 0,
            node: NodeId(2),
            incarnation: 1,
            boot,
            roles: 7,
            client: client.to_owned(),
            peer: String::new(),
            admin: String::new(),
            gossip: String::new(),
            version: String::new(),
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            format: swarmmq_admin::format::FIRST,
            planned: 0,
            generations: Vec::new(),
            key: PeerHello::NO_KEY,
            zone: None,
            join: None,
        }
    }

    /// Polls until the attempt that starts at `now` has ended.
    fn attempt(reachability: &mut Reachability, now: Instant, hello: &PeerHello) {
        reachability.poll(now, [hello].into_iter());
        let began = Stopwatch::start();
        let outcome = loop {
            if let Ok(outcome) = reachability.receiver.try_recv() {
                break outcome;
            }
            assert!(began.elapsed() < Duration::from_secs(10));
            std::thread::yield_now();
        };
        reachability.sender.send(outcome).unwrap();
        reachability.poll(now, [hello].into_iter());
    }

    #[test]
    fn an_address_that_nobody_answers_is_reported_until_it_is_corrected() {
        let at = Instant::from_millis;
        let refuse = |endpoint: &Endpoint| match endpoint.port {
            1 => Err(io::ErrorKind::ConnectionRefused.into()),
            _ => Ok(()),
        };
        let mut reachability = Reachability::with_connect(NodeId(1), refuse);
        let wrong = hello("a.example:1", 1);
        attempt(&mut reachability, at(0), &wrong);
        assert_eq!(reachability.problems().count(), 0, "the node may still be starting");
        attempt(&mut reachability, at(10_000), &wrong);
        let problem = reachability.problems().next().unwrap();
        assert!(problem.what.contains("node 2 advertises a.example:1"), "{problem:?}");
        attempt(&mut reachability, at(11_000), &hello("a.example:2", 2));
        assert_eq!(reachability.problems().count(), 0);
        reachability.poll(at(12_000), std::iter::empty());
        assert!(reachability.checks.is_empty(), "the link is down");
    }
}
