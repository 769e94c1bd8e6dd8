//! Translates errors of the library and the cluster into a message and the next step.

use swarmmq_client::Error;
use swarmmq_protocol::{
    error::{Code, Outcome},
    id::NameError,
};
use swarmmq_seal::{ContentError, SealError};

use crate::failure::Failure;

/// Separates the message from the next step in an error of the library.
const NEXT: &str = "\nnext: ";

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            exit: exit_code(&error),
            code: error.code(),
            unknown: error.outcome() == Outcome::Unknown,
            message: message(&error),
            hint: hint(&error),
        }
    }
}

/// Exit code of a command that ends with this error.
fn exit_code(error: &Error) -> u8 {
    match error {
        Error::Unreachable { .. } => 3,
        Error::Unknown { .. } => 5,
        Error::Configuration(_) | Error::Name { .. } | Error::Schedule(_) | Error::Trust(_) => 2,
        Error::Untrusted { .. } => 4,
        Error::Seal(_) => 6,
        Error::Open { .. } => 4,
        Error::Keyring { .. } => 7,
        Error::Failed { code, .. } => match code {
            Code::Unauthenticated | Code::NotAllowed | Code::Forged | Code::Throttled => 4,
            Code::Limit
            | Code::Quota
            | Code::TooManyConnections
            | Code::TooManyProducers
            | Code::TooLarge
            | Code::BacklogFull
            | Code::MemoryFull
            | Code::StorageQuota
            | Code::DiskFull
            | Code::Busy => 6,
            Code::NotLeader | Code::QuorumLost | Code::Draining | Code::Deadline => 3,
            _ => 1,
        },
        _ => 1,
    }
}

/// The library's message, or the meaning of the code if there is none.
fn message(error: &Error) -> String {
    match error {
        Error::Failed { code, message } if message.is_empty() => meaning(*code)
            .map_or_else(|| error.to_string(), |meaning| format!("refused: {meaning}")),
        // These are findings, and no refusals.
        Error::Failed { code: Code::NoSuchJob | Code::JobFailed | Code::RecordGone, message } => {
            message.clone()
        }
        _ => match error.to_string().split_once(NEXT) {
            Some((message, _)) => message.to_owned(),
            None => error.to_string(),
        },
    }
}

/// Meaning of a code that came without a message.
fn meaning(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::Forged => "the admission key of the keyring does not belong to this cluster (forged)",
        Code::NotAllowed => "this principal has no rule that allows it (not_allowed)",
        Code::Quota => "this principal has reached one of its quotas (quota)",
        Code::NoSuchPrincipal => "there is no such principal (no_such_principal)",
        Code::DiskFull => "the node's free disk space is below its reserve (disk_full)",
        Code::BacklogFull => "the backlog of the address is full (backlog_full)",
        Code::Limit => "a limit of the cluster is reached (limit)",
        Code::StaleSession => {
            "the producer's session is outdated: it is days old, or another process replaced it (stale_session)"
        }
        Code::LogStopped => "the node's log stopped after a disk error (log_stopped)",
        Code::NotLeader => {
            "no leader was elected in time, or the node is still starting (not_leader)"
        }
        Code::Draining => "the node is stopping (draining)",
        Code::Corrupt => "the message is damaged on the node's disk (corrupt)",
        Code::NoSuchAddress => "there is no such address (no_such_address)",
        Code::NoSuchGroup => "there is no such group (no_such_group)",
        Code::Moving => "the address is being moved to another shard (moving)",
        Code::AddressRemoved => "the address was removed (address_removed)",
        Code::GroupRemoved => "the group was removed, or expired (group_removed)",
        Code::NodeAnswers => "a node that is listed as lost still answers (node_answers)",
        Code::NodeSilent => "a node that is not listed as lost does not answer (node_silent)",
        Code::NoSuchNode => "the cluster has no such node (no_such_node)",
        Code::NoSuchJob => "the cluster knows no such job, batch or schedule (no_such_job)",
        Code::JobFailed => "the job is dead, cancelled or expired (job_failed)",
        Code::RecordGone => {
            "the job has ended, and its record has expired or was never kept (record_gone)"
        }
        _ => return None,
    })
}

fn hint(error: &Error) -> String {
    if let Error::Failed { message, .. } = error
        && let Some((_, next)) = message.split_once(NEXT)
    {
        return next.to_owned();
    }
    match error {
        Error::Failed { code: Code::TooLate, .. } => {
            "`swarmmq message show --address ADDRESS --dedup-key NAME` says where it is"
        }
        Error::Unreachable { last, .. }
            if last.contains("was expelled") || last.contains("is in conflict") =>
        {
            "list the nodes that the recovery kept in --servers; `swarmmq status` says what to do"
        }
        Error::Unreachable { .. } => {
            "start the nodes (`swarmmq dev up` for a local cluster), or correct --servers"
        }
        Error::Untrusted { error, .. } => error.hint(),
        Error::Trust(_) => {
            "trust the cluster's authority: `swarmmq keys trust --keyring FILE --ca ca.pem`; for tests on loopback, `--insecure-plaintext` instead of --ca"
        }
        Error::Failed { code, .. } => next_step(*code),
        Error::Unknown { .. } => {
            "it may have been done; check before you repeat it: `swarmmq recv ADDRESS --peek`, `swarmmq address info ADDRESS` or `swarmmq status`"
        }
        Error::Name { error: NameError::Reserved, .. } => "use a name that does not begin with _",
        Error::Name { .. } => {
            "an address is segments of A-Z a-z 0-9 _ - joined by dots, e.g. shop.orders; a group is one segment"
        }
        Error::Seal(SealError::Content(ContentError::DedupKey { .. })) => {
            "give --dedup-key a short ID of the message, such as an order number, or omit it"
        }
        Error::Seal(_) => "make it smaller: body and headers 1 MiB, headers 32 and 8 KiB, key 256 bytes",
        Error::Open { .. } => {
            "its sender has not sealed it properly, or a node has changed it or withholds its key: try another one with --servers; the message stays in the address or in ADDRESS.dlq"
        }
        Error::Keyring { .. } => "use a keyring of this cluster and this principal",
        Error::LeaseLost => {
            "a seek or a purge ends leases too (`swarmmq events`); if this client was paused or cut off for longer than the lease, raise it: `swarmmq address set ADDRESS --lease TIME`; for very long work, raise the setting consumer.lease_max"
        }
        Error::Schedule(_) => "correct the options; a schedule is e.g. --cron '0 9 * * 1-5' --time-zone Europe/Berlin",
        Error::Closed => "run the command again",
        _ => "",
    }
    .to_owned()
}

fn next_step(code: Code) -> &'static str {
    match code {
        Code::Unauthenticated | Code::Forged => {
            "use a current keyring of this cluster, with --keyring or SWARMMQ_KEYRING; an administrator can enable its principal or make a new keyring (`swarmmq access`); a restored cluster needs `swarmmq access rotate` first"
        }
        Code::NotAllowed => "an administrator can allow it: `swarmmq access allow NAME RULE`",
        Code::Quota => {
            "use less, or ask an administrator to raise the quota: `swarmmq access quota NAME QUOTA=NUMBER`"
        }
        Code::KeyEnded => "send it again",
        Code::NoSuchPrincipal => "`swarmmq access ls` lists the principals",
        Code::Throttled => {
            "wait a moment, then use a current keyring of this cluster; the key of this one is wrong"
        }
        Code::TooManyConnections => {
            "stop the client with the most connections, which `swarmmq status` names; or connect to another node with --servers, or raise `limits.client_connections` in node.toml"
        }
        Code::TooManyProducers => "close producers when programs end, then wait a minute",
        Code::DiskFull => {
            "free disk space or let consumers catch up; `swarmmq status` names the node"
        }
        Code::BacklogFull => {
            "let consumers catch up, or raise the limit: `swarmmq address set ADDRESS --backlog-bytes SIZE`"
        }
        Code::BadDelivery => {
            "correct --delay, --at, --ttl or --priority; `swarmmq address info ADDRESS` shows the order and the default delay"
        }
        Code::MemoryFull => {
            "let consumers catch up, wait until delayed messages are due and consumed, or have an operator run `swarmmq status`, which names the node and what frees its memory"
        }
        Code::StorageQuota => {
            "let consumers catch up, delete dead letters, or raise the quota, which also replaces the share of the disk: `swarmmq access quota NAME stored-bytes=SIZE`"
        }
        Code::TooLarge => {
            "make it smaller; `swarmmq address set ADDRESS --message-bytes SIZE` allows messages of up to 16MiB"
        }
        Code::Limit | Code::Busy => {
            "wait, or remove what is not needed; docs/reference/limits.md lists the limits"
        }
        Code::NoSuchAddress => {
            "`swarmmq address ls` lists the addresses; `swarmmq address create ADDRESS` creates one"
        }
        Code::NoSuchJob | Code::JobFailed | Code::RecordGone => next_step_for_job(code),
        Code::NoSuchGroup => "`swarmmq group ls ADDRESS` lists the groups",
        Code::AddressRemoved | Code::GroupRemoved => {
            "running the command again creates it again, if this principal may; `swarmmq address ls` shows what is left"
        }
        Code::NodeAnswers => "omit a node that works; if its disk is lost, stop its process first",
        Code::NodeSilent => "start that node, or list it as lost too if its disk is gone",
        Code::NoSuchNode => "`swarmmq status` lists the nodes",
        Code::OrderConflict => {
            "omit --order, or use another address; the order of an address cannot be changed"
        }
        Code::Exists => {
            "use another name, or change the existing one with `swarmmq group seek` or `swarmmq address set`"
        }
        Code::StaleSession => {
            "check the clocks of this machine and the nodes, then run the command again"
        }
        Code::LogStopped => "read the node's log, and follow docs/operate/damaged-disks.md",
        Code::Corrupt => {
            "the node now repairs what other replicas have: run the command again after `swarmmq status --wait nodes-healthy`; if the problem stays, follow docs/operate/damaged-disks.md"
        }
        Code::NotLeader | Code::QuorumLost | Code::Draining | Code::Deadline => {
            "that lasted until the deadline: `swarmmq status` shows what is missing, and what to do"
        }
        Code::Version | Code::Malformed => "use the same version of swarmmq here and on the nodes",
        _ => "see `swarmmq status`, and docs/operate/troubleshooting.md",
    }
}

fn next_step_for_job(code: Code) -> &'static str {
    match code {
        Code::JobFailed => {
            "`swarmmq job show` lists the failed attempts of a job; if it is dead, `swarmmq message redrive` runs it again"
        }
        Code::RecordGone => {
            "to keep records longer, use `swarmmq send --keep TIME` or `swarmmq address set ADDRESS --keep-records TIME`"
        }
        _ => {
            "check its id, or its address and name, and your rules; what has ended is forgotten after some time (docs/reference/jobs.md)"
        }
    }
}

/// The node's response does not fit the request.
pub fn unexpected() -> Failure {
    Failure::new(
        1,
        "malformed",
        "the node sent a response that does not fit the request",
        "run the same version of swarmmq on the nodes and here; `swarmmq status` shows theirs",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_library_have_the_documented_exit_codes() {
        let failed = |code| Error::Failed { code, message: String::new() };
        let unknown = Error::Unknown { code: Code::Draining, message: String::new() };
        for (error, exit) in [
            (unknown, 5),
            (Error::Unreachable { servers: "a:1".into(), last: String::new() }, 3),
            (Error::Name { given: "_a".into(), error: NameError::Reserved }, 2),
            (failed(Code::NotAllowed), 4),
            (failed(Code::DiskFull), 6),
            (failed(Code::Deadline), 3),
            (failed(Code::NoSuchGroup), 1),
            (Error::LeaseLost, 1),
            (Error::Trust("nothing".into()), 2),
            (
                Error::Untrusted {
                    server: "a:1".into(),
                    error: swarmmq_tls::TlsError::UnknownAuthority,
                },
                4,
            ),
        ] {
            assert_eq!(exit_code(&error), exit, "{error}");
        }
    }

    #[test]
    fn exit_code_and_outcome_come_from_the_library() {
        let failure: Failure =
            Error::Unreachable { servers: "a:1".into(), last: "refused".into() }.into();
        assert_eq!((failure.exit, failure.code, failure.unknown), (3, "unreachable", false));
        let failure: Failure =
            Error::Unknown { code: Code::Deadline, message: String::new() }.into();
        assert_eq!((failure.exit, failure.code, failure.unknown), (5, "deadline", true));
    }

    #[test]
    fn a_code_without_a_message_gets_one_and_a_message_is_kept() {
        let failed = |message: &str| {
            Failure::from(Error::Failed { code: Code::DiskFull, message: message.into() }).message
        };
        assert_eq!(
            failed(""),
            "refused: the node's free disk space is below its reserve (disk_full)"
        );
        assert_eq!(failed("no space"), "refused: no space");
        let full = Failure::from(Error::Failed {
            code: Code::DiskFull,
            message: "full\nnext: do it".into(),
        });
        assert_eq!((full.message.as_str(), full.hint.as_str()), ("refused: full", "do it"));
    }

    #[test]
    fn every_error_code_has_a_meaning_and_a_next_step() {
        for code in Code::ALL {
            let failure = Failure::from(Error::Failed { code: *code, message: String::new() });
            assert!(
                !failure.hint.is_empty() && failure.message.contains(code.text()),
                "{failure:?}"
            );
        }
    }
}
