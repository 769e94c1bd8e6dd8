//! Holding back the deliveries of a group, and finding and cancelling single messages.

use std::time::Duration;

use swarmmq_admin::{
    group::{ControlChange, GroupRequest},
    message::{MessageRef, StoredMessage},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{error::Code, id::MessageId};

use crate::{Error, SwarmMq, parse_address, parse_group};

/// What [`SwarmMq::cancel_message`] has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cancellation {
    /// The message and its dead letters are deleted. No further delivery begins.
    Cancelled {
        /// Groups that had settled, skipped or been given the message before. Removed groups do not
        /// count.
        groups_reached: u64,
    },
    /// A consumer holds the message, or all groups have settled it. Nothing changed.
    TooLate,
    /// The cluster does not store it: it was settled, deleted, or never stored.
    NotStored,
}

/// What [`SwarmMq::run_message`] has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunOutcome {
    /// Its delay has ended, or its pause in each group that had one.
    Ready,
    /// It has neither a delay nor a pause. Nothing changed.
    NotWaiting,
    /// The cluster does not store it: it was settled, deleted, or never stored.
    NotStored,
}

impl SwarmMq {
    /// Makes a message ready now that is delayed, or pauses before its next attempt. Its failures
    /// and its time to live stay. It needs the rule `admin` for the address.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::{RunOutcome, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let reminder = Message::new("mail", "pay").delay(Duration::from_secs(86_400));
    /// let id = producer.send(reminder).await?.id;
    /// assert_eq!(client.run_message(id).await?, RunOutcome::Ready);
    /// assert_eq!(client.run_message(id).await?, RunOutcome::NotWaiting);
    /// # Ok(()) });
    /// ```
    pub async fn run_message(&self, id: MessageId) -> Result<RunOutcome, Error> {
        let Some(StoredMessage { address, shard, accepted_as, .. }) = self.find_message(id).await?
        else {
            return Ok(RunOutcome::NotStored);
        };
        let message = MessageRef { id, address, shard, accepted_as };
        match self.admin(AdminRequest::MessageRun(message)).await {
            Ok(_) => Ok(RunOutcome::Ready),
            Err(Error::Failed { code: Code::TooLate, .. }) => Ok(RunOutcome::NotWaiting),
            Err(Error::Failed { code: Code::MessageGone, .. }) => Ok(RunOutcome::NotStored),
            Err(error) => Err(error),
        }
    }

    /// Pauses a group, for this time or until [`SwarmMq::resume_group`]. When this returns, no
    /// further delivery begins. Consumers keep what they hold, and no attempt is used up.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// client.create_group("jobs", "workers", None).await?;
    /// client.pause_group("jobs", "workers", None).await?;
    /// client.resume_group("jobs", "workers").await?;
    /// # Ok(()) });
    /// ```
    pub async fn pause_group(
        &self,
        address: &str,
        group: &str,
        time: Option<Duration>,
    ) -> Result<(), Error> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX - 1);
        let pause_ms = Some(time.map_or(u64::MAX, millis));
        self.control_group(address, group, ControlChange { pause_ms, ..Default::default() }).await
    }

    /// Ends the pause of a group, if it has one.
    pub async fn resume_group(&self, address: &str, group: &str) -> Result<(), Error> {
        self.pause_group(address, group, Some(Duration::ZERO)).await
    }

    /// Changes the pause or the limits of a group. It needs the rule `admin` for the address.
    ///
    /// [`Error::Unknown`]: shards that could not be reached may follow the change later.
    pub async fn control_group(
        &self,
        address: &str,
        group: &str,
        change: ControlChange,
    ) -> Result<(), Error> {
        let (address, group) = (parse_address(address)?, parse_group(group)?);
        let request = GroupRequest::Control { address, group, change };
        self.admin(AdminRequest::Group(request)).await.map(drop)
    }

    /// Says where a message is for each group. `None`: it is not stored, or no rule lets this
    /// client see it. Cost: for an old id, a walk over the messages of its shard.
    pub async fn find_message(&self, id: MessageId) -> Result<Option<StoredMessage>, Error> {
        match self.admin(AdminRequest::MessageFind(id)).await? {
            Some(AdminResponse::Message(found)) => Ok(found.map(|message| *message)),
            _ => Err(Error::unexpected()),
        }
    }

    /// Deletes a message in any state, unless it is too late. A principal may cancel its own
    /// messages; for others it needs the rule `admin`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::{Cancellation, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let reminder = Message::new("mail", "pay").delay(Duration::from_secs(86_400));
    /// let id = producer.send(reminder).await?.id;
    /// assert_eq!(client.cancel_message(id).await?, Cancellation::Cancelled { groups_reached: 0 });
    /// assert_eq!(client.cancel_message(id).await?, Cancellation::NotStored);
    /// # Ok(()) });
    /// ```
    pub async fn cancel_message(&self, id: MessageId) -> Result<Cancellation, Error> {
        let Some(StoredMessage { address, shard, accepted_as, .. }) = self.find_message(id).await?
        else {
            return Ok(Cancellation::NotStored);
        };
        match self
            .admin(AdminRequest::MessageCancel(MessageRef { id, address, shard, accepted_as }))
            .await
        {
            Ok(Some(AdminResponse::Count { messages, .. })) => {
                Ok(Cancellation::Cancelled { groups_reached: messages })
            }
            Ok(_) => Err(Error::unexpected()),
            Err(Error::Failed { code: Code::TooLate, .. }) => Ok(Cancellation::TooLate),
            Err(Error::Failed { code: Code::MessageGone, .. }) => Ok(Cancellation::NotStored),
            Err(error) => Err(error),
        }
    }
}
