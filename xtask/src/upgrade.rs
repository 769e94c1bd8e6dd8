//! `cargo x upgrade`: takes a cluster from the baseline to this source tree and back.
//! The test itself is `crates/cli/tests/real_nodes/upgrading.rs`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use crate::{root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x upgrade [--if-changed | --planted | --record]

Builds the baseline: the last commit that changed baseline/cluster.tar.gz. Five nodes under load go
from it to this source tree, back, and forth again, and then finalize. Clients of both run
meanwhile, the reference model judges, and replicas must have equal states at equal indexes.

  --if-changed  only if recorded bytes or hashes of states differ from those of the baseline
  --planted     prove that the test can fail: plant changes of format that lack their gate
  --record      record all of them anew, with a data directory and a backup of this source tree.
                The commit of these files is the next baseline
";

const TEST: &str = "upgrading::five_nodes_are_upgraded_and_go_back_under_load";

/// The files that tests compare with what this build writes: frames, events, states, logs.
const RECORDED: &str = "crates/*/testdata/*.txt";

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
    succeed(test(TEST).env("SWARMMQ_BASELINE", baseline()?))
}

fn upgrade_if_changed() -> Result<(), String> {
    if read(&root().join("baseline/formats"))? != fingerprint()? {
        return upgrade();
    }
    println!("the recorded bytes and states are those of the baseline");
    Ok(())
}

fn expect_failure(plant: &Plant) -> Result<(), String> {
    let baseline = baseline()?;
    let source = unpack("git ls-files -z | tar -c --null --ignore-failed-read -T -")?;
    write(&source.join(plant.file), &plant.text()?)?;
    let next = build(&source, "planted")?;
    let mut command = test(TEST);
    command.env("SWARMMQ_BASELINE", baseline).env("SWARMMQ_NEXT", next);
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
    cargo.args(["test", "--workspace", "--tests", "--", "--include-ignored"]).current_dir(root());
    cargo.args(["the_recorded_", "the_files_of_the_baseline_are_read"]);
    succeed(cargo.env("SWARMMQ_RECORD", "1"))?;
    write(&root().join("baseline/formats"), &fingerprint()?)
}

/// The executable of the baseline. It is built once.
fn baseline() -> Result<PathBuf, String> {
    // The oldest commit of a shallow clone seems to have changed every file.
    shell("! $(git rev-parse --is-shallow-repository) || git fetch --quiet --unshallow")?;
    let commit = shell("git log -1 --format=%H -- baseline/cluster.tar.gz")?;
    let name = commit.get(..9).ok_or("no commit has baseline/cluster.tar.gz")?;
    let program = place().join(name);
    if program.exists() {
        return Ok(program);
    }
    build(&unpack(&format!("git archive {name}"))?, name)
}

fn place() -> PathBuf {
    root().join("target/upgrade")
}

/// Unpacks the archive that `command` prints. The files get the present time, because cargo builds
/// again only what is newer than its last build.
fn unpack(command: &str) -> Result<PathBuf, String> {
    let source = "target/upgrade/source";
    shell(&format!("rm -rf {source}; mkdir -p {source}; {command} | tar -xm -C {source}"))?;
    Ok(root().join(source))
}

/// Builds the executable of `source`, whose version ends with `name`.
///
/// It needs a build directory of its own: cargo would take its crates for those of this tree.
fn build(source: &Path, name: &str) -> Result<PathBuf, String> {
    let mut cargo = step::cargo_command();
    cargo.args(["build", "--locked", "--quiet", "-p", "swarmmq-cli"]).current_dir(source);
    cargo.envs(["CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR"].map(|it| (it, place().join("build"))));
    cargo.env("SWARMMQ_COMMIT", name);
    succeed(cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0"))?;
    let program = place().join(name);
    fs::copy(place().join("build/debug/swarmmq"), &program)
        .map_err(|error| format!("cannot write {}: {error}", program.display()))?;
    Ok(program)
}

/// One hash for each of the [`RECORDED`] files. It needs no history.
fn fingerprint() -> Result<String, String> {
    shell(&format!("export LC_ALL=C; sha256sum {RECORDED}"))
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

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    /// Only `--long` runs them, so one was outdated for days.
    #[test]
    fn each_plant_fits_the_source() {
        super::PLANTS.iter().for_each(|plant| drop(plant.text().unwrap()));
    }
}
