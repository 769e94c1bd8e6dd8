//! Tests with real processes: nodes on loopback and the commands that people type.
//!
//! They are one program, because linking each file on its own took longer than most of its tests.
//! `cluster` starts and ends the nodes, and `machine` limits how many run at once. `nodes` gives
//! each of them its own directory, and `load` checks messages. `chaos_run` measures the tests of
//! `cargo x chaos`. Without a filter, `cargo test` runs only the tests in `selection.txt`.

#![allow(clippy::too_many_lines, reason = "a test tells a whole story")]

mod access;
mod accidents;
mod attack_clients;
mod attack_network;
mod attacker;
mod backup;
mod bad_input;
mod bench;
mod buckets;
mod canary;
mod chaos_disks;
mod chaos_processes;
mod chaos_run;
mod clocks;
mod cluster;
mod console;
mod crash_loop;
mod daily_tools;
mod demo;
mod dev_sqs;
mod disk;
mod dump;
mod five_nodes;
mod following;
mod greed;
mod groups;
mod healing;
mod history;
mod io_threads;
mod job_commands;
mod job_operations;
mod joining;
mod key_scheme;
mod keys;
mod library;
mod load;
mod machine;
mod metrics;
mod names;
mod nodes;
mod one_node;
mod operating;
mod partition;
mod peek;
mod pipeline;
mod placement;
mod positions;
mod power_cut;
mod prepared;
mod random_apply;
mod random_sqs;
mod random_use;
mod rejoining;
mod relay;
mod released;
mod reloading;
mod routes;
mod schedules;
mod scheduling;
mod selection;
mod settings;
mod shards;
mod shares;
mod soak;
mod spans;
mod sqs_rules;
mod teams;
mod tls;
mod upgrading;
mod workers;
