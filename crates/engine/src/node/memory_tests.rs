//! Tests of leaders that fill the memory of the same nodes, each before it has heard of the others
//! (promises P4 and P10).

use swarmmq_admin::{
    access::{AccessRequest, Rules},
    roster::Member,
};
use swarmmq_codec::Field;
use swarmmq_queues::owner::Owner;

use super::*;

const BUDGET_BYTES: u64 = 256 << 10;
/// Longer than a leader counts growth as recent.
const REPORTED_AFTER: Duration = Duration::from_millis(2500);

/// Three small nodes that all lead, with an address `a` in all shards and two principals.
struct Small {
    cluster: Cluster,
}

/// A producer with a lane in each shard, and a connection to each node.
type Tenant = (Sender, [(NodeId, ConnectionId); 3]);

impl Small {
    fn new() -> Self {
        let mut cluster = healthy(3);
        cluster.until("all nodes lead", Duration::from_secs(30), |cluster| {
            let leads = |Node { context: cx, .. }: &Node| {
                cx.shards.data().any(|it| cx.shards[it].is_serving())
            };
            cluster.is_healthy() && cluster.hosts.values().flat_map(|host| &host.node).all(leads)
        });
        let clients = [1, 2, 3].map(|node| cluster.connect(NodeId(node)));
        cluster.make_spread(clients[0], "a", Order::None);
        let old = cluster.node(NodeId(1)).context.roster();
        let (version, mut members) = (old.version() + 1, old.contents.members.clone());
        for name in ["eve", "bob"] {
            let mut rules = Rules::default();
            rules.add("use:a").unwrap();
            let member = Member::new(credential(name, 1).key.public(), rules);
            members.insert(name.into(), member);
        }
        let roster = Roster::sample(version, root_credential().key.public(), members).to_bytes();
        let set = AccessRequest::SetRoster { roster, overlap: Duration::ZERO, quotas: Vec::new() };
        assert_eq!(administrate(&mut cluster, clients[0], AdminRequest::Access(set)), None);
        for (node, _) in clients {
            cluster.input(node, Input::Memory { budget_bytes: BUDGET_BYTES });
        }
        cluster.pass(REPORTED_AFTER);
        Self { cluster }
    }

    fn connect(&mut self, principal: &str, credential: &handshake::Credential) -> Tenant {
        let mut sender = Sender::new(mac::owned_by(principal, ProducerId(1)).0);
        let clients = [1, 2, 3].map(NodeId).map(|node| {
            self.cluster.connect_with(node, (credential.clone(), handshake::Purpose::All), &[]).0
        });
        for shard in (0..SHARDS).map(ShardId) {
            sender.next(shard, "a", 0);
            let opened = self.cluster.request(clients[0], &sender.open(shard, "a"));
            assert_eq!(opened, Frame::Response(Response::ok()));
        }
        (sender, clients)
    }

    /// Sends so many messages to each shard at the same moment. Returns the refusals.
    fn send(
        &mut self,
        (sender, clients): &mut Tenant,
        counts: &BTreeMap<ShardId, u64>,
    ) -> BTreeMap<ShardId, Code> {
        let (mut sent, then) = (Vec::new(), self.cluster.now.monotonic + Duration::from_millis(1));
        self.cluster.hosts.values_mut().for_each(|host| host.next_iteration = then);
        for (&shard, count) in counts {
            let client = clients[usize::from(self.cluster.leader(shard).0) - 1];
            let first = sender.upcoming(shard, "a");
            let rows = (first..first + count).map(|at| sender.seal(shard, "a", None, at, 10));
            sent.push((shard, client, self.cluster.send(client, &publish(shard, rows))));
        }
        let mut refusals = BTreeMap::new();
        for (shard, client, request) in sent {
            let Some(Frame::Published(it)) = self.cluster.wait_for(client, request) else {
                panic!("no response from {shard:?}")
            };
            match it.runs[0].outcome {
                Outcome::Ok => _ = sender.next(shard, "a", counts[&shard]),
                _ => _ = refusals.insert(shard, Code::received(it.runs[0].code)),
            }
        }
        refusals
    }
}

#[test]
fn all_leaders_together_stay_within_the_memory_and_then_say_that_it_is_full() {
    let mut small = Small::new();
    let (mut root, began) =
        (small.connect("root", &root_credential()), small.cluster.now.monotonic);
    let mut counts = BTreeMap::from_iter((0..SHARDS).map(|shard| (ShardId(shard), 400_u64)));
    while !counts.is_empty() {
        assert!(small.cluster.now.monotonic.since(began) < Duration::from_secs(30), "{counts:?}");
        for (shard, refusal) in small.send(&mut root, &counts) {
            match refusal {
                Code::Busy => _ = counts.insert(shard, counts[&shard].div_ceil(2)),
                Code::MemoryFull => _ = counts.remove(&shard),
                other => panic!("{other}"),
            }
        }
    }
    let used = small.cluster.node(NodeId(1)).context.memory_of(NodeId(1), None).used;
    assert!((BUDGET_BYTES..=BUDGET_BYTES / 16 * 17).contains(&used), "{used}");
}

#[test]
fn a_principal_that_fills_its_share_at_once_does_not_make_a_leader_busy_for_another() {
    let mut small = Small::new();
    let [mut eve, mut bob] = ["eve", "bob"].map(|name| small.connect(name, &credential(name, 1)));
    for _ in 0..2 {
        assert_eq!(small.send(&mut bob, &[(ShardId(0), 50)].into()), [].into());
        small.cluster.pass(REPORTED_AFTER);
    }
    let led = (0..SHARDS).map(|shard| (small.cluster.leader(ShardId(shard)), ShardId(shard)));
    let one_of_each = BTreeMap::from_iter(led).into_values();
    // A third of the half that bob leaves.
    let mut counts = BTreeMap::from_iter(one_of_each.map(|shard| (shard, 72)));
    assert_eq!(small.send(&mut eve, &counts), [].into());
    small.cluster.pass(Duration::from_millis(500));
    counts.values_mut().for_each(|count| *count = 1);
    assert_eq!(small.send(&mut eve, &counts).len(), 3);
    assert_eq!(small.send(&mut bob, &counts), [].into());
}

#[test]
fn a_publish_that_is_lost_with_the_leadership_takes_no_memory_when_the_shard_returns() {
    // Nearly all that one of three leaders may take.
    let (shard, count) = (ShardId(0), 120);
    let mut small = Small::new();
    let (mut root, leader) =
        (small.connect("root", &root_credential()), small.cluster.leader(shard));
    let (sender, clients, cluster) = (&mut root.0, root.1, &mut small.cluster);
    let others = Vec::from_iter(clients.iter().map(|it| it.0).filter(|it| *it != leader));
    others.iter().for_each(|other| cluster.cut(leader, *other));
    let first = sender.upcoming(shard, "a");
    let rows = (first..first + count).map(|at| sender.seal(shard, "a", None, at, 10));
    let inside = clients[usize::from(leader.0) - 1];
    let lost = cluster.send(inside, &publish(shard, rows));
    let Some(Frame::Published(published)) = cluster.wait_for(inside, lost) else { panic!() };
    assert_eq!(published.runs[0].outcome, Outcome::Unknown, "{published:?}");
    cluster.pass(Duration::from_secs(5));
    others.iter().for_each(|other| cluster.link(leader, *other));
    cluster.until("the shard returns", Duration::from_secs(30), |cluster| {
        cluster.is_healthy() && cluster.leader(shard) == leader
    });
    assert_eq!(small.send(&mut root, &[(shard, count)].into()), [].into());
    assert_eq!(small.send(&mut root, &[(shard, count)].into()), [(shard, Code::Busy)].into());
}

/// Promise P4: a shard between two leaders counted for neither, which opened a full quota, or for
/// both, which closed one that had room.
#[test]
fn stored_bytes_count_once_while_their_shards_change_leaders() {
    let mut small = Small::new();
    let mut eve = small.connect("eve", &credential("eve", 1));
    let counts = BTreeMap::from_iter((0..SHARDS).map(|shard| (ShardId(shard), 3)));
    assert_eq!(small.send(&mut eve, &counts), [].into());
    let (owner, cluster) = (Owner::of(eve.0.producer), &mut small.cluster);
    cluster.add(4, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    cluster.pass(REPORTED_AFTER);
    let replicas = cluster.node(NodeId(1)).shards().iter();
    let stored: u64 = replicas.map(|it| it.data().usage(Some(owner)).stored_bytes).sum();
    assert!(stored > 0);
    let counted = |cluster: &mut Cluster| {
        [1, 2, 4].map(|at| cluster.node(NodeId(at)).context.stored_bytes(owner))
    };
    for (change, leads) in [(Cluster::kill as fn(&mut _, _), false), (Cluster::start, true)] {
        change(cluster, NodeId(3));
        for _ in 0..2000 {
            assert_eq!(counted(cluster), [stored; 3]);
            cluster.pass(Duration::from_millis(10));
        }
        assert_eq!((0..SHARDS).any(|it| cluster.leader(ShardId(it)) == NodeId(3)), leads);
    }
    let purge =
        AdminRequest::AddressPurge { address: Address::parse("a").unwrap(), dry_run: false };
    let root = cluster.connect(NodeId(1));
    cluster.request(root, &Frame::Admin(Admin(purge)));
    cluster.pass(REPORTED_AFTER);
    assert_eq!(counted(cluster), [0; 3]);
}
