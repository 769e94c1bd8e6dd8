//! Searches for repeated nonces. The test logs (derived key, nonce) of every encrypted message over
//! restarts, crashes, copied keyrings, rotations and key renewals. A single repetition would break
//! AES-GCM.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ring::rand::{SecureRandom, SystemRandom};
use swarmmq_protocol::{
    envelope::{Batch, Head, nonce},
    id::{Address, KeyId, LaneId, ProducerEpoch, ProducerId, Salt, Sequence},
    limits::TAG_BYTES,
    time::WallTime,
};

use crate::{
    ClientKeyring, Draft, KeyLimits, OpenError, Opener, SealError, Sealer,
    derive::{Secret, Session, address_key, session_secret},
};

const ADDRESSES: [&str; 3] = ["shop.orders", "shop.returns", "a"];

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}

fn fill(out: &mut [u8]) {
    SystemRandom::new().fill(out).expect("the operating system gives random bytes");
}

fn draft<'a>(address: &'a Address, place: (u32, u64), now: u64, body: &'a [u8]) -> Draft<'a> {
    Draft {
        address,
        lane: LaneId(place.0),
        sequence: Sequence(place.1),
        key: None,
        headers: &[],
        body,
        published_at: WallTime(now),
        trace: None,
        compress: false,
        dedup_key: None,
        options: Default::default(),
    }
}

fn session_of(sealed: &Batch) -> Session {
    let Head { ref lane, renewal, salt, .. } = **sealed.head();
    Session { producer: lane.producer, epoch: lane.epoch, salt, renewal }
}

/// Values of all encrypted messages that must not repeat.
#[derive(Default)]
struct Log {
    used: BTreeSet<([u8; 32], [u8; 12])>,
    ciphertexts: BTreeSet<Vec<u8>>,
    session_keys: BTreeMap<[u8; 32], u64>,
    repeats: u64,
}

impl Log {
    /// Records the derived key and the nonce. Computes them from the clear header alone, as a
    /// receiver does.
    fn note(&mut self, keyring: &ClientKeyring, sealed: &Batch) {
        let (Head { lane, key_id, .. }, row) = (&**sealed.head(), sealed.first());
        let payload_key = keyring.payload_key(*key_id).expect("it sealed just now");
        let address = lane.address.as_str();
        let secret =
            session_secret(&address_key(payload_key, address), address, &session_of(sealed));
        *self.session_keys.entry(*secret.bytes()).or_default() += 1;
        let nonce = nonce(lane.id, row.sequence());
        self.repeats += u64::from(!self.used.insert((*secret.bytes(), nonce)));
        // All bodies are equal, so a repeated ciphertext shows a repeated key and nonce.
        let text = row.bytes()[row.header().len() + TAG_BYTES..].to_vec();
        self.repeats += u64::from(!self.ciphertexts.insert(text));
    }
}

#[test]
fn no_nonce_repeats_in_a_thousand_restarts_clones_crashes_and_rotations() {
    const EPOCH_RUNS: u64 = 1_000;
    const BODY: [u8; 48] = [0x42; 48];
    let limits = KeyLimits { messages: 5, bytes: 1 << 11, age: Duration::from_secs(60) };
    let addresses = ADDRESSES.map(|text| Address::parse(text).unwrap());
    let mut keyring = ClientKeyring::generate(WallTime(1), &mut fill).unwrap();
    let mut log = Log::default();
    let mut sealed_messages = 0_u64;
    for epoch_run in 0..EPOCH_RUNS {
        let mut now = 1_000 + epoch_run * 1_000;
        if epoch_run % 50 == 49 {
            // The new key becomes active while sessions are running.
            keyring = keyring.rotated(WallTime(now), WallTime(now + 500), &mut fill).unwrap().0;
        }
        // Every second session belongs to the same named producer, and several of them share an
        // epoch. Every fifth session has a clone with the same keyring, name and epoch, which
        // starts with the same sequence.
        let (producer, epoch) = match epoch_run % 2 {
            0 => (ProducerId(u128::from_be_bytes(random())), ProducerEpoch(1)),
            _ => (ProducerId(77), ProducerEpoch(epoch_run / 10)),
        };
        let copies = if epoch_run % 5 == 0 { 2 } else { 1 };
        for copy in 0..copies {
            let mut own = if copy == 0 {
                keyring.clone()
            } else {
                ClientKeyring::parse(&keyring.to_text()).unwrap()
            };
            let mut sealer = Sealer::new(&own, producer, epoch, Salt(random())).with_limits(limits);
            let mut next = [1_u64; 3];
            // A crash ends the session after a random number of messages.
            let length = u64::from(random::<1>()[0]) % 40;
            for n in 0..length {
                let lane = (n % 3) as usize;
                let address = &addresses[random::<1>()[0] as usize % addresses.len()];
                let one = draft(address, (lane as u32, next[lane]), now, &BODY);
                let sealed = sealer.seal_single(&one).unwrap();
                log.note(&own, &sealed);
                sealed_messages += 1;
                // Encrypting again under the same sequence is refused, whatever happened to the
                // first message.
                assert!(matches!(sealer.seal_single(&one), Err(SealError::SequenceSpent { .. })));
                next[lane] += 1;
                now += 37;
                if n == 20 {
                    // The session gets a new keyring while it runs, and later the old one again.
                    own = own
                        .rotated(WallTime(now), WallTime(now + 1_000), &mut fill)
                        .unwrap_or((own, KeyId(0)))
                        .0;
                    sealer.take_keyring(&own);
                }
                if n == 30 {
                    own = keyring.clone();
                    sealer.take_keyring(&own);
                }
                if n == 33 {
                    // The clock is set back.
                    now = now.saturating_sub(5_000);
                }
            }
        }
    }
    assert_eq!(log.repeats, 0, "{sealed_messages} messages");
    assert_eq!(log.used.len() as u64, sealed_messages);
    assert!(sealed_messages > 15_000, "{sealed_messages}");
    let most = log.session_keys.values().max().copied();
    assert_eq!(most, Some(limits.messages), "a key serves as long as it may and no longer");
    // Writes to stderr directly, because the test harness hides the output of tests that pass.
    let line = format!(
        "nonce hunt: {sealed_messages} messages, {} session keys, 0 repeats\n",
        log.session_keys.len()
    );
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
}

#[test]
fn the_search_detects_a_repeated_nonce() {
    let keyring = ClientKeyring::generate(WallTime(1), &mut fill).unwrap();
    let address = Address::parse("a").unwrap();
    let mut log = Log::default();
    for _ in 0..2 {
        // Two sessions with the same salt, which callers must never create.
        let mut sealer = Sealer::new(&keyring, ProducerId(1), ProducerEpoch(1), Salt([7; 32]));
        log.note(&keyring, &sealer.seal_single(&draft(&address, (0, 1), 5, b"body")).unwrap());
    }
    assert_eq!(log.repeats, 2, "the nonce, and with it the ciphertext");
}

/// Keys that a broken program could use by mistake.
#[test]
fn zero_swapped_and_wrong_keys_are_refused() {
    let keyring = ClientKeyring::generate(WallTime(1), &mut fill).unwrap();
    let keyring = keyring.rotated(WallTime(2), WallTime(2), &mut fill).unwrap().0;
    let address = Address::parse("a").unwrap();
    let mut sealer = Sealer::new(&keyring, ProducerId(1), ProducerEpoch(1), Salt(random()));
    let sealed = sealer.seal_single(&draft(&address, (0, 1), 5, b"body")).unwrap();
    assert_eq!(sealed.head().key_id, KeyId(2));
    assert!(Opener::new(&keyring).open(&sealed).is_ok());

    let text = keyring.to_text();
    let key = |id: u32| {
        let from = text.find(&format!("id = {id}\n")).unwrap();
        text[from..].lines().find_map(|line| line.strip_prefix("key = ")).unwrap().to_owned()
    };
    let zero = text.replace(&key(2), &format!("\"{}\"", "0".repeat(64)));
    assert!(ClientKeyring::parse(&zero).is_err(), "no keyring has a key of zeros");
    let swapped = text.replace(&key(1), "ONE").replace(&key(2), &key(1)).replace("ONE", &key(2));
    let swapped = ClientKeyring::parse(&swapped).unwrap();
    assert_eq!(Opener::new(&swapped).open(&sealed), Err(OpenError::Forged));
    let wrong =
        ClientKeyring::parse(&text.replace(&key(2), &format!("\"{}\"", "5a".repeat(32)))).unwrap();
    assert_eq!(Opener::new(&wrong).open(&sealed), Err(OpenError::Forged));
    let retired = keyring.retired(WallTime(5), KeyId(1)).unwrap();
    assert!(Opener::new(&retired).open(&sealed).is_ok());

    // Even an all-zero payload key gives no all-zero session key, because the derivation is in
    // between.
    let session = session_of(&sealed);
    let nothing = Secret::filled(|_| ());
    let of_nothing = session_secret(&address_key(&nothing, "a"), "a", &session);
    assert!(!of_nothing.is_zero());
}

#[test]
fn a_session_changes_its_key_and_keeps_its_sequences() {
    let address = Address::parse("a").unwrap();
    let first = ClientKeyring::generate(WallTime(1), &mut fill).unwrap();
    let limits = KeyLimits { messages: 3, bytes: 1 << 20, age: Duration::from_secs(3600) };
    let mut sealer =
        Sealer::new(&first, ProducerId(1), ProducerEpoch(1), Salt(random())).with_limits(limits);
    let second = first.rotated(WallTime(1_000), WallTime(9_000), &mut fill).unwrap().0;
    let mut opener = Opener::new(&second);
    let mut sequence = 0;
    let mut seal = |sealer: &mut Sealer, now: u64, body: &[u8]| {
        sequence += 1;
        let sealed = sealer.seal_single(&draft(&address, (0, sequence), now, body)).unwrap();
        assert_eq!(
            (sealed.id().sequence, sealed.id().producer),
            (Sequence(sequence), ProducerId(1))
        );
        assert_eq!(&opener.open(&sealed).unwrap().body[..], body);
        (sealed.head().key_id.0, sealed.head().renewal.0)
    };
    let of_messages: Vec<_> = (0..7).map(|_| seal(&mut sealer, 2_000, b"x")).collect();
    assert_eq!(of_messages, [(1, 0), (1, 0), (1, 0), (1, 1), (1, 1), (1, 1), (1, 2)], "three each");

    assert_eq!(seal(&mut sealer, 9_500, b"x"), (1, 2), "it has not heard of another key");
    sealer.take_keyring(&second);
    assert_eq!(seal(&mut sealer, 8_000, b"x"), (1, 2), "which waits");
    assert_eq!(seal(&mut sealer, 9_000, b"x"), (2, 3), "and is active");
    assert_eq!(seal(&mut sealer, 8_000, b"x"), (2, 3), "and stays so when a clock is set back");

    sealer.take_keyring(&second.clone());
    assert_eq!(seal(&mut sealer, 9_001, b"x"), (2, 3), "the same key is no reason for a new one");
    assert_eq!(seal(&mut sealer, 9_000 + 3_600_000, b"x"), (2, 4), "three, once more");
    assert_eq!(seal(&mut sealer, 9_000 + 7_200_000, b"x"), (2, 5), "an hour");
    assert_eq!(
        seal(&mut sealer, 9_000 + 7_200_001, &[7; (1 << 20) - 200]),
        (2, 6),
        "a MiB does not fit any more"
    );

    // Another key with the same number: the sealer must not use the removed key any more.
    let other = first.rotated(WallTime(1_000), WallTime(9_000), &mut fill).unwrap().0;
    sealer.take_keyring(&other);
    let sealed = sealer.seal_single(&draft(&address, (0, 99), 9_000 + 7_200_002, b"x")).unwrap();
    assert_eq!((sealed.head().key_id.0, sealed.head().renewal.0), (2, 7));
    assert_eq!(Opener::new(&second).open(&sealed), Err(OpenError::Forged));
    assert!(Opener::new(&other).open(&sealed).is_ok());
}

#[test]
fn an_opener_uses_added_keys_and_drops_removed_ones() {
    let address = Address::parse("a").unwrap();
    let first = ClientKeyring::generate(WallTime(1), &mut fill).unwrap();
    let second = first.rotated(WallTime(2), WallTime(2), &mut fill).unwrap().0;
    let seal = |keyring: &ClientKeyring| {
        let mut sealer = Sealer::new(keyring, ProducerId(1), ProducerEpoch(1), Salt(random()));
        sealer.seal_single(&draft(&address, (0, 1), 5, b"body")).unwrap()
    };
    let (old, new) = (seal(&first), seal(&second));
    let mut opener = Opener::new(&first);
    assert!(opener.open(&old).is_ok());
    assert_eq!(opener.open(&new), Err(OpenError::UnknownKey(KeyId(2))));
    opener.take_keyring(&second);
    assert!(opener.open(&new).is_ok() && opener.open(&old).is_ok());
    opener.take_keyring(&second.retired(WallTime(5), KeyId(1)).unwrap());
    assert!(opener.open(&new).is_ok());
    assert_eq!(
        opener.open(&old),
        Err(OpenError::UnknownKey(KeyId(1))),
        "though its session key was at hand"
    );
}
