//! Finds forbidden words: unfinished code, ignored tests, meaningless names, private terms, and
//! paths of a single machine.

use super::{Finding, SourceFile, Tree, rust};

/// Macros and attributes of unfinished code.
const UNFINISHED: &[&str] = &["todo!", "unimplemented!", "dbg!", "#[ignore"];
/// Marks tests that run in a step of their own, so that `cargo test` stays short. Nothing is left
/// out.
const LONG_TEST: &str = "#[ignore = \"long\"]";
/// Names that fit any content and so describe none.
const EMPTY_NAMES: &[&str] = &["common", "helper", "helpers", "misc", "types", "util", "utils"];
/// First directories of absolute paths that exist on one machine only.
const MACHINE_ROOTS: &[&str] = &["home", "root", "work"];

/// Private terms and their replacement. They are forbidden as identifiers and as parts of them, in
/// the plural too. Words with an ordinary meaning elsewhere in the code are not listed.
const PRIVATE_TERMS: &[(&str, &str)] = &[
    ("reign", "term"),
    ("heir", "transfer target"),
    ("lookout", "invariant monitor"),
    ("undertaker", "dead-letter reader"),
    ("amnesia", "lost state"),
    ("attendee", "remote consumer"),
    ("wound", "damage"),
    ("mend", "repair"),
    ("judge", "checker"),
    ("company", "ack batching"),
    ("homing", "gateway selection"),
    ("asker", "requester"),
    ("acquaintance", "known peer"),
    ("correspondent", "gossip peer"),
    ("conversation", "peer session"),
    ("deaf", "recovering"),
    ("intake", "snapshot receiver"),
    ("elder", "previous gateway"),
    ("crown", "record leader"),
    ("rebirth", "restart"),
    ("rot", "corruption"),
    ("stutter", "repeated stop"),
    ("rotten", "corrupt"),
    ("flaw", "damage"),
    ("buried", "dead-lettered"),
    ("parcel", "delivery"),
    ("question", "request"),
    ("audience", "leader watchers"),
    ("guest", "principal usage"),
    ("door", "listener"),
    ("room", "capacity"),
    ("home", "gateway"),
    ("fate", "outcome"),
    ("stranger", "unauthenticated client"),
    ("beat", "heartbeat"),
];
/// This file, which contains the list.
const LISTS_THEM: &str = "xtask/src/tidy/words.rs";

/// Reports forbidden words.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.files() {
        if file.path.ends_with(".rs") {
            code(file, &mut findings);
            if file.path != LISTS_THEM {
                private_terms(file, &mut findings);
            }
        }
        machine_paths(file, &mut findings);
        if let Some(name) = empty_name(&file.path) {
            findings.push(Finding::new(
                &file.path,
                0,
                format!("`{name}` fits any content; name it after its content"),
            ));
        }
    }
    findings
}

fn code(file: &SourceFile, findings: &mut Vec<Finding>) {
    let in_tests = file.path.split('/').any(|part| part == "tests");
    for (index, (line, written)) in
        rust::code_only(&file.text).lines().zip(file.text.lines()).enumerate()
    {
        let is_long_test = written.trim() == LONG_TEST;
        for word in UNFINISHED.iter().filter(|word| stands_in(word, line) && !is_long_test) {
            findings.push(Finding::new(
                &file.path,
                index + 1,
                format!("`{word}` marks unfinished code"),
            ));
        }
        if in_tests && line.contains("thread::sleep") {
            let what = "a test waits for a condition with a deadline, it does not sleep";
            findings.push(Finding::new(&file.path, index + 1, what));
        }
    }
}

fn private_terms(file: &SourceFile, findings: &mut Vec<Finding>) {
    for (index, line) in rust::code_only(&file.text).lines().enumerate() {
        // `end_reign` and `EndReign` contain the part `reign`, `foreign` does not.
        let parts = line.split(|c: char| !c.is_alphanumeric()).flat_map(camel_parts);
        for part in parts {
            let is_it = |word: &str| {
                let singular = part.strip_suffix('s').unwrap_or(part);
                part.eq_ignore_ascii_case(word) || singular.eq_ignore_ascii_case(word)
            };
            if let Some((word, term)) = PRIVATE_TERMS.iter().find(|(word, _)| is_it(word)) {
                let what = format!("`{word}` is not a common term; use `{term}`");
                findings.push(Finding::new(&file.path, index + 1, what));
            }
        }
    }
}

/// Splits `EndReign` into `End` and `Reign`.
fn camel_parts(word: &str) -> Vec<&str> {
    let mut starts: Vec<usize> = word.match_indices(char::is_uppercase).map(|(at, _)| at).collect();
    starts.push(word.len());
    let mut from = 0;
    starts
        .into_iter()
        .map(|to| &word[std::mem::replace(&mut from, to)..to])
        .filter(|part| !part.is_empty())
        .collect()
}

/// Whether `line` contains `word` at the start of a word and not inside a longer one.
fn stands_in(word: &str, line: &str) -> bool {
    line.match_indices(word)
        .any(|(at, _)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
}

fn machine_paths(file: &SourceFile, findings: &mut Vec<Finding>) {
    for (index, line) in file.text.lines().enumerate() {
        for root in MACHINE_ROOTS {
            let is_absolute = |at: usize| {
                !line[..at].ends_with(|c: char| c.is_alphanumeric() || "._-~)}".contains(c))
            };
            if line.match_indices(&format!("/{root}/")).any(|(at, _)| is_absolute(at)) {
                findings.push(Finding::new(
                    &file.path,
                    index + 1,
                    format!("a path below `/{root}` exists only on one machine"),
                ));
            }
        }
    }
}

/// The meaningless name of a directory or module of a crate, if there is one.
fn empty_name(path: &str) -> Option<&str> {
    let inside = path.strip_prefix("crates/")?;
    let named = |part: &str| EMPTY_NAMES.contains(&part.strip_suffix(".rs").unwrap_or(part));
    inside.split('/').find(|part| named(part))
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(path: &str, text: &str) -> Vec<String> {
        lines(&check(&Tree::of(&[(path, text)])))
    }

    #[test]
    fn finished_code_passes() {
        let text = "//! Not todo!() here.\nmy_todo!(); let text = \"dbg!\"; // unimplemented!\nlet url = \"https://a.example/home/x\";";
        assert_eq!(findings("crates/engine/src/lib.rs", text), [] as [&str; 0]);
    }

    #[test]
    fn unfinished_code_is_found() {
        for bad in [
            "todo!()",
            "unimplemented!(\"x\")",
            "dbg!(x)",
            "#[ignore]",
            "#[ignore = \"slow\"]",
            "std::todo!()",
        ] {
            assert_eq!(findings("crates/engine/src/lib.rs", bad).len(), 1, "{bad}");
        }
    }

    #[test]
    fn only_long_tests_are_excluded_from_the_short_run() {
        assert_eq!(findings("crates/engine/src/lib.rs", LONG_TEST), [""; 0]);
        assert_eq!(findings("crates/engine/src/lib.rs", "#[ignore = \"flaky\"]").len(), 1);
    }

    #[test]
    fn private_terms_are_found_in_any_identifier() {
        for bad in ["let reign = 1;", "fn end_reign() {}", "struct LongReign;", "x.judges()"] {
            let found = findings("crates/engine/src/lib.rs", bad);
            assert!(found.len() == 1 && found[0].contains("use `"), "{bad}: {found:?}");
        }
        let fine = "let foreign = their.amend(); // a reign\nlet text = \"judge\";";
        assert_eq!(findings("crates/engine/src/lib.rs", fine), [] as [&str; 0]);
    }

    #[test]
    fn a_test_that_sleeps_is_found() {
        let sleeps = "fn main() { std::thread::sleep(PAUSE); }";
        assert_eq!(findings("crates/cli/tests/demo.rs", sleeps).len(), 1);
        assert_eq!(findings("crates/cli/src/demo.rs", sleeps), [] as [&str; 0]);
    }

    #[test]
    fn meaningless_names_are_found() {
        for bad in [
            "crates/util/src/lib.rs",
            "crates/engine/src/types.rs",
            "crates/engine/src/common/mod.rs",
            "crates/cli/tests/helpers/mod.rs",
        ] {
            assert_eq!(findings(bad, "").len(), 1, "{bad}");
        }
        assert_eq!(findings("crates/engine/src/commonplace.rs", ""), [] as [&str; 0]);
    }

    #[test]
    fn paths_of_a_single_machine_are_found() {
        // Composed here, so that this file passes its own check.
        for root in MACHINE_ROOTS {
            for line in
                [format!("cd /{root}/x"), format!("PATH=/{root}/bin"), format!("(/{root}/y)")]
            {
                assert_eq!(findings("docs/page.md", &line).len(), 1, "{line}");
            }
            assert_eq!(
                findings("docs/page.md", &format!("at/{root}/x and ../{root}/y")),
                [] as [&str; 0]
            );
        }
    }
}
