//! Joins events into the lines of a timeline. A failover is a hundred events, and a dozen lines.

use std::{collections::BTreeSet, time::Duration};

use super::{Body, Event, Kind, Space};
use swarmmq_protocol::id::{NodeId, ShardId};

/// An event joins a line that began at most this long before.
const JOIN_TIME: Duration = Duration::from_secs(1);
/// Lines that an event may join.
const OPEN_MAX: usize = 128;

/// Events that say the same: of several nodes, or of one node about several shards.
#[derive(Debug)]
pub struct Line<'a> {
    /// At least one.
    pub events: Vec<&'a Event>,
    /// What they have in common.
    key: String,
}

impl Line<'_> {
    /// The earliest event.
    pub fn first(&self) -> &Event {
        self.events[0]
    }

    /// The nodes that recorded the events, such as `1,2,4`.
    pub fn nodes(&self) -> String {
        let nodes: BTreeSet<NodeId> = self.events.iter().map(|event| event.node()).collect();
        nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
    }

    /// One sentence for all events.
    pub fn text(&self) -> String {
        let shards: BTreeSet<ShardId> =
            self.events.iter().filter_map(|event| event.body.shard()).collect();
        let mut body = self.first().body.clone();
        if let Body::Deleted { messages: sum, .. } = &mut body {
            for more in self.events[1..].iter().filter_map(|event| event.body.deletion()) {
                sum.deleted = sum.deleted.saturating_add(more.deleted);
                sum.skipped = sum.skipped.saturating_add(more.skipped);
            }
        }
        body.text_for(&Vec::from_iter(shards))
    }

    /// Whether `event` must stay below this line, because it continues the story of the same
    /// subject.
    fn precedes(&self, event: &Event) -> bool {
        self.events.iter().any(|it| match event.body.shard() {
            Some(shard) => it.body.shard() == Some(shard),
            None => {
                (it.node(), it.body.kind(), it.body.peer())
                    == (event.node(), event.body.kind(), event.body.peer())
            }
        })
    }

    fn takes(&self, event: &Event) -> bool {
        let (first, is_of_shard) = (self.first(), event.body.shard().is_some());
        let is_repeated = self
            .events
            .iter()
            .any(|it| (it.node(), it.body.shard()) == (event.node(), event.body.shard()));
        let is_same_subject = !is_of_shard
            || first.node() == event.node()
            || matches!(event.body.kind(), Kind::Replicas | Kind::Deleted);
        !is_repeated && is_same_subject && event.time.wall().since(first.time.wall()) <= JOIN_TIME
    }
}

/// The lines for `events`, each at the place of its first event.
pub fn timeline(events: &[Event]) -> Vec<Line<'_>> {
    let mut lines: Vec<Line<'_>> = Vec::new();
    for event in events {
        // Each node has its own figures for the same observation.
        let key = match &event.body {
            Body::Problem { problem, is_solved } => {
                format!("{is_solved} {:?} {}", problem.kind, problem.what)
            }
            Body::Leader { peer, reason, .. } => format!("{peer:?} {}", reason.name()),
            Body::Node { peer, new, .. } => format!("{} {}", peer.0, new.text()),
            Body::Deleted { messages, .. } => {
                format!("{} {} {}", messages.cause.name(), messages.address, messages.group)
            }
            body if body.kind().space() == Space::Incidents || body.kind() == Kind::Repair => {
                body.text_for(&[])
            }
            _ => String::new(),
        };
        let mut open = lines.iter_mut().rev().take(if key.is_empty() { 0 } else { OPEN_MAX });
        let takes = |line: &Line<'_>| line.key == key && line.takes(event);
        match open.find(|line| takes(line) || line.precedes(event)).filter(|line| takes(line)) {
            Some(line) => line.events.push(event),
            None => lines.push(Line { events: vec![event], key }),
        }
    }
    lines
}
