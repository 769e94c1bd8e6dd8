//! A count for the history that a replica keeps beside its state.

/// Messages since the count was last taken. It is local: all are equal, and snapshots have none.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct Tally(pub u64);

impl PartialEq for Tally {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
