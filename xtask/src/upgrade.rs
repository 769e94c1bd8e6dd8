//! `cargo x upgrade`: takes a cluster from the latest release to this source tree and back.
//! The test itself is `crates/cli/tests/real_nodes/upgrading.rs`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use crate::{
    baseline::{self, Release, read, write},
    root, step,
};

pub(crate) const USAGE: &str = "\
usage: cargo x upgrade [--if-changed | --planted | --record | --freeze]

Builds the release of the latest format in baseline/. Five nodes under load go from it to this
source tree, back, and forth again, and then finalize. Clients of both run meanwhile, the reference
model judges, and replicas must have equal states at equal indexes.

  --if-changed  build the release only if recorded bytes or hashes of states differ from its own.
                Otherwise a copy of this build stands for it
  --planted     prove that the test can fail: plant changes of format that lack their gate
  --record      record those bytes and hashes anew, in crates/*/testdata
  --freeze      for the first release of a format: add its files to baseline/, from this commit
";

const UPGRADE_TEST: &str = "upgrading::five_nodes_are_upgraded_and_go_back_under_load";
const FREEZE_TEST: &str = "released::the_files_of_this_build_can_be_frozen";

/// A change of format without its gate.
struct Plant {
    what: &'static str,
    file: &'static str,
    replacement: (&'static str, &'static str),
    /// What the failing test must print.
    symptom: &'static str,
}

impl Plant {
    /// Its file with the change.
    fn text(&self) -> Result<String, String> {
        let (text, (old, new)) = (read(&root().join(self.file))?, self.replacement);
        match text.matches(old).count() {
            1 => Ok(text.replace(old, new)),
            _ => Err(format!("{} does not have {old:?} exactly once", self.file)),
        }
    }
}

const PLANTS: [Plant; 2] = [
    Plant {
        what: "a new kind of event",
        file: "crates/queues/src/event.rs",
        replacement: ("Opened(Opening) = 1,", "Opened(Opening) = 60,"),
        symptom: "its checksum holds",
    },
    Plant {
        what: "another rule in apply",
        file: "crates/queues/src/state/clock.rs",
        replacement: (
            "self.time = self.time.max(stamp);",
            "self.time.0 = self.time.0.max(stamp.0 | 1);",
        ),
        symptom: "replicas differ",
    },
];

pub(crate) fn run(arguments: &[&str]) -> ExitCode {
    let result = match arguments {
        [] => upgrade(),
        ["--if-changed"] => upgrade_if_changed(),
        ["--planted"] => PLANTS.iter().try_for_each(expect_failure),
        ["--record"] => record(),
        ["--freeze"] => freeze(),
        _ => Err(USAGE.to_owned()),
    };
    result.map_or_else(
        |why| {
            eprintln!("{why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn upgrade() -> Result<(), String> {
    succeed(test(UPGRADE_TEST).env("SWARMMQ_BASELINE", released_program()?))
}

fn upgrade_if_changed() -> Result<(), String> {
    if Release::latest(&baseline::folder())?.recorded != fingerprint()? {
        return upgrade();
    }
    println!("the recorded bytes and states are those of the release: this build stands for it");
    succeed(&mut test(UPGRADE_TEST))
}

fn expect_failure(plant: &Plant) -> Result<(), String> {
    let released = released_program()?;
    let source = unpack("git ls-files -z | tar -c --null --ignore-failed-read -T -")?;
    write(&source.join(plant.file), &plant.text()?)?;
    let next = build(&source, "planted")?;
    let mut command = test(UPGRADE_TEST);
    command.env("SWARMMQ_BASELINE", released).env("SWARMMQ_NEXT", next);
    let output = command.output().map_err(|error| format!("cannot run cargo: {error}"))?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() || !printed.contains(plant.symptom) {
        return Err(format!("{printed}\nthe test did not report {}", plant.what));
    }
    println!("the test fails with {}: {}", plant.what, plant.symptom);
    Ok(())
}

fn record() -> Result<(), String> {
    shell(
        "cd crates/protocol/testdata
         for it in handshake admin nodes options; do python3 make_vectors.py $it > ${it}_v1.txt; done",
    )?;
    let mut cargo = step::cargo_command();
    cargo.args(["test", "--workspace", "--tests", "the_recorded_"]).current_dir(root());
    succeed(cargo.env("SWARMMQ_RECORD", "1"))
}

fn freeze() -> Result<(), String> {
    if !shell("git status --porcelain")?.is_empty() {
        return Err("the files of a format belong to a commit: commit all changes first".into());
    }
    let release = Release { commit: shell("git rev-parse HEAD")?, recorded: fingerprint()? };
    let staging = empty_directory("frozen")?;
    succeed(test(FREEZE_TEST).env("SWARMMQ_FREEZE_IN", &staging))?;
    release.freeze(&staging, &baseline::folder())
}

/// The executable of the latest release in `baseline/`. It is built once.
fn released_program() -> Result<PathBuf, String> {
    let commit = Release::latest(&baseline::folder())?.commit;
    let name = commit.get(..9).ok_or_else(|| format!("{commit:?} is no commit"))?;
    let program = place().join(name);
    if program.exists() {
        return Ok(program);
    }
    shell("! $(git rev-parse --is-shallow-repository) || git fetch --quiet --unshallow")?;
    build(&unpack(&format!("git archive {name}"))?, name)
}

fn place() -> PathBuf {
    step::target().join("upgrade")
}

fn empty_directory(name: &str) -> Result<PathBuf, String> {
    let directory = place().join(name);
    shell(&format!("rm -rf '{0}'; mkdir -p '{0}'", directory.display()))?;
    Ok(directory)
}

/// Unpacks the archive that `command` prints. The files get the present time, because cargo builds
/// again only what is newer than its last build.
fn unpack(command: &str) -> Result<PathBuf, String> {
    let source = empty_directory("source")?;
    shell(&format!("{command} | tar -xm -C '{}'", source.display()))?;
    Ok(source)
}

/// Builds the executable of `source` without optimization. Its version ends with `name`.
fn build(source: &Path, name: &str) -> Result<PathBuf, String> {
    let mut cargo = step::cargo_into(&place());
    // With an example, the dependencies have the features that they have in `cargo test
    // --workspace`, so its builds of them are used.
    cargo.args(["build", "--locked", "--workspace", "--bin", "swarmmq", "--example", "publish"]);
    // Cargo would take these crates for those of this tree, and overwrite their builds. It keeps
    // the crates of a workspace apart if they are compiled through a wrapper.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    cargo.env_remove("CARGO_PROFILE_DEV_OPT_LEVEL");
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    succeed(cargo.env("SWARMMQ_COMMIT", name).current_dir(source))?;
    let program = place().join(name);
    fs::copy(place().join("debug/swarmmq"), &program)
        .map_err(|error| format!("cannot write {}: {error}", program.display()))?;
    Ok(program)
}

/// One hash for each file that tests compare with what this build writes: frames, events, states,
/// logs. It needs no history.
fn fingerprint() -> Result<String, String> {
    shell("export LC_ALL=C; sha256sum crates/*/testdata/*.txt")
}

fn test(name: &str) -> Command {
    let mut cargo = step::cargo_command();
    cargo.args(["test", "--workspace", "--test", "real_nodes", "--", "--include-ignored"]);
    cargo.args(["--exact", name, "--nocapture"]).current_dir(root());
    cargo
}

fn succeed(command: &mut Command) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{command:?} ended with {status}")),
        Err(error) => Err(format!("cannot run {command:?}: {error}")),
    }
}

/// What a script prints, run in the root of the repository.
fn shell(script: &str) -> Result<String, String> {
    let output = Command::new("bash")
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(root())
        .output()
        .map_err(|error| format!("cannot run bash: {error}"))?;
    if !output.status.success() {
        return Err(format!("`{script}` failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only `--long` runs them, so one was outdated for days.
    #[test]
    fn each_plant_fits_the_source() {
        PLANTS.iter().for_each(|plant| drop(plant.text().unwrap()));
    }

    /// The test harness accepts a name that matches nothing.
    #[test]
    fn the_named_tests_exist() {
        for test in [UPGRADE_TEST, FREEZE_TEST] {
            let (module, name) = test.split_once("::").unwrap();
            let file = root().join(format!("crates/cli/tests/real_nodes/{module}.rs"));
            assert!(read(&file).unwrap().contains(&format!("fn {name}()")), "{test}");
        }
    }
}
