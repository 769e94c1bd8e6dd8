//! Principals, their rules and quotas, and the administration requests for them.
//!
//! A principal can do only what one of its rules allows. A rule has one verb and one address
//! prefix, and can name a group. See docs/decisions/0014-access.md.

use std::{collections::BTreeSet, fmt, time::Duration};

use bytes::Bytes;
use swarmmq_codec::{encoded_as, record, variants, wrappers};
use swarmmq_protocol::{
    id::{Address, GroupName, NameError, NodeId},
    key_pair::PublicKey,
    limits::PRINCIPALS_MAX,
    principal::PrincipalName,
    time::WallTime,
};

/// An action that a rule can allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    /// Publish to an address.
    Publish = 1,
    /// Receive messages from an address, with or without a lease.
    Consume = 2,
    /// Acknowledge, nack, extend and dead-letter received messages.
    Settle = 3,
    /// Create, change and remove addresses and groups. With `*`: also everything that concerns the
    /// whole cluster.
    Admin = 4,
    /// See status, routes, settings, addresses, groups and consumers. Changes and receives nothing.
    Observe = 5,
}

encoded_as!(Verb, u8, |verb| verb.to_u8(), Self::from_u8);

impl Verb {
    /// All verbs.
    pub const ALL: [Self; 5] =
        [Self::Publish, Self::Consume, Self::Settle, Self::Admin, Self::Observe];

    /// Number on the wire and on disk.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Verb for a number on the wire or on disk. `None`: unknown number.
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|verb| verb.to_u8() == number)
    }

    /// Name on the command line and in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Settle => "settle",
            Self::Admin => "admin",
            Self::Observe => "observe",
        }
    }

    /// Verb with this name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|verb| verb.text() == text)
    }
}

/// Addresses that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pattern {
    /// `*`: every address, and requests about the whole cluster.
    All,
    /// This address and all addresses below it. `shop` covers `shop` and `shop.orders` but not
    /// `shopping`.
    Under(Address),
}

encoded_as!(Pattern, String, |this| this.as_str().to_owned(), |text| Self::parse(&text).ok());

impl Pattern {
    /// Parses `*` or an address.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text == "*" { Ok(Self::All) } else { Address::parse(text).map(Self::Under) }
    }

    /// Whether the pattern applies to `address`.
    pub fn covers(&self, address: &str) -> bool {
        match self {
            Self::All => true,
            Self::Under(prefix) => address
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.')),
        }
    }

    /// The addresses that both patterns apply to, if there are any.
    pub fn intersection<'a>(&'a self, other: &'a Self) -> Option<&'a Self> {
        let within = |wide: &Self, narrow: &'a Self| wide.covers(narrow.as_str()).then_some(narrow);
        within(self, other).or_else(|| within(other, self))
    }

    /// The pattern as text. [`Pattern::parse`] reads it back.
    pub fn as_str(&self) -> &str {
        match self {
            Self::All => "*",
            Self::Under(prefix) => prefix.as_str(),
        }
    }
}

/// Allows one verb for the addresses of one pattern.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rule {
    /// Allowed action.
    pub verb: Verb,
    /// Addresses that it is allowed for.
    pub pattern: Pattern,
    /// The only group that it is allowed in, from data format 4 on. Other principals can use that
    /// group only by such a rule.
    pub group: Option<GroupName>,
}

// A build that knows no groups refuses the `@`, so it cannot take the rule for a wider one.
encoded_as!(Rule, (Verb, String), |rule| (rule.verb, rule.scope()), |(verb, scope)| {
    Self::parse(verb, &scope).ok()
});

impl Rule {
    /// The rule with `verb` for `scope`, which is `PREFIX` or `PREFIX@GROUP`.
    fn parse(verb: Verb, scope: &str) -> Result<Self, RuleError> {
        let (prefix, group) = match scope.split_once('@') {
            Some((prefix, group)) => (prefix, Some(group)),
            None => (scope, None),
        };
        let pattern = Pattern::parse(prefix).map_err(RuleError::Prefix)?;
        let group = group.map(GroupName::parse).transpose().map_err(RuleError::Group)?;
        if group.is_some() && !matches!(verb, Verb::Consume | Verb::Settle) {
            return Err(RuleError::VerbWithoutGroups);
        }
        if group.is_some() && matches!(&pattern, Pattern::Under(it) if it.is_dead_letter()) {
            return Err(RuleError::GroupOfDeadLetters);
        }
        Ok(Self { verb, pattern, group })
    }

    /// What follows the verb: `PREFIX` or `PREFIX@GROUP`.
    pub fn scope(&self) -> String {
        match &self.group {
            Some(group) => format!("{}@{group}", self.pattern.as_str()),
            None => self.pattern.as_str().to_owned(),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.verb.text(), self.scope())
    }
}

/// Reason why a text is not a valid rule. Nothing changed. Blame: caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The text does not have the form VERB:PREFIX.
    #[error("not of the form VERB:PREFIX")]
    Form,
    /// There is no verb with this name.
    #[error(
        "no verb {0:?}; there are publish, consume, settle, admin, observe, and use for the first three"
    )]
    Verb(String),
    /// The prefix is not a valid address.
    #[error("the prefix is neither * nor an address: {0}")]
    Prefix(NameError),
    /// What follows `@` is not a valid name of a group.
    #[error("what follows @ is no name of a group: {0}")]
    Group(NameError),
    /// The verb has nothing to do with groups.
    #[error("only use, consume and settle can name a group")]
    VerbWithoutGroups,
    /// It would look like a rule for the dead letters of that group.
    #[error(
        "a group of a dead-letter queue gets the letters of all groups; a rule for a group of the address covers its own"
    )]
    GroupOfDeadLetters,
}

/// Rules of one principal, at most [`RULES_MAX`](swarmmq_protocol::limits::RULES_MAX).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(pub BTreeSet<Rule>);

encoded_as!(Rules, Vec<Rule>, |this| this.0.iter().cloned().collect(), |rules| {
    Some(Self(rules.into_iter().collect()))
});

impl Rules {
    /// Adds the rules of `text`: `VERB:PREFIX` or `VERB:*`, with `@GROUP` for one group. The verb
    /// `use` stands for consume and settle, and without a group also for publish.
    pub fn add(&mut self, text: &str) -> Result<(), RuleError> {
        let (verb, scope) = text.split_once(':').ok_or(RuleError::Form)?;
        let verbs: &[Verb] = match verb {
            // What it published would reach all other groups.
            "use" if scope.contains('@') => &[Verb::Consume, Verb::Settle],
            "use" => &[Verb::Publish, Verb::Consume, Verb::Settle],
            _ => &[Verb::parse(verb).ok_or_else(|| RuleError::Verb(verb.to_owned()))?],
        };
        for verb in verbs {
            self.0.insert(Rule::parse(*verb, scope)?);
        }
        Ok(())
    }

    /// Whether `verb` is allowed for `address`, in any group. `None`: for the whole cluster, which
    /// only a rule with `*` allows.
    pub fn allows(&self, verb: Verb, address: Option<&str>) -> bool {
        self.0.iter().any(|rule| {
            rule.verb == verb
                && address
                    .map_or(rule.pattern == Pattern::All, |address| rule.pattern.covers(address))
        })
    }

    /// The patterns for which `verb` is allowed, without those that are below another.
    pub fn prefixes(&self, verb: Verb) -> Vec<Pattern> {
        let all = || self.0.iter().filter(|rule| rule.verb == verb).map(|rule| &rule.pattern);
        let is_widest = |it: &&Pattern| all().all(|wide| wide == *it || !wide.covers(it.as_str()));
        all().filter(is_widest).cloned().collect()
    }

    /// Whether any verb is allowed for `address`.
    pub fn touch(&self, address: &str) -> bool {
        Verb::ALL.into_iter().any(|verb| self.allows(verb, Some(address)))
    }

    /// Whether `verb` is allowed for any address.
    pub fn have(&self, verb: Verb) -> bool {
        self.0.iter().any(|rule| rule.verb == verb)
    }

    /// The groups that the rules for `address` name. If there are any, the principal has no others
    /// there.
    pub fn groups_at<'a>(&'a self, address: &'a str) -> impl Iterator<Item = &'a GroupName> {
        self.0
            .iter()
            .filter_map(|rule| rule.group.as_ref().filter(|_| rule.pattern.covers(address)))
    }

    /// Whether a rule for `address` names `group`.
    pub fn name_group(&self, address: &str, group: &GroupName) -> bool {
        self.groups_at(address).any(|named| named == group)
    }

    /// Whether a rule for `address` has `verb`, and names no other group than `group`.
    pub fn allow_in_group(&self, verb: Verb, address: &str, group: &GroupName) -> bool {
        let fits = |rule: &&Rule| rule.group.as_ref().is_none_or(|named| named == group);
        self.0.iter().filter(fits).any(|rule| rule.verb == verb && rule.pattern.covers(address))
    }
}

/// A resource with a limit per principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quota {
    /// Concurrent connections to one node.
    Connections = 1,
    /// Messages published per second at one node.
    Messages = 2,
    /// Sealed bytes published per second at one node.
    Bytes = 3,
    /// Sealed bytes published and not yet answered at one node.
    InFlight = 4,
    /// Addresses that the principal created. With a quota above zero, its first publish to or
    /// consume from an allowed address creates that address.
    Addresses = 5,
    /// Groups that the principal created. With a quota above zero, its first use of a group of an
    /// allowed address creates that group.
    Groups = 6,
    /// Producers with open sessions at one node, and producer names.
    Producers = 7,
    /// Sealed bytes of the principal's messages that the cluster stores, dead letters included.
    StoredBytes = 8,
}

encoded_as!(Quota, u8, |quota| quota.to_u8(), Self::from_u8);

impl Quota {
    /// All quotas.
    pub const ALL: [Self; 8] = [
        Self::Connections,
        Self::Messages,
        Self::Bytes,
        Self::InFlight,
        Self::Addresses,
        Self::Groups,
        Self::Producers,
        Self::StoredBytes,
    ];

    /// Number on the wire and on disk.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Quota for a number on the wire or on disk. `None`: unknown number.
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|quota| quota.to_u8() == number)
    }

    /// Name on the command line and in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Messages => "messages_per_second",
            Self::Bytes => "bytes_per_second",
            Self::InFlight => "in_flight_bytes",
            Self::Addresses => "addresses",
            Self::Groups => "groups",
            Self::Producers => "producers",
            Self::StoredBytes => "stored_bytes",
        }
    }

    /// Quota with this name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|quota| quota.text() == text)
    }
}

/// Quotas of one principal. They apply in addition to the general
/// [`limits`](swarmmq_protocol::limits).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quotas([u64; Quota::ALL.len()]);

encoded_as!(Quotas, Vec<(Quota, u64)>, |this| this.iter().collect(), |all| {
    let mut quotas = Self::default();
    all.into_iter().for_each(|(quota, value)| quotas.set(quota, value));
    Some(quotas)
});

impl Quotas {
    /// Value of a quota. 0: the principal has no quota of its own.
    pub fn of(&self, quota: Quota) -> u64 {
        self.0[usize::from(quota.to_u8()) - 1]
    }

    /// Sets a quota.
    pub fn set(&mut self, quota: Quota, value: u64) {
        self.0[usize::from(quota.to_u8()) - 1] = value;
    }

    /// All quotas that are not 0.
    pub fn iter(&self) -> impl Iterator<Item = (Quota, u64)> + '_ {
        Quota::ALL.into_iter().map(|quota| (quota, self.of(quota))).filter(|(_, value)| *value > 0)
    }
}

/// Quotas to change. Each occurs at most once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaChanges(pub Vec<(Quota, u64)>);

wrappers!(QuotaChanges);

variants! {
    /// Request about principals or join tokens. All of them need `admin:*`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum AccessRequest {
        /// Replaces the roster by one that was made from it. What a removed principal has created
        /// stays.
        SetRoster {
            /// An encoded [`Roster`](crate::roster::Roster).
            roster: Bytes,
            /// Time for which the keys that it replaces are still accepted.
            overlap: Duration,
            /// The quotas of the principals that it adds.
            quotas: Vec<(PrincipalName, QuotaChanges)> [max PRINCIPALS_MAX],
        } = 18,
        /// Returns the roster.
        GetRoster = 19,
        /// Changes quotas of a principal.
        Bound {
            /// Principal to change.
            name: PrincipalName,
            /// New values; 0 removes a quota.
            quotas: QuotaChanges [max Quota::ALL.len()],
        } = 20,
        /// Asks all nodes which clients seal with the keys of a roster.
        Confirmations {
            /// Version of that roster.
            version: u64,
        } = 21,
        /// Enables or disables a principal.
        Enable {
            /// Principal to change.
            name: PrincipalName,
            /// Whether it may connect.
            enabled: bool,
        } = 22,
        /// Lists all principals.
        List = 24,
        /// Registers a join token, which lets one more node join.
        JoinToken {
            /// SHA-256 of the token's secret. The cluster never sees the secret itself.
            hash: [u8; 32],
            /// Number of the only node that may use the token. `None`: any node.
            node: Option<NodeId>,
            /// Time until the token expires.
            expires: Duration,
        } = 23,
        /// Ends all join tokens that were not used.
        RevokeJoinTokens = 25,
        /// Asks the leaders of all shards where messages of each key epoch are stored.
        KeyUses = 150,
        /// Returns until when each previous key is accepted.
        Overlaps = 151,
        /// Stores an encoded [`Roster`](crate::roster::Roster) that follows the last stored one. It
        /// takes effect when the overlaps of the previous keys that it lacks have ended.
        ScheduleRoster(Bytes) = 152,
    }
}

impl AccessRequest {
    /// Whether it changes nothing.
    pub fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::GetRoster
                | Self::Confirmations { .. }
                | Self::List
                | Self::KeyUses
                | Self::Overlaps
        )
    }
}

record! {
    /// A principal as the cluster stores it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PrincipalInfo {
        /// Name of the principal.
        pub name: PrincipalName,
        /// Whether the principal may connect.
        pub enabled: bool,
        /// Its public key.
        pub key: PublicKey,
        /// Time until which the previous key is accepted.
        pub previous_until: Option<WallTime>,
        /// Whether it must also show a TLS certificate with its name.
        pub needs_certificate: bool,
        /// Actions that it may perform.
        pub rules: Rules,
        /// Limits of the principal.
        pub quotas: Quotas,
        /// Number of addresses, groups and producer names that it created.
        pub made: [u32; 3],
        /// What counts against its quota `stored-bytes`, as the leaders have last reported it.
        pub stored_bytes: u64,
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_codec::Field;

    use super::*;

    fn rules(texts: &[&str]) -> Rules {
        let mut rules = Rules::default();
        texts.iter().for_each(|text| rules.add(text).unwrap());
        rules
    }

    #[test]
    fn a_rule_allows_its_verb_below_its_prefix_and_nothing_else() {
        let addresses =
            ["shop", "shop.orders", "shop.orders.dlq", "shopping", "shop-2", "other.shop", "sho"];
        for verb in Verb::ALL {
            let rules = rules(&[&format!("{}:shop", verb.text())]);
            for requested in Verb::ALL {
                for (at, address) in addresses.iter().enumerate() {
                    let expected = requested == verb && at < 3;
                    assert_eq!(
                        rules.allows(requested, Some(address)),
                        expected,
                        "{requested:?} {address}"
                    );
                }
                assert!(!rules.allows(requested, None), "a prefix says nothing of the cluster");
            }
        }
    }

    #[test]
    fn a_star_allows_its_verb_for_every_address_and_the_cluster() {
        for verb in Verb::ALL {
            let rules = rules(&[&format!("{}:*", verb.text())]);
            for requested in Verb::ALL {
                assert_eq!(rules.allows(requested, Some("any.thing")), requested == verb);
                assert_eq!(rules.allows(requested, None), requested == verb);
            }
        }
    }

    #[test]
    fn without_a_rule_nothing_is_allowed() {
        let none = Rules::default();
        for verb in Verb::ALL {
            assert!(!none.allows(verb, Some("a")) && !none.allows(verb, None) && !none.have(verb));
        }
        assert!(!none.touch("a"));
    }

    #[test]
    fn use_means_publish_consume_and_settle_but_not_admin() {
        let all = rules(&["use:shop.orders"]);
        let texts: Vec<String> = all.0.iter().map(Rule::to_string).collect();
        assert_eq!(texts, ["publish:shop.orders", "consume:shop.orders", "settle:shop.orders"]);
        assert!(all.touch("shop.orders") && !all.touch("shop"));
    }

    #[test]
    fn use_of_a_group_receives_in_that_group_and_sends_nothing() {
        let all = rules(&["use:shop@analytics"]);
        let texts: Vec<String> = all.0.iter().map(Rule::to_string).collect();
        assert_eq!(texts, ["consume:shop@analytics", "settle:shop@analytics"]);
        let settles = |address, group| {
            all.allow_in_group(Verb::Settle, address, &GroupName::parse(group).unwrap())
        };
        assert!(settles("shop.orders", "analytics"));
        assert!(!settles("shop.orders", "billing") && !settles("shopping", "analytics"));
    }

    #[test]
    fn a_group_follows_the_prefix_in_the_bytes_of_a_rule() {
        let read = |bytes: &'static [u8]| Rule::from_bytes(bytes.into()).map(|it| it.to_string());
        assert_eq!(read(b"\x02\x01a").unwrap(), "consume:a");
        assert_eq!(read(b"\x02\x03a@g").unwrap(), "consume:a@g");
        assert!(read(b"\x04\x03a@g").is_err() && read(b"\x02\x02a@").is_err());
        let all = rules(&["use:*@g", "use:a"]);
        assert_eq!(Rules::from_bytes(all.to_bytes()).unwrap(), all);
    }

    #[test]
    fn invalid_rules_are_refused_with_the_reason() {
        let mut rules = Rules::default();
        assert_eq!(rules.add("publish"), Err(RuleError::Form));
        assert_eq!(rules.add("send:a"), Err(RuleError::Verb("send".into())));
        assert_eq!(rules.add("publish:a.*"), Err(RuleError::Prefix(NameError::Character('*'))));
        assert_eq!(rules.add("publish:"), Err(RuleError::Prefix(NameError::EmptySegment)));
        for text in ["publish:a@g", "admin:a@g", "observe:*@g"] {
            assert_eq!(rules.add(text), Err(RuleError::VerbWithoutGroups));
        }
        assert_eq!(rules.add("use:a.dlq@g"), Err(RuleError::GroupOfDeadLetters));
        for text in ["use:a@", "use:a@g..h", "use:a@*", "use:a@g@h", "use:a@_g"] {
            assert!(matches!(rules.add(text), Err(RuleError::Group(_))), "{text}");
        }
        assert_eq!(rules, Rules::default());
    }

    #[test]
    fn names_of_the_built_in_principal_are_reserved() {
        assert_eq!(
            PrincipalName::parse(swarmmq_protocol::principal::ROOT),
            Err(NameError::Reserved)
        );
        assert_eq!(PrincipalName::parse("till-7").unwrap().as_str(), "till-7");
        assert!(PrincipalName::parse("a.b").is_err());
    }

    #[test]
    fn quotas_are_found_by_their_names() {
        let mut quotas = Quotas::default();
        for (at, quota) in Quota::ALL.into_iter().enumerate() {
            assert_eq!(Quota::parse(quota.text()), Some(quota));
            quotas.set(quota, at as u64);
        }
        assert_eq!(quotas.iter().count(), 7, "0 is no bound");
        assert_eq!(quotas.of(Quota::Producers), 6);
    }
}
