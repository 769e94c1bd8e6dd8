//! Rates and backlogs of one address and its groups over up to a day, from the history.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;
use swarmmq_admin::history::{Cursor, Event, Filter, Flow, Kind, Query, decode_events};
use swarmmq_admin::json::Json;
use swarmmq_protocol::{id::Address, time::WallTime};

use super::{Dashboard, Request};

const SHORT_MS: u64 = 10_000;
const LONG_MS: u64 = 300_000;
/// Longest range with short intervals, and longest of all.
const SHORT_RANGE_MS: u64 = 3_600_000;
const RANGE_MAX_MS: u64 = 86_400_000;
/// Time in which the events of an interval arrive from all nodes.
const ARRIVAL_MS: u64 = 2_000;

/// `?address=NAME&minutes=N`.
pub(super) async fn serve(State(dashboard): State<Dashboard>, uri: Uri) -> Response {
    let Some((address, range_ms)) = uri.query().and_then(parse) else {
        return (StatusCode::BAD_REQUEST, "use ?address=NAME&minutes=N, at most 1440\n")
            .into_response();
    };
    match dashboard.trend(&address, range_ms).await {
        Some(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        None => (StatusCode::SERVICE_UNAVAILABLE, "the node cannot read its history now\n")
            .into_response(),
    }
}

fn parse(query: &str) -> Option<(Address, u64)> {
    let (address, minutes) = query.strip_prefix("address=")?.split_once("&minutes=")?;
    let range_ms = minutes.parse::<u64>().ok()?.checked_mul(60_000)?;
    Address::parse(address).ok().zip((1..=RANGE_MAX_MS).contains(&range_ms).then_some(range_ms))
}

impl Dashboard {
    async fn trend(&self, address: &Address, range_ms: u64) -> Option<String> {
        // One at a time: each reads much of a space of the journal.
        let _alone = self.reading_trend.lock().await;
        let now = self.overview("").await?.time_ms.0;
        let is_short = range_ms <= SHORT_RANGE_MS;
        let (kind, step_ms) =
            if is_short { (Kind::Flow, SHORT_MS) } else { (Kind::LongFlow, LONG_MS) };
        let (since, address) =
            (WallTime(now.saturating_sub(range_ms + step_ms)), address.to_string());
        let filter = Filter { since, address: Some(address.clone()), ..Filter::of(&[kind]) };
        let mut trend = Trend { address, step_ms, ..Trend::default() };
        let mut cursor = Cursor::default();
        loop {
            let query = Box::new(Query { filter: filter.clone(), cursor });
            let page = self.request(|reply| Request::Events(query, reply)).await?;
            decode_events(page.events).ok()?.iter().for_each(|it| trend.add(it));
            if page.is_last {
                return Some(trend.json(now.saturating_sub(ARRIVAL_MS) / step_ms * step_ms));
            }
            cursor = page.cursor;
        }
    }
}

/// The sums over all nodes.
#[derive(Default)]
struct Trend {
    address: String,
    step_ms: u64,
    /// By group, then by the end of the interval. The empty name is the address itself.
    sums: BTreeMap<String, BTreeMap<u64, Flow>>,
    /// Intervals in which a node had more rows than it records.
    crowded: BTreeSet<u64>,
}

impl Trend {
    fn add(&mut self, event: &Event) {
        let Some(flows) = event.body.flows() else { return };
        let middle_ms = event.time.wall().0.saturating_sub(flows.interval_ms.min(self.step_ms) / 2);
        let end_ms = middle_ms.next_multiple_of(self.step_ms);
        self.crowded.extend(flows.has_more.then_some(end_ms));
        for row in flows.rows.iter().filter(|row| row.address == self.address) {
            self.sums.entry(row.group.clone()).or_default().entry(end_ms).or_default().add(row);
        }
    }

    /// Points are lists of time, messages, backlog and age. An interval without one has zeros.
    fn json(self, until_ms: u64) -> String {
        let point = |(time, row): (u64, Flow)| [time, row.messages, row.backlog, row.oldest_ms];
        let series = self
            .sums
            .into_iter()
            .map(|(name, it)| (name, it.into_iter().map(point).collect::<Vec<_>>()));
        TrendJson {
            step_ms: self.step_ms,
            until_ms,
            crowded: self.crowded,
            series: series.collect(),
        }
        .json()
    }
}

#[derive(Serialize)]
struct TrendJson {
    step_ms: u64,
    until_ms: u64,
    crowded: BTreeSet<u64>,
    series: Vec<(String, Vec<[u64; 4]>)>,
}
