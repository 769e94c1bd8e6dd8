//! Keeps a cluster one after a forced recovery: which generation this node belongs to, and whether
//! another one fences it (safety rule 30).
//!
//! A fenced node confirms nothing: it takes no clients but those that administrate, and no part in
//! consensus. It is *expelled* if a recovery has declared its disk lost. It is *in conflict* if two
//! sides have each expelled the other, until an operator chooses one.
//!
//! The state is not in a log, because an expelled node must remember it without a quorum. The shell
//! stores it before anything else that the same flush writes or sends.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_catalog::members::Members;
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    generation::{Disk, EXPELLED_MAX, Generation, OVERRULED_MAX},
    id::NodeId,
};

use crate::{
    messages::{action::Expelled, io::Config},
    wording::name_nodes,
};

/// What this node knows about forced recoveries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generations {
    /// Generation that this node belongs to. `None`: the one that the cluster began with.
    own: Option<Generation>,
    /// Generation that has expelled this node, or is in conflict with its own.
    fencing: Option<Generation>,
}

impl Generations {
    /// Whether this node must confirm nothing.
    pub(crate) fn is_fenced(&self) -> bool {
        self.fencing.is_some()
    }

    /// Whether the generation of this node has expelled `disk`.
    pub(crate) fn has_expelled(&self, disk: Disk) -> bool {
        self.own.as_ref().is_some_and(|own| own.expelled.contains_key(&disk))
    }

    /// What this node shows to nodes and clients.
    pub(crate) fn all(&self) -> Vec<Generation> {
        self.own.iter().chain(&self.fencing).cloned().collect()
    }

    /// Whether `other` comes from the side that this node's generation has expelled, and no
    /// operator has decided for it.
    fn conflicts_with(&self, other: &Generation) -> bool {
        let is_overruled = self.own.as_ref().is_some_and(|own| other.supersedes(own));
        self.has_expelled(other.signer) && !is_overruled
    }

    /// Starts a generation without `disks`, unless they are all expelled already.
    pub(crate) fn expel(&mut self, config: &Config, disks: Expelled) {
        if disks.keys().all(|disk| self.has_expelled(*disk)) {
            return;
        }
        let (number, mut expelled, overruled) = self.parts();
        expelled.extend(disks.clone());
        // The catalog still refuses the disks of earlier recoveries.
        if expelled.len() > EXPELLED_MAX {
            expelled = disks.into_iter().take(EXPELLED_MAX).collect();
        }
        self.own = Some(sign(config, number, expelled, overruled));
    }

    /// Ends a conflict in favour of this node's generation. False: there is no conflict.
    pub(crate) fn choose(&mut self, config: &Config) -> bool {
        let Some(other) = self.fencing.clone().filter(|other| self.conflicts_with(other)) else {
            return false;
        };
        let (number, expelled, mut overruled) = self.parts();
        if overruled.len() == OVERRULED_MAX {
            overruled.pop_first();
        }
        overruled.insert(other.id());
        let own = sign(config, number.max(other.number), expelled, overruled);
        *self = Self { own: Some(own), fencing: None };
        true
    }

    fn parts(&self) -> (u32, Expelled, BTreeSet<u64>) {
        self.own.clone().map(|own| (own.number, own.expelled, own.overruled)).unwrap_or_default()
    }

    /// Takes a generation from a client or another node. One that is not authentic is ignored.
    ///
    /// * `carrier`: the authenticated node that sent it. The word of a member is enough, because
    ///   the signer may have left the cluster before this node joined.
    pub(crate) fn learn(
        &mut self,
        config: &Config,
        members: &Members,
        carrier: Option<Disk>,
        other: &Generation,
    ) {
        if self.own.iter().chain(&self.fencing).any(|known| known.supersedes(other)) {
            return;
        }
        let member = |(node, incarnation): Disk| {
            members.nodes.get(&node).filter(|member| member.incarnation == incarnation)
        };
        let key = member(other.signer).and_then(|signer| Some(signer.key?.sign));
        let key = key.or_else(|| self.own.as_ref()?.expelled.get(&other.signer).copied());
        let is_vouched_for =
            carrier.is_some_and(|disk| members.nodes.is_empty() || member(disk).is_some());
        if is_vouched_for || key.is_some_and(|key| other.is_signed_by(config.cluster, key)) {
            self.follow(config, other);
        }
    }

    /// Takes an authentic generation that is news.
    fn follow(&mut self, config: &Config, other: &Generation) {
        let is_expelled = other.expelled.contains_key(&(config.node, config.incarnation))
            || self.own.as_ref().is_some_and(|own| other.overruled.contains(&own.id()));
        if is_expelled || self.has_expelled(other.signer) {
            // Nothing replaces the statement that this node is expelled, but a later one.
            let is_final = self.fencing.as_ref().is_some_and(|known| !self.conflicts_with(known));
            if !is_final || !self.conflicts_with(other) {
                self.fencing = Some(other.clone());
            }
            return;
        }
        let (number, mut expelled, mut overruled) = self.parts();
        expelled.extend(other.expelled.clone());
        overruled.extend(&other.overruled);
        let descends =
            (expelled.len(), overruled.len()) == (other.expelled.len(), other.overruled.len());
        let fits = expelled.len() <= EXPELLED_MAX && overruled.len() <= OVERRULED_MAX;
        if descends || !fits && other.number > number {
            self.own = Some(other.clone());
        } else if fits {
            // Two survivors have recovered at the same time.
            self.own = Some(sign(config, number.max(other.number), expelled, overruled));
        }
        let own = self.own.as_ref();
        self.fencing
            .take_if(|fencing| own.is_some_and(|own| own.overruled.contains(&fencing.id())));
    }

    /// Why this node is fenced, and what to do about it.
    pub(crate) fn problem(&self, me: NodeId) -> Option<Problem> {
        let other = self.fencing.as_ref()?;
        let (signer, number) = (other.signer.0.0, other.number);
        let (kind, what, meaning, action) = if self.conflicts_with(other) {
            let lost: BTreeSet<NodeId> = other.expelled.keys().map(|(node, _)| *node).collect();
            (
                ProblemKind::Conflict,
                format!("is in conflict with node {signer}: `recover` was run on both sides"),
                format!(
                    "node {signer} went on without {}, and this side without it; each may have messages that the other lacks, and both serve nothing until one is chosen",
                    name_nodes(&Vec::from_iter(lost))
                ),
                format!(
                    "keep one side, and give up what only the other has: `swarmmq recover --choose {}` or `swarmmq recover --choose {signer}`",
                    me.0
                ),
            )
        } else {
            (
                ProblemKind::Expelled,
                "was expelled from the cluster by a forced recovery".to_owned(),
                format!(
                    "node {signer} has started generation {number} without this disk; this node serves nothing, and keeps its data"
                ),
                "stop it; to let the machine join again, move its data directory away first (docs/operate/lost-majority.md)"
                    .to_owned(),
            )
        };
        Some(Problem { kind, node: Some(me), what, meaning, action })
    }

    /// The bytes that the shell stores.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        for generation in [&self.own, &self.fencing] {
            out.put_u8(generation.is_some().into());
            generation.iter().for_each(|generation| generation.put(&mut out));
        }
        out.freeze()
    }

    /// Reads the output of [`Generations::to_bytes`]. The disk may have a new incarnation since.
    pub(crate) fn restore(config: &Config, bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut next = || reader.flag("known")?.then(|| Generation::read(&mut reader)).transpose();
        let (own, fencing) = (next()?, next()?);
        reader.end()?;
        let mut restored = Self { own, fencing: None };
        fencing.iter().for_each(|fencing| restored.follow(config, fencing));
        Ok(restored)
    }
}

/// The generation after `number`, signed by this node.
fn sign(config: &Config, number: u32, expelled: Expelled, overruled: BTreeSet<u64>) -> Generation {
    let signer = ((config.node, config.incarnation), &config.secret);
    Generation::sign(config.cluster, signer, number.saturating_add(1), expelled, overruled)
}
