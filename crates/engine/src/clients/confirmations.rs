//! Measures at the gateway how long publishes take, and reports those of traced messages.

use std::time::Duration;

use swarmmq_protocol::{
    envelope::HeaderView,
    error::Code,
    frame::PublishedRun,
    id::{Address, MessageId, NodeId},
    time::{Instant, WallTime},
};

use crate::{latency::Latency, node::context::Context, shard::traces::reason_to_trace};

/// The response of a gateway to the publish of a traced message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The message.
    pub id: MessageId,
    /// Its address.
    pub address: String,
    /// The sender's W3C trace context, if it is in the clear header.
    pub context: Option<[u8; 25]>,
    /// Time of the response.
    pub at: WallTime,
    /// Time since the gateway received the message.
    pub took: Duration,
    /// From the gateway to the leader. Empty: the message was not forwarded.
    pub path: Vec<NodeId>,
    /// Why it was refused, or its outcome is unknown.
    pub failure: Option<Code>,
}

/// When a publish frame came, and those of its messages that are traced or measured by address.
#[derive(Clone, Debug)]
pub(crate) struct Receipt {
    at: Instant,
    count: u16,
    noted: Vec<Noted>,
}

#[derive(Clone, Debug)]
struct Noted {
    position: u16,
    address: Address,
    traced: Option<(MessageId, Option<[u8; 25]>)>,
}

impl Receipt {
    pub(super) fn new(cx: &Context) -> Self {
        Self { at: cx.now.monotonic, count: 0, noted: Vec::new() }
    }
}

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
        let (id, settings) =
            (header.message_id(), &cx.shards.cluster_shard().state().catalog.history);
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
