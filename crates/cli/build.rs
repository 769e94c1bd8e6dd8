//! Lets ten tests of this package run at once, however many processors the machine has.
//!
//! The tests with real nodes mostly wait, and `tests/real_nodes/machine.rs` limits their nodes. By
//! default there is one test for each processor, and one that waits for room counts too. Cargo has
//! no setting for a single package, but passes these variables to its tests. `--test-threads` wins.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=RUST_TEST_THREADS=10");
}
