//! Tests of TLS sessions over a connection in memory: which certificates are accepted, and data in
//! pieces of every size.

use std::{
    cell::RefCell,
    collections::VecDeque,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr},
    rc::Rc,
};

use swarmmq_protocol::{id::NodeId, limits::UNAUTHENTICATED_BYTES_MAX};

use crate::{
    Acceptor, Authority, Connector, Host, Identity, Issued, Name, Stream, TlsError, error::Refusal,
};

const LOCAL_HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const DAY: u64 = 86_400;

/// One direction of a connection: bytes in transit, free space, and the most bytes that one read
/// returns.
#[derive(Debug)]
struct Lane {
    bytes: VecDeque<u8>,
    capacity: usize,
    portion: usize,
    closed: bool,
    total: usize,
}

type Shared = Rc<RefCell<Lane>>;

/// One end of a connection in memory.
#[derive(Debug)]
struct Wire {
    incoming: Shared,
    outgoing: Shared,
}

fn lane() -> Shared {
    let lane = Lane {
        bytes: VecDeque::new(),
        capacity: usize::MAX,
        portion: usize::MAX,
        closed: false,
        total: 0,
    };
    Rc::new(RefCell::new(lane))
}

fn wires() -> (Wire, Wire) {
    let (up, down) = (lane(), lane());
    (
        Wire { incoming: Rc::clone(&down), outgoing: Rc::clone(&up) },
        Wire { incoming: up, outgoing: down },
    )
}

impl Read for Wire {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut lane = self.incoming.borrow_mut();
        if lane.bytes.is_empty() {
            return if lane.closed { Ok(0) } else { Err(io::ErrorKind::WouldBlock.into()) };
        }
        let portion = lane.portion.min(into.len());
        lane.bytes.read(&mut into[..portion])
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut lane = self.outgoing.borrow_mut();
        if lane.capacity == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let count = bytes.len().min(lane.capacity);
        lane.capacity -= count;
        lane.total += count;
        lane.bytes.extend(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn hosts() -> Vec<Host> {
    ["127.0.0.1", "queue.example.com"].iter().filter_map(|host| Host::parse(host)).collect()
}

fn node(number: u16) -> Name {
    Name::Node(NodeId(number))
}

fn identity(issued: &Issued, trusts: &Authority) -> Identity {
    let (certificate, key) = (issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
    Identity::from_pem(certificate, key, trusts.certificate_pem().as_bytes()).unwrap()
}

/// Identity with a certificate of this authority.
fn of(authority: &Authority, name: &Name) -> Identity {
    let hosts = if matches!(name, Name::Node(_)) { hosts() } else { Vec::new() };
    identity(&authority.issue(name, &hosts, 10).unwrap(), authority)
}

fn connector(authority: &Authority) -> Connector {
    Connector::new(authority.certificate_pem().as_bytes(), None).unwrap()
}

type Ends = (Stream<Wire>, Stream<Wire>);

/// A client and a node before the handshake.
fn client_and_node() -> Ends {
    let authority = Authority::make(30).unwrap();
    let (near, far) = wires();
    let client = connector(&authority).connect(near, "127.0.0.1").unwrap();
    (client, of(&authority, &node(1)).clients().unwrap().accept(far).unwrap())
}

/// Runs the handshake at both ends in turns until nothing changes any more.
fn shake((near, far): &mut Ends) -> (io::Result<bool>, io::Result<bool>) {
    let mut results = (Ok(false), Ok(false));
    for _ in 0..8 {
        results = (near.handshake(), far.handshake());
    }
    // Reads messages that the other end sent after this end had completed its handshake.
    if matches!(results.0, Ok(true)) {
        match near.read(&mut [0; 16]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => results.0 = Err(error),
            Ok(_) => {}
        }
    }
    results
}

fn established() -> Ends {
    let mut ends = client_and_node();
    let (near, far) = shake(&mut ends);
    assert!(near.unwrap() && far.unwrap());
    ends.0.trust();
    ends.1.trust();
    ends
}

/// Errors of the dialling and of the accepting end.
fn failures(ends: &mut Ends) -> (Option<TlsError>, Option<TlsError>) {
    let (near, far) = shake(ends);
    let why =
        |result: io::Result<bool>| result.err().and_then(|error| TlsError::of(&error).cloned());
    (why(near), why(far))
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31 % 251) as u8).collect()
}

/// Sends `bytes` and reads until all of them have arrived.
fn carry(from: &mut Stream<Wire>, to: &mut Stream<Wire>, bytes: &[u8], buffer: usize) -> Vec<u8> {
    let (mut sent, mut came) = (0, Vec::new());
    let mut capacity = vec![0; buffer];
    for _ in 0..1_000_000 {
        if sent < bytes.len() {
            match from.write(&bytes[sent..]) {
                Ok(count) => sent += count,
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
        } else if from.flush().is_ok() && came.len() == bytes.len() {
            return came;
        }
        match to.read(&mut capacity) {
            Ok(count) => came.extend_from_slice(&capacity[..count]),
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
        }
    }
    panic!("{} of {} bytes came", came.len(), bytes.len());
}

#[test]
fn data_arrives_and_is_encrypted_on_the_wire() {
    let (mut near, mut far) = established();
    near.write_all(b"the secret word").unwrap();
    let seen: Vec<u8> = near.socket().outgoing.borrow().bytes.iter().copied().collect();
    assert!(!seen.windows(6).any(|part| part == b"secret"));
    let mut came = [0; 64];
    assert_eq!(far.read(&mut came).unwrap(), 15);
    assert_eq!(&came[..15], b"the secret word");
    assert_eq!(far.read(&mut came).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    far.write_all(b"answer").unwrap();
    assert_eq!(near.read(&mut came).unwrap(), 6);
}

#[test]
fn small_slices_share_a_record_and_large_ones_are_not_copied() {
    let (mut near, mut far) = established();
    let wire = |near: &Stream<Wire>| near.socket().outgoing.borrow().total;
    let before = wire(&near);
    let slices = [&b"one "[..], b"two ", b"three"].map(io::IoSlice::new);
    assert_eq!(near.write_vectored(&slices).unwrap(), 13);
    assert_eq!(wire(&near) - before, 13 + 22, "one record: header, type, tag");
    let mut came = [0; 64];
    let count = far.read(&mut came).unwrap();
    assert_eq!(&came[..count], b"one two three");
    let large = pattern(100_000);
    let slices = [io::IoSlice::new(&large), io::IoSlice::new(b"x")];
    let taken = near.write_vectored(&slices).unwrap();
    assert_eq!(taken, 64 << 10);
}

#[test]
fn data_arrives_unchanged_for_all_piece_and_buffer_sizes() {
    let bytes = pattern(200_000);
    for (portion, buffer) in
        [(1, 4096), (7, 64), (16_384, 1), (usize::MAX, 100_000), (20_000, 8_193)]
    {
        let (mut near, mut far) = established();
        let small = &bytes[..if portion == 1 || buffer == 1 { 40_000 } else { bytes.len() }];
        near.socket().outgoing.borrow_mut().portion = portion;
        assert!(
            carry(&mut near, &mut far, small, buffer) == small,
            "portions of {portion} into {buffer}"
        );
        assert!(!far.has_more() && !near.has_unsent());
    }
}

#[test]
fn a_handshake_succeeds_with_single_bytes() {
    let mut ends = client_and_node();
    ends.0.socket().outgoing.borrow_mut().portion = 1;
    ends.0.socket().incoming.borrow_mut().portion = 1;
    for _ in 0..10_000 {
        ends.0.handshake().unwrap();
        ends.1.handshake().unwrap();
    }
    assert!(!ends.0.is_handshaking() && !ends.1.is_handshaking());
}

#[test]
fn a_slow_socket_gets_everything_in_order_and_flush_reports_completion() {
    let (mut near, mut far) = established();
    let bytes = pattern(150_000);
    let lane = Rc::clone(&near.socket().outgoing);
    lane.borrow_mut().capacity = 10;
    let mut sent = near.write(&bytes).unwrap();
    assert_eq!(sent, 64 << 10, "one piece is taken, whatever the socket does");
    assert!(near.has_unsent());
    assert_eq!(near.write(&bytes[sent..]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(near.flush().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    let mut came = Vec::new();
    let mut capacity = vec![0; 50_000];
    while came.len() < bytes.len() {
        lane.borrow_mut().capacity = 1_000;
        if sent < bytes.len() {
            sent += near.write(&bytes[sent..]).unwrap_or(0);
        } else {
            let _more_to_flush = near.flush().is_err();
        }
        match far.read(&mut capacity) {
            Ok(count) => came.extend_from_slice(&capacity[..count]),
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
        }
    }
    assert!(came == bytes && !near.has_unsent());
    near.flush().unwrap();
}

#[test]
fn before_the_handshake_writes_only_send_handshake_messages() {
    let (mut near, mut far) = client_and_node();
    assert_eq!(near.write(b"early").unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert!(near.socket().outgoing.borrow().total > 100, "the first word of the handshake");
    assert_eq!(far.read(&mut [0; 8]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(far.write(b"early").unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(near.read(&mut [0; 8]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(near.write(b"late").unwrap(), 4);
    assert_eq!(far.read(&mut [0; 8]).unwrap(), 4);
}

#[test]
fn both_ends_learn_the_name_of_the_other_end() {
    let authority = Authority::make(30).unwrap();
    let (one, two) = (of(&authority, &node(1)), of(&authority, &node(2)));
    let (near, far) = wires();
    let mut ends = (
        one.dialler().unwrap().dial(near, LOCAL_HOST).unwrap(),
        two.peers().unwrap().accept(far).unwrap(),
    );
    assert_eq!(failures(&mut ends), (None, None));
    assert_eq!((ends.0.peer(), ends.1.peer()), (Some(&node(2)), Some(&node(1))));
    assert!(ends.1.socket().incoming.borrow().total < UNAUTHENTICATED_BYTES_MAX);

    let billing = Name::client("billing").unwrap();
    let pem = authority.certificate_pem().as_bytes();
    for (shown, expected) in [(Some(of(&authority, &billing)), Some(&billing)), (None, None)] {
        let (near, far) = wires();
        let connector = Connector::new(pem, shown.as_ref()).unwrap();
        let mut ends = (
            connector.connect(near, "127.0.0.1").unwrap(),
            two.clients().unwrap().accept(far).unwrap(),
        );
        assert_eq!(failures(&mut ends), (None, None));
        assert_eq!(ends.1.peer(), expected);
    }
}

#[test]
fn a_client_accepts_only_the_dialled_host_and_known_authorities() {
    let (authority, other) = (Authority::make(30).unwrap(), Authority::make(30).unwrap());
    let served = of(&authority, &node(1)).clients().unwrap();
    let attempt = |connector: &Connector, host: &str| {
        let (near, far) = wires();
        failures(&mut (connector.connect(near, host).unwrap(), served.accept(far).unwrap()))
    };
    for host in ["127.0.0.1", "queue.example.com"] {
        assert_eq!(attempt(&connector(&authority), host), (None, None), "{host}");
    }
    let (near, far) = attempt(&connector(&authority), "127.0.0.2");
    let text = near.unwrap().to_string();
    assert!(
        text.contains("not valid for 127.0.0.2") && text.contains("queue.example.com"),
        "{text}"
    );
    assert!(matches!(far, Some(TlsError::Refused(_))), "{far:?}");
    let (near, far) = attempt(&connector(&other), "127.0.0.1");
    assert_eq!(near, Some(TlsError::UnknownAuthority));
    assert_eq!(far, Some(TlsError::Refused(Refusal::UnknownAuthority)));
    assert!(matches!(
        connector(&authority).connect(wires().0, "not a host").unwrap_err(),
        TlsError::BadHost(_)
    ));
    // While one authority replaces another, clients trust both.
    let both = [other.certificate_pem(), authority.certificate_pem()].concat();
    assert_eq!(attempt(&Connector::new(both.as_bytes(), None).unwrap(), "127.0.0.1"), (None, None));
}

/// Server with a certificate that [`Identity`] would refuse.
fn serving(authority: &Authority, issued: &Issued) -> Acceptor {
    crate::identity::serving(authority, issued)
}

#[test]
fn a_certificate_is_accepted_only_during_its_validity() {
    let authority = Authority::make(30).unwrap();
    let now = crate::certificate::now();
    for (from, until) in [(now - 9 * DAY, now - 2 * DAY), (now + 2 * DAY, now + 9 * DAY)] {
        let issued = authority.issue_between(&node(1), &hosts(), from, until).unwrap();
        let (near, far) = wires();
        let mut ends = (
            connector(&authority).connect(near, "127.0.0.1").unwrap(),
            serving(&authority, &issued).accept(far).unwrap(),
        );
        let expected = if until < now {
            TlsError::Expired { not_after: Some(until) }
        } else {
            TlsError::NotValidYet { not_before: Some(from) }
        };
        let (near, far) = failures(&mut ends);
        assert_eq!(near, Some(expected));
        assert!(matches!(far, Some(TlsError::Refused(_))), "{far:?}");
        let (certificate, key) = (issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
        let error = Identity::from_pem(certificate, key, authority.certificate_pem().as_bytes())
            .unwrap_err();
        assert!(
            error.to_string().contains(if until < now { "expired" } else { "not valid before" }),
            "{error}"
        );
    }
}

#[test]
fn a_client_certificate_cannot_be_used_by_a_server() {
    let authority = Authority::make(30).unwrap();
    let issued = authority.issue(&Name::client("mallory").unwrap(), &[], 10).unwrap();
    let acceptor = serving(&authority, &issued);
    let (near, far) = wires();
    let mut ends =
        (connector(&authority).connect(near, "127.0.0.1").unwrap(), acceptor.accept(far).unwrap());
    assert_eq!(failures(&mut ends).0, Some(TlsError::WrongUse));
}

#[test]
fn the_peer_port_accepts_only_certificates_of_the_authority() {
    let (authority, other) = (Authority::make(30).unwrap(), Authority::make(30).unwrap());
    let served = of(&authority, &node(1)).peers().unwrap();
    // A peer that trusts this cluster but has a certificate of another authority.
    let foreign =
        identity_that_trusts(&other.issue(&node(2), &hosts(), 10).unwrap(), &other, &authority);
    let (near, far) = wires();
    let mut ends =
        (foreign.dialler().unwrap().dial(near, LOCAL_HOST).unwrap(), served.accept(far).unwrap());
    let (near, far) = failures(&mut ends);
    assert_eq!(far, Some(TlsError::UnknownAuthority));
    assert_eq!(near, Some(TlsError::Refused(Refusal::UnknownAuthority)));
    // A peer without a certificate, first with the protocol of nodes and then with that of clients.
    let (near, far) = wires();
    let mut ends = (
        crate::identity::nameless(&authority).dial(near, LOCAL_HOST).unwrap(),
        served.accept(far).unwrap(),
    );
    let (near, far) = failures(&mut ends);
    assert_eq!(
        (near, far),
        (Some(TlsError::Refused(Refusal::Missing)), Some(TlsError::NoCertificate))
    );
    let (near, far) = wires();
    let mut ends =
        (connector(&authority).connect(near, "127.0.0.1").unwrap(), served.accept(far).unwrap());
    assert_eq!(failures(&mut ends), (Some(TlsError::OtherProtocol), Some(TlsError::OtherProtocol)));
}

/// Trusts one authority and sends a certificate of another one.
fn identity_that_trusts(issued: &Issued, own: &Authority, trusted: &Authority) -> Identity {
    let both = [own.certificate_pem(), trusted.certificate_pem()].concat();
    let (certificate, key) = (issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
    Identity::from_pem(certificate, key, both.as_bytes()).unwrap()
}

#[test]
fn plain_text_garbage_and_old_versions_have_their_own_errors() {
    // A TLS 1.2 hello: without supported_versions (RFC 8446, 4.2.1) it offers nothing newer.
    let mut hello = vec![22, 3, 1, 0, 53, 1, 0, 0, 49, 3, 3];
    hello.extend([7; 32]);
    hello.extend([0, 0, 2, 0xc0, 0x2b, 1, 0, 0, 8, 0, 10, 0, 4, 0, 2, 0, 23]);
    let length = hello.len() - 5;
    hello[4] = length as u8;
    hello[8] = (length - 4) as u8;
    for (said, expected) in [
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "plain_text"),
        (b"\0\0\0\x10SWMQ".to_vec(), "plain_text"),
        (hello, "old_version"),
        ([22, 3, 1, 0, 5, 9, 9, 9, 9, 9].to_vec(), "broken"),
        ([22, 3, 3, 0xff, 0xff].to_vec(), "broken"),
    ] {
        let (near, mut far) = client_and_node();
        let mut wire = near.socket().outgoing.borrow_mut();
        wire.bytes.extend(&said);
        drop(wire);
        let error = far.handshake().unwrap_err();
        let failure = TlsError::of(&error).unwrap();
        assert_eq!(failure.kind(), expected, "{said:?}: {failure}");
        assert!(!failure.hint().is_empty());
        assert_eq!(far.failure(), Some(failure));
        assert!(far.write(b"x").is_err() && far.read(&mut [0; 8]).is_err());
    }
}

#[test]
fn a_server_without_tls_is_distinguished_from_a_broken_one() {
    let (mut near, far) = client_and_node();
    near.handshake().unwrap();
    far.socket().outgoing.borrow_mut().bytes.extend(b"\0\0\0\x10plain");
    assert_eq!(TlsError::of(&near.handshake().unwrap_err()), Some(&TlsError::PlainText));
}

#[test]
fn an_unauthenticated_peer_may_send_at_most_eight_kibibytes() {
    let (near, mut far) = client_and_node();
    let mut record = vec![22, 3, 1, 0x3f, 0xff, 1, 0, 0x3f, 0xfb];
    record.resize(UNAUTHENTICATED_BYTES_MAX, 0);
    near.socket().outgoing.borrow_mut().bytes.extend(&record);
    assert!(!far.handshake().unwrap());
    near.socket().outgoing.borrow_mut().bytes.push_back(0);
    assert_eq!(TlsError::of(&far.handshake().unwrap_err()), Some(&TlsError::TooMuch));
    // After the TLS handshake the limit still applies until the caller removes it.
    let mut ends = client_and_node();
    let (one, other) = shake(&mut ends);
    assert!(one.unwrap() && other.unwrap());
    ends.0.write_all(&pattern(UNAUTHENTICATED_BYTES_MAX)).unwrap();
    let mut capacity = vec![0; 64 << 10];
    let read = ends
        .1
        .read(&mut capacity)
        .map(|_| ())
        .and_then(|()| ends.1.read(&mut capacity).map(|_| ()));
    assert_eq!(read.err().as_ref().and_then(TlsError::of), Some(&TlsError::TooMuch));
}

#[test]
fn a_stream_ends_with_or_without_an_announcement() {
    let mut buffer = [0; 64];
    let (mut near, mut far) = established();
    near.write_all(b"last").unwrap();
    near.close();
    assert_eq!(far.read(&mut buffer).unwrap(), 4);
    assert_eq!(far.read(&mut buffer).unwrap(), 0, "it said so");

    let (mut near, mut far) = established();
    near.write_all(b"last").unwrap();
    near.socket().outgoing.borrow_mut().closed = true;
    assert_eq!(far.read(&mut buffer).unwrap(), 4);
    assert_eq!(far.read(&mut buffer).unwrap(), 0, "it was cut");

    let (near, mut far) = client_and_node();
    near.socket().outgoing.borrow_mut().closed = true;
    assert_eq!(far.handshake().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[test]
fn a_changed_bit_ends_the_session_without_releasing_data() {
    let (mut near, mut far) = established();
    near.write_all(&pattern(100)).unwrap();
    *near.socket().outgoing.borrow_mut().bytes.get_mut(40).unwrap() ^= 1;
    let mut buffer = [0; 200];
    let error = far.read(&mut buffer).unwrap_err();
    assert_eq!(TlsError::of(&error).unwrap().kind(), "broken");
    assert_eq!(buffer, [0; 200]);
    assert!(near.read(&mut buffer).is_err(), "the other end hears of it");
}

#[test]
fn an_idle_session_has_no_buffers() {
    let (mut near, mut far) = established();
    let came = carry(&mut near, &mut far, &pattern(300_000), 10_000);
    assert_eq!(came.len(), 300_000);
    for end in [&near, &far] {
        assert_eq!(end.buffered_bytes(), 0);
    }
}

#[test]
fn keys_are_renewed_in_time_without_an_effect_on_the_data() {
    let authority = Authority::make(30).unwrap();
    let (near, far) = wires();
    // The keys of this test are used up after six records; real ones last for 2^24.
    let (connector, acceptor) = crate::identity::with_short_lived_keys(&authority, 6);
    let mut ends = (connector.connect(near, "127.0.0.1").unwrap(), acceptor.accept(far).unwrap());
    assert_eq!(failures(&mut ends), (None, None));
    let (mut near, mut far) = ends;
    near.trust();
    far.trust();
    for round in 0..50 {
        let bytes = pattern(1_000 + round);
        assert!(carry(&mut near, &mut far, &bytes, 4096) == bytes, "round {round}");
        assert!(carry(&mut far, &mut near, &bytes, 4096) == bytes, "round {round}, back");
    }
}

#[test]
fn a_plain_stream_passes_data_to_its_socket_unchanged() {
    let (near, far) = wires();
    let (mut near, mut far) = (Stream::plain(near), Stream::plain(far));
    near.write_all(b"plain").unwrap();
    assert_eq!(near.socket().outgoing.borrow().bytes.len(), 5);
    let mut buffer = [0; 8];
    assert_eq!(far.read(&mut buffer).unwrap(), 5);
    assert!(far.handshake().unwrap() && !far.is_encrypted() && far.peer().is_none());
    far.close();
    assert!(!far.has_unsent() && !far.has_more());
}
