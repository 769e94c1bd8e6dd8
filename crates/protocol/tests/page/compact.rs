//! Writes compact values by their structures on the page, and lets the code read them. The code's
//! JSON shows which value it found in which field.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{
    histogram::{BOUNDS_US, Histogram},
    history::{
        DeletionCause, Kind, LeaderReason, LinkState, Origin, Page, Query, Space, TraceReason,
        TraceStep, TransferReason, decode_events,
    },
    json::{Json, json_object},
    overrides::{OverrideChange, OverrideList, OverrideState},
    overview::Overview,
    placement::{Goal, PlacementReport, Resource},
    route::RouteWhy,
    status::{NodeState, ProblemKind},
    trial::{SettingsReport, Verdict},
};
use swarmmq_protocol::{
    codec::Field,
    id::{LaneId, MessageId, NodeId, ProducerEpoch, ProducerId, Sequence},
};

use super::{PAGE, rows, without_remarks};

/// Structures whose JSON has no names.
const PAIRS: [&str; 8] = [
    "ControlText",
    "Entry",
    "JournalPosition",
    "Penalty",
    "Position",
    "RanUntil",
    "Range",
    "Setting",
];
const ID: u128 = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;

/// Names of fields, and their values as JSON.
type Fields = Vec<(String, String)>;

/// Writes examples in which every option is present and neighbouring numbers differ.
#[derive(Default)]
struct Writer {
    out: Vec<u8>,
    numbers: u8,
    /// What a `Kind` and `bytes` hold.
    kind: Option<Kind>,
    bytes: Vec<u8>,
    used: BTreeSet<String>,
}

impl Writer {
    fn put(&mut self, bytes: &[u8], json: impl ToString) -> String {
        self.out.extend(bytes);
        json.to_string()
    }

    /// The number has two bytes, so the code cannot take it for a flag or an enumeration.
    fn number(&mut self) -> u8 {
        // It stays below the number of buckets.
        self.numbers = (self.numbers + 1) % 80;
        self.out.extend([self.numbers | 0x80, 1]);
        self.numbers + 128
    }

    fn value(&mut self, of: &str) -> String {
        match of.split_once(' ').unwrap_or((of, "")) {
            ("optional", item) => self.put(&[1], "") + &self.value(item),
            ("list", item) => self.put(&[1], "[") + &self.value(item) + "]",
            ("number", _) => self.number().to_string(),
            ("signed", _) => self.put(&[5], -3),
            ("flag", _) => self.put(&[1], true),
            ("id", _) => self.put(&ID.to_be_bytes(), ID.json()),
            ("string" | "Subject", _) => self.put(b"\x031-2", "\"1-2\""),
            ("bytes", _) => {
                let bytes = Bytes::from(self.bytes.clone());
                self.put(&bytes.to_bytes(), bytes.json())
            }
            ("Kind", _) => {
                let kind = self.kind.unwrap_or(Kind::Crash);
                self.put(&[kind as u8], kind.json())
            }
            (name, _) => match enumeration(name).and_then(|mut values| values.pop()) {
                Some((number, json)) => self.put(&[number], json),
                None => self.structure(name),
            },
        }
    }

    fn fields(&mut self, layout: &str) -> Fields {
        let field = |field: &str| {
            let (name, of) = field.trim().split_once(' ').expect("a name and a type");
            // Only a cheaper route has costs.
            let json =
                if name == "why" && of == "number" { self.put(&[2], 2) } else { self.value(of) };
            (name.to_owned(), json)
        };
        without_remarks(layout).split(',').map(field).collect()
    }

    fn fields_of(&mut self, name: &str) -> Fields {
        self.used.insert(name.to_owned());
        let row = rows("| structure | fields |").into_iter().find(|row| row[0] == name);
        self.fields(row.unwrap_or_else(|| panic!("the page has no structure {name}"))[1])
    }

    fn structure(&mut self, name: &str) -> String {
        let start = self.out.len();
        let mut fields = self.fields_of(name);
        let number = |name| field(&fields, name).trim_matches(['[', ']']).parse::<u8>().unwrap();
        match name {
            "Process" => Origin {
                node: NodeId(number("node").into()),
                disk: number("disk").into(),
                boot: number("boot").into(),
                nonce: number("nonce").into(),
            }
            .json(),
            "MessageId" => MessageId {
                producer: ProducerId(ID),
                epoch: ProducerEpoch(number("epoch").into()),
                lane: LaneId(number("lane").into()),
                sequence: Sequence(number("sequence").into()),
            }
            .json(),
            "RouteReason" => {
                let (from_us, to_us) = (number("earlier_us").into(), number("new_us").into());
                let reason = RouteWhy::Cheaper { from_us, to_us };
                assert_eq!(reason.to_bytes(), self.out[start..]);
                reason.json()
            }
            "Histogram" => {
                let read = Histogram::from_bytes(self.out[start..].to_vec().into()).unwrap();
                let sum = Duration::from_micros(number("sum_us").into());
                assert_eq!((read.of(0), read.sum()), (number("counts").into(), sum));
                read.json()
            }
            // Its JSON also has the severity of its kind.
            "Problem" => {
                let read =
                    swarmmq_admin::status::Problem::from_bytes(self.out[start..].to_vec().into());
                let read = read.expect("a problem");
                fields.insert(1, ("severity".to_owned(), read.severity().json()));
                object(&fields)
            }
            _ if PAIRS.contains(&name) => format!("[{},{}]", fields[0].1, fields[1].1),
            _ => object(&fields),
        }
    }

    fn check<T: Field + Json>(&mut self, name: &str) {
        let json = self.structure(name);
        let read = T::from_bytes(std::mem::take(&mut self.out).into());
        assert_eq!(read.map(|value| value.json()), Ok(json), "{name}");
    }

    fn check_event(&mut self, kind: Kind, layout: &str) {
        let body = object(&self.fields(layout));
        (self.kind, self.bytes) = (Some(kind), std::mem::take(&mut self.out));
        let written = self.fields_of("Event");
        let bytes = Bytes::from(std::mem::take(&mut self.out));
        let events = decode_events(bytes.clone()).expect("an event");
        assert_eq!(swarmmq_admin::history::encode_events(&events), bytes, "{kind:?}");
        let [event] = &events[..] else { panic!("{events:?}") };
        assert_eq!(json_object(&event.body.json_fields()), body, "{kind:?}");
        let source = [("process", event.id.process.json()), ("seen", event.seen.json())];
        assert_eq!(field(&written, "source"), json_object(&source));
        assert_eq!(field(&written, "sequence"), event.id.sequence.json());
        assert_eq!(field(&written, "time"), event.time.json());
        assert_eq!(field(&written, "clock_ahead_ms"), event.clock_ahead_ms.json());
    }
}

fn field<'a>(fields: &'a Fields, name: &str) -> &'a str {
    &fields.iter().find(|(of, _)| of == name).unwrap_or_else(|| panic!("no field {name}")).1
}

fn object(fields: &Fields) -> String {
    json_object(&fields.iter().map(|(name, json)| (&name[..], json.clone())).collect::<Vec<_>>())
}

/// Numbers and JSON of the values of an enumeration on the page.
fn enumeration(name: &str) -> Option<Vec<(u8, String)>> {
    let row = rows("| enumeration | values |").into_iter().find(|row| row[0] == name)?;
    let values = row[1].split(", ").map(|value| value.split_once(' ').expect("number and name"));
    Some(values.map(|(number, name)| (number.parse().unwrap(), format!("\"{name}\""))).collect())
}

/// The same, as the code reads them.
fn known<T: Field + Json>() -> Vec<(u8, String)> {
    let read = |number| Some((number, T::from_bytes(vec![number].into()).ok()?.json()));
    (0..=u8::MAX).filter_map(read).collect()
}

#[test]
fn the_code_reads_every_structure_and_event_as_the_page_describes_it() {
    let mut writer = Writer::default();
    writer.check::<Query>("Query");
    writer.check::<Page>("Page");
    writer.check::<OverrideChange>("OverrideChange");
    writer.check::<OverrideList>("OverrideList");
    writer.check::<Overview>("Overview");
    writer.check::<PlacementReport>("PlacementReport");
    writer.check::<SettingsReport>("SettingsReport");

    let events = rows("| kind | name | fields |");
    let listed = events.iter().map(|row| (row[0].parse().unwrap(), row[1].replace('`', "\"")));
    assert_eq!(listed.collect::<Vec<(u8, _)>>(), known::<Kind>());
    for row in events {
        let kind = Kind::from_bytes(vec![row[0].parse().unwrap()].into()).unwrap();
        writer.check_event(kind, row[2]);
    }

    let structures = rows("| structure | fields |").into_iter().map(|row| row[0].to_owned());
    assert_eq!(structures.collect::<BTreeSet<_>>(), writer.used);
}

#[test]
fn the_page_lists_every_value_of_every_enumeration() {
    let all = [
        ("Space", known::<Space>()),
        ("LeaderReason", known::<LeaderReason>()),
        ("TransferReason", known::<TransferReason>()),
        ("LinkState", known::<LinkState>()),
        ("TraceStep", known::<TraceStep>()),
        ("TraceReason", known::<TraceReason>()),
        ("DeletionCause", known::<DeletionCause>()),
        ("NodeState", known::<NodeState>()),
        ("ProblemKind", known::<ProblemKind>()),
        ("OverrideState", known::<OverrideState>()),
        ("Goal", known::<Goal>()),
        ("Resource", known::<Resource>()),
        ("Verdict", known::<Verdict>()),
    ];
    assert_eq!(rows("| enumeration | values |").len(), all.len());
    for (name, values) in all {
        assert_eq!(enumeration(name), Some(values), "{name}");
    }
}

#[test]
fn the_page_lists_the_buckets_of_a_histogram() {
    let (_, rest) = PAGE.split_once("The buckets of a `Histogram` end at").expect("the sentence");
    let (short, long) = rest.split_once(" s.").unwrap().0.split_once(" ms,").unwrap();
    let bounds = |text: &'static str, unit_us: f64| {
        let numbers = text.split_whitespace().filter_map(|word| word.replace(',', "").parse().ok());
        numbers.map(move |number: f64| (number * unit_us).round() as u64)
    };
    assert_eq!(bounds(short, 1e3).chain(bounds(long, 1e6)).collect::<Vec<_>>(), BOUNDS_US);
}
