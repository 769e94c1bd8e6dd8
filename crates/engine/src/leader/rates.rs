//! Rate limits of groups. The leader of the cluster shard hands out permits to the shards that have
//! messages, so the limit holds however the messages are spread. A new leader begins afresh.
//!
//! Source: the generic cell rate algorithm (ITU-T I.371). We differ: a request that is early gets a
//! later time instead of a refusal, so the shards take turns.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{error::Code, time::Instant};

use super::Leader;
use crate::{
    context::Context,
    encoding::{decode, encode},
    messages::peer::GroupKey,
    replica::{Response, set::ShardIndex},
};

/// Unused time that counts for later requests. It makes up for the round trip to the shards.
const TOLERANCE: Duration = Duration::from_millis(100);
/// While shards compete, one grant is this part of the deliveries of a second.
const GRANTS_PER_SECOND: u32 = 100;
/// Pause after a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// For each limited group: the version of its controls, and when its permits so far are paid for.
pub(super) type Rates = BTreeMap<GroupKey, (u64, Instant)>;

impl Leader {
    /// Responds with a number of permits, and the time until they count.
    pub(super) fn permit(&mut self, cx: &Context, key: GroupKey, wanted: u32) -> Response {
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
            self.rates.insert(key.clone(), (known.version, now));
        }
        let (_, paid_at) = self.rates.get_mut(&key).expect("inserted above");
        let (rate, from) = (known.controls.rate_limit, (now - TOLERANCE).max(*paid_at));
        let saved = (now.since(from).as_secs_f64() * f64::from(rate)) as u32;
        let count = wanted.min(saved.max(rate / GRANTS_PER_SECOND).max(1));
        *paid_at = from + Duration::from_secs(count.into()) / rate;
        Response::Found(encode(&(count, from.since(now).as_micros() as u64)))
    }

    /// Passes the response to a request for permits to its shard.
    pub(crate) fn permitted(
        cx: &mut Context,
        shard: ShardIndex,
        key: &GroupKey,
        response: Response,
    ) {
        let grant = match response {
            Response::Found(bytes) => decode::<(u32, u64)>(bytes).ok(),
            _ => None,
        };
        let (count, wait) =
            grant.map_or((0, RETRY_PAUSE), |(count, us)| (count, Duration::from_micros(us)));
        let from = cx.now.monotonic + wait;
        cx.shards.get_mut(shard).permit(key, from, count);
    }
}
