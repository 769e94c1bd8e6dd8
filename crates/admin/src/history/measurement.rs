//! What a node measures in an interval, and how short intervals merge into a long one.

use swarmmq_protocol::id::NodeId;

use crate::{histogram::Histogram, json::view};

view! {
    /// Measurements of one node in the interval that ends with their event. Counts are sums; all
    /// other values are the worst of the interval, so that merging hides no peak.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Measurement {
        /// Length of the interval.
        pub interval_ms: u64,
        /// Messages confirmed to producers connected here.
        pub confirmed: u64,
        /// Messages refused to producers connected here.
        pub refused: u64,
        /// Deliveries from shards led here.
        pub delivered: u64,
        /// Settlements in shards led here.
        pub settled: u64,
        /// Steps of messages that were not recorded, because there were too many.
        pub traces_dropped: u64,
        /// Processor time of the process.
        pub processor_ms: u64,
        /// Client connections.
        pub connections: u64,
        /// Messages in shards led here.
        pub queued: u64,
        /// Longest write and sync of the log.
        pub fsync_us: u64,
        /// Longest delay of the event loop.
        pub lag_us: u64,
        /// Least free space on the disk. `None`: not measured yet.
        pub free_bytes: Option<u64>,
        /// Links with neighbours.
        pub links: Vec<LinkMeasurement>,
        /// The groups that were furthest behind, in shards led here.
        pub groups: Vec<GroupMeasurement>,
        /// From the receipt of a message here to its confirmation.
        pub confirm: Histogram,
        /// From the log to the first delivery, in shards led here.
        pub deliver: Histogram,
        /// From a delivery to its committed settlement, in shards led here.
        pub settle: Histogram,
    }
}

view! {
    /// The link with one neighbour.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LinkMeasurement {
        /// The neighbour.
        pub peer: NodeId,
        /// Smoothed round trip.
        pub rtt_us: u32,
        /// Datagrams of the neighbour that were lost. 1,000: the link was closed or carried
        /// nothing.
        pub loss_permille: u16,
        /// Bytes of packets that arrived over it.
        pub bytes: u64,
    }
}

view! {
    /// How far one group is behind.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct GroupMeasurement {
        /// Address of the group.
        pub address: String,
        /// Name of the group.
        pub group: String,
        /// Age of its oldest unsettled message.
        pub lag_ms: u64,
        /// Its consumers at that time.
        pub consumers: u64,
    }
}

impl Measurement {
    /// Groups in one measurement.
    pub const GROUPS_MAX: usize = 3;

    /// Extends the interval by the one of `next`.
    pub fn merge(&mut self, next: &Self) {
        self.interval_ms += next.interval_ms;
        self.confirmed += next.confirmed;
        self.refused += next.refused;
        self.delivered += next.delivered;
        self.settled += next.settled;
        self.traces_dropped += next.traces_dropped;
        self.processor_ms += next.processor_ms;
        self.connections = self.connections.max(next.connections);
        self.queued = self.queued.max(next.queued);
        self.fsync_us = self.fsync_us.max(next.fsync_us);
        self.lag_us = self.lag_us.max(next.lag_us);
        self.free_bytes = self.free_bytes.into_iter().chain(next.free_bytes).min();
        self.confirm.merge(&next.confirm);
        self.deliver.merge(&next.deliver);
        self.settle.merge(&next.settle);
        for link in &next.links {
            match self.links.iter_mut().find(|known| known.peer == link.peer) {
                Some(known) => {
                    known.bytes += link.bytes;
                    known.rtt_us = known.rtt_us.max(link.rtt_us);
                    known.loss_permille = known.loss_permille.max(link.loss_permille);
                }
                None => self.links.push(*link),
            }
        }
        next.groups.iter().for_each(|group| self.add_group(group.clone()));
    }

    /// Adds a group if it is among those that are furthest behind.
    pub fn add_group(&mut self, new: GroupMeasurement) {
        match self
            .groups
            .iter_mut()
            .find(|known| known.address == new.address && known.group == new.group)
        {
            Some(known) if known.lag_ms < new.lag_ms => *known = new,
            Some(_) => {}
            None => self.groups.push(new),
        }
        self.groups.sort_by_key(|group| std::cmp::Reverse(group.lag_ms));
        self.groups.truncate(Self::GROUPS_MAX);
    }
}
