//! Names what an address has for jobs beside its messages, for the commands that copy only those.

use swarmmq_admin::group::counted;
use swarmmq_client::AddressJobs;

/// What a copy of the messages lacks, with counts. `None`: nothing.
pub fn beside_messages(jobs: &AddressJobs) -> Option<String> {
    let AddressJobs { records, begun, in_batches, successors, incoming, schedules, .. } = *jobs;
    let entries = if records == 1 { "entry" } else { "entries" };
    let all = [
        (records, format!("{records} {entries} for the records of ended jobs")),
        (begun, format!("the steps, progress or attempts of {}", counted(begun, "job"))),
        (in_batches, format!("the batches of {}", counted(in_batches, "job"))),
        (successors, format!("the predecessors of {}", counted(successors, "unique job"))),
        (incoming, format!("follow-ups or callbacks on their way ({incoming})")),
        (schedules, counted(schedules, "schedule")),
    ];
    let named = Vec::from_iter(all.into_iter().filter(|it| it.0 > 0).map(|(_, words)| words));
    (!named.is_empty()).then(|| named.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_there_is_named_and_a_time_to_keep_is_no_loss() {
        let mut jobs = AddressJobs { keep_s: 60, ..AddressJobs::default() };
        assert_eq!(beside_messages(&jobs), None);

        (jobs.in_batches, jobs.schedules) = (2, 1);
        assert_eq!(beside_messages(&jobs).unwrap(), "the batches of 2 jobs; 1 schedule");
    }
}
