//! Random files for `apply`, over random addresses, groups and backlogs.
//!
//! * P8: after exit code 0 the cluster has what the file says, and a second plan is empty.
//! * P8: a file is refused before its first change, unless a step needs `--discard`.
//! * P8: after `--prune` the tables have no other groups, and `--check --prune` finds no drift.
//! * P9: no group loses a message, and a new one gets all that were stored.

use std::{collections::BTreeMap, fs};

use serde_json::{Value, json};
use swarmmq_protocol::split_mix;

use crate::{
    cluster::{Dev, last},
    scheduling::run,
};

const ADDRESSES: [&str; 3] = ["a", "b.c", "b.d"];
const TABLES: [&str; 6] = ["a", "b.c", "b.d", "a.dlq", "b.>", ">"];
const GROUPS: [&str; 2] = ["g", "h"];

/// The addresses of one seed.
struct Space<'a> {
    dev: &'a Dev,
    seed: u64,
    state: u64,
    /// All commands and files so far, for the message of a failure.
    story: String,
}

impl Space<'_> {
    fn one_in(&mut self, count: u64) -> bool {
        split_mix::next(&mut self.state).is_multiple_of(count)
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[split_mix::next(&mut self.state) as usize % all.len()]
    }

    fn name(&self, table: &str) -> String {
        format!("s{}.{table}", self.seed)
    }

    /// The last line of a command that may be refused.
    fn attempt(&self, line: &str) -> Value {
        last(&self.dev.run(&line.split(' ').chain(["--json"]).collect::<Vec<_>>()))
    }

    fn change_by_hand(&mut self) {
        let [address, table] = [self.pick(&ADDRESSES), self.pick(&TABLES)].map(|it| self.name(it));
        let group = self.pick(&GROUPS);
        let line = match self.pick(&[0, 0, 0, 0, 1, 1, 2, 3, 4]) {
            0 => format!("send {address} body"),
            1 => format!("group create {table} {group}"),
            2 => format!("group create {table} {group} --expire-after 1h"),
            3 => format!("group rm {table} {group} --yes"),
            _ => format!("address create {address} --order none"),
        };
        self.story += &format!("{line}: {}\n", self.attempt(&line)["error"]["code"]);
    }

    fn file(&mut self) -> BTreeMap<String, Value> {
        let tables: Vec<&str> = TABLES.into_iter().filter(|_| self.one_in(2)).collect();
        tables.into_iter().map(|table| (self.name(table), self.table(table))).collect()
    }

    fn table(&mut self, name: &str) -> Value {
        let (mut table, is_wildcard) = (json!({"groups": {}}), name.ends_with('>'));
        if !is_wildcard && self.one_in(2) {
            table["attempts"] = self.pick(&[3, 10]).into();
        }
        for name in GROUPS {
            let mut group = json!({});
            for (one_in, key, value) in [
                (6, "from", json!("end")),
                (12, "expire-after", json!("1h")),
                if is_wildcard { (4, "future-only", json!(true)) } else { (4, "rate", json!(5)) },
            ] {
                if self.one_in(one_in) {
                    group[key] = value;
                }
            }
            if self.one_in(2) {
                table["groups"][name] = group;
            }
        }
        table
    }

    /// `address info` of each table, or its error.
    fn inspect(&self) -> BTreeMap<String, Value> {
        let info = |name: String| (name.clone(), self.attempt(&format!("address info {name}")));
        TABLES.map(|table| info(self.name(table))).into()
    }

    /// Applies a random file, and returns whether it was accepted.
    fn apply(&mut self) -> bool {
        let (file, before) = (self.file(), self.inspect());
        let text = json!({ "addresses": file }).to_string();
        fs::write(self.dev.path("file.json"), &text).unwrap();
        let (error, after) = (self.attempt("apply file.json")["error"].take(), self.inspect());
        self.story += &format!("apply {text}: {error}\n");
        for (address, info) in &before {
            let (had, has) = (backlogs(info), backlogs(&after[address]));
            assert!(had.iter().all(|(group, count)| has[group] == *count), "{}", self.story);
            assert!(stored(&after[address]) >= stored(info), "{}", self.story);
            let may_differ = error.is_null() || error.to_string().contains("--discard");
            assert!(may_differ || had == has && error["outcome"] == "failed", "{}", self.story);
        }
        if !error.is_null() {
            return false;
        }
        assert_eq!(run(self.dev, "apply file.json --dry-run")["plan"], json!([]), "{}", self.story);
        for (address, table) in &file {
            let (had, has) = (backlogs(&before[address]), backlogs(&after[address]));
            for (name, group) in table["groups"].as_object().unwrap() {
                let new = if group["from"] == "end" { 0 } else { stored(&before[address]) };
                assert_eq!(has.get(name), had.get(name).or(Some(&new)), "{}", self.story);
            }
        }
        if self.one_in(2) && !file.is_empty() {
            self.prune(&file);
        }
        true
    }

    fn prune(&mut self, file: &BTreeMap<String, Value>) {
        self.story += "apply --prune\n";
        run(self.dev, "apply file.json --prune --yes");
        run(self.dev, "apply file.json --prune --check");
        let after = self.inspect();
        for (address, table) in file {
            let is_named = |group: &String| {
                let mut tables = file.iter().filter(|it| it.0 == address || it.0.ends_with('>'));
                tables.any(|(_, table)| table["groups"].get(group).is_some())
            };
            let has = backlogs(&after[address]);
            let mut named = table["groups"].as_object().unwrap().keys();
            assert!(named.all(|it| has.contains_key(it)), "{}", self.story);
            assert!(has.keys().all(is_named), "{}", self.story);
        }
    }
}

fn stored(info: &Value) -> u64 {
    let shards = info["shards"].as_array().into_iter().flatten();
    shards.map(|shard| shard["messages"].as_u64().unwrap()).sum()
}

fn backlogs(info: &Value) -> BTreeMap<String, u64> {
    let backlog = |it: &Value| {
        (it["name"].as_str().unwrap().to_owned(), it["lag_messages"].as_u64().unwrap())
    };
    info["groups"].as_array().into_iter().flatten().map(backlog).collect()
}

/// `APPLY_SEEDS` asks for a longer search.
#[test]
#[ignore = "long"]
fn random_files_are_applied_whole_and_cost_no_message() {
    let seeds = std::env::var("APPLY_SEEDS").map_or(10, |text| text.parse().unwrap());
    let (dev, mut accepted) = (Dev::up(), 0);
    for seed in 0..seeds {
        let mut space = Space { dev: &dev, seed, state: seed, story: String::new() };
        for _ in 0..2 {
            (0..4).for_each(|_| space.change_by_hand());
            accepted += u64::from(space.apply());
        }
    }
    assert!(accepted >= seeds / 2, "only {accepted} files were accepted");
}
