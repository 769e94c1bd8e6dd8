//! Translates errors of backups into a message and the next step.

use swarmmq_backup::{CopyError, Error};
use swarmmq_protocol::time::rfc3339;

use crate::failure::Failure;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let (exit, code, hint) = match error {
            Error::Cluster(_, error) => return Self { message, unknown: false, ..error.into() },
            Error::Location { .. } => (2, "usage", "give a directory, or s3://BUCKET/PREFIX with its AWS_* variables".into()),
            Error::Storage(_) => (
                7,
                "backup_storage",
                "check permissions and free space; for s3:// the bucket and the AWS_* variables (docs/operate/backup.md)".into(),
            ),
            Error::Memory { .. } => (
                6,
                "memory_full",
                "run this with more memory: about 250 bytes for each message (docs/operate/backup.md)".into(),
            ),
            Error::Empty(_) => (
                7,
                "no_backup",
                "check the location; an interrupted `swarmmq backup create` leaves no backup: run it again".into(),
            ),
            Error::NoSuchBackup(_) => (7, "no_backup", "`swarmmq backup ls` lists the backups".into()),
            Error::Damaged { file, .. } if file.starts_with("tails/") => (
                7,
                "backup_damaged",
                "to restore the seconds before that file, move it and the later ones out of tails/; `swarmmq backup create --full` writes a new backup".into(),
            ),
            Error::Damaged { .. } => (
                7,
                "backup_damaged",
                "`swarmmq backup verify` shows the intact backups, for `restore --backup NUMBER`; `swarmmq backup create --full` writes a new one".into(),
            ),
            Error::OtherKey(_) => (
                2,
                "backup_key",
                "give a new cluster the old keys with --keys-from; after the backup key was replaced, read older backups with --backup-keyring and continue with `swarmmq backup create --full`".into(),
            ),
            Error::Format(_) => (2, "version", "use the release that wrote the backup".into()),
            Error::OtherCluster(_) => (
                2,
                "wrong_cluster",
                "nothing was changed; give each cluster a location of its own, a restored cluster too".into(),
            ),
            Error::Followed => (1, "busy", "the other command continues; one is enough for a location".into()),
            Error::ShardsAdded => (1, "busy", "run this again".into()),
            Error::Concurrent(_) => (1, "busy", "that backup is complete; for a later one, run this again".into()),
            Error::TooLate { time, end } => {
                (2, "usage", format!("instead of {}, choose a time up to {}", rfc3339(time), rfc3339(end)))
            }
            Error::Skipped(resumes) => (
                2,
                "usage",
                format!("they go on at {}, which this machine's clock has not reached; create a backup when the clocks are right, or omit --at", rfc3339(resumes)),
            ),
            Error::NoDeletion => (
                1,
                "no_backup",
                "create a backup after the deletion, or let a following one catch up; for expired or cancelled messages, or if the log of that moment is gone, use --at alone".into(),
            ),
            Error::TooEarly(first) => (2, "usage", format!("choose a later time, such as {}", rfc3339(first))),
            Error::Leader(_, CopyError::Payload(address)) => (
                7,
                "corrupt",
                format!("the leader of {address} now fetches it from other replicas and checks its disk; run this again. If it fails again, wait until the metric swarmmq_log_segments_unchecked is 0 (raise log.scrub_rate to speed that up), and see `swarmmq status`"),
            ),
            Error::Leader(_, CopyError::Malformed | CopyError::Format(_)) => (2, "version", "use the release that the nodes run".into()),
        };
        Self::new(exit, code, message, hint)
    }
}
