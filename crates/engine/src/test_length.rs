//! How much is tried by tests that measure or go through many cases: a selection, unless
//! `SWARMMQ_TEST_LENGTH` says more.

/// How many times as much as usual is measured; 10 tries every case of the tests that go through
/// many.
#[expect(clippy::disallowed_methods, reason = "only tests read their environment")]
pub(crate) fn length() -> u64 {
    match std::env::var("SWARMMQ_TEST_LENGTH") {
        Ok(text) => text.parse().expect("SWARMMQ_TEST_LENGTH is a number"),
        Err(_) => 1,
    }
}

/// Spreads a selection over many cases: every `step`th of them, all at length 10. A prime number
/// meets every kind of case where they repeat.
pub(crate) fn selected<T>(cases: Vec<T>, step: usize) -> impl Iterator<Item = T> {
    cases.into_iter().step_by(if length() >= 10 { 1 } else { step })
}
