//! `top`: the first page of the dashboard, in a terminal.

use std::{io::IsTerminal as _, time::Duration};

use clap::Args;
use swarmmq_admin::{
    histogram::Histogram,
    history::{LinkState, path_text, time_text},
    json::Json,
    overview::{AddressOverview, GroupOverview, NodeOverview, Overview},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::time::rfc3339;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, is_closed, note, print_line, table_lines},
    reasons::unexpected,
    signals,
};

const PAUSE: Duration = Duration::from_secs(1);
/// Wait for the reports of other nodes, when the ones at hand are old.
const REPORT_WAIT: Duration = Duration::from_millis(250);
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(3);

/// Options of `top`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TopArgs {
    /// Only addresses that contain this text
    #[arg(default_value = "", hide_default_value = true)]
    search: String,
    /// End after this many updates, one per second. Without it: 1, or no end on a terminal
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
}

/// Runs `top`.
pub(crate) async fn run(args: &TopArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    tokio::select! {
        result = watch(&client, args, as_json) => result,
        signal = signals::wait() => signal.map(|_| 130),
    }
}

async fn watch(client: &SwarmMq, args: &TopArgs, as_json: bool) -> Outcomes<u8> {
    let is_screen = std::io::stdout().is_terminal() && !as_json && args.count != Some(1);
    let mut ticks = tokio::time::interval(PAUSE);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for _ in
        (0..args.count.unwrap_or(if is_screen { u64::MAX } else { 1 })).take_while(|_| !is_closed())
    {
        ticks.tick().await;
        let mut result = fetch(client, &args.search).await;
        if result.as_ref().is_ok_and(|overview| !overview.is_complete) {
            tokio::time::sleep(REPORT_WAIT).await;
            result = fetch(client, &args.search).await;
        }
        match result {
            Ok(overview) if as_json => print_line(overview.json()),
            Ok(overview) if is_screen => draw(lines(&overview, &args.search)),
            Ok(overview) => print_line(lines(&overview, &args.search).join("\n")),
            Err(failure) if is_screen && failure.exit != 4 => {
                note(format!("the figures above are old: {}", failure.message))
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(0)
}

async fn fetch(client: &SwarmMq, search: &str) -> Outcomes<Overview> {
    let response = tokio::time::timeout(
        RESPONSE_TIME_MAX,
        client.admin(AdminRequest::Overview(search.to_owned())),
    )
    .await;
    match response.map_err(|_| {
        Failure::new(
            3,
            "unreachable",
            "no node responds",
            "check the cluster with `swarmmq status`",
        )
    })?? {
        Some(AdminResponse::Overview(overview)) => Ok(*overview),
        _ => Err(unexpected()),
    }
}

/// Overwrites the screen without clearing it first, which would flicker.
fn draw(mut lines: Vec<String>) {
    lines[0] += "; Ctrl-C ends";
    let size = rustix::termios::tcgetwinsize(std::io::stdout())
        .ok()
        .filter(|size| size.ws_row > 1 && size.ws_col > 1);
    let (rows, columns) =
        size.map_or((40, 160), |size| (usize::from(size.ws_row), usize::from(size.ws_col)));
    let shown: Vec<String> =
        lines.iter().take(rows - 1).map(|line| line.chars().take(columns - 1).collect()).collect();
    print_line(format!("\x1b[H{}\x1b[J", shown.join("\x1b[K\n")));
}

fn time(us: Option<u64>) -> String {
    us.map_or_else(|| "-".to_owned(), time_text)
}

fn age(ms: u64) -> String {
    time((ms > 0).then(|| ms.saturating_mul(1_000)))
}

fn lines(all: &Overview, search: &str) -> Vec<String> {
    let mut lines = vec![format!("{}, as node {} sees it", rfc3339(all.time_ms), all.node.0)];
    if !search.is_empty() {
        lines.push(format!("only addresses that contain {search:?} are checked"));
    } else if all.findings.is_empty() {
        lines.push("everything works".to_owned());
    }
    lines.extend(
        all.findings.iter().take(5).flat_map(|it| {
            [format!("! {}: {}", it.what, it.meaning), format!("  do: {}", it.action)]
        }),
    );
    let (rates, per_second) = (&all.rates, |millihertz: u64| millihertz.div_ceil(1_000));
    lines.extend([
        String::new(),
        format!(
            "confirmed {}/s, p99 {}",
            per_second(rates.confirmed_millihertz),
            time(rates.confirm_p99_us)
        ),
        format!(
            "delivered {}/s, p99 {}; oldest waiting {}",
            per_second(rates.delivered_millihertz),
            time(rates.deliver_p99_us),
            age(rates.oldest_ms)
        ),
        String::new(),
    ]);
    let head = [
        "NODE", "STATE", "LEADS", "IN/S", "OUT/S", "CONFIRM", "SETTLE", "FSYNC", "STALL", "CPU",
        "LINKS",
    ];
    lines.extend(table_lines(
        &head,
        &all.nodes.iter().map(|node| node_row(all, node)).collect::<Vec<_>>(),
    ));
    lines.push(String::new());
    let head = ["ADDRESS", "DEAD LETTERS", "GROUP", "WAITING", "OLDEST", "HELD", "CONSUMERS"];
    lines.extend(table_lines(
        &head,
        &all.addresses.iter().flat_map(address_rows).collect::<Vec<_>>(),
    ));
    lines
}

fn node_row(all: &Overview, node: &NodeOverview) -> Vec<String> {
    let leads = all.shards.iter().filter(|shard| shard.leader == node.status.id.0).count();
    let mut row =
        vec![node.status.id.0.to_string(), node.status.state.text().to_owned(), leads.to_string()];
    if node.age_ms.is_none_or(|ms| ms > 3_000) {
        return row;
    }
    let measured = &node.report.measured;
    let rate = |count: u64| count.saturating_mul(1_000).div_ceil(measured.interval_ms.max(1));
    let p99 = |of: &Histogram| time(of.percentile_us(99));
    let odd = node.report.peers.iter().filter(|to| to.link != LinkState::Up || to.path.len() != 2);
    let odd: Vec<String> = odd
        .map(|to| {
            if to.path.is_empty() {
                format!("no path to {}", to.peer.0)
            } else {
                format!("to {}: {}, path {}", to.peer.0, to.link.name(), path_text(&to.path))
            }
        })
        .collect();
    row.extend([
        rate(measured.confirmed).to_string(),
        rate(measured.delivered).to_string(),
        p99(&measured.confirm),
        p99(&measured.settle),
        time_text(measured.fsync_us),
        time_text(measured.lag_us),
        format!("{} %", rate(measured.processor_ms) / 10),
        if odd.is_empty() { "ok".to_owned() } else { odd.join("; ") },
    ]);
    row
}

/// One row for each group. The dead letters of all groups share a queue, so they appear once.
fn address_rows(address: &AddressOverview) -> Vec<Vec<String>> {
    let none = [GroupOverview {
        group: "-".to_owned(),
        lag: address.messages,
        ..GroupOverview::default()
    }];
    let total = |count: u64| format!("{count}{}", if address.is_partial { "+" } else { "" });
    let row = |(at, group): (usize, &GroupOverview)| {
        vec![
            address.address.clone(),
            if at == 0 { total(address.dead_letters) } else { String::new() },
            group.group.clone(),
            if group.has_more { format!("{}+", group.lag) } else { total(group.lag) },
            age(group.oldest_ms),
            total(group.held),
            total(group.consumers),
        ]
    };
    let groups = if address.groups.is_empty() { &none[..] } else { &address.groups };
    groups.iter().enumerate().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dead_letters_of_an_address_appear_once_and_before_its_groups() {
        let group = |name: &str| GroupOverview { group: name.to_owned(), ..Default::default() };
        let (address, groups) = ("shop".to_owned(), vec![group("mail"), group("billing")]);
        let rows = address_rows(&AddressOverview {
            address,
            groups,
            dead_letters: 9,
            ..Default::default()
        });
        assert_eq!(
            [&rows[0][..3], &rows[1][..3]],
            [["shop", "9", "mail"], ["shop", "", "billing"]]
        );
    }
}
