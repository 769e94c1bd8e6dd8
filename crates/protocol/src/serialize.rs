//! How ids, names and times appear in JSON. The wire and the log do not use `serde`.

use crate::{
    delivery::Priority,
    id::{Address, ClusterId, ConsumerId, GroupName, MessageId, NodeId, Offset, ShardId, Term},
    time::{Instant, WallTime},
};

/// Implements `Serialize` for types that are shown as another value.
#[doc(hidden)]
#[macro_export]
macro_rules! shown_as {
    ($($type:ty),+ => |$this:ident| $value:expr) => {$(
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $this = self;
                serde::Serialize::serialize(&$value, serializer)
            }
        }
    )+};
}

shown_as!(NodeId, Offset, ShardId, Term, Instant, WallTime => |number| number.0);
// Most readers of JSON round numbers of 128 bits.
shown_as!(ClusterId, ConsumerId => |id| format_args!("{:032x}", id.0));
shown_as!(Address, GroupName, MessageId => |name| format_args!("{name}"));
shown_as!(Priority => |priority| priority.text());
