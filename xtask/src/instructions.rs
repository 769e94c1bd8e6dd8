//! `cargo x instructions`: counts the instructions of the hot paths in a simulated cluster with
//! `valgrind --tool=callgrind`.
//!
//! Times on a shared machine are unreliable. Instruction counts hardly vary, so they show when a
//! change makes a path more expensive.
//!
//! It runs one seed of the simulator without faults and counts instructions per message sent, until
//! the load ends. The rest of the run lasts until the last random retry, and gossip costs by the
//! second.
//! `xtask/instructions.txt` has the expected numbers, one path per line. Other compilers or
//! processors give slightly different counts, hence the tolerance.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, ExitCode, Stdio},
};

use crate::{root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x instructions [--record]

  --record   stores the counts as the expected ones
";

/// A count that exceeds the expected one by more than this share is reported.
const TOLERANCE: f64 = 0.08;
const EXPECTED: &str = "xtask/instructions.txt";
const SEED: &str = "1";
/// The function that the simulator calls when the load ends.
const END_OF_LOAD: &str = "<swarmmq_sim::swarm::Swarm>::repair_all";

/// The counted paths: a name for people, and the function, which includes everything it calls.
const PATHS: &[(&str, &str)] = &[
    ("whole run", "swarmmq_sim::run::finish"),
    ("node input", "<swarmmq_engine::node::Node>::handle"),
    ("node output", "<swarmmq_engine::node::Node>::flush"),
    ("shard output", "<swarmmq_replica::shard::Shard>::flush"),
    ("consensus round", "<swarmmq_replica::raft::consensus::Consensus>::round"),
    ("apply committed events", "<swarmmq_queues::state::State>::apply"),
    ("delivery", "<swarmmq_replica::shard::Shard>::deliver"),
    ("log record", "<swarmmq_replica::log::writer::Writer>::place"),
    ("message encryption", "<swarmmq_seal::seal::Sealer>::seal"),
    ("MAC", "<ring::hmac::Context>::update"),
];

/// Counts, and compares with the expected numbers or stores them.
pub(crate) fn run(arguments: &[&str]) -> ExitCode {
    let record = match arguments {
        [] => false,
        ["--record"] => true,
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    let has_valgrind =
        Command::new("valgrind").arg("--version").stdout(Stdio::null()).status().is_ok();
    if !has_valgrind {
        step::skip("the counts: valgrind is not installed");
        return ExitCode::SUCCESS;
    }
    let build = step::build_tools(&["--bin", "swarmmq-sim"]);
    if build != ExitCode::SUCCESS {
        return build;
    }
    match count().and_then(|counted| check(&counted, record)) {
        Ok(code) => code,
        Err(what) => {
            eprintln!("{what}");
            ExitCode::FAILURE
        }
    }
}

/// Instructions per message, by path.
fn count() -> Result<BTreeMap<&'static str, u64>, String> {
    let target = step::target();
    let out = target.join("callgrind.out");
    let of_load = target.join("callgrind.out.1");
    // The profile of an earlier run must not pass for that of this one.
    fs::write(&of_load, "").map_err(|error| format!("{}: {error}", of_load.display()))?;
    let ran = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", &format!("--dump-before={END_OF_LOAD}")])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(step::tool("swarmmq-sim"))
        .args(["--busy", "--seed", SEED, "--jobs", "1"])
        .current_dir(root())
        .output()
        .map_err(|error| format!("cannot run valgrind: {error}"))?;
    let output = String::from_utf8_lossy(&ran.stdout);
    if !ran.status.success() {
        return Err(format!("the simulator failed: {output}"));
    }
    let messages =
        output.lines().find_map(|line| line.split_once(" messages, ")?.0.parse::<u64>().ok());
    let messages =
        messages.filter(|count| *count > 0).ok_or_else(|| format!("no messages in: {output}"))?;
    let annotated = Command::new("callgrind_annotate")
        .args(["--inclusive=yes", "--threshold=100"])
        .arg(&of_load)
        .output()
        .map_err(|error| format!("cannot run callgrind_annotate: {error}"))?;
    let table = String::from_utf8_lossy(&annotated.stdout);
    let mut counted = BTreeMap::new();
    for (path, function) in PATHS {
        // A function has one line per file that was inlined into it. The largest number covers the
        // whole function.
        let most = table.lines().filter_map(|line| instructions(line, function)).max();
        let most = most.ok_or_else(|| {
            format!("{function} is not in the profile; choose another function for {path:?}")
        })?;
        counted.insert(*path, most / messages);
    }
    println!("{messages} messages");
    Ok(counted)
}

/// The number at the start of a line of the table, if the line is about `function`.
fn instructions(line: &str, function: &str) -> Option<u64> {
    let (number, rest) = line.trim_start().split_once(' ')?;
    let name = rest.split_once(") ")?.1.trim_start().split(" [").next()?;
    let is_it = name
        .strip_suffix(function)
        .is_some_and(|before| before.ends_with(':') && !before.ends_with("::"));
    is_it.then(|| number.replace(',', "").parse().ok()).flatten()
}

fn check(counted: &BTreeMap<&'static str, u64>, record: bool) -> Result<ExitCode, String> {
    let file = root().join(EXPECTED);
    if record {
        let lines: Vec<String> =
            PATHS.iter().map(|(path, _)| format!("{} {path}\n", counted[path])).collect();
        let text = format!(
            "# Instructions per message; `cargo x instructions --record` writes this.\n{}",
            lines.concat()
        );
        fs::write(&file, text).map_err(|error| format!("cannot write {EXPECTED}: {error}"))?;
        println!("updated {EXPECTED}");
    }
    let text =
        fs::read_to_string(&file).map_err(|error| format!("cannot read {EXPECTED}: {error}"))?;
    let (mut passed, mut failed) = (0, 0);
    for (path, _) in PATHS {
        let is_of = |line: &&str| line.split_once(' ').is_some_and(|(_, name)| name == *path);
        let expected =
            text.lines().find(is_of).and_then(|line| line.split(' ').next()?.parse::<u64>().ok());
        let expected = expected.ok_or_else(|| format!("{EXPECTED} has no line for {path:?}"))?;
        let now = counted[path];
        let change = now as f64 / expected as f64 - 1.0;
        let verdict = if change > TOLERANCE {
            failed += 1;
            "FAILED"
        } else {
            passed += 1;
            if change < -TOLERANCE {
                "ok, but fewer than expected: store it with --record"
            } else {
                "ok"
            }
        };
        println!("{now:>9}, expected {expected:>9} ({:+.1} %) {path}: {verdict}", change * 100.0);
    }
    println!("{passed} passed, {failed} failed");
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_lines_are_matched_by_the_full_function_name() {
        let line = "7,662,057 (37.37%)  crates/engine/src/node/mod.rs:<a::Node>::flush [target/release/sim]";
        assert_eq!(instructions(line, "<a::Node>::flush"), Some(7_662_057));
        assert_eq!(instructions(line, "Node>::flush"), None, "the end of a name is not the name");
        assert_eq!(instructions("  1,000 ( 0.1%)  ???:a::b", "a::b"), Some(1_000));
        assert_eq!(instructions("Ir", "a::b"), None);
    }
}
