//! The files in `baseline/`: one folder for each released data format.
//!
//! A folder is written once. Nothing here changes or replaces one.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{lab::net::call, root};

/// The first release of a format.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Release {
    /// Its commit, as git prints it.
    pub(crate) commit: String,
    /// The hashes of its `crates/*/testdata/*.txt`.
    pub(crate) recorded: String,
}

/// The path of `baseline/`.
pub(crate) fn folder() -> PathBuf {
    root().join("baseline")
}

impl Release {
    /// The release of the latest format in `baseline`.
    pub(crate) fn latest(baseline: &Path) -> Result<Self, String> {
        let folder = baseline.join(format!("format-{}", latest_format(baseline)?));
        Ok(Self {
            commit: read(&folder.join("commit"))?,
            recorded: read(&folder.join("recorded.sha256"))?,
        })
    }

    /// Completes the folder of a format in `staging`, and moves it into `baseline`. Refuses a
    /// format that is released.
    pub(crate) fn freeze(&self, staging: &Path, baseline: &Path) -> Result<(), String> {
        let format = latest_format(staging)?;
        if format <= latest_format(baseline)? {
            return Err(format!(
                "format {format} is released, and its files never change; nothing was written. \
                 For other bytes, add the next format (docs/decisions/0031-formats.md)"
            ));
        }
        let name = format!("format-{format}");
        let folder = staging.join(&name);
        write(&folder.join("commit"), &self.commit)?;
        write(&folder.join("recorded.sha256"), &self.recorded)?;
        let script = format!("mv \"$0\" .; sha256sum {name}/* >>SHA256SUMS");
        call(Command::new("sh").args(["-ec", &script]).arg(folder).current_dir(baseline)).map(drop)
    }
}

/// The highest number of the folders `format-N` in `directory`.
fn latest_format(directory: &Path) -> Result<u8, String> {
    let failed = |error| format!("cannot read {}: {error}", directory.display());
    let mut latest = None;
    for entry in fs::read_dir(directory).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("format-"));
        latest = latest.max(number.and_then(|number| number.parse().ok()));
    }
    latest.ok_or_else(|| format!("{} has no folder of a format", directory.display()))
}

/// The text of a file. The error names it.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Writes a file. The error names it.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_matches_its_sums(baseline: &Path) {
        let script = "sha256sum format-*/* | sort >\"$0\"; sort SHA256SUMS | diff - \"$0\" >&2";
        let sums = tempfile::NamedTempFile::new().unwrap();
        call(Command::new("sh").args(["-ec", script]).arg(sums.path()).current_dir(baseline))
            .expect("the files of a released format never change");
    }

    #[test]
    fn the_files_of_released_formats_are_unchanged() {
        assert_matches_its_sums(&folder());
    }

    #[test]
    fn a_format_is_frozen_once() {
        let directory = tempfile::tempdir().unwrap();
        let baseline = directory.path().join("baseline");
        call(Command::new("cp").arg("-r").arg(folder()).arg(&baseline)).unwrap();
        let freeze = |commit: &str| {
            let staging = tempfile::tempdir().unwrap();
            fs::create_dir(staging.path().join("format-100")).unwrap();
            fs::write(staging.path().join("format-100/cluster.tar.gz"), commit).unwrap();
            let release = Release { commit: commit.into(), recorded: "hashes".into() };
            release.freeze(staging.path(), &baseline)
        };

        assert_eq!(freeze("first"), Ok(()));
        assert!(freeze("second").unwrap_err().starts_with("format 100 is released"));

        assert_eq!(Release::latest(&baseline).unwrap().commit, "first");
        assert_matches_its_sums(&baseline);
    }
}
