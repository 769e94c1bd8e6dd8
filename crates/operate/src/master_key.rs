//! Finds the operator's master key, and keeps the latest roster that was signed here.

use std::{
    env, fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Stdio,
    sync::OnceLock,
    time::Duration,
};

use swarmmq_admin::roster::Roster;
use swarmmq_protocol::{key_pair::PublicKey, principal::is_root, time::format_duration};
use swarmmq_seal::{ClientKeyring, MasterKey};
use swarmmq_text::{CONFIGURATION_BYTES_MAX, KEY_BYTES_MAX};
use tokio::{io::AsyncReadExt, process::Command};
use zeroize::Zeroizing;

use crate::{
    failure::{Failure, Outcomes},
    keyrings::{self, KEY_FILE, ROSTER_FILE},
    notes::note,
};

/// What is read of a key command's output.
const OUTPUT_BYTES_MAX: usize = 4096;
const WITHOUT_IT: &str = "without it, except just after a restore, sending, receiving, backups and `swarmmq access disable` still work";

/// A key command may prompt for a passphrase, so a process runs it only once.
static LOADED: OnceLock<MasterKey> = OnceLock::new();

/// Where the master key is. Without a file and a command, the environment names them; without that,
/// it is beside the keyring.
#[derive(Clone, Debug, Default)]
pub struct MasterKeySource {
    /// File with the key.
    pub file: Option<PathBuf>,
    /// Shell command that prints the key.
    pub command: Option<String>,
    /// Longest wait for that command. `None`: a minute.
    pub timeout: Option<Duration>,
}

/// The master key, and the place of its latest roster.
pub struct Operator {
    pub(crate) key: MasterKey,
    /// Where the latest roster that was signed here is kept.
    pub roster_file: PathBuf,
    /// The key of the operator's keyring, if that is root's.
    pub(crate) root: Option<PublicKey>,
}

impl MasterKeySource {
    /// Loads the master key of the cluster of `keyring`, which was read from a file.
    pub async fn load(&self, keyring: &ClientKeyring) -> Outcomes<Operator> {
        let (file, command) = match (&self.file, &self.command) {
            (None, None) => (
                env::var_os("SWARMMQ_MASTER_KEY_FILE").map(PathBuf::from),
                env::var("SWARMMQ_MASTER_KEY_COMMAND").ok(),
            ),
            (file, command) => (file.clone(), command.clone()),
        };
        let beside = || keyring.source().expect("it has a file").with_file_name(KEY_FILE);
        let file = file.unwrap_or_else(beside);
        let key = match (LOADED.get(), command) {
            (Some(key), _) => key.clone(),
            (None, None) => read(&file)?,
            (None, Some(command)) => {
                run(&command, self.timeout.unwrap_or(Duration::from_secs(60))).await?
            }
        };
        if key.public() != *keyring.master() {
            return Err(failure("this master key is that of another cluster than the keyring"));
        }
        let root = is_root(keyring.principal()).then(|| keyring.private_key().public());
        let key = LOADED.get_or_init(|| key).clone();
        Ok(Operator { key, roster_file: file.with_file_name(ROSTER_FILE), root })
    }
}

fn failure(what: impl std::fmt::Display) -> Failure {
    let hint =
        format!("give the master key with --master-key-file or --master-key-command; {WITHOUT_IT}");
    Failure::new(2, "master_key", format!("{what}; nothing was changed"), hint)
}

/// Reads a file with a master key.
fn read(file: &Path) -> Outcomes<MasterKey> {
    let text = swarmmq_text::read_file(file, KEY_BYTES_MAX).map_err(|error| {
        failure(format!(
            "this needs the master key, and {} cannot be read: {error}",
            file.display()
        ))
    })?;
    keyrings::warn_if_exposed(file);
    MasterKey::parse(&text).map_err(|error| failure(format!("{}: {error}", file.display())))
}

async fn run(command: &str, time_max: Duration) -> Outcomes<MasterKey> {
    let mut output = Zeroizing::new(Vec::with_capacity(2 * OUTPUT_BYTES_MAX));
    let running = async {
        let mut shell = Command::new("sh");
        let mut child =
            shell.args(["-c", command]).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let pipe = child.stdout.take().expect("it is piped");
        pipe.take(OUTPUT_BYTES_MAX as u64).read_to_end(&mut output).await?;
        child.wait().await
    };
    let why = match tokio::time::timeout(time_max, running).await {
        Err(_) => format!("has not ended within {}", format_duration(time_max)),
        Ok(Err(error)) => format!("cannot be run: {error}"),
        Ok(Ok(status)) if !status.success() => format!("has failed ({status})"),
        Ok(Ok(_)) => {
            let text = swarmmq_text::read(output.as_slice(), KEY_BYTES_MAX);
            match text.map(|text| MasterKey::parse(&text)) {
                Ok(Ok(key)) => return Ok(key),
                _ => "has printed something else than 64 hex digits".to_owned(),
            }
        }
    };
    Err(failure(format!("the command for the master key {why}")))
}

impl Operator {
    /// The latest roster that was signed here and accepted, if any.
    pub fn remembered(&self) -> Outcomes<Option<Roster>> {
        let unusable = |why: String| {
            let hint = "delete that file, and compare `swarmmq access ls` with what you expect";
            Failure::local(
                format!("{}: {why}; nothing was changed", self.roster_file.display()),
                hint,
            )
        };
        let text = match swarmmq_text::read_file(&self.roster_file, CONFIGURATION_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| unusable(error.to_string()))?,
        };
        let roster = Roster::from_hex(&text).ok_or_else(|| unusable("it is damaged".into()))?;
        Ok(Some(roster).filter(|roster| roster.master == self.key.public()))
    }

    /// Keeps a roster that the cluster has accepted, so that no node can take it back unnoticed.
    pub(crate) fn remember(&self, roster: &Roster) {
        let temporary = self.roster_file.with_extension(format!("{}.tmp", std::process::id()));
        let written = keyrings::write(&temporary, roster.to_hex().as_bytes());
        let renamed = written.map_err(|failure| failure.message).and_then(|()| {
            fs::rename(&temporary, &self.roster_file).map_err(|error| error.to_string())
        });
        if let Err(why) = renamed {
            note(format!(
                "warning: this machine will not notice if a restore or a node takes this change back: {why}"
            ));
        }
    }
}
