//! What a node says about a following backup.

use std::time::Duration;

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::time::{format_duration, rfc3339};

use crate::context::Context;

/// A larger lag is a problem.
const LAG_MAX: Duration = Duration::from_secs(30);

/// Age of the last moment that the backup has. It grows in silence, whatever has failed.
pub(crate) fn lag(cx: &Context) -> Option<Duration> {
    cx.shards.catalog().followed_until.map(|until| cx.now.wall.since(until))
}

/// The warning of a backup that is behind.
pub(crate) fn problem(cx: &Context) -> Option<Problem> {
    let until = cx.shards.catalog().followed_until?;
    (cx.now.wall.since(until) > LAG_MAX).then(|| Problem {
        kind: ProblemKind::BackupBehind,
        node: None,
        what: format!("the following backup is more than {} behind", format_duration(LAG_MAX)),
        meaning: format!("a restore may lack what was confirmed after {}", rfc3339(until)),
        action: "check `swarmmq backup create --follow` and its bucket; it catches up by itself. If it was ended for good: `swarmmq backup unfollow`".to_owned(),
    })
}
