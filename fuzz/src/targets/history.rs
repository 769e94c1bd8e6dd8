//! Events of another node: stored, queried, printed and replayed.

use bytes::Bytes;
use swarmmq_admin::history::{
    Body, Event, EventId, Filter, Kind, Measurement, Origin, RouteInputs, RouteState, timeline,
    views_at,
};
use swarmmq_admin::json::Json;
use swarmmq_overlay::routing::replay::{Rules, replay};
use swarmmq_protocol::{
    codec::Field,
    id::{ClusterId, NodeId},
    time::{Instant, WallTime},
};
use swarmmq_replica::journal::{Command, EventBatch, Journal, MemoryFiles, Part};

use super::Mark;

const PROCESS: Origin = Origin { node: NodeId(1), disk: 1, boot: 1, nonce: 1 };

pub(super) fn parts() -> Vec<Vec<u8>> {
    let nodes = vec![NodeId(1), NodeId(2)];
    let costs = |number| Body::Costs {
        inputs: RouteInputs {
            damping: swarmmq_admin::route::Damping::DEFAULT,
            number,
            now_ns: Instant::from_millis(number * 900),
            samples_skipped: 3,
            is_sample: true,
            is_adaptive: true,
            is_frozen: false,
            nodes: nodes.clone(),
            relays_us: vec![None, Some(1_500)],
            links_us: vec![None, Some(100), None, None],
            routes: vec![RouteState {
                to: NodeId(2),
                path: nodes.clone(),
                streak: 0,
                penalty: (0, Instant(0)),
            }],
        },
    };
    let others = vec![
        Body::Start { version: "1".to_owned(), boot: 1 },
        Body::Hour { measured: Measurement::default() },
        Body::View { change: Default::default() },
    ];
    let batch = |(sequence, body)| {
        let id = EventId { process: PROCESS, sequence };
        EventBatch::new(
            sequence,
            &[Event {
                id,
                seen: Default::default(),
                time: Default::default(),
                clock_ahead_ms: 0,
                body,
            }],
        )
    };
    let part =
        |bodies: Vec<Body>| Part { batches: (0..).zip(bodies).map(batch).collect(), next: None };
    [vec![costs(1), costs(2)], others].map(|bodies| part(bodies).to_bytes().to_vec()).to_vec()
}

pub(super) fn part(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let Ok(part) = Part::from_bytes(Bytes::copy_from_slice(input)) else { return mark.done() };
    let (mut journal, mut responses) = (Journal::new(MemoryFiles::default()), Vec::new());
    journal.handle(Command::Open(ClusterId(1), PROCESS), &mut responses);
    let mut processes = part.batches.iter().map(|batch| batch.stream.process);
    let has_earlier =
        processes.any(|it| (it.node, it.disk) == (PROCESS.node, PROCESS.disk) && it != PROCESS);
    journal.handle(Command::Append(part.batches), &mut responses);
    // Events of an earlier process of this disk rightly make an empty journal report its loss.
    responses.retain(|it| !(has_earlier && format!("{it:?}").contains("were missing")));
    assert_eq!(responses, [], "no batch damages a journal");
    let events = journal.events(&Filter::of(Kind::ALL)).expect("what was stored can be read");
    for line in timeline(&events) {
        assert!(!(line.text() + &line.first().json()).contains(char::is_control));
        mark.note(line.first().body.kind().name());
    }
    mark.note((
        views_at(&events, WallTime(1)).len(),
        replay(&events, Rules::default()).differences,
    ));
    mark.done()
}
