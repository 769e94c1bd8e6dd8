//! Path migrations: a better path is found while messages are under way along the old one.

use swarmmq_admin::roles::{ROLE_INGRESS, ROLE_ROUTER};

use super::*;

const LEADER: NodeId = NodeId(1);
const EDGE: NodeId = NodeId(2);
const RELAY: NodeId = NodeId(3);
const DIRECT: [NodeId; 2] = [EDGE, LEADER];
const ROUND: [NodeId; 3] = [EDGE, RELAY, LEADER];
const COST: Duration = Duration::from_millis(15);

/// Three nodes: one leads everything, one has a client and no replicas, and one only relays. The
/// client's producer has one message in its shard.
struct World {
    cluster: Cluster,
    client: (NodeId, ConnectionId),
    sender: Sender,
    shard: ShardId,
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::new(1);
        cluster.add(2, ROLE_INGRESS);
        cluster.add(3, ROLE_ROUTER);
        cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
        cluster.pass(Duration::from_secs(1));
        let client = cluster.connect(EDGE);
        cluster.make(client, "a");
        let mut sender = Sender::new(1);
        cluster.publish(client, &mut sender, "a");
        let shard = sender.shard("a", None, false);
        Self { cluster, client, sender, shard }
    }

    fn migration(&mut self, path: &[NodeId]) {
        let now = self.cluster.now.monotonic;
        assert!(
            self.cluster.node(EDGE).context.reach.sessions_mut().migrate(now, LEADER, path, COST)
        );
    }

    fn publish(&mut self, sequence: u64) -> u64 {
        let sealed = self.sender.seal(self.shard, "a", None, sequence, 10);
        let frame = publish(self.shard, [sealed]);
        self.cluster.send(self.client, &frame)
    }

    /// Outcomes of a publish request, once the response has arrived.
    fn outcomes(&mut self, request: u64) -> Option<Vec<Outcome>> {
        match self.cluster.response(self.client, request)? {
            Frame::Published(Published { runs }) => {
                Some(runs.iter().map(|run| run.outcome).collect())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Delivers the delayed packets.
    fn release(&mut self) {
        self.cluster.slow = None;
        let mut late = std::mem::take(&mut self.cluster.late);
        self.cluster.packets.append(&mut late);
        self.cluster.run();
    }

    /// Number of the session with the leader, completed migrations, and aborted ones.
    fn ends(&mut self) -> (u32, u64, u64) {
        let peer_sessions = &mut self.cluster.node(EDGE).context.reach.sessions_mut();
        let (_, packet) =
            peer_sessions.wrap_at_once(LEADER, Class::Heartbeat, Bytes::new()).unwrap();
        (packet.session.number, peer_sessions.migrated, peer_sessions.aborted)
    }
}

#[test]
fn a_migration_to_a_better_path_neither_loses_nor_reorders_messages() {
    let mut world = World::new();
    let (number, ..) = world.ends();
    world.cluster.slow = Some((EDGE, LEADER));
    let first = world.publish(2);
    world.migration(&ROUND);
    let second = world.publish(3);
    world.cluster.pass(Duration::from_millis(50));
    assert!(world.outcomes(second).is_none(), "it waits for the one before");
    world.release();
    for request in [first, second] {
        assert_eq!(world.outcomes(request), Some(vec![Outcome::Ok]));
    }
    assert_eq!(world.ends(), (number, 1, 0), "it is the same session");
    let third = world.publish(4);
    assert_eq!(world.outcomes(third), Some(vec![Outcome::Ok]));
    assert!(world.cluster.node(RELAY).peers.relayed_total() > 0, "the relay forwards packets");
}

#[test]
fn both_ends_can_migrate_at_the_same_time() {
    let mut world = World::new();
    let (number, ..) = world.ends();
    world.migration(&ROUND);
    let now = world.cluster.now.monotonic;
    assert!(world.cluster.node(LEADER).context.reach.sessions_mut().migrate(
        now,
        EDGE,
        &[LEADER, RELAY, EDGE],
        COST
    ));
    let request = world.publish(2);
    assert_eq!(world.outcomes(request), Some(vec![Outcome::Ok]));
    assert_eq!(world.ends(), (number, 1, 0));
    assert_eq!(world.cluster.node(LEADER).context.reach.sessions_mut().migrated, 1);
}

#[test]
fn a_migration_is_aborted_when_the_old_path_stalls_and_requests_are_sent_again() {
    let mut world = World::new();
    let (number, ..) = world.ends();
    world.cluster.slow = Some((EDGE, LEADER));
    let first = world.publish(2);
    world.migration(&ROUND);
    let second = world.publish(3);
    world.cluster.pass(Duration::from_millis(100));
    let (after, migrated, aborted) = world.ends();
    assert!(after > number && (migrated, aborted) == (0, 1), "{after} {migrated} {aborted}");
    world.release();
    world.cluster.pass(Duration::from_millis(100));
    for request in [first, second] {
        assert_eq!(world.outcomes(request), Some(vec![Outcome::Ok]));
    }
}

/// Migrates to the detour and back, while the packets on the detour are still under way.
fn back_from_a_detour() -> (World, u32) {
    let mut world = World::new();
    let (number, ..) = world.ends();
    world.migration(&ROUND);
    world.cluster.run();
    assert_eq!(world.ends(), (number, 1, 0));
    world.cluster.slow = Some((RELAY, LEADER));
    world.migration(&DIRECT);
    world.cluster.run();
    assert_eq!(world.ends(), (number, 1, 0), "no node has received the report yet");
    (world, number)
}

#[test]
fn a_relay_that_loses_packets_of_the_old_path_aborts_the_migration_at_once() {
    let (mut world, number) = back_from_a_detour();
    let said = PeerMessage::Broken { destination: LEADER, next: LEADER };
    let now = world.cluster.now;
    world.cluster.node(EDGE).receive(now, RELAY, said);
    assert_eq!(world.ends(), (number + 1, 1, 1));
}

#[test]
fn a_broken_link_of_the_old_path_aborts_the_migration_at_once() {
    let (mut world, number) = back_from_a_detour();
    world.cluster.cut(EDGE, RELAY);
    assert_eq!(world.ends(), (number + 1, 1, 1));
}
