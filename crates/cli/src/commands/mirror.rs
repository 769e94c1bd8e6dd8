//! `mirror` copies the files of one directory into another. It serves the chart for Kubernetes.
//!
//! All pods of a StatefulSet have the same volumes, so that volume has the Secrets of all nodes. A
//! mount of a part of it would never change. With this copy a node sees only its own files, and
//! sees them renewed.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use zeroize::Zeroizing;

use crate::support::{
    output::{Failure, Outcomes, note},
    signals::Stops,
};

const PAUSE: Duration = Duration::from_secs(1);

/// Options of `mirror`.
#[derive(Args, Debug)]
pub(crate) struct MirrorArgs {
    from: PathBuf,
    to: PathBuf,
    /// Go on until a signal
    #[arg(long)]
    follow: bool,
}

/// Runs `mirror`.
pub(crate) async fn run(MirrorArgs { from, to, follow }: &MirrorArgs) -> Outcomes<u8> {
    let failure = |error| format!("cannot copy {} to {}: {error}", from.display(), to.display());
    if !follow {
        let hint = "check that the Secret of this node exists, with the files of its directory";
        return copy(from, to).map(|()| 0).map_err(|error| Failure::local(failure(error), hint));
    }
    let (mut stops, mut has_failed) = (Stops::watch()?, false);
    while tokio::time::timeout(PAUSE, stops.next()).await.is_err() {
        let error = copy(from, to).err();
        if !std::mem::replace(&mut has_failed, error.is_some())
            && let Some(error) = error
        {
            note(format!("warning: {}; the node keeps its files", failure(error)));
        }
    }
    Ok(0)
}

/// Replaces the files that differ, each in one step. Removes none.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    // Kubernetes replaces all files at once, by a link.
    for entry in fs::read_dir(from.canonicalize()?)? {
        let entry = entry?;
        let (bytes, target) = (Zeroizing::new(fs::read(entry.path())?), to.join(entry.file_name()));
        if fs::read(&target).map(Zeroizing::new).is_ok_and(|present| present == bytes) {
            continue;
        }
        let (new, mut options) = (to.join(".new"), fs::OpenOptions::new());
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)?
            .write_all(&bytes)?;
        fs::rename(new, &target)?;
        note(format!("copied {}", target.display()));
    }
    Ok(())
}
