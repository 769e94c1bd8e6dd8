//! Checks the width of comments and pages, which `cargo fmt` leaves alone.

use super::{Finding, Tree};

const COLUMNS_MAX: usize = 100;
/// Programs write parts of these pages.
const GENERATED: [&str; 3] =
    ["docs/design/benchmarks", "docs/design/scaling", "docs/reference/metrics"];

/// Reports long lines of prose. Tables, code blocks and the tests in pages may be longer.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let files = tree.with_suffix(".md").chain(tree.with_suffix(".rs"));
    for file in files.filter(|file| !GENERATED.iter().any(|it| file.path.starts_with(it))) {
        let (mut is_code, mut is_test) = (false, false);
        for (at, line) in file.text.lines().enumerate() {
            if file.path.ends_with(".rs") && !line.trim_start().starts_with("//") {
                continue;
            }
            let text = line.trim_start_matches([' ', '/', '!']);
            is_code ^= text.starts_with("```");
            is_test |= text.starts_with("<!--");
            let is_prose = !is_code && !is_test && !text.starts_with(['|', '#']);
            if is_prose && line.chars().count() > COLUMNS_MAX {
                findings.push(Finding::new(&file.path, at + 1, "prose ends at 100 columns"));
            }
            is_test &= !text.contains("-->");
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_prose_is_found_but_no_table_code_or_test() {
        let long = "word ".repeat(21);
        let page = format!("| {long}\n```\n{long}\n```\n<!--\n{long} -->\n{long}");
        let source = format!("{long}\n/// {long}");
        let findings = check(&Tree::of(&[("a.md", &page), ("a.rs", &source)]));
        assert_eq!(findings.iter().map(|it| it.line).collect::<Vec<_>>(), [7, 2]);
    }
}
