//! The settings that an address has set itself, as opposed to those that it inherits.
//!
//! A value that differs from the default of its address is evidently its own. From data format 4
//! on, the catalog also records which settings were given, so that one which equals the value of a
//! wildcard does not follow that wildcard.

use swarmmq_codec::record;
use swarmmq_protocol::id::Address;

/// The settings of an address, as options and files name them. The position of each is its bit in
/// [`SettingNames`], so the order never changes.
pub const SETTING_NAMES: [&str; 12] = [
    "min-age",
    "attempts",
    "lease",
    "backlog-bytes",
    "dedup-window",
    "delay",
    "max-age",
    "expired",
    "backoff",
    "backoff-max",
    "expire-after",
    "message-bytes",
];

record! {
    /// A set of [`SETTING_NAMES`]. A bit without a name belongs to a later release.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct SettingNames {
        bits: u32,
    }
}

impl SettingNames {
    /// Every setting.
    pub const ALL: Self = Self { bits: (1 << SETTING_NAMES.len()) - 1 };

    /// The set of those `names` that name a setting.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let position = |name| SETTING_NAMES.iter().position(|known| *known == name);
        let positions = names.into_iter().filter_map(position);
        Self { bits: positions.fold(0, |bits, position| bits | (1 << position)) }
    }

    /// Whether it has no setting.
    pub fn is_empty(self) -> bool {
        self.bits == 0
    }

    /// Whether it has the setting with this name.
    pub fn contains(self, name: &str) -> bool {
        !self.intersection(Self::of([name])).is_empty()
    }

    /// Its names, in the order of [`SETTING_NAMES`].
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        SETTING_NAMES.into_iter().filter(move |name| self.contains(name))
    }

    /// The settings that are in either set.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { bits: self.bits | other.bits }
    }

    /// The settings that are in both sets.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self { bits: self.bits & other.bits }
    }

    /// Its settings that are not in `other`.
    #[must_use]
    pub fn difference(self, other: Self) -> Self {
        Self { bits: self.bits & !other.bits }
    }
}

record! {
    /// Changes which settings an address has set itself. It changes no value.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct OwnSettingsChange {
        /// Neither a wildcard nor a dead-letter queue.
        pub address: Address,
        /// They become its own.
        pub own: SettingNames,
        /// They are no longer its own, unless `own` has them too.
        pub inherited: SettingNames,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_only_the_settings_that_were_named() {
        let set = SettingNames::of(["lease", "colour", "min-age"]);

        assert_eq!(Vec::from_iter(set.names()), ["min-age", "lease"]);
        assert!(!set.contains("colour"));
        assert_eq!(SettingNames::of(SETTING_NAMES), SettingNames::ALL);
    }
}
