//! What a running node keeps in its data directory: the log, and the small files that must be
//! durable before the log is written.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mio::Waker;
use swarmmq_admin::{
    histogram::Histogram,
    status::{Problem, ProblemKind},
};
use swarmmq_engine::node::{Effects, Input, Node, Now};
use swarmmq_protocol::id::NodeId;

use crate::{
    StartError,
    clock::retry_for,
    disk::{Disk, DiskEvent, Failure, SegmentFiles},
    generations,
    identity::Identity,
};

/// How long to wait for a shortage to end when a new log starts. Nothing is served before.
const BEGIN_TIME_MAX: Duration = Duration::from_secs(5);

/// The disk thread with the log, and the identity of the disk.
pub(super) struct DataDirectory {
    path: PathBuf,
    pub(super) disk: Disk,
    identity: Identity,
    /// The shortage that the log waits for.
    shortage: Option<String>,
    /// Why the log has stopped.
    failure: Option<Failure>,
    /// The log has paused or stopped since [`Self::take_trouble`].
    has_trouble: bool,
    syncs: Histogram,
}

impl DataDirectory {
    pub(super) fn start(
        path: &Path,
        files: SegmentFiles,
        identity: Identity,
        waker: Arc<Waker>,
    ) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            disk: Disk::start(files, waker)?,
            identity,
            shortage: None,
            failure: None,
            has_trouble: false,
            syncs: Histogram::default(),
        })
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The times of all syncs of the log.
    pub(super) fn syncs(&self) -> &Histogram {
        &self.syncs
    }

    /// Whether the log has paused or stopped since this was last asked.
    pub(super) fn take_trouble(&mut self) -> bool {
        std::mem::take(&mut self.has_trouble)
    }

    /// Why the log has stopped, if it has.
    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// The problem of a paused log.
    pub(super) fn problem(&self, node: NodeId) -> Option<Problem> {
        self.shortage.as_ref().map(|what| Problem {
            kind: ProblemKind::LogPaused,
            node: Some(node),
            what: format!("has a paused log: {what}"),
            meaning: "this node stores and acknowledges nothing until the shortage ends; then it resumes automatically".to_owned(),
            action: "free disk space, memory or open files (`ls /proc/PID/fd | wc -l`), whichever the message names"
                .to_owned(),
        })
    }

    /// Takes the effects for the disk, and carries them out. After an error the node must end, and
    /// nothing else of `effects` may happen.
    pub(super) fn carry_out(&mut self, effects: &mut Effects) -> Result<(), StartError> {
        if let Some(format) = effects.format {
            // Otherwise an older build would take newer data for damage.
            retry_for(BEGIN_TIME_MAX, |_| true, || self.identity.set_format(&self.path, format))?;
        }
        if let Some(bytes) = &effects.generations {
            // Otherwise the node would restart into a cluster that has expelled it.
            retry_for(BEGIN_TIME_MAX, |_| true, || generations::save(&self.path, bytes))?;
        }
        if let Some(append) = effects.append.take() {
            self.disk.append(append);
        }
        effects.reads.drain(..).for_each(|request| self.disk.read(request));
        effects.release.drain(..).for_each(|segment| self.disk.release(segment));
        effects.damaged_segments.take().into_iter().for_each(|all| self.disk.set_damaged(all));
        effects.log_start.take().into_iter().for_each(|segment| self.disk.advance_start(segment));
        Ok(())
    }

    /// Tells the node what the disk thread has done.
    pub(super) fn poll(&mut self, now: Now, node: &mut Node) {
        while let Some(event) = self.disk.next_event() {
            self.on_disk_event(now, event, node);
        }
    }

    /// Tells the node what the disk has done.
    pub(super) fn on_disk_event(&mut self, now: Now, event: DiskEvent, node: &mut Node) {
        let input = match event {
            DiskEvent::Paused(what) => {
                tracing::error!(
                    event = "log_paused",
                    what,
                    "the log is paused; nothing is acknowledged until the shortage ends"
                );
                self.shortage = Some(what);
                self.has_trouble = true;
                return;
            }
            DiskEvent::Synced { batch, took } => {
                self.shortage = None;
                self.syncs.add(took, 1);
                self.synced(batch)
            }
            DiskEvent::Failed(failure) => self.stopped(failure),
            DiskEvent::Read { ticket, result } => Input::Read { ticket, result },
            DiskEvent::Space { free_bytes } => Input::DiskSpace { free_bytes },
        };
        node.handle(now, input);
    }

    /// Records that the log has data: from now on an empty log means a lost disk. This is durable
    /// before the first batch is reported.
    fn synced(&mut self, batch: u64) -> Input {
        if !self.identity.begun
            && let Err(error) =
                retry_for(BEGIN_TIME_MAX, |_| true, || self.identity.set_begun(&self.path))
        {
            return self.stopped(Failure { what: error.to_string(), is_deleted: false });
        }
        Input::Synced { batch }
    }

    fn stopped(&mut self, failure: Failure) -> Input {
        let what = failure.what.clone();
        tracing::error!(
            event = "log_stopped",
            what,
            "the log stopped; nothing is acknowledged until a restart"
        );
        self.has_trouble = true;
        self.failure.get_or_insert(failure);
        Input::DiskFailed { what }
    }
}
