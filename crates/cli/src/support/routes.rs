//! Words for the cost of a route and the reason for it, and the recorded decisions about routes.

use std::collections::BTreeMap;

use swarmmq_admin::{
    history::{Event, Filter, Kind},
    route::RouteWhy,
};
use swarmmq_protocol::time::WallTime;
use swarmmq_server::replay::RECORD_PAUSE_MAX;

use super::{
    discover::Target,
    history::{History, SourceArgs, not_recorded},
    output::Outcomes,
};

pub(crate) fn ms(us: u64) -> f64 {
    us as f64 / 1_000.0
}

pub(crate) fn cost(us: Option<u64>) -> String {
    us.map_or_else(|| "-".to_owned(), |us| format!("{:.2} ms", ms(us)))
}

pub(crate) fn why(why: RouteWhy) -> String {
    match why {
        RouteWhy::Cheaper { from_us, to_us } => {
            format!("cheaper: {} -> {}", cost(Some(from_us)), cost(Some(to_us)))
        }
        why => why.text().to_owned(),
    }
}

/// The recorded routing decisions that match `filter`, whatever its kinds: at least one. Those of
/// each process begin with its last one before the span, which sets the paths to begin with.
pub(crate) async fn recorded_steps(
    filter: Filter,
    source: &SourceArgs,
    target: &Target,
) -> Outcomes<Vec<Event>> {
    let since = filter.since;
    let earlier = WallTime(since.0.saturating_sub(2 * RECORD_PAUSE_MAX.as_millis() as u64));
    let filter = Filter { since: earlier, kinds: vec![Kind::Costs], ..filter };
    let mut events = History::open(source, target).await?.all(filter).await?;
    let before = events.iter().filter(|event| event.time.wall() < since);
    let last: BTreeMap<_, _> = before.map(|event| (event.id.process, event.id)).collect();
    events.retain(|event| last.get(&event.id.process).is_none_or(|last| event.id >= *last));
    if !events.iter().any(|event| event.body.kind() == Kind::Costs) {
        let message = "the history has no routing decisions for that time".to_owned();
        return Err(not_recorded(message, "choose another --since"));
    }
    Ok(events)
}
