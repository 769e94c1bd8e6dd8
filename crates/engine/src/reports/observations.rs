//! What the history compares and records: the state of this node, and its measurements.

use std::time::Duration;

use swarmmq_admin::history::{LinkMeasurement, LinkState, Measurement, RouteInUse, View};
use swarmmq_overlay::routing::link_measurements::Link;
use swarmmq_protocol::id::NodeId;

use super::{metric_values::latencies, node_view::NodeView, status};
use crate::history::{measurements::ProcessTotals, observer::Observation};

/// The cluster as `this` sees it now.
pub(crate) fn view(this: &NodeView<'_>) -> View {
    let route = |(to, choice): (NodeId, &swarmmq_overlay::routing::flap_damping::Choice)| {
        RouteInUse { to, path: choice.path.clone().unwrap_or_default(), reason: choice.why }
    };
    View {
        status: status::status(this),
        routes: this.overlay().choices().map(route).collect(),
        settings: this.context.settings.as_text(),
    }
}

pub(crate) fn observe(this: &NodeView<'_>) -> Observation {
    let (now, overlay, view) = (this.context.now.monotonic, this.overlay(), view(this));
    let link = |(node, link): (NodeId, &Link)| {
        let state = match () {
            () if overlay.has_process_ended(node) => LinkState::Ended,
            () if !link.is_open() => LinkState::Closed,
            () if link.is_silent() => LinkState::Silent,
            () if link.failures.clone().is_suppressed(now) => LinkState::Flapping,
            () if link.narrow_bytes(now).is_some() => LinkState::Narrow,
            () => LinkState::Up,
        };
        (node, state, link.rtt_us(), overlay.gossip().loss_permille(node))
    };
    let loads = view
        .status
        .nodes
        .iter()
        .filter_map(|node| Some((node.id, overlay.report(node.id)?.load)))
        .collect();
    Observation { links: overlay.links().iter().map(link).collect(), loads, view }
}

/// * `peaks`: longest sync and longest delay of the event loop since the previous reading.
pub(crate) fn read(this: &NodeView<'_>, peaks: (Duration, Duration)) -> ProcessTotals {
    let (overlay, clients, leader) = (this.overlay(), &this.clients.totals, this.leader.totals);
    let link = |(peer, link): (NodeId, &Link)| LinkMeasurement {
        peer,
        rtt_us: link.rtt_us(),
        bytes: this.peers.received_bytes(peer),
        loss_permille: if link.is_open() && !link.is_quiet(this.context.now.monotonic) {
            overlay.gossip().loss_permille(peer)
        } else {
            1_000
        },
    };
    let led = this.shards().iter().filter(|shard| shard.is_serving());
    let [confirm, deliver, settle] = latencies(this).map(|latency| latency.all.histogram);
    ProcessTotals(Measurement {
        confirm,
        deliver,
        settle,
        confirmed: clients.accepted,
        refused: clients.refused.values().sum(),
        delivered: leader.delivered,
        settled: leader.settled,
        traces_dropped: this.shards().iter().map(|shard| shard.tracer.dropped).sum(),
        processor_ms: this.reports.processor_time.as_millis() as u64,
        connections: this.clients.connection_count() as u64,
        queued: led
            .flat_map(|shard| shard.data().live_segments().values())
            .map(|live| live.messages)
            .sum(),
        fsync_us: peaks.0.as_micros() as u64,
        lag_us: peaks.1.as_micros() as u64,
        free_bytes: this.storage.free_bytes(),
        links: overlay.links().iter().map(link).collect(),
        ..Measurement::default()
    })
}
