//! Peer sessions: the path to each other node, and the session that its packets belong to.
//!
//! Nodes rely on each other receiving all peer messages in order. When some may be lost or
//! reordered, because a link broke or the path changed, both ends start a new session. They discard
//! what was under way, as if the other node had left and returned, and request it again. The node
//! that starts the session increases its number. A node that receives a higher number starts the
//! new session as well, and late packets with a lower number are dropped.
//!
//! If the old path still works and the new one is only better, the session migrates without loss.
//! In each class, the last packet along the old path is a barrier. Later packets of that class are
//! held here until the other end confirms the barrier, which proves that everything before it has
//! arrived. Then they take the new path. So each class moves when its old path is empty, heartbeats
//! after one round trip. If a confirmation does not arrive in time, a new session starts instead.
//!
//! Not in this module: the choice of the path (`swarm`), and what a new session discards (`peers`).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_replica::wire::{
    handshake::PeerHello,
    packet::{Class, Packet, SessionId, process_tag},
};

use crate::messages::peer::PeerMessage;

/// Pause between two reminders that a session is outdated.
const REMIND_PAUSE: Duration = Duration::from_millis(50);
/// Shortest time limit for the barriers of a migration.
const MIGRATION_TIME_MIN: Duration = Duration::from_millis(50);
/// The time limit is this multiple of the one-way time of the old path, within the two bounds.
const MIGRATION_TIME_FACTOR: u32 = 4;
/// Longest time limit for the barriers of a migration. Heartbeats are held meanwhile, and followers
/// call an election after 600 ms without one.
const MIGRATION_TIME_MAX: Duration = Duration::from_millis(300);
/// Bytes that can be held for one node during a migration. Beyond that, a new session starts and
/// the held packets are lost.
const HELD_BYTES_MAX: usize = 16 << 20;

/// Session with one node, and the path to it.
#[derive(Debug)]
struct PeerSession {
    hello: PeerHello,
    /// Tag of the node's process.
    process: u32,
    /// Highest session number known to this node.
    number: u32,
    /// Path from this node to the other, with both ends. Empty: the node cannot be reached.
    path: Vec<NodeId>,
    reminded_at: Option<Instant>,
    migration: Option<Migration>,
    /// Migrations so far, over all sessions.
    migrations: u32,
}

/// A change to another path while the old one still works.
#[derive(Debug)]
struct Migration {
    /// Distinguishes the migrations within a session.
    number: u32,
    /// The old path.
    from: Vec<NodeId>,
    /// Time limit. After it, a new session starts instead.
    until: Instant,
    /// Packets held until everything sent along the old path has arrived, by class. A missing class
    /// has already moved.
    held: BTreeMap<Class, Vec<Bytes>>,
    held_bytes: usize,
}

impl PeerSession {
    /// A packet along `path` in the current session. `None`: the path is too long for a packet.
    fn packet(
        &self,
        process: u32,
        path: &[NodeId],
        class: Class,
        body: Bytes,
    ) -> Option<(NodeId, Packet)> {
        let session = SessionId { origin: process, destination: self.process, number: self.number };
        let packet = Packet::along(class, path.to_vec(), body).ok()?;
        Some((*path.get(1)?, packet.within(session)))
    }
}

/// Sessions with all nodes that this node knows of.
#[derive(Debug)]
pub(crate) struct PeerSessions {
    process: u32,
    peer_sessions: BTreeMap<NodeId, PeerSession>,
    /// Tag and session number of a process whose packets came before this node had heard of it.
    /// They are lost, so that session must not count as shared.
    missed: BTreeMap<NodeId, (u32, u32)>,
    /// Packets to send before all others, each with its next hop.
    ready: Vec<(NodeId, Packet)>,
    /// Completed migrations since the start.
    pub(crate) migrated: u64,
    /// Aborted migrations since the start.
    pub(crate) aborted: u64,
}

/// How the session of a received packet relates to the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionMatch {
    /// The current session.
    Current,
    /// The origin has started a new session, which is now recorded. Everything under way in the old
    /// one is lost.
    Renewed,
    /// An earlier session.
    Stale {
        /// Whether to remind the origin that there is a newer session.
        remind: bool,
    },
    /// The packet is for another process of this node, or from an unknown process.
    Unknown,
}

impl PeerSessions {
    /// Sessions of a node that has just started.
    pub(crate) fn new(incarnation: u64, boot: u64) -> Self {
        let process = process_tag(incarnation, boot);
        let (peer_sessions, missed) = Default::default();
        Self { process, peer_sessions, missed, ready: Vec::new(), migrated: 0, aborted: 0 }
    }

    /// Whether there is a path to `node`.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.path(node).is_some()
    }

    /// Nodes that can be reached.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.peer_sessions
            .iter()
            .filter(|(_, session)| !session.path.is_empty())
            .map(|(node, _)| *node)
            .collect()
    }

    /// The hello of `node`, if it can be reached.
    pub(crate) fn hello(&self, node: NodeId) -> Option<&PeerHello> {
        self.peer_sessions
            .get(&node)
            .filter(|session| !session.path.is_empty())
            .map(|session| &session.hello)
    }

    /// The boot of the last process of `node` that had a session, also if it has ended.
    pub(crate) fn last_boot(&self, node: NodeId) -> Option<u64> {
        self.peer_sessions.get(&node).map(|session| session.hello.boot)
    }

    /// Whether there is a path to exactly the process that sent `hello`.
    pub(crate) fn is_with(&self, hello: &PeerHello) -> bool {
        let process = process_tag(hello.incarnation, hello.boot);
        self.peer_sessions
            .get(&hello.node)
            .is_some_and(|session| !session.path.is_empty() && session.process == process)
    }

    /// Path to `node`, with both ends.
    pub(crate) fn path(&self, node: NodeId) -> Option<&[NodeId]> {
        self.peer_sessions
            .get(&node)
            .map(|session| session.path.as_slice())
            .filter(|path| !path.is_empty())
    }

    /// Starts a session along `path` with the process that sent `hello`.
    pub(crate) fn open(&mut self, hello: PeerHello, path: Vec<NodeId>) {
        debug_assert_eq!(path.last(), Some(&hello.node));
        self.close(hello.node);
        let process = process_tag(hello.incarnation, hello.boot);
        let known =
            self.peer_sessions.get(&hello.node).filter(|session| session.process == process);
        let (number, migrations) =
            known.map_or((0, 0), |session| (session.number, session.migrations));
        let missed = self.missed.remove(&hello.node).filter(|(of, _)| *of == process);
        let number = missed.map_or(number, |(_, missed)| number.max(missed)).saturating_add(1);
        self.peer_sessions.insert(
            hello.node,
            PeerSession {
                hello,
                process,
                number,
                path,
                reminded_at: None,
                migration: None,
                migrations,
            },
        );
    }

    /// Continues along `path` in the session that the other end has started.
    pub(crate) fn follow(&mut self, node: NodeId, path: Vec<NodeId>) {
        if let Some(session) = self.peer_sessions.get_mut(&node) {
            session.path = path;
        }
    }

    /// Starts a migration to `path`, which loses nothing.
    ///
    /// * `cost`: one-way time of the old path.
    ///
    /// Returns false if there is no old path, if a migration is already running, or if the old path
    /// is too slow for a response in time. Nothing has changed then.
    pub(crate) fn migrate(
        &mut self,
        now: Instant,
        node: NodeId,
        path: &[NodeId],
        cost: Duration,
    ) -> bool {
        let Some(session) = self.peer_sessions.get_mut(&node) else { return false };
        if session.path.is_empty() || session.migration.is_some() || 2 * cost >= MIGRATION_TIME_MAX
        {
            return false;
        }
        session.migrations = session.migrations.wrapping_add(1);
        let (number, from) =
            (session.migrations, std::mem::replace(&mut session.path, path.to_vec()));
        for class in Class::ALL {
            let barrier = PeerMessage::Barrier { migration: number, class: *class }.to_bytes();
            self.ready.extend(session.packet(self.process, &from, *class, barrier));
        }
        let until =
            now + (cost * MIGRATION_TIME_FACTOR).clamp(MIGRATION_TIME_MIN, MIGRATION_TIME_MAX);
        let held = Class::ALL.iter().map(|class| (*class, Vec::new())).collect();
        session.migration = Some(Migration { number, from, until, held, held_bytes: 0 });
        true
    }

    /// Moves `class` to the new path: the other end has received everything that was sent along the
    /// old path before migration `number`.
    pub(crate) fn class_migrated(&mut self, node: NodeId, number: u32, class: Class) {
        let Some(session) = self.peer_sessions.get_mut(&node) else { return };
        let Some(migration) =
            session.migration.as_mut().filter(|migration| migration.number == number)
        else {
            return;
        };
        let held = migration.held.remove(&class).unwrap_or_default();
        let is_over = migration.held.is_empty();
        for body in held {
            self.ready.extend(session.packet(self.process, &session.path, class, body));
        }
        if is_over {
            session.migration = None;
            self.migrated += 1;
        }
    }

    /// Nodes whose migration has failed: a barrier is overdue, or too many bytes are held.
    pub(crate) fn overdue_migrations(&self, now: Instant) -> Vec<NodeId> {
        let is_overdue =
            |migration: &Migration| migration.until <= now || migration.held_bytes > HELD_BYTES_MAX;
        self.migrating(is_overdue)
    }

    /// Nodes with a migration whose old path uses `link`.
    pub(crate) fn migrating_over(&self, link: (NodeId, NodeId)) -> Vec<NodeId> {
        self.migrating(|migration| migration.from.windows(2).any(|pair| (pair[0], pair[1]) == link))
    }

    fn migrating(&self, is_meant: impl Fn(&Migration) -> bool) -> Vec<NodeId> {
        let sessions = self
            .peer_sessions
            .iter()
            .filter(|(_, session)| session.migration.as_ref().is_some_and(&is_meant));
        sessions.map(|(node, _)| *node).collect()
    }

    /// Earliest time limit of a migration.
    pub(crate) fn first_time_limit(&self) -> Option<Instant> {
        self.peer_sessions
            .values()
            .filter_map(|session| Some(session.migration.as_ref()?.until))
            .min()
    }

    /// Removes the path to `node`. Returns false if there was none.
    pub(crate) fn close(&mut self, node: NodeId) -> bool {
        let Some(session) = self.peer_sessions.get_mut(&node) else { return false };
        self.aborted += u64::from(session.migration.take().is_some());
        !std::mem::take(&mut session.path).is_empty()
    }

    /// Packets to send before all others, each with its next hop.
    pub(crate) fn ready(&mut self) -> std::vec::IntoIter<(NodeId, Packet)> {
        std::mem::take(&mut self.ready).into_iter()
    }

    /// A packet of `class` for `to`, with its next hop. `None`: there is no path, or a migration
    /// holds the packet here.
    pub(crate) fn wrap(
        &mut self,
        to: NodeId,
        class: Class,
        body: Bytes,
    ) -> Option<(NodeId, Packet)> {
        let session = self.peer_sessions.get_mut(&to).filter(|session| !session.path.is_empty())?;
        if let Some(migration) = &mut session.migration
            && let Some(held) = migration.held.get_mut(&class)
        {
            migration.held_bytes += body.len();
            held.push(body);
            return None;
        }
        session.packet(self.process, &session.path, class, body)
    }

    /// Like [`PeerSessions::wrap`], for packets that may overtake others. No migration holds them.
    pub(crate) fn wrap_at_once(
        &self,
        to: NodeId,
        class: Class,
        body: Bytes,
    ) -> Option<(NodeId, Packet)> {
        let session = self.peer_sessions.get(&to).filter(|session| !session.path.is_empty())?;
        session.packet(self.process, &session.path, class, body)
    }

    /// Compares the session of a packet with the one known for its `origin`.
    pub(crate) fn classify(
        &mut self,
        now: Instant,
        origin: NodeId,
        received: SessionId,
    ) -> SessionMatch {
        if received.destination != self.process {
            return SessionMatch::Unknown;
        }
        let known = self.peer_sessions.get_mut(&origin).filter(|it| it.process == received.origin);
        let Some(session) = known else {
            let before = self.missed.get(&origin).filter(|(of, _)| *of == received.origin);
            let number = before.map_or(0, |(_, number)| *number).max(received.number);
            self.missed.insert(origin, (received.origin, number));
            return SessionMatch::Unknown;
        };
        if received.number > session.number {
            session.number = received.number;
            // Without a path back there is no session to renew. Whichever end finds a path starts a
            // new session, and the other end follows.
            return if session.path.is_empty() {
                SessionMatch::Unknown
            } else {
                SessionMatch::Renewed
            };
        }
        if session.path.is_empty() {
            return SessionMatch::Unknown;
        }
        if received.number == session.number {
            return SessionMatch::Current;
        }
        let remind = session.reminded_at.is_none_or(|at| now.since(at) >= REMIND_PAUSE);
        if remind {
            session.reminded_at = Some(now);
        }
        SessionMatch::Stale { remind }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarmmq_codec::Field;

    const HERE: NodeId = NodeId(1);
    const THERE: NodeId = NodeId(2);

    fn hello(node: NodeId, boot: u64) -> PeerHello {
        PeerHello {
            cluster: None,
            shard_count: 0,
            node,
            incarnation: 5,
            boot,
            roles: 7,
            client: String::new(),
            peer: String::new(),
            admin: String::new(),
            gossip: String::new(),
            version: String::new(),
            key: PeerHello::NO_KEY,
            formats: swarmmq_admin::format::Formats::THIS_BUILD,
            format: swarmmq_admin::format::FIRST,
            planned: 0,
            generations: Vec::new(),
            zone: None,
            join: None,
        }
    }

    fn pair() -> (PeerSessions, PeerSessions) {
        let (mut here, mut there) = (PeerSessions::new(5, 1), PeerSessions::new(5, 2));
        here.open(hello(THERE, 2), vec![HERE, THERE]);
        there.open(hello(HERE, 1), vec![THERE, HERE]);
        (here, there)
    }

    fn next_session(peer_sessions: &mut PeerSessions, to: NodeId) -> SessionId {
        peer_sessions.wrap(to, Class::Publish, Bytes::new()).expect("there is a way").1.session
    }

    const NOW: Instant = Instant(1_000_000_000);

    #[test]
    fn two_nodes_that_connect_share_one_session() {
        let (mut here, mut there) = pair();
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Current
        );
        assert_eq!(here.path(THERE), Some(&[HERE, THERE][..]));
    }

    #[test]
    fn a_new_session_is_adopted_and_late_packets_of_the_old_one_are_dropped() {
        let (mut here, mut there) = pair();
        let (late, response) = (next_session(&mut here, THERE), next_session(&mut there, HERE));
        here.open(hello(THERE, 2), vec![HERE, NodeId(3), THERE]);
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Renewed
        );
        assert_eq!(there.classify(NOW, HERE, late), SessionMatch::Stale { remind: true });
        assert_eq!(
            there.classify(NOW, HERE, late),
            SessionMatch::Stale { remind: false },
            "once is enough"
        );
        assert_eq!(here.classify(NOW, THERE, response), SessionMatch::Stale { remind: true });
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Current
        );
        assert_eq!(
            here.classify(NOW, THERE, next_session(&mut there, HERE)),
            SessionMatch::Current
        );
    }

    /// Found bug: what a restarted node said first was lost, and its old problems stayed.
    #[test]
    fn a_session_whose_first_packets_were_dropped_is_not_continued() {
        for (mut here, boot) in [(PeerSessions::new(5, 1), 2), (pair().0, 3)] {
            let mut there = PeerSessions::new(5, boot);
            there.open(hello(HERE, 1), vec![THERE, NodeId(3), HERE]);
            let early = next_session(&mut there, HERE);
            assert_eq!(here.classify(NOW, THERE, early), SessionMatch::Unknown);
            here.open(hello(THERE, boot), vec![HERE, NodeId(3), THERE]);
            let first = next_session(&mut here, THERE);
            assert_eq!(there.classify(NOW, HERE, first), SessionMatch::Renewed);
        }
    }

    #[test]
    fn both_ends_can_start_a_new_session_at_the_same_time() {
        let (mut here, mut there) = pair();
        here.open(hello(THERE, 2), vec![HERE, THERE]);
        there.open(hello(HERE, 1), vec![THERE, HERE]);
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Current
        );
        assert_eq!(
            here.classify(NOW, THERE, next_session(&mut there, HERE)),
            SessionMatch::Current
        );
    }

    #[test]
    fn a_node_that_received_packets_without_a_path_back_starts_a_new_session_later() {
        let (mut here, mut there) = pair();
        assert!(there.close(HERE));
        assert!(!there.close(HERE));
        here.open(hello(THERE, 2), vec![HERE, NodeId(3), THERE]);
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Unknown
        );
        there.open(hello(HERE, 1), vec![THERE, NodeId(3), HERE]);
        assert_eq!(
            here.classify(NOW, THERE, next_session(&mut there, HERE)),
            SessionMatch::Renewed,
            "what was dropped must be sent again"
        );
    }

    #[test]
    fn packets_for_or_from_another_process_are_unknown() {
        let (mut here, mut there) = pair();
        let mut restarted = PeerSessions::new(5, 3);
        restarted.open(hello(HERE, 1), vec![THERE, HERE]);
        assert_eq!(
            restarted.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Unknown,
            "it was for the earlier one"
        );
        there.open(hello(HERE, 4), vec![THERE, HERE]);
        assert_eq!(
            there.classify(NOW, HERE, next_session(&mut here, THERE)),
            SessionMatch::Unknown,
            "it is from an earlier one"
        );
    }

    const ROUND: [NodeId; 3] = [HERE, NodeId(3), THERE];
    const COST: Duration = Duration::from_millis(20);

    fn later(millis: u64) -> Instant {
        NOW + Duration::from_millis(millis)
    }

    /// Path that a packet of `class` takes. `None`: it is held.
    fn goes(
        peer_sessions: &mut PeerSessions,
        class: Class,
        body: &'static [u8],
    ) -> Option<Vec<NodeId>> {
        peer_sessions.wrap(THERE, class, Bytes::from_static(body)).map(|(_, packet)| packet.path)
    }

    /// Starts a migration and checks its barriers. Returns the sessions and the number of the
    /// migration.
    fn begin_migration() -> (PeerSessions, u32) {
        let (mut here, _) = pair();
        assert!(here.migrate(NOW, THERE, &ROUND, COST));
        let barriers: Vec<_> = here.ready().collect();
        assert_eq!(barriers.len(), Class::ALL.len());
        let mut number = 0;
        for ((next, packet), class) in barriers.into_iter().zip(Class::ALL) {
            assert_eq!(
                (next, packet.class, packet.path),
                (THERE, *class, vec![HERE, THERE]),
                "the earlier path"
            );
            match PeerMessage::from_bytes(packet.body) {
                Ok(PeerMessage::Barrier { migration, class: of }) if of == *class => {
                    number = migration
                }
                other => panic!("no marker: {other:?}"),
            }
        }
        (here, number)
    }

    #[test]
    fn each_class_moves_to_the_new_path_in_order_once_its_old_path_is_empty() {
        let (mut here, number) = begin_migration();
        assert_eq!(goes(&mut here, Class::Publish, b"one"), None);
        assert_eq!(goes(&mut here, Class::Publish, b"two"), None);
        assert_eq!(goes(&mut here, Class::Consensus, b"other"), None);
        here.class_migrated(THERE, number + 1, Class::Publish);
        assert_eq!(here.ready().count(), 0, "that was another turn");
        here.class_migrated(THERE, number, Class::Publish);
        let bodies: Vec<_> =
            here.ready().map(|(next, packet)| (next, packet.class, packet.body)).collect();
        let of = |body: &'static [u8]| (NodeId(3), Class::Publish, Bytes::from_static(body));
        assert_eq!(bodies, [of(b"one"), of(b"two")]);
        assert_eq!(goes(&mut here, Class::Publish, b"three"), Some(ROUND.to_vec()));
        assert_eq!(goes(&mut here, Class::Consensus, b"still"), None, "each class by itself");
        for class in Class::ALL.iter().filter(|class| **class != Class::Publish) {
            here.class_migrated(THERE, number, *class);
        }
        assert_eq!(here.ready().count(), 2);
        assert_eq!((here.migrated, here.aborted, here.first_time_limit()), (1, 0, None));
        assert_eq!(goes(&mut here, Class::Consensus, b"free"), Some(ROUND.to_vec()));
    }

    #[test]
    fn a_migration_has_a_time_limit_and_a_limit_for_held_bytes() {
        let (mut here, number) = begin_migration();
        assert_eq!(
            here.first_time_limit(),
            Some(later(80)),
            "four times what the earlier path takes"
        );
        assert_eq!(
            (here.overdue_migrations(later(79)), here.overdue_migrations(later(80))),
            (vec![], vec![THERE])
        );
        let body = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..16 {
            assert_eq!(here.wrap(THERE, Class::Bulk, body.clone()), None);
        }
        assert_eq!(here.overdue_migrations(NOW), []);
        assert_eq!(here.wrap(THERE, Class::Bulk, body.slice(..1)), None);
        assert_eq!(here.overdue_migrations(NOW), [THERE]);
        here.class_migrated(THERE, number, Class::Heartbeat);
        assert!(here.close(THERE));
        assert_eq!(
            (here.migrated, here.aborted, here.overdue_migrations(later(80))),
            (0, 1, vec![])
        );
    }

    #[test]
    fn a_migration_is_found_by_the_links_of_its_old_path_and_only_one_runs_at_a_time() {
        let (mut here, number) = begin_migration();
        assert_eq!(here.migrating_over((HERE, THERE)), [THERE]);
        assert_eq!(here.migrating_over((HERE, NodeId(3))), [], "that is the new path");
        assert!(!here.migrate(NOW, THERE, &[HERE, THERE], COST));
        assert_eq!(here.path(THERE), Some(&ROUND[..]));
        Class::ALL.iter().for_each(|class| here.class_migrated(THERE, number, *class));
        assert!(here.migrate(NOW, THERE, &[HERE, THERE], COST), "and back, later");
        assert_eq!(here.migrating_over((NodeId(3), THERE)), [THERE]);
    }

    #[test]
    fn a_new_session_aborts_a_migration_and_drops_the_held_packets() {
        let (mut here, number) = begin_migration();
        assert_eq!(goes(&mut here, Class::Publish, b"one"), None);
        here.open(hello(THERE, 2), vec![HERE, NodeId(4), THERE]);
        here.class_migrated(THERE, number, Class::Publish);
        assert_eq!(here.ready().count(), 0);
        assert_eq!((here.migrated, here.aborted), (0, 1));
        assert!(goes(&mut here, Class::Publish, b"two").is_some());
        assert!(
            !here.migrate(NOW, THERE, &ROUND, MIGRATION_TIME_MAX / 2),
            "no answer could come in time"
        );
        assert!(
            !PeerSessions::new(5, 1).migrate(NOW, THERE, &ROUND, COST),
            "there is nothing to turn from"
        );
    }

    #[test]
    fn packets_sent_at_once_overtake_held_ones() {
        let (here, _) = begin_migration();
        let packet =
            here.wrap_at_once(THERE, Class::Heartbeat, Bytes::new()).map(|(_, packet)| packet.path);
        assert_eq!(packet, Some(ROUND.to_vec()));
    }
}
