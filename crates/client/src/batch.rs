//! A batch that a producer fills: any number of jobs, and then one callback.

use std::{collections::VecDeque, time::Duration};

use swarmmq_admin::job::{BatchInfo, BatchState, JobResponse, JobVerb};
use swarmmq_protocol::{
    error::Code,
    id::ShardId,
    job::{BatchId, Membership},
};
use tokio::sync::oneshot;

use crate::{
    Callbacks, Error, Message, Pending, Producer, SwarmMq,
    completion::target_of,
    held_messages::Session,
    link::{Link, can_pass},
    random,
    refusals::check,
};

/// Time between two signs of life, well within the silence that fails a batch.
const RENEW_PAUSE: Duration = Duration::from_secs(5);
/// Sends whose outcomes a batch has not looked at.
const UNCHECKED_MAX: usize = 8192;

/// Makes `message` a job of a batch.
pub(crate) fn member(mut message: Message, of: Membership) -> Result<Message, Error> {
    if message.dedup_key.is_some() {
        let message =
            "a job of a batch cannot have a deduplication key: a duplicate would never end"
                .to_owned();
        return Err(Error::Failed { code: Code::BadDelivery, message });
    }
    message.membership = Some(Box::new(of));
    Ok(message)
}

/// An open batch, from [`Producer::batch`]. Its jobs start as they are sent.
///
/// **Dropped** before [`JobBatch::close`], the batch fails. So it does 30 s after its process has
/// died, or has lost the cluster.
#[derive(Debug)]
pub struct JobBatch {
    id: BatchId,
    producer: Producer,
    link: Link,
    count: u64,
    unchecked: VecDeque<Pending>,
    /// A job may not be stored, so the batch can only fail.
    failure: Option<Error>,
    /// Ends the renewals. Dropped, it also gives the batch up.
    closed: oneshot::Sender<()>,
}

impl Producer {
    /// Opens a batch. Its jobs can go to any addresses. In a handler, prefer
    /// [`Received::send_batch`](crate::Received::send_batch): a retry would open a second batch.
    ///
    /// ```
    /// use swarmmq_client::{Callbacks, Message};
    ///
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let mut batch = producer.batch(Callbacks::default().on_success(Message::new("summary", "done"))).await?;
    /// for image in ["a.png", "b.png"] {
    ///     batch.send(Message::new("thumbnails", image)).await?;
    /// }
    /// assert_eq!(batch.close().await?.total, Some(2));
    /// # let mut jobs = client.subscribe("thumbnails", Default::default()).await?;
    /// # for _ in 0..2 { jobs.next().await.unwrap()?.ack().await? }
    /// # let mut summaries = client.subscribe("summary", Default::default()).await?;
    /// # assert_eq!(summaries.next().await.unwrap()?.body, "done");
    /// # Ok(()) });
    /// ```
    pub async fn batch(&self, callbacks: Callbacks) -> Result<JobBatch, Error> {
        let (link, mut shard) = (self.link(), None);
        for callback in Vec::from_iter(callbacks.iter()) {
            let address = target_of(callback)?;
            let resolved = link.resolve(&address, true).await?;
            check(callback, &address, &resolved)?;
            shard = shard.or(resolved.shards.iter().next());
        }
        let id = BatchId::new(shard.unwrap_or(ShardId(0)), random());
        let batch = Session::new(&link.keys().await?).seal_batch(id, &callbacks)?;
        link.job(id.shard(), JobVerb::OpenBatch(batch)).await?;
        let (closed, closing) = oneshot::channel();
        tokio::spawn(keep_open(link.clone(), id, closing));
        let producer = self.clone();
        Ok(JobBatch {
            id,
            producer,
            link,
            count: 0,
            unchecked: VecDeque::new(),
            failure: None,
            closed,
        })
    }
}

impl JobBatch {
    /// Its id, for [`SwarmMq::batch_info`].
    pub fn id(&self) -> BatchId {
        self.id
    }

    /// Sends a job, and waits only while the producer is full, as [`Producer::enqueue`] does. The
    /// message cannot have a deduplication key.
    ///
    /// If a job cannot be stored, this or a later call fails, and so does the batch.
    pub async fn send(&mut self, message: Message) -> Result<(), Error> {
        self.check_all_but(UNCHECKED_MAX).await?;
        let job = member(message, Membership { batch: self.id, generation: 0 })?;
        self.unchecked.push_back(self.producer.enqueue(job).await?);
        self.count += 1;
        Ok(())
    }

    async fn check_all_but(&mut self, left: usize) -> Result<(), Error> {
        while self.failure.is_none() && self.unchecked.len() > left {
            self.failure = (&mut self.unchecked[0]).await.err();
            self.unchecked.pop_front();
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Waits until all its jobs are stored, and tells the cluster that no more come from here.
    ///
    /// [`Error::Failed`] with code `job_failed`: the cluster has given the batch up before, because
    /// it had not heard of this client for too long.
    pub async fn close(mut self) -> Result<BatchInfo, Error> {
        self.check_all_but(0).await?;
        let Self { id, link, count, closed, .. } = self;
        link.job(id.shard(), JobVerb::CloseBatch { id, count: Some(count) }).await?;
        let _has_ended = closed.send(()).is_err();
        match read(&link, id, false).await? {
            BatchInfo { state: BatchState::Failed, failed: 0, .. } => Err(Error::Failed {
                code: Code::JobFailed,
                message: "the batch has failed before it was closed: the cluster had not heard of its creator".into(),
            }),
            info => Ok(info),
        }
    }
}

/// Shows that the creator of a batch lives, until that is closed or dropped.
async fn keep_open(link: Link, id: BatchId, mut closing: oneshot::Receiver<()>) {
    loop {
        let (verb, is_last) = match tokio::time::timeout(RENEW_PAUSE, &mut closing).await {
            Ok(Ok(())) => return,
            Ok(Err(_dropped)) => (JobVerb::CloseBatch { id, count: None }, true),
            Err(_elapsed) => (JobVerb::RenewBatch(id), false),
        };
        let result = link.job(id.shard(), verb).await;
        if let Err(error) = &result {
            tracing::warn!(%id, %error, "the cluster was not told about an open batch");
        }
        if is_last || result.is_err_and(|error| !can_pass(&error)) {
            return;
        }
    }
}

async fn read(link: &Link, id: BatchId, waits: bool) -> Result<BatchInfo, Error> {
    match link.query_shard(id.shard().0, JobVerb::Batch { id, waits }).await? {
        Some(JobResponse::Batch(info)) => Ok(info),
        Some(_) => Err(Error::unexpected()),
        None => Err(Error::Failed {
            code: Code::NoSuchJob,
            message: "the cluster knows no such batch".into(),
        }),
    }
}

impl SwarmMq {
    /// The counts of a batch. Code `no_such_job`: the cluster does not know it. A shard remembers
    /// its latest 10,000 ended batches, for at most 7 days.
    pub async fn batch_info(&self, id: BatchId) -> Result<BatchInfo, Error> {
        read(&self.link(), id, false).await
    }

    /// Waits until a batch has succeeded or failed, also through outages. Cancel safe.
    pub async fn wait_for_batch(&self, id: BatchId) -> Result<BatchInfo, Error> {
        loop {
            match read(&self.link(), id, true).await {
                Ok(info) if !info.state.has_ended() => {}
                Err(error) if can_pass(&error) => {
                    tracing::warn!(%id, %error, "still waiting for a batch")
                }
                result => return result,
            }
        }
    }
}
