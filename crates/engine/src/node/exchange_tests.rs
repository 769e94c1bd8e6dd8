//! What exchanges need of a cluster: the catalog watch, and addresses that end with their messages.

use swarmmq_admin::{
    address::{Metadata, Settings},
    format::{FIRST, FOURTH, Formats},
    watch::{Edition, WATCH_LEASE, WATCHED_MARK, WatchReply, WatchRequest, WatchStep},
};

use super::*;

type Client = (NodeId, ConnectionId);

/// Longer than a new leader waits for the leases of the old one.
const UNKNOWN_LEASES: Duration = Duration::from_secs(4);
/// Far less than a lease.
const MOMENT: Duration = Duration::from_millis(100);
const IDLE: Duration = Duration::from_secs(10);

fn name(address: &str) -> Address {
    Address::parse_any(address).unwrap()
}

fn watch(step: WatchStep) -> Frame {
    Frame::Admin(Admin(AdminRequest::Watch(WatchRequest { wildcard: name("v.>"), step })))
}

fn reply(reply: WatchReply) -> Option<Frame> {
    Some(Frame::AdminReply(AdminReply(AdminResponse::Watch(reply))))
}

impl Cluster {
    fn store_metadata(&mut self, client: Client, address: &str, content: Vec<u8>) {
        self.make(client, address);
        let metadata = Metadata { version: 0, content: content.into() };
        let request = AdminRequest::MetadataSet { address: name(address), metadata };
        assert_eq!(administrate(self, client, request), None);
    }

    fn read_watched(&mut self, client: Client, lease: u64, known: Edition) -> WatchReply {
        match self.request(client, &watch(WatchStep::Read { lease, known })) {
            Frame::AdminReply(AdminReply(AdminResponse::Watch(reply))) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn response_after(&mut self, time: Duration, client: Client, request: u64) -> Option<Frame> {
        self.pass(time);
        self.response(client, request)
    }

    fn create_idle(&mut self, client: Client, address: &str) {
        let settings = Settings { expire_after: Some(IDLE), ..Settings::default() };
        let create =
            AdminRequest::AddressCreate { address: name(address), order: Order::Total, settings };
        assert_eq!(administrate(self, client, create), None);
    }

    /// Stores one message, in whichever shard the cluster has placed the address.
    fn fill(&mut self, client: Client, mut sender: Sender, address: &str) {
        // Until the leader of that shard has heard of the address.
        self.pass(MOMENT);
        let Frame::Resolved(resolved) = self.request(client, &resolve(address, Order::Total))
        else {
            panic!("{address} exists")
        };
        let shard = resolved.shards.iter().next().unwrap();
        // An ordinary address that is idle refuses this, and then counts as used.
        self.request(client, &sender.open(shard, address));
        self.pass(MOMENT);
        let first = sender.next(shard, address, 1).start;
        let message = publish(shard, [sender.seal(shard, address, None, first, 10)]);
        self.publish_frames(client, (Some(sender.open(shard, address)), message));
    }

    fn has_address(&mut self, address: &str) -> bool {
        let leader = self.leader(ShardId::CLUSTER);
        self.node(leader).context.shards.catalog().addresses.contains_key(address)
    }
}

/// Three nodes, and a client at each of the two that do not lead the cluster shard.
fn with_two_clients() -> (Cluster, Client, Client) {
    let mut cluster = without_planner(3);
    cluster.pass(UNKNOWN_LEASES);
    let leader = cluster.leader(ShardId::CLUSTER);
    let others = Vec::from_iter((1..=3).map(NodeId).filter(|node| *node != leader));
    let watcher = cluster.connect(others[0]);
    let changer = cluster.connect(others[1]);
    (cluster, watcher, changer)
}

#[test]
fn a_change_returns_when_the_watcher_has_released_its_lease_and_not_before() {
    let (mut cluster, watcher, changer) = with_two_clients();
    let first = cluster.read_watched(watcher, 7, Edition::default());
    assert_eq!(first, WatchReply::Unchanged { is_leased: true });
    let awaiting = cluster.send(watcher, &watch(WatchStep::AwaitChange(7)));
    assert_eq!(cluster.response_after(MOMENT, watcher, awaiting), None);

    cluster.store_metadata(changer, "v.a", vec![WATCHED_MARK]);
    let change = cluster.send(changer, &watch(WatchStep::AwaitWatchers));

    assert_eq!(cluster.response_after(MOMENT, watcher, awaiting), reply(WatchReply::Outdated));
    assert_eq!(cluster.response(changer, change), None);
    // A lease from after the change holds up nothing.
    cluster.read_watched(watcher, 8, Edition::default());
    cluster.request(watcher, &watch(WatchStep::Release(7)));
    assert_eq!(cluster.response_after(MOMENT, changer, change), reply(WatchReply::Ended));
}

#[test]
fn a_silent_watcher_delays_a_change_until_its_lease_has_lapsed() {
    let (mut cluster, watcher, changer) = with_two_clients();
    cluster.read_watched(watcher, 7, Edition::default());
    cluster.store_metadata(changer, "v.a", vec![WATCHED_MARK]);
    // The watcher may hold the response to the first copy of a repeated request.
    cluster.read_watched(watcher, 7, Edition::default());

    let change = cluster.send(changer, &watch(WatchStep::AwaitWatchers));

    assert_eq!(cluster.response_after(WATCH_LEASE - MOMENT, changer, change), None);
    assert_eq!(cluster.response_after(2 * MOMENT, changer, change), reply(WatchReply::Ended));
}

#[test]
fn a_new_leader_waits_out_the_leases_that_it_does_not_know() {
    let (mut cluster, watcher, changer) = with_two_clients();
    let granted_at = cluster.now.monotonic;
    cluster.read_watched(watcher, 7, Edition::default());
    cluster.store_metadata(changer, "v.a", vec![WATCHED_MARK]);
    let change = cluster.send(changer, &watch(WatchStep::AwaitWatchers));

    cluster.kill(cluster.leader(ShardId::CLUSTER));

    assert_eq!(cluster.wait_for(changer, change), reply(WatchReply::Ended));
    assert!(cluster.now.monotonic.since(granted_at) > 2 * WATCH_LEASE);
}

#[test]
fn a_watcher_gets_what_is_newer_in_pages_and_sees_what_was_removed() {
    let (mut cluster, watcher, changer) = with_two_clients();
    for number in 0..40 {
        cluster.store_metadata(changer, &format!("v.q{number}"), vec![WATCHED_MARK; 32 << 10]);
    }
    cluster.store_metadata(changer, "v.unmarked", vec![WATCHED_MARK + 1]);
    cluster.store_metadata(changer, "vv.elsewhere", vec![WATCHED_MARK]);
    let counts = |reply| match reply {
        WatchReply::Changed { is_leased, versions, newer } => {
            (is_leased, versions.len(), newer.len())
        }
        other => panic!("{other:?}"),
    };

    let first = counts(cluster.read_watched(watcher, 1, Edition::default()));
    let second = counts(cluster.read_watched(watcher, 2, Edition { latest: 32, count: 32 }));
    let removal = AdminRequest::AddressRemove { address: name("v.q3"), dry_run: false };
    cluster.request(changer, &Frame::Admin(Admin(removal)));
    let third = counts(cluster.read_watched(watcher, 3, Edition { latest: 40, count: 40 }));

    assert_eq!([first, second, third], [(false, 40, 32), (true, 40, 8), (true, 39, 0)]);
}

#[test]
fn an_ephemeral_address_outlasts_a_failover_and_ends_with_its_messages_after_its_consumer() {
    let (mut cluster, consumer, producer) = with_two_clients();
    for address in ["ephemeral", "lasting"] {
        cluster.create_idle(producer, address);
        cluster.fill(producer, Sender::new(1), address);
    }
    let request = AdminRequest::AddressMakeEphemeral(name("ephemeral"));
    assert_eq!(administrate(&mut cluster, producer, request), None);
    cluster.join(consumer, "ephemeral", "g", 1, 0);
    cluster.kill(cluster.leader(ShardId::CLUSTER));
    cluster.pass(3 * IDLE);
    assert!(cluster.has_address("ephemeral"));

    cluster.input(consumer.0, Input::Disconnected { connection: consumer.1 });

    cluster.pass(IDLE);
    assert!(cluster.has_address("ephemeral"));
    // Publishers do not keep it, or the queue of a dead monitor would grow for ever.
    cluster.fill(producer, Sender::new(3), "ephemeral");
    cluster.until("it has ended", IDLE, |cluster| !cluster.has_address("ephemeral"));
    assert!(cluster.has_address("lasting"));
    // Another address of that name is an ordinary one.
    cluster.create_idle(producer, "ephemeral");
    cluster.fill(producer, Sender::new(2), "ephemeral");
    cluster.pass(3 * IDLE);
    assert!(cluster.has_address("ephemeral"));
}

#[test]
fn both_are_refused_until_the_cluster_has_data_format_4() {
    let mut cluster = Cluster::new(0);
    cluster.add(1, 7);
    cluster.kill(NodeId(1));
    let host = cluster.hosts.get_mut(&NodeId(1)).unwrap();
    assert!(host.disk.is_empty());
    host.config.formats = Formats { oldest: FIRST, newest: FIRST };
    cluster.start(NodeId(1));
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    cluster.kill(NodeId(1));
    cluster.hosts.get_mut(&NodeId(1)).unwrap().config.formats = Formats::THIS_BUILD;
    cluster.start(NodeId(1));
    cluster.pass(UNKNOWN_LEASES);
    let client = cluster.connect(NodeId(1));
    cluster.create_idle(client, "v.a");
    let ephemeral = AdminRequest::AddressMakeEphemeral(name("v.a"));
    let step = WatchStep::AwaitWatchers;
    let watching = AdminRequest::Watch(WatchRequest { wildcard: name("v.>"), step });

    assert_eq!(administrate(&mut cluster, client, ephemeral.clone()), Some(Code::Version));
    assert_eq!(administrate(&mut cluster, client, watching), Some(Code::Version));

    let value = FOURTH.to_string();
    let finalize = AdminRequest::SettingSet { name: "cluster.format".into(), value };
    assert_eq!(administrate(&mut cluster, client, finalize), None);
    assert_eq!(administrate(&mut cluster, client, ephemeral), None);
    // Watchers may still use copies of which they could tell no leader.
    let change = cluster.send(client, &watch(step));
    assert_eq!(cluster.response_after(WATCH_LEASE - MOMENT, client, change), None);
    assert_eq!(cluster.wait_for(client, change), reply(WatchReply::Ended));
}
