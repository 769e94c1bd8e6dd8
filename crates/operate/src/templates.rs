//! Seals the templates of schedules anew after a change of the roster.
//!
//! A template stays for years. Under an ended key epoch it would keep that epoch in the roster,
//! hand it to every new reader, and leave all later ticks open to those who have lost their rule.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use swarmmq_admin::{
    group::counted,
    job::{JobRequest, JobResponse, JobVerb},
    roster::Roster,
};
use swarmmq_client::{
    AdminRequest, AdminResponse, Code, Error, Keys, ScheduleInfo, ShardId, SwarmMq,
};
use swarmmq_protocol::principal::{PrincipalName, ROOT};
use tokio::task::JoinSet;

use crate::{
    failure::{Failure, Outcomes},
    master_key::Operator,
    progress::Progress,
    reasons::unexpected,
};

/// Templates that are under way at once. A node takes 256 requests of one connection.
const REQUESTS_MAX: usize = 128;
/// Longest wait for one page of schedules. A shard without a leader must not hold up the report of
/// a revocation.
const PAGE_TIME_MAX: Duration = Duration::from_secs(10);

/// A schedule, and the shard that has it.
type Listed = (ShardId, ScheduleInfo);

/// What has become of the templates.
#[derive(Debug, Default)]
pub struct Resealing {
    /// All schedules, as they were before. `None`: they could not be listed.
    pub schedules: Option<Vec<ScheduleInfo>>,
    /// Templates that are sealed anew.
    pub resealed: u64,
    /// Templates that should be, and may not be.
    pub left: u64,
    /// Why the first of those is left, or why there is no list.
    pub failure: Option<String>,
}

/// The name of the principal that the ticks of a schedule come from.
pub fn sender_of(schedule: &ScheduleInfo) -> &str {
    schedule.sender.as_ref().map_or(ROOT, PrincipalName::as_str)
}

/// A schedule in words.
pub fn title_of(schedule: &ScheduleInfo) -> String {
    match &schedule.name {
        Some(name) => format!("schedule {name} of {}", schedule.address),
        None => format!("a schedule that a process holds at {}", schedule.address),
    }
}

impl Resealing {
    /// What is not done, in words. `None`: nothing is left.
    pub(crate) fn shortfall(&self) -> Option<String> {
        let which = match self.schedules {
            Some(_) => counted(self.left, "schedule"),
            None => "schedules".to_owned(),
        };
        Some(format!("{which} may still be sealed with old keys: {}", self.failure.as_ref()?))
    }

    /// Returns whether further requests can succeed.
    fn count(&mut self, schedule: &ScheduleInfo, result: Result<bool, Error>) -> bool {
        match result {
            Ok(is_resealed) => self.resealed += u64::from(is_resealed),
            // It was set or removed since, or another operator has rotated and seals it anew.
            Err(Error::Failed {
                code: Code::TooLate | Code::NoSuchJob | Code::NoSuchAddress | Code::KeyEnded,
                ..
            }) => {}
            Err(error) => {
                self.left += 1;
                self.failure.get_or_insert_with(|| format!("{}: {error}", title_of(schedule)));
                return matches!(error, Error::Open { .. } | Error::Seal(_));
            }
        }
        true
    }
}

impl Operator {
    /// Gives each template the current key epoch of its sender, if that may still publish there.
    /// It never fails: `roster`, which this key has just made, is in force anyway.
    pub(crate) async fn reseal_templates(&self, client: &SwarmMq, roster: &Roster) -> Resealing {
        let planned = async {
            let schedules = if roster.has_scheme_2() { list(client).await? } else { Vec::new() };
            Outcomes::Ok((self.outdated(&schedules, roster)?, schedules))
        };
        match planned.await {
            Ok((outdated, schedules)) => {
                let schedules = Some(schedules.into_iter().map(|(_, it)| it).collect());
                Resealing { schedules, ..reseal(client, outdated).await }
            }
            Err(failure) => Resealing { failure: Some(failure.message), ..Resealing::default() },
        }
    }

    /// The schedules to seal anew, each with the keys of its sender.
    fn outdated(&self, schedules: &[Listed], roster: &Roster) -> Outcomes<Vec<(Listed, Keys)>> {
        let has_ended = |(_, it): &&Listed| {
            roster.contents.epochs.get(&it.key_id).is_some_and(|epoch| !epoch.is_current)
        };
        let (mut senders, mut outdated) = (BTreeMap::new(), Vec::new());
        for listed @ (_, schedule) in schedules.iter().filter(has_ended) {
            let name = sender_of(schedule);
            let keys = match senders.entry(name) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(self.keys_of_sender(roster, name)?),
            };
            // An earlier principal of the same name has epochs that these keys lack.
            let fits = |it: &&Keys| it.has(schedule.key_id) && it.can_seal(&schedule.address);
            outdated.extend(keys.as_ref().filter(fits).map(|it| (listed.clone(), it.clone())));
        }
        Ok(outdated)
    }
}

/// All schedules. Unlike [`SwarmMq::schedules`] it opens none, for which the master key's
/// connection has no keys.
async fn list(client: &SwarmMq) -> Outcomes<Vec<Listed>> {
    let (mut all, mut shard, mut after) = (Vec::new(), 0, None);
    loop {
        let verb = JobVerb::ListSchedules { address: None, after };
        let request = AdminRequest::Job(Box::new(JobRequest { shard: ShardId(shard), verb }));
        let response = tokio::time::timeout(PAGE_TIME_MAX, client.admin(request)).await;
        let silent = |_| Failure::new(6, "busy", format!("shard {shard} does not respond"), "");
        let response = match response.map_err(silent)? {
            // No cluster has schedules before data format 4.
            Err(Error::Failed { code: Code::UnknownShard | Code::Version, .. }) => return Ok(all),
            response => response?,
        };
        let Some(AdminResponse::Job(response)) = response else { return Err(unexpected()) };
        let JobResponse::Schedules(page) = *response else { return Err(unexpected()) };
        all.extend(page.schedules.into_iter().map(|it| (ShardId(shard), it)));
        shard += u32::from(page.next.is_none());
        after = page.next;
    }
}

async fn reseal(client: &SwarmMq, outdated: Vec<(Listed, Keys)>) -> Resealing {
    let (total, progress) = (outdated.len() as u64, Progress::start());
    let (mut waiting, mut running) = (outdated.into_iter(), JoinSet::new());
    let (mut resealing, mut continues) = (Resealing::default(), true);
    loop {
        let places = if continues { REQUESTS_MAX - running.len() } else { 0 };
        for ((shard, schedule), keys) in waiting.by_ref().take(places) {
            let client = client.clone();
            running.spawn(async move {
                (client.reseal_schedule((shard, &schedule), &keys).await, schedule)
            });
        }
        let Some(ended) = running.join_next().await else { break };
        let (result, schedule) = ended.expect("a request does not panic");
        continues &= resealing.count(&schedule, result);
        let done = resealing.resealed;
        progress.show(done, total, || format!("{done} of {total} schedules sealed anew"));
    }
    resealing.left += waiting.len() as u64;
    resealing
}
