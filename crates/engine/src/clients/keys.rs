//! Hands each client its keys from the roster, and checks the key epoch of what it publishes.
//!
//! A node can open none of them. See docs/decisions/0045-keys-follow-rules.md.

use std::collections::BTreeMap;

use bytes::Bytes;
use swarmmq_admin::{access::Verb, roster::Confirmations};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    envelope::Head,
    error::Code,
    frame::{Keys, WatchKeys},
    key_pair::PublicKey,
};

use super::Clients;
use crate::{context::Context, messages::io::ConnectionId};

/// Clients without a confirmation that one node names.
const NAMED_MAX: usize = 256;

/// The clients that want their keys.
#[derive(Debug, Default)]
pub(super) struct KeyWatchers {
    /// The latest frame of each, and the latest version that it has or was sent.
    all: BTreeMap<ConnectionId, (WatchKeys, u64)>,
    /// None lacks this version.
    sent: u64,
}

impl KeyWatchers {
    pub(super) fn unwatch(&mut self, connection: ConnectionId) {
        self.all.remove(&connection);
    }
}

impl Clients {
    /// Notes which keys a client has, and sends it newer ones.
    pub(super) fn watch_keys(&mut self, cx: &Context, connection: ConnectionId, frame: WatchKeys) {
        let watchers = &mut self.key_watchers;
        // A connection gets each version once for each key, however often it asks.
        let known = watchers.all.get(&connection).filter(|(old, _)| old.holder == frame.holder);
        let version = known.map_or(frame.version, |(_, sent)| frame.version.max(*sent));
        watchers.all.insert(connection, (frame, version));
        match cx.shards.is_learning() {
            true => watchers.sent = 0,
            false => self.send_keys(cx, connection, &mut BTreeMap::new()),
        }
    }

    /// Sends all clients their keys if the roster is new. A node that has not caught up would have
    /// them seal for a principal that was removed since.
    pub(super) fn announce_keys(&mut self, cx: &Context) {
        if self.key_watchers.sent == cx.roster().version() || cx.shards.is_learning() {
            return;
        }
        self.key_watchers.sent = cx.roster().version();
        let mut extracts = BTreeMap::new();
        for connection in Vec::from_iter(self.key_watchers.all.keys().copied()) {
            self.send_keys(cx, connection, &mut extracts);
        }
    }

    /// * `extracts`: those that were made for other connections.
    fn send_keys(
        &mut self,
        cx: &Context,
        connection: ConnectionId,
        extracts: &mut BTreeMap<PublicKey, Option<Bytes>>,
    ) {
        let (roster, member) = (cx.roster(), self.identity_of(connection));
        let member = roster.contents.members.get(member);
        let (WatchKeys { holder, .. }, sent) =
            self.key_watchers.all.get_mut(&connection).expect("it watches");
        let is_own = member.is_some_and(|member| member.keys().any(|key| key == *holder));
        if *sent >= roster.version() || !is_own {
            return;
        }
        *sent = roster.version();
        let make = || roster.extract(holder).map(|extract| extract.to_bytes());
        if let Some(content) = extracts.entry(*holder).or_insert_with(make).clone() {
            self.send(connection, 0, &Keys(content));
        }
    }

    /// Which of the clients here that can send anything seal with the keys of this `version`.
    pub(crate) fn key_confirmations(&self, cx: &Context, version: u64) -> Confirmations {
        let mut all = Confirmations::default();
        for (connection, (frame, _)) in &self.key_watchers.all {
            let (name, state) = (self.identity_of(*connection), &self.connections[connection]);
            let Some(member) = cx.roster().contents.members.get(name) else { continue };
            // Who settles requests may seal replies.
            let seals = member.rules.have(Verb::Publish) || member.rules.have(Verb::Settle);
            if !seals || state.closing || state.only_administrates {
                continue;
            }
            let is_own = member.keys().any(|key| key == frame.holder);
            if is_own && cx.roster().contents.edition.is_named_by(frame, version) {
                all.confirmed.insert(frame.holder, frame.clone());
            } else if all.unconfirmed.len() < NAMED_MAX {
                all.unconfirmed.insert((name.to_owned(), cx.me(), state.source));
            }
        }
        all
    }

    /// Checks that readers have a key for a batch, and that it names its true sender.
    pub(super) fn check_key(
        &self,
        cx: &Context,
        connection: ConnectionId,
        Head { lane, key_id, .. }: &Head,
    ) -> Result<(), Code> {
        let roster = cx.roster();
        let Some(epoch) = roster.contents.epochs.get(key_id) else {
            // The client may have its keys from a node that is ahead of this one.
            return Err(if key_id.version() > roster.version() {
                Code::Busy
            } else {
                Code::KeyEnded
            });
        };
        let reply = lane.address.reply_parts();
        let sender = reply.map_or(self.identity_of(connection), |reply| reply.requester);
        let is_covered = epoch.prefixes.iter().any(|it| it.covers(lane.address.keyed_as()));
        if epoch.sender != sender || !is_covered {
            return Err(Code::NotAllowed);
        }
        let is_over =
            || cx.has_ended(*key_id, 1) || !roster.has_grants(*key_id, lane.address.keyed_as());
        if !epoch.is_current && is_over() { Err(Code::KeyEnded) } else { Ok(()) }
    }
}
