# `promtool test rules`: a restart and an election alert no one; a dead node and a lagging group do.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="mq", instance="a"}', values: 1 0 1x8 0x20}
      - {series: 'up{job="other", instance="b"}', values: 0x30}
      - {series: 'swarmmq_build_info{job="mq", instance="a"}', values: 1x9 stale}
      - {series: 'swarmmq_problem{job="mq", instance="b", kind="no_leader", severity="critical"}', values: _ 1 stale}
      - {series: 'swarmmq_quorum{job="mq", instance="b"}', values: 1x30}
      - {series: 'swarmmq_group_lag_seconds{job="mq", address="x", group="g"}', values: 0+60x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[10m])', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SwarmMQNodeDown", job="mq"}', value: 1}
          - {labels: '{alertname="SwarmMQGroupBehind", job="mq"}', value: 1}
    alert_rule_test:
      - alertname: SwarmMQGroupBehind
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: mq, address: x, group: g}
            exp_annotations:
              summary: A group is ten minutes behind, address x, group g
              runbook: docs/operate/lagging-consumers.md
  # A node that stays down, one that was never scraped, and a whole job that was never scraped.
  - interval: 5m
    input_series:
      - {series: 'up{job="mq", instance="a"}', values: 1 0x320}
      - {series: 'up{job="mq", instance="never"}', values: 0x321}
      - {series: 'swarmmq_build_info{job="mq", instance="a"}', values: 1 stale}
      - {series: 'up{job="swarmmq", instance="c"}', values: 0x321}
      - {series: 'up{job="other", instance="b"}', values: 0x321}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 26h
        exp_samples:
          - {labels: '{alertname="SwarmMQNodeDown", job="mq"}', value: 2}
          - {labels: '{alertname="SwarmMQNodeDown", job="swarmmq"}', value: 1}
  # Node 3 is cut off, and an address has no group. Only the majority's word about nodes counts.
  - interval: 1m
    input_series:
      - {series: 'swarmmq_quorum{job="mq", instance="a"}', values: 1x20}
      - {series: 'swarmmq_quorum{job="mq", instance="c"}', values: 0x20}
      - {series: 'swarmmq_node_unreachable{job="mq", instance="a", node="3"}', values: 1x20}
      - {series: 'swarmmq_node_unreachable{job="mq", instance="c", node="1"}', values: 1x20}
      - {series: 'swarmmq_problem{job="mq", instance="a", kind="node_unreachable", severity="degraded"}', values: 1x20}
      - {series: 'swarmmq_problem{job="mq", instance="c", kind="no_leader", severity="critical"}', values: 1x20}
      - {series: 'swarmmq_shards_without_redundancy{job="mq", instance="a"}', values: 9x20}
      - {series: 'swarmmq_address_without_group_bytes{job="mq", address="x"}', values: 9+9x20}
    promql_expr_test:
      - expr: count by (alertname, node, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SwarmMQNodeWithoutQuorum", instance="c"}', value: 1}
          - {labels: '{alertname="SwarmMQNodeUnreachable", node="3"}', value: 1}
          - {labels: '{alertname="SwarmMQProblem"}', value: 1}
          - {labels: '{alertname="SwarmMQRedundancyLost"}', value: 1}
          - {labels: '{alertname="SwarmMQAddressWithoutGroup"}', value: 1}
  # The index of one node nears its limit, and that of another has reached it.
  - interval: 1m
    input_series:
      - {series: 'swarmmq_quorum{job="mq", instance="a"}', values: 1x11}
      - {series: 'swarmmq_problem{job="mq", instance="a", kind="memory_filling", severity="warning", node="1"}', values: 1x11}
      - {series: 'swarmmq_problem{job="mq", instance="a", kind="memory_full", severity="critical", node="2"}', values: 1x11}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SwarmMQProblem"}', value: 1}
          - {labels: '{alertname="SwarmMQCriticalProblem"}', value: 1}
  # All pods of two jobs vanish, one of which was never scraped. A third replaces its only pod.
  - interval: 1m
    input_series:
      - {series: 'up{job="mq", instance="a"}', values: 1x9 stale}
      - {series: 'swarmmq_build_info{job="mq", instance="a"}', values: 1x9 stale}
      - {series: 'up{job="swarmmq", instance="b"}', values: 0 stale}
      - {series: 'up{job="replaced", instance="c"}', values: 1x9 stale}
      - {series: 'swarmmq_build_info{job="replaced", instance="c"}', values: 1x9 stale}
      - {series: 'up{job="replaced", instance="d"}', values: _x11 1x30}
      - {series: 'swarmmq_build_info{job="replaced", instance="d"}', values: _x11 1x30}
      - {series: 'up{job="other", instance="e"}', values: 1x9 stale}
    promql_expr_test:
      - expr: group by (alertname, job) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SwarmMQNodesVanished", job="mq"}', value: 1}
          - {labels: '{alertname="SwarmMQNodesVanished", job="swarmmq"}', value: 1}
  # No backup ever succeeds; the first one does after 20 hours; they have stopped.
  - interval: 5m
    input_series:
      - {series: 'swarmmq_backup_completed_at_seconds{job="never"}', values: 0x330}
      - {series: 'swarmmq_backup_completed_at_seconds{job="daily"}', values: 0x239 72000x90}
      - {series: 'swarmmq_backup_completed_at_seconds{job="stopped"}', values: 1x330}
    promql_expr_test:
      - expr: group by (alertname, job) (count_over_time(ALERTS{alertstate="firing"}[27h]))
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="SwarmMQBackupMissing", job="never"}', value: 1}
          - {labels: '{alertname="SwarmMQBackupOld", job="stopped"}', value: 1}
