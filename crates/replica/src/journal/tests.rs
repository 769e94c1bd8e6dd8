//! Tests of the journal on files in memory: exchange, damage, limits and queries.

use proptest::prelude::*;
use swarmmq_admin::history::{
    Cursor, Event, EventId, HybridTime, Measurement, VectorClock, decode_events,
};

use super::*;

type Memory = Journal<MemoryFiles>;

const DAY_MS: u64 = 86_400_000;

fn process(node: u16, boot: u64) -> Origin {
    Origin { node: NodeId(node), disk: 7, boot, nonce: 0 }
}

fn step(journal: &mut Memory, command: Command) -> Vec<Response> {
    let mut out = Vec::new();
    journal.handle(command, &mut out);
    out
}

fn open(files: MemoryFiles, me: Origin) -> (Memory, Vec<Response>) {
    let mut journal = Journal::new(files);
    let responses = step(&mut journal, Command::Open(ClusterId(1), me));
    (journal, responses)
}

fn empty() -> Memory {
    open(MemoryFiles::default(), process(9, 1)).0
}

fn restart(mut journal: Memory) -> (Memory, Vec<Response>) {
    open(std::mem::take(journal.files()), process(9, 2))
}

/// Event `number` of its stream, of node 1.
fn batch(number: u64, time_ms: u64, body: Body) -> EventBatch {
    let id = EventId { process: process(1, 1), sequence: number * 100 + body.kind() as u64 };
    let time = HybridTime::at(WallTime(time_ms));
    EventBatch::new(
        number,
        &[Event { id, seen: VectorClock::default(), time, clock_ahead_ms: 0, body }],
    )
}

fn rare(numbers: std::ops::Range<u64>) -> Command {
    Command::Append(
        numbers
            .map(|number| batch(number, number, Body::Damage { what: format!("{number:0300}") }))
            .collect(),
    )
}

fn measured(numbers: std::ops::Range<u64>) -> Command {
    let body = Body::Measurement { measured: Measurement::default() };
    Command::Append(numbers.map(|number| batch(number, number * 10_000, body.clone())).collect())
}

fn maintain(journal: &mut Memory, time_ms: u64, bytes_max: u64) -> Vec<Response> {
    let settings = Some(HistorySettings { bytes_max, ..HistorySettings::default() });
    step(journal, Command::Maintain { time: WallTime(time_ms), settings, is_disk_full: false })
}

/// Events of a kind, and the events that gaps among them stand for.
fn count(journal: &mut Memory, kind: Kind) -> (u64, u64) {
    journal.events(&Filter::of(&[kind])).unwrap().iter().fold((0, 0), |(found, gaps), event| {
        match event.body {
            Body::Gap { missing, .. } => (found, gaps + missing),
            _ => (found + 1, gaps),
        }
    })
}

/// Pulls until nothing is left, and returns the number of batches.
fn pull(to: &mut Memory, from: &mut Memory) -> usize {
    let (mut next, mut batches) = (Some(None), 0);
    while let Some(stream) = next {
        let part = from.serve(&to.version_vector(stream)).unwrap();
        (next, batches) = (part.next, batches + part.batches.len());
        step(to, Command::Append(part.batches));
    }
    batches
}

#[test]
fn the_shares_of_the_spaces_add_up() {
    assert_eq!(Space::ALL.iter().map(|space| limits(*space).0).sum::<u64>(), 100);
}

#[test]
fn a_journal_gets_exactly_what_it_lacks_and_shows_a_gap_until_then() {
    let (mut whole, mut holed) = (empty(), empty());
    step(&mut whole, rare(0..2_000));
    step(&mut holed, rare(0..10));
    step(&mut holed, rare(1_500..1_900));
    assert_eq!(count(&mut holed, Kind::Damage), (410, 1_490));
    assert_eq!((pull(&mut holed, &mut whole), pull(&mut holed, &mut whole)), (1_590, 0));
    assert_eq!(count(&mut holed, Kind::Damage), (2_000, 0));
}

#[test]
fn journals_converge_after_more_restarts_than_one_version_vector_holds() {
    let (mut whole, mut new) = (empty(), empty());
    let of_boot = |boot| {
        let batch = batch(0, boot, Body::Start { version: String::new(), boot });
        EventBatch { stream: Stream { process: process(1, boot), ..batch.stream }, ..batch }
    };
    step(&mut whole, Command::Append((0..5_000).map(of_boot).collect()));
    assert_eq!((pull(&mut new, &mut whole), pull(&mut new, &mut whole)), (5_000, 0));
}

#[test]
fn a_missing_segment_is_reported_once_and_filled_in() {
    let (mut whole, mut journal) = (empty(), empty());
    step(&mut whole, rare(0..2_000));
    pull(&mut journal, &mut whole);
    journal.files().files.remove("changes-00000002").unwrap();
    let (mut journal, found) = restart(journal);
    assert!(format!("{found:?}").contains("changes-00000002 is lost"), "{found:?}");
    let (there, missing) = count(&mut journal, Kind::Damage);
    assert!(there + missing == 2_000 && (1..800).contains(&missing), "{there} {missing}");
    assert_eq!(pull(&mut journal, &mut whole) as u64, missing);
    maintain(&mut journal, 0, 1 << 30);
    let (mut journal, found) = restart(journal);
    assert_eq!((found, count(&mut journal, Kind::Damage)), (vec![], (2_000, 0)));
}

#[test]
fn a_reader_reports_files_that_are_misplaced_or_gone() {
    let mut journal = empty();
    step(&mut journal, rare(0..3));
    step(&mut journal, measured(0..3));
    let damage = |files: &MemoryFiles| Journal::read_only(files.clone()).unwrap().1.join("; ");
    let files = journal.files();
    assert!(!damage(files).contains("changes"));
    files.files.insert("changes-00000001".to_owned(), files.files["seconds-00000001"].clone());
    assert!(damage(files).contains("changes-00000001 is lost"), "{}", damage(files));
    files.files.retain(|name, _| !name.starts_with("changes"));
    assert!(damage(files).contains("changes-* were missing"), "{}", damage(files));
}

#[test]
fn measurements_displace_no_rare_event_and_do_not_come_back() {
    let (mut large, mut small) = (empty(), empty());
    maintain(&mut small, 0, 1 << 20);
    step(&mut large, rare(0..100));
    step(&mut large, measured(0..20_000));
    pull(&mut small, &mut large);
    assert!(small.files().files.values().map(Vec::len).sum::<usize>() < 128 << 10);
    let (mut small, _) = restart(small);
    assert_eq!((count(&mut small, Kind::Damage), pull(&mut small, &mut large)), ((100, 0), 0));
    assert!(matches!(count(&mut small, Kind::Measurement), (500..1_000, 0)));
}

#[test]
fn events_expire_by_age() {
    let mut journal = empty();
    maintain(&mut journal, 0, 1 << 30);
    step(&mut journal, rare(0..1));
    step(&mut journal, measured(0..1));
    let mut left_at = |time_ms| {
        maintain(&mut journal, time_ms, 1 << 30);
        (count(&mut journal, Kind::Damage).0, count(&mut journal, Kind::Measurement).0)
    };
    assert_eq!(left_at(10_000), (1, 1));
    assert_eq!(left_at(2 * DAY_MS), (1, 0));
    assert_eq!(left_at(91 * DAY_MS), (0, 0));
}

#[test]
fn rare_events_wait_for_a_full_disk() {
    let mut journal = empty();
    step(&mut journal, rare(0..1));
    journal.files().is_full = true;
    assert_eq!(
        step(&mut journal, rare(1..3)),
        [Response::Failure(Some("no space left".to_owned()))]
    );
    assert_eq!(maintain(&mut journal, 0, 1 << 30), []);
    journal.files().is_full = false;
    assert_eq!(maintain(&mut journal, 0, 1 << 30), [Response::Failure(None)]);
    assert_eq!(count(&mut journal, Kind::Damage), (3, 0));
}

#[test]
fn a_process_without_a_stop_has_crashed() {
    let mut journal = empty();
    step(&mut journal, rare(0..5));
    let crash = Response::Found(Box::new(Body::Crash { last_event_ms: WallTime(4) }));
    assert_eq!(open(journal.files().clone(), process(1, 2)).1, [crash]);
    step(&mut journal, Command::Append(vec![batch(5, 5, Body::Stop { why: String::new() })]));
    assert_eq!(open(journal.files().clone(), process(1, 2)).1, []);
}

#[test]
fn a_cursor_also_finds_old_events_that_arrive_late() {
    let mut journal = empty();
    step(&mut journal, rare(5..8));
    let filter = Filter::of(&[Kind::Damage]);
    let cursor =
        journal.query(&Query { filter: filter.clone(), cursor: Cursor::default() }).unwrap().cursor;
    step(&mut journal, rare(0..9));
    let events = decode_events(journal.query(&Query { filter, cursor }).unwrap().events).unwrap();
    assert_eq!(
        events.iter().map(|event| event.time.wall().0).collect::<Vec<_>>(),
        [0, 1, 2, 3, 4, 8]
    );
}

#[test]
fn files_that_are_deleted_under_a_running_node_are_reported_and_filled_in() {
    let (mut whole, mut journal) = (empty(), empty());
    step(&mut whole, rare(0..2_000));
    pull(&mut journal, &mut whole);
    journal.files().files.clear();
    assert_eq!(step(&mut journal, rare(2_000..2_001)).len(), 1, "the segment that is written");
    assert!(!maintain(&mut journal, 0, 1 << 30).is_empty());
    assert_eq!(pull(&mut journal, &mut whole), 2_000);
    journal.files().files.clear();
    let query = Query { filter: Filter::of(&[Kind::Damage]), cursor: Cursor::default() };
    let responses = step(&mut journal, Command::Query(1, Box::new(query)));
    assert!(matches!(&responses[0], Response::Page(_, page) if page.warnings.len() == 1));
}

proptest! {
    #[test]
    fn a_flipped_bit_costs_one_batch_also_while_the_node_runs(at: usize, bit in 0..8) {
        let (mut whole, mut journal) = (empty(), empty());
        step(&mut whole, rare(0..10));
        pull(&mut journal, &mut whole);
        let file = journal.files().files.get_mut("changes-00000001").unwrap();
        let at = at % file.len();
        file[at] ^= 1u8 << bit;
        let found: Vec<_> = Space::ALL.iter().flat_map(|_| maintain(&mut journal, 0, 1 << 30)).collect();
        prop_assert_eq!((found.len(), count(&mut journal, Kind::Damage).0), (1, 9));
        prop_assert_eq!((pull(&mut journal, &mut whole), count(&mut journal, Kind::Damage)), (1, (10, 0)));
    }

    #[test]
    fn ranges_are_a_set(inserted in prop::collection::vec((0..60u64, 1..6u64), 0..12)) {
        let mut ranges = Ranges::default();
        inserted.iter().for_each(|(start, count)| ranges.insert(*start..start + count));
        let has = |number: u64| inserted.iter().any(|(start, count)| (*start..start + count).contains(&number));
        for number in 0..70 {
            prop_assert_eq!(ranges.contains(&(number..number + 2)), has(number) && has(number + 1));
            prop_assert_eq!(ranges.missing_before(number), (0..number).rev().take_while(|n| !has(*n)).count() as u64);
        }
    }
}
