//! Watches the client's keyring file, and the keys that the cluster has for it. If a new file or
//! new keys are unusable, the client reports that and keeps the previous ones.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytes::BytesMut;
use swarmmq_protocol::frame::{self, WatchKeys};
use swarmmq_seal::{ClientKeyring, Keys, KeysError, LoadError};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    Error, Options,
    clock::after,
    commands::{ReloadReply, respond},
    connection::Access,
};

/// File metadata that changes with the content. A replaced file has another inode, a rewritten one
/// has other times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    device: u64,
    number: u64,
    bytes: u64,
    modified: Option<SystemTime>,
    changed: (i64, i64),
}

/// Result of a check of the keyring file.
pub(super) enum FileCheck {
    /// The file has not changed.
    Unchanged,
    /// The file is new or changed. Contains the keyring, or why it cannot be loaded.
    Read(Box<Result<(ClientKeyring, Stamp), LoadError>>),
    /// The check itself failed.
    Failed(String),
}

/// The keys with a new keyring, and its connection settings.
pub(super) struct Adopted {
    pub(super) keys: Keys,
    pub(super) access: Access,
}

pub(super) struct Keyring {
    keys: Keys,
    /// The gateway does not know yet which keys the client has.
    must_watch: bool,
    /// Why the latest keys from a node were refused.
    refused: Option<KeysError>,
    path: Option<PathBuf>,
    pause: Option<Duration>,
    next_check: Option<Instant>,
    /// Metadata of the file when it was last read.
    stamp: Option<Stamp>,
    /// The check in progress, at most one. It runs on a thread that may block on the file system.
    check: JoinSet<FileCheck>,
    /// Callers that wait for the current check, and those that came too late for it.
    waiting: Vec<ReloadReply>,
    late: Vec<ReloadReply>,
    replaced: u64,
    replaced_at_connect: u64,
    problem: Option<String>,
}

impl Keyring {
    pub(super) fn new(options: &Options) -> Self {
        let path = options.keyring.source().map(Path::to_path_buf);
        // The first check is due at once, because the program may have loaded the keyring long ago.
        let next_check =
            options.keyring_check_interval.filter(|_| path.is_some()).map(|_| Instant::now());
        Self {
            keys: Keys::none(&options.keyring),
            must_watch: false,
            refused: None,
            path,
            pause: options.keyring_check_interval,
            next_check,
            stamp: None,
            check: JoinSet::new(),
            waiting: Vec::new(),
            late: Vec::new(),
            replaced: 0,
            replaced_at_connect: 0,
            problem: None,
        }
    }

    /// The version of the keys, the number of replacements, and what could not be used.
    pub(super) fn report(&self) -> (u64, u64, Option<String>) {
        let refused = self.refused.as_ref().map(KeysError::to_string);
        (self.keys.version(), self.replaced, self.problem.clone().or(refused))
    }

    /// Asks the gateway for newer keys, and so confirms the present ones.
    pub(super) fn pump(&mut self, out: &mut BytesMut) {
        if std::mem::take(&mut self.must_watch) {
            let frame = WatchKeys::signed(self.keys.keyring().private_key(), self.keys.edition());
            frame::encode(&frame, 0, out);
        }
    }

    /// Takes the keys that the gateway has sent. `Some`: use these from now on.
    pub(super) fn on_keys(&mut self, frame::Keys(content): frame::Keys) -> Option<Keys> {
        let next = self.keys.next(content);
        self.refused = next.as_ref().err().cloned();
        self.keys = next.inspect_err(|error| tracing::warn!(%error, "keys were refused")).ok()?;
        self.must_watch = true;
        Some(self.keys.clone())
    }

    /// Starts a check if one is due.
    pub(super) fn tick(&mut self) {
        if self.next_check.is_some_and(|at| at <= Instant::now()) {
            self.start_check();
        }
    }

    /// When the next check is due. `None` during a check, because its end wakes the driver.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.next_check.filter(|_| self.check.is_empty())
    }

    /// Starts a check, unless one is in progress.
    pub(super) fn start_check(&mut self) {
        let Some(path) = self.path.clone().filter(|_| self.check.is_empty()) else { return };
        let known = self.stamp;
        self.check.spawn_blocking(move || check_file(&path, known));
    }

    /// Checks the file on request of the program, and reports the result to it.
    pub(super) fn reload(&mut self, reply: ReloadReply) {
        if self.path.is_none() {
            let message = "the keyring was not loaded from a file".into();
            respond(reply, Err(Error::Keyring { message }));
        } else if self.check.is_empty() {
            self.waiting.push(reply);
            self.start_check();
        } else {
            self.late.push(reply);
        }
    }

    /// Waits until a check has ended, or forever if there is none. Cancel safe.
    pub(super) async fn checked(&mut self) -> FileCheck {
        match self.check.join_next().await {
            Some(Ok(check)) => check,
            Some(Err(error)) => FileCheck::Failed(error.to_string()),
            None => std::future::pending().await,
        }
    }

    /// Handles the result of a check. `Some`: use this keyring from now on.
    pub(super) fn on_check(&mut self, check: FileCheck, access: &Access) -> Option<Adopted> {
        self.next_check = self.pause.map(after);
        let result = match check {
            FileCheck::Unchanged => match self.problem.clone() {
                Some(message) => Err(message),
                None => Ok(None),
            },
            FileCheck::Failed(message) => Err(message),
            FileCheck::Read(read) => match *read {
                Ok((keyring, stamp)) => {
                    self.stamp = Some(stamp);
                    self.adopt(keyring, access)
                }
                Err(error) => {
                    // The file may be incomplete because it is being written. The next check reads
                    // it again.
                    self.stamp = None;
                    Err(error.to_string())
                }
            },
        };
        self.problem = result.as_ref().err().cloned();
        for reply in std::mem::take(&mut self.waiting) {
            respond(
                reply,
                match &result {
                    Ok(adopted) => Ok(adopted.is_some()),
                    Err(message) => Err(Error::Keyring { message: message.clone() }),
                },
            );
        }
        if !self.late.is_empty() {
            self.waiting = std::mem::take(&mut self.late);
            self.start_check();
        }
        result.ok().flatten()
    }

    /// Replaces the keyring with one from the program. From now on only the file of the new keyring
    /// is checked, if it has one.
    pub(super) fn replace(
        &mut self,
        keyring: ClientKeyring,
        access: &Access,
        reply: ReloadReply,
    ) -> Option<Adopted> {
        let path = keyring.source().map(Path::to_path_buf);
        let adopted = self.adopt(keyring, access);
        if adopted.is_ok() {
            self.next_check = self.pause.filter(|_| path.is_some()).map(|_| Instant::now());
            (self.path, self.stamp, self.problem) = (path, None, None);
            // A check of the old file says nothing about the new one.
            self.check = JoinSet::new();
            for reply in self.waiting.drain(..).chain(self.late.drain(..)) {
                let message = "another keyring was handed over meanwhile".into();
                respond(reply, Err(Error::Keyring { message }));
            }
        }
        respond(
            reply,
            match &adopted {
                Ok(new) => Ok(new.is_some()),
                Err(message) => Err(Error::Keyring { message: message.clone() }),
            },
        );
        adopted.ok().flatten()
    }

    /// Accepts a keyring of the same principal, whose sessions continue.
    fn adopt(
        &mut self,
        keyring: ClientKeyring,
        access: &Access,
    ) -> Result<Option<Adopted>, String> {
        let old = self.keys.keyring();
        if keyring.first_master() != old.first_master() {
            return Err("its master key is another: that is the keyring of another cluster".into());
        }
        if keyring.principal() != old.principal() {
            return Err(format!(
                "it belongs to {}, not to {}",
                keyring.principal(),
                old.principal()
            ));
        }
        if keyring.is_same(old) {
            return Ok(None);
        }
        // Create it once: this may read files, which could be gone the next time.
        let access = access.with_keyring(&keyring).map_err(|error| error.to_string())?;
        self.replaced += 1;
        (self.keys, self.must_watch) = (self.keys.with_keyring(&keyring), true);
        Ok(Some(Adopted { keys: self.keys.clone(), access }))
    }

    /// Notes that the gateway connection was opened with the present keyring.
    pub(super) fn connected(&mut self) {
        (self.replaced_at_connect, self.must_watch) = (self.replaced, true);
    }

    /// Whether the next connection has another keyring than the present one.
    pub(super) fn is_newer_than_connection(&self) -> bool {
        self.replaced > self.replaced_at_connect
    }

    /// Ends all waiting calls, because the client ends.
    pub(super) fn end(&mut self) {
        for reply in self.waiting.drain(..).chain(self.late.drain(..)) {
            respond(reply, Err(Error::Closed));
        }
    }
}

fn check_file(path: &Path, known: Option<Stamp>) -> FileCheck {
    let stamp = match stamp(path) {
        Ok(stamp) => stamp,
        Err(kind) => {
            return FileCheck::Read(Box::new(Err(LoadError::File { path: path.into(), kind })));
        }
    };
    if known == Some(stamp) {
        return FileCheck::Unchanged;
    }
    // The metadata is older than the content. If the file was replaced in between, the next check
    // reads it again.
    FileCheck::Read(Box::new(ClientKeyring::load(path).map(|keyring| (keyring, stamp))))
}

fn stamp(path: &Path) -> Result<Stamp, ErrorKind> {
    let file = fs::metadata(path).map_err(|error| error.kind())?;
    Ok(Stamp {
        device: file.dev(),
        number: file.ino(),
        bytes: file.len(),
        modified: file.modified().ok(),
        changed: (file.ctime(), file.ctime_nsec()),
    })
}
