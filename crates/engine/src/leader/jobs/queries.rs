//! Answers the requests about jobs that change nothing, each with what its principal may see.

use std::{ops::Bound, time::Duration};

use swarmmq_admin::{
    access::Verb,
    job::{JobResponse, JobVerb, RecordPage, RecordQuery, Sealed, Sought, Until, WaitingPage},
};
use swarmmq_codec::Field;
use swarmmq_protocol::{error::Code, id::Address, principal::PrincipalName};
use swarmmq_queues::{message::Message, owner::Owner, state::FoundRecord};
use swarmmq_replica::shard::{Response, Work, set::ShardIndex};

use super::{
    batches, read, schedules,
    waiters::{Query, Wake},
};
use crate::{
    context::{Context, timers::Timer},
    leader::Leader,
    messages::action::Identity,
    rights::{self, Rights},
    views::addresses::fingerprint,
};

/// Sealed bytes of the steps in one response, unless it has only one.
const STEP_BYTES_MAX: u32 = 2 << 20;
/// Addresses in one page of settings.
const KEPT_PAGE_MAX: usize = 4096;
/// Longest wait for the disk, after the time that a query may wait for a change.
const DISK_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time between two rounds of fingerprints while the catalog keeps changing.
const ANNOUNCING_PAUSE: Duration = Duration::from_millis(20);

/// Why a query has no response.
enum Unanswered {
    Refused(Code),
    Waits(Vec<Wake>),
    Reads,
}

impl From<Code> for Unanswered {
    fn from(code: Code) -> Self {
        Self::Refused(code)
    }
}

impl Leader {
    /// Responds to a query, or lets it wait.
    pub(super) fn serve_query(&mut self, cx: &mut Context, query: Query) {
        let (index, mut work) = (query.index, Work::default());
        let result = match cx.shards[index].is_serving() {
            true => self.response_to(cx, &query, &mut work),
            false => Err(Code::NotLeader.into()),
        };
        let (end, wakes) = match result {
            Err(Unanswered::Waits(wakes)) => (query.until, wakes),
            Err(Unanswered::Reads) if cx.now.monotonic < query.until + DISK_WAIT_MAX => {
                (query.until + DISK_WAIT_MAX, vec![Wake::Disk])
            }
            result => {
                let response = match result {
                    Ok(found) => Response::Found(found.to_bytes()),
                    Err(Unanswered::Refused(code)) => Response::Refused(code),
                    Err(_) => Response::Refused(Code::Busy),
                };
                self.reply(cx, query.requester, response);
                return self.carry_out(cx, index, work);
            }
        };
        if wakes.iter().any(|wake| matches!(wake, Wake::Name(_))) {
            cx.shards.quiet_mut(index).tells_names = true;
        }
        if wakes.contains(&Wake::Ready) {
            cx.shards.quiet_mut(index).tells_ready = true;
        }
        self.jobs.waiters.insert((end, cx.numbers.next()), query, wakes);
        cx.timers.set_by(Timer::Jobs, end);
        self.carry_out(cx, index, work);
    }

    pub(super) fn wake(&mut self, cx: &mut Context, index: ShardIndex, wake: Wake) {
        for query in self.jobs.waiters.take((index, wake), |_| true) {
            self.serve_query(cx, query);
        }
    }

    /// Answers the consumers for which messages now wait at `address`.
    pub(super) fn announce_ready(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        address: &Address,
    ) {
        let is_meant = |query: &Query| matches!(&query.verb, JobVerb::Waiting(it) if cx.shards[index].has_waiting(it, address, cx.now.wall));
        for query in self.jobs.waiters.take((index, Wake::Ready), is_meant) {
            self.serve_query(cx, query);
        }
    }

    /// Answers the consumers below whose wildcards addresses have come or gone.
    pub(crate) fn announce_addresses(&mut self, cx: &mut Context) {
        let (revision, now) = (cx.shards.catalog().revision, cx.now.monotonic);
        let (announced, earliest) = self.jobs.announced;
        if revision == announced || self.jobs.waiters.next_end().is_none() {
            return;
        }
        if now < earliest {
            return cx.timers.set_by(Timer::Jobs, earliest);
        }
        self.jobs.announced = (revision, now + ANNOUNCING_PAUSE);
        for index in cx.shards.data() {
            self.wake(cx, index, Wake::Catalog);
        }
    }

    /// Lets the queries try again that have waited for a read of this shard.
    pub(in crate::leader) fn retry_job_reads(&mut self, cx: &mut Context, index: ShardIndex) {
        self.wake(cx, index, Wake::Disk);
    }

    pub(super) fn end_waits(&mut self, cx: &mut Context) {
        for query in self.jobs.waiters.take_due(cx.now.monotonic) {
            self.serve_query(cx, query);
        }
        match self.jobs.waiters.next_end() {
            Some(end) => cx.timers.set_by(Timer::Jobs, end),
            None => {
                for index in cx.shards.data() {
                    let shard = cx.shards.quiet_mut(index);
                    (shard.tells_names, shard.tells_ready) = (false, false);
                }
            }
        }
    }

    fn response_to(
        &mut self,
        cx: &mut Context,
        query: &Query,
        work: &mut Work,
    ) -> Result<JobResponse, Unanswered> {
        let (index, by) = (query.index, query.by.as_ref());
        let (jobs, may_wait) = (&cx.shards[index].data().jobs, cx.now.monotonic < query.until);
        Ok(match &query.verb {
            JobVerb::Record(wanted) => {
                JobResponse::Record(record(cx, (index, by), wanted, may_wait, work)?)
            }
            JobVerb::Locate(id) => {
                let (catalog, identity) =
                    (cx.shards.catalog(), by.cloned().map_or(Identity::Root, Identity::Named));
                let address = cx.shards[index]
                    .data()
                    .address_of(*id, &rights::searchable(catalog, &identity));
                JobResponse::Address(address.filter(rights::visible(catalog, &identity)))
            }
            JobVerb::Waiting(wanted) => {
                let addresses = cx.shards[index].waiting(wanted, cx.now.wall);
                if addresses.is_empty() && wanted.waits && may_wait {
                    return Err(Unanswered::Waits(vec![Wake::Ready]));
                }
                JobResponse::Waiting(WaitingPage {
                    addresses,
                    shards: cx.shards.data().len() as u32,
                })
            }
            JobVerb::Fingerprint(wanted) => {
                let found = fingerprint(cx.shards.catalog(), &wanted.wildcard, &wanted.group)?;
                if wanted.known == Some(found) && may_wait {
                    return Err(Unanswered::Waits(vec![Wake::Catalog]));
                }
                JobResponse::Fingerprint(found)
            }
            JobVerb::Count(address) => JobResponse::Count(jobs.count(address)),
            JobVerb::ListKept(after) => kept(cx, (index, by), after.as_ref()),
            JobVerb::RenewBatch(id) => {
                batches::check_creator(cx, index, by, *id)?;
                if let Some(heard) = self.jobs.heard.get_mut(id) {
                    *heard = cx.now.monotonic;
                }
                JobResponse::Batch(jobs.tables.batches.info(*id).ok_or(Code::NoSuchJob)?)
            }
            JobVerb::Batch { id, waits } => {
                let info = jobs.tables.batches.info(*id).ok_or(Code::NoSuchJob)?;
                if *waits && may_wait && !info.state.has_ended() {
                    return Err(Unanswered::Waits(vec![Wake::Batch(*id)]));
                }
                JobResponse::Batch(info)
            }
            JobVerb::Schedule(address, key) => {
                let (info, template) = schedules::find(cx, (index, by), &(address.clone(), *key))?;
                JobResponse::Schedule(
                    info,
                    read(cx, index, &template, work)?.ok_or(Unanswered::Reads)?,
                )
            }
            JobVerb::ListSchedules { address, after } => JobResponse::Schedules(schedules::list(
                cx,
                (index, by),
                address.as_ref(),
                after.as_ref(),
            )),
            _ => return Err(Code::Malformed.into()),
        })
    }
}

fn record(
    cx: &mut Context,
    (index, by): (ShardIndex, Option<&PrincipalName>),
    query: &RecordQuery,
    may_wait: bool,
    work: &mut Work,
) -> Result<Option<RecordPage>, Unanswered> {
    if query.address.is_dead_letter() {
        return Err(Code::NotAllowed.into());
    }
    let state = cx.shards[index].data();
    let found =
        state.find_record((&query.address, query.sought), query.group.as_ref(), cx.now.wall)?;
    if found.as_ref().is_some_and(|found| !may_read(cx, by, &query.address, found)) {
        return Err(Code::NotAllowed.into());
    }
    let is_reached = match query.until {
        Until::Now => true,
        Until::Ended => found.as_ref().is_none_or(|it| it.info.state.has_ended()),
        Until::Changed(known) => found.as_ref().map_or(0, |it| it.version) != known,
    };
    if may_wait && !is_reached {
        let name =
            if let Sought::Name(name) = query.sought { Some(Wake::Name(name)) } else { None };
        let job = found.and_then(|it| it.accepted_as).map(Wake::Record);
        return Err(Unanswered::Waits(job.into_iter().chain(name).collect()));
    }
    let Some(FoundRecord { info, accepted_as, version, progress, result, steps, message }) = found
    else {
        return Ok(None);
    };
    let mut bytes = 0;
    let steps = steps.iter().skip(query.steps_from.map_or(usize::MAX, |from| from as usize));
    let steps = steps.take_while(|step| {
        let fits = bytes < STEP_BYTES_MAX;
        bytes = bytes.saturating_add(step.length);
        fits
    });
    // All reads are requested before the query waits for any.
    let mut is_complete = true;
    let mut fetch = |message: &Message| -> Result<Option<Sealed>, Code> {
        read(cx, index, message, work).inspect(|sealed| is_complete &= sealed.is_some())
    };
    let steps = steps.map(&mut fetch).filter_map(Result::transpose).collect::<Result<_, _>>()?;
    let mut fetch = |message: Option<Message>| message.map_or(Ok(None), |it| fetch(&it));
    let (progress, result) = (fetch(progress)?, fetch(result)?);
    let message = fetch(message.filter(|_| query.with_message))?;
    let page = RecordPage { info, accepted_as, version, progress, result, steps, message };
    if is_complete { Ok(Some(page)) } else { Err(Unanswered::Reads) }
}

/// Whether `by` has sent the job, may consume in its group, or administrates its address.
fn may_read(
    cx: &Context,
    by: Option<&PrincipalName>,
    address: &Address,
    found: &FoundRecord,
) -> bool {
    let Some(name) = by.filter(|it| Owner::named(it) != Owner::of(found.info.id.producer)) else {
        return true;
    };
    let catalog = cx.shards.catalog();
    let rights = Rights::of_principal(catalog, name);
    let consumes = match &found.info.group {
        Some(group) => rights.check_group(catalog, &[Verb::Consume], address, group).is_ok(),
        None => rights.allows(Verb::Consume, Some(address.as_str())),
    };
    consumes || rights.allows(Verb::Admin, Some(address.as_str()))
}

fn kept(
    cx: &Context,
    (index, by): (ShardIndex, Option<&PrincipalName>),
    after: Option<&Address>,
) -> JobResponse {
    let rights = by.map(|name| Rights::of_principal(cx.shards.catalog(), name));
    let rest = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    let all = cx.shards[index].data().jobs.tables.kept.range::<Address, _>(rest);
    let visible = all.filter(|(address, _)| rights.is_none_or(|it| it.touch(address.as_str())));
    let page = Vec::from_iter(
        visible.take(KEPT_PAGE_MAX).map(|(address, keep_s)| (address.clone(), *keep_s)),
    );
    let next = page.get(KEPT_PAGE_MAX - 1).map(|(last, _)| last.clone());
    JobResponse::Kept(page, next)
}
