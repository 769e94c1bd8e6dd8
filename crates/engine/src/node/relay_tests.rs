//! Packets that relays forward, and packets that cannot be read.

use swarmmq_admin::roles::ROLE_INGRESS;
use swarmmq_codec::Field;
use swarmmq_protocol::frame::{FrameHeader, FrameKind};
use swarmmq_replica::shard::Response as Reply;

use super::*;
use crate::messages::request::ShardRequest;

/// The packet as the first node of `path` would send it, in its session with the last one.
fn along(cluster: &mut Cluster, class: Class, path: &[u16], message: &PeerMessage) -> Packet {
    let path: Vec<NodeId> = path.iter().map(|node| NodeId(*node)).collect();
    let (origin, destination) = (path[0], *path.last().unwrap());
    let (_, usual) = cluster
        .node(origin)
        .context
        .reach
        .sessions_mut()
        .wrap(destination, class, Bytes::new())
        .unwrap();
    Packet::along(class, path, message.to_bytes()).unwrap().within(usual.session)
}

/// Packets that `node` sends after it received `packet` from `from`.
fn passes(cluster: &mut Cluster, node: u16, from: u16, packet: Packet) -> Vec<(NodeId, Packet)> {
    cluster.run();
    cluster.input(NodeId(node), Input::Packet { from: NodeId(from), packet });
    let mut effects = Effects::default();
    let now = cluster.now;
    cluster.node(NodeId(node)).flush(now, &mut effects);
    effects.packets
}

#[test]
fn a_relay_forwards_packets_unchanged_and_only_the_destination_opens_them() {
    let mut cluster = healthy(3);
    let message = PeerMessage::Health(Health { is_below_reserve: true, has_stopped: false });
    let sent = along(&mut cluster, Class::Publish, &[1, 2, 3], &message);
    let passed = passes(&mut cluster, 2, 1, sent.clone());
    assert_eq!(passed.len(), 1, "{passed:?}");
    let (next, packet) = &passed[0];
    assert_eq!(
        (*next, packet.hop, &packet.path, &packet.body),
        (NodeId(3), 1, &sent.path, &sent.body)
    );
    assert!(
        !cluster.node(NodeId(2)).context.reach.has_full_disk(NodeId(1)),
        "it was not for the relay"
    );
    assert_eq!(passes(&mut cluster, 3, 2, packet.clone()), []);
    assert!(
        cluster.node(NodeId(3)).context.reach.has_full_disk(NodeId(1)),
        "the end takes it as the origin's word"
    );
}

#[test]
fn a_relay_without_a_link_to_the_next_hop_notifies_the_origin_and_stores_nothing() {
    let mut cluster = healthy(3);
    cluster.cut(NodeId(2), NodeId(3));
    let message = PeerMessage::Health(Health::default());
    let sent = along(&mut cluster, Class::Publish, &[1, 2, 3], &message);
    let passed = passes(&mut cluster, 2, 1, sent);
    let broken: Vec<_> =
        passed.iter().filter(|(_, packet)| packet.class == Class::Heartbeat).collect();
    let found = broken.iter().find_map(|(next, packet)| {
        match PeerMessage::from_bytes(packet.body.clone()) {
            Ok(PeerMessage::Broken { destination, next: behind }) => {
                Some((*next, packet.path.clone(), destination, behind))
            }
            _ => None,
        }
    });
    let three = NodeId(3);
    assert_eq!(found, Some((NodeId(1), vec![NodeId(2), NodeId(1)], three, three)), "{passed:?}");
}

#[test]
fn only_a_router_forwards_packets() {
    let mut cluster = Cluster::new(3);
    cluster.add(4, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    let message = PeerMessage::Health(Health::default());
    let sent = along(&mut cluster, Class::Publish, &[1, 4, 3], &message);
    let passed = passes(&mut cluster, 4, 1, sent);
    assert!(passed.iter().all(|(next, _)| *next == NodeId(1)), "{passed:?}");
}

#[test]
fn a_packet_with_a_wrong_previous_hop_or_a_malformed_body_is_dropped_and_counted() {
    let mut cluster = healthy(3);
    let message = PeerMessage::Health(Health::default());
    let mut sent = along(&mut cluster, Class::Bulk, &[1, 2], &message);
    assert_eq!(passes(&mut cluster, 2, 3, sent.clone()), []);
    let mut bytes = sent.body.to_vec();
    bytes.push(0);
    sent.body = bytes.into();
    assert_eq!(passes(&mut cluster, 2, 1, sent), []);
    assert_eq!(cluster.node(NodeId(2)).peers.malformed_total(), 2);
}

#[test]
fn a_request_that_a_node_cannot_read_is_refused_at_once() {
    let mut cluster = healthy(3);
    let request =
        PeerMessage::Request { ticket: 77, shard: ShardId(0), request: ShardRequest::Mark };
    let mut sent = along(&mut cluster, Class::Settlement, &[1, 2], &request);
    sent.body = [&sent.body[..sent.body.len() - 1], &[250]].concat().into();
    let refusal = PeerMessage::Response { ticket: 77, response: Reply::Refused(Code::Version) };
    let passed = passes(&mut cluster, 2, 1, sent);
    assert!(passed.iter().any(|(to, it)| (*to, &it.body) == (NodeId(1), &refusal.to_bytes())));
}

#[test]
fn a_response_that_a_node_cannot_read_ends_its_request_at_once() {
    let mut cluster = without_planner(3);
    let leader = cluster.leader(ShardId::CLUSTER);
    let gateway = NodeId(leader.0 % 3 + 1);
    let client = cluster.connect(gateway);
    let body = AdminRequest::BackupCompleted.to_bytes();
    let header = FrameHeader { length: 1, kind: FrameKind::Admin, request: 900 };
    cluster.input(gateway, Input::Frame { connection: client.1, header, body });
    let (mut effects, now) = (Effects::default(), cluster.now);
    cluster.node(gateway).flush(now, &mut effects);
    let ticket = effects.packets.iter().find_map(|(_, packet)| {
        match PeerMessage::from_bytes(packet.body.clone()) {
            Ok(PeerMessage::Request { ticket, .. }) => Some(ticket),
            _ => None,
        }
    });
    let response =
        PeerMessage::Response { ticket: ticket.unwrap(), response: Reply::Refused(Code::Busy) };
    let mut packet = along(&mut cluster, Class::Settlement, &[leader.0, gateway.0], &response);
    packet.body = packet.body.slice(..packet.body.len() - 1);
    cluster.input(gateway, Input::Packet { from: leader, packet });
    cluster.run();
    let Some(Frame::Response(response)) = cluster.response(client, 900) else { panic!() };
    assert_eq!(
        (response.outcome, Code::received(response.code)),
        (Outcome::Unknown, Code::Malformed)
    );
}

/// An abandoned path may still hold packets. They arrive after packets that were sent later along
/// the next path.
#[test]
fn a_packet_of_an_earlier_session_changes_nothing_and_triggers_a_reminder() {
    let mut cluster = healthy(3);
    let message = PeerMessage::Health(Health { is_below_reserve: true, has_stopped: false });
    let late = along(&mut cluster, Class::Publish, &[1, 2], &message);
    cluster.cut(NodeId(1), NodeId(2));
    cluster.link(NodeId(1), NodeId(2));
    let passed = passes(&mut cluster, 2, 1, late);
    assert!(!cluster.node(NodeId(2)).context.reach.has_full_disk(NodeId(1)));
    let to_origin = passed.iter().filter(|(_, packet)| packet.destination() == NodeId(1)).count();
    assert_eq!(to_origin, 1, "{passed:?}");
}

/// One end learns that packets may be lost, and the other does not. Both must discard what was
/// under way.
#[test]
fn a_new_session_that_one_end_starts_is_adopted_by_the_other() {
    let mut cluster = healthy(3);
    let (one, two) = (NodeId(1), NodeId(2));
    let hello = cluster.node(two).hello();
    let before =
        along(&mut cluster, Class::Publish, &[2, 1], &PeerMessage::Health(Health::default()));
    cluster.input(one, Input::PeerUp { hello: Box::new(hello) });
    cluster.run();
    let after =
        along(&mut cluster, Class::Publish, &[2, 1], &PeerMessage::Health(Health::default()));
    assert_eq!(after.session.number, before.session.number + 1);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
}

/// A process restarts while its node is reached via a relay. Its new link is up before any node has
/// learned that the old process ended.
#[test]
fn a_path_to_a_restarted_process_starts_a_new_session() {
    let mut cluster = healthy(3);
    let (one, two) = (NodeId(1), NodeId(2));
    cluster.cut(one, two);
    cluster.until("a detour", Duration::from_secs(1), |cluster| {
        cluster.node(one).context.reach.sessions_mut().path(two).is_some_and(|path| path.len() == 3)
    });
    let mut hello = cluster.node(two).hello();
    hello.boot += 1;
    cluster.input(one, Input::PeerUp { hello: Box::new(hello.clone()) });
    assert_eq!(
        cluster.node(one).context.reach.sessions_mut().path(two).map(<[NodeId]>::len),
        Some(3),
        "it is not left for that"
    );
    assert!(cluster.node(one).context.reach.sessions_mut().is_with(&hello));
}

/// Found bug: the node could not be distinguished from a dead one, and was no longer used as a
/// relay.
#[test]
fn a_node_without_a_log_still_gossips() {
    let mut cluster = healthy(3);
    let two = NodeId(2);
    cluster.input(two, Input::DiskFailed { what: "test".to_owned() });
    cluster.run();
    let now = cluster.now.monotonic;
    let wake = cluster.node(two).next_wake().expect("it has something to do");
    assert!(wake.since(now) <= Duration::from_millis(200), "{wake:?}");
}
