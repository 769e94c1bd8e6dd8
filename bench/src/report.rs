//! Turns results into tables and plots for a page, and into a verdict on the targets for standard
//! output. Every value is computed from the file of results.

use std::{fmt::Write as _, fs, path::Path};

use swarmmq_measure::chart::{self, Group, Scale};

use crate::{
    failure::{During, Failure, Outcome},
    measure::Spread,
    plan::{Load, bytes, thousands},
    results::{Figures, Machine, Results, Traffic},
    targets::{self, figure},
};

/// CPUs used by other programs above which a run counts as disturbed. On a quiet machine it
/// is a few hundredths.
const OTHERS_CORES_MAX: f64 = 0.25;
/// Number of copies of each message that a cluster writes.
const COPIES: f64 = 3.0;

/// Parts of a page by the names of their markers.
fn parts(results: &Results) -> Vec<(&'static str, String)> {
    vec![
        ("machine", machine(results)),
        ("rows", rows(results)),
        ("saturation", loads(results, |load| matches!(load, Load::Saturation { .. }))),
        ("rates", loads(results, |load| matches!(load, Load::Rate { .. }))),
        ("failover", failover(results)),
        ("idle", idle(results)),
    ]
}

/// All parts and the verdict, for standard output.
pub(crate) fn page(results: &Results) -> String {
    let sections = parts(results).into_iter().chain([("verdict", verdict(results))]);
    sections.map(|(name, text)| format!("## {name}\n\n{text}\n")).collect()
}

/// Replaces the parts between the markers of a page, and writes the plots into the directory with
/// its name.
pub(crate) fn write_into(page: &Path, results: &Results) -> Outcome<()> {
    let mut text = fs::read_to_string(page).during(page.display())?;
    let folder = page.with_extension("");
    let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    fs::create_dir_all(&folder).during(folder.display())?;
    let mut pictures = String::new();
    for (file, title, svg) in plots(results) {
        let path = folder.join(file);
        if svg.is_empty() {
            continue;
        }
        fs::write(&path, svg).during(path.display())?;
        put(&mut pictures, format_args!("![{title}]({name}/{file})\n"));
    }
    for (marker, part) in parts(results).into_iter().chain([("plots", pictures)]) {
        text = replace(&text, marker, &part)?;
    }
    fs::write(page, text).during(page.display())
}

/// Replaces the short table between the markers of a README.
pub(crate) fn write_summary(page: &Path, results: &Results) -> Outcome<()> {
    let median = |row, load, of: fn(&Traffic) -> f64| {
        results.traffic(row, load, of).map_or("-".to_owned(), |spread| figure(spread.median))
    };
    let (size, per_s) = (1024, 1000);
    let line = |(name, row, same_failover): (&str, &'static str, &'static str)| {
        vec![
            name.to_owned(),
            median(row, Load::Saturation { size }, |it| it.per_s),
            median(row, Load::Rate { size, per_s }, |it| it.delivery_ms.p99),
            median(same_failover, Load::Failover { size, per_s }, |it| it.publish_gap_ms),
        ]
    };
    let lines = [
        ("**SwarmMQ**: TLS, synced", "swarmmq", "swarmmq"),
        ("NATS JetStream: TLS, synced", "nats-tls-synced", ""),
        ("RabbitMQ: TLS, synced", "rabbitmq-tls", ""),
        ("NATS JetStream by default: plain text, not synced", "nats", "nats"),
        ("RabbitMQ by default: plain text, synced", "rabbitmq", "rabbitmq"),
    ];
    let head = [
        "",
        "messages/s",
        "p99 at 1,000 messages/s, ms",
        "pause after `kill -9` of the leader, ms",
    ];
    let text = fs::read_to_string(page).during(page.display())?;
    fs::write(page, replace(&text, "speed", &table(&head, lines.map(line)))?).during(page.display())
}

/// Replaces the content between the markers of `text` with `part`.
pub(crate) fn replace(text: &str, marker: &str, part: &str) -> Outcome<String> {
    let (begin, end) =
        (format!("<!-- {marker}: computed -->\n"), format!("<!-- {marker}: end -->"));
    let missing = || {
        Failure::broken(format!(
            "the page lacks the markers of {marker:?}: {} ... {end}",
            begin.trim_end()
        ))
    };
    let (before, rest) = text.split_once(&begin).ok_or_else(missing)?;
    let (_, after) = rest.split_once(&end).ok_or_else(missing)?;
    Ok(format!("{before}{begin}\n{}\n\n{end}{after}", part.trim()))
}

fn put(text: &mut String, line: std::fmt::Arguments<'_>) {
    writeln!(text, "{line}").expect("writing to a string cannot fail");
}

/// Formats a table.
pub(crate) fn table(head: &[&str], lines: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut text = String::new();
    put(&mut text, format_args!("| {} |", head.join(" | ")));
    put(&mut text, format_args!("|{}", " --- |".repeat(head.len())));
    for line in lines {
        put(&mut text, format_args!("| {} |", line.join(" | ")));
    }
    text
}

/// Formats the median, with minimum and maximum if there are several values.
pub(crate) fn cell(spread: Option<Spread>) -> String {
    match spread {
        None => "-".into(),
        Some(Spread { median, min, max }) if min == max => figure(median),
        Some(Spread { median, min, max }) => {
            format!("{} [{} to {}]", figure(median), figure(min), figure(max))
        }
    }
}

/// Describes date, machine and number of repetitions.
pub(crate) fn measured_on(machine: &Machine) -> String {
    format!(
        "{}: {} CPUs ({}), {} GiB, Linux {}.\n{} alternating repetitions, {} s of warm-up, {} s measured.\n\n",
        machine.date,
        machine.processors,
        machine.model,
        machine.memory_gib,
        machine.kernel,
        machine.repetitions,
        machine.warm_up_s,
        machine.window_s
    )
}

fn machine(results: &Results) -> String {
    let limits = &results.limits;
    let of =
        |figure: fn(&crate::results::Limits) -> f64| cell(Spread::of(limits.iter().map(figure)));
    let mut text = disturbed(results);
    text += &measured_on(&results.machine);
    text += &table(
        &["limit of the machine", "measured"],
        [
            vec![
                "sequential disk writes, `fdatasync` after every 16 MiB, MB/s".into(),
                of(|l| l.disk_mb_per_s),
            ],
            vec!["loopback round trip of 1 KiB, p50, us".into(), of(|l| l.round_trip_us)],
            vec!["the same, p99, us".into(), of(|l| l.round_trip_p99_us)],
            vec![
                "loopback in one direction, writes of 64 KiB, MB/s".into(),
                of(|l| l.loopback_mb_per_s),
            ],
        ],
    );
    text
}

/// A warning if other programs used the machine.
fn disturbed(results: &Results) -> String {
    let others = || results.runs.iter().map(|run| run.figures.other_cores);
    let count = others().filter(|cores| *cores > OTHERS_CORES_MAX).count();
    if count == 0 {
        return String::new();
    }
    format!(
        "**The machine was not quiet:** in {count} of {} runs other programs used\nmore than {OTHERS_CORES_MAX} CPUs, at most {:.2}.\n\n",
        results.runs.len(),
        others().fold(0.0, f64::max)
    )
}

fn rows(results: &Results) -> String {
    let described =
        results.rows().into_iter().filter_map(|row| Some((row, results.peers.get(row)?)));
    let mut lines: Vec<Vec<String>> = described
        .map(|(row, peer)| {
            vec![
                format!("`{row}`"),
                peer.version.clone(),
                peer.setup.clone(),
                peer.durability.clone(),
            ]
        })
        .collect();
    lines.extend(results.skipped.iter().map(|(row, why)| {
        vec![format!("`{row}`"), "**not measured**".into(), why.clone(), "-".into()]
    }));
    table(&["row", "version", "setup", "guarantee of a confirmation"], lines)
}

fn verdict(results: &Results) -> String {
    let lines = targets::check(results).into_iter().map(|checked| {
        vec![
            checked.what,
            format!("`{}`", checked.row),
            checked.measured,
            checked.must_be,
            checked.verdict.name().into(),
        ]
    });
    table(&["target", "row", "measured", "must be", "verdict"], lines)
}

const HEAD: [&str; 9] = [
    "row",
    "n",
    "msg/s",
    "delivery p50, ms",
    "p99",
    "nodes, us/msg",
    "clients, us/msg",
    "largest node, MiB",
    "lost / duplicated / out of order / undelivered",
];

fn loads(results: &Results, wanted: impl Fn(Load) -> bool) -> String {
    let mut text = String::new();
    for load in results.loads().into_iter().filter(|load| wanted(*load)) {
        let mut name = load.name();
        name[..1].make_ascii_uppercase();
        put(&mut text, format_args!("**{name}**\n"));
        let mut lines: Vec<Vec<String>> =
            results.rows().into_iter().filter_map(|row| line(results, row, load)).collect();
        lines.extend(limits_as_lines(results, load));
        text += &table(&HEAD, lines);
        text.push('\n');
    }
    text
}

fn line(results: &Results, row: &str, load: Load) -> Option<Vec<String>> {
    let count = results.runs_of(row, load).count();
    if count == 0 {
        return None;
    }
    let traffic = |of: fn(&Traffic) -> f64| results.traffic(row, load, of);
    let median = |spread: Option<Spread>| spread.map_or("-".to_owned(), |it| figure(it.median));
    Some(vec![
        format!("`{row}`"),
        count.to_string(),
        cell(traffic(|t| t.per_s)),
        median(traffic(|t| t.delivery_ms.p50)),
        cell(traffic(|t| t.delivery_ms.p99)),
        median(traffic(|t| t.server_us_per_message)),
        median(traffic(|t| t.client_us_per_message)),
        median(results.spread(row, load, |f| f.peak_mib.iter().copied().reduce(f64::max))),
        wrong(results, row, load),
    ])
}

/// Sums over all runs, because a single error matters.
fn wrong(results: &Results, row: &str, load: Load) -> String {
    let all: Vec<&Traffic> =
        results.runs_of(row, load).filter_map(|figures| figures.traffic.as_ref()).collect();
    let sum = |of: fn(&Traffic) -> u64| thousands(all.iter().map(|traffic| of(traffic)).sum());
    let in_order = all.iter().all(|traffic| traffic.out_of_order.is_some());
    let out_of_order =
        if in_order { sum(|t| t.out_of_order.unwrap_or(0)) } else { "not promised".into() };
    [sum(|t| t.lost), sum(|t| t.duplicated), out_of_order, sum(|t| t.undelivered)].join(" / ")
}

/// Limits of the machine as rows of a table of saturation.
fn limits_as_lines(results: &Results, load: Load) -> Vec<Vec<String>> {
    if !matches!(load, Load::Saturation { .. }) {
        return Vec::new();
    }
    let size = f64::from(load.size().max(1));
    let line = |name: &str, per_s: Option<Spread>| {
        let mut line = vec!["-".to_owned(); HEAD.len()];
        line[0] = format!("*limit: {name}*");
        line[2] = cell(per_s);
        line
    };
    let disk = results.limits.iter().map(|limit| limit.disk_mb_per_s * 1e6 / COPIES / size);
    let loopback = results.limits.iter().map(|limit| limit.loopback_mb_per_s * 1e6 / size);
    vec![
        line("the disk, three copies", Spread::of(disk)),
        line("loopback, one direction", Spread::of(loopback)),
    ]
}

fn failover(results: &Results) -> String {
    let mut text = String::new();
    for load in results.loads() {
        let Load::Failover { size, per_s } = load else { continue };
        put(
            &mut text,
            format_args!(
                "`kill -9` of the leader at {} msg/s of {}:\n",
                thousands(per_s.into()),
                bytes(size)
            ),
        );
        let lines = results.rows().into_iter().filter_map(|row| {
            let kills = results.runs_of(row, load).count();
            let traffic = |of: fn(&Traffic) -> f64| cell(results.traffic(row, load, of));
            let confirmed: u64 = results
                .runs_of(row, load)
                .filter_map(|figures| Some(figures.traffic.as_ref()?.confirmed))
                .sum();
            (kills > 0).then(|| {
                vec![
                    format!("`{row}`"),
                    kills.to_string(),
                    traffic(|t| t.publish_gap_ms),
                    traffic(|t| t.delivery_gap_ms),
                    thousands(confirmed),
                    traffic(|t| t.retried as f64),
                    wrong(results, row, load),
                ]
            })
        });
        text += &table(
            &[
                "row",
                "kills",
                "longest time without a confirmation, ms",
                "longest time without a delivery, ms",
                "confirmed",
                "retries by the benchmark, per kill",
                "lost / duplicated / out of order / undelivered",
            ],
            lines.collect::<Vec<_>>(),
        );
    }
    text
}

fn idle(results: &Results) -> String {
    let lines = results.rows().into_iter().filter_map(|row| {
        let figures = |of: fn(&Figures) -> Option<f64>| results.spread(row, Load::Idle, of);
        figures(|f| Some(f.server_cores))?;
        Some(vec![
            format!("`{row}`"),
            figures(|f| Some(f64::from(f.nodes)))
                .map_or_else(String::new, |nodes| format!("{:.0}", nodes.median)),
            cell(figures(|f| Some(f.server_cores * 100.0))),
            cell(figures(|f| f.resident_mib.iter().copied().reduce(f64::max))),
        ])
    });
    table(
        &["row", "nodes", "all nodes, % of a CPU", "largest node, MiB"],
        lines.collect::<Vec<_>>(),
    )
}

/// File names, titles and content of the plots.
fn plots(results: &Results) -> Vec<(&'static str, &'static str, String)> {
    type Of = fn(&Traffic) -> f64;
    type Wanted = fn(Load) -> bool;
    let draw = |title: &str, wanted: Wanted, of: Of, scale: Scale| {
        let rows = results.rows();
        let group = |load: Load| Group {
            name: load.name(),
            bars: rows
                .iter()
                .enumerate()
                .filter_map(|(place, row)| {
                    Some(results.traffic(row, load, of)?.bar((*row).to_owned(), place))
                })
                .collect(),
        };
        let groups: Vec<Group> =
            results.loads().into_iter().filter(|load| wanted(*load)).map(group).collect();
        chart::draw(title, &groups, scale)
    };
    let saturation: Wanted = |load| matches!(load, Load::Saturation { .. });
    let rates: Wanted = |load| matches!(load, Load::Rate { .. });
    let failover: Wanted = |load| matches!(load, Load::Failover { .. });
    let all: [(&str, &str, Wanted, Of, Scale); 3] = [
        (
            "throughput.svg",
            "Delivered per second at saturation; more is better",
            saturation,
            |t| t.per_s,
            Scale::Linear,
        ),
        (
            "latency.svg",
            "99th percentile of delivery latency, ms, logarithmic; less is better",
            rates,
            |t| t.delivery_ms.p99,
            Scale::Logarithmic,
        ),
        (
            "failover.svg",
            "Pause after kill -9 of the leader, ms, logarithmic; less is better",
            failover,
            |t| t.publish_gap_ms,
            Scale::Logarithmic,
        ),
    ];
    all.into_iter()
        .map(|(file, title, wanted, of, scale)| (file, title, draw(title, wanted, of, scale)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::{Limits, Run};

    const LOAD: Load = Load::Saturation { size: 1024 };

    fn results() -> Results {
        let run = |peer: &str, repetition, per_s, out_of_order| {
            let traffic = Traffic { per_s, out_of_order, lost: 1, ..Traffic::default() };
            let figures = Figures { nodes: 3, traffic: Some(traffic), ..Figures::default() };
            Run { peer: peer.into(), repetition, load: LOAD, figures }
        };
        let limits = Limits {
            disk_mb_per_s: 307.2,
            round_trip_us: 12.0,
            round_trip_p99_us: 20.0,
            loopback_mb_per_s: 1024.0,
        };
        Results {
            limits: vec![limits],
            runs: vec![
                run("swarmmq-spread", 1, 3000.0, None),
                run("nats", 1, 10.0, Some(2)),
                run("swarmmq-spread", 2, 1000.0, None),
            ],
            ..Results::default()
        }
    }

    #[test]
    fn a_table_has_a_line_per_row_and_the_limits_beside_them() {
        let text = loads(&results(), |load| load == LOAD);
        assert!(text.contains("**Saturation, 1 KiB**"), "{text}");
        assert!(text.contains("| `swarmmq-spread` | 2 | 2,000 [1,000 to 3,000] |"), "{text}");
        assert!(text.contains("2 / 0 / not promised / 0 |"), "lost in two runs: {text}");
        assert!(
            text.contains("| `nats` | 1 | 10.0 |") && text.contains("1 / 0 / 2 / 0 |"),
            "{text}"
        );
        assert!(text.contains("| *limit: the disk, three copies* | - | 100,000 |"), "{text}");
        let columns = |line: &str| line.matches('|').count();
        assert!(
            text.lines()
                .filter(|line| line.starts_with('|'))
                .all(|line| columns(line) == HEAD.len() + 1)
        );
    }

    #[test]
    fn a_machine_that_was_not_quiet_is_told() {
        let mut results = results();
        assert!(!machine(&results).contains("not quiet"));
        results.runs[1].figures.other_cores = 1.5;
        assert!(
            machine(&results)
                .contains("in 1 of 3 runs other programs used\nmore than 0.25 CPUs, at most 1.50")
        );
    }

    #[test]
    fn the_verdict_is_printed_but_is_no_part_of_a_page() {
        assert!(page(&results()).contains("## verdict"));
        assert!(parts(&results()).iter().all(|(_, text)| !text.contains("verdict")));
    }

    #[test]
    fn results_survive_being_written() {
        let text = serde_json::to_string(&results()).unwrap();
        let again: Results = serde_json::from_str(&text).unwrap();
        assert_eq!(page(&again), page(&results()));
    }

    #[test]
    fn a_part_replaces_what_is_between_its_markers() {
        let text = "a\n<!-- idle: computed -->\nold\n<!-- idle: end -->\nb\n";
        let once = replace(text, "idle", "new").unwrap();
        assert_eq!(once, "a\n<!-- idle: computed -->\n\nnew\n\n<!-- idle: end -->\nb\n");
        assert_eq!(replace(&once, "idle", "new"), Ok(once));
        assert!(replace("a", "idle", "new").is_err());
    }

    #[test]
    fn a_whole_page_and_its_plots_are_written() {
        let directory = tempfile::tempdir().unwrap();
        let page = directory.path().join("figures.md");
        let markers: String = parts(&results())
            .iter()
            .map(|(name, _)| *name)
            .chain(["plots"])
            .map(|name| format!("<!-- {name}: computed -->\n<!-- {name}: end -->\n"))
            .collect();
        fs::write(&page, markers).unwrap();
        write_into(&page, &results()).unwrap();
        let text = fs::read_to_string(&page).unwrap();
        assert!(
            text.contains("](figures/throughput.svg)") && !text.contains("failover.svg"),
            "{text}"
        );
        assert!(
            fs::read_to_string(directory.path().join("figures/throughput.svg"))
                .unwrap()
                .starts_with("<svg")
        );
    }
}
