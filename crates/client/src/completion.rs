//! Ends a job together with all that it leads to: its result, its follow-ups and its batches.
//!
//! They are one request, which its shard takes whole while the lease lasts, or not at all. It is
//! repeated until that is decided, so a full target makes the job wait and costs it no attempt.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::job::{Completion, JobLease, JobVerb, Note, Sealed};
use swarmmq_protocol::{
    error::Code,
    frame::{Resolved, SettleAction},
    id::{Address, Salt, ShardId},
    job::BatchId,
    limits::{ATTACHMENT_BYTES_MAX, COMPLETION_BYTES_MAX, FOLLOW_UPS_MAX},
};
use swarmmq_seal::{
    Keys,
    attachment::{Attachment, Subject},
};
use tokio::{runtime::Handle, sync::watch, time::Instant};

use crate::{
    Error, Message,
    held_messages::{Callbacks, Session, wall_time},
    link::{Link, can_pass},
    parse_address, random,
    refusals::{check, content_bytes},
};

/// What sealing and framing add to a follow-up, in bytes, beside its key and twice its address.
const OVERHEAD_BYTES: usize = 200;
/// Time for which the rules, the quota and the settings of a target count as checked.
const CHECKED_FOR: Duration = Duration::from_secs(1);
/// Targets that a consumer remembers.
const TARGETS_MAX: usize = 1024;
/// Pause before a completion is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Pause of a job whose follow-ups have exceeded a quota or a share.
const QUOTA_PAUSE: Duration = Duration::from_secs(5);
/// Longest wait of a closing consumer for its completions.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(5);

/// What a handler has handed in so far.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    result: Option<Bytes>,
    follow_ups: Vec<Message>,
    batches: Vec<(BatchId, Callbacks)>,
    /// Number of all those messages, and what they take.
    count: usize,
    bytes: usize,
}

impl Outputs {
    pub(crate) fn is_empty(&self) -> bool {
        self.result.is_none() && self.follow_ups.is_empty() && self.batches.is_empty()
    }

    pub(crate) fn set_result(&mut self, result: Bytes) -> Result<(), Error> {
        if result.len() > ATTACHMENT_BYTES_MAX {
            let message =
                format!("the result has {} bytes, and at most 1 MiB is allowed", result.len());
            return Err(Error::Failed { code: Code::TooLarge, message });
        }
        check_size(self.count, self.bytes + result.len())?;
        self.result = Some(result);
        Ok(())
    }

    /// Adds all of the messages, or none.
    pub(crate) fn add(
        &mut self,
        messages: Vec<Message>,
        batch: Option<(BatchId, Callbacks)>,
    ) -> Result<(), Error> {
        let all = messages.iter().chain(batch.iter().flat_map(|(_, callbacks)| callbacks.iter()));
        let size = |it: &Message| {
            let names =
                it.key.as_ref().map_or(0, Bytes::len) + 2 * it.address.len() + 4 * it.headers.len();
            content_bytes(it) + names + OVERHEAD_BYTES
        };
        let (count, bytes) =
            all.fold((self.count, self.bytes), |(count, bytes), it| (count + 1, bytes + size(it)));
        let batches = self.batches.len() + usize::from(batch.is_some());
        check_size(count.max(batches), bytes + self.result.as_ref().map_or(0, Bytes::len))?;
        (self.count, self.bytes) = (count, bytes);
        self.follow_ups.extend(messages);
        self.batches.extend(batch);
        Ok(())
    }
}

fn check_size(count: usize, bytes: usize) -> Result<(), Error> {
    if count <= FOLLOW_UPS_MAX && bytes <= COMPLETION_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "a job has at most {FOLLOW_UPS_MAX} follow-ups, which take at most 3 MiB together with its result\nnext: let a follow-up send the rest"
    );
    Err(Error::Failed { code: Code::TooLarge, message })
}

/// A job, as the requests under its lease name it.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) shard: ShardId,
    pub(crate) lease: JobLease,
    pub(crate) sender: std::sync::Arc<str>,
}

impl Held {
    pub(crate) fn subject(&self, note: Note) -> Subject<'_> {
        Subject { address: &self.lease.address, id: self.lease.id, group: &self.lease.group, note }
    }

    pub(crate) fn seal(
        &self,
        keys: &Keys,
        note: Note,
        attachment: &Attachment,
    ) -> Result<Sealed, Error> {
        let sealed = self.subject(note).seal(
            (keys, &self.sender),
            attachment,
            (Salt(random()), wall_time()),
        );
        sealed.map(Sealed::from).map_err(Error::Seal)
    }
}

/// How a completion has ended.
pub(crate) enum Completed {
    /// The job is settled, and its outputs are stored.
    Stored,
    /// The job is settled or deleted. An acknowledgement tells whether an earlier copy of this
    /// request has done that.
    Gone,
    /// The job is to go back in this way. Nothing is stored, unless the error says that it may be.
    Refused(Error, SettleAction),
}

/// What the jobs of one consumer share for their completions.
#[derive(Debug)]
pub(crate) struct Completer {
    pub(crate) link: Link,
    pub(crate) runtime: Handle,
    session: Mutex<Option<Session>>,
    /// Addresses that take follow-ups, and until when that counts as known.
    targets: Mutex<BTreeMap<Address, (Resolved, Instant)>>,
    /// Each completion under way has a receiver.
    pub(crate) is_closing: watch::Sender<bool>,
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Completer {
    /// Panics outside of a tokio runtime.
    pub(crate) fn new(link: Link) -> Self {
        Self {
            link,
            runtime: Handle::current(),
            session: Mutex::default(),
            targets: Mutex::default(),
            is_closing: watch::Sender::new(false),
        }
    }

    /// Fails if `message` could not be a follow-up now. Creates its address, as a send would.
    pub(crate) async fn check(&self, shard: ShardId, message: &Message) -> Result<(), Error> {
        let address = target_of(message)?;
        let known = locked(&self.targets)
            .get(&address)
            .copied()
            .filter(|(_, until)| Instant::now() < *until);
        let resolved = match known {
            Some((resolved, _)) => resolved,
            None => {
                self.link.job(shard, JobVerb::CheckTarget(address.clone())).await?;
                let resolved = self.link.resolve(&address, true).await?;
                let mut targets = locked(&self.targets);
                if targets.len() >= TARGETS_MAX {
                    targets.clear();
                }
                targets.insert(address.clone(), (resolved, Instant::now() + CHECKED_FOR));
                resolved
            }
        };
        check(message, &address, &resolved)?;
        check_content(message)
    }

    /// Sends the completion of `job` until it is decided, or the consumer closes.
    pub(crate) async fn complete(
        &self,
        job: &Held,
        outputs: &Outputs,
        closing: &mut watch::Receiver<bool>,
    ) -> Completed {
        loop {
            let error = match self.try_once(job, outputs).await {
                Ok(()) => return Completed::Stored,
                Err(error) => error,
            };
            let (Error::Failed { code, .. } | Error::Unknown { code, .. }) = error else {
                let action = if error == Error::Closed {
                    SettleAction::Release
                } else {
                    SettleAction::Nack { delay: None }
                };
                return Completed::Refused(error, action);
            };
            match code {
                Code::MessageGone => return Completed::Gone,
                Code::LeaseLost => {
                    return Completed::Refused(Error::LeaseLost, SettleAction::Release);
                }
                // Its lease would keep the messages from going that fill the quota.
                Code::StorageQuota | Code::MemoryFull => {
                    return Completed::Refused(error, SettleAction::Defer { delay: QUOTA_PAUSE });
                }
                // The next copy is sealed under the keys that have arrived by then.
                Code::KeyEnded => {}
                _ if can_pass(&error) => {}
                _ => return Completed::Refused(error, SettleAction::Nack { delay: None }),
            }
            if tokio::time::timeout(RETRY_PAUSE, closing.wait_for(|it| *it)).await.is_ok() {
                return Completed::Refused(error, SettleAction::Release);
            }
        }
    }

    async fn try_once(&self, job: &Held, outputs: &Outputs) -> Result<(), Error> {
        let completion = self.seal(&self.link.keys().await?, job, outputs)?;
        self.link.job(job.shard, JobVerb::Complete(completion)).await.map(drop)
    }

    fn seal(&self, keys: &Keys, job: &Held, outputs: &Outputs) -> Result<Completion, Error> {
        // Dead letters and replies have no records.
        let has_record = !job.lease.address.is_dead_letter() && !job.lease.address.is_reserved();
        let result = outputs.result.clone().filter(|_| has_record);
        let result = result
            .map(|body| job.seal(keys, Note::Result, &Attachment { step: Bytes::new(), body }));
        let mut session = locked(&self.session);
        let session = Session::renew(&mut session, keys);
        let follow_ups =
            outputs.follow_ups.iter().map(|it| session.seal(it)).collect::<Result<_, _>>()?;
        let batches = outputs.batches.iter().map(|(id, it)| session.seal_batch(*id, it));
        Ok(Completion {
            lease: job.lease.clone(),
            result: result.transpose()?,
            follow_ups,
            batches: batches.collect::<Result<_, _>>()?,
        })
    }

    /// Lets the completions under way end, and repeats none of them.
    pub(crate) async fn close(&self) {
        self.is_closing.send_replace(true);
        if tokio::time::timeout(CLOSING_TIME_MAX, self.is_closing.closed()).await.is_err() {
            tracing::warn!("the end of a job is not confirmed; it may run again");
        }
    }
}

/// The address of a follow-up, a callback or a schedule.
pub(crate) fn target_of(message: &Message) -> Result<Address, Error> {
    let address = parse_address(&message.address)?;
    if address.is_reserved() || address.is_dead_letter() {
        let message = format!("{address} takes no follow-ups, callbacks or ticks");
        return Err(Error::Failed { code: Code::NotAllowed, message });
    }
    Ok(address)
}

/// Fails now for what would fail when the message is sealed, after its handler has ended.
fn check_content(message: &Message) -> Result<(), Error> {
    let user = |(name, value)| swarmmq_seal::UserHeader { name, value };
    let headers = Vec::from_iter(message.headers.iter().cloned().map(user));
    let names = (message.key.as_deref(), message.dedup_key.as_deref());
    swarmmq_seal::check_content(names, &headers, &message.delivery).map_err(Error::Seal)
}
