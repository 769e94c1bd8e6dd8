//! Measures at the gateway how long publishes take, and reports those of traced messages.

use std::collections::BTreeMap;

use swarmmq_protocol::{
    envelope::Row,
    error::{Code, Outcome},
    frame::{Latencies, Publish, PublishedRun},
    id::{NodeId, ShardId},
    mac,
    principal::PrincipalName,
};
use swarmmq_replica::{figures::Counts, latency::Latency};

use crate::{
    context::Context,
    messages::{
        io::{Confirmed, ConnectionId},
        purpose::Receipt,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    pub(crate) latency: Latency,
    /// Until the next flush, with the node that responded.
    pub(crate) traced: Vec<(NodeId, Confirmed)>,
    /// Since the last report: what this node has measured.
    pub(crate) counts: BTreeMap<ShardId, Counts>,
    /// The same for what clients have reported. There are no more of them than connections.
    pub(crate) clients: BTreeMap<u64, Latencies>,
}

impl Confirmations {
    /// Takes the latencies of a client. All clients of a principal are one voter, so more
    /// connections give it no more weight. Root can change any setting anyway.
    pub(super) fn client_reported(
        &mut self,
        (node, connection): (NodeId, ConnectionId),
        principal: Option<&PrincipalName>,
        latencies: &Latencies,
    ) {
        let hash = match principal {
            Some(name) => mac::sha256(&[name.as_str().as_bytes()]),
            None => mac::sha256(&[&[0], &node.0.to_be_bytes(), &connection.0.to_be_bytes()]),
        };
        let voter = u64::from_be_bytes(*hash.first_chunk().expect("8 of 32 bytes"));
        self.clients.entry(voter).or_default().merge(latencies);
    }

    pub(super) fn responded(
        &mut self,
        cx: &Context,
        from: NodeId,
        Receipt { at, shard, address, traced }: Receipt,
        mut bytes: u64,
        runs: &[PublishedRun],
    ) {
        let (took, at) = (cx.now.monotonic.since(at), cx.now.wall);
        let (mut traced, mut end) = (traced.into_iter().peekable(), 0);
        let counts = self.counts.entry(shard).or_default();
        for run in runs {
            end += u32::from(run.count);
            let mut exemplar = None;
            while let Some((_, id, context)) = traced.next_if(|(position, ..)| *position < end) {
                let (address, failure) = (address.to_string(), Code::from_number(run.code));
                let path = Vec::new();
                self.traced.push((
                    from,
                    Confirmed { id, shard, address, context, at, took, path, failure },
                ));
                exemplar = Some((id, at));
            }
            if run.code == 0 {
                self.latency.add(Some(&address), took, run.count.into(), exemplar);
                counts.count(&address, |it| {
                    it.confirm.add(took, run.count.into());
                    it.bytes += std::mem::take(&mut bytes);
                });
            } else if is_fault_of_cluster(run) {
                counts.count(&address, |it| it.failed += u64::from(run.count));
            }
        }
    }
}

/// Whether the sender could not have caused the failure by what it sends.
fn is_fault_of_cluster(run: &PublishedRun) -> bool {
    use Code::{Deadline, LogStopped, QuorumLost};
    let code = Code::from_number(run.code);
    run.outcome == Outcome::Unknown || matches!(code, Some(Deadline | LogStopped | QuorumLost))
}

/// What to remember of a frame that has just arrived.
pub(super) fn receipt(cx: &Context, Publish { shard, batch, .. }: &Publish) -> Receipt {
    let traced = batch.traced(cx.settings.history().trace_sample);
    let named = |(at, row): (u32, Option<Row<'_>>)| {
        (at, batch.id().plus(at.into()), row.and_then(Row::trace))
    };
    let address = batch.lane().address.clone();
    Receipt { at: cx.now.monotonic, shard: *shard, address, traced: traced.map(named).collect() }
}
