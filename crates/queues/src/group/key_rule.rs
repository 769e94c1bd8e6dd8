//! What the keys of messages mean for a group. That follows from the order of its address, from its
//! limit per key, and from the data format.

use swarmmq_admin::group::Controls;
use swarmmq_protocol::{delivery::Priority, order::Order};

use super::{Messages, line::Flow};
use crate::{index::Listing, message::Message};

/// How a group leases the messages of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyRule {
    /// Like messages without a key. Order `total`, for a group from before data format 4.
    #[default]
    Ignored,
    /// To any consumers at once, and keys take turns. Order `none`.
    Unordered,
    /// One at a time, and keys take turns. Order `key`.
    Single,
    /// In [runs](super::runs), and keys take turns. Order `key`, with a limit per key above 1.
    RunsInTurns,
    /// In runs, and the oldest message that can be leased is first. Order `total`.
    RunsInOrder,
}

impl KeyRule {
    pub(super) fn of((all, order): Messages<'_>, controls: Controls) -> Self {
        match order {
            Order::None => Self::Unordered,
            Order::Key if controls.key_limit > 1 => Self::RunsInTurns,
            Order::Key => Self::Single,
            Order::Total if all.listing() != Listing::Keys => Self::Ignored,
            Order::Total if controls.key_limit == Controls::KEYS_IGNORED => Self::Ignored,
            Order::Total => Self::RunsInOrder,
        }
    }

    /// Whether no message overtakes an earlier one of its key.
    #[inline]
    pub fn is_ordered(self) -> bool {
        matches!(self, Self::Single | Self::RunsInTurns | Self::RunsInOrder)
    }

    /// Whether a subscriber can hold several messages of such a key.
    #[inline]
    pub fn has_runs(self) -> bool {
        matches!(self, Self::RunsInTurns | Self::RunsInOrder)
    }

    /// Whether a key goes to the back of its line when it was served.
    #[inline]
    pub(super) fn takes_turns(self) -> bool {
        matches!(self, Self::Unordered | Self::Single | Self::RunsInTurns)
    }

    /// `None`: the key of `message` decides nothing, or it has none.
    #[inline]
    pub(super) fn flow_of(self, message: &Message) -> Option<Flow> {
        match self {
            Self::Ignored => None,
            Self::Unordered => Some((message.key?, message.priority)),
            Self::Single | Self::RunsInTurns | Self::RunsInOrder => {
                Some((message.key?, Priority::Normal))
            }
        }
    }
}
