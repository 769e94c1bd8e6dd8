//! The access keys of a front end, which follow their file.
//!
//! A removal never waits for the cluster: keys whose principals are not connected yet join later.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Deserializer, de};
use swarmmq_protocol::error::Code;
use swarmmq_server::is_exposed;
use swarmmq_sqs::{AccessKey, Callers, GroupQueue, Tenant};
use tokio::{sync::watch, time::sleep};
use zeroize::Zeroizing;

use super::{SqsArgs, tenant, watched::Watched};
use crate::support::{
    discover::Target,
    output::{Failure, Outcomes, note},
};

const SECRET_BYTES_MIN: usize = 16;
/// Pause before the next attempt to connect as a principal.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    keys: Option<BTreeMap<String, KeyEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyEntry {
    secret: Zeroizing<String>,
    /// From the directory of the file.
    keyring: PathBuf,
    prefix: Option<String>,
    /// Each as `NAME=ADDRESS@GROUP`.
    #[serde(default, deserialize_with = "group_queues")]
    queues: Vec<GroupQueue>,
}

fn group_queues<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<GroupQueue>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| text.parse().map_err(de::Error::custom)).collect()
}

/// What the keys of one tenant have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TenantName {
    keyring: String,
    prefix: String,
    queues: Vec<GroupQueue>,
}

struct AccessKeys {
    args: SqsArgs,
    target: Target,
    path: PathBuf,
    /// Those of the latest valid file, by id.
    entries: BTreeMap<String, KeyEntry>,
    tenants: BTreeMap<TenantName, Arc<Tenant>>,
    /// The ids of the keys that a warning has called left out.
    left_out: BTreeSet<String>,
    callers: watch::Sender<Arc<Callers>>,
}

/// Reads the keys in `path`, and connects as their principals. A task keeps the result up to date.
pub(super) async fn follow(
    args: &SqsArgs,
    target: &Target,
    path: &Path,
) -> Outcomes<watch::Receiver<Arc<Callers>>> {
    let file = Watched::open([path])?;
    let (callers, receiver) = watch::channel(Arc::new(Callers::Keys(BTreeMap::new())));
    let mut keys = AccessKeys {
        args: args.clone(),
        target: target.clone(),
        path: path.to_owned(),
        entries: entries_of(&file, path)?,
        tenants: BTreeMap::new(),
        left_out: BTreeSet::new(),
        callers,
    };
    keys.connect_at_start().await?;
    tokio::spawn(keys.run(file));
    Ok(receiver)
}

impl AccessKeys {
    async fn connect_at_start(&mut self) -> Outcomes<()> {
        let mut refusal = invalid(&self.path, "it has no key");
        for (name, ids) in self.unconnected() {
            match self.connect(name).await {
                Ok(()) => {}
                // A principal that is locked out must not stop the others (promise P4).
                Err(failure) if failure.code == Code::Unauthenticated.text() => {
                    self.warn_of(ids, &failure);
                    refusal = failure;
                }
                Err(failure) => {
                    let message = format!("{}: {}", ids.join(", "), failure.message);
                    return Err(Failure { message, ..failure });
                }
            }
        }
        if self.tenants.is_empty() { Err(refusal) } else { Ok(()) }
    }

    async fn run(mut self, mut file: Watched<1>) {
        loop {
            tokio::select! {
                () = file.changed() => self.reload(&file),
                () = self.keep_connecting() => {}
            }
        }
    }

    fn reload(&mut self, file: &Watched<1>) {
        match entries_of(file, &self.path) {
            Ok(entries) => {
                let named = BTreeSet::from_iter(entries.values().map(|key| self.name_of(key)));
                self.tenants.retain(|name, _| named.contains(name));
                self.entries = entries;
                self.left_out.clear();
                self.announce();
                note(format!("access keys reloaded; the file has {}", self.entries.len()));
            }
            Err(failure) => {
                note(format!("warning: the previous access keys stay in use: {}", failure.message));
            }
        }
    }

    /// Never returns. Cancel safe.
    async fn keep_connecting(&mut self) {
        loop {
            for (name, ids) in self.unconnected() {
                if let Err(failure) = self.connect(name).await {
                    self.warn_of(ids, &failure);
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn name_of(&self, key: &KeyEntry) -> TenantName {
        let directory = self.path.parent().unwrap_or(Path::new(""));
        let keyring = directory.join(&key.keyring).display().to_string();
        let prefix = key.prefix.as_ref().unwrap_or(&self.args.prefix).clone();
        TenantName { keyring, prefix, queues: key.queues.clone() }
    }

    /// The tenants without a connection, each with the ids of its keys.
    fn unconnected(&self) -> BTreeMap<TenantName, Vec<String>> {
        let mut all = BTreeMap::<TenantName, Vec<String>>::new();
        for (id, key) in &self.entries {
            all.entry(self.name_of(key)).or_default().push(id.clone());
        }
        all.retain(|name, _| !self.tenants.contains_key(name));
        all
    }

    async fn connect(&mut self, name: TenantName) -> Outcomes<()> {
        let target = Target { keyring: Some(name.keyring.clone()), ..self.target.clone() };
        let tenant = tenant(&self.args, &target, &name.prefix, &name.queues).await?;
        self.tenants.insert(name, tenant);
        self.announce();
        Ok(())
    }

    fn warn_of(&mut self, ids: Vec<String>, failure: &Failure) {
        for id in ids {
            if self.left_out.insert(id.clone()) {
                note(format!(
                    "warning: {id} is left out until its principal can connect: {}",
                    failure.message
                ));
            }
        }
    }

    /// Gives the front end the keys whose tenants are connected.
    fn announce(&self) {
        let mut keys = BTreeMap::new();
        for (id, entry) in &self.entries {
            let Some(tenant) = self.tenants.get(&self.name_of(entry)).cloned() else { continue };
            let key = AccessKey { id: id.clone(), secret: entry.secret.clone(), tenant };
            keys.insert(id.clone(), Arc::new(key));
        }
        self.callers.send_replace(Arc::new(Callers::Keys(keys)));
    }
}

fn invalid(path: &Path, why: &str) -> Failure {
    let hint = "each key needs a table [keys.ID] with `secret` and `keyring`";
    Failure::usage(format!("{}: {why}", path.display()), hint)
}

fn entries_of(file: &Watched<1>, path: &Path) -> Outcomes<BTreeMap<String, KeyEntry>> {
    let [text] = file.texts()?;
    let user = rustix::process::geteuid().as_raw();
    if fs::metadata(path).is_ok_and(|file| is_exposed(file.mode(), file.uid(), user)) {
        note(format!(
            "warning: other users can read {}; protect it with `chmod 600`",
            path.display()
        ));
    }
    // The error of the parser may quote a secret.
    let line = |error: toml::de::Error| {
        1 + text[..error.span().map_or(0, |span| span.start)].matches('\n').count()
    };
    let file: CredentialsFile = toml::from_str(&text)
        .map_err(|error| invalid(path, &format!("a mistake near line {}", line(error))))?;
    // Most programs empty a file before they write it.
    let keys = file
        .keys
        .ok_or_else(|| invalid(path, "it is empty; a file without keys has the line [keys]"))?;
    match keys.iter().find(|(_, key)| key.secret.len() < SECRET_BYTES_MIN) {
        Some((id, _)) => {
            let why = format!("the secret of {id} has fewer than {SECRET_BYTES_MIN} characters");
            Err(invalid(path, &why))
        }
        None => Ok(keys),
    }
}
