//! The simulated operator: creates the addresses before clients use them, drains and removes nodes,
//! recovers lost shards, and redrives dead letters.

use std::collections::VecDeque;

use bytes::BytesMut;
use swarmmq_admin::{
    dead_letter::{DeadLetterInfo, DeadLetterRequest},
    frame::{Admin, Frame},
    recovery::ShardRecovery,
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame,
    id::{Address, ShardId},
};

/// Sends one administrative request at a time.
#[derive(Debug)]
pub struct Operator {
    requests: VecDeque<AdminRequest>,
    redriven: Vec<(Address, ShardId, DeadLetterInfo)>,
    repeats: bool,
    /// Whether it has given up a request after a refusal.
    pub was_refused: bool,
    /// The text of the latest refusal.
    pub refusal: String,
}

impl Operator {
    /// Creates an operator with these requests.
    pub fn new(requests: Vec<AdminRequest>) -> Self {
        let (requests, redriven, refusal) = (requests.into(), Vec::new(), String::new());
        Self { requests, redriven, repeats: true, was_refused: false, refusal }
    }

    /// Creates an operator that accepts a refusal of its request.
    pub fn once(request: AdminRequest) -> Self {
        Self { repeats: false, ..Self::new(vec![request]) }
    }

    /// Whether all requests were answered.
    pub fn is_done(&self) -> bool {
        self.requests.is_empty()
    }

    /// Adds a request. Returns whether it can be sent at once, if there is a connection.
    pub fn add(&mut self, request: AdminRequest) -> bool {
        self.requests.push_back(request);
        self.requests.len() == 1
    }

    /// Dead letters that it has requested to redrive since the last call.
    pub fn take_redriven(&mut self) -> Vec<(Address, ShardId, DeadLetterInfo)> {
        std::mem::take(&mut self.redriven)
    }

    /// Sends the first request, possibly again.
    pub fn send_next(&mut self, out: &mut BytesMut) {
        if let Some(request) = self.requests.front() {
            frame::encode(&Admin(request.clone()), 1, out);
        }
    }

    /// Does what `swarmmq recover` does: recovers the cluster shard first, then removes the lost
    /// nodes, then recovers the other shards.
    fn recover(&mut self, plan: &[ShardRecovery]) {
        let Some(AdminRequest::RecoveryPlan { lost }) = self.requests.front().cloned() else {
            return;
        };
        let request = |found: &ShardRecovery| {
            let ShardRecovery { shard, node, last, .. } = *found;
            AdminRequest::Recover { lost: lost.clone(), shard, node, last }
        };
        let own = plan.iter().find(|found| found.shard == ShardId::CLUSTER);
        let steps: Vec<AdminRequest> = match own {
            Some(own) => {
                let remove = lost.iter().map(|node| AdminRequest::NodeRemove { node: *node });
                std::iter::once(request(own)).chain(remove).collect()
            }
            None => plan.iter().map(request).collect(),
        };
        if steps.is_empty() {
            self.requests.pop_front();
        }
        steps.into_iter().rev().for_each(|step| self.requests.push_front(step));
    }

    /// Handles a response; after a refusal the same request is sent again.
    pub fn frame(&mut self, frame: &Frame, out: &mut BytesMut) {
        if let Frame::AdminReply(reply) = frame {
            match &reply.0 {
                AdminResponse::RecoveryPlan(plan) => self.recover(plan),
                response => {
                    let responded = self.requests.pop_front();
                    if let (
                        Some(AdminRequest::DeadLetters(listed)),
                        AdminResponse::DeadLetters(page),
                    ) = (responded, response)
                    {
                        self.redrive(&listed, &page.letters);
                    }
                }
            }
            self.send_next(out);
        }
        if let Frame::Response(response) = frame {
            // The copy differs from the one in the recovery plan. The steps after this one depend
            // on it, so a new plan is requested.
            let is_outdated = matches!(self.requests.front(), Some(AdminRequest::Recover { .. }));
            if is_outdated && response.code == Code::State.number() {
                let plan =
                    |request: &AdminRequest| matches!(request, AdminRequest::RecoveryPlan { .. });
                let at =
                    self.requests.iter().position(plan).expect("its steps stand before the plan");
                self.requests.drain(..at);
            }
            // A node that does not exist was removed before, and that response was lost. A node to
            // be drained may still be joining.
            let removes = matches!(self.requests.front(), Some(AdminRequest::NodeRemove { .. }));
            // Pins and settings are drawn at random, so the cluster may refuse them for good.
            let is_optional =
                matches!(
                    self.requests.front(),
                    Some(
                        AdminRequest::Pin { .. }
                            | AdminRequest::SettingSet { .. }
                            | AdminRequest::TrialStart(_)
                            | AdminRequest::TrialEnd { .. }
                    )
                ) && [Code::NoSuchNode, Code::Limit, Code::Version, Code::Exists, Code::Malformed]
                    .map(Code::number)
                    .contains(&response.code);
            self.refusal.clone_from(&response.message);
            self.was_refused |= !self.repeats && response.outcome != Outcome::Ok;
            if response.outcome == Outcome::Ok
                || !self.repeats
                || is_optional
                || removes && response.code == Code::NoSuchNode.number()
            {
                self.requests.pop_front();
            }
            self.send_next(out);
        }
    }
    /// Requests the redrive of all dead letters on a page that no consumer holds.
    fn redrive(&mut self, listed: &DeadLetterRequest, letters: &[DeadLetterInfo]) {
        let (address, shard) = listed.about();
        let free: Vec<&DeadLetterInfo> = letters.iter().filter(|letter| !letter.is_held).collect();
        if free.is_empty() {
            return;
        }
        let offsets = free.iter().map(|letter| letter.offset).collect();
        let address = address.clone();
        self.redriven
            .extend(free.into_iter().map(|letter| (address.clone(), shard, letter.clone())));
        let redrive = DeadLetterRequest::Redrive { address, shard, to_group: None, offsets };
        self.requests.push_front(AdminRequest::DeadLetters(redrive));
    }
}
