//! `tune`: replays the recorded routing decisions with other values, and names a better one.
//!
//! A replay knows the measured costs of links, but not what other traffic would have done to them.
//! So it only advises, and prints the experiment that would decide.

use clap::Args;
use serde_json::{Value, json};
use swarmmq_admin::{
    history::{Body, Event, Filter, RouteInputs, time_text},
    settings::Setting,
};
use swarmmq_protocol::{policy::Policy, time::rfc3339};
use swarmmq_server::replay::{Rules, Score, replay};

use crate::support::{
    discover::Target,
    history::{SourceArgs, SpanArgs},
    output::{Outcomes, print, print_line, table},
    routes::recorded_steps,
};

/// Least gain in the mean cost that is worth an experiment: in percent, and in microseconds.
const GAIN_PERCENT_MIN: u64 = 5;
const GAIN_US_MIN: u64 = 200;
/// A difference of fewer changes of paths than this says nothing.
const CHANGES_MIN: u64 = 20;

/// Options of `tune`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TuneArgs {
    #[command(flatten)]
    span: SpanArgs,
    #[command(flatten)]
    source: SourceArgs,
}

/// Runs `tune`.
pub(crate) async fn run(args: &TuneArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let events = recorded_steps(args.span.limit(Filter::of(&[]))?, &args.source, target).await?;
    let steps = || events.iter().filter_map(|event| Some((event.time.wall(), inputs(event)?)));
    let (since, (until, latest)) =
        (steps().min_by_key(|it| it.0), steps().max_by_key(|it| it.0).expect("checked"));
    let (since, until) = (rfc3339(since.expect("checked").0), rfc3339(until));
    let present = rules_of(latest);
    let score = |rules| replay(&events, rules).totals().1;
    let base = score(present);
    let mut others: Vec<(Setting, Score)> =
        candidates(present).map(|(setting, rules)| (setting, score(rules))).collect();
    others.sort_by_key(|(_, score)| (score.broken.as_secs(), score.mean_cost_us(), score.changes));
    let advice = others.iter().find_map(|(setting, score)| Some((setting, gain(&base, score)?)));
    let command = advice.as_ref().map(|(it, _)| format!("swarmmq experiment start {it} --for 1h"));
    if as_json {
        let each = others.iter().map(|(it, score)| json_of(Some(it.to_string()), score));
        print(&json!({
            "since": since, "until": until, "present": json_of(None, &base),
            "others": each.collect::<Value>(), "advice": advice.as_ref().map(|(it, _)| it.to_string()),
            "gain": advice.map(|(_, gain)| gain), "experiment": command,
        }));
        return Ok(0);
    }
    print_line(format!(
        "routing decisions from {since} to {until}, replayed with one other value each"
    ));
    let differing = others.iter().filter(|(_, score)| cells(score) != cells(&base));
    let rows = [("present values".to_owned(), &base)].into_iter();
    let rows = rows.chain(differing.map(|(setting, score)| (setting.to_string(), score)));
    let rows: Vec<_> = rows.map(|(name, score)| [vec![name], cells(score)].concat()).collect();
    table(&["VALUE", "MEAN COST OF A PATH", "CHANGES", "ON BROKEN OR AVOIDED LINKS"], &rows);
    print_line(match advice.zip(command) {
        Some(((setting, gain), command)) => {
            format!("{setting} would have been better: {gain}\nto confirm that: {command}")
        }
        None => {
            format!("the present values are as good as any of the {} that were tried", others.len())
        }
    });
    Ok(0)
}

fn inputs(event: &Event) -> Option<&RouteInputs> {
    if let Body::Costs { inputs } = &event.body { Some(inputs) } else { None }
}

/// The rules of one recorded step.
fn rules_of(step: &RouteInputs) -> Rules {
    Rules {
        policy: Some(if step.is_adaptive { Policy::LeastCost } else { Policy::StaticHash }),
        gain_us: Some(step.damping.gain_us),
        gain_percent: Some(step.damping.gain_percent),
        samples: Some(step.damping.samples),
    }
}

/// Rules that differ from `present` in one setting, because an experiment changes one.
fn candidates(present: Rules) -> impl Iterator<Item = (Setting, Rules)> {
    let policy =
        (Setting::Policy(Policy::LeastCost), Rules { policy: Some(Policy::LeastCost), ..present });
    let gains = [1, 5, 20, 100].map(|ms| {
        let gain = Setting::Gain(std::time::Duration::from_millis(ms));
        (gain, Rules { gain_us: Some(ms * 1_000), ..present })
    });
    let percents = [5, 10, 20, 35, 50]
        .map(|it| (Setting::GainPercent(it), Rules { gain_percent: Some(it), ..present }));
    let samples =
        [1, 3, 6, 15].map(|it| (Setting::Samples(it), Rules { samples: Some(it), ..present }));
    let all = [policy].into_iter().chain(gains).chain(percents).chain(samples);
    all.filter(move |(_, rules)| *rules != present)
}

/// In which way `other` is clearly better than `base`, and not clearly worse in another.
fn gain(base: &Score, other: &Score) -> Option<String> {
    let (before_us, after_us) = (base.mean_cost_us()?, other.mean_cost_us()?);
    let margin_us = (before_us * GAIN_PERCENT_MIN / 100).max(GAIN_US_MIN);
    let [before, after] = [base, other].map(|score| score.broken.as_secs());
    let is_calm = other.changes <= 2 * base.changes + CHANGES_MIN;
    if after > before {
        None
    } else if after * 2 < before && before >= 10 {
        Some(format!("paths spend {after} s instead of {before} s on broken or avoided links"))
    } else if after_us + margin_us <= before_us && is_calm {
        let (after, before) = (time_text(after_us), time_text(before_us));
        Some(format!("a path costs {after} instead of {before}"))
    } else if after_us < before_us + margin_us && other.changes * 2 + CHANGES_MIN <= base.changes {
        Some(format!(
            "{} changes of paths instead of {}, at a similar cost",
            other.changes, base.changes
        ))
    } else {
        None
    }
}

fn cells(score: &Score) -> Vec<String> {
    let cost = score.mean_cost_us().map_or_else(|| "-".to_owned(), time_text);
    vec![cost, score.changes.to_string(), format!("{:.1} s", score.broken.as_secs_f64())]
}

fn json_of(setting: Option<String>, score: &Score) -> Value {
    json!({
        "setting": setting, "mean_cost_ms": score.mean_cost_us().map(|us| us as f64 / 1e3),
        "changes": score.changes, "broken_seconds": score.broken.as_secs_f64(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn score(cost_us: u128, changes: u64, broken_s: u64) -> Score {
        let (working, broken) = (Duration::from_secs(1), Duration::from_secs(broken_s));
        Score { changes, working, cost_sum: cost_us * 1_000_000, broken, ..Score::default() }
    }

    #[test]
    fn only_a_clear_gain_without_a_clear_loss_is_advised() {
        let base = score(10_000, 100, 20);
        let advice = |other| gain(&base, &other).unwrap_or_default();
        assert_eq!(advice(score(9_000, 150, 20)), "a path costs 9.00 ms instead of 10 ms");
        assert!(advice(score(10_100, 30, 20)).starts_with("30 changes of paths instead of 100"));
        assert!(advice(score(12_000, 110, 2)).starts_with("paths spend 2 s instead of 20 s"));
        for other in
            [score(9_700, 90, 20), score(5_000, 900, 20), score(11_000, 0, 20), score(1, 0, 21)]
        {
            assert_eq!(advice(other), "");
        }
    }
}
