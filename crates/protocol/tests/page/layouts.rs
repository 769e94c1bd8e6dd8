//! Reads every recorded frame by its layout on the page, as the author of a client would, and
//! checks that the vectors leave out no case that a layout offers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use swarmmq_protocol::frame::{FRAME_HEADER_BYTES, FrameKind};

use super::{ADMIN, FRAMES, HANDSHAKE, OPTIONS, read, rows, vectors, without_remarks};

const SESSION: &str = include_str!("../../testdata/session_v1.txt");

/// The error says why the bytes do not fit.
type Fit<T = ()> = Result<T, String>;

#[derive(Default)]
struct Interpreter {
    /// The bytes that no field has taken yet.
    unread: Bytes,
    /// The frame or shared layout whose fields are being read.
    scope: String,
    /// Every case of the fields that were read, and whether it has occurred.
    cases: BTreeMap<String, bool>,
}

impl Interpreter {
    fn take(&mut self, count: usize) -> Fit<Bytes> {
        if count > self.unread.len() {
            return Err("the frame ends too early".to_owned());
        }
        Ok(self.unread.split_to(count))
    }

    fn number(&mut self, bytes: usize) -> Fit<usize> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a number in LEB128.
    fn compact(&mut self) -> Fit<usize> {
        let byte = self.number(1)?;
        Ok(if byte < 0x80 { byte } else { byte & 0x7f | self.compact()? << 7 })
    }

    /// Lets `inner` read the next `length` bytes. It must take all of them.
    fn part(&mut self, length: usize, inner: impl FnOnce(&mut Self) -> Fit) -> Fit {
        let part = self.take(length)?;
        let rest = std::mem::replace(&mut self.unread, part);
        inner(self)?;
        let left = std::mem::replace(&mut self.unread, rest).len();
        if left == 0 { Ok(()) } else { Err(format!("{left} bytes are left")) }
    }

    fn note(&mut self, field: &str, case: usize, occurs: bool) {
        let name = format!("{}: `{field}`: {case}", self.scope);
        *self.cases.entry(name).or_default() |= occurs;
    }

    /// Notes `value` as one of the numbered `cases` of a field, and returns the text of that case.
    fn choose<'a>(&mut self, field: &str, cases: &'a str, value: usize) -> Fit<&'a str> {
        let mut found = None;
        for case in split(cases) {
            let (number, text) = case.trim().split_once(' ').ok_or("a case without a text")?;
            let number: usize = number.parse().map_err(|_| "a case without a number")?;
            self.note(field, number, number == value);
            found = found.or((number == value).then_some(text));
        }
        found.ok_or_else(|| format!("there is no case {value}"))
    }

    fn flag(&mut self, field: &str, value: usize) -> Fit<bool> {
        self.choose(field, "0 clear, 1 set", value).map(|_| value == 1)
    }

    fn items(&mut self, field: &str, count: usize, item: &str) -> Fit {
        self.note(field, 1, count > 0);
        (0..count).try_for_each(|_| self.fields(item))
    }

    fn fields(&mut self, layout: &str) -> Fit {
        split(layout).into_iter().try_for_each(|field| {
            self.field(field.trim()).map_err(|why| format!("`{}`: {why}", field.trim()))
        })
    }

    fn field(&mut self, field: &str) -> Fit {
        if let Some(item) = field.strip_suffix(" ...") {
            while !self.unread.is_empty() {
                self.field(item)?;
            }
            return Ok(());
        }
        let (head, inner) = match field.split_once('{') {
            Some((head, inner)) => (head, inner.strip_suffix('}').ok_or("no closing brace")?),
            None => (field, ""),
        };
        if let Some((count, item)) = head.split_once('×') {
            let count = self.number(width(last_word(count)).ok_or("the count is no number")?)?;
            return self.items(field, count, if inner.is_empty() { item } else { inner });
        }
        match last_word(head) {
            "flag" | "optional" => {
                let value = self.number(1)?;
                let is_set = self.flag(field, value)?;
                if is_set && !inner.is_empty() { self.fields(inner) } else { Ok(()) }
            }
            "list" => self.compact().and_then(|count| self.items(field, count, inner)),
            "variant" => {
                let value = self.number(1)?;
                let fields = self.choose(field, inner, value)?;
                let within = fields.strip_prefix('{').and_then(|it| it.strip_suffix('}'));
                self.fields(within.unwrap_or(fields))
            }
            word if !inner.is_empty() => {
                let value = self.number(width(word).ok_or("the values are no numbers")?)?;
                self.choose(field, inner, value).map(drop)
            }
            word if head.contains("flagged ") => {
                let bytes = width(word).ok_or("the flag is in no number")?;
                let highest_bit = self.number(bytes)? >> (8 * bytes - 1);
                self.flag(field, highest_bit).map(drop)
            }
            word => self.value(word),
        }
    }

    /// Reads a type that one word names.
    fn value(&mut self, word: &str) -> Fit {
        let length = match word {
            "number" => return self.compact().map(drop),
            "rows" => return self.compact().and_then(|length| self.part(length, Self::messages)),
            "options" => {
                let (length, kinds) = (self.number(1)?, rows("| option | value |"));
                let kinds: Vec<_> = kinds.iter().map(|row| (row[0], row[1])).collect();
                return self.part(length, |it| it.tagged("option", &kinds, 1));
            }
            "string" | "bytes" => self.compact()?,
            "empty" => 0,
            "name" => self.number(1)?,
            "text" => self.number(2)?,
            _ => match width(word) {
                Some(bytes) => bytes,
                None => return self.shared(word),
            },
        };
        self.take(length).map(drop)
    }

    fn shared(&mut self, name: &str) -> Fit {
        let layout = layout_in("| layout | fields |", name, 1)?;
        let outer = std::mem::replace(&mut self.scope, name.to_owned());
        self.fields(&layout)?;
        self.scope = outer;
        Ok(())
    }

    /// Reads the rows of a batch.
    fn messages(&mut self) -> Fit {
        while !self.unread.is_empty() {
            let first = self.number(4)?;
            let length = (first & 0x0fff_ffff).checked_sub(4).ok_or("the row is too short")?;
            self.part(length, |it| it.message(first >> 28))?;
        }
        Ok(())
    }

    /// Reads a row behind its flags and its length.
    fn message(&mut self, flags: usize) -> Fit {
        self.fields("sequence u48, time u48")?;
        for row in rows("| flag | field |") {
            let (bit, layout) = (row[0].parse::<usize>().expect("a bit"), without_remarks(row[1]));
            if self.flag(&layout, usize::from(flags & bit != 0))? {
                self.fields(&layout)?;
            }
        }
        self.fields("tag [16]")?;
        self.unread.clear();
        Ok(())
    }

    /// Reads options or extensions. `kinds` has the number and the layout of each.
    fn tagged(&mut self, field: &str, kinds: &[(&str, &str)], length_bytes: usize) -> Fit {
        for (kind, _) in kinds {
            self.note(field, kind.parse().expect("a kind"), false);
        }
        while !self.unread.is_empty() {
            let (kind, length) = (self.number(1)?, self.number(length_bytes)?);
            let found = kinds.iter().find(|it| it.0.parse::<usize>() == Ok(kind));
            let layout = found.ok_or_else(|| format!("there is no {field} {kind}"))?.1;
            self.note(field, kind, true);
            self.part(length, |it| it.fields(&without_remarks(layout)))?;
        }
        Ok(())
    }

    /// Reads what follows the header of a frame.
    fn frame(&mut self, kind: FrameKind, body_bytes: usize, bytes: &[u8]) -> Fit {
        let layout = layout_of(kind, bytes)?;
        self.scope = format!("`{kind:?}`");
        self.unread = Bytes::copy_from_slice(bytes);
        self.part(body_bytes, |it| it.fields(&layout))?;
        let extensions = rows("| frame | extension |");
        let own = extensions.iter().filter(|row| row[0] == self.scope);
        let kinds: Vec<_> = own.map(|row| (row[1], row[2])).collect();
        self.tagged("extension", &kinds, 4)
    }

    fn lacking(&self) -> Vec<&str> {
        self.cases.iter().filter(|(_, occurs)| !**occurs).map(|(case, _)| case.as_str()).collect()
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
fn layout_in(header: &str, key: &str, column: usize) -> Fit<String> {
    let row = rows(header).into_iter().find(|row| row[0].trim_start_matches("▸ ") == key);
    row.map(|row| without_remarks(row[column])).ok_or(format!("{header} has no row {key}"))
}

/// The layout of a frame's body. That of administration depends on the verb.
fn layout_of(kind: FrameKind, body: &[u8]) -> Fit<String> {
    let of_verb = |column| layout_in("| verb | what |", &body[0].to_string(), column);
    let fields = match kind {
        FrameKind::Admin => of_verb(2)?,
        FrameKind::AdminReply => of_verb(3)?.split_once(": ").ok_or("no fields")?.1.to_owned(),
        _ => return layout_in("| frame | body |", &format!("`{kind:?}` 0x{:02x}", kind as u8), 1),
    };
    Ok(format!("verb u8, {fields}"))
}

/// Whether the frame has a verb that the page leaves out.
fn is_for_operators(kind: FrameKind, body: &[u8]) -> bool {
    matches!(kind, FrameKind::Admin | FrameKind::AdminReply)
        && layout_in("| verb | what |", &body[0].to_string(), 0).is_err()
}

fn fits(layout: &str, body: &[u8]) -> Fit<Interpreter> {
    let mut page = Interpreter { unread: Bytes::copy_from_slice(body), ..Interpreter::default() };
    page.part(body.len(), |it| it.fields(layout))?;
    Ok(page)
}

#[test]
fn the_layouts_on_the_page_read_every_recorded_frame_and_every_case_occurs() {
    let is_frame = |(label, _): &(String, _)| label.starts_with(char::is_uppercase);
    let hellos = vectors(HANDSHAKE).into_iter().filter(is_frame);
    let (mut page, mut kinds) = (Interpreter::default(), BTreeSet::new());
    let files = [FRAMES, OPTIONS, ADMIN, SESSION];
    for (label, bytes) in files.into_iter().flat_map(vectors).chain(hellos) {
        let (header, body) = read(&bytes);
        if !is_for_operators(header.kind, &body) {
            let result = page.frame(header.kind, body.len(), &bytes[FRAME_HEADER_BYTES..]);
            assert_eq!(result, Ok(()), "{label}");
            kinds.insert(header.kind as u8);
        }
    }
    assert_eq!(kinds.len(), FrameKind::ALL.len());
    assert_eq!(page.lacking(), [""; 0], "add these cases to `options` in make_vectors.py");
}

#[test]
fn a_wrong_layout_does_not_fit() {
    let body = [0, 1, 2, b'a', b'b', 1, 9];
    assert!(fits("u16 × {group name, optional {flags u8}}", &body).is_ok());
    for wrong in ["u16 × {group name}", "u16 × {group text, optional {flags u8}}", "u16 × Nothing"]
    {
        assert!(fits(wrong, &body).is_err(), "{wrong}");
    }
}

#[test]
fn a_case_without_a_vector_is_found() {
    let page = fits("optional {u8}, u8 {1 a, 2 b}, u8 × u8", &[0, 1, 0]).expect("it fits");
    assert_eq!(page.lacking(), [": `optional {u8}`: 1", ": `u8 {1 a, 2 b}`: 2", ": `u8 × u8`: 1"]);
}
