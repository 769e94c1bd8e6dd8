//! `cargo x plan`: decides how much of each group of checks `.ci/run` runs.
//!
//! A group needs foreign programs or a build of its own, and rarely finds a fault of the core. So
//! it runs when its own files have changed. All other checks always run, and do not appear here.

use std::{
    path::Path,
    process::{Command, ExitCode},
};

use crate::{lab::net::call, root};

const USAGE: &str = "\
usage: cargo x plan [--base REVISION | --upstream] [--full GROUPS | --only GROUPS]

Prints a line for each group of checks: its name, `full`, `short` or `none`, and the reason.

  --base REVISION  changed is what differs from the merge base with REVISION, committed or not
  --upstream       the same with the upstream branch, if there is one
  --full GROUPS    run these in full, whatever has changed
  --only GROUPS    run these in full, and no others

GROUPS is `all`, or some of pages,observe,python,sqs,package.
";

/// Checks that run together, as `cargo x NAME`.
struct Group {
    name: &'static str,
    /// Beginnings of the paths of its own files.
    paths: &'static [&'static str],
}

/// Files that belong to every group.
const COMMON_PATHS: &[&str] = &[".ci/run", "xtask/src/step.rs"];

const GROUPS: [Group; 5] = [
    Group {
        name: "pages",
        paths: &[
            "crates/cli/src/commands/cluster",
            "crates/cli/src/swarmmq.service",
            "crates/server/src/service",
            "docs/operate/",
            "packaging/chart/",
            "packaging/compose.yaml",
            "packaging/control",
            "packaging/post",
            "packaging/prerm",
            "xtask/src/package",
            "xtask/src/pages",
        ],
    },
    Group {
        name: "observe",
        paths: &[
            "crates/engine/src/reports/overview",
            "crates/server/dashboard/",
            "crates/server/src/dashboard",
            "crates/server/src/metrics",
            "crates/server/src/otlp",
            "docs/reference/metrics.md",
            "packaging/monitoring/",
            "xtask/src/observe",
        ],
    },
    Group {
        name: "python",
        paths: &[
            "README.md",
            "crates/client/src/",
            "crates/python/",
            "docs/guides/celery.md",
            "docs/guides/python.md",
            "docs/reference/python.md",
            "packaging/wheel.py",
            "xtask/src/python",
        ],
    },
    Group {
        name: "sqs",
        paths: &[
            "crates/cli/src/commands/sqs",
            "crates/sqs/",
            "docs/guides/celery.md",
            "docs/guides/move-from-sqs.md",
            "docs/guides/sandbox.md",
            "docs/guides/sns.md",
            "docs/guides/sqs.md",
            "xtask/src/sqs",
        ],
    },
    Group {
        name: "package",
        paths: &[
            "Cargo.lock",
            "Cargo.toml",
            "crates/cli/src/swarmmq.service",
            "crates/python/Cargo.",
            "crates/python/pyproject.toml",
            "packaging/",
            "xtask/src/package",
        ],
    },
];

/// What the changes are measured against.
#[derive(Clone, Copy, Debug, Default)]
enum Base<'a> {
    #[default]
    Unknown,
    Upstream,
    Revision(&'a str),
}

#[derive(Debug, Default)]
struct Arguments<'a> {
    base: Base<'a>,
    /// Groups that run in full, whatever has changed.
    named: Vec<&'a str>,
    /// No other group runs.
    is_only_named: bool,
}

impl<'a> Arguments<'a> {
    fn parse(words: &[&'a str]) -> Result<Self, String> {
        let mut arguments = Self::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match word {
                "--base" => arguments.base = Base::Revision(value()?),
                "--upstream" => arguments.base = Base::Upstream,
                "--full" | "--only" => {
                    arguments.named.extend(group_names(value()?)?);
                    arguments.is_only_named |= word == "--only";
                }
                other => return Err(format!("unknown option `{other}`")),
            }
        }
        Ok(arguments)
    }
}

fn group_names(list: &str) -> Result<Vec<&str>, String> {
    let all = GROUPS.map(|group| group.name);
    if list == "all" {
        return Ok(all.to_vec());
    }
    let known = |name| all.contains(&name).then_some(name).ok_or(format!("no group `{name}`"));
    list.split(',').map(known).collect()
}

/// Prints the plan.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let plan = Arguments::parse(words).and_then(|arguments| {
        let changed = changed_files(&root(), arguments.base)?;
        Ok(GROUPS.map(|group| (group.name, group.decide(&arguments, changed.as_deref()))))
    });
    match plan {
        Ok(plan) => {
            for (name, (extent, reason)) in plan {
                println!("{name:<8} {extent:<6} {reason}");
            }
            ExitCode::SUCCESS
        }
        Err(what) => {
            eprint!("{what}\n\n{USAGE}");
            ExitCode::from(crate::EXIT_USAGE)
        }
    }
}

impl Group {
    /// How much of it runs, and why. `changed` is `None` if the changes are not known.
    fn decide(
        &self,
        arguments: &Arguments<'_>,
        changed: Option<&[String]>,
    ) -> (&'static str, String) {
        if arguments.named.contains(&self.name) {
            return ("full", "it was asked for".into());
        }
        if arguments.is_only_named {
            return ("none", "only others were asked for".into());
        }
        let Some(changed) = changed else {
            return ("short", "without a base, it is unknown what has changed".into());
        };
        match changed.iter().find(|file| self.owns(file)) {
            Some(file) => ("full", format!("{file:?} has changed")),
            None => ("none", "none of its files has changed".into()),
        }
    }

    fn owns(&self, file: &str) -> bool {
        self.paths.iter().chain(COMMON_PATHS).any(|path| file.starts_with(path))
    }
}

/// Files of the working tree that differ from its merge base with `base`, new and deleted ones too.
/// `None`: there is no base. A revision that was named and cannot be used is an error.
fn changed_files(repository: &Path, base: Base<'_>) -> Result<Option<Vec<String>>, String> {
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

    /// The extents of pages, observe, python, sqs and package.
    fn plan(words: &[&str], changed: Option<&[&str]>) -> String {
        let arguments = Arguments::parse(words).unwrap();
        let changed = changed.map(|files| Vec::from_iter(files.iter().map(|it| (*it).to_owned())));
        GROUPS.map(|group| group.decide(&arguments, changed.as_deref()).0).join(" ")
    }

    #[test]
    fn a_group_runs_in_full_if_one_of_its_own_files_has_changed() {
        for (file, expected) in [
            ("crates/engine/src/replica/mod.rs", "none none none none none"),
            ("crates/sqs/src/lib.rs", "none none none full none"),
            ("packaging/chart/values.yaml", "full none none none full"),
            (".ci/run", "full full full full full"),
        ] {
            assert_eq!(plan(&[], Some(&["LICENSE", file])), expected, "{file}");
        }
    }

    #[test]
    fn without_a_base_every_group_runs_a_short_test() {
        assert_eq!(plan(&[], None), "short short short short short");
    }

    #[test]
    fn named_groups_run_in_full() {
        assert_eq!(plan(&["--full", "sqs,pages"], None), "full short short full short");
        assert_eq!(plan(&["--full", "all"], Some(&[])), "full full full full full");
        assert_eq!(plan(&["--only", "sqs"], Some(&[".ci/run"])), "none none none full none");
        assert_eq!(Arguments::parse(&["--full", "sqs,sq"]).unwrap_err(), "no group `sq`");
    }

    #[test]
    fn every_path_of_a_group_has_a_file() {
        for path in GROUPS.iter().flat_map(|group| group.paths).chain(COMMON_PATHS) {
            let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
            let mut entries = std::fs::read_dir(root().join(folder)).expect(path).flatten();
            assert!(entries.any(|it| it.file_name().to_string_lossy().starts_with(name)), "{path}");
        }
    }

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
