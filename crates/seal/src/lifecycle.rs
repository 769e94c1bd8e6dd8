//! Lifecycle of payload keys: which one encrypts, how a key is added, copied to other keyrings, and
//! retired.
//!
//! Every change returns a new keyring and leaves the old one unchanged. Callers that keep keyrings
//! in files replace the file.
//!
//! All clients follow the same rule: **the active key with the highest number encrypts, and every
//! key in the keyring decrypts.**
//!
//! `current_key` is active from the beginning, and other keys from their `activates_at_ms` on. A
//! key without that time never encrypts.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde::Deserialize;
use swarmmq_protocol::{id::KeyId, mac::MacKey, time::WallTime};
use zeroize::Zeroizing;

use crate::{
    NodeKey, NodeKeyring,
    derive::Secret,
    keyring::{
        ClientKeyring, Credential, KeyringError, LoadError, PAYLOAD_KEYS_MAX, PayloadKey,
        RawPayloadKey, VERSION, malformed, push_number, push_payload_key, read, text_with_capacity,
    },
};

/// Most numbers of retired keys that a keyring remembers. The lowest ones are forgotten first.
pub(crate) const RETIRED_KEYS_MAX: usize = 1024;
/// Label for the check value of an export. The value is a MAC under the routing key, which never
/// changes and is the same in all keyrings of a cluster.
const CHECK_LABEL: &[u8] = b"swarmmq/keyring/v1";
/// Bytes of the check value.
const CHECK_BYTES: usize = 16;

/// Use of a payload key at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState {
    /// The key encrypts new messages, and decrypts.
    Encrypts,
    /// The key only decrypts.
    Decrypts,
    /// The key decrypts, and will encrypt from this time on.
    Pending(WallTime),
}

/// Properties of a payload key without its secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadKeyInfo {
    /// Number of the key.
    pub id: KeyId,
    /// Time when the key was generated.
    pub created_at: WallTime,
    /// Time from which the key encrypts. `None`: it is the first current key of the keyring, or
    /// never encrypts.
    pub activates_at: Option<WallTime>,
}

/// Result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// Keys that were added.
    pub added: Vec<KeyId>,
    /// Keys that were already present with the same bytes.
    pub known: Vec<KeyId>,
    /// Keys that this keyring has retired. They were not added.
    pub retired: Vec<KeyId>,
}

impl ClientKeyring {
    /// Payload key that encrypts at `now`: the active key with the highest number.
    pub fn sealing_key(&self, now: WallTime) -> KeyId {
        let keys = self.keys();
        let active =
            keys.payload.iter().filter(|(_, key)| key.activates_at.is_some_and(|at| at <= now));
        // The current key is active whatever its time is, so that there is always a key that
        // encrypts.
        active.map(|(id, _)| *id).fold(keys.current, KeyId::max)
    }

    /// Time when the next key starts to encrypt. `None`: no key is waiting.
    pub fn next_activation(&self, now: WallTime) -> Option<WallTime> {
        let keys = self.keys();
        let waiting = keys.payload.iter().filter(|(id, _)| **id != keys.current);
        waiting.filter_map(|(_, key)| key.activates_at).filter(|at| *at > now).min()
    }

    /// Use of key `id` at `now`. `None`: there is no such key.
    pub fn key_state(&self, id: KeyId, now: WallTime) -> Option<KeyState> {
        let key = self.keys().payload.get(&id)?;
        if self.sealing_key(now) == id {
            return Some(KeyState::Encrypts);
        }
        Some(match key.activates_at {
            Some(at) if at > now && self.sealing_key(at) == id => KeyState::Pending(at),
            _ => KeyState::Decrypts,
        })
    }

    /// Time from which a later key encrypts in place of key `id`, as far as the remaining keys
    /// show. `None`: it does not exist, encrypts, or is going to.
    ///
    /// Messages that it encrypted may be consumed long after that time.
    pub fn replaced_at(&self, id: KeyId, now: WallTime) -> Option<WallTime> {
        if self.key_state(id, now) != Some(KeyState::Decrypts) {
            return None;
        }
        let payload = &self.keys().payload;
        let later = payload.iter().filter(|(other, _)| **other > id);
        let first = later.filter_map(|(_, key)| key.activates_at).min();
        // A rotation with a clock that was behind must not make the key look older than it is.
        first.max(Some(payload[&id].created_at))
    }

    /// All payload keys, by ascending number.
    pub fn payload_keys(&self) -> impl Iterator<Item = PayloadKeyInfo> + '_ {
        self.keys().payload.iter().map(|(id, key)| PayloadKeyInfo {
            id: *id,
            created_at: key.created_at,
            activates_at: key.activates_at,
        })
    }

    /// Numbers of the retired keys.
    pub fn retired_keys(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.keys().retired.iter().copied()
    }

    /// Whether `other` belongs to the same cluster, which means that it has the same routing key.
    /// Only then can it replace this keyring in a running client.
    ///
    /// The admission key may differ. The client then uses the new one, and nodes accept earlier
    /// messages for as long as they accept the old one.
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        self.keys().routing.bytes() == other.keys().routing.bytes()
    }

    /// Copy with the admission key that the nodes use now. Root's keyring also gets the current
    /// access token.
    pub fn with_node_keys(&self, nodes: &NodeKeyring) -> Result<Self, KeyringError> {
        let mut keys = self.keys().clone();
        let current =
            |key| nodes.current(key).cloned().expect("a keyring without it does not parse");
        if keys.root_token().is_ok() {
            keys.credential = Credential::Token(current(NodeKey::AccessToken));
        }
        keys.admission = current(NodeKey::AdmissionKey);
        keys.checked()
    }

    /// Whether `other` has exactly the same content.
    pub fn is_same(&self, other: &Self) -> bool {
        *self.to_text() == *other.to_text()
    }

    /// Copy with one more payload key, which encrypts from `activates_at` on. Returns its number,
    /// which is higher than all earlier ones. An earlier key that is still waiting then never
    /// encrypts after that time.
    ///
    /// * `random` as for [`ClientKeyring::generate`].
    /// * Fails if there are too many keys.
    pub fn rotated(
        &self,
        now: WallTime,
        activates_at: WallTime,
        random: &mut dyn FnMut(&mut [u8]),
    ) -> Result<(Self, KeyId), ChangeError> {
        let mut keys = self.keys().clone();
        let last = keys.payload.keys().chain(&keys.retired).max().copied().unwrap_or(KeyId(0));
        let id = KeyId(last.0.checked_add(1).ok_or(ChangeError::NumbersExhausted)?);
        if keys.payload.len() >= PAYLOAD_KEYS_MAX {
            return Err(ChangeError::Keyring(KeyringError::TooManyKeys(keys.payload.len() + 1)));
        }
        let secret = Secret::filled(|out| random(out));
        keys.payload
            .insert(id, PayloadKey { secret, created_at: now, activates_at: Some(activates_at) });
        Ok((keys.checked().map_err(ChangeError::Keyring)?, id))
    }

    /// Copy without payload key `id`. This keyring can then no longer decrypt its messages.
    ///
    /// Fails if the key does not exist, encrypts now, or is going to.
    pub fn retired(&self, now: WallTime, id: KeyId) -> Result<Self, ChangeError> {
        match self.key_state(id, now) {
            None => return Err(ChangeError::NoSuchKey(id)),
            Some(KeyState::Encrypts) => return Err(ChangeError::InUse(id)),
            Some(KeyState::Pending(at)) => return Err(ChangeError::Pending(id, at)),
            Some(KeyState::Decrypts) => {}
        }
        let mut keys = self.keys().clone();
        if keys.current == id {
            // The key that encrypts now becomes the current key, which is active from the
            // beginning.
            keys.current = self.sealing_key(now);
        }
        keys.payload.remove(&id);
        keys.retired.insert(id);
        while keys.retired.len() > RETIRED_KEYS_MAX {
            keys.retired.pop_first();
        }
        keys.checked().map_err(ChangeError::Keyring)
    }

    /// Text of a file with payload keys only, for other keyrings of the cluster. It is secret:
    /// write it with mode 0600.
    ///
    /// Fails if one of `ids` does not exist.
    pub fn export(&self, ids: &[KeyId]) -> Result<Zeroizing<String>, ChangeError> {
        let mut text = text_with_capacity(512 + ids.len() * 256);
        text.push_str(
            "# SwarmMQ payload keys, for import into another keyring. They can decrypt messages.\n",
        );
        push_number(&mut text, "version", VERSION.unsigned_abs());
        let check = self.check();
        text.push_str("cluster_check = \"");
        check.iter().for_each(|byte| text.push_str(&format!("{byte:02x}")));
        text.push_str("\"\n");
        for id in ids {
            let key = self.keys().payload.get(id).ok_or(ChangeError::NoSuchKey(*id))?;
            push_payload_key(&mut text, *id, key);
        }
        Ok(text)
    }

    /// Copy with the payload keys of `text`, which [`ClientKeyring::export`] wrote for a keyring of
    /// the same cluster.
    ///
    /// * A key that arrives after its time is active from `now` on, because until then this keyring
    ///   encrypted with an earlier one.
    /// * `takes_retired`: also adds keys that this keyring has retired.
    /// * Fails without adding any key if one of them has the number of a different key in this
    ///   keyring.
    pub fn imported(
        &self,
        now: WallTime,
        text: &str,
        takes_retired: bool,
    ) -> Result<(Self, Imported), ChangeError> {
        let malformed = |error: toml::de::Error| {
            malformed(text.as_bytes(), error.span().map_or(0, |span| span.start))
        };
        let raw =
            toml::from_str::<RawExport>(text).map_err(malformed).map_err(ChangeError::Export)?;
        if raw.version != VERSION {
            return Err(ChangeError::Export(KeyringError::Version(raw.version)));
        }
        let check: String = self.check().iter().map(|byte| format!("{byte:02x}")).collect();
        if raw.cluster_check != check {
            return Err(ChangeError::AnotherCluster);
        }
        let mut keys = self.keys().clone();
        let mut imported = Imported::default();
        for (id, mut key) in RawPayloadKey::all(raw.payload_keys).map_err(ChangeError::Export)? {
            match keys.payload.get(&id) {
                Some(held) if held.secret.bytes() == key.secret.bytes() => imported.known.push(id),
                Some(_) => return Err(ChangeError::Conflict(id)),
                None if keys.retired.contains(&id) && !takes_retired => imported.retired.push(id),
                None => {
                    if id > self.sealing_key(now) {
                        key.activates_at = key.activates_at.map(|at| at.max(now));
                    }
                    keys.retired.remove(&id);
                    keys.payload.insert(id, key);
                    imported.added.push(id);
                }
            }
        }
        Ok((keys.checked().map_err(ChangeError::Keyring)?, imported))
    }

    /// Imports payload keys from a file, like [`ClientKeyring::imported`].
    pub fn imported_from(
        &self,
        now: WallTime,
        path: &Path,
        takes_retired: bool,
    ) -> Result<(Self, Imported), ChangeError> {
        let bytes = read(path).map_err(ChangeError::File)?;
        let text = std::str::from_utf8(&bytes)
            .map_err(|error| ChangeError::Export(malformed(&bytes, error.valid_up_to())))?;
        self.imported(now, text, takes_retired)
    }

    /// Value that identifies the cluster of an export without revealing a key.
    fn check(&self) -> [u8; CHECK_BYTES] {
        let mac = MacKey::new(*self.keys().routing.bytes()).sign(&[CHECK_LABEL]);
        mac[..CHECK_BYTES].try_into().expect("a MAC is longer")
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawExport {
    version: i64,
    cluster_check: String,
    #[serde(default)]
    payload_keys: Vec<RawPayloadKey>,
}

/// Checks the retired numbers of a file: none of them may belong to a present key. Keeps only the
/// highest ones.
pub(crate) fn retired_from(
    numbers: Vec<u32>,
    payload: &BTreeMap<KeyId, PayloadKey>,
) -> Result<BTreeSet<KeyId>, KeyringError> {
    let mut numbers: Vec<KeyId> = numbers.into_iter().map(KeyId).collect();
    if let Some(id) = numbers.iter().find(|id| payload.contains_key(id)) {
        return Err(KeyringError::RetiredKey(*id));
    }
    numbers.sort_unstable_by_key(|id| Reverse(*id));
    numbers.truncate(RETIRED_KEYS_MAX);
    Ok(numbers.into_iter().collect())
}

/// Reason why a keyring cannot be changed. Nothing changed. Blame: caller, or the files.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// There is no payload key with this number.
    #[error("there is no payload key {}", .0.0)]
    NoSuchKey(KeyId),
    /// The key encrypts new messages. Another one must replace it first.
    #[error("payload key {} encrypts new messages", .0.0)]
    InUse(KeyId),
    /// The key will become active at this time.
    #[error("payload key {} is not active yet", .0.0)]
    Pending(KeyId, WallTime),
    /// All numbers up to 2^32 - 1 are used.
    #[error("all key numbers are used")]
    NumbersExhausted,
    /// The keys belong to another cluster.
    #[error("the keys belong to another cluster")]
    AnotherCluster,
    /// This keyring has a different key with the same number. Two keyrings were rotated
    /// independently.
    #[error("this keyring has a different payload key {}: two keyrings were rotated independently", .0.0)]
    Conflict(KeyId),
    /// The result would not be a valid keyring.
    #[error("{0}")]
    Keyring(KeyringError),
    /// The file with the keys to import is not valid.
    #[error("{0}")]
    Export(KeyringError),
    /// The file with the keys to import cannot be read.
    #[error("{0}")]
    File(LoadError),
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::keyring::FieldError;

    const BEGINNING: WallTime = WallTime(1_000_000);

    fn at(seconds: u64) -> WallTime {
        BEGINNING.plus(Duration::from_secs(seconds))
    }

    fn example() -> ClientKeyring {
        let mut next = 0xa0;
        ClientKeyring::generate(BEGINNING, &mut |out| {
            out.fill(next);
            next += 1;
        })
        .expect("the four secrets differ")
    }

    fn rotated(keyring: &ClientKeyring, now: u64, activates: u64, byte: u8) -> ClientKeyring {
        keyring.rotated(at(now), at(activates), &mut |out| out.fill(byte)).unwrap().0
    }

    fn ids(keyring: &ClientKeyring) -> Vec<u32> {
        keyring.payload_keys().map(|key| key.id.0).collect()
    }

    #[test]
    fn the_latest_active_key_encrypts() {
        let keyring = rotated(&rotated(&example(), 10, 100, 1), 20, 200, 2);
        for (now, seals, next) in [
            (0, 1, Some(at(100))),
            (99, 1, Some(at(100))),
            (100, 2, Some(at(200))),
            (199, 2, Some(at(200))),
            (200, 3, None),
            (9999, 3, None),
        ] {
            assert_eq!(keyring.sealing_key(at(now)), KeyId(seals), "at {now}");
            assert_eq!(keyring.next_activation(at(now)), next, "at {now}");
        }
        assert_eq!(keyring.key_state(KeyId(1), at(150)), Some(KeyState::Decrypts));
        assert_eq!(keyring.key_state(KeyId(2), at(150)), Some(KeyState::Encrypts));
        assert_eq!(keyring.key_state(KeyId(3), at(150)), Some(KeyState::Pending(at(200))));
        assert_eq!(keyring.key_state(KeyId(4), at(150)), None);
        assert_eq!(keyring.replaced_at(KeyId(1), at(250)), Some(at(100)));
        assert_eq!(keyring.replaced_at(KeyId(2), at(250)), Some(at(200)));
        for (id, now) in [(3, 250), (2, 150), (3, 150), (9, 250)] {
            assert_eq!(keyring.replaced_at(KeyId(id), at(now)), None, "{id} at {now}");
        }
    }

    #[test]
    fn without_activation_times_the_current_key_always_encrypts() {
        let mut text = example().to_text().to_string();
        text.push_str(&format!(
            "\n[[payload_keys]]\nid = 2\ncreated_at_ms = 2\nkey = \"{}\"\n",
            "ee".repeat(32)
        ));
        let keyring = ClientKeyring::parse(&text).unwrap();
        assert_eq!(
            (keyring.sealing_key(at(0)), keyring.sealing_key(WallTime(u64::MAX))),
            (KeyId(1), KeyId(1))
        );
        assert_eq!(keyring.next_activation(at(0)), None);
        let second =
            ClientKeyring::parse(&text.replace("current_key = 1", "current_key = 2")).unwrap();
        assert_eq!(second.sealing_key(at(0)), KeyId(2));
    }

    #[test]
    fn one_key_always_encrypts_however_wrong_the_clock_is() {
        let keyring = rotated(&example(), 10, 100, 1);
        let retired = keyring.retired(at(100), KeyId(1)).unwrap();
        assert_eq!(retired.current_key(), KeyId(2));
        for now in [WallTime(0), at(0), at(100), WallTime(u64::MAX)] {
            assert_eq!(retired.sealing_key(now), KeyId(2), "{now:?}");
        }
        assert_eq!(retired.next_activation(WallTime(0)), None, "the current key does not wait");
    }

    #[test]
    fn a_changed_keyring_survives_a_round_trip_and_leaves_the_old_one_unchanged() {
        let before = example();
        let after =
            rotated(&rotated(&before, 10, 20, 1), 30, 40, 2).retired(at(50), KeyId(1)).unwrap();
        assert_eq!(ids(&before), [1]);
        assert_eq!(ids(&after), [2, 3]);
        let again = ClientKeyring::parse(&after.to_text()).unwrap();
        assert_eq!(again.to_text(), after.to_text());
        assert_eq!(
            again.payload_keys().collect::<Vec<_>>(),
            after.payload_keys().collect::<Vec<_>>()
        );
        assert_eq!(again.retired_keys().collect::<Vec<_>>(), [KeyId(1)]);
        assert!(again.is_of_same_cluster(&before));
    }

    #[test]
    fn key_numbers_are_never_reused() {
        let keyring = rotated(&rotated(&example(), 10, 20, 1), 30, 40, 2);
        let few = keyring.retired(at(50), KeyId(1)).unwrap().retired(at(50), KeyId(2)).unwrap();
        let (more, id) = few.rotated(at(60), at(60), &mut |out| out.fill(3)).unwrap();
        assert_eq!(id, KeyId(4));
        let twice = more.to_text().replace("retired_keys = [1, 2]", "retired_keys = [1, 4]");
        assert_eq!(ClientKeyring::parse(&twice).unwrap_err(), KeyringError::RetiredKey(KeyId(4)));
    }

    #[test]
    fn a_key_that_encrypts_or_is_going_to_cannot_be_retired() {
        let keyring = rotated(&example(), 10, 100, 1);
        assert_eq!(keyring.retired(at(50), KeyId(1)).unwrap_err(), ChangeError::InUse(KeyId(1)));
        assert_eq!(
            keyring.retired(at(50), KeyId(2)).unwrap_err(),
            ChangeError::Pending(KeyId(2), at(100))
        );
        assert_eq!(
            keyring.retired(at(50), KeyId(9)).unwrap_err(),
            ChangeError::NoSuchKey(KeyId(9))
        );
        assert_eq!(ids(&keyring.retired(at(100), KeyId(1)).unwrap()), [2]);
    }

    #[test]
    fn a_rotation_overrules_a_key_that_is_waiting() {
        let keyring = rotated(&rotated(&example(), 10, 1000, 1), 20, 30, 2);
        let encrypts = [29, 30, 1000].map(|now| keyring.sealing_key(at(now)).0);
        assert_eq!(encrypts, [1, 3, 3]);
        assert_eq!(keyring.key_state(KeyId(2), at(20)), Some(KeyState::Decrypts));
        assert_eq!(keyring.replaced_at(KeyId(2), at(20)), Some(at(30)));
    }

    #[test]
    fn a_rotation_with_a_clock_that_is_behind_replaces_no_key_before_its_creation() {
        let keyring = rotated(&rotated(&example(), 100, 110, 1), 5, 6, 2);
        assert_eq!(keyring.sealing_key(at(120)), KeyId(3));
        assert_eq!(keyring.replaced_at(KeyId(2), at(120)), Some(at(100)));
    }

    #[test]
    fn a_rotation_refuses_a_secret_that_the_keyring_has() {
        let keyring = rotated(&example(), 10, 100, 1);
        let lazy = keyring.rotated(at(20), at(200), &mut |out| out.fill(0xa1)).unwrap_err();
        let repeated = KeyringError::PayloadKey { id: KeyId(3), why: FieldError::Repeated };
        assert_eq!(lazy, ChangeError::Keyring(repeated));
    }

    #[test]
    fn keys_can_be_imported_only_within_the_same_cluster() {
        let first = rotated(&rotated(&example(), 10, 20, 1), 30, 40, 2);
        let second = rotated(&example(), 10, 20, 1);
        let text = first.export(&[KeyId(2), KeyId(3)]).unwrap();
        for secret in ["a0", "a1", "a2", "a3"] {
            assert!(!text.contains(&secret.repeat(32)), "only the keys that were asked for");
        }
        let (after, imported) = second.imported(at(35), &text, false).unwrap();
        let expected = Imported { added: vec![KeyId(3)], known: vec![KeyId(2)], retired: vec![] };
        assert_eq!(imported, expected);
        assert_eq!(after.to_text(), first.to_text());

        let (_, imported) =
            after.retired(at(50), KeyId(2)).unwrap().imported(at(35), &text, false).unwrap();
        assert_eq!((imported.retired, imported.known), (vec![KeyId(2)], vec![KeyId(3)]));

        let apart = rotated(&example(), 10, 20, 9);
        assert_eq!(
            apart.imported(at(35), &text, false).unwrap_err(),
            ChangeError::Conflict(KeyId(2))
        );
        let mut next = 0xc0;
        let other_cluster = ClientKeyring::generate(BEGINNING, &mut |out| {
            out.fill(next);
            next += 1;
        });
        assert_eq!(
            other_cluster.unwrap().imported(at(35), &text, false).unwrap_err(),
            ChangeError::AnotherCluster
        );
        assert_eq!(first.export(&[KeyId(9)]).unwrap_err(), ChangeError::NoSuchKey(KeyId(9)));
    }

    #[test]
    fn a_key_that_is_imported_late_replaces_its_predecessor_only_then() {
        let text = rotated(&example(), 10, 20, 1).export(&[KeyId(2)]).unwrap();
        let (late, _) = example().imported(at(500), &text, false).unwrap();
        assert_eq!(late.sealing_key(at(500)), KeyId(2));
        assert_eq!(late.replaced_at(KeyId(1), at(501)), Some(at(500)));
    }

    #[test]
    fn import_errors_never_quote_a_key() {
        let first = rotated(&example(), 10, 20, 0xee);
        let text = first.export(&[KeyId(2)]).unwrap();
        for (from, to) in [
            ("id = 2", format!("id = \"{}\"", "ee".repeat(32))),
            ("version = 1", format!("version = 1\n{} = 5", "ee".repeat(32))),
            ("version = 1", "version = 7".into()),
            ("key = \"ee", "key = \"e".into()),
            ("key = \"ee", "kez = \"ee".into()),
        ] {
            assert!(text.contains(from), "{from}");
            let error =
                example().imported(at(35), &text.replacen(from, &to, 1), false).unwrap_err();
            assert!(matches!(error, ChangeError::Export(_)), "{error:?}");
            assert!(!format!("{error} {error:?}").contains("eeee"), "{error}");
        }
    }
}
