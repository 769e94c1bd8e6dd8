//! Repeats a request until it is decided, as the client library does.

use bytes::BytesMut;
use swarmmq_admin::{
    frame::{Admin, Frame},
    job::{JobRequest, JobResponse, JobVerb},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_model::{history::Outcome, jobs::Request};
use swarmmq_protocol::{
    error::{Code, Outcome as Reported},
    frame,
    id::ShardId,
};

use super::{App, CONTRACTOR};
use crate::plan::jobs::Feature;

/// How a request has ended.
pub(super) struct Reply {
    /// The response to its last copy.
    pub(super) result: Result<Option<AdminResponse>, Code>,
    /// An earlier copy has no known outcome.
    pub(super) is_unsure: bool,
    /// What the model is to know.
    pub(super) request: Request,
}

impl Reply {
    pub(super) fn code(&self) -> Option<Code> {
        self.result.as_ref().err().copied()
    }

    pub(super) fn found(self) -> Option<JobResponse> {
        match self.result {
            Ok(Some(AdminResponse::Job(found))) => Some(*found),
            _ => None,
        }
    }
}

impl App {
    pub(super) async fn request(&self, encode: impl Fn(u64, &mut BytesMut)) -> Reply {
        let (invoked, mut is_unsure) = (self.now(), false);
        let result = loop {
            let result = match self.call(&encode).await {
                Some(Frame::AdminReply(reply)) => Ok(Some(reply.0)),
                Some(Frame::Response(response)) => {
                    is_unsure |= response.outcome == Reported::Unknown;
                    Code::from_number(response.code).map_or(Ok(None), Err)
                }
                Some(frame) => panic!("{frame:?} is no response to a request"),
                None => {
                    is_unsure = true;
                    continue;
                }
            };
            match result {
                Err(code) if code.is_transient() || code == Code::Deadline => {}
                Ok(_) if self.uses(Feature::LoseResponses, 100) => is_unsure = true,
                result => break result,
            }
            self.wait(50, 250).await;
        };
        let request = match result {
            Ok(_) => self.ended(Request::open(invoked), Outcome::Done),
            Err(_) if is_unsure => Request::open(invoked),
            Err(_) => self.ended(Request::open(invoked), Outcome::Failed),
        };
        Reply { result, is_unsure, request }
    }

    /// `request`, with an outcome that has become known now.
    pub(super) fn ended(&self, request: Request, outcome: Outcome) -> Request {
        match outcome {
            Outcome::Unknown => Request::open(request.invoked),
            outcome => Request { completed: self.now(), outcome, ..request },
        }
    }

    pub(super) async fn admin(&self, request: AdminRequest) -> Reply {
        let request = Admin(request);
        self.request(|number, out| frame::encode(&request, number, out)).await
    }

    /// A refusal is a problem unless it is `expected`, or follows from a revocation.
    pub(super) async fn job(&self, shard: ShardId, verb: JobVerb, expected: &[Code]) -> Reply {
        let request = JobRequest { shard, verb };
        let reply = self.admin(AdminRequest::Job(Box::new(request.clone()))).await;
        let (revokes, disables) = (self.has(Feature::Revoke), self.has(Feature::Disable));
        let has_reason = |code: &Code| {
            expected.contains(code)
                || revokes && *code == Code::KeyEnded
                || (revokes || disables) && self.principal == CONTRACTOR
        };
        if let Some(code) = reply.code().filter(|code| !has_reason(code)) {
            let problem = format!(
                "refused with {code} at {:.3?}: {:.300}",
                self.now(),
                format!("{request:?}")
            );
            self.ledger().problems.push(problem);
        }
        reply
    }
}
