//! Tests of a node that has reached its limit for client connections.

use swarmmq_admin::frame::AdminReply;
use swarmmq_protocol::handshake::Purpose;

use super::*;

#[test]
fn at_the_client_limit_a_node_refuses_clients_reports_it_and_accepts_operators() {
    let (mut world, _) = shop();
    world.node.handle(world.now, Input::ConnectionSlots { clients_max: 20 });
    let clients: Vec<ConnectionId> =
        (1..20).map(|_| enter(&mut world, root_credential(), ELSEWHERE).unwrap()).collect();
    let causes = |world: &World| -> Vec<String> {
        world.node.status().problems.into_iter().map(|problem| problem.what).collect()
    };
    let warning = ["node 1 is near its limit of client connections: 20"];
    assert_eq!(causes(&world), warning);
    let refused = enter(&mut world, root_credential(), HERE).unwrap_err();
    assert_eq!(refused.code, Code::TooManyConnections.number());

    let operator = operate(&mut world);
    let Frame::AdminReply(AdminReply(AdminResponse::Status(status))) =
        world.request(operator, &Frame::Admin(Admin(AdminRequest::Status)))
    else {
        panic!("no status")
    };
    let [problem] = &status.problems[..] else { panic!("{status:?}") };
    assert_eq!(problem.what, "node 1 has reached its limit of client connections: 20");
    assert!(problem.meaning.contains("19 connections belong to principal root at"), "{problem:?}");
    // A connection for administration cannot be used for anything else.
    let sender = Sender::new(99);
    let request = world.send(operator, &sender.open(ShardId(0), "a"));
    assert!(matches!(world.response(operator, request), Some(Frame::Refused(_))));

    for (leaving, left) in [(&clients[..3], &warning[..]), (&clients[3..6], &[])] {
        for connection in leaving {
            world.node.handle(world.now, Input::Disconnected { connection: *connection });
        }
        assert_eq!(causes(&world), left);
    }
    enter(&mut world, root_credential(), HERE).unwrap();
}

/// Connects as root for administration only.
fn operate(world: &mut World) -> ConnectionId {
    let connection = ConnectionId(world.next_connection);
    world.next_connection += 1;
    world.inboxes.insert(connection, (FrameReader::new(), VecDeque::new()));
    world.node.handle(world.now, Input::Connected { connection, nonce: [3; 32], source: HERE });
    let mut out = BytesMut::new();
    let (purpose, binding) = (Purpose::Administration, Default::default());
    let handshake =
        ClientHandshake::begin(root_credential(), purpose, binding, [4; 32], None, &mut out);
    shake(world, connection, handshake, out).unwrap()
}
