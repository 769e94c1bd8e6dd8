//! Tests of access control in the catalog: principals, quotas, ownership and join tokens.

use swarmmq_admin::{format, group::Lifetime, roster};
use swarmmq_codec::Field;
use swarmmq_protocol::{key_pair::PrivateKey, order::Order};
use swarmmq_queues::settings::Settings;

use super::*;
use crate::{
    Catalog,
    closed_groups::Barrier,
    members::{NodeEvent, REPLICAS},
};

fn name(text: &str) -> PrincipalName {
    PrincipalName::parse(text).unwrap()
}

fn rules(texts: &[&str]) -> Rules {
    let mut rules = Rules::default();
    texts.iter().for_each(|text| rules.add(text).unwrap());
    rules
}

fn quotas(of: &[(Quota, u64)]) -> Quotas {
    let mut quotas = Quotas::default();
    of.iter().for_each(|(quota, value)| quotas.set(*quota, *value));
    quotas
}

fn address(text: &str) -> Address {
    Address::parse(text).unwrap()
}

fn member(incarnation: u64) -> Member {
    let at = |what: &str| format!("10.0.0.1:{what}");
    Member {
        incarnation,
        roles: 7,
        client: at("1"),
        peer: at("2"),
        gossip: at("3"),
        admin: at("4"),
        key: None,
        draining: false,
        format: format::FIRST,
        zone: None,
    }
}

/// The event that adds these principals with their quotas, and then changes the members.
pub(crate) fn next_roster(
    access: &Access,
    added: &[(&str, &[(Quota, u64)])],
    edit: impl FnOnce(&mut roster::Members),
) -> AccessEvent {
    let old = access.roster.as_ref().map(|it| it.contents.clone()).unwrap_or_default();
    let (key, mut members) = (PrivateKey::new([1; 32]).public(), old.members);
    members
        .extend(added.iter().map(|(who, _)| ((*who).into(), roster::Member::new(key, rules(&[])))));
    edit(&mut members);
    let roster = Roster::sample(old.edition.version + 1, key, members).into();
    let quotas = added.iter().map(|(who, of)| (name(who), quotas(of))).collect();
    AccessEvent::RosterSet { roster, overlap: Duration::from_millis(50), quotas }
}

/// One or more events of every kind in this module.
pub(crate) fn every_event() -> Vec<AccessEvent> {
    let till = || name("till-7");
    vec![
        next_roster(&Access::default(), &[("till-7", &[(Quota::Groups, 3)])], |all| {
            all.get_mut("till-7").unwrap().rules = rules(&["use:shop", "admin:*"]);
        }),
        AccessEvent::KeysDropped([KeyId::new(1, 5)].into()),
        AccessEvent::Bounded { name: till(), quotas: vec![(Quota::Bytes, 5), (Quota::Groups, 0)] },
        AccessEvent::Enabled { name: till(), enabled: false },
        AccessEvent::RequestedBy { name: till(), event: Box::new(made("shop.orders")) },
        AccessEvent::JoinTokenIssued {
            hash: [7; 32],
            ticket: Ticket { node: Some(NodeId(4)), expires_at: WallTime(9) },
        },
        AccessEvent::JoinedWith { hash: [7; 32], node: NodeId(4), member: member(5) },
    ]
}

fn made(text: &str) -> CatalogEvent {
    CatalogEvent::AddressCreated {
        shards: Default::default(),
        address: address(text),
        order: Order::Total,
        settings: Settings::default().to_wire(),
    }
}

fn group(text: &str, group: &str) -> CatalogEvent {
    let group = GroupName::parse(group).unwrap();
    CatalogEvent::GroupDefined {
        address: address(text),
        group,
        start: None,
        lifetime: Lifetime::Permanent,
    }
}

fn taken(text: &str) -> CatalogEvent {
    CatalogEvent::ProducerEpochIssued { name: ProducerName::parse(text).unwrap() }
}

/// A catalog that returns the outcome of each event.
#[derive(Default)]
struct World(Catalog);

impl World {
    fn does(&mut self, event: AccessEvent) -> Outcome {
        self.at(WallTime(1), event)
    }

    fn at(&mut self, time: WallTime, event: AccessEvent) -> Outcome {
        self.0.execute(time, &CatalogEvent::Access(event))
    }

    fn add(&mut self, who: &str, of: &[(Quota, u64)]) -> Outcome {
        self.does(next_roster(&self.0.access, &[(who, of)], |_| ()))
    }

    fn edit(&mut self, edit: impl FnOnce(&mut roster::Members)) -> Outcome {
        self.does(next_roster(&self.0.access, &[], edit))
    }

    fn by(&mut self, who: &str, event: CatalogEvent) -> Outcome {
        self.does(AccessEvent::RequestedBy { name: name(who), event: Box::new(event) })
    }
}

#[test]
fn only_an_authentic_roster_that_follows_the_present_one_replaces_it() {
    let mut world = World::default();
    world.add("a", &[]);
    let [winner, loser] = ["b", "c"].map(|who| next_roster(&world.0.access, &[(who, &[])], |_| ()));
    let mut planted = winner.clone();
    let AccessEvent::RosterSet { roster, .. } = &mut planted else { panic!() };
    roster.contents.members.get_mut("b").unwrap().rules = rules(&["admin:*"]);
    assert_eq!(world.does(planted), Outcome::Refused(Code::Forged));
    assert_eq!([world.does(winner.clone()), world.does(winner)], [Outcome::Done, Outcome::Done]);
    assert_eq!(world.does(loser), Outcome::Refused(Code::Exists));
    assert!(world.0.access.principals.keys().eq(&[name("a"), name("b")]));
}

#[test]
fn quotas_and_a_lockout_outlast_a_roster_but_not_their_principal() {
    let mut world = World::default();
    world.add("a", &[(Quota::Groups, 3)]);
    world.does(AccessEvent::Enabled { name: name("a"), enabled: false });
    world.edit(|all| all.get_mut("a").unwrap().rules = rules(&["use:shop"]));
    let (quotas, rules) = (quotas(&[(Quota::Groups, 3)]), rules(&["use:shop"]));
    assert_eq!(world.0.access.principals[&name("a")], Principal { enabled: false, quotas, rules });
    world.edit(|all| _ = all.remove("a"));
    world.add("a", &[]);
    let (quotas, rules) = Default::default();
    assert_eq!(world.0.access.principals[&name("a")], Principal { enabled: true, quotas, rules });
}

#[test]
fn created_things_count_against_the_quota_of_their_owner_until_deleted() {
    let mut world = World::default();
    world.add("a", &[(Quota::Addresses, 2), (Quota::Groups, 1), (Quota::Producers, 1)]);
    for at in ["x", "y", "y"] {
        assert_eq!(world.by("a", made(at)), Outcome::Done, "{at}");
    }
    assert_eq!(world.by("a", made("z")), Outcome::Refused(Code::Quota));
    assert_eq!(world.by("a", group("x", "g")), Outcome::Done);
    assert_eq!(world.by("a", group("x", "g")), Outcome::Done, "it exists");
    assert_eq!(world.by("a", group("y", "h")), Outcome::Refused(Code::Quota));
    assert_eq!(world.by("a", taken("till")), Outcome::Count(1));
    assert_eq!(world.by("a", taken("till")), Outcome::Count(2), "its own, again");
    assert_eq!(world.by("a", taken("desk")), Outcome::Refused(Code::Quota));
    assert_eq!(world.0.access.made(&name("a")), [2, 1, 1]);

    world.0.execute(WallTime(1), &CatalogEvent::AddressRemoved { address: address("x") });
    assert_eq!(world.0.access.made(&name("a")), [1, 0, 1], "with its group");
    assert_eq!(world.by("a", made("z")), Outcome::Done);
    assert_eq!(world.by("nobody", made("w")), Outcome::Refused(Code::NotAllowed));
}

#[test]
fn only_owned_things_count_and_each_principal_has_producer_names_of_its_own() {
    let mut world = World::default();
    world.add("a", &[(Quota::Addresses, 1)]);
    world.add("b", &[(Quota::Addresses, 1)]);
    world.0.execute(WallTime(1), &made("x"));
    assert_eq!(world.by("a", made("x")), Outcome::Done);
    assert_eq!(world.0.access.made(&name("a")), [0, 0, 0]);
    assert_eq!(world.by("a", taken("till")), Outcome::Count(1));
    assert_eq!(world.by("b", taken("till")), Outcome::Count(1), "it does not fence a");
    assert_eq!(world.0.execute(WallTime(1), &taken("till")), Outcome::Count(1), "nor does root");
    assert_eq!(world.by("a", taken("till")), Outcome::Count(2));
    world.edit(roster::Members::clear);
    assert!(world.0.access.owners.is_empty());
}

#[test]
fn a_join_token_lets_one_node_join_once() {
    let mut world = World::default();
    let join = |node: u16, incarnation| AccessEvent::JoinedWith {
        hash: [7; 32],
        node: NodeId(node),
        member: member(incarnation),
    };
    let issue = |node: Option<u16>, until| AccessEvent::JoinTokenIssued {
        hash: [7; 32],
        ticket: Ticket { node: node.map(NodeId), expires_at: WallTime(until) },
    };
    assert_eq!(world.does(join(4, 1)), Outcome::Refused(Code::JoinUnknown), "never issued");
    world.does(issue(None, 100));
    assert_eq!(world.at(WallTime(100), join(4, 1)), Outcome::Refused(Code::JoinExpired));
    assert_eq!(world.at(WallTime(99), join(4, 1)), Outcome::Done);
    assert!(world.0.members.nodes.contains_key(&NodeId(4)));
    assert_eq!(world.does(join(5, 1)), Outcome::Refused(Code::JoinUnknown), "spent");
    assert!(!world.0.members.nodes.contains_key(&NodeId(5)));

    world.does(issue(Some(5), 100));
    assert_eq!(world.does(join(6, 1)), Outcome::Refused(Code::JoinOtherNode));
    world.0.execute(WallTime(1), &CatalogEvent::Node(NodeEvent::Removed { node: NodeId(4) }));
    world.does(issue(None, 100));
    assert_eq!(
        world.does(join(4, 1)),
        Outcome::Refused(Code::Removed),
        "that disk never comes back"
    );
    assert_eq!(world.does(join(4, 2)), Outcome::Done, "and the token was not spent by it");
}

#[test]
fn join_tokens_are_limited_and_expired_ones_are_dropped_first() {
    let mut world = World::default();
    let issue = |at: usize, until| {
        let mut hash = [0; 32];
        hash[..8].copy_from_slice(&at.to_be_bytes());
        AccessEvent::JoinTokenIssued {
            hash,
            ticket: Ticket { node: None, expires_at: WallTime(until) },
        }
    };
    for at in 0..JOIN_TOKENS_MAX {
        assert_eq!(world.does(issue(at, 10)), Outcome::Done);
    }
    assert_eq!(world.does(issue(JOIN_TOKENS_MAX, 10)), Outcome::Refused(Code::Limit));
    assert_eq!(world.at(WallTime(10), issue(JOIN_TOKENS_MAX, 20)), Outcome::Done);
    assert_eq!(world.0.access.tickets.len(), 1);
}

#[test]
fn access_control_survives_encoding_and_truncated_bytes_are_malformed() {
    let mut world = World::default();
    world.add("a", &[(Quota::Addresses, 5), (Quota::InFlight, 9)]);
    world.add("b", &[]);
    world.by("a", made("x"));
    world.by("a", group("x", "g"));
    world.by("b", taken("till"));
    for event in every_event() {
        world.does(event);
    }
    world.edit(|all| all.values_mut().for_each(|it| it.previous_key = Some(it.key)));
    world.does(AccessEvent::JoinTokenIssued {
        hash: [9; 32],
        ticket: Ticket { node: None, expires_at: WallTime(9) },
    });
    world.0.access.open_join = true;
    let bytes = world.0.access.to_bytes();
    assert_eq!(Access::from_bytes(bytes.clone()), Ok(world.0.access.clone()));
    assert_eq!(world.0.members.replicas, REPLICAS);
    for length in 0..bytes.len() {
        assert!(Access::from_bytes(bytes.slice(..length)).is_err(), "{length} bytes");
    }
}

#[test]
fn a_principal_without_a_quota_gets_half_of_the_addresses_and_producer_names() {
    let mut world = World::default();
    world.add("greedy", &[]);
    world.add("other", &[]);
    for (new, half) in [made, taken].into_iter().zip([50_000, 5000]) {
        let refused = (0..).find(|n| {
            world.by("greedy", new(&format!("n{n}"))) == Outcome::Refused(Code::Quota) || *n > half
        });
        assert_eq!(refused, Some(half));
        assert!(!matches!(world.by("other", new("mine")), Outcome::Refused(_)));
    }
}

/// Each line has an event, and the beginning of a hash of the catalog after it.
#[test]
fn events_of_access_and_the_catalogs_after_them_are_the_recorded_ones() {
    use swarmmq_codec::Field;

    let mut catalog = Catalog::default();
    let lines = every_event().into_iter().map(CatalogEvent::Access).map(|event| {
        catalog.execute(WallTime(5), &event);
        assert_eq!(CatalogEvent::from_bytes(event.to_bytes()).as_ref(), Ok(&event));
        let hash = swarmmq_protocol::mac::sha256(&[&catalog.to_bytes()]);
        format!("{:x} {:x}\n", event.to_bytes(), hash.to_bytes().slice(..8))
    });
    swarmmq_codec::assert_recorded!("testdata/access_events.txt", String::from_iter(lines));
}

/// Roster `version` with the principals `a` and `b`. Those in `overlapping` have a previous key.
fn roster_with_overlaps(version: u64, overlapping: &[&str]) -> Box<Roster> {
    let key = |byte| swarmmq_protocol::key_pair::PrivateKey::new([byte; 32]).public();
    let member = |(name, byte): (&str, u8)| {
        let mut member = swarmmq_admin::roster::Member::new(key(byte), Rules::default());
        member.previous_key = overlapping.contains(&name).then(|| key(byte + 1));
        (name.to_owned(), member)
    };
    Box::new(Roster::sample(version, key(1), [("a", 2), ("b", 4)].map(member).into()))
}

fn set_with_overlap(access: &mut Access, roster: Box<Roster>, millis: u64) {
    let overlap = Duration::from_millis(millis);
    let event = AccessEvent::RosterSet { roster, overlap, quotas: BTreeMap::new() };
    assert_eq!(access.apply(WallTime(1000), &event), Outcome::Done);
}

#[test]
fn scheduled_rosters_are_due_when_their_overlaps_end_and_any_other_roster_discards_them() {
    let mut access = Access::default();
    set_with_overlap(&mut access, roster_with_overlaps(1, &["a"]), 50);
    set_with_overlap(&mut access, roster_with_overlaps(2, &["a", "b"]), 70);
    let mut schedule = |version, overlapping: &[&str]| {
        let event = AccessEvent::RosterScheduled(roster_with_overlaps(version, overlapping));
        access.apply(WallTime(1000), &event)
    };
    assert_eq!(schedule(4, &[]), Outcome::Refused(Code::Exists));
    for (version, overlapping) in [(3, &["b"][..]), (3, &["b"]), (4, &[])] {
        assert_eq!(schedule(version, overlapping), Outcome::Done);
    }
    let due = |access: &Access| access.next_scheduled().map(|(next, at)| (next.version(), at.0));

    assert_eq!(due(&access), Some((3, 1050)));
    set_with_overlap(&mut access, roster_with_overlaps(3, &["b"]), 0);
    assert_eq!(due(&access), Some((4, 1070)));
    assert_eq!(due(&Access { is_restored: true, ..access.clone() }), None);
    set_with_overlap(&mut access, roster_with_overlaps(4, &["b"]), 0);
    assert_eq!(due(&access), None);
}

#[test]
fn only_a_group_that_is_created_in_data_format_4_is_closed() {
    let mut catalog = Catalog::default();
    let apply = |catalog: &mut Catalog, event: CatalogEvent| {
        assert_eq!(catalog.apply(Default::default(), &event, &mut Vec::new()), Outcome::Done);
    };
    let roster = next_roster(&catalog.access, &[("till", &[])], |_| {});
    apply(&mut catalog, CatalogEvent::Access(roster));
    apply(&mut catalog, made("shop"));
    for (format, created) in [(format::FIRST, "old"), (format::FOURTH, "new")] {
        catalog.members.format = format;
        let event = Box::new(group("shop", created));
        apply(
            &mut catalog,
            CatalogEvent::Access(AccessEvent::RequestedBy { name: name("till"), event }),
        );
    }
    let barrier = |group| {
        let group = GroupName::parse(group).unwrap();
        catalog.barrier("other", &rules(&["use:shop"]), &address("shop"), &group)
    };
    assert_eq!([barrier("old"), barrier("new")], [None, Some(Barrier::Created)]);
    apply(&mut catalog, CatalogEvent::AddressRemoved { address: address("shop") });
    assert_eq!(catalog.closed_groups, Default::default());
}

#[test]
fn a_roster_that_names_a_group_needs_data_format_4() {
    let format_of = |rule| {
        let give = |all: &mut roster::Members| all.get_mut("till").unwrap().rules = rules(&[rule]);
        CatalogEvent::Access(next_roster(&Access::default(), &[("till", &[])], give)).format()
    };
    assert_eq!(["use:shop", "use:shop@g"].map(format_of), [format::FIRST, format::FOURTH]);
}
