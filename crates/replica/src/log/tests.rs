//! Tests of the log under crashes and corruption: every cut, every subset of sectors of one batch,
//! every flipped byte.

use std::collections::BTreeMap;

use proptest::prelude::*;
use swarmmq_protocol::time::WallTime;

use super::*;
use crate::test_length::selected;

const CONFIG: Config = Config { segment_bytes: 16 << 10, log_id: 7 };
const SECTOR: usize = 512;

/// Segment files as a disk holds them.
#[derive(Clone, Debug, Default)]
struct Disk(BTreeMap<u32, Vec<u8>>);

impl Disk {
    fn write(&mut self, segment: u32, offset: usize, bytes: &[u8]) {
        let file = self.0.entry(segment).or_insert_with(|| vec![0; CONFIG.segment_bytes as usize]);
        file[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    fn apply(&mut self, append: &Append) {
        append
            .writes
            .iter()
            .for_each(|write| self.write(write.segment, write.offset as usize, &write.to_bytes()));
    }

    fn recover(&self) -> (Vec<(u64, Vec<u8>)>, Verdict) {
        let mut recovery = Recovery::new(CONFIG, self.0.keys().copied().collect());
        let mut records = Vec::new();
        for sequence in recovery.order().to_vec() {
            recovery.segment(sequence, &self.0[&sequence], &mut |record| {
                let file = &self.0[&record.position.segment];
                let at = record.position.offset as usize;
                assert_eq!(
                    &file[at..at + record.body.len()],
                    record.body,
                    "the place is where the body lies"
                );
                records.push((record.index, record.body.to_vec()));
            });
        }
        (records, recovery.finish())
    }
}

fn body(index: u64, length: usize) -> Vec<u8> {
    (0..length).map(|n| (index as usize * 31 + n * 7) as u8 | 1).collect()
}

/// Writes batches of records with these body lengths. Returns the disk before the last batch, the
/// last batch, all records and the writer.
fn write(batches: &[Vec<usize>]) -> (Disk, Append, Vec<(u64, Vec<u8>)>, Writer) {
    let mut writer = Writer::new(CONFIG, Tail::fresh());
    let mut disk = Disk::default();
    let mut records = Vec::new();
    let mut last = None;
    for lengths in batches {
        if let Some(append) = last.take() {
            disk.apply(&append);
            writer.synced(append.batch);
        }
        for length in lengths {
            let index = records.len() as u64;
            let bytes = body(index, *length);
            let (a, b) = bytes.split_at(bytes.len() / 2);
            writer.append(1, 3, index, 9, &[a, b]);
            records.push((index, bytes));
        }
        last = writer.take(WallTime(5));
    }
    (disk, last.expect("there is a last batch"), records, writer)
}

#[test]
fn written_records_are_read_back_in_order_and_writing_continues() {
    let (mut disk, last, records, mut writer) =
        write(&[vec![10, 5000, 0], vec![8000, 9000], vec![1, 2, 3]]);
    disk.apply(&last);
    writer.synced(last.batch);
    let (found, verdict) = disk.recover();
    assert_eq!(found, records);
    let Verdict::Clean { tail } = verdict else { panic!("{verdict:?}") };
    assert_eq!(tail, writer.tail());

    let mut resumed = Writer::new(CONFIG, tail);
    resumed.append(1, 3, 99, 9, &[b"more"]);
    disk.apply(&resumed.take(WallTime(6)).unwrap());
    let (found, verdict) = disk.recover();
    assert_eq!(found.last(), Some(&(99, b"more".to_vec())));
    assert!(matches!(verdict, Verdict::Clean { .. }), "{verdict:?}");
}

#[test]
fn no_further_batch_is_taken_while_one_is_in_flight() {
    let mut writer = Writer::new(CONFIG, Tail::fresh());
    writer.append(1, 0, 1, 1, &[b"a"]);
    let first = writer.take(WallTime(0)).unwrap();
    writer.append(1, 0, 2, 1, &[b"b"]);
    assert!(writer.take(WallTime(0)).is_none());
    writer.synced(first.batch);
    assert!(writer.take(WallTime(0)).is_some());
}

#[test]
fn an_idle_watermark_is_written_once() {
    let mut writer = Writer::new(CONFIG, Tail::fresh());
    writer.append(1, 0, 1, 1, &[b"a"]);
    let first = writer.take(WallTime(0)).unwrap();
    writer.synced(first.batch);
    assert!(writer.watermark_lags());
    writer.idle_watermark();
    let second = writer.take(WallTime(0)).unwrap();
    writer.synced(second.batch);
    assert!(!writer.watermark_lags());
}

/// Checks recovery after any part of the batch in flight reached the disk. No synced record is
/// lost, no corruption is reported, and the remaining part of the batch is a prefix.
fn check_landing(disk: &Disk, synced: usize, records: &[(u64, Vec<u8>)], what: &str) {
    let (found, verdict) = disk.recover();
    assert!(!matches!(verdict, Verdict::Corrupt { .. }), "{what}: {verdict:?}");
    assert!(found.len() >= synced, "{what}: {} of {synced} synced records", found.len());
    assert_eq!(found, records[..found.len()], "{what}");
}

#[test]
fn any_subset_of_sectors_of_the_last_batch_may_reach_the_disk() {
    for batches in [
        vec![vec![100, 300], vec![700, 40, 1100, 900, 10]],
        // The last batch continues in a new segment.
        vec![vec![6000, 4000], vec![700, 1500, 600]],
        // The very first batch of a log.
        vec![vec![300, 1000]],
    ] {
        let (before, last, records, _) = write(&batches);
        let synced: usize = batches[..batches.len() - 1].iter().map(Vec::len).sum();
        let mut sectors = Vec::new();
        for write in &last.writes {
            let (start, end) = (write.offset as usize, write.offset as usize + write.length());
            let mut at = start;
            while at < end {
                let next = ((at / SECTOR + 1) * SECTOR).min(end);
                let used = write.to_bytes()[at - start..next - start].iter().any(|byte| *byte != 0);
                if used {
                    sectors.push((
                        write.segment,
                        at,
                        write.to_bytes().slice(at - start..next - start),
                    ));
                }
                at = next;
            }
        }
        assert!(sectors.len() <= 14, "{} sectors", sectors.len());
        for subset in 0..1u32 << sectors.len() {
            let mut disk = before.clone();
            for (_, (segment, at, bytes)) in
                sectors.iter().enumerate().filter(|(n, _)| subset >> n & 1 == 1)
            {
                disk.write(*segment, *at, bytes);
            }
            check_landing(&disk, synced, &records, &format!("subset {subset:b}"));
        }
    }
}

#[test]
fn writing_continues_after_a_torn_batch_and_its_remains_do_no_harm() {
    let (before, last, records, _) = write(&[vec![100, 300], vec![700, 40, 1100, 900, 10]]);
    let end = last.writes[0].length();
    for hole in (0..end).step_by(SECTOR) {
        let mut disk = before.clone();
        let write = &last.writes[0];
        let mut torn = write.to_bytes().to_vec();
        torn[hole..(hole + SECTOR).min(end)].fill(0);
        disk.write(write.segment, write.offset as usize, &torn);
        let (found, verdict) = disk.recover();
        let (Verdict::Torn { tail, .. } | Verdict::Clean { tail }) = verdict else {
            panic!("{verdict:?}")
        };
        let mut writer = Writer::new(CONFIG, tail);
        for round in 0..3 {
            writer.append(1, 3, 100 + round, 9, &[&body(round, 200)]);
            let append = writer.take(WallTime(6)).unwrap();
            disk.apply(&append);
            writer.synced(append.batch);
            let (again, verdict) = disk.recover();
            assert!(
                !matches!(verdict, Verdict::Corrupt { .. }),
                "hole {hole}, round {round}: {verdict:?}"
            );
            assert_eq!(again[..found.len()], records[..found.len()]);
            assert_eq!(again.len(), found.len() + round as usize + 1, "hole {hole}, round {round}");
        }
    }
}

#[test]
#[ignore = "long"]
fn every_flipped_byte_below_the_watermark_is_reported_and_costs_at_most_one_record() {
    // More than 256 KiB of records over many segments, then a watermark as the only unsynced batch.
    let batches: Vec<Vec<usize>> =
        (0..60).map(|n| vec![100 + n * 13, 3000, 17, 1500 + n]).collect();
    let (mut disk, last, records, mut writer) = write(&batches);
    disk.apply(&last);
    writer.synced(last.batch);
    writer.idle_watermark();
    let watermark = writer.take(WallTime(5)).unwrap();
    let end = Position { segment: watermark.writes[0].segment, offset: watermark.writes[0].offset };
    disk.apply(&watermark);
    let bytes: usize = records.iter().map(|(_, body)| body.len()).sum();
    assert!(bytes >= 256 << 10, "{bytes}");

    let mut flipped = 0;
    for (segment, file) in &disk.0 {
        // Each flip needs only this segment and its neighbours to be read again; earlier ones are
        // untouched.
        let first = segment.saturating_sub(1).max(1);
        let mut window =
            Disk(disk.0.range(first..=segment + 1).map(|(n, f)| (*n, f.clone())).collect());
        let used = used_bytes(&disk, *segment, end);
        assert!(used <= file.len());
        let (expected, undamaged) = window.recover();
        let (Verdict::Clean { tail: end } | Verdict::Torn { tail: end, .. }) = undamaged else {
            panic!("{undamaged:?}")
        };
        // Records start at multiples of 8, so steps of 13 reach every byte of a header in some
        // record.
        for at in selected((0..used).collect(), 13) {
            let mask = 1 << (at % 8);
            window.0.get_mut(segment).unwrap()[at] ^= mask;
            let (found, verdict) = window.recover();
            let Verdict::Corrupt { ranges, tail } = verdict else {
                panic!("segment {segment} byte {at}: {verdict:?}")
            };
            let flip = Position { segment: *segment, offset: at as u32 };
            // Damage behind the last whole record of a segment is detected through the header of
            // the next segment.
            let named = ranges.iter().any(|(from, to)| *from <= flip && flip < *to);
            assert!(named && ranges.len() == 1, "segment {segment} byte {at}: {ranges:?}");
            assert_eq!(
                tail,
                Some(end),
                "segment {segment} byte {at}: writing resumes after all records"
            );
            // All records except the one that contains the byte.
            let same = found
                .iter()
                .zip(&expected)
                .take_while(|(found, expected)| found == expected)
                .count();
            assert!(
                found.len() + 1 >= expected.len(),
                "segment {segment} byte {at}: {}",
                found.len()
            );
            assert_eq!(
                found[same..],
                expected[same + expected.len() - found.len()..],
                "segment {segment} byte {at}"
            );
            window.0.get_mut(segment).unwrap()[at] ^= mask;
            flipped += 1;
        }
    }
    assert!(flipped >= (256 << 10) / 13, "{flipped}");
}

/// Bytes of a segment that hold its header or records, up to the watermark.
fn used_bytes(disk: &Disk, segment: u32, end: Position) -> usize {
    if segment == end.segment {
        return end.offset as usize;
    }
    let file = &disk.0[&segment];
    let mut at = SEGMENT_HEADER_BYTES as usize;
    while let Some(found) =
        record::read(record::SegmentId { log_id: CONFIG.log_id, segment }, &file[at..])
    {
        at += found.bytes;
    }
    at
}

#[test]
fn old_records_of_a_recycled_segment_are_ignored() {
    let (mut disk, last, records, mut writer) = write(&[vec![100; 20], vec![50; 3]]);
    disk.apply(&last);
    writer.synced(last.batch);
    // The same file comes back under a later number, with its old content.
    let stale = disk.0[&1].clone();
    disk.0.insert(2, stale);
    let (found, verdict) = disk.recover();
    assert_eq!(found, records);
    assert!(!matches!(verdict, Verdict::Corrupt { .. }), "{verdict:?}");
    while writer.active_segment() == 1 {
        writer.append(1, 3, 500, 9, &[&body(1, 900)]);
    }
    let append = writer.take(WallTime(6)).unwrap();
    disk.apply(&append);
    let (found, verdict) = disk.recover();
    assert!(found.len() > records.len());
    assert!(!matches!(verdict, Verdict::Corrupt { .. }), "{verdict:?}");
}

#[test]
fn a_message_that_looks_like_a_batch_record_proves_nothing() {
    // The client knows everything except the log id; a crash tears its message.
    let forge = |log_id| {
        let mut forged = Vec::new();
        let mut rehearsal = Writer::new(CONFIG, Tail::fresh());
        rehearsal.append(1, 3, 1, 1, &[&[7; 64]]);
        let batch = rehearsal.take(WallTime(1)).unwrap().batch;
        rehearsal.synced(batch);
        let index = rehearsal.append(1, 3, 1, 1, &[&[0]]).offset.into();
        let label = record::Label { kind: record::KIND_BATCH, shard: 0, index, epoch: 0 };
        record::put(
            &mut forged,
            record::SegmentId { log_id, segment: 1 },
            0,
            label,
            &[&99u64.to_be_bytes()],
        );
        let mut writer = Writer::new(CONFIG, Tail::fresh());
        let mut disk = Disk::default();
        for body in [&[7; 64][..], &forged] {
            let place = writer.append(1, 3, 1, 1, &[body]);
            let append = writer.take(WallTime(1)).unwrap();
            disk.apply(&append);
            writer.synced(append.batch);
            disk.0.get_mut(&1).unwrap()[place.offset as usize - 1] ^= u8::from(body == forged);
        }
        disk.recover().1
    };
    assert!(matches!(forge(CONFIG.log_id ^ 1), Verdict::Torn { .. }));
    assert!(
        matches!(forge(CONFIG.log_id), Verdict::Corrupt { .. }),
        "the trick works for who knows the name"
    );
}

/// After a lost write the disk still holds the earlier content: here records of a torn batch that
/// was overwritten.
#[test]
fn records_of_a_torn_batch_that_reappear_after_a_lost_write_are_ignored() {
    let (before, torn, _, _) = write(&[vec![100], vec![3000, 500, 500]]);
    let mut disk = before;
    let write = &torn.writes[0];
    // The first record did not reach the disk; the others did.
    disk.write(write.segment, write.offset as usize + 3000, &write.to_bytes()[3000..]);
    let (_, verdict) = disk.recover();
    let (Verdict::Torn { tail, .. } | Verdict::Clean { tail }) = verdict else {
        panic!("{verdict:?}")
    };
    let mut writer = Writer::new(CONFIG, tail);
    let mut later = Vec::new();
    for index in 10..13 {
        writer.append(1, 3, index, 9, &[&body(index, 2000)]);
        let append = writer.take(WallTime(6)).unwrap();
        writer.synced(append.batch);
        later.push(append);
    }
    let lost = later.remove(1);
    later.iter().for_each(|append| disk.apply(append));
    assert_eq!(lost.writes[0].segment, write.segment);
    let (found, verdict) = disk.recover();
    assert!(matches!(verdict, Verdict::Corrupt { .. }), "{verdict:?}");
    assert_eq!(found.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [0, 10, 12]);
}

/// The records and their chain are whole, but none is where it was written.
#[test]
fn batches_that_moved_are_neither_read_nor_overwritten() {
    let (mut disk, last, records, _) = write(&[vec![100], vec![200], vec![300], vec![400]]);
    disk.apply(&last);
    let from = SEGMENT_HEADER_BYTES as usize + 64;
    let file = disk.0.get_mut(&1).unwrap();
    file.drain(from..from + 8);
    file.extend([0; 8]);
    let (found, verdict) = disk.recover();
    assert!(found.is_empty(), "{found:?} of {}", records.len());
    assert!(matches!(verdict, Verdict::Corrupt { tail: None, .. }), "{verdict:?}");
}

#[test]
fn missing_swapped_shortened_and_foreign_segments_are_corruption() {
    let batches: Vec<Vec<usize>> = (0..12).map(|_| vec![3000, 1500]).collect();
    let (mut disk, last, _, _) = write(&batches);
    disk.apply(&last);
    assert!(disk.0.len() >= 4);
    let mut missing = disk.clone();
    missing.0.remove(&2);
    let mut swapped = disk.clone();
    let two = swapped.0[&2].clone();
    let three = swapped.0.insert(3, two).unwrap();
    swapped.0.insert(2, three);
    let mut shortened = disk.clone();
    shortened.0.get_mut(&2).unwrap().truncate(6000);
    for (what, disk) in [("missing", missing), ("swapped", swapped), ("shortened", shortened)] {
        let (_, verdict) = disk.recover();
        assert!(matches!(verdict, Verdict::Corrupt { .. }), "{what}: {verdict:?}");
    }
    let mut recovery =
        Recovery::new(Config { log_id: 8, ..CONFIG }, disk.0.keys().copied().collect());
    let mut seen = 0;
    for sequence in recovery.order().to_vec() {
        recovery.segment(sequence, &disk.0[&sequence], &mut |_| seen += 1);
    }
    assert_eq!(seen, 0);
    assert!(matches!(recovery.finish(), Verdict::Corrupt { .. }));
}

proptest! {
    #[test]
    fn recovery_returns_at_least_all_synced_records_and_otherwise_a_prefix(
        batches in prop::collection::vec(prop::collection::vec(0usize..5000, 1..6), 1..12),
        cut in 0.0f64..1.0,
    ) {
        let (before, last, records, _) = write(&batches);
        let synced: usize = batches[..batches.len() - 1].iter().map(Vec::len).sum();
        let mut disk = before;
        let total: usize = last.writes.iter().map(|write| write.length()).sum();
        let mut left = (total as f64 * cut) as usize;
        for write in &last.writes {
            let part = left.min(write.length());
            disk.write(write.segment, write.offset as usize, &write.to_bytes()[..part]);
            left -= part;
        }
        check_landing(&disk, synced, &records, "prefix");
    }
}

/// Where the [`Verifier`](verifier::Verifier) ends in the first segment.
fn verified_to(file: &[u8], piece_bytes: usize) -> usize {
    let mut verifier = verifier::Verifier::new(CONFIG, 1);
    loop {
        let rest = &file[verifier.next_piece().place.offset as usize..];
        if !verifier.push(&rest[..piece_bytes.min(rest.len())]) {
            return verifier.end().offset as usize;
        }
    }
}

#[test]
fn the_verifier_ends_at_the_last_record_or_before_any_wrong_or_missing_byte() {
    let (mut disk, last, _, writer) = write(&[vec![1, 300], vec![0, 2000, 17]]);
    disk.apply(&last);
    let (file, end) = (disk.0.get_mut(&1).unwrap(), writer.tail().position.offset as usize);
    assert_eq!([1, 7, 4096, 1 << 20].map(|piece| verified_to(file, piece)), [end; 4]);
    for at in 0..end {
        assert!(verified_to(&file[..at], 1000) <= at);
        file[at] ^= 0x10;
        assert!(verified_to(file, 1000) <= at, "byte {at}");
        file[at] ^= 0x10;
    }
}

/// Indexes of the records that a [`Scanner`](scanner::Scanner) finds in the first segment.
fn scanned(file: &[u8], piece_bytes: usize) -> Vec<u64> {
    let (mut scanner, mut found) = (scanner::Scanner::new(CONFIG, 1), Vec::new());
    loop {
        let rest = &file[scanner.next_piece().place.offset as usize..];
        let piece = &rest[..piece_bytes.min(rest.len())];
        scanner.push(piece, |it| found.extend((it.kind == 1).then_some(it.index)));
        if piece.is_empty() {
            return found;
        }
    }
}

#[test]
fn a_wrong_byte_hides_only_its_own_record_from_the_scanner() {
    let (mut disk, last, _, writer) = write(&[vec![1, 300], vec![0, 2000, 17]]);
    disk.apply(&last);
    let end = writer.tail().position.offset as usize;
    let file = &mut disk.0.get_mut(&1).unwrap()[..end];
    assert_eq!([1, 7, 4096].map(|piece| scanned(file, piece)), [[0, 1, 2, 3, 4]; 3]);
    for at in 0..end {
        file[at] ^= 0x10;
        assert!(scanned(file, 1000).len() >= 4, "byte {at}");
        file[at] ^= 0x10;
    }
}

#[test]
fn false_headers_cost_the_scanner_the_rest_of_their_batch_at_most() {
    let (mut disk, last, records, _) = write(&[vec![8000, 300], vec![2000, 17]]);
    disk.apply(&last);
    let file = disk.0.get_mut(&1).unwrap();
    let from = file.windows(8000).position(|it| it == records[0].1).unwrap();
    file[from..from + 8000].copy_from_slice(&[0, 0, 0, 88, 1, 0, 0, 0].repeat(1000));
    assert_eq!(scanned(file, 4096), [2, 3]);
}

#[test]
fn damage_below_the_start_is_skipped_but_a_missing_first_segment_is_corruption() {
    let (mut disk, last, ..) = write(&vec![vec![5000]; 10]);
    disk.apply(&last);
    disk.0.get_mut(&1).unwrap()[5000] ^= 1;
    let verdict = |disk: &Disk| {
        let mut recovery = Recovery::new(CONFIG, disk.0.keys().copied().collect()).starting_at(3);
        disk.0.iter().for_each(|(sequence, bytes)| recovery.segment(*sequence, bytes, &mut |_| {}));
        recovery.finish()
    };
    assert!(matches!(verdict(&disk), Verdict::Clean { .. }));
    disk.0.remove(&3);
    assert!(matches!(verdict(&disk), Verdict::Corrupt { .. }));
}
