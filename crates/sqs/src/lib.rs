//! A front end for the HTTP protocol of Amazon SQS, on the public client library.
//!
//! It keeps no state. A queue is an address, its attributes are the metadata of that address, and a
//! receipt handle is a [`swarmmq_client::LeaseReceipt`]. So any number of front ends serve the same
//! queues. Source of the protocol: the API reference of Amazon SQS, version 2012-11-05.
//!
//! `http` accepts and authenticates requests, `wire` reads and writes both encodings, and `queues`,
//! `sending`, `receiving` and `moving` are the operations. The other modules are pure, except
//! `tenant`, which has the connections to the cluster.

mod definition;
mod error;
mod http;
mod message;
mod moving;
mod names;
mod queues;
mod receiving;
mod sending;
mod signature;
mod tenant;
mod wire;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use zeroize::Zeroizing;

pub use self::{http::serve, tenant::Tenant, wire::read_untrusted};

/// How a front end serves.
#[derive(Debug)]
pub struct Config {
    /// Who may call.
    pub callers: Callers,
    /// The 12 digits that URLs and ARNs of queues have. They mean nothing else.
    pub account: String,
    /// What URLs of queues begin with. `None`: the scheme and the host of each request.
    pub public_url: Option<String>,
    /// `None`: plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
}

/// Who may call, and as which principal.
#[derive(Debug)]
pub enum Callers {
    /// Everyone who can connect. No signature is checked.
    Any(Arc<Tenant>),
    /// The holders of these access keys, by id.
    Keys(BTreeMap<String, AccessKey>),
}

/// A secret that signs requests.
pub struct AccessKey {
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

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn hex(bytes: &[u8]) -> String {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().try_into().expect("32 bytes")
}

/// A UUID of version 4 that follows from `name`. Some clients parse ids as UUIDs.
fn uuid_of(name: &str) -> String {
    let mut bytes = sha256(name.as_bytes());
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|range| hex(&bytes[range])).join("-")
}

fn random_uuid() -> String {
    let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
    uuid_of(&hex(&random.expect("the system has entropy").expose()))
}
