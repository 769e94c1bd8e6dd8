//! Plans for schedules, and for the time for which an address keeps records.

use swarmmq_admin::job::ScheduleRules;
use swarmmq_protocol::{frame::StartAt, limits::CATCH_UP};

use super::*;
use crate::{Options, Plan, PresentSchedule, Syntax, Template, consequences};

/// Address `a` keeps records for an hour, and has the schedule `n` of `till`.
fn cluster(template: Option<Template>) -> State {
    let address = Address::parse("a").unwrap();
    let mut state = State::new(vec![address.clone()], None);
    state.tables = Definitions::parse("addresses.a.order = 'key'", Syntax::Toml).unwrap();
    state.add_kept_records(address.clone(), Duration::from_hours(1));
    let (expression, zone) = ("0 2 * * *".to_owned(), "UTC".to_owned());
    let rules = ScheduleRules { expression, zone, catch_up: CATCH_UP, skips_overlap: false };
    let schedule = PresentSchedule { rules, is_paused: false, sender: "till".into(), template };
    state.add_schedule(address, "n".into(), schedule);
    state
}

fn readable() -> State {
    cluster(Some(Template { body: b"old".into(), ..Template::default() }))
}

fn plan(text: &str, state: &State, prune: bool) -> Result<Plan> {
    let options = Options { prune, keyrings: None, parse_start: |_| Ok(StartAt::Oldest) };
    Plan::new(&Definitions::parse(text, Syntax::Toml)?, state, options)
}

fn with_schedule(lines: &str) -> String {
    format!("addresses.a = {{ keep-records = '60m', schedules.n = {{ {lines} }} }}")
}

fn verbs(steps: &[Step]) -> Vec<String> {
    steps.iter().map(|step| step.words()[..2].join(" ")).collect()
}

#[test]
fn only_a_schedule_that_differs_is_set() {
    let table: [(&str, &[&str]); 6] = [
        ("cron = '0 2 * * *'", &[]),
        ("cron = '0 2 * * *', body = 'old', catch-up = '60m', paused = false", &[]),
        ("cron = '0 2 * * *', paused = true", &["schedule pause"]),
        ("cron = '0 2 * * *', body = ''", &["schedule add"]),
        ("cron = '0 2 * * *', body = 'old', attempts = 2", &["schedule add"]),
        ("cron = '0 3 * * *', paused = true", &["schedule pause", "schedule add"]),
    ];
    for (lines, expected) in table {
        let steps = plan(&with_schedule(lines), &readable(), true).unwrap().steps;
        assert_eq!(verbs(&steps), expected, "{lines}");
    }
}

#[test]
fn a_table_without_a_body_keeps_the_message_and_needs_it_only_for_a_change() {
    let (same, other) = (with_schedule("cron = '0 2 * * *'"), with_schedule("cron = '0 3 * * *'"));

    let steps = plan(&other, &readable(), false).unwrap().steps;

    let [Step::Schedule(_, _, ScheduleAction::Set(change))] = &steps[..] else { panic!() };
    assert_eq!((&change.template.body[..], change.sender.as_deref()), (&b"old"[..], Some("till")));
    assert!(!format!("{steps:?} {}", steps[0]).contains("old"));
    assert_eq!(plan(&same, &cluster(None), false).unwrap().steps, []);
    assert!(format!("{:?}", plan(&other, &cluster(None), false)).contains("cannot read"));
}

#[test]
fn only_pruning_removes_a_schedule_and_that_needs_a_yes() {
    let state = readable();

    let kept = plan("addresses.a = {}", &state, false).unwrap();
    let pruned = plan("addresses.b = {}", &state, true).unwrap().steps;

    assert_eq!(kept.steps[0].to_string(), "swarmmq address set a --keep-records=0s");
    assert_eq!(verbs(&kept.not_in_file), ["schedule rm"]);
    assert_eq!(verbs(&pruned), ["address create", "schedule rm", "address rm"]);
    assert_eq!(consequences(&pruned, &state, false), ["remove 1 address", "remove 1 schedule"]);
}

#[test]
fn an_export_with_any_bytes_is_applied_without_a_change() {
    let mut template = Template {
        key: Some(vec![255]),
        headers: [("h".into(), b"text".into()), ("raw".into(), vec![0, 254])].into(),
        body: b"a\n# swarmmq export: `apply` refuses this file without its line about the end\n"
            .into(),
        ..Template::default()
    };
    template.delivery.ttl = Some(Duration::from_millis(1500));
    template.delivery.job.keep_s = 90;
    template.delivery.job.backoff_max_ms = 7;
    let state = cluster(Some(template));

    for export in [state.clone().into_export(), cluster(None).into_export()] {
        assert_eq!(plan(&export.to_toml(), &state, true).unwrap().steps, []);
        let json = serde_json::to_string(&export).unwrap();
        assert_eq!(Definitions::parse(&json, Syntax::Json).unwrap(), export);
    }
}

#[test]
fn a_mistake_gives_no_plan_and_names_its_cause() {
    let new = |lines: &str| format!("addresses.b.schedules.n = {{ cron = '0 2 * * *'{lines} }}");
    for (text, why) in [
        (new(""), "no body"),
        (new(", key = 'k'"), "part of a message"),
        (new(", body = '', time-zone = 'Mars'"), "Mars"),
        (new(", body = '', priority = 'high'"), "order total"),
        (new(", body = '', ttl = '5'"), "needs a unit"),
        (new(", body = '', attempts = 1001"), "at most 1000"),
        (new(", body.base64 = '!'"), "no base64"),
        (new(", boddy = ''"), "unknown field"),
        ("addresses.b.schedules.n.body = ''".into(), "cron"),
        ("addresses.'b.>'.keep-records = '1h'".into(), "wildcards"),
        ("addresses.'b.>'.schedules.n = {}".into(), "wildcards"),
        ("addresses.'a.dlq'.keep-records = '1h'".into(), "dead letters"),
        ("addresses.a.keep-records = 7".into(), "needs a unit"),
        ("addresses.a.keep-records = '400d'".into(), "366d"),
    ] {
        let error = format!("{:?}", plan(&text, &readable(), false).unwrap_err());
        assert!(error.contains(why), "{text}: {error}");
    }
}
