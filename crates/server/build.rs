//! Names the build: the version and the commit, so that operators can tell two builds apart.

use std::{path::Path, process::Command};

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=SWARMMQ_COMMIT");
    let version = env!("CARGO_PKG_VERSION");
    // Packages are built from an archive without a repository.
    let commit =
        std::env::var("SWARMMQ_COMMIT").ok().or_else(|| git(&["rev-parse", "--short=9", "HEAD"]));
    // It changes with every commit. A missing file would cause a build every time.
    if let Some(log) =
        git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists())
    {
        println!("cargo::rerun-if-changed={log}");
    }
    match commit.filter(|commit| !commit.is_empty()) {
        Some(commit) => println!("cargo::rustc-env=SWARMMQ_VERSION={version}+{commit}"),
        None => println!("cargo::rustc-env=SWARMMQ_VERSION={version}"),
    }
}
