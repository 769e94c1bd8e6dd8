//! Messages that recur while a process holds their schedule. Every process sends every tick, under
//! a deduplication key that names the schedule and the tick, so the address stores it once.
//!
//! The cluster's record of the schedule says which tick comes next, so a process that starts makes
//! up for the gap since the last one. A cluster that keeps no such record changes nothing else.

use std::time::Duration;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use swarmmq_admin::{
    job::{ScheduleInfo, ScheduleRules, ScheduleState, ScheduleWrite},
    timetable::{TICK_HEADER, Timetable},
};
use swarmmq_protocol::{
    error::Code,
    frame::Resolve,
    id::Address,
    limits::{CATCH_UP, SCHEDULE_TEXT_BYTES_MAX},
    time::{WallTime, rfc3339},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Error, Message, Producer, Receipt,
    cluster_schedules::{Place, check_message},
    commands::{self, Command, Request},
    link::{self, Link},
    producer::sendable,
};

/// Pause after a tick could not be sent.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Longest wait without reading the cluster's clock. A machine that has slept gets it anew.
const SLEEP_MAX: Duration = Duration::from_secs(10);
/// Time for which the name of a tick is taken, whatever becomes of its message and its address's
/// settings.
const NAMED_FOR: Duration = Duration::from_hours(24);
/// An older tick is given up. Together with the time for sending it, that is well within
/// [`NAMED_FOR`].
const AGE_MAX: Duration = Duration::from_secs(NAMED_FOR.as_secs() / 2);
/// If the cluster's clock is further behind the last tick, it was set back. Less can come from
/// reading it.
const STEP_BACK_MIN: Duration = Duration::from_secs(30);
/// Time for checking the address.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

/// What [`Schedule::next`] has done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tick {
    /// The tick of this time is stored; with [`Receipt::duplicate`], it was before.
    Stored(WallTime, Receipt),
    /// The tick of this time could not be sent yet. The next call tries again.
    Postponed(WallTime, Error),
    /// The ticks between these times are given up. They are older than their time to live, or than
    /// 12 hours: they could repeat those of other processes.
    Missed(WallTime, WallTime),
}

impl Tick {
    /// What a log should say about it. `None`: all is well.
    pub fn warning(&self) -> Option<String> {
        match self {
            Self::Stored(..) => None,
            Self::Postponed(at, error) => {
                Some(format!("the tick of {} has to wait: {error}", rfc3339(*at)))
            }
            Self::Missed(first, last) => Some(format!(
                "this process gives up the ticks between {} and {}: they are older than their time to live, or than 12 hours",
                rfc3339(*first),
                rfc3339(*last)
            )),
        }
    }
}

/// A message that recurs, from [`Producer::every`]. It sends only while [`Schedule::run`] or
/// [`Schedule::next`] is awaited.
#[derive(Debug)]
pub struct Schedule {
    producer: Producer,
    timetable: Timetable,
    rules: ScheduleRules,
    address: Address,
    /// Its deduplication key is the name of the schedule.
    message: Message,
    began: Instant,
    /// All ticks up to this time are done. `None`: the cluster's clock was not read yet.
    done_until: Option<WallTime>,
    is_address_checked: bool,
    retry_at: Instant,
}

impl Producer {
    /// Makes a schedule that sends `message` at every tick from now on, by the cluster's clock.
    /// Any number of processes can run the same schedule: each tick is stored once, and never
    /// delivered early. Its header `swarmmq-tick` has its time (RFC 3339).
    ///
    /// It first makes up for the ticks of the last hour that no process has sent. It is listed and
    /// paused like those of [`SwarmMq::set_schedule`](crate::SwarmMq::set_schedule), which tick
    /// without a process.
    ///
    /// The schedule follows that clock if it is set back. A tick is known for a day, so one that
    /// comes again after that is stored again.
    ///
    /// * `expression`: five fields as in cron, or six with the seconds first.
    /// * `zone`: a name of the IANA database. A time of day that summer time skips ticks at the
    ///   change, and one that it repeats ticks once.
    /// * The [`Message::dedup_key`] is the name of the schedule, of at most 200 bytes. Without one,
    ///   schedules are the same if expression, zone, key, headers and body are.
    /// * A time to live counts from the tick.
    /// * [`Error::Schedule`]: one of them is invalid, it never fires, or the message has a delay.
    ///
    /// ```
    /// # use swarmmq_client::{Message, Tick};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let report = Message::new("reports", "sales").dedup_key("daily-sales");
    /// tokio::spawn(producer.every("0 9 * * 1-5", "Europe/Berlin", report)?.run());
    ///
    /// let mut each_second = producer.every("* * * * * *", "UTC", Message::new("pulse", ""))?;
    /// assert!(matches!(each_second.next().await?, Tick::Stored(..)));
    /// # Ok(()) });
    /// ```
    pub fn every(
        &self,
        expression: &str,
        zone: &str,
        mut message: Message,
    ) -> Result<Schedule, Error> {
        let timetable = Timetable::with_zones(expression, zone, jiff::tz::db())?;
        let address = sendable(&message.address)?;
        check_message(&message)?;
        let rules = ScheduleRules {
            expression: Vec::from_iter(expression.split_whitespace()).join(" "),
            zone: zone.to_owned(),
            catch_up: CATCH_UP,
            skips_overlap: false,
        };
        let name =
            message.dedup_key.take().unwrap_or_else(|| default_name(expression, zone, &message));
        if !(1..=SCHEDULE_TEXT_BYTES_MAX).contains(&name.len()) {
            return Err(Error::Schedule(format!(
                "the name of a schedule has 1 to {SCHEDULE_TEXT_BYTES_MAX} bytes"
            )));
        }
        let (producer, message, began) = (self.clone(), message.dedup_key(name), Instant::now());
        Ok(Schedule {
            producer,
            timetable,
            rules,
            address,
            message,
            began,
            done_until: None,
            is_address_checked: false,
            retry_at: began,
        })
    }
}

/// A digest of all that makes the schedule. Nodes get only a keyed hash of it.
fn default_name(expression: &str, zone: &str, message: &Message) -> Bytes {
    let (expression, zone) =
        (Vec::from_iter(expression.split_whitespace()).join(" "), zone.to_lowercase());
    let key = message.key.as_deref().unwrap_or_default();
    // Programs can keep headers in a map without an order.
    let mut headers =
        Vec::from_iter(message.headers.iter().map(|(name, it)| [name.as_bytes(), it]));
    headers.sort_unstable();
    let mut digest = Context::new(&SHA256);
    for part in [expression.as_bytes(), zone.as_bytes(), key, &message.body]
        .into_iter()
        .chain(headers.concat())
    {
        digest.update(&(part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    base16ct::lower::encode_string(&digest.finish().as_ref()[..16]).into()
}

impl Schedule {
    /// Sends ticks until an error that waiting does not end, such as a missing right or a closed
    /// client. Logs postponed and missed ticks as warnings of `tracing`.
    pub async fn run(mut self) -> Error {
        loop {
            match self.next().await.map(|tick| tick.warning()) {
                Ok(None) => {}
                Ok(Some(warning)) => tracing::warn!(address = %self.address, "{warning}"),
                Err(error) => return error,
            }
        }
    }

    /// The time of the tick that [`Schedule::next`] sends next, by the cluster's clock. The first
    /// call creates the address, and fails if that would refuse the ticks.
    pub async fn upcoming(&mut self) -> Result<WallTime, Error> {
        if !self.is_address_checked {
            self.check_address().await?;
            self.take_over().await?;
            self.is_address_checked = true;
        }
        self.oldest_open().await
    }

    /// Waits for the oldest tick that is not done, and sends it. Fails like [`Schedule::run`].
    ///
    /// Cancel safe: the next call sends the same tick again.
    pub async fn next(&mut self) -> Result<Tick, Error> {
        sleep_until(self.retry_at).await;
        match self.wait_and_send().await {
            Err(error) if can_pass(&error) => {
                self.retry_at = Instant::now() + RETRY_PAUSE;
                Ok(Tick::Postponed(self.oldest_open().await?, error))
            }
            result => result,
        }
    }

    async fn oldest_open(&mut self) -> Result<WallTime, Error> {
        let now = self.now().await?;
        let began = WallTime(now.0.saturating_sub(self.began.elapsed().as_millis() as u64));
        let done_until = self.done_until.get_or_insert(began);
        if done_until.since(now) > STEP_BACK_MIN {
            *done_until = now;
        }
        Ok(self.timetable.after(*done_until)?)
    }

    /// Goes back to the first tick that no process has sent, unless that is too long ago.
    async fn take_over(&mut self) -> Result<(), Error> {
        self.oldest_open().await?;
        self.hold(None).await?;
        if let Some(record) = self.record().await?.filter(|it| it.state == ScheduleState::Held) {
            let oldest = self.now().await?.0.saturating_sub(CATCH_UP.as_millis() as u64);
            let sent_until = WallTime(record.next.0.saturating_sub(1).max(oldest));
            self.done_until = self.done_until.min(Some(sent_until));
        }
        Ok(())
    }

    async fn place(&self) -> Result<Place, Error> {
        let link = Link { deadline: LOOKUP_TIME_MAX, ..self.producer.link() };
        Place::of(link, self.address.clone(), &self.name()).await
    }

    fn name(&self) -> Bytes {
        self.message.dedup_key.clone().expect("it was named")
    }

    /// Creates the record of the schedule, and notes in it the tick that was `sent`.
    async fn hold(&self, sent: Option<WallTime>) -> Result<(), Error> {
        if self.rules.expression.len() > SCHEDULE_TEXT_BYTES_MAX {
            return Ok(());
        }
        let (label, write) = (
            Message::new(self.address.as_str(), ""),
            ScheduleWrite::Hold(self.rules.clone(), sent),
        );
        without_record(async { self.place().await?.write(self.name(), label, write).await }.await)
            .map(drop)
    }

    async fn record(&self) -> Result<Option<ScheduleInfo>, Error> {
        Ok(without_record(async { self.place().await?.read().await }.await)?.map(|(info, _)| info))
    }

    /// Waits for the oldest tick that is not done, and that this process is to send.
    async fn wait(&mut self) -> Result<WallTime, Error> {
        loop {
            let at = self.upcoming().await?;
            let left = at.since(self.now().await?);
            if !left.is_zero() {
                sleep(left.min(SLEEP_MAX)).await;
            } else if self
                .record()
                .await?
                .is_some_and(|it| it.state == ScheduleState::Paused || !it.is_held)
            {
                self.done_until = Some(at);
            } else {
                return Ok(at);
            }
        }
    }

    async fn wait_and_send(&mut self) -> Result<Tick, Error> {
        let at = self.wait().await?;
        let (now, ttl) = (self.now().await?, self.message.delivery.ttl);
        let age_max = AGE_MAX.min(ttl.unwrap_or(Duration::MAX));
        if now.since(at) >= age_max {
            let last = WallTime(now.0 - age_max.as_millis() as u64);
            self.done_until = Some(last);
            return Ok(Tick::Missed(at, last));
        }
        let mut message = self.message_of(at);
        message.delivery.ttl = ttl.map(|ttl| ttl - now.since(at));
        let receipt = self.producer.enqueue_within(message, AGE_MAX / 2).await?.await?;
        if let Err(error) = self.hold(Some(at)).await {
            // The next process sends this tick again, and its name keeps it out.
            tracing::warn!(address = %self.address, %error, "a tick was stored, but not recorded");
        }
        self.done_until = Some(at);
        Ok(Tick::Stored(at, receipt))
    }

    fn message_of(&self, tick: WallTime) -> Message {
        let (mut message, time) = (self.message.clone(), rfc3339(tick));
        let name = message.dedup_key.take().expect("it was named");
        let name = [&name[..], b"@", time.as_bytes()].concat();
        // Only the leader's clock decides what is early.
        message.dedup_key(name).dedup_for(NAMED_FOR).header(TICK_HEADER, time).at(tick)
    }

    /// Finds out now what would end the schedule at its first tick, which can be months away.
    async fn check_address(&self) -> Result<(), Error> {
        let (address, order, deadline) =
            (self.address.clone(), self.producer.order(), LOOKUP_TIME_MAX);
        let resolve =
            Resolve { address, create: true, order, publishes: true, outdated: 0, deadline };
        let request = |reply| Request::Resolve(resolve, reply);
        let found = commands::call(self.producer.commands(), deadline, request).await?;
        let Message { delivery, body, .. } = &self.message;
        delivery.check(found.order).map_err(|error| Error::Schedule(error.to_string()))?;
        let why = match () {
            () if found.shards.len() > 1 && self.message.needs_one_shard() => {
                "an address with several shards takes no ticks that have a key"
            }
            () if body.len() > found.message_bytes_max as usize => {
                "the message is too large for the address"
            }
            () => return Ok(()),
        };
        Err(Error::Schedule(why.into()))
    }

    async fn now(&self) -> Result<WallTime, Error> {
        let (reply, time) = oneshot::channel();
        self.producer.commands().send(Command::Time(reply)).map_err(|_| Error::Closed)?;
        time.await.map_err(|_| Error::Closed)
    }
}

/// `None` if the cluster keeps no record of this schedule for this principal: it has an earlier
/// data format or no room, or the record is another principal's. The schedule ticks all the same.
fn without_record<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    use Code::*;
    match result {
        Err(Error::Failed {
            code:
                Version | NoSuchJob | NoSuchAddress | NotAllowed | Limit | BadDelivery | TooLarge
                | StorageQuota | MemoryFull | DiskFull,
            ..
        }) => Ok(None),
        result => result.map(Some),
    }
}

/// Whether the schedule can go on after this error.
///
/// The options of its message were checked at its start. So the cluster refuses them only if its
/// clock was set back under a tick, which would then expire before it is due.
fn can_pass(error: &Error) -> bool {
    link::can_pass(error)
        || matches!(error, Error::Unknown { .. } | Error::Failed { code: Code::BadDelivery, .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_without_a_name_are_the_same_only_if_all_their_parts_are() {
        let message = |body| Message::new("a", body).header("x", "1").header("y", "2");
        let name = default_name("0 9 * * *", "UTC", &message("b"));
        let reordered = Message::new("a", "b").header("y", "2").header("x", "1");
        assert_eq!(name, default_name(" 0 9  * * *", "utc", &reordered));
        for other in [
            default_name("0 8 * * *", "UTC", &message("b")),
            default_name("0 9 * * *", "Europe/London", &message("b")),
            default_name("0 9 * * *", "UTC", &message("c")),
            default_name("0 9 * * *", "UTC", &message("").key("b")),
            default_name("0 9 * * *", "UTC", &message("b").header("z", "")),
        ] {
            assert_ne!(name, other);
        }
    }
}
