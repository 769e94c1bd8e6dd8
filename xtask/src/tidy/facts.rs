//! Checks what pages say about the source: paths, numbers, and which rules the model's tests cite.
//!
//! A number names its constant in a comment right behind it: `16 MiB<!--PLAINTEXT_BYTES_MAX-->`.

use std::collections::BTreeSet;

use super::{Finding, Tree};

/// A code span that begins with one of these, or ends with `.rs`, is a path.
const FOLDERS: &[&str] =
    &["crates/", "xtask/", "packaging/", "docs/", "baseline/", "examples/", ".ci/"];
const LIMITS: &str = "crates/protocol/src/limits.rs";
const BEHAVIOUR: &str = "docs/reference/behaviour.md";
/// Units, in bytes or milliseconds.
const UNITS: &[(&str, u64)] = &[
    ("bytes", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("ms", 1),
    ("s", 1_000),
    ("h", 3_600_000),
    ("days", 86_400_000),
];

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for page in tree.with_suffix(".md") {
        for (line, number) in page.text.lines().zip(1..) {
            let wrong = missing_paths(tree, line).chain(wrong_numbers(tree, line));
            findings.extend(wrong.map(|what| Finding::new(&page.path, number, what)));
        }
    }
    findings.extend(wrong_citations(tree).into_iter().map(|it| Finding::new(BEHAVIOUR, 0, it)));
    findings
}

fn missing_paths<'a>(tree: &'a Tree, line: &'a str) -> impl Iterator<Item = String> + 'a {
    let is_path = |span: &&str| {
        (span.ends_with(".rs") || FOLDERS.iter().any(|folder| span.starts_with(folder)))
            && span.bytes().all(|it| it.is_ascii_lowercase() || b"0123456789_-./".contains(&it))
    };
    let exists = |path: &str| {
        let ending = format!("/{path}");
        tree.is_folder(path)
            || tree.files().iter().any(|it| it.path == path || it.path.ends_with(&ending))
    };
    let paths = line.split('`').skip(1).step_by(2).filter(is_path);
    paths.filter(move |path| !exists(path)).map(|path| format!("there is no `{path}`"))
}

fn wrong_numbers<'a>(tree: &'a Tree, line: &'a str) -> impl Iterator<Item = String> + 'a {
    line.match_indices("<!--").filter_map(|(at, begin)| {
        let name = line[at + begin.len()..].split_once("-->")?.0;
        let is_constant = name.bytes().all(|it| it.is_ascii_uppercase() || it == b'_');
        let is_example = line[..at].matches('`').count() % 2 == 1;
        if !is_constant || is_example {
            return None;
        }
        match (said(&line[..at]), constant(tree, name)) {
            (Some(said), Some(value)) if said == value => None,
            (_, Some(value)) => Some(format!("the number before {name} is not {value}")),
            (_, None) => Some(format!("no constant {name} has one plain value")),
        }
    })
}

/// The number, with or without a unit, at the end of `text`.
fn said(text: &str) -> Option<u64> {
    let mut words = text.rsplit([' ', '(']);
    let last = words.next()?;
    let (number, unit) = match UNITS.iter().find(|(name, _)| *name == last) {
        Some((_, unit)) => (words.next()?, *unit),
        None => (last, 1),
    };
    Some(number.replace(',', "").parse::<u64>().ok()? * unit)
}

/// The value of a constant that is a number, a product, a shift or a duration of those.
fn constant(tree: &Tree, name: &str) -> Option<u64> {
    let declaration = format!("const {name}: ");
    // Private constants can have the name of a limit.
    let is_limit = tree.file(LIMITS).is_some_and(|file| file.text.contains(&declaration));
    let place = if is_limit { LIMITS } else { "crates/" };
    let found = tree.sources().filter(|file| file.path.starts_with(place)).filter_map(|file| {
        let text = file.text.split_once(&declaration)?.1.split_once(" = ")?.1.split_once(';')?.0;
        let text = text.strip_prefix("Duration::from_").unwrap_or(text);
        let units =
            [("hours(", 3_600_000), ("mins(", 60_000), ("secs(", 1_000), ("millis(", 1), ("", 1)];
        let (text, unit) =
            units.iter().find_map(|(it, unit)| Some((text.strip_prefix(it)?, *unit)))?;
        let number = |text: &str| text.replace(['_', ')'], "").parse::<u64>().ok();
        let (factors, shift) = text.split_once(" << ").unwrap_or((text, "0"));
        Some((factors.split(" * ").map(number).product::<Option<u64>>()? * unit) << number(shift)?)
    });
    let values = BTreeSet::from_iter(found);
    values.first().copied().filter(|_| values.len() == 1)
}

/// Exactly the rules that no test of the model cites have a †.
fn wrong_citations(tree: &Tree) -> Vec<String> {
    let lines =
        tree.sources().filter(|it| it.crate_name() == Some("model")).flat_map(|it| it.text.lines());
    let lists = lines.filter_map(|line| line.trim().strip_prefix("/// Behaviour "));
    let mut cited = BTreeSet::from_iter(
        lists.flat_map(|it| it.split([',', '.', ' '])).filter(|it| !it.is_empty()),
    );
    let rules = tree.file(BEHAVIOUR).into_iter().flat_map(|page| page.text.split("\n- **").skip(1));
    let mut wrong = Vec::new();
    for (id, text) in rules.filter_map(|rule| rule.split_once(".**")) {
        if cited.remove(id) == text.contains('†') {
            wrong.push(format!("{id} needs either a test of the model or a †"));
        }
    }
    wrong.extend(cited.into_iter().map(|id| format!("the model cites {id}, which is no rule")));
    wrong
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    const SOURCE: &str = "const A: usize = 16 << 20;\nconst B: Duration = Duration::from_hours(7 * 24);\n/// Behaviour B1, B9.\n";

    fn findings(page: &str) -> Vec<String> {
        let rules = "\n- **B1.** a\n- **B2.** b †\n- **B9.** c";
        lines(&check(&Tree::of(&[
            ("crates/model/src/a.rs", SOURCE),
            ("p.md", page),
            (BEHAVIOUR, rules),
        ])))
    }

    #[test]
    fn true_paths_and_numbers_pass() {
        let page = "`src/a.rs` in `crates/model/`: 16 MiB<!--A-->, 7 days<!--B--> <!-- test: x -->";
        assert_eq!(findings(page), [] as [&str; 0]);
    }

    #[test]
    fn a_missing_path_a_wrong_number_and_an_unknown_constant_are_found() {
        for page in ["`rc/a.rs`", "`crates/other`", "16 KiB<!--A-->", "7 h<!--B-->", "1<!--C-->"] {
            assert_eq!(findings(page).len(), 1, "{page}");
        }
    }

    #[test]
    fn a_wrong_mark_and_a_citation_of_no_rule_are_found() {
        let rules = "\n- **B1.** a †\n- **B2.** b";
        assert_eq!(
            check(&Tree::of(&[("crates/model/src/a.rs", SOURCE), (BEHAVIOUR, rules)])).len(),
            3
        );
    }
}
