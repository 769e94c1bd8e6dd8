//! A front end for the HTTP protocols of Amazon SQS and SNS, on the public client library.
//!
//! It keeps no state. A queue or topic is an address, its attributes are the metadata of that
//! address, a subscription is a group, and a receipt handle is a [`swarmmq_client::LeaseReceipt`].
//! So any number of front ends serve the same queues. Source of the protocols: the API references
//! of Amazon SQS, version 2012-11-05, and of Amazon SNS, version 2010-03-31.
//!
//! `http` accepts and authenticates requests, `health` answers probes, and `wire` has encodings.
//! `queues`, `sending`, `receiving` and `moving` are the operations of SQS; `topics`,
//! `subscriptions` and `publishing` those of SNS. `forwarding` copies messages in the background.
//! `group_queue` and `targets` reach the addresses of other teams.
//! The other modules are pure, except `tenant`, which has the connections to the cluster.

mod call;
mod declaration;
mod definition;
mod error;
mod filter;
mod forwarding;
mod group_queue;
mod health;
mod http;
mod message;
mod metrics;
mod moving;
mod names;
mod publishing;
mod queues;
mod receiving;
mod sending;
mod signature;
mod subscriptions;
mod targets;
mod tenant;
mod topics;
mod wire;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use base16ct::lower::encode_string as hex;
use tokio::sync::watch;
use zeroize::Zeroizing;

pub use self::{
    declaration::Declaration, group_queue::GroupQueue, http::serve, message::ORIGIN_HEADER,
    tenant::Tenant,
};

/// How a front end serves.
#[derive(Debug)]
pub struct Config {
    /// Who may call. A change applies to the next request, and ends the long polls of removed keys.
    pub callers: watch::Receiver<Arc<Callers>>,
    /// The 12 digits that URLs and ARNs of queues have. They mean nothing else.
    pub account: String,
    /// What URLs of queues begin with. `None`: the scheme and the host of each request.
    pub public_url: Option<String>,
    /// For new connections. `None`: plain HTTP.
    pub tls: Option<watch::Receiver<Arc<rustls::ServerConfig>>>,
    /// Whether it stands in for AWS in tests: any host name reaches it, and purges need no pause.
    pub is_sandbox: bool,
}

/// Who may call, and as which principal.
#[derive(Debug)]
pub enum Callers {
    /// Everyone who can connect. No signature is checked.
    Any(Arc<Tenant>),
    /// The holders of these access keys, by id.
    Keys(BTreeMap<String, Arc<AccessKey>>),
}

/// A secret that signs requests.
pub struct AccessKey {
    /// The access key id.
    pub id: String,
    /// The secret access key.
    pub secret: Zeroizing<String>,
    /// What its requests act as.
    pub tenant: Arc<Tenant>,
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessKey").finish_non_exhaustive()
    }
}

impl Callers {
    /// Whether requests that were signed with `key` are still served.
    fn accept(&self, key: &AccessKey) -> bool {
        let Self::Keys(keys) = self else { return true };
        let is_same = |other: &AccessKey| {
            other.secret == key.secret && Arc::ptr_eq(&other.tenant, &key.tenant)
        };
        keys.get(&key.id).is_some_and(|other| is_same(other))
    }

    /// Each once, however many keys it has.
    fn tenants(&self) -> Vec<&Arc<Tenant>> {
        let mut tenants = match self {
            Self::Any(tenant) => vec![tenant],
            Self::Keys(keys) => keys.values().map(|key| &key.tenant).collect(),
        };
        tenants.sort_by_key(|tenant| Arc::as_ptr(tenant));
        tenants.dedup_by_key(|tenant| Arc::as_ptr(tenant));
        tenants
    }
}

/// The message for `address` that stands for one of a response to `ReceiveMessage` in JSON.
/// `None`: it is malformed.
pub fn message_of(received: &serde_json::Value, address: &str) -> Option<swarmmq_client::Message> {
    Some(message::Content::of_received(received)?.into_message(address))
}

/// Reads `bytes` as a message in each protocol and as a filter policy, and writes what it has read.
/// Returns why it was refused as each. For fuzzing.
#[doc(hidden)]
pub fn read_untrusted(bytes: &[u8]) -> [Option<&'static str>; 4] {
    let form = |service| wire::read_form([bytes, b""], |_| service).map(|(_, request)| request);
    let [json, query] = [wire::read_json(bytes), form(names::Service::Sqs)].map(|request| {
        let request = request?;
        let body = serde_json::json!({"Body": request["MessageBody"].as_str()});
        assert!(message::is_text(&wire::Protocol::Query.response("Fuzz", &body, "")));
        let content = message::Content::read(wire::Parameters(&request))?;
        drop((content.digests(), content.into_message("a")));
        Ok(())
    });
    let published = form(names::Service::Sns)
        .and_then(|request| publishing::read(wire::Parameters(&request), "").map(drop));
    let text = String::from_utf8_lossy(bytes).into_owned();
    let filter = filter::Filter::read(&text, true).map_err(error::bad).map(|filter| {
        let (group, extras) = Default::default();
        filter.passes(&message::Content { body: text, group, extras });
    });
    [json, query, published, filter].map(|it| it.err().map(|fault| fault.kind.name))
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().try_into().expect("32 bytes")
}

/// A UUID of version 4 that follows from `name`. Some clients parse ids as UUIDs.
fn uuid_of(name: &str) -> String {
    let mut bytes = sha256(name.as_bytes());
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    let all = hex(&bytes[..16]);
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &all[range]).join("-")
}

fn random_uuid() -> String {
    let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
    uuid_of(&hex(&random.expect("the system has entropy").expose()))
}
