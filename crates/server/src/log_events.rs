//! Meaning of each event in the log, and what to do. Makes the reference page from this table and
//! from the calls in the source, and fails for a call without a known name.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use crate::{generated::assert_current, logging::RECORDED};

const EVENTS: &[(&str, &str, &str)] = &[
    ("accept_failed", "New connections wait", "Raise the limit of open files"),
    (
        "admin_listener_failed",
        "Probes, metrics and the dashboard do not respond",
        "Restart the node",
    ),
    (
        "admin_port_closed",
        "The admin port listens beyond loopback without a token, so only the probes respond",
        "Set [`listen.metrics_token_file`](configuration.md#nodetoml)",
    ),
    (
        "audit_write_failed",
        "Lines of `audit.log` are lost; the history has them",
        "Check space and permissions of the data directory",
    ),
    (
        "certificate_reload_failed",
        "The previous certificate stays",
        "[Correct the files](../operate/certificates.md)",
    ),
    ("certificate_reloaded", "New connections use the new certificate", ""),
    ("client_connected", "A client connected", ""),
    ("client_disconnected", "The connection of a client ended", ""),
    (
        "client_too_slow",
        "Unread output and unfinished frames of clients fill their memory",
        "Check the clients of that principal",
    ),
    ("cluster_created", "All initial nodes had empty disks", ""),
    ("cluster_found", "A seed has answered", ""),
    (
        "config_reload_failed",
        "`node.toml` has a mistake; the previous values stay",
        "Correct the file",
    ),
    ("config_reloaded", "Changes of `node.toml` apply", ""),
    (
        "digest",
        "Hash of a replica's state. Replicas have the same one at the same index. Only with `digests=trace`, which makes a node with a backlog slow",
        "",
    ),
    (
        "direct_writes_failed",
        "The log uses the page cache, which costs more processor time",
        "Check the kernel's log",
    ),
    ("direct_writes_unsupported", "The log uses the page cache", ""),
    (
        "disk_full",
        "The log uses its last reserved segment",
        "[Free space](../operate/full-disk.md)",
    ),
    (
        "disk_replaced",
        "The node starts empty and copies its replicas",
        "[Examine the old log](../operate/damaged-disks.md#a-lost-or-corrupt-log)",
    ),
    (
        "event_loop_hung",
        "The event loop made no progress for 30 s, or for 10 s after a signal to stop; the node exits",
        "Check that the machine is not swapping and that the log output is read; otherwise report a bug",
    ),
    ("file_limit", "How many clients the limit of open files allows", ""),
    ("file_limit_not_raised", "Fewer clients can connect", "Set `LimitNOFILE` in the unit"),
    ("gossip_receive_failed", "Datagrams of other nodes are lost", "Check `listen.gossip`"),
    ("joining", "The node looks for its cluster", ""),
    ("journal_sync_failed", "A power cut may cost recent events on this disk", "Check the disk"),
    ("keyring_exposed", "Other users can read the keyring", "`chmod 600`"),
    ("keyring_reload_failed", "The previous keys stay", "Correct the file"),
    ("keyring_reloaded", "Changed keys apply", ""),
    (
        "known_keys_failed",
        "The node may refuse its keyring at a start, after all keys were rotated",
        "Check the data directory",
    ),
    (
        "known_peers_failed",
        "After a loss of its log, the node finds the cluster only by its seeds",
        "Check the data directory",
    ),
    ("listening", "The node has started", ""),
    ("log_clean", "The log was read without a finding", ""),
    (
        "log_corrupt",
        "The node cannot use its log, and waits for another member",
        "[Damaged disks](../operate/damaged-disks.md)",
    ),
    (
        "log_damaged",
        "Synced records fail their checksums; other replicas repair them",
        "[Check the disk](../operate/damaged-disks.md)",
    ),
    ("log_filter_invalid", "The level `info` applies", "Correct `SWARMMQ_LOG`"),
    (
        "log_paused",
        "Space, memory or files ran out; the node resumes by itself",
        "Free what the message names",
    ),
    ("log_read_failed", "The message is fetched from another replica", "Check the disk"),
    (
        "log_stopped",
        "A write or sync failed; the node exits, so that it is restarted",
        "[A disk error](../operate/damaged-disks.md#a-disk-error)",
    ),
    (
        "log_torn",
        "The last write was cut, or old bytes follow it; none of it was acknowledged",
        "Unless the node was stopped in order, find out why it ended",
    ),
    ("logging_foreign", "An embedding program controls the log", ""),
    ("page_cache_kept", "The kernel keeps pages of the log", ""),
    ("peer_address_invalid", "A member cannot be dialled", "Correct its `advertise.peer`"),
    ("peer_connected", "A link is up", ""),
    (
        "peer_connection_closed",
        "This node gave a connection up",
        "If it repeats, [check the link](../operate/routes.md)",
    ),
    ("peer_connection_duplicate", "Both nodes dialled at once", ""),
    ("peer_connection_lost", "A connection broke; routes avoid it", ""),
    ("peer_disconnected", "No link with that node is left; `gone`: its process ended", ""),
    (
        "peer_refused",
        "The nodes do not accept each other",
        "[Do what the message says](../operate/troubleshooting.md#log-messages-about-other-nodes)",
    ),
    (
        "peer_rejected",
        "Something at the peer port is no member",
        "Find its source in `swarmmq events --kind refused`",
    ),
    (
        "peer_unreachable",
        "Dialling failed, and is repeated",
        "If it lasts, check that node and the network",
    ),
    (
        "problem_reported",
        "A problem of this node began; an error if it is critical",
        "`swarmmq status` says what to do",
    ),
    ("problem_solved", "It has ended", ""),
    (
        "process_suspended",
        "The process did not run for 15 s or more",
        "[A node was paused](../operate/troubleshooting.md#a-node-was-paused)",
    ),
    ("readiness_changed", "`/readyz` answers differently", ""),
    ("reload_requested", "SIGHUP arrived", ""),
    ("seed_skipped", "A seed is this node", ""),
    ("seeds_silent", "The node cannot join yet", "Check `cluster.seeds` and the network"),
    (
        "socket_failed",
        "The kernel refused a call for one connection",
        "If it repeats, check memory and open files",
    ),
    (
        "span_export_failed",
        "Spans are dropped until the collector takes them again",
        "Check `tracing.endpoint`",
    ),
    (
        "spare_segment_failed",
        "The next segment may be created while messages wait",
        "If it repeats, check free space",
    ),
    ("stop_requested", "The node transfers its shards and stops", ""),
    (
        "stop_waits",
        "Shards still need this node, which was asked to stop",
        "Bring the other nodes back",
    ),
    ("stopped", "The process ends", ""),
    ("stopped_while_joining", "A signal ended the search", ""),
    ("systemd_notify_failed", "systemd may restart the node", "Check `NotifyAccess` in the unit"),
    ("thread_failed", "A thread of the node has ended", "Restart the node, and report it as a bug"),
    ("tls_failed", "A handshake failed", "Follow `hint`"),
    (
        "wake_failed",
        "A thread could not wake the event loop",
        "Restart the node, and report it as a bug",
    ),
];

const HEAD: &str = "# Log events

A node logs to standard error, one line for each event. The field `event` is its stable name; the
wording may change. `SWARMMQ_LOG_FORMAT=json` prints objects, with the name in `fields.event`.

This page is generated from `crates/server/src/log_events.rs`.

| event | level | fields | meaning | what to do |
| --- | --- | --- | --- | --- |
";

fn sources(directory: &Path) -> String {
    let read = |path: std::path::PathBuf| {
        if path.is_dir() { sources(&path) } else { fs::read_to_string(path).unwrap() }
    };
    fs::read_dir(directory).unwrap().map(|entry| read(entry.unwrap().path())).collect()
}

/// The names of the fields in the arguments of a call, up to its message.
fn fields(arguments: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let parts = arguments.split(move |c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    });
    let named = parts.map(str::trim).take_while(|part| !part.starts_with('"'));
    named.filter_map(|part| part.trim_start_matches(['%', '?']).split(' ').next())
}

#[test]
fn every_call_has_a_known_name_and_the_page_is_current() {
    let source = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let mut calls: BTreeMap<&str, [BTreeSet<&str>; 2]> = BTreeMap::new();
    for level in ["error", "warn", "info", "debug", "trace"] {
        // Those of `RECORDED` have a variable as their name.
        for call in source
            .split(&format!("tracing::{level}!("))
            .skip(1)
            .map(str::trim_start)
            .filter(|call| !call.starts_with("event,"))
        {
            let call = call.trim_start_matches("target: \"digests\",").trim_start();
            let named = call.strip_prefix("event = \"").and_then(|rest| rest.split_once("\","));
            let (name, rest) =
                named.unwrap_or_else(|| panic!("no `event` in: {:?}", call.lines().next()));
            let [levels, names] = calls.entry(name).or_default();
            levels.insert(level);
            names.extend(fields(rest));
        }
    }
    assert_eq!(Vec::from_iter(calls.keys()), Vec::from_iter(EVENTS.iter().map(|(name, ..)| name)));
    let mut page = HEAD.to_owned();
    for (name, meaning, action) in EVENTS {
        assert!(
            !action.is_empty() || calls[name][0].is_disjoint(&["error", "warn"].into()),
            "{name} needs an action"
        );
        let [levels, fields] = calls[name].clone().map(|all| Vec::from_iter(all).join(", "));
        page += &format!("| `{name}` | {levels} | {fields} | {meaning} | {action} |\n");
    }
    for (kind, name) in RECORDED {
        page += &format!(
            "| `{name}` | as in the [history](events.md) | fields, node | {} | For a warning: `swarmmq explain TIME` |\n",
            kind.meaning()
        );
    }
    assert_current("docs/reference/logs.md", &page);
}
