//! Checks that every source file starts with a description.

use super::{Finding, Tree};

/// Reports source files without an opening `//!` paragraph.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.sources() {
        match file.text.lines().next().map(|line| line.strip_prefix("//!")) {
            Some(Some(opening)) if !opening.trim().is_empty() => {
                if opening.trim().trim_end_matches('.').eq_ignore_ascii_case("placeholder") {
                    findings.push(Finding::new(
                        &file.path,
                        1,
                        "the first paragraph does not describe the file",
                    ));
                }
            }
            _ => findings.push(Finding::new(
                &file.path,
                1,
                "the file must begin with `//!` and its purpose",
            )),
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(files: &[(&str, &str)]) -> Vec<String> {
        lines(&check(&Tree::of(files)))
    }

    #[test]
    fn a_file_with_a_description_passes() {
        assert_eq!(
            findings(&[
                ("crates/seal/src/lib.rs", "//! Seals.\n"),
                ("crates/cli/tests/demo.rs", "")
            ]),
            [] as [&str; 0]
        );
    }

    #[test]
    fn a_file_without_a_description_is_found() {
        for bad in ["", "use std::fmt;\n//! Too late.\n", "//!\n", "//! Placeholder.\n"] {
            assert_eq!(findings(&[("crates/seal/src/lib.rs", bad)]).len(), 1, "{bad:?}");
        }
    }
}
