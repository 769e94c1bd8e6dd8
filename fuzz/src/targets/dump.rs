//! Lines for `swarmmq load`.

use swarmmq_dump::record::Record;

use super::Mark;

pub(super) fn lines() -> Vec<Vec<u8>> {
    let waiting = r#"{"address":"a.b","order":"key","id":"i","priority":"low","due_at":"2026-02-01T00:00:00Z","groups":["g"],"key":"k","headers":{"a":"b","c":{"base64":"/w=="}},"body":"\u00e4"}"#;
    let dead = r#"{"settled_by":["g"],"dead_letter":{"group":"g","reason":"r","attempts":3},"body_base64":"AP8="}"#;
    let received = r#"{"key":null,"body":{"n":[1]},"attempt":0,"published_at":"2026-02-01T00:00:00Z","delay_ms":5,"ttl_ms":9}"#;
    vec![waiting.into(), dead.into(), received.into()]
}

/// What is written of an accepted line has the same content.
pub(super) fn line(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let read = Record::read(input);
    mark.note(read.as_ref().err().map(|why| why.chars().take(8).collect::<String>()));
    if let Ok(record) = read {
        let content = Record { due: None, ttl: None, ..record };
        let mut written = Vec::new();
        content.write(&mut written);
        assert_eq!(Record::read(&written), Ok(content));
    }
    mark.done()
}
