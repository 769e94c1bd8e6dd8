//! Checks that ARCHITECTURE.md is short and that every path in it exists.

use super::{Finding, Tree};

const PAGE: &str = "ARCHITECTURE.md";
/// Two screens and a diagram. The page needs no list of files, because the first line of each file
/// describes it.
const LINES_MAX: usize = 120;
/// Prefixes that mark a path from the root, anywhere on the page.
const ROOTS: &[&str] = &[".ci/", "crates/", "deploy/", "docs/", "testdata/", "xtask/"];

/// Reports wrong paths on the page, or a page that is too long.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let Some(page) = tree.file(PAGE) else {
        return vec![Finding::new(PAGE, 0, "the page is missing")];
    };
    let mut findings = Vec::new();
    let count = page.text.lines().count();
    if count > LINES_MAX {
        findings.push(Finding::new(
            PAGE,
            0,
            format!("{count} lines; at most {LINES_MAX} are allowed"),
        ));
    }
    for (index, line) in page.text.lines().enumerate() {
        for name in line.split('`').skip(1).step_by(2) {
            if names_nothing(tree, name) {
                findings.push(Finding::new(PAGE, index + 1, format!("`{name}` does not exist")));
            }
        }
    }
    findings
}

/// Whether `name` is a path from the root, or the end of a path to a Rust file, that does not
/// exist.
fn names_nothing(tree: &Tree, name: &str) -> bool {
    if name.contains(['*', ' ', '<', '{']) {
        return false;
    }
    if ROOTS.iter().any(|root| name.starts_with(root)) {
        return tree.file(name).is_none() && !tree.is_folder(name);
    }
    let is_end_of = |path: &str| {
        path.strip_suffix(name).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
    };
    name.ends_with(".rs") && !tree.files().iter().any(|file| is_end_of(&file.path))
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(page: &str) -> Vec<String> {
        lines(&check(&Tree::of(&[
            ("crates/seal/src/seal.rs", ""),
            ("crates/sim/src/checker/loss.rs", ""),
            ("docs/protocol.md", ""),
            (PAGE, page),
        ])))
    }

    #[test]
    fn existing_paths_pass() {
        let page = "`seal.rs`, `checker/loss.rs`, `docs/protocol.md`, `docs/`, `crates/seal/src/`, `Node`\n";
        assert_eq!(findings(page), [] as [&str; 0]);
    }

    #[test]
    fn a_missing_path_is_found() {
        assert_eq!(
            findings("`checker/lost.rs`\n\n`crates/gone/` and `docs/protocols.md`\n"),
            [
                "ARCHITECTURE.md:1: `checker/lost.rs` does not exist",
                "ARCHITECTURE.md:3: `crates/gone/` does not exist",
                "ARCHITECTURE.md:3: `docs/protocols.md` does not exist"
            ]
        );
    }

    #[test]
    fn a_missing_or_overlong_page_is_found() {
        assert_eq!(lines(&check(&Tree::of(&[]))), ["ARCHITECTURE.md: the page is missing"]);
        assert_eq!(
            findings(&"\n".repeat(121)),
            ["ARCHITECTURE.md: 121 lines; at most 120 are allowed"]
        );
    }
}
