//! Tests of leaders that fill the same memory, disk or quota, each before it has heard of the
//! others (promises P4 and P10).

use swarmmq_admin::{
    access::{AccessRequest, Quota, QuotaChanges, Rules},
    roster::Member,
};
use swarmmq_catalog::replicas::node_of;
use swarmmq_codec::Field;
use swarmmq_protocol::{limits::RETRY_PAUSE_MAX, principal::PrincipalName};
use swarmmq_queues::owner::Owner;

use super::*;
use crate::context::capacity::REPORT_PAUSE;

const BUDGET_BYTES: u64 = 256 << 10;
/// Longer than a leader counts growth as recent.
const REPORTED_AFTER: Duration = Duration::from_millis(2500);

const PRINCIPALS: [&str; 4] = ["eve", "bob", "ann", "joe"];

/// Small nodes that lead, with an address `a` in all shards and the [`PRINCIPALS`].
struct Small {
    cluster: Cluster,
}

/// A producer with a lane in each shard, and a connection to each node.
type Tenant = (Sender, Vec<(NodeId, ConnectionId)>);

impl Small {
    fn new() -> Self {
        Self::with(3, BUDGET_BYTES)
    }

    fn with(nodes: u16, budget_bytes: u64) -> Self {
        let mut cluster = healthy(nodes);
        cluster.until("three nodes lead", Duration::from_secs(30), |cluster| {
            let leaders = || (0..SHARDS).map(|shard| cluster.leader(ShardId(shard)));
            cluster.is_healthy() && BTreeSet::from_iter(leaders()).len() >= 3
        });
        let clients = Vec::from_iter((1..=nodes).map(|node| cluster.connect(NodeId(node))));
        cluster.make_spread(clients[0], "a", Order::None);
        let old = cluster.node(NodeId(1)).context.roster();
        let (version, mut members) = (old.version() + 1, old.contents.members.clone());
        for name in PRINCIPALS {
            let mut rules = Rules::default();
            rules.add("use:a").unwrap();
            let member = Member::new(credential(name, 1).key.public(), rules);
            members.insert(name.into(), member);
        }
        let roster = Roster::sample(version, root_credential().key.public(), members).to_bytes();
        let set = AccessRequest::SetRoster { roster, overlap: Duration::ZERO, quotas: Vec::new() };
        assert_eq!(administrate(&mut cluster, clients[0], AdminRequest::Access(set)), None);
        for (node, _) in clients {
            cluster.input(node, Input::Memory { budget_bytes });
        }
        cluster.pass(REPORTED_AFTER);
        Self { cluster }
    }

    fn connect(&mut self, principal: &str, credential: &handshake::Credential) -> Tenant {
        let mut sender = Sender::new(mac::owned_by(principal, ProducerId(1)).0);
        let nodes = Vec::from_iter(self.cluster.hosts.keys().copied());
        let clients = Vec::from_iter(nodes.into_iter().map(|node| {
            self.cluster.connect_with(node, (credential.clone(), handshake::Purpose::All), &[]).0
        }));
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
        self.cluster
            .hosts
            .values_mut()
            .for_each(|host| host.next_iteration = then.max(host.next_iteration));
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

    /// Sends to these shards as a producer does, which halves its batch after `busy`, until each
    /// has another refusal or `time` is over. Returns the last refusals.
    fn flood(&mut self, tenant: &mut Tenant, shards: &[ShardId], time: Duration) -> BTreeSet<Code> {
        let (until, mut last) = (self.cluster.now.monotonic + time, BTreeMap::new());
        let mut counts = BTreeMap::from_iter(shards.iter().map(|shard| (*shard, 400_u64)));
        while !counts.is_empty() && self.cluster.now.monotonic < until {
            for (shard, refusal) in self.send(tenant, &counts) {
                last.insert(shard, refusal);
                match refusal {
                    Code::Busy => _ = counts.insert(shard, counts[&shard].div_ceil(2)),
                    _ => _ = counts.remove(&shard),
                }
            }
        }
        last.into_values().collect()
    }

    /// A shard of each leader.
    fn one_shard_of_each(&self) -> Vec<ShardId> {
        let led = (0..SHARDS).map(|shard| (self.cluster.leader(ShardId(shard)), ShardId(shard)));
        BTreeMap::from_iter(led).into_values().collect()
    }

    /// The sealed bytes of a principal in all shards, and those of one of its messages.
    fn stored_bytes(&mut self, name: &str) -> (u64, u64) {
        let (mut bytes, mut messages) = (0, 0);
        for shard in (0..SHARDS).map(ShardId) {
            let node = self.cluster.node(self.cluster.leader(shard));
            let state = node.shards().iter().find(|it| it.id() == shard).unwrap().data();
            bytes +=
                state.usage(Some(Owner::named(&PrincipalName::parse(name).unwrap()))).stored_bytes;
            messages += state.queues.values().map(|it| it.count()).sum::<u64>();
        }
        (bytes, bytes.div_ceil(messages))
    }

    fn set_quota_of_eve(&mut self, bytes: u64) {
        let quotas = QuotaChanges(vec![(Quota::StoredBytes, bytes)]);
        let name = PrincipalName::parse("eve").unwrap();
        let bound = AdminRequest::Access(AccessRequest::Bound { name, quotas });
        let root = self.cluster.connect(NodeId(1));
        assert_eq!(administrate(&mut self.cluster, root, bound), None);
        self.cluster.pass(REPORTED_AFTER);
    }
}

fn all_shards() -> Vec<ShardId> {
    (0..SHARDS).map(ShardId).collect()
}

#[test]
fn all_leaders_together_stay_within_the_memory_and_then_say_that_it_is_full() {
    let mut small = Small::new();
    let mut root = small.connect("root", &root_credential());
    let refusals = small.flood(&mut root, &all_shards(), Duration::from_secs(30));
    assert_eq!(refusals, [Code::MemoryFull].into());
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
    let one_of_each = small.one_shard_of_each().into_iter();
    // A third of the half that bob leaves.
    let mut counts = BTreeMap::from_iter(one_of_each.map(|shard| (shard, 72)));
    assert_eq!(small.send(&mut eve, &counts), [].into());
    small.cluster.pass(Duration::from_millis(500));
    counts.values_mut().for_each(|count| *count = 1);
    assert_eq!(small.send(&mut eve, &counts).len(), 3);
    assert_eq!(small.send(&mut bob, &counts), [].into());
}

/// Promise P6. Regression test: the producer was refused for up to 3 s, then paused for 1.5 s.
#[test]
fn a_producer_that_has_filled_the_memory_too_fast_is_served_within_two_seconds() {
    let mut small = Small::with(3, 16 * BUDGET_BYTES);
    let (mut root, one) = (small.connect("root", &root_credential()), [(ShardId(0), 1)].into());
    for pause_ms in [0, 130, 900] {
        small.cluster.pass(REPORTED_AFTER + Duration::from_millis(pause_ms));
        let began = small.cluster.now.monotonic;
        assert_eq!(small.flood(&mut root, &[ShardId(0)], REPORT_PAUSE / 4), [Code::Busy].into());
        let ended = small.cluster.now.monotonic;
        small.cluster.pass((began + REPORT_PAUSE * 9 / 10).since(ended));
        assert_eq!(small.send(&mut root, &one), [(ShardId(0), Code::Busy)].into());
        let retry_at = ended + Duration::from_secs(2).saturating_sub(RETRY_PAUSE_MAX);
        small.cluster.pass(retry_at.since(small.cluster.now.monotonic));
        assert_eq!(small.send(&mut root, &one), [].into());
    }
}

#[test]
fn three_principals_that_fill_their_shares_at_once_do_not_make_a_leader_busy_for_a_fourth() {
    let mut small = Small::with(3, 4 * BUDGET_BYTES);
    let [mut fourth, greedy @ ..] = PRINCIPALS.map(|it| small.connect(it, &credential(it, 1)));
    let shard = ShardId(0);
    for _ in 0..4 {
        assert_eq!(small.send(&mut fourth, &[(shard, 120)].into()), [].into());
        small.cluster.pass(REPORTED_AFTER);
    }
    for mut tenant in greedy {
        let refusals = small.flood(&mut tenant, &[shard], Duration::from_millis(250));
        assert_eq!(refusals, [Code::Busy].into());
    }
    assert_eq!(small.send(&mut fourth, &[(shard, 4)].into()), [].into());
}

#[test]
fn all_leaders_together_stay_within_a_quota_and_soon_say_that_it_is_used() {
    for (nodes, quota) in [(3, 30_000), (3, 77_777), (5, 50_000)] {
        let mut small = Small::with(nodes, u64::MAX);
        small.set_quota_of_eve(quota);
        let mut eve = small.connect("eve", &credential("eve", 1));
        // Also when the others have heard of an empty queue since they confirmed a full one.
        for _ in 0..2 {
            let refusals = small.flood(&mut eve, &all_shards(), Duration::from_secs(1));
            assert_eq!(refusals, [Code::StorageQuota].into());
            let (stored, message) = small.stored_bytes("eve");
            assert!((quota..quota + u64::from(nodes) * message).contains(&stored), "{stored}");
            purge(&mut small.cluster);
        }
    }
}

#[test]
fn leaders_that_cannot_reach_each_other_stay_within_a_quota() {
    let (mut small, quota) = (Small::with(4, u64::MAX), 50_000);
    small.set_quota_of_eve(quota);
    let mut eve = small.connect("eve", &credential("eve", 1));
    let cluster = &mut small.cluster;
    let has_majority = |cluster: &mut Cluster, shard: ShardId, side: &[u16]| {
        let node = cluster.node(cluster.leader(shard));
        let replica = node.shards().iter().find(|it| it.id() == shard).unwrap();
        let voters = replica.membership().voters.iter().map(|it| node_of(*it).0);
        voters.filter(|it| side.contains(it)).count() >= 2
    };
    let mut sides = (1..4).flat_map(|a| (a + 1..=4).map(move |b| [a, b]));
    let serves_some = |side: &[u16; 2]| {
        let served = all_shards().into_iter().filter(|it| has_majority(cluster, *it, side));
        (1..SHARDS as usize).contains(&served.count())
    };
    let side = sides.find(serves_some).expect("the shards are on different nodes");
    for other in (1..=4).filter(|it| !side.contains(it)) {
        side.iter().for_each(|node| cluster.cut(NodeId(*node), NodeId(other)));
    }
    cluster.pass(Duration::from_secs(10));
    let refusals = small.flood(&mut eve, &all_shards(), Duration::from_secs(10));
    let (stored, _) = small.stored_bytes("eve");
    assert!((quota / 4..quota).contains(&stored), "{stored}");
    assert_eq!(refusals, [Code::Busy].into());
}

/// Found bug: the third leader heard only what the second had taken, and took the rest again.
#[test]
fn leaders_that_fill_a_quota_one_after_the_other_stay_within_it() {
    let (mut small, quota) = (Small::with(3, u64::MAX), 200_000);
    small.set_quota_of_eve(quota);
    let mut eve = small.connect("eve", &credential("eve", 1));
    let [first, second, third] = small.one_shard_of_each()[..] else { panic!("three lead") };
    // At several times between two regular reports.
    for _ in 0..4 {
        assert_eq!(small.send(&mut eve, &[(first, 300)].into()), [].into());
        for shard in [second, third] {
            small.flood(&mut eve, &[shard], Duration::from_secs(1));
        }
        let (stored, message) = small.stored_bytes("eve");
        assert!((quota..quota + 3 * message).contains(&stored), "{stored}");
        purge(&mut small.cluster);
        small.cluster.pass(Duration::from_millis(250));
    }
}

/// Found bug: after a freeze a node reported its old counts, with the old term or with the new one,
/// and so made room that was not there.
#[test]
fn the_counts_of_a_former_leader_change_nothing() {
    let (mut small, frozen) = (Small::with(3, u64::MAX), NodeId(3));
    small.set_quota_of_eve(50_000);
    let mut eve = small.connect("eve", &credential("eve", 1));
    let shard = all_shards().into_iter().find(|it| small.cluster.leader(*it) == frozen).unwrap();
    let thawed_at = small.cluster.now.monotonic + Duration::from_secs(3);
    small.cluster.hosts.get_mut(&frozen).unwrap().next_iteration = thawed_at;
    small.cluster.pass(Duration::from_secs(2));
    assert_eq!(
        small.flood(&mut eve, &[shard], Duration::from_secs(1)),
        [Code::StorageQuota].into()
    );

    let owner = Owner::named(&PrincipalName::parse("eve").unwrap());
    let third = NodeId(3 - small.cluster.leader(shard).0);
    let before = small.cluster.node(third).context.stored_bytes(owner);
    while small.cluster.now.monotonic < thawed_at + Duration::from_secs(1) {
        small.cluster.pass(Duration::from_millis(1));
        assert!(small.cluster.node(third).context.stored_bytes(owner) >= before.max(1));
    }
}

#[test]
fn all_leaders_together_stay_within_a_share_of_the_disks() {
    let (mut small, space) = (Small::with(3, u64::MAX), 60_000);
    let mut eve = small.connect("eve", &credential("eve", 1));
    let (mut stored, mut refusals) = (0, BTreeSet::new());
    for _ in 0..100 {
        for node in [1, 2, 3].map(NodeId) {
            let free_bytes = (config().reserve_bytes + space).saturating_sub(stored);
            small.cluster.input(node, Input::DiskSpace { free_bytes });
        }
        small.cluster.pass(REPORTED_AFTER);
        refusals = small.flood(&mut eve, &all_shards(), Duration::from_millis(200));
        (stored, _) = small.stored_bytes("eve");
        if !refusals.contains(&Code::Busy) {
            break;
        }
    }
    assert_eq!(refusals, [Code::StorageQuota].into());
    assert!((space / 16 * 7..=space / 32 * 17).contains(&stored), "{stored}");
}

#[test]
fn a_publish_that_is_lost_with_the_leadership_takes_no_memory_when_the_shard_returns() {
    // Nearly all that one of three leaders may take.
    let (shard, count) = (ShardId(0), 120);
    let mut small = Small::new();
    let (mut root, leader) =
        (small.connect("root", &root_credential()), small.cluster.leader(shard));
    let (sender, clients, cluster) = (&mut root.0, &root.1, &mut small.cluster);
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
    purge(cluster);
    assert_eq!(counted(cluster), [0; 3]);
}

fn purge(cluster: &mut Cluster) {
    let purge =
        AdminRequest::AddressPurge { address: Address::parse("a").unwrap(), dry_run: false };
    let root = cluster.connect(NodeId(1));
    cluster.request(root, &Frame::Admin(Admin(purge)));
    cluster.pass(REPORTED_AFTER);
}
