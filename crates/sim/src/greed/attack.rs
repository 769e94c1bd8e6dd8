//! Draws what a greedy principal may do, and what it repeats.

use std::{sync::LazyLock, time::Duration};

use swarmmq_admin::access::Quota;
use swarmmq_protocol::{frame::SettleAction, limits::DELAY_MAX, order::Order};

use super::PRINCIPAL;
use crate::rng::{Rng, Stream};

/// The protocol's own tests make sure that these have every kind of frame and every verb.
const VECTORS: [&str; 2] = [
    include_str!("../../../protocol/testdata/frames_v1.txt"),
    include_str!("../../../protocol/testdata/admin_v1.txt"),
];

/// One whole frame of every kind and verb, by its name.
pub(super) static RECORDED: LazyLock<Vec<(&str, Vec<u8>)>> = LazyLock::new(|| {
    let lines = VECTORS.into_iter().flat_map(str::lines);
    let lines = lines.filter(|line| !line.starts_with('#') && !line.starts_with("A "));
    let unhex = |hex: &str| base16ct::mixed::decode_vec(hex).expect("hexadecimal digits");
    lines.filter_map(|line| line.rsplit_once(' ')).map(|(name, hex)| (name, unhex(hex))).collect()
});

/// Requests that get far only if they fit each other. Half of all are drawn from these.
const RELATED: [&str; 16] = [
    "Publish",
    "Publish",
    "Publish",
    "Publish",
    "Skip",
    "OpenLane",
    "Subscribe",
    "Subscribe",
    "Credit",
    "Begun",
    "Settle",
    "Settle",
    "Pull",
    "SettleReceipt",
    "Peek",
    "Q MetadataSet",
];

/// What the names of the addresses of an attack look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Names {
    Own,
    Longest,
    Wildcards,
    Replies,
    /// Its own for publishing, and their dead letters for all else.
    DeadLetters,
    /// One of another principal.
    Foreign,
}

/// Writes a number over the bytes of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mutation {
    /// Where, modulo the length of the body.
    pub(super) at: usize,
    /// Bytes of the number. 0: it replaces one byte, as a number of any length.
    pub(super) width: usize,
    /// `None`: the number of the repetition.
    pub(super) value: Option<u64>,
}

/// Requests that are repeated, and how they differ from one repetition to the next.
#[derive(Clone, Debug)]
pub struct Attack {
    /// It is part of its names, unless the attack uses what others have left.
    pub(super) number: u64,
    /// Names in [`RECORDED`].
    pub(super) requests: Vec<(&'static str, Option<Mutation>)>,
    /// Whether it first creates its addresses and groups.
    pub(super) prepares: bool,
    pub(super) names: Names,
    /// How many different ones it uses.
    pub(super) addresses: u64,
    pub(super) groups: u64,
    /// Of producers, consumers and pulls.
    pub(super) ids: u64,
    /// 0: messages have none.
    pub(super) keys: u64,
    pub(super) dedup_keys: u64,
    pub(super) order: Order,
    /// Whether addresses have all shards.
    pub(super) is_spread: bool,
    /// Of a message, a reason or metadata, as far as the protocol allows.
    pub(super) bytes: usize,
    /// Items in every list, and every count, as far as the protocol allows.
    pub(super) count: u64,
    /// Distance between the offsets in a list.
    pub(super) stride: u64,
    /// Delay, time to live, lease or wait, and the other times of its addresses.
    pub(super) times: [Option<Duration>; 4],
    pub(super) action: SettleAction,
    pub(super) connections: usize,
    /// The only node for new connections.
    pub(super) node: Option<u64>,
    pub(super) reads: bool,
    pub(super) reconnects: bool,
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize]
}

fn draw_request(rng: &mut Rng) -> (&'static str, Option<Mutation>) {
    let any = RECORDED[rng.below(RECORDED.len() as u64) as usize].0;
    let (name, share) = if rng.chance(500) { (any, 600) } else { (pick(rng, &RELATED), 150) };
    let mutation = Mutation {
        at: rng.below(1 << 16) as usize,
        width: pick(rng, &[0, 0, 1, 2, 4, 8]),
        value: pick(rng, &[None, None, Some(0), Some(u32::MAX.into()), Some(u64::MAX)]),
    };
    (name, rng.chance(share).then_some(mutation))
}

impl Attack {
    pub(super) fn draw(rng: &mut Rng, number: u64) -> Self {
        let lengths =
            [100, 1000, 3_600_000, DELAY_MAX.as_millis() as u64].map(Duration::from_millis);
        let times = [(); 4].map(|()| sometimes(pick(rng, &lengths), rng, 400));
        let (delay, duration) = (times[0], pick(rng, &lengths));
        let several = [1, 1, 1, 1, 1, 1, 1, 3, 3, 100, u64::MAX];
        let others =
            [Names::Longest, Names::Wildcards, Names::Replies, Names::DeadLetters, Names::Foreign];
        Self {
            number: if rng.chance(500) { number } else { 0 },
            requests: (0..rng.between(1, 5)).map(|_| draw_request(rng)).collect(),
            prepares: rng.chance(850),
            names: if rng.chance(600) { Names::Own } else { pick(rng, &others) },
            addresses: pick(rng, &several),
            groups: pick(rng, &several),
            ids: pick(rng, &[1, 100, u64::MAX]),
            keys: pick(rng, &[0, 0, 1, 100, u64::MAX]),
            dedup_keys: pick(rng, &[0, 0, 0, 1, u64::MAX]),
            order: pick(rng, &[Order::Total, Order::Key, Order::None]),
            is_spread: rng.chance(200),
            bytes: pick(rng, &[0, 0, 0, 250, 250, 30_000, 1 << 20]),
            count: pick(rng, &[1, 1, 10, 1000, u64::MAX]),
            stride: pick(rng, &[1, 2]),
            times,
            action: pick(
                rng,
                &[
                    SettleAction::Ack,
                    SettleAction::Nack { delay },
                    SettleAction::Extend { duration },
                    SettleAction::DeadLetter,
                    SettleAction::Release,
                    SettleAction::Defer { delay: duration },
                ],
            ),
            connections: pick(rng, &[1, 1, 3, 12, 48]),
            node: sometimes(rng.below(64), rng, 500),
            reads: rng.chance(500),
            reconnects: rng.chance(100),
        }
    }

    /// Lets it also lease and settle messages at the address of another principal.
    pub(super) fn aim_at_shared_address(&mut self, rng: &mut Rng) {
        let leasing = pick(rng, &[["Subscribe", "Settle"], ["Pull", "SettleReceipt"]]);
        self.requests.extend(leasing.map(|name| (name, None)));
        self.names = Names::Foreign;
        self.reads = true;
    }
}

/// `value`, with a chance of `per_mille`.
fn sometimes<T>(value: T, rng: &mut Rng, per_mille: u64) -> Option<T> {
    rng.chance(per_mille).then_some(value)
}

/// Rules and quotas for the greedy principal. No rule lets it change what belongs to others, and
/// most quotas allow more than a node has.
pub fn draw_rights(seed: u64) -> (Vec<String>, Vec<(Quota, u64)>) {
    let rng = &mut Rng::new(seed, Stream::Verbs);
    let own = ["publish", "consume", "settle", "admin"].map(|verb| format!("{verb}:{PRINCIPAL}"));
    let mut rules = Vec::from_iter(own.into_iter().filter(|_| rng.chance(900)));
    rules.extend(rng.chance(300).then(|| "observe:*".to_owned()));
    let all = [Quota::Addresses, Quota::Groups, Quota::Messages, Quota::Producers];
    let some = Vec::from_iter(all.into_iter().filter(|_| rng.chance(250)));
    (rules, some.into_iter().map(|quota| (quota, pick(rng, &[100, 5000, 50_000]))).collect())
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::frame::FrameKind;

    use super::*;

    #[test]
    fn every_kind_of_frame_can_be_drawn() {
        for kind in FrameKind::ALL {
            assert!(RECORDED.iter().any(|(_, frame)| frame[4] == *kind as u8), "{kind:?}");
        }
        for name in RELATED {
            assert!(RECORDED.iter().any(|(known, _)| *known == name), "{name}");
        }
    }
}
