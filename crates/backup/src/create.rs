//! Creates a backup: copies what the previous one lacks from the leaders of all shards.
//!
//! The first pass copies the shards one after the other. Further, short ones take all at once. Each
//! ends with a new entry in every shard. The time of a backup is one that all shards had passed
//! before its last pass began, so it has every message that was confirmed before any settlement of
//! that time, whatever the clocks say. See [`swarmmq_replica::shard::backup::Arrivals`].

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use swarmmq_admin::{format::Formats, settings::Setting};
use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_protocol::{id::ShardId, mac::MacKey, time::WallTime};
use swarmmq_replica::shard::backup::CopyError;

use crate::{
    Error, Manifest, Repository,
    manifest::{ShardFiles, shard_ids},
    shard_copy::ShardCopy,
};

/// Shards that are copied at once. Their reads stay within what one node lets wait.
const SHARDS_AT_ONCE: usize = 8;
/// Further passes to reach a time that all shards have.
const PASSES_MAX: usize = 6;
/// Longest wait before one of them, for a shard whose clock is behind.
const PASS_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How to create a backup.
pub struct Options<'a> {
    /// Copy everything, and use no file of an earlier backup.
    pub is_full: bool,
    /// Authenticates the manifest.
    pub key: &'a MacKey,
    /// Gets the length of each stored file.
    pub progress: &'a dyn Fn(u64),
    /// Gets the number of copied shards, and of all, before each shard.
    pub shard_progress: &'a dyn Fn(u64, u64),
}

/// Creates the next backup. It has everything that was acknowledged before the call.
pub async fn create(
    client: &SwarmMq,
    repository: &Repository,
    options: Options<'_>,
) -> Result<Manifest, Error> {
    repository.complete_tail(options.is_full).await?;
    let mut draft = Draft::begin(client, repository, &options).await?;
    let time = draft.common_time().await?;
    draft.store_all(false).await?;
    let manifest = draft.manifest(time)?;
    repository
        .put_manifest(manifest.number, manifest.to_bytes(options.key, draft.format()))
        .await?;
    Ok(manifest)
}

/// The next backup, while it grows.
pub(crate) struct Draft<'a> {
    client: &'a SwarmMq,
    pub(crate) number: u64,
    /// See [`Manifest::previous`].
    pub(crate) previous: Option<String>,
    /// In the order of the manifest.
    pub(crate) copies: Vec<ShardCopy<'a>>,
}

impl<'a> Draft<'a> {
    /// Continues the latest backup with the first pass.
    pub(crate) async fn begin(
        client: &'a SwarmMq,
        repository: &'a Repository,
        options: &Options<'a>,
    ) -> Result<Self, Error> {
        let count = shard_count(client).await?;
        let (number, previous) = starting_point(client, repository, options.is_full).await?;
        let added_after = previous.as_ref().filter(|_| !options.is_full).map(Manifest::time);
        let (mut known, mut copies) = (previous.map_or_else(Vec::new, |it| it.shards), Vec::new());
        for id in shard_ids(count) {
            let files = known.iter().position(|it| it.id() == id).map(|at| known.remove(at));
            let added_after = added_after.filter(|_| files.is_none());
            let files = files.unwrap_or_else(|| ShardFiles::empty(id));
            copies.push(
                ShardCopy::resume((client, repository), files, added_after, options.progress)
                    .await?,
            );
        }
        for (copy, done) in copies.iter_mut().zip(0..) {
            (options.shard_progress)(done, u64::from(count) + 1);
            copy.catch_up().await?;
            copy.store_all(true).await?;
        }
        let previous = repository.usable_manifest(number - 1).await?.map(|it| it.digest);
        Ok(Self { client, number, previous, copies })
    }

    /// Copies all shards up to now. Returns whether entries lead there, and no time was set back.
    pub(crate) async fn pass(&mut self) -> Result<bool, Error> {
        let (cluster, data) = self.copies.split_last_mut().expect("there is the cluster shard");
        let copied = stream::iter(data).map(ShardCopy::catch_up).buffer_unordered(SHARDS_AT_ONCE);
        let rises: Vec<bool> = copied.try_collect().await?;
        Ok(cluster.catch_up().await? && !rises.contains(&false))
    }

    /// The time that every shard has reached.
    pub(crate) fn earliest(&self) -> WallTime {
        self.copies.iter().map(ShardCopy::time).min().unwrap_or_default()
    }

    /// The stamp of the latest entry that a restore needs.
    pub(crate) fn changed_at(&self) -> WallTime {
        self.copies.iter().map(ShardCopy::changed_at).max().unwrap_or_default()
    }

    fn latest(&self) -> WallTime {
        self.copies.iter().map(ShardCopy::time).max().unwrap_or_default()
    }

    /// Continues all copies beyond the end of the latest one, and returns that time.
    async fn common_time(&mut self) -> Result<WallTime, Error> {
        let mut time = self.latest();
        for pass in 0..PASSES_MAX {
            let have_passed = self.earliest() > time;
            if pass > 0 && !have_passed {
                tokio::time::sleep(time.since(self.earliest()).min(PASS_PAUSE_MAX)).await;
            }
            match self.pass().await? {
                true if have_passed => break,
                true => {}
                false => time = self.latest(),
            }
        }
        Ok(time)
    }

    /// See [`ShardCopy::store_all`].
    pub(crate) async fn store_all(&mut self, may_store_states: bool) -> Result<(), Error> {
        let stored = stream::iter(&mut self.copies).map(|copy| copy.store_all(may_store_states));
        stored.buffer_unordered(SHARDS_AT_ONCE).try_collect().await
    }

    /// Newest data format in its files.
    pub(crate) fn format(&self) -> u8 {
        let formats = self.copies.iter().map(|copy| copy.image().state().format);
        formats.fold(Formats::THIS_BUILD.oldest, u8::max)
    }

    /// The backup as it is now.
    pub(crate) fn manifest(&mut self, time: WallTime) -> Result<Manifest, Error> {
        let shards = self.copies.iter_mut().map(ShardCopy::listed).collect();
        let images = || self.copies.iter().map(ShardCopy::image);
        // A message in a later shard may be older than `time`.
        if images().any(|image| image.state().catalog.shard_count as usize >= self.copies.len()) {
            return Err(Error::ShardsAdded);
        }
        let queues = || images().flat_map(|image| image.data().queues.active());
        Ok(Manifest {
            number: self.number,
            cluster: self.client.cluster().to_string(),
            time_ms: time.0,
            confirmed_ms: images().map(|it| it.data().deletion_time()).min().unwrap_or_default().0,
            previous: self.previous.clone(),
            digest: String::new(),
            messages: queues().map(|queue| queue.count()).sum(),
            bytes: queues().map(|queue| queue.bytes).sum(),
            added_bytes: self.copies.iter().map(ShardCopy::received_bytes).sum(),
            shards,
        })
    }
}

/// Number of the next backup, and the previous one with the files that it builds on.
async fn starting_point(
    client: &SwarmMq,
    repository: &Repository,
    is_full: bool,
) -> Result<(u64, Option<Manifest>), Error> {
    let numbers = match repository.numbers().await {
        Err(Error::Empty(_)) => Vec::new(),
        numbers => numbers?,
    };
    let next = numbers.last().map_or(1, |last| last.saturating_add(1));
    for number in numbers.into_iter().rev() {
        let mut previous = match repository.manifest(number).await {
            // A full backup is the way out of a damaged one.
            Err(Error::Damaged { .. }) if is_full => continue,
            Err(Error::OtherKey(_)) => {
                // Only a full backup can follow it. What it claims serves to refuse, and to number.
                let claimed = repository.unauthenticated_manifest(number).await?;
                if !is_full && claimed.cluster_id() == client.cluster() {
                    return Err(Error::OtherKey(number));
                }
                claimed
            }
            previous => previous?,
        };
        if previous.cluster_id() != client.cluster() {
            return Err(Error::OtherCluster(previous.cluster));
        }
        previous.shards.iter_mut().for_each(|shard| shard.keep_last(usize::from(!is_full)));
        return Ok((next, Some(previous)));
    }
    Ok((next, None))
}

/// Number of data shards that the cluster has now.
async fn shard_count(client: &SwarmMq) -> Result<u32, Error> {
    let settings = match client.admin(AdminRequest::SettingList).await {
        Ok(Some(AdminResponse::Settings(settings))) => settings,
        Ok(_) => Vec::new(),
        Err(error) => return Err(Error::Cluster(ShardId::CLUSTER, error)),
    };
    let count = settings.iter().find_map(|(name, value)| match Setting::parse(name, value) {
        Ok(Setting::Shards(count)) => Some(count),
        _ => None,
    });
    count.ok_or(Error::Leader(ShardId::CLUSTER, CopyError::Malformed))
}
