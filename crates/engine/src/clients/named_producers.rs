//! Which epochs of named producers the cluster has issued.
//!
//! Producers without a name have epoch 1 only. A named producer gets the next epoch at each
//! takeover. A shard trusts the epoch that a session is opened with, and fences all lower ones. An
//! invented epoch would therefore lock the name out for ever.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_protocol::{
    id::{ProducerEpoch, ProducerId, ProducerName},
    mac,
    principal::PrincipalName,
};

use super::Clients;
use crate::context::Context;

/// A name among those of a principal; `None`: root.
type Name = (Option<PrincipalName>, ProducerName);

/// Named producers by their id. Grows with the catalog, which limits their number.
#[derive(Debug, Default)]
pub(crate) struct NamedProducers {
    known: BTreeSet<Name>,
    names: BTreeMap<ProducerId, Name>,
}

impl Clients {
    /// Whether the cluster has issued `epoch` to `producer`. Epoch 1 is always valid. Cost: for a
    /// higher epoch, one hash for each name that is new in the catalog.
    pub(crate) fn was_issued(
        &mut self,
        cx: &mut Context,
        producer: ProducerId,
        epoch: ProducerEpoch,
    ) -> bool {
        if epoch <= ProducerEpoch(1) {
            return true;
        }
        let catalog = &cx.shards[cx.shards.cluster()].state().catalog;
        let named = &mut self.producers;
        if named.known.len() < catalog.producers.len() {
            for name in catalog
                .producers
                .keys()
                .filter(|name| !named.known.contains(name))
                .collect::<Vec<_>>()
            {
                let id = mac::producer_of(cx.config.cluster, &name.1);
                let id = name.0.as_ref().map_or(id, |owner| mac::owned_by(owner.as_str(), id));
                named.names.insert(id, name.clone());
                named.known.insert(name.clone());
            }
        }
        let given = named.names.get(&producer).and_then(|name| catalog.producers.get(name));
        given.is_some_and(|given| epoch <= *given)
    }
}
