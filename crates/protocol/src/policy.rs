//! Routing policies for choosing between paths or shards.

use std::fmt;

use crate::{id::ProducerId, split_mix::mix};

/// Strategy for choosing between several suitable paths or shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Policy {
    /// Chooses by a hash of the message's number. Uses direct links only, and leadership does not
    /// move. This is the baseline for comparisons: no measurement has any effect.
    StaticHash,
    /// Takes turns. Uses direct links only, and leadership does not move.
    RoundRobin,
    /// Takes turns among those that are about as good as the best one.
    #[default]
    LeastCost,
    /// Draws two at random and takes the better one, by response time and queue length.
    ///
    /// Source: "The power of two choices in randomized load balancing", Mitzenmacher, 2001.
    P2cEwma,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 4] = [Self::StaticHash, Self::RoundRobin, Self::LeastCost, Self::P2cEwma];

    /// Name on the command line and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::StaticHash => "static-hash",
            Self::RoundRobin => "round-robin",
            Self::LeastCost => "least-cost",
            Self::P2cEwma => "p2c-ewma",
        }
    }

    /// Policy with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.name() == name)
    }

    /// Number on the wire.
    pub fn number(self) -> u8 {
        match self {
            Self::StaticHash => 1,
            Self::RoundRobin => 2,
            Self::LeastCost => 3,
            Self::P2cEwma => 4,
        }
    }

    /// Policy for a number on the wire. `None`: a policy of a later version.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.number() == number)
    }

    /// Whether measurements affect the choice.
    pub fn is_adaptive(self) -> bool {
        matches!(self, Self::LeastCost | Self::P2cEwma)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A share of the producer sessions that uses another policy, for a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cohort {
    /// Policy of these sessions.
    pub policy: Policy,
    /// Size of the share in thousandths, at most 1,000.
    pub permille: u16,
}

/// Routing policy of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Policy of all sessions outside the cohort.
    pub policy: Policy,
    /// Sessions with another policy, for a comparison.
    pub cohort: Option<Cohort>,
}

impl Routing {
    /// Policy for one producer session. It does not change while the cohort stays the same.
    pub fn of_flow(&self, producer: ProducerId) -> Policy {
        match self.cohort {
            Some(cohort)
                if mix((producer.0 >> 64) as u64 ^ producer.0 as u64) % 1000
                    < u64::from(cohort.permille) =>
            {
                cohort.policy
            }
            _ => self.policy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cohort_has_about_the_configured_size_and_sessions_stay_in_it() {
        let cohort = Some(Cohort { policy: Policy::StaticHash, permille: 100 });
        let routing = Routing { policy: Policy::LeastCost, cohort };
        let policies: Vec<Policy> =
            (1..=10_000).map(|n| routing.of_flow(ProducerId(u128::MAX / 10_007 * n))).collect();
        let of_cohort = policies.iter().filter(|policy| **policy == Policy::StaticHash).count();
        assert!((900..1100).contains(&of_cohort), "{of_cohort}");
        assert_eq!(routing.of_flow(ProducerId(77)), routing.of_flow(ProducerId(77)));
        let cohort = Some(Cohort { policy: Policy::RoundRobin, permille: 1000 });
        assert_eq!(Routing { cohort, ..routing }.of_flow(ProducerId(5)), Policy::RoundRobin);
        assert_eq!(Routing { cohort: None, ..routing }.of_flow(ProducerId(5)), Policy::LeastCost);
    }
}
