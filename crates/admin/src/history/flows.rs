//! How many messages came and went in an interval, and how many waited at its end.

use std::cmp::Reverse;

use crate::json::view;

view! {
    /// The addresses and groups that had traffic or a backlog, in the shards that one node led.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Flows {
        /// Length of the interval that ends with the event.
        pub interval_ms: u64,
        /// At most [`Flows::ROWS_MAX`].
        pub rows: Vec<Flow>,
        /// Quieter ones are left out. Otherwise a missing row has only zeros.
        pub has_more: bool,
    }
}

view! {
    /// One address, or one of its groups.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Flow {
        /// Name of the address.
        pub address: String,
        /// Empty: the address itself.
        pub group: String,
        /// Messages that the address has stored, or that the group has settled.
        pub messages: u64,
        /// Messages that the address has, or that the group has not settled.
        pub backlog: u64,
        /// Age of the oldest that the group has not settled.
        pub oldest_ms: u64,
    }
}

impl Flow {
    /// Adds the figures of other shards in the same interval.
    pub fn add(&mut self, other: &Self) {
        self.messages = self.messages.saturating_add(other.messages);
        self.backlog = self.backlog.saturating_add(other.backlog);
        self.oldest_ms = self.oldest_ms.max(other.oldest_ms);
    }
}

impl Flows {
    /// Rows in one event.
    pub const ROWS_MAX: usize = 128;

    /// Leaves out the quietest rows, if there are too many.
    pub fn truncate(&mut self) {
        if self.rows.len() > Self::ROWS_MAX {
            self.rows.sort_by_key(|row| Reverse(row.messages.saturating_add(row.backlog)));
            self.rows.truncate(Self::ROWS_MAX);
            self.has_more = true;
        }
    }

    /// Extends the interval by the one of `next`. Backlogs are those at the end, so a shard that
    /// has changed its leader counts once.
    pub fn merge(&mut self, next: &Self) {
        self.interval_ms += next.interval_ms;
        self.has_more |= next.has_more;
        self.rows.iter_mut().for_each(|row| (row.backlog, row.oldest_ms) = (0, 0));
        for new in &next.rows {
            match self.rows.iter_mut().find(|it| it.address == new.address && it.group == new.group)
            {
                Some(known) => known.add(new),
                None => self.rows.push(new.clone()),
            }
        }
        self.rows.retain(|row| row.messages > 0 || row.backlog > 0);
        self.truncate();
    }
}
