//! Makes the reference page, the Grafana dashboard and the alert rules from the table of metrics.

use serde_json::{Value, json};

use super::definitions::{Definition, Kind, SECTIONS, definitions};
use crate::generated::assert_current;

const HEAD: &str = "# Metrics

Each node serves its metrics at `http://127.0.0.1:7423/metrics` (`listen.admin`), at most one second
old. A client that accepts OpenMetrics gets that, with exemplars. Counters start at 0 with the process.
[Monitoring](../operate/monitoring.md#alerts) has the alert rules and a Grafana dashboard.

This page is generated from `crates/server/src/metrics/definitions.rs`.
";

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
    page += "\n## Alerts\n\n| alert | severity | when | for | what to do |\n| --- | --- | --- | --- | --- |\n";
    for (it, alert) in definitions().filter_map(|it| Some((it, it.alert?))) {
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
    for (it, alert) in definitions().filter_map(|it| Some((it, it.alert?))) {
        let (name, severity, lasts, condition, summary, link) = alert;
        let subject = ["instance", "node", "address", "group"]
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
}

fn panel(it: &Definition) -> Value {
    let labels: Vec<&str> =
        ["instance"].into_iter().chain(it.labels.split_terminator(", ")).collect();
    let legend =
        labels.iter().map(|label| format!("{{{{{label}}}}}")).collect::<Vec<_>>().join(" ");
    let series =
        |suffix: &str| format!("{}{suffix}{{job=\"$job\",instance=~\"$instance\"}}", it.name);
    let percentile = |percent: u8| {
        let rate = format!(
            "sum by (le, {}) (rate({}[$__rate_interval]))",
            labels.join(", "),
            series("_bucket")
        );
        (format!("histogram_quantile(0.{percent}, {rate})"), format!("p{percent} {legend}"))
    };
    let is_time = it.meaning.contains("since 1970");
    let queries = match it.kind {
        Kind::Histogram => vec![percentile(99), percentile(50)],
        Kind::Counter => vec![(format!("rate({}[$__rate_interval])", series("")), legend.clone())],
        Kind::Gauge | Kind::Age => {
            vec![(series("") + if is_time { " * 1000" } else { "" }, legend.clone())]
        }
    };
    let unit = match (it.kind, it.unit()) {
        _ if is_time => "dateTimeFromNow",
        (Kind::Counter, Some("seconds")) => "percentunit",
        (Kind::Counter, Some("bytes")) => "Bps",
        (Kind::Counter, _) => "cps",
        (_, Some("seconds")) => "s",
        (_, Some("bytes")) => "bytes",
        (_, Some(_)) => "Bps",
        (_, None) => "short",
    };
    let target = |((expr, legend), id)| json!({ "refId": id, "expr": expr, "legendFormat": legend, "exemplar": it.kind == Kind::Histogram });
    json!({
        "type": if is_time { "stat" } else { "timeseries" },
        "title": it.name.trim_start_matches("swarmmq_").trim_end_matches("_total").replace('_', " "),
        "description": it.meaning,
        "datasource": { "type": "prometheus", "uid": "$source" },
        "fieldConfig": { "defaults": { "unit": unit, "noValue": "none so far" }, "overrides": [] },
        "targets": queries.into_iter().zip(["A", "B"]).map(target).collect::<Value>(),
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
            "type": "stat", "title": title, "gridPos": { "x": at * 4, "y": 0, "w": 4, "h": 4 },
            "datasource": { "type": "prometheus", "uid": "$source" },
            "fieldConfig": { "defaults": { "unit": unit } }, "options": { "colorMode": "none" },
            "targets": [{ "refId": "A", "expr": query.replace('@', "{job=\"$job\"}") }],
        })
    };
    figures.into_iter().enumerate().map(stat).collect()
}

#[test]
fn the_grafana_dashboard_is_current() {
    let (mut panels, mut y) = (overview(), 4);
    for section in SECTIONS {
        panels.push(
            json!({ "type": "row", "title": section.title, "gridPos": { "x": 0, "y": y, "w": 24, "h": 1 } }),
        );
        for (at, mut panel) in section.metrics.iter().map(panel).enumerate() {
            panel["gridPos"] = json!({ "x": at % 3 * 8, "y": y + 1 + at / 3 * 7, "w": 8, "h": 7 });
            panels.push(panel);
        }
        y += 1 + section.metrics.len().div_ceil(3) * 7;
    }
    panels.iter_mut().zip(1..).for_each(|(panel, id)| panel["id"] = json!(id));
    let variable = |name: &str, filter: &str| {
        json!({
            "name": name, "type": "query", "refresh": 2, "multi": name == "instance", "includeAll": name == "instance",
            "datasource": { "type": "prometheus", "uid": "$source" },
            "query": format!("label_values(swarmmq_build_info{filter}, {name})"),
        })
    };
    let variables = [
        json!({ "name": "source", "type": "datasource", "query": "prometheus" }),
        variable("job", ""),
        variable("instance", "{job=\"$job\"}"),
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
