//! Decides which subscriptions of a merged consumer get credit, and how much.
//!
//! An address without messages keeps its credit, which costs nothing. Its next message then comes
//! at once, and so tells the consumer where messages wait. An address that has used its credit up
//! stands in line, and only the first few in line are asked at a time. So a backlog at many
//! addresses leases little more than the application takes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::time::Instant;

/// Addresses that may always be asked at a time.
pub(super) const OPEN_MIN: usize = 16;
/// Time after which an address that was asked counts as empty.
const PATIENCE: Duration = Duration::from_millis(50);
/// Factor by which an empty address widens the search, and a full one its next credit.
const GROWTH: u32 = 4;
/// Credit grows only if it is used up within this time.
const GROWTH_TIME: Duration = Duration::from_secs(1);

/// Time for which an address with a backlog keeps its subscription while others wait for one.
const TIME_SLICE: Duration = Duration::from_secs(2);

/// The state of a subscription.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    /// Messages that its leaders may still send.
    pub(super) granted: u32,
    pub(super) untaken: u32,
    pub(super) can_grant: bool,
    /// Its place among those that have given messages back. They are first in line.
    pub(super) owed_as: Option<u64>,
}

/// The subscription that is first in line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) number: u32,
    pub(super) is_owed: bool,
    pub(super) has_untaken: bool,
}

/// Those that are owed a turn come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Owed(u64),
    Served(u64),
}

#[derive(Debug, Default)]
struct Record {
    place: Option<Place>,
    /// When it got the credit that is not used up.
    requested_at: Option<Instant>,
    /// Its latest credit.
    count: u32,
    /// Its next credit is at most this, or 1.
    count_max: u32,
    has_untaken: bool,
    first_requested_at: Option<Instant>,
}

/// The line, and the addresses that are being asked. Each step costs O(log addresses).
#[derive(Debug, Default)]
pub(super) struct CreditLine {
    records: BTreeMap<u32, Record>,
    line: BTreeSet<(Place, u32)>,
    next_place: u64,
    /// Those that were asked at this time, and have sent nothing.
    open: BTreeSet<(Instant, u32)>,
    /// How many more than [`OPEN_MIN`] may be open.
    width: usize,
}

impl CreditLine {
    /// Follows a change of a subscription.
    pub(super) fn update(&mut self, now: Instant, number: u32, standing: Standing) {
        let record = self.records.entry(number).or_default();
        if let Some(at) = record.requested_at.filter(|_| standing.granted < record.count) {
            if self.open.remove(&(at, number)) {
                self.width = self.width.saturating_sub(1);
            }
            if standing.granted == 0 {
                record.requested_at = None;
                let grown = record.count_max.max(record.count.saturating_mul(GROWTH));
                record.count_max = if now.since(at) <= GROWTH_TIME { grown } else { 0 };
            }
        }
        if standing.owed_as.is_some() {
            record.count_max = 0;
        }
        record.has_untaken = standing.untaken > 0;
        let is_spent = standing.granted == 0 && standing.untaken <= record.count / 2;
        let place = match (standing.owed_as, record.place) {
            _ if !(standing.can_grant && is_spent) => None,
            (Some(rank), _) => Some(Place::Owed(rank)),
            (None, Some(place)) => Some(place),
            (None, None) => {
                self.next_place += 1;
                Some(Place::Served(self.next_place))
            }
        };
        if record.place != place {
            if let Some(earlier) = std::mem::replace(&mut record.place, place) {
                self.line.remove(&(earlier, number));
            }
            self.line.extend(place.map(|place| (place, number)));
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        let Some(Record { place, requested_at, .. }) = self.records.remove(&number) else { return };
        if let Some(place) = place {
            self.line.remove(&(place, number));
        }
        if let Some(at) = requested_at {
            self.open.remove(&(at, number));
        }
    }

    /// Stops waiting for the addresses that seem empty.
    pub(super) fn expire(&mut self, now: Instant) {
        while self.open.first().is_some_and(|(at, _)| *at + PATIENCE <= now) {
            self.open.pop_first();
            self.width = (self.width + GROWTH as usize - 1).min(self.records.len());
        }
    }

    /// The subscription that can be asked now.
    pub(super) fn next(&self) -> Option<Candidate> {
        let is_free = self.open.len() < OPEN_MIN + self.width;
        let &(place, number) = self.line.first().filter(|_| is_free)?;
        let has_untaken = self.records[&number].has_untaken;
        Some(Candidate { number, is_owed: matches!(place, Place::Owed(_)), has_untaken })
    }

    /// The credit for `number`, which is first in line, when the application wants `window` more.
    pub(super) fn share(&self, number: u32, window: u32) -> u32 {
        let even = window.div_ceil(self.line.len().min(OPEN_MIN) as u32);
        even.min(self.records[&number].count_max).max(1)
    }

    /// Notes that `number`, which was first in line, has got credit for `count` messages.
    pub(super) fn granted(&mut self, now: Instant, number: u32, count: u32) {
        self.line.pop_first();
        self.open.insert((now, number));
        let record = self.records.get_mut(&number).expect("it was in line");
        let first_requested_at = record.first_requested_at.or(Some(now));
        *record =
            Record { place: None, requested_at: Some(now), count, first_requested_at, ..*record };
    }

    /// Whether an address is empty, or has had its time.
    pub(super) fn can_yield(&self, now: Instant, number: u32) -> bool {
        self.records.get(&number).is_some_and(|record| match record.requested_at {
            Some(at) => at + PATIENCE <= now,
            None => record.first_requested_at.is_some_and(|at| at + TIME_SLICE <= now),
        })
    }

    /// When another one in line may be asked, if none sends a message.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let is_blocked = !self.line.is_empty() && self.open.len() >= OPEN_MIN + self.width;
        self.open.first().filter(|_| is_blocked).map(|(at, _)| *at + PATIENCE)
    }
}
