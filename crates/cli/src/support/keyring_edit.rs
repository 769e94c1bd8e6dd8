//! Changes a keyring file in place, safely against other commands and crashes.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

use swarmmq_seal::ClientKeyring;

use super::{
    discover::load_keyring,
    keyrings::take_back,
    output::{Failure, Outcomes},
};

/// A keyring that is being changed. The file is locked against other commands and replaced as a
/// whole or not at all.
pub(crate) struct Edit<K> {
    pub(crate) keyring: K,
    path: PathBuf,
    /// The locked file; dropping it releases the lock.
    file: File,
}

impl Edit<ClientKeyring> {
    pub(crate) fn of_client(path: &str) -> Outcomes<Self> {
        Self::begin(Path::new(path), |path| load_keyring(&path.to_string_lossy()))
    }
}

impl<K> Edit<K> {
    pub(crate) fn begin(given: &Path, load: impl Fn(&Path) -> Outcomes<K>) -> Outcomes<Self> {
        let failed = |error: std::io::Error| {
            Failure::usage(
                format!("cannot open the keyring {}: {error}", given.display()),
                "give the path of a keyring that this user may read",
            )
        };
        // A symbolic link stays one: the file behind it is replaced.
        let path = given.canonicalize().map_err(failed)?;
        loop {
            let file = File::open(&path).map_err(failed)?;
            file.lock().map_err(failed)?;
            let (ours, there) =
                (file.metadata().map_err(failed)?, fs::metadata(&path).map_err(failed)?);
            if (ours.dev(), ours.ino()) != (there.dev(), there.ino()) {
                // Another command replaced the file while this one waited for the lock.
                continue;
            }
            let keyring = load(&path)?;
            return Ok(Self { keyring, path, file });
        }
    }

    /// Replaces the file by `text`, with the same owner and mode. After a crash, either the old or
    /// the new file is there.
    pub(crate) fn finish(self, text: &str) -> Outcomes<()> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = self.path.with_file_name(format!(".{name}.{}.tmp", std::process::id()));
        let directory = self.path.parent().unwrap_or(Path::new("."));
        let replaced = self.write(&temporary, text).and_then(|()| {
            fs::rename(&temporary, &self.path)?;
            File::open(directory)?.sync_all()
        });
        replaced.map_err(|error| {
            if temporary.exists() {
                take_back(&temporary);
            }
            Failure::local(
                format!(
                    "cannot replace {}: {error}; the keyring was not changed",
                    self.path.display()
                ),
                "check that this user may write to its directory, and that the disk has space",
            )
        })
    }

    fn write(&self, temporary: &Path, text: &str) -> std::io::Result<()> {
        let old = self.file.metadata()?;
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
        let new = file.metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.set_permissions(old.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}
