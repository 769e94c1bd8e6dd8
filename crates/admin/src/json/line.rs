//! Writes JSON that is safe to print: clients choose some of its texts, and must not be able to
//! start a line in a log or to control a terminal.

use std::io;

use serde::Serialize;
use serde_json::{Serializer, ser::Formatter};

/// A value that can be shown as JSON.
pub trait Json: Serialize {
    /// The value as JSON, without any control character.
    ///
    /// # Panics
    ///
    /// If JSON cannot express the value, such as a map whose keys are lists.
    fn json(&self) -> String {
        let mut bytes = Vec::new();
        let mut serializer = Serializer::with_formatter(&mut bytes, EscapeControls);
        self.serialize(&mut serializer).expect("views have only texts as keys");
        String::from_utf8(bytes).expect("JSON is UTF-8")
    }
}

impl<T: Serialize + ?Sized> Json for T {}

/// Also escapes U+007F to U+009F, which JSON allows in a string.
struct EscapeControls;

impl Formatter for EscapeControls {
    fn write_string_fragment<W>(&mut self, out: &mut W, fragment: &str) -> io::Result<()>
    where
        W: io::Write + ?Sized,
    {
        let mut rest = fragment;
        while let Some((at, control)) = rest.char_indices().find(|(_, c)| c.is_control()) {
            write!(out, "{}\\u{:04x}", &rest[..at], u32::from(control))?;
            rest = &rest[at + control.len_utf8()..];
        }
        out.write_all(rest.as_bytes())
    }
}
