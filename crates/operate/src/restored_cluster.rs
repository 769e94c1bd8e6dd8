//! Creates a new cluster from a backup, on the disk of its first node.

use std::path::Path;

use swarmmq_admin::group::size;
use swarmmq_backup::{Gap, RestorePoint};
use swarmmq_client::ClusterId;
use swarmmq_server::RestorePlan;

use crate::{
    failure::{Failure, Outcomes},
    notes::note,
    progress::Progress,
    time::now,
};

/// Warns if the backups cannot give the exact moment.
pub fn warn_of_gap(Gap { shards, missing_max }: &Gap) {
    let missing = match missing_max {
        0 => "no message is missing".to_owned(),
        _ => format!(
            "up to {missing_max} messages are missing that were settled or deleted before a backup saw them"
        ),
    };
    if *shards > 0 {
        note(format!(
            "warning: in {shards} of the shards, the backups lack the log of this moment or its stamps are wrong: settled messages may come again; {missing}"
        ));
    }
}

/// No refusal: a full node must be able to get its own backup, and consuming makes room.
pub fn warn_of_memory(point: &RestorePoint<'_>, config: &Path) -> Outcomes<()> {
    let (needed, max) = (point.index_bytes(), RestorePlan::index_bytes_max(config)?);
    if needed > max {
        note(format!(
            "warning: the index of these messages takes {}, and this node has {} for it: it will refuse publishes, and may run out of memory\n  next: before its start, give it more memory, and raise `limits.memory_mib` if it is set",
            size(needed),
            size(max)
        ));
    }
    Ok(())
}

/// The new cluster for `point`. Nodes need a token to join it.
pub fn plan(point: &RestorePoint<'_>) -> RestorePlan {
    let ((messages, bytes), backup) = (point.size_with_jobs(), &point.manifest);
    RestorePlan {
        origin: backup.cluster_id(),
        format: point.format(),
        shard_count: backup.shard_count(),
        open_join: false,
        master: point.roster().map(|roster| roster.first_master()),
        messages,
        bytes,
    }
}

/// Creates a cluster with the content of `point` on the node of this `node.toml`.
///
/// * `keep_principals`: those of the backup are admitted at once, and not only the master key.
pub async fn into_node(
    point: RestorePoint<'_>,
    plan: RestorePlan,
    config: &Path,
    keep_principals: bool,
) -> Outcomes<ClusterId> {
    let mut disk = plan.begin(config)?;
    warn_of_memory(&point, config)?;
    if let Some(roster) = point.roster().filter(|_| keep_principals) {
        let names = Vec::from_iter(roster.contents.members.keys().map(String::as_str)).join(", ");
        note(format!(
            "warning: the cluster admits exactly the keyrings of the time of the backup, also revoked ones: {names}\n  next: with root's keyring of that time, `swarmmq access disable NAME`"
        ));
    }
    let (progress, total, mut done) = (Progress::start(), point.size_with_jobs().1, 0);
    let written = point.write_log(disk.new_log(), keep_principals, now(), |batch| {
        done += batch.writes.iter().map(|write| write.length() as u64).sum::<u64>();
        progress.show(done, total, || format!("{} restored", size(done)));
        disk.write(batch).map_err(Failure::from)
    });
    written.await?;
    Ok(disk.finish()?)
}
