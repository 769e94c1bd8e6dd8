//! Attacks by clients on real nodes: with and without a keyring, and with every key that a client
//! has. Part of `cargo x attack`.
//!
//! After each attack the node must be alive, must not have panicked, and must serve an honest
//! client.

use std::{fs, path::Path, time::Duration};

use bytes::BytesMut;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    codec::Field,
    envelope::{Batch, admission_mac},
    error::{Code, Outcome},
    frame::{FRAME_HEADER_BYTES, FrameKind, Resolve},
    id::{Address, ProducerId},
    limits::{FRAME_BYTES_MAX, MAC_BYTES, SEQUENCE_MAX, TAG_BYTES, UNAUTHENTICATED_BYTES_MAX},
    mac::MacKey,
    order::Order,
};

use swarmmq_seal::{ClientKeyring, Keys, OpenError, Opener};

use crate::{
    attacker::{Attacker, Forger, admission_key, keyring},
    cluster::{Dev, column, figures, last, metric, ok, resident_bytes, until},
};

/// Recorded complete frames, one of each kind.
const FRAMES: &str = include_str!("../../../protocol/testdata/frames_v1.txt");
const ADMIN: &str = include_str!("../../../protocol/testdata/admin_v1.txt");

fn recorded() -> Vec<Vec<u8>> {
    let lines = FRAMES
        .lines()
        .chain(ADMIN.lines())
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let frames =
        lines.map(|line| base16ct::mixed::decode_vec(line.rsplit(' ').next().unwrap()).unwrap());
    // Includes responses, because a node must also survive frames that only nodes send.
    frames.collect()
}

/// Asserts that the node is alive, never panicked, and delivers a message.
fn serves(dev: &Dev) {
    let body = "still here";
    ok(&dev.run(&["send", "honest", body]));
    let received = dev.run(&["recv", "honest", "-n", "1", "--timeout", "20s", "--json"]);
    ok(&received);
    assert_eq!(column(&received, "body"), [body]);
    let log = Path::new(&dev.node("data")).parent().unwrap().join("node.log");
    let log = fs::read_to_string(log).unwrap();
    assert!(!log.contains("panicked"), "{log}");
}

/// Number of messages that a new group of the address gets.
fn count(dev: &Dev, address: &str) -> usize {
    let words =
        ["recv", address, "--group", "counting", "--from", "start", "--timeout", "3s", "--json"];
    column(&dev.run(&words), "body").iter().filter(|body| body.is_string()).count()
}

/// S1. Memory is not allocated for announced lengths before the bytes arrive. Tested on both ports,
/// with and without authentication.
#[test]
#[ignore = "long"]
fn false_lengths_allocate_no_memory() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    serves(&dev);
    let before = resident_bytes(dev.pid());
    let (mut sent, mut open) = (0, Vec::new());
    let lengths: [u32; 12] = [
        0,
        1,
        UNAUTHENTICATED_BYTES_MAX as u32,
        UNAUTHENTICATED_BYTES_MAX as u32 + 1,
        FRAME_BYTES_MAX as u32 - 1,
        FRAME_BYTES_MAX as u32,
        FRAME_BYTES_MAX as u32 + 1,
        8 << 20,
        i32::MAX as u32,
        1 << 31,
        u32::MAX - 15,
        u32::MAX,
    ];
    for kind in [1_u8, 3, 0x14, 0x24, 0x30, 0xff] {
        for length in lengths {
            let claim = [&length.to_be_bytes()[..], &[kind, 0, 0, 0], &[0; 8], &[0; 100]].concat();
            for port in ["client", "peer"] {
                let mut unauthenticated = Attacker::unauthenticated(&dev.node(port));
                unauthenticated.bytes(&claim);
                open.push(unauthenticated);
            }
            let mut client = Attacker::client(&dev.node("client"), &keyring);
            client.bytes(&claim);
            open.push(client);
            sent += 3 * (claim.len() as u64 + 1024);
        }
    }
    // All connections are open at once, unless the node closed them because of the announced
    // length.
    let grown = resident_bytes(dev.pid()).saturating_sub(before);
    let most = sent + open.len() as u64 * (8 << 10) + (2 << 20);
    assert!(
        grown <= most,
        "{grown} bytes for {sent} sent over {} connections; {most} may be",
        open.len()
    );
    drop(open);
    serves(&dev);
}

/// MAC and batch, as they end a publish frame, and where the ciphertext is in them.
fn signed(sealed: &Batch, admission: &MacKey) -> (Vec<u8>, std::ops::Range<usize>) {
    let mac = admission_mac(admission, sealed.head(), sealed.bytes());
    let bytes = [&mac[..], &sealed.to_bytes()].concat();
    let text = bytes.len() + TAG_BYTES - sealed.first().ciphertext_bytes()..bytes.len();
    (bytes, text)
}

fn batch_in(signed: &[u8]) -> Option<Batch> {
    Batch::from_bytes(signed[MAC_BYTES..].to_vec().into()).ok()
}

/// S6. No bit of a message can be changed in transit. The first node checks the header and the
/// cipher's tag; an attacker with the nodes' key can correct the MAC. The receiver checks
/// everything.
#[test]
#[ignore = "long"]
fn changing_any_bit_of_a_message_is_detected() {
    let dev = Dev::up_in_plain_text();
    let (keyring, admission) = (keyring(&dev), admission_key(&dev));
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    let mut forger = Forger::new(&mut attacker, &keyring, "bits", 40);
    let sealed = forger.seal(&[7; 900]);
    let mut opener = Opener::new(&attacker.keys(&keyring));
    assert!(opener.open(&sealed).is_ok());
    let ((bytes, text), mut refused, mut unopened) = (signed(&sealed, &admission), 0, 0);
    for bit in 0..8 * bytes.len() {
        let mut forged = bytes.clone();
        forged[bit / 8] ^= 1 << (bit % 8);
        if bit / 8 >= MAC_BYTES {
            let is_opened = batch_in(&forged).is_some_and(|it| opener.open(&it).is_ok());
            assert!(!is_opened, "bit {bit} was changed and the message opened");
            unopened += 1;
        }
        if !text.contains(&(bit / 8)) {
            match forger.publish_changed(&mut attacker, &sealed, &forged) {
                // Bytes that are no batch end the connection.
                None => attacker = Attacker::client(&dev.node("client"), &keyring),
                Some(result) => assert_eq!(result, (Outcome::Failed, Some(Code::Forged), false)),
            }
            refused += 1;
        }
    }
    assert_eq!(
        forger.publish(&mut attacker, &sealed),
        Some((Outcome::Ok, None, false)),
        "the message itself"
    );
    assert_eq!(count(&dev, "bits"), 1);
    figures(format_args!("{refused} forgeries refused by a node, {unopened} by a receiver"));
    serves(&dev);
}

/// S6. A million random forgeries of messages, most of them with a valid length, against both
/// checks.
#[test]
#[ignore = "long"]
fn none_of_a_million_forgeries_is_accepted() {
    let dev = Dev::up_in_plain_text();
    let (keyring, admission) = (keyring(&dev), admission_key(&dev));
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    let sealed = Forger::new(&mut attacker, &keyring, "forged", 41).seal(&[7; 40]);
    let mut opener = Opener::new(&attacker.keys(&keyring));
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = move || {
        // xorshift64 (Marsaglia 2003).
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let (sealed, text) = signed(&sealed, &admission);
    for number in 0..1_000_000 {
        let mut forged = sealed.clone();
        for _ in 0..=random() % 3 {
            let at = random() as usize % forged.len();
            forged[at] ^= 1 + (random() % 255) as u8;
        }
        let Some(batch) = batch_in(&forged) else { continue };
        let is_admitted = signed(&batch, &admission).0 == forged;
        assert!(
            !is_admitted || forged[..text.start] == sealed[..text.start],
            "{number} passes a node"
        );
        let is_opened = opener.open(&batch).is_ok();
        assert!(
            !is_opened || forged[MAC_BYTES..] == sealed[MAC_BYTES..],
            "{number} passes a receiver"
        );
    }
    figures(format_args!("1000000 random forgeries, 0 taken"));
}

/// S7. Replayed bytes never create a second message, from any sender and at any time.
#[test]
fn replayed_bytes_have_no_effect() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    let mut forger = Forger::new(&mut attacker, &keyring, "again", 42);
    let messages: Vec<Batch> = (0..20_u8).map(|number| forger.seal(&[number; 30])).collect();
    for sealed in &messages {
        assert_eq!(forger.publish(&mut attacker, sealed), Some((Outcome::Ok, None, false)));
    }
    let again = |attacker: &mut Attacker, when: &str| {
        for sealed in messages.iter().rev() {
            let outcome = forger.publish(attacker, sealed);
            assert_eq!(
                outcome,
                Some((Outcome::Ok, None, true)),
                "{when}: it is known as stored, once"
            );
        }
    };
    again(&mut attacker, "on the same connection");
    let mut other = Attacker::client(&dev.node("client"), &keyring);
    again(&mut other, "on another connection");
    // The shard of another address.
    let elsewhere = Forger::new(&mut other, &keyring, "elsewhere", 43);
    for sealed in &messages {
        let outcome = elsewhere.publish(&mut other, sealed);
        assert!(
            matches!(
                outcome,
                Some((Outcome::Ok, None, true) | (Outcome::Failed, Some(Code::Moved), _))
            ),
            "{outcome:?}"
        );
    }
    dev.crash_and_start();
    let mut after = Attacker::client(&dev.node("client"), &keyring);
    again(&mut after, "after a crash");
    assert_eq!((count(&dev, "again"), count(&dev, "elsewhere")), (20, 0));
    figures(format_args!("80 messages replayed, 0 effective"));
    serves(&dev);
}

/// S8. The ciphertext of one message under the header of another, with a corrected MAC. A node
/// cannot detect this, but a receiver does.
#[test]
fn a_ciphertext_under_another_header_cannot_be_decrypted() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    let mut messages = Vec::new();
    for (address, producer) in [("cut.a", 44), ("cut.b", 44), ("cut.a", 45)] {
        let mut forger = Forger::new(&mut attacker, &keyring, address, producer);
        messages.extend((0..3).map(|_| forger.seal(b"the same body in all of them")));
    }
    let mut opener = Opener::new(&attacker.keys(&keyring));
    let mut pasted_count = 0;
    for (one, other) in
        messages.iter().flat_map(|one| messages.iter().map(move |other| (one, other)))
    {
        if one == other {
            assert!(opener.open(one).is_ok());
            continue;
        }
        let header = one.first().header();
        let row = [header, &other.bytes()[header.len()..]].concat();
        let pasted = Batch::new(one.head().clone(), row.into()).unwrap();
        assert_eq!(opener.open(&pasted).err(), Some(OpenError::Forged));
        pasted_count += 1;
    }
    assert_eq!(pasted_count, messages.len() * (messages.len() - 1));
}

/// S11. All-zero keys are refused where they would be used, and a wrong key decrypts nothing.
#[test]
fn all_zero_and_wrong_keys_decrypt_nothing() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let text = fs::read_to_string(dev.directory().join("client.keyring")).unwrap();
    let roster = fs::read_to_string(dev.directory().join("master.roster")).unwrap();
    let roster = swarmmq_admin::roster::Roster::from_hex(&roster).unwrap();
    assert!(Keys::of_roster(&keyring, &roster).is_ok());
    for line in text.lines().filter(|line| line.contains(" = \"") && !line.contains("_public_key"))
    {
        let (name, value) = line.split_once(" = ").unwrap();
        let digits = value.trim_matches('"');
        let with = |other: &str| ClientKeyring::parse(&text.replace(digits, &other.repeat(64)));
        assert!(with("0").is_err(), "{name} of zeros is taken");
        assert_eq!(Keys::of_roster(&with("7").unwrap(), &roster).is_err(), name == "private_key");
    }
    serves(&dev);
}

/// S18. An authenticated client requests as much as it can: producers, addresses, and messages that
/// no consumer takes.
#[test]
#[ignore = "long"]
fn resources_of_one_client_are_limited() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    for number in 0..2_000_u128 {
        let forger = Forger::new(&mut attacker, &keyring, "greed", 1000 + number);
        assert_eq!(forger.producer, ProducerId(1000 + number));
    }
    let (mut made, mut refused) = (0, 0);
    for number in 0..2_000 {
        let address = Address::parse(&format!("greed.{number}")).unwrap();
        let resolve = Resolve {
            address,
            create: true,
            order: Some(Order::None),
            publishes: false,
            outdated: 0,
            deadline: Duration::from_secs(10),
        };
        match attacker.request(&Frame::Resolve(resolve)) {
            Some(Frame::Resolved(_)) => made += 1,
            Some(Frame::Response(response)) => {
                assert_eq!(Code::from_number(response.code), Some(Code::Limit), "{response:?}");
                refused += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(made + refused, 2_000);
    let resident = resident_bytes(dev.pid());
    assert!(resident < 256 << 20, "{} MiB", resident >> 20);
    figures(format_args!("2000 producers, {made} addresses, node at {} MiB", resident >> 20));
    serves(&dev);
}

/// S19. Every frame in every state: complete, truncated at every byte, and with swapped content.
/// The node responds or closes the connection, and never panics.
#[test]
fn every_frame_in_every_state_gets_a_response_or_a_closed_connection() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let mut cases = 0;
    for frame in recorded() {
        // Complete frames, without and with authentication.
        for known in [false, true] {
            let open = || match known {
                true => Attacker::client(&dev.node("client"), &keyring),
                false => Attacker::unauthenticated(&dev.node("client")),
            };
            let mut attacker = open();
            attacker.bytes(&frame);
            let ping = {
                let mut bytes = BytesMut::new();
                Frame::Ping(swarmmq_protocol::frame::Ping).encode(u64::MAX, &mut bytes);
                bytes
            };
            attacker.bytes(&ping);
            let alive = loop {
                match attacker.next() {
                    Some((u64::MAX, Frame::Pong(_))) => break true,
                    Some(_) => {}
                    None => break false,
                }
            };
            assert!(
                known || !alive,
                "an unauthenticated client's ping is answered after {frame:02x?}"
            );
            // Truncated, with a matching length: the response is at most an error code.
            let mut attacker = open();
            for cut in FRAME_HEADER_BYTES..frame.len() {
                let mut short = frame[..cut].to_vec();
                short[..4].copy_from_slice(&((cut - FRAME_HEADER_BYTES) as u32).to_be_bytes());
                if !attacker.bytes(&short) {
                    attacker = open();
                }
                cases += 1;
            }
            // Truncated, followed by a closed connection.
            for cut in [1, FRAME_HEADER_BYTES - 1, FRAME_HEADER_BYTES, frame.len() - 1] {
                open().bytes(&frame[..cut.min(frame.len())]);
                cases += 1;
            }
        }
    }
    figures(format_args!("{cases} frames cut or in a wrong state"));
    serves(&dev);
}

/// S20. A producer with sequences far ahead harms only itself.
#[test]
#[ignore = "long"]
fn a_poisoned_sequence_harms_no_other_producer() {
    let dev = Dev::up_in_plain_text();
    let keyring = keyring(&dev);
    let mut attacker = Attacker::client(&dev.node("client"), &keyring);
    let mut honest = Forger::new(&mut attacker, &keyring, "numbers", 50);
    let first = honest.seal(b"one");
    assert_eq!(honest.publish(&mut attacker, &first), Some((Outcome::Ok, None, false)));
    for (producer, sequence) in [(51, SEQUENCE_MAX), (54, 2)] {
        let mut forger = Forger::new(&mut attacker, &keyring, "numbers", producer);
        forger.sequence = sequence - 1;
        let sealed = forger.seal(b"far ahead");
        let outcome = forger.publish(&mut attacker, &sealed);
        assert!(
            matches!(
                outcome,
                None | Some((
                    Outcome::Failed,
                    Some(Code::Gap | Code::Malformed | Code::Limit),
                    false
                ))
            ),
            "{sequence}: {outcome:?}"
        );
        if outcome.is_none() {
            attacker = Attacker::client(&dev.node("client"), &keyring);
        }
    }
    let second = honest.seal(b"two");
    assert_eq!(honest.publish(&mut attacker, &second), Some((Outcome::Ok, None, false)));
    serves(&dev);
}

/// S21. Clients that open as many connections as possible. The log keeps its reserved files, and an
/// operator can find the source.
#[test]
#[ignore = "long"]
fn connection_exhaustion_stops_neither_the_log_nor_the_operator() {
    let dev = Dev::up_in_plain_text();
    let (keyring, address) = (keyring(&dev), dev.node("client"));
    let mut honest = Attacker::client(&address, &keyring);
    let mut forger = Forger::new(&mut honest, &keyring, "files", 60);
    let limit = Rlimit { current: Some(160), ..getrlimit(Resource::Nofile) };
    prlimit(Pid::from_raw(dev.pid()), Resource::Nofile, limit).unwrap();
    let log = Path::new(&dev.node("data")).parent().unwrap().join("node.log");
    until("the node has noticed", Duration::from_secs(20), || {
        std::fs::read_to_string(&log).unwrap().contains("open file limit changed")
    });
    let mut crowd = Vec::new();
    until("the node is full", Duration::from_secs(60), || {
        match Attacker::try_client(&address, &keyring) {
            Ok(client) => {
                crowd.push(client);
                false
            }
            Err(error) => error.code() == Code::TooManyConnections,
        }
    });
    let silent: Vec<Attacker> = (0..100).map(|_| Attacker::unauthenticated(&address)).collect();

    let status = dev.run(&["status", "--json"]);
    let problem = &last(&status)["problems"][0];
    assert!(problem["kind"].as_str().unwrap().starts_with("connections_f"), "{status:?}");
    assert!(
        problem["meaning"].as_str().unwrap().contains("principal root at 127.0.0.1"),
        "{problem}"
    );
    // More than one segment, so that the log needs another file.
    for _ in 0..80 {
        let sealed = forger.seal(&[7; 900 << 10]);
        assert_eq!(forger.publish(&mut honest, &sealed), Some((Outcome::Ok, None, false)));
    }
    figures(format_args!(
        "{} clients accepted, {} silent ones beside them",
        crowd.len(),
        silent.len()
    ));
    drop((crowd, silent));
    serves(&dev);
    ok(&dev.run(&["status"]));
}

/// Together the frames would take 120 MiB of a node that has 64 MiB for all its connections.
#[test]
fn frames_that_are_never_finished_cost_only_their_principal_its_connections() {
    let dev = Dev::up_in_plain_text();
    let config = fs::read_to_string(dev.node("config")).unwrap();
    fs::write(dev.node("config"), format!("{config}[limits]\nmemory_mib = 256\n")).unwrap();
    dev.crash_and_start();
    ok(&dev.run(&["access", "add", "eve", "--allow", "use:eve", "--out", "eve.keyring"]));
    let eve = ClientKeyring::load(&dev.path("eve.keyring")).unwrap();
    let length = (FRAME_BYTES_MAX as u32).to_be_bytes();
    let header = [&length[..], &[FrameKind::Publish as u8, 0, 0, 0], &[0; 8]].concat();
    let beginning = [header, vec![0; FRAME_BYTES_MAX / 4 * 3]].concat();
    let begin = |keyring: &ClientKeyring| {
        let mut client = Attacker::client(&dev.node("client"), keyring);
        // The node may close the connection meanwhile.
        client.bytes(&beginning);
        client
    };
    let mut honest = begin(&keyring(&dev));
    let _greedy: Vec<Attacker> = (0..40).map(|_| begin(&eve)).collect();
    let closed = || metric(&dev, 1, "swarmmq_connections_shed_total");
    until("the closed connections", Duration::from_secs(30), || closed() >= 20.0);
    assert!(honest.bytes(&vec![0; FRAME_BYTES_MAX / 4]));
    assert!(matches!(honest.next(), Some((_, Frame::Refused(_)))), "its frame was read");
    serves(&dev);
}
