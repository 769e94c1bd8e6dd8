//! What the shell, the simulator and tests can ask a node between its inputs.

use swarmmq_admin::{
    history::View, overview::Overview, placement::PlacementReport, settings::ClusterSettings,
    status::StatusReport, trial::SettingsReport,
};
use swarmmq_overlay::Overlay;
use swarmmq_protocol::{
    error::Code,
    id::{ConsumerId, Offset, ShardId},
    time::WallTime,
};
use swarmmq_replica::{shard::Shard, time::Now, wire::handshake::PeerHello};

use super::Node;
use crate::{
    messages::io::ConnectionId,
    peers::join,
    reports::{
        self, details,
        metric_values::{self, Report},
        observations, overview, status,
    },
    trials,
};

impl Node {
    /// All shards of the node: data shards in order, then the cluster shard.
    pub fn shards(&self) -> &[Shard] {
        self.context.shards.as_slice()
    }

    /// One shard. `None`: this node does not know it, or not yet.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.context.shards.find(id).map(|index| &self.context.shards[index])
    }

    /// Membership and routes as this node sees them, read-only.
    pub fn overlay(&self) -> &Overlay {
        self.peers.overlay()
    }

    /// Whether the client of `connection` has authenticated.
    pub fn is_authenticated(&self, connection: ConnectionId) -> bool {
        self.clients.is_authenticated(connection)
    }

    /// Principal of an authenticated client. `None`: root, or no such client.
    pub fn principal_of(&self, connection: ConnectionId) -> Option<&str> {
        self.clients.name_of(connection).map(|name| name.as_str())
    }

    /// Whether a message waits here until `consumer` has credit for it. For observers outside the
    /// engine.
    pub fn parks(&self, consumer: ConsumerId, shard: ShardId, offset: Offset) -> bool {
        self.clients.parks(&self.context, consumer, shard, offset)
    }

    /// Whether the node may drain, after [`Input::StopWanted`].
    pub fn may_stop(&self) -> bool {
        self.context.wanted_stop.as_ref().is_some_and(|it| it.is_permitted)
    }

    /// Why it may not, once that is known.
    pub fn stop_obstacle(&self) -> Option<&str> {
        self.context.wanted_stop.as_ref().filter(|it| !it.is_permitted)?.obstacle.as_deref()
    }

    /// The cluster as this node sees it. Cost: O(nodes + shards + problems).
    pub fn status(&self) -> StatusReport {
        status::status(&self.components())
    }

    /// Zones, leaders and loads as this node sees them; if `plans`, also the next moves. Cost:
    /// O(shards × nodes), and as much for each move.
    pub fn placement(&self, plans: bool) -> PlacementReport {
        reports::placement::report(&self.components(), &self.node_states(), plans)
    }

    /// The settings that this node uses now, with the value that it tries.
    pub fn settings(&self) -> &ClusterSettings {
        &self.context.settings
    }

    /// The settings of the catalog and the latest trial, as this node sees them.
    pub fn settings_report(&self) -> SettingsReport {
        trials::report(&self.context)
    }

    /// Members, leaders, routes, settings and problems as this node sees them now, and the time
    /// that the history has for this moment.
    pub fn view(&self) -> (WallTime, View) {
        (self.history.time(self.context.now.monotonic), observations::view(&self.components()))
    }

    /// The cluster at a glance, with the addresses that match. Call [`Node::flush`] afterwards: it
    /// asks the other nodes for new reports. `None`: there are too many different searches.
    pub fn overview(&mut self, search: &str) -> Option<Overview> {
        if self.reports.overviews.request(&mut self.context, search)? {
            let (now, me) = (self.context.now.monotonic, self.context.me());
            let part = overview::part(&self.components(), search);
            self.reports.overviews.reported(now, me, search, part);
            if let Some(address) = overview::only_address(search) {
                let part = details::part(&self.components(), &address);
                self.reports.overviews.detailed(now, me, search, part);
            }
        }
        Some(overview::overview(&self.components(), search))
    }

    /// Whether the next flush needs a current [`Input::ProcessorTime`].
    pub fn is_measurement_due(&self, now: Now) -> bool {
        self.history.wants_sample(now.monotonic)
    }

    /// Id of the latest event of this process.
    pub fn latest_event(&self) -> swarmmq_admin::history::EventId {
        self.history.latest()
    }

    /// The hello that this node sends to others.
    pub fn hello(&self) -> PeerHello {
        let cx = &self.context;
        let format = cx.shards.catalog().members.format;
        PeerHello { generations: cx.generations.all(), ..join::hello(&cx.config, format) }
    }

    /// Whether to accept a link with the node that sent `hello`. `Err`: the reason, as a code and
    /// as text.
    pub fn admits(&self, now: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
        join::check_link(&self.context, self.clocks.corrected(now), hello)
    }

    /// Metrics and readiness. Cost: O(queues), plus up to 32,768 messages where groups differ in
    /// progress.
    pub fn report(&self) -> Report {
        metric_values::report(&self.components())
    }

    /// Segments that the scrubber has still to check in this pass, or that wait for their repair.
    pub fn unchecked_segments(&self) -> usize {
        self.storage.scrubber.unchecked_count()
    }

    /// What is missing from the shards here because of disk damage, as text.
    pub fn damage(&self) -> Vec<(ShardId, String)> {
        self.context.shards.damage()
    }
}
