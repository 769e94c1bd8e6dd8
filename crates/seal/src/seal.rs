//! Encrypts and decrypts messages: one [`Sealer`] per producer session, one [`Opener`] per
//! receiver.
//!
//! Invariant: a sealer never uses a (lane, sequence) twice, so no nonce repeats under any of its
//! keys.
//!
//! Not here: retries. They send the same encrypted bytes again.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::{Bytes, BytesMut};
use swarmmq_protocol::{
    codec::DecodeError,
    delivery::DeliveryOptions,
    envelope::{self, Batch, Head, RowHeader},
    id::{
        Address, DedupHash, KeyHash, KeyId, KeyRenewal, LaneId, LaneName, ProducerEpoch,
        ProducerId, Salt, Sequence,
    },
    job::TEMPLATE_SEQUENCE,
    key_pair::AgreementKey,
    limits::{KEY_BYTES_MAX, SEQUENCE_MAX, TAG_BYTES},
    mac::{self, MacKey},
    time::WallTime,
};

use crate::{
    compression,
    derive::{Session, SessionKey, SessionKeys, SessionName},
    key_schedule::{KeyLimits, KeySchedule, NoMoreKeys},
    keys::Keys,
    plaintext::{ContentError, Opened, Origin, Plaintext, UserHeader},
    tick,
};

/// Addresses of which a sealer keeps the routing key.
const ROUTING_KEYS_MAX: usize = 1024;

/// A message to encrypt.
#[derive(Clone, Copy)]
pub struct Draft<'a> {
    /// Address that the message is sent to.
    pub address: &'a Address,
    /// Lane of the message.
    pub lane: LaneId,
    /// Number within the lane. It must be higher than all earlier ones there.
    pub sequence: Sequence,
    /// Key of the message, if it has one; at most 256 bytes.
    pub key: Option<&'a [u8]>,
    /// User headers: at most 32, together at most 8 KiB.
    pub headers: &'a [UserHeader],
    /// What it is a copy of.
    pub origin: Option<&'a Origin>,
    /// Body; together with the headers at most 1 MiB.
    pub body: &'a [u8],
    /// Time by the sender's wall clock.
    pub published_at: WallTime,
    /// W3C trace context (trace id 16, span id 8, flags 1). It is not encrypted.
    pub trace: Option<[u8; 25]>,
    /// Whether to compress the body if that makes it shorter.
    ///
    /// The length then reveals something about the content. Do not use it if the body contains a
    /// secret next to text that others choose.
    pub compress: bool,
    /// Deduplication key of the application, 1 to 256 bytes. Of several messages to one address
    /// with the same key, only the first is stored. Nodes get a keyed hash, not the key itself.
    pub dedup_key: Option<&'a [u8]>,
    /// Delay, time to live and priority. They are not encrypted.
    pub options: DeliveryOptions,
}

impl<'a> Draft<'a> {
    fn plaintext(&self) -> Plaintext<'a> {
        let Self { key, headers, origin, body, .. } = *self;
        Plaintext { key, headers, origin, body, is_compressed: false }
    }
}

#[inline]
fn check_dedup_key(key: Option<&[u8]>, options: &DeliveryOptions) -> Result<(), ContentError> {
    let needs_one = options.replaces || options.dedup_for.is_some() || options.job.is_unique;
    match key.or(needs_one.then_some(&[])).map(<[u8]>::len) {
        None | Some(1..=KEY_BYTES_MAX) => Ok(()),
        Some(bytes) => Err(ContentError::DedupKey { bytes, max: KEY_BYTES_MAX }),
    }
}

/// Fails as [`Sealer::seal`] would for a message with this key, deduplication key and headers.
pub fn check_content(
    (key, dedup_key): (Option<&[u8]>, Option<&[u8]>),
    headers: &[UserHeader],
    options: &DeliveryOptions,
) -> Result<(), SealError> {
    check_dedup_key(dedup_key, options)?;
    Plaintext { key, headers, origin: None, body: &[], is_compressed: false }.bytes()?;
    Ok(())
}

/// What seals the messages of one lane while their key stays the same.
struct LaneKey {
    head: Arc<Head>,
    key: SessionKey,
    associated: AssociatedData,
}

/// The encoded head, and room for the header of one row behind it.
struct AssociatedData {
    bytes: Vec<u8>,
    head_bytes: usize,
}

impl AssociatedData {
    fn of(head: &Head) -> Self {
        let mut bytes = Vec::with_capacity(256);
        head.put(&mut bytes);
        Self { head_bytes: bytes.len(), bytes }
    }

    fn with(&mut self, row_header: &[u8]) -> &[u8] {
        self.bytes.truncate(self.head_bytes);
        self.bytes.extend_from_slice(row_header);
        &self.bytes
    }
}

/// A lane that a sealer has used.
#[derive(Default)]
struct Lane {
    last: u64,
    key: Option<LaneKey>,
}

/// Encrypts the messages of one producer session.
pub struct Sealer {
    keys: Keys,
    limits: KeyLimits,
    key_schedule: KeySchedule,
    session: Session,
    /// The private key whose public one is the salt.
    agreement: Option<AgreementKey>,
    /// The routing keys of the latest addresses.
    routing: BTreeMap<Address, MacKey>,
    /// The lane of the latest message, so that a batch needs one lookup.
    latest: Option<(LaneId, Lane)>,
    others: BTreeMap<LaneId, Lane>,
    /// The highest lane that was forgotten. None up to it can begin any more.
    forgotten: Option<LaneId>,
}

impl Sealer {
    /// Creates a sealer for a new session, from 256 new random bits. They stay secret; the
    /// [salt](Sealer::salt) follows from them. Cost: 20 us.
    pub fn drawn(
        keys: &Keys,
        producer: ProducerId,
        epoch: ProducerEpoch,
        random: &[u8; 32],
    ) -> Self {
        let agreement = AgreementKey::new(random);
        let mut sealer = Self::new(keys, producer, epoch, Salt(agreement.public()));
        sealer.agreement = Some(agreement);
        sealer
    }

    /// Creates a sealer with a given salt. In key scheme 2 it cannot seal replies.
    ///
    /// * `salt`: 256 new random bits. Never use a salt for two sealers; their nonces would repeat.
    pub fn new(keys: &Keys, producer: ProducerId, epoch: ProducerEpoch, salt: Salt) -> Self {
        Self {
            keys: keys.clone(),
            limits: KeyLimits::default(),
            key_schedule: KeySchedule::new(KeyRenewal(0)),
            session: Session { producer, epoch, salt, renewal: KeyRenewal(0) },
            agreement: None,
            routing: BTreeMap::new(),
            latest: None,
            others: BTreeMap::new(),
            forgotten: None,
        }
    }

    /// Replaces the default limits of a session key.
    #[must_use]
    pub fn with_limits(mut self, limits: KeyLimits) -> Self {
        self.limits = limits;
        self
    }

    /// The salt of its session.
    pub fn salt(&self) -> Salt {
        self.session.salt
    }

    /// Continues with a session key that new `random` bits choose. Two copies of a process that
    /// both do so no longer share keys and nonces, although they share salt and sequences.
    pub fn redraw(&mut self, random: u32) {
        // Half of the numbers stay for the renewals that follow.
        self.begin_at(KeyRenewal(random >> 1));
    }

    /// Uses `keys` from the next message on. Messages that are already encrypted do not change.
    pub fn take_keys(&mut self, keys: &Keys) {
        self.key_schedule.use_up();
        self.routing.clear();
        self.keys = keys.clone();
    }

    /// The hashes that nodes see of a key and of a deduplication key. They select the shard.
    pub fn hashes(
        &mut self,
        address: &Address,
        key: Option<&[u8]>,
        dedup_key: Option<&[u8]>,
    ) -> Result<(Option<KeyHash>, Option<DedupHash>), SealError> {
        if key.is_none() && dedup_key.is_none() {
            return Ok((None, None));
        }
        let hashes = |routing: &MacKey| {
            let key = key.map(|key| mac::key_hash(routing, address, key));
            (key, dedup_key.map(|key| mac::dedup_hash(routing, address, key)))
        };
        if let Some(routing) = self.routing.get(address) {
            return Ok(hashes(routing));
        }
        let routing = self.keys.routing_key(address).ok_or(SealError::NoKey)?;
        if self.routing.len() == ROUTING_KEYS_MAX {
            self.routing.clear();
        }
        Ok(hashes(self.routing.entry(address.clone()).or_insert(routing)))
    }

    /// Continues as if the session had already renewed its key this many times.
    pub(crate) fn begin_at(&mut self, renewal: KeyRenewal) {
        let latest = self.latest.iter_mut().map(|(_, lane)| lane);
        self.others.values_mut().chain(latest).for_each(|lane| lane.key = None);
        self.key_schedule = KeySchedule::new(renewal);
        self.session.renewal = renewal;
    }

    /// Encrypts `draft`, appends its row to `rows`, and returns the head of that row. The row
    /// belongs to its sequence for ever; a retry sends the same bytes again.
    ///
    /// * If the draft is refused, nothing is appended and its sequence is still unused.
    /// * Cost: about 0.1 us, and 0.2 us for each KiB. It allocates only for a new head, and for
    ///   compression.
    pub fn seal(&mut self, draft: &Draft<'_>, rows: &mut BytesMut) -> Result<Arc<Head>, SealError> {
        check_dedup_key(draft.dedup_key, &draft.options)?;
        let mut plaintext = draft.plaintext();
        let mut text_bytes = plaintext.bytes()?;
        let compressed = draft.compress.then(|| compression::compress(draft.body)).flatten();
        if let Some(body) = &compressed {
            plaintext = Plaintext { body, is_compressed: true, ..plaintext };
            text_bytes = plaintext.bytes()?;
        }
        let (key_hash, dedup) = self.hashes(draft.address, draft.key, draft.dedup_key)?;
        let header = RowHeader {
            sequence: draft.sequence,
            published_at: draft.published_at,
            key_hash,
            dedup,
            trace: draft.trace,
            options: draft.options,
        };
        let LaneKey { head, key, associated } = self.spend(draft, text_bytes)?;

        let start = rows.len();
        header.put(text_bytes, rows);
        let header_bytes = rows.len() - start;
        rows.extend_from_slice(&[0; TAG_BYTES]);
        plaintext.write(rows);
        let (header, sealed) = rows[start..].split_at_mut(header_bytes);
        let (tag, text) = sealed.split_at_mut(TAG_BYTES);
        assert_eq!(text.len(), text_bytes, "lengths computed and written differ");
        let nonce = envelope::nonce(draft.lane, draft.sequence);
        tag.copy_from_slice(&key.seal(nonce, associated.with(header), text));
        Ok(head.clone())
    }

    /// The same as a batch of one.
    pub fn seal_single(&mut self, draft: &Draft<'_>) -> Result<Batch, SealError> {
        let mut row = BytesMut::new();
        let head = self.seal(draft, &mut row)?;
        Ok(Batch::new(head, row.freeze()).expect("it was just written"))
    }

    /// Drops the key of a lane that has ended. From now on a new lane needs a higher number.
    pub fn forget(&mut self, lane: LaneId) {
        self.latest.take_if(|(latest, _)| *latest == lane);
        self.others.remove(&lane);
        self.forgotten = self.forgotten.max(Some(lane));
    }

    /// Marks the sequence of `draft` as used, before anything is encrypted under it. Returns the
    /// key for its `text_bytes`, and renews that if necessary.
    fn spend(&mut self, draft: &Draft<'_>, text_bytes: usize) -> Result<&mut LaneKey, SealError> {
        let Draft { address, lane: id, sequence, .. } = *draft;
        if sequence.0 > SEQUENCE_MAX {
            return Err(SealError::Exhausted);
        }
        if self.latest.as_ref().is_none_or(|(latest, _)| *latest != id) {
            let new = || (Some(id) > self.forgotten).then(Lane::default);
            let lane = self.others.remove(&id).or_else(new).ok_or(SealError::LaneEnded(id))?;
            self.others.extend(self.latest.replace((id, lane)));
        }
        let (_, lane) = self.latest.as_mut().expect("set above");
        if sequence.0 <= lane.last {
            return Err(SealError::SequenceSpent { lane: id, sequence, last: Sequence(lane.last) });
        }
        // The associated data count for the limit of a key too.
        let bytes = (text_bytes + TAG_BYTES + address.as_str().len() + 128) as u64;
        let schedule = &mut self.key_schedule;
        let is_new = schedule.before_message(&self.limits, draft.published_at, bytes);
        if is_new.map_err(|NoMoreKeys| SealError::Exhausted)? {
            self.others.values_mut().chain([&mut *lane]).for_each(|lane| lane.key = None);
            self.session.renewal = schedule.renewal();
        }
        if lane.key.as_ref().is_none_or(|key| key.head.lane.address != *address) {
            let Session { producer, epoch, salt, renewal } = self.session;
            let key = self.keys.for_sealing(address, self.agreement.as_ref());
            let (key_id, secret) = key.ok_or(SealError::NoKey)?;
            let name = LaneName { producer, epoch, id, address: address.clone() };
            let head = Arc::new(Head { lane: name, key_id, renewal, salt });
            let key = SessionKey::derive(&secret, address.as_str(), &self.session);
            lane.key = Some(LaneKey { associated: AssociatedData::of(&head), head, key });
        }
        lane.last = sequence.0;
        Ok(lane.key.as_mut().expect("set above"))
    }
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer")
            .field("producer", &self.session.producer)
            .field("epoch", &self.session.epoch)
            .field("key_schedule", &self.key_schedule)
            .finish_non_exhaustive()
    }
}

/// Decrypts the messages that one principal may read.
pub struct Opener {
    keys: Keys,
    sessions: SessionKeys,
}

impl Opener {
    /// Creates an opener with these keys.
    pub fn new(keys: &Keys) -> Self {
        Self { keys: keys.clone(), sessions: SessionKeys::default() }
    }

    /// Uses `keys` from now on.
    pub fn take_keys(&mut self, keys: &Keys) {
        self.keys = keys.clone();
        // Cached session keys may be derived from keys that are gone.
        self.sessions.clear();
    }

    /// The keys in use.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Decrypts the messages of a batch that a node has delivered for `address`, up to the first
    /// that cannot be opened, and appends them to `opened`. `Err`: the reason for that one.
    ///
    /// * A node that mixes up addresses, by mistake or on purpose, is detected. Dead letters are
    ///   encrypted for their original address.
    /// * A tick of a schedule opens only if its template has planned it.
    /// * Caches a session key only after it has decrypted a message, so that forged messages cannot
    ///   evict keys in use.
    /// * Cost: one buffer for all messages, which lives as long as any of them. About 0.1 us for
    ///   each, and 0.2 us for each KiB.
    pub fn open_all(
        &mut self,
        address: &Address,
        batch: &Batch,
        opened: &mut Vec<Opened>,
    ) -> Result<(), OpenError> {
        let first = batch.first();
        if !(first.has_options() && first.options().job.is_tick) {
            return self.open_rows(address, batch, opened);
        }
        let template = self.open_template(address, &batch.renumbered(TEMPLATE_SEQUENCE))?;
        opened.push(tick::at(template, WallTime(first.sequence().0)).ok_or(OpenError::Forged)?);
        if batch.count() == 1 { Ok(()) } else { Err(OpenError::Forged) }
    }

    /// Decrypts the template of a schedule, with the headers that only a template has.
    pub fn open_template(
        &mut self,
        address: &Address,
        single: &Batch,
    ) -> Result<Opened, OpenError> {
        let mut opened = Vec::with_capacity(1);
        self.open_rows(address, single, &mut opened)?;
        Ok(opened.swap_remove(0))
    }

    fn open_rows(
        &mut self,
        address: &Address,
        batch: &Batch,
        opened: &mut Vec<Opened>,
    ) -> Result<(), OpenError> {
        let Head { ref lane, key_id, renewal, salt } = **batch.head();
        if lane.address != address.base() {
            return Err(OpenError::Misplaced);
        }
        let sender = self.keys.sender(key_id).ok_or(OpenError::UnknownKey(key_id))?;
        // A reply has the epoch of its requester, and any reader of the requests may have sent it.
        let sender = if lane.address.is_reserved() { &Arc::default() } else { sender };
        let session = Session { producer: lane.producer, epoch: lane.epoch, salt, renewal };
        let name = SessionName::new(key_id, lane.address.as_str(), &session);
        let (buffer, count) = match self.sessions.find(name.bytes()) {
            Some(key) => decrypt(key, batch),
            None => {
                let secret = self.keys.for_opening(key_id, &lane.address, &salt);
                let secret = secret.ok_or(OpenError::UnknownKey(key_id))?;
                let key = SessionKey::derive(&secret, lane.address.as_str(), &session);
                let (buffer, count) = decrypt(&key, batch);
                if count > 0 {
                    self.sessions.insert(name.bytes().into(), key);
                }
                (buffer, count)
            }
        };
        let mut end = 0;
        for row in batch.rows().take(count) {
            end += row.bytes().len();
            let text = buffer.slice(end + TAG_BYTES - row.ciphertext_bytes()..end);
            let content = Opened::read(text, row.key_hash().is_some(), sender.clone());
            opened.push(content.map_err(OpenError::Malformed)?);
        }
        if count == batch.count() as usize { Ok(()) } else { Err(OpenError::Forged) }
    }

    /// The same for a batch of one.
    pub fn open_from(&mut self, address: &Address, single: &Batch) -> Result<Opened, OpenError> {
        assert_eq!(single.count(), 1, "the caller has one message");
        let mut opened = Vec::with_capacity(1);
        self.open_all(address, single, &mut opened)?;
        Ok(opened.pop().expect("it was opened"))
    }

    /// Decrypts a batch of one, whatever its address.
    pub fn open(&mut self, single: &Batch) -> Result<Opened, OpenError> {
        self.open_from(&single.lane().address, single)
    }
}

/// A copy of the rows of `batch`, in which the returned number of the first ones have their
/// plaintexts. The rest must not be released.
pub(crate) fn decrypt(key: &SessionKey, batch: &Batch) -> (Bytes, usize) {
    let (mut buffer, mut associated) = (batch.bytes().to_vec(), AssociatedData::of(batch.head()));
    let (mut end, mut count) = (0, 0);
    for row in batch.rows() {
        end += row.bytes().len();
        let (tag, text) = buffer[end - row.ciphertext_bytes()..end].split_at_mut(TAG_BYTES);
        let nonce = envelope::nonce(batch.lane().id, row.sequence());
        if key.open(nonce, associated.with(row.header()), tag, text).is_err() {
            break;
        }
        count += 1;
    }
    (buffer.into(), count)
}

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opener").field("keys", &self.keys).finish_non_exhaustive()
    }
}

/// Reason why a draft was not encrypted. Its sequence is still unused. Blame: caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// Key, headers or body are not allowed.
    #[error("{0}")]
    Content(ContentError),
    /// The sequence is zero, or not higher than the last one of its lane. Encrypting would use a
    /// nonce twice.
    #[error("sequence {} of lane {} must be higher than {}, the last one used", .sequence.0, .lane.0, .last.0)]
    SequenceSpent {
        /// Lane of the draft.
        lane: LaneId,
        /// Refused sequence.
        sequence: Sequence,
        /// Last sequence used in the lane; 0 if there is none.
        last: Sequence,
    },
    /// The lane, or a higher one, was [forgotten](Sealer::forget). Its nonces could repeat.
    #[error("lane {} has ended", .0.0)]
    LaneEnded(LaneId),
    /// The lane has had 2^48 messages, or the session 2^32 keys. Open a new session with a new
    /// salt.
    #[error("the session has reached its message limit; open a new one")]
    Exhausted,
    /// The principal has no key for the address.
    #[error("this principal has no key for the address, because no rule lets it publish there")]
    NoKey,
}

impl From<ContentError> for SealError {
    fn from(error: ContentError) -> Self {
        Self::Content(error)
    }
}

/// Reason why a message could not be decrypted. No plaintext was released.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The tag does not match: wrong key, or altered header or ciphertext. Blame: sender, node or
    /// network.
    #[error("the message was altered, or its sender has not encrypted it")]
    Forged,
    /// The principal has no key of this epoch for the address. Blame: the node, which lags or
    /// withholds it; or the principal may not read the address.
    #[error("encrypted with key {0}, which this principal has not got")]
    UnknownKey(KeyId),
    /// The authentic plaintext is invalid. Blame: sender.
    #[error("malformed message: {0}")]
    Malformed(#[source] DecodeError),
    /// The message belongs to another address. Blame: the node, which may be hostile.
    #[error("the node delivered a message of another address")]
    Misplaced,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use swarmmq_protocol::{
        codec::Field,
        limits::{PLAINTEXT_BYTES_MAX, USER_HEADERS_BYTES_MAX},
    };

    use super::*;
    use crate::ClusterKeys;

    const SALT: Salt = Salt([0x5a; 32]);

    fn keys() -> Keys {
        static KEYS: std::sync::OnceLock<Keys> = std::sync::OnceLock::new();
        KEYS.get_or_init(|| ClusterKeys::sample(0xa0).keys()).clone()
    }

    fn sealer() -> Sealer {
        Sealer::new(&keys(), ProducerId(7), ProducerEpoch(1), SALT)
    }

    fn opener() -> Opener {
        Opener::new(&keys())
    }

    fn address(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    fn draft<'a>(address: &'a Address, sequence: u64, body: &'a [u8]) -> Draft<'a> {
        Draft {
            address,
            lane: LaneId(3),
            sequence: Sequence(sequence),
            key: None,
            headers: &[],
            origin: None,
            body,
            published_at: WallTime(1_763_964_000_000),
            trace: None,
            compress: false,
            dedup_key: None,
            options: Default::default(),
        }
    }

    fn header(name: &str, value: &[u8]) -> UserHeader {
        UserHeader { name: name.into(), value: Bytes::copy_from_slice(value) }
    }

    fn mac_of(batch: &Batch) -> [u8; 32] {
        envelope::admission_mac(&MacKey::new([2; 32]), batch.head(), batch.bytes())
    }

    /// Tag and ciphertext.
    fn seal_of(single: &Batch) -> &[u8] {
        &single.bytes()[single.first().header().len()..]
    }

    #[test]
    fn a_message_with_any_flipped_bit_fails_admission_or_decryption() {
        let address = address("shop.orders");
        let headers = [header("content-type", b"text/plain")];
        let sealed = sealer()
            .seal_single(&Draft {
                key: Some(b"customer-17"),
                headers: &headers,
                origin: None,
                trace: Some([9; 25]),
                ..draft(&address, 1, &[0x42; 64])
            })
            .unwrap();
        let mut opener = opener();
        let (whole, bytes) = (opener.open(&sealed).unwrap(), sealed.to_bytes());
        // The tag stands for the ciphertext, which only receivers can check.
        let text = bytes.len() + TAG_BYTES - seal_of(&sealed).len()..bytes.len();
        for bit in 0..bytes.len() * 8 {
            let mut forged = bytes.to_vec();
            forged[bit / 8] ^= 1 << (bit % 8);
            let forged = Batch::from_bytes(forged.into());
            let is_admitted = forged.as_ref().is_ok_and(|it| mac_of(it) == mac_of(&sealed));
            assert_eq!(is_admitted, text.contains(&(bit / 8)), "bit {bit} at admission");
            assert!(!forged.is_ok_and(|it| opener.open(&it).is_ok()), "bit {bit} opened");
        }
        assert_eq!(opener.open(&sealed), Ok(whole));
    }

    #[test]
    fn a_message_delivered_for_another_address_is_detected() {
        let sealed = sealer().seal_single(&draft(&address("shop.orders"), 1, b"body")).unwrap();
        let from = |name: &str| opener().open_from(&address(name), &sealed).map(|_| ());
        assert_eq!(from("shop.orders"), Ok(()));
        assert_eq!(from("shop.orders.dlq"), Ok(()), "its dead letters are sealed as it was");
        for name in ["shop.others", "shop", "shop.others.dlq"] {
            assert_eq!(from(name), Err(OpenError::Misplaced), "{name}");
        }
    }

    #[test]
    fn a_batch_opens_wherever_it_is_cut_and_up_to_a_damaged_message() {
        let (address, mut sealer, mut rows) = (address("a"), sealer(), BytesMut::new());
        let bodies = [&b"one"[..], b"", b"three", b"four"];
        let heads =
            (1..).zip(bodies).map(|(at, body)| sealer.seal(&draft(&address, at, body), &mut rows));
        let head = heads.last().unwrap().unwrap();
        let open = |batch: &Batch| {
            let mut opened = Vec::new();
            let result = opener().open_all(&address, batch, &mut opened);
            (Vec::from_iter(opened.into_iter().map(|it| it.body)), result)
        };
        for cut in 1..4 {
            let mut first = Batch::new(head.clone(), rows.clone().freeze()).unwrap();
            let rest = first.split_off(cut).unwrap();
            assert_eq!([open(&first).0, open(&rest).0].concat(), bodies);
        }
        let end_of_third = rows.len() - 37;
        rows[end_of_third - 1] ^= 1;
        let mut damaged = Batch::new(head, rows.freeze()).unwrap();
        assert_eq!(open(&damaged), (vec!["one".into(), "".into()], Err(OpenError::Forged)));
        assert_eq!(open(&damaged.split_off(3).unwrap()), (vec!["four".into()], Ok(())));
    }

    #[test]
    fn parts_of_different_messages_cannot_be_combined() {
        let (orders, returns) = (address("shop.orders"), address("shop.return"));
        let mut sealer = sealer();
        let mut other_session = Sealer::new(&keys(), ProducerId(7), ProducerEpoch(2), SALT);
        let seal = |sealer: &mut Sealer, draft: &Draft<'_>| sealer.seal_single(draft).unwrap();
        let messages = [
            seal(&mut sealer, &draft(&orders, 1, b"body")),
            seal(&mut sealer, &draft(&orders, 2, b"body")),
            seal(&mut sealer, &draft(&returns, 3, b"body")),
            seal(&mut sealer, &Draft { lane: LaneId(4), ..draft(&orders, 1, b"body") }),
            seal(&mut sealer, &Draft { published_at: WallTime(1), ..draft(&orders, 4, b"body") }),
            seal(&mut other_session, &draft(&orders, 1, b"body")),
        ];
        let mut opener = opener();
        for (i, head) in messages.iter().enumerate() {
            for (j, tail) in messages.iter().enumerate() {
                let row = [head.first().header(), seal_of(tail)].concat();
                let joined = Batch::new(head.head().clone(), row.into()).unwrap();
                assert_eq!(
                    opener.open(&joined).is_ok(),
                    i == j,
                    "header of {i} with ciphertext of {j}"
                );
            }
        }
    }

    #[test]
    fn the_keys_of_another_cluster_cannot_decrypt_the_message() {
        let sealed = sealer().seal_single(&draft(&address("a"), 1, b"body")).unwrap();
        let (other, head) = (ClusterKeys::sample(0xb0).keys(), (**sealed.head()).clone());
        assert_eq!(Opener::new(&other).open(&sealed), Err(OpenError::UnknownKey(head.key_id)));
        let head = Head { key_id: other.sealing_key().unwrap(), ..head };
        let renamed = Batch::new(head.into(), sealed.bytes().clone()).unwrap();
        assert_eq!(Opener::new(&other).open(&renamed), Err(OpenError::Forged));
    }

    #[test]
    fn sequences_must_increase_within_a_lane() {
        let address = address("a");
        let mut sealer = sealer();
        let spent = |sequence, last| {
            Err(SealError::SequenceSpent {
                lane: LaneId(3),
                sequence: Sequence(sequence),
                last: Sequence(last),
            })
        };
        assert_eq!(sealer.seal_single(&draft(&address, 0, b"")), spent(0, 0));
        sealer.seal_single(&draft(&address, 5, b"one")).unwrap();
        assert_eq!(sealer.seal_single(&draft(&address, 5, b"one")), spent(5, 5));
        assert_eq!(sealer.seal_single(&draft(&address, 4, b"two")), spent(4, 5));
        // The nonce has the lane, and not the address.
        assert_eq!(sealer.seal_single(&draft(&self::address("b"), 5, b"one")), spent(5, 5));
        assert!(
            sealer.seal_single(&Draft { lane: LaneId(4), ..draft(&address, 5, b"one") }).is_ok()
        );
        assert!(sealer.seal_single(&draft(&address, 6, b"two")).is_ok());

        sealer.forget(LaneId(3));
        let mut first_of = |id| {
            sealer.seal_single(&Draft { lane: LaneId(id), ..draft(&address, 7, b"") }).map(|_| ())
        };
        assert_eq!(
            [2, 3].map(&mut first_of),
            [2, 3].map(|id| Err(SealError::LaneEnded(LaneId(id))))
        );
        assert_eq!([4, 5].map(first_of), [Ok(()), Ok(())]);
    }

    #[test]
    fn a_session_ends_at_its_limit() {
        let address = address("a");
        let mut sealer = sealer();
        assert!(sealer.seal_single(&draft(&address, SEQUENCE_MAX, b"last")).is_ok());
        let more = sealer.seal_single(&draft(&address, SEQUENCE_MAX + 1, b"more"));
        assert_eq!(more, Err(SealError::Exhausted));

        let once = KeyLimits { messages: 1, ..KeyLimits::default() };
        let mut sealer = self::sealer().with_limits(once);
        sealer.begin_at(KeyRenewal(u32::MAX));
        sealer.seal_single(&draft(&address, 1, b"first")).unwrap();
        assert_eq!(sealer.seal_single(&draft(&address, 2, b"more")), Err(SealError::Exhausted));
    }

    #[test]
    fn equal_plaintexts_give_different_ciphertexts() {
        let address = address("a");
        let mut sealer = sealer();
        let mut fresh = Sealer::new(&keys(), ProducerId(7), ProducerEpoch(1), Salt([1; 32]));
        let sealed = [
            sealer.seal_single(&draft(&address, 1, &[0; 64])).unwrap(),
            sealer.seal_single(&draft(&address, 2, &[0; 64])).unwrap(),
            sealer.seal_single(&draft(&self::address("b"), 3, &[0; 64])).unwrap(),
            sealer.seal_single(&Draft { lane: LaneId(4), ..draft(&address, 1, &[0; 64]) }).unwrap(),
            fresh.seal_single(&draft(&address, 1, &[0; 64])).unwrap(),
        ];
        let texts = Vec::from_iter(sealed.iter().map(|it| &seal_of(it)[TAG_BYTES..]));
        for (i, text) in texts.iter().enumerate() {
            assert!(texts[..i].iter().all(|other| other[..16] != text[..16]), "{i}");
        }
    }

    #[test]
    fn a_refused_draft_uses_no_sequence() {
        let address = address("a");
        let mut sealer = sealer();
        let refused =
            sealer.seal_single(&Draft { headers: &[header("", b"")], ..draft(&address, 1, b"") });
        assert_eq!(refused, Err(SealError::Content(ContentError::EmptyHeaderName)));
        assert!(sealer.seal_single(&draft(&address, 1, b"")).is_ok());
    }

    #[test]
    fn the_largest_messages_survive_a_round_trip() {
        let address = address("a");
        let body = vec![0x42; PLAINTEXT_BYTES_MAX];
        let headers: Vec<UserHeader> =
            (10..42).map(|i| header(&format!("h{i}"), &[1; 253])).collect();
        let mut sealer = sealer();
        for draft in [
            Draft { key: Some(&[7; KEY_BYTES_MAX]), ..draft(&address, 1, &body) },
            Draft { headers: &headers, ..draft(&address, 2, &body[USER_HEADERS_BYTES_MAX..]) },
        ] {
            let opened = opener().open(&sealer.seal_single(&draft).unwrap()).unwrap();
            assert_eq!(opened.body, draft.body);
            assert_eq!(opened.key.as_deref(), draft.key);
            assert_eq!(opened.headers, draft.headers);
        }
    }

    #[test]
    fn an_opener_distinguishes_sessions_that_differ_in_one_property() {
        let mut opener = opener();
        for (to, producer, epoch, salt) in
            [("a", 7, 1, 1), ("b", 7, 1, 1), ("a", 8, 1, 1), ("a", 7, 2, 1), ("a", 7, 1, 2)]
        {
            let mut sealer =
                Sealer::new(&keys(), ProducerId(producer), ProducerEpoch(epoch), Salt([salt; 32]));
            let sealed = sealer.seal_single(&draft(&address(to), 1, b"body")).unwrap();
            assert_eq!(&opener.open(&sealed).unwrap().body[..], b"body");
        }
        assert_eq!(opener.sessions.len(), 5);
    }

    #[test]
    fn forged_sessions_cannot_evict_cached_keys() {
        let sealed = sealer().seal_single(&draft(&address("a"), 1, b"body")).unwrap();
        let mut opener = opener();
        for salt in 0..=255 {
            let head = Head { salt: Salt([salt; 32]), ..(**sealed.head()).clone() };
            let forged = Batch::new(head.into(), sealed.bytes().clone()).unwrap();
            assert_eq!(opener.open(&forged).is_ok(), salt == SALT.0[0]);
        }
        assert_eq!(opener.sessions.len(), 1);
    }

    #[test]
    fn debug_output_hides_keys_and_content() {
        let mut sealer = sealer();
        let mut opener = opener();
        let headers = [header("canary", b"canary")];
        let sealed = sealer
            .seal_single(&Draft { headers: &headers, ..draft(&address("a"), 1, b"canary") })
            .unwrap();
        let opened = opener.open(&sealed).unwrap();
        let (producer, epoch) = (ProducerId(7), ProducerEpoch(1));
        let session = Session { producer, epoch, salt: SALT, renewal: KeyRenewal(0) };
        let keyring = ClusterKeys::sample(0xa0);
        let (_, address_key) = keys().for_sealing(&address("a"), None).unwrap();
        let session_key = crate::derive::session_secret(&address_key, "a", &session);
        let printed =
            format!("{sealer:?} {opener:?} {opened:?} {headers:?} {keyring:?} {address_key:?}");
        let secrets: [&[u8]; 7] = [
            &[0xa0; 32],
            &[0xa1; 32],
            &[0xa2; 32],
            &[0xa3; 32],
            address_key.bytes(),
            session_key.bytes(),
            b"canary",
        ];
        for secret in secrets {
            let hex = base16ct::lower::encode_string(&secret[..4]);
            let list: String = secret[..4].iter().map(|byte| format!("{byte}, ")).collect();
            for shape in [hex, list, secret.escape_ascii().to_string()] {
                assert!(!printed.to_lowercase().contains(&shape), "{shape} in {printed}");
            }
        }
    }

    fn user_headers() -> impl Strategy<Value = Vec<UserHeader>> {
        let values = proptest::collection::btree_map(
            ".{1,20}",
            proptest::collection::vec(any::<u8>(), 0..80),
            0..8,
        );
        values.prop_map(|map| map.iter().map(|(name, value)| header(name, value)).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_message_survives_a_round_trip(
            name in "[a-z0-9]{1,60}(\\.[A-Za-z0-9-]{1,60}){0,2}",
            lane: u32,
            sequence in 1..=SEQUENCE_MAX,
            key in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..=256)),
            headers in user_headers(),
            body in prop_oneof![proptest::collection::vec(any::<u8>(), 0..3000), proptest::collection::vec(0..3_u8, 0..3000)],
            published_at in 0..1_u64 << 48,
            trace: Option<[u8; 25]>,
            compress: bool,
            dedup_key in proptest::option::of(proptest::collection::vec(any::<u8>(), 1..=256)),
            producer: u128,
            epoch: u64,
            salt: [u8; 32],
        ) {
            let address = address(&name);
            let mut sealer = Sealer::new(&keys(), ProducerId(producer), ProducerEpoch(epoch), Salt(salt));
            let sealed = sealer.seal_single(&Draft {
                address: &address,
                lane: LaneId(lane),
                sequence: Sequence(sequence),
                key: key.as_deref(),
                headers: &headers,
                origin: None,
                body: &body,
                published_at: WallTime(published_at),
                trace,
                compress,
                dedup_key: dedup_key.as_deref(), options: Default::default()}).unwrap();
            let sealed = Batch::from_bytes(sealed.to_bytes()).unwrap();
            let header = sealed.first();
            prop_assert_eq!(&sealed.lane().address, &address);
            prop_assert_eq!(header.published_at(), WallTime(published_at));
            prop_assert_eq!(header.trace(), trace);
            prop_assert_eq!(header.key_hash(), sealer.hashes(&address, key.as_deref(), None).unwrap().0);
            let opened = opener().open(&sealed).unwrap();
            prop_assert_eq!(opened.key.as_deref(), key.as_deref());
            prop_assert_eq!(opened.headers, headers);
            prop_assert_eq!(opened.body, body);
        }
    }
}
