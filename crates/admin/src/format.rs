//! The data format: one number for the versions of everything that nodes write to their disks and
//! to each other.
//!
//! A cluster writes one format. Each build reads its own and all earlier ones from [`FIRST`] on, so
//! nodes can be upgraded one by one, and go back. When none has to go back any more, an operator
//! raises the cluster's format (`swarmmq upgrade finalize`).
//!
//! Each log entry and each snapshot begins with its format, so all replicas of a shard change to
//! the next one at the same index. docs/decisions/0031-formats.md says how to add to a format.

use swarmmq_codec::record;

/// The first format that a release reads. Formats 1 and 2 were those of release 0.1.0.
pub const FIRST: u8 = 3;

/// The format after [`FIRST`]. No release has it yet, so every new event belongs to it.
pub const FOURTH: u8 = 4;

/// The way forward for the formats before [`FIRST`].
const MOVE: &str = "docs/guides/move-from-0.1.md takes its messages into a new cluster";

/// Says that something is in a `format` which this build does not read, after its name.
pub fn unreadable(format: u8) -> String {
    let Formats { oldest, newest } = Formats::THIS_BUILD;
    if format < FIRST {
        format!(
            "is from release 0.1.0 (data format {format}), which no later release reads; {MOVE}"
        )
    } else {
        format!("has data format {format}, and this build reads {oldest} to {newest}")
    }
}

record! {
    /// The formats that a build reads.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Formats {
        /// Oldest format that it reads.
        pub oldest: u8,
        /// Newest format, which the build writes as soon as the cluster has it.
        pub newest: u8,
    }
    check |formats| (1..=formats.newest).contains(&formats.oldest);
}

impl Formats {
    /// Formats of this build.
    pub const THIS_BUILD: Self = Self { oldest: FIRST, newest: FOURTH };

    /// Whether the build can be a member of a cluster that writes `format`.
    pub fn include(self, format: u8) -> bool {
        (self.oldest..=self.newest).contains(&format)
    }

    /// Why a build with these formats cannot be a member of a cluster that writes `format`, with
    /// the next step.
    pub fn refusal(self, format: u8) -> String {
        let next = if self.newest < format {
            "install a newer release"
        } else {
            "install the release in between first"
        };
        format!(
            "the cluster writes data format {format}, and this build reads {} to {}: {next}",
            self.oldest, self.newest
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_reads_every_released_format_and_no_later_one() {
        let formats = Formats { oldest: 2, newest: 3 };
        assert_eq!([1, 2, 3, 4].map(|format| formats.include(format)), [false, true, true, false]);
        assert!(formats.refusal(4).ends_with("install a newer release"));
        assert!(formats.refusal(1).ends_with("install the release in between first"));
        let this = Formats::THIS_BUILD;
        assert!(this.include(FIRST) && this.include(FOURTH) && !this.include(FOURTH + 1));
    }
}
