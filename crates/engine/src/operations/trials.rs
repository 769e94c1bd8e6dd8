//! Turns an operator's requests about trials into events, or refuses them with the reason.

use swarmmq_admin::{
    settings::Setting,
    trial::{Trial, TrialEnd, TrialPlan, Verdict},
};
use swarmmq_catalog::trials::TrialEvent;
use swarmmq_protocol::{error::Code, id::NodeId};

use crate::{context::Context, trials::finding};

type Refusal = (Code, String);

fn runs(trial: &Trial) -> Refusal {
    let TrialPlan { name, value, window_ms, .. } = &trial.plan;
    let next = match window_ms {
        Some(_) => "`swarmmq experiment status`, or `swarmmq experiment stop`",
        None => "`swarmmq settings confirm` keeps its value, `swarmmq settings undo` takes it back",
    };
    let (kind, number) = (trial.plan.kind(), trial.number);
    (Code::Exists, format!("{kind} {number} of {name}={value} is still running\nnext: {next}"))
}

/// Whether `setting` fits the others, whichever way a running trial ends.
pub(super) fn check_fit(cx: &Context, setting: &Setting) -> Result<(), Refusal> {
    let catalog = cx.shards.catalog();
    let trial = catalog.running_trial();
    if let Some(trial) = trial.filter(|trial| trial.plan.name == setting.name()) {
        return Err(runs(trial));
    }
    let settings = catalog.settings().with(setting.clone());
    let tried = trial.filter(|trial| !trial.plan.is_drill).and_then(Trial::setting);
    let mut all = [settings.clone()].into_iter().chain(tried.map(|tried| settings.with(tried)));
    all.try_for_each(|settings| settings.check()).map_err(|why| {
        (Code::Limit, format!("{why}\nnext: choose another value, or change the other one first"))
    })
}

/// Checks a plan against the cluster, and returns its setting.
pub(super) fn check_start(cx: &Context, plan: &TrialPlan) -> Result<Setting, Refusal> {
    let catalog = cx.shards.catalog();
    let setting = plan.check().map_err(|why| (Code::Malformed, why))?;
    match catalog.running_trial() {
        Some(trial) => Err(runs(trial)),
        None if plan.is_drill => Ok(setting),
        None => check_fit(cx, &setting).map(|()| setting),
    }
}

/// The members in the order in which they get a value. The busiest one is first, because harm shows
/// there. The leader of the cluster shard is last, because it has to end the trial.
pub(super) fn order_of_nodes(cx: &Context) -> Vec<NodeId> {
    let load = |node: NodeId| {
        let led = cx.shards.data().filter(|shard| cx.leaders.is(*shard, node));
        led.map(|shard| cx.loads.of(cx.shards[shard].id()).cost()).fold(0, u64::saturating_add)
    };
    let is_away = |node: NodeId| node != cx.me() && !cx.reach.reaches(node);
    let members = &cx.shards.catalog().members.nodes;
    let mut nodes: Vec<NodeId> = members.keys().copied().collect();
    nodes.sort_by_cached_key(|node| {
        (is_away(*node), cx.leaders.is(cx.shards.cluster(), *node), std::cmp::Reverse(load(*node)))
    });
    nodes
}

/// The event that ends trial `number` now.
pub(super) fn end(cx: &Context, number: u64, is_kept: bool) -> Result<TrialEvent, Refusal> {
    let refusal = |why: String| (Code::Exists, format!("{why}\nnext: `swarmmq settings status`"));
    let catalog = cx.shards.catalog();
    let trial = catalog.trial.as_ref().filter(|trial| trial.number == number);
    let trial = trial.ok_or_else(|| refusal(format!("trial {number} is not the latest one")))?;
    let name = format!("{} {number}", trial.plan.kind());
    let has_changed = trial.setting().is_some_and(|it| !catalog.settings().all().contains(&it));
    let finding = finding(cx, trial);
    match &trial.end {
        Some(end) if end.is_kept != is_kept => {
            let outcome = if end.is_kept { "kept" } else { "taken back" };
            return Err(refusal(format!("{name} has ended, and its value was {outcome}")));
        }
        Some(_) if is_kept && has_changed => {
            return Err(refusal(format!("{name} has ended, and its setting has changed since")));
        }
        None if is_kept && trial.plan.is_drill => {
            return Err(refusal(format!("{name} is a drill, whose value cannot be kept")));
        }
        None if is_kept && trial.left(cx.now.wall).is_zero() => {
            return Err(refusal(format!("{name} has passed its deadline")));
        }
        None if is_kept && finding.verdict == Verdict::Harmful => {
            return Err(refusal(format!("{name} is harmful: {}", finding.figures)));
        }
        _ => {}
    }
    let end = TrialEnd { is_kept, is_by_operator: true, finding };
    Ok(TrialEvent::Ended { number, name: trial.plan.name.clone(), end })
}
