//! The history of a cluster: events as nodes record them, their order, and queries for them.
//!
//! Storing and exchanging events is the work of the nodes (`journal` in `replica`). See
//! docs/decisions/0026-history.md.

mod clock;
mod event;
mod flows;
mod measurement;
mod query;
mod text;
mod timeline;
mod view;

#[cfg(test)]
mod tests;

pub use self::{
    clock::{EventId, HybridTime, Origin, VectorClock, in_causal_order},
    event::{
        Body, Deletion, DeletionCause, Event, Kind, LeaderReason, Level, LinkState, RouteInputs,
        RouteState, Space, Trace, TraceDelivery, TraceReason, TraceStep, TransferReason,
        decode_events, encode_events,
    },
    flows::{Flow, Flows},
    measurement::{GroupMeasurement, LinkMeasurement, Measurement},
    query::{Cursor, Filter, OWN_MESSAGES_ONLY, Page, Query},
    text::{path_text, time_text, trial_text},
    timeline::{Line, timeline},
    view::{FULL_VIEW_PAUSE, PastView, RouteInUse, View, ViewChange, views_at},
};
