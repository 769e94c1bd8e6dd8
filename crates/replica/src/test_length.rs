//! How many cases tests try: a selection, unless `SWARMMQ_TEST_LENGTH` is 10 or more.

/// Spreads a selection over many cases: every `step`th of them. A prime number meets every kind of
/// case where they repeat.
#[expect(clippy::disallowed_methods, reason = "only tests read their environment")]
pub fn selected<T>(cases: Vec<T>, step: usize) -> impl Iterator<Item = T> {
    let text = std::env::var("SWARMMQ_TEST_LENGTH");
    let length: u64 = text.map_or(1, |text| text.parse().expect("SWARMMQ_TEST_LENGTH is a number"));
    cases.into_iter().step_by(if length >= 10 { 1 } else { step })
}
