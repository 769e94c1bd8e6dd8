//! The longest tolerated wait of groups, beyond which `status` reports `unforwarded`.
//!
//! It is for a group whose consumer copies the messages to another address: the consumers there
//! cannot notice that messages are missing. No delivery depends on it, so shards have no copy.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
};
use swarmmq_queues::outcome::Outcome;

use crate::Catalog;

record! {
    /// The groups that have a longest tolerated wait.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct WaitLimits {
        /// An address without such a group has no entry.
        by_address: BTreeMap<Address, BTreeMap<GroupName, Duration>>,
    }
}

impl WaitLimits {
    /// Whether no group has a limit.
    pub fn is_empty(&self) -> bool {
        self.by_address.is_empty()
    }

    /// The limit of one group. `None`: any wait is tolerated.
    pub fn of(&self, address: &Address, group: &GroupName) -> Option<Duration> {
        self.by_address.get(address)?.get(group).copied()
    }

    pub(crate) fn set(&mut self, address: &Address, group: &GroupName, wait_max: Option<Duration>) {
        if let Some(wait_max) = wait_max {
            self.by_address.entry(address.clone()).or_default().insert(group.clone(), wait_max);
        } else if let Some(groups) = self.by_address.get_mut(address) {
            groups.remove(group);
            if groups.is_empty() {
                self.by_address.remove(address);
            }
        }
    }

    pub(crate) fn remove_address(&mut self, address: &Address) {
        self.by_address.remove(address);
    }
}

/// The limit of a group in data format 3, which stores it in the name.
pub fn in_format_3(group: &GroupName) -> Option<Duration> {
    group.as_str().starts_with("forward-").then_some(Duration::from_secs(20))
}

impl Catalog {
    pub(crate) fn limit_wait(
        &mut self,
        address: &Address,
        group: &GroupName,
        wait_max: Option<Duration>,
    ) -> Outcome {
        if self.group(address, group).is_none() {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        self.wait_limits.set(address, group, wait_max);
        Outcome::Done
    }

    /// Gives each group the limit that it has had [in format 3](in_format_3). Called once, before
    /// the first entry of a later format. Cost: O(groups).
    pub fn convert_wait_limits(&mut self) {
        for (address, entry) in &self.addresses {
            for group in entry.groups.keys() {
                self.wait_limits.set(address, group, in_format_3(group));
            }
        }
    }

    /// Whether every wait limit belongs to a group that exists.
    pub fn has_groups_of_wait_limits(&self) -> bool {
        self.wait_limits.by_address.iter().all(|(address, groups)| {
            groups.keys().all(|group| self.group(address, group).is_some())
        })
    }
}
