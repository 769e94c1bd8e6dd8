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
use swarmmq_client::{Code, Options, SwarmMq};
use swarmmq_protocol::{key_pair::PublicKey, principal::is_root, time::format_duration};
use swarmmq_seal::{ClientKeyring, Keys, MasterKey};
use swarmmq_text::{CONFIGURATION_BYTES_MAX, KEY_BYTES_MAX};
use tokio::{io::AsyncReadExt, process::Command};
use zeroize::Zeroizing;

use crate::{
    failure::{Failure, Outcomes},
    keyrings::{self, KEY_FILE, ROSTER_FILE},
    notes::note,
    random::random,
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
    /// The file that the key was read from. `None`: a command has printed it.
    pub key_file: Option<PathBuf>,
    /// The operator's own keyring.
    keyring: ClientKeyring,
}

impl MasterKeySource {
    /// Loads the master key of the cluster of `keyring`, which was read from a file.
    pub async fn load(&self, keyring: &ClientKeyring) -> Outcomes<Operator> {
        let (file, command) = self.resolve(keyring);
        let key_file = command.is_none().then(|| file.clone());
        let key = match (LOADED.get(), command) {
            (Some(key), _) => key.clone(),
            (None, None) => read(&file)?,
            (None, Some(command)) => {
                run(&command, self.timeout.unwrap_or(Duration::from_secs(60))).await?
            }
        };
        let roster_file = file.with_file_name(ROSTER_FILE);
        let operator = Operator { key, roster_file, key_file, keyring: keyring.clone() };
        operator.check_key()?;
        LOADED.get_or_init(|| operator.key.clone());
        Ok(operator)
    }

    /// The key that an interrupted replacement has written to `out`, or else beside the master key.
    /// Only the cluster can tell whether it is in force.
    pub fn load_successor(
        &self,
        keyring: &ClientKeyring,
        out: Option<&Path>,
    ) -> Outcomes<Option<Operator>> {
        let (file, _) = self.resolve(keyring);
        let written = out.map_or_else(|| successor_file(&file), Path::to_owned);
        if !written.exists() {
            return Ok(None);
        }
        let key = read(&written)?;
        let roster_file = file.with_file_name(ROSTER_FILE);
        Ok(Some(Operator { key, roster_file, key_file: Some(written), keyring: keyring.clone() }))
    }

    /// The file with the key, and the command that takes its place.
    fn resolve(&self, keyring: &ClientKeyring) -> (PathBuf, Option<String>) {
        let (file, command) = match (&self.file, &self.command) {
            (None, None) => (
                env::var_os("SWARMMQ_MASTER_KEY_FILE").map(PathBuf::from),
                env::var("SWARMMQ_MASTER_KEY_COMMAND").ok(),
            ),
            (file, command) => (file.clone(), command.clone()),
        };
        let beside = || keyring.source().expect("it has a file").with_file_name(KEY_FILE);
        (file.unwrap_or_else(beside), command)
    }
}

/// Where the key that replaces the one in `file` waits until it is in force.
pub fn successor_file(file: &Path) -> PathBuf {
    file.with_added_extension("new")
}

/// Whether a node has refused the key of a connection.
pub fn is_wrong_key(failure: &Failure) -> bool {
    [Code::Unauthenticated, Code::Throttled].iter().any(|code| failure.code == code.text())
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
    /// Refuses a key that the roster file shows to be wrong. A keyring can name a master key that
    /// has been replaced, so without that file only the cluster can tell.
    fn check_key(&self) -> Outcomes<()> {
        let Some(roster) = self.read_roster()? else { return Ok(()) };
        let key = self.key.public();
        if roster.contents.edition.has_replaced(&key) {
            return Err(failure("this master key has been replaced"));
        }
        let is_in_roster =
            roster.master == key && roster.first_master() == *self.keyring.first_master();
        if key == *self.keyring.master() || is_in_roster {
            return Ok(());
        }
        Err(failure(format!(
            "this master key is that of another cluster than the keyring, or is newer than {}",
            self.roster_file.display()
        )))
    }

    /// The public key of the master key.
    pub fn public_key(&self) -> PublicKey {
        self.key.public()
    }

    /// The operator with a new master key, which its first change puts in force, and the text of a
    /// file with that key.
    pub fn successor(&self) -> Outcomes<(Self, Zeroizing<String>)> {
        let key = self.key.successor(&mut random).map_err(keyrings::unlucky)?;
        let text = key.to_text();
        let (roster_file, keyring) = (self.roster_file.clone(), self.keyring.clone());
        Ok((Self { key, roster_file, key_file: None, keyring }, text))
    }

    /// The key of the operator's keyring, if that is root's.
    pub(crate) fn root_key(&self) -> Option<PublicKey> {
        is_root(self.keyring.principal()).then(|| self.keyring.private_key().public())
    }

    /// A keyring with which `key` connects as root.
    pub(crate) fn keyring_of(&self, key: &MasterKey) -> ClientKeyring {
        self.keyring.for_principal(None, key.signing_key().clone())
    }

    /// The keys with which `name` seals in a `roster` that was just made. `None`: it is no member.
    pub(crate) fn keys_of_sender(&self, roster: &Roster, name: &str) -> Outcomes<Option<Keys>> {
        let keys = self.key.keys_of_sender(roster, (name, &self.keyring), &mut random);
        keys.map_err(|error| Failure::new(4, "forged", error.to_string(), ""))
    }

    /// Connects as root by the master key, for administration.
    ///
    /// A cluster that was restored from an old backup knows only a key that has been replaced
    /// since. So those are tried next.
    pub async fn connect(
        &self,
        mut options: Options,
        connect: impl AsyncFn(Options) -> Outcomes<SwarmMq>,
    ) -> Outcomes<SwarmMq> {
        options.administration = true;
        let with = |key: &MasterKey| {
            let mut options = options.clone();
            options.keyring = self.keyring_of(key);
            options
        };
        let refusal = match connect(with(&self.key)).await {
            Err(failure) if is_wrong_key(&failure) => failure,
            result => return result,
        };
        let replaced = self.remembered()?.map(|roster| self.key.replaced_keys(&roster));
        for key in replaced.unwrap_or_default() {
            match connect(with(&key)).await {
                Err(failure) if is_wrong_key(&failure) => {}
                result => return result,
            }
        }
        let hint = "use the latest master key of this cluster with the latest master.roster beside it, and a keyring with its present admission key and node_public_key";
        Err(Failure { hint: hint.to_owned(), ..refusal })
    }

    /// The latest roster that was signed here and accepted, if any.
    pub fn remembered(&self) -> Outcomes<Option<Roster>> {
        Ok(self.read_roster()?.filter(|roster| self.key.can_follow(roster)))
    }

    fn read_roster(&self) -> Outcomes<Option<Roster>> {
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
        Roster::from_hex(&text).map(Some).ok_or_else(|| unusable("it is damaged".into()))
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
