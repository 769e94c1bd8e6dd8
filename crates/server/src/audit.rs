//! The audit log `data/audit.log`: one JSON object per line. A full file becomes `audit.log.1` and
//! replaces the previous one. The engine limits the number of lines during a flood. Lines are not
//! synced, so a power cut may lose the latest ones.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use serde::Serialize;
use swarmmq_admin::json::Json;
use swarmmq_engine::node::AuditRecord;
use swarmmq_protocol::{id::NodeId, time::WallTime};

/// Size limit of one file in bytes; two are kept.
const BYTES_MAX: u64 = 8 << 20;

/// Appends lines to the audit log.
#[derive(Debug)]
pub(crate) struct AuditLog {
    path: PathBuf,
    node: NodeId,
    file: Option<(File, u64)>,
    bytes_max: u64,
    /// Whether a write failure was already logged.
    is_failure_logged: bool,
}

impl AuditLog {
    /// The audit log of this data directory. The file is created with the first line.
    pub(crate) fn new(data: &Path, node: NodeId) -> Self {
        Self {
            path: data.join("audit.log"),
            node,
            file: None,
            bytes_max: BYTES_MAX,
            is_failure_logged: false,
        }
    }

    /// Appends lines. A failure is logged once and does not affect the node.
    pub(crate) fn write(&mut self, records: &[AuditRecord]) {
        if records.is_empty() {
            return;
        }
        let text = String::from_iter(records.iter().map(|record| line(self.node, record)));
        match self.append(text.as_bytes()) {
            Ok(()) => self.is_failure_logged = false,
            Err(error) => {
                self.file = None;
                if !std::mem::replace(&mut self.is_failure_logged, true) {
                    tracing::error!(
                        event = "audit_write_failed",
                        path = %self.path.display(), %error,
                        "cannot write the audit log"
                    );
                }
            }
        }
    }

    fn append(&mut self, text: &[u8]) -> io::Result<()> {
        let (mut file, mut bytes) = match self.file.take() {
            Some(open) => open,
            None => self.open()?,
        };
        if bytes > 0 && bytes + text.len() as u64 > self.bytes_max {
            fs::rename(&self.path, self.path.with_extension("log.1"))?;
            (file, bytes) = self.open()?;
        }
        file.write_all(text)?;
        self.file = Some((file, bytes + text.len() as u64));
        Ok(())
    }

    fn open(&self) -> io::Result<(File, u64)> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    }
}

#[derive(Serialize)]
struct RecordJson<'a> {
    time_ms: WallTime,
    node: NodeId,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
    principal: &'a str,
    verb: &'a str,
    address: &'a str,
    code: &'a str,
    count: u64,
}

fn line(node: NodeId, record: &AuditRecord) -> String {
    let seen = &record.seen;
    let object = RecordJson {
        time_ms: record.at,
        node,
        source: seen.source.map(|source| source.to_string()),
        principal: &seen.principal,
        verb: seen.verb,
        address: &seen.address,
        code: seen.outcome.text(),
        count: record.count,
    };
    object.json() + "\n"
}

#[cfg(test)]
mod tests {
    use swarmmq_engine::node::{Audited, Seen};
    use swarmmq_protocol::{error::Code, principal::Source};

    use super::*;

    fn record(principal: &str, code: Option<Code>) -> AuditRecord {
        let source = Some(Source::v4([127, 0, 0, 1]));
        let seen = Seen {
            source,
            principal: principal.into(),
            verb: "publish",
            address: "a".into(),
            outcome: code.map_or(Audited::Done, Audited::Refused),
        };
        AuditRecord { at: WallTime(7), seen, count: 3 }
    }

    #[test]
    fn a_line_is_one_json_object_whatever_the_principal_name() {
        let place = tempfile::tempdir().unwrap();
        let mut log = AuditLog::new(place.path(), NodeId(2));
        log.write(&[record("a\"b\\c\nd\u{85}", Some(Code::NotAllowed)), record("till", None)]);
        let text = fs::read_to_string(place.path().join("audit.log")).unwrap();
        let expected = concat!(
            "{\"time_ms\":7,\"node\":2,\"source\":\"127.0.0.1\",\"principal\":\"a\\\"b\\\\c\\nd\\u0085\",",
            "\"verb\":\"publish\",\"address\":\"a\",\"code\":\"not_allowed\",\"count\":3}\n",
            "{\"time_ms\":7,\"node\":2,\"source\":\"127.0.0.1\",\"principal\":\"till\",",
            "\"verb\":\"publish\",\"address\":\"a\",\"code\":\"ok\",\"count\":3}\n",
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn the_log_has_a_size_limit_and_continues_after_a_restart() {
        let place = tempfile::tempdir().unwrap();
        for _ in 0..50 {
            let mut log = AuditLog { bytes_max: 1000, ..AuditLog::new(place.path(), NodeId(1)) };
            log.write(&[record("till", None)]);
        }
        let length = |name: &str| fs::metadata(place.path().join(name)).unwrap().len();
        assert!(length("audit.log") <= 1000 && (500..=1000).contains(&length("audit.log.1")));
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 2);
    }

    #[test]
    fn an_unwritable_audit_log_does_not_stop_the_node() {
        let mut log = AuditLog::new(Path::new("/nonexistent/place"), NodeId(1));
        log.write(&[record("till", None)]);
        log.write(&[record("till", None)]);
        assert!(log.is_failure_logged);
    }
}
