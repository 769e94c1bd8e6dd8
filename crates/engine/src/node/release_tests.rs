//! Clients of other releases.

use swarmmq_protocol::{
    extension::Features,
    frame::{ClientHello, ClientProof, FRAME_HEADER_BYTES, FrameHeader, FrameKind},
    mac::sha256,
};

use super::*;

fn refusal(frame: Option<Frame>) -> (Code, String) {
    let Some(Frame::Response(response)) = frame else { panic!("{frame:?}") };
    (Code::received(response.code), response.message)
}

#[test]
fn an_unknown_verb_fails_alone_and_names_the_release_of_the_node() {
    let mut world = World::new();
    let connection = world.connect();
    let header = FrameHeader { length: 2, kind: FrameKind::Admin, request: 900 };
    let body = Bytes::from_static(&[250, 1]);
    world.node.handle(world.now, Input::Frame { connection, header, body });
    world.run();
    let (code, message) = refusal(world.response(connection, 900));
    assert_eq!(code, Code::Version);
    assert!(
        message.contains("AdminRequest 250") && message.contains(&config().version),
        "{message}"
    );
    make(&mut world, connection, "a", Order::Total);
}

#[test]
fn a_consumer_that_cannot_take_the_messages_of_an_address_is_refused_by_name() {
    let mut world = World::new();
    let (connection, source) = (ConnectionId(77), Default::default());
    world.inboxes.insert(connection, Default::default());
    world.node.handle(world.now, Input::Connected { connection, nonce: [2; 32], source });
    let hello = Frame::ClientHello(ClientHello {
        version_min: 2,
        version_max: 2,
        features: Features::THIS_BUILD,
        message_bytes_max: 65_536,
        auth: 1,
        principal: "root".to_owned(),
        nonce: [1; 32],
    });
    world.send(connection, &hello);
    let [client, node] = [hello, world.take(connection).remove(0).1].map(|frame| {
        let mut bytes = BytesMut::new();
        frame.encode(0, &mut bytes);
        bytes.split_off(FRAME_HEADER_BYTES)
    });
    let hellos = sha256(&[&client, &node, &[0; 32]]);
    let Credential { key, admission, .. } = root_credential();
    let (signature, admission) =
        (key.sign("swarmmq/auth/client/v1", &[&hellos]), admission.fingerprint());
    world.send(
        connection,
        &Frame::ClientProof(ClientProof { signature, admission, generations: Vec::new() }),
    );
    make(&mut world, connection, "videos", Order::Total);
    let response = world.request(connection, &subscribe("videos", "g", 1, 10, Vec::new()));
    let (code, message) = refusal(Some(response));
    assert_eq!(code, Code::TooLarge);
    assert!(message.starts_with("videos can hold") && message.contains("65536"), "{message}");
}

#[test]
fn a_request_that_cannot_be_read_is_refused_under_its_number() {
    let mut world = World::new();
    let connection = world.connect();
    let header = FrameHeader { length: 2, kind: FrameKind::Admin, request: 900 };
    let body = Bytes::from_static(&[3, 9]);
    world.node.handle(world.now, Input::Frame { connection, header, body });
    world.run();
    let Some(Frame::Refused(refused)) = world.response(connection, 900) else { panic!() };
    assert_eq!(Code::received(refused.code), Code::Malformed);
}
