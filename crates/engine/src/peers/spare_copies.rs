//! Gathers the small appends for followers that a commit does not need, so that they sync many at
//! once. Reasons: docs/decisions/0044-quiet-path.md.

use std::{cmp::Reverse, time::Duration};

use swarmmq_protocol::{id::ShardId, time::Instant};
use swarmmq_replica::wire::consensus::Message;

use crate::context::Context;

/// Longest wait of an append whose entries are committed. After a longer pause the follower would
/// sync its watermark in between.
const COMMITTED_WAIT: Duration = Duration::from_millis(8);
/// Longest wait of any other. The faster followers are late then, and this one may be needed.
const UNCOMMITTED_WAIT: Duration = Duration::from_millis(2);
/// After a longer pause between two appends, the second has nothing to wait for.
const PAUSE_MAX: Duration = Duration::from_millis(4);
/// More appends or bytes leave at once. Consensus allows twice as many in flight.
const APPENDS_MAX: usize = 16;
const BYTES_MAX: usize = 32 << 10;

/// The consensus messages that wait for one node.
#[derive(Debug, Default)]
pub(super) struct SpareCopies {
    /// Since when each does.
    since: Vec<Instant>,
    /// When the latest ones left.
    sent_at: Instant,
}

impl SpareCopies {
    /// Until when `messages` can wait; they are those of the last call, and new ones. `None`: the
    /// caller sends all now.
    pub(super) fn wait_until(
        &mut self,
        cx: &Context,
        messages: &[(ShardId, Message)],
    ) -> Option<Instant> {
        let now = cx.now.monotonic;
        self.since.resize(messages.len(), now);
        let is_worthwhile = self.since[0].since(self.sent_at) <= PAUSE_MAX
            && messages.len() <= APPENDS_MAX
            && messages.iter().map(|(_, it)| it.encoded_bytes()).sum::<usize>() <= BYTES_MAX
            && !cx.is_draining;
        let ends = messages.iter().zip(&self.since).map(|(it, since)| *since + patience(cx, it));
        let until = is_worthwhile.then(|| ends.min()).flatten().filter(|until| *until > now);
        if until.is_none() {
            self.since.clear();
            self.sent_at = now;
        }
        until
    }
}

/// How long one message can wait.
fn patience(cx: &Context, (shard, message): &(ShardId, Message)) -> Duration {
    let (Ok(index), Some(last)) = (cx.shards.find_data(*shard), message.entries.last()) else {
        return Duration::ZERO;
    };
    let consensus = cx.shards[index].group.consensus();
    let matched = |replica: u64| consensus.progress(replica).map_or(0, |it| it.matched);
    // A new leader has yet to learn that its followers are in sync.
    if !consensus.is_leader() || consensus.is_transferring() || matched(message.to) == 0 {
        return Duration::ZERO;
    }
    if last.index <= consensus.committed() {
        return COMMITTED_WAIT;
    }
    // A follower that has confirmed less than another is slower, or has waited here.
    let rank = |replica: u64| (matched(replica), Reverse(replica));
    let voters = &consensus.membership().voters;
    let is_ahead = |voter: &&u64| **voter != message.from && rank(**voter) > rank(message.to);
    let is_spare = voters.iter().filter(is_ahead).count() >= voters.len() / 2;
    if is_spare { UNCOMMITTED_WAIT } else { Duration::ZERO }
}
