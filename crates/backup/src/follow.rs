//! A backup that follows the cluster: one pass a second, and a tail if that finds a change.
//!
//! Every failure ends an attempt, and the next one begins with what the repository has. So there is
//! one way to continue, after a lost bucket as after a restart of the process.

use std::{convert::Infallible, time::Duration};

use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_protocol::{id::ShardId, mac::MacKey, time::WallTime};
use swarmmq_replica::shard::backup::CopyError;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    Error, Manifest, Options, Repository,
    create::Draft,
    expectation::report_nothing_saved,
    shard_copy::{ShardCopy, is_damage, is_temporary},
    tail,
};

/// Time from one pass to the next. The lag is between one and two of them, plus their duration.
const PERIOD: Duration = Duration::from_secs(1);
/// The same after a pass whose time cannot be restored exactly.
const SHORT_PERIOD: Duration = Duration::from_millis(100);
/// Longest time between two tails. Without changes, a tail only shows that the location still
/// works, and moves the time that a restore names.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// Tails after which a backup is completed, and their bytes. A restore reads all of them.
const TAILS_MAX: u32 = 600;
const TAIL_BYTES_MAX: u64 = 1 << 30;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What a following backup reports.
#[derive(Debug)]
pub enum News<'a> {
    /// The repository has this backup, and its tails are gone.
    Completed(&'a Manifest),
    /// The repository has this backup in tails.
    Followed(&'a Manifest),
    /// Nothing has changed since the latest moment that the repository has.
    Unchanged,
    /// An attempt has failed. The next one follows.
    Failed(&'a Error),
}

/// How an attempt begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// It completes the tails that it finds, and continues them.
    Resume,
    /// Another command has completed the tails. Newer ones would be those of another follower.
    Superseded,
    /// The latest backup cannot be continued.
    Full,
}

/// The latest moment that was written to the repository.
#[derive(Clone, Copy)]
struct Stored {
    time: WallTime,
    written_at: Instant,
}

impl Stored {
    /// Whether another tail would add nothing to a cluster that has last changed at `changed_at`.
    fn is_current(self, changed_at: WallTime, now: Instant) -> bool {
        changed_at <= self.time && now < self.written_at + IDLE_PERIOD
    }
}

/// Keeps `repository` seconds behind the cluster. Returns only for a fault that needs an operator.
/// Cancel safe: a later call resumes where this one was dropped.
pub async fn follow(
    client: &SwarmMq,
    mut repository: Repository,
    is_full: bool,
    report: &dyn Fn(News<'_>),
) -> Result<Infallible, Error> {
    let mut start = if is_full { Start::Full } else { Start::Resume };
    loop {
        let error = match key_of(client).await {
            Ok(key) => {
                repository = repository.trusting(Some(vec![key.clone()]));
                let Err(error) = attempt(client, (&repository, &key), &mut start, report).await;
                error
            }
            Err(error) => error,
        };
        match error {
            Error::Concurrent(_) => start = Start::Superseded,
            Error::ShardsAdded => {}
            Error::Damaged { .. } | Error::OtherKey(_) if start != Start::Full => {
                report(News::Failed(&error));
                start = Start::Full;
            }
            _ if may_pass(&error) => {
                report(News::Failed(&error));
                // The cluster may be what has failed. The next failure tries again.
                let _is_reported = report_nothing_saved(client).await.is_ok();
                sleep(RETRY_PAUSE).await;
            }
            _ => return Err(error),
        }
    }
}

fn may_pass(error: &Error) -> bool {
    match error {
        Error::Storage(_) | Error::NoSuchBackup(_) => true,
        Error::Leader(_, CopyError::Format(_)) => false,
        _ => is_temporary(error) || is_damage(error),
    }
}

/// Follows until something fails. Sets `start` to what the next attempt needs by default.
async fn attempt(
    client: &SwarmMq,
    (repository, key): (&Repository, &MacKey),
    start: &mut Start,
    report: &dyn Fn(News<'_>),
) -> Result<Infallible, Error> {
    let is_full = *start == Start::Full;
    match start {
        Start::Superseded => repository.refuse_tail().await?,
        Start::Resume | Start::Full => repository.complete_tail(is_full).await?,
    }
    let options = Options { is_full, key, progress: &|_| {}, shard_progress: &|_, _| {} };
    let mut draft = Draft::begin(client, repository, &options).await?;
    // Tails continue a complete backup.
    let mut tails = if is_full || draft.previous.is_none() { TAILS_MAX } else { 0 };
    let (mut tail_bytes, mut next_at) = (0, Instant::now());
    let mut stored: Option<Stored> = None;
    loop {
        sleep_until(next_at).await;
        let begun = Instant::now();
        next_at = begun + SHORT_PERIOD;
        // Later entries can have the same stamp as the last one.
        let time = WallTime(draft.earliest().0.saturating_sub(1));
        let rises = draft.pass().await?;
        let mut manifest = draft.manifest(time)?;
        if !rises || manifest.exact_from() > time {
            stored = None;
            continue;
        }
        if stored.is_some_and(|stored| stored.is_current(draft.changed_at(), begun)) {
            next_at = begun + PERIOD;
            report(News::Unchanged);
            request(client, AdminRequest::BackupFollowed(Some(time))).await?;
            continue;
        }
        // The nodes may have got another one.
        let key = key_of(client).await?;
        if tails < TAILS_MAX && tail_bytes < TAIL_BYTES_MAX {
            let listing = manifest.to_bytes(&key, draft.format());
            let bytes =
                tail::encode(&listing, draft.copies.iter_mut().filter_map(ShardCopy::take_piece));
            tail_bytes += bytes.len() as u64;
            repository.put_tail((draft.number, tails), bytes).await?;
            (tails, next_at) = (tails + 1, begun + PERIOD);
            report(News::Followed(&manifest));
        } else {
            manifest = complete(&mut draft, (repository, &key), time).await?;
            (tails, tail_bytes) = (0, 0);
            report(News::Completed(&manifest));
        }
        // An attempt begins by completing the tails that it finds.
        if tails == 0 || stored.is_none() {
            request(client, AdminRequest::BackupCompleted).await?;
        }
        *start = Start::Resume;
        stored = Some(Stored { time, written_at: begun });
        request(client, AdminRequest::BackupFollowed(Some(time))).await?;
    }
}

/// Stores the draft as a backup of `time`, and turns it into the next one.
async fn complete(
    draft: &mut Draft<'_>,
    (repository, key): (&Repository, &MacKey),
    time: WallTime,
) -> Result<Manifest, Error> {
    draft.store_all(true).await?;
    let manifest = draft.manifest(time)?;
    // Nothing else would tell a command that runs for months that the location has lost a file.
    for shard in &manifest.shards {
        repository.check_lengths(shard).await?;
    }
    let bytes = manifest.to_bytes(key, draft.format());
    draft.previous = Some(Manifest::read(draft.number, &bytes, None)?.digest);
    repository.put_manifest(draft.number, bytes).await?;
    draft.number += 1;
    draft.copies.iter_mut().for_each(ShardCopy::begin_backup);
    Ok(manifest)
}

async fn key_of(client: &SwarmMq) -> Result<MacKey, Error> {
    match request(client, AdminRequest::BackupKey).await? {
        Some(AdminResponse::BackupKey(key)) => Ok(key.mac_key()),
        _ => Err(Error::Leader(ShardId::CLUSTER, CopyError::Malformed)),
    }
}

async fn request(client: &SwarmMq, request: AdminRequest) -> Result<Option<AdminResponse>, Error> {
    client.admin(request).await.map_err(|error| Error::Cluster(ShardId::CLUSTER, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_is_due_until_one_has_the_time_of_the_latest_change_and_then_once_a_minute() {
        let written_at = Instant::now();
        let stored = Stored { time: WallTime(500), written_at };
        assert!(!stored.is_current(WallTime(501), written_at + PERIOD));
        assert!(stored.is_current(WallTime(500), written_at + IDLE_PERIOD - PERIOD));
        assert!(!stored.is_current(WallTime(500), written_at + IDLE_PERIOD));
    }
}
