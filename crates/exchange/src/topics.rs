//! The patterns of a topic exchange, as a tree of their words.
//!
//! Source: AMQP 0-9-1, 3.1.3.3. `*` stands for one word, and `#` for none or more.

use std::collections::{BTreeMap, BTreeSet};

/// Patterns with their values.
#[derive(Debug)]
pub(crate) struct Topics<T> {
    /// The root is the first.
    nodes: Vec<Node<T>>,
}

#[derive(Debug)]
struct Node<T> {
    children: BTreeMap<String, usize>,
    /// Its word is `#`, so it can take further words.
    repeats: bool,
    /// Those of the patterns that end here.
    values: Vec<T>,
}

impl<T> Node<T> {
    fn new(repeats: bool) -> Self {
        Self { children: BTreeMap::new(), repeats, values: Vec::new() }
    }
}

impl<T> Default for Topics<T> {
    fn default() -> Self {
        Self { nodes: vec![Node::new(false)] }
    }
}

impl<T> Topics<T> {
    pub(crate) fn insert(&mut self, pattern: &str, value: T) {
        let mut at = 0;
        for word in words(pattern) {
            let new = self.nodes.len();
            at = *self.nodes[at].children.entry(word.to_owned()).or_insert(new);
            if at == new {
                self.nodes.push(Node::new(word == "#"));
            }
        }
        self.nodes[at].values.push(value);
    }

    /// The values of all patterns that match. Cost: O(words × patterns that match so far).
    pub(crate) fn matching(&self, routing_key: &str) -> impl Iterator<Item = &T> {
        let mut reached = BTreeSet::new();
        self.enter(0, &mut reached);
        for word in words(routing_key) {
            for at in std::mem::take(&mut reached) {
                let node = &self.nodes[at];
                let children = [word, "*"].map(|word| node.children.get(word).copied());
                for next in children.into_iter().flatten().chain(node.repeats.then_some(at)) {
                    self.enter(next, &mut reached);
                }
            }
        }
        reached.into_iter().flat_map(|at| &self.nodes[at].values)
    }

    /// Adds a node, and each `#` behind it, which needs no word.
    fn enter(&self, node: usize, reached: &mut BTreeSet<usize>) {
        let next = |at: &usize| self.nodes[*at].children.get("#").copied();
        reached.extend(std::iter::successors(Some(node), next));
    }
}

/// An empty key has no word, but `.` has two empty ones.
fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').filter(move |_| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    /// The rule of the specification, word for word.
    fn matches(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern.split_first(), key.split_first()) {
            (None, _) => key.is_empty(),
            (Some((&"#", rest)), _) => (0..=key.len()).any(|taken| matches(rest, &key[taken..])),
            (Some(_), None) => false,
            (Some((word, rest)), Some((first, later))) => {
                (*word == "*" || word == first) && matches(rest, later)
            }
        }
    }

    fn dotted(of: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(of), 0..5).prop_map(|words| words.join("."))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_tree_finds_exactly_the_patterns_that_match(
            patterns in prop::collection::vec(dotted(&["a", "b", "", "*", "#"]), 0..12),
            key in dotted(&["a", "b", "", "*", "#"]),
        ) {
            let mut topics = Topics::default();
            patterns.iter().for_each(|pattern| topics.insert(pattern, pattern));
            let key_words = Vec::from_iter(words(&key));
            let is_expected = |pattern: &&String| matches(&Vec::from_iter(words(pattern)), &key_words);

            let found = BTreeSet::from_iter(topics.matching(&key).copied());

            prop_assert_eq!(found, BTreeSet::from_iter(patterns.iter().filter(is_expected)));
        }
    }

    #[test]
    fn many_hashes_in_a_pattern_cost_no_exponential_time() {
        let mut topics = Topics::default();
        topics.insert(&format!("{}b", "#.a.".repeat(60)), ());
        assert_eq!(topics.matching(&["a"; 127].join(".")).count(), 0);
    }
}
