//! Holding back the deliveries of a group, and finding and cancelling single messages.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{
    group::{ControlChange, DeathReport, GroupRequest},
    job::{JobRequest, JobResponse, JobVerb},
    message::{MessageRef, StoredMessage},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{error::Code, id::MessageId};

use crate::{DeathToken, Error, SwarmMq, parse_address, parse_group};

/// Times that a command follows a name to a message that has replaced the one before.
const LOOKUPS_MAX: usize = 32;

/// Says which message is meant. An id converts to it, and so does `(address, deduplication key)`.
#[derive(Clone, PartialEq, Eq)]
pub enum Selector {
    /// The message with this id.
    Id(MessageId),
    /// The message to this address that has this [name](crate::Message::dedup_key). That needs the
    /// rule `publish` or `admin` there; with key scheme 2, `consume` will do.
    Name(String, Bytes),
}

impl From<MessageId> for Selector {
    fn from(id: MessageId) -> Self {
        Self::Id(id)
    }
}

impl<A: Into<String>, K: AsRef<[u8]>> From<(A, K)> for Selector {
    fn from((address, key): (A, K)) -> Self {
        Self::Name(address.into(), Bytes::copy_from_slice(key.as_ref()))
    }
}

impl std::fmt::Debug for Selector {
    /// Leaves the name out, which must not reach logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Id(id) => write!(f, "{id}"),
            Self::Name(address, key) => write!(f, "{:?} in {address}", crate::hidden::Hidden(key)),
        }
    }
}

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

impl Cancellation {
    /// `done`, `too_late` or `gone`.
    pub fn status(self) -> &'static str {
        match self {
            Self::Cancelled { .. } => "done",
            Self::TooLate => "too_late",
            Self::NotStored => "gone",
        }
    }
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

impl RunOutcome {
    /// `done`, `too_late` or `gone`.
    pub fn status(self) -> &'static str {
        match self {
            Self::Ready => "done",
            Self::NotWaiting => "too_late",
            Self::NotStored => "gone",
        }
    }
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
    /// let reminder = Message::new("mail", "pay").delay(Duration::from_hours(24));
    /// let id = producer.send(reminder).await?.id;
    /// assert_eq!(client.run_message(id).await?, RunOutcome::Ready);
    /// assert_eq!(client.run_message(id).await?, RunOutcome::NotWaiting);
    /// # Ok(()) });
    /// ```
    pub async fn run_message(&self, message: impl Into<Selector>) -> Result<RunOutcome, Error> {
        match self.act_on(message.into(), AdminRequest::MessageRun).await {
            Ok(None) => Ok(RunOutcome::NotStored),
            Ok(Some(_)) => Ok(RunOutcome::Ready),
            Err(Error::Failed { code: Code::TooLate, .. }) => Ok(RunOutcome::NotWaiting),
            Err(error) => Err(error),
        }
    }

    /// Sends a request about a message, and returns its count. `None`: the message is not stored.
    async fn act_on(
        &self,
        message: Selector,
        request: fn(MessageRef) -> AdminRequest,
    ) -> Result<Option<u64>, Error> {
        for _ in 0..LOOKUPS_MAX {
            let Some(found) = self.find_message(message.clone()).await? else { return Ok(None) };
            match self.admin(request(found.into())).await {
                Ok(Some(AdminResponse::Count { messages, .. })) => return Ok(Some(messages)),
                Ok(Some(AdminResponse::Job(it))) if let JobResponse::Reached(groups) = *it => {
                    return Ok(Some(groups));
                }
                Ok(_) => return Err(Error::unexpected()),
                Err(Error::Failed { code: Code::MessageGone, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let message = "the message with this name is replaced all the time".to_owned();
        Err(Error::Failed { code: Code::Busy, message })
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

    /// Lets `swarmmq status` report `unforwarded` while a message of the group has waited longer
    /// than `wait_max`. It is for a group whose consumer copies messages to another address.
    /// `None` removes the limit. It needs the rule `admin` for the address, and data format 4.
    pub async fn limit_group_wait(
        &self,
        address: &str,
        group: &str,
        wait_max: Option<Duration>,
    ) -> Result<(), Error> {
        let address = parse_address(address)?;
        let group = parse_group(group)?;
        self.admin(AdminRequest::GroupLimitWait { address, group, wait_max }).await.map(drop)
    }

    /// Reports that a consumer has died, and that none of its jobs runs any more. Its messages then
    /// return within seconds, also if it was connected through a proxy.
    ///
    /// * `jobs`: the address of each message that it has worked on.
    /// * [`Error::Failed`] with code `not_allowed`: the consumer was another principal's.
    pub async fn report_death(
        &self,
        token: DeathToken,
        group: &str,
        jobs: &[&str],
    ) -> Result<(), Error> {
        let group = parse_group(group)?;
        for address in BTreeSet::from_iter(jobs) {
            let report = DeathReport {
                address: parse_address(address)?,
                group: group.clone(),
                consumer: token.consumer,
                secret: token.secret,
                is_shared: jobs.len() > 1,
            };
            self.admin(AdminRequest::ConsumerDied(report)).await?;
        }
        Ok(())
    }

    /// Says where a message is for each group. `None`: it is not stored, or no rule lets this
    /// client see it. Cost: for an old id, a walk over the messages of its shard.
    pub async fn find_message(
        &self,
        message: impl Into<Selector>,
    ) -> Result<Option<StoredMessage>, Error> {
        let request = match message.into() {
            Selector::Id(id) => AdminRequest::MessageFind(id),
            Selector::Name(address, key) => {
                let address = crate::producer::sendable(&address)?;
                AdminRequest::MessageFindNamed {
                    key: self.link().hash(&address, &key).await?,
                    address,
                }
            }
        };
        match self.admin(request).await? {
            Some(AdminResponse::Message(found)) => Ok(found.map(|message| *message)),
            _ => Err(Error::unexpected()),
        }
    }

    /// Deletes a message in any state, unless it is too late, and frees its name. A principal may
    /// cancel its own messages; for others it needs the rule `admin`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::{Cancellation, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let reminder = Message::new("mail", "pay").delay(Duration::from_hours(24));
    /// let id = producer.send(reminder.dedup_key("bill-7")).await?.id;
    /// let outcome = client.cancel_message(("mail", "bill-7")).await?;
    /// assert_eq!(outcome, Cancellation::Cancelled { groups_reached: 0 });
    /// assert_eq!(client.cancel_message(id).await?, Cancellation::NotStored);
    /// # Ok(()) });
    /// ```
    pub async fn cancel_message(
        &self,
        message: impl Into<Selector>,
    ) -> Result<Cancellation, Error> {
        self.cancel_with(message.into(), AdminRequest::MessageCancel).await
    }

    /// Like [`SwarmMq::cancel_message`], but it also reaches a job that runs. Its worker is told
    /// that its lease is lost, and nothing that it hands in is stored. Before data format 4 that is
    /// [too late](Cancellation::TooLate).
    pub async fn cancel_job(&self, job: impl Into<Selector>) -> Result<Cancellation, Error> {
        let (job, request) = (job.into(), |it: MessageRef| {
            AdminRequest::Job(Box::new(JobRequest { shard: it.shard, verb: JobVerb::Cancel(it) }))
        });
        match self.cancel_with(job.clone(), request).await {
            Err(Error::Failed { code: Code::Version, .. }) => self.cancel_message(job).await,
            result => result,
        }
    }

    async fn cancel_with(
        &self,
        message: Selector,
        request: fn(MessageRef) -> AdminRequest,
    ) -> Result<Cancellation, Error> {
        match self.act_on(message, request).await {
            Ok(None) => Ok(Cancellation::NotStored),
            Ok(Some(groups_reached)) => Ok(Cancellation::Cancelled { groups_reached }),
            Err(Error::Failed { code: Code::TooLate, .. }) => Ok(Cancellation::TooLate),
            Err(error) => Err(error),
        }
    }
}
