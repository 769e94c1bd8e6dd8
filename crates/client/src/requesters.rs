//! The reply addresses of a client, and the calls that wait there.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
};

use bytes::Bytes;
use swarmmq_protocol::id::{Address, MessageId};
use tokio::{
    sync::{OnceCell, oneshot},
    task::JoinSet,
};

use crate::{
    Producer,
    hidden::{Hidden, HiddenHeaders},
};

/// The reply to a request, decrypted.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// Id of the reply. It tells which producer has sent it.
    pub id: MessageId,
    /// User headers.
    pub headers: Vec<(String, Bytes)>,
    /// Payload.
    pub body: Bytes,
}

impl fmt::Debug for Reply {
    /// Prints sizes instead of contents, so that decrypted data stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply")
            .field("id", &self.id)
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .finish()
    }
}

/// The calls that wait for a reply, by number. `None`: no more replies can come.
pub(crate) type Waiting = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Reply>>>>>;

/// The reply addresses of a client: one for each address that it sends requests to.
#[derive(Debug, Default)]
pub(crate) struct Requesters {
    pub(crate) principal: String,
    pub(crate) all: Mutex<BTreeMap<Address, Arc<OnceCell<Requester>>>>,
}

impl Requesters {
    pub(crate) fn new(principal: &str) -> Self {
        Self { principal: principal.to_owned(), all: Mutex::default() }
    }
}

#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) address: Address,
    pub(crate) producer: Producer,
    pub(crate) next_number: AtomicU64,
    pub(crate) waiting: Waiting,
    /// Passes replies to their calls, until this is dropped.
    pub(crate) _receiving: JoinSet<()>,
}

/// No code that can panic runs under these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
