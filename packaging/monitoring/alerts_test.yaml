# `promtool test rules`: a restart and an election alert no one; a dead node and a lagging group do.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="mq", instance="a"}', values: 1 0 1x8 0x20}
      - {series: 'up{job="other", instance="b"}', values: 0x30}
      - {series: 'swarmmq_build_info{job="mq", instance="a"}', values: 1x9 stale}
      - {series: 'swarmmq_shards_leaderless{job="mq", instance="b"}', values: 0 5 0x28}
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
