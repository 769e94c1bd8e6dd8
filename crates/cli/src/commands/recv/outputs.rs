//! Where the standard output of a successful command goes: into its result, to follow-ups, and to
//! its requester.

use bytes::Bytes;
use swarmmq_admin::job::{JobRequest, JobVerb};
use swarmmq_client::{AdminRequest, Error, Message, Producer, Received, ShardId, SwarmMq};

use super::RecvArgs;
use crate::support::{addresses, output::Outcomes};

/// The uses of the output. Without any, commands write to the standard output of `recv`.
pub(super) struct Outputs {
    /// Sends it as a reply.
    pub(super) replier: Option<Producer>,
    is_result: bool,
    /// Addresses that get it as a follow-up.
    targets: Vec<String>,
}

impl Outputs {
    /// Fails for a target that would refuse every follow-up, and so fail the whole backlog.
    pub(super) async fn new(client: &SwarmMq, args: &RecvArgs) -> Outcomes<Self> {
        for target in &args.then {
            let verb = JobVerb::CheckTarget(addresses::sendable(target)?);
            // The gateway responds, whatever the shard is.
            let request = JobRequest { shard: ShardId(0), verb };
            client.admin(AdminRequest::Job(Box::new(request))).await?;
        }
        Ok(Self {
            replier: args.reply.then(|| client.producer(Default::default())),
            is_result: args.result,
            targets: args.then.clone(),
        })
    }

    pub(super) fn are_wanted(&self) -> bool {
        self.replier.is_some() || self.is_result || !self.targets.is_empty()
    }

    /// Hands in what the acknowledgement of `job` is to store.
    pub(super) async fn hand_in(&self, job: &Received, output: &Bytes) -> Result<(), Error> {
        if self.is_result {
            job.set_result(output.clone())?;
        }
        for target in &self.targets {
            let mut follow_up = Message::new(target, output.clone());
            follow_up.key = job.key.clone();
            job.send(follow_up).await?;
        }
        Ok(())
    }
}
