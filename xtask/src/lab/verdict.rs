//! Measures the effect of a fault on producers and consumers against its targets. Output: a table
//! row for people, JSON for programs.

use serde_json::{Value, json};

use super::{fault::Fault, nodes::Counters};
use crate::lab::json::Fields;

/// Figures of one run with one fault.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Figures {
    pub(super) published: f64,
    /// Messages that were acknowledged and never delivered.
    pub(super) lost: f64,
    pub(super) twice: f64,
    /// Messages delivered before an earlier one with the same key.
    pub(super) disordered: f64,
    /// Publishes that were refused or got no response.
    pub(super) unanswered: f64,
    /// Longest time in which a producer's pending publishes to a shard got no response, in
    /// milliseconds.
    pub(super) publish_gap_ms: f64,
    /// Longest time in which a shard delivered none of its waiting messages, in milliseconds.
    pub(super) delivery_gap_ms: f64,
    /// 99th percentile of the time from a message's scheduled time to its acknowledgement.
    pub(super) ack_p99_ms: f64,
    /// Links on the route from A to B shortly before the end of the fault.
    pub(super) hops: f64,
    pub(super) route_changes: f64,
    pub(super) relayed: f64,
    /// Number of new leader terms.
    pub(super) leader_terms: f64,
    /// Time from the end of the fault until A and B reached each other over one link again, in
    /// seconds.
    pub(super) direct_s: f64,
    /// Time from the end of the load until all replicas were in sync again, in seconds.
    pub(super) settled_s: f64,
}

impl Figures {
    /// Adds the report of one load.
    pub(super) fn take(&mut self, report: &Value) -> Result<(), String> {
        self.published += report.number("published")?;
        self.lost += report.number("lost")?;
        self.twice += report.number("duplicated")?;
        self.disordered += report.number("out_of_order")?;
        self.unanswered += report.number("unknown")? + report.number("failed")?;
        self.publish_gap_ms = self.publish_gap_ms.max(report.number("longest_publish_gap_ms")?);
        self.delivery_gap_ms = self.delivery_gap_ms.max(report.number("longest_delivery_gap_ms")?);
        self.ack_p99_ms = self.ack_p99_ms.max(report.number("ack_latency_us.p99")? / 1000.0);
        Ok(())
    }

    /// Sets the changes between two readings of the metrics.
    pub(super) fn between(&mut self, before: Counters, after: Counters) {
        self.route_changes = after.route_changes - before.route_changes;
        self.relayed = after.relayed - before.relayed;
        self.leader_terms = after.leader_terms - before.leader_terms;
    }

    /// Describes the missed targets.
    ///
    /// * `expected`: number of messages that the loads should have published.
    pub(super) fn missed(&self, fault: &Fault, expected: f64) -> Vec<String> {
        let mut missed = Vec::new();
        for (count, what) in [
            (self.lost, "acknowledged and lost"),
            (self.twice, "delivered twice"),
            (self.disordered, "out of order"),
            (self.unanswered, "publishes unanswered"),
        ] {
            if count > 0.0 {
                missed.push(format!("{count} {what}"));
            }
        }
        // Otherwise a load that published nothing would pass, because it lost nothing.
        if self.published < expected {
            missed.push(format!("{} published of {expected}", self.published));
        }
        for (gap, limit, what) in [
            (self.publish_gap_ms, fault.publish_gap_ms_max, "publish"),
            (self.delivery_gap_ms, fault.delivery_gap_ms_max, "delivery"),
        ] {
            if let Some(limit) = limit.filter(|limit| gap > *limit) {
                missed.push(format!("{what} gap {gap:.0} ms above {limit:.0} ms"));
            }
        }
        missed
    }

    /// A table row under [`HEAD`].
    pub(super) fn row(&self, name: &str, verdict: &str) -> String {
        let gaps = format!(
            "{:>11.0} {:>12.0} {:>10.1}",
            self.publish_gap_ms, self.delivery_gap_ms, self.ack_p99_ms
        );
        let paths = format!(
            "{:>4} {:>7} {:>8} {:>6}",
            self.hops, self.route_changes, self.relayed, self.leader_terms
        );
        format!(
            "{name:<11} {:>9} {:>4} {:>5} {:>8} {:>8} {gaps} {paths} {:>6.1} {:>7.1}  {verdict}",
            self.published,
            self.lost,
            self.twice,
            self.disordered,
            self.unanswered,
            self.direct_s,
            self.settled_s
        )
    }

    /// JSON for programs.
    pub(super) fn json(&self, name: &str, missed: &[String]) -> Value {
        let mut object = json!({ "fault": name, "passed": missed.is_empty(), "missed": missed });
        let fields = [
            ("published", self.published),
            ("lost", self.lost),
            ("duplicated", self.twice),
            ("out_of_order", self.disordered),
            ("unanswered", self.unanswered),
            ("longest_publish_gap_ms", self.publish_gap_ms),
            ("longest_delivery_gap_ms", self.delivery_gap_ms),
            ("ack_p99_ms", self.ack_p99_ms),
            ("hops_a_b", self.hops),
            ("route_changes", self.route_changes),
            ("relayed", self.relayed),
            ("terms", self.leader_terms),
            ("direct_seconds", self.direct_s),
            ("settled_seconds", self.settled_s),
        ];
        for (field, value) in fields {
            object[field] = json!((value * 10.0).round() / 10.0);
        }
        object
    }
}

/// The table header.
pub(super) const HEAD: &str = "FAULT       PUBLISHED LOST TWICE DISORDER UNANSWRD PUBL-GAP-MS DELIV-GAP-MS ACK-P99-MS HOPS CHANGES  RELAYED  TERMS DIRECT SETTLED  VERDICT";

#[cfg(test)]
mod tests {
    use super::{super::fault::FAULTS, *};
    use crate::lab::json;

    fn cut() -> &'static Fault {
        FAULTS.iter().find(|fault| fault.name == "cut").unwrap()
    }

    fn good() -> Figures {
        Figures {
            published: 1000.0,
            publish_gap_ms: 400.0,
            delivery_gap_ms: 2000.0,
            ..Figures::default()
        }
    }

    #[test]
    fn every_target_can_be_missed() {
        assert_eq!(good().missed(cut(), 1000.0), [] as [&str; 0]);
        let bad = [
            Figures { lost: 1.0, ..good() },
            Figures { twice: 1.0, ..good() },
            Figures { disordered: 1.0, ..good() },
            Figures { unanswered: 1.0, ..good() },
            Figures { published: 999.0, ..good() },
            Figures { publish_gap_ms: 2001.0, ..good() },
            Figures { delivery_gap_ms: 2001.0, ..good() },
        ];
        for bad in bad {
            assert_eq!(bad.missed(cut(), 1000.0).len(), 1, "{bad:?}");
        }
    }

    #[test]
    fn counts_of_two_loads_are_summed_and_their_gaps_are_not() {
        let report = |gap: u32| {
            json::parse(&format!(
                "{{\"published\":10,\"lost\":1,\"duplicated\":2,\"out_of_order\":3,\"unknown\":4,\"failed\":1,\
                 \"longest_publish_gap_ms\":{gap},\"longest_delivery_gap_ms\":7,\"ack_latency_us\":{{\"p99\":1500}}}}"
            ))
            .unwrap()
        };
        let mut figures = Figures::default();
        figures.take(&report(30)).unwrap();
        figures.take(&report(20)).unwrap();
        let expected = Figures {
            published: 20.0,
            lost: 2.0,
            twice: 4.0,
            disordered: 6.0,
            unanswered: 10.0,
            publish_gap_ms: 30.0,
            delivery_gap_ms: 7.0,
            ack_p99_ms: 1.5,
            ..Figures::default()
        };
        assert_eq!(figures, expected);
        assert!(figures.take(&json::parse("{\"error\":{}}").unwrap()).is_err());
    }

    #[test]
    fn rows_align_with_the_header_and_the_json_is_valid() {
        let row = good().row("cut", "passed");
        assert_eq!(row.find("passed"), HEAD.find("VERDICT"), "{HEAD}\n{row}");
        let value = good().json("cut", &["a \"b\"".into()]);
        assert_eq!(value.number("longest_delivery_gap_ms"), Ok(2000.0));
        assert_eq!(
            (value.at("passed"), value.at("missed.0")),
            (Some(&Value::Bool(false)), Some(&Value::from("a \"b\"")))
        );
    }
}
