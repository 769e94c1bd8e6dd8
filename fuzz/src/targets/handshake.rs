//! Handshakes of clients and of nodes, from both ends.

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::FrameReader,
    handshake::{Candidates, ClientHandshake, Credential, ServerHandshake},
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::MacKey,
    time::WallTime,
};
use swarmmq_replica::wire::handshake::{PeerHandshake, PeerHello};

use super::{Mark, recorded};

const HANDSHAKE: &str = include_str!("../../../crates/protocol/testdata/handshake_v1.txt");
const NODES: &str = include_str!("../../../crates/protocol/testdata/nodes_v1.txt");

/// The first byte selects the end under attack.
fn for_both_ends(streams: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let all = streams.concat();
    let mut seeds = vec![[vec![0], all.clone()].concat(), [vec![1], all].concat()];
    for stream in streams {
        seeds.push([&[0], &stream[..]].concat());
        seeds.push([&[1], &stream[..]].concat());
    }
    seeds
}

pub(super) fn clients() -> Vec<Vec<u8>> {
    for_both_ends(recorded(HANDSHAKE))
}

/// An attacker talks to a node, or to a client that takes it for a node. Both must refuse, because
/// the attacker does not have the keys.
pub(super) fn client(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let Some((first, stream)) = input.split_first() else { return mark.done() };
    // Not the recorded keys, so the recorded proofs must fail.
    let (key, admission) = (PrivateKey::new([0x55; 32]), MacKey::new([0x66; 32]));
    let credential = Credential { principal: "app".into(), key, admission, node: None };
    let mut reader = FrameReader::new();
    reader.buffer().extend_from_slice(stream);
    let mut out = BytesMut::new();
    let mut server = ServerHandshake::new(ClusterId(5), NodeId(1), [3; 32]);
    let find =
        |name: &str| Candidates { is_known: !name.is_empty(), ..Candidates::only(&credential) };
    let mut client = ClientHandshake::start(credential.clone(), [4; 32], &mut out);
    for _ in 0..8 {
        match reader.next_frame() {
            Ok(Some((header, body))) => {
                mark.note(header.kind);
                if first & 1 == 0 {
                    match server.frame(WallTime(1), header, body, &find, &mut out) {
                        Ok(None) => {}
                        Ok(Some(principal)) => {
                            panic!("{principal:?} is accepted without the key")
                        }
                        Err(error) => {
                            mark.error(&error);
                            break;
                        }
                    }
                } else {
                    match client.frame(header, body, &mut out) {
                        Ok(None) => {}
                        Ok(Some(ready)) => panic!("{ready:?} without the key"),
                        Err(error) => {
                            mark.error(&error);
                            break;
                        }
                    }
                }
            }
            Ok(None) => break,
            Err(error) => {
                mark.error(&error);
                break;
            }
        }
    }
    assert!(out.len() <= 4096, "{} bytes were sent to an unauthenticated client", out.len());
    mark.done()
}

pub(super) fn peers() -> Vec<Vec<u8>> {
    for_both_ends(recorded(NODES))
}

fn hello(node: u16) -> PeerHello {
    PeerHello {
        cluster: Some(ClusterId(5)),
        shard_count: 16,
        node: NodeId(node),
        incarnation: 1,
        boot: 1,
        roles: 7,
        client: "10.0.0.1:7420".into(),
        peer: "10.0.0.1:7421".into(),
        admin: "10.0.0.1:7423".into(),
        gossip: "10.0.0.1:7422".into(),
        version: "0.1.0".into(),
        key: PeerHello::NO_KEY,
        formats: swarmmq_admin::format::Formats::THIS_BUILD,
        format: swarmmq_admin::format::FIRST,
        planned: 0,
        generations: Vec::new(),
        zone: None,
        join: None,
    }
}

/// An attacker connects to a node, or a node connects to it. Both must refuse, because the attacker
/// does not know the cluster secret.
pub(super) fn peer(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let Some((first, stream)) = input.split_first() else { return mark.done() };
    let secret = MacKey::new([0x55; 32]);
    let mut out = BytesMut::new();
    let mut handshake = if first & 1 == 0 {
        PeerHandshake::accept(secret, hello(2), [3; 32])
    } else {
        PeerHandshake::dial(secret, hello(2), None, [3; 32], None, &mut out)
    };
    let mut buffer = BytesMut::new();
    let chunk = 1 + usize::from(first >> 1);
    for piece in stream.chunks(chunk) {
        buffer.extend_from_slice(piece);
        match handshake.advance(&mut buffer, &mut out) {
            Ok(None) => {}
            Ok(Some(hello)) => panic!("{hello:?} is accepted without the secret"),
            Err(error) => {
                mark.error(&error);
                break;
            }
        }
    }
    mark.note(out.len());
    assert!(out.len() <= 4096, "{} bytes were sent to an unauthenticated client", out.len());
    mark.done()
}
