//! For tests that keep generated files current.

use std::{fs, path::Path};

/// Fails unless the file has this content. With `SWARMMQ_GENERATE=1` it is written instead.
pub(crate) fn assert_current(path: &str, content: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    if std::env::var_os("SWARMMQ_GENERATE").is_some() {
        fs::write(&file, content).unwrap();
    }
    let is_current = fs::read_to_string(file).is_ok_and(|found| found == content);
    assert!(
        is_current,
        "{path} is outdated: run `SWARMMQ_GENERATE=1 cargo test --workspace --lib current`"
    );
}
