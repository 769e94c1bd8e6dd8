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

#[test]
fn the_table_of_settings_is_current() {
    use swarmmq_admin::settings::{DECLARATIONS, Declaration, Revert};

    const HEAD: &str =
        "| setting | default | values | trial | meaning |\n| --- | --- | --- | --- | --- |\n";
    let row = |it: &Declaration| {
        let default = it.default_value().map_or("as created".to_owned(), |it| format!("`{it}`"));
        let trial = match it.revert {
            Revert::ByNode => "by node",
            Revert::ByEntry => "by entry",
            Revert::ByHand(_) | Revert::Deletes | Revert::Never => "no",
        };
        format!("| `{}` | {default} | {} | {trial} | {} |\n", it.name, (it.allowed)(), it.meaning)
    };
    let table: String = DECLARATIONS.iter().map(row).collect();
    let page = include_str!("../../../docs/reference/configuration.md");
    let (before, rest) = page.split_once(HEAD).unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    assert_current("docs/reference/configuration.md", &format!("{before}{HEAD}{table}\n{after}"));
}
