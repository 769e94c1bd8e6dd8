//! The fuzz targets: functions from an input to a mark of its behaviour. A panic is a failure, and
//! so is allocating more than an input of that size may need.

#![expect(clippy::disallowed_types, reason = "marks are compared within one run of one build")]

mod disk;
mod dump;
mod envelope;
mod files;
mod handshake;
mod history;
mod node;
mod sqs;
mod wire;

use std::{
    collections::hash_map::DefaultHasher,
    hash::{Hash, Hasher},
};

/// One decoder or component under attack.
pub struct Target {
    /// Name of the target and of its corpus.
    pub name: &'static str,
    /// Valid inputs to start with.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Executes an input. Inputs with the same visible behaviour have the same mark. An input with
    /// a new mark is kept and mutated further.
    pub run: fn(&[u8]) -> u64,
    /// Longest input, in bytes.
    pub bytes_max: usize,
    /// Bytes that may be allocated for each byte of input, beside 64 KiB. `None`: not checked.
    pub allocated_per_byte: Option<usize>,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target {
        name: "frame",
        seeds: wire::frames,
        run: wire::frame,
        bytes_max: 4096,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "admin",
        seeds: wire::admin_frames,
        run: wire::frame,
        bytes_max: 2048,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "sqs",
        seeds: sqs::requests,
        run: sqs::request,
        bytes_max: 2048,
        // A name of one byte in a form is a map. The number of fields is limited instead.
        allocated_per_byte: None,
    },
    Target {
        name: "dump",
        seeds: dump::lines,
        run: dump::line,
        bytes_max: 2048,
        // The value of a header is buffered as a tree, whatever it is.
        allocated_per_byte: None,
    },
    Target {
        name: "packet",
        seeds: wire::packets,
        run: wire::packet,
        bytes_max: 4096,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "consensus",
        seeds: wire::batches,
        run: wire::batch,
        bytes_max: 2048,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "datagram",
        seeds: wire::datagrams,
        run: wire::datagram,
        bytes_max: 1300,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "report",
        seeds: wire::reports,
        run: wire::report,
        bytes_max: 1200,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "handshake",
        seeds: handshake::clients,
        run: handshake::client,
        bytes_max: 1024,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "peer-handshake",
        seeds: handshake::peers,
        run: handshake::peer,
        bytes_max: 2048,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "history",
        seeds: history::parts,
        run: history::part,
        bytes_max: 2048,
        allocated_per_byte: None,
    },
    Target {
        name: "log",
        seeds: disk::logs,
        run: disk::log,
        bytes_max: 16 << 10,
        allocated_per_byte: None,
    },
    Target {
        name: "entry",
        seeds: disk::entries,
        run: disk::entry,
        bytes_max: 4096,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "snapshot",
        seeds: disk::snapshots,
        run: disk::snapshot,
        bytes_max: 8192,
        allocated_per_byte: Some(256),
    },
    Target {
        name: "settings",
        seeds: files::settings,
        run: files::setting,
        bytes_max: 512,
        allocated_per_byte: Some(64),
    },
    Target {
        name: "keyring",
        seeds: files::keyrings,
        run: files::keyring,
        bytes_max: 2048,
        allocated_per_byte: None,
    },
    Target {
        name: "envelope",
        seeds: envelope::messages,
        run: envelope::open,
        bytes_max: 2048,
        allocated_per_byte: None,
    },
    Target {
        name: "node",
        seeds: node::histories,
        run: node::history,
        bytes_max: 512,
        allocated_per_byte: None,
    },
];

/// A hash of everything that distinguishes one behaviour from another.
struct Mark(DefaultHasher);

impl Mark {
    fn new() -> Self {
        Self(DefaultHasher::new())
    }

    fn note(&mut self, what: impl Hash) {
        what.hash(&mut self.0);
    }

    /// Adds an error message, without the digits in it.
    fn error(&mut self, error: &impl std::fmt::Display) {
        let text: String =
            error.to_string().chars().filter(|letter| !letter.is_ascii_digit()).collect();
        self.note(text);
    }

    fn done(self) -> u64 {
        self.0.finish()
    }
}

/// Number of bits of `number`. Exact sizes would give too many different marks.
fn magnitude(number: usize) -> u32 {
    usize::BITS - number.leading_zeros()
}

/// Decodes the last word of every line if it is hexadecimal: bytes recorded for the product's own
/// tests.
fn recorded(text: &str) -> Vec<Vec<u8>> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| base16ct::mixed::decode_vec(line.rsplit(' ').next()?).ok())
        .filter(|bytes| !bytes.is_empty())
        .collect()
}
