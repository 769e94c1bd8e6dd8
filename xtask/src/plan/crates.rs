//! Finds the crates that a change affects, from the dependencies within the workspace.

use std::{collections::BTreeSet, path::Path};

use serde_json::Value;

use crate::{lab::net::call, root, step};

/// Beginnings of the paths that count for the build of every crate.
const BUILD_PATHS: &[&str] = &[".cargo/", "Cargo.lock", "Cargo.toml", "rust-toolchain.toml"];

/// The crates of the workspace.
pub(super) struct Workspace(Vec<Crate>);

struct Crate {
    name: String,
    /// From the root, with a slash at its end.
    folder: String,
    dependencies: Vec<String>,
    /// Only its own tests see these, and the crates that depend on it do not.
    dev_dependencies: Vec<String>,
}

impl Workspace {
    /// Asks cargo.
    pub(super) fn read() -> Result<Self, String> {
        let mut cargo = step::cargo_command();
        cargo.args(["metadata", "--no-deps", "--format-version", "1"]).current_dir(root());
        let metadata = serde_json::from_str(&call(&mut cargo)?).map_err(|error| error.to_string());
        Self::from_metadata(&metadata?).ok_or_else(|| "cannot read `cargo metadata`".to_owned())
    }

    fn from_metadata(metadata: &Value) -> Option<Self> {
        let root = metadata["workspace_root"].as_str()?;
        let mut crates = Vec::new();
        for package in metadata["packages"].as_array()? {
            let manifest = Path::new(package["manifest_path"].as_str()?).strip_prefix(root).ok()?;
            let mut member = Crate {
                name: package["name"].as_str()?.to_owned(),
                folder: format!("{}/", manifest.parent()?.display()),
                dependencies: Vec::new(),
                dev_dependencies: Vec::new(),
            };
            for dependency in package["dependencies"].as_array()? {
                let name = dependency["name"].as_str()?.to_owned();
                if dependency["kind"] == "dev" {
                    member.dev_dependencies.push(name);
                } else {
                    member.dependencies.push(name);
                }
            }
            crates.push(member);
        }
        Some(Self(crates))
    }

    /// Whether `file` is in one of the crates.
    pub(super) fn has(&self, file: &str) -> bool {
        self.0.iter().any(|member| file.starts_with(&member.folder))
    }

    /// The crates whose tests are built from one of `files`.
    pub(super) fn affected_by(&self, files: &[String]) -> BTreeSet<String> {
        let has_changed = |path: &str| files.iter().any(|file| file.starts_with(path));
        let has_build_changed = BUILD_PATHS.iter().any(|path| has_changed(path));
        let mut rebuilt = self.names(|member| has_build_changed || has_changed(&member.folder));
        loop {
            let dependants = self.names(|member| uses_any(&member.dependencies, &rebuilt));
            if dependants.is_subset(&rebuilt) {
                break;
            }
            rebuilt.extend(dependants);
        }
        &rebuilt | &self.names(|member| uses_any(&member.dev_dependencies, &rebuilt))
    }

    fn names(&self, is_wanted: impl Fn(&Crate) -> bool) -> BTreeSet<String> {
        self.0.iter().filter(|member| is_wanted(member)).map(|member| member.name.clone()).collect()
    }
}

fn uses_any(dependencies: &[String], crates: &BTreeSet<String>) -> bool {
    dependencies.iter().any(|name| crates.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_all_dependants_but_ends_at_a_dev_dependency() {
        let workspace = Workspace::read().unwrap();
        let affected = workspace.affected_by(&["crates/overlay/src/lib.rs".to_owned()]);
        let is_affected = |name: &str| affected.contains(&format!("swarmmq-{name}"));

        // The client uses the engine in its tests, and the front end for SQS uses the client.
        assert!(["overlay", "engine", "server", "cli", "client"].into_iter().all(is_affected));
        assert!(!["protocol", "queues", "sqs"].into_iter().any(is_affected));
    }
}
