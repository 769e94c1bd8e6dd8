//! Disk I/O of the log: writes, syncs and reads its files on a thread of its own.
//!
//! Passing a batch to the thread and getting its result costs two wake-ups. That is more than a
//! small batch on a fast disk takes. So the event loop writes such a batch itself, as long as the
//! previous one was fast.
//!
//! The first failed sync stops the log for good, because the content of the disk is then unknown
//! ("Can applications recover from fsync failures?", ATC 2020). A shortage of open files, memory or
//! space before the sync changes nothing: the batch is written when the shortage ends. Batches
//! overtake waiting reads, so a replica that catches up from the disk delays a batch by at most one
//! read.

mod direct;
mod files;

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
        mpsc::{
            Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError, channel, sync_channel,
        },
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use mio::Waker;
use swarmmq_engine::node::ReadRequest;
use swarmmq_replica::log::Append;

use self::files::Preparation;
pub(crate) use self::files::{AppendError, SegmentFiles, describe_damage, is_full, segment_name};
use crate::{clock::Stopwatch, descriptors::is_shortage};

/// Largest number of queued commands. A node has one batch, one read per shard and 64 copies in
/// flight, so this limit is never reached. If it were, the event loop would wait for the disk.
const COMMANDS_MAX: usize = 4096;
/// Time without work after which the disk counts as idle.
const IDLE: Duration = Duration::from_millis(250);
/// Interval between measurements of free space.
const SPACE_PAUSE: Duration = Duration::from_secs(1);
/// Pause before a retry after a shortage.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(50);
/// Pause after a spare file could not be prepared.
const PREPARE_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Largest batch that the event loop writes itself. During a larger one the event loop can do other
/// work.
const INLINE_BYTES_MAX: usize = 32 << 10;
/// Longest duration of the previous batch for which the event loop writes the next one itself. So a
/// disk that stalls blocks the event loop once.
const INLINE_TIME_MAX: Duration = Duration::from_millis(1);

/// The log files, and why they accept no more writes, if they failed.
#[derive(Debug)]
struct Log {
    files: SegmentFiles,
    failed: Option<String>,
}

impl Log {
    /// Writes and syncs a batch. Returns `None` for batches after a failure. `Err`: try the batch
    /// again later.
    fn append(&mut self, append: &Append) -> Result<Option<DiskEvent>, io::Error> {
        if self.failed.is_some() {
            return Ok(None);
        }
        let began = Stopwatch::start();
        match self.files.append(append) {
            Ok(()) => Ok(Some(DiskEvent::Synced { batch: append.batch, took: began.elapsed() })),
            Err(AppendError::Failed(error)) => Ok(Some(self.fail(&error))),
            Err(AppendError::Shortage(error)) => Err(error),
        }
    }

    fn fail(&mut self, error: &io::Error) -> DiskEvent {
        self.failed = Some(error.to_string());
        DiskEvent::Failed(Failure { what: error.to_string(), is_deleted: self.files.is_deleted() })
    }
}

/// Commands for the disk thread.
#[derive(Debug)]
enum Command {
    Append(Append),
    Read(ReadRequest),
    Release(u32),
    AdvanceStart(u32),
    SetDamaged(BTreeSet<u32>),
    Prepared(io::Result<Option<PathBuf>>),
    Stop,
}

/// Reports of the disk thread.
#[derive(Debug)]
pub(crate) enum DiskEvent {
    /// A batch is durable. `took`: duration of the write and sync.
    Synced { batch: u64, took: Duration },
    /// The log failed for good.
    Failed(Failure),
    /// The batch waits for a shortage of this machine to end. `Synced` follows then.
    Paused(String),
    /// Result of a read.
    Read { ticket: u64, result: Result<Bytes, String> },
    /// Free space in bytes.
    Space { free_bytes: u64 },
}

/// Why a log has stopped.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) what: String,
    /// Its files were deleted, so those that are open exist only as long as this process.
    pub(crate) is_deleted: bool,
}

/// Handle of the disk thread.
#[derive(Debug)]
pub(crate) struct Disk {
    /// Locked by the thread while it works.
    log: Arc<Mutex<Log>>,
    /// Whether the latest batch was fast.
    is_quick: bool,
    commands: SyncSender<Command>,
    events: Receiver<DiskEvent>,
    thread: Option<JoinHandle<()>>,
    lost: bool,
}

impl Disk {
    /// Starts the thread. It wakes `waker` for every report.
    pub(crate) fn start(files: SegmentFiles, waker: Arc<Waker>) -> io::Result<Self> {
        let (commands, inbox) = sync_channel(COMMANDS_MAX);
        let (outbox, events) = channel();
        let own_commands = commands.clone();
        let log = Arc::new(Mutex::new(Log { files, failed: None }));
        let own = Arc::clone(&log);
        let thread = std::thread::Builder::new().name("disk".into()).spawn(move || {
            DiskThread {
                log: own,
                outbox,
                waker,
                own_commands,
                reads: VecDeque::new(),
                unreadable: None,
                postponed: None,
                preparer: None,
                stop_preparing: Arc::new(AtomicBool::new(false)),
                prepare_failed: None,
            }
            .run(&inbox);
        })?;
        Ok(Self { log, is_quick: false, commands, events, thread: Some(thread), lost: false })
    }

    fn command(&self, command: Command) {
        // `next_event` reports that the thread has ended.
        if self.commands.send(command).is_err() {
            tracing::error!(event = "thread_failed", "the disk thread has ended");
        }
    }

    /// Queues a batch to be written and synced. Call it again only after the result of this batch.
    pub(crate) fn append(&self, append: Append) {
        self.command(Command::Append(append));
    }

    /// Whether the event loop should write this batch itself, with [`Disk::append_inline`].
    pub(crate) fn is_quick(&self, append: &Append) -> bool {
        let bytes: usize = append.writes.iter().map(|write| write.length()).sum();
        self.is_quick && bytes <= INLINE_BYTES_MAX && append.writes.iter().all(|write| !write.fresh)
    }

    /// Writes and syncs a batch before it returns, unless the thread is busy. `None`: the result
    /// comes later as an event.
    pub(crate) fn append_inline(&mut self, append: Append) -> Option<DiskEvent> {
        let done = self.log.try_lock().ok().and_then(|mut log| log.append(&append).ok());
        let Some(done) = done else {
            // The disk thread can wait for the shortage to end; the event loop cannot.
            self.append(append);
            return None;
        };
        done.inspect(|event| self.watch(event))
    }

    fn watch(&mut self, event: &DiskEvent) {
        if let DiskEvent::Synced { took, .. } = event {
            self.is_quick = *took <= INLINE_TIME_MAX;
        }
    }

    /// Queues a read.
    pub(crate) fn read(&self, request: ReadRequest) {
        self.command(Command::Read(request));
    }

    /// Releases a segment that is no longer needed.
    pub(crate) fn release(&self, segment: u32) {
        self.command(Command::Release(segment));
    }

    /// Notes that a restart can skip the segments below this one.
    pub(crate) fn advance_start(&self, segment: u32) {
        self.command(Command::AdvanceStart(segment));
    }

    /// Keeps the segments with known damage for the next start.
    pub(crate) fn set_damaged(&self, segments: BTreeSet<u32>) {
        self.command(Command::SetDamaged(segments));
    }

    /// The next report, if there is one. If the thread ended by itself, this reports a failed disk,
    /// because no response would ever come.
    pub(crate) fn next_event(&mut self) -> Option<DiskEvent> {
        match self.events.try_recv() {
            Ok(event) => {
                self.watch(&event);
                Some(event)
            }
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) if self.lost => None,
            Err(TryRecvError::Disconnected) => {
                self.lost = true;
                let what = "the disk thread ended".to_owned();
                Some(DiskEvent::Failed(Failure { what, is_deleted: false }))
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.command(Command::Stop);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(event = "thread_failed", "the disk thread panicked");
        }
    }
}

struct DiskThread {
    log: Arc<Mutex<Log>>,
    outbox: Sender<DiskEvent>,
    waker: Arc<Waker>,
    own_commands: SyncSender<Command>,
    /// Reads that wait until no batch is pending.
    reads: VecDeque<ReadRequest>,
    /// Segment of the latest read that failed.
    unreadable: Option<u32>,
    /// The batch that waits for a shortage to end, and the time since the latest attempt.
    postponed: Option<(Append, Stopwatch)>,
    preparer: Option<JoinHandle<()>>,
    stop_preparing: Arc<AtomicBool>,
    prepare_failed: Option<Stopwatch>,
}

impl DiskThread {
    fn run(&mut self, inbox: &Receiver<Command>) {
        self.report_space();
        let mut measured = Stopwatch::start();
        loop {
            let pause = match (&self.postponed, self.reads.is_empty()) {
                (_, false) => Duration::ZERO,
                (Some(_), true) => SHORTAGE_PAUSE,
                (None, true) => IDLE,
            };
            let command = inbox.recv_timeout(pause);
            let idle = command.is_err() && self.reads.is_empty();
            if let Some((append, _)) =
                self.postponed.take_if(|(_, tried)| tried.elapsed() >= SHORTAGE_PAUSE)
            {
                self.append(append, true);
            }
            match command {
                Ok(Command::Append(append)) => self.append(append, false),
                Ok(Command::Read(request)) => self.reads.push_back(request),
                Ok(Command::Release(segment)) => self.release(segment),
                Ok(Command::AdvanceStart(segment)) => self.change(|it| it.advance_start(segment)),
                Ok(Command::SetDamaged(all)) => self.change(|it| it.set_damaged(&all)),
                Ok(Command::Prepared(result)) => self.prepared(result),
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    if let Some(request) = self.reads.pop_front() {
                        self.read(request);
                    }
                }
            }
            self.prepare(idle);
            if measured.elapsed() >= SPACE_PAUSE {
                measured = Stopwatch::start();
                self.report_space();
            }
        }
        self.stop_preparing.store(true, Ordering::Relaxed);
        if let Some(preparer) = self.preparer.take()
            && preparer.join().is_err()
        {
            tracing::error!(
                event = "thread_failed",
                "the thread that prepares log segments panicked"
            );
        }
    }

    fn notify(&self, event: DiskEvent) {
        // The receiver is gone only while the process ends.
        let is_received = self.outbox.send(event).is_ok();
        if is_received && let Err(error) = self.waker.wake() {
            tracing::error!(event = "wake_failed", %error, "cannot wake the event loop");
        }
    }

    /// Locks the files for one operation.
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("the event loop ends after a panic")
    }

    fn report_space(&self) {
        let (free_bytes, failure) = {
            let mut log = self.log();
            let is_deleted = log.failed.is_none() && log.files.is_deleted();
            let deleted = || io::Error::new(io::ErrorKind::NotFound, "its files were deleted");
            (log.files.free_bytes(), is_deleted.then(|| log.fail(&deleted())))
        };
        self.notify(DiskEvent::Space { free_bytes });
        failure.into_iter().for_each(|failure| self.notify(failure));
    }

    /// Writes a batch and reports the result.
    ///
    /// * `again`: this is a retry, so the shortage was already reported.
    fn append(&mut self, append: Append, again: bool) {
        let done = self.log().append(&append);
        let done = match done {
            Ok(done) => done,
            Err(error) => {
                if !again {
                    self.notify(DiskEvent::Paused(error.to_string()));
                }
                self.postponed = Some((append, Stopwatch::start()));
                return;
            }
        };
        let is_synced = matches!(done, Some(DiskEvent::Synced { .. }));
        done.into_iter().for_each(|event| self.notify(event));
        if is_synced && append.writes.iter().any(|write| write.fresh) {
            self.report_space();
        }
    }

    fn read(&mut self, request: ReadRequest) {
        let ReadRequest { position, length, .. } = request;
        let mut log = self.log();
        let result = match &log.failed {
            Some(why) => Err(io::Error::other(format!("the log stopped: {why}"))),
            None if request.is_scrub => log.files.read_uncached(position, length),
            None => log.files.read_at(position, length),
        };
        drop(log);
        if result.as_ref().is_err_and(is_shortage) {
            // Retry instead of reporting an error: the node would treat the range as damaged.
            std::thread::sleep(SHORTAGE_PAUSE);
            self.reads.push_front(request);
            return;
        }
        let result = result.map_err(|error| format!("{length} bytes at {position:?}: {error}"));
        // A truncated file fails once for each of its messages.
        if let Err(why) = &result
            && self.unreadable.replace(position.segment) != Some(position.segment)
        {
            tracing::warn!(event = "log_read_failed", why, "cannot read a message from the log");
        }
        self.notify(DiskEvent::Read { ticket: request.ticket, result });
    }

    /// Releases a segment after the pending reads from it.
    fn release(&mut self, segment: u32) {
        let (own, others) = self.reads.drain(..).partition(|read| read.position.segment == segment);
        self.reads = others;
        let own: VecDeque<ReadRequest> = own;
        own.into_iter().for_each(|request| self.read(request));
        self.change(|files| files.release(segment));
    }

    /// Changes the directory. An error stops the log.
    fn change(&self, change: impl FnOnce(&mut SegmentFiles) -> io::Result<()>) {
        let mut log = self.log();
        if log.failed.is_some() {
            return;
        }
        let failure = change(&mut log.files).err().map(|error| log.fail(&error));
        drop(log);
        match failure {
            None => self.report_space(),
            Some(event) => self.notify(event),
        }
    }

    fn prepare(&mut self, idle: bool) {
        let is_pausing =
            self.prepare_failed.is_some_and(|since| since.elapsed() < PREPARE_RETRY_PAUSE);
        if self.preparer.is_some() || is_pausing {
            return;
        }
        let mut log = self.log();
        let wanted = if log.failed.is_none() { log.files.wanted(idle) } else { None };
        drop(log);
        let Some(preparation) = wanted else { return };
        match self.spawn(preparation) {
            Ok(thread) => self.preparer = Some(thread),
            Err(error) => self.prepared(Err(error)),
        }
    }

    fn spawn(&self, preparation: Preparation) -> io::Result<JoinHandle<()>> {
        let (back, stop) = (self.own_commands.clone(), Arc::clone(&self.stop_preparing));
        std::thread::Builder::new().name("spare".into()).spawn(move || {
            let result = preparation.make(&stop);
            // The receiver is gone only while the process ends. The next start finds the file.
            if back.send(Command::Prepared(result)).is_err() {
                tracing::debug!(
                    event = "spare_segment_failed",
                    "a spare segment was prepared too late"
                );
            }
        })
    }

    fn prepared(&mut self, result: io::Result<Option<PathBuf>>) {
        self.preparer = None;
        self.prepare_failed = None;
        match result {
            Ok(Some(path)) => {
                self.log().files.prepared(path);
                self.report_space();
            }
            Ok(None) => {}
            Err(error) => {
                self.prepare_failed = Some(Stopwatch::start());
                tracing::warn!(event = "spare_segment_failed", %error, "cannot prepare a spare segment");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mio::{Events, Poll, Token};
    use swarmmq_queues::payload::Position;
    use swarmmq_replica::log::SegmentWrite;

    use super::*;

    /// Upper time limit for every step of these tests.
    const PATIENCE: Duration = Duration::from_secs(20);

    struct Bench {
        poll: Poll,
        disk: Disk,
        directory: tempfile::TempDir,
    }

    impl Bench {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let files = SegmentFiles::open(directory.path(), 64 << 10).unwrap();
            let poll = Poll::new().unwrap();
            let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
            Self { disk: Disk::start(files, waker).unwrap(), poll, directory }
        }

        fn append(&self, batch: u64, segment: u32, fresh: bool) {
            let bytes = Bytes::from_static(b"bytes");
            let writes = vec![SegmentWrite { segment, offset: 0, parts: vec![bytes], fresh }];
            self.disk.append(Append { batch, writes });
        }

        fn read(&self, ticket: u64, segment: u32) {
            self.disk.read(ReadRequest {
                ticket,
                position: Position { segment, offset: 0 },
                length: 5,
                is_scrub: false,
            });
        }

        /// The next report other than free space, as short text.
        fn next_event_text(&mut self) -> String {
            loop {
                match self.next_event() {
                    DiskEvent::Synced { batch, .. } => return format!("synced {batch}"),
                    DiskEvent::Failed(_) => return "failed".into(),
                    DiskEvent::Paused(_) => return "waits".into(),
                    DiskEvent::Read { ticket, result } => {
                        return format!(
                            "read {ticket} {}",
                            if result.is_ok() { "ok" } else { "failed" }
                        );
                    }
                    DiskEvent::Space { .. } => {}
                }
            }
        }

        fn next_event(&mut self) -> DiskEvent {
            let began = Stopwatch::start();
            let mut events = Events::with_capacity(8);
            loop {
                if let Some(event) = self.disk.next_event() {
                    return event;
                }
                assert!(began.elapsed() < PATIENCE, "no news from the disk");
                self.poll.poll(&mut events, Some(PATIENCE)).unwrap();
            }
        }
    }

    /// A log stopped for good when its next segment could not be opened, even if only a free file
    /// descriptor was missing.
    #[test]
    fn a_batch_waits_for_a_shortage_to_end_and_is_then_written() {
        let mut bench = Bench::new();
        bench.append(1, 1, true);
        assert_eq!(bench.next_event_text(), "synced 1");
        bench.disk.log.lock().unwrap().files.full = true;
        let waits = (2..).find(|batch| {
            bench.append(*batch, *batch as u32, true);
            let said = bench.next_event_text();
            assert!(said == "waits" || said == format!("synced {batch}"), "{said}");
            said == "waits"
        });
        bench.read(7, 1);
        assert_eq!(bench.next_event_text(), "read 7 ok");
        bench.disk.log.lock().unwrap().files.full = false;
        assert_eq!(bench.next_event_text(), format!("synced {}", waits.unwrap()));
    }

    #[test]
    fn batches_are_synced_and_read_back_and_the_reader_is_woken() {
        let mut bench = Bench::new();
        bench.append(1, 1, true);
        assert_eq!(bench.next_event_text(), "synced 1");
        bench.read(7, 1);
        assert_eq!(bench.next_event_text(), "read 7 ok");
        bench.read(8, 9);
        assert_eq!(bench.next_event_text(), "read 8 failed");
    }

    #[test]
    fn reads_requested_before_a_release_still_succeed() {
        let mut bench = Bench::new();
        bench.append(1, 1, true);
        bench.append(2, 2, true);
        bench.read(7, 1);
        bench.disk.release(1);
        bench.read(8, 1);
        assert_eq!(bench.next_event_text(), "synced 1");
        assert_eq!(bench.next_event_text(), "synced 2");
        assert_eq!(bench.next_event_text(), "read 7 ok");
        assert_eq!(bench.next_event_text(), "read 8 failed");
    }

    #[test]
    fn after_the_first_failure_every_batch_is_refused() {
        let mut bench = Bench::new();
        bench.append(1, 1, true);
        bench.append(2, 5, false);
        bench.append(3, 1, false);
        bench.read(7, 1);
        bench.disk.release(1);
        assert_eq!(bench.next_event_text(), "synced 1");
        assert_eq!(bench.next_event_text(), "failed", "segment 5 has no file");
        assert_eq!(
            bench.next_event_text(),
            "read 7 failed",
            "batch 3 was neither written nor reported"
        );
        bench.read(8, 1);
        assert_eq!(bench.next_event_text(), "read 8 failed");
        assert!(bench.directory.path().join(segment_name(1)).exists());
    }

    #[test]
    fn a_small_batch_after_a_fast_one_is_written_by_the_event_loop() {
        let mut bench = Bench::new();
        let batch = |batch, segment, fresh, length| {
            let bytes = Bytes::from(vec![7; length]);
            Append {
                batch,
                writes: vec![SegmentWrite { segment, offset: 0, parts: vec![bytes], fresh }],
            }
        };
        assert!(!bench.disk.is_quick(&batch(1, 1, false, 9)), "nothing is known of this disk yet");
        bench.append(1, 1, true);
        assert_eq!(bench.next_event_text(), "synced 1");
        bench.disk.watch(&DiskEvent::Synced { batch: 1, took: INLINE_TIME_MAX });
        assert!(bench.disk.is_quick(&batch(2, 1, false, 9)));
        assert!(!bench.disk.is_quick(&batch(2, 1, false, INLINE_BYTES_MAX + 1)));
        assert!(!bench.disk.is_quick(&batch(2, 2, true, 9)), "a segment takes long to make");
        // The thread may be measuring free space at that moment, and then reports later.
        let done = bench.disk.append_inline(batch(2, 1, false, 9));
        assert!(done.is_none_or(|event| matches!(event, DiskEvent::Synced { batch: 2, .. })));
        bench.disk.watch(&DiskEvent::Synced { batch: 2, took: 2 * INLINE_TIME_MAX });
        assert!(!bench.disk.is_quick(&batch(3, 1, false, 9)), "it holds the loop up once");
        let failed = bench.disk.append_inline(batch(3, 5, false, 9));
        assert!(failed.is_none_or(|event| matches!(event, DiskEvent::Failed(_))));
        bench.read(7, 1);
        while bench.next_event_text() != "read 7 failed" {}
    }

    #[test]
    fn an_idle_disk_prepares_one_spare_and_reports_free_space() {
        let mut bench = Bench::new();
        let spare = bench.directory.path().join("spare-0");
        let began = Stopwatch::start();
        let mut reported = 0;
        while !spare.exists() || reported < 2 {
            assert!(began.elapsed() < PATIENCE, "no spare after {reported} reports");
            if let DiskEvent::Space { free_bytes } = bench.next_event() {
                assert!(free_bytes > 0);
                reported += 1;
            }
        }
    }
}
