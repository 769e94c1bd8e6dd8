//! What the entries of a shard add up to: its machines, and where in the log they stand.
//!
//! ```text
//! | format u8 | chunks, in a transfer | applied | replicas | catalog | queues | jobs | extensions |
//! ```

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::{format::FOURTH, history::Body};
use swarmmq_catalog::{Catalog, Stamp, wait_limits};
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::{
    extension,
    id::{Address, GroupName},
    time::WallTime,
};
use swarmmq_queues::{
    bug::Bugs,
    fact::Fact,
    outcome::Outcome,
    payload::Position,
    snapshot::{Form, ReadLog, portable::Chunks},
    state::State,
};

use super::entry::{Command, Entry};
use crate::raft::{group::FOUNDING_INDEX, membership::Membership};

/// The extension that says how far each queue has deleted its messages. It is not canonical.
const DELETIONS: u8 = 1;
/// The extension that holds [`Catalog::ephemeral`], from data format 4 on.
const EPHEMERAL: u8 = extension::REQUIRED;
/// The extension that holds [`Catalog::wait_limits`], from data format 4 on.
const WAIT_LIMITS: u8 = extension::REQUIRED + 1;
/// The extension that holds [`Catalog::own_settings`], from data format 4 on.
const OWN_SETTINGS: u8 = extension::REQUIRED + 2;
/// The extension that holds [`Catalog::closed_groups`], from data format 4 on.
const CLOSED_GROUPS: u8 = extension::REQUIRED + 3;
/// The extension that holds the scheduled rosters, from data format 4 on.
const SCHEDULED_ROSTERS: u8 = extension::REQUIRED + 22;

/// The replicated state of a shard. Only [`ReplicaState::apply_entry`] changes its machines.
#[derive(Clone, Debug, Default)]
pub struct ReplicaState {
    /// Highest data format of an applied entry; 0 before the first. Snapshots are in this format.
    pub format: u8,
    /// Index of the latest applied entry.
    pub applied: u64,
    /// The replicas of this shard.
    pub membership: Membership,
    /// Its queues, and the time of its log. The cluster shard has only the time.
    pub data: State,
    /// Empty outside the cluster shard.
    pub catalog: Catalog,
}

/// A command that was just applied.
pub(crate) struct Applied<'a> {
    pub(crate) command: &'a Command,
    /// Index and stamp of its entry.
    pub(crate) entry: (u64, WallTime),
    /// The response for its requester.
    pub(crate) outcome: Outcome,
    /// What it has done to the queues.
    pub(crate) facts: &'a mut Vec<Fact>,
    /// What it has changed in the catalog.
    pub(crate) changes: Vec<Body>,
}

/// Why a snapshot in the log cannot be used.
#[derive(Debug)]
pub(crate) enum Unusable {
    Malformed,
    /// The chunk at this position is damaged or missing. The state had this membership.
    ChunkLost(Position, Membership),
}

impl ReplicaState {
    /// The state of a replica that has no entry.
    pub fn empty(bugs: Bugs) -> Self {
        Self { data: State::new(bugs), ..Self::default() }
    }

    /// The initial state of a consensus group with these replicas.
    pub fn founded(voters: &[u64], bugs: Bugs) -> Self {
        let membership = Membership::of(voters.to_vec(), Vec::new());
        Self { applied: FOUNDING_INDEX, membership, ..Self::empty(bugs) }
    }

    /// Applies the committed entry at `index`, and shows `follow` what each of its commands has
    /// done. Replicas, restarts, forced recoveries and backups all use this one loop.
    ///
    /// * `entry`: `None` for one without commands.
    /// * `body`: position of the entry's bytes in this node's log.
    pub(crate) fn apply_entry(
        &mut self,
        index: u64,
        entry: Option<&Entry>,
        body: Position,
        mut follow: impl FnMut(&State, Applied<'_>),
    ) {
        assert_eq!(index, self.applied + 1, "entries are applied in the order of the log");
        self.applied = index;
        let Some(Entry { format, time, commands }) = entry else { return };
        if self.format < FOURTH && *format >= FOURTH {
            self.catalog.convert_wait_limits();
            self.catalog.convert_key_rules();
            self.data.enter_format_4();
        }
        self.format = self.format.max(*format);
        let facts = &mut Vec::new();
        for command in commands {
            let mut changes = Vec::new();
            let outcome = match command {
                Command::Queues(event) => self.data.apply(*time, body, event, facts),
                Command::Catalog(event) => {
                    let time = self.data.pass_time(*time);
                    let stamp = Stamp { index, time, deletion_time: self.data.deletion_time() };
                    self.catalog.apply(stamp, event, &mut changes)
                }
            };
            if let [Fact::ClockSet(steps)] = &facts[..] {
                steps.iter().for_each(|step| self.catalog.step_clock(*step));
            }
            follow(&self.data, Applied { command, entry: (index, *time), outcome, facts, changes });
            facts.clear();
        }
    }

    /// Asserts the invariants. Cost: O(state).
    pub fn check(&self) {
        self.data.check();
        self.catalog.check();
    }

    /// Hash of the state. Equal on all replicas that applied the same entries, and after a replay.
    /// Cost: O(state).
    pub fn digest(&self) -> [u8; 32] {
        swarmmq_protocol::mac::sha256(&[&self.encode(Form::Canonical)])
    }

    /// The longest tolerated wait of a group, if this is the state of the cluster shard.
    pub fn wait_max(&self, address: &Address, group: &GroupName) -> Option<Duration> {
        if self.format < FOURTH {
            wait_limits::in_format_3(group)
        } else {
            self.catalog.wait_limits.of(address, group)
        }
    }

    /// Encodes the state with payload positions, for [`ReplicaState::read`].
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_pieces().concat()
    }

    /// The same bytes in pieces. Cost: O(chunks), and all that is not packed.
    pub(crate) fn to_pieces(&self) -> Vec<Bytes> {
        let mut pieces = self.data.pieces_after(self.encode_head());
        let mut extensions = BytesMut::new();
        self.put_extensions(&mut extensions, Form::Whole);
        if !extensions.is_empty() {
            pieces.push(extensions.freeze());
        }
        pieces
    }

    /// Encodes the state for [`ReplicaState::read_logged`] on this node.
    pub(crate) fn to_logged(&self) -> Vec<u8> {
        self.encode(Form::Logged).into()
    }

    /// Encodes the state for another replica, in pieces whose concatenation a [`Decoder`] reads.
    /// Cost: O(chunks), and all that is not packed.
    pub fn to_portable(&self) -> Vec<Bytes> {
        let mut rest = self.encode(Form::Portable).freeze();
        [rest.split_to(1)].into_iter().chain(self.data.portable_chunks()).chain([rest]).collect()
    }

    fn encode(&self, form: Form) -> BytesMut {
        let mut out = self.encode_head();
        self.data.put(&mut out, form);
        self.put_extensions(&mut out, form);
        out
    }

    /// Appends the state that format 3 lacks. A state without any has the bytes of that format.
    fn put_extensions(&self, out: &mut BytesMut, form: Form) {
        if form != Form::Canonical && self.format >= FOURTH {
            let deletions = self.data.queues.deletions();
            if !deletions.is_empty() {
                extension::put(out, DELETIONS, &deletions.to_bytes());
            }
        }
        if !self.catalog.ephemeral.is_empty() {
            extension::put(out, EPHEMERAL, &self.catalog.ephemeral.to_bytes());
        }
        if !self.catalog.wait_limits.is_empty() {
            extension::put(out, WAIT_LIMITS, &self.catalog.wait_limits.to_bytes());
        }
        if !self.catalog.own_settings.is_empty() {
            extension::put(out, OWN_SETTINGS, &self.catalog.own_settings.to_bytes());
        }
        if !self.catalog.closed_groups.is_empty() {
            extension::put(out, CLOSED_GROUPS, &self.catalog.closed_groups.to_bytes());
        }
        if !self.catalog.access.scheduled.is_empty() {
            extension::put(out, SCHEDULED_ROSTERS, &self.catalog.access.scheduled.to_bytes());
        }
    }

    /// Adds what the extensions at the end of a snapshot hold.
    fn extended(mut self, extensions: &[u8]) -> Result<Self, DecodeError> {
        let known =
            [DELETIONS, EPHEMERAL, WAIT_LIMITS, OWN_SETTINGS, CLOSED_GROUPS, SCHEDULED_ROSTERS];
        let [deletions, ephemeral, wait_limits, own_settings, closed_groups, scheduled] =
            extension::read(extensions, known)?;
        if let Some(deletions) = deletions {
            let deletions = Field::from_bytes(Bytes::copy_from_slice(deletions))?;
            self.data.queues.restore_deletions(&deletions);
        }
        if let Some(scheduled) = scheduled {
            self.catalog.access.scheduled = Field::from_bytes(Bytes::copy_from_slice(scheduled))?;
        }
        if let Some(closed_groups) = closed_groups {
            self.catalog.closed_groups = Field::from_bytes(Bytes::copy_from_slice(closed_groups))?;
            if !self.catalog.has_closed_groups_and_creators() {
                return Err(DecodeError::Invalid("closed groups"));
            }
        }
        if let Some(own_settings) = own_settings {
            self.catalog.own_settings = Field::from_bytes(Bytes::copy_from_slice(own_settings))?;
            let exists = |address| self.catalog.addresses.contains_key(address);
            if !self.catalog.own_settings.keys().all(exists) {
                return Err(DecodeError::Invalid("own settings"));
            }
        }
        if let Some(ephemeral) = ephemeral {
            self.catalog.ephemeral = Field::from_bytes(Bytes::copy_from_slice(ephemeral))?;
            let exists = |address| self.catalog.addresses.contains_key(address);
            if !self.catalog.ephemeral.iter().all(exists) {
                return Err(DecodeError::Invalid("ephemeral addresses"));
            }
        }
        if let Some(wait_limits) = wait_limits {
            self.catalog.wait_limits = Field::from_bytes(Bytes::copy_from_slice(wait_limits))?;
            if !self.catalog.has_groups_of_wait_limits() {
                return Err(DecodeError::Invalid("wait limits"));
            }
        }
        Ok(self)
    }

    fn encode_head(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u8(self.format);
        self.applied.put(&mut out);
        self.membership.put(&mut out);
        self.catalog.put(&mut out);
        out
    }

    /// Reads all that precedes the queues.
    fn read_head(format: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        let (applied, membership, catalog) = Field::read(r)?;
        Ok(Self { format, applied, membership, catalog, data: State::default() })
    }

    /// Decodes a state from [`ReplicaState::to_bytes`].
    pub fn read(bytes: &[u8], bugs: Bugs) -> Result<Self, DecodeError> {
        let r = &mut Reader::new(Bytes::copy_from_slice(bytes));
        let head = Self::read_head(r.u8()?, r)?;
        let data = State::read(r, head.format, bugs)?;
        Self { data, ..head }.extended(r.peek())
    }

    /// Decodes a snapshot, and reads the chunks that it names.
    pub(crate) fn read_logged(
        bytes: &[u8],
        read: &mut ReadLog<'_>,
        bugs: Bugs,
    ) -> Result<Self, Unusable> {
        let r = &mut Reader::new(Bytes::copy_from_slice(bytes));
        let head = r.u8().and_then(|it| Self::read_head(it, r)).map_err(|_| Unusable::Malformed)?;
        match State::read_logged(r, head.format, read, bugs) {
            Ok(data) => Self { data, ..head }.extended(r.peek()).map_err(|_| Unusable::Malformed),
            Err(Some(place)) => Err(Unusable::ChunkLost(place, head.membership)),
            Err(None) => Err(Unusable::Malformed),
        }
    }

    /// Does the work of a [`Decoder`] in one step.
    pub fn read_portable(bytes: &[u8], bugs: Bugs) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::default();
        decoder.add(bytes);
        decoder.finish(bugs)
    }
}

impl PartialEq for ReplicaState {
    /// Compares what replicas agree on. Payload positions are local and ignored.
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

/// Decodes the bytes of [`ReplicaState::to_portable`] as they arrive, cut at any places.
#[derive(Debug, Default)]
pub struct Decoder {
    format: Option<u8>,
    chunks: Chunks,
    rest: BytesMut,
}

impl Decoder {
    /// Takes the next bytes. Cost: O(bytes).
    pub fn add(&mut self, mut bytes: &[u8]) {
        self.format = self.format.or_else(|| bytes.split_off_first().copied());
        self.rest.extend_from_slice(bytes);
        self.chunks.take_from(&mut self.rest);
    }

    /// The state, after its last bytes. All its payloads are missing: see [`State::holes`].
    pub fn finish(self, bugs: Bugs) -> Result<ReplicaState, DecodeError> {
        let r = &mut Reader::new(self.rest.freeze());
        let head = ReplicaState::read_head(self.format.unwrap_or_default(), r)?;
        let data = self.chunks.read_state(r, head.format, bugs)?;
        ReplicaState { data, ..head }.extended(r.peek())
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_catalog::event::CatalogEvent;
    use swarmmq_protocol::{id::DedupHash, limits::DEDUP_WINDOW};
    use swarmmq_queues::{dedup_keys::UsedKey, event::Event, owner::Owner, payload::NOWHERE};

    use super::*;
    use crate::shard::entry::tests::every_event;

    /// Each line has an event, and the beginning of the digest after it.
    #[test]
    fn events_and_the_states_after_them_are_the_recorded_ones() {
        let mut state = ReplicaState::default();
        let lines = (1..).zip(every_event()).map(|(index, command)| {
            let bytes = command.to_bytes();
            let entry = Entry { format: 0, time: WallTime(5), commands: vec![command] };
            state.apply_entry(index, Some(&entry), NOWHERE, |_, _| {});
            format!("{bytes:x} {:x}\n", state.digest().to_bytes().slice(..8))
        });
        swarmmq_codec::assert_recorded!("testdata/events.txt", String::from_iter(lines));
    }

    #[test]
    fn an_ephemeral_address_is_in_every_form_of_the_state_and_only_in_an_extension() {
        let address = Address::parse("a").unwrap();
        let mut state = ReplicaState::default();
        let created = CatalogEvent::AddressCreated {
            address: address.clone(),
            order: swarmmq_protocol::order::Order::None,
            shards: swarmmq_protocol::shard_set::ShardSet::first(1),
            settings: Default::default(),
        };
        apply_in(4, &mut state, created);
        let length_before = state.to_bytes().len();
        apply_in(4, &mut state, CatalogEvent::AddressMadeEphemeral { address: address.clone() });

        let whole = ReplicaState::read(&state.to_bytes(), Bugs::NONE).unwrap();
        let moved = ReplicaState::read_portable(&state.to_portable().concat(), Bugs::NONE).unwrap();

        assert!(whole.catalog.ephemeral.contains(&address));
        assert!(moved.catalog.ephemeral.contains(&address));
        let refusal = extension::skip(&state.to_bytes()[length_before..]);
        assert_eq!(refusal, Err(DecodeError::Unsupported("extension", EPHEMERAL)));
    }

    fn apply_in(format: u8, state: &mut ReplicaState, command: impl Into<Command>) {
        let entry = Entry { format, time: WallTime(5), commands: vec![command.into()] };
        state.apply_entry(state.applied + 1, Some(&entry), NOWHERE, |_, _| {});
        state.catalog.check();
    }

    fn define_group(format: u8, state: &mut ReplicaState, name: &str) -> (Address, GroupName) {
        let address = Address::parse("a").unwrap();
        let group = GroupName::parse(name).unwrap();
        let created = CatalogEvent::AddressCreated {
            address: address.clone(),
            order: swarmmq_protocol::order::Order::None,
            shards: swarmmq_protocol::shard_set::ShardSet::first(1),
            settings: Default::default(),
        };
        apply_in(format, state, created);
        let defined = CatalogEvent::GroupDefined {
            address: address.clone(),
            group: group.clone(),
            start: None,
            lifetime: Default::default(),
        };
        apply_in(format, state, defined);
        (address, group)
    }

    #[test]
    fn a_name_is_a_wait_limit_only_for_groups_of_format_3_and_they_keep_it() {
        let mut state = ReplicaState::default();
        let (address, old) = define_group(3, &mut state, "forward-old");
        let (_, plain) = define_group(3, &mut state, "plain");
        let limit = Some(Duration::from_secs(20));
        assert_eq!(state.wait_max(&address, &old), limit);
        assert!(state.catalog.wait_limits.is_empty(), "format 3 has no such state");

        let (_, new) = define_group(4, &mut state, "forward-new");

        let limits = [old, plain, new].map(|group| state.wait_max(&address, &group));
        assert_eq!(limits, [limit, None, None]);
    }

    #[test]
    fn a_wait_limit_is_in_every_form_of_the_state_and_ends_with_its_group_or_address() {
        let mut state = ReplicaState::default();
        let (address, group) = define_group(4, &mut state, "g");
        let wait_max = Some(Duration::from_secs(7));
        let limited = CatalogEvent::GroupWaitLimited {
            address: address.clone(),
            group: group.clone(),
            wait_max,
        };
        assert_eq!(limited.format(), FOURTH);
        apply_in(4, &mut state, limited);

        let whole = ReplicaState::read(&state.to_bytes(), Bugs::NONE).unwrap();
        let moved = ReplicaState::read_portable(&state.to_portable().concat(), Bugs::NONE).unwrap();
        assert_eq!(whole.wait_max(&address, &group), wait_max);
        assert_eq!(moved.wait_max(&address, &group), wait_max);

        for removal in [
            CatalogEvent::AddressRemoved { address: address.clone() },
            CatalogEvent::GroupDropped { address, group },
        ] {
            let mut state = state.clone();
            apply_in(4, &mut state, removal);
            assert!(state.catalog.wait_limits.is_empty());
        }
    }

    #[test]
    fn how_far_a_queue_has_deleted_is_in_its_snapshots_but_not_in_the_digest() {
        use swarmmq_protocol::{order::Order, shard_set::ShardSet};
        use swarmmq_queues::queue::Queue;

        let address = Address::parse("a").unwrap();
        let layout = (Order::Total, ShardSet::first(1));
        let mut state = ReplicaState { format: FOURTH, ..ReplicaState::default() };
        let create = || Queue::new(address.clone(), layout, Default::default(), 1);
        state.data.queues.get_or_create(&address, create);
        let digest = state.digest();
        state.data.queues.restore_deletions(&[(address.clone(), (42, 7))].into());

        let whole = ReplicaState::read(&state.to_bytes(), Bugs::NONE).unwrap();
        let moved = ReplicaState::read_portable(&state.to_portable().concat(), Bugs::NONE).unwrap();

        assert_eq!(whole.data.queues[&address].end(), 42);
        assert_eq!(moved.data.queues[&address].end(), 42);
        assert_eq!(state.digest(), digest);
    }

    #[test]
    fn own_settings_are_in_every_form_of_the_state_and_only_in_an_extension() {
        use swarmmq_admin::own_settings::{OwnSettingsChange, SettingNames};

        let address = swarmmq_protocol::id::Address::parse("a").unwrap();
        let apply = |state: &mut ReplicaState, event: CatalogEvent| {
            let entry = Entry { format: 4, time: WallTime(5), commands: vec![event.into()] };
            state.apply_entry(state.applied + 1, Some(&entry), NOWHERE, |_, _| {});
        };
        let mut state = ReplicaState::default();
        let created = CatalogEvent::AddressCreated {
            address: address.clone(),
            order: swarmmq_protocol::order::Order::None,
            shards: swarmmq_protocol::shard_set::ShardSet::first(1),
            settings: Default::default(),
        };
        apply(&mut state, created);
        let length_before = state.to_bytes().len();
        let own = SettingNames::of(["lease"]);
        let inherited = SettingNames::default();
        let change = OwnSettingsChange { address: address.clone(), own, inherited };
        apply(&mut state, CatalogEvent::OwnSettingsChanged(change));

        let whole = ReplicaState::read(&state.to_bytes(), Bugs::NONE).unwrap();
        let moved = ReplicaState::read_portable(&state.to_portable().concat(), Bugs::NONE).unwrap();

        assert_eq!(whole.catalog.own_settings[&address], own);
        assert_eq!(moved.catalog.own_settings[&address], own);
        let refusal = extension::skip(&state.to_bytes()[length_before..]);
        assert_eq!(refusal, Err(DecodeError::Unsupported("extension", OWN_SETTINGS)));
    }

    #[test]
    fn a_state_survives_encoding_and_another_version_is_not_read() {
        // Twice, so that after each removal the removed things are created again.
        let mut commands = [every_event(), every_event()].concat();
        commands.retain(|command| {
            !matches!(
                command,
                Command::Queues(Event::QueueRemoved { .. } | Event::GroupRemoved { .. })
                    | Command::Catalog(CatalogEvent::AddressRemoved { .. })
            )
        });
        let (mut state, entry) =
            (ReplicaState::default(), Entry { format: 1, time: WallTime(5), commands });
        state.apply_entry(1, Some(&entry), NOWHERE, |_, _| {});
        let (key, owner) = (DedupHash([7; 16]), Owner([8; 6]));
        let taken = UsedKey { owner, ..UsedKey::sample(WallTime(5), key, 3) };
        let address = &state.data.queues.values().next().unwrap().address;
        state.data.dedup_keys.take(address, DEDUP_WINDOW, taken, Default::default());
        assert!(!state.catalog.addresses.is_empty());
        let bytes = state.to_bytes();
        assert_eq!(ReplicaState::read(&bytes, Bugs::NONE).unwrap().to_bytes(), bytes);
        let extended =
            |kind| ReplicaState::read(&[&bytes[..], &[kind, 0, 0, 0, 0]].concat(), Bugs::NONE);
        assert_eq!(extended(127), Ok(state));
        assert_eq!(extended(200), Err(DecodeError::Unsupported("extension", 200)));
    }
}
