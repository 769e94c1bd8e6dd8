//! Words for the cost of a route and the reason for it.

use swarmmq_admin::route::RouteWhy;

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
