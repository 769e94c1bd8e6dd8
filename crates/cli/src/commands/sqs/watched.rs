//! Notices when the files of a running front end change.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::sleep,
};
use zeroize::Zeroizing;

use crate::support::output::{Failure, Outcomes};

const CHECK_PAUSE: Duration = Duration::from_millis(500);

/// The text of each file, or why one cannot be read.
pub(super) type Texts<const N: usize> = Outcomes<[Zeroizing<String>; N]>;

/// Files that belong together.
pub(super) struct Watched<const N: usize> {
    paths: [PathBuf; N],
    /// What the caller was given last.
    texts: Texts<N>,
    hangups: Signal,
}

impl<const N: usize> Watched<N> {
    /// Reads the files. From now on SIGHUP does not end the process.
    pub(super) fn open(paths: [&Path; N]) -> Outcomes<Self> {
        let hangups = signal(SignalKind::hangup()).map_err(|error| {
            Failure::local(format!("cannot install signal handlers: {error}"), "try again")
        })?;
        let paths = paths.map(Path::to_owned);
        Ok(Self { texts: read_all(&paths), paths, hangups })
    }

    pub(super) fn texts(&self) -> Texts<N> {
        self.texts.clone()
    }

    /// Returns when two checks in a row find the same new texts, or at SIGHUP. The start of a file
    /// that is still being written can be valid by itself. Cancel safe.
    pub(super) async fn changed(&mut self) {
        let mut previous = self.texts();
        loop {
            let is_requested = tokio::select! {
                _ = self.hangups.recv() => true,
                () = sleep(CHECK_PAUSE) => false,
            };
            // A pipe can be read only once, and opening it again would block.
            if self.paths.iter().any(|path| path.exists() && !path.is_file()) {
                continue;
            }
            let texts = read_all(&self.paths);
            if is_requested || texts != self.texts && texts == previous {
                self.texts = texts;
                return;
            }
            previous = texts;
        }
    }
}

fn read_all<const N: usize>(paths: &[PathBuf; N]) -> Texts<N> {
    let mut texts = std::array::from_fn(|_| Zeroizing::default());
    for (text, path) in texts.iter_mut().zip(paths) {
        let read = swarmmq_text::read_file(path, swarmmq_text::CONFIGURATION_BYTES_MAX);
        *text = read.map_err(|error| unread(path, &error))?;
    }
    Ok(texts)
}

fn unread(path: &Path, error: &io::Error) -> Failure {
    let what = format!("cannot read {}: {error}", path.display());
    Failure::usage(what, "check the path, and the permissions of the file")
}
