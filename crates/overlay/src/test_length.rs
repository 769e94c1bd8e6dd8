//! How long tests measure: briefly, unless `SWARMMQ_TEST_LENGTH` says more.

/// How many times as much as usual is measured.
#[expect(clippy::disallowed_methods, reason = "only tests read their environment")]
pub fn length() -> u64 {
    let text = std::env::var("SWARMMQ_TEST_LENGTH");
    text.map_or(1, |text| text.parse().expect("SWARMMQ_TEST_LENGTH is a number"))
}
