//! Checks that deterministic crates use no clock, random numbers, files, sockets, threads, locks or
//! randomly ordered maps. Async code is allowed only in crates with sockets.

use super::{Finding, Tree, rust};

/// Crates whose decisions must be reproducible from their inputs.
const PURE: &[&str] = &["protocol", "engine", "sim"];
/// Exceptions: the simulator's command line reads arguments, prints and measures its speed, but
/// makes no decisions. Tests read from their environment how much to try.
const PURE_EXCEPT: &[&str] = &["crates/sim/src/main.rs", "crates/engine/src/test_length.rs"];
/// Crates that may contain async code.
const MAY_BE_ASYNC: &[&str] = &["server", "client", "backup", "cli", "bench"];

/// Paths that a pure crate must not use, including everything below them. `core` counts as `std`.
const BANNED: &[(&str, &str)] = &[
    ("std::time::Instant", "the caller passes the time in; use `swarmmq_protocol::time`"),
    ("std::time::SystemTime", "the caller passes the time in; use `swarmmq_protocol::time`"),
    ("std::time::UNIX_EPOCH", "the caller passes the time in; use `swarmmq_protocol::time`"),
    ("std::collections::HashMap", "its order is random; use `BTreeMap`"),
    ("std::collections::HashSet", "its order is random; use `BTreeSet`"),
    ("std::collections::hash_map", "its order is random; use `BTreeMap`"),
    ("std::collections::hash_set", "its order is random; use `BTreeSet`"),
    ("std::hash::RandomState", "its order is random"),
    ("std::fs", "only `server`, `client` and `cli` may use files"),
    ("std::net", "only `server`, `client` and `cli` may use sockets"),
    ("std::os", "only `server`, `client` and `cli` may use the operating system"),
    ("std::process", "only `server`, `client` and `cli` may use processes"),
    ("std::env", "the caller passes settings in"),
    ("std::thread", "only `server`, `client` and `cli` may use threads"),
    ("std::sync::Mutex", "a state machine has one owner and needs no lock"),
    ("std::sync::RwLock", "a state machine has one owner and needs no lock"),
    ("std::sync::Condvar", "a state machine has one owner and needs no lock"),
    ("std::sync::mpsc", "return an effect instead of sending to a thread"),
    ("rand", "the caller passes random numbers in"),
    ("getrandom", "the caller passes random numbers in"),
    ("ring::rand", "the caller passes random numbers in"),
];

/// Modules that contain something forbidden. Importing them as a whole would hide what is used.
const NAME_THE_ITEM: &[&str] =
    &["std", "std::collections", "std::hash", "std::sync", "std::time", "ring"];

/// Names that reveal a forbidden type, however it was imported.
const BANNED_WORDS: &[&str] =
    &["HashMap", "HashSet", "RandomState", "SystemTime", "SystemRandom", "Mutex", "RwLock"];

/// Reports impure code in pure crates, and async code in crates where it is not allowed.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.sources() {
        let name = file.crate_name().unwrap_or_default();
        let pure = PURE.contains(&name) && !PURE_EXCEPT.contains(&file.path.as_str());
        let sync = !MAY_BE_ASYNC.contains(&name);
        if !pure && !sync {
            continue;
        }
        for found in rust::paths(&rust::code_only(&file.text)) {
            let what = if pure { impurity(&found.path) } else { None };
            let what = what.or_else(|| if sync { waiting(&found.path) } else { None });
            findings.extend(what.map(|what| Finding::new(&file.path, found.line, what)));
        }
    }
    findings.dedup();
    findings
}

/// Why a pure crate must not use `path`. `None`: it may.
fn impurity(path: &str) -> Option<String> {
    let path =
        path.strip_prefix("core::").map_or_else(|| path.to_owned(), |rest| format!("std::{rest}"));
    for (banned, why) in BANNED {
        // A single word may also be a local name. Only as the root of a path it is the crate.
        let below = path.strip_prefix(banned).is_some_and(|rest| rest.starts_with("::"));
        if below || (path == *banned && banned.contains("::")) {
            return Some(format!("`{path}` in a pure crate: {why}"));
        }
    }
    if let Some(module) =
        NAME_THE_ITEM.iter().find(|module| path.strip_suffix("::*") == Some(module))
    {
        return Some(format!(
            "`{module}::*` in a pure crate: name the items, so that a reader and this check can see them"
        ));
    }
    if NAME_THE_ITEM.iter().any(|module| module.contains("::") && path == *module) {
        return Some(format!("`{path}` as a whole in a pure crate: name the item"));
    }
    let word = path.split("::").find(|part| BANNED_WORDS.contains(part))?;
    Some(format!("`{word}` in a pure crate"))
}

fn waiting(path: &str) -> Option<String> {
    matches!(path, "async" | "await")
        .then(|| format!("`{path}` outside server, client, cli and bench"))
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(path: &str, text: &str) -> Vec<String> {
        lines(&check(&Tree::of(&[(path, text)])))
    }

    const ENGINE: &str = "crates/engine/src/shard/mod.rs";

    #[test]
    fn pure_code_passes() {
        let text = "//! Instead of HashMap and std::fs.\nuse std::{collections::BTreeMap, fmt, time::Duration};\n\
                    use swarmmq_protocol::time::Instant;\nconst TEXT: &str = \"std::thread::sleep\"; fn rand() { rand() }";
        assert_eq!(findings(ENGINE, text), [] as [&str; 0]);
    }

    #[test]
    fn each_kind_of_impurity_is_found() {
        for bad in [
            "use std::time::Instant;",
            "use std::{fmt, time::{Duration, SystemTime}};",
            "let now = std::time::Instant::now();",
            "use std::time::{self, Duration};",
            "use std::collections::*;",
            "use std::collections::{BTreeMap, HashMap};",
            "use std::collections::HashSet as Set;",
            "let m = collections::HashMap::new();",
            "std::fs::read(path);",
            "use core::net::IpAddr;",
            "std::thread::sleep(pause);",
            "use std::sync::{Arc, Mutex};",
            "use rand::Rng;",
            "getrandom::fill(&mut bytes);",
            "use ring::{hmac, rand};",
            "use ring::rand::SystemRandom;",
        ] {
            assert_eq!(findings(ENGINE, bad).len(), 1, "{bad}");
        }
    }

    #[test]
    fn a_finding_says_where_and_what_to_do() {
        assert_eq!(
            findings(ENGINE, "//! A.\n\nuse std::collections::HashMap;\n"),
            [
                "crates/engine/src/shard/mod.rs:3: `std::collections::HashMap` in a pure crate: its order is random; use `BTreeMap`"
            ]
        );
    }

    #[test]
    fn server_and_simulator_command_line_may_read_clocks() {
        for path in
            ["crates/server/src/clock.rs", "crates/sim/src/main.rs", "crates/cli/src/main.rs"]
        {
            assert_eq!(findings(path, "use std::time::Instant;"), [] as [&str; 0]);
        }
        assert_eq!(findings("crates/sim/src/clock.rs", "use std::time::Instant;").len(), 1);
    }

    #[test]
    fn async_code_in_a_pure_crate_is_found() {
        assert_eq!(
            findings("crates/client/src/producer.rs", "async fn send() { x().await }"),
            [] as [&str; 0]
        );
        assert_eq!(
            findings("crates/seal/src/seal.rs", "async fn seal() {\nx().await }"),
            [
                "crates/seal/src/seal.rs:1: `async` outside server, client, cli and bench",
                "crates/seal/src/seal.rs:2: `await` outside server, client, cli and bench",
            ]
        );
    }
}
