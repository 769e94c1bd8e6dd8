//! Where other processes are dialled: an IP address or a name, with a port.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use swarmmq_tls::Host;

/// `HOST:PORT`, as written in a configuration or announced by a node.
///
/// A name stays a name: it is resolved at every dial, because its address may change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) host: Host,
    pub(crate) port: u16,
}

/// The text is not an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndpointError {
    NoPort,
    Malformed,
}

impl Endpoint {
    /// Parses `HOST` or `HOST:PORT`. `port`: the port if the text has none.
    pub(crate) fn parse_with_port(text: &str, port: u16) -> Result<Self, EndpointError> {
        match text.parse() {
            Err(EndpointError::NoPort) => {
                let host = text.trim_start_matches('[').trim_end_matches(']');
                Ok(Self { host: Host::parse(host).ok_or(EndpointError::Malformed)?, port })
            }
            parsed => parsed,
        }
    }

    /// The same port at `ip`, if there is one.
    pub(crate) fn at(self, ip: Option<IpAddr>) -> Self {
        Self { host: ip.map_or(self.host, Host::Ip), ..self }
    }

    /// The address, unless the host is a name.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match self.host {
            Host::Ip(ip) => Some(SocketAddr::new(ip, self.port)),
            Host::Dns(_) => None,
        }
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self { host: Host::Ip(address.ip()), port: address.port() }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 {
                Err(EndpointError::NoPort)
            } else {
                Ok(address.into())
            };
        }
        // An IPv6 address without brackets has no port.
        if Host::parse(text.trim_start_matches('[').trim_end_matches(']')).is_some() {
            return Err(EndpointError::NoPort);
        }
        let (host, port) = text.rsplit_once(':').ok_or(EndpointError::Malformed)?;
        let host = Host::parse(host).ok_or(EndpointError::Malformed)?;
        match port.parse() {
            Ok(0) => Err(EndpointError::NoPort),
            Ok(port) => Ok(Self { host, port }),
            Err(_) if port.is_empty() => Err(EndpointError::NoPort),
            Err(_) => Err(EndpointError::Malformed),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Dns(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_they_are_written() {
        for text in ["10.0.0.5:7421", "[2001:db8::1]:7421", "a.example:1", "localhost:65535"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
        assert_eq!("A.Example:1".parse::<Endpoint>().unwrap().to_string(), "a.example:1");
        assert_eq!("a.example:1".parse::<Endpoint>().unwrap().address(), None);
        for (text, error) in [
            ("", EndpointError::Malformed),
            ("a.example", EndpointError::NoPort),
            ("a.example:", EndpointError::NoPort),
            ("a.example:0", EndpointError::NoPort),
            ("10.0.0.5", EndpointError::NoPort),
            ("10.0.0.5:0", EndpointError::NoPort),
            ("::1", EndpointError::NoPort),
            ("[::1]", EndpointError::NoPort),
            ("a.example:65536", EndpointError::Malformed),
            ("a.example:http", EndpointError::Malformed),
            ("a example:1", EndpointError::Malformed),
            ("10.0.0.256:1", EndpointError::Malformed),
            ("http://a:1", EndpointError::Malformed),
            (":7420", EndpointError::Malformed),
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(error), "{text}");
        }
    }

    #[test]
    fn a_missing_port_is_taken_from_the_listener() {
        let parse =
            |text| Endpoint::parse_with_port(text, 7420).map(|endpoint| endpoint.to_string());
        assert_eq!(parse("a.example").as_deref(), Ok("a.example:7420"));
        assert_eq!(parse("a.example:30420").as_deref(), Ok("a.example:30420"));
        assert_eq!(parse("::1").as_deref(), Ok("[::1]:7420"));
        assert_eq!(parse("[::1]").as_deref(), Ok("[::1]:7420"));
        for wrong in ["a b", "a.example:", "127.0.0.1:", ""] {
            assert_eq!(parse(wrong), Err(EndpointError::Malformed), "{wrong}");
        }
    }
}
