//! Reads the lines of a load twice: first to check all of them and to name the file by its
//! content, then to store them.
//!
//! So a broken line stores nothing, and two files share no deduplication key unless all their
//! lines are equal.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek},
    os::fd::AsFd,
    path::Path,
    time::{Duration, SystemTime},
};

use swarmmq_client::{Address, GroupName, Order, Priority};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    progress::Progress,
    time::now,
};
use swarmmq_protocol::limits::PLAINTEXT_BYTES_MAX;

use crate::{
    copy::{Fingerprint, Hasher, delivery_of},
    record::Record,
};

/// JSON takes up to six bytes for one of the largest message.
const LINE_BYTES_MAX: usize = 6 * PLAINTEXT_BYTES_MAX + (1 << 20);
const BUFFER_BYTES: usize = 256 << 10;

/// A file whose lines are all well formed.
#[derive(Debug)]
pub struct Input {
    source: Source,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) messages: u64,
    pub(crate) needs: BTreeMap<Address, Needs>,
}

/// What the lines for one address need of it.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    /// The order that the first of them names.
    pub(crate) order: Option<Order>,
    pub(crate) groups: BTreeSet<GroupName>,
    /// Number of the first line with a priority.
    pub(crate) priority_line: Option<u64>,
    /// Bytes of the largest message, and the number of its line.
    pub(crate) largest: (usize, u64),
    /// Whether any has a state that a publish cannot give it.
    pub(crate) activation: bool,
}

/// A line that is not empty.
pub(crate) struct Entry {
    /// Its number in the file, from 1.
    pub(crate) line: u64,
    /// Where it goes.
    pub(crate) address: Address,
    pub(crate) record: Record,
}

#[derive(Debug)]
struct Source {
    file: File,
    name: String,
    /// Replaces the address of each line.
    to: Option<Address>,
    /// Length and time of the last change when it was opened.
    version: (u64, SystemTime),
}

impl Input {
    /// Opens `path`, or standard input without one, and checks all lines.
    ///
    /// * `to`: replaces the address of each line.
    /// * `label`: the same lines with another label count as another file.
    pub fn check(path: Option<&Path>, to: Option<Address>, label: &str) -> Outcomes<Self> {
        let source = Source::open(path, to)?;
        let mut hasher = Hasher::new();
        hasher.add(label.as_bytes());
        let mut needs = BTreeMap::<Address, Needs>::new();
        let (mut messages, mut bytes) = (0, 0);
        let (progress, started_at) = (Progress::start(), now());
        source.read(|text, entry| {
            let options = delivery_of(&entry.record, started_at);
            if let Err(error) = options.delay(started_at, Order::None, Duration::ZERO) {
                return Err(source.broken(entry.line, &error.to_string()));
            }
            hasher.add(text);
            needs.entry(entry.address).or_default().add(entry.line, entry.record);
            messages += 1;
            bytes += text.len() as u64;
            progress.show(bytes, source.version.0, || format!("{messages} lines checked"));
            Ok(())
        })?;
        Ok(Self { source, fingerprint: hasher.finish(), messages, needs })
    }

    /// Passes each entry to `take`, until that fails.
    pub(crate) fn read(&self, mut take: impl FnMut(Entry) -> Outcomes<()>) -> Outcomes<()> {
        self.source.read(|_, entry| {
            if !self.needs.contains_key(&entry.address) {
                return Err(self.source.changed());
            }
            take(entry)
        })
    }

    /// The file, for people.
    pub(crate) fn name(&self) -> &str {
        &self.source.name
    }
}

impl Needs {
    fn add(&mut self, line: u64, record: Record) {
        self.order = self.order.or(record.order);
        if record.priority != Priority::Normal {
            self.priority_line.get_or_insert(line);
        }
        if record.bytes() > self.largest.0 {
            self.largest = (record.bytes(), line);
        }
        self.activation |= record.is_restricted() || record.expires_at.is_some();
        self.groups.extend(record.groups.into_iter().chain(record.settled_by));
    }
}

impl Source {
    fn open(path: Option<&Path>, to: Option<Address>) -> Outcomes<Self> {
        let name = path.map_or_else(|| "standard input".to_owned(), |it| it.display().to_string());
        let opened = match path {
            Some(path) => File::open(path),
            None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let file = opened.and_then(rewindable).map_err(|error| unreadable(&name, &error))?;
        let version = version_of(&file).map_err(|error| unreadable(&name, &error))?;
        Ok(Self { file, name, to, version })
    }

    /// Passes each line that is not empty to `take`: without white space around it, and parsed.
    fn read(&self, mut take: impl FnMut(&[u8], Entry) -> Outcomes<()>) -> Outcomes<()> {
        let failure = |error| unreadable(&self.name, &error);
        (&self.file).rewind().map_err(failure)?;
        let decoded = swarmmq_text::stream(BufReader::new(&self.file)).map_err(failure)?;
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, decoded);
        let mut buffer = Vec::new();
        for line in 1.. {
            buffer.clear();
            let mut limited = reader.by_ref().take(LINE_BYTES_MAX as u64 + 1);
            match limited.read_until(b'\n', &mut buffer).map_err(failure)? {
                0 => break,
                length if length > LINE_BYTES_MAX => {
                    return Err(self.broken(line, "it is longer than any message"));
                }
                _ => {}
            }
            let text = buffer.trim_ascii();
            if !text.is_empty() {
                take(text, self.entry(line, text)?)?;
            }
        }
        if version_of(&self.file).map_err(failure)? != self.version {
            return Err(self.changed());
        }
        Ok(())
    }

    fn entry(&self, line: u64, text: &[u8]) -> Outcomes<Entry> {
        let record = Record::read(text).map_err(|why| self.broken(line, &why))?;
        let Some(address) = self.to.as_ref().or(record.address.as_ref()).cloned() else {
            let message = format!("line {line} of {} names no address", self.name);
            return Err(Failure::usage(message, "choose one with --to ADDRESS"));
        };
        if address.is_dead_letter() {
            let message =
                format!("line {line} of {} is for {address}, which takes no publishes", self.name);
            let hint = format!("give it to all groups with --to {}", address.base());
            return Err(Failure::usage(message, hint));
        }
        Ok(Entry { line, address, record })
    }

    fn broken(&self, line: u64, why: &str) -> Failure {
        let message = format!("line {line} of {} is broken: {why}", self.name);
        let hint = match line {
            1 => {
                "each line must be one JSON object: unpack an archive, and convert other JSON with `jq -c`"
            }
            _ => {
                "correct or remove that line, and run this again; if it is the last, the file may be cut off"
            }
        };
        Failure::usage(message, hint)
    }

    fn changed(&self) -> Failure {
        let hint = "load it when it is complete; it then counts as another file";
        Failure::local(format!("{} has changed while it was read", self.name), hint)
    }
}

/// `file` if it can be read again from its start. Otherwise a copy that has no name.
fn rewindable(mut file: File) -> io::Result<File> {
    if file.metadata()?.is_file() && file.stream_position()? == 0 {
        return Ok(file);
    }
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut file, &mut copy)?;
    Ok(copy)
}

fn version_of(file: &File) -> io::Result<(u64, SystemTime)> {
    let metadata = file.metadata()?;
    Ok((metadata.len(), metadata.modified()?))
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    let hint = "check the path; what comes from a pipe also needs space in TMPDIR";
    Failure::local(format!("cannot read {name}: {error}"), hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, label: &str) -> Outcomes<Input> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Input::check(Some(file.path()), Address::parse("a").ok(), label)
    }

    #[test]
    fn a_file_is_named_by_all_its_lines_however_it_was_saved() {
        let name = |text, label| check(text, label).unwrap().fingerprint;
        let plain = "{\"body\":1}\n{\"body\":2}\n";
        assert_eq!(name(plain, ""), name("\u{feff}{\"body\":1}\r\n\r\n \n{\"body\":2}", ""));
        assert_ne!(name(plain, ""), name("{\"body\":1}\n{\"body\":3}\n", ""));
        assert_ne!(name(plain, ""), name(plain, "again"));
    }

    #[test]
    fn empty_lines_count_for_the_number_of_a_broken_one() {
        let failure = check("{\"body\":1}\n\n{\"body\":1,\"ttl_ms\":1,\"delay_ms\":2}\n", "");
        let message = failure.unwrap_err().message;
        assert!(message.starts_with("line 3 ") && message.contains("expire before"), "{message}");
    }

    #[test]
    fn a_file_that_grows_after_its_check_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let input = Input::check(Some(file.path()), Address::parse("a").ok(), "").unwrap();
        std::fs::write(file.path(), "{\"body\":1}\n").unwrap();
        assert!(input.read(|_| Ok(())).unwrap_err().message.contains("has changed"));
    }
}
