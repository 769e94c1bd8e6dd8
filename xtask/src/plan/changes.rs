//! Asks git which files a change has.

use std::{path::Path, process::Command};

use crate::lab::net::call;

/// What the changes are measured against.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Base<'a> {
    #[default]
    Unknown,
    Upstream,
    Revision(&'a str),
}

/// Files of the working tree that differ from its merge base with `base`, new and deleted ones too.
/// `None`: there is no base. A revision that was named and cannot be used is an error.
pub(super) fn changed_files(
    repository: &Path,
    base: Base<'_>,
) -> Result<Option<Vec<String>>, String> {
    let git = |words: &[&str]| call(Command::new("git").args(words).current_dir(repository));
    let merge_base = |revision| git(&["merge-base", "HEAD", revision]);
    let commit = match base {
        Base::Unknown => None,
        Base::Upstream => merge_base("@{upstream}").ok(),
        Base::Revision(revision) => Some(merge_base(revision)?),
    };
    let Some(commit) = commit else { return Ok(None) };
    let lists = [
        git(&["diff", "--name-only", "--no-renames", "-z", &commit, "--"])?,
        git(&["ls-files", "--others", "--exclude-standard", "-z"])?,
    ];
    let files = lists.iter().flat_map(|list| list.split_terminator('\0'));
    Ok(Some(files.map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_are_the_own_commits_and_the_working_tree_but_not_later_commits_of_the_base() {
        let repository = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let commit = "commit() { git add -A; git -c user.name=a -c user.email=a@a.example \
                -c commit.gpgsign=false commit -qm a; }";
            let mut shell = Command::new("sh");
            call(shell.args(["-ec", &format!("{commit}\n{script}")]).current_dir(&repository))
        };
        let changed = |base| changed_files(repository.path(), base);
        shell(
            "git init -q -b trunk; echo a >renamed; touch edited same; commit
            git branch work; touch later; commit
            git checkout -q work; git mv renamed committed; commit; echo a >edited; touch new",
        )
        .unwrap();
        let all = ["committed", "edited", "renamed", "new"].map(str::to_owned).to_vec();

        assert_eq!(changed(Base::Revision("trunk")), Ok(Some(all.clone())));
        assert!(changed(Base::Revision("missing")).is_err());
        assert_eq!(changed(Base::Upstream), Ok(None));
        shell("git branch -q --set-upstream-to trunk").unwrap();
        assert_eq!(changed(Base::Upstream), Ok(Some(all)));
        assert_eq!(changed(Base::Unknown), Ok(None));
    }
}
