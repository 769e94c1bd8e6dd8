//! Measures at the gateway how long publishes take, and reports those of traced messages.

use std::collections::BTreeMap;

use swarmmq_admin::trial::Tally;
use swarmmq_protocol::{
    envelope::HeaderView,
    error::Code,
    frame::{Latencies, PublishedRun},
    id::{Address, NodeId},
    mac,
    principal::PrincipalName,
};

use crate::{
    context::Context,
    latency::Latency,
    messages::{
        io::{Confirmed, ConnectionId},
        purpose::{Noted, Receipt},
    },
    replica::traces::reason_to_trace,
};

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    pub(crate) latency: Latency,
    /// Until the next flush, with the node that responded.
    pub(crate) traced: Vec<(NodeId, Confirmed)>,
    /// For trials, since their last sample: what this node has measured, and what each voter has
    /// reported. There are no more voters than connections.
    pub(crate) second: (Tally, BTreeMap<u64, Latencies>),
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
        self.second.1.entry(voter).or_default().merge(latencies);
    }

    /// Adds the next message of a frame to its receipt.
    pub(super) fn note(
        &self,
        cx: &Context,
        receipt: &mut Receipt,
        header: &HeaderView<'_>,
        address: &str,
    ) {
        let (id, settings) = (header.message_id(), &cx.settings.history());
        let traced =
            reason_to_trace(id, header.wants_trace(), settings).map(|_| (id, header.trace()));
        if let Some(address) = self
            .latency
            .followed(address)
            .cloned()
            .or_else(|| traced.and_then(|_| Address::parse_any(address).ok()))
        {
            receipt.noted.push(Noted { position: receipt.count, address, traced });
        }
        receipt.count = receipt.count.saturating_add(1);
    }

    pub(super) fn responded(
        &mut self,
        cx: &Context,
        from: NodeId,
        receipt: Receipt,
        runs: &[PublishedRun],
    ) {
        let (took, at) = (cx.now.monotonic.since(receipt.at), cx.now.wall);
        let (mut noted, mut end) = (receipt.noted.into_iter().peekable(), 0);
        for run in runs {
            let mut others = u64::from(run.count);
            end += others;
            while let Some(Noted { address, traced, .. }) =
                noted.next_if(|it| u64::from(it.position) < end)
            {
                others = others.saturating_sub(1);
                if run.code == 0 {
                    self.latency.add(Some(&address), took, traced.map(|(id, _)| (id, at)));
                }
                let Some((id, context)) = traced else { continue };
                let (address, failure) = (address.to_string(), Code::from_number(run.code));
                self.traced.push((
                    from,
                    Confirmed { id, address, context, at, took, path: Vec::new(), failure },
                ));
            }
            if run.code == 0 {
                self.latency.all.histogram.add(took, others);
                self.second.0.latencies.add(took, run.count.into());
            } else {
                self.second.0.failed += u64::from(run.count);
            }
        }
    }
}
