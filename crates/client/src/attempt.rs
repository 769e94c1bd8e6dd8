//! What a handler does within one attempt at its job: it hands in follow-ups and a result, and
//! stores steps and progress. All of it needs the lease, and data format 4.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

use bytes::Bytes;
use swarmmq_admin::job::{JobResponse, JobVerb, Note, RecordPage, RecordQuery, Sought, Until};
use swarmmq_protocol::{
    error::Code,
    job::{BatchId, Membership},
    limits::ATTACHMENT_BYTES_MAX,
};
use swarmmq_seal::attachment::Attachment;

use crate::{
    Callbacks, Error, Message, Received,
    batch::member,
    completion::{Completer, locked},
    random,
    received::Work,
    spans,
};

/// Longest name of a step, in bytes.
const STEP_NAME_BYTES_MAX: usize = 256;

tokio::task_local! {
    /// Is set while the function of a step is polled.
    static IN_STEP: ();
}

/// A second step with one name would return the result of the first, and never run.
fn note_return(work: &mut Work, name: &str) -> Result<(), Error> {
    if work.returned.insert(name.to_owned()) {
        return Ok(());
    }
    let message = "a step with this name has returned in this attempt: give each step its own name";
    Err(Error::Failed { code: Code::Exists, message: message.into() })
}

impl Received {
    /// Hands in a follow-up: a message for any address, which is stored if and only if this attempt
    /// acknowledges the job, and then exactly once. Follow-ups to one address keep their order.
    ///
    /// It fails at once, and nothing is handed in, if no rule allows the message, if the quota
    /// `stored-bytes` is used up, or if it is too large. A job has at most 4,096 follow-ups, which
    /// take at most 3 MiB together with its result.
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(Message::new("orders", "apples")).await?;
    /// let mut orders = client.subscribe("orders", Default::default()).await?;
    /// let order = orders.next().await.unwrap()?;
    /// order.send(Message::new("invoices", order.body.clone())).await?;
    /// order.ack().await?;
    ///
    /// let mut invoices = client.subscribe("invoices", Default::default()).await?;
    /// assert_eq!(invoices.next().await.unwrap()?.body, "apples");
    /// # Ok(()) });
    /// ```
    pub async fn send(&self, message: Message) -> Result<(), Error> {
        self.hand_in(vec![message], None).await
    }

    /// Hands in a whole batch as follow-ups. It begins, and is closed, with the acknowledgement.
    /// Fails like [`Received::send`]. Its jobs can [add](Received::add_to_batch) more.
    pub async fn send_batch(
        &self,
        jobs: impl IntoIterator<Item = Message>,
        callbacks: Callbacks,
    ) -> Result<BatchId, Error> {
        let batch = BatchId::new(self.shard, random());
        let jobs = jobs.into_iter().map(|it| member(it, Membership { batch, generation: 0 }));
        self.hand_in(jobs.collect::<Result<_, _>>()?, Some((batch, callbacks)))
            .await
            .map(|()| batch)
    }

    /// The batch that this job belongs to.
    pub fn batch(&self) -> Option<BatchId> {
        self.delivery.job.batch.map(|it| it.batch)
    }

    /// Hands in a follow-up that joins the batch of this job, so that the batch waits for it too.
    /// Fails like [`Received::send`], and with code `no_such_job` if this job has no batch.
    pub async fn add_to_batch(&self, message: Message) -> Result<(), Error> {
        let Some(Membership { batch, generation }) = self.delivery.job.batch else {
            return Err(Error::Failed {
                code: Code::NoSuchJob,
                message: "this job belongs to no batch".into(),
            });
        };
        let joined =
            member(message, Membership { batch, generation: generation.saturating_add(1) })?;
        self.hand_in(vec![joined], None).await
    }

    /// Hands in the result, of at most 1 MiB. The acknowledgement stores it, sealed, in the
    /// [record](crate::SwarmMq::job) of the job. A job without a record drops it.
    pub fn set_result(&self, result: impl Into<Bytes>) -> Result<(), Error> {
        self.change_work(|work| work.outputs.set_result(result.into()))
    }

    /// Stores the progress of the job, sealed, in place of the one before. Each call is a write to
    /// a majority, so report at most a few times a second. [`Error::LeaseLost`]: stop working.
    pub async fn progress(&self, progress: impl Into<Bytes>) -> Result<(), Error> {
        self.store(Note::Progress, &Attachment { step: Bytes::new(), body: progress.into() }).await
    }

    /// Runs `function`, unless an attempt at this job has stored its result under `name` before.
    /// The result, of at most 1 MiB, is stored with the job before it is returned. It stays until
    /// the job ends, and with its dead letter.
    ///
    /// A process that dies between the two runs the function again, so let that be idempotent
    /// where it can be.
    ///
    /// * Code `exists`: a step with this name has returned in this attempt. Each needs its own.
    /// * The function cannot hand in follow-ups, since a later attempt would skip them.
    ///
    /// ```
    /// # use swarmmq_client::{Bytes, Error, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(Message::new("orders", "apples")).await?;
    /// let mut orders = client.subscribe("orders", Default::default()).await?;
    /// for charge in ["first", "second"] {
    ///     let order = orders.next().await.unwrap()?;
    ///     let paid = order.step("charge", async || Ok::<_, Error>(Bytes::from(charge))).await?;
    ///     assert_eq!(paid, "first");
    ///     order.release().await?;
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn step<F, E>(&self, name: &str, function: impl FnOnce() -> F) -> Result<Bytes, E>
    where
        F: Future<Output = Result<Bytes, E>>,
        E: From<Error>,
    {
        if let Some(result) = self.stored_step(name).await? {
            return Ok(result);
        }
        let result = IN_STEP.scope((), function()).await?;
        self.store_step(name, result.clone()).await?;
        Ok(result)
    }

    /// The first half of [`Received::step`], for functions that Rust cannot call.
    pub async fn stored_step(&self, name: &str) -> Result<Option<Bytes>, Error> {
        if !(1..=STEP_NAME_BYTES_MAX).contains(&name.len()) {
            let message = format!("the name of a step has 1 to {STEP_NAME_BYTES_MAX} bytes");
            return Err(Error::Failed { code: Code::TooLarge, message });
        }
        let earlier = match self.change_work(|work| Ok(work.steps.is_none() && self.redelivered))? {
            true => self.earlier_steps().await?,
            false => BTreeMap::new(),
        };
        self.change_work(|work| {
            let stored = work.steps.get_or_insert(earlier).get(name.as_bytes()).cloned();
            if stored.is_some() || work.returned.contains(name) {
                note_return(work, name)?;
            }
            Ok(stored)
        })
    }

    /// The second half, for a name of which [`Received::stored_step`] has found nothing.
    pub async fn store_step(&self, name: &str, result: Bytes) -> Result<(), Error> {
        let step = Attachment { step: Bytes::copy_from_slice(name.as_bytes()), body: result };
        self.store(Note::Step, &step).await?;
        self.change_work(|work| note_return(work, name))
    }

    /// How often the job has returned from the dead letters. A redelivered job needs a request.
    pub async fn redrives(&self) -> Result<u32, Error> {
        if !self.redelivered {
            return Ok(0);
        }
        Ok(self.own_record(None).await?.info.redrives)
    }

    fn completer(&self) -> &Completer {
        &self.settler.settlements.completer
    }

    fn change_work<T>(
        &self,
        change: impl FnOnce(&mut Work) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut work = locked(&self.settler.work);
        if self.settler.is_settled.load(Relaxed) {
            return Err(Error::LeaseLost);
        }
        change(work.get_or_insert_default())
    }

    async fn hand_in(
        &self,
        mut messages: Vec<Message>,
        batch: Option<(BatchId, Callbacks)>,
    ) -> Result<(), Error> {
        if IN_STEP.try_get().is_ok() {
            let message = "a step cannot hand in follow-ups, since a later attempt would skip it";
            return Err(Error::Failed { code: Code::NotAllowed, message: message.into() });
        }
        for message in &mut messages {
            spans::send(message);
        }
        let callbacks = Vec::from_iter(batch.iter().flat_map(|(_, callbacks)| callbacks.iter()));
        for message in messages.iter().chain(callbacks) {
            self.completer().check(self.shard, message).await?;
        }
        self.change_work(|work| work.outputs.add(messages, batch))
    }

    async fn store(&self, note: Note, attachment: &Attachment) -> Result<(), Error> {
        let (job, link) = (self.held(), &self.completer().link);
        if job.lease.address.is_dead_letter() || job.lease.address.is_reserved() {
            let message = "dead letters and replies have neither steps nor progress".to_owned();
            return Err(Error::Failed { code: Code::NotAllowed, message });
        }
        if attachment.body.len() > ATTACHMENT_BYTES_MAX {
            let (what, bytes) = (note.name(), attachment.body.len());
            let message = format!("a {what} stores at most 1 MiB, and this one has {bytes} bytes");
            return Err(Error::Failed { code: Code::TooLarge, message });
        }
        let sealed = job.seal(&link.keys().await?, note, attachment)?;
        match link.job(job.shard, JobVerb::Note { lease: job.lease, note, sealed }).await {
            Err(Error::Failed { code: Code::LeaseLost | Code::MessageGone, .. })
            | Err(Error::Unknown { code: Code::LeaseLost | Code::MessageGone, .. }) => {
                Err(Error::LeaseLost)
            }
            result => result.map(drop),
        }
    }

    async fn own_record(&self, steps_from: Option<u32>) -> Result<RecordPage, Error> {
        let lease = self.held().lease;
        let query = RecordQuery {
            address: lease.address.base(),
            sought: Sought::Id(self.id, Some(self.offset)),
            group: Some(lease.group),
            until: Until::Now,
            steps_from,
            with_message: false,
        };
        match self.completer().link.job(self.shard, JobVerb::Record(query)).await? {
            Some(JobResponse::Record(page)) => page.ok_or(Error::LeaseLost),
            _ => Err(Error::unexpected()),
        }
    }

    /// The steps that earlier attempts have stored. Of two with one name the first counts.
    async fn earlier_steps(&self) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        let (job, mut steps, mut count) = (self.held(), BTreeMap::new(), 0);
        loop {
            let page = self.own_record(Some(count)).await?;
            // A job that was cancelled has lost its steps, and must not run them again.
            if page.info.state.has_ended() {
                return Err(Error::LeaseLost);
            }
            for sealed in &page.steps {
                let Attachment { step, body } =
                    self.completer().link.open(job.subject(Note::Step), sealed).await?;
                steps.entry(step).or_insert(body);
            }
            count += page.steps.len() as u32;
            if page.steps.is_empty() || count >= page.info.steps {
                return Ok(steps);
            }
        }
    }
}
