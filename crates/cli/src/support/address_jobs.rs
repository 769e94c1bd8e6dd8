//! What an address has for its jobs beside their messages: a time to keep records, the records, and
//! schedules.

use std::time::Duration;

use swarmmq_admin::job::{JobRequest, JobResponse, JobVerb};
use swarmmq_client::{AddressJobs, AdminRequest, AdminResponse, Code, Error, SwarmMq};
use swarmmq_protocol::id::Address;

use super::{
    addresses::SoFar,
    output::{Failure, Outcomes},
    reasons::unexpected,
};

/// Requests time to keep, records and schedules from the shards of the address that respond, so
/// that no other shard delays the command. A cluster before data format 4 has none of them.
pub(crate) async fn stored(
    client: &SwarmMq,
    SoFar { info, silent }: &SoFar,
) -> Outcomes<AddressJobs> {
    let mut all = AddressJobs::default();
    if !has_jobs(&info.address) {
        return Ok(all);
    }
    for shard in info.shards.iter().filter(|shard| !silent.contains(&shard.id.0)) {
        let request = JobRequest { shard: shard.id, verb: JobVerb::Count(info.address.clone()) };
        match client.admin(AdminRequest::Job(Box::new(request))).await {
            Ok(Some(AdminResponse::Job(it))) if let JobResponse::Count(part) = *it => {
                all.keep_s = all.keep_s.max(part.keep_s);
                all.records += part.records;
                all.schedules += part.schedules;
            }
            Ok(_) => return Err(unexpected()),
            Err(Error::Failed { code: Code::Version, .. }) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}

fn has_jobs(address: &Address) -> bool {
    !address.is_wildcard() && !address.is_dead_letter() && !address.is_reserved()
}

/// The time for which `address` keeps records. Fails if it cannot keep any, so a command that is to
/// set that time calls this before it changes anything.
pub(crate) async fn kept_for(client: &SwarmMq, address: &Address) -> Outcomes<Duration> {
    if !has_jobs(address) {
        return Err(Failure::usage(
            format!("--keep-records is not for {address}: wildcards and dead letters have none"),
            "name the address that the jobs are sent to",
        ));
    }
    Ok(Duration::from_secs(client.address_jobs(address.as_str()).await?.keep_s.into()))
}

/// Sets that time as the last step of a command.
pub(crate) async fn keep_last(client: &SwarmMq, address: &Address, time: Duration) -> Outcomes<()> {
    client.keep_records(address.as_str(), time).await.map_err(|error| {
        let failure = Failure::from(error);
        let message = format!("all but --keep-records is done: {}", failure.message);
        let hint = format!("{}; then `swarmmq address set {address} --keep-records`", failure.hint);
        Failure { message, hint, unknown: true, ..failure }
    })
}
