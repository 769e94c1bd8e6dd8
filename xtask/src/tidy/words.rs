//! Finds forbidden words: unfinished code, ignored tests, meaningless names, private terms, and
//! paths of a single machine.

use super::{Finding, SourceFile, Tree, rust};

/// Macros and attributes of unfinished code.
const UNFINISHED: &[&str] = &["todo!", "unimplemented!", "dbg!", "#[ignore"];
/// Marks tests that run in a step of their own, so that `cargo test` stays short. Nothing is left
/// out.
const LONG_TEST: &str = "#[ignore = \"long\"]";
/// The simulated applications. The simulator polls them itself, in a fixed order and virtual time.
const COROUTINES: &str = "crates/sim/src/client/jobs/";
/// Crates that may contain async code.
const MAY_BE_ASYNC: &[&str] = &[
    "server",
    "client",
    "testing",
    "backup",
    "sqs",
    "exchange",
    "node",
    "python",
    "operate",
    "dump",
    "console",
    "local-cluster",
    "cli",
    "bench",
];
/// Names that fit any content and so describe none.
const EMPTY_NAMES: &[&str] = &["common", "helper", "helpers", "misc", "types", "util", "utils"];
/// First directories of absolute paths that exist on one machine only.
const MACHINE_ROOTS: &[&str] = &["home", "root", "work"];

/// A forbidden word and its replacement.
type Term = (&'static str, &'static str);
type Split = fn(&str) -> Vec<&str>;

/// Private terms. They are forbidden everywhere: in identifiers, comments,
/// messages and pages, in the plural too.
const PRIVATE_TERMS: &[Term] = &[
    ("reign", "term"),
    ("heir", "transfer target"),
    ("lookout", "invariant monitor"),
    ("undertaker", "dead-letter reader"),
    ("amnesia", "lost state"),
    ("attendee", "remote consumer"),
    ("wound", "damage"),
    ("mend", "repair"),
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
    ("stutter", "repeated stop"),
    ("rotten", "corrupt"),
    ("flaw", "damage"),
    ("buried", "dead-lettered"),
    ("parcel", "delivery"),
    ("audience", "leader watchers"),
    ("guest", "principal usage"),
    ("door", "listener"),
    ("fate", "outcome"),
    ("stranger", "unauthenticated client"),
    ("whoever", "the name of the component"),
    ("roll call", "reclaim"),
    ("passed on", "forwarded"),
    ("by way of", "via"),
    ("turned away", "rejected"),
    ("stands still", "is stalled"),
    ("goes on", "resumes"),
];
/// Ordinary words that are forbidden in identifiers, also as a part of them.
const PRIVATE_PARTS: &[Term] = &[
    ("judge", "checker"),
    ("company", "ack batching"),
    ("rot", "corruption"),
    ("question", "request"),
    ("room", "capacity"),
    ("home", "gateway"),
    ("beat", "heartbeat"),
];
/// Ordinary words that are forbidden as a whole identifier. The sentence of a test may have them.
const PRIVATE_NAMES: &[Term] = &[
    ("answer", "response"),
    ("ask", "request"),
    ("asked", "requested"),
    ("hear", "on_…"),
    ("life", "incarnation, boot or epoch"),
    ("look", "poll or inspect"),
    ("roll", "lease holders"),
    ("tell", "notify"),
    ("told", "reported"),
    ("turn", "tick"),
    ("way", "route"),
];
/// Files other than Rust in which people read words.
const PROSE: &[&str] = &[".md", ".js", ".html", ".py", ".sh", ".toml", ".yaml"];
/// Files that must name the old terms.
const LISTS_THEM: &[&str] = &["xtask/src/tidy/words.rs", "CHANGELOG.md"];

/// Reports forbidden words.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.files() {
        if file.path.ends_with(".rs") {
            code(file, &mut findings);
        }
        if !LISTS_THEM.contains(&file.path.as_str()) {
            private_terms(file, &mut findings);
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
    let must_not_wait = file.is_in_src()
        && file.crate_name().is_some_and(|name| !MAY_BE_ASYNC.contains(&name))
        && !file.path.starts_with(COROUTINES);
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
        if must_not_wait && names(line).iter().any(|name| ["async", "await"].contains(name)) {
            let what = format!("only these crates may be async: {}", MAY_BE_ASYNC.join(", "));
            findings.push(Finding::new(&file.path, index + 1, what));
        }
        if file.path.starts_with("crates/") && line.contains("DefaultHasher") {
            let what = "the result of `DefaultHasher` may change with every release";
            findings.push(Finding::new(&file.path, index + 1, what));
        }
        if in_tests && line.contains("thread::sleep") {
            let what = "a test waits for a condition with a deadline, it does not sleep";
            findings.push(Finding::new(&file.path, index + 1, what));
        }
    }
}

fn private_terms(file: &SourceFile, findings: &mut Vec<Finding>) {
    let is_rust = file.path.ends_with(".rs");
    if !is_rust && !PROSE.iter().any(|suffix| file.path.ends_with(suffix)) {
        return;
    }
    let code = if is_rust { rust::code_only(&file.text) } else { String::new() };
    let searches: [(_, _, Split); 3] = [
        (PRIVATE_TERMS, &file.text, parts),
        (PRIVATE_PARTS, &code, parts),
        (PRIVATE_NAMES, &code, names),
    ];
    for (list, text, split) in searches {
        // Nearly every file has none, which one search over the whole text shows.
        let found = listed(list, &split(text));
        for (index, line) in text.lines().enumerate().take_while(|_| !found.is_empty()) {
            findings.extend(listed(&found, &split(line)).into_iter().map(|(word, term)| {
                let what = format!("`{word}` is not a common term; use `{term}`");
                Finding::new(&file.path, index + 1, what)
            }));
        }
    }
}

/// The entries of `list` that are among `words`, in any case and in the plural too.
fn listed(list: &[Term], words: &[&str]) -> Vec<Term> {
    let text = format!(" {} ", words.join(" ").to_ascii_lowercase());
    let has = |term: &str| ["", "s"].iter().any(|end| text.contains(&format!(" {term}{end} ")));
    list.iter().copied().filter(|(term, _)| has(term)).collect()
}

/// The identifiers of code.
fn names(code: &str) -> Vec<&str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|name| !name.is_empty()).collect()
}

/// The words of a line. `end_reign` and `EndReign` contain `reign`, `foreign` does not.
fn parts(line: &str) -> Vec<&str> {
    line.split(|c: char| !c.is_alphanumeric()).flat_map(camel_parts).collect()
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
        let fine = "let foreign = their.amend(); // at home\nlet text = \"judge\";";
        assert_eq!(findings("crates/engine/src/lib.rs", fine), [] as [&str; 0]);
    }

    #[test]
    fn private_terms_are_found_in_comments_messages_and_pages() {
        assert_eq!(findings("a.rs", "// Two reigns.\nlog(\"it was passed on\");").len(), 2);
        assert_eq!(
            findings("docs/page.md", "A way home.\nWhoever leads."),
            ["docs/page.md:2: `whoever` is not a common term; use `the name of the component`"]
        );
    }

    #[test]
    fn ordinary_words_are_forbidden_only_as_whole_names() {
        assert_eq!(findings("a.rs", "fn look() {}\nenum Answer {}").len(), 2);
        assert_eq!(findings("a.rs", "fn cut_one_way() {} // in turn"), [""; 0]);
    }

    #[test]
    fn async_code_in_the_wrong_crate_and_unstable_hashes_are_found() {
        let waits = "async fn send() {\nx().await }";
        assert_eq!(findings("crates/seal/src/seal.rs", waits).len(), 2);
        assert_eq!(findings("crates/client/src/lib.rs", waits), [""; 0]);
        assert_eq!(findings("crates/client/src/lib.rs", "DefaultHasher::new()").len(), 1);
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
