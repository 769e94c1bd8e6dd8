//! The one rule by which principals share a table or a budget: a principal gets more only while it
//! holds less than is still free.
//!
//! So one principal can take half of what the others leave, and a newcomer always finds capacity
//! beside it. Root has no share: it may use everything.
//!
//! Source: "Dynamic queue length thresholds for shared-memory packet switches", Choudhury and
//! Hahne, 1998, with a factor of 1.

/// How much of a table or budget is in use, in any unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Size of the whole.
    pub max: u64,
    /// What all principals use together.
    pub used: u64,
    /// The part of `used` that belongs to the principal that asks. `None`: root.
    pub own: Option<u64>,
}

impl Share {
    /// Whether the one who asks may take more.
    pub fn has_capacity(self) -> bool {
        self.own.unwrap_or(0) < self.max.saturating_sub(self.used)
    }

    /// How much more the one who asks can take.
    pub fn left(self) -> u64 {
        let free = self.max.saturating_sub(self.used);
        self.own.map_or(free, |own| free.saturating_sub(own) / 2)
    }

    /// The share of a principal that may hold `reserve`, also if the others have left less.
    pub fn at_least(self, reserve: u64) -> Self {
        let used_max = self.own.map_or(u64::MAX, |_| self.max.saturating_sub(reserve));
        Self { used: self.used.min(used_max), ..self }
    }

    /// The share of what is not refused at the limit: it may exceed that by an eighth of the whole.
    pub fn overdraft(self) -> Self {
        Self { max: self.max.saturating_add(self.max / 8), ..self }
    }

    /// The share after the one who asks has taken `more`, and all principals together `all_more`.
    pub fn plus(self, more: u64, all_more: u64) -> Self {
        let own = self.own.map(|own| own.saturating_add(more));
        Self { max: self.max, used: self.used.saturating_add(all_more), own }
    }

    /// Whether it has used three quarters of what it can get, which deserves a warning.
    pub fn is_nearly_used(self) -> bool {
        let (held, max) = match self.own {
            Some(own) => (own, self.max.saturating_sub(self.used.saturating_sub(own)) / 2),
            None => (self.used, self.max),
        };
        held > 0 && held >= max - max / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a principal gets that takes all it can, beside `others`.
    fn greedy(others: u64) -> u64 {
        (0..)
            .find(|own| !Share { max: 1000, used: others + own, own: Some(*own) }.has_capacity())
            .unwrap()
    }

    #[test]
    fn a_principal_gets_half_of_what_the_others_leave_and_root_gets_all() {
        assert_eq!([0, 500, 750, 999, 1000, 2000].map(greedy), [500, 250, 125, 1, 0, 0]);
        let root = |used| Share { max: 1000, used, own: None }.has_capacity();
        assert_eq!([999, 1000].map(root), [true, false]);
    }

    #[test]
    fn the_warning_comes_before_the_refusal() {
        let alone = |own| Share { max: 1000, used: own, own: Some(own) };
        assert_eq!([374, 375].map(|own| alone(own).is_nearly_used()), [false, true]);
        assert!(alone(375).has_capacity());
        let all = |used| Share { max: 1000, used, own: None }.is_nearly_used();
        assert_eq!([749, 750].map(all), [false, true]);
    }
}
