//! The ports of a node: where it listens, and which addresses it tells clients and other nodes.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    path::PathBuf,
};

use serde::Deserialize;
use swarmmq_engine::node::Addresses;
use swarmmq_tls::{Certificate, Host, pem_certificates};

use crate::{
    StartError,
    endpoint::{Endpoint, EndpointError},
    tls::TlsFiles,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ListenSection {
    client: String,
    peer: String,
    gossip: String,
    admin: String,
    pub(crate) insecure_plaintext: bool,
    pub(crate) metrics_token_file: Option<PathBuf>,
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            client: "127.0.0.1:7420".into(),
            peer: "127.0.0.1:7421".into(),
            gossip: "127.0.0.1:7422".into(),
            admin: "127.0.0.1:7423".into(),
            insecure_plaintext: false,
            metrics_token_file: None,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct AdvertiseSection {
    client: Option<String>,
    peer: Option<String>,
    gossip: Option<String>,
}

/// The validated addresses of a node.
#[derive(Clone, Debug)]
pub(crate) struct Ports {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) gossip: SocketAddr,
    pub(crate) admin: SocketAddr,
    /// Where clients and other nodes reach these ports.
    pub(crate) advertised: Advertised,
}

/// What others dial to reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Advertised {
    pub(crate) client: Endpoint,
    pub(crate) peer: Endpoint,
    pub(crate) gossip: Endpoint,
    pub(crate) admin: Endpoint,
}

impl Advertised {
    /// The form in which the engine announces them.
    pub(crate) fn addresses(&self, has_clients: bool) -> Addresses {
        Addresses {
            client: if has_clients { self.client.to_string() } else { String::new() },
            peer: self.peer.to_string(),
            gossip: self.gossip.to_string(),
            admin: self.admin.to_string(),
        }
    }
}

impl Ports {
    /// The interface whose IP address others may use in place of the advertised name. `None`: there
    /// is no name, or it stands for more than that, such as a proxy with other ports.
    pub(crate) fn interface_behind_name(&self) -> Option<IpAddr> {
        let Advertised { client, peer, gossip, .. } = &self.advertised;
        let is_plain = |(listener, advertised): (SocketAddr, &Endpoint)| {
            listener.ip() == self.peer.ip()
                && listener.port() == advertised.port
                && advertised.host == peer.host
        };
        let all = [(self.client, client), (self.peer, peer), (self.gossip, gossip)];
        (peer.address().is_none() && all.into_iter().all(is_plain)).then(|| self.peer.ip())
    }

    /// Checks the two sections. `tls`: the certificate names the host if the node listens on all
    /// interfaces and `[advertise]` says nothing.
    pub(crate) fn read(
        listen: &ListenSection,
        advertise: &AdvertiseSection,
        tls: Option<&TlsFiles>,
    ) -> Result<Self, StartError> {
        let is_open = tls.is_some();
        let client = listener("listen.client", &listen.client, is_open)?;
        let peer = listener("listen.peer", &listen.peer, is_open)?;
        let gossip = listener("listen.gossip", &listen.gossip, is_open)?;
        let admin = listener("listen.admin", &listen.admin, true)?;
        // Gossip uses UDP, so it may have the same port number as another listener.
        for ((one, a), (other, b)) in [
            (("client", client), ("peer", peer)),
            (("client", client), ("admin", admin)),
            (("peer", peer), ("admin", admin)),
        ] {
            let same_interface =
                a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
            if a.port() == b.port() && same_interface {
                return Err(StartError::config(
                    format!("listen.{one} and listen.{other} are both {a}"),
                    "use a different port for each",
                ));
            }
        }
        // Without `[advertise]`, others dial what is written in `[listen]`.
        let reached_at =
            |name: &str, text: Option<&String>, written: &str, address: SocketAddr| match text {
                Some(text) => advertised(name, text, address.port(), is_open),
                None if address.ip().is_unspecified() => {
                    Ok(Endpoint { host: certified_host(name, tls)?, port: address.port() })
                }
                None => Ok(written.parse().unwrap_or_else(|_| address.into())),
            };
        let peers = reached_at("peer", advertise.peer.as_ref(), &listen.peer, peer)?;
        // The other ports are on the same machine, so one name is enough.
        let beside_peers =
            |port: SocketAddr| Endpoint { host: peers.host.clone(), port: port.port() };
        let is_named = |port: SocketAddr| port.ip().is_unspecified() || advertise.peer.is_some();
        let advertised = Advertised {
            client: reached_at("client", advertise.client.as_ref(), &listen.client, client)?,
            gossip: match &advertise.gossip {
                None if is_named(gossip) => beside_peers(gossip),
                text => reached_at("gossip", text.as_ref(), &listen.gossip, gossip)?,
            },
            admin: if admin.ip().is_unspecified() { beside_peers(admin) } else { admin.into() },
            peer: peers.clone(),
        };
        Ok(Self { client, peer, gossip, admin, advertised })
    }
}

/// The address of a listener. `is_open`: it may be outside of loopback.
fn listener(key: &str, value: &str, is_open: bool) -> Result<SocketAddr, StartError> {
    let parsed =
        value.to_socket_addrs().ok().and_then(|mut found| found.next()).ok_or_else(|| {
            StartError::config(
                format!("{key} = {value:?} is not an address of this machine"),
                "write HOST:PORT, e.g. 127.0.0.1:7420, or 0.0.0.0:7420 for all interfaces",
            )
        })?;
    if !is_open && !parsed.ip().is_loopback() {
        return Err(outside_of_loopback(key, value));
    }
    if parsed.port() == 0 {
        return Err(no_port(key, value));
    }
    Ok(parsed)
}

/// An address that others dial. `port`: of the listener, if `text` has none.
fn advertised(name: &str, text: &str, port: u16, is_open: bool) -> Result<Endpoint, StartError> {
    let key = format!("advertise.{name}");
    let endpoint =
        Endpoint::parse_with_port(text, port).map_err(|_| not_an_endpoint(&key, text))?;
    match endpoint.host {
        Host::Ip(ip) if ip.is_unspecified() => Err(StartError::config(
            format!("{key} = {text:?} is no address that others could dial"),
            "write the name or the address of this machine, as clients and other nodes reach it",
        )),
        Host::Ip(ip) if !is_open && !ip.is_loopback() => Err(outside_of_loopback(&key, text)),
        _ => Ok(endpoint),
    }
}

/// The endpoint of another node. Names are resolved when they are dialled.
pub(crate) fn seed(text: &str, is_open: bool) -> Result<Endpoint, StartError> {
    let key = "cluster.seeds";
    let endpoint: Endpoint = text.parse().map_err(|error| match error {
        EndpointError::NoPort => no_port(key, text),
        EndpointError::Malformed => not_an_endpoint(key, text),
    })?;
    match endpoint.host {
        Host::Ip(ip) if !is_open && !ip.is_loopback() => Err(outside_of_loopback(key, text)),
        _ => Ok(endpoint),
    }
}

/// The host that clients find in this node's certificate: the first name, or else the first
/// address.
fn certified_host(name: &str, tls: Option<&TlsFiles>) -> Result<Host, StartError> {
    let key = format!("advertise.{name}");
    let missing = |why: String| {
        StartError::config(
            format!("listen.{name} means all interfaces, and {why}"),
            format!("set {key} to the name or address under which others reach this node"),
        )
    };
    let files = tls.ok_or_else(|| missing("there is no certificate that names the host".into()))?;
    let path = files.certificate.display();
    let bytes = swarmmq_text::read_pem(&files.certificate)
        .map_err(|error| missing(format!("{path}: {error}")))?;
    let certificate = pem_certificates(&bytes).and_then(|all| Certificate::read(&all[0]));
    let hosts = certificate.map_err(|error| missing(format!("{path}: {error}")))?.hosts;
    // A wildcard is no name to dial.
    let dialled = |host: &&Host| Host::parse(&host.to_string()).is_some();
    // `cluster prepare` adds `localhost`, which leads no other machine here.
    let is_name = |host: &&Host| matches!(host, Host::Dns(name) if name != "localhost");
    let named = hosts.iter().filter(dialled).find(is_name);
    let host = named.or_else(|| hosts.iter().find(dialled));
    host.cloned().ok_or_else(|| missing(format!("{path} names no host")))
}

fn outside_of_loopback(key: &str, value: &str) -> StartError {
    StartError::config(
        format!("{key} = {value:?} is not a loopback address"),
        "plain text works on loopback only: remove insecure_plaintext and give this node a certificate in [tls]",
    )
}

fn no_port(key: &str, value: &str) -> StartError {
    StartError::config(format!("{key} = {value:?} has no port"), "add a port from 1 to 65535")
}

fn not_an_endpoint(key: &str, value: &str) -> StartError {
    StartError::config(
        format!("{key} = {value:?} is not an address"),
        "write HOST:PORT, where HOST is a name or an IP address",
    )
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::NodeId;
    use swarmmq_tls::{Authority, Name};

    use super::*;

    fn listen(text: &str) -> ListenSection {
        toml::from_str(text).unwrap()
    }

    /// What others dial, and the certificate that names the hosts `certified`.
    fn advertised_with(
        listens: &str,
        advertises: &str,
        certified: &[&str],
    ) -> Result<Advertised, StartError> {
        let directory = tempfile::tempdir().unwrap();
        let hosts: Vec<Host> = certified.iter().map(|host| Host::parse(host).unwrap()).collect();
        let holder =
            if hosts.is_empty() { Name::client("no-host").unwrap() } else { Name::Node(NodeId(1)) };
        let issued = Authority::make(10).unwrap().issue(&holder, &hosts, 5).unwrap();
        let certificate = directory.path().join("node.pem");
        std::fs::write(&certificate, issued.certificate_pem).unwrap();
        let files = TlsFiles { certificate, key: "key".into(), ca: "ca".into() };
        let ports =
            Ports::read(&listen(listens), &toml::from_str(advertises).unwrap(), Some(&files))?;
        Ok(ports.advertised)
    }

    const ALL: &str = "client = \"0.0.0.0:7420\"\npeer = \"[::]:7421\"\ngossip = \"0.0.0.0:7422\"\nadmin = \"0.0.0.0:7423\"";

    #[test]
    fn a_node_on_all_interfaces_is_reached_under_the_name_in_its_certificate() {
        let found = advertised_with(ALL, "", &["10.0.0.5", "a.example"]).unwrap();
        let all = [found.client, found.peer, found.gossip, found.admin]
            .map(|endpoint| endpoint.to_string());
        assert_eq!(all, ["a.example:7420", "a.example:7421", "a.example:7422", "a.example:7423"]);
        let found = advertised_with(ALL, "", &["10.0.0.5"]).unwrap();
        assert_eq!(found.client.to_string(), "10.0.0.5:7420");
        let error = advertised_with(ALL, "", &[]).unwrap_err();
        assert!(
            error.message().contains("names no host") && error.hint().contains("advertise."),
            "{error}"
        );
    }

    #[test]
    fn what_is_advertised_may_have_other_names_and_ports_than_the_listener() {
        let advertises = "client = \"queue.example:30420\"\npeer = \"pod-1.queue\"";
        let found = advertised_with(ALL, advertises, &["other.example"]).unwrap();
        assert_eq!(found.client.to_string(), "queue.example:30420");
        assert_eq!(
            (found.peer.to_string(), found.gossip.to_string()),
            ("pod-1.queue:7421".into(), "pod-1.queue:7422".into())
        );
        for (wrong, says) in [("0.0.0.0:7420", "others could dial"), ("a b", "not an address")] {
            let error =
                advertised_with(ALL, &format!("client = {wrong:?}"), &["a.example"]).unwrap_err();
            assert!(error.exit_code() == 2 && error.message().contains(says), "{error}");
        }
    }

    #[test]
    fn a_single_interface_is_advertised_as_written() {
        let found =
            advertised_with("client = \"localhost:1\"\npeer = \"127.0.0.1:2\"", "", &[]).unwrap();
        assert_eq!(
            (found.client.to_string(), found.peer.to_string()),
            ("localhost:1".into(), "127.0.0.1:2".into())
        );
    }
}
