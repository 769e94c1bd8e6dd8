//! Name, type, unit and meaning of every metric, and the alerts on them. `/metrics`, its reference
//! page, the Grafana dashboard and the alert rules all come from this table.

#![cfg_attr(
    not(test),
    expect(dead_code, reason = "only the generated files have labels, notes and alerts")
)]

use Kind::{Age, Counter, Gauge, Histogram};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
    /// A gauge in seconds. The engine has no clock, so it gives the start.
    Age,
    Histogram,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Counter => "counter",
            Gauge | Age => "gauge",
            Histogram => "histogram",
        }
    }
}

/// Name, severity, how long it must last, condition with `@` for the metric, summary, and page.
pub(super) type Alert =
    (&'static str, &'static str, &'static str, &'static str, &'static str, &'static str);

pub(super) struct Definition {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) labels: &'static str,
    pub(super) meaning: &'static str,
    pub(super) alerts: [Option<Alert>; 2],
}

const fn metric(kind: Kind, name: &'static str, meaning: &'static str) -> Definition {
    Definition { name, kind, labels: "", meaning, alerts: [None; 2] }
}

impl Definition {
    const fn by(self, labels: &'static str) -> Self {
        Self { labels, ..self }
    }

    const fn alert(self, alert: Alert) -> Self {
        match self.alerts {
            [None, _] => Self { alerts: [Some(alert), None], ..self },
            [first, None] => Self { alerts: [first, Some(alert)], ..self },
            _ => panic!("a metric has at most two alerts"),
        }
    }

    /// The end of its name, if that is a unit.
    pub(super) fn unit(&self) -> Option<&'static str> {
        ["seconds", "bytes", "bytes_per_second"]
            .into_iter()
            .find(|unit| self.name.trim_end_matches("_total").ends_with(unit))
    }
}

pub(super) struct Section {
    pub(super) title: &'static str,
    pub(super) note: &'static str,
    pub(super) metrics: &'static [Definition],
}

pub(super) fn definitions() -> impl Iterator<Item = &'static Definition> {
    SECTIONS.iter().flat_map(|section| section.metrics)
}

pub(super) const SECTIONS: &[Section] = &[
    Section {
        title: "Latencies",
        note: "\
Buckets reach from 0.1 ms to 1 h. The first three have traced messages as exemplars, with `trace_id`
and `message_id`. `swarmmq settings set metrics.addresses=a,b` gives addresses histograms of their own.",
        metrics: &[
            metric(
                Histogram,
                "swarmmq_confirm_seconds",
                "From the receipt of a message by this node to its confirmation",
            )
            .alert((
                "PublishingSlow",
                "warning",
                "10m",
                "histogram_quantile(0.99, sum by (job, le) (rate(@_bucket[5m]))) > 1",
                "Producers wait for more than a second",
                "operate/what-happened.md",
            )),
            metric(
                Histogram,
                "swarmmq_deliver_seconds",
                "From the log to the first delivery to each group, at the leader, in steps of 1 ms",
            ),
            metric(
                Histogram,
                "swarmmq_settle_seconds",
                "From a delivery to the commit of its settlement, at the leader",
            ),
            metric(
                Histogram,
                "swarmmq_hop_seconds",
                "Half the round trip of probes over the link with a node",
            )
            .by("node"),
            metric(Histogram, "swarmmq_loop_lag_seconds", "Largest delay of the event loop in every 200 ms"),
            metric(Histogram, "swarmmq_log_fsync_seconds", "Time to write and sync one batch").alert((
                "DiskSlow",
                "warning",
                "10m",
                "histogram_quantile(0.99, rate(@_bucket[5m])) > 0.2",
                "A disk syncs slowly",
                "operate/troubleshooting.md#a-node-is-slow",
            )),
            metric(
                Gauge,
                "swarmmq_client_confirm_p99_seconds",
                "p99 from send to confirmation as the middle client reports it, in the latest second with reports",
            ),
            metric(Histogram, "swarmmq_address_confirm_seconds", "Time to confirm, for one address")
                .by("address"),
            metric(Histogram, "swarmmq_address_deliver_seconds", "Time to deliver, for one address")
                .by("address"),
            metric(Histogram, "swarmmq_address_settle_seconds", "Time to settle, for one address")
                .by("address"),
        ],
    },
    Section {
        title: "Messages",
        note: "\
Counters of this node. A message that enters through another node is counted there, too, as
forwarded.",
        metrics: &[
            metric(Counter, "swarmmq_messages_accepted_total", "Messages stored in the log"),
            metric(
                Counter,
                "swarmmq_messages_deduplicated_total",
                "Messages dropped because they were stored before",
            ),
            metric(Counter, "swarmmq_messages_rejected_total", "Messages refused, by reason")
                .by("code")
                .alert((
                    "PublishesRefused",
                    "warning",
                    "5m",
                    "sum by (job, code) (rate(@[2m])) > 0",
                    "Messages are refused",
                    "reference/errors.md#codes",
                )),
            metric(
                Counter,
                "swarmmq_messages_forwarded_total",
                "Messages of clients forwarded to the leader of their shard",
            ),
            metric(Counter, "swarmmq_publish_frames_total", "Publish frames received"),
            metric(
                Counter,
                "swarmmq_messages_delivered_total",
                "Messages sent to consumers, redeliveries included",
            ),
            metric(Counter, "swarmmq_messages_redelivered_total", "Messages sent to a group again"),
            metric(
                Counter,
                "swarmmq_messages_settled_total",
                "Settlements committed: acknowledged, to be retried, given back or dead-lettered",
            ),
            metric(
                Counter,
                "swarmmq_messages_deleted_total",
                "Messages and dead letters deleted by a command, or by the expiry of a group",
            ),
            metric(Counter, "swarmmq_leases_expired_total", "Leases that expired before a settlement"),
            metric(
                Counter,
                "swarmmq_traces_dropped_total",
                "Steps of traced messages that were not recorded, because there were too many",
            ),
            metric(
                Counter,
                "swarmmq_spans_exported_total",
                "Spans for the collector. Failed ones were refused, or did not fit into the queue",
            )
            .by("result"),
        ],
    },
    Section {
        title: "Queues",
        note: "\
Each node reports the queues of the shards that it leads. Add up the nodes for the whole cluster,
except for `swarmmq_addresses` and `swarmmq_groups`: these are the same on all nodes.",
        metrics: &[
            metric(
                Gauge,
                "swarmmq_queue_depth",
                "Messages in shards that this node leads, dead letters included",
            ),
            metric(
                Gauge,
                "swarmmq_queue_bytes",
                "Encrypted bytes of messages in shards that this node leads",
            ),
            metric(Gauge, "swarmmq_queue_delayed", "Messages that are not due yet in shards that this node leads"),
            metric(Gauge, "swarmmq_queue_dead_letters", "Dead letters in shards that this node leads").alert(
                (
                    "DeadLetters",
                    "warning",
                    "15m",
                    "sum by (job) (@) > 0",
                    "There are dead letters",
                    "guides/dead-letters.md",
                ),
            ),
            metric(
                Age,
                "swarmmq_queue_oldest_age_seconds",
                "Age of the oldest message in shards that this node leads, without dead letters",
            ),
            metric(
                Gauge,
                "swarmmq_address_without_group_bytes",
                "Encrypted bytes of an address that no group reads; the 100 fullest are listed",
            )
            .by("address")
            .alert((
                "AddressWithoutGroup",
                "warning",
                "15m",
                "sum by (job, address) (@) > 0",
                "An address keeps messages that no group reads",
                "operate/lagging-consumers.md",
            )),
            metric(Gauge, "swarmmq_addresses", "Addresses"),
            metric(Gauge, "swarmmq_groups", "Groups of all addresses"),
            metric(Gauge, "swarmmq_cache_bytes", "Memory of cached log entries"),
        ],
    },
    Section {
        title: "Groups",
        note: "\
The metrics that begin with `swarmmq_group_` have the labels `address` and `group`, and cover the
shards that the node leads. Ages count from the time at which a message was stored.

A node lists the first 200 groups by address and name, and the 100 that are furthest behind in its
shards, if by a minute or more. While it reads its log at the start, it lists none. When the groups of
an address are thousands of messages apart, `lag_messages` of those ahead can be too low; the age is
always exact. `swarmmq address info ADDRESS` counts exactly.",
        metrics: &[
            metric(
                Gauge,
                "swarmmq_group_lag_messages",
                "Messages that a group has not settled, by address and group",
            )
            .by("address, group"),
            metric(
                Age,
                "swarmmq_group_lag_seconds",
                "Age of the oldest message that a group has not settled, by address and group",
            )
            .by("address, group")
            .alert((
                "GroupBehind",
                "warning",
                "5m",
                "max by (job, address, group) (@) > 600",
                "A group is ten minutes behind",
                "operate/lagging-consumers.md",
            )),
            metric(
                Gauge,
                "swarmmq_group_leased_messages",
                "Messages leased to consumers of a group, by address and group",
            )
            .by("address, group"),
            metric(
                Gauge,
                "swarmmq_group_dead_lettered_messages",
                "Messages dead-lettered by a group since it was created, by address and group",
            )
            .by("address, group"),
            metric(
                Gauge,
                "swarmmq_groups_unlisted",
                "Groups without metrics of their own, because there are too many",
            ),
        ],
    },
    Section {
        title: "Connections and access",
        note: "\
`swarmmq_refusals_total` has the label `reason`, a [code](errors.md#codes).
`swarmmq_tls_failures_total` has the labels `port` and `reason`.",
        metrics: &[
            metric(Gauge, "swarmmq_connections", "Connections open"),
            metric(Counter, "swarmmq_connections_accepted_total", "Connections accepted"),
            metric(Counter, "swarmmq_connections_refused_total", "Connections refused during the handshake")
                .alert((
                    "ClientsRefused",
                    "warning",
                    "15m",
                    "rate(@[5m]) > 0",
                    "Clients are refused",
                    "operate/access.md#audit-log",
                )),
            metric(
                Counter,
                "swarmmq_connections_shed_total",
                "Connections closed because there were too many",
            ),
            metric(Gauge, "swarmmq_subscriptions", "Subscriptions open"),
            metric(Counter, "swarmmq_frames_malformed_total", "Connections closed because of malformed data"),
            metric(Counter, "swarmmq_refusals_total", "Connections, requests and joins refused, by reason")
                .by("reason"),
            metric(Counter, "swarmmq_pauses_total", "Times that a quota slowed down a principal"),
            metric(Gauge, "swarmmq_keyring_keys", "Accepted keys of this kind: 2 during a rotation")
                .by("key"),
            metric(Counter, "swarmmq_keyring_reloads_total", "Reloads of a changed keyring, by result")
                .by("result"),
            metric(
                Gauge,
                "swarmmq_tls_certificate_expires_at_seconds",
                "When this node's certificate expires, in seconds since 1970. Absent without TLS",
            ),
            metric(Counter, "swarmmq_tls_reloads_total", "Reloads of changed certificate files, by result")
                .by("result"),
            metric(Counter, "swarmmq_tls_failures_total", "Failed TLS handshakes, by port and reason")
                .by("port, reason"),
        ],
    },
    Section {
        title: "Links and routes between nodes",
        note: "\
The metrics of links, routes and slow nodes have the label `node`. `swarmmq_route_migrations_total`
has the label `end`: `drained` when all packets on the previous route arrived, `aborted` when they
did not arrive in time and were requested again.",
        metrics: &[
            metric(Gauge, "swarmmq_peers", "Nodes connected to this one"),
            metric(Gauge, "swarmmq_link_rtt_seconds", "Smoothed round-trip time of the link with a node")
                .by("node"),
            metric(
                Gauge,
                "swarmmq_link_throughput_bytes_per_second",
                "Throughput of the link with a node, where it was recently measured to be low",
            )
            .by("node"),
            metric(Gauge, "swarmmq_route_hops", "Links on the route to a node; 0 if there is no route")
                .by("node")
                .alert((
                    "LinkBypassed",
                    "warning",
                    "10m",
                    "@ != 1",
                    "A node reaches another only by a detour, or not at all",
                    "operate/routes.md",
                )),
            metric(Counter, "swarmmq_route_changes_total", "Changes of the route to a node").by("node"),
            metric(
                Counter,
                "swarmmq_route_migrations_total",
                "Changes to a better route, by whether all packets on the previous one arrived",
            )
            .by("end"),
            metric(Counter, "swarmmq_packets_relayed_total", "Packets forwarded for other nodes"),
            metric(
                Gauge,
                "swarmmq_node_slow",
                "1 if this node considers the other node, or itself, too slow to lead",
            )
            .by("node"),
            metric(
                Counter,
                "swarmmq_leader_transfers_total",
                "Leadership transfers from this node because it was slow",
            ),
            metric(
                Counter,
                "swarmmq_cross_zone_received_bytes_total",
                "Bytes of packets that arrived from nodes in other zones",
            ),
            metric(Counter, "swarmmq_gossip_sent_total", "Gossip datagrams sent"),
            metric(Counter, "swarmmq_gossip_unsent_total", "Gossip datagrams that could not be sent"),
            metric(Counter, "swarmmq_gossip_received_total", "Gossip datagrams accepted"),
            metric(
                Counter,
                "swarmmq_gossip_refused_total",
                "Gossip datagrams refused: forged, or for another node",
            ),
            metric(
                Counter,
                "swarmmq_link_received_bytes_total",
                "Bytes of packets that arrived over the link with a node",
            )
            .by("node"),
        ],
    },
    Section {
        title: "State of the cluster",
        note: "\
Each node reports its own view. One that is cut off sees all others as unreachable, so the alerts
take the best view, or that of nodes with a quorum.",
        metrics: &[
            metric(Gauge, "swarmmq_status", "State that `status` prints: 0 healthy, 1 degraded, 2 critical")
                .alert((
                    "Problem",
                    "warning",
                    "10m",
                    "max by (job, kind, node) (swarmmq_problem{severity!=\"critical\"} and on (job, instance) swarmmq_quorum == 1)",
                    "`status` lists a problem",
                    "operate/monitoring.md#status",
                )),
            metric(Gauge, "swarmmq_problem", "1 for each kind of problem that `status` lists")
                .by("kind, severity, node")
                .alert((
                    "CriticalProblem",
                    "critical",
                    "1m",
                    "max by (job, kind, node) (@{severity=\"critical\"} and on (job, instance) swarmmq_quorum == 1)",
                    "Requests are refused or not served",
                    "operate/monitoring.md#status",
                )),
            metric(
                Gauge,
                "swarmmq_quorum",
                "1 if this node reaches a majority of the cluster, and no recovery has expelled it",
            )
            .alert((
                "NodeWithoutQuorum",
                "critical",
                "2m",
                "@ == 0",
                "A node runs, but is cut off or expelled",
                "operate/lost-majority.md#a-node-is-cut-off",
            )),
            metric(Gauge, "swarmmq_node_unreachable", "1 if this node does not hear the member")
                .by("node")
                .alert((
                    "NodeUnreachable",
                    "warning",
                    "5m",
                    "max by (job, node) (@ and on (job, instance) swarmmq_quorum == 1) > 0",
                    "The majority cannot reach a member",
                    "operate/monitoring.md#status",
                )),
            metric(
                Gauge,
                "swarmmq_shards_without_redundancy",
                "Shards that the loss of one node would stop. 0 in a cluster that never had three nodes",
            )
            .alert((
                "RedundancyLost",
                "critical",
                "5m",
                "min by (job) (@) > 0",
                "The loss of one more node would stop shards",
                "operate/add-and-replace-nodes.md#replace-a-machine-or-a-disk",
            )),
        ],
    },
    Section {
        title: "Log, disk and process",
        note: "\
The reserve is 5 % of the disk, at least 64 MiB.",
        metrics: &[
            metric(Gauge, "swarmmq_shards", "Shards of the cluster, the one with its metadata included"),
            metric(Gauge, "swarmmq_shards_serving", "Shards that this node leads"),
            metric(
                Gauge,
                "swarmmq_shard_messages_per_second",
                "Messages that a shard led here takes and delivers, together. Idle shards are left out",
            )
            .by("shard"),
            metric(Gauge, "swarmmq_shard_bytes_per_second", "Sealed bytes of these messages").by("shard"),
            metric(
                Gauge,
                "swarmmq_shards_damaged",
                "Shards that lack data on this node because its disk is damaged, or have some in a damaged segment",
            ),
            metric(Gauge, "swarmmq_log_stopped", "1 after a disk error stopped the log"),
            metric(Gauge, "swarmmq_log_segments", "Log segments in use"),
            metric(
                Gauge,
                "swarmmq_log_segments_unchecked",
                "Segments that the scrubber has still to check in this pass, or that wait for their repair",
            ),
            metric(Counter, "swarmmq_log_segments_damaged_total", "Segments in which the start or the scrubber found damage"),
            metric(Gauge, "swarmmq_log_bytes", "Size of the log segments in use"),
            metric(Counter, "swarmmq_log_snapshots_total", "Shard snapshots written"),
            metric(
                Counter,
                "swarmmq_log_messages_copied_total",
                "Messages copied from old log segments into new ones",
            ),
            metric(Gauge, "swarmmq_disk_free_bytes", "Free disk space for the log"),
            metric(Gauge, "swarmmq_disk_reserve_bytes", "Free disk space below which publishes are refused"),
            metric(
                Gauge,
                "swarmmq_index_bytes",
                "Memory that messages, addresses, groups and deduplication keys count as, without the first 8 MiB of leases and retries",
            ),
            metric(Gauge, "swarmmq_index_limit_bytes", "Size of the index from which publishes are refused"),
            metric(
                Gauge,
                "swarmmq_backup_completed_at_seconds",
                "When the latest backup was completed, in seconds since 1970; 0: never",
            )
            .alert((
                "BackupOld",
                "warning",
                "10m",
                "time() - max by (job) (@ > 0) > 26 * 3600",
                "The latest backup is more than a day old",
                "operate/backup.md",
            ))
            .alert((
                "BackupMissing",
                "warning",
                "26h",
                "max by (job) (@) == 0",
                "No backup of this cluster has ever succeeded",
                "operate/backup.md",
            )),
            metric(
                Gauge,
                "swarmmq_backup_lag_seconds",
                "Age of the last moment that a following backup has; absent if none is expected, or it has saved nothing",
            )
            .alert((
                "BackupBehind",
                "warning",
                "1m",
                "min by (job) (@) > 30",
                "The following backup is behind",
                "operate/backup.md",
            )),
            metric(
                Gauge,
                "swarmmq_start_time_seconds",
                "When this process started to serve, in seconds since 1970",
            )
            .alert((
                "NodeRestarting",
                "warning",
                "0m",
                "changes(@[30m]) > 2",
                "A node restarts again and again",
                "operate/what-happened.md",
            )),
            metric(Gauge, "swarmmq_build_info", "Version of this node").by("version").alert((
                "NodeDown",
                "critical",
                "2m",
                "up == 0 and on (job) (last_over_time(@[1d]) or up{job=~\".*swarmmq.*\"} or ALERTS{alertname=\"SwarmMQNodeDown\"})",
                "A node does not respond",
                "operate/restart.md",
            ))
            .alert((
                "NodesVanished",
                "critical",
                "2m",
                "group by (job) (last_over_time(@[7d]) or last_over_time(up{job=~\".*swarmmq.*\"}[7d])) unless on (job) (up or @)",
                "Prometheus finds no node of this cluster any more",
                "operate/monitoring.md#alerts",
            )),
            metric(Gauge, "swarmmq_shards_leaderless", "Shards whose leader this node does not know").alert(
                (
                    "ShardWithoutLeader",
                    "critical",
                    "1m",
                    "min by (job) (@) > 0",
                    "A shard has no leader",
                    "operate/lost-majority.md",
                ),
            ),
            metric(Counter, "process_cpu_seconds_total", "Processor time of the process"),
            metric(Gauge, "process_resident_memory_bytes", "Memory of the process"),
            metric(Gauge, "process_open_fds", "Open files and sockets"),
            metric(Gauge, "process_max_fds", "Limit for open files and sockets"),
        ],
    },
];
