//! A connection attempt in the background, while the gateway connection is in use.

use swarmmq_protocol::handshake::ClientReady;
use swarmmq_session::reconnect::Attempt;
use tokio::task::JoinSet;

use crate::{
    clock::Clock,
    connection::{Access, ConnectError, Connection},
};

/// Result of a connection attempt.
pub(super) type ConnectResult = Result<(Connection, ClientReady), ConnectError>;

/// At most one attempt. Dropping it cancels the attempt.
#[derive(Default)]
pub(super) struct BackgroundAttempt(JoinSet<ConnectResult>);

impl BackgroundAttempt {
    /// Starts an attempt, instead of an earlier one.
    pub(super) fn start(&mut self, attempt: Attempt, access: &Access, clock: Clock) {
        self.cancel();
        self.0.spawn(Connection::open(attempt, access.clone(), clock));
    }

    pub(super) fn cancel(&mut self) {
        self.0 = JoinSet::new();
    }

    /// Waits for the result of the attempt, or forever if there is none. Cancel safe.
    pub(super) async fn result(&mut self) -> ConnectResult {
        match self.0.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(error)) => Err(ConnectError::transient(error.to_string())),
            None => std::future::pending().await,
        }
    }
}
