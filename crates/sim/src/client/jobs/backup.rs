//! Copies all shards before the load and after it, and cuts them at one moment in between, as
//! `swarmmq backup` and `swarmmq restore --at` do.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{
    export::{ExportPart, ExportRequest, ExportStep},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{id::ShardId, time::WallTime};
use swarmmq_replica::{
    log::Append,
    shard::backup::{Download, Image, NewLog, Stop, prepare_cluster},
};

use super::{App, operator::RESTART_TIME};
use crate::clock::{Clock, SECOND};

/// A state of one shard, with the files that have its payloads or the entries after it.
struct ShardCopy {
    shard: ShardId,
    image: Image,
    files: BTreeMap<u32, Bytes>,
}

/// The shards as of the start of the load. The cluster shard is the last one.
pub(super) struct Backup(Vec<ShardCopy>);

/// The shards as of one moment.
pub struct Restorable {
    /// That moment.
    pub moment: Duration,
    copies: Vec<ShardCopy>,
}

impl Backup {
    pub(super) async fn create(app: &App) -> Self {
        let mut copies = Vec::new();
        for shard in (0..app.plan.shards).map(ShardId).chain([ShardId::CLUSTER]) {
            let (download, files) = copy(app, shard, None).await;
            let image = download.image().expect("the copy is complete").clone();
            copies.push(ShardCopy { shard, image, files });
        }
        Self(copies)
    }

    /// `None`: a leader lacks the entries since the first copy.
    pub(super) async fn cut(mut self, app: &App) -> Option<Restorable> {
        let moment = draw_moment(app);
        let time = Clock::default().wall(moment.as_nanos() as u64);
        let mut is_under_way = false;
        for own in &mut self.0 {
            let (mut download, entries) = copy(app, own.shard, Some(own)).await;
            if !download.finish().expect("all reads have arrived") {
                return None;
            }
            for (number, file) in &entries {
                let stop = Stop { first: 0, time, end: u64::MAX };
                if !own.image.replay(*number, file, stop, None).expect("the entries are intact") {
                    break;
                }
            }
            own.files.extend(entries);
            is_under_way |= !own.image.data().jobs.tables.outboxes.is_empty();
        }
        app.ledger().reach("follow-ups were under way at the moment of a restore", is_under_way);
        Some(Restorable { moment, copies: self.0 })
    }
}

/// A moment of the load, mostly within some milliseconds after a completion.
fn draw_moment(app: &App) -> Duration {
    let load = app.time(3 * SECOND / 2)..app.time(app.mix().load_until);
    let any =
        Duration::from_nanos(app.between(load.start.as_nanos() as u64, load.end.as_nanos() as u64));
    let ledger = app.ledger();
    let completions = ledger.history.attempts.iter().filter_map(|it| it.completion);
    let next = completions.map(|it| it.invoked).filter(|at| (any..load.end).contains(at)).min();
    next.unwrap_or(any) + Duration::from_millis(app.between(0, 12))
}

/// Reads a shard, or what follows an `earlier` copy. The caller finishes the download in that case.
async fn copy(
    app: &App,
    shard: ShardId,
    earlier: Option<&ShardCopy>,
) -> (Download, BTreeMap<u32, Bytes>) {
    loop {
        let last_file = earlier.and_then(|it| it.files.keys().max()).copied().unwrap_or(0);
        let mut download = Download::new(earlier.map(|it| it.image.clone()), last_file + 1);
        // An export ends with its leader.
        if receive(app, shard, &mut download).await.is_none() {
            app.wait(100, 300).await;
            continue;
        }
        let files = download.take_file(0).map(|file| (file.number, file.bytes.into()));
        if earlier.is_none() {
            download.finish().expect("all reads have arrived");
        }
        return (download, files.into_iter().collect());
    }
}

async fn receive(app: &App, shard: ShardId, download: &mut Download) -> Option<()> {
    let request = async |step| match app
        .admin(AdminRequest::Export(ExportRequest { shard, step }))
        .await
        .result
    {
        Ok(Some(AdminResponse::Export(part))) => Some(part),
        _ => None,
    };
    let after = download.image().map(Image::last_entry);
    let ExportPart { export, mut has_more, bytes } = request(ExportStep::Begin { after }).await?;
    let mut listing = bytes.to_vec();
    while has_more {
        let part = request(ExportStep::Listing { export, from: listing.len() as u64 }).await?;
        listing.extend_from_slice(&part.bytes);
        has_more = part.has_more;
    }
    download.begin(listing.into()).expect("the listing is intact");
    for ranges in download.reads().expect("the leader has all payloads") {
        let part = request(ExportStep::Read { export, ranges }).await?;
        download.receive(part.bytes).expect("the log is intact");
    }
    Some(())
}

impl Restorable {
    /// The time in which no tick may have been stored, if the new cluster starts at `now`.
    pub fn outage(&self, now: Duration) -> Range<Duration> {
        self.moment.saturating_sub(Duration::from_secs(1))..now + RESTART_TIME
    }

    /// The log of the first node of the new cluster.
    pub fn write(self, mut log: NewLog, now: WallTime) -> Vec<Append> {
        let mut images = Vec::from_iter(self.copies.iter().map(|it| it.image.clone()));
        let (cluster, data) = images.split_last_mut().expect("it has the cluster shard");
        prepare_cluster((cluster, data), "a simulated backup".to_owned(), true, now);
        for (ShardCopy { shard, files, .. }, image) in self.copies.iter().zip(images) {
            for payload in image.payloads() {
                let sealed = payload.cut_from(&files[&payload.place.segment]);
                log.put_payload(*shard, &payload, sealed.expect("the backup has each payload"));
            }
            log.put_state(*shard, image);
        }
        log.finish(now)
    }
}
