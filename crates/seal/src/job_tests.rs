//! What a node could try with attachments and ticks.

use std::sync::Arc;

use bytes::Bytes;
use swarmmq_admin::{
    job::Note,
    timetable::{TICK_HEADER, TIMETABLE_HEADER},
};
use swarmmq_protocol::{
    delivery::DeliveryOptions,
    envelope::Batch,
    id::{Address, GroupName, LaneId, MessageId, ProducerEpoch, ProducerId, Salt, Sequence},
    job::{JobOptions, TEMPLATE_SEQUENCE},
    time::{WallTime, parse_rfc3339},
};

use crate::{
    ClusterKeys, Draft, OpenError, Opener, Sealer, UserHeader,
    attachment::{Attachment, Subject},
};

const SALT: Salt = Salt([0x5a; 32]);
const JOB: MessageId = MessageId {
    producer: ProducerId(7),
    epoch: ProducerEpoch(1),
    lane: LaneId(3),
    sequence: TEMPLATE_SEQUENCE,
};

fn draft<'a>(address: &'a Address, headers: &'a [UserHeader], is_tick: bool) -> Draft<'a> {
    let job = JobOptions { is_tick, ..JobOptions::NONE };
    Draft {
        address,
        lane: JOB.lane,
        sequence: JOB.sequence,
        key: None,
        headers,
        origin: None,
        body: b"body",
        published_at: WallTime(1),
        trace: None,
        compress: false,
        dedup_key: None,
        options: DeliveryOptions { job, ..DeliveryOptions::default() },
    }
}

#[test]
fn an_attachment_opens_only_unchanged_and_for_its_own_subject() {
    let keys = ClusterKeys::sample(0xa0).keys();
    let (address, other_address) = (Address::parse("a").unwrap(), Address::parse("b").unwrap());
    let (group, other_group) = (GroupName::parse("g").unwrap(), GroupName::parse("h").unwrap());
    let subject = Subject { address: &address, id: JOB, group: &group, note: Note::Step };
    let attachment = Attachment { step: "charge".into(), body: "kanarienvogel".into() };
    let sealed = subject.seal((&keys, "root"), &attachment, (SALT, WallTime(1))).unwrap();
    assert_eq!(subject.open(&keys, &sealed), Ok(attachment));
    assert!(!sealed.bytes().windows(6).any(|it| it == b"kanari" || it == b"charge"));

    let next = MessageId { sequence: Sequence(2), ..JOB };
    for other in [
        Subject { address: &other_address, ..subject },
        Subject { id: next, ..subject },
        Subject { group: &other_group, ..subject },
        Subject { note: Note::Result, ..subject },
    ] {
        assert_eq!(other.open(&keys, &sealed), Err(OpenError::Misplaced), "{other:?}");
    }
    let renumbered = sealed.renumbered(next.sequence);
    assert_eq!(Subject { id: next, ..subject }.open(&keys, &renumbered), Err(OpenError::Forged));
    for at in 0..sealed.bytes().len() {
        let mut row = sealed.bytes().to_vec();
        row[at] ^= 1;
        let changed = Batch::new(Arc::clone(sealed.head()), Bytes::from(row));
        assert!(!changed.is_ok_and(|it| subject.open(&keys, &it).is_ok()), "byte {at}");
    }
}

#[test]
fn attachments_and_messages_do_not_pass_for_each_other() {
    let keys = ClusterKeys::sample(0xa0).keys();
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let subject = Subject { address: &address, id: JOB, group: &group, note: Note::Result };
    let attachment = Attachment { step: Bytes::new(), body: "body".into() };
    let sealed = subject.seal((&keys, "root"), &attachment, (SALT, WallTime(1))).unwrap();
    assert_eq!(Opener::new(&keys).open(&sealed).err(), Some(OpenError::Forged));

    let label = [UserHeader { name: "result g".into(), value: Bytes::new() }];
    let mut sealer = Sealer::new(&keys, JOB.producer, JOB.epoch, SALT);
    let message = sealer.seal_single(&draft(&address, &label, false)).unwrap();
    assert_eq!(subject.open(&keys, &message), Err(OpenError::Forged));
}

#[test]
fn a_node_makes_only_the_ticks_that_the_sender_has_planned() {
    let (keys, address) = (ClusterKeys::sample(0xa0).keys(), Address::parse("a").unwrap());
    let timetable =
        [UserHeader { name: TIMETABLE_HEADER.into(), value: "Europe/Berlin 0 2 * * *".into() }];
    let tick = |is_template: bool, time: &str| {
        let mut sealer = Sealer::new(&keys, JOB.producer, JOB.epoch, SALT);
        let sealed = sealer.seal_single(&draft(&address, &timetable, is_template)).unwrap();
        Opener::new(&keys).open(&sealed.renumbered(Sequence(parse_rfc3339(time).unwrap().0)))
    };
    let planned = tick(true, "2027-01-09T01:00:00Z").unwrap();
    let [header] = &planned.headers[..] else { panic!("one header") };
    let time = parse_rfc3339(str::from_utf8(&header.value).unwrap());
    assert_eq!((header.name.as_str(), time), (TICK_HEADER, parse_rfc3339("2027-01-09T01:00:00Z")));

    // Another release may have other rules of summer time.
    assert!(tick(true, "2027-01-09T02:00:00Z").is_ok());
    for invented in ["2027-01-09T03:00:00Z", "2027-01-09T01:00:01Z", "2027-01-09T01:00:00.001Z"] {
        assert_eq!(tick(true, invented).err(), Some(OpenError::Forged), "{invented}");
    }
    assert_eq!(tick(false, "2027-01-09T01:00:00Z").err(), Some(OpenError::Forged));
}
