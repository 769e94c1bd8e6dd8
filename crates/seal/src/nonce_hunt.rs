//! Searches for repeated nonces. The test logs (derived key, nonce) of every encrypted message over
//! restarts, crashes, copied keyrings, rotations and key renewals. A single repetition would break
//! AES-GCM.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{
    envelope::{Batch, Head, nonce},
    id::{Address, LaneId, ProducerEpoch, ProducerId, Salt, Sequence},
    limits::TAG_BYTES,
    time::WallTime,
};

use crate::{
    Draft, KeyLimits, Keys, OpenError, Opener, SealError, Sealer,
    derive::{Session, session_secret},
    master_key::tests::{Cluster, fill},
    wrap::draw,
};

const ADDRESSES: [&str; 3] = ["shop.orders", "shop.returns", "a"];

fn random<const N: usize>() -> [u8; N] {
    draw(&mut fill)
}

fn draft<'a>(address: &'a Address, place: (u32, u64), now: u64, body: &'a [u8]) -> Draft<'a> {
    Draft {
        address,
        lane: LaneId(place.0),
        sequence: Sequence(place.1),
        key: None,
        headers: &[],
        origin: None,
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
    fn note(&mut self, keys: &Keys, sealed: &Batch) {
        let (Head { lane, key_id, salt, .. }, row) = (&**sealed.head(), sealed.first());
        let address_key =
            keys.for_opening(*key_id, &lane.address, salt).expect("it sealed just now");
        let secret = session_secret(&address_key, lane.address.as_str(), &session_of(sealed));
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
    let mut cluster = Cluster::with(&[]);
    let (mut keys, mut next_keys) = (cluster.rotate(), cluster.rotate());
    let mut log = Log::default();
    let mut sealed_messages = 0_u64;
    for epoch_run in 0..EPOCH_RUNS {
        let mut now = 1_000 + epoch_run * 1_000;
        if epoch_run % 50 == 49 {
            (keys, next_keys) = (next_keys, cluster.rotate());
        }
        // Every second session belongs to the same named producer, and several of them share an
        // epoch. Every fifth session has a clone with the same keyring, name and epoch, which
        // starts with the same sequence.
        let (producer, epoch) = match epoch_run % 2 {
            0 => (ProducerId(u128::from_be_bytes(random())), ProducerEpoch(1)),
            _ => (ProducerId(77), ProducerEpoch(epoch_run / 10)),
        };
        let copies = if epoch_run % 5 == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let mut own = &keys;
            let mut sealer = Sealer::new(own, producer, epoch, Salt(random())).with_limits(limits);
            let mut next = [1_u64; 3];
            // A crash ends the session after a random number of messages.
            let length = u64::from(random::<1>()[0]) % 40;
            for n in 0..length {
                let lane = (n % 3) as usize;
                let address = &addresses[random::<1>()[0] as usize % addresses.len()];
                let one = draft(address, (lane as u32, next[lane]), now, &BODY);
                let sealed = sealer.seal_single(&one).unwrap();
                log.note(own, &sealed);
                sealed_messages += 1;
                // Encrypting again under the same sequence is refused, whatever happened to the
                // first message.
                assert!(matches!(sealer.seal_single(&one), Err(SealError::SequenceSpent { .. })));
                next[lane] += 1;
                now += 37;
                if n == 20 {
                    // The session gets new keys while it runs, and later the old ones again.
                    own = &next_keys;
                    sealer.take_keys(own);
                }
                if n == 30 {
                    own = &keys;
                    sealer.take_keys(own);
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
    let keys = Cluster::with(&[]).rotate();
    let address = Address::parse("a").unwrap();
    let mut log = Log::default();
    for _ in 0..2 {
        // Two sessions with the same salt, which callers must never create.
        let mut sealer = Sealer::new(&keys, ProducerId(1), ProducerEpoch(1), Salt([7; 32]));
        log.note(&keys, &sealer.seal_single(&draft(&address, (0, 1), 5, b"body")).unwrap());
    }
    assert_eq!(log.repeats, 2, "the nonce, and with it the ciphertext");
}

#[test]
fn a_session_changes_its_key_and_keeps_its_sequences() {
    let (address, mut cluster) = (Address::parse("a").unwrap(), Cluster::with(&[]));
    let (first, second) = (cluster.rotate(), cluster.rotate());
    let limits = KeyLimits { messages: 3, bytes: 1 << 20, age: Duration::from_hours(1) };
    let mut sealer =
        Sealer::new(&first, ProducerId(1), ProducerEpoch(1), Salt(random())).with_limits(limits);
    let (mut opener, mut sequence) = (Opener::new(&second), 0);
    let mut seal = |sealer: &mut Sealer, now: u64, body: &[u8]| {
        sequence += 1;
        let sealed = sealer.seal_single(&draft(&address, (0, sequence), now, body)).unwrap();
        assert_eq!(
            (sealed.id().sequence, sealed.id().producer),
            (Sequence(sequence), ProducerId(1))
        );
        assert_eq!(&opener.open(&sealed).unwrap().body[..], body);
        (sealed.head().key_id.version(), sealed.head().renewal.0)
    };
    let of_messages: Vec<_> = (0..7).map(|_| seal(&mut sealer, 2_000, b"x")).collect();
    assert_eq!(of_messages, [(3, 0), (3, 0), (3, 0), (3, 1), (3, 1), (3, 1), (3, 2)], "three each");
    sealer.take_keys(&second);
    assert_eq!(seal(&mut sealer, 9_000, b"x"), (4, 3), "the next message has the new epoch");
    assert_eq!(seal(&mut sealer, 8_000, b"x"), (4, 3), "a clock was set back");
    assert_eq!(seal(&mut sealer, 3_609_000, b"x"), (4, 4), "an hour");
    assert_eq!(seal(&mut sealer, 3_609_001, &[7; (1 << 20) - 200]), (4, 5), "a MiB does not fit");
}

#[test]
fn an_opener_uses_added_keys_and_drops_removed_ones() {
    let (address, mut cluster) = (Address::parse("a").unwrap(), Cluster::with(&[]));
    let (first, second) = (cluster.rotate(), cluster.rotate());
    let [old, new] = [&first, &second].map(|keys| {
        let mut sealer = Sealer::new(keys, ProducerId(1), ProducerEpoch(1), Salt(random()));
        sealer.seal_single(&draft(&address, (0, 1), 5, b"body")).unwrap()
    });
    let mut opener = Opener::new(&second);
    assert!(opener.open(&new).is_ok() && opener.open(&old).is_ok());
    opener.take_keys(&first);
    assert!(opener.open(&old).is_ok());
    let unknown = Err(OpenError::UnknownKey(new.head().key_id));
    assert_eq!(opener.open(&new), unknown, "though its session key was at hand");
}
