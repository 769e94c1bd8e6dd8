//! Tests of backups: copies of shards from their leaders, and new clusters from these copies.

use swarmmq_admin::export::{ExportPart, ExportRequest, ExportStep, LogRanges, NOTHING_SAVED};
use swarmmq_replica::shard::{
    backup::{Arrivals, CopyError, Download, File, Image, NewLog, Stop, prepare_cluster},
    state::ReplicaState,
};

use super::*;

type Client = (NodeId, ConnectionId);

/// A cluster with the address `orders`, and a backup of one shard in memory.
struct Story {
    cluster: Cluster,
    client: Client,
    sender: Sender,
    shard: ShardId,
    download: Download,
    files: Vec<File>,
}

impl Story {
    fn new(nodes: u16) -> Self {
        let (mut cluster, sender) = (healthy(nodes), Sender::new(1));
        cluster.pass(Duration::from_secs(2));
        let shard = sender.shard("orders", None, false);
        let client = cluster.connect(NodeId(cluster.leader(shard).0 % nodes + 1));
        cluster.make(client, "orders");
        Self { cluster, client, sender, shard, download: Download::new(None, 1), files: Vec::new() }
    }

    /// Returns a time after these messages and before everything that follows.
    fn publish(&mut self, count: usize) -> WallTime {
        for _ in 0..count {
            self.cluster.publish(self.client, &mut self.sender, "orders");
        }
        self.cluster.pass(Duration::from_millis(20));
        WallTime(self.cluster.now.wall.0 - 10)
    }

    fn kill_leader(&mut self) {
        let leader = self.cluster.leader(self.shard);
        self.client = self.cluster.connect(NodeId(leader.0 % 3 + 1));
        self.cluster.kill(leader);
    }

    fn admin(&mut self, request: AdminRequest) -> Frame {
        self.cluster.request(self.client, &Frame::Admin(Admin(request)))
    }

    fn purge(&mut self) {
        self.admin(AdminRequest::AddressPurge {
            address: Address::parse("orders").unwrap(),
            dry_run: false,
        });
    }

    /// Writes several segments of log that no shard needs.
    fn churn(&mut self) {
        for _ in 0..30 {
            self.publish(50);
            self.purge();
        }
    }

    fn export(&mut self, step: ExportStep) -> Result<ExportPart, Code> {
        match self.admin(AdminRequest::Export(ExportRequest { shard: self.shard, step })) {
            Frame::AdminReply(AdminReply(AdminResponse::Export(part))) => Ok(part),
            Frame::Response(response) => Err(Code::from_number(response.code).unwrap()),
            frame => panic!("{frame:?}"),
        }
    }

    fn begin(&mut self) -> Vec<ExportStep> {
        let after = self.download.image().map(Image::last_entry);
        let ExportPart { export, bytes, .. } = self.export(ExportStep::Begin { after }).unwrap();
        self.download.begin(bytes).unwrap();
        let reads = self.download.reads().unwrap();
        reads.into_iter().map(|ranges| ExportStep::Read { export, ranges }).collect()
    }

    fn read(&mut self, reads: &[ExportStep]) {
        for read in reads {
            let part = self.export(read.clone()).unwrap();
            self.download.receive(part.bytes).unwrap();
        }
        self.files.extend(self.download.take_file(0));
    }

    /// Brings the copy up to date and compares it with the leader. Returns whether it got entries.
    fn back_up(&mut self) -> bool {
        let reads = self.begin();
        self.read(&reads);
        let continues = self.download.finish().unwrap();
        let (image, shard) = (self.image(), self.shard);
        let shards = &self.leader().context.shards;
        let (mut copy, original) =
            (image.state().clone(), shards[shards.find(shard).unwrap()].state());
        copy.membership = original.membership.clone();
        assert_eq!(copy, *original);
        self.offsets(&image);
        continues
    }

    fn leader(&mut self) -> &mut Node {
        self.cluster.node(self.cluster.leader(self.shard))
    }

    fn image(&self) -> Image {
        Image::read(&self.download.image().unwrap().to_bytes()).unwrap()
    }

    fn file(&self, number: u32) -> &[u8] {
        &self.files.iter().find(|file| file.number == number).unwrap().bytes
    }

    /// Offsets of all messages, whose bytes must be in the files.
    fn offsets(&self, image: &Image) -> Vec<u64> {
        image.state().check();
        let checked = image
            .payloads()
            .map(|one| one.cut_from(self.file(one.place.segment)).map(|_| one.offset));
        checked.collect::<Result<_, _>>().unwrap()
    }
}

/// Found bug: each export kept a copy of the index, and four of them could kill their node.
#[test]
fn an_export_shares_the_packed_index_with_its_leader() {
    let mut story = Story::new(1);
    story.publish(60);
    let shard = story.shard;
    let shard = story.leader().shard(shard).unwrap();
    let (pieces, _) = shard.listing(0, None);
    let chunks = Vec::from_iter(shard.data().packed().map(|it| it.encoded().0.as_ptr()));
    assert!(!chunks.is_empty());
    assert!(chunks.iter().all(|chunk| pieces.iter().any(|piece| piece.as_ptr() == *chunk)));
    story.back_up();
}

#[test]
fn entries_restore_the_moment_before_a_purge() {
    let mut story = Story::new(3);
    story.publish(2);
    assert!(!story.back_up());
    let mut image = story.image();
    let before = story.publish(3);
    story.purge();
    story.publish(1);
    assert!(story.back_up());

    let entries = story.files.last().unwrap();
    let stop = Stop { first: 0, time: before, end: u64::MAX };
    assert_eq!(image.replay(entries.number, &entries.bytes.clone().into(), stop, None), Ok(false));
    assert_eq!(story.offsets(&image), [0, 1, 2, 3, 4]);
    assert_eq!(story.offsets(&story.image()), [5]);
}

#[test]
fn entries_continue_at_another_leader_and_after_restarts() {
    let mut story = Story::new(3);
    story.back_up();
    story.publish(2);
    story.kill_leader();
    story.publish(2);
    assert!(story.back_up());

    let mut story = Story::new(1);
    story.back_up();
    story.publish(2);
    // The entries are below the last snapshot then.
    story.cluster.input(NodeId(1), Input::Drain);
    story.cluster.run();
    story.cluster.kill(NodeId(1));
    story.cluster.start(NodeId(1));
    story.cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    story.client = story.cluster.connect(NodeId(1));
    assert!(story.back_up());
}

#[test]
fn a_new_leader_sends_only_the_messages_that_have_not_arrived() {
    let mut story = Story::new(3);
    story.publish(400);
    let reads = story.begin();
    story.read(&reads[..1]);
    story.kill_leader();
    story.cluster.pass(Duration::from_secs(2));
    assert_eq!(story.export(reads[1].clone()), Err(Code::State));
    story.back_up();
    let copied: usize = story.files.iter().map(|file| file.bytes.len()).sum();
    assert_eq!(
        copied as u64,
        story.image().state().data.queues.values().map(|queue| queue.bytes).sum::<u64>()
    );
}

#[test]
fn an_export_keeps_deleted_messages_until_it_is_unused() {
    let mut story = Story::new(1);
    story.publish(3);
    let reads = story.begin();
    story.churn();
    story.read(&reads);
    story.download.finish().unwrap();
    assert_eq!(story.offsets(&story.image()), [0, 1, 2]);

    story.cluster.pass(Duration::from_secs(62));
    assert!(story.leader().storage.segments() <= 3);
    assert_eq!(story.export(reads[0].clone()), Err(Code::State));
    assert!(!story.back_up());
}

#[test]
fn the_log_stays_for_the_next_backup_unless_the_disk_fills() {
    let mut story = Story::new(1);
    story.admin(AdminRequest::SettingSet { name: "backup.keep_log".into(), value: "1h".into() });
    story.back_up();
    for (reserves, stays) in [(5, true), (3, false)] {
        story.churn();
        let free_bytes = reserves * story.leader().context.config.reserve_bytes;
        story.cluster.input(NodeId(1), Input::DiskSpace { free_bytes });
        story.cluster.pass(Duration::from_secs(62));
        assert_eq!(story.back_up(), stays);
    }
}

#[test]
fn once_a_backup_exists_the_log_stays_within_the_bounds_of_disk_and_memory() {
    let little = 2 * u64::from(SEGMENT);
    for (reserves, memory_bytes, stays) in
        [(5, 1 << 30, true), (3, 1 << 30, false), (5, little, false)]
    {
        let mut story = Story::new(1);
        story.back_up();
        story.admin(AdminRequest::BackupCompleted);
        story.churn();
        story.leader().storage.memory_bytes = memory_bytes;
        let free_bytes = reserves * story.leader().context.config.reserve_bytes;
        story.cluster.input(NodeId(1), Input::DiskSpace { free_bytes });
        story.cluster.pass(Duration::from_secs(62));
        assert_eq!(story.back_up(), stays, "{reserves} reserves, {memory_bytes} bytes of memory");
    }
}

#[test]
fn a_leader_without_a_majority_exports_nothing() {
    let mut story = Story::new(3);
    let leader = story.cluster.leader(story.shard);
    story.client = story.cluster.connect(leader);
    (1..=3)
        .map(NodeId)
        .filter(|node| *node != leader)
        .for_each(|node| story.cluster.cut(leader, node));
    assert_eq!(story.export(ExportStep::Begin { after: None }), Err(Code::QuorumLost));
}

#[test]
fn wrong_bytes_never_enter_a_backup() {
    let mut story = Story::new(1);
    for expected in [CopyError::Payload(Address::parse("orders").unwrap()), CopyError::Malformed] {
        story.publish(1);
        let read = story.begin().remove(0);
        let mut bytes = story.export(read).unwrap().bytes.to_vec();
        bytes[20] ^= 1;
        assert_eq!(story.download.receive(bytes.into()), Err(expected));
        story.read(&[]);
        story.back_up();
    }
}

#[test]
fn reads_outside_of_the_written_log_are_refused() {
    let mut story = Story::new(1);
    let export = story.export(ExportStep::Begin { after: None }).unwrap().export;
    for (segment, range) in [(0, (0, 8)), (9, (0, 8)), (1, (SEGMENT - 4, 8))] {
        let ranges = LogRanges { segment, ranges: vec![range] };
        assert_eq!(story.export(ExportStep::Read { export, ranges }), Err(Code::State));
    }
    assert_eq!(story.export(ExportStep::Listing { export, from: u64::MAX }), Err(Code::Malformed));
}

#[test]
fn without_entries_a_moment_has_the_messages_of_both_states() {
    let mut story = Story::new(1);
    story.publish(2);
    story.back_up();
    let earlier = story.image();
    story.publish(3);
    story.purge();
    let time = story.publish(2);
    story.publish(2);
    story.back_up();

    let (image, missing_max) = Image::between(Some(earlier), &story.image(), time);
    assert_eq!((story.offsets(&image), missing_max), (vec![0, 1, 5, 6], 3));
    let (image, missing_max) = Image::between(None, &story.image(), time);
    assert_eq!((story.offsets(&image), missing_max), (vec![5, 6], 5));
}

#[test]
fn without_entries_later_settlements_do_not_count() {
    let mut story = Story::new(1);
    let time = story.publish(2);
    story.admin(AdminRequest::AddressSet {
        address: Address::parse("orders").unwrap(),
        settings: Settings { min_age: Some(DEADLINE), ..Settings::default() },
    });
    story.cluster.join(story.client, "orders", "billing", 1, 2);
    story.cluster.pass(Duration::from_millis(50));
    let received = story.cluster.deliveries(story.client);
    story.cluster.request(story.client, &settle(1, &[&received[0]], SettleAction::Ack));
    story.cluster.request(story.client, &settle(1, &[&received[1]], SettleAction::DeadLetter));
    story.back_up();

    let (image, _) = Image::between(None, &story.image(), time);
    let queue = image.state().data.queues.values().next().unwrap();
    let lags: Vec<u64> = queue.groups.values().map(|group| queue.lag(group)).collect();
    assert_eq!((story.offsets(&image), lags), (vec![0, 1], vec![2]));
}

/// Found bug: the backup had the messages of both histories, and called that exact.
#[test]
fn a_rolled_back_disk_does_not_continue_the_entries_of_a_backup() {
    let mut story = Story::new(1);
    story.publish(1);
    let old_disk = story.cluster.hosts[&NodeId(1)].disk.clone();
    let roll_back_and_publish = |story: &mut Story, count| {
        story.cluster.kill(NodeId(1));
        story.cluster.hosts.get_mut(&NodeId(1)).unwrap().disk = old_disk.clone();
        story.cluster.start(NodeId(1));
        story.cluster.pass(Duration::from_secs(2));
        (story.client, story.sender) =
            (story.cluster.connect(NodeId(1)), Sender::new(count as u128));
        story.publish(count)
    };
    roll_back_and_publish(&mut story, 2);
    story.back_up();
    let earlier = story.image();
    let time = roll_back_and_publish(&mut story, 5);
    let read = story.begin().remove(0);
    let bytes = story.export(read).unwrap().bytes;
    assert_eq!(story.download.receive(bytes), Err(CopyError::Malformed));

    story.download = Download::new(None, 100);
    story.back_up();
    let (image, _) = Image::between(Some(earlier), &story.image(), time);
    assert_eq!(story.offsets(&image).len(), 1 + 2 + 5);
}

#[test]
fn a_restored_cluster_continues_its_groups_even_with_an_older_catalog() {
    let mut story = Story::new(3);
    story.publish(5);
    story.cluster.join(story.client, "orders", "billing", 1, 2);
    story.cluster.pass(Duration::from_millis(50));
    let received = story.cluster.deliveries(story.client);
    story.cluster.request(story.client, &settle(1, &[&received[0]], SettleAction::Ack));
    story.back_up();

    let empty =
        || Image::read(&[&[0; 8][..], &ReplicaState::default().to_bytes()].concat()).unwrap();
    let (mut image, mut catalog, now) = (story.image(), empty(), story.cluster.now.wall);
    prepare_cluster((&mut catalog, std::slice::from_mut(&mut image)), String::new(), false, now);
    assert_eq!(
        catalog.state().catalog.addresses,
        story.leader().context.shards.catalog().addresses
    );
    let mut restored = Cluster::new(1);
    restored.kill(NodeId(1));
    let host = restored.hosts.get_mut(&NodeId(1)).unwrap();
    let mut log = NewLog::new(host.config.log(), host.config.replica());
    for payload in image.payloads() {
        log.put_payload(
            story.shard,
            &payload,
            payload.cut_from(story.file(payload.place.segment)).unwrap(),
        );
    }
    log.put_state(story.shard, image);
    log.put_state(ShardId::CLUSTER, catalog);
    for write in log.finish(now).into_iter().flat_map(|batch| batch.writes) {
        let file = host.disk.entry(write.segment).or_insert_with(|| vec![0; SEGMENT as usize]);
        file[write.offset as usize..][..write.length()].copy_from_slice(&write.to_bytes());
    }
    restored.now = story.cluster.now;
    restored.start(NodeId(1));
    [2, 3].into_iter().for_each(|node| restored.add(node, 7));
    restored.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    restored.pass(Duration::from_secs(1));
    restored.kill(NodeId(1));

    let client = restored.connect(NodeId(2));
    restored.join(client, "orders", "billing", 2, 10);
    restored.pass(Duration::from_secs(5));
    let again = restored.deliveries(client);
    assert_eq!(again.iter().map(|item| item.offset.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!((&again[0].batch, again[0].attempt), (&received[1].batch, Attempt(2)));
}

/// Found bug: the leader passed the damage on unseen, so every later backup failed too.
#[test]
fn damage_that_a_backup_has_met_is_repaired_for_the_next_one() {
    let mut story = Story::new(3);
    story.publish(3);
    let (shard, address) = (story.shard, Address::parse("orders").unwrap());
    let queue = &story.leader().shard(shard).unwrap().data().queues[&address];
    let place = queue.messages.first().unwrap().1.place;
    let disk = &mut story.cluster.hosts.get_mut(&story.cluster.leader(shard)).unwrap().disk;
    disk.get_mut(&place.segment).unwrap()[place.offset as usize + 35] ^= 1;
    let reads = story.begin();
    let part = story.export(reads[0].clone()).unwrap();
    assert_eq!(story.download.receive(part.bytes), Err(CopyError::Payload(address)));
    story.cluster.pass(Duration::from_secs(1));
    story.download = Download::new(None, 1);
    story.back_up();
}

#[test]
fn arrivals_are_the_later_messages_also_if_they_are_gone_and_no_later_settlement() {
    let mut story = Story::new(1);
    story.publish(2);
    story.back_up();
    let mut image = story.image();
    story.publish(2);
    story.cluster.join(story.client, "orders", "billing", 1, 4);
    story.cluster.pass(Duration::from_millis(50));
    let received = story.cluster.deliveries(story.client);
    story.cluster.request(story.client, &settle(1, &Vec::from_iter(&received), SettleAction::Ack));
    story.publish(1);
    story.back_up();
    assert_eq!(story.offsets(&story.image()), [4]);

    let (mut arrivals, entries) = (Arrivals::after(&image), story.files.last().unwrap());
    arrivals.replay(entries.number, &entries.bytes.clone().into()).unwrap();
    assert_eq!(arrivals.add_to(&mut image), 3);
    let queue = image.data().queues.values().next().unwrap();
    let lags = Vec::from_iter(queue.groups.values().map(|group| queue.lag(group)));
    assert_eq!((story.offsets(&image), lags), (vec![0, 1, 2, 3, 4], vec![5]));
}

#[test]
fn only_a_running_export_has_a_next_one() {
    let mut story = Story::new(1);
    let export = story.export(ExportStep::Begin { after: None }).unwrap().export;
    assert!(story.export(ExportStep::Next { export, after: None }).is_ok());
    assert_eq!(story.export(ExportStep::Next { export, after: None }), Err(Code::State));
}

#[test]
fn a_following_backup_that_falls_silent_is_a_problem_until_none_is_expected() {
    let mut story = Story::new(3);
    let mut after = |request, seconds| {
        story.admin(request);
        story.cluster.pass(Duration::from_secs(seconds));
        let status = story.cluster.node(story.client.0).status();
        let is_behind = status.problems.iter().any(|it| it.kind == ProblemKind::BackupBehind);
        (status.backup_lag_ms.map(|ms| ms / 1000), is_behind)
    };
    // A time ahead of the cluster's would hide the silence.
    let followed = || AdminRequest::BackupFollowed(Some(WallTime(u64::MAX)));
    assert_eq!(after(followed(), 2), (Some(2), false));
    assert_eq!(after(followed(), 35), (Some(35), true));
    assert_eq!(after(AdminRequest::BackupFollowed(None), 3), (None, false));
}

impl Story {
    /// The problems of backups that the gateway lists now.
    fn backup_problems(&mut self) -> Vec<String> {
        let problems = self.cluster.node(self.client.0).status().problems.into_iter();
        let of_backups = problems.filter(|problem| problem.kind == ProblemKind::BackupBehind);
        of_backups.map(|problem| problem.what).collect()
    }
}

#[test]
fn a_first_backup_is_a_problem_until_it_is_complete_and_a_later_one_only_if_it_fails() {
    let mut story = Story::new(3);
    story.shard = ShardId::CLUSTER;
    assert_eq!(story.backup_problems(), [""; 0]);
    story.begin();
    assert_eq!(story.backup_problems(), ["no backup has succeeded yet"]);
    assert_eq!(story.cluster.node(story.client.0).status().backup_lag_ms, None);
    story.admin(AdminRequest::BackupCompleted);
    assert_eq!(story.backup_problems(), [""; 0]);

    story.begin();
    assert_eq!(story.backup_problems(), [""; 0]);
    story.admin(AdminRequest::BackupFollowed(Some(NOTHING_SAVED)));
    assert_eq!(story.backup_problems(), ["the latest backup has not succeeded"]);
    story.admin(AdminRequest::BackupCompleted);
    assert_eq!(story.backup_problems(), [""; 0]);
}

#[test]
fn another_backup_does_not_end_the_expectation_of_a_following_one() {
    let mut story = Story::new(1);
    story.admin(AdminRequest::BackupFollowed(Some(story.cluster.now.wall)));
    story.admin(AdminRequest::BackupCompleted);
    story.cluster.pass(Duration::from_secs(35));
    assert_eq!(story.backup_problems(), ["the following backup is more than 30s behind"]);
}

#[test]
fn the_passes_and_reports_of_a_following_backup_are_no_change_of_the_cluster() {
    let mut story = Story::new(1);
    story.shard = ShardId::CLUSTER;
    story.back_up();
    let mut is_change = |request| {
        let before = story.download.changed_at();
        story.cluster.pass(Duration::from_secs(1));
        story.admin(request);
        story.back_up();
        story.download.changed_at() > before
    };
    let followed = || AdminRequest::BackupFollowed(Some(WallTime(u64::MAX)));
    assert!(is_change(followed()), "a restore has to know that a backup follows");
    assert!(!is_change(followed()));
    assert!(is_change(AdminRequest::SettingSet {
        name: "backup.keep_log".into(),
        value: "1h".into()
    }));
}
