//! `cargo x plan`: decides which checks `.ci/run` runs, from the files that have changed.
//!
//! The tests of a crate run if it has changed, or a crate that it depends on. All slower checks are
//! in groups. Lints always run, and do not appear here.

mod changes;
mod crates;

use std::{collections::BTreeSet, process::ExitCode};

use self::{
    changes::{Base, changed_files},
    crates::Workspace,
};
use crate::root;

const USAGE: &str = "\
usage: cargo x plan [--base REVISION | --upstream] [--short] [--full GROUPS | --only GROUPS]

Prints a line for each group of checks: its name, `full`, `short` or `none`, and the reason. The
line of `tests` can instead have `some`, and then their crates.

  --base REVISION  changed is what differs from the merge base with REVISION, committed or not
  --upstream       the same with the upstream branch, if there is one
  --short          run no more than the short form of a group, as `cargo x check` does
  --full GROUPS    run these in full, whatever has changed
  --only GROUPS    run these in full, and no others

GROUPS is `all`, or some of tests,nodes,sim,pages,observe,python,typescript,sqs,package.
";

/// How much of a group runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Extent {
    None,
    Short,
    /// The tests of some crates.
    Some,
    Full,
}

/// Checks that run together.
struct Group {
    name: &'static str,
    /// What runs if the changes are unknown.
    by_default: Extent,
    /// The most that `cargo x check` runs unasked.
    in_check: Extent,
    /// It runs if a change affects one of these crates.
    crates: &'static [&'static str],
    /// It also runs if a changed path begins with one of these.
    paths: &'static [&'static str],
}

/// The name of `cargo test --workspace` in the plan.
const TESTS: &str = "tests";

/// Files that belong to every group.
const COMMON_PATHS: &[&str] = &[".ci/run", "xtask/src/step.rs"];

/// The groups after `sim` need foreign programs, and rarely find a fault of the core. So only their
/// own files select them.
const GROUPS: [Group; 8] = [
    Group {
        name: "nodes",
        by_default: Extent::Full,
        in_check: Extent::None,
        crates: &["swarmmq-cli"],
        paths: &[
            "baseline/",
            "docs/reference/",
            "xtask/src/baseline",
            "xtask/src/lab",
            "xtask/src/upgrade",
        ],
    },
    Group {
        name: "sim",
        by_default: Extent::Full,
        in_check: Extent::Short,
        crates: &["swarmmq-fuzz", "swarmmq-sim"],
        paths: &["xtask/instructions.txt", "xtask/src/greed", "xtask/src/instructions"],
    },
    Group {
        name: "pages",
        by_default: Extent::None,
        in_check: Extent::Short,
        crates: &[],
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
        by_default: Extent::Short,
        in_check: Extent::Short,
        crates: &[],
        paths: &[
            "crates/console/",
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
        by_default: Extent::Short,
        in_check: Extent::Short,
        crates: &[],
        paths: &[
            "README.md",
            "crates/client/src/",
            "crates/exchange/",
            "crates/python/",
            "docs/guides/celery.md",
            "docs/guides/jobs.md",
            "docs/guides/python.md",
            "docs/reference/python.md",
            "examples/shop/",
            "packaging/wheel.py",
            "xtask/src/python",
        ],
    },
    Group {
        name: "typescript",
        by_default: Extent::Short,
        in_check: Extent::Short,
        crates: &[],
        paths: &[
            "README.md",
            "bench/breadth/drivers/",
            "bench/node/",
            "crates/client/src/",
            "crates/node/",
            "docs/guides/move-from-bullmq.md",
            "docs/guides/typescript.md",
            "docs/reference/typescript.md",
            "examples/fastify/",
            "examples/nestjs/",
            "examples/shop/",
            "xtask/src/typescript",
        ],
    },
    Group {
        name: "sqs",
        by_default: Extent::Short,
        in_check: Extent::Short,
        crates: &[],
        paths: &[
            "crates/cli/src/commands/sqs",
            "crates/local-cluster/src/front_end",
            "crates/local-cluster/src/sandbox",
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
        by_default: Extent::None,
        in_check: Extent::Short,
        crates: &[],
        paths: &[
            "Cargo.lock",
            "Cargo.toml",
            "crates/cli/src/swarmmq.service",
            "crates/node/Cargo.",
            "crates/node/package",
            "crates/node/scripts/",
            "crates/python/Cargo.",
            "crates/python/pyproject.toml",
            "packaging/",
            "xtask/src/package",
        ],
    },
];

#[derive(Debug, Default)]
struct Arguments<'a> {
    base: Base<'a>,
    is_short: bool,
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
                "--short" => arguments.is_short = true,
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
    let mut all = vec![TESTS];
    all.extend(GROUPS.map(|group| group.name));
    if list == "all" {
        return Ok(all);
    }
    let known = |name| all.contains(&name).then_some(name).ok_or(format!("no group `{name}`"));
    list.split(',').map(known).collect()
}

/// What differs from the base.
struct Change {
    files: Vec<String>,
    /// The crates whose tests can see it.
    affected: BTreeSet<String>,
    /// A changed file that is in no crate. Tests read pages, examples and scripts.
    file_outside: Option<String>,
}

impl Change {
    fn new(files: Vec<String>, workspace: &Workspace) -> Self {
        let affected = workspace.affected_by(&files);
        let file_outside = files.iter().find(|file| !workspace.has(file)).cloned();
        Self { files, affected, file_outside }
    }
}

/// How much of a group runs, and why.
struct Decision {
    extent: Extent,
    reason: String,
}

impl Decision {
    fn new(extent: Extent, reason: impl Into<String>) -> Self {
        Self { extent, reason: reason.into() }
    }
}

/// Prints the plan.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let plan = Arguments::parse(words).and_then(|arguments| {
        let workspace = Workspace::read()?;
        let files = changed_files(&root(), arguments.base)?;
        let change = files.map(|files| Change::new(files, &workspace));
        Ok(decide(&arguments, change.as_ref()))
    });
    match plan {
        Ok(plan) => {
            for (name, Decision { extent, reason }) in plan {
                let extent = format!("{extent:?}").to_lowercase();
                println!("{name:<10} {extent:<6} {reason}");
            }
            ExitCode::SUCCESS
        }
        Err(what) => {
            eprint!("{what}\n\n{USAGE}");
            ExitCode::from(crate::EXIT_USAGE)
        }
    }
}

/// Decides on the tests and on each group. `change` is `None` without a base.
fn decide(arguments: &Arguments<'_>, change: Option<&Change>) -> Vec<(&'static str, Decision)> {
    let mut plan = vec![(TESTS, decide_tests(change))];
    for group in &GROUPS {
        let mut decision = group.decide(change);
        if arguments.is_short && decision.extent > group.in_check {
            decision.extent = group.in_check;
            decision.reason += &format!("; `--full {}` runs all of it", group.name);
        }
        plan.push((group.name, decision));
    }
    for (name, decision) in &mut plan {
        if arguments.named.contains(name) {
            *decision = Decision::new(Extent::Full, "it was asked for");
        } else if arguments.is_only_named {
            *decision = Decision::new(Extent::None, "only others were asked for");
        }
    }
    plan
}

fn decide_tests(change: Option<&Change>) -> Decision {
    let Some(change) = change else {
        return Decision::new(Extent::Full, "the changes are unknown without a base");
    };
    if let Some(file) = &change.file_outside {
        return Decision::new(Extent::Full, format!("{file:?} has changed"));
    }
    if change.affected.is_empty() {
        return Decision::new(Extent::None, "nothing has changed");
    }
    Decision::new(Extent::Some, Vec::from_iter(change.affected.clone()).join(" "))
}

impl Group {
    fn decide(&self, change: Option<&Change>) -> Decision {
        let Some(change) = change else {
            return Decision::new(self.by_default, "the changes are unknown without a base");
        };
        if let Some(file) = change.files.iter().find(|file| self.owns(file)) {
            return Decision::new(Extent::Full, format!("{file:?} has changed"));
        }
        match self.crates.iter().find(|name| change.affected.contains(**name)) {
            Some(name) => Decision::new(Extent::Full, format!("the change affects {name}")),
            None => Decision::new(Extent::None, "the change does not affect it"),
        }
    }

    fn owns(&self, file: &str) -> bool {
        self.paths.iter().chain(COMMON_PATHS).any(|path| file.starts_with(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What runs, as `NAME` in full and otherwise as `NAME:EXTENT`.
    fn plan(words: &[&str], changed: Option<&[&str]>) -> String {
        let arguments = Arguments::parse(words).unwrap();
        let files = changed.map(|files| files.iter().map(|file| (*file).to_owned()).collect());
        let change = files.map(|files| Change::new(files, &Workspace::read().unwrap()));
        let plan = decide(&arguments, change.as_ref());
        let running = plan.iter().filter_map(|(name, decision)| match decision.extent {
            Extent::None => None,
            Extent::Full => Some((*name).to_owned()),
            extent => Some(format!("{name}:{extent:?}")),
        });
        Vec::from_iter(running).join(" ")
    }

    #[test]
    fn a_group_runs_in_full_if_the_change_affects_its_crates_or_its_own_files() {
        for (file, expected) in [
            ("crates/queues/src/event.rs", "tests:Some nodes sim"),
            ("crates/console/src/actions.rs", "tests:Some nodes observe"),
            ("crates/sqs/src/http.rs", "tests:Some nodes sim sqs"),
            ("fuzz/src/main.rs", "tests:Some sim"),
            ("packaging/chart/values.yaml", "tests pages package"),
            ("Cargo.lock", "tests nodes sim package"),
            (".ci/run", "tests nodes sim pages observe python typescript sqs package"),
        ] {
            assert_eq!(plan(&[], Some(&[file])), expected, "{file}");
        }
        assert_eq!(plan(&[], Some(&[])), "");
    }

    #[test]
    fn a_short_plan_has_only_short_forms() {
        let changed = ["crates/sqs/src/http.rs"];
        assert_eq!(plan(&["--short"], Some(&changed)), "tests:Some sim:Short sqs:Short");
        let named = ["--short", "--full", "nodes"];
        assert_eq!(plan(&named, Some(&changed)), "tests:Some nodes sim:Short sqs:Short");
    }

    #[test]
    fn without_a_base_the_core_runs_in_full_and_packaging_does_not_run() {
        assert_eq!(
            plan(&[], None),
            "tests nodes sim observe:Short python:Short typescript:Short sqs:Short"
        );
    }

    #[test]
    fn named_groups_run_in_full() {
        let all = "tests nodes sim pages observe python typescript sqs package";
        assert_eq!(plan(&["--full", "sqs,pages"], Some(&[])), "pages sqs");
        assert_eq!(plan(&["--full", "all"], Some(&[])), all);
        assert_eq!(plan(&["--only", "sqs"], Some(&[".ci/run"])), "sqs");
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
}
