//! Decides which requests get into the console.
//!
//! Every caller acts as its principal. So every path begins with a secret, and requests of other
//! hosts and origins are refused. Cookies would not do: browsers send them to all ports of a host.

use std::sync::{Arc, Mutex};

use axum::{
    extract::{Request, State},
    http::{HeaderMap, StatusCode},
    middleware::Next,
    response::{IntoResponse, Redirect, Response},
};
use swarmmq_operate::random::random;
use swarmmq_protocol::mac::MacKey;

/// The secrets of one console.
pub(crate) struct Gate {
    /// The first part of every path.
    pub(crate) secret: String,
    /// Leads to the secret, once. Other users of this machine can read the arguments of a browser.
    ticket: Mutex<Option<String>>,
    key: MacKey,
}

fn random_word() -> String {
    let mut bytes = [0; 16];
    random(&mut bytes);
    format!("{:032x}", u128::from_be_bytes(bytes))
}

impl Gate {
    pub(crate) fn new() -> Self {
        let mut key = [0; 32];
        random(&mut key);
        Self { secret: random_word(), ticket: Mutex::new(None), key: MacKey::new(key) }
    }

    /// A new ticket, which replaces an unused one.
    pub(crate) fn issue_ticket(&self) -> String {
        let ticket = random_word();
        *self.ticket.lock().expect("no holder panics") = Some(ticket.clone());
        ticket
    }

    /// Compares in constant time.
    fn is_same(&self, given: &str, known: &str) -> bool {
        self.key.verify(&[given.as_bytes()], &self.key.sign(&[known.as_bytes()]))
    }

    pub(crate) fn start_page(&self) -> String {
        format!("/{}/#/messages", self.secret)
    }
}

/// Whether a request names this machine, and comes from no page but ours. Any port will do, because
/// a tunnel can change it.
fn is_own(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = text("host").unwrap_or_default();
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost"].contains(&name)
        && text("origin").is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
        && text("sec-fetch-site").is_none_or(|site| ["same-origin", "none"].contains(&site))
}

pub(crate) async fn admit(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    if !is_own(request.headers()) {
        return (StatusCode::FORBIDDEN, "other hosts and pages cannot call this\n").into_response();
    }
    let first = request.uri().path().split('/').nth(1).unwrap_or_default();
    let is_ticket = |ticket: &mut String| gate.is_same(first, ticket);
    let is_secret = gate.is_same(first, &gate.secret);
    // The pages name their files relative to a directory.
    if is_secret && request.uri().path().len() > 1 + first.len() {
        next.run(request).await
    } else if is_secret
        || gate.ticket.lock().expect("no holder panics").take_if(is_ticket).is_some()
    {
        Redirect::to(&gate.start_page()).into_response()
    } else {
        (StatusCode::FORBIDDEN, "open the address that `swarmmq ui` has printed\n").into_response()
    }
}
