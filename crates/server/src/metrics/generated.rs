//! Makes the reference page, the Grafana dashboard and the alert rules from the table of metrics.

use serde_json::{Value, json};

use super::definitions::{Alert, Definition, SECTIONS, definitions};
use crate::generated::assert_current;

const HEAD: &str = "# Metrics

Each node serves its metrics at `http://127.0.0.1:7423/metrics` (`listen.admin`), at most one second
old. A client that accepts OpenMetrics gets that, with exemplars. Counters start at 0 with the process.
[Monitoring](../operate/monitoring.md#alerts) has the alert rules and a Grafana dashboard.

This page is generated from `crates/server/src/metrics/definitions.rs`.
";

fn alerts() -> impl Iterator<Item = (&'static Definition, Alert)> {
    definitions()
        .flat_map(|metric| metric.alerts.into_iter().flatten().map(move |alert| (metric, alert)))
}

#[test]
fn the_reference_page_is_current() {
    let mut page = HEAD.to_owned();
    for section in SECTIONS {
        page += &format!(
            "\n## {}\n\n{}\n\n| metric | labels | type | description |\n| --- | --- | --- | --- |\n",
            section.title, section.note
        );
        for it in section.metrics {
            page += &format!(
                "| `{}` | {} | {} | {} |\n",
                it.name,
                it.labels,
                it.kind.name(),
                it.meaning
            );
        }
    }
    page += "\n## Problems\n\n| severity | kind | meaning |\n| --- | --- | --- |\n";
    for it in swarmmq_admin::status::ProblemKind::ALL {
        page += &format!("| {} | `{}` | {} |\n", it.severity().name(), it.name(), it.meaning());
    }
    page += "\n## Alerts\n\n| alert | severity | when | for | what to do |\n| --- | --- | --- | --- | --- |\n";
    for (it, alert) in alerts() {
        let (name, severity, lasts, condition, summary, link) = alert;
        page += &format!(
            "| SwarmMQ{name} | {severity} | `{}` | {lasts} | [{summary}](../{link}) |\n",
            condition.replace('@', it.name)
        );
    }
    assert_current("docs/reference/metrics.md", &page);
}

#[test]
fn the_alert_rules_are_current() {
    let mut rules = "# Generated from crates/server/src/metrics/definitions.rs. One job is one cluster.\ngroups:\n  - name: swarmmq\n    rules:\n".to_owned();
    for (it, alert) in alerts() {
        let (name, severity, lasts, condition, summary, link) = alert;
        let subject = ["kind", "instance", "node", "address", "group"]
            .map(|label| format!("{{{{with $labels.{label}}}}}, {label} {{{{.}}}}{{{{end}}}}"));
        let summary = summary.to_owned() + &subject.concat();
        let lines = [
            format!("- alert: SwarmMQ{name}"),
            format!("  expr: {}", json!(condition.replace('@', it.name))),
            format!("  for: {lasts}"),
            format!("  labels: {{severity: {severity}}}"),
            format!("  annotations: {{summary: {}, runbook: \"docs/{link}\"}}", json!(summary)),
        ];
        rules.extend(lines.map(|line| format!("      {line}\n")));
    }
    assert_current("packaging/monitoring/alerts.yaml", &rules);
    // A chart can read only its own files.
    assert_current("packaging/chart/alerts.yaml", &rules);
}

/// A question, the unit of its answer, and its queries with their legends. `@` stands for the
/// selector.
type Panel = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const PANELS: [Panel; 9] = [
    (
        "Do consumers keep up with producers?",
        "cps",
        &[
            ("sum(rate(swarmmq_messages_accepted_total@[$__rate_interval]))", "confirmed"),
            ("sum(rate(swarmmq_messages_settled_total@[$__rate_interval]))", "settled"),
        ],
    ),
    (
        "Which backlogs grow?",
        "short",
        &[(
            "topk(5, sum by (address, group) (swarmmq_group_lag_messages@))",
            "{{address}} {{group}}",
        )],
    ),
    (
        "Which groups have waited longest?",
        "s",
        &[(
            "topk(5, max by (address, group) (swarmmq_group_lag_seconds@))",
            "{{address}} {{group}}",
        )],
    ),
    (
        "How long do the slowest 1 % take?",
        "s",
        &[
            (
                "histogram_quantile(0.99, sum by (le) (rate(swarmmq_confirm_seconds_bucket@[$__rate_interval])))",
                "to confirm",
            ),
            (
                "histogram_quantile(0.99, sum by (le) (rate(swarmmq_deliver_seconds_bucket@[$__rate_interval])))",
                "to deliver",
            ),
        ],
    ),
    (
        "Are producers refused, and why?",
        "cps",
        &[("sum by (code) (rate(swarmmq_messages_rejected_total@[$__rate_interval]))", "{{code}}")],
    ),
    (
        "Whose jobs fail?",
        "short",
        &[
            (
                "topk(5, sum by (address, group) (delta(swarmmq_group_dead_lettered_messages@[5m])) > 0)",
                "dead letters in 5 min: {{address}} {{group}}",
            ),
            ("sum(increase(swarmmq_messages_redelivered_total@[5m]))", "redeliveries in 5 min"),
        ],
    ),
    (
        "Which node is slow?",
        "s",
        &[
            (
                "histogram_quantile(0.99, sum by (le, instance) (rate(swarmmq_log_fsync_seconds_bucket@[$__rate_interval])))",
                "disk of {{instance}}",
            ),
            (
                "histogram_quantile(0.99, sum by (le, instance) (rate(swarmmq_loop_lag_seconds_bucket@[$__rate_interval])))",
                "process of {{instance}}",
            ),
        ],
    ),
    (
        "How much disk space is left?",
        "bytes",
        &[("swarmmq_disk_free_bytes@ - swarmmq_disk_reserve_bytes@", "{{instance}}")],
    ),
    (
        "How full is the memory for messages?",
        "percentunit",
        &[("swarmmq_index_bytes@ / (swarmmq_index_limit_bytes@ > 0)", "{{instance}}")],
    ),
];

fn panel((at, (title, unit, queries)): (usize, Panel)) -> Value {
    let target = |(&(query, legend), id): (&(&str, &str), _)| {
        let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in words.filter(|word| word.starts_with("swarmmq_")) {
            assert!(definitions().any(|it| it.name == name.trim_end_matches("_bucket")), "{name}");
        }
        let (expr, exemplar) = (query.replace('@', "{job=\"$job\"}"), query.contains("_bucket"));
        json!({ "refId": id, "expr": expr, "legendFormat": legend, "exemplar": exemplar })
    };
    json!({
        "type": "timeseries", "title": title,
        "gridPos": { "x": at % 3 * 8, "y": 3 + at / 3 * 7, "w": 8, "h": 7 },
        "datasource": { "type": "prometheus", "uid": "$source" },
        "fieldConfig": { "defaults": { "unit": unit, "noValue": "none" }, "overrides": [] },
        "targets": queries.iter().zip(["A", "B"]).map(target).collect::<Value>(),
    })
}

/// The first row: the whole cluster in six numbers.
fn overview() -> Vec<Value> {
    let figures = [
        ("Nodes down", "short", "sum(1 - up@)"),
        ("Shards without a leader", "short", "max(swarmmq_shards_leaderless@)"),
        ("Confirmed", "cps", "sum(rate(swarmmq_messages_accepted_total@[$__rate_interval]))"),
        ("Delivered", "cps", "sum(rate(swarmmq_messages_delivered_total@[$__rate_interval]))"),
        (
            "p99 to confirm",
            "s",
            "histogram_quantile(0.99, sum by (le) (rate(swarmmq_confirm_seconds_bucket@[$__rate_interval])))",
        ),
        ("Oldest waiting", "s", "max(swarmmq_group_lag_seconds@)"),
    ];
    let stat = |(at, (title, unit, query)): (usize, (&str, &str, &str))| {
        json!({
            "type": "stat", "title": title, "gridPos": { "x": at * 4, "y": 0, "w": 4, "h": 3 },
            "datasource": { "type": "prometheus", "uid": "$source" },
            "fieldConfig": { "defaults": { "unit": unit } }, "options": { "colorMode": "none" },
            "targets": [{ "refId": "A", "expr": query.replace('@', "{job=\"$job\"}") }],
        })
    };
    figures.into_iter().enumerate().map(stat).collect()
}

#[test]
fn the_grafana_dashboard_is_current() {
    let mut panels = overview();
    panels.extend(PANELS.into_iter().enumerate().map(panel));
    panels.iter_mut().zip(1..).for_each(|(panel, id)| panel["id"] = json!(id));
    let variables = [
        json!({ "name": "source", "type": "datasource", "query": "prometheus" }),
        json!({
            "name": "job", "type": "query", "refresh": 2, "query": "label_values(swarmmq_build_info, job)",
            "datasource": { "type": "prometheus", "uid": "$source" },
        }),
    ];
    let dashboard = json!({
        "title": "SwarmMQ", "uid": "swarmmq", "schemaVersion": 39, "refresh": "30s",
        "time": { "from": "now-1h", "to": "now" }, "templating": { "list": variables }, "panels": [],
    });
    // One panel per line, so that a change can be reviewed.
    let lines = panels.iter().map(Value::to_string).collect::<Vec<_>>().join(",\n");
    assert_current(
        "packaging/monitoring/grafana.json",
        &(dashboard.to_string().replace("[]", &format!("[\n{lines}\n]")) + "\n"),
    );
}
