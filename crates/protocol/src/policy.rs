//! Routing policies for choosing between paths or shards.

use std::fmt;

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
