//! Checks that every relative link in a page leads to an existing file and heading, and that the
//! table of contents of `docs/` lists every page.

use super::{Finding, Tree};

/// Table of contents of the site that `mdbook build` makes.
const CONTENTS: &str = "docs/SUMMARY.md";

/// Reports relative links to files or headings that do not exist, and pages missing from the table
/// of contents.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = unlisted(tree);
    for file in tree.with_suffix(".md") {
        for (line, target) in links(&file.text) {
            if let Some(what) = broken(tree, &file.path, &target) {
                findings.push(Finding::new(&file.path, line, what));
            }
        }
    }
    findings
}

/// Pages below `docs/` that the table of contents does not list.
fn unlisted(tree: &Tree) -> Vec<Finding> {
    let Some(contents) = tree.file(CONTENTS) else { return Vec::new() };
    let listed: Vec<_> =
        links(&contents.text).iter().filter_map(|(_, target)| resolve(CONTENTS, target)).collect();
    tree.with_suffix(".md")
        .filter(|page| page.path.starts_with("docs/") && page.path != CONTENTS)
        .filter(|page| !listed.contains(&page.path))
        .map(|page| Finding::new(&page.path, 1, format!("`{CONTENTS}` does not list this page")))
        .collect()
}

fn broken(tree: &Tree, from: &str, target: &str) -> Option<String> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (path, heading) =
        target.split_once('#').map_or((target, None), |(path, heading)| (path, Some(heading)));
    let path = if path.is_empty() { Some(from.to_owned()) } else { resolve(from, path) };
    let Some(path) = path else {
        return Some(format!("link `{target}` points outside the project"));
    };
    if !(path.is_empty() || tree.file(&path).is_some() || tree.is_folder(&path)) {
        return Some(format!("the target of link `{target}` does not exist"));
    }
    let (page, heading) = (tree.file(&path)?, heading?);
    let known =
        !page.path.ends_with(".md") || headings(&page.text).iter().any(|known| known == heading);
    (!known).then(|| format!("link `{target}`: `{path}` does not have this heading"))
}

/// Resolves `path`, relative to the file `from`, to a path from the root. `None` if it leads above
/// the root.
fn resolve(from: &str, path: &str) -> Option<String> {
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in path.trim_end_matches('/').split('/') {
        match part {
            "." => {}
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Targets of `[text](target)` and `[name]: target` outside code, with their lines.
fn links(text: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    for (line, prose) in prose(text) {
        for after in prose.split("](").skip(1) {
            let target = after.split(')').next().unwrap_or_default();
            // A title may follow after a space.
            links.push((line, target.split_whitespace().next().unwrap_or_default().to_owned()));
        }
        if let Some((_, target)) = prose.strip_prefix('[').and_then(|rest| rest.split_once("]: ")) {
            links.push((line, target.trim().to_owned()));
        }
    }
    links
}

/// Anchors of a page's headings: lower case, spaces as `-`, without punctuation, repeated ones
/// numbered.
fn headings(text: &str) -> Vec<String> {
    let mut anchors: Vec<String> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let is_prose = fences(text).nth(index) == Some(false);
        let Some(title) = line.strip_prefix('#').filter(|_| is_prose) else { continue };
        let kept = title.trim_start_matches('#').trim().to_lowercase();
        let anchor: String = kept
            .chars()
            .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_' | ' '))
            .map(|c| if c == ' ' { '-' } else { c })
            .collect();
        let is_repeat = |known: &&String| {
            **known == anchor || known.strip_prefix(&format!("{anchor}-")).is_some_and(is_number)
        };
        let repeats = anchors.iter().filter(is_repeat).count();
        anchors.push(if repeats == 0 { anchor } else { format!("{anchor}-{repeats}") });
    }
    anchors
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

/// Lines outside fenced code blocks, without inline code.
fn prose(text: &str) -> Vec<(usize, String)> {
    let lines = text.lines().zip(fences(text)).enumerate();
    lines
        .filter(|(_, (_, fenced))| !fenced)
        .map(|(index, (line, _))| {
            (index + 1, line.split('`').step_by(2).collect::<Vec<_>>().join(" "))
        })
        .collect()
}

/// For each line, whether it belongs to a fenced code block.
fn fences(text: &str) -> impl Iterator<Item = bool> {
    let mut open = false;
    text.lines().map(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        open ^= is_fence;
        open || is_fence
    })
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(page: &str) -> Vec<String> {
        let files = [
            ("docs/page.md", page),
            ("docs/design/log.md", "# The log\n## Torn tails, and rot\n"),
            ("LICENSE", ""),
        ];
        lines(&check(&Tree::of(&files)))
    }

    #[test]
    fn valid_links_pass() {
        let page = "# Page\n[a](design/log.md) [b](../LICENSE \"title\") [c](./design/) [d](https://example.com/x) [e](#page)\n\
                    [f](design/log.md#torn-tails-and-rot) [g](..)\n[h]: design/log.md\n\
                    `[code](nowhere.md)`\n```text\n[fenced](nowhere.md)\n```\n";
        assert_eq!(findings(page), [] as [&str; 0]);
    }

    #[test]
    fn broken_links_are_found() {
        assert_eq!(
            findings(
                "[a](design/lot.md)\n\n[b](../../else.md) [c](#nothing)\n[d](design/log.md#torn)\n[e]: gone.md\n"
            ),
            [
                "docs/page.md:1: the target of link `design/lot.md` does not exist",
                "docs/page.md:3: link `../../else.md` points outside the project",
                "docs/page.md:3: link `#nothing`: `docs/page.md` does not have this heading",
                "docs/page.md:4: link `design/log.md#torn`: `docs/design/log.md` does not have this heading",
                "docs/page.md:5: the target of link `gone.md` does not exist",
            ]
        );
    }

    #[test]
    fn pages_missing_in_the_contents_are_found() {
        let files = [
            ("docs/SUMMARY.md", "[a](a.md)"),
            ("docs/a.md", ""),
            ("docs/b.md", ""),
            ("README.md", ""),
        ];
        assert_eq!(
            lines(&check(&Tree::of(&files))),
            ["docs/b.md:1: `docs/SUMMARY.md` does not list this page"]
        );
    }

    #[test]
    fn repeated_headings_are_numbered() {
        assert_eq!(
            headings("# A b\n## A b\n```\n# not one\n```\n## C: `d`!\n"),
            ["a-b", "a-b-1", "c-d"]
        );
    }
}
