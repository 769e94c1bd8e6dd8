//! Events on their way into the log: collected into entries, proposed, and answered after their
//! commit.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use swarmmq_protocol::id::{LaneName, Sequence};

use swarmmq_queues::event::Event;

use super::{Ticket, entry::EntryWriter, log_clock::LogClock};
use crate::{raft::group::RaftGroup, shard::entry::Command, time::Now};

/// One slot per event of an entry, in order.
type Tickets = Vec<Option<Ticket>>;

#[derive(Debug, Default)]
struct Draft {
    entry: EntryWriter,
    tickets: Tickets,
}

/// The batches of one lane that are not applied yet.
#[derive(Debug)]
struct Proposed {
    last: Sequence,
    batches: u32,
}

/// Events that this replica has accepted and not applied yet.
#[derive(Debug)]
pub(super) struct Proposals {
    entry_bytes_max: usize,
    /// Data format of the cluster, as far as this replica knows it. Entries are written in it.
    pub(super) format: u8,
    /// The entry that takes new events.
    open: Draft,
    /// The open entry holds only acknowledgements. They can wait for new messages.
    lingers: bool,
    /// Complete entries that are not proposed yet.
    complete: VecDeque<Draft>,
    /// Tickets of proposed entries, by index.
    uncommitted: VecDeque<(u64, Tickets)>,
    /// Lanes with batches that are not applied yet.
    sequences: BTreeMap<LaneName, Proposed>,
    /// Catalog revision of the latest removal that was proposed.
    removed_revision: u64,
}

impl Proposals {
    /// * `entry_bytes_max`: largest entry, in bytes. A longer event still gets an entry of its own.
    pub(super) fn new(entry_bytes_max: usize, format: u8) -> Self {
        Self {
            entry_bytes_max,
            format,
            open: Draft::default(),
            lingers: false,
            complete: VecDeque::new(),
            uncommitted: VecDeque::new(),
            sequences: BTreeMap::new(),
            removed_revision: 0,
        }
    }

    /// Adds `event` to the open entry. The response carries `ticket`, if there is one.
    pub(super) fn push(&mut self, event: &Command, ticket: Option<Ticket>) {
        // Requests are refused before. In the log, the event would stop every earlier release.
        assert!(event.format() <= self.format, "{event:?} in data format {}", self.format);
        self.lingers = false;
        self.removed_revision =
            self.removed_revision.max(event.event().map_or(0, Event::removed_revision));
        if let Some(entry) = self.open.entry.push(event, self.entry_bytes_max) {
            let tickets = std::mem::take(&mut self.open.tickets);
            self.complete.push_back(Draft { entry, tickets });
        }
        self.open.tickets.push(ticket);
        if self.open.entry.count() == u16::MAX {
            self.complete.push_back(std::mem::take(&mut self.open));
        }
    }

    /// Puts `event` into an entry of its own, before all that are not proposed yet.
    pub(super) fn push_first(&mut self, event: &Command) {
        let mut entry = EntryWriter::default();
        entry.push(event, self.entry_bytes_max);
        self.complete.push_front(Draft { entry, tickets: vec![None] });
    }

    /// Whether the open entry holds nothing that another event would delay.
    pub(super) fn can_linger(&self) -> bool {
        self.lingers || self.open.entry.is_empty()
    }

    /// Sets whether the open entry can wait for other events.
    pub(super) fn linger(&mut self, lingers: bool) {
        self.lingers = lingers;
    }

    /// Whether all events are proposed.
    pub(super) fn are_proposed(&self) -> bool {
        self.complete.is_empty() && self.open.entry.is_empty()
    }

    /// Completes the open entry, unless it can wait.
    pub(super) fn close(&mut self) {
        if !self.open.entry.is_empty() && !self.lingers {
            let next = Draft { entry: self.open.entry.next(), tickets: Vec::new() };
            self.complete.push_back(std::mem::replace(&mut self.open, next));
        }
    }

    /// Proposes all complete entries. Returns the tickets of events that the group refused, because
    /// this replica lost leadership after it had accepted them.
    pub(super) fn propose(
        &mut self,
        now: Now,
        clock: &mut LogClock,
        group: &mut RaftGroup,
    ) -> Vec<Ticket> {
        let mut refused = Vec::new();
        while let Some(Draft { entry, tickets }) = self.complete.pop_front() {
            assert_eq!(
                tickets.len(),
                usize::from(entry.count()),
                "each event has a slot for its ticket"
            );
            match group.propose(entry.finish(self.format, clock.stamp(now))) {
                Some(index) => self.uncommitted.push_back((index, tickets)),
                None => refused.extend(tickets.into_iter().flatten()),
            }
        }
        refused
    }

    /// The entry at `index` is committed. Returns its tickets; none if another replica proposed it.
    pub(super) fn committed(&mut self, index: u64) -> Tickets {
        let oldest = self.uncommitted.front().map_or(index, |(first, _)| *first);
        assert!(index <= oldest, "no proposed entry is passed without its responses");
        match self.uncommitted.front() {
            Some((first, _)) if *first == index => {
                self.uncommitted.pop_front().expect("looked at above").1
            }
            _ => Vec::new(),
        }
    }

    /// Ends the term. Returns the tickets of events that were never proposed, and of those whose
    /// outcome is unknown.
    pub(super) fn end_term(&mut self) -> (Vec<Ticket>, Vec<Ticket>) {
        self.lingers = false;
        let open = std::mem::take(&mut self.open);
        let unproposed = self.complete.drain(..).chain([open]).flat_map(|draft| draft.tickets);
        let unproposed = unproposed.flatten().collect();
        let unknown =
            self.uncommitted.drain(..).flat_map(|(_, tickets)| tickets).flatten().collect();
        self.sequences.clear();
        (unproposed, unknown)
    }

    /// Highest sequence that `lane` has proposed, while some of its batches are not applied.
    pub(super) fn last_sequence(&self, lane: &LaneName) -> Option<Sequence> {
        self.sequences.get(lane).map(|proposed| proposed.last)
    }

    /// `lane` has proposed one more batch, and all messages up to `last`.
    pub(super) fn batch_proposed(&mut self, lane: &LaneName, last: Sequence) {
        let proposed = self.sequences.entry(lane.clone()).or_insert(Proposed { last, batches: 0 });
        *proposed = Proposed { last, batches: proposed.batches + 1 };
    }

    /// Forgets a lane once all its batches are applied. Clients choose the names, so nothing may
    /// stay here for one that has no place in the state.
    pub(super) fn applied(&mut self, event: &Event) {
        if let Event::Published { batch, .. } = event
            && !self.sequences.is_empty()
            && let Entry::Occupied(mut proposed) = self.sequences.entry(batch.lane().clone())
        {
            proposed.get_mut().batches -= 1;
            if proposed.get().batches == 0 {
                proposed.remove();
            }
        }
    }

    /// Forgets all proposed sequences: the state is not the one that they follow.
    pub(super) fn forget_sequences(&mut self) {
        self.sequences.clear();
    }

    /// Catalog revision of the latest removal that was proposed.
    pub(super) fn removed_revision(&self) -> u64 {
        self.removed_revision
    }
}
