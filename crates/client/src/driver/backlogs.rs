//! Explains why a publish was refused with a full backlog: which group keeps the messages, and what
//! to do about it.
//!
//! One request to the cluster serves all refusals of an address. The refusals are already final. If
//! the cluster does not respond in time, the program gets the error without an explanation.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{group::GroupRequest, request::AdminRequest, response::AdminResponse};
use swarmmq_protocol::{
    error::Code,
    id::Address,
    time::{Instant, WallTime},
};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::requests::Requests;
use crate::{
    Error,
    commands::{Request, SendReply},
};

/// Timeout of the request. The program has already waited for its own deadline.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a response is reused.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(2);

type PendingResponse = oneshot::Receiver<Result<Option<AdminResponse>, Error>>;

/// Refused messages that wait for an explanation, by address.
#[derive(Default)]
pub(super) struct Backlogs {
    pending: BTreeMap<Address, (PendingResponse, Vec<SendReply>)>,
    known: BTreeMap<Address, (Instant, String)>,
}

impl Backlogs {
    /// Handles messages that were refused for good because their address is full.
    pub(super) fn refused(
        &mut self,
        now: Instant,
        refusals: impl Iterator<Item = (Address, SendReply)>,
        requests: &mut Requests,
    ) {
        self.known.retain(|_, (at, _)| now.since(*at) < RESPONSE_AGE_MAX);
        for (address, reply) in refusals {
            if let Some((_, why)) = self.known.get(&address) {
                reply.respond(Err(full(why)));
                continue;
            }
            let (_, waiting) = self.pending.entry(address).or_insert_with_key(|address| {
                let (reply, response) = oneshot::channel();
                let backlog = GroupRequest::Backlog { address: address.clone() };
                let request = Request::Admin(AdminRequest::Group(backlog), reply);
                requests.submit(request, now + RESPONSE_TIME_MAX);
                (response, Vec::new())
            });
            waiting.push(reply);
        }
    }

    /// Reports the refusals whose explanation has arrived.
    pub(super) fn report(&mut self, now: Instant, wall: WallTime) {
        let mut over = Vec::new();
        for (address, (response, _)) in &mut self.pending {
            let why = match response.try_recv() {
                Err(TryRecvError::Empty) => continue,
                Ok(Ok(Some(AdminResponse::Backlog(Some(backlog))))) => {
                    format!(
                        "{}; {}\nnext: {}",
                        backlog.what(),
                        backlog.meaning(wall),
                        backlog.action()
                    )
                }
                // Missing permission, or no response in time.
                _ => String::new(),
            };
            over.push((address.clone(), why));
        }
        for (address, why) in over {
            let (_, waiting) = self.pending.remove(&address).expect("listed above");
            waiting.into_iter().for_each(|reply| reply.respond(Err(full(&why))));
            self.known.insert(address, (now, why));
        }
    }

    /// Reports all remaining refusals, because the client ends.
    pub(super) fn end(&mut self) {
        let waiting =
            std::mem::take(&mut self.pending).into_values().flat_map(|(_, waiting)| waiting);
        waiting.for_each(|reply| reply.respond(Err(full(""))));
    }
}

fn full(why: &str) -> Error {
    Error::Failed { code: Code::BacklogFull, message: why.to_owned() }
}
