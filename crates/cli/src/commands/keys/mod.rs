//! `keys`: creates keyrings and changes them while clients run.
//!
//! It rotates and retires payload keys, copies them between keyrings, and sets the trusted
//! authority. Keyrings are files; the command contacts no node.

pub(crate) mod node;

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use rustix::fs::{FlockOperation, flock};
use serde_json::json;
use swarmmq_protocol::{id::KeyId, time::WallTime};
use swarmmq_seal::{ChangeError, ClientKeyring, Imported, KeyState, Trust};

use self::node::NodeKeysCommand;
use crate::support::{
    consent::Consent,
    discover::{Target, load_keyring},
    keyrings::{generate, take_back, unfit, write},
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    random::random,
};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Age of the encrypting key above which `keys ls` recommends a rotation.
const SEALING_AGE_MAX: Duration = Duration::from_secs(90 * 24 * 3600);
/// Default of `--older-than`: how long messages are assumed to stay in the cluster.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// How clients verify that they are connected to a node of their cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct TrustArgs {
    /// Trust nodes with a certificate from an authority in this file, the ca.pem of `swarmmq certs
    /// init`
    #[arg(long, value_name = "FILE", conflicts_with = "insecure_plaintext")]
    ca: Option<PathBuf>,
    /// Connect without TLS, on loopback only; for tests
    #[arg(long)]
    insecure_plaintext: bool,
}

impl TrustArgs {
    fn read(&self) -> Outcomes<Trust> {
        Ok(match &self.ca {
            Some(path) => Trust::Authorities(crate::support::certificates::read_authorities(path)?),
            None if self.insecure_plaintext => Trust::InsecurePlaintext,
            None => Trust::NotConfigured,
        })
    }
}

/// Subcommands of `keys`. All except `generate` and `node` work on the client keyring of
/// `--keyring`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Create client.keyring and node.keyring; never overwrites files
    Generate {
        /// Output directory
        #[arg(long)]
        out: PathBuf,
        #[command(flatten)]
        trust: TrustArgs,
    },
    /// Set the certificate authority that a keyring trusts
    Trust {
        #[command(flatten)]
        trust: TrustArgs,
    },
    /// List payload keys and their states
    Ls,
    /// Add the next payload key; running clients load it automatically
    Rotate {
        /// Time until clients encrypt with the new key; copy it to all other keyrings before
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse::duration)]
        activates_in: Duration,
    },
    /// Remove a payload key; this keyring can no longer decrypt the messages encrypted with it
    Retire {
        /// Number of the key; without it, every key that has not encrypted for the time of
        /// --older-than
        #[arg(long, required_unless_present = "older_than")]
        id: Option<u32>,
        /// Longest time that messages stay in the cluster [default: 30d]; a key that encrypted
        /// within it is kept
        #[arg(long, value_name = "TIME", value_parser = parse::long_retention)]
        older_than: Option<Duration>,
        /// Remove the key even if messages may still need it
        #[arg(long, requires = "id")]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Write payload keys to a file for `keys import`; never overwrites files
    Export {
        /// Number of a key to export; may be repeated [default: all]
        #[arg(long)]
        id: Vec<u32>,
        /// Output file
        #[arg(long)]
        out: PathBuf,
    },
    /// Add the payload keys from a file that `keys export` wrote
    Import {
        /// File to import
        file: PathBuf,
        /// Also add keys that were retired in this keyring
        #[arg(long)]
        retired: bool,
    },
    /// Replace the keys that nodes share with clients and with each other, step by step
    #[command(subcommand)]
    Node(NodeKeysCommand),
    /// Copy the admission key from a node's keyring, and the access token if this is root's keyring
    Sync {
        /// Path of the node keyring
        file: PathBuf,
    },
}

/// Runs `keys`.
pub(crate) fn run(command: &KeysCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        KeysCommand::Generate { out, trust } => make(out, trust.read()?, as_json),
        KeysCommand::Trust { trust } => trust_nodes(target, trust, as_json),
        KeysCommand::Ls => list(target, as_json),
        KeysCommand::Rotate { activates_in } => rotate(target, *activates_in, as_json),
        KeysCommand::Retire { id, older_than, force, consent } => {
            retire(target, id.map(KeyId), *older_than, (*force, *consent), as_json)
        }
        KeysCommand::Export { id, out } => export(target, id, out, as_json),
        KeysCommand::Import { file, retired } => import(target, file, *retired, as_json),
        KeysCommand::Node(command) => node::run(command, as_json),
        KeysCommand::Sync { file } => sync(target, file, as_json),
    }
}

/// `keys trust`: replaces the trusted authority of a client keyring.
fn trust_nodes(target: &Target, args: &TrustArgs, as_json: bool) -> Outcomes<u8> {
    let trust = args.read()?;
    if trust == Trust::NotConfigured {
        let what = "--ca or --insecure-plaintext is missing";
        return Err(Failure::usage(what, "see `swarmmq keys trust --help`"));
    }
    let encrypted = matches!(trust, Trust::Authorities(_));
    let path = target.keyring_path()?;
    let edit = Edit::of_client(&path)?;
    let changed = edit.keyring.with_trust(trust).map_err(unfit)?;
    edit.finish(&changed.to_text())?;
    if as_json {
        print(&json!({"keyring": path, "tls": encrypted}));
    } else if encrypted {
        print_line(format!(
            "{path}: trusts nodes with a certificate from this authority now, and from no other"
        ));
    } else {
        print_line(format!("{path}: connects without TLS now, on loopback only"));
    }
    Ok(0)
}

fn make(directory: &Path, trust: Trust, as_json: bool) -> Outcomes<u8> {
    let has_no_trust = trust == Trust::NotConfigured;
    generate(directory, trust)?;
    let (client, node) = (directory.join("client.keyring"), directory.join("node.keyring"));
    if as_json {
        print(&json!({"client": client, "node": node}));
    } else {
        print_line(format!(
            "{}: for producers and consumers; keep it secret, because it can send and decrypt messages",
            client.display()
        ));
        print_line(format!(
            "{}: for the nodes of one cluster; it cannot decrypt messages",
            node.display()
        ));
        if has_no_trust {
            print_line(
                "clients cannot verify nodes yet; next: `swarmmq keys trust --keyring FILE --ca ca.pem`",
            );
        }
    }
    Ok(0)
}

fn list(target: &Target, as_json: bool) -> Outcomes<u8> {
    let path = target.keyring_path()?;
    let keyring = load_keyring(&path)?;
    let now = parse::now();
    let warning = old_age(&keyring, now);
    let retired: Vec<u32> = keyring.retired_keys().map(|id| id.0).collect();
    let keys = keyring
        .payload_keys()
        .map(|key| (key, keyring.key_state(key.id, now).expect("it is listed")));
    if as_json {
        let keys: Vec<_> = keys
            .map(|(key, state)| {
                json!({
                    "id": key.id.0,
                    "state": name(state),
                    "created_at": parse::rfc3339(key.created_at),
                    "age_seconds": now.since(key.created_at).as_secs(),
                    "activates_at": key.activates_at.map(parse::rfc3339),
                    "replaced_at": keyring.replaced_at(key.id, now).map(parse::rfc3339),
                })
            })
            .collect();
        print(&json!({
            "keyring": path,
            "encrypts": keyring.sealing_key(now).0,
            "keys": keys,
            "retired": retired,
            "warning": warning,
        }));
        return Ok(0);
    }
    let rows: Vec<Vec<String>> = keys
        .map(|(key, state)| {
            let since = match (state, keyring.replaced_at(key.id, now)) {
                (KeyState::Pending(at), _) => format!("encrypts from {}", parse::rfc3339(at)),
                (_, Some(at)) => format!("replaced at {}", parse::rfc3339(at)),
                _ => String::new(),
            };
            let age = format!("{} d", now.since(key.created_at).as_secs() / DAY.as_secs());
            vec![
                key.id.0.to_string(),
                name(state).into(),
                parse::rfc3339(key.created_at),
                age,
                since,
            ]
        })
        .chain(
            retired
                .iter()
                .map(|id| vec![id.to_string(), "retired".into(), String::new(), String::new()]),
        )
        .collect();
    table(&["KEY", "STATE", "CREATED", "AGE", ""], &rows);
    if let Some(warning) = warning {
        note(warning);
    }
    Ok(0)
}

fn name(state: KeyState) -> &'static str {
    match state {
        KeyState::Encrypts => "encrypts",
        KeyState::Decrypts => "decrypts",
        KeyState::Pending(_) => "pending",
    }
}

/// Warns about an old encrypting key. Its age alone does not make it unsafe, but it has been on
/// many machines by then.
fn old_age(keyring: &ClientKeyring, now: WallTime) -> Option<String> {
    let sealing = keyring.payload_keys().find(|key| key.id == keyring.sealing_key(now))?;
    let age = now.since(sealing.activates_at.unwrap_or(sealing.created_at));
    (age > SEALING_AGE_MAX).then(|| {
        let days = age.as_secs() / DAY.as_secs();
        format!(
            "warning: key {} has been encrypting for {days} days; `swarmmq keys rotate` adds the next one",
            sealing.id.0
        )
    })
}

fn rotate(target: &Target, activates_in: Duration, as_json: bool) -> Outcomes<u8> {
    let edit = Edit::of_client(&target.keyring_path()?)?;
    let now = parse::now();
    let activates_at = now.plus(activates_in);
    let (rotated, id) = edit.keyring.rotated(now, activates_at, &mut random).map_err(refused)?;
    edit.finish(&rotated.to_text())?;
    if as_json {
        print(&json!({"id": id.0, "activates_at": parse::rfc3339(activates_at)}));
    } else {
        print_line(format!("key {} encrypts from {}", id.0, parse::rfc3339(activates_at)));
        note(format!(
            "copy it to all other keyrings before then: `swarmmq keys export --id {} --out FILE`, then `swarmmq keys import FILE` there",
            id.0
        ));
    }
    Ok(0)
}

fn retire(
    target: &Target,
    id: Option<KeyId>,
    older_than: Option<Duration>,
    (force, consent): (bool, Consent),
    as_json: bool,
) -> Outcomes<u8> {
    let edit = Edit::of_client(&target.keyring_path()?)?;
    let now = parse::now();
    let retention = older_than.unwrap_or(RETENTION);
    let left_for = |id: KeyId| edit.keyring.replaced_at(id, now).map(|at| now.since(at));
    let ids: Vec<KeyId> = match id {
        Some(id) => {
            if let Some(time) = left_for(id).filter(|time| *time < retention && !force) {
                return Err(Failure::usage(
                    format!(
                        "key {} was not retired: it encrypted messages until {} ago, and they may stay for {}; without the key they cannot be decrypted",
                        id.0,
                        spell(time),
                        spell(retention)
                    ),
                    "wait, give the longest time that messages stay with --older-than, or use --force",
                ));
            }
            vec![id]
        }
        None => {
            let keys = edit.keyring.payload_keys().map(|key| key.id);
            keys.filter(|id| left_for(*id).is_some_and(|time| time >= retention)).collect()
        }
    };
    let mut keyring = edit.keyring.clone();
    for id in &ids {
        keyring = keyring.retired(now, *id).map_err(refused)?;
    }
    if !ids.is_empty() {
        let numbers: Vec<String> = ids.iter().map(|id| id.0.to_string()).collect();
        consent.confirm_blocking(&format!(
            "remove {} ({}); this keyring cannot decrypt their messages and backups afterwards",
            crate::support::output::counted(ids.len() as u64, "payload key"),
            numbers.join(", ")
        ))?;
        edit.finish(&keyring.to_text())?;
    }
    let ids: Vec<u32> = ids.iter().map(|id| id.0).collect();
    if as_json {
        print(&json!({"retired": ids}));
    } else if ids.is_empty() {
        print_line(format!(
            "nothing was retired: every key encrypted messages within the last {}",
            spell(retention)
        ));
    } else {
        ids.iter().for_each(|id| {
            print_line(format!(
                "key {id} is retired: this keyring can no longer decrypt its messages"
            ))
        });
    }
    Ok(0)
}

/// Formats a duration in the largest unit of which it has at least two.
fn spell(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let fit = units.into_iter().find(|(unit, _)| seconds >= 2 * unit);
    fit.map_or_else(|| format!("{seconds} s"), |(unit, name)| format!("{} {name}", seconds / unit))
}

fn export(target: &Target, ids: &[u32], out: &Path, as_json: bool) -> Outcomes<u8> {
    let keyring = load_keyring(&target.keyring_path()?)?;
    let ids: Vec<KeyId> = match ids {
        [] => keyring.payload_keys().map(|key| key.id).collect(),
        some => some.iter().copied().map(KeyId).collect(),
    };
    let text = keyring.export(&ids).map_err(refused)?;
    write(out, text.as_bytes())?;
    let ids: Vec<u32> = ids.iter().map(|id| id.0).collect();
    if as_json {
        print(&json!({"file": out, "ids": ids}));
    } else {
        print_line(format!(
            "{}: keys {ids:?}; the file can decrypt messages, so delete it after the import",
            out.display()
        ));
    }
    Ok(0)
}

fn import(target: &Target, file: &Path, takes_retired: bool, as_json: bool) -> Outcomes<u8> {
    let edit = Edit::of_client(&target.keyring_path()?)?;
    let (keyring, imported) =
        edit.keyring.imported_from(parse::now(), file, takes_retired).map_err(refused)?;
    let numbers = |ids: &[KeyId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
    if !imported.added.is_empty() {
        edit.finish(&keyring.to_text())?;
    }
    let Imported { added, known, retired } = &imported;
    let (added, known, retired) = (numbers(added), numbers(known), numbers(retired));
    if !retired.is_empty() {
        return Err(Failure::new(
            1,
            "key_retired",
            format!(
                "keys {retired:?} were retired in this keyring and were not added; added {added:?}"
            ),
            "if messages still need them, run the command again with --retired",
        ));
    }
    if as_json {
        print(&json!({"added": added, "known": known}));
    } else {
        print_line(format!("added {added:?}, known {known:?}"));
    }
    Ok(0)
}

/// `keys sync`: takes over the keys that the nodes use now.
fn sync(target: &Target, file: &Path, as_json: bool) -> Outcomes<u8> {
    let nodes = node::load(file)?;
    let path = target.keyring_path()?;
    let edit = Edit::of_client(&path)?;
    let synced = edit.keyring.with_node_keys(&nodes).map_err(|error| {
        Failure::usage(error.to_string(), "give the node.keyring of the same cluster")
    })?;
    let has_changed = !synced.is_same(&edit.keyring);
    if has_changed {
        edit.finish(&synced.to_text())?;
    }
    if as_json {
        print(&json!({"keyring": path, "changed": has_changed}));
    } else if has_changed {
        print_line(format!(
            "{path}: uses the keys of {} now; running clients load them automatically",
            file.display()
        ));
    } else {
        print_line(format!("{path}: has these keys already; nothing was changed"));
    }
    Ok(0)
}

fn refused(error: ChangeError) -> Failure {
    let message = error.to_string();
    match error {
        ChangeError::NoSuchKey(_) => Failure::usage(message, "`swarmmq keys ls` lists the keys"),
        ChangeError::InUse(_) => Failure::usage(
            message,
            "add another key with `swarmmq keys rotate`, and retire this one once the new key encrypts",
        ),
        ChangeError::Pending(_, at) => Failure::usage(
            message,
            format!(
                "it starts to encrypt at {}; `swarmmq keys rotate` with an earlier time overrules it",
                parse::rfc3339(at)
            ),
        ),
        ChangeError::AnotherCluster | ChangeError::Conflict(_) => Failure::usage(
            message,
            "rotate in one keyring only, and copy the key to the others with `swarmmq keys export` and `swarmmq keys import`",
        ),
        ChangeError::File(_) => {
            Failure::usage(message, "give a file that `swarmmq keys export` wrote")
        }
        ChangeError::Export(_) => {
            Failure::local(message, "use a file that `swarmmq keys export` wrote, unchanged")
        }
        ChangeError::NumbersExhausted => {
            Failure::local(message, "create new keyrings with `swarmmq keys generate --out DIR`")
        }
        ChangeError::Keyring(_) => Failure::local(
            message,
            "remove keys that are no longer needed: `swarmmq keys retire --older-than 30d`",
        ),
    }
}

/// A keyring that is being changed. The file is locked against other commands and replaced as a
/// whole or not at all.
pub(crate) struct Edit<K> {
    pub(crate) keyring: K,
    path: PathBuf,
    /// The locked file; dropping it releases the lock.
    file: File,
}

impl Edit<ClientKeyring> {
    fn of_client(path: &str) -> Outcomes<Self> {
        Self::begin(Path::new(path), |path| load_keyring(&path.to_string_lossy()))
    }
}

impl<K> Edit<K> {
    pub(crate) fn begin(given: &Path, load: impl Fn(&Path) -> Outcomes<K>) -> Outcomes<Self> {
        let failed = |error: std::io::Error| {
            Failure::usage(
                format!("cannot open the keyring {}: {error}", given.display()),
                "give the path of a keyring that this user may read",
            )
        };
        // A symbolic link stays one: the file behind it is replaced.
        let path = given.canonicalize().map_err(failed)?;
        loop {
            let file = File::open(&path).map_err(failed)?;
            flock(&file, FlockOperation::LockExclusive).map_err(|error| failed(error.into()))?;
            let (ours, there) =
                (file.metadata().map_err(failed)?, fs::metadata(&path).map_err(failed)?);
            if (ours.dev(), ours.ino()) != (there.dev(), there.ino()) {
                // Another command replaced the file while this one waited for the lock.
                continue;
            }
            let keyring = load(&path)?;
            return Ok(Self { keyring, path, file });
        }
    }

    /// Replaces the file by `text`, with the same owner and mode. After a crash, either the old or
    /// the new file is there.
    pub(crate) fn finish(self, text: &str) -> Outcomes<()> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = self.path.with_file_name(format!(".{name}.{}.tmp", std::process::id()));
        let directory = self.path.parent().unwrap_or(Path::new("."));
        let replaced = self.write(&temporary, text).and_then(|()| {
            fs::rename(&temporary, &self.path)?;
            File::open(directory)?.sync_all()
        });
        replaced.map_err(|error| {
            if temporary.exists() {
                take_back(&temporary);
            }
            Failure::local(
                format!(
                    "cannot replace {}: {error}; the keyring was not changed",
                    self.path.display()
                ),
                "check that this user may write to its directory, and that the disk has space",
            )
        })
    }

    fn write(&self, temporary: &Path, text: &str) -> std::io::Result<()> {
        let old = self.file.metadata()?;
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
        let new = file.metadata()?;
        if (old.uid(), old.gid()) != (new.uid(), new.gid()) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.set_permissions(old.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}
