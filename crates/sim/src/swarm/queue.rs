//! The event queue, ordered by time. Events with the same time happen in the order in which they
//! were added.
//!
//! The heap holds only times and positions; the events themselves do not move. Ticks of hosts are
//! stored separately. Each host has at most one scheduled tick, and nearly every packet moves it
//! forward, which would add an event to a heap.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::Event;

/// Scheduled events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Time, number, and position in `events`.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    next: u64,
    /// Time and number of the scheduled tick of each host, and the first of them with its host.
    ticks: Vec<Option<(u64, u64)>>,
    first_tick: Option<((u64, u64), usize)>,
}

impl Queue {
    pub(super) fn push(&mut self, at: u64, event: Event) {
        self.next += 1;
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.order.push(Reverse((at, self.next, place)));
    }

    /// Schedules a tick of a host at `at`, unless it has an earlier one.
    pub(super) fn plan_tick(&mut self, host: usize, at: u64) {
        if self.ticks.len() <= host {
            self.ticks.resize(host + 1, None);
        }
        if self.ticks[host].is_none_or(|(planned, _)| planned > at) {
            self.next += 1;
            self.ticks[host] = Some((at, self.next));
            self.find_first_tick();
        }
    }

    /// Cancels the scheduled tick of a host.
    pub(super) fn cancel_tick(&mut self, host: usize) {
        if let Some(tick) = self.ticks.get_mut(host) {
            *tick = None;
            self.find_first_tick();
        }
    }

    fn find_first_tick(&mut self) {
        let ticks = self.ticks.iter().enumerate();
        self.first_tick = ticks.filter_map(|(host, tick)| tick.map(|tick| (tick, host))).min();
    }

    /// Removes the next event and returns it with its time.
    pub(super) fn pop(&mut self) -> Option<(u64, Event)> {
        if let Some((tick, host)) = self.first_tick
            && self.order.peek().is_none_or(|Reverse((at, number, _))| tick < (*at, *number))
        {
            self.cancel_tick(host);
            return Some((tick.0, Event::Tick { host }));
        }
        let Reverse((at, _, place)) = self.order.pop()?;
        self.free.push(place);
        let event = self.events[place].take().expect("it lies there until its time has come");
        Some((at, event))
    }

    #[cfg(test)]
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_happen_in_order_of_time_and_then_of_insertion() {
        let mut queue = Queue::default();
        for (at, host) in [(5, 1), (3, 2), (5, 3), (1, 4)] {
            queue.push(at, Event::Start { host });
        }
        let mut hosts = Vec::new();
        while let Some((at, Event::Start { host })) = queue.pop() {
            hosts.push((at, host));
            if host == 4 {
                queue.push(2, Event::Start { host: 5 });
            }
        }
        assert_eq!(hosts, [(1, 4), (2, 5), (3, 2), (5, 1), (5, 3)]);
    }

    #[test]
    fn a_host_has_one_tick_at_its_earliest_scheduled_time() {
        let mut queue = Queue::default();
        queue.push(5, Event::CheckPhase);
        for (host, at) in [(0, 9), (2, 5), (0, 4), (0, 7), (1, 1)] {
            queue.plan_tick(host, at);
        }
        queue.cancel_tick(1);
        let mut order = Vec::new();
        while let Some((at, event)) = queue.pop() {
            order.push((at, if let Event::Tick { host } = event { Some(host) } else { None }));
        }
        assert_eq!(order, [(4, Some(0)), (5, None), (5, Some(2))]);
    }
}
