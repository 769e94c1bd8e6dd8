//! Data that is read from disks or received from replicas: log records, entries, snapshots.

use std::{collections::BTreeMap, sync::OnceLock};

use bytes::Bytes;
use swarmmq_admin::{
    address::Settings,
    frame::{Admin, Frame},
    request::AdminRequest,
};
use swarmmq_engine::node::bug::Bugs;
use swarmmq_protocol::{
    frame::{StartAt, Subscribe},
    id::{Address, ConsumerId, GroupName},
    order::Order,
};
use swarmmq_queues::event::Event;
use swarmmq_replica::{
    log::{Recovery, Verdict},
    shard::{
        entry::{Command, Entry, EntryWriter},
        state::ReplicaState,
    },
};

use super::{Mark, magnitude};
use crate::world::{Sender, World, log_config};

/// Size of the log image in bytes: enough for all records of the seed.
const IMAGE_BYTES: usize = 14 << 10;

/// Creates a node with addresses, groups, messages and settlements.
fn node_with_history() -> World {
    let mut world = World::new();
    let client = world.client();
    let address = |name: &str| Address::parse(name).expect("an address");
    for (name, order) in [("a", Order::Total), ("b", Order::Key)] {
        let settings = Settings { attempts_max: Some(2), ..Settings::default() };
        let request = AdminRequest::AddressCreate { address: address(name), order, settings };
        world.send(client, &Frame::Admin(Admin(request)));
    }
    for number in 1..3 {
        let mut sender = Sender::new(number);
        world.send(client, &sender.open());
        for bytes in [10, 100] {
            world.send(client, &sender.publish(bytes));
        }
    }
    let subscribe = Subscribe {
        subscription: 1,
        consumer: ConsumerId(1),
        address: address("a"),
        group: GroupName::parse("g").expect("a name"),
        start: Some(StartAt::Oldest),
        resumes: false,
        credit_messages: 2,
        credit_bytes: 1000,
        deadline: std::time::Duration::from_secs(10),
        reports_begun: false,
        held: Vec::new(),
    };
    world.send(client, &Frame::Subscribe(subscribe));
    world.advance(std::time::Duration::from_secs(2));
    world
}

/// Start of the first log segment of such a node.
fn image() -> &'static [u8] {
    static IMAGE: OnceLock<Vec<u8>> = OnceLock::new();
    IMAGE.get_or_init(|| {
        let world = node_with_history();
        let first = world.disk.values().next().expect("the node wrote to its log");
        first[..first.len().min(IMAGE_BYTES)].to_vec()
    })
}

/// The records of the undamaged image, by position.
fn whole() -> &'static BTreeMap<(u32, u32), Vec<u8>> {
    static RECORDS: OnceLock<BTreeMap<(u32, u32), Vec<u8>>> = OnceLock::new();
    RECORDS.get_or_init(|| records(image()).0)
}

fn records(image: &[u8]) -> (BTreeMap<(u32, u32), Vec<u8>>, Verdict) {
    let config = log_config();
    let mut segment = image.to_vec();
    segment.resize(config.segment_bytes as usize, 0);
    let mut found = BTreeMap::new();
    let mut recovery = Recovery::new(config, vec![1]);
    recovery.segment(1, &segment, &mut |record| {
        let at = (record.position.segment, record.position.offset);
        found.insert(at, [&[record.kind], record.body].concat());
    });
    (found, recovery.finish())
}

pub(super) fn logs() -> Vec<Vec<u8>> {
    vec![image().to_vec()]
}

/// Recovers a damaged log. Every record that is read must have been in the undamaged one, at the
/// same position.
pub(super) fn log(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let (found, verdict) = records(input);
    for (at, body) in &found {
        assert_eq!(whole().get(at), Some(body), "a record that was never written");
    }
    mark.note(magnitude(found.len()));
    mark.note(std::mem::discriminant(&verdict));
    mark.done()
}

pub(super) fn entries() -> Vec<Vec<u8>> {
    // A record starts with a byte for its kind; the entries are the records whose bodies can be
    // decoded as such.
    let bodies = whole().values().map(|record| record[1..].to_vec());
    let entries: Vec<Vec<u8>> =
        bodies.filter(|body| Entry::read(&Bytes::copy_from_slice(body)).is_ok()).collect();
    assert!(entries.len() > 5, "the seed has entries");
    entries
}

/// Decodes an entry of a shard's log. A valid one must be the same after encoding and decoding.
pub(super) fn entry(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    match Entry::read(&Bytes::copy_from_slice(input)) {
        Ok(entry) => {
            mark.note(magnitude(entry.commands.len()));
            for event in &entry.commands {
                mark.note(std::mem::discriminant(event));
            }
            if !entry.commands.is_empty() {
                let mut writer = EntryWriter::default();
                for event in &entry.commands {
                    assert!(writer.push(event, usize::MAX).is_none(), "the segment has space");
                }
                let again = writer.finish(entry.format, entry.time);
                let read = Entry::read(&Bytes::from(again)).map(without_positions);
                let entry = without_positions(entry);
                assert_eq!(read, Ok(entry), "an entry changes as it is written and read");
            }
        }
        Err(_) => mark.note("malformed"),
    }
    mark.done()
}

/// An earlier event can be written shorter than it was read, which moves the messages.
fn without_positions(mut entry: Entry) -> Entry {
    for event in &mut entry.commands {
        if let Command::Queues(Event::Published { at, .. }) = event {
            *at = 0;
        }
    }
    entry
}

pub(super) fn snapshots() -> Vec<Vec<u8>> {
    node_with_history()
        .node
        .shards()
        .iter()
        .map(|shard| shard.state().to_portable().concat())
        .collect()
}

/// Decodes a shard's state as sent by another replica. A valid one must be the same after encoding
/// and decoding.
pub(super) fn snapshot(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    match ReplicaState::read_portable(input, Bugs::NONE) {
        Ok(state) => {
            let written = state.to_portable().concat();
            let again = ReplicaState::read_portable(&written, Bugs::NONE);
            let again = again.expect("written above").to_portable().concat();
            assert!(again == written, "a state changes as it is written and read");
            mark.note(magnitude(written.len()));
        }
        Err(_) => mark.note(("malformed", magnitude(input.len()))),
    }
    mark.done()
}
