//! Decides which nodes may join the cluster: existing members, nodes that the cluster was planned
//! with, nodes with a valid join token, and any node if the cluster is open.
//!
//! Every node has proven before that it knows the cluster secret. While this node has not caught up
//! with the cluster shard, it accepts the link. It checks again as soon as it has.

use swarmmq_admin::settings::Setting;
use swarmmq_catalog::{
    access::AccessEvent,
    event::CatalogEvent,
    members::{Member, NodeEvent, REPLICAS},
};
use swarmmq_protocol::{error::Code, id::NodeId};
use swarmmq_replica::{
    shard::{entry::Command, set::Shards},
    time::Now,
    wire::handshake::PeerHello,
};

use super::Peers;
use crate::{
    context::Context,
    messages::{action::Action, audit::Seen, io::Config, purpose::Purpose, request::ShardRequest},
};

/// The hello that this node sends to others.
///
/// * `format`: data format that the cluster writes.
pub(crate) fn hello(config: &Config, format: u8) -> PeerHello {
    let addresses = &config.addresses;
    PeerHello {
        cluster: Some(config.cluster),
        shard_count: config.shard_count,
        node: config.node,
        incarnation: config.incarnation,
        boot: config.boot,
        roles: config.roles,
        client: addresses.client.clone(),
        peer: addresses.peer.clone(),
        admin: addresses.admin.clone(),
        gossip: addresses.gossip.clone(),
        version: config.version.clone(),
        formats: config.formats,
        format,
        planned: 0,
        generations: Vec::new(),
        key: config.secret.public(),
        zone: config.zone.clone(),
        join: None,
    }
}

/// Entry in the catalog for the node that sent `hello`.
fn member_of(hello: &PeerHello, draining: bool) -> Member {
    Member {
        incarnation: hello.incarnation,
        roles: hello.roles,
        client: hello.client.clone(),
        peer: hello.peer.clone(),
        gossip: hello.gossip.clone(),
        admin: hello.admin.clone(),
        format: hello.formats.newest,
        key: (hello.key != PeerHello::NO_KEY).then_some(hello.key),
        draining,
        zone: hello.zone.clone(),
    }
}

/// Whether to accept a link with the node that sent `hello`. `Err`: the reason, as a code and as
/// text.
///
/// * `now`: with the wall clock that the nodes agree on.
pub(crate) fn check_link(cx: &Context, now: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
    let members = &cx.shards.catalog().members;
    if hello.node == cx.config.node {
        return Err((Code::NodeConflict, format!("node {} is running already", hello.node.0)));
    }
    let disk = (hello.node, hello.incarnation);
    // Members must hear of it. Anyone else would join a side that serves nothing.
    let is_member = members.nodes.get(&hello.node).is_some_and(|it| it.incarnation == disk.1);
    if cx.generations.is_fenced() && !is_member {
        return Err((Code::NotLeader, cx.availability.reason.clone()));
    }
    if members.removed.contains(&disk) || cx.generations.has_expelled(disk) {
        let why = format!("node {} with this disk was removed from the cluster", hello.node.0);
        return Err((Code::Removed, why));
    }
    if !hello.formats.include(members.format) {
        return Err((Code::Version, hello.formats.refusal(members.format)));
    }
    let other = cx.reach.links.get(&hello.node);
    if other.is_some_and(|other| other.incarnation != hello.incarnation) {
        return Err((Code::NodeConflict, format!("another node {} is running", hello.node.0)));
    }
    may_join(&cx.shards, &cx.config, now, hello).map_err(|code| (code, in_words(code).to_owned()))
}

/// Whether the node that sent `hello` is a member or may join.
fn may_join(shards: &Shards, config: &Config, now: Now, hello: &PeerHello) -> Result<(), Code> {
    let state = shards.cluster_shard().state();
    let (members, access) = (&state.catalog.members.nodes, &state.catalog.access);
    // A node with a lost disk returns under its old number, so it is still a member and needs
    // no token.
    let belongs = members.contains_key(&hello.node) || access.open_join;
    // A number that was removed may belong to a machine that is no longer trusted.
    let was_removed = state.catalog.members.removed.iter().any(|(node, _)| *node == hello.node);
    let belongs = belongs || config.initial_nodes.contains(&hello.node) && !was_removed;
    if belongs || members.is_empty() || !shards.cluster_shard().is_current() {
        return Ok(());
    }
    let hash = hello.join.as_ref().ok_or(Code::JoinRequired)?;
    access.check(state.data.time.max(now.wall), hash, hello.node)
}

impl Peers {
    /// Ends the links with disks that a forced recovery has expelled.
    pub(crate) fn end_expelled_links(&mut self, cx: &Context) {
        let is_expelled =
            |hello: &&PeerHello| cx.generations.has_expelled((hello.node, hello.incarnation));
        self.unwanted.extend(cx.reach.links.values().filter(is_expelled).map(|hello| hello.node));
    }

    /// Makes each linked node a member with its current addresses.
    pub(super) fn ensure_member(&mut self, cx: &mut Context, node: NodeId) {
        let Some(hello) = cx.reach.links.get(&node) else { return };
        let cluster = cx.shards.cluster();
        if !cx.shards.cluster_shard().is_current() {
            return;
        }
        let known = cx.shards.catalog().members.nodes.get(&node);
        let member = member_of(hello, known.is_some_and(|known| known.draining));
        if known == Some(&member) {
            return;
        }
        let hello = hello.clone();
        let Some(event) = self.joining(cx, &hello, member) else { return };
        cx.actions.request(
            cluster,
            ShardRequest::Propose(Command::Catalog(event)),
            Purpose::Ignore,
        );
    }

    /// Event that makes the node that sent `hello` a member, or updates its addresses. `None`: it
    /// was rejected.
    fn joining(
        &mut self,
        cx: &mut Context,
        hello: &PeerHello,
        member: Member,
    ) -> Option<CatalogEvent> {
        if let Err(code) = may_join(&cx.shards, &cx.config, cx.now, hello) {
            cx.actions.push(Action::Audit(Seen::refused_peer(None, Some(hello.node), code)));
            self.unwanted.insert(hello.node);
            return None;
        }
        let catalog = cx.shards.catalog();
        let is_known = catalog.members.nodes.contains_key(&hello.node);
        let needs_token =
            !is_known && !catalog.access.open_join && !catalog.members.nodes.is_empty();
        let node = hello.node;
        Some(match hello.join.filter(|_| needs_token) {
            Some(hash) => CatalogEvent::Access(AccessEvent::JoinedWith { hash, node, member }),
            None => CatalogEvent::Node(NodeEvent::Joined { node, member }),
        })
    }
}

/// Explains to operators why a node was rejected.
pub(crate) fn in_words(code: Code) -> &'static str {
    match code {
        Code::JoinRequired => {
            "it is not a member, and joining needs a token: `swarmmq node token` creates one"
        }
        Code::JoinUnknown => "its join token was used or revoked, or is not from this cluster",
        Code::JoinExpired => "its join token has expired: `swarmmq node token` creates a new one",
        Code::JoinOtherNode => "its join token is for another node number",
        _ => code.text(),
    }
}

/// Makes the founder the first member of a new cluster, and updates the leader's own entry after a
/// start with another build or at other addresses. Leaders update the entries of all others.
pub(crate) fn keep_own_entry(cx: &mut Context) {
    let cluster = cx.shards.cluster();
    if !cx.shards[cluster].is_serving() {
        return;
    }
    let member = member_of(&hello(&cx.config, cx.config.formats.newest), false);
    let members = &cx.shards[cluster].state().catalog.members.nodes;
    if let Some(known) = members.get(&cx.me()) {
        let member = Member { draining: known.draining, ..member };
        if *known != member {
            let joined = CatalogEvent::Node(NodeEvent::Joined { node: cx.me(), member });
            cx.actions.request(
                cluster,
                ShardRequest::Propose(Command::Catalog(joined)),
                Purpose::Ignore,
            );
        }
        return;
    }
    if !members.is_empty() {
        return;
    }
    // A restored cluster keeps the number that an operator had set.
    let restored =
        Some(cx.shards[cluster].state().catalog.members.replicas).filter(|it| *it > REPLICAS);
    let copies = NodeEvent::ReplicaCountSet { replicas: restored.unwrap_or(cx.config.replicas) };
    let joined = NodeEvent::Joined { node: cx.config.node, member };
    let open = cx.config.open_join.then(|| CatalogEvent::set(&Setting::OpenJoin(true)));
    // No older build has to read a new cluster. A restored one keeps the format of its backup.
    let is_new = cx.shards.catalog().restored_from.is_empty();
    let format = is_new.then(|| CatalogEvent::set(&Setting::Format(cx.config.formats.newest)));
    let count = cx.config.shard_count;
    let shards = CatalogEvent::ShardsAdded { count, founders: Default::default() };
    let nodes = [copies, joined].map(CatalogEvent::Node);
    let roster = cx.shards.catalog().access.roster.is_none().then(|| {
        let (roster, (overlap, quotas)) = (Box::new(cx.roster().clone()), Default::default());
        CatalogEvent::Access(AccessEvent::RosterSet { roster, overlap, quotas })
    });
    for event in [shards].into_iter().chain(roster).chain(open).chain(nodes).chain(format) {
        cx.actions.request(
            cluster,
            ShardRequest::Propose(Command::Catalog(event)),
            Purpose::Ignore,
        );
    }
}
