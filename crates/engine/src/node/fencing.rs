//! Passes changes of the generations and of the availability to the disk, to other nodes and to
//! clients. `generations` and `reports/availability` decide.

use bytes::Bytes;
use swarmmq_admin::request::AdminRequest;
use swarmmq_protocol::{
    codec::DecodeError,
    error::Code,
    frame::Response,
    generation::{Disk, Generation},
    id::NodeId,
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::wire::packet::Class;

use super::Node;
use crate::{
    generations::Generations,
    messages::{
        action::{Client, Expelled, OperationRequest},
        audit::Audited,
        peer::PeerMessage,
    },
    reports::availability,
};

/// Whether a fenced node carries out this request: it explains the state of the node, or ends it.
pub(super) fn is_allowed(request: &OperationRequest) -> bool {
    matches!(
        request,
        OperationRequest::Admin(
            AdminRequest::Status
                | AdminRequest::Identify
                | AdminRequest::History(_)
                | AdminRequest::Overview(_)
                | AdminRequest::Routes
                | AdminRequest::Placement { .. }
                | AdminRequest::SettingsReport
                | AdminRequest::RouteExplain { .. }
                | AdminRequest::ChooseGeneration
        )
    )
}

impl Node {
    /// Takes the latest [`Effects::generations`](crate::messages::io::Effects::generations) of an
    /// earlier process, before any input. `Err`: the bytes are damaged, and the node must not run.
    pub fn restore_generations(&mut self, bytes: Bytes) -> Result<(), DecodeError> {
        self.context.generations = Generations::restore(&self.context.config, bytes)?;
        self.announce_availability();
        Ok(())
    }

    /// Whether a forced recovery has expelled this node, or two are in conflict.
    pub fn is_fenced(&self) -> bool {
        self.context.generations.is_fenced()
    }

    pub(super) fn expel(&mut self, disks: Expelled) {
        let mut next = self.context.generations.clone();
        next.expel(&self.context.config, disks);
        self.set_generations(next);
    }

    /// Whether to handle a message of another node. A fenced node takes no part in shards.
    pub(super) fn accepts(&self, message: &PeerMessage) -> bool {
        !self.is_fenced()
            || !matches!(
                message,
                PeerMessage::Consensus(_)
                    | PeerMessage::Heartbeat(_)
                    | PeerMessage::Request { .. }
                    | PeerMessage::RecoveryQuery { .. }
            )
    }

    pub(super) fn generations_received(&mut self, from: NodeId, shown: &[Generation]) {
        let carrier = self.context.reach.disk_of(from).map(|incarnation| (from, incarnation));
        self.learn_generations(carrier, shown);
    }

    pub(super) fn learn_generations(&mut self, carrier: Option<Disk>, shown: &[Generation]) {
        let cx = &self.context;
        if cx.config.bugs.has(Bug::IgnoreExpulsion) {
            return;
        }
        let members = &cx.shards.catalog().members;
        let mut next = cx.generations.clone();
        shown.iter().for_each(|generation| next.learn(&cx.config, members, carrier, generation));
        self.set_generations(next);
    }

    pub(super) fn choose_generation(&mut self, client: &Client) {
        let cx = &mut self.context;
        let mut next = cx.generations.clone();
        let me = cx.me().0;
        if !next.choose(&cx.config) {
            let why = format!("node {me} knows of no conflict between two recoveries");
            return cx.actions.fail(client, Code::State, &why);
        }
        cx.actions.audit(
            client,
            "recover",
            format!("by choosing the side of node {me}"),
            Audited::Done,
        );
        cx.actions.respond(client, &Response::ok());
        self.set_generations(next);
    }

    fn set_generations(&mut self, next: Generations) {
        if next == self.context.generations {
            return;
        }
        self.context.generations = next;
        self.has_new_generations = true;
        self.context.reach.nodes().into_iter().for_each(|node| self.send_generations(node));
        self.peers.end_expelled_links(&self.context);
        self.history.outdate_view();
        self.announce_availability();
    }

    pub(super) fn send_generations(&mut self, to: NodeId) {
        let all = self.context.generations.all();
        if !all.is_empty() {
            self.context.actions.send(to, Class::Heartbeat, PeerMessage::Generations(all));
        }
    }

    /// Tells the clients if what this node can serve has changed.
    pub(super) fn announce_availability(&mut self) {
        let lacking = availability::without_majority(&self.components());
        if lacking != self.reports.availability.without_majority {
            self.reports.availability.without_majority = lacking;
            self.history.outdate_view();
        }
        let availability = availability::check(&self.components());
        if availability != self.context.availability {
            if !self.context.config.bugs.has(Bug::HideLostQuorum) || availability.is_fenced {
                self.clients.announce_availability(&availability);
            }
            self.context.availability = availability;
        }
    }
}
