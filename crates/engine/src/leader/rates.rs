//! Rate limits of groups. The leader of the cluster shard hands out permits to the shards that have
//! messages, so the limit holds however the messages are spread. A new leader begins afresh.
//!
//! Source: the generic cell rate algorithm (ITU-T I.371). We differ: a request that is early gets a
//! later time instead of a refusal. If that is far away, the shard waits, and ranks by its waiting
//! time multiplied by a weight (L. Kleinrock, "A delay dependent queue discipline", 1964).

use std::{collections::BTreeMap, time::Duration};

use swarmmq_codec::Field;
use swarmmq_protocol::{delivery::Priority, error::Code, id::ShardId, time::Instant};

use super::Leader;
use crate::{
    context::Context,
    messages::peer::GroupKey,
    queues::line::PATTERN,
    replica::{Response, delivery::Demand, set::ShardIndex},
};

/// Unused time that counts for later requests. It makes up for the round trip to the shards.
const TOLERANCE: Duration = Duration::from_millis(100);
/// While shards compete, one grant is this part of the deliveries of a second.
const GRANTS_PER_SECOND: u32 = 100;
/// Pause after a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Permits are granted at most this long before they count. They are lost if their messages are
/// deleted meanwhile, and an urgent message cannot overtake them.
const HORIZON: Duration = Duration::from_millis(500);
/// Least time between the requests of a waiting shard.
const REPEAT_PAUSE: Duration = Duration::from_millis(100);
/// A shard whose request is overdue by this time has nothing to deliver any more.
const OVERDUE: Duration = Duration::from_secs(1);

/// For each limited group: the version of its controls, and its permits.
pub(super) type Rates = BTreeMap<GroupKey, (u64, Limiter)>;

#[derive(Debug)]
pub(super) struct Limiter {
    per_second: u32,
    /// When the permits so far are paid for.
    paid_at: Instant,
    waiters: BTreeMap<ShardId, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    since: Instant,
    weight: u32,
    repeats_at: Instant,
}

impl Limiter {
    fn new(now: Instant, per_second: u32) -> Self {
        Self { per_second, paid_at: now, waiters: BTreeMap::new() }
    }

    /// See [`Leader::permit`]. Cost: O(waiting shards).
    fn request(&mut self, now: Instant, shard: ShardId, demand: Demand) -> (u32, Duration) {
        let since = self.waiters.remove(&shard).map_or(now, |it| it.since);
        self.waiters.retain(|_, it| now.since(it.repeats_at) < OVERDUE);
        let (rate, from) = (self.per_second, (now - TOLERANCE).max(self.paid_at));
        let (grant, weight) = ((rate / GRANTS_PER_SECOND).max(1), weight(demand.priority));
        let time_of = |count: u32| Duration::from_secs(count.into()) / rate;
        let is_ahead = |it: &&Waiter| now.since(it.since) * it.weight > now.since(since) * weight;
        let ahead = self.waiters.values().filter(is_ahead).count() as u32;
        if from + time_of(grant) * ahead > now + HORIZON {
            let pause = from.since(now + HORIZON).max(REPEAT_PAUSE);
            self.waiters.insert(shard, Waiter { since, weight, repeats_at: now + pause });
            return (0, pause);
        }
        let saved = (now.since(from).as_secs_f64() * f64::from(rate)) as u32;
        let count = demand.count.min(saved.max(grant));
        self.paid_at = from + time_of(count);
        (count, from.since(now))
    }
}

/// A shard that has just been served must soon outrank many others. So the weights are the squares
/// of those within a shard.
fn weight(priority: Priority) -> u32 {
    (PATTERN.iter().filter(|it| **it == priority).count() as u32).pow(2)
}

impl Leader {
    /// Responds with a number of permits, and the time until they count. Without any, it is the
    /// time until the shard has to repeat its request.
    pub(super) fn permit(
        &mut self,
        cx: &Context,
        key: GroupKey,
        shard: ShardId,
        demand: Demand,
    ) -> Response {
        let (cluster, now) = (cx.shards.cluster_shard(), cx.now.monotonic);
        if !cluster.is_serving() {
            return Response::Refused(Code::NotLeader);
        }
        let catalog = &cluster.state().catalog;
        let known = catalog.group(&key.0, &key.1).map(|group| group.controls);
        let Some(known) = known.filter(|it| it.controls.rate_limit > 0) else {
            return Response::Refused(Code::NoSuchGroup);
        };
        if self.rates.get(&key).is_none_or(|(version, _)| *version != known.version) {
            self.rates.retain(|(address, group), _| catalog.group(address, group).is_some());
            let limiter = Limiter::new(now, known.controls.rate_limit);
            self.rates.insert(key.clone(), (known.version, limiter));
        }
        let (_, limiter) = self.rates.get_mut(&key).expect("inserted above");
        let (count, wait) = limiter.request(now, shard, demand);
        Response::Found(Field::to_bytes(&(count, wait.as_micros() as u64)))
    }

    /// Passes the response to a request for permits to its shard.
    pub(crate) fn permitted(
        cx: &mut Context,
        shard: ShardIndex,
        key: &GroupKey,
        response: Response,
    ) {
        let grant = match response {
            Response::Found(bytes) => <(u32, u64)>::from_bytes(bytes).ok(),
            _ => None,
        };
        let (count, wait) =
            grant.map_or((0, RETRY_PAUSE), |(count, us)| (count, Duration::from_micros(us)));
        let from = cx.now.monotonic + wait;
        cx.shards.get_mut(shard).permit(key, from, count);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Second and shard of the deliveries of 16 shards in 200 s. Shard N is `N * step_ms` away.
    fn deliveries(
        (rate, step_ms): (u32, u64),
        waiting: impl Fn(u64, u32) -> Option<Priority>,
    ) -> Vec<(u64, u32)> {
        let (mut limiter, mut all) = (Limiter::new(Instant(0), rate), Vec::new());
        let mut due = BTreeSet::from_iter((0..16).map(|shard| (Instant(0), shard, 0)));
        while let Some((now, shard, count)) = due.pop_first() {
            let second = now.since(Instant(0)).as_secs();
            let Some(priority) = waiting(second, shard).filter(|_| second < 200) else { continue };
            all.extend((0..count).map(|_| (second, shard)));
            let (count, wait) =
                limiter.request(now, ShardId(shard), Demand { count: 4096, priority });
            due.insert((
                now + wait + Duration::from_millis(u64::from(shard) * step_ms),
                shard,
                count,
            ));
        }
        all
    }

    #[test]
    fn near_and_far_shards_use_the_whole_rate_and_none_starves() {
        for rate in [1, 3, 10, 25, 60, 1000] {
            for step_ms in [0, 1, 20] {
                let all = deliveries((rate, step_ms), |_, it| Some(Priority::ALL[it as usize % 2]));
                assert!(all.len().abs_diff(200 * rate as usize) <= 2 * rate as usize, "{rate}");
                assert!((0..16).all(|shard| all.iter().any(|it| it.0 >= 100 && it.1 == shard)));
            }
        }
    }

    #[test]
    fn emptied_shards_leave_the_rate_to_the_others() {
        let waiting = |second, shard| (second < 20 || shard == 3).then_some(Priority::Normal);
        let all = deliveries((1, 1), waiting);
        assert!(all.iter().filter(|it| (20..30).contains(&it.0)).count() >= 8);
    }

    #[test]
    fn an_urgent_message_does_not_wait_for_every_other_shard() {
        for urgent in 0..16 {
            let waiting = |second, shard| {
                Some(if second >= 40 && shard == urgent {
                    Priority::High
                } else {
                    Priority::Normal
                })
            };
            let all = deliveries((1, 1), waiting);
            assert!(all.iter().any(|it| (40..44).contains(&it.0) && it.1 == urgent));
        }
    }
}
