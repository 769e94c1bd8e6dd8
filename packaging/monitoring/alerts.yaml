# Generated from crates/server/src/metrics/definitions.rs. One job is one cluster.
groups:
  - name: swarmmq
    rules:
      - alert: SwarmMQPublishingSlow
        expr: "histogram_quantile(0.99, sum by (job, le) (rate(swarmmq_confirm_seconds_bucket[5m]))) > 1"
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Producers wait for more than a second{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/what-happened.md"}
      - alert: SwarmMQDiskSlow
        expr: "histogram_quantile(0.99, rate(swarmmq_log_fsync_seconds_bucket[5m])) > 0.2"
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A disk syncs slowly{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/troubleshooting.md#a-node-is-slow"}
      - alert: SwarmMQPublishesRefused
        expr: "sum by (job, code) (rate(swarmmq_messages_rejected_total[2m])) > 0"
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Messages are refused{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/reference/errors.md#codes"}
      - alert: SwarmMQDeadLetters
        expr: "sum by (job) (swarmmq_queue_dead_letters) > 0"
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "There are dead letters{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/guides/dead-letters.md"}
      - alert: SwarmMQAddressWithoutGroup
        expr: "sum by (job, address) (swarmmq_address_without_group_bytes) > 0"
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "An address keeps messages that no group reads{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/lagging-consumers.md"}
      - alert: SwarmMQGroupBehind
        expr: "max by (job, address, group) (swarmmq_group_lag_seconds) > 600"
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A group is ten minutes behind{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/lagging-consumers.md"}
      - alert: SwarmMQClientsRefused
        expr: "rate(swarmmq_connections_refused_total[5m]) > 0"
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Clients are refused{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/access.md#audit-log"}
      - alert: SwarmMQLinkBypassed
        expr: "swarmmq_route_hops != 1"
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A node reaches another only by a detour, or not at all{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/routes.md"}
      - alert: SwarmMQProblem
        expr: "max by (job, kind, node) (swarmmq_problem{severity!=\"critical\"} and on (job, instance) swarmmq_quorum == 1)"
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "`status` lists a problem{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/monitoring.md#status"}
      - alert: SwarmMQCriticalProblem
        expr: "max by (job, kind, node) (swarmmq_problem{severity=\"critical\"} and on (job, instance) swarmmq_quorum == 1)"
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Requests are refused or not served{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/monitoring.md#status"}
      - alert: SwarmMQNodeWithoutQuorum
        expr: "swarmmq_quorum == 0"
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "A node runs, but is cut off or expelled{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/lost-majority.md#a-node-is-cut-off"}
      - alert: SwarmMQNodeUnreachable
        expr: "max by (job, node) (swarmmq_node_unreachable and on (job, instance) swarmmq_quorum == 1) > 0"
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The majority cannot reach a member{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/monitoring.md#status"}
      - alert: SwarmMQRedundancyLost
        expr: "min by (job) (swarmmq_shards_without_redundancy) > 0"
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The loss of one more node would stop shards{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/add-and-replace-nodes.md#replace-a-machine-or-a-disk"}
      - alert: SwarmMQBackupOld
        expr: "time() - max by (job) (swarmmq_backup_completed_at_seconds > 0) > 26 * 3600"
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The latest backup is more than a day old{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/backup.md"}
      - alert: SwarmMQBackupMissing
        expr: "max by (job) (swarmmq_backup_completed_at_seconds) == 0"
        for: 26h
        labels: {severity: warning}
        annotations: {summary: "No backup of this cluster has ever succeeded{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/backup.md"}
      - alert: SwarmMQBackupBehind
        expr: "min by (job) (swarmmq_backup_lag_seconds) > 30"
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The following backup is behind{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/backup.md"}
      - alert: SwarmMQNodeRestarting
        expr: "changes(swarmmq_start_time_seconds[30m]) > 2"
        for: 0m
        labels: {severity: warning}
        annotations: {summary: "A node restarts again and again{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/what-happened.md"}
      - alert: SwarmMQNodeDown
        expr: "up == 0 and on (job) (last_over_time(swarmmq_build_info[1d]) or up{job=~\".*swarmmq.*\"} or ALERTS{alertname=\"SwarmMQNodeDown\"})"
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "A node does not respond{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/restart.md"}
      - alert: SwarmMQNodesVanished
        expr: "group by (job) (last_over_time(swarmmq_build_info[7d]) or last_over_time(up{job=~\".*swarmmq.*\"}[7d])) unless on (job) (up or swarmmq_build_info)"
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "Prometheus finds no node of this cluster any more{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/monitoring.md#alerts"}
      - alert: SwarmMQShardWithoutLeader
        expr: "min by (job) (swarmmq_shards_leaderless) > 0"
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "A shard has no leader{{with $labels.kind}}, kind {{.}}{{end}}{{with $labels.instance}}, instance {{.}}{{end}}{{with $labels.node}}, node {{.}}{{end}}{{with $labels.address}}, address {{.}}{{end}}{{with $labels.group}}, group {{.}}{{end}}", runbook: "docs/operate/lost-majority.md"}
