//! Checks that imports point down: the top-level modules of the engine form no cycle, and only
//! `main.rs` of the executable imports commands.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, SourceFile, Tree};

const SOURCES: &str = "crates/engine/src/";
const CLI: &str = "crates/cli/src/";

/// For each module, the other modules that it imports.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Tests may import what they like.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    [engine_cycle(tree), imports_of_commands(tree)].concat()
}

/// Reports files that reach a command other than their own.
fn imports_of_commands(tree: &Tree) -> Vec<Finding> {
    let reaches_command = |file: &&SourceFile| {
        let Some(path) = file.path.strip_prefix(CLI) else { return false };
        let depth = path.trim_end_matches("/mod.rs").matches('/').count();
        let product = product(file);
        let climbs = |line: &str| {
            let code = line.split("//").next().unwrap_or_default();
            code.contains(&"super::".repeat(depth.max(1)))
        };
        path != "main.rs" && imported(product).any(|module| module == "commands")
            || path.starts_with("commands/") && product.lines().any(climbs)
    };
    let what = "imports another command: move what they share to `support/`";
    tree.sources().filter(reaches_command).map(|file| Finding::new(&file.path, 0, what)).collect()
}

fn product(file: &SourceFile) -> &str {
    file.text.split("mod tests {").next().unwrap_or_default()
}

/// Reports the modules that are part of a cycle.
fn engine_cycle(tree: &Tree) -> Vec<Finding> {
    let mut imports = Imports::new();
    for file in tree.files().iter().filter(|file| !file.path.ends_with("tests.rs")) {
        let Some(path) = file.path.strip_prefix(SOURCES) else { continue };
        let module = path.split(['/', '.']).next().unwrap_or(path);
        imports
            .entry(module)
            .or_default()
            .extend(imported(product(file)).filter(|it| *it != module));
    }
    let cyclic = imports.keys().filter(|module| reaches_itself(&imports, module));
    let names: Vec<&str> = cyclic.copied().collect();
    if names.is_empty() {
        return Vec::new();
    }
    let what = format!("these modules import each other: {}", names.join(", "));
    vec![Finding::new(SOURCES, 0, what)]
}

/// The modules that follow `crate::` outside of comments, alone or in braces.
fn imported(text: &str) -> impl Iterator<Item = &str> {
    let is_code = |at: usize| !text[..at].rsplit('\n').next().unwrap_or_default().contains("//");
    let paths = text.match_indices("crate::").filter(move |(at, _)| is_code(*at));
    paths.flat_map(|(at, prefix)| {
        let rest = &text[at + prefix.len()..];
        let Some(list) = rest.strip_prefix('{') else { return vec![first_word(rest)] };
        let (mut names, mut depth) = (vec![first_word(list)], 0);
        for (at, character) in list.char_indices() {
            match character {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => names.push(first_word(&list[at + 1..])),
                _ => {}
            }
        }
        names
    })
}

fn first_word(text: &str) -> &str {
    text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

fn reaches_itself(imports: &Imports<'_>, start: &str) -> bool {
    let (mut reached, mut next) = (BTreeSet::new(), vec![start]);
    while let Some(module) = next.pop() {
        let others = imports.get(module).into_iter().flatten().copied();
        next.extend(others.filter(|other| reached.insert(*other)));
    }
    reached.contains(start)
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(log: &str) -> Vec<String> {
        lines(&check(&Tree::of(&[
            ("crates/engine/src/node/mod.rs", "use crate::{\n    log::{A, B},\n    queues::C,\n};"),
            ("crates/engine/src/queues/state.rs", "use crate::{log, queues::D};"),
            ("crates/engine/src/log.rs", log),
        ])))
    }

    #[test]
    fn comments_and_tests_may_name_higher_modules() {
        let log = "/// See [`crate::node`].\n#[cfg(test)]\nmod tests {\n    use crate::queues;\n}";
        assert_eq!(findings(log), [] as [&str; 0]);
    }

    #[test]
    fn only_main_imports_commands() {
        for (path, text, is_found) in [
            ("main.rs", "use crate::commands::send;", false),
            ("commands/recv/job.rs", "use super::guard; use crate::support::parse;", false),
            ("commands/recv/job.rs", "use super::super::send;", true),
            ("commands/recv/mod.rs", "use super::send;", true),
            ("commands/top.rs", "use super::send;", true),
            ("commands/top.rs", "use crate::{support::parse, commands::send};", true),
            ("support/parse.rs", "fn f() { crate::commands::send::run() }", true),
        ] {
            let findings = check(&Tree::of(&[(&format!("{CLI}{path}"), text)]));
            assert_eq!(findings.len(), usize::from(is_found), "{path}: {text}");
        }
    }

    #[test]
    fn a_cycle_is_found_with_only_its_members() {
        assert_eq!(
            findings("fn f(_: crate::queues::C) {}"),
            ["crates/engine/src/: these modules import each other: log, queues"]
        );
    }
}
