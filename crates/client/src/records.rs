//! Reads the record of a job, waits for its end, and sets how long an address keeps records.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::job::{
    AddressJobs, JobResponse, JobState, JobVerb, Note, RecordInfo, RecordPage, RecordQuery, Sealed,
    Sought, Until,
};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, MessageId, Offset, ShardId},
    job::keep_seconds,
};
use swarmmq_seal::{Opener, attachment::Subject};
use swarmmq_session::consumer::DeliveryId;

use crate::{
    Cancellation, Error, Receipt, Seen, Selector, SwarmMq,
    completion::locked,
    link::{Link, can_pass, shard_of_name},
    parse_address, parse_group,
};

/// What the cluster knows about a job, for one group.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRecord {
    /// Address that it was sent to.
    pub address: String,
    /// Its id, its state and its attempts.
    pub info: RecordInfo,
    /// The latest [progress](crate::Received::progress), decrypted.
    pub progress: Option<Bytes>,
    /// Its [result](crate::Received::set_result), decrypted. Only a job that has succeeded has one.
    pub result: Option<Bytes>,
    /// Its own message, with [`JobHandle::with_message`] and while that is stored.
    pub message: Option<Seen>,
    /// Changes with its job, its state and its progress.
    #[doc(hidden)]
    pub version: u64,
}

impl std::fmt::Debug for JobRecord {
    /// Leaves out what was encrypted, so that it stays out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobRecord")
            .field("address", &self.address)
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

/// Where a job is.
#[derive(Clone, Debug)]
struct Place {
    address: Address,
    shard: ShardId,
    sought: Sought,
}

/// Names a job, from [`SwarmMq::job`]. Making it sends nothing. All its methods are cancel safe.
///
/// Its sender, the consumers of its group and the administrators of its address may use it. Others
/// get code `not_allowed`.
#[derive(Clone, Debug)]
pub struct JobHandle {
    client: SwarmMq,
    selector: Selector,
    address: Option<String>,
    group: Option<String>,
    with_message: bool,
    /// Where it was found last.
    place: Arc<Mutex<Option<Place>>>,
}

impl SwarmMq {
    /// A handle for the job with this id, or for the latest one with `(address, name)`.
    ///
    /// While its message is stored, every job tells its state. Its failed attempts, and anything
    /// after its end, need [`Message::keep`](crate::Message::keep) or [`SwarmMq::keep_records`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let receipt = producer.send(Message::new("sums", "1+1").keep(Duration::from_hours(1))).await?;
    ///
    /// let worker = client.subscribe("sums", Default::default()).await?.run(1, async |job| {
    ///     Ok(job.set_result("2")?)
    /// });
    /// tokio::spawn(worker.into_future());
    ///
    /// assert_eq!(client.job(receipt.id).result().await?.unwrap(), "2");
    /// # Ok(()) });
    /// ```
    pub fn job(&self, job: impl Into<Selector>) -> JobHandle {
        let selector = job.into();
        let address =
            if let Selector::Name(address, _) = &selector { Some(address.clone()) } else { None };
        JobHandle {
            client: self.clone(),
            selector,
            address,
            group: None,
            with_message: false,
            place: Arc::default(),
        }
    }

    /// The same for a job that was just sent to `address`. It needs no search.
    pub fn sent_job(&self, address: &str, receipt: &Receipt) -> JobHandle {
        self.job(receipt.id).at(address).stored_at(receipt.shard, receipt.offset)
    }

    /// Gives every message that is sent to `address` from now on a record, which stays for `time`
    /// after its end, unless the message has a time of its own. Zero ends that. It needs the rule
    /// `admin`, and keeps the address from moving to another shard.
    pub async fn keep_records(&self, address: &str, time: Duration) -> Result<(), Error> {
        let (address, link) = (parse_address(address)?, self.link());
        for shard in self.shards_of(&address).await? {
            link.job(shard, JobVerb::Keep { address: address.clone(), keep_s: keep_seconds(time) })
                .await?;
        }
        Ok(())
    }

    /// The time that [`SwarmMq::keep_records`] has set for `address`. Only its own shard is needed.
    pub async fn records_kept_for(&self, address: &str) -> Result<Duration, Error> {
        let (address, link) = (parse_address(address)?, self.link());
        // An address that does not exist has no time, which any shard can say.
        let shard = match link.resolve(&address, false).await {
            Err(Error::Failed { code: Code::NoSuchAddress, .. }) => None,
            result => result?.shards.iter().next(),
        };
        match link.job(shard.unwrap_or(ShardId(0)), JobVerb::Count(address)).await? {
            Some(JobResponse::Count(it)) => Ok(Duration::from_secs(it.keep_s.into())),
            _ => Err(Error::unexpected()),
        }
    }

    /// The addresses that keep records and that this client has a rule for, with their times.
    pub async fn kept_records(&self) -> Result<BTreeMap<Address, Duration>, Error> {
        let (mut all, mut shard, mut after) = (BTreeMap::new(), 0, None);
        while let Some(response) = self.link().query_shard(shard, JobVerb::ListKept(after)).await? {
            let JobResponse::Kept(page, next) = response else { return Err(Error::unexpected()) };
            all.extend(
                page.into_iter()
                    .map(|(address, keep_s)| (address, Duration::from_secs(keep_s.into()))),
            );
            shard += u32::from(next.is_none());
            after = next;
        }
        Ok(all)
    }

    /// What the cluster stores for the jobs of `address`, beside their messages. Cost: one request
    /// for each shard of the cluster, since any can have follow-ups for it.
    pub async fn address_jobs(&self, address: &str) -> Result<AddressJobs, Error> {
        let (address, mut all) = (parse_address(address)?, AddressJobs::default());
        for shard in 0.. {
            let Some(response) =
                self.link().query_shard(shard, JobVerb::Count(address.clone())).await?
            else {
                break;
            };
            let JobResponse::Count(part) = response else { return Err(Error::unexpected()) };
            all = AddressJobs {
                keep_s: all.keep_s.max(part.keep_s),
                records: all.records + part.records,
                begun: all.begun + part.begun,
                in_batches: all.in_batches + part.in_batches,
                successors: all.successors + part.successors,
                incoming: all.incoming + part.incoming,
                schedules: all.schedules + part.schedules,
            };
        }
        Ok(all)
    }
}

impl JobHandle {
    /// Names the address of a job that is known by its id. That saves a search in all shards.
    #[must_use]
    pub fn at(self, address: impl Into<String>) -> Self {
        Self { address: self.address.or(Some(address.into())), ..self }
    }

    /// Says where the [`Receipt`] of a job with an id and an [address](JobHandle::at) has put it.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_at(self, shard: ShardId, offset: Option<Offset>) -> Self {
        let (Selector::Id(id), Some(address)) = (&self.selector, &self.address) else {
            return self;
        };
        let sought = Sought::Id(*id, offset);
        let place = parse_address(address).ok().map(|address| Place { address, shard, sought });
        Self { place: Arc::new(Mutex::new(place)), ..self }
    }

    /// Names the group whose record is meant. Otherwise it is the only group of the address, or the
    /// one called `default`.
    #[must_use]
    pub fn group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }

    /// Lets its records have the job's own [message](JobRecord::message).
    #[must_use]
    pub fn with_message(self) -> Self {
        Self { with_message: true, ..self }
    }

    /// The record now. `None`: the cluster knows no such job. One whose record has expired has the
    /// state [`JobState::Gone`], for 7 days by its id and for a day by its name.
    pub async fn record(&self) -> Result<Option<JobRecord>, Error> {
        self.read(Until::Now).await
    }

    /// Waits until the record differs from `known`, in its job, its state or its progress. With
    /// `None` it waits for a job with the name. A start can be told up to 2 s late.
    pub async fn changed(&self, known: Option<&JobRecord>) -> Result<Option<JobRecord>, Error> {
        self.changed_from(known.map_or(0, |it| it.version)).await
    }

    /// [`JobHandle::changed`], for a caller that has kept only the version of its record.
    #[doc(hidden)]
    pub async fn changed_from(&self, version: u64) -> Result<Option<JobRecord>, Error> {
        self.wait_until(Until::Changed(version), |it| it.map_or(0, |it| it.version) != version)
            .await
    }

    /// Waits until the job has ended, also through outages. `None`: the cluster knows no such job.
    pub async fn wait(&self) -> Result<Option<JobRecord>, Error> {
        self.wait_until(Until::Ended, |it| it.is_none_or(|it| it.info.state.has_ended())).await
    }

    /// Waits for its result. `None`: it has succeeded without one. [`Error::Failed`] has the code:
    ///
    /// * `job_failed`: it is dead, cancelled or expired.
    /// * `record_gone`: it has ended, and its record has expired or was never kept.
    /// * `no_such_job`: the cluster knows no such job.
    pub async fn result(&self) -> Result<Option<Bytes>, Error> {
        let failed = |code, message| Err(Error::Failed { code, message });
        let Some(JobRecord { info, result, .. }) = self.wait().await? else {
            return failed(Code::NoSuchJob, "the cluster knows no such job".to_owned());
        };
        let what = format!("job {} is {}: {}", info.id, info.state.name(), info.state.meaning());
        match (info.state, info.attempts.last()) {
            (JobState::Succeeded, _) => Ok(result),
            (JobState::Gone, _) => failed(Code::RecordGone, what),
            (JobState::Dead, Some(last)) => {
                failed(Code::JobFailed, format!("{what}; its last attempt: {}", last.reason))
            }
            _ => failed(Code::JobFailed, what),
        }
    }

    /// See [`SwarmMq::cancel_job`].
    pub async fn cancel(&self) -> Result<Cancellation, Error> {
        self.client.cancel_job(self.selector.clone()).await
    }

    async fn wait_until(
        &self,
        until: Until,
        is_reached: impl Fn(Option<&JobRecord>) -> bool,
    ) -> Result<Option<JobRecord>, Error> {
        loop {
            match self.read(until).await {
                Ok(record) if is_reached(record.as_ref()) => return Ok(record),
                Err(error) if !can_pass(&error) => return Err(error),
                Err(error) => tracing::warn!(%error, "still waiting for a job"),
                Ok(_) => {}
            }
        }
    }

    async fn read(&self, until: Until) -> Result<Option<JobRecord>, Error> {
        let known = locked(&self.place).clone();
        if let Some(place) = known
            && let Some(record) = self.read_at(&place, until).await?
        {
            return Ok(Some(record));
        }
        // Its address may have moved since.
        let places = self.places().await?;
        for place in &places {
            let until = if places.len() == 1 { until } else { Until::Now };
            if let Some(record) = self.read_at(place, until).await? {
                return Ok(Some(record));
            }
        }
        if places.len() != 1 && until == Until::Changed(0) {
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
        Ok(None)
    }

    /// The shards that can have the job.
    async fn places(&self) -> Result<Vec<Place>, Error> {
        let link = self.client.link();
        let address = match (&self.address, &self.selector) {
            (Some(address), _) | (_, Selector::Name(address, _)) => parse_address(address)?,
            (None, Selector::Id(id)) => return Ok(Vec::from_iter(search(&link, *id).await?)),
        };
        let resolved = match link.resolve(&address, false).await {
            Err(Error::Failed { code: Code::NoSuchAddress, .. }) => return Ok(Vec::new()),
            result => result?,
        };
        let place = |shard, sought| Place { address: address.clone(), shard, sought };
        Ok(match &self.selector {
            Selector::Id(id) => {
                resolved.shards.iter().map(|shard| place(shard, Sought::Id(*id, None))).collect()
            }
            Selector::Name(_, name) => {
                let name = link.hash(&address, name).await?;
                vec![place(shard_of_name(&address, &name, &resolved), Sought::Name(name))]
            }
        })
    }

    async fn read_at(&self, place: &Place, until: Until) -> Result<Option<JobRecord>, Error> {
        let (link, Place { address, shard, sought }) = (self.client.link(), place.clone());
        let group = self.group.as_deref().map(parse_group).transpose()?;
        let with_message = self.with_message;
        let query = RecordQuery {
            address: address.clone(),
            sought,
            group,
            until,
            steps_from: None,
            with_message,
        };
        let Some(JobResponse::Record(page)) = link.job(shard, JobVerb::Record(query)).await? else {
            return Err(Error::unexpected());
        };
        let Some(RecordPage { info, accepted_as, version, progress, result, message, .. }) = page
        else {
            *locked(&self.place) = None;
            return Ok(None);
        };
        let sought = match sought {
            Sought::Id(id, _) if id != info.id => return Err(Error::unexpected()),
            Sought::Id(id, _) => Sought::Id(id, accepted_as),
            by_name => by_name,
        };
        *locked(&self.place) = Some(Place { sought, ..place.clone() });
        let of = (&address, info.id, info.group.as_ref());
        let progress = open_attachment(&link, of, Note::Progress, progress).await?;
        let result = open_attachment(&link, of, Note::Result, result).await?;
        let message = match message.zip(accepted_as) {
            Some((sealed, offset)) => Some(open_message(&link, place, offset, &sealed).await?),
            None => None,
        };
        Ok(Some(JobRecord {
            address: address.to_string(),
            info,
            progress,
            result,
            message,
            version,
        }))
    }
}

/// Pause between two searches for a job whose address does not exist yet.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

async fn search(link: &Link, id: MessageId) -> Result<Option<Place>, Error> {
    for shard in 0.. {
        match link.query_shard(shard, JobVerb::Locate(id)).await? {
            Some(JobResponse::Address(Some(address))) => {
                return Ok(Some(Place {
                    address,
                    shard: ShardId(shard),
                    sought: Sought::Id(id, None),
                }));
            }
            Some(JobResponse::Address(None)) => {}
            Some(_) => return Err(Error::unexpected()),
            None => break,
        }
    }
    Ok(None)
}

async fn open_attachment(
    link: &Link,
    (address, id, group): (&Address, MessageId, Option<&GroupName>),
    note: Note,
    sealed: Option<Sealed>,
) -> Result<Option<Bytes>, Error> {
    let Some((sealed, group)) = sealed.zip(group) else { return Ok(None) };
    Ok(Some(link.open(Subject { address, id, group, note }, &sealed).await?.body))
}

async fn open_message(
    link: &Link,
    place: &Place,
    offset: Offset,
    Sealed { batch, .. }: &Sealed,
) -> Result<Seen, Error> {
    let opened = Opener::new(&link.keys().await?).open_from(&place.address, batch);
    let opened = opened.map_err(|error| Error::Open { id: batch.id().to_string(), error })?;
    let at = (&place.address, DeliveryId { shard: place.shard, offset });
    Ok(Seen::of(at, (batch.id(), batch.first()), opened, String::new()))
}
