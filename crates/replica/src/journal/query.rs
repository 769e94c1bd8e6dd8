//! Reads the events that match a filter, a page at a time.

use std::collections::BTreeSet;

use swarmmq_admin::history::{
    Body, Cursor, Event, EventId, Filter, HybridTime, Kind, Page, Query, Space, VectorClock,
    decode_events, encode_events, in_causal_order,
};

use super::{EventBatch, Files, Journal};

/// Segments read for one page. New events wait meanwhile.
const SEGMENTS_MAX: usize = 16;
/// A page ends with the batch that reaches this size.
const PAGE_BYTES: usize = 256 << 10;

impl<F: Files> Journal<F> {
    /// The next page. Cost: reading and decoding at most 4 MiB.
    pub fn query(&mut self, query: &Query) -> Result<Page, String> {
        let (filter, journal) = (&query.filter, self.id());
        if self.spaces.is_empty() {
            return Err("it is not open".to_owned());
        }
        let mut positions = if query.cursor.journal == journal {
            query.cursor.positions.clone()
        } else {
            Vec::new()
        };
        positions.resize(Space::ALL.len(), (0, 0));
        let (mut events, mut viewers, mut read) = (Vec::new(), BTreeSet::new(), 0);
        let is_full =
            |read: usize, events: &[u8]| read == SEGMENTS_MAX || events.len() >= PAGE_BYTES;
        for space in Space::ALL.iter().filter(|space| filter.reads(**space)) {
            let (segments, position) =
                (&mut self.spaces[*space as usize], &mut positions[*space as usize]);
            while !is_full(read, &events)
                && let Some((number, end)) =
                    segments.next_segment(*position, filter.since..=filter.until)
            {
                let from = *position;
                let batches = segments.read(&mut self.files, number)?.into_iter();
                let mut batches =
                    batches.filter(|(offset, _)| (number, *offset) >= from).peekable();
                while let Some((_, batch)) = batches.next_if(|_| events.len() < PAGE_BYTES) {
                    let found = matching(&batch, segments.gap_before(&batch), filter);
                    viewers.extend(
                        found
                            .iter()
                            .filter(|it| it.body.kind() == Kind::View)
                            .map(|it| it.id.process),
                    );
                    events.extend_from_slice(&encode_events(&found));
                }
                *position = (number, batches.peek().map_or(end, |(offset, _)| *offset));
                read += 1;
            }
        }
        let mut ran_until =
            if viewers.is_empty() { Vec::new() } else { Vec::from_iter(self.ran_until()) };
        ran_until.retain(|(process, _)| viewers.contains(process));
        let is_last = !is_full(read, &events);
        Ok(Page {
            events: events.into(),
            ran_until,
            cursor: Cursor { journal, positions },
            is_last,
            warnings: Vec::new(),
        })
    }

    /// All events that match, in causal order.
    pub fn events(&mut self, filter: &Filter) -> Result<Vec<Event>, String> {
        let (mut query, mut events) =
            (Query { filter: filter.clone(), cursor: Cursor::default() }, Vec::new());
        loop {
            let page = self.query(&query)?;
            events.extend(decode_events(page.events).map_err(|error| error.to_string())?);
            if page.is_last {
                return Ok(in_causal_order(events));
            }
            query.cursor = page.cursor;
        }
    }
}

/// The events of a batch that match, after a gap if `missing` events come before them.
fn matching(batch: &EventBatch, missing: u64, filter: &Filter) -> Vec<Event> {
    if batch.times.0 > filter.until || batch.times.1 < filter.since {
        return Vec::new();
    }
    let gap = |missing| Body::Gap { space: Some(batch.stream.space), missing };
    let mut events = decode_events(batch.events.clone()).unwrap_or_else(|_| {
        let (id, time) =
            (EventId { process: batch.stream.process, sequence: 0 }, HybridTime::at(batch.times.1));
        vec![Event {
            id,
            seen: VectorClock::default(),
            time,
            clock_ahead_ms: 0,
            body: gap(batch.count.into()),
        }]
    });
    if let Some(first) = events.first().filter(|_| missing > 0) {
        events.insert(0, Event { body: gap(missing), ..first.clone() });
    }
    events.retain(|event| filter.matches(event));
    events
}
