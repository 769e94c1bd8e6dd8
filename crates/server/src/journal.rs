//! The thread and the directory of the journal, `data/journal/`. The event loop never waits for it.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError},
    },
    time::Duration,
};

use mio::Waker;
use swarmmq_admin::history::{Page, Query, Space};
use swarmmq_protocol::time::Instant;
use swarmmq_replica::journal::{Command, Files, Journal, Response};
use tokio::sync::oneshot;

use crate::{StartError, clock::Stopwatch};

const DIRECTORY: &str = "journal";
/// Longest time until rare events are synced.
const SYNC_PAUSE: Duration = Duration::from_secs(1);
/// Measurements wait for this long, so that those of all nodes wake the thread once.
const LINGER: Duration = Duration::from_millis(500);
/// Lists of commands that wait for the thread.
const QUEUED_MAX: usize = 256;
/// Commands that wait beyond those. More are dropped: other nodes have the events too.
const WAITING_MAX: usize = 1_024;
/// How long the end of the process waits for the last events.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
/// No file of a journal is as large.
const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    /// Files with rare events that are not synced, and since when there are any.
    unsynced: Option<(Stopwatch, BTreeSet<PathBuf>)>,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

impl Directory {
    fn open(&self, path: &Path, truncates: bool) -> io::Result<File> {
        let open = || {
            OpenOptions::new().write(true).create(true).truncate(truncates).mode(0o600).open(path)
        };
        match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                DirBuilder::new().mode(0o700).create(&self.path).and_then(|()| open())
            }
            opened => opened,
        }
    }

    fn sync_soon(&mut self, path: PathBuf) {
        self.unsynced.get_or_insert_with(|| (Stopwatch::start(), BTreeSet::new())).1.insert(path);
    }

    /// `None`: nothing waits for a sync.
    fn until_sync(&self) -> Option<Duration> {
        self.unsynced.as_ref().map(|(since, _)| SYNC_PAUSE.saturating_sub(since.elapsed()))
    }

    fn sync(&mut self) {
        for path in self.unsynced.take().into_iter().flat_map(|(_, paths)| paths) {
            // What did not reach the disk is found as damage, and other nodes fill it in.
            if let Err(error) = File::open(&path).and_then(|file| file.sync_data()) {
                tracing::warn!(
                    event = "journal_sync_failed",
                    path = %path.display(), %error,
                    "cannot sync the journal"
                );
            }
        }
    }
}

impl Files for Directory {
    fn list(&mut self) -> Result<Vec<String>, String> {
        let name =
            |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        match fs::read_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => {
                entries.and_then(|entries| entries.map(name).collect()).map_err(failed(&self.path))
            }
        }
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, String> {
        let (path, mut bytes) = (self.path.join(name), Vec::new());
        // Opening a pipe would block.
        let read = fs::metadata(&path).and_then(|file| match file.is_file() {
            true => File::open(&path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes),
            false => Ok(0),
        });
        let is_lost = |error: &io::Error| {
            error.kind() == ErrorKind::NotFound
                || error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
        };
        match read {
            Err(error) if !is_lost(&error) => Err(failed(&path)(error)),
            _ => Ok(bytes),
        }
    }

    fn write(
        &mut self,
        name: &str,
        offset: u64,
        bytes: &[u8],
        is_durable: bool,
    ) -> Result<u64, String> {
        let path = self.path.join(name);
        let file = self.open(&path, false).map_err(failed(&path))?;
        let old_bytes = file.metadata().map_err(failed(&path))?.len();
        if let Err(error) = file.write_all_at(bytes, offset) {
            // Half a record would count as damage at the next start.
            let undone = if offset == 0 { fs::remove_file(&path) } else { file.set_len(offset) };
            return undone.and(Err(error)).map_err(failed(&path));
        }
        if is_durable {
            self.sync_soon(path);
        }
        Ok(old_bytes)
    }

    fn replace(&mut self, name: &str, bytes: &[u8], is_durable: bool) -> Result<(), String> {
        let (new, path) = (self.path.join("new"), self.path.join(name));
        let written = self.open(&new, true).and_then(|mut file| {
            file.write_all(bytes).and_then(|()| if is_durable { file.sync_data() } else { Ok(()) })
        });
        written.and_then(|()| fs::rename(&new, &path)).map_err(failed(&path))?;
        if is_durable {
            File::open(&self.path)
                .and_then(|directory| directory.sync_data())
                .map_err(failed(&path))?;
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), String> {
        let path = self.path.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(&path)(error)),
            _ => Ok(()),
        }
    }
}

/// The event loop's end of the journal.
pub(crate) struct JournalThread {
    commands: SyncSender<Vec<Command>>,
    responses: Receiver<Response>,
    waiting: Vec<Command>,
    due: Option<Instant>,
    /// Number of the latest query of the dashboard, and who waits for it. They count down from the
    /// top: the numbers of the engine count up.
    viewer: (u64, Option<oneshot::Sender<Page>>),
}

impl JournalThread {
    pub(crate) fn start(data: &Path, waker: Arc<Waker>) -> io::Result<Self> {
        let ((commands, inbox), (outbox, responses)) =
            (mpsc::sync_channel(QUEUED_MAX), mpsc::channel());
        let journal = Journal::new(Directory { path: data.join(DIRECTORY), unsynced: None });
        std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(move || serve(journal, &inbox, &outbox, &waker))?;
        Ok(Self { commands, responses, waiting: Vec::new(), due: None, viewer: (u64::MAX, None) })
    }

    /// Passes commands on. Call it in every iteration, also without any.
    pub(crate) fn send(&mut self, now: Instant, commands: Vec<Command>) {
        for command in commands {
            let may_wait = match &command {
                Command::Append(batches) => {
                    batches.iter().all(|batch| batch.stream.space > Space::Traces)
                }
                command => matches!(command, Command::Maintain { .. }),
            };
            self.due = Some(if may_wait { self.due.unwrap_or(now + LINGER) } else { now });
            if self.waiting.len() < WAITING_MAX || matches!(command, Command::SaveOverrides(_)) {
                self.waiting.push(command);
            }
        }
        if self.due.take_if(|due| *due <= now).is_some()
            && let Err(TrySendError::Full(all) | TrySendError::Disconnected(all)) =
                self.commands.try_send(std::mem::take(&mut self.waiting))
        {
            (self.waiting, self.due) = (all, Some(now + LINGER));
        }
    }

    /// Reads events for the dashboard, which asks once at a time.
    pub(crate) fn query(&mut self, now: Instant, query: Box<Query>, reply: oneshot::Sender<Page>) {
        self.viewer = (self.viewer.0 - 1, Some(reply));
        self.send(now, vec![Command::Query(self.viewer.0, query)]);
    }

    /// The next response for the engine.
    pub(crate) fn next_response(&mut self) -> Option<Response> {
        loop {
            match self.responses.try_recv().ok()? {
                Response::Page(number, page) if number == self.viewer.0 => {
                    let _viewer_left =
                        self.viewer.1.take().is_none_or(|reply| reply.send(page).is_err());
                }
                response => return Some(response),
            }
        }
    }

    /// Waits until everything is written, unless the disk hangs.
    pub(crate) fn stop(self) {
        let Self { commands, responses, .. } = self;
        drop(commands);
        while responses.recv_timeout(STOP_TIME_MAX).is_ok() {}
    }
}

fn serve(
    mut journal: Journal<Directory>,
    inbox: &Receiver<Vec<Command>>,
    outbox: &Sender<Response>,
    waker: &Waker,
) {
    loop {
        let commands =
            match inbox.recv_timeout(journal.files().until_sync().unwrap_or(Duration::MAX)) {
                Err(RecvTimeoutError::Disconnected) => return journal.files().sync(),
                received => received.unwrap_or_default(),
            };
        let mut responses = Vec::new();
        commands.into_iter().for_each(|command| journal.handle(command, &mut responses));
        let sent = responses.into_iter().filter_map(|response| outbox.send(response).ok()).count();
        if sent > 0
            && let Err(error) = waker.wake()
        {
            tracing::warn!(event = "wake_failed", %error, "cannot wake the event loop");
        }
        if journal.files().until_sync() == Some(Duration::ZERO) {
            journal.files().sync();
        }
    }
}

/// The journal in a data directory, read without its node. Nothing is changed or locked.
#[derive(Debug)]
pub struct JournalReader(Journal<Directory>);

impl JournalReader {
    /// Reads the journal in `data`, or `data` itself if that is a copy of one. Also returns its
    /// damage in words.
    pub fn open(data: &Path) -> Result<(Self, Vec<String>), StartError> {
        let path = Some(data.join(DIRECTORY))
            .filter(|path| path.exists())
            .unwrap_or_else(|| data.to_owned());
        let mut directory = Directory { path, unsynced: None };
        let is_ours = |name: &String| {
            Space::ALL
                .iter()
                .any(|space| name.split_once('-').is_some_and(|it| it.0 == space.name()))
        };
        if !directory.list().map_err(unreadable)?.iter().any(is_ours) {
            return Err(unreadable(format!("{} has none", data.display())));
        }
        Journal::read_only(directory)
            .map(|(journal, damage)| (Self(journal), damage))
            .map_err(unreadable)
    }

    /// The next page of events.
    pub fn query(&mut self, query: &Query) -> Result<Page, StartError> {
        self.0.query(query).map_err(unreadable)
    }
}

fn unreadable(why: String) -> StartError {
    StartError::local(
        format!("cannot read the journal: {why}"),
        "give the data directory of a node (`node.data` in node.toml), as a user who may read it",
    )
}
