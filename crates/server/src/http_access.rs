//! Who may read `/metrics` and the dashboard on the admin port. The probes are open to all.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use swarmmq_protocol::mac::MacKey;

use crate::{StartError, clock};

/// Length of the token.
const TOKEN_BYTES_MIN: usize = 16;
const TOKEN_BYTES_MAX: usize = 256;

const WRONG_TOKEN: &str = "the token in `listen.metrics_token_file` is missing or wrong; in a browser it is the password\n";
const NO_TOKEN: &str = "`listen.metrics_token_file` cannot be read, or it has no token\n";
const FOREIGN_HOST: &str = "open it as localhost, or set `listen.metrics_token_file`\n";
const CLOSED: &str = "this port listens beyond loopback, so it demands a token: set `listen.metrics_token_file` and restart the node\n";

/// Which requests are served.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    /// Those with the token that this file has at the time, so a replaced one ends at once.
    Token(Arc<Path>),
    /// All from this machine: the port listens on loopback.
    Local,
    /// None: the port listens beyond loopback, and there is no token. The address of a client would
    /// prove nothing, because a proxy on this machine connects from loopback.
    Closed,
}

impl Access {
    /// The access to a port that listens on `address`.
    pub(crate) fn new(address: SocketAddr, token_file: Option<&Path>) -> Result<Self, StartError> {
        if let Some(path) = token_file {
            return MetricsToken::load(path).map(|_| Self::Token(path.into()));
        }
        if address.ip().is_loopback() {
            return Ok(Self::Local);
        }
        tracing::warn!(
            event = "admin_port_closed",
            %address,
            "metrics and dashboard are closed: beyond loopback they need listen.metrics_token_file"
        );
        Ok(Self::Closed)
    }

    /// Passes a request on, or refuses it.
    pub(crate) async fn check(self, request: Request) -> Result<Request, Response> {
        let refusal = match self {
            Self::Local if has_local_host(request.headers()) => return Ok(request),
            Self::Token(path) => {
                // On another thread, so that a slow disk does not delay the probes.
                let loaded = tokio::task::spawn_blocking(move || MetricsToken::load(&path)).await;
                let Ok(Ok(token)) = loaded else {
                    return Err((StatusCode::SERVICE_UNAVAILABLE, NO_TOKEN).into_response());
                };
                if token.admits(request.headers()) {
                    return Ok(request);
                }
                let is_scrape = request.uri().path() == "/metrics";
                let scheme = if is_scrape { "Bearer" } else { "Basic realm=\"SwarmMQ\"" };
                let challenge = [(header::WWW_AUTHENTICATE, scheme)];
                (StatusCode::UNAUTHORIZED, challenge, WRONG_TOKEN).into_response()
            }
            Self::Local => (StatusCode::FORBIDDEN, FOREIGN_HOST).into_response(),
            Self::Closed => (StatusCode::FORBIDDEN, CLOSED).into_response(),
        };
        Err(refusal)
    }
}

/// Whether the request names `localhost` or an IP address. A web page could point its own name at
/// 127.0.0.1, and then read what only loopback protects (DNS rebinding).
fn has_local_host(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = host.split(':').next().unwrap_or_default();
    name == "localhost" || name.starts_with('[') || name.parse::<Ipv4Addr>().is_ok()
}

/// The token that requests must carry, as a MAC under a random key.
#[derive(Debug)]
struct MetricsToken {
    key: MacKey,
    mac: [u8; 32],
}

impl MetricsToken {
    /// Reads the token from its file: one word.
    fn load(path: &Path) -> Result<Self, StartError> {
        let refused = |why: &str| {
            StartError::config(
                format!("listen.metrics_token_file {}: {why}", path.display()),
                format!(
                    "write one word of {TOKEN_BYTES_MIN} to {TOKEN_BYTES_MAX} characters to the file, e.g. from `openssl rand -hex 32`"
                ),
            )
        };
        let text = swarmmq_text::read_file(path, swarmmq_text::KEY_BYTES_MAX);
        let text = text.map_err(|error| refused(&error.to_string()))?;
        let token = text.trim_end();
        if !(TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&token.len())
            || !token.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return Err(refused("it does not contain a token"));
        }
        let key = MacKey::new(clock::random());
        Ok(Self { mac: key.sign(&[token.as_bytes()]), key })
    }

    /// Whether the request carries the token (RFC 6750, 2.1), or has it as a browser's password
    /// (RFC 7617). Compares in constant time.
    fn admits(&self, headers: &HeaderMap) -> bool {
        let given = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let basic =
            given.and_then(|value| BASE64_STANDARD.decode(value.strip_prefix(b"Basic ")?).ok());
        let password = basic.as_ref().and_then(|both| both.splitn(2, |byte| *byte == b':').nth(1));
        let token = given.and_then(|value| value.strip_prefix(b"Bearer ")).or(password);
        token.is_some_and(|token| self.key.verify(&[token], &self.mac))
    }
}
