//! Shows bytes that users have written, so that they cannot control a terminal.

use std::fmt::Write;

use serde_json::Value;

use super::output::base64;

/// What `escape_debug` would change although it is harmless. JSON is full of it.
const QUOTING: [char; 3] = ['"', '\'', '\\'];

/// Escapes control characters, and bytes that are not UTF-8.
pub(crate) fn one_line(bytes: &[u8]) -> String {
    let mut shown = String::new();
    for chunk in bytes.utf8_chunks() {
        for part in chunk.valid().split_inclusive(QUOTING) {
            let text = part.trim_end_matches(QUOTING);
            shown.extend(text.escape_debug());
            shown.push_str(&part[text.len()..]);
        }
        write!(shown, "{}", chunk.invalid().escape_ascii()).expect("a string takes everything");
    }
    shown
}

/// Like [`one_line`], but line feeds stay.
pub(crate) fn lines(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.split(|byte| *byte == b'\n').map(one_line)).join("\n")
}

/// Sets the field `name` of a JSON object. Bytes that are not UTF-8 go into `name_base64` instead.
pub(crate) fn put_json(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(|bytes| str::from_utf8(bytes).map_err(|_| base64(bytes))) {
        None => object[name] = Value::Null,
        Some(Ok(text)) => object[name] = text.into(),
        Some(Err(encoded)) => object[format!("{name}_base64")] = encoded.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_text_stays() {
        assert_eq!(one_line(r#"{"a": "café's\n"}"#.as_bytes()), r#"{"a": "café's\n"}"#);
        assert_eq!(one_line(b"\x1b[2J\r\n\xff"), r"\u{1b}[2J\r\n\xff");
        assert_eq!(lines("a\u{9b}\nb\n".as_bytes()), "a\\u{9b}\nb\n");
    }
}
