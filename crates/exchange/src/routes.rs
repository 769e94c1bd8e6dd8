//! Finds the queues of a message, by all exchanges and bindings of a virtual host.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_client::Address;

use crate::{
    definition::{Binding, Definition, Exchange, ExchangeKind, Table, Value},
    topics::Topics,
};

/// The exchanges that exist, with their bindings, and the queues that publishers know of.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    exchanges: BTreeMap<String, Bound>,
    /// Name and address of each queue that is not exclusive.
    pub(crate) shared_queues: Vec<(String, Address)>,
    /// The exchanges that have ended with their last binding, and are still stored.
    pub(crate) ended: Vec<Exchange>,
}

#[derive(Debug)]
struct Bound {
    exchange: Exchange,
    matcher: Matcher,
    /// The queues with any binding.
    queues: BTreeSet<Address>,
}

#[derive(Debug)]
enum Matcher {
    Direct(BTreeMap<String, Vec<Address>>),
    Fanout,
    Topic(Topics<Address>),
    Headers(Vec<(Table, Address)>),
}

impl Routes {
    /// Cost: O(bindings).
    pub(crate) fn of<'a>(all: impl Iterator<Item = (&'a Address, &'a Definition)>) -> Self {
        let mut exchanges = Vec::from_iter(Exchange::predeclared());
        let mut queues = Vec::new();
        for (address, definition) in all {
            match definition {
                Definition::Exchange(exchange) => exchanges.push(exchange.clone()),
                Definition::Queue(queue) => queues.push((address, queue)),
            }
        }
        let mut by_id =
            BTreeMap::from_iter(exchanges.into_iter().map(|it| (it.id, Bound::new(it))));
        let mut shared_queues = Vec::new();
        for (address, queue) in queues {
            for binding in &queue.bindings {
                // Otherwise its exchange was deleted.
                if let Some(bound) = by_id.get_mut(&binding.exchange) {
                    bound.add(binding, address);
                }
            }
            if queue.owner.is_none() {
                shared_queues.push((queue.name.clone(), address.clone()));
            }
        }
        let exists = |bound: &Bound| !bound.queues.is_empty() || !bound.exchange.needs_a_binding();
        let (existing, ended): (Vec<_>, Vec<_>) = by_id.into_values().partition(exists);
        let named = existing.into_iter().map(|bound| (bound.exchange.name.clone(), bound));
        let ended = ended.into_iter().map(|bound| bound.exchange).collect();
        Self { exchanges: named.collect(), shared_queues, ended }
    }

    /// The queues with any binding to `exchange`. `None`: there is no such exchange.
    pub(crate) fn bound_to(&self, exchange: &str) -> Option<&BTreeSet<Address>> {
        self.exchanges.get(exchange).map(|bound| &bound.queues)
    }

    /// The exchange with this id, if it exists.
    pub(crate) fn exchange(&self, id: u64) -> Option<&Exchange> {
        self.exchanges.values().map(|bound| &bound.exchange).find(|exchange| exchange.id == id)
    }

    /// The queues that get a message, each once. `None`: there is no such exchange.
    pub(crate) fn route(
        &self,
        exchange: &str,
        routing_key: &str,
        headers: &Table,
    ) -> Option<BTreeSet<Address>> {
        let alternate =
            |bound: &&Bound| self.exchanges.get(bound.exchange.options.alternate.as_ref()?);
        let first = self.exchanges.get(exchange)?;
        // Alternate exchanges can form a circle.
        let tried = std::iter::successors(Some(first), alternate).take(self.exchanges.len());
        let mut results = tried.map(|bound| bound.matching(routing_key, headers));
        Some(results.find(|queues| !queues.is_empty()).unwrap_or_default())
    }
}

impl Bound {
    fn new(exchange: Exchange) -> Self {
        let matcher = match exchange.options.kind {
            ExchangeKind::Direct => Matcher::Direct(BTreeMap::new()),
            ExchangeKind::Fanout => Matcher::Fanout,
            ExchangeKind::Topic => Matcher::Topic(Topics::default()),
            ExchangeKind::Headers => Matcher::Headers(Vec::new()),
        };
        Self { exchange, matcher, queues: BTreeSet::new() }
    }

    fn add(&mut self, binding: &Binding, queue: &Address) {
        self.queues.insert(queue.clone());
        let queue = queue.clone();
        match &mut self.matcher {
            Matcher::Direct(keys) => {
                keys.entry(binding.routing_key.clone()).or_default().push(queue)
            }
            Matcher::Fanout => {}
            Matcher::Topic(topics) => topics.insert(&binding.routing_key, queue),
            Matcher::Headers(all) => all.push((binding.arguments.clone(), queue)),
        }
    }

    fn matching(&self, routing_key: &str, headers: &Table) -> BTreeSet<Address> {
        match &self.matcher {
            Matcher::Direct(keys) => keys.get(routing_key).into_iter().flatten().cloned().collect(),
            Matcher::Fanout => self.queues.clone(),
            Matcher::Topic(topics) => topics.matching(routing_key).cloned().collect(),
            Matcher::Headers(all) => {
                let matching = all.iter().filter(|(wanted, _)| headers_match(wanted, headers));
                matching.map(|(_, queue)| queue.clone()).collect()
            }
        }
    }
}

/// The values of the argument `x-match`.
pub(crate) const HEADER_MODES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];

/// Source: AMQP 0-9-1, 3.1.3.4. Arguments that begin with `x-` count only in a mode `-with-x`.
fn headers_match(wanted: &Table, headers: &Table) -> bool {
    let mode = match wanted.get("x-match") {
        Some(Value::Text(mode)) => mode.as_str(),
        _ => "all",
    };
    let counts =
        |name: &str| name != "x-match" && (mode.ends_with("-x") || !name.starts_with("x-"));
    let mut results = wanted.iter().filter(|(name, _)| counts(name)).map(|(name, value)| {
        headers.get(name).is_some_and(|given| given == value || *value == Value::Void)
    });
    if mode.starts_with("any") { results.any(|it| it) } else { results.all(|it| it) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(pairs: &[(&str, &str)]) -> Table {
        pairs.iter().map(|(name, text)| (name.to_string(), Value::Text(text.to_string()))).collect()
    }

    #[test]
    fn headers_match_all_or_any_and_without_those_that_begin_with_x() {
        let headers = table(&[("a", "1"), ("b", "2")]);
        let cases: [(&[(&str, &str)], bool); 7] = [
            (&[], true),
            (&[("x-match", "any")], false),
            (&[("a", "1"), ("b", "2")], true),
            (&[("a", "1"), ("b", "3")], false),
            (&[("x-match", "any"), ("a", "0"), ("b", "2")], true),
            (&[("a", "1"), ("x-own", "1")], true),
            (&[("x-match", "all-with-x"), ("a", "1"), ("x-own", "1")], false),
        ];
        for (wanted, expected) in cases {
            assert_eq!(headers_match(&table(wanted), &headers), expected, "{wanted:?}");
        }
    }
}
