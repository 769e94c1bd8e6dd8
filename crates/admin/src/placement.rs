//! Where leaders and replicas are, the load of shards, and the moves that change that.

use std::{fmt, ops::RangeInclusive};

use swarmmq_protocol::id::{NodeId, ShardId};

use crate::{
    group::size,
    json::{names, view},
};

/// Weight of a node that states none.
pub const WEIGHT: u16 = 100;
/// Allowed weights. A node with twice the weight is given twice the load.
pub const WEIGHTS: RangeInclusive<u16> = 1..=10_000;

names! {
    /// Why a node was chosen to lead a shard.
    Goal {
        Zone = 0, "zone", "leaders are wanted in its zone";
        Latency = 1, "latency", "it commits faster";
        Load = 2, "load", "it has less load";
        Count = 3, "count", "it leads fewer shards";
        Pin = 4, "pin", "an operator pinned the shard";
        Unpin = 5, "unpin", "an operator lifted the pin";
        Relief = 6, "relief", "publishes were slow under the other leader";
    }
}

view! {
    /// Another preferred leader for one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Move {
        /// A data shard.
        pub shard: ShardId,
        /// Its leader before.
        pub from: NodeId,
        /// Its leader afterwards.
        pub to: NodeId,
        /// The kind of reason.
        pub goal: Goal,
        /// Whether `to` needs a replica first.
        pub copies: bool,
        /// The reason with its figures, for people.
        pub why: String,
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {}", self.shard.0)?;
        if self.from != self.to {
            write!(f, " from node {} to node {}", self.from.0, self.to.0)?;
        }
        write!(f, "{}: {}", if self.copies { ", with a copy" } else { "" }, self.why)
    }
}

view! {
    /// What the leader of a shard takes from producers and gives to consumers, together.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Load {
        /// Messages.
        pub messages_per_second: u64,
        /// Their sealed bytes.
        pub bytes_per_second: u64,
    }
}

impl Load {
    /// What handling a message costs beyond its size, in bytes.
    const MESSAGE_COST_BYTES: u64 = 1 << 10;

    /// Both figures as one, in bytes per second.
    pub fn cost(self) -> u64 {
        let handling = self.messages_per_second.saturating_mul(Self::MESSAGE_COST_BYTES);
        handling.saturating_add(self.bytes_per_second)
    }
}

view! {
    /// The placement as one node sees it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PlacementReport {
        /// The node that made it.
        pub seen_by: NodeId,
        /// The members.
        pub nodes: Vec<NodePlacement>,
        /// The data shards.
        pub shards: Vec<ShardPlacement>,
        /// What the planner does next, in this order, if nothing changes.
        pub moves: Vec<Move>,
        /// What the planner proposes, and leaves to the operator.
        pub address_moves: Vec<AddressProposal>,
        /// The intended replicas that their nodes have no space for.
        pub misfits: Vec<Misfit>,
        /// Why the planner does nothing, or less than usual, for people. Empty: nothing holds it
        /// back.
        pub held_back: String,
    }
}

impl PlacementReport {
    /// The shard with a leader and the least load, other than those in `except`. Among equally
    /// quiet ones, that whose leader has the least.
    pub fn quietest_shard(&self, except: &[ShardId]) -> Option<&ShardPlacement> {
        let load_of = |id| self.nodes.iter().find(|node| Some(node.id) == id).map(|it| it.load);
        let others = self.shards.iter().filter(|shard| !except.contains(&shard.id));
        let led = others.filter_map(|shard| Some((shard, load_of(shard.leader)?)));
        led.min_by_key(|(shard, node)| (shard.load.cost(), node.cost())).map(|(shard, _)| shard)
    }
}

names! {
    /// What a replica takes of its node.
    Resource {
        Disk = 0, "disk", "disk space above its reserve";
        Memory = 1, "memory", "memory for the index";
    }
}

view! {
    /// A new replica that does not fit on its node. Its shard keeps the replicas that it has.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Misfit {
        /// A data shard.
        pub shard: ShardId,
        /// Where the replica belongs.
        pub node: NodeId,
        /// What that has too little of.
        pub lacks: Resource,
        /// What the replica takes of it.
        pub needed_bytes: u64,
        /// What the replicas that fit leave of it.
        pub free_bytes: u64,
    }
}

impl Misfit {
    /// What is wrong with its node, for people.
    pub fn what(&self) -> String {
        format!("has too little {} for a replica of shard {}", self.lacks.name(), self.shard.0)
    }

    /// By how much, for people.
    pub fn figures(&self) -> String {
        let [needed, free] = [self.needed_bytes, self.free_bytes].map(size);
        format!("it needs {needed}, and the node has {free} of {} left", self.lacks.meaning())
    }
}

impl fmt::Display for Misfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} {}: {}", self.node.0, self.what(), self.figures())
    }
}

view! {
    /// A busy address that shares its shard with another busy one, and can move.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AddressProposal {
        /// Its name.
        pub address: String,
        /// Its shard.
        pub from: ShardId,
        /// A quiet shard.
        pub to: ShardId,
    }
}

view! {
    /// One member.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NodePlacement {
        /// Its number.
        pub id: NodeId,
        /// Its `node.zone`.
        pub zone: Option<String>,
        /// Its `node.weight`.
        pub weight: u16,
        /// Whether it can be given a shard to lead now.
        pub may_lead: bool,
        /// Data shards with a replica on it.
        pub replicas: u32,
        /// Data shards that it leads.
        pub leads: u32,
        /// Sum over these.
        pub load: Load,
    }
}

view! {
    /// One data shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShardPlacement {
        /// Its number.
        pub id: ShardId,
        /// `None`: no leader is known.
        pub leader: Option<NodeId>,
        /// The nodes that vote now.
        pub replicas: Vec<NodeId>,
        /// The nodes that should vote, the preferred leader first.
        pub intended: Vec<NodeId>,
        /// Why that leader is preferred. `None`: by the hash of shard and node.
        pub goal: Option<Goal>,
        /// Its pin, also while that node is lost or drained.
        pub pinned_to: Option<NodeId>,
        /// Its last seconds.
        pub load: Load,
    }
}
