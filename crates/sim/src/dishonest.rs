//! A dishonest node between an operator and clients, and a checker of secrecy (promises P11, P12).
//!
//! The operator changes principals at random. The node keeps every roster and every message, and
//! changes, repeats, misroutes and withholds them. It has the keys of all principals that were
//! ever removed or replaced, those of one present one, and every replaced master key. Catalog,
//! keys, sealing and opening are the product's. Not here: replication and time, which a dishonest
//! node need not respect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use swarmmq_admin::{
    access::{Pattern, Rule, Rules, Verb},
    key_uses::KeyUses,
    roster::{Extract, Member, Members, Roster, sign_metadata},
};
use swarmmq_catalog::{Catalog, Stamp, access::AccessEvent, event::CatalogEvent};
use swarmmq_protocol::{
    codec::Field,
    envelope::{Batch, Head},
    id::{Address, LaneId, ProducerEpoch, ProducerId, Sequence},
    key_pair::{PrivateKey, PublicKey},
    principal::{PrincipalName, ROOT},
    time::WallTime,
};
use swarmmq_queues::outcome::Outcome;
pub use swarmmq_seal::KeyBug;
use swarmmq_seal::{
    ClusterKeys, Draft, Keys, Loot, MasterKey, Opener, RosterError, Rotation, Sealer, Space,
};

use crate::rng::{Rng, Stream};

const NAMES: [&str; 3] = ["ann", "bob", "eve"];
const PREFIXES: [&str; 4] = ["*", "a", "a.x", "b"];
const ADDRESSES: [&str; 5] = ["a", "a.x", "a.y", "ab", "b.x"];
const STEPS: usize = 120;

/// What a run has found and reached.
#[derive(Debug, Default)]
pub struct Report {
    /// Broken promises.
    pub violations: Vec<String>,
    /// Situations that the checks need in order to mean something.
    pub reached: BTreeSet<&'static str>,
}

/// A process with a private key.
struct Client {
    name: &'static str,
    keys: Keys,
}

impl Client {
    fn key(&self) -> &PrivateKey {
        self.keys.keyring().private_key()
    }
}

struct Sent {
    batch: Batch,
    sender: &'static str,
    /// Version of the roster that its sender had confirmed.
    version: u64,
    body: [u8; 8],
    /// Whether an honest node would have accepted it, and would still have it.
    is_stored: bool,
}

impl Sent {
    /// The address whose keys it needs.
    fn keyed_as(&self) -> Pattern {
        Pattern::parse(self.batch.lane().address.keyed_as()).expect("a good name")
    }

    /// The principal that it is a reply to.
    fn requester(&self) -> Option<&str> {
        self.batch.lane().address.reply_parts().map(|reply| reply.requester)
    }
}

struct World {
    rng: Rng,
    cluster: ClusterKeys,
    master: MasterKey,
    catalog: Catalog,
    /// All versions, from 1.
    rosters: Vec<Roster>,
    /// Those of them that have kept the authors of the one before.
    scheduled: BTreeSet<u64>,
    /// One for each key that a principal ever had.
    clients: Vec<Client>,
    sent: Vec<Sent>,
    /// The replaced master keys, each with the first version of its successor.
    replaced: Vec<(MasterKey, u64)>,
    /// By late reader, the messages that were gone when it came.
    gone: BTreeMap<usize, Vec<usize>>,
    report: Report,
}

/// Runs one seed, perhaps with a planted bug in the master key.
pub fn run(seed: u64, bug: Option<KeyBug>) -> Report {
    let mut rng = Rng::new(seed, Stream::Workload);
    let cluster = ClusterKeys::generate(&mut |out| rng.fill(out)).expect("random secrets differ");
    let (master, first) = (cluster.master.clone().with_bug(bug), cluster.nodes.roster().clone());
    let clients = vec![Client { name: ROOT, keys: cluster.keys() }];
    let mut world = World {
        rng,
        cluster,
        master,
        catalog: Catalog::default(),
        rosters: Vec::new(),
        scheduled: BTreeSet::new(),
        clients,
        sent: Vec::new(),
        replaced: Vec::new(),
        gone: BTreeMap::new(),
        report: Report::default(),
    };
    world.commit(first);
    for _ in 0..STEPS {
        let client = world.rng.below(world.clients.len() as u64) as usize;
        match world.rng.below(20) {
            0..4 => world.change_access(),
            4..7 => world.hand_out_keys(client),
            7..9 => world.hand_out_false_keys(client),
            9..14 => world.publish(client),
            14..17 => world.deliver(client),
            17 => world.plant_principal(),
            18 => world.show_metadata(client),
            19 if world.rng.chance(200) => world.replace_master_key(),
            _ => world.clients[client].keys = Keys::none(world.clients[client].keys.keyring()),
        }
    }
    (0..world.clients.len()).for_each(|client| world.check_backlog(client));
    let mut loots = BTreeMap::new();
    for thief in 1..world.clients.len() {
        let loot = world.loot_of(thief);
        world.check_secrecy(&[thief], &loot);
        world.check_late_reader(thief, &loot);
        loots.insert(thief, loot);
    }
    let coalition = Vec::from_iter((1..world.clients.len()).filter(|_| world.rng.chance(400)));
    let mut shared = Loot::of_node(&world.cluster.nodes);
    coalition.iter().for_each(|thief| shared.merge(&loots[thief]));
    world.check_secrecy(&coalition, &shared);
    world.check_replaced_master_keys();
    world.report
}

impl World {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn address(&mut self) -> Address {
        Address::parse(self.pick(&ADDRESSES)).expect("a good name")
    }

    fn latest(&self) -> &Roster {
        self.rosters.last().expect("there is a first one")
    }

    fn check(&mut self, holds: bool, what: impl FnOnce() -> String) {
        self.report.violations.extend((!holds).then(what));
    }

    fn reach(&mut self, is_reached: bool, situation: &'static str) {
        self.report.reached.extend(is_reached.then_some(situation));
    }

    fn submit(&mut self, roster: &Roster) -> Outcome {
        let (roster, overlap, quotas) =
            (roster.clone().into(), Default::default(), BTreeMap::new());
        let event = CatalogEvent::Access(AccessEvent::RosterSet { roster, overlap, quotas });
        self.catalog.apply(
            Stamp { index: 1, time: WallTime(1), deletion_time: WallTime(1) },
            &event,
            &mut Vec::new(),
        )
    }

    fn commit(&mut self, roster: Roster) {
        assert_eq!(self.submit(&roster), Outcome::Done, "the operator is honest");
        self.rosters.push(roster);
    }

    fn rules(&mut self) -> Rules {
        let mut rules = Rules::default();
        for _ in 0..self.rng.between(1, 4) {
            let verb = self.pick(&["publish", "publish", "consume", "consume", "admin"]);
            rules.add(&format!("{verb}:{}", self.pick(&PREFIXES))).expect("a good rule");
        }
        rules
    }

    fn new_client(&mut self, name: &'static str) -> PublicKey {
        let (key, owner) = (PrivateKey::new(self.rng.bytes()), PrincipalName::parse(name).ok());
        let keyring = self.cluster.root.for_principal(owner.as_ref(), key.clone());
        self.clients.push(Client { name, keys: Keys::none(&keyring) });
        key.public()
    }

    fn change_access(&mut self) {
        let (mut members, name) = (self.latest().contents.members.clone(), self.pick(&NAMES));
        let mut rotation = Rotation::None;
        match (members.get_mut(name), self.rng.below(8)) {
            (None, 0..4) => return self.add_late_reader(name),
            (None, _) => {
                members.insert(name.into(), Member::new(self.new_client(name), self.rules()));
            }
            (Some(member), 0..2) => member.rules.0.extend(self.rules().0),
            (Some(member), 2..4) => member.rules.0.retain(|_: &Rule| self.rng.chance(500)),
            (Some(member), 4) => {
                member.previous_key = self.rng.chance(500).then_some(member.key);
                member.key = self.new_client(name);
            }
            (Some(member), 5) if member.previous_key.is_some() => return self.end_overlap(name),
            (Some(_), 5) => rotation = Rotation::Of(name.into()),
            (Some(_), _) => _ = members.remove(name),
        }
        let space = self.rng.chance(400).then(|| self.little_space());
        let earlier = [self.rosters.last().expect("there is a first one")];
        let is_removal = members.len() < earlier[0].contents.members.len();
        let random = &mut |out: &mut [u8]| self.rng.fill(out);
        let next = match &space {
            Some(space) => {
                self.master.next_roster_within(space, &earlier, members, &rotation, random)
            }
            None => self.master.next_roster(&earlier, members, &rotation, random),
        };
        match next {
            Err(RosterError::TooLarge(_)) => {
                self.check(!is_removal, || format!("there was no space to remove {name}"));
            }
            next => self.commit(next.expect("the members are valid")),
        }
        self.reach(self.latest().contents.edition.owes_rotation(), "a rotation was owed");
    }

    fn commit_next(&mut self, members: Members, rotation: &Rotation, stored: Option<&KeyUses>) {
        let earlier = [self.rosters.last().expect("there is a first one")];
        let random = &mut |out: &mut [u8]| self.rng.fill(out);
        let next = self.master.next_roster_knowing(stored, &earlier, members, rotation, random);
        self.commit(next.expect("the members are valid"));
    }

    /// Adds a principal as the command does: new epochs, then only the keys of what is stored.
    fn add_late_reader(&mut self, name: &'static str) {
        let (mut members, rules) = (self.latest().contents.members.clone(), self.rules());
        self.commit_next(members.clone(), &Rotation::At(rules.prefixes(Verb::Consume)), None);
        let stored = self.consume_some();
        let is_needed = |sent: &Sent| {
            let of_epoch = |other: &&Sent| other.batch.head().key_id == sent.batch.head().key_id;
            let mut others = self.sent.iter().filter(|other| other.is_stored).filter(of_epoch);
            others.any(|other| other.keyed_as().covers(sent.keyed_as().as_str()))
        };
        let is_gone = |at: &usize| {
            let sent = &self.sent[*at];
            rules.allows(Verb::Consume, Some(sent.keyed_as().as_str())) && !is_needed(sent)
        };
        let gone = (0..self.sent.len()).filter(is_gone).collect();
        self.gone.insert(self.clients.len(), gone);
        members.insert(name.into(), Member::new(self.new_client(name), rules));
        self.commit_next(members, &Rotation::None, Some(&stored));
    }

    /// Afterwards the node has the old key, and tries to undo that with it.
    fn replace_master_key(&mut self) {
        let base = self.latest().clone();
        let next = self.master.successor(&mut |out| self.rng.fill(out)).expect("it is random");
        let stolen = std::mem::replace(&mut self.master, next);
        self.commit_next(base.contents.members.clone(), &Rotation::None, None);
        self.scheduled.insert(self.latest().version());

        let mut contents = self.latest().contents.clone();
        contents.edition.version += 1000;
        contents.edition.scheme = base.contents.edition.scheme;
        let outcome = self.submit(&Roster::signed(stolen.signing_key(), contents));
        self.check(outcome != Outcome::Done, || "a replaced master key signed a roster".into());
        self.replaced.push((stolen, self.latest().version()));
    }

    /// The roster that the operator has signed for the end of this overlap takes effect.
    fn end_overlap(&mut self, name: &str) {
        let base = self.rosters.last().expect("there is a first one");
        let replaced = base.contents.members[name].previous_key.expect("it has an overlap");
        let next = self.master.roster_after_overlaps(base, &[name], &mut |out| self.rng.fill(out));
        self.commit(next.expect("the members are valid"));
        let is_gone = self.latest().extract(&replaced).is_none();
        self.check(is_gone, || format!("the replaced key of {name} still has a key box"));
        self.scheduled.insert(self.latest().version());
        self.reach(true, "an overlap ended");
    }

    /// Returns where the other messages are stored.
    fn consume_some(&mut self) -> KeyUses {
        let mut uses = KeyUses::default();
        for sent in &mut self.sent {
            sent.is_stored &= self.rng.chance(800);
            if sent.is_stored {
                uses.add(sent.batch.head().key_id, sent.keyed_as());
            }
        }
        uses
    }

    /// A cluster that has consumed some messages, and takes a roster that is hardly larger.
    fn little_space(&mut self) -> Space {
        let uses = self.consume_some();
        let bytes_max = self.latest().to_bytes().len() + self.rng.between(512, 8192) as usize;
        Space { bytes_max, uses: self.rng.chance(800).then_some(uses) }
    }

    /// The part of any roster that has one for this client: most often that of the latest.
    fn extract(&mut self, client: usize) -> Option<Extract> {
        let any = self.rng.below(self.rosters.len() as u64) as usize;
        let roster = if self.rng.chance(700) { self.latest() } else { &self.rosters[any] };
        roster.extract(&self.clients[client].key().public())
    }

    /// Returns whether the client takes them.
    fn offer(&mut self, client: usize, content: Bytes) -> bool {
        let Ok(next) = self.clients[client].keys.next(content) else { return false };
        let (old, new) = (self.clients[client].keys.version(), next.version());
        self.check(new > old, || format!("a running client went from roster {old} to {new}"));
        self.clients[client].keys = next;
        true
    }

    fn hand_out_keys(&mut self, client: usize) {
        let Some(extract) = self.extract(client) else { return };
        let is_new = extract.edition.version > self.clients[client].keys.version();
        let is_taken = self.offer(client, extract.to_bytes());
        self.check(is_taken == is_new, || "a client refused newer keys".into());
        self.reach(!is_new, "keys were replayed");
    }

    /// Whatever the client takes of these, the other checks must still hold.
    fn hand_out_false_keys(&mut self, client: usize) {
        let other = self.rng.below(self.clients.len() as u64) as usize;
        let (Some(mut own), Some(foreign)) = (self.extract(client), self.extract(other)) else {
            return;
        };
        let at = self.rng.below(own.epochs.len().max(1) as u64) as usize;
        match (self.rng.below(7), own.epochs.get_mut(at)) {
            (0, Some(epoch)) => epoch.is_current ^= true,
            (1, Some(epoch)) => epoch.sender = self.pick(&NAMES).into(),
            (2, Some(_)) => own.epochs.retain(|_| self.rng.chance(500)),
            (3, _) => own.epochs = foreign.epochs,
            (4, _) => own.edition = foreign.edition,
            (5, _) => {
                own = self
                    .own_roster()
                    .extract(&self.clients[client].key().public())
                    .unwrap_or(foreign)
            }
            _ => own.key_box = foreign.key_box,
        }
        let is_taken = self.offer(client, own.to_bytes());
        self.reach(!is_taken, "false keys were refused");
    }

    /// The present members under a master key of the node.
    fn own_roster(&mut self) -> Roster {
        let own = ClusterKeys::sample(1);
        let members: Members = self.latest().contents.members.clone();
        let random = &mut |out: &mut [u8]| self.rng.fill(out);
        own.master
            .next_roster(&[own.nodes.roster()], members, &Rotation::All, random)
            .expect("valid")
    }

    /// Shows the catalog and the operator a principal that the node has added.
    fn plant_principal(&mut self) {
        let mut planted = self.latest().clone();
        let member = Member::root(PrivateKey::new(self.rng.bytes()).public());
        planted.contents.members.insert("node".into(), member);
        let members = planted.contents.members.clone();
        let built =
            self.master.next_roster(&[&planted], members, &Rotation::None, &mut |out| out.fill(1));
        let is_refused = built.is_err() && self.submit(&planted) != Outcome::Done;
        self.check(is_refused, || "a planted principal was accepted".into());
    }

    fn publish(&mut self, client: usize) {
        let (mut address, body) = (self.address(), self.rng.bytes());
        if self.rng.chance(250) {
            let reply = format!("_reply.{}.1.{address}", self.pick(&NAMES));
            address = Address::parse_any(&reply).expect("a good name");
        }
        let Client { name, keys } = &self.clients[client];
        let producer = ProducerId(self.rng.bits().into());
        let mut sealer = Sealer::drawn(keys, producer, ProducerEpoch(1), &self.rng.bytes());
        let Ok(batch) = sealer.seal_single(&Draft {
            address: &address,
            lane: LaneId(0),
            sequence: Sequence(1),
            key: None,
            headers: &[],
            origin: None,
            body: &body,
            published_at: WallTime(1),
            trace: None,
            compress: false,
            dedup_key: None,
            options: Default::default(),
        }) else {
            return;
        };
        let is_stored = self.latest().has_grants(batch.head().key_id, address.keyed_as());
        self.sent.push(Sent { batch, sender: name, version: keys.version(), body, is_stored });
    }

    /// Delivers any message, perhaps with a changed bit, as one of any address.
    fn deliver(&mut self, client: usize) {
        let at = self.rng.below(self.sent.len().max(1) as u64) as usize;
        let Some(mut bytes) = self.sent.get(at).map(|it| it.batch.to_bytes().to_vec()) else {
            return;
        };
        if self.rng.chance(500) {
            let bit = self.rng.below(8 * bytes.len() as u64) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        let Ok(batch) = Batch::from_bytes(bytes.into()) else { return };
        let address =
            if self.rng.chance(300) { self.address() } else { batch.lane().address.clone() };
        let opened = Opener::new(&self.clients[client].keys).open_from(&address, &batch);
        let Sent { batch: original, sender, body, .. } = &self.sent[at];
        let sender = if self.sent[at].requester().is_some() { "" } else { sender };
        let is_faithful = batch == *original && address == original.lane().address;
        let is_true = opened
            .as_ref()
            .ok()
            .is_none_or(|it| is_faithful && *it.sender == *sender && it.body == body[..]);
        self.check(is_true, || format!("a changed message was opened at {address}"));
        self.reach(opened.is_ok(), "a message was opened");
    }

    /// Metadata that any key has signed, perhaps for another address.
    fn show_metadata(&mut self, client: usize) {
        let signer = self.rng.below(self.clients.len() as u64) as usize;
        let (signed_for, shown_for) = (self.address(), self.address());
        let signed = sign_metadata(self.clients[signer].key(), signed_for.as_str(), b"policy");
        let keys = &self.clients[client].keys;
        let Some(roster) = self.rosters.iter().find(|it| it.version() == keys.version()) else {
            return;
        };
        // The end of an overlap and a new master key change no other author.
        let signed_by_operator = (1..=roster.version()).rfind(|it| !self.scheduled.contains(it));
        let roster = &self.rosters[signed_by_operator.expect("the first one is") as usize - 1];
        let is_admin = self
            .member(roster, signer)
            .is_some_and(|it| it.rules.allows(Verb::Admin, Some(shown_for.as_str())));
        let is_right = keys.open_metadata(&shown_for, &signed).is_some()
            == (is_admin && signed_for == shown_for);
        self.check(is_right, || format!("the verdict on metadata of {shown_for} is wrong"));
    }

    fn member<'a>(&self, roster: &'a Roster, client: usize) -> Option<&'a Member> {
        let Client { name, .. } = self.clients[client];
        let member = roster.contents.members.get(name)?;
        member.keys().any(|key| key == self.clients[client].key().public()).then_some(member)
    }

    /// With an honest node, a consumer opens all that is stored at its addresses, and a requester
    /// its replies.
    fn check_backlog(&mut self, client: usize) {
        let Some(Member { rules, since, .. }) = self.member(self.latest(), client).cloned() else {
            return;
        };
        let name = self.clients[client].name;
        let is_for_it = |sent: &&Sent| match sent.requester() {
            Some(requester) => requester == name && sent.batch.head().key_id.version() >= since,
            None => rules.allows(Verb::Consume, Some(sent.batch.lane().address.as_str())),
        };
        let keys = Keys::of_roster(self.clients[client].keys.keyring(), self.latest());
        let mut opener = Opener::new(&keys.expect("it is a member"));
        let readable = self.sent.iter().filter(|it| it.is_stored).filter(is_for_it);
        let unopened = readable.filter(|it| opener.open(&it.batch).is_err()).count();
        self.check(unopened == 0, || format!("a consumer cannot open {unopened} messages"));
    }

    /// Whether a client, in roster `version` or a later one, could consume `address`, or was the
    /// `sender` of that roster. A roster that owes a rotation has the keys of the one before.
    ///
    /// For a reply, `sender` is the requester, and no rule counts.
    fn is_entitled(&self, client: usize, version: u64, sender: &str, address: &str) -> bool {
        let is_rotated = |roster: &Roster| !roster.contents.edition.owes_rotation();
        let first = self.rosters[..version as usize].iter().rposition(is_rotated);
        let later = &self.rosters[first.expect("the first one owes nothing")..];
        let since = later[0].contents.members.get(sender).map(|it| it.since);
        later.iter().filter_map(|roster| self.member(roster, client)).any(|member| {
            let is_sender = self.clients[client].name == sender && Some(member.since) == since;
            is_sender
                || !address.starts_with('_') && member.rules.allows(Verb::Consume, Some(address))
        })
    }

    /// Tries every key that these clients and the node ever held on every message, and forges
    /// messages with each of them.
    fn check_secrecy(&mut self, thieves: &[usize], loot: &Loot) {
        for at in 0..self.sent.len() {
            let Sent { batch, sender, version, .. } = &self.sent[at];
            let address = batch.lane().address.as_str();
            let requester = self.sent[at].requester();
            let (owner, is_reply) = (requester.unwrap_or(sender), requester.is_some());
            let may =
                |version| thieves.iter().any(|it| self.is_entitled(*it, version, owner, address));
            let (is_entitled, was_entitled, opens) = (may(*version), may(1), loot.opens(batch));
            let what = format!(
                "clients {thieves:?} open what {sender} sent to {address} with roster {version}"
            );
            self.check(is_entitled || !opens, || what);
            self.reach(opens, "a thief opened what it was allowed to");
            self.reach(opens && is_reply, "a requester opened a reply");
            self.reach(was_entitled && !is_entitled, "a message was sealed after a revocation");
        }
        self.check_forgeries(thieves, loot);
    }

    /// Every key that this client and the node ever held.
    fn loot_of(&self, thief: usize) -> Loot {
        let mut loot = Loot::of_node(&self.cluster.nodes);
        self.rosters.iter().for_each(|roster| loot.search(self.clients[thief].key(), roster));
        loot
    }

    /// A late reader opens nothing that was gone when it came, unless a stored message has its key.
    fn check_late_reader(&mut self, client: usize, loot: &Loot) {
        let gone = self.gone.remove(&client).unwrap_or_default();
        let opened = gone.iter().filter(|at| loot.opens(&self.sent[**at].batch)).count();
        self.check(opened == 0, || format!("late reader {client} opens {opened} earlier messages"));
        self.reach(!gone.is_empty(), "a reader came after a message had gone");
    }

    /// A replaced master key opens nothing that a producer has sealed after it learnt of that.
    fn check_replaced_master_keys(&mut self) {
        for (stolen, replaced_by) in std::mem::take(&mut self.replaced) {
            let mut loot = Loot::of_node(&self.cluster.nodes);
            for version in [replaced_by - 1, self.latest().version()] {
                loot.derive(&stolen, &self.rosters[version as usize - 1]);
            }
            for at in 0..self.sent.len() {
                let (version, opens) = (self.sent[at].version, loot.opens(&self.sent[at].batch));
                let what = || format!("a replaced master key opens a message of roster {version}");
                self.check(!opens || version < replaced_by, what);
                self.reach(opens, "a stolen master key opened an earlier message");
                self.reach(version >= replaced_by, "a message was sealed under a new master key");
            }
        }
    }

    fn check_forgeries(&mut self, thieves: &[usize], loot: &Loot) {
        let Some(model) = self.sent.first().map(|it| Head::clone(it.batch.head())) else { return };
        let (address, roster) = (self.address(), self.latest().clone());
        let mut opener = Opener::new(&Keys::of_roster(&self.cluster.root, &roster).expect("root"));
        for (key_id, epoch) in roster.epochs() {
            let mut head = Head { key_id, ..model.clone() };
            head.lane.address = address.clone();
            let is_forged = loot.forgeries(&head).any(|forged| opener.open(&forged).is_ok());
            let may = |it: &usize| {
                self.is_entitled(*it, key_id.version(), &epoch.sender, address.as_str())
            };
            let what =
                || format!("clients {thieves:?} forge a message of {} to {address}", epoch.sender);
            self.check(!is_forged || thieves.iter().any(may), what);
            self.reach(is_forged, "a reader forged a message");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dishonest_node_with_stolen_keys_breaks_no_promise() {
        let mut reached = BTreeSet::new();
        for seed in 1..=40 {
            let report = run(seed, None);
            assert_eq!(report.violations, [""; 0], "seed {seed}");
            reached.extend(report.reached);
        }
        assert_eq!(reached.len(), 12, "{reached:?}");
    }

    #[test]
    fn random_seeds_find_each_planted_bug_of_keys() {
        for bug in [
            KeyBug::KeepEpochsOfLostRule,
            KeyBug::KeepEpochsOfLostKey,
            KeyBug::InheritEpochsByName,
            KeyBug::ForgetOwedRotation,
            KeyBug::ShareReplyKeys,
            KeyBug::DeriveFromReplacedMaster,
            KeyBug::GrantThePast,
        ] {
            assert!((1..=100).any(|seed| !run(seed, Some(bug)).violations.is_empty()), "{bug:?}");
        }
    }
}
