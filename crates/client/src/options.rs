//! Options of a client, and how a URL or the environment gives them.

use std::{env, path::Path, sync::Arc, time::Duration};

use swarmmq_protocol::id::Zone;
use swarmmq_seal::{ClientKeyring, KeyLimits};

#[cfg(doc)]
use crate::SwarmMq;
use crate::{Error, socket::MemoryNetwork};

const SCHEME: &str = "swarmmq://";
/// Port of a server that names none.
const PORT: u16 = 7420;
const SERVERS_VARIABLE: &str = "SWARMMQ_SERVERS";
const KEYRING_VARIABLE: &str = "SWARMMQ_KEYRING";
const ZONE_VARIABLE: &str = "SWARMMQ_ZONE";

/// Defines a builder method for each field. With `into` it takes all that converts to the field.
macro_rules! setters {
    () => {};
    ($field:ident: into $type:ty, $($rest:tt)*) => {
        #[doc = concat!("Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ").")]
        #[must_use]
        pub fn $field(self, $field: impl Into<$type>) -> Self {
            Self { $field: $field.into(), ..self }
        }
        setters! { $($rest)* }
    };
    ($field:ident: $type:ty, $($rest:tt)*) => {
        #[doc = concat!("Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ").")]
        #[must_use]
        pub fn $field(self, $field: $type) -> Self {
            Self { $field, ..self }
        }
        setters! { $($rest)* }
    };
}
pub(crate) use setters;

/// Servers, credentials and timeouts of a client. Each field has a method of the same name that
/// sets it.
///
/// ```
/// use std::time::Duration;
/// # use swarmmq_client::SwarmMq;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), swarmmq_client::Error> {
/// # let cluster = swarmmq_testing::TestCluster::start().await;
/// # let options = cluster.options();
/// // let options = Options::from_env()?;
/// let client = SwarmMq::connect(options.connect_timeout(Duration::from_secs(60))).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// `HOST:PORT` of one or more nodes of the same cluster. The client tries them in random order.
    pub servers: Vec<String>,
    /// The identity of this client. The keys of messages come from the cluster.
    pub keyring: ClientKeyring,
    /// Timeout for the first connection. Default 10 s. Later reconnects continue as long as a
    /// handle exists.
    pub connect_timeout: Duration,
    /// Timeout for [`SwarmMq::resolve`], [`SwarmMq::admin`] and [`SwarmMq::peek`]. Default 30 s.
    /// Producers and consumers have their own deadlines.
    pub deadline: Duration,
    /// Time for ending sessions in the cluster. Default 5 s.
    ///
    /// It applies to all sessions together when the client closes, and to one session when a
    /// consumer closes. For a closing producer it starts when the last outcome is known.
    pub close_timeout: Duration,
    /// Time without a sign of life after which a connection counts as broken. Default 10 s, at
    /// least 100 ms.
    ///
    /// After half of this time the client sends a ping. If the client knows another node, it pings
    /// sooner and tries that node as well. It switches after 0.6 s in all, if the other node
    /// accepts it; near the node and with work under way, after 0.2 s. It waits longer if a recent
    /// switch proved premature.
    pub keepalive_timeout: Duration,
    /// Connect to shard leaders directly. Default true.
    ///
    /// The client then asks the cluster for leaders and addresses. It publishes to reachable
    /// leaders, and moves its gateway connection to the leader of the shards that it consumes. It
    /// can fall back to any node that the cluster names. If false, all traffic goes via one of
    /// `servers`.
    pub direct: bool,
    /// Zone in which this client runs. Default: none.
    ///
    /// With `direct`, the client moves its gateway connection to a node in this zone if there is
    /// one. Messages then cross at most one border between zones on their way to a consumer.
    pub zone: Option<Zone>,
    /// Gets a sentence when the client has been refused or without a majority for 5 s, then once a
    /// minute, and at the end. It must not block. Default: a warning through `tracing`.
    pub on_trouble: fn(&str),
    /// Restrict this client to [`SwarmMq::admin`]. Default false. A node at its connection limit
    /// still accepts a few such connections, so that an operator can find the cause.
    pub administration: bool,
    /// Whether a message creates its address if that does not exist. Default true. Otherwise it
    /// fails with code `no_such_address`.
    pub sends_create: bool,
    /// Interval between checks of the keyring file for changes. Default 1 s.
    ///
    /// `None`: only [`SwarmMq::reload_keyring`] checks the file. A keyring that was not loaded from
    /// a file is never checked.
    pub keyring_check_interval: Option<Duration>,
    /// How much one session key may encrypt before the session derives a new one. Smaller limits
    /// are safe, larger ones are not.
    pub key_limits: KeyLimits,
    /// Number of tasks that encrypt, decrypt and send, from 1 to 64. Default 1.
    ///
    /// On a runtime with several threads each can use a processor. Each has connections of its own,
    /// which count against a quota. A new producer, consumer or puller goes to the next task and
    /// stays there with its clones, so it takes several of them to gain anything.
    pub tasks: usize,
    pub(crate) memory: Option<Arc<dyn MemoryNetwork>>,
}

impl Options {
    /// Options with default timeouts.
    pub fn new(servers: Vec<String>, keyring: ClientKeyring) -> Self {
        Self {
            servers,
            keyring,
            connect_timeout: Duration::from_secs(10),
            deadline: Duration::from_secs(30),
            close_timeout: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(10),
            direct: true,
            zone: None,
            on_trouble: |text| tracing::warn!("{text}"),
            administration: false,
            sends_create: true,
            keyring_check_interval: Some(Duration::from_secs(1)),
            key_limits: KeyLimits::default(),
            tasks: 1,
            memory: None,
        }
    }

    /// Reads `swarmmq://HOST[:PORT],HOST[:PORT]?keyring=PATH`, and loads the keyring file.
    ///
    /// The default port is 7420. Without `keyring`, the variable `SWARMMQ_KEYRING` names the file.
    /// In the path, write `%`, `&` and `#` as `%25`, `%26` and `%23`. A URL holds no secrets.
    ///
    /// Fails with [`Error::Configuration`], or with [`Error::Keyring`] if the file is unusable.
    pub fn from_url(url: &str) -> Result<Self, Error> {
        let (servers, keyring) = parse_url(url).map_err(|why| {
            Error::Configuration(format!(
                "invalid URL: {why}; write {SCHEME}HOST:PORT?keyring=PATH"
            ))
        })?;
        Self::load(servers, &keyring.map_or_else(|| variable(KEYRING_VARIABLE), Ok)?)
    }

    /// Reads the variables that the command line uses, and loads the keyring file.
    ///
    /// `SWARMMQ_SERVERS` is `HOST:PORT`, or several separated by commas. `SWARMMQ_KEYRING` is the
    /// path of the keyring. `eval "$(swarmmq dev env)"` sets both for a local cluster.
    /// `SWARMMQ_ZONE` may name the [zone](#structfield.zone).
    ///
    /// Fails with [`Error::Configuration`], or with [`Error::Keyring`] if the file is unusable.
    pub fn from_env() -> Result<Self, Error> {
        let servers = parse_servers(&variable(SERVERS_VARIABLE)?)
            .map_err(|why| Error::Configuration(format!("invalid {SERVERS_VARIABLE}: {why}")))?;
        Self::load(servers, &variable(KEYRING_VARIABLE)?)?.zone_from_env()
    }

    /// Takes the [zone](#structfield.zone) from `SWARMMQ_ZONE`, unless that is missing or empty.
    ///
    /// Fails with [`Error::Configuration`] if it is no name of a zone.
    pub fn zone_from_env(self) -> Result<Self, Error> {
        let Some(name) = env::var_os(ZONE_VARIABLE).filter(|name| !name.is_empty()) else {
            return Ok(self);
        };
        let invalid = || format!("invalid {ZONE_VARIABLE}: a zone has {}", Zone::RULE);
        let zone = name.to_str().and_then(Zone::parse);
        Ok(self.zone(zone.ok_or_else(|| Error::Configuration(invalid()))?))
    }

    fn load(servers: Vec<String>, keyring: &str) -> Result<Self, Error> {
        let keyring = ClientKeyring::load(Path::new(keyring))
            .map_err(|error| Error::Keyring { message: error.to_string() })?;
        Ok(Self::new(servers, keyring))
    }

    setters! {
        servers: Vec<String>,
        keyring: ClientKeyring,
        connect_timeout: Duration,
        deadline: Duration,
        close_timeout: Duration,
        keepalive_timeout: Duration,
        direct: bool,
        zone: into Option<Zone>,
        on_trouble: fn(&str),
        administration: bool,
        sends_create: bool,
        keyring_check_interval: into Option<Duration>,
        key_limits: KeyLimits,
        tasks: usize,
    }

    /// Makes all connections through `network`. Only for `swarmmq-testing`; it may change.
    #[doc(hidden)]
    #[must_use]
    pub fn in_memory(self, network: Arc<dyn MemoryNetwork>) -> Self {
        Self { memory: Some(network), ..self }
    }
}

/// See [`Options::from_url`].
impl TryFrom<&str> for Options {
    type Error = Error;

    fn try_from(url: &str) -> Result<Self, Error> {
        Self::from_url(url)
    }
}

/// See [`Options::from_url`].
impl TryFrom<&String> for Options {
    type Error = Error;

    fn try_from(url: &String) -> Result<Self, Error> {
        Self::from_url(url)
    }
}

/// See [`Options::from_url`].
impl TryFrom<String> for Options {
    type Error = Error;

    fn try_from(url: String) -> Result<Self, Error> {
        Self::from_url(&url)
    }
}

fn variable(name: &str) -> Result<String, Error> {
    env::var(name).map_err(|error| {
        Error::Configuration(match error {
            env::VarError::NotPresent => {
                format!("{name} is not set; for a local cluster run: eval \"$(swarmmq dev env)\"")
            }
            env::VarError::NotUnicode(_) => format!("{name} is not UTF-8"),
        })
    })
}

/// Returns the servers and the path of the keyring. Errors quote nothing that may be a password.
fn parse_url(url: &str) -> Result<(Vec<String>, Option<String>), String> {
    let rest = url.strip_prefix(SCHEME).ok_or(format!("it does not start with {SCHEME}"))?;
    let (servers, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut keyring = None;
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let path = parameter.strip_prefix("keyring=").ok_or("its only parameter is `keyring`")?;
        let path = percent_decode(path).ok_or("the path of the keyring has a wrong % or a #")?;
        if keyring.replace(path).is_some() {
            return Err("it names two keyrings".into());
        }
    }
    Ok((parse_servers(servers.strip_suffix('/').unwrap_or(servers))?, keyring))
}

fn parse_servers(text: &str) -> Result<Vec<String>, String> {
    if text.contains('@') {
        return Err("credentials belong in the keyring".into());
    }
    let parse = |server: &str| parse_server(server).ok_or(format!("{server:?} is not HOST:PORT"));
    text.split(',').map(str::trim).map(parse).collect()
}

fn parse_server(server: &str) -> Option<String> {
    let (host, port) = match server.rsplit_once(':') {
        Some((host, port)) if !server.ends_with(']') => (host, port.parse().ok()?),
        _ => (server, PORT),
    };
    let is_valid = match host.strip_prefix('[') {
        Some(address) => address.strip_suffix(']')?.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
    };
    (is_valid && !host.is_empty() && port > 0).then(|| format!("{host}:{port}"))
}

/// RFC 3986, 2.1. `None`: an escape is invalid, or the text has a fragment.
fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8().ok()?;
    // The library keeps an invalid escape as it is. Each valid one is two bytes shorter.
    let are_escapes_valid = decoded.len() + 2 * text.matches('%').count() == text.len();
    (are_escapes_valid && !text.contains('#')).then(|| decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_servers_and_a_keyring() {
        for (url, servers, keyring) in [
            ("swarmmq://a.example", "a.example:7420", None),
            ("swarmmq://a:1,b,10.0.0.1:2/", "a:1,b:7420,10.0.0.1:2", None),
            ("swarmmq://[::1],[::2]:9?keyring=/k", "[::1]:7420,[::2]:9", Some("/k")),
            ("swarmmq://a/?keyring=my%20keys/a%26b@c", "a:7420", Some("my keys/a&b@c")),
        ] {
            let (found, path) = parse_url(url).unwrap();
            assert_eq!((found.join(",").as_str(), path.as_deref()), (servers, keyring), "{url}");
        }
    }

    #[test]
    fn an_invalid_url_is_refused_without_quoting_a_password() {
        for (url, why) in [
            ("amqp://me:secret@a", "does not start with swarmmq://"),
            ("swarmmq://me:secret@a", "credentials belong in the keyring"),
            ("swarmmq://a?token=secret", "only parameter"),
            ("swarmmq://a?keyring=x&keyring=y", "two keyrings"),
            ("swarmmq://a?keyring=100%", "wrong %"),
            ("swarmmq://a?keyring=x#y", "wrong %"),
            ("swarmmq://", "not HOST:PORT"),
            ("swarmmq://a,,b", "not HOST:PORT"),
            ("swarmmq://a:0", "not HOST:PORT"),
            ("swarmmq://a:65536", "not HOST:PORT"),
            ("swarmmq://::1", "not HOST:PORT"),
            ("swarmmq://a/orders", "not HOST:PORT"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            assert_eq!(error.code(), "configuration", "{url}");
            let text = error.to_string();
            assert!(text.contains(why) && !text.contains("secret"), "{url}: {text}");
        }
    }

    #[test]
    fn a_missing_keyring_or_variable_is_named() {
        let error = Options::from_url("swarmmq://a?keyring=no/such.keyring").unwrap_err();
        assert!(error.code() == "keyring" && error.to_string().contains("no/such"), "{error}");
        let error = variable("SWARMMQ_NEVER_SET").unwrap_err().to_string();
        assert!(error.starts_with("SWARMMQ_NEVER_SET is not set"), "{error}");
    }
}
