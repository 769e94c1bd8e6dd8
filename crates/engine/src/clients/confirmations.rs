//! Measures at the gateway how long publishes take, and reports those of traced messages.

use swarmmq_protocol::{
    envelope::HeaderView,
    error::Code,
    frame::PublishedRun,
    id::{Address, NodeId},
};

use crate::{
    context::Context,
    latency::Latency,
    messages::{
        io::Confirmed,
        purpose::{Noted, Receipt},
    },
    replica::traces::reason_to_trace,
};

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    pub(crate) latency: Latency,
    /// Until the next flush, with the node that responded.
    pub(crate) traced: Vec<(NodeId, Confirmed)>,
}

impl Confirmations {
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
            .or_else(|| traced.and_then(|_| Address::parse(address).ok()))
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
            }
        }
    }
}
