//! Compares every step of encryption with test vectors of a second implementation
//! (`testdata/README.md`).

use base16ct::lower::encode_string as hex;
use serde::Deserialize;
use swarmmq_protocol::{
    codec::Reader,
    envelope::{self, Batch, Head},
    id::{
        Address, KeyHash, KeyId, KeyRenewal, LaneId, ProducerEpoch, ProducerId, Salt, Sequence,
        ShardId,
    },
    limits::SHARDS_MAX,
    mac::{pinned_shard, ring},
    shard_set::ShardSet,
    time::WallTime,
};

use crate::{
    ClientKeyring, Draft, Keys, MasterKey, Opener, Sealer, UserHeader,
    derive::{Session, session_secret},
    plaintext::Origin,
};

#[derive(Deserialize)]
struct Vectors {
    admission_key: String,
    master_key: String,
    master_public_key: String,
    private_key: String,
    shard_counts: Vec<u32>,
    case: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    address: String,
    lane: u32,
    key_id: String,
    #[serde(default)]
    renewal: u32,
    keys: String,
    producer: String,
    epoch: String,
    sequence: String,
    salt: String,
    published_at_ms: String,
    key: Option<String>,
    trace: Option<String>,
    headers: Vec<(String, String)>,
    origin: Option<String>,
    body: String,
    address_key: String,
    session_key: String,
    nonce: String,
    key_hash: String,
    head: String,
    header: String,
    plaintext: String,
    tag: String,
    ciphertext: String,
    mac: String,
    ring_by_address: Vec<u32>,
    ring_by_key: Vec<u32>,
    dedup_key: Option<String>,
    dedup_hash: Option<String>,
    #[serde(default)]
    ring_by_dedup: Vec<u32>,
    /// Whether the body is compressed. LZ4 has many valid outputs, so such a message is only
    /// decrypted, not encrypted.
    #[serde(default)]
    compressed: bool,
}

impl Case {
    fn keys(&self, Vectors { admission_key, master_key, private_key, .. }: &Vectors) -> Keys {
        let master = MasterKey::parse(master_key).unwrap().public();
        let keyring = ClientKeyring::parse(&format!(
            "version = 1\nprincipal = \"till\"\nprivate_key = \"{private_key}\"\n\
             master_public_key = \"{master}\"\nadmission_key = \"{admission_key}\"\n"
        ));
        Keys::none(&keyring.unwrap()).next(unhex(&self.keys).into()).expect("the keys open")
    }

    fn origin(&self) -> Option<Origin> {
        let mut reader = Reader::new(bytes::Bytes::from(unhex(self.origin.as_ref()?)));
        Some(Origin::read(&mut reader).unwrap())
    }

    fn row(&self) -> String {
        format!("{}{}{}", self.header, self.tag, self.ciphertext)
    }

    fn session(&self) -> Session {
        Session {
            producer: ProducerId(u128::from_be_bytes(array(&self.producer))),
            epoch: ProducerEpoch(u64::from_be_bytes(array(&self.epoch))),
            salt: Salt(array(&self.salt)),
            renewal: KeyRenewal(self.renewal),
        }
    }
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    base16ct::mixed::decode_vec(text).expect("hex digits")
}

pub(crate) fn array<const N: usize>(text: &str) -> [u8; N] {
    unhex(text).try_into().expect("the field has its width")
}

fn vectors() -> Vectors {
    let vectors: Vectors = toml::from_str(include_str!("../testdata/envelope.toml")).unwrap();
    assert_eq!(vectors.case.len(), 17);
    let master = MasterKey::parse(&vectors.master_key).unwrap();
    assert_eq!(master.public().to_string(), vectors.master_public_key);
    vectors
}

#[test]
#[expect(clippy::too_many_lines, reason = "a test may be longer: each step needs the one before")]
fn every_step_matches_the_second_implementation() {
    let vectors = vectors();
    for case in vectors.case.iter().filter(|case| !case.compressed) {
        let name = &case.name;
        let keys = case.keys(&vectors);
        let session = case.session();
        let address = Address::parse(&case.address).unwrap();
        let (lane, sequence) =
            (LaneId(case.lane), Sequence(u64::from_be_bytes(array(&case.sequence))));

        let (_, address_key) = keys.for_sealing(&address, None).unwrap();
        assert_eq!(hex(address_key.bytes()), case.address_key, "{name}: address key");
        let session_key = session_secret(&address_key, &case.address, &session);
        assert_eq!(hex(session_key.bytes()), case.session_key, "{name}: session key");
        assert_eq!(hex(&envelope::nonce(lane, sequence)), case.nonce, "{name}: nonce");

        let mut sealer = Sealer::new(&keys, session.producer, session.epoch, session.salt);
        sealer.begin_at(session.renewal);
        let key = case.key.as_deref().map(unhex);
        let key_hash = sealer.hashes(&address, key.as_deref(), None).unwrap().0;
        assert_eq!(
            hex(&key_hash.map_or([0; 16], |KeyHash(bytes)| bytes)),
            case.key_hash,
            "{name}: key hash"
        );
        for (i, count) in vectors.shard_counts.iter().enumerate() {
            assert_eq!(
                ring(&address, None, *count).0,
                case.ring_by_address[i],
                "{name}: ring of {count}"
            );
            assert_eq!(
                ring(&address, key_hash.as_ref(), *count).0,
                case.ring_by_key[i],
                "{name}: ring of {count}"
            );
        }

        let dedup_key = case.dedup_key.as_deref().map(unhex);
        let dedup_hash = sealer.hashes(&address, None, dedup_key.as_deref()).unwrap().1;
        assert_eq!(
            dedup_hash.map(|hash| hex(&hash.0)),
            case.dedup_hash,
            "{name}: deduplication hash"
        );
        for (count, expected) in vectors.shard_counts.iter().zip(&case.ring_by_dedup) {
            let shard = match *count <= SHARDS_MAX {
                true => {
                    let shards = ShardSet::first(*count);
                    pinned_shard(&address, None, dedup_hash.as_ref(), &shards)
                }
                false => dedup_hash.map(|hash| ring(&address, Some(&KeyHash(hash.0)), *count)),
            };
            assert_eq!(shard, Some(ShardId(*expected)), "{name}: ring of {count}");
        }

        let headers: Vec<UserHeader> = case
            .headers
            .iter()
            .map(|(name, value)| UserHeader { name: name.clone(), value: unhex(value).into() })
            .collect();
        let body = unhex(&case.body);
        let trace = case.trace.as_deref().map(array);
        let sealed = sealer
            .seal_single(&Draft {
                address: &address,
                lane,
                sequence,
                key: key.as_deref(),
                headers: &headers,
                origin: case.origin().as_ref(),
                body: &body,
                published_at: WallTime(u64::from_be_bytes(array(&case.published_at_ms))),
                trace,
                compress: false,
                dedup_key: dedup_key.as_deref(),
                options: Default::default(),
            })
            .unwrap();
        let mut head = Vec::new();
        sealed.head().put(&mut head);
        assert_eq!(hex(&head), case.head, "{name}: head");
        assert_eq!(hex(sealed.first().header()), case.header, "{name}: header");
        assert_eq!(hex(sealed.bytes()), case.row(), "{name}: row");
        assert_eq!(case.ciphertext.len(), case.plaintext.len(), "{name}: plaintext length");
    }
}

#[test]
fn every_message_of_the_second_implementation_can_be_decrypted() {
    let vectors = vectors();
    for case in &vectors.case {
        let name = &case.name;
        let keys = case.keys(&vectors);
        let head = Head::read(&mut Reader::new(bytes::Bytes::from(unhex(&case.head)))).unwrap();
        let sealed = Batch::new(head.into(), unhex(&case.row()).into()).unwrap();
        let mac =
            envelope::admission_mac(&keys.keyring().admission_key(), sealed.head(), sealed.bytes());
        assert_eq!(hex(&mac), case.mac, "{name}");
        assert_eq!(sealed.head().key_id, KeyId(u64::from_be_bytes(array(&case.key_id))), "{name}");
        assert_eq!(sealed.lane().address.as_str(), case.address, "{name}");
        assert_eq!(sealed.head().renewal, KeyRenewal(case.renewal), "{name}");

        let opened = Opener::new(&keys).open(&sealed).unwrap();
        assert_eq!(opened.key.as_deref(), case.key.as_deref().map(unhex).as_deref(), "{name}");
        assert_eq!(&*opened.sender, "till", "{name}");
        assert_eq!(hex(&opened.body), case.body, "{name}");
        assert_eq!(opened.origin.map(|it| *it), case.origin(), "{name}");
        let headers: Vec<_> =
            opened.headers.iter().map(|header| (header.name.clone(), hex(&header.value))).collect();
        assert_eq!(headers, case.headers, "{name}");
    }
}
