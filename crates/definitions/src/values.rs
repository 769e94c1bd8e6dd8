//! Parses the values that a file and the command line write in the same way.

use std::time::Duration;

use swarmmq_admin::access::Quota;
use swarmmq_protocol::{
    id::{Address, GroupName},
    order::Order,
    size::parse_size,
    time::parse_duration,
};

/// Shortest idle time of a group.
const EXPIRE_AFTER_MIN: Duration = Duration::from_secs(1);

/// Parses a time to wait or to work: `1.5s`, `200ms`, `2m`, `1h`, `7d`, or a number of seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = || text.parse::<f64>().ok().and_then(|_| parse_duration(&format!("{text}s")));
    parse_duration(text)
        .or_else(seconds)
        .ok_or_else(|| format!("{text:?} is not a duration; examples: 200ms, 30s, 10min, 1h, 7d"))
}

/// Parses a time after which something is deleted. It needs its unit.
pub fn retention(text: &str) -> Result<Duration, String> {
    duration(text)?;
    parse_duration(text).ok_or_else(|| {
        format!("{text:?} needs a unit, such as {text}d for days or {text}h for hours")
    })
}

/// Parses `1024`, `1KiB` or `8MiB`. Plain numbers are bytes.
pub fn bytes(text: &str) -> Result<u64, String> {
    parse_size(text)
        .ok_or_else(|| format!("{text:?} is not a size; examples: 1024, 16KiB, 8MiB, 2GiB"))
}

/// Parses `total`, `key` or `none`.
pub fn order(text: &str) -> Result<Order, String> {
    Order::parse(text)
        .ok_or_else(|| format!("{text:?} is not an order; orders are total, key, none"))
}

/// Parses the idle time after which a group is removed.
pub fn expire_after(text: &str) -> Result<Duration, String> {
    let idle = retention(text)?;
    if idle < EXPIRE_AFTER_MIN {
        return Err(format!(
            "the shortest time is {} s; or use --temporary",
            EXPIRE_AFTER_MIN.as_secs()
        ));
    }
    Ok(idle)
}

/// Parses the name of a quota, with dashes or underscores.
pub fn quota(name: &str) -> Result<Quota, String> {
    Quota::parse(&name.replace('-', "_")).ok_or_else(|| {
        let names: Vec<&str> = Quota::ALL.iter().map(|quota| quota.text()).collect();
        format!("unknown quota {name:?}; quotas are {}", names.join(", "))
    })
}

/// Parses `ADDRESS@GROUP`.
pub fn group_at(text: &str) -> Result<(Address, GroupName), String> {
    let parsed = text.split_once('@').and_then(|(address, group)| {
        Address::parse_any(address).ok().zip(GroupName::parse(group).ok())
    });
    parsed.ok_or_else(|| format!("{text:?} is not ADDRESS@GROUP"))
}
