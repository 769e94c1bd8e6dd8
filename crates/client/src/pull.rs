//! Receiving without a subscription: a call leases messages for a fixed time, and receipts settle
//! them from any process.

use std::time::Duration;

use swarmmq_admin::{
    group::{GroupRequest, Lifetime},
    request::AdminRequest,
};
use swarmmq_protocol::{
    error::Code,
    frame::{LeaseReceipt, Pull, SettleAction, SettleReceipt},
    id::{Address, GroupName, PullId},
};

use crate::{
    Error, Leased, SwarmMq,
    commands::{PullCall, Request},
    parse_address, parse_group,
};

/// What became of the use of a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "only `Done` means that the call took effect"]
pub enum ReceiptStatus {
    /// It is committed.
    Done,
    /// The message has left the group: it was acknowledged, perhaps with this very receipt, or
    /// became a dead letter, or was deleted. Only an operator can bring it back.
    Gone,
    /// The lease had ended, and nothing changed. The message comes again, or another consumer has
    /// it.
    Stale,
}

impl ReceiptStatus {
    /// Its name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Gone => "gone",
            Self::Stale => "stale",
        }
    }
}

/// Pulls messages of one group, created with [`SwarmMq::puller`]. It holds nothing, so clones can
/// be used at the same time, and it needs no closing.
///
/// ```
/// use std::time::Duration;
///
/// use swarmmq_client::{LeaseReceipt, ReceiptStatus};
///
/// # swarmmq_testing::doctest(async |client| {
/// # client.producer(Default::default()).send(swarmmq_client::Message::new("jobs", "")).await?;
/// let jobs = client.puller("jobs", "default").await?;
/// for leased in jobs.receive(10, Duration::from_secs(20), Duration::from_secs(300)).await? {
///     let stored: String = leased?.receipt.to_string();
///     // Later, in any process:
///     let receipt: LeaseReceipt = stored.parse()?;
///     if client.ack(&receipt).await? == ReceiptStatus::Stale {
///         println!("too late: the job runs again");
///     }
/// }
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Puller {
    client: SwarmMq,
    address: Address,
    group: GroupName,
    batches_keys: bool,
}

impl Puller {
    /// With order `key`: one receive may return several consecutive messages of a key, in their
    /// order, and prefers that to other keys. Later messages of the key wait for all of them.
    ///
    /// The order is then yours to keep: work on them one after the other, and if you return one,
    /// return those behind it too, the last first. For a returned message comes again as soon as it
    /// is the oldest of its key. No effect with other orders.
    #[must_use]
    pub fn with_key_batches(self) -> Self {
        Self { batches_keys: true, ..self }
    }

    /// Leases up to `max` ready messages (1 to 1,024, and 3 MiB) for the time `lease` (100 ms to
    /// `consumer.lease_max`). If none is ready, it waits up to `wait` for the first, and then
    /// returns an empty list. Messages that a pause, a rate or their key holds back are not ready.
    ///
    /// Nothing extends these leases or ends them early: not the end of this process, and no restart
    /// of the cluster. A lease that runs out is a failed attempt, and its message is ready again at
    /// once. Cost: one commit in each shard that has messages for it.
    ///
    /// * [`Error::Open`] in the list: that message cannot be decrypted. Its lease runs out.
    /// * [`Error::Failed`] with code `limit`: `max` or `lease` is out of range. Or messages wait,
    ///   but the group is still at a [limit](crate::group::GroupLimit) when `wait` is over. With
    ///   `no_such_group`, `group_removed` or `address_removed`: the group is gone.
    /// * [`Error::Unknown`]: no response came within `wait` and
    ///   [`Options::deadline`](crate::Options::deadline). Messages may be leased.
    /// * Cancel safety: if this future is dropped while it waits, the client ends the wait, and
    ///   releases what arrives for it. If a response has reached it already, those leases run out.
    pub async fn receive(
        &self,
        max: u16,
        wait: Duration,
        lease: Duration,
    ) -> Result<Vec<Result<Leased, Error>>, Error> {
        self.pull(None, max, wait, lease).await
    }

    /// Like [`Puller::receive`], under an id of 128 random bits that the caller has stored. While
    /// leases of that id last, every call returns those, with the same receipts, and no others. So
    /// a process that crashes during the call loses no attempt. Dropping the future releases
    /// nothing. Calls with one id that overlap in time can each lease messages.
    pub async fn receive_as(
        &self,
        id: PullId,
        max: u16,
        wait: Duration,
        lease: Duration,
    ) -> Result<Vec<Result<Leased, Error>>, Error> {
        self.pull(Some(id), max, wait, lease).await
    }

    async fn pull(
        &self,
        id: Option<PullId>,
        messages_max: u16,
        wait: Duration,
        lease: Duration,
    ) -> Result<Vec<Result<Leased, Error>>, Error> {
        let (client, is_repeatable) = (&self.client, id.is_some());
        let id = id.unwrap_or_else(|| PullId(u128::from_be_bytes(crate::random())));
        // The longest wait that a frame can name.
        let wait = wait.min(Duration::from_millis(u32::MAX.into()));
        let call = || {
            let (address, group) = (self.address.clone(), self.group.clone());
            let (lease, batches_keys) = (Some(lease), self.batches_keys);
            let frame = Pull { id, address, group, messages_max, wait, lease, batches_keys };
            let call = PullCall::new(client.cluster, frame, is_repeatable);
            client.call(wait.saturating_add(client.deadline), |reply| Request::Pull(call, reply))
        };
        match call().await {
            // The node may not know a new group yet. For this request it catches up first.
            Err(Error::Failed { code: Code::NoSuchGroup, .. }) => {
                client.admin(AdminRequest::GroupList { address: self.address.clone() }).await?;
                call().await
            }
            result => result,
        }
    }
}

/// Each use of a receipt needs the rule `settle` for its address, and costs one commit.
///
/// The client repeats it until [`Options::deadline`](crate::Options::deadline). It ends with
/// [`Error::Unknown`] if there is no response by then, or if a copy without a response may be what
/// ended the lease. Calling again is always safe: a receipt acts on a later lease
/// only through [`SwarmMq::ack_over_later_pull`].
impl SwarmMq {
    /// Returns a handle that pulls messages of `address` in `group`. Creates both if they do not
    /// exist, and fails like [`SwarmMq::subscribe`].
    pub async fn puller(&self, address: &str, group: &str) -> Result<Puller, Error> {
        let puller = self.puller_of_existing(address, group)?;
        let (address, group) = (puller.address.clone(), puller.group.clone());
        let create =
            GroupRequest::Create { address, group, start: None, lifetime: Lifetime::Permanent };
        match self.admin(AdminRequest::Group(create)).await {
            // It exists with another lifetime.
            Ok(_) | Err(Error::Failed { code: Code::Exists, .. }) => Ok(puller),
            Err(error) => Err(error),
        }
    }

    /// Like [`SwarmMq::puller`], but it sends nothing and creates nothing.
    pub fn puller_of_existing(&self, address: &str, group: &str) -> Result<Puller, Error> {
        let (group, address) = (parse_group(group)?, parse_address(address)?);
        Ok(Puller { client: self.on_next_task(), address, group, batches_keys: false })
    }

    /// Acknowledges a pulled message while its lease lasts.
    pub async fn ack(&self, receipt: &LeaseReceipt) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Ack, false), "").await
    }

    /// Acknowledges a pulled message also after its lease, if it waits for its next delivery. It is
    /// [`ReceiptStatus::Stale`] while another consumer has the message, and after a seek.
    pub async fn ack_late(&self, receipt: &LeaseReceipt) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Ack, true), "").await
    }

    /// Like [`SwarmMq::ack_late`], but it also takes the message from a later pull, whose receipt
    /// is then [`ReceiptStatus::Gone`]. Before data format 4 it is the same as `ack_late`.
    pub async fn ack_over_later_pull(
        &self,
        receipt: &LeaseReceipt,
    ) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Ack, true), SettleReceipt::ANY_PULL).await
    }

    /// Extends or shortens a lease, so that it ends `lease` from now. Fails with code `limit` if
    /// that is more than `consumer.lease_max` after its start.
    pub async fn set_lease(
        &self,
        receipt: &LeaseReceipt,
        lease: Duration,
    ) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Extend { duration: lease }, false), "").await
    }

    /// Returns a pulled message unprocessed. It is ready again after `delay`, and no failed attempt
    /// counts.
    pub async fn release(
        &self,
        receipt: &LeaseReceipt,
        delay: Duration,
    ) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Defer { delay }, false), "").await
    }

    /// Like [`Received::retry_in`](crate::Received::retry_in), for a pulled message.
    pub async fn retry_in(
        &self,
        receipt: &LeaseReceipt,
        delay: Option<Duration>,
        reason: &str,
    ) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::Nack { delay }, false), reason).await
    }

    /// Like [`Received::dead_letter`](crate::Received::dead_letter), for a pulled message.
    pub async fn dead_letter(
        &self,
        receipt: &LeaseReceipt,
        reason: &str,
    ) -> Result<ReceiptStatus, Error> {
        self.use_receipt(receipt, (SettleAction::DeadLetter, false), reason).await
    }

    async fn use_receipt(
        &self,
        receipt: &LeaseReceipt,
        (action, is_late): (SettleAction, bool),
        reason: &str,
    ) -> Result<ReceiptStatus, Error> {
        let frame =
            SettleReceipt { receipt: receipt.clone(), action, is_late, reason: reason.to_owned() };
        match self.call(self.deadline, |reply| Request::Receipt(frame, Some(reply))).await {
            Ok(()) => Ok(ReceiptStatus::Done),
            Err(Error::Failed { code: Code::LeaseLost, .. }) => Ok(ReceiptStatus::Stale),
            Err(Error::Failed { code: Code::MessageGone, .. }) => Ok(ReceiptStatus::Gone),
            Err(Error::Unknown { code: Code::MessageGone, .. }) if action == SettleAction::Ack => {
                Ok(ReceiptStatus::Gone)
            }
            Err(Error::Failed { code: Code::Limit, .. }) => {
                let message = "the lease would last longer than consumer.lease_max".to_owned();
                Err(Error::Failed { code: Code::Limit, message })
            }
            Err(error) => Err(error),
        }
    }
}
