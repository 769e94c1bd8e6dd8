//! Schedules: their rules, and what a list says about them.

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, DedupHash, KeyId, MessageId},
    limits::SCHEDULE_TEXT_BYTES_MAX,
    principal::PrincipalName,
    time::WallTime,
};

use crate::json::names;

record! {
    /// When a schedule ticks.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ScheduleRules {
        /// A cron expression.
        pub expression: String [max SCHEDULE_TEXT_BYTES_MAX],
        /// A name of the IANA database.
        pub zone: String [max SCHEDULE_TEXT_BYTES_MAX],
        /// A tick that could not be stored in time still comes within this time.
        pub catch_up: Duration,
        /// A tick is left out while a group has not settled the one before.
        pub skips_overlap: bool,
    }
}

variants! {
    /// What a request does to a schedule, beside giving it a template.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum ScheduleWrite {
        /// The cluster ticks, under this name. A pause stays, and so does the next tick unless
        /// expression or zone are new.
        Set(String [max SCHEDULE_TEXT_BYTES_MAX], ScheduleRules) = 1,
        /// A process sends the ticks, and has sent those up to this time. Its template has only the
        /// name. It changes nothing if the cluster ticks.
        Hold(ScheduleRules, Option<WallTime>) = 2,
        /// The template is that with this id, under a later key epoch of the same sender.
        Reseal(MessageId) = 3,
    }
}

names! {
    /// Whether a schedule ticks.
    ScheduleState {
        Active = 0, "active", "the cluster sends its ticks";
        Held = 1, "held", "it ticks while a process runs it";
        Paused = 2, "paused", "its ticks are left out until it is resumed";
        Revoked = 3, "revoked", "it pauses, because its sender may no longer publish there";
    }
}

record! {
    /// A schedule without its template.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ScheduleInfo {
        /// Address of its ticks.
        pub address: Address,
        /// Hash of its name.
        pub key: DedupHash,
        /// Nodes do not know that of a schedule which a process holds. Its template has it.
        pub name: Option<String>,
        /// A process sends its ticks, and not the cluster.
        pub is_held: bool,
        /// When it ticks.
        pub rules: ScheduleRules,
        /// Whether it ticks.
        pub state: ScheduleState,
        /// The principal that its ticks come from. `None`: root.
        pub sender: Option<PrincipalName>,
        /// The key epoch of its template.
        pub key_id: KeyId,
        /// The latest tick that was stored.
        pub last: Option<WallTime>,
        /// The first tick that is neither stored nor left out.
        pub next: WallTime,
        /// Ticks that were left out because the one before had not ended.
        pub skipped: u64,
        /// The latest time at which it gave up ticks that were too late.
        pub missed_at: Option<WallTime>,
    }
}

record! {
    /// Some schedules of one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SchedulePage {
        /// By address and key.
        pub schedules: Vec<ScheduleInfo>,
        /// After which one to go on. `None`: this is the last page.
        pub next: Option<(Address, DedupHash)>,
    }
}
