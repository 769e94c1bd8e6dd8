//! Batches: the shard of a job counts its end once, and reports that to the shard of its batch,
//! which sends one of the callbacks.

use std::ops::Range;

use swarmmq_protocol::{
    error::Code, id::Address, job::BatchId, range_map::count_of, split_mix::mix,
};

use super::{Kept, State};
use crate::{
    fact::Fact,
    job_event::{JobFact, Opening, Routed},
    jobs::batches::{Callback, Verdict},
    payload::Position,
    relay::{Handoff, Mark, Report, Standing, Stream},
};

impl State {
    /// Begins a batch, unless it exists.
    pub(super) fn open_batch(&mut self, body: Position, opening: &Opening, facts: &mut Vec<Fact>) {
        if self.jobs.tables.batches.get(opening.id).is_some() {
            return;
        }
        let mut hold = |Routed { route, sealed }: &Routed| Callback {
            address: sealed.batch.lane().address.clone(),
            offset: self.park(Kept::Held, self.message_of(body, sealed)),
            route: *route,
        };
        let on_success = opening.on_success.as_ref().map(&mut hold);
        let on_failure = opening.on_failure.as_ref().map(&mut hold);
        self.jobs.tables.batches.begin(
            (opening.id, opening.owner),
            (on_success, on_failure),
            self.time,
        );
        facts.push(Fact::Job(JobFact::Batch(opening.id)));
    }

    pub(super) fn close_batch(
        &mut self,
        id: BatchId,
        count: Option<u64>,
        facts: &mut Vec<Fact>,
    ) -> Result<(), Code> {
        self.jobs.tables.batches.get(id).ok_or(Code::NoSuchJob)?;
        let verdict = self.jobs.tables.batches.close(id, count, self.time);
        self.carry_out(id, verdict, facts);
        Ok(())
    }

    /// Sends one callback of a batch that has ended, and deletes the other.
    pub(super) fn carry_out(&mut self, id: BatchId, verdict: Verdict, facts: &mut Vec<Fact>) {
        if let Some(Callback { address, offset, .. }) = verdict.dropped {
            self.unpark(Kept::Held, &address, offset);
        }
        if let Some(Callback { address, offset, route }) = verdict.sent
            && let Some(message) = self.unpark(Kept::Held, &address, offset)
        {
            self.post(route, message, facts);
        }
        if self.jobs.tables.batches.info(id).is_some_and(|it| it.ended_at == Some(self.time)) {
            facts.push(Fact::Job(JobFact::Batch(id)));
        }
    }

    /// Counts the end of those jobs that were accepted at these offsets, and that their batches
    /// still wait for.
    pub(super) fn count_members(
        &mut self,
        address: &Address,
        offsets: Range<u64>,
        is_success: bool,
    ) {
        let Some(members) = self.jobs.tables.members.get_mut(address) else { return };
        while let Some((run, of)) = members.take_first(offsets.clone()) {
            let counts = self.jobs.counted.entry(of).or_default();
            *if is_success { &mut counts.succeeded } else { &mut counts.failed } += count_of(&run);
        }
        if members.is_empty() {
            self.jobs.tables.members.remove(address);
        }
    }

    /// Makes reports of what the present event has counted. The end of a job is in one report with
    /// the jobs that it has added.
    pub(super) fn report_counts(&mut self, facts: &mut Vec<Fact>) {
        for (of, counts) in std::mem::take(&mut self.jobs.counted) {
            let check = mix(self.time.0 ^ u128::from_le_bytes(of.batch.0) as u64) as u32;
            let mark = Mark { offset: self.take_offset(), check };
            let report = Report { mark, made_at: self.time, of, counts };
            self.jobs.tables.reports.entry(of.batch.shard()).or_default().push_back(report);
            facts.push(Fact::Job(JobFact::Stream(Stream::Counts(of.batch.shard()))));
        }
    }

    /// Counts those of the reports that continue their stream.
    pub(super) fn take_reports(
        &mut self,
        handoff: &Handoff,
        reports: &[Report],
        facts: &mut Vec<Fact>,
    ) -> Standing {
        let mut mark = self.jobs.tables.reported.get(&handoff.from).copied();
        let known = handoff.known(mark, reports.iter().map(|it| it.mark));
        for report in &reports[known.unwrap_or(reports.len())..] {
            let Report { of, counts, .. } = *report;
            let verdict =
                self.jobs.tables.batches.count(of.batch, of.generation, counts, self.time);
            self.carry_out(of.batch, verdict, facts);
            self.jobs.tables.reported.insert(handoff.from, report.mark);
            mark = Some(report.mark);
        }
        Standing { mark, time: self.time, is_open: true }
    }
}
