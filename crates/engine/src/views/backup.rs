//! What a node says about the backups that the cluster expects.

use std::time::Duration;

use swarmmq_admin::{
    export::NOTHING_SAVED,
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::Catalog;
use swarmmq_protocol::time::{WallTime, format_duration, rfc3339};

use crate::context::Context;

/// A larger lag is a problem.
const LAG_MAX: Duration = Duration::from_secs(30);

/// What has become of the backup that the cluster expects.
enum Expected {
    /// A following backup has everything up to this time.
    Following(WallTime),
    /// A backup was begun, and the cluster has none.
    First,
    /// The latest backup has failed. The one before it was completed at this time.
    Failed(WallTime),
    /// The cluster was restored from one that was followed, and has no backup of its own.
    AfterRestore,
}

fn expected(catalog: &Catalog) -> Option<Expected> {
    let until = catalog.followed_until?;
    Some(if !has_backup(catalog) && !catalog.restored_from.is_empty() {
        Expected::AfterRestore
    } else if until != NOTHING_SAVED {
        Expected::Following(until)
    } else if has_backup(catalog) {
        Expected::Failed(catalog.backup_at)
    } else {
        Expected::First
    })
}

/// Whether a backup of this cluster was ever completed.
pub(crate) fn has_backup(catalog: &Catalog) -> bool {
    catalog.backup_at != WallTime(0)
}

/// Age of the last moment that a following backup has. It grows in silence, whatever has failed.
pub(crate) fn lag(cx: &Context) -> Option<Duration> {
    match expected(cx.shards.catalog())? {
        Expected::Following(until) => Some(cx.now.wall.since(until)),
        Expected::First | Expected::Failed(_) | Expected::AfterRestore => None,
    }
}

/// The warning of a following backup that is behind. Only the leader of the cluster shard can tell.
pub(crate) fn lag_problem(cx: &Context) -> Option<Problem> {
    let Expected::Following(until) = expected(cx.shards.catalog())? else { return None };
    (cx.now.wall.since(until) > LAG_MAX).then(|| Problem {
        kind: ProblemKind::BackupBehind,
        node: None,
        what: format!("the following backup is more than {} behind", format_duration(LAG_MAX)),
        meaning: format!("a restore may lack what was confirmed after {}", rfc3339(until)),
        action: "check `swarmmq backup create --follow` and its bucket; it catches up by itself. If it was ended for good: `swarmmq backup unfollow`".to_owned(),
    })
}

/// The warning of an expected backup that has saved nothing. Each node reads it from its catalog,
/// so it has ended when the command that completes a backup returns.
pub(crate) fn failure_problem(catalog: &Catalog) -> Option<Problem> {
    let run_again =
        "unless `swarmmq backup create` is still running, read its error and run it again";
    let (what, meaning, action) = match expected(catalog)? {
        Expected::Following(_) => return None,
        Expected::First => (
            "no backup has succeeded yet",
            "one was begun; until it is complete, nothing can be restored".to_owned(),
            run_again,
        ),
        Expected::Failed(earlier) => (
            "the latest backup has not succeeded",
            format!("the last complete one ended at {}", rfc3339(earlier)),
            run_again,
        ),
        Expected::AfterRestore => (
            "the restored cluster has no backup yet",
            "nothing that was confirmed since the restore is saved; the old location refuses this cluster".to_owned(),
            "run `swarmmq backup create` with a new location, and --follow as before",
        ),
    };
    Some(Problem {
        kind: ProblemKind::BackupBehind,
        node: None,
        what: what.to_owned(),
        meaning,
        action: format!("{action}. If no backup is wanted: `swarmmq backup unfollow`"),
    })
}
