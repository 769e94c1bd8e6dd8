//! Reads every recorded frame by its layout on the page, as the author of a client would.

use std::collections::BTreeSet;

use swarmmq_protocol::frame::{FRAME_HEADER_BYTES, FrameKind};

use super::{ADMIN, FRAMES, HANDSHAKE, read, rows, vectors, without_remarks};

const SESSION: &str = include_str!("../../testdata/session_v1.txt");

/// The bytes of a frame that no field has taken yet.
struct Unread<'a>(&'a [u8]);

impl Unread<'_> {
    fn take(&mut self, count: usize) -> Result<&[u8], String> {
        self.0.split_off(..count).ok_or_else(|| "the frame ends too early".to_owned())
    }

    fn number(&mut self, bytes: usize) -> Result<usize, String> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a number in LEB128.
    fn compact(&mut self) -> Result<usize, String> {
        let byte = self.number(1)?;
        Ok(if byte < 0x80 { byte } else { byte & 0x7f | self.compact()? << 7 })
    }

    fn fields(&mut self, layout: &str) -> Result<(), String> {
        split(layout).into_iter().try_for_each(|field| {
            self.field(field.trim()).map_err(|why| format!("`{}`: {why}", field.trim()))
        })
    }

    fn field(&mut self, field: &str) -> Result<(), String> {
        let (head, inner) = match field.split_once('{') {
            Some((head, inner)) => (head, inner.strip_suffix('}').ok_or("no closing brace")?),
            None => (field, ""),
        };
        if let Some((count, item)) = head.split_once('×') {
            let count = self.number(width(last_word(count)).ok_or("the count is no number")?)?;
            let item = if inner.is_empty() { item } else { inner };
            return (0..count).try_for_each(|_| self.fields(item));
        }
        let length = match last_word(head) {
            "optional" => {
                return match self.number(1)? {
                    0 => Ok(()),
                    1 => self.fields(inner),
                    other => Err(format!("{other} is no flag")),
                };
            }
            "list" => return (0..self.compact()?).try_for_each(|_| self.fields(inner)),
            "variant" => {
                let number = format!("{} ", self.number(1)?);
                let found = split(inner).into_iter().find_map(|it| it.strip_prefix(&number));
                let fields = found.ok_or(format!("there is no variant {number}"))?;
                let within = fields.strip_prefix('{').and_then(|it| it.strip_suffix('}'));
                return self.fields(within.unwrap_or(fields));
            }
            "number" => return self.compact().map(drop),
            "string" | "bytes" => self.compact()?,
            "flag" => 1,
            "id" => 16,
            "empty" => 0,
            "name" => self.number(1)?,
            "text" => self.number(2)?,
            // `compact.rs` checks these values.
            _ if head.starts_with("structure ") => self.0.len(),
            word => match width(word) {
                Some(bytes) => bytes,
                None => return self.fields(&layout_in("| layout | fields |", word, 1)?),
            },
        };
        self.take(length).map(drop)
    }
}

/// Splits a layout at the commas that no braces enclose.
fn split(layout: &str) -> Vec<&str> {
    let (mut fields, mut start, mut depth) = (Vec::new(), 0, 0);
    for (at, c) in layout.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth == 0 && layout[at..].starts_with(", ") {
            fields.push(&layout[std::mem::replace(&mut start, at + 2)..at]);
        }
    }
    fields.push(&layout[start..]);
    fields
}

fn last_word(text: &str) -> &str {
    text.split_whitespace().next_back().unwrap_or_default()
}

/// Bytes of `u16` or `[32]`.
fn width(word: &str) -> Option<usize> {
    match word.strip_prefix('u') {
        Some(bits) => bits.parse().ok().map(|bits: usize| bits / 8),
        None => word.strip_prefix('[')?.strip_suffix(']')?.parse().ok(),
    }
}

/// The layout in a column of the row that begins with `key`.
fn layout_in(header: &str, key: &str, column: usize) -> Result<String, String> {
    let row = rows(header).into_iter().find(|row| row[0].trim_start_matches("▸ ") == key);
    row.map(|row| without_remarks(row[column])).ok_or(format!("{header} has no row {key}"))
}

/// The layout of a frame's body. That of administration depends on the verb.
fn layout_of(kind: FrameKind, body: &[u8]) -> Result<String, String> {
    let of_verb = |column| layout_in("| verb | what |", &body[0].to_string(), column);
    let fields = match kind {
        FrameKind::Admin => of_verb(2)?,
        FrameKind::AdminReply => of_verb(3)?.split_once(": ").ok_or("no fields")?.1.to_owned(),
        _ => return layout_in("| frame | body |", &format!("`{kind:?}` 0x{:02x}", kind as u8), 1),
    };
    let Some(before) = fields.strip_suffix("the fields of the step") else {
        return Ok(format!("verb u8, {fields}"));
    };
    Ok(format!("verb u8, {before}{}", layout_in("| step | fields |", &body[2].to_string(), 1)?))
}

fn fits(layout: &str, body: &[u8]) -> Result<(), String> {
    let mut unread = Unread(body);
    unread.fields(layout)?;
    if unread.0.is_empty() { Ok(()) } else { Err(format!("{} bytes are left", unread.0.len())) }
}

#[test]
fn the_layouts_on_the_page_read_every_recorded_frame() {
    let is_frame = |(label, _): &(String, _)| label.starts_with(char::is_uppercase);
    let hellos = vectors(HANDSHAKE).into_iter().filter(is_frame);
    let mut kinds = BTreeSet::new();
    for (label, bytes) in [FRAMES, ADMIN, SESSION].into_iter().flat_map(vectors).chain(hellos) {
        let (kind, body) = (read(&bytes).0.kind, &bytes[FRAME_HEADER_BYTES..]);
        let result = layout_of(kind, body).and_then(|layout| fits(&layout, body));
        assert_eq!(result, Ok(()), "{label}");
        kinds.insert(kind as u8);
    }
    assert_eq!(kinds.len(), FrameKind::ALL.len());
}

#[test]
fn a_wrong_layout_does_not_fit() {
    let body = [0, 1, 2, b'a', b'b', 1, 9];
    assert_eq!(fits("u16 × {group name, optional {flags u8}}", &body), Ok(()));
    for wrong in ["u16 × {group name}", "u16 × {group text, optional {flags u8}}", "u16 × Nothing"]
    {
        assert!(fits(wrong, &body).is_err(), "{wrong}");
    }
}
