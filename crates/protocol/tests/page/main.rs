//! Checks that docs/reference/protocol.md and its linked test vectors match the code. A second
//! implementation, written from that page, made the vectors for the handshake, the options and
//! administration: `testdata/make_vectors.py`.
//!
//! These tests read pages outside the crate, so they are not part of its package.

mod layouts;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{
    frame::{Admin, AdminReply, Frame},
    history::Kind,
    response::AdminResponse,
};
use swarmmq_protocol::{
    codec::DecodeError,
    delivery::{DeliveryOptions, Due, Priority},
    error::Code,
    frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, FrameReader, decode},
    handshake::{
        Candidates, ChannelBinding, ClientHandshake, Credential, Proven, Purpose, ServerHandshake,
    },
    id::{ClusterId, NodeId, ProducerName},
    job::{BatchId, JobOptions, Membership},
    key_pair::PrivateKey,
    limits,
    mac::{MacKey, producer_of, sha256},
    time::WallTime,
};

const PAGE: &str = include_str!("../../../../docs/reference/protocol.md");
const FRAMES: &str = include_str!("../../testdata/frames_v1.txt");
const OPTIONS: &str = include_str!("../../testdata/options_v1.txt");
const HANDSHAKE: &str = include_str!("../../testdata/handshake_v1.txt");
const ADMIN: &str = include_str!("../../testdata/admin_v1.txt");

fn unhex(text: &str) -> Vec<u8> {
    base16ct::mixed::decode_vec(text).expect("hex digits")
}

/// Lines of a vector file as labels and bytes.
fn vectors(text: &str) -> Vec<(String, Vec<u8>)> {
    text.lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| line.rsplit_once(' ').expect("labels and hex"))
        .map(|(label, hex)| (label.to_owned(), unhex(hex)))
        .collect()
}

fn read(bytes: &[u8]) -> (FrameHeader, Bytes) {
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader.buffer().extend_from_slice(bytes);
    let read = reader.next_frame().expect("a frame").expect("a whole one");
    assert!(reader.buffer().is_empty());
    read
}

/// Decodes a recorded frame and checks that encoding it again gives the same bytes.
fn understood(bytes: &[u8]) -> Frame {
    let (header, body) = read(bytes);
    let extensions = &bytes[FRAME_HEADER_BYTES + body.len()..];
    let mut frame = Frame::decode(header.kind, body).expect("a recorded frame reads");
    match &mut frame {
        Frame::Resolved(resolved) => resolved.read_extensions(extensions),
        Frame::Pulled(pulled) => pulled.read_extensions(extensions),
        Frame::Leaders(leaders) => leaders.read_extensions(extensions).expect("its zones read"),
        _ => {}
    }
    let mut again = BytesMut::new();
    frame.encode(header.request, &mut again);
    assert_eq!(again, bytes, "{frame:?}");
    frame
}

/// Cells of the rows of all tables whose first row begins with `header`.
fn rows(header: &str) -> Vec<Vec<&'static str>> {
    let tables = PAGE.split("\n\n").filter(|block| block.starts_with(header));
    let rows: Vec<_> = tables.flat_map(|table| table.lines().skip(2)).map(cells).collect();
    assert!(!rows.is_empty(), "the page has no table {header}");
    rows
}

fn cells(line: &str) -> Vec<&str> {
    line.trim_matches('|').split('|').map(str::trim).collect()
}

/// `text` without its remarks, which are in parentheses or follow a semicolon.
fn without_remarks(text: &str) -> String {
    let mut pieces = text.split(['(', ')']).step_by(2).collect::<String>();
    pieces.truncate(pieces.find(';').unwrap_or(pieces.len()));
    pieces
}

#[test]
fn every_frame_kind_has_a_vector_and_a_row_on_the_page() {
    let recorded: BTreeMap<String, Vec<u8>> = vectors(FRAMES).into_iter().collect();
    assert_eq!(recorded.len(), FrameKind::ALL.len());
    for kind in FrameKind::ALL {
        let name = format!("{kind:?}");
        let bytes = recorded.get(&name).unwrap_or_else(|| panic!("no vector of {name}"));
        assert_eq!(read(bytes).0.kind, *kind);
        understood(bytes);
        let words = format!("`{name}` 0x{:02x}", *kind as u8);
        assert!(PAGE.contains(&words), "the page does not say {words}");
    }
}

#[test]
fn the_code_reads_every_option_as_its_vector_says() {
    let mut options = Vec::new();
    for (label, bytes) in vectors(OPTIONS) {
        let frame = understood(&bytes);
        let found = format!("{frame:?}");
        let (kind, fields) = label.split_once(' ').expect("a kind and fields");
        assert!(found.starts_with(&format!("{kind}(")), "{label} reads as {found}");
        assert!(found.contains(fields), "{label} reads as {found}");
        if let Frame::Publish(publish) = frame {
            assert!(publish.is_signed_with(&MacKey::new([2; 32])), "{label}");
            options.extend(publish.batch.rows().map(|row| row.options()));
        }
    }
    let (plain, seconds) = (DeliveryOptions::default(), Duration::from_secs);
    let every = DeliveryOptions {
        due: Some(Due::After(seconds(5))),
        ttl: Some(seconds(60)),
        priority: Priority::High,
        replaces: true,
        dedup_for: Some(seconds(300)),
        ..plain
    };
    let unique = JobOptions {
        keep_s: 600,
        attempts_max: 3,
        backoff_first_ms: 2000,
        backoff_max_ms: 9000,
        is_unique: true,
        ..JobOptions::NONE
    };
    let member = Membership { batch: BatchId([3; 16]), generation: 2 };
    let expected = [
        plain,
        plain,
        DeliveryOptions { due: every.due, ..plain },
        DeliveryOptions { due: Some(Due::At(WallTime(1_700_000_005_000))), ..plain },
        DeliveryOptions { ttl: every.ttl, ..plain },
        DeliveryOptions { priority: Priority::High, ..plain },
        DeliveryOptions { priority: Priority::Low, ..plain },
        DeliveryOptions { replaces: true, ..plain },
        DeliveryOptions { dedup_for: every.dedup_for, ..plain },
        every,
        DeliveryOptions { job: unique, ..plain },
        DeliveryOptions { job: JobOptions { batch: Some(member), ..JobOptions::NONE }, ..plain },
    ];
    assert_eq!(options, expected);
}

#[test]
fn the_handshake_matches_the_recorded_bytes() {
    let recorded: BTreeMap<String, Vec<u8>> = vectors(HANDSHAKE).into_iter().collect();
    let array =
        |label: &str| -> [u8; 32] { recorded[label].as_slice().try_into().expect("32 bytes") };
    let (key, admission) =
        (PrivateKey::new(array("private_key")), MacKey::new(array("admission_key")));
    let (credential, binding) = (
        Credential { principal: "app".into(), key, admission, node: None },
        ChannelBinding(array("binding")),
    );
    let cluster = ClusterId(u128::from_be_bytes(
        recorded["cluster"].as_slice().try_into().expect("16 bytes"),
    ));

    let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
    let mut client = ClientHandshake::begin(
        credential.clone(),
        Purpose::All,
        binding,
        array("client_nonce"),
        None,
        &mut up,
    );
    let mut server = ServerHandshake::new(cluster, NodeId(3), array("server_nonce"));
    server.bind(binding);
    let find = |_: &str| Candidates::only(&credential);
    let step = |sent: &mut BytesMut, label: &str| {
        assert_eq!(sent.split(), recorded[label], "{label}");
        read(&recorded[label])
    };
    let (header, body) = step(&mut up, "ClientHello");
    assert_eq!(server.frame(WallTime(1_700_000_000_000), header, body, &find, &mut down), Ok(None));
    let (header, body) = step(&mut down, "ServerHello");
    assert_eq!(client.frame(header, body, &mut up), Ok(None));
    let (header, body) = step(&mut up, "ClientProof");
    let principal = server.frame(WallTime(1_700_000_000_000), header, body, &find, &mut down);
    assert_eq!(
        principal,
        Ok(Some(Proven { principal: "app".to_owned(), key: credential.key.public() }))
    );
    let (header, body) = step(&mut down, "Welcome");
    let ready = client
        .frame(header, body, &mut up)
        .expect("the proof is right")
        .expect("the connection is open");
    assert_eq!((ready.cluster, ready.node), (cluster, NodeId(3)));

    // Intermediate values as documented on the page.
    let body = |label: &str| recorded[label][FRAME_HEADER_BYTES..].to_vec();
    let hash = sha256(&[&body("ClientHello"), &body("ServerHello"), &binding.0]);
    assert_eq!(hash, array("h"));
    assert_eq!(
        credential.admission.sign(&[b"swarmmq/auth/server/v1", &hash]),
        array("server_proof")
    );
}

#[test]
fn every_admin_request_and_response_has_a_vector() {
    let (mut queries, mut responses) = (BTreeSet::new(), BTreeSet::new());
    let mut cluster = None;
    let mut producer = None;
    for (labels, bytes) in vectors(ADMIN) {
        let verb = bytes[FRAME_HEADER_BYTES];
        // Only long frames get this pass. It once refused every name of a principal.
        let check = &mut swarmmq_protocol::codec::Reader::checking(read(&bytes).1);
        let refusal = match labels.starts_with('Q') {
            true => <Admin as swarmmq_protocol::frame::Body>::read(check).err(),
            false => <AdminReply as swarmmq_protocol::frame::Body>::read(check).err(),
        };
        assert_eq!(refusal, None, "{labels}");
        let (found, seen) = match understood(&bytes) {
            Frame::Admin(Admin(query)) => (format!("Q {query:?}"), queries.insert(verb)),
            Frame::AdminReply(AdminReply(response)) => {
                match &response {
                    AdminResponse::Status(report) => cluster = Some(report.cluster),
                    AdminResponse::Producer { producer: id, .. } => producer = Some(*id),
                    _ => {}
                }
                (format!("A {response:?}"), responses.insert(verb))
            }
            other => panic!("{labels}: {other:?}"),
        };
        assert!(found.starts_with(&labels), "{labels} reads as {found}");
        assert!(seen, "{labels}: a second vector");
    }
    let name = ProducerName::parse("till-7").expect("a name");
    assert_eq!(producer, Some(producer_of(cluster.expect("a status"), &name)));

    // Finds the known verbs by trying all of them. An unknown verb is refused as unknown, a known
    // one for its missing fields.
    let known =
        |read: fn(Bytes) -> Option<DecodeError>, refusal: fn(u8) -> DecodeError| -> BTreeSet<u8> {
            (0..=u8::MAX)
                .filter(|verb| read(Bytes::copy_from_slice(&[*verb])) != Some(refusal(*verb)))
                .collect()
        };
    let query = |body| decode::<Admin>(body).err();
    let response = |body| decode::<AdminReply>(body).err();
    assert_eq!(queries, known(query, |verb| DecodeError::Unsupported("AdminRequest", verb)));
    assert_eq!(responses, known(response, |verb| DecodeError::Unsupported("AdminResponse", verb)));

    for row in rows("| verb | what |") {
        assert!(queries.contains(&row[0].parse::<u8>().expect("a verb")), "{row:?}");
        let response = row[3].split([':', ';']).next().unwrap_or_default();
        assert!(
            response == "`Response`" || responses.contains(&response.parse().expect("a verb")),
            "{row:?}"
        );
    }
}

#[test]
fn the_page_lists_every_code_for_clients_and_which_of_them_are_transient() {
    // Only operators and other nodes get these, or no node sends them.
    let left_out = [
        "deadline",
        "node_conflict",
        "no_such_node",
        "no_such_principal",
        "join_required",
        "join_unknown",
        "join_expired",
        "join_other_node",
        "node_answers",
        "node_silent",
        "not_movable",
        "too_few_nodes",
        "unrecognized",
    ];
    let listed: Vec<(u16, &str, bool)> = rows("| number | name | retry |")
        .into_iter()
        .map(|row| (row[0].parse().expect("a number"), row[1], row[2] == "later"))
        .collect();
    let codes = Code::ALL.iter().filter(|code| !left_out.contains(&code.text()));
    let there: Vec<_> =
        codes.map(|code| (code.number(), code.text(), code.is_transient())).collect();
    assert_eq!(listed, there);
}

#[test]
fn the_page_lists_the_limits_of_the_code() {
    let listed: Vec<(&str, u64)> = rows("| what | limit |")
        .into_iter()
        .map(|row| (row[0], row[1].parse().expect("a number")))
        .collect();
    let millis = |duration: Duration| duration.as_millis() as u64;
    let kept: Vec<(&str, u64)> = vec![
        ("body of a frame, bytes", limits::FRAME_BYTES_MAX as u64),
        ("body of a large frame, bytes", limits::LARGE_FRAME_BYTES_MAX as u64),
        ("before authentication: bytes in all", limits::UNAUTHENTICATED_BYTES_MAX as u64),
        ("before authentication: milliseconds", millis(limits::UNAUTHENTICATED_TIME_MAX)),
        ("messages in one publish or settle frame", limits::BATCH_MESSAGES_MAX as u64),
        ("ciphertext of a message with its tag, bytes", limits::CIPHERTEXT_BYTES_MAX as u64),
        ("sequence", limits::SEQUENCE_MAX),
        ("subscriptions on a connection", limits::SUBSCRIPTIONS_PER_CONNECTION_MAX as u64),
        ("credit of a subscription, messages", limits::CREDIT_MESSAGES_MAX.into()),
        ("credit of a subscription, bytes", limits::CREDIT_BYTES_MAX),
        ("messages of a pull", limits::PULL_MESSAGES_MAX.into()),
        ("open pulls on a connection", limits::PULLS_PER_CONNECTION_MAX as u64),
        ("reason of a settlement, bytes", limits::REASON_BYTES_MAX as u64),
    ];
    assert_eq!(listed, kept);
}

#[test]
fn the_page_names_every_file_of_vectors() {
    let linked: Vec<&str> = rows("| content | file |").into_iter().map(|row| row[1]).collect();
    for file in
        ["frames_v1.txt", "options_v1.txt", "handshake_v1.txt", "admin_v1.txt", "envelope.toml"]
    {
        assert!(linked.iter().any(|link| link.contains(file)), "{file} is not linked");
    }
}

#[test]
fn the_page_needs_no_source_file() {
    assert_eq!(PAGE.lines().find(|line| line.contains(".rs")), None);
}

#[test]
fn the_page_of_events_lists_every_kind() {
    let page = include_str!("../../../../docs/reference/events.md");
    let row = |kind: &Kind| {
        format!(
            "| `{}` | {} | {} | {} |\n",
            kind.name(),
            kind.meaning(),
            kind.fields().join(", "),
            kind.space().name()
        )
    };
    let table: String = Kind::ALL.iter().map(row).collect();
    assert!(page.contains(&table), "the page must contain:\n{table}");
}
