//! Tells the gateway once a second how long the client's publishes have taken. Nodes cannot see the
//! way between a client and themselves, nor its retries.

use std::time::Duration;

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::{self, Latencies},
    time::Instant,
};

use crate::producer::Producer;

const REPORT_PAUSE: Duration = Duration::from_secs(1);

/// When the next report is due. It needs no timer: a client that publishes is awake anyway.
#[derive(Debug, Default)]
pub struct LatencyReports {
    /// `None`: there is no gateway yet.
    next: Option<Instant>,
}

impl LatencyReports {
    /// The reports for a new gateway.
    pub fn new(now: Instant) -> Self {
        Self { next: Some(now + REPORT_PAUSE) }
    }

    /// Appends a report for the gateway if one is due, and if `sessions` have stored anything.
    pub fn pump<'a>(
        &mut self,
        now: Instant,
        sessions: impl Iterator<Item = &'a mut Producer>,
        out: &mut BytesMut,
    ) {
        let Some(next) = self.next.as_mut().filter(|next| **next <= now) else { return };
        *next = now + REPORT_PAUSE;
        let mut all = Latencies::default();
        sessions.for_each(|session| all.merge(&session.take_latencies()));
        if all.count() > 0 {
            frame::encode(&all, 0, out);
        }
    }
}
