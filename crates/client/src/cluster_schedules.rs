//! Schedules that the cluster keeps. Their message is sealed once, as a template, and the leader of
//! its shard stores it anew at every tick.

use std::time::Duration;

use bytes::Bytes;
use swarmmq_admin::{
    job::{JobResponse, JobVerb, ScheduleInfo, ScheduleRules, ScheduleWrite, Sealed},
    timetable::{NAME_HEADER, TICK_HEADER, TIMETABLE_HEADER, Timetable, TimetableError},
};
use swarmmq_protocol::{
    delivery::DeliveryOptions,
    error::Code,
    id::{Address, DedupHash, Offset, ShardId},
    job::JobOptions,
    limits::{ATTACHMENT_BYTES_MAX, CATCH_UP, SCHEDULE_TEXT_BYTES_MAX},
    time::{WallTime, rfc3339},
};
use swarmmq_seal::{Keys, Opener};
use swarmmq_session::consumer::DeliveryId;

use crate::{
    Error, Message, Receipt, Seen, SwarmMq,
    completion::target_of,
    held_messages::{Session, wall_time},
    link::{Link, shard_of_name},
    message::header,
    parse_address,
    refusals::{check, content_bytes},
};

/// A schedule for [`SwarmMq::set_schedule`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewSchedule {
    /// Its name within the address of its message, of 1 to 200 bytes. Nodes can read it.
    pub name: String,
    /// When it ticks. Nodes can read that too.
    pub rules: ScheduleRules,
    /// What each tick stores, at most 1 MiB. A time to live counts from the tick.
    pub message: Message,
}

impl NewSchedule {
    /// A schedule in UTC that makes up for the ticks of an hour.
    ///
    /// * `expression`: five fields as in cron, or six with the seconds first.
    pub fn new(name: impl Into<String>, expression: impl Into<String>, message: Message) -> Self {
        let (expression, zone) = (expression.into(), "UTC".to_owned());
        let rules = ScheduleRules { expression, zone, catch_up: CATCH_UP, skips_overlap: false };
        Self { name: name.into(), rules, message }
    }

    /// Sets its time zone, a name of the IANA database.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.rules.zone = zone.into();
        self
    }

    /// Sets how late a tick may come after an outage, or after its address was full. Older ones are
    /// left out. Ticks of the last 10 s always come.
    #[must_use]
    pub fn catch_up(mut self, time: Duration) -> Self {
        self.rules.catch_up = time;
        self
    }

    /// Leaves a tick out while the one before it waits or runs.
    #[must_use]
    pub fn skip_overlap(mut self) -> Self {
        self.rules.skips_overlap = true;
        self
    }

    /// Fails with [`Error::Schedule`] for all that is wrong with it in any cluster.
    pub fn check(&self) -> Result<(), Error> {
        let ScheduleRules { expression, zone, .. } = &self.rules;
        Timetable::new(expression, zone)?;
        check_message(&self.message)?;
        let why = if !(1..=SCHEDULE_TEXT_BYTES_MAX).contains(&self.name.len())
            || self.name.contains(char::is_control)
        {
            "the name of a schedule has 1 to 200 bytes, and no control characters"
        } else if expression.len() > SCHEDULE_TEXT_BYTES_MAX {
            "a cron expression has at most 200 bytes"
        } else if self.message.dedup_key.is_some() {
            "a schedule takes care of the names of its ticks"
        } else if content_bytes(&self.message) > ATTACHMENT_BYTES_MAX {
            "the message of a schedule has at most 1 MiB"
        } else {
            return Ok(());
        };
        Err(Error::Schedule(why.into()))
    }
}

impl From<TimetableError> for Error {
    fn from(TimetableError(why): TimetableError) -> Self {
        Self::Schedule(why)
    }
}

/// Refuses options and headers that no schedule can give its ticks.
pub(crate) fn check_message(message: &Message) -> Result<(), Error> {
    let DeliveryOptions { due, replaces, dedup_for, job, .. } = message.delivery;
    let own = [TICK_HEADER, NAME_HEADER, TIMETABLE_HEADER];
    if due.is_some() {
        Err(Error::Schedule("the message of a schedule is due at its tick".into()))
    } else if replaces || dedup_for.is_some() || job.is_unique {
        Err(Error::Schedule("a schedule takes care of the names of its ticks".into()))
    } else if let Some(name) = own.into_iter().find(|name| header(&message.headers, name).is_some())
    {
        Err(Error::Schedule(format!("a schedule sets the header {name} itself")))
    } else {
        Ok(())
    }
}

/// Seals `message`, which has all its headers, as a template.
fn seal_template(keys: &Keys, message: &Message) -> Result<Sealed, Error> {
    let options = message.options();
    Session::new(keys).seal_with(
        message,
        DeliveryOptions { job: JobOptions { is_tick: true, ..options.job }, ..options },
    )
}

/// Where a schedule is.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    link: Link,
    address: Address,
    key: DedupHash,
    shard: ShardId,
}

impl Place {
    pub(crate) async fn of(link: Link, address: Address, name: &[u8]) -> Result<Self, Error> {
        let key = link.hash(&address, name).await?;
        let shard = shard_of_name(&address, &key, &link.resolve(&address, false).await?);
        Ok(Self { link, address, key, shard })
    }

    /// Gives the schedule `message` as its template, with the headers that a template needs.
    pub(crate) async fn write(
        &self,
        name: Bytes,
        message: Message,
        write: ScheduleWrite,
    ) -> Result<(), Error> {
        let mut message = message.header(NAME_HEADER, name);
        if let ScheduleWrite::Set(_, ScheduleRules { expression, zone, .. }) = &write {
            message = message.header(TIMETABLE_HEADER, format!("{zone} {expression}"));
        }
        let template = seal_template(&self.link.keys().await?, &message)?;
        self.link
            .job(self.shard, JobVerb::WriteSchedule { key: self.key, template, write })
            .await
            .map(drop)
    }

    pub(crate) async fn read(&self) -> Result<(ScheduleInfo, Sealed), Error> {
        match self.link.job(self.shard, JobVerb::Schedule(self.address.clone(), self.key)).await? {
            Some(JobResponse::Schedule(info, template)) => Ok((info, template)),
            _ => Err(Error::unexpected()),
        }
    }

    /// The message in a template, with all its headers, and the principal that has sealed it.
    fn open(
        &self,
        keys: &Keys,
        Sealed { batch, .. }: &Sealed,
    ) -> Result<(Message, std::sync::Arc<str>), Error> {
        // A node must not get a message sealed anew, or sent again, as if it were a template.
        if !batch.first().options().job.is_tick {
            return Err(Error::unexpected());
        }
        let opened = Opener::new(keys).open_template(&self.address, batch);
        let opened = opened.map_err(|error| Error::Open { id: batch.id().to_string(), error })?;
        let at = (&self.address, DeliveryId { shard: self.shard, offset: Offset(0) });
        let Seen { address, key, headers, body, delivery, sender, .. } =
            Seen::of(at, (batch.id(), batch.first()), opened, String::new());
        let delivery = DeliveryOptions { job: delivery.job.for_copy(), ..delivery };
        Ok((Message { key, headers, delivery, ..Message::new(address, body) }, sender))
    }
}

impl SwarmMq {
    /// Creates a schedule that ticks while no client runs, or changes the one with its name. Each
    /// tick is stored exactly once, and never early. It has its time in the header `swarmmq-tick`,
    /// and the name in `swarmmq-schedule`. Its sender is this principal.
    ///
    /// * [`Error::Schedule`]: see [`NewSchedule::check`].
    /// * Code `version`: the cluster lacks data format 4 or key scheme 2.
    /// * Code `not_allowed`: it is another principal's schedule, and this one is no `admin`.
    ///
    /// ```
    /// use swarmmq_client::{Message, NewSchedule};
    ///
    /// # swarmmq_testing::doctest(async |client| {
    /// let nightly = NewSchedule::new("sales", "0 2 * * *", Message::new("reports", "sales"));
    /// let info = client.set_schedule(&nightly.zone("Europe/Berlin")).await?;
    /// assert_eq!(client.schedules(None).await?, [info]);
    /// # Ok(()) });
    /// ```
    pub async fn set_schedule(&self, schedule: &NewSchedule) -> Result<ScheduleInfo, Error> {
        schedule.check()?;
        let (link, NewSchedule { name, rules, message }) = (self.link(), schedule.clone());
        let address = target_of(&message)?;
        let resolved = link.resolve(&address, true).await?;
        check(&message, &address, &resolved)?;
        if resolved.shards.len() > 1 && message.key.is_some() {
            return Err(Error::Schedule(
                "an address with several shards takes no ticks that have a key".into(),
            ));
        }
        let key = link.hash(&address, name.as_bytes()).await?;
        let place = Place { shard: shard_of_name(&address, &key, &resolved), link, address, key };
        place.write(name.clone().into(), message, ScheduleWrite::Set(name, rules)).await?;
        Ok(place.read().await?.0)
    }

    /// The schedules of this principal, and those at the addresses that it observes or
    /// administrates; by address and name. One that a process holds lacks its name unless this
    /// client can open its messages.
    pub async fn schedules(&self, address: Option<&str>) -> Result<Vec<ScheduleInfo>, Error> {
        let (link, address) = (self.link(), address.map(parse_address).transpose()?);
        let (mut all, mut shard, mut after) = (Vec::new(), 0, None);
        while let Some(found) = link
            .query_shard(shard, JobVerb::ListSchedules { address: address.clone(), after })
            .await?
        {
            let JobResponse::Schedules(page) = found else { return Err(Error::unexpected()) };
            for mut info in page.schedules {
                if info.name.is_none() {
                    let (address, key) = (info.address.clone(), info.key);
                    info.name = held_name(&Place {
                        link: link.clone(),
                        address,
                        key,
                        shard: ShardId(shard),
                    })
                    .await?;
                }
                all.push(info);
            }
            shard += u32::from(page.next.is_none());
            after = page.next;
        }
        all.sort_by(|a, b| (&a.address, &a.name).cmp(&(&b.address, &b.name)));
        Ok(all)
    }

    /// A schedule as [`SwarmMq::set_schedule`] would take it. That needs the keys of its sender or
    /// of a reader. Code `no_such_job`: there is none, or a process holds it and has its message.
    pub async fn schedule(&self, address: &str, name: &str) -> Result<NewSchedule, Error> {
        let place = self.schedule_place(address, name).await?;
        let (info, template) = place.read().await?;
        if info.is_held {
            let message = "a process holds this schedule, and only that has its message".to_owned();
            return Err(Error::Failed { code: Code::NoSuchJob, message });
        }
        let (mut message, _) = place.open(&self.keys().await?, &template)?;
        if header(&message.headers, NAME_HEADER).is_none_or(|sealed| sealed != name) {
            return Err(Error::unexpected());
        }
        message
            .headers
            .retain(|(name, _)| ![NAME_HEADER, TIMETABLE_HEADER].contains(&name.as_str()));
        Ok(NewSchedule { name: name.to_owned(), rules: info.rules, message })
    }

    /// Sends the message of a schedule now, as this principal, also if it is paused. Its ticks stay
    /// as they are. Fails like [`SwarmMq::schedule`], and like a send.
    pub async fn run_schedule(&self, address: &str, name: &str) -> Result<Receipt, Error> {
        let NewSchedule { name, message, .. } = self.schedule(address, name).await?;
        let now = rfc3339(WallTime(wall_time().0 / 1000 * 1000));
        self.producer(Default::default())
            .send(message.header(NAME_HEADER, name).header(TICK_HEADER, now))
            .await
    }

    /// Leaves out all ticks of a schedule until [`SwarmMq::resume_schedule`]. Its sender may do
    /// that, and the administrators of its address. Code `no_such_job`: there is none.
    pub async fn pause_schedule(&self, address: &str, name: &str) -> Result<(), Error> {
        self.change_schedule((address, name), |address, key| JobVerb::PauseSchedule {
            address,
            key,
            is_paused: true,
        })
        .await
    }

    /// Lets a paused schedule go on with its next tick from now on.
    pub async fn resume_schedule(&self, address: &str, name: &str) -> Result<(), Error> {
        self.change_schedule((address, name), |address, key| JobVerb::PauseSchedule {
            address,
            key,
            is_paused: false,
        })
        .await
    }

    /// Removes a schedule. Its stored ticks stay. A process that holds it creates it again.
    pub async fn remove_schedule(&self, address: &str, name: &str) -> Result<(), Error> {
        self.change_schedule((address, name), JobVerb::RemoveSchedule).await
    }

    /// For a rotation of keys: seals the template of a schedule anew, with the keys that its sender
    /// has now. Returns whether it has. It leaves one alone that another principal has sealed.
    ///
    /// * `shard`: the one that has listed it. A connection for administration resolves no address.
    #[doc(hidden)]
    pub async fn reseal_schedule(
        &self,
        (shard, info): (ShardId, &ScheduleInfo),
        of_sender: &Keys,
    ) -> Result<bool, Error> {
        let place =
            Place { link: self.link(), address: info.address.clone(), key: info.key, shard };
        let (_, old) = place.read().await?;
        let (message, sender) = place.open(of_sender, &old)?;
        if *sender != *of_sender.keyring().principal() {
            return Ok(false);
        }
        let (template, write) =
            (seal_template(of_sender, &message)?, ScheduleWrite::Reseal(old.batch.id()));
        place
            .link
            .job(place.shard, JobVerb::WriteSchedule { key: place.key, template, write })
            .await
            .map(|_| true)
    }

    async fn schedule_place(&self, address: &str, name: &str) -> Result<Place, Error> {
        Place::of(self.link(), parse_address(address)?, name.as_bytes()).await
    }

    async fn change_schedule(
        &self,
        (address, name): (&str, &str),
        verb: fn(Address, DedupHash) -> JobVerb,
    ) -> Result<(), Error> {
        let Place { link, address, key, shard } = self.schedule_place(address, name).await?;
        link.job(shard, verb(address, key)).await.map(drop)
    }
}

/// The name in the template of a schedule that a process holds. `None`: this client cannot open it,
/// or the schedule has just gone.
async fn held_name(place: &Place) -> Result<Option<String>, Error> {
    let template = match place.read().await {
        Err(Error::Failed { code: Code::NoSuchJob, .. }) => return Ok(None),
        result => result?.1,
    };
    let Ok((message, _)) = place.open(&place.link.keys().await?, &template) else {
        return Ok(None);
    };
    Ok(header(&message.headers, NAME_HEADER).map(|name| String::from_utf8_lossy(name).into_owned()))
}
