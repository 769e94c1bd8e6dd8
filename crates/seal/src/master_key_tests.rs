//! Which keys a change of the roster hands out and replaces. The simulator does this at random.

use swarmmq_admin::access::Rules;
use swarmmq_protocol::{
    envelope::Batch,
    id::{Address, LaneId, ProducerEpoch, Sequence},
    principal::PrincipalName,
    time::WallTime,
};

use super::*;
use crate::{Draft, KeysError, OpenError, Opener, SealError, Sealer};

/// An operator, and the rosters that it has made.
pub(crate) struct Cluster {
    keys: ClusterKeys,
    roster: Roster,
}

pub(crate) fn fill(out: &mut [u8]) {
    use ring::rand::{SecureRandom, SystemRandom};
    SystemRandom::new().fill(out).expect("the operating system gives random bytes");
}

fn key_of(name: &str) -> PrivateKey {
    PrivateKey::new(swarmmq_protocol::mac::sha256(&[name.as_bytes()]))
}

fn member(name: &str, texts: &str) -> (String, Member) {
    let mut rules = Rules::default();
    texts.split_whitespace().for_each(|text| rules.add(text).unwrap());
    (name.to_owned(), Member::new(key_of(name).public(), rules))
}

impl Cluster {
    pub(crate) fn with(members: &[(&str, &str)]) -> Self {
        let keys = ClusterKeys::generate(&mut fill).unwrap();
        let mut cluster = Self { roster: keys.nodes.roster().clone(), keys };
        cluster.change(|all| all.extend(members.iter().map(|(name, rules)| member(name, rules))));
        cluster
    }

    fn next(
        &self,
        rotation: Rotation,
        edit: impl FnOnce(&mut Members),
    ) -> Result<Roster, RosterError> {
        let mut members = self.roster.contents.members.clone();
        edit(&mut members);
        self.keys.master.next_roster(&[&self.roster], members, &rotation, &mut fill)
    }

    /// Returns the senders that have a new epoch.
    fn change(&mut self, edit: impl FnOnce(&mut Members)) -> Vec<String> {
        self.roster = self.next(Rotation::None, edit).unwrap();
        let new = self.roster.epochs().filter(|(id, _)| id.version() == self.roster.version());
        BTreeSet::from_iter(new.map(|(_, epoch)| epoch.sender.clone())).into_iter().collect()
    }

    /// Root's keys after a rotation of all.
    pub(crate) fn rotate(&mut self) -> Keys {
        self.roster = self.next(Rotation::All, |_| ()).unwrap();
        Keys::of_roster(&self.keys.root, &self.roster).unwrap()
    }

    fn keys(&self, name: &str) -> Keys {
        let keyring =
            self.keys.root.for_principal(Some(&PrincipalName::parse(name).unwrap()), key_of(name));
        Keys::of_roster(&keyring, &self.roster).unwrap()
    }

    fn content(roster: &Roster, name: &str) -> bytes::Bytes {
        roster.extract(&key_of(name).public()).unwrap().to_bytes()
    }
}

fn seal(keys: &Keys, address: &str) -> Result<Batch, SealError> {
    Sealer::drawn(keys, ProducerId(1), ProducerEpoch(1), &draw(&mut fill))
        .seal_single(&draft(&Address::parse_any(address).unwrap()))
}

fn draft(address: &Address) -> Draft<'_> {
    Draft {
        address,
        lane: LaneId(0),
        sequence: Sequence(1),
        key: None,
        headers: &[],
        origin: None,
        body: b"secret",
        published_at: WallTime(1),
        trace: None,
        compress: false,
        dedup_key: None,
        options: Default::default(),
    }
}

fn sender(keys: &Keys, sealed: &Batch) -> Option<String> {
    Opener::new(keys).open(sealed).ok().map(|opened| opened.sender.to_string())
}

#[test]
fn a_keyring_opens_what_it_may_consume_and_what_it_has_sent() {
    let members = [("till", "publish:shop"), ("web", "publish:shop"), ("bill", "consume:shop.a")];
    let cluster = Cluster::with(&members);
    let [till, web, bill] = members.map(|(name, _)| cluster.keys(name));
    let [a, b] = ["shop.a.new", "shop.b"].map(|address| seal(&till, address).unwrap());
    assert_eq!([sender(&bill, &a), sender(&till, &b)], ["till", "till"].map(|it| Some(it.into())));
    assert_eq!([sender(&bill, &b), sender(&web, &a)], [None, None]);
    assert_eq!(seal(&till, "shopping"), Err(SealError::NoKey));
    assert_eq!(seal(&bill, "shop.a"), Err(SealError::NoKey));
    // A consumer finds the records of its own addresses by name.
    let routing = |keys: &Keys, address: &str| {
        keys.routing_key(&Address::parse(address).unwrap()).map(|it| it.fingerprint())
    };
    let shared = routing(&till, "shop.a");
    assert!(shared.is_some() && [&web, &bill].iter().all(|it| routing(it, "shop.a") == shared));
    assert!(routing(&bill, "shop.b").is_none());
}

#[test]
fn only_a_loss_of_rights_rotates_and_only_the_senders_that_it_concerns() {
    let mut cluster = Cluster::with(&[("a", "publish:a"), ("b", "publish:b"), ("r", "consume:a")]);
    let before = seal(&cluster.keys("a"), "a").unwrap();
    assert_eq!(cluster.change(|all| all.extend([member("late", "consume:*")])), [""; 0]);
    assert_eq!(cluster.change(|all| all.extend([member("a", "publish:a publish:c")])), [""; 0]);
    let removed = cluster.keys("r");
    assert_eq!(cluster.change(|all| _ = all.remove("r")), ["a", "root"]);
    let after = seal(&cluster.keys("a"), "a").unwrap();
    assert!(sender(&removed, &before).is_some());
    assert_eq!(Opener::new(&removed).open(&after), Err(OpenError::UnknownKey(after.head().key_id)));
    assert!([before, after].iter().all(|it| sender(&cluster.keys("late"), it).is_some()));
}

#[test]
fn a_reply_is_opened_by_its_requester_and_by_no_other_sender_or_reader() {
    let members = [("ann", "publish:sum"), ("bob", "publish:sum"), ("adder", "consume:sum")];
    let cluster = Cluster::with(&members);
    let [ann, bob, adder] = members.map(|(name, _)| cluster.keys(name));
    let reply = seal(&adder, "_reply.ann.1.sum").unwrap();
    assert_eq!(sender(&ann, &reply), Some(String::new()));
    assert_eq!([sender(&bob, &reply), sender(&adder, &reply)], [None, None]);
    assert_eq!(seal(&bob, "_reply.ann.1.sum"), Err(SealError::NoKey));
}

#[test]
fn an_upgrade_gives_replies_their_own_key_and_keeps_earlier_ones_readable() {
    let mut cluster = Cluster::with(&[("ann", "publish:sum"), ("adder", "consume:sum")]);
    let master = &cluster.keys.master;
    let empty = Roster::signed(master.signing_key(), Contents::default());
    let members = cluster.roster.contents.members.clone();
    cluster.roster = master.next_roster(&[&empty], members, &Rotation::None, &mut fill).unwrap();
    let members = cluster.roster.contents.members.clone();
    let successor = master.successor(&mut fill).unwrap();
    let replaced = successor.next_roster(&[&cluster.roster], members, &Rotation::All, &mut fill);
    let running = cluster.keys("adder");
    let before = seal(&running, "_reply.ann.1.sum").unwrap();

    cluster.roster = cluster.next(Rotation::Upgrade, |_| ()).unwrap();
    let adder = running.next(Cluster::content(&cluster.roster, "adder")).unwrap();
    let after = seal(&adder, "_reply.ann.1.sum").unwrap();

    assert_eq!(replaced, Err(RosterError::FirstScheme));
    assert_eq!([running.scheme(), adder.scheme()], [1, 2]);
    assert!([&before, &after].iter().all(|reply| sender(&cluster.keys("ann"), reply).is_some()));
    assert!(sender(&adder, &before).is_some() && sender(&adder, &after).is_none());
}

#[test]
fn a_new_master_key_keeps_stored_messages_and_hashes_and_ends_the_trust_in_the_old_one() {
    let mut cluster = Cluster::with(&[("a", "use:a")]);
    let address = Address::parse("a").unwrap();
    let hash = |keys: &Keys| keys.routing_key(&address).unwrap().fingerprint();
    let (first, stolen) = (cluster.keys("a"), cluster.keys.master.clone());
    let mut of_thief = cluster.roster.clone();
    let mut stored = vec![seal(&first, "a").unwrap()];

    for _ in 0..2 {
        cluster.keys.master = cluster.keys.master.successor(&mut fill).unwrap();
        assert_eq!(cluster.change(|_| ()), ["a", "root"]);
        stored.push(seal(&cluster.keys("a"), "a").unwrap());
    }
    cluster.keys.master = MasterKey::parse(&cluster.keys.master.to_text()).unwrap();
    cluster.change(|_| ());

    let latest = first.next(Cluster::content(&cluster.roster, "a")).unwrap();
    assert!(stored.iter().all(|batch| sender(&latest, batch).is_some()));
    assert_eq!(hash(&latest), hash(&first));
    // So many versions that the lineage no longer tells the branches apart.
    of_thief.contents.edition.version += 1000;
    of_thief = Roster::signed(stolen.signing_key(), of_thief.contents);
    let members = of_thief.contents.members.clone();
    of_thief = stolen.next_roster(&[&of_thief], members, &Rotation::All, &mut fill).unwrap();
    let handed_out = first.keyring().with_oldest_roster(cluster.roster.master, 1);
    for keys in [latest, Keys::none(&handed_out)] {
        assert_eq!(keys.next(Cluster::content(&of_thief, "a")).err(), Some(KeysError::Forged));
    }
    assert!(first.next(Cluster::content(&of_thief, "a")).is_ok(), "it has not seen the change");
}

#[test]
fn a_starting_client_refuses_rosters_before_the_oldest_of_its_keyring() {
    let mut cluster = Cluster::with(&[("a", "use:a")]);
    let second = Cluster::content(&cluster.roster, "a");
    cluster.rotate();
    let keyring = cluster.keys("a").keyring().with_oldest_roster(cluster.roster.master, 3);
    let none = Keys::none(&ClientKeyring::parse(&keyring.to_text()).unwrap());

    assert_eq!(none.next(second).err(), Some(KeysError::TooOld { sent: 2, oldest: 3 }));
    assert!(none.next(Cluster::content(&cluster.roster, "a")).is_ok());
}

#[test]
fn a_running_client_takes_neither_an_earlier_roster_nor_one_of_another_branch() {
    let mut cluster = Cluster::with(&[("a", "use:a")]);
    let (second, other) = (cluster.roster.clone(), cluster.next(Rotation::All, |_| ()).unwrap());
    cluster.rotate();
    let keys = cluster.keys("a");
    let outdated = |sent| Some(KeysError::Outdated { sent, known: 3 });
    assert_eq!(keys.next(Cluster::content(&second, "a")).err(), outdated(2));
    cluster.roster = other;
    cluster.rotate();
    assert_eq!(keys.next(Cluster::content(&cluster.roster, "a")).err(), outdated(4));
    let foreign = Cluster::with(&[("a", "use:a")]).roster;
    assert_eq!(keys.next(Cluster::content(&foreign, "a")).err(), Some(KeysError::Forged));
}

#[test]
fn a_changed_bit_in_the_keys_is_refused() {
    let cluster = Cluster::with(&[("a", "use:a")]);
    let (none, content) =
        (Keys::none(cluster.keys("a").keyring()), Cluster::content(&cluster.roster, "a"));
    let mut taken = (0..content.len()).filter(|at| {
        let mut changed = content.to_vec();
        changed[*at] ^= 0x40;
        none.next(changed.into()).is_ok()
    });
    // The numbers of the grantees beside the box are only for nodes.
    assert!(taken.by_ref().count() <= 1 && none.next(content.clone()).is_ok());
}

#[test]
fn impossible_members_are_refused() {
    let cluster = Cluster::with(&[("a", "use:a")]);
    let refusal =
        |member| cluster.next(Rotation::None, |all| all.extend([member])).unwrap_err().to_string();
    assert!(refusal(("b".into(), member("a", "use:b").1)).contains("in use"));
    assert!(refusal(member("b", "consume:a.dlq")).contains("dead letters"));
    let weak = Member::new(PublicKey { sign: [9; 32], agree: [0; 32] }, Rules::default());
    assert!(refusal(("b".into(), weak)).contains("not valid"));
}

#[test]
fn a_revocation_among_all_principals_at_shared_addresses_takes_few_bytes() {
    let names = Vec::from_iter((0..PRINCIPALS_MAX).map(|number| format!("p{number}")));
    let mut cluster = Cluster::with(&Vec::from_iter(names.iter().map(|it| (&**it, "use:shared"))));
    assert_eq!(cluster.change(|all| _ = all.remove("p0")).len(), PRINCIPALS_MAX);
    let bytes = (cluster.roster.to_bytes().len(), Cluster::content(&cluster.roster, "p1").len());
    assert!(bytes.0 < 256 << 10 && bytes.1 < 60 << 10, "{bytes:?}");
}

impl Cluster {
    /// Changes the members within `bytes_max`, while the cluster stores the `stored` messages.
    fn change_within(
        &mut self,
        bytes_max: usize,
        stored: Option<&[Batch]>,
        edit: impl FnOnce(&mut Members),
    ) -> Result<(), RosterError> {
        let mut uses = KeyUses::default();
        for batch in stored.into_iter().flatten() {
            uses.add(batch.head().key_id, Pattern::Under(batch.lane().address.clone()));
        }
        let space = Space { bytes_max, uses: stored.map(|_| uses) };
        let mut members = self.roster.contents.members.clone();
        edit(&mut members);
        let master = &self.keys.master;
        self.roster = master.next_roster_within(
            &space,
            &[&self.roster],
            members,
            &Rotation::None,
            &mut fill,
        )?;
        assert!(self.roster.to_bytes().len() <= bytes_max);
        Ok(())
    }

    fn owes_rotation(&self) -> bool {
        self.roster.contents.edition.owes_rotation()
    }
}

/// Principals that may publish everywhere, and read twelve addresses each.
fn services(count: usize) -> Cluster {
    let rules = |service| {
        let read = (0..12).map(|queue| format!(" consume:s{service}.q{queue}"));
        (format!("s{service}"), read.fold("publish:*".to_owned(), |all, rule| all + &rule))
    };
    let all = Vec::from_iter((0..count).map(rules));
    Cluster::with(&Vec::from_iter(all.iter().map(|(name, rules)| (&**name, &**rules))))
}

#[test]
fn revocations_in_a_row_keep_only_the_old_grants_that_stored_messages_need() {
    let mut cluster = services(8);
    let bytes_max = 2 * cluster.roster.to_bytes().len() + REVOCATION_BYTES;
    let mut stored = Vec::new();
    for service in 2..8 {
        stored.push(seal(&cluster.keys("s0"), "s1.q3").unwrap());
        let name = format!("s{service}");
        cluster.change_within(bytes_max, Some(&stored), |all| _ = all.remove(&name)).unwrap();
        assert!(!cluster.owes_rotation());
    }

    assert!(stored.iter().all(|batch| sender(&cluster.keys("s1"), batch).is_some()));
    let first = stored[0].head().key_id;
    assert!(!cluster.roster.has_grants(first, "s1.q4"));
    cluster.change(|_| ());
    assert!(!cluster.roster.has_grants(first, "s1.q4"), "a later reader must not get them");
    let mut latecomer = KeyUses::default();
    latecomer.add(first, Pattern::parse("s1.q4").unwrap());
    let (master, members) = (&cluster.keys.master, cluster.roster.contents.members.clone());
    let earlier = [&cluster.roster];
    let next =
        master.next_roster_knowing(Some(&latecomer), &earlier, members, &Rotation::None, &mut fill);
    assert!(next.unwrap().has_grants(first, "s1.q4"), "they return for a stored message");
}

#[test]
fn a_roster_without_any_space_takes_rights_away_and_owes_the_rotation() {
    let mut cluster = services(4);
    cluster.change(|all| all.extend([member("till", "publish:a publish:s1")]));
    let bytes_max = cluster.roster.to_bytes().len() + 1024;
    let stored = seal(&cluster.keys("till"), "s1.q0").unwrap();
    let removed = cluster.keys("s2");

    cluster.change_within(bytes_max, None, |all| _ = all.remove("s2")).unwrap();
    cluster
        .change_within(bytes_max, None, |all| all.extend([member("till", "publish:a")]))
        .unwrap();
    let addition = cluster.change_within(bytes_max, None, |all| all.extend([member("x", "use:x")]));

    assert_eq!(addition, Err(RosterError::TooLarge(bytes_max)));
    assert!(cluster.owes_rotation() && sender(&cluster.keys("s1"), &stored).is_some());
    assert_eq!(cluster.change(|_| ()), ["root", "s0", "s1", "s3", "till"]);
    assert!(!cluster.owes_rotation());
    assert_eq!(sender(&removed, &seal(&cluster.keys("s0"), "s2.q0").unwrap()), None);
}

#[test]
fn the_roster_after_an_overlap_has_no_key_for_the_replaced_keyring_but_keeps_its_metadata() {
    let mut cluster = Cluster::with(&[("till", "publish:a"), ("r", "consume:a admin:a")]);
    cluster.change(|all| {
        let reader = all.get_mut("r").unwrap();
        reader.previous_key = Some(reader.key);
        reader.key = key_of("new").public();
    });
    let replaced = cluster.keys("r");
    let during = seal(&cluster.keys("till"), "a").unwrap();

    let next = cluster.keys.master.roster_after_overlaps(&cluster.roster, &["r"], &mut fill);
    cluster.roster = next.unwrap();

    let after = seal(&cluster.keys("till"), "a").unwrap();
    assert!(sender(&replaced, &during).is_some() && sender(&replaced, &after).is_none());
    assert_eq!(cluster.roster.extract(&key_of("r").public()), None);
    assert!(cluster.keys("till").is_administrator(&key_of("r").public(), "a"));
}

#[test]
fn a_master_key_survives_a_round_trip_and_is_never_printed() {
    let master = ClusterKeys::sample(0xa0).master;
    assert_eq!(MasterKey::parse(&master.to_text()).unwrap().public(), master.public());
    assert!(!format!("{master:?}").contains("a0a0"));
    for text in ["", "a0", &"0".repeat(64), &"g".repeat(64)] {
        assert!(MasterKey::parse(text).is_err(), "{text}");
    }
}

#[test]
fn copies_of_a_session_that_have_redrawn_their_key_share_no_key_stream() {
    let keys = Cluster::with(&[("a", "use:a")]).keys("a");
    let address = Address::parse("a").unwrap();
    let second_message = |random: Option<u32>| {
        let mut sealer = Sealer::drawn(&keys, ProducerId(1), ProducerEpoch(1), &[7; 32]);
        sealer.seal_single(&draft(&address)).unwrap();
        random.into_iter().for_each(|random| sealer.redraw(random));
        let batch =
            sealer.seal_single(&Draft { sequence: Sequence(2), ..draft(&address) }).unwrap();
        assert!(sender(&keys, &batch).is_some());
        *batch.bytes().last_chunk::<6>().unwrap()
    };

    assert_eq!(second_message(None), second_message(None));
    assert_ne!(second_message(Some(100)), second_message(Some(200)));
}

#[test]
fn the_master_key_opens_and_seals_as_a_sender_but_not_as_an_earlier_one_of_its_name() {
    let mut cluster = Cluster::with(&[("till", "publish:shop"), ("bill", "consume:shop")]);
    let as_till = |it: &Cluster| {
        it.keys.master.keys_of_sender(&it.roster, ("till", &it.keys.root), &mut fill).unwrap()
    };
    let before = seal(&cluster.keys("till"), "shop").unwrap();
    cluster.rotate();

    let keys = as_till(&cluster).unwrap();
    let after = seal(&keys, "shop").unwrap();

    assert_eq!(sender(&keys, &before), Some("till".into()));
    assert_eq!(sender(&cluster.keys("bill"), &after), Some("till".into()));
    assert_eq!(Some(after.head().key_id), cluster.keys("till").sealing_key());
    assert_eq!(seal(&keys, "other"), Err(SealError::NoKey));
    cluster.change(|all| _ = all.remove("till"));
    assert!(as_till(&cluster).is_none());
    cluster.change(|all| all.extend([member("till", "publish:shop")]));
    assert_eq!(sender(&as_till(&cluster).unwrap(), &before), None);
}
