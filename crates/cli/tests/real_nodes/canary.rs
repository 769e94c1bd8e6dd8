//! Checks that secrets of the two clients appear nowhere else: not in a node's memory, not in its
//! files, not on the wire.
//!
//! The test publishes messages with random canaries in body, headers and keys through a real node.
//! Some are received, some are waiting, one is dead-lettered. Then it searches everything that the
//! node has for the canaries and for their keys. It searches for halves, so that a fragment is
//! found too. Each search is also shown to find needles that are known to be in the same place.
//!
//! Memory is read from `/proc/PID/mem`, which needs permission. Without it, the test prints that it
//! skipped this part. For the wire, a relay between clients and node records the traffic.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt,
    path::Path,
    process::Stdio,
    time::Duration,
};

use base16ct::lower::encode_string as hex;
use ring::{
    hkdf::{HKDF_SHA256, Salt},
    rand::{SecureRandom, SystemRandom},
};
use rustix::process::Signal;

use crate::{
    cluster::{Dev, Running, column, errors, last, ok, signal, until},
    machine::skip,
    relay::Relay,
};

/// Number of bytes compared at a time. Blocks of zeros are skipped: they are most of a node's
/// memory and files.
const BLOCK: usize = 4096;
/// Number of bytes read at a time.
const CHUNK: usize = 256 * BLOCK;
/// Overlap of consecutive pieces of a file or of memory. As long as the longest needle.
const OVERLAP: usize = 64;

/// Byte strings to search for, each with the name of its origin.
#[derive(Clone, Default)]
struct Needles(Vec<(String, Vec<u8>)>);

impl Needles {
    /// Adds both halves of a secret: even one of them must not leak.
    fn halves(&mut self, name: &str, bytes: &[u8]) {
        let (first, second) = bytes.split_at(bytes.len() / 2);
        for (which, half) in [("first", first), ("second", second)] {
            assert!(
                (8..=OVERLAP).contains(&half.len()),
                "{name} is too short to be unmistakable, or too long"
            );
            self.0.push((format!("{which} half of {name}"), half.to_vec()));
        }
    }

    /// Adds a secret as raw bytes and in its text formats.
    fn secret(&mut self, name: &str, bytes: &[u8]) {
        self.halves(name, bytes);
        self.halves(&format!("{name} in hex"), hex(bytes).as_bytes());
        self.halves(&format!("{name} in HEX"), hex(bytes).to_uppercase().as_bytes());
    }
}

/// Searches streams of bytes for needles.
struct Search<'a> {
    needles: &'a Needles,
    /// Index of the first two bytes of all needles.
    begins: Vec<bool>,
    /// Name and place of each hit.
    hits: Vec<(String, String)>,
    /// Number of bytes searched.
    bytes: u64,
}

impl<'a> Search<'a> {
    fn new(needles: &'a Needles) -> Self {
        let mut begins = vec![false; 1 << 16];
        needles.0.iter().for_each(|(_, needle)| begins[start(needle)] = true);
        Self { needles, begins, hits: Vec::new(), bytes: 0 }
    }

    /// Searches everything that `read` returns for offsets below `length`. `read` returns the
    /// number of bytes, 0 at the end.
    fn stream(
        &mut self,
        place: &str,
        length: u64,
        mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<()> {
        // The end of the previous chunk is kept in front of the next one.
        let mut buffer = vec![0; OVERLAP + CHUNK];
        let mut offset = 0;
        while offset < length {
            let wanted = CHUNK.min(usize::try_from(length - offset).unwrap_or(CHUNK));
            let taken = match read(&mut buffer[OVERLAP..OVERLAP + wanted], offset) {
                Ok(taken) => taken,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if taken == 0 {
                break;
            }
            self.chunk(place, &buffer[..OVERLAP + taken]);
            buffer.copy_within(taken..taken + OVERLAP, 0);
            offset += taken as u64;
            self.bytes += taken as u64;
        }
        Ok(())
    }

    fn chunk(&mut self, place: &str, bytes: &[u8]) {
        let mut at = 0;
        while at < bytes.len() {
            let end = (at + BLOCK).min(bytes.len());
            if bytes[at..end] != [0; BLOCK][..end - at] {
                self.piece(
                    place,
                    &bytes[at.saturating_sub(OVERLAP)..(end + OVERLAP).min(bytes.len())],
                );
            }
            at = end;
        }
    }

    fn piece(&mut self, place: &str, bytes: &[u8]) {
        for (at, pair) in bytes.windows(2).enumerate() {
            if !self.begins[start(pair)] {
                continue;
            }
            for (name, needle) in &self.needles.0 {
                let hit = (name.clone(), place.to_owned());
                if bytes[at..].starts_with(needle) && !self.hits.contains(&hit) {
                    self.hits.push(hit);
                }
            }
        }
    }

    fn bytes(&mut self, place: &str, bytes: &[u8]) {
        let read = |out: &mut [u8], offset: u64| (&bytes[offset as usize..]).read(out);
        self.stream(place, bytes.len() as u64, read).unwrap();
    }

    /// Searches a file, or every file below a directory.
    fn files(&mut self, path: &Path) {
        if path.is_dir() {
            fs::read_dir(path).unwrap().for_each(|entry| self.files(&entry.unwrap().path()));
            return;
        }
        let file = match File::open(path) {
            Ok(file) => file,
            // Segments are renamed while the node runs. The data is found under the new name, or is
            // deleted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => panic!("{}: {error}", path.display()),
        };
        let place = path.display().to_string();
        self.stream(&place, u64::MAX, |out, offset| file.read_at(out, offset)).unwrap();
    }

    /// Searches the readable memory of a process, which is stopped meanwhile. `Err`: this machine
    /// does not permit it.
    fn memory(&mut self, pid: i32) -> Result<(), String> {
        let path = |name| format!("/proc/{pid}/{name}");
        let memory =
            File::open(path("mem")).map_err(|error| format!("{}: {error}", path("mem")))?;
        signal(pid, Signal::STOP);
        let result = fs::read_to_string(path("maps"))
            .map_err(|error| format!("{}: {error}", path("maps")))
            .and_then(|maps| maps.lines().try_for_each(|line| self.mapping(&memory, line)));
        signal(pid, Signal::CONT);
        result
    }

    fn mapping(&mut self, memory: &File, line: &str) -> Result<(), String> {
        let mut words = line.split_whitespace();
        let (range, rights) = (words.next().unwrap(), words.next().unwrap());
        let (from, to) = range.split_once('-').unwrap();
        let number = |text| u64::from_str_radix(text, 16).unwrap();
        let (from, to) = (number(from), number(to));
        // Pages that the kernel maps into every process are unreadable and contain no data of the
        // process.
        let is_kernel = ["[vvar", "[vsyscall]"].iter().any(|name| line.contains(name));
        if !rights.starts_with('r') || is_kernel {
            return Ok(());
        }
        self.stream(line, to - from, |out, offset| memory.read_at(out, from + offset))
            .map_err(|error| format!("memory at {line}: {error}"))
    }

    fn found(&self, name: &str) -> bool {
        self.hits.iter().any(|(hit, _)| hit == name)
    }

    /// Whether both halves of a secret were found as raw bytes.
    fn found_whole(&self, name: &str) -> bool {
        ["first", "second"].iter().all(|which| self.found(&format!("{which} half of {name}")))
    }
}

fn start(needle: &[u8]) -> usize {
    usize::from(needle[0]) << 8 | usize::from(needle[1])
}

fn unhex(text: &str) -> Vec<u8> {
    base16ct::mixed::decode_vec(text).expect("hex digits")
}

fn random_hex() -> String {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).unwrap();
    hex(&bytes)
}

/// The secrets of a keyring file: field names and bytes.
fn secrets(keyring: &str) -> Vec<(String, Vec<u8>)> {
    let fields = keyring.lines().filter_map(|line| line.split_once(" = \""));
    // Only keys: the certificates of authorities are not secret.
    let keys = fields.filter(|(_, value)| value.len() == 65);
    keys.map(|(name, value)| (name.to_owned(), unhex(value.trim_end_matches('"')))).collect()
}

/// A step of docs/design/sealing.md.
fn derive(salt: &str, secret: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let (mut key, secret) = ([0; 32], Salt::new(HKDF_SHA256, salt.as_bytes()).extract(secret));
    secret.expand(info, HKDF_SHA256).unwrap().fill(&mut key).unwrap();
    key
}

/// Adds the master key, and what follows from it for root's messages to `address`.
fn add_keys(needles: &mut Needles, dev: &Dev, address: &str) {
    let read = |name| fs::read_to_string(dev.directory().join(name)).unwrap();
    let roster = swarmmq_admin::roster::Roster::from_hex(&read("master.roster")).unwrap();
    let (master, id) = (unhex(read("master.key").trim()), roster.epochs().next().unwrap().0);
    let epoch = derive("swarmmq/epoch/v1", &master, &[&id.0.to_be_bytes(), b"root"]);
    let below = |key: [u8; 32], it: &str| derive("swarmmq/segment/v1", &key, &[it.as_bytes()]);
    needles.secret("the master key", &master);
    needles.secret("the epoch's secret", &epoch);
    needles.secret("the routing key", &derive("swarmmq/routing/v1", &master, &[]));
    needles.secret("the address key", &address.split('.').fold(epoch, below));
}

#[test]
#[ignore = "long"]
fn a_node_has_neither_messages_nor_their_keys_in_memory_in_files_or_on_the_wire() {
    check_secrets(&Dev::up(), true);
}

/// Encryption of messages must hold without TLS: in plain text the wire shows only what nodes may
/// see.
#[test]
fn without_tls_the_wire_shows_neither_messages_nor_their_keys() {
    check_secrets(&Dev::up_in_plain_text(), false);
}

fn check_secrets(dev: &Dev, is_encrypted: bool) {
    let relay = Relay::to(dev.node("client"));
    let keyring_path = dev.directory().join("client.keyring").to_str().unwrap().to_owned();
    let keyring = fs::read_to_string(&keyring_path).unwrap();
    let secrets = secrets(&keyring);
    let secret = |name: &str| &secrets.iter().find(|(field, _)| field == name).unwrap().1;
    assert_eq!(
        secrets.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(),
        ["private_key", "admission_key", "backup_key"]
    );
    let run = |words: &[&str], keyring: &str| {
        dev.run(&[words, &["--servers", &relay.address, "--keyring", keyring]].concat())
    };

    // A separate canary for each place, so that a hit shows where it came from.
    let address = format!("cage.{}", random_hex());
    let [body, header, header_name, key] = [(); 4].map(|()| random_hex());
    let mut needles = Needles::default();
    for (name, canary) in [
        ("a body", &body),
        ("a header", &header),
        ("a header's name", &header_name),
        ("a key", &key),
    ] {
        needles.halves(name, canary.as_bytes());
        needles.halves(&format!("{name}, packed"), &unhex(canary));
    }
    needles.secret("the private key", secret("private_key"));
    add_keys(&mut needles, dev, &address);
    // Needles that must be found, which proves that the search works.
    let mut known = needles.clone();
    known.halves("the address", address.as_bytes());
    known.secret("the backup key", secret("backup_key"));
    known.secret("the admission key", secret("admission_key"));

    // Publish small messages and a large one that fills many blocks. Receive some of them and leave
    // the rest waiting.
    let header_word = format!("{header_name}={header}");
    let send = ["send", &address, &body, "--key", &key, "--header", &header_word, "--count", "20"];
    ok(&run(&send, &keyring_path));
    let large = dev.path("large");
    fs::write(&large, body.repeat(8192)).unwrap();
    let mut sending = dev.command(&["send", &address, "-", "--servers", &relay.address]);
    ok(&sending
        .args(["--keyring", &keyring_path])
        .stdin(File::open(&large).unwrap())
        .output()
        .unwrap());
    let received = run(&["recv", &address, "-n", "5", "--timeout", "20s", "--json"], &keyring_path);
    ok(&received);
    assert_eq!(column(&received, "body"), vec![body.as_str(); 5]);
    // One message is dead-lettered by a consumer. The node learns only the reason.
    ok(&run(&["address", "set", &address, "--attempts", "1"], &keyring_path));
    run(&["recv", &address, "-n", "1", "--timeout", "20s", "--exec", "false"], &keyring_path);
    let dead = format!("{address}.dlq");
    until("the message is a dead letter", Duration::from_secs(20), || {
        let peeked = run(&["recv", &dead, "--peek", "--json"], &keyring_path);
        ok(&peeked);
        column(&peeked, "body") == [body.as_str()]
    });

    // A client that waits for input and has everything in memory that the search must find.
    let mut holding =
        dev.command(&["send", &address, "-", "--key", &key, "--header", &header_word]);
    holding.args(["--servers", &relay.address, "--keyring", &keyring_path]);
    let holding = Running(holding.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());

    let mut wire = Search::new(&known);
    relay.inspect(|stream| wire.bytes("wire", stream));
    assert!(wire.bytes > 256 << 10, "{} bytes passed", wire.bytes);
    assert_eq!(
        wire.found_whole("the address"),
        !is_encrypted,
        "TLS hides it, or the search does not work"
    );
    // Not even the admission key is sent.
    wire.hits.retain(|(name, _)| !name.ends_with("the address"));
    assert_eq!(wire.hits, [], "on the wire");

    let node = Path::new(&dev.node("data")).parent().unwrap().to_owned();
    assert!(
        node.join("node.log").metadata().unwrap().len() > 0,
        "the log file lies beside the data"
    );
    let files = || {
        let mut files = Search::new(&known);
        files.files(&node);
        assert!(files.bytes > 64 << 20, "{} bytes of files", files.bytes);
        assert!(files.found_whole("the address"), "the search does not work");
        files.hits.retain(|(name, _)| !name.ends_with("the address"));
        assert_eq!(files.hits, [], "in files");
    };
    files();
    let mut of_clients = Search::new(&known);
    of_clients.files(Path::new(&keyring_path));
    of_clients.files(&large);
    for name in ["the private key in hex", "the backup key in hex", "a body"] {
        assert!(of_clients.found_whole(name), "the search does not find {name}");
    }

    let memory = |pid: i32| {
        let mut memory = Search::new(&known);
        memory.memory(pid).map(|()| memory)
    };
    let node_is_clean = || -> Result<(), String> {
        let mut memory = memory(dev.pid())?;
        assert!(memory.bytes > 4 << 20, "{} bytes of memory", memory.bytes);
        for name in ["the backup key", "the admission key", "the address"] {
            assert!(memory.found_whole(name), "the search does not find {name}: {:?}", memory.hits);
        }
        // Compares whole names: the address may be present, the key derived for it may not.
        memory.hits.retain(|(hit, _)| {
            let name = hit.split_once(" of ").unwrap().1;
            let name = name.trim_end_matches(" in hex").trim_end_matches(" in HEX");
            !["the backup key", "the admission key", "the address"].contains(&name)
        });
        assert_eq!(memory.hits, [], "in memory");
        Ok(())
    };
    let searched = node_is_clean().and_then(|()| {
        let mut found = Vec::new();
        until("a client's keys are found in its memory", Duration::from_secs(20), || {
            found = memory(holding.pid()).map(|search| search.hits).unwrap_or_default();
            ["the epoch's secret", "the routing key", "a header"]
                .iter()
                .all(|name| found.iter().any(|(hit, _)| *hit == format!("second half of {name}")))
        });
        // Messages that the node reads back from its log are still encrypted.
        dev.crash_and_start();
        let after = dev.run(&["recv", &address, "-n", "1", "--timeout", "20s", "--json"]);
        assert_eq!(last(&after)["body"], body.as_str(), "{}", errors(&after));
        node_is_clean()
    });
    files();
    if let Err(why) = searched {
        skip("the search of a node's memory", "to read another process", &why.to_string());
    }
}

#[test]
fn a_needle_is_found_at_any_position() {
    let mut needles = Needles::default();
    let canary: Vec<u8> = (1..=32).map(|n| n * 7).collect();
    needles.halves("it", &canary);
    for at in [0, 1, BLOCK - 1, BLOCK - 16, CHUNK - 31, CHUNK - 16, CHUNK - 1, CHUNK, 2 * CHUNK - 5]
    {
        let mut bytes = vec![0; 2 * CHUNK + BLOCK];
        bytes[at..at + canary.len()].copy_from_slice(&canary);
        for short in [CHUNK, BLOCK + 1] {
            let mut search = Search::new(&needles);
            let read = |out: &mut [u8], offset: u64| {
                let capacity = out.len().min(short);
                (&bytes[offset as usize..]).read(&mut out[..capacity])
            };
            search.stream("there", u64::MAX, read).unwrap();
            assert!(search.found_whole("it"), "at {at}, read by {short}");
            assert_eq!((search.hits.len(), search.bytes), (2, bytes.len() as u64));
        }
    }
    let mut search = Search::new(&needles);
    search.bytes("nowhere", &canary[1..16]);
    assert_eq!(search.hits, []);
}
