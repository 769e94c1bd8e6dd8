//! Reads the messages that `send` publishes: from the command line, files, or standard input, line
//! by line or as a whole.

use std::{
    fmt,
    fs::File,
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use swarmmq_protocol::limits::PLAINTEXT_BYTES_MAX;
use tokio::sync::mpsc;

use crate::support::{
    input::{read_whole, too_large, unreadable},
    output::{Failure, Outcomes},
    parse::is_text,
};

/// Messages read ahead of the producer.
const BODIES_AHEAD: usize = 64;
/// Bytes of standard input that are read at once.
const BUFFER_BYTES: usize = 64 << 10;
const UTF_8_MARK: &[u8] = "\u{feff}".as_bytes();

/// Source of a message, for errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// Copy of the message on the command line, from 1.
    Given(u64),
    /// Line of standard input, from 1.
    Line(u64),
    Input,
    File(PathBuf),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given(number) => write!(f, "message {number}"),
            Self::Line(number) => write!(f, "line {number}"),
            Self::Input => f.write_str("standard input"),
            Self::File(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Some of the messages of one command, as ranges such as `line 3, line 7 to line 9`.
#[derive(Debug, Default)]
pub(crate) struct Places {
    ranges: Vec<(Place, Place)>,
    pub(crate) count: u64,
}

impl Places {
    pub(crate) fn push(&mut self, place: Place) {
        self.count += 1;
        let follows = |last: &Place| match (last, &place) {
            (Place::Line(last), Place::Line(next)) | (Place::Given(last), Place::Given(next)) => {
                last + 1 == *next
            }
            _ => false,
        };
        match self.ranges.last_mut() {
            Some((_, last)) if follows(last) => *last = place,
            _ => self.ranges.push((place.clone(), place)),
        }
    }
}

impl fmt::Display for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |(first, last): &(Place, Place)| {
            if first == last { first.to_string() } else { format!("{first} to {last}") }
        };
        f.write_str(&self.ranges.iter().map(range).collect::<Vec<_>>().join(", "))
    }
}

/// A message and its source, or why it could not be read.
type Body = (Place, Outcomes<Bytes>);

/// Messages to send, in order.
pub(crate) enum Bodies {
    /// One message, and how often it is and was sent.
    Same { body: Bytes, count: u64, sent: u64 },
    /// Messages that a thread reads.
    Read { bodies: mpsc::Receiver<Body>, from_files: bool },
}

impl Bodies {
    pub(crate) fn of(body: Option<&str>, count: u64, files: &[PathBuf]) -> Outcomes<Self> {
        if !files.is_empty() {
            let files = files.to_vec();
            return Ok(Self::read(true, move |out| files.iter().all(|file| out(read_file(file)))));
        }
        match body {
            Some(body) if body != "-" => {
                Ok(Self::Same { body: Bytes::copy_from_slice(body.as_bytes()), count, sent: 0 })
            }
            _ if count != 1 => Err(Failure::usage(
                "--count repeats one BODY and cannot be combined with standard input",
                "omit --count, or give a BODY",
            )),
            None if !stdin_is_given() => Err(Failure::usage(
                "no message: BODY is missing and nothing is piped in",
                "give a BODY, `--file FILE`, or pipe lines into the command",
            )),
            _ => Ok(Self::read(false, |out| read_lines(std::io::stdin().lock(), out))),
        }
    }

    /// Starts a reader thread. It ends with the process, because blocking reads cannot be
    /// interrupted.
    fn read(
        from_files: bool,
        read: impl FnOnce(&mut dyn FnMut(Body) -> bool) -> bool + Send + 'static,
    ) -> Self {
        let (sender, bodies) = mpsc::channel(BODIES_AHEAD);
        std::thread::spawn(move || read(&mut |body| sender.blocking_send(body).is_ok()));
        Self::Read { bodies, from_files }
    }

    /// Whether the user named each message, rather than streaming them.
    pub(crate) fn are_given(&self) -> bool {
        matches!(self, Self::Same { count: 1, .. } | Self::Read { from_files: true, .. })
    }

    /// Returns the next message. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Body> {
        match self {
            Self::Same { count, sent, .. } if sent == count => None,
            Self::Same { body, sent, .. } => {
                *sent += 1;
                Some((Place::Given(*sent), Ok(body.clone())))
            }
            Self::Read { bodies, .. } => bodies.recv().await,
        }
    }
}

/// Whether standard input is a pipe, a socket or a file, and not a terminal or /dev/null.
fn stdin_is_given() -> bool {
    use rustix::fs::FileType;
    rustix::fs::fstat(std::io::stdin()).is_ok_and(|stat| {
        matches!(
            FileType::from_raw_mode(stat.st_mode),
            FileType::Fifo | FileType::Socket | FileType::RegularFile
        )
    })
}

/// Reads one message from each line of standard input, up to the first failure. Returns false when
/// the receiver is gone.
fn read_lines(input: impl Read, out: &mut dyn FnMut(Body) -> bool) -> bool {
    let text = match swarmmq_text::stream(BufReader::with_capacity(BUFFER_BYTES, input)) {
        Ok(text) => text,
        Err(error) => return out((Place::Line(1), Err(unreadable(&error)))),
    };
    let mut text = BufReader::with_capacity(BUFFER_BYTES, text);
    for number in 1.. {
        let place = Place::Line(number);
        let line = match next_line(&mut text, number == 1) {
            Ok(Some(line)) => line,
            Ok(None) => break,
            Err(failure) => return out((place, Err(failure))),
        };
        // The first line of a binary file can look like text, and nothing of it is to be sent.
        let following = if number == 1 { text.buffer() } else { &[] };
        if !is_text(&line) {
            return out((place, Err(not_text())));
        }
        if !is_text(following) {
            return out((Place::Input, Err(not_text())));
        }
        if !out((place, Ok(line))) {
            return false;
        }
    }
    true
}

/// Returns the next line without its LF or CRLF.
///
/// An empty line is an empty message. Text after the last line end is a message unless it is empty.
fn next_line(input: &mut impl BufRead, is_first: bool) -> Outcomes<Option<Bytes>> {
    let mut line = Vec::new();
    let mut limited = input.take((PLAINTEXT_BYTES_MAX + "\r\n".len()) as u64);
    if limited.read_until(b'\n', &mut line).map_err(|error| unreadable(&error))? == 0 {
        return Ok(None);
    }
    let is_ended = line.pop_if(|last| *last == b'\n').is_some();
    if is_ended {
        line.pop_if(|last| *last == b'\r');
    }
    if line.len() > PLAINTEXT_BYTES_MAX {
        return Err(too_large("the line"));
    }
    if is_first && !is_ended && line.trim_ascii_end().contains(&b'\r') && is_text(&line) {
        return Err(Failure::usage(
            "the lines end with CR alone, so they would become one message",
            "save them with LF or CRLF; to send all bytes as one message, give `--file -`",
        ));
    }
    // `cat` leaves the mark of each file before its first line.
    if line.starts_with(UTF_8_MARK) {
        line.drain(..UTF_8_MARK.len());
    }
    Ok(Some(line.into()))
}

fn not_text() -> Failure {
    Failure::usage(
        "it is binary, or UTF-16 without a byte order mark, so it has no lines",
        "to send all its bytes as one message, give `--file -`; to send lines, save them as UTF-8",
    )
}

fn read_file(path: &Path) -> Body {
    if path.as_os_str() == "-" {
        return (Place::Input, read_whole(&mut std::io::stdin().lock()));
    }
    let place = Place::File(path.to_owned());
    let body = match File::open(path) {
        Ok(mut file) => read_whole(&mut file),
        Err(error) => Err(unreadable(&error)),
    };
    (place, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `input` and returns each body, or the exit code of its failure.
    fn read(input: impl Read) -> Vec<Result<Vec<u8>, u8>> {
        let mut bodies = Vec::new();
        let wanted = read_lines(input, &mut |(place, body)| {
            bodies.push(body.map(|body| body.to_vec()).map_err(|failure| failure.exit));
            assert!([Place::Line(bodies.len() as u64), Place::Input].contains(&place));
            true
        });
        assert!(wanted);
        bodies
    }

    #[test]
    fn a_line_end_ends_a_message_and_empty_lines_are_messages() {
        let lines = [b"a".as_slice(), b"", b"b\rc", b"caf\xe9", b"last"];
        let expected = lines.map(|line| Ok(line.to_vec()));
        for end in [b"\n".as_slice(), b"\r\n"] {
            assert_eq!(read(lines.join(end).as_slice()), expected);
        }
        assert_eq!(read(b"".as_slice()), []);
    }

    #[test]
    fn joined_files_lose_their_marks_and_lines_that_end_with_cr_are_refused() {
        let joined = "\u{feff}a\r\n\u{feff}b\r\n".as_bytes();
        assert_eq!(read(joined), [Ok(b"a".to_vec()), Ok(b"b".to_vec())]);
        assert_eq!(read(b"a\rb\r".as_slice()), [Err(2)]);
    }

    #[test]
    fn reading_stops_at_a_line_above_the_limit() {
        let longest = std::io::repeat(b'x').take(PLAINTEXT_BYTES_MAX as u64);
        let input = longest.chain(b"\r\n".as_slice()).chain(std::io::repeat(0));
        let lengths = read(input).into_iter().map(|body| body.map(|body| body.len()));
        assert_eq!(Vec::from_iter(lengths), [Ok(PLAINTEXT_BYTES_MAX), Err(6)]);
    }

    #[test]
    fn reading_stops_where_the_input_turns_out_to_be_binary() {
        for binary in [b"PK\x03\x04\n\0\xff\n".as_slice(), b"a\0\n\0", b"\x1f\x8b\x08\n"] {
            assert_eq!(read(binary), [Err(2)], "{binary:?}");
        }
        let later = b"a\n".chain(b"\0\nb\n".as_slice());
        assert_eq!(read(later), [Ok(b"a".to_vec()), Err(2)]);
    }

    #[test]
    fn a_file_is_one_message_and_its_errors_name_the_file() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file, b"a\nb\n").unwrap();
        let (place, body) = read_file(file.path());
        assert_eq!((place, body), (Place::File(file.path().to_owned()), Ok(Bytes::from("a\nb\n"))));
        let (place, body) = read_file(Path::new("/nowhere/x"));
        assert_eq!((place.to_string().as_str(), body.unwrap_err().exit), ("/nowhere/x", 7));
    }
}
