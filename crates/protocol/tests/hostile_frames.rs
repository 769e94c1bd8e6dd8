//! Measures that hostile bytes cost a node at most their own size plus 64 KiB of memory.
//!
//! The measurements come from the Linux kernel: resident memory, its peak, which can be reset, and
//! writable memory. A counting allocator would be more precise but needs unsafe code. The tests use
//! large or very many objects, so that the precision of whole pages is enough.

#![cfg(target_os = "linux")]

use std::{
    collections::BTreeMap,
    fs,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    codec::{DecodeError, Field},
    envelope::samples,
    frame::{FRAME_HEADER_BYTES, FrameError, FrameKind, FrameReader},
    limits::{BATCH_MESSAGES_MAX, FRAME_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX},
};

/// Memory that hostile bytes may cost in addition to their own size.
const BESIDE_BYTES: usize = 64 << 10;
/// Tolerance of the measurement. Older kernels add up the page counts of the processors only now
/// and then.
const COUNTING_BYTES: usize = 256 << 10;

/// Makes tests run one after the other, because all tests of a process share its memory.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A value from `/proc/self/status`, in bytes.
fn status(name: &str) -> usize {
    let status = fs::read_to_string("/proc/self/status").expect("this is Linux");
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let kib = line.and_then(|line| line.split_whitespace().next()).expect("a line of the status");
    kib.parse::<usize>().expect("a number of KiB") << 10
}

/// Runs `work` and returns by how much the resident memory grew at its peak.
fn peak_growth<T>(work: impl FnOnce() -> T) -> (T, usize) {
    fs::write("/proc/self/clear_refs", "5").expect("the peak can be set back");
    let before = status("VmRSS");
    let result = work();
    (result, status("VmHWM").saturating_sub(before))
}

/// One recorded frame of every kind.
fn recorded() -> BTreeMap<FrameKind, Vec<u8>> {
    let line = |line: &str| {
        let (_, hex) = line.split_once(' ').expect("a name and hex");
        let bytes = base16ct::mixed::decode_vec(hex).expect("hex digits");
        (FrameKind::from_u8(bytes[4]).expect("a known kind"), bytes)
    };
    let text = include_str!("../testdata/frames_v1.txt");
    let frames: BTreeMap<_, _> =
        text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).map(line).collect();
    assert!(frames.keys().eq(FrameKind::ALL), "every kind is recorded");
    frames
}

/// Feeds bytes to the reader in pieces, as client and node do with a socket. Returns the error, if
/// any, and the largest buffer space reserved.
fn receive(
    reader: &mut FrameReader,
    bytes: &[u8],
    piece: usize,
) -> (Result<(), FrameError>, usize) {
    let mut capacity = 0;
    for piece in bytes.chunks(piece) {
        reader.buffer().extend_from_slice(piece);
        loop {
            match reader.next_frame() {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(error) => return (Err(error), capacity),
            }
        }
        let missing = reader.missing();
        reader.buffer().reserve(missing);
        capacity = capacity.max(reader.buffer().capacity());
    }
    (Ok(()), capacity)
}

fn authenticated() -> FrameReader {
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader
}

/// Header of a frame that claims a body of `length` bytes.
fn head(kind: FrameKind, length: u32) -> [u8; FRAME_HEADER_BYTES] {
    let mut head = [0; FRAME_HEADER_BYTES];
    head[..4].copy_from_slice(&length.to_be_bytes());
    head[4] = kind as u8;
    head
}

#[test]
fn a_length_reserves_no_memory_before_its_bytes_arrive() {
    let _alone = alone();
    let unauthenticated_max = (UNAUTHENTICATED_BYTES_MAX - FRAME_HEADER_BYTES) as u32;
    for (kind, bytes) in recorded() {
        let frame_max = kind.bytes_max() as u32;
        let real = (bytes.len() - FRAME_HEADER_BYTES) as u32;
        for length in [
            0,
            1,
            real.saturating_sub(1),
            real,
            real + 1,
            unauthenticated_max,
            unauthenticated_max + 1,
            u16::MAX.into(),
            frame_max - 1,
            frame_max,
            frame_max + 1,
            u32::MAX - 1,
            u32::MAX,
        ] {
            for (mut reader, max) in
                [(FrameReader::new(), unauthenticated_max), (authenticated(), frame_max)]
            {
                let mut forged = head(kind, length).to_vec();
                forged.extend(&bytes[FRAME_HEADER_BYTES..]);
                let (result, capacity) = receive(&mut reader, &forged, 7);
                assert!(
                    capacity <= forged.len() + BESIDE_BYTES,
                    "{kind:?} claims {length}: room for {capacity}"
                );
                if length > max {
                    let (length, max) = (length.into(), max.into());
                    assert_eq!(result, Err(FrameError::TooLarge { length, max }), "{kind:?}");
                } else if length >= real {
                    assert_eq!(result, Ok(()), "{kind:?} claims {length}");
                }
            }
        }
    }
}

#[test]
fn the_buffer_grows_only_as_bytes_arrive() {
    let _alone = alone();
    let body = vec![0; FRAME_BYTES_MAX];
    for piece in [1 << 10, 16 << 10, 256 << 10] {
        let mut reader = authenticated();
        let claim = head(FrameKind::Publish, FRAME_BYTES_MAX as u32);
        assert_eq!(receive(&mut reader, &claim, 16).0, Ok(()));
        let mut received = FRAME_HEADER_BYTES;
        for piece in body.chunks(piece) {
            assert_eq!(receive(&mut reader, piece, piece.len()).0, Ok(()));
            received += piece.len();
            // The buffer grows by doubling, so that receiving takes linear time. Pages that are
            // never written are not resident.
            let capacity = reader.buffer().capacity();
            assert!(capacity <= 2 * received + BESIDE_BYTES, "room for {capacity} of {received}");
        }
        assert!(reader.buffer().is_empty(), "the frame is whole");
    }
}

#[test]
fn many_unfinished_frames_cost_only_the_memory_of_their_bytes() {
    let _alone = alone();
    for (count, received) in [(2000, FRAME_HEADER_BYTES), (200, 100 << 10), (20, 1 << 20)] {
        let mut bytes = head(FrameKind::Publish, FRAME_BYTES_MAX as u32).to_vec();
        bytes.resize(received, 1);
        let (resident, writable) = (status("VmRSS"), status("VmData"));
        let mut readers = Vec::new();
        for _ in 0..count {
            let mut reader = authenticated();
            assert_eq!(receive(&mut reader, &bytes, 4 << 10).0, Ok(()));
            readers.push(reader);
        }
        let grown = status("VmRSS").saturating_sub(resident);
        assert!(
            grown <= count * (received + BESIDE_BYTES),
            "{count} connections sent {received} bytes each: {grown} resident"
        );
        // Writing to the rest of the buffers could at most double the cost.
        let grown = status("VmData").saturating_sub(writable);
        assert!(
            grown <= count * (2 * received + BESIDE_BYTES),
            "{count} connections sent {received} bytes each: {grown} writable"
        );
        assert_eq!(readers.len(), count);
    }
}

/// Builds a body from `prefix`, `count` copies of `item`, and `suffix`.
fn body(prefix: &[&[u8]], item: &[u8], count: usize, suffix: &[u8]) -> Bytes {
    let prefix = prefix.concat();
    // A single allocation leaves no freed memory behind that the reader could reuse.
    let mut body = BytesMut::with_capacity(prefix.len() + item.len() * count + suffix.len());
    body.put_slice(&prefix);
    (0..count).for_each(|_| body.put_slice(item));
    body.put_slice(suffix);
    body.freeze()
}

/// Bodies that consist of one long list, as long as `bytes_max` and the count field allow. They are
/// valid except for the bytes `behind`.
fn lists(bytes_max: usize, behind: &[u8]) -> Vec<(&'static str, FrameKind, Bytes)> {
    let make = |kind,
                what,
                prefix: &[&[u8]],
                count_bytes: usize,
                item: &[u8],
                most: usize,
                suffix: &[u8]| {
        let around = prefix.concat().len() + count_bytes + suffix.len() + 1;
        let count = ((bytes_max - around) / item.len()).min(most);
        let number = (count as u32).to_be_bytes();
        let suffix = [suffix, behind].concat();
        (what, kind, body(&[&prefix.concat(), &number[4 - count_bytes..]], item, count, &suffix))
    };
    let u16_max = usize::from(u16::MAX);
    let sealed = samples::plain("a", 1..2, 0).to_bytes();
    let settled = [&[0; 13][..], &[1], &[0; 19]].concat();
    let rows = (bytes_max / 32 - 5).min(BATCH_MESSAGES_MAX) as u64;
    let publish = [&[0; 40][..], &samples::plain("a", 1..1 + rows, 0).to_bytes(), behind].concat();
    let delivery = [&[0; 36][..], &[0], &sealed].concat();
    let peeked = [&[0; 8][..], &[0], &sealed].concat();
    let reason = [&settled[..31], &[1, 0], &[b'x'; 256]].concat();
    let admin = |what, prefix: &[u8], item: &[u8], suffix: &[u8]| {
        let count = (bytes_max - prefix.len() - suffix.len() - 4) / item.len();
        let (number, suffix) = ((count as u64).to_bytes(), [suffix, behind].concat());
        (what, FrameKind::AdminReply, body(&[prefix, &number], item, count, &suffix))
    };
    let status = [&[10][..], &[0; 16]].concat();
    use FrameKind as Kind;
    vec![
        ("rows", Kind::Publish, publish.into()),
        make(Kind::Published, "runs", &[], 2, &[0; 14], u16_max, &[]),
        make(
            Kind::Subscribe,
            "held",
            &[&[0; 20], b"\x01a\x01g", &[0; 27]],
            4,
            &[0; 16],
            usize::MAX,
            &[],
        ),
        make(Kind::Subscribed, "shards", &[], 2, &[0; 12], u16_max, &[0; 4]),
        make(Kind::Subscribed, "lost", &[&[0; 2]], 4, &[0; 12], usize::MAX, &[]),
        make(Kind::Deliver, "items", &[&[0; 4]], 2, &delivery, u16_max, &[]),
        make(Kind::Settle, "items", &[&[0; 8]], 2, &settled, BATCH_MESSAGES_MAX, &[]),
        make(Kind::Settle, "reasons", &[&[0; 8]], 2, &reason, BATCH_MESSAGES_MAX, &[]),
        make(Kind::Settled, "runs", &[], 2, &[0; 5], u16_max, &[]),
        make(Kind::LeaseLost, "items", &[&[0; 4]], 2, &[0; 16], u16_max, &[]),
        make(Kind::Peeked, "items", &[&[0; 9]], 2, &peeked, u16_max, &[]),
        admin("addresses", &[79], b"\x01a\0", &[]),
        admin("shards of an address", &[&[3, 1, b'a'][..], &[0; 14]].concat(), &[0; 4], &[0; 16]),
        admin("nodes", &status, &[0; 7], &[0; 8]),
        admin("shards", &[&status[..], &[0]].concat(), &[0; 5], &[0; 7]),
        admin("problems", &[&status[..], &[0; 7]].concat(), &[0; 5], &[0]),
    ]
}

#[test]
fn a_malformed_frame_costs_only_its_bytes_even_if_the_error_is_at_the_end() {
    let _alone = alone();
    // Loads the code into memory before the measurement.
    lists(4 << 10, &[0]).into_iter().for_each(|(_, kind, body)| drop(Frame::decode(kind, body)));
    // One byte too many at the end, or one too few.
    for (behind, cut) in [(&[0][..], 0), (&[][..], 1)] {
        for (what, kind, body) in lists(FRAME_BYTES_MAX, behind) {
            let body = body.slice(..body.len() - cut);
            let length = body.len();
            let (result, grown) = peak_growth(|| Frame::decode(kind, body));
            assert!(
                matches!(
                    result,
                    Err(DecodeError::TrailingBytes(1)
                        | DecodeError::Truncated
                        | DecodeError::TooLarge(_))
                ),
                "{kind:?} of {what}: {result:?}"
            );
            assert!(
                grown <= BESIDE_BYTES + COUNTING_BYTES,
                "{kind:?} of {length} bytes of {what}: {grown} more"
            );
        }
    }
}

#[test]
fn a_small_frame_grows_to_less_than_64_kib() {
    let _alone = alone();
    const COPIES: usize = 200;
    for (what, kind, body) in lists(2 << 10, &[]) {
        let before = status("VmRSS");
        let frames: Vec<Frame> = (0..COPIES)
            .map(|_| {
                Frame::decode(kind, body.clone()).unwrap_or_else(|error| panic!("{what}: {error}"))
            })
            .collect();
        let grown = status("VmRSS").saturating_sub(before);
        assert!(grown <= COPIES * BESIDE_BYTES, "{kind:?} of {what}: {grown} for {COPIES} copies");
        assert_eq!(frames.len(), COPIES);
    }
}
