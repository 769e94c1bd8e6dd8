//! Counts what the wall clocks would let expire, and accepts them for an operator (promise P9).
//!
//! Both begin with a survey of the clocks, because the usual readings are up to 5 s old. An
//! acceptance then counts again, and is refused unless the operator has confirmed as much.

use std::time::Duration;

use swarmmq_admin::request::ClockCount;
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_protocol::time::WallTime;
use swarmmq_queues::clock::Acceptance;

use super::goal::Goal;
use crate::{clocks::CLOCK_DRIFT_MAX, context::Context};

/// A count includes what ends within this time, in which an operator reads and confirms it.
const CONFIRMATION_TIME: Duration = Duration::from_secs(60);

const DISPUTED: &str = "the clocks of the nodes differ and no majority agrees, so they are not accepted as they are now; correct the clocks that `swarmmq status` names, and start any node that is down";
const CHANGED: &str = "the clocks or the cluster's time have changed since the count\nnext: `swarmmq clock accept --dry-run` shows what is in doubt now";
const MORE: &str =
    "more messages can end by now than were counted\nnext: run `swarmmq clock accept` again";

/// The goal of a check, or of the acceptance of what one has `confirmed`. `Err`: why it is refused.
pub(super) fn goal(cx: &Context, confirmed: Option<ClockCount>) -> Result<Goal, &'static str> {
    let earlier = cx.shards.catalog().clock_accepted;
    let earlier = earlier.filter(|it| it.basis.decisions < cx.doubt.basis.decisions);
    if let Some((repeated, _)) =
        earlier.zip(confirmed).filter(|(a, b)| a.basis.decisions == b.decisions)
    {
        return Ok(Goal::Catalog(CatalogEvent::ClockAccepted(repeated)));
    }
    let (wall, present) = wall_clocks(cx)?;
    // A step back keeps all ages, but it ends the doubt about a downtime too.
    let until = wall.max(cx.now.wall);
    Ok(match confirmed {
        None => {
            Goal::CountAged { until: until.plus(CONFIRMATION_TIME), of: present, accepts: false }
        }
        Some(of) => acceptance(cx, of).map(|_| Goal::CountAged { until, of, accepts: true })?,
    })
}

/// The goal that follows when an acceptance has counted `messages`.
pub(super) fn after_count(
    cx: &Context,
    confirmed: ClockCount,
    messages: u64,
) -> Result<Goal, &'static str> {
    let accepted = CatalogEvent::ClockAccepted(acceptance(cx, confirmed)?);
    if messages > confirmed.messages_max { Err(MORE) } else { Ok(Goal::Catalog(accepted)) }
}

/// Whether `goal` is an acceptance whose effect no log has yet. A start of all nodes would resume
/// with the doubt, to which the acceptance no longer applies. The response to a step cannot wait,
/// because that closes the connection.
pub(super) fn is_unlogged(cx: &Context, goal: &Goal) -> bool {
    let Goal::Catalog(CatalogEvent::ClockAccepted(accepted)) = goal else { return false };
    let logged = cx.shards.cluster_shard().data().doubt.basis.decisions;
    Duration::from_millis(accepted.step_ms.unsigned_abs()) <= CLOCK_DRIFT_MAX
        && logged <= accepted.basis.decisions
        && (cx.doubt.is_open() || cx.doubt.basis.decisions > logged)
}

/// What the clocks of a majority show, and the doubt about that, without any messages.
///
/// One clock among those that differ is not what an operator means by "the clocks".
fn wall_clocks(cx: &Context) -> Result<(WallTime, ClockCount), &'static str> {
    let (wall, at) = (cx.wall_clocks.ok_or(DISPUTED)?, cx.now.wall);
    let ahead_ms = wall.0.wrapping_sub(cx.doubt.deletion_time(at).0).cast_signed();
    Ok((wall, ClockCount { decisions: cx.doubt.basis.decisions, ahead_ms, at, messages_max: 0 }))
}

/// Accepts the clocks, if the doubt about them is still the `confirmed` one.
fn acceptance(cx: &Context, confirmed: ClockCount) -> Result<Acceptance, &'static str> {
    let (wall, present) = wall_clocks(cx)?;
    let change = Duration::from_millis(present.ahead_ms.abs_diff(confirmed.ahead_ms));
    if present.decisions != confirmed.decisions || change > CLOCK_DRIFT_MAX {
        return Err(CHANGED);
    }
    let step_ms = wall.0.wrapping_sub(cx.now.wall.0).cast_signed();
    Ok(Acceptance { basis: cx.doubt.basis, step_ms })
}
