//! Finds the servers and the keyring of a command: from its options, the environment, the local
//! cluster in this directory, or the current context; in this order.

use std::{env, io::ErrorKind, path::Path, sync::Once, time::Duration};

use clap::Args;
use serde_json::Value;
use swarmmq_client::{Options, SwarmMq};
pub(crate) use swarmmq_local_cluster::{CLUSTER, LOCAL};
pub(crate) use swarmmq_operate::keyrings::load_keyring;
use swarmmq_operate::keyrings::warn_if_exposed;
use swarmmq_text::CONFIGURATION_BYTES_MAX;

use super::{
    contexts::{Context, Contexts},
    output::{Failure, Outcomes, note},
    parse,
};

/// Longest wait for the first connection.
pub(crate) const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// Wait after which the command prints what it waits for. Longer than `status` waits.
const SILENT_TIME_MAX: Duration = Duration::from_secs(4);

/// Longest wait for a session to close.
pub(crate) const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

static SHADOW_NOTE: Once = Once::new();

/// Options of every command that connects to a cluster.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Target {
    /// Nodes to connect to, as HOST:PORT separated by commas [env: SWARMMQ_SERVERS]
    #[arg(long, global = true)]
    pub(crate) servers: Option<String>,
    /// Path of the client keyring [env: SWARMMQ_KEYRING]
    #[arg(long, global = true)]
    pub(crate) keyring: Option<String>,
    /// Use the servers and the keyring of this context [env: SWARMMQ_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) context: Option<String>,
}

impl Target {
    /// The servers of the option or the environment.
    pub(crate) fn given_servers(&self) -> Option<String> {
        self.servers.clone().or_else(|| env::var("SWARMMQ_SERVERS").ok())
    }

    /// The variables with which another process finds the same cluster, and uses the same keyring.
    pub(crate) fn variables(&self) -> Outcomes<Vec<(&'static str, String)>> {
        let (servers, keyring) = self.find()?;
        let keyring = std::path::absolute(&keyring).map_or(keyring, |it| it.display().to_string());
        Ok(vec![("SWARMMQ_SERVERS", servers.join(",")), ("SWARMMQ_KEYRING", keyring)])
    }

    /// Returns the servers and the path of the keyring.
    pub(crate) fn find(&self) -> Outcomes<(Vec<String>, String)> {
        let named = |name: &str| Contexts::at_start()?.get(name).cloned();
        let variable = |name| env::var(name).ok();
        let (mut servers, mut keyring) = (self.servers.clone(), self.keyring.clone());
        let mut fill = |from: (Option<String>, Option<String>)| {
            (servers, keyring) = (servers.take().or(from.0), keyring.take().or(from.1));
            servers.is_some() && keyring.is_some()
        };
        let both = |context: Option<Context>| context.map(|it| (it.servers, it.keyring)).unzip();
        if let (None, None, Some(name)) =
            (&self.servers, &self.context, variable("SWARMMQ_CONTEXT"))
            && variable("SWARMMQ_SERVERS").is_some()
        {
            SHADOW_NOTE.call_once(|| {
                note(format!("using SWARMMQ_SERVERS; for the other add --context {name}"))
            });
        }
        // What comes later does not matter once both are known, not even if it is damaged.
        let is_complete = fill(both(self.context.as_deref().map(named).transpose()?))
            || fill((variable("SWARMMQ_SERVERS"), variable("SWARMMQ_KEYRING")))
            || fill(both(variable("SWARMMQ_CONTEXT").as_deref().map(named).transpose()?));
        let local = if is_complete { None } else { local_cluster()? };
        if !is_complete && let Some(current) = &Contexts::at_start()?.current {
            match local {
                None => _ = fill(both(Some(named(current)?))),
                Some(_) => SHADOW_NOTE.call_once(|| {
                    note(format!(
                        "using the cluster in ./{LOCAL}; for the other add --context {current}"
                    ));
                }),
            }
        }
        let servers = match (servers, &local) {
            (Some(configured), _) => parse::servers(&configured).map_err(|message| {
                Failure::usage(message, "check --servers and SWARMMQ_SERVERS")
            })?,
            (None, Some(local)) => {
                let nodes = local["nodes"].as_array().cloned().unwrap_or_default();
                nodes.iter().filter_map(|node| node["client"].as_str().map(str::to_owned)).collect()
            }
            (None, None) => vec!["127.0.0.1:7420".to_owned()],
        };
        let local = local.as_ref().and_then(|local| local["keyring"].as_str().map(str::to_owned));
        let keyring = keyring.or(local).ok_or_else(|| {
            Failure::usage(
                "no keyring is given: the client needs one to encrypt and decrypt messages",
                "give --keyring FILE or --context NAME, or set SWARMMQ_KEYRING; `swarmmq dev up` creates a local cluster with a keyring",
            )
        })?;
        Ok((servers, keyring))
    }

    /// Path of the client keyring.
    pub(crate) fn keyring_path(&self) -> Outcomes<String> {
        self.find().map(|(_, keyring)| keyring)
    }

    /// Whether the servers belong to the local cluster in `directory`. False if that cannot be
    /// found out.
    pub(crate) fn is_local(&self, directory: &Path) -> bool {
        let Ok((servers, _)) = self.find() else { return false };
        let Ok(cluster) = swarmmq_local_cluster::Cluster::load(directory) else {
            return false;
        };
        cluster.nodes.iter().any(|node| servers.contains(&node.client))
    }

    /// Connection options with the servers and the loaded keyring.
    pub(crate) fn options(&self, connect_timeout: Duration) -> Outcomes<Options> {
        let (servers, keyring) = self.find()?;
        let mut options = Options::new(servers, load_keyring(&keyring)?).zone_from_env()?;
        options.connect_timeout = connect_timeout;
        options.on_trouble = |text| note(format!("warning: {text}"));
        warn_if_exposed(Path::new(&keyring));
        Ok(options)
    }

    /// Connects to the cluster.
    pub(crate) async fn connect(&self, timeout: Duration) -> Outcomes<SwarmMq> {
        self.connect_with(self.options(timeout)?).await
    }

    /// Connects for administration: nodes accept such clients beyond their limit of connections.
    pub(crate) async fn connect_to_administrate(&self, timeout: Duration) -> Outcomes<SwarmMq> {
        let mut options = self.options(timeout)?;
        options.administration = true;
        self.connect_with(options).await
    }

    /// Connects with options that the caller has changed.
    pub(crate) async fn connect_with(&self, options: Options) -> Outcomes<SwarmMq> {
        let timeout = options.connect_timeout;
        let patience =
            format!("waiting for {}, at most {} s", options.servers.join(","), timeout.as_secs());
        let mut connecting = std::pin::pin!(SwarmMq::connect(options));
        let connected = tokio::select! {
            connected = &mut connecting => connected,
            () = tokio::time::sleep(SILENT_TIME_MAX) => {
                note(patience);
                connecting.await
            }
        };
        connected.map_err(|error| self.explain(error.into()))
    }

    /// Replaces the hint of an unreachable local cluster with how to start it.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let configured = self.given_servers().is_some()
            || self.context.is_some()
            || env::var_os("SWARMMQ_CONTEXT").is_some();
        if failure.code != "unreachable" || configured || !Path::new(LOCAL).join(CLUSTER).exists() {
            return failure;
        }
        let hint = format!("start the local cluster in ./{LOCAL} with `swarmmq dev up`");
        Failure { hint, ..failure }
    }
}

/// Reads `cluster.json` of the local cluster in this directory, if there is one.
fn local_cluster() -> Outcomes<Option<Value>> {
    let path = Path::new(LOCAL).join(CLUSTER);
    let text = match swarmmq_text::read_file(&path, CONFIGURATION_BYTES_MAX) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(Failure::local(
                format!("cannot read {}: {error}", path.display()),
                "check its permissions, or give --servers and --keyring",
            ));
        }
    };
    serde_json::from_str(&text).map(Some).map_err(|error| {
        Failure::local(
            format!("{} is damaged: {error}", path.display()),
            "restore it, or give --servers and --keyring",
        )
    })
}

/// Rejects `--keyring` for nodes. A node must never get a keyring that decrypts messages, not even
/// one that it would not read (safety rule 25).
pub(crate) fn refuse_keyring(target: &Target) -> Outcomes<()> {
    if target.keyring.is_none() {
        return Ok(());
    }
    Err(Failure::usage(
        "--keyring is for clients: a node must not be able to decrypt messages",
        "omit it; the node uses the keyring that its node.toml names",
    ))
}
