//! Checks that imports point down: the top-level modules of the engine, the replica and the queues
//! form no cycle, neither do the files of the client and of the libraries of the commands, and only
//! `lib.rs` of the binary imports
//! commands.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, SourceFile, Tree};

/// Crates whose top-level modules are layers.
const LAYERED: [&str; 3] = ["crates/engine/src/", "crates/replica/src/", "crates/queues/src/"];
/// Crates whose files are layers.
const LAYERED_FILES: &[&str] = &[
    "crates/client/src/",
    "crates/console/src/",
    "crates/dump/src/",
    "crates/definitions/src/",
    "crates/local-cluster/src/",
    "crates/operate/src/",
];
/// The module of `lib.rs`.
const ROOT: &str = "lib";
const CLI: &str = "crates/cli/src/";

/// For each module, the other modules that it imports.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Tests may import what they like.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let layers = LAYERED.map(|sources| module_cycle(tree, sources)).concat();
    let files = LAYERED_FILES.iter().flat_map(|sources| file_cycle(tree, sources)).collect();
    [layers, files, imports_of_commands(tree)].concat()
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
        path != "lib.rs" && imported(product).any(|module| module == "commands")
            || path.starts_with("commands/") && product.lines().any(climbs)
    };
    let what = "imports another command: move what they share to `support/`";
    tree.sources().filter(reaches_command).map(|file| Finding::new(&file.path, 0, what)).collect()
}

fn product(file: &SourceFile) -> &str {
    file.text.split("mod tests {").next().unwrap_or_default()
}

/// Reports the modules that are part of a cycle.
fn module_cycle(tree: &Tree, sources: &str) -> Vec<Finding> {
    let mut imports = Imports::new();
    for file in tree.files().iter().filter(|file| !file.path.ends_with("tests.rs")) {
        let Some(path) = file.path.strip_prefix(sources) else { continue };
        let module = path.split(['/', '.']).next().unwrap_or(path);
        imports
            .entry(module)
            .or_default()
            .extend(imported(product(file)).filter(|it| *it != module));
    }
    cycle_in(sources, &imports)
}

/// Reports the files of a crate that are part of a cycle. A file imports the modules that it
/// declares, and a name that `lib.rs` or a `mod.rs` exports counts for the file that has it.
fn file_cycle(tree: &Tree, sources: &str) -> Vec<Finding> {
    let files = tree.files().iter().filter(|file| !file.path.ends_with("tests.rs"));
    let modules: BTreeMap<&str, String> = files
        .filter_map(|file| {
            let path = file.path.strip_prefix(sources)?.strip_suffix(".rs")?;
            Some((path.trim_end_matches("/mod"), code(product(file))))
        })
        .collect();
    let imports = modules.iter().map(|(&module, text)| {
        let children = modules.keys().copied().filter(|it| *it != ROOT && parent(it) == module);
        let named = paths(text).into_iter().filter_map(|path| owner(&modules, module, &path));
        (module, named.chain(children).filter(|other| *other != module).collect())
    });
    cycle_in(sources, &imports.collect())
}

fn parent(module: &str) -> &str {
    module.rsplit_once('/').map_or(ROOT, |(parent, _)| parent)
}

/// `text` without comments, and without imports that only links in comments need.
fn code(text: &str) -> String {
    let lines = text.lines().map(|line| line.split("//").next().unwrap_or_default());
    let lines: Vec<&str> = lines.collect();
    let text = lines.join("\n");
    let mut parts = text.split("#[cfg(doc)]");
    let first = parts.next();
    first.into_iter().chain(parts.filter_map(|part| Some(part.split_once(';')?.1))).collect()
}

/// Every path in `code` that begins with `crate`, `super` or `self`, with its braces resolved.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut all = Vec::new();
    for start in ["crate::", "super::", "self::"] {
        for (at, _) in code.match_indices(start).filter(|(at, _)| !code[..*at].ends_with("::")) {
            // In a module within the file, `super` is the file itself.
            let line = code[..at].rsplit('\n').next().unwrap_or_default();
            if !(start == "super::" && line.starts_with(' ') && line.trim() == "use") {
                read_paths(&code[at..], Vec::new(), &mut all);
            }
        }
    }
    all
}

/// Reads one path, or a tree of them, below `path`. Returns the rest of `text`.
fn read_paths<'a>(text: &'a str, mut path: Vec<&'a str>, all: &mut Vec<Vec<&'a str>>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = read_paths(rest, path.clone(), all);
            let Some(end) = rest.find([',', '}']) else { return "" };
            if rest[end..].starts_with('}') {
                return &rest[end + 1..];
            }
            rest = &rest[end + 1..];
        }
    }
    let (word, rest) = text.split_at(first_word(text).len());
    path.push(word);
    match rest.strip_prefix("::") {
        Some(rest) => read_paths(rest, path, all),
        None => {
            all.extend((!word.is_empty()).then_some(path));
            rest
        }
    }
}

/// The module that has what `path` names in the module `from`. `None`: another crate has it.
fn owner<'a>(modules: &BTreeMap<&'a str, String>, from: &'a str, path: &[&str]) -> Option<&'a str> {
    let mut module = from;
    for &name in path {
        let is_child = |it: &&str| parent(it) == module && it.rsplit('/').next() == Some(name);
        module = match (name, modules.keys().copied().find(is_child)) {
            ("crate", _) => ROOT,
            ("super", _) => parent(module),
            ("self", _) => module,
            (_, Some(child)) => child,
            (_, None) => {
                let text = modules.get(module)?;
                let defines = |kind| {
                    let rests = text.split(kind).skip(1);
                    rests.map(first_word).any(|it| it == name)
                };
                let kinds =
                    ["struct ", "enum ", "trait ", "type ", "fn ", "const ", "macro_rules! "];
                if kinds.into_iter().any(defines) || module == from {
                    return Some(module);
                }
                let is_exported = |it: &Vec<&str>| it.len() > 2 && it.last() == Some(&name);
                return owner(modules, module, &paths(text).into_iter().find(is_exported)?);
            }
        };
    }
    Some(module)
}

fn cycle_in(sources: &str, imports: &Imports<'_>) -> Vec<Finding> {
    let cyclic = imports.keys().filter(|module| reaches_itself(imports, module));
    let names: Vec<&str> = cyclic.copied().collect();
    if names.is_empty() {
        return Vec::new();
    }
    let what = format!("these modules import each other: {}", names.join(", "));
    vec![Finding::new(sources, 0, what)]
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
            ("lib.rs", "use crate::commands::send;", false),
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
    fn a_cycle_of_the_client_is_found_through_exported_names() {
        let lib = "pub use self::{client::Client, error::Error};\npub use a::Code;\nfn parse() {}";
        for (session, cycle) in [
            ("use crate::{Code, Error};", ""),
            ("#[cfg(doc)]\nuse crate::Client;\n/// [`crate::Client`]", ""),
            ("use super::Driver;", "driver, driver/session"),
            ("use crate::{error::{Error}, Client};", "client, driver, driver/session"),
            ("fn f() { crate::parse() }", "client, driver, driver/session, lib"),
        ] {
            let found = lines(&check(&Tree::of(&[
                ("crates/client/src/lib.rs", lib),
                ("crates/client/src/client.rs", "use crate::driver::Driver; struct Client;"),
                ("crates/client/src/error.rs", "enum Error {}"),
                ("crates/client/src/driver/mod.rs", "mod session; struct Driver;"),
                ("crates/client/src/driver/session.rs", session),
            ])));
            let found = found.first().and_then(|line| line.split("each other: ").nth(1));
            assert_eq!(found.unwrap_or_default(), cycle, "{session}");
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
