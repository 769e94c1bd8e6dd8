//! Keeps the journals equal. A node pushes its new events to all others. It pulls what it has
//! missed from one node at a time, by version vector. Both use the lowest priority.
//!
//! Source: A. Demers and others, "Epidemic algorithms for replicated database maintenance", 1987.

use std::{collections::VecDeque, time::Duration};

use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{
    journal::{Command, EventBatch, Part, Stream},
    wire::packet::Class,
};

use crate::{
    context::Context,
    messages::peer::{HistoryMessage, PeerMessage},
};

/// Bytes pushed between two ticks. The others pull the rest at the speed of their links.
const PUSH_BYTES_MAX: usize = 32 << 10;
/// Pause between two pulls. It limits the copying of a whole journal to 3 MB/s.
const PULL_PAUSE: Duration = Duration::from_millis(20);
/// A node that has not responded for this long waits until the others have had their turn.
const PULL_TIME_MAX: Duration = Duration::from_secs(3);
/// Pause between comparisons without a cause.
const COMPARE_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Nodes to pull from, each once, and the stream to begin with.
    due: VecDeque<(NodeId, Option<Stream>)>,
    pulling: Option<NodeId>,
    next_pull: Instant,
    next_comparison: Instant,
    comparisons: usize,
    pushed_bytes: usize,
}

impl Exchange {
    pub(super) fn push(&mut self, cx: &mut Context, batches: &[EventBatch]) {
        let mut fits = |batch: &&EventBatch| {
            self.pushed_bytes += batch.events.len();
            self.pushed_bytes <= PUSH_BYTES_MAX
        };
        let pushed: Vec<EventBatch> = batches.iter().take_while(&mut fits).cloned().collect();
        let part = Part { next: (pushed.len() < batches.len()).then_some(None), batches: pushed };
        Self::offer(cx, &part);
    }

    pub(super) fn offer(cx: &mut Context, part: &Part) {
        for node in cx.reach.nodes() {
            cx.actions.send(
                node,
                Class::Bulk,
                PeerMessage::History(HistoryMessage::Pushed(part.clone())),
            );
        }
    }

    pub(super) fn tick(&mut self, cx: &Context) {
        self.pushed_bytes = 0;
        if cx.now.monotonic >= self.next_comparison {
            self.next_comparison = cx.now.monotonic + COMPARE_PAUSE;
            self.comparisons += 1;
            let nodes = cx.reach.nodes();
            nodes
                .get(self.comparisons % nodes.len().max(1))
                .into_iter()
                .for_each(|node| self.pull_soon(*node, None));
        }
    }

    pub(super) fn pull_soon(&mut self, node: NodeId, from: Option<Stream>) {
        match self.due.iter_mut().find(|(known, _)| *known == node) {
            Some((_, known)) => *known = from.min(*known),
            None => self.due.push_back((node, from)),
        }
    }

    pub(super) fn pull_from_all(&mut self, cx: &Context) {
        cx.reach.nodes().into_iter().for_each(|node| self.pull_soon(node, None));
    }

    /// The last events of `node` may have reached only some of the others.
    pub(super) fn session_ended(&mut self, cx: &Context, node: NodeId) {
        self.pulled(cx.now.monotonic, node);
        self.pull_from_all(cx);
    }

    pub(super) fn pulled(&mut self, now: Instant, node: NodeId) {
        if self.pulling.take_if(|pulling| *pulling == node).is_some() {
            self.next_pull = now + PULL_PAUSE;
        }
    }

    pub(super) fn next_pull(&mut self, cx: &Context) -> Option<Command> {
        if cx.now.monotonic < self.next_pull || cx.config.bugs.has(Bug::OnlyPushEvents) {
            return None;
        }
        if let Some(silent) = self.pulling.take() {
            self.pull_soon(silent, None);
        }
        let (node, from) = self.due.pop_front().filter(|(node, _)| cx.reach.reaches(*node))?;
        (self.pulling, self.next_pull) = (Some(node), cx.now.monotonic + PULL_TIME_MAX);
        Some(Command::Compare(node, from))
    }
}
