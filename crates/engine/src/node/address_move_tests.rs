//! The move of an address in a running cluster, with faults at each of its steps.

use swarmmq_admin::address;
use swarmmq_queues::moves::{MoveEnd, Obstacle, Stage};

use super::*;

type Client = (NodeId, ConnectionId);

const WITHIN: Duration = Duration::from_secs(15);

fn orders() -> Address {
    Address::parse("orders").unwrap()
}

fn move_to(to: ShardId) -> AdminRequest {
    AdminRequest::AddressMove { address: orders(), to }
}

/// Three nodes and `orders`, whose group has `count` messages to settle. Also two shards: its own
/// and another.
fn with_backlog(count: usize) -> (Cluster, Client, Sender, [ShardId; 2]) {
    let mut cluster = without_planner(3);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    cluster.make(client, "orders");
    cluster.join(client, "orders", "billing", 1, 10);
    (0..count).for_each(|_| _ = cluster.publish(client, &mut sender, "orders"));
    let from = sender.shard("orders", None, true);
    (cluster, client, sender, [from, ShardId((from.0 + 1) % SHARDS)])
}

impl Cluster {
    /// The stage of `orders` at the leader of `shard`.
    fn stage(&self, shard: ShardId) -> Option<Stage> {
        let mut replicas = self.hosts.values().filter_map(|host| host.node.as_ref()?.shard(shard));
        let queue = replicas.find(|it| it.is_serving())?.data().queues.get(&orders())?;
        queue.moved.map(|(_, stage)| stage)
    }

    fn end_of_move(&self) -> Option<MoveEnd> {
        let mut nodes = self.hosts.values().flat_map(|host| &host.node);
        nodes.find_map(|it| it.shard(ShardId::CLUSTER)?.state().catalog.moves.get(&orders())?.end)
    }

    /// The result of message `sequence` of a lane that began in `from`, and is sent to `shard`.
    /// `Ok(true)`: it is a copy.
    fn try_publish(
        &mut self,
        sender: &Sender,
        [from, shard]: [ShardId; 2],
        sequence: u64,
    ) -> Result<bool, Code> {
        let client = self.connect(self.leader(shard));
        if sender.last.is_empty() {
            self.request(
                client,
                &Frame::OpenLane(OpenLane { shard, ..sender.opening(from, "orders") }),
            );
        }
        let frame = publish(shard, [sender.seal(from, "orders", None, sequence, 10)]);
        let Frame::Published(Published { runs }) = self.request(client, &frame) else { panic!() };
        Code::from_number(runs[0].code).map_or(Ok(runs[0].duplicate), Err)
    }
}

#[test]
fn publishes_are_held_back_until_the_group_is_through_and_the_consumer_follows() {
    let (mut cluster, client, sender, [from, to]) = with_backlog(1);
    let operator = cluster.connect(NodeId(2));
    let request = cluster.send(operator, &Frame::Admin(Admin(move_to(to))));
    cluster.until("held", WITHIN, |cluster| cluster.stage(from) == Some(Stage::Held));
    assert_eq!(cluster.try_publish(&sender, [from, from], 2), Err(Code::Moving));
    assert_eq!(
        cluster.try_publish(&sender, [from, from], 1),
        Ok(true),
        "a copy of a stored message"
    );
    let settings = address::Settings { attempts_max: Some(3), ..Default::default() };
    let change = AdminRequest::AddressSet { address: orders(), settings };
    assert_eq!(administrate(&mut cluster, client, change), Some(Code::Moving));

    let received = cluster.deliveries(client);
    cluster.request(client, &settle(1, &[&received[0]], SettleAction::Ack));
    assert_eq!(cluster.wait_for(operator, request), Some(Frame::Response(Response::ok())));
    cluster.until("open", WITHIN, |cluster| cluster.stage(to) == Some(Stage::Open));
    assert_eq!(cluster.try_publish(&sender, [from, from], 2), Err(Code::Moved));
    assert_eq!(cluster.try_publish(&sender, [from, to], 1), Ok(true), "the lane has moved too");
    assert_eq!(cluster.try_publish(&sender, [from, to], 2), Ok(false));
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.deliveries(client).len(), 1);
}

#[test]
fn an_address_with_a_backlog_is_reopened_although_the_requester_and_a_leader_die() {
    for victim in 0..3 {
        let (mut cluster, _, sender, [from, to]) = with_backlog(1);
        let victim = cluster.leader([from, to, ShardId::CLUSTER][victim]);
        let operator = cluster.connect(victim);
        cluster.send(operator, &Frame::Admin(Admin(move_to(to))));
        cluster.until("held", WITHIN, |cluster| cluster.stage(from) == Some(Stage::Held));
        cluster.kill(victim);
        cluster.until("ended", WITHIN, |cluster| cluster.end_of_move().is_some());
        assert_eq!(cluster.end_of_move(), Some(MoveEnd::Refused(Obstacle::Backlog)));
        assert_eq!(cluster.try_publish(&sender, [from, from], 2), Ok(false));
    }
}

#[test]
fn an_empty_address_ends_in_one_open_shard_at_whichever_moment_a_leader_dies() {
    let mut ends = Vec::new();
    for (victim, step) in (0..3).flat_map(|victim| (0..4).map(move |step| (victim, step))) {
        let (mut cluster, _, sender, [from, to]) = with_backlog(0);
        let victim = cluster.leader([from, to, ShardId::CLUSTER][victim]);
        let operator = cluster.connect(victim);
        cluster.send(operator, &Frame::Admin(Admin(move_to(to))));
        cluster.until("held", WITHIN, |cluster| cluster.stage(from).is_some());
        cluster.pass(step * Duration::from_millis(5));
        cluster.kill(victim);
        cluster.until("ended", WITHIN, |cluster| cluster.end_of_move().is_some());
        cluster.pass(Duration::from_secs(3));
        let has_moved = cluster.end_of_move() == Some(MoveEnd::Moved);
        let [target, other] = if has_moved { [to, from] } else { [from, to] };
        assert_eq!(cluster.try_publish(&sender, [from, target], 1), Ok(false));
        assert_eq!(cluster.try_publish(&sender, [from, other], 1), Err(Code::Moved));
        ends.push(has_moved);
    }
    assert!(ends.contains(&true));
}
