//! Checks the dependencies between crates by reading the manifests. The first table in
//! ARCHITECTURE.md lists the same dependencies.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Tree};

/// Allowed and forbidden dependencies of one crate.
struct Row {
    folder: &'static str,
    /// Crates of this project that it may depend on, also in tests.
    ours: &'static [&'static str],
    /// External crates that it must never depend on, neither directly nor through another crate of
    /// this project.
    never: &'static [&'static str],
}

const ROWS: &[Row] = &[
    Row {
        folder: "protocol",
        ours: &[],
        never: &[
            "axum",
            "getrandom",
            "mio",
            "rand",
            "rustix",
            "serde",
            "serde_json",
            "signal-hook",
            "tokio",
            "toml",
            "tracing",
        ],
    },
    Row { folder: "seal", ours: &["protocol"], never: &["axum", "mio", "tokio", "tracing"] },
    Row {
        folder: "engine",
        ours: &["protocol"],
        never: &[
            "axum",
            "getrandom",
            "mio",
            "rand",
            "rustix",
            "serde",
            "serde_json",
            "signal-hook",
            "tokio",
            "toml",
            "tracing",
            "tracing-subscriber",
        ],
    },
    Row {
        folder: "tls",
        ours: &["protocol"],
        never: &["axum", "mio", "serde", "tokio", "tracing"],
    },
    Row { folder: "server", ours: &["engine", "protocol", "tls"], never: &[] },
    Row { folder: "client", ours: &["protocol", "seal", "tls"], never: &["raft"] },
    Row { folder: "testing", ours: &["client", "engine", "protocol"], never: &[] },
    Row { folder: "backup", ours: &["client", "engine", "protocol", "tls"], never: &[] },
    Row {
        folder: "cli",
        ours: &["backup", "client", "measure", "model", "protocol", "seal", "server", "tls"],
        never: &[],
    },
    Row {
        folder: "sim",
        ours: &["engine", "model", "protocol", "seal"],
        never: &[
            "axum",
            "getrandom",
            "mio",
            "rand",
            "rustix",
            "signal-hook",
            "tempfile",
            "tokio",
            "tracing",
        ],
    },
    Row { folder: "fuzz", ours: &["engine", "protocol", "seal"], never: &["mio", "tokio"] },
    Row { folder: "model", ours: &[], never: &[] },
    Row { folder: "measure", ours: &[], never: &[] },
    Row { folder: "bench", ours: &["client", "measure"], never: &["raft"] },
    // It is built before every `cargo x`, also when the product does not compile.
    Row { folder: "xtask", ours: &["measure"], never: &["clap", "tokio"] },
];

/// Crates of this project that a crate may use only in its tests. The client's tests run on the
/// engine, which an application's build must not contain. They name `client` to select features.
const ONLY_IN_TESTS: &[(&str, &str)] = &[("client", "client"), ("client", "testing")];

/// The dependencies in the manifest of one crate.
#[derive(Debug, Default)]
struct Manifest {
    /// Dependencies and build dependencies, with their line.
    product: BTreeMap<String, usize>,
    /// Dependencies of tests only, with their line.
    tests: BTreeMap<String, usize>,
}

/// Reports every dependency that the table does not allow.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let real_names =
        tree.file("Cargo.toml").map(|root| workspace_renames(&root.text)).unwrap_or_default();
    let mut manifests = BTreeMap::new();
    for file in tree.with_suffix("/Cargo.toml") {
        if file.path.matches('/').count() == if file.path.starts_with("crates/") { 2 } else { 1 }
            && let Some(folder) = file.crate_name()
        {
            manifests
                .insert(folder.to_owned(), (file.path.clone(), manifest(&file.text, &real_names)));
        }
    }
    for (folder, (path, manifest)) in &manifests {
        let Some(row) = ROWS.iter().find(|row| row.folder == folder) else {
            let what =
                format!("add crate `{folder}` to the table in `xtask/src/tidy/dependencies.rs`");
            findings.push(Finding::new(path, 0, what));
            continue;
        };
        direct(row, path, manifest, &mut findings);
        reached(row, path, &manifests, &mut findings);
    }
    findings.extend(tree.file("Cargo.lock").and_then(|lock| provider_of_rustls(&lock.text)));
    findings
}

/// Reports a `rustls` feature that selects a cryptographic provider, because it would affect every
/// program that uses our client library.
///
/// `rustls` selects its default provider by the features of the whole program, and panics if there
/// are two. In the lock file, `rustls` depends on a cryptographic library only if some crate
/// enables such a feature.
fn provider_of_rustls(lock: &str) -> Option<Finding> {
    let package =
        lock.split("[[package]]").find(|package| package.contains("\nname = \"rustls\"\n"))?;
    let library =
        ["ring", "aws-lc-rs"].into_iter().find(|name| package.contains(&format!("\"{name}\"")))?;
    let what = format!(
        "a feature of `rustls` selects `{library}`, which breaks programs with another provider; \
         `tls` passes its own (docs/decisions/0022-one-cryptographic-library.md)"
    );
    Some(Finding::new("Cargo.lock", 0, what))
}

/// Checks the dependencies in the crate's own manifest.
fn direct(row: &Row, path: &str, manifest: &Manifest, findings: &mut Vec<Finding>) {
    for (name, line) in &manifest.product {
        if let Some(ours) = ours(name)
            && !row.ours.contains(&ours)
        {
            findings.push(Finding::new(
                path,
                *line,
                format!("`{}` must not depend on `{ours}`", row.folder),
            ));
        }
    }
    for (name, line) in &manifest.tests {
        let allowed = ours(name).map_or(!row.never.contains(&name.as_str()), |ours| {
            row.ours.contains(&ours) || ONLY_IN_TESTS.contains(&(row.folder, ours))
        });
        if !allowed {
            let what = format!("`{}` must not depend on `{name}`, not even in tests", row.folder);
            findings.push(Finding::new(path, *line, what));
        }
    }
}

/// Checks indirect dependencies through other crates of this project against the crate's own row.
fn reached(
    row: &Row,
    path: &str,
    manifests: &BTreeMap<String, (String, Manifest)>,
    findings: &mut Vec<Finding>,
) {
    let mut seen = BTreeSet::from([row.folder.to_owned()]);
    let mut chains = vec![vec![row.folder.to_owned()]];
    while let Some(chain) = chains.pop() {
        let last = chain.last().expect("a chain begins with the crate itself");
        let Some((_, manifest)) = manifests.get(last) else { continue };
        for (name, line) in &manifest.product {
            // Only a direct dependency has a line in the crate's own manifest.
            let line = if chain.len() == 1 { *line } else { 0 };
            match ours(name) {
                Some(ours) => {
                    if chain.len() > 1 && !may_reach(row, ours) {
                        let what = format!(
                            "`{}` depends on `{ours}` via {}",
                            row.folder,
                            chain.join(" -> ")
                        );
                        findings.push(Finding::new(path, line, what));
                    }
                    if seen.insert(ours.to_owned()) {
                        chains.push(chain.iter().cloned().chain([ours.to_owned()]).collect());
                    }
                }
                None if row.never.contains(&name.as_str()) => {
                    let what = format!(
                        "`{}` must not depend on `{name}`, but does via {}",
                        row.folder,
                        chain.join(" -> ")
                    );
                    findings.push(Finding::new(path, line, what));
                }
                None => {}
            }
        }
    }
}

/// Whether a row allows `folder`, directly or through the rows of allowed crates.
fn may_reach(row: &Row, folder: &str) -> bool {
    let rows = || ROWS.iter().filter(|other| row.ours.contains(&other.folder));
    row.ours.contains(&folder) || rows().any(|other| may_reach(other, folder))
}

/// Directory name of a package of this project.
fn ours(package: &str) -> Option<&str> {
    package.strip_prefix("swarmmq-")
}

/// Dependencies that the workspace renames: the new name, and the real package.
fn workspace_renames(text: &str) -> BTreeMap<String, String> {
    let entries = dependency_lines(text).filter(|entry| entry.section.starts_with("workspace."));
    entries.filter_map(|entry| Some((entry.name, renamed(entry.value)?))).collect()
}

fn manifest(text: &str, real_names: &BTreeMap<String, String>) -> Manifest {
    let mut manifest = Manifest::default();
    for entry in dependency_lines(text) {
        let behind = renamed(entry.value).or_else(|| real_names.get(&entry.name).cloned());
        let package = behind.unwrap_or(entry.name);
        let side = if entry.section.ends_with("dev-dependencies") {
            &mut manifest.tests
        } else {
            &mut manifest.product
        };
        side.entry(package).or_insert(entry.line);
    }
    manifest
}

struct Entry<'a> {
    line: usize,
    section: &'a str,
    name: String,
    value: &'a str,
}

/// Every dependency of a manifest: `name = ...`, `name.workspace = true` and `[dependencies.name]`.
fn dependency_lines(text: &str) -> impl Iterator<Item = Entry<'_>> {
    let mut section = "";
    text.lines().enumerate().filter_map(move |(index, line)| {
        let line = line.trim();
        let is_dependencies = |section: &str| section.ends_with("dependencies");
        if let Some(header) = line.strip_prefix('[') {
            section = header.split(']').next().unwrap_or_default();
            // For `[dependencies.name]` the header itself is the dependency.
            let (outer, name) = section.rsplit_once('.')?;
            let value = "";
            return is_dependencies(outer).then(|| Entry {
                line: index + 1,
                section: outer,
                name: unquoted(name),
                value,
            });
        }
        if !is_dependencies(section) || line.starts_with('#') {
            return None;
        }
        let (key, value) = line.split_once('=')?;
        let name = unquoted(key.trim().split('.').next().unwrap_or_default());
        Some(Entry { line: index + 1, section, name, value })
    })
}

/// The `package = "..."` of an inline table.
fn renamed(value: &str) -> Option<String> {
    let (_, after) = value.split_once("package")?;
    after.trim_start().strip_prefix('=')?.split('"').nth(1).map(ToOwned::to_owned)
}

fn unquoted(name: &str) -> String {
    name.trim().trim_matches('"').to_owned()
}

#[cfg(test)]
mod tests {
    use super::{super::lines, *};

    fn findings(files: &[(&str, &str)]) -> Vec<String> {
        lines(&check(&Tree::of(files)))
    }

    #[test]
    fn documented_dependencies_pass() {
        let files = [
            (
                "crates/protocol/Cargo.toml",
                "[dependencies]\nbytes = \"1\"\n[dev-dependencies]\nproptest.workspace = true\n",
            ),
            (
                "crates/engine/Cargo.toml",
                "[dependencies]\nswarmmq-protocol.workspace = true\nraft.workspace = true\n",
            ),
            (
                "crates/server/Cargo.toml",
                "[dependencies]\nswarmmq-engine.workspace = true\n[dev-dependencies]\ntempfile.workspace = true\n",
            ),
            (
                "crates/client/Cargo.toml",
                "[dependencies]\nswarmmq-seal.workspace = true\ntokio.workspace = true\n",
            ),
            ("xtask/Cargo.toml", "[dependencies]\n"),
        ];
        assert_eq!(findings(&files), [] as [&str; 0]);
    }

    #[test]
    fn the_client_may_use_the_test_cluster_only_in_tests() {
        let with = |section: &str| {
            let manifest = format!("[{section}]\nswarmmq-testing.workspace = true\n");
            findings(&[("crates/client/Cargo.toml", &manifest)])
        };
        assert_eq!(with("dev-dependencies"), [] as [&str; 0]);
        assert_eq!(
            with("dependencies"),
            ["crates/client/Cargo.toml:2: `client` must not depend on `testing`"]
        );
    }

    #[test]
    fn a_server_that_depends_on_seal_is_found() {
        let files = [(
            "crates/server/Cargo.toml",
            "[package]\n[dependencies]\nswarmmq-seal.workspace = true\n",
        )];
        assert_eq!(
            findings(&files),
            ["crates/server/Cargo.toml:3: `server` must not depend on `seal`"]
        );
    }

    #[test]
    fn a_server_that_depends_on_seal_indirectly_is_found_twice() {
        let files = [
            ("crates/server/Cargo.toml", "[dependencies]\nswarmmq-engine.workspace = true\n"),
            ("crates/engine/Cargo.toml", "[dependencies]\nswarmmq-seal.workspace = true\n"),
            ("crates/seal/Cargo.toml", ""),
        ];
        assert_eq!(
            findings(&files),
            [
                "crates/engine/Cargo.toml:2: `engine` must not depend on `seal`",
                "crates/server/Cargo.toml: `server` depends on `seal` via server -> engine",
            ]
        );
    }

    #[test]
    fn a_pure_crate_that_depends_on_a_runtime_is_found() {
        let files = [
            ("crates/protocol/Cargo.toml", "[target.'cfg(unix)'.dependencies]\ntokio = \"1\"\n"),
            ("crates/engine/Cargo.toml", "[dependencies.swarmmq-protocol]\nworkspace = true\n"),
        ];
        assert_eq!(
            findings(&files),
            [
                "crates/engine/Cargo.toml: `engine` must not depend on `tokio`, but does via engine -> protocol",
                "crates/protocol/Cargo.toml:2: `protocol` must not depend on `tokio`, but does via protocol",
            ]
        );
    }

    #[test]
    fn a_renamed_dependency_is_still_found() {
        let renamed = [(
            "crates/engine/Cargo.toml",
            "[dependencies]\nclockwork = { version = \"1\", package = \"tokio\" }\n",
        )];
        assert_eq!(findings(&renamed).len(), 1);
        let in_workspace = [
            (
                "Cargo.toml",
                "[workspace.dependencies]\nclockwork = { version = \"1\", package = \"tokio\" }\n",
            ),
            ("crates/engine/Cargo.toml", "[dependencies]\nclockwork.workspace = true\n"),
        ];
        assert_eq!(findings(&in_workspace).len(), 1);
    }

    #[test]
    fn a_rustls_feature_that_selects_a_provider_is_found() {
        let lock = |library: &str| {
            format!(
                "[[package]]\nname = \"ring\"\n\n[[package]]\nname = \"rustls\"\nversion = \"0.23.1\"\n\
                 dependencies = [\n \"{library}\",\n]\n\n[[package]]\nname = \"rustls-webpki\"\n\
                 dependencies = [\n \"ring\",\n]\n"
            )
        };
        assert_eq!(findings(&[("Cargo.lock", &lock("subtle"))]), [] as [&str; 0]);
        for library in ["ring", "aws-lc-rs"] {
            assert_eq!(findings(&[("Cargo.lock", &lock(library))]).len(), 1, "{library}");
        }
    }

    #[test]
    fn test_dependencies_follow_the_same_rules() {
        let files =
            [("crates/client/Cargo.toml", "[dev-dependencies]\nswarmmq-server.workspace = true\n")];
        let expected = "crates/client/Cargo.toml:2: `client` must not depend on `swarmmq-server`, not even in tests";
        assert_eq!(findings(&files), [expected]);
    }

    #[test]
    fn a_fuzzer_that_depends_on_the_server_is_found() {
        let files = [("fuzz/Cargo.toml", "[dependencies]\nswarmmq-server.workspace = true\n")];
        assert_eq!(findings(&files), ["fuzz/Cargo.toml:2: `fuzz` must not depend on `server`"]);
    }

    #[test]
    fn undocumented_crates_and_tools_with_large_dependencies_are_found() {
        let files = [
            ("crates/extra/Cargo.toml", ""),
            ("xtask/Cargo.toml", "[dependencies]\nclap = \"4\"\n"),
        ];
        assert_eq!(
            findings(&files),
            [
                "crates/extra/Cargo.toml: add crate `extra` to the table in `xtask/src/tidy/dependencies.rs`",
                "xtask/Cargo.toml:2: `xtask` must not depend on `clap`, but does via xtask",
            ]
        );
    }
}
