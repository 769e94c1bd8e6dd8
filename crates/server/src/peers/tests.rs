//! Tests of links between nodes in one process, over real sockets: which links stay and which
//! connections are refused.

use std::{
    io::{Read, Write},
    net::{self, TcpListener as StdListener},
    time::Duration,
};

use bytes::Bytes;
use mio::{Events, Poll};
use swarmmq_protocol::{id::ClusterId, mac::MacKey};
use swarmmq_replica::wire::packet::{Class, PacketReader};
use swarmmq_tls::{Authority, Host, Identity, Name};

use super::*;
use crate::clock::{Clock, Stopwatch};

/// Upper time limit for every step of these tests.
const PATIENCE: Duration = Duration::from_secs(20);
const SECRET: [u8; 32] = [7; 32];

/// An owner of links that records its events.
struct Recorder {
    hello: PeerHello,
    unwanted: Option<(NodeId, Code)>,
    rejected: Vec<Code>,
    events: Vec<PeerEvent>,
}

impl Owner for Recorder {
    fn hello(&self) -> PeerHello {
        self.hello.clone()
    }

    fn admits(&self, _: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
        match self.unwanted {
            Some((node, code)) if node == hello.node => Err((code, "not here".into())),
            _ => Ok(()),
        }
    }

    fn peer_rejected(&mut self, _: Now, _: Option<Source>, _: Option<NodeId>, code: Code) {
        self.rejected.push(code);
    }

    fn on_peer_event(&mut self, _: Now, event: PeerEvent) {
        self.events.push(event);
    }
}

fn hello(node: u16, peer: SocketAddr) -> PeerHello {
    PeerHello {
        cluster: Some(ClusterId(5)),
        shard_count: 16,
        node: NodeId(node),
        incarnation: u64::from(node) * 10,
        boot: 1,
        roles: 7,
        client: String::new(),
        peer: peer.to_string(),
        admin: String::new(),
        gossip: String::new(),
        version: "test".into(),
        key: PeerHello::NO_KEY,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        format: swarmmq_admin::format::FIRST,
        planned: 0,
        generations: Vec::new(),
        zone: None,
        join: None,
    }
}

/// The links of one node, with a clock that tests can move ahead.
///
/// The clock is stopped during a process check. Its 100 ms would otherwise pass whenever the
/// machine is busy, and the verdict would depend on that.
struct Place {
    poll: Poll,
    peers: Peers,
    owner: Recorder,
    /// The time of the latest iteration, without `ahead`.
    time: Now,
    since_iteration: Stopwatch,
    ahead: Duration,
    address: SocketAddr,
}

impl Place {
    fn new(node: u16) -> Self {
        Self::with(node, &[], |_| {})
    }

    fn with(node: u16, seeds: &[SocketAddr], change: impl FnOnce(&mut PeerHello)) -> Self {
        let address = free_address();
        let mut hello = hello(node, address);
        change(&mut hello);
        Self::at(hello, address, seeds)
    }

    fn at(hello: PeerHello, address: SocketAddr, seeds: &[SocketAddr]) -> Self {
        let poll = Poll::new().unwrap();
        let owner = Recorder { hello, unwanted: None, rejected: Vec::new(), events: Vec::new() };
        let registry = poll.registry().try_clone().unwrap();
        let waker = Arc::new(Waker::new(&registry, Token(0)).unwrap());
        let (secret, now) = (MacKey::new(SECRET).into(), Clock::start().now());
        let seeds: Vec<Endpoint> = seeds.iter().map(|seed| (*seed).into()).collect();
        let peers = Peers::start(
            (registry, waker),
            Some(address),
            &seeds,
            secret,
            Security::Plain,
            &owner,
            now,
        )
        .unwrap();
        let since_iteration = Stopwatch::start();
        Self { poll, peers, owner, time: now, since_iteration, ahead: Duration::ZERO, address }
    }

    fn now(&self) -> Now {
        Now { monotonic: self.time.monotonic + self.ahead, ..self.time }
    }

    /// One iteration of the event loop.
    fn poll(&mut self) {
        let mut events = Events::with_capacity(256);
        self.poll.poll(&mut events, Some(Duration::from_millis(1))).unwrap();
        let passed = std::mem::replace(&mut self.since_iteration, Stopwatch::start()).elapsed();
        if self.peers.process_checks.is_empty() {
            self.time.monotonic = self.time.monotonic + passed;
        }
        let now = self.now();
        let mut budget = 1 << 20;
        for event in &events {
            self.peers.serve(now, event, &mut budget, &mut self.owner);
        }
        self.peers.poll(now, &mut budget, &mut self.owner);
        self.peers.flush(now, &mut self.owner);
    }

    fn knows(&mut self, others: &[&Place]) {
        let list: Vec<_> = others
            .iter()
            .map(|other| (other.owner.hello.node, other.address.to_string()))
            .collect();
        self.peers.set_members(self.now(), &list, &mut self.owner);
    }

    fn send(&mut self, to: u16, class: Class, body: &'static [u8]) {
        let packet =
            Packet::direct(class, self.owner.hello.node, NodeId(to), Bytes::from_static(body));
        let now = self.now();
        self.peers.send(now, NodeId(to), packet, &mut self.owner);
    }

    fn is_linked(&self, node: u16) -> bool {
        self.peers.up.contains_key(&NodeId(node))
    }

    /// Returns the recorded events as short texts and clears them.
    fn heard(&mut self) -> Vec<String> {
        let said = |event: PeerEvent| match event {
            PeerEvent::Up(hello) => format!("up {}.{}", hello.node.0, hello.boot),
            PeerEvent::Searching { node, .. } => format!("{} searches", node.0),
            PeerEvent::Down { node, gone } => format!("down {} gone={gone}", node.0),
            PeerEvent::InDoubt(node) => format!("{} in doubt", node.0),
            PeerEvent::Located { node, ip } => format!("{} is at {ip}", node.0),
            PeerEvent::Throughput { node, .. } => format!("{node:?} is narrow"),
            PeerEvent::Packet { from, packet } => {
                format!("{} from {}", String::from_utf8_lossy(&packet.body), from.0)
            }
        };
        std::mem::take(&mut self.owner.events).into_iter().map(said).collect()
    }
}

/// An address that was free a moment ago.
fn free_address() -> SocketAddr {
    StdListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Runs the event loops of all `places` until `done`.
fn until(places: &mut [&mut Place], what: &str, mut done: impl FnMut(&mut [&mut Place]) -> bool) {
    let began = Stopwatch::start();
    while !done(places) {
        assert!(began.elapsed() < PATIENCE, "waited in vain: {what}");
        places.iter_mut().for_each(|place| place.poll());
    }
}

/// Runs the event loop of `place` while `talk` runs on another thread. Returns the result of
/// `talk`.
fn beside<T: Send>(place: &mut Place, talk: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let talk = scope.spawn(talk);
        until(&mut [place], "the session", |_| talk.is_finished());
        talk.join().unwrap()
    })
}

/// Another node's end of a connection, controlled step by step. It blocks.
struct ScriptedPeer {
    stream: net::TcpStream,
    buffer: BytesMut,
}

impl ScriptedPeer {
    fn of(stream: net::TcpStream) -> Self {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Self { stream, buffer: BytesMut::new() }
    }

    fn dial(to: SocketAddr, me: PeerHello) -> Result<Self, PeerError> {
        let mut peer = Self::of(net::TcpStream::connect(to).unwrap());
        let mut first = BytesMut::new();
        let handshake =
            PeerHandshake::dial(MacKey::new(SECRET), me, None, [3; 32], None, &mut first);
        peer.handshake(handshake, first).map(|_| peer)
    }

    fn accept(listener: &StdListener, me: PeerHello) -> Result<Self, PeerError> {
        let mut peer = Self::of(listener.accept().unwrap().0);
        let handshake = PeerHandshake::accept(MacKey::new(SECRET), me, [4; 32]);
        peer.handshake(handshake, BytesMut::new()).map(|_| peer)
    }

    fn handshake(
        &mut self,
        mut handshake: PeerHandshake,
        first: BytesMut,
    ) -> Result<PeerHello, PeerError> {
        let mut out = first;
        loop {
            let met = handshake.advance(&mut self.buffer, &mut out);
            self.stream.write_all(&out.split()).unwrap();
            match met {
                Ok(Some(hello)) => return Ok(hello),
                Ok(None) => assert!(self.more(), "closed during the handshake"),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads more bytes. False: the other end closed the connection.
    fn more(&mut self) -> bool {
        let mut bytes = [0; 4096];
        match self.stream.read(&mut bytes) {
            Ok(count) => {
                self.buffer.extend_from_slice(&bytes[..count]);
                count > 0
            }
            Err(error) => {
                assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "waited in vain for bytes");
                false
            }
        }
    }

    fn is_closed(&mut self) -> bool {
        !self.more()
    }
}

fn refused_with<T>(result: Result<T, PeerError>) -> Code {
    match result {
        Err(error @ PeerError::Refused { .. }) => error.code(),
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("accepted"),
    }
}

#[test]
fn two_nodes_keep_one_link_and_use_it_in_both_directions() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.knows(&[&two]);
    two.knows(&[&one]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    assert_eq!((one.heard(), two.heard()), (vec!["up 2.1".into()], vec!["up 1.1".into()]));
    one.send(2, Class::Consensus, b"there");
    two.send(1, Class::Heartbeat, b"back");
    let mut heard = (Vec::new(), Vec::new());
    until(&mut [&mut one, &mut two], "packets", |all| {
        heard.0.extend(all[0].heard());
        heard.1.extend(all[1].heard());
        !heard.0.is_empty() && !heard.1.is_empty()
    });
    assert_eq!(heard, (vec!["back from 2".into()], vec!["there from 1".into()]));
    assert_eq!((one.peers.links.len(), two.peers.links.len()), (1, 1));
    assert!(one.peers.is_quiet() && two.peers.is_quiet());
}

/// `localhost` may have an IPv6 address as well, where nothing listens.
#[test]
fn a_node_is_found_under_its_name_and_missed_when_all_its_addresses_refuse() {
    let mut one = Place::new(1);
    let mut two =
        Place::with(2, &[], |hello| hello.peer = hello.peer.replace("127.0.0.1", "localhost"));
    let list = vec![(NodeId(2), two.owner.hello.peer.clone())];
    let now = one.now();
    one.peers.set_members(now, &list, &mut one.owner);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    drop(two);
    until(&mut [&mut one], "the end of node 2", |all| {
        !all[0].is_linked(2) && all[0].owner.events.len() > 1
    });
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=true"]);
}

#[test]
fn the_end_of_a_process_is_in_doubt_once_its_host_does_not_refuse_a_connection() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.knows(&[&two]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    let address = two.address;
    drop(two);
    until(&mut [&mut one], "the end of node 2", |all| all[0].owner.events.len() > 1);
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=true"]);
    let _never_answers = std::net::TcpListener::bind(address).unwrap();
    until(&mut [&mut one], "a doubt", |all| !all[0].owner.events.is_empty());
    assert_eq!(one.heard(), ["2 in doubt"]);
}

/// A node whose name no resolver knows, and which tells its neighbours that it is at `ip`.
fn with_stale_name(node: u16, ip: [u8; 4]) -> Place {
    let name = |hello: &mut PeerHello| hello.peer = hello.peer.replace("127.0.0.1", "old.invalid");
    let mut place = Place::with(node, &[], name);
    place.peers.set_own_ip(Some(ip.into()));
    place
}

fn learns_members(place: &mut Place, members: &[(NodeId, String)]) {
    place.peers.set_members(place.now(), members, &mut place.owner);
}

fn members_of(places: &[&Place]) -> Vec<(NodeId, String)> {
    places.iter().map(|place| (place.owner.hello.node, place.owner.hello.peer.clone())).collect()
}

#[test]
fn nodes_with_stale_names_meet_through_a_third_and_again_after_a_restart() {
    let mut three = Place::new(3);
    let (mut one, mut two) =
        (with_stale_name(1, [127, 0, 0, 1]), with_stale_name(2, [127, 0, 0, 1]));
    let members = members_of(&[&one, &two, &three]);
    [&mut one, &mut two].into_iter().for_each(|place| learns_members(place, &members));
    until(&mut [&mut one, &mut two, &mut three], "a link", |all| {
        all[0].peers.ip_of(NodeId(2)).is_some()
    });
    assert!(one.heard().contains(&"2 is at 127.0.0.1".to_owned()));

    let remembered = one.peers.take_changed_ips().unwrap().clone();
    drop((one, three));
    let mut one = with_stale_name(1, [127, 0, 0, 1]);
    one.owner.hello.boot = 2;
    one.peers.recall_ips(one.now(), remembered);
    learns_members(&mut one, &members);
    until(&mut [&mut one, &mut two], "a link without a third node", |all| all[0].is_linked(2));
}

#[test]
fn an_address_behind_translation_is_not_believed() {
    let (mut one, mut two) = (with_stale_name(1, [172, 17, 0, 2]), Place::new(2));
    one.knows(&[&two]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2));
    // It follows the address on the same link.
    one.send(2, Class::Bulk, b"later");
    until(&mut [&mut one, &mut two], "the packet", |all| all[1].owner.events.len() > 1);
    assert_eq!(two.heard(), ["up 1.1", "later from 1"]);
}

/// Checks only the socket options, because no test here can cut a connection silently. `cargo x lab
/// --fault cut --seconds 80` shows the effect.
#[test]
fn both_ends_of_a_link_time_out_on_unacknowledged_data() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.knows(&[&two]);
    two.knows(&[&one]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    for place in [&one, &two] {
        for entry in place.peers.links.values() {
            assert_eq!(
                sockopt::tcp_user_timeout(entry.link.stream.lock().socket()).unwrap(),
                UNCONFIRMED_MS_MAX
            );
        }
    }
}

#[test]
fn the_higher_node_dials_if_the_lower_one_does_not() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    two.knows(&[&one]);
    two.poll();
    assert!(two.peers.links.is_empty(), "the lower has a second");
    two.ahead = Duration::from_secs(1);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
}

#[test]
fn one_link_remains_when_both_nodes_dial_at_once() {
    for _ in 0..20 {
        let (mut one, mut two) = (Place::new(1), Place::new(2));
        one.knows(&[&two]);
        two.knows(&[&one]);
        two.ahead = Duration::from_secs(1);
        until(&mut [&mut one, &mut two], "one link", |all| {
            let settled =
                |place: &Place, other| place.peers.links.len() == 1 && place.is_linked(other);
            settled(all[0], 2) && settled(all[1], 1)
        });
        let last = |heard: Vec<String>| heard.last().cloned();
        assert_eq!(last(one.heard()), Some("up 2.1".into()));
        assert_eq!(last(two.heard()), Some("up 1.1".into()));
    }
}

#[test]
fn of_two_crossed_connections_the_one_dialled_by_the_lower_node_stays() {
    // This end is the lower node and dialled.
    let listener = StdListener::bind("127.0.0.1:0").unwrap();
    let theirs = hello(2, listener.local_addr().unwrap());
    let mut one = Place::new(1);
    let address = one.address;
    let list = [(NodeId(2), theirs.peer.clone())];
    one.peers.set_members(one.now(), &list, &mut one.owner);
    let _link = beside(&mut one, || ScriptedPeer::accept(&listener, theirs.clone()).unwrap());
    until(&mut [&mut one], "a link", |all| all[0].is_linked(2));
    let second = beside(&mut one, || ScriptedPeer::dial(address, theirs.clone()));
    assert_eq!(refused_with(second), Code::Busy);
    assert_eq!(one.heard(), ["up 2.1"]);
    // Much later the two cannot have crossed: the other end has lost the first connection.
    one.ahead = CROSSING_TIME_MAX;
    let _second = beside(&mut one, || ScriptedPeer::dial(address, theirs.clone()).unwrap());
    until(&mut [&mut one], "the second", |all| all[0].owner.events.len() == 2);
    assert_eq!(one.heard(), ["down 2 gone=false", "up 2.1"]);

    // This end is the higher node and dialled.
    let listener = StdListener::bind("127.0.0.1:0").unwrap();
    let theirs = hello(2, listener.local_addr().unwrap());
    let mut five = Place::new(5);
    let address = five.address;
    let list = [(NodeId(2), theirs.peer.clone())];
    five.peers.set_members(five.now(), &list, &mut five.owner);
    five.ahead = Duration::from_secs(1);
    let mut first = beside(&mut five, || ScriptedPeer::accept(&listener, theirs.clone()).unwrap());
    until(&mut [&mut five], "a link", |all| all[0].is_linked(2));
    let _second = beside(&mut five, || ScriptedPeer::dial(address, theirs.clone()).unwrap());
    until(&mut [&mut five], "the second", |all| all[0].owner.events.len() == 3);
    assert_eq!(five.heard(), ["up 2.1", "down 2 gone=false", "up 2.1"]);
    assert!(beside(&mut five, || first.is_closed()));
}

#[test]
fn a_second_node_with_the_same_number_is_refused_and_the_link_stays() {
    let mut one = Place::new(1);
    let address = one.address;
    let theirs = hello(2, free_address());
    let _link = beside(&mut one, || ScriptedPeer::dial(address, theirs.clone()).unwrap());
    for (incarnation, boot) in [(99, 1), (theirs.incarnation, 0)] {
        let impostor = PeerHello { incarnation, boot, ..theirs.clone() };
        let refused = beside(&mut one, || ScriptedPeer::dial(address, impostor));
        assert_eq!(refused_with(refused), Code::NodeConflict);
    }
    let itself = hello(1, free_address());
    let refused = beside(&mut one, || ScriptedPeer::dial(address, itself));
    assert!(matches!(refused, Err(PeerError::SameNode(NodeId(1)))));
    assert_eq!(one.heard(), ["up 2.1"]);
    assert!(one.is_linked(2));
}

#[test]
fn a_node_ends_after_repeated_reports_that_its_number_is_taken() {
    let mut one = Place::new(1);
    let address = one.address;
    let theirs = hello(2, free_address());
    let _link = beside(&mut one, || ScriptedPeer::dial(address, theirs).unwrap());
    let mut impostor = Place::with(2, &[one.address], |hello| hello.incarnation = 99);
    until(&mut [&mut one, &mut impostor], "a refusal", |all| all[1].peers.conflict.is_some());
    assert_eq!(impostor.peers.take_fatal(), None, "the other may just be ending");
    impostor.ahead = Duration::from_secs(4);
    let mut fatal = None;
    until(&mut [&mut one, &mut impostor], "the end", |all| {
        fatal = all[1].peers.take_fatal();
        fatal.is_some()
    });
    let fatal = fatal.unwrap();
    assert_eq!(fatal.exit_code(), 2);
    assert!(
        fatal.message().contains("uses this node.id") && fatal.hint().contains("node.id"),
        "{fatal}"
    );
    assert_eq!(impostor.heard(), [""; 0]);
    assert_eq!(one.heard(), ["up 2.1"]);
}

#[test]
fn a_later_boot_replaces_the_link_and_proves_that_the_earlier_process_ended() {
    let mut one = Place::new(1);
    let address = one.address;
    let theirs = hello(2, free_address());
    let mut old = beside(&mut one, || ScriptedPeer::dial(address, theirs.clone()).unwrap());
    let later = PeerHello { boot: 2, ..theirs };
    let _new = beside(&mut one, || ScriptedPeer::dial(address, later).unwrap());
    until(&mut [&mut one], "the new one", |all| all[0].owner.events.len() == 3);
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=true", "up 2.2"]);
    assert!(beside(&mut one, || old.is_closed()));
}

#[test]
fn a_refused_node_gets_the_reason_and_no_link() {
    let mut one = Place::new(1);
    one.owner.unwanted = Some((NodeId(2), Code::Removed));
    let address = one.address;
    let refused = beside(&mut one, || ScriptedPeer::dial(address, hello(2, free_address())));
    assert_eq!(refused_with(refused), Code::Removed);
    assert!(one.heard().is_empty());
}

#[test]
fn a_process_that_ends_is_reported_as_ended() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.knows(&[&two]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    drop(two);
    let mut heard = Vec::new();
    until(&mut [&mut one], "the end", |all| {
        heard.extend(all[0].heard());
        heard.len() == 2
    });
    assert_eq!(heard, ["up 2.1", "down 2 gone=true"]);
}

#[test]
fn a_broken_connection_between_running_processes_is_restored() {
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.knows(&[&two]);
    two.knows(&[&one]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    for place in [&mut one, &mut two] {
        place.heard();
    }
    let token = one.peers.up[&NodeId(2)];
    one.peers.links[&token].link.stream.lock().socket().shutdown(net::Shutdown::Both).unwrap();
    let mut heard = [Vec::new(), Vec::new()];
    until(&mut [&mut one, &mut two], "a new link", |all| {
        for (place, heard) in all.iter_mut().zip(&mut heard) {
            heard.extend(place.heard());
        }
        heard.iter().all(|heard| heard.len() >= 2)
    });
    assert_eq!(heard[0][..2], ["down 2 gone=false", "up 2.1"]);
    assert_eq!(heard[1][..2], ["down 1 gone=false", "up 1.1"]);
}

#[test]
fn a_stalled_process_is_not_reported_as_ended() {
    // The kernel of a stalled process accepts connections, but no handshake follows.
    let listener = StdListener::bind("127.0.0.1:0").unwrap();
    let theirs = hello(2, listener.local_addr().unwrap());
    let mut one = Place::new(1);
    let address = one.address;
    let link = beside(&mut one, || ScriptedPeer::dial(address, theirs).unwrap());
    until(&mut [&mut one], "a link", |all| all[0].is_linked(2));
    drop(link);
    until(&mut [&mut one], "the break", |all| !all[0].is_linked(2));
    assert_eq!(one.heard(), ["up 2.1"], "not before it is known whether it is gone");
    one.ahead = Duration::from_millis(100);
    until(&mut [&mut one], "the verdict", |all| !all[0].owner.events.is_empty());
    assert_eq!(one.heard(), ["down 2 gone=false"]);
}

#[test]
fn a_joining_node_asks_its_seeds_in_turn_without_becoming_a_link() {
    let mut one = Place::new(1);
    let seeds = [free_address(), one.address];
    let mut joiner = Place::with(2, &seeds, |hello| (hello.cluster, hello.shard_count) = (None, 0));
    until(&mut [&mut one, &mut joiner], "an answer", |all| !all[1].owner.events.is_empty());
    let [PeerEvent::Up(member)] = &joiner.owner.events[..] else {
        panic!("{:?}", joiner.owner.events)
    };
    assert_eq!((member.cluster, member.shard_count), (Some(ClusterId(5)), 16));
    assert!(joiner.peers.describe_seeds().contains("refused"), "{}", joiner.peers.describe_seeds());
    until(&mut [&mut one, &mut joiner], "the end of it", |all| all[0].peers.links.is_empty());
    assert!(one.heard().iter().all(|event| event == "2 searches") && !joiner.is_linked(1));
}

#[test]
fn a_node_that_knows_no_members_connects_through_a_seed() {
    let mut one = Place::new(1);
    let mut two = Place::with(2, &[one.address], |_| {});
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    two.knows(&[&one]);
    two.poll();
    assert_eq!((one.heard(), two.heard()), (vec!["up 2.1".into()], vec!["up 1.1".into()]));
}

#[test]
fn a_seed_of_another_cluster_stops_a_node_that_knows_no_members() {
    let mut one = Place::new(1);
    let mut two = Place::with(2, &[one.address], |hello| hello.cluster = Some(ClusterId(6)));
    let mut fatal = None;
    until(&mut [&mut one, &mut two], "the end", |all| {
        fatal = all[1].peers.take_fatal();
        fatal.is_some()
    });
    let fatal = fatal.unwrap();
    assert_eq!(fatal.exit_code(), 2);
    assert!(fatal.message().contains("another cluster"), "{fatal}");
}

#[test]
fn a_wrong_secret_is_reported_and_the_node_keeps_trying() {
    let mut one = Place::new(1);
    let mut two = Place::with(2, &[one.address], |_| {});
    two.peers.secret = MacKey::new([8; 32]).into();
    until(&mut [&mut one, &mut two], "words", |all| {
        all[1].peers.describe_seeds().contains("secret does not match")
    });
    assert_eq!(two.peers.take_fatal(), None);
    assert!(one.heard().is_empty() && two.heard().is_empty());
}

/// TLS settings of a node with its certificate from `authority`.
fn certified(authority: &Authority, node: u16) -> Security {
    let hosts = [Host::parse("127.0.0.1").unwrap()];
    let issued = authority.issue(&Name::Node(NodeId(node)), &hosts, 10).unwrap();
    let (certificate, key) = (issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
    Security::of(
        &Identity::from_pem(certificate, key, authority.certificate_pem().as_bytes()).unwrap(),
    )
    .unwrap()
}

#[test]
fn links_with_certificates_carry_packets_of_every_size() {
    let authority = Authority::make(10).unwrap();
    let (mut one, mut two) = (Place::new(1), Place::new(2));
    one.peers.set_security(certified(&authority, 1));
    two.peers.set_security(certified(&authority, 2));
    one.knows(&[&two]);
    two.knows(&[&one]);
    until(&mut [&mut one, &mut two], "a link", |all| all[0].is_linked(2) && all[1].is_linked(1));
    assert_eq!((one.heard(), two.heard()), (vec!["up 2.1".to_owned()], vec!["up 1.1".to_owned()]));
    let large: &'static [u8] = vec![b'x'; 3 << 20].leak();
    one.send(2, Class::Bulk, large);
    one.send(2, Class::Bulk, b"last");
    let mut lengths = Vec::new();
    until(&mut [&mut one, &mut two], "both packets", |all| {
        lengths.extend(all[1].heard().iter().map(String::len));
        lengths.len() == 2
    });
    assert_eq!(lengths, [large.len() + " from 1".len(), "last from 1".len()]);
    until(&mut [&mut one, &mut two], "quiet", |all| all[0].peers.is_quiet());
}

#[test]
fn a_node_with_another_nodes_certificate_is_refused_by_either_end() {
    let authority = Authority::make(10).unwrap();
    for (accepting, dialling, says) in [
        (1, 3, "the certificate belongs to node 3, but the peer claims to be node 2"),
        (3, 2, "the certificate belongs to node 3, but the peer claims to be node 1"),
    ] {
        let mut one = Place::new(1);
        let mut two = Place::with(2, &[one.address], |_| {});
        one.peers.set_security(certified(&authority, accepting));
        two.peers.set_security(certified(&authority, dialling));
        until(&mut [&mut one, &mut two], "words", |all| {
            all[1].peers.describe_seeds().contains(says)
        });
        // The node with the wrong certificate may consider the link up until it gets the refusal.
        let honest = if accepting == 1 { &mut one } else { &mut two };
        assert!(honest.heard().is_empty());
    }
}

#[test]
fn failed_tls_sessions_are_counted_by_reason() {
    let (authority, other) = (Authority::make(10).unwrap(), Authority::make(10).unwrap());
    let mut one = Place::new(1);
    let mut two = Place::with(2, &[one.address], |_| {});
    one.peers.set_security(certified(&authority, 1));
    two.peers.set_security(certified(&other, 2));
    until(&mut [&mut one, &mut two], "words", |all| {
        all[1].peers.describe_seeds().contains("no trusted authority")
    });
    until(&mut [&mut one, &mut two], "the count", |all| {
        all[1].peers.failures().contains_key(&("out", "unknown_authority"))
            && all[0]
                .peers
                .failures()
                .keys()
                .any(|(port, reason)| (*port, *reason) == ("peer", "refused"))
    });
    // A node without certificates sends plain text.
    two.peers.set_security(Security::Plain);
    until(&mut [&mut one, &mut two], "the count", |all| {
        all[0].peers.failures().contains_key(&("peer", "plain_text"))
    });
    assert!(one.heard().is_empty() && two.heard().is_empty());
}

#[test]
fn a_seed_that_leads_to_the_node_itself_is_skipped() {
    let address = free_address();
    let mut one = Place::at(hello(1, address), address, &[address]);
    until(&mut [&mut one], "the insight", |all| {
        all[0].peers.describe_seeds().is_empty() && all[0].peers.links.is_empty()
    });
    assert_eq!((one.peers.take_fatal(), one.peers.conflict), (None, None));
}

#[test]
fn garbage_and_connection_floods_before_the_handshake_are_cheap() {
    let mut one = Place::new(1);
    let address = one.address;
    for garbage in [vec![0xff; 64], vec![0; 20 << 10], b"GET / HTTP/1.1\r\n\r\n".to_vec()] {
        let closed = beside(&mut one, move || {
            let mut peer = ScriptedPeer::of(net::TcpStream::connect(address).unwrap());
            // The other end may close before everything was sent.
            let offered = peer.stream.write_all(&garbage);
            while peer.more() {}
            offered.is_ok() || offered.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
        });
        assert!(closed);
    }
    let mut idle = Vec::new();
    for _ in 0..3 * one.peers.unauthenticated_max {
        idle.push(net::TcpStream::connect(address).unwrap());
        one.poll();
        assert!(one.peers.links.len() <= one.peers.unauthenticated_max);
    }
    let _node = beside(&mut one, || ScriptedPeer::dial(address, hello(2, free_address())).unwrap());
    until(&mut [&mut one], "a link", |all| all[0].is_linked(2));
    one.ahead = UNAUTHENTICATED_TIME_MAX;
    one.poll();
    assert_eq!(one.peers.links.len(), 1, "silent connections end after two seconds");
    assert_eq!(one.heard(), ["up 2.1"]);
}

#[test]
fn a_link_to_a_peer_that_never_reads_is_closed() {
    static LARGE: [u8; 4 << 20] = [0; 4 << 20];
    let mut one = Place::new(1);
    let address = one.address;
    let list = [(NodeId(2), free_address().to_string())];
    let _slow = beside(&mut one, || ScriptedPeer::dial(address, hello(2, free_address())).unwrap());
    one.peers.set_members(one.now(), &list, &mut one.owner);
    let token = one.peers.up[&NodeId(2)];
    until(&mut [&mut one], "a full socket", |all| {
        all[0].send(2, Class::Bulk, &LARGE);
        all[0].poll();
        all[0].peers.links[&token].link.is_blocked()
    });
    one.ahead = Duration::from_millis(9_900);
    one.poll();
    assert!(one.is_linked(2));
    one.ahead = Duration::from_secs(12);
    one.poll();
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=false"]);

    let _slow = beside(&mut one, || ScriptedPeer::dial(address, hello(2, free_address())).unwrap());
    until(&mut [&mut one], "a link", |all| all[0].is_linked(2));
    for _ in 0..20 {
        one.send(2, Class::Bulk, &LARGE);
    }
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=false"], "the send queue is full");
}

#[test]
fn malformed_packets_close_the_link() {
    let mut one = Place::new(1);
    let address = one.address;
    let mut node =
        beside(&mut one, || ScriptedPeer::dial(address, hello(2, free_address())).unwrap());
    node.stream.write_all(&[0, 0, 0, 1, 9]).unwrap();
    until(&mut [&mut one], "the end", |all| !all[0].is_linked(2) && all[0].owner.events.len() == 2);
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=false"]);
    assert!(beside(&mut one, || node.is_closed()));
}

#[test]
fn a_removed_member_gets_pending_packets_before_its_link_closes() {
    let mut one = Place::new(1);
    let address = one.address;
    let theirs = hello(2, free_address());
    let mut node = beside(&mut one, || ScriptedPeer::dial(address, theirs.clone()).unwrap());
    one.peers.set_members(one.now(), &[(NodeId(2), theirs.peer)], &mut one.owner);
    one.send(2, Class::Heartbeat, b"farewell");
    one.peers.set_members(one.now(), &[], &mut one.owner);
    assert_eq!(one.heard(), ["up 2.1", "down 2 gone=false"]);
    let word = beside(&mut one, || {
        while node.more() {}
        let mut reader = PacketReader::new();
        *reader.buffer() = node.buffer.split();
        reader.next().unwrap().unwrap().body
    });
    assert_eq!(word, &b"farewell"[..]);
}
