//! Signs in advance the rosters that end the overlaps of replaced keyrings. The cluster puts them
//! in force without the operator.

use swarmmq_admin::{
    access::AccessRequest,
    roster::{ROSTER_BYTES_MAX, Roster, SCHEDULED_MAX},
};
use swarmmq_client::{AdminRequest, AdminResponse, Code, Error, SwarmMq};
use swarmmq_protocol::codec::Field;
use swarmmq_seal::{MasterKey, RosterError};

use crate::{
    failure::{Failure, Outcomes},
    random::random,
    reasons::unexpected,
};

/// Schedules a roster for each end of an overlap in `roster`, which the cluster has just accepted.
/// If there are too many, the last one ends all others, and that is an error.
pub(crate) async fn schedule_ends(
    master: &MasterKey,
    client: &SwarmMq,
    roster: &Roster,
) -> Outcomes<()> {
    let members = roster.contents.members.iter();
    let overlapping = members.filter(|(_, member)| member.previous_key.is_some());
    let mut names = Vec::from_iter(overlapping.map(|(name, _)| name.as_str()));
    if names.is_empty() {
        return Ok(());
    }
    let request = AdminRequest::Access(AccessRequest::Overlaps);
    let Some(AdminResponse::Overlaps(ends)) = client.admin(request).await? else {
        return Err(unexpected());
    };
    names.sort_by_key(|name| ends.get(*name).copied());
    // Every node holds them in memory.
    let count_max = (ROSTER_BYTES_MAX / roster.to_bytes().len()).clamp(1, SCHEDULED_MAX);
    // After a theft of the master key, the overlaps of all principals end at the same time.
    let endings = Vec::from_iter(names.chunk_by(|one, other| ends.get(*one) == ends.get(*other)));
    let (single, rest) = endings.split_at(endings.len().min(count_max) - 1);
    let together = rest.concat();
    let mut last = roster.clone();
    for ending in single.iter().copied().chain([together.as_slice()]) {
        last = master.roster_after_overlaps(&last, ending, &mut random).map_err(incomplete)?;
        let request = AccessRequest::ScheduleRoster(last.to_bytes());
        match client.admin(AdminRequest::Access(request)).await {
            // Another operator has made a change since, and schedules for that.
            Err(Error::Failed { code: Code::Exists, .. }) => return Ok(()),
            scheduled => scheduled?,
        };
    }
    if rest.len() > 1 {
        let message = format!("more than {count_max} overlaps run, and the last ones end together");
        return Err(Failure::new(6, "limit", message, ""));
    }
    Ok(())
}

/// The change itself is made, unlike after other errors of a roster.
fn incomplete(error: RosterError) -> Failure {
    Failure::new(6, "limit", error.to_string(), "")
}
