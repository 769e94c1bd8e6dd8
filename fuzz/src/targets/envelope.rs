//! Encrypted messages: compares the product's decryption with a second implementation. That one was
//! written for this purpose from docs/design/sealing.md, with another library.

use std::sync::LazyLock;

use aes_gcm::{
    Aes256Gcm, KeyInit,
    aead::{Aead, Payload},
};
use hkdf::Hkdf;
use hmac::{Hmac, Mac};
use sha2::Sha256;
use swarmmq_protocol::{
    codec::Field,
    envelope::{self, Batch},
    id::{Address, LaneId, ProducerEpoch, ProducerId, Salt, Sequence},
    mac::MacKey,
    time::WallTime,
};
use swarmmq_seal::{ClusterKeys, Draft, Opener, Sealer, UserHeader};

use super::{Mark, magnitude};
use crate::rng::Rng;

/// Root's keys in a new cluster, and two of the secrets behind them.
struct Keys {
    own: swarmmq_seal::Keys,
    master: [u8; 32],
    admission: [u8; 32],
}

fn keys() -> &'static Keys {
    static KEYS: LazyLock<Keys> = LazyLock::new(|| Keys {
        own: ClusterKeys::sample(1).keys(),
        master: [1; 32],
        admission: [3; 32],
    });
    &KEYS
}

/// Batches of one, two and three messages. The first byte is odd if the seals are corrected after
/// mutation; its other bits say where the batch is cut.
pub(super) fn messages() -> Vec<Vec<u8>> {
    let keys = keys();
    let mut sealer = Sealer::new(&keys.own, ProducerId(7), ProducerEpoch(1), Salt([5; 32]));
    let address = Address::parse("orders.eu").expect("an address");
    let headers = [UserHeader { name: "kind".into(), value: bytes::Bytes::from_static(b"test") }];
    let (mut rng, mut rows, mut seeds) = (Rng::new(1), bytes::BytesMut::new(), Vec::new());
    for sequence in 1..=3 {
        let (body, is_plain) = (Vec::from_iter((0..20).map(|_| rng.next() as u8)), sequence != 2);
        let draft = Draft {
            address: &address,
            lane: LaneId(3),
            sequence: Sequence(sequence),
            key: (!is_plain).then_some(b"customer"),
            headers: if is_plain { &[] } else { &headers },
            origin: None,
            body: &body,
            published_at: WallTime(1_000),
            trace: (!is_plain).then_some([1; 25]),
            compress: false,
            dedup_key: None,
            options: Default::default(),
        };
        let head = sealer.seal(&draft, &mut rows).expect("a good draft");
        let batch = Batch::new(head, rows.clone().freeze()).expect("it was sealed").to_bytes();
        seeds.extend((0..4).map(|mode| [&[mode], &batch[..]].concat()));
    }
    seeds
}

/// HMAC-SHA256 of the second library.
fn hmac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let mut mac =
        <Hmac<Sha256> as KeyInit>::new_from_slice(key).expect("HMAC accepts keys of any length");
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().into()
}

/// Where the parts of a row are: its start, its tag and its end.
type RowLayout = (usize, usize, usize);

/// The length of the head and the rows, if they fill `bytes` exactly.
fn layout(bytes: &[u8]) -> Option<(usize, Vec<RowLayout>)> {
    let head = 75 + usize::from(*bytes.get(74)?);
    let mut at = head + bytes.get(head..)?.iter().position(|byte| *byte < 0x80)? + 1;
    let mut rows = Vec::new();
    while at < bytes.len() {
        let first = u32::from_be_bytes(*bytes[at..].first_chunk()?) as usize;
        let (flags, end) = (first >> 28, at + (first & 0x0fff_ffff));
        let mut tag = at + 16 + 16 * (flags & 1) + 16 * (flags >> 1 & 1) + 25 * (flags >> 2 & 1);
        if flags & 8 != 0 {
            tag += 1 + usize::from(*bytes.get(tag)?);
        }
        if tag + 16 > end || end > bytes.len() {
            return None;
        }
        rows.push((std::mem::replace(&mut at, end), tag, end));
    }
    Some((head, rows))
}

fn hkdf(salt: &[u8], secret: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let mut key = [0; 32];
    Hkdf::<Sha256>::new(Some(salt), secret).expand(&info.concat(), &mut key).expect("32 bytes");
    key
}

fn session_cipher(keys: &Keys, head: &[u8]) -> Aes256Gcm {
    let epoch = hkdf(b"swarmmq/epoch/v1", &keys.master, &[&head[30..38], b"root"]);
    let segments = head[75..].split(|byte| *byte == b'.');
    let address_key = segments.fold(epoch, |key, it| hkdf(b"swarmmq/segment/v1", &key, &[it]));
    let info = [b"swarmmq/session/v1", &head[74..], &head[2..26], &head[38..42]];
    Aes256Gcm::new_from_slice(&hkdf(&head[42..74], &address_key, &info)).expect("32 bytes")
}

/// Nonce and associated data of a row.
fn inputs(bytes: &[u8], head: usize, (start, tag, _): RowLayout) -> ([u8; 12], Vec<u8>) {
    let nonce = [&bytes[26..30], &[0, 0], &bytes[start + 4..start + 10]].concat();
    (nonce.try_into().expect("12 bytes"), [&bytes[..head], &bytes[start..tag]].concat())
}

/// Decrypts each row exactly as the documentation says. `None`: its seal does not hold.
fn reference_decrypt(keys: &Keys, bytes: &[u8]) -> Vec<Option<Vec<u8>>> {
    let (head, rows) = layout(bytes).expect("the second implementation sees the same parts");
    let cipher = session_cipher(keys, &bytes[..head]);
    let decrypt = |row @ (_, tag, end): RowLayout| {
        let (nonce, aad) = inputs(bytes, head, row);
        let msg = [&bytes[tag + 16..end], &bytes[tag..tag + 16]].concat();
        let plain = cipher.decrypt(&nonce.into(), Payload { msg: &msg, aad: &aad }).ok();
        plain.filter(|_| {
            // A reply needs the private key of its salt, which no mutation finds.
            !bytes[75..head].starts_with(b"_reply.")
                && keys.own.sealing_key().is_some_and(|id| bytes[30..38] == id.0.to_be_bytes())
        })
    };
    rows.into_iter().map(decrypt).collect()
}

fn reference_mac(keys: &Keys, bytes: &[u8]) -> [u8; 32] {
    let (head, rows) = layout(bytes).expect("the second implementation sees the same parts");
    let covered = rows.into_iter().map(|(start, tag, _)| &bytes[start..tag + 16]);
    hmac(
        &keys.admission,
        &Vec::from_iter([b"swarmmq/batch/v1", &bytes[..head]].into_iter().chain(covered)),
    )
}

/// Makes the seals valid for the present content, as an attacker with the keys could. The bytes in
/// place of each ciphertext are used as plaintext.
fn seal_again(keys: &Keys, bytes: &mut [u8]) {
    let Some((head, rows)) = layout(bytes) else { return };
    let cipher = session_cipher(keys, &bytes[..head]);
    for row @ (_, tag, end) in rows {
        let (nonce, aad) = inputs(bytes, head, row);
        let payload = Payload { msg: &bytes[tag + 16..end], aad: &aad };
        let mut sealed = cipher.encrypt(&nonce.into(), payload).expect("it is short");
        sealed.rotate_right(16);
        bytes[tag..end].copy_from_slice(&sealed);
    }
}

/// Cuts any batch in two, and decrypts both parts. The second implementation must have the same
/// MACs for them, and must decrypt what the product decrypts, with the same result.
pub(super) fn open(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let Some((mode, bytes)) = input.split_first() else { return mark.done() };
    let (keys, mut bytes) = (keys(), bytes.to_vec());
    if mode & 1 == 1 {
        seal_again(keys, &mut bytes);
    }
    let mut batch = match Batch::from_bytes(bytes.clone().into()) {
        Ok(batch) => batch,
        Err(error) => {
            mark.error(&error);
            return mark.done();
        }
    };
    let mut plaintexts = reference_decrypt(keys, &bytes).into_iter();
    let rest = batch.split_off(1 + u32::from(mode >> 1));
    for part in [batch].into_iter().chain(rest) {
        let mac = envelope::admission_mac(&MacKey::new(keys.admission), part.head(), part.bytes());
        assert_eq!(mac, reference_mac(keys, &part.to_bytes()), "the MAC");
        let (expected, mut opened) =
            (Vec::from_iter(plaintexts.by_ref().take(part.count() as usize)), Vec::new());
        let result = Opener::new(&keys.own).open_all(&part.lane().address, &part, &mut opened);
        for (opened, plain) in opened.iter().zip(&expected) {
            let plain = plain.as_ref().expect("the second implementation decrypts it too");
            let is_compressed = plain[0] & 2 != 0;
            assert!(is_compressed || plain.ends_with(&opened.body), "both have the same plaintext");
            mark.note((opened.key.is_some(), opened.headers.len(), magnitude(opened.body.len())));
        }
        if let Err(error) = result {
            let is_sealed = expected[opened.len()].is_some();
            assert!(
                !is_sealed || error != swarmmq_seal::OpenError::Forged,
                "a good seal is refused"
            );
            mark.error(&error);
        }
    }
    mark.done()
}
