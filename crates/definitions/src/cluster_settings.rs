//! The settings of a cluster as text, and which changes of them delete.

use swarmmq_admin::settings::{Declaration, Setting};

use crate::error::{Error, Result};

/// The setting with this name and value.
pub fn parsed(name: &str, value: &str) -> Result<Setting> {
    Declaration::of(name)
        .map_err(|error| Error::invalid_with(error.to_string(), "`swarmmq settings ls`"))?;
    Setting::parse(name, value).map_err(|error| {
        Error::invalid_with(format!("{name}: {error}"), format!("`swarmmq settings get {name}`"))
    })
}

/// Whether the nodes delete earlier with `new` than with `old`.
pub fn keeps_less(new: &Setting, old: &Setting) -> bool {
    let kept = |setting: &Setting| match setting {
        Setting::HistoryAge(time) | Setting::KeepLog(time) | Setting::ClockGrace(time) => {
            Some(time.as_millis())
        }
        Setting::HistoryBytes(bytes) => Some((*bytes).into()),
        _ => None,
    };
    kept(new) < kept(old)
}

/// What a change from the value `old` to `new` deletes, in the words of a question for consent.
pub fn deletion(new: &Setting, old: &str) -> Option<String> {
    let old = Setting::parse(new.name(), old).ok()?;
    // The grace time is no record, and shortening it deletes nothing by itself.
    let deletes = keeps_less(new, &old) && !matches!(new, Setting::ClockGrace(_));
    deletes.then(|| format!("delete the oldest records that exceed {new}"))
}
