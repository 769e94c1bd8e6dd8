//! Rounds the sizes that nodes report to each other.

/// `bytes` cut to its six highest bits, so that not every write changes a report.
pub(super) fn roughly(bytes: u64) -> u64 {
    let cut = bytes.checked_ilog2().unwrap_or(0).saturating_sub(5);
    bytes >> cut << cut
}
