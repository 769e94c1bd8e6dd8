//! `dlq`: lists, shows, redrives and purges dead letters.

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use swarmmq_client::{
    ConnectionState, DeadLetter, DeadLetterFilter, DeadLetterInfo, DeadLetters, Error, GroupName,
    Moving, Seen, SwarmMq, WallTime,
};
use swarmmq_protocol::limits::REASON_BYTES_MAX;
use tokio::time::Instant;

use crate::support::{
    addresses,
    consent::Consent,
    discover::{CONNECT_TIME_MAX, Target},
    groups,
    line::Line,
    output::{Failure, Outcomes, note, print, print_line, table},
    parse,
    progress::Progress,
    signals,
};

/// Most dead letters that one request moves.
const STEP_MAX: usize = 256;
/// Requests per second with `--rate`. More would cost more than the smoother rate is worth.
const STEPS_PER_SECOND: u32 = 10;
/// Most rows of a table. `--json` prints all.
const ROWS_MAX: usize = 50;
/// Most characters of a body that are shown without `--json`.
const BODY_CHARS_MAX: usize = 300;

/// Subcommands of `dlq`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DeadLetterCommand {
    /// Count dead letters by group and reason
    Ls(Selection),
    /// Show dead letters with their decrypted content
    Show {
        #[command(flatten)]
        selection: Selection,
        /// Show at most this many
        #[arg(short = 'n', long = "number", value_name = "N", default_value_t = 10)]
        number: usize,
    },
    /// Put dead letters back, each into the group that dead-lettered it
    Redrive(RedriveArgs),
    /// Delete dead letters permanently
    Purge {
        #[command(flatten)]
        selection: Selection,
        /// Only count the messages; change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Selects dead letters.
#[derive(Args, Clone, Debug)]
pub(crate) struct Selection {
    /// The address that the messages were sent to, e.g. shop.orders
    address: String,
    /// Only dead letters of this group
    #[arg(long)]
    group: Option<String>,
    /// Only dead letters whose reason contains this text
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Only messages dead-lettered since this time (2026-01-31T12:00:00Z, seconds since 1970, -1h)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse::time)]
    since: Option<WallTime>,
}

/// Arguments of `dlq redrive`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RedriveArgs {
    #[command(flatten)]
    selection: Selection,
    /// Put them into this group instead of the one that dead-lettered them
    #[arg(long, value_name = "GROUP")]
    to_group: Option<String>,
    /// Most messages per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Only count the messages; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Selection {
    /// The original address, without `.dlq`.
    fn base(&self) -> &str {
        self.address.strip_suffix(".dlq").unwrap_or(&self.address)
    }

    fn filter(&self) -> Outcomes<DeadLetterFilter> {
        if addresses::address(&self.address)?.is_wildcard() {
            let message =
                format!("dead letters belong to one address, and {} is several", self.address);
            return Err(Failure::usage(message, "name each one; `swarmmq address ls` lists them"));
        }
        if self.reason.as_ref().is_some_and(|text| text.len() > REASON_BYTES_MAX) {
            let message = format!("--reason is longer than {REASON_BYTES_MAX} bytes");
            return Err(Failure::usage(message, "give a shorter part of the reason"));
        }
        if self.reason.as_ref().is_some_and(|text| !text.chars().any(char::is_alphanumeric)) {
            return Err(Failure::usage(
                "--reason has no word or number",
                "omit it, or give some text of the reason",
            ));
        }
        let group = self.group.as_deref().map(groups::name).transpose()?;
        Ok(DeadLetterFilter { group, reason: self.reason.clone(), since: self.since })
    }
}

/// Runs `dlq`.
pub(crate) async fn run(
    command: &DeadLetterCommand,
    target: &Target,
    as_json: bool,
) -> Outcomes<u8> {
    match command {
        DeadLetterCommand::Ls(selection) => list(selection, target, as_json).await?,
        DeadLetterCommand::Show { selection, number } => {
            show(selection, *number, target, as_json).await?
        }
        DeadLetterCommand::Redrive(args) => redrive(args, target, as_json).await?,
        DeadLetterCommand::Purge { selection, dry_run, consent } => {
            let filter = selection.filter()?;
            let client = target.connect(CONNECT_TIME_MAX).await?;
            let moving = client.purge_dead_letters(&selection.address, filter).await?;
            if moving.is_empty() {
                explain_none(&client, selection).await?;
            }
            groups::note_unread(&client, &selection.address, moving.selected()).await?;
            if !dry_run && moving.selected() > 0 {
                let selected = dead_letters(moving.selected());
                consent.confirm(format!("remove {selected} of {}", selection.address)).await?;
            }
            let verbs = Verbs { would: "would remove", done: "removed" };
            carry_out((&client, moving), &selection.address, &verbs, None, *dry_run, as_json)
                .await?;
            client.close().await;
        }
    }
    Ok(0)
}

/// Runs `dlq redrive`.
pub(crate) async fn redrive(args: &RedriveArgs, target: &Target, as_json: bool) -> Outcomes<()> {
    let (mut filter, of) = (args.selection.filter()?, &args.selection.address);
    args.to_group.as_deref().map(groups::name).transpose()?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let base = args.selection.base();
    if let Some(group) = &args.to_group
        && groups::missing(&client, base, group).await.is_some()
    {
        let hint = format!("see `swarmmq group ls {base}`");
        return Err(Failure::new(1, "no_such_group", format!("{base} has no group {group}"), hint));
    }
    if args.to_group.is_some() && filter.group.is_none() {
        filter.group = only_group(&client, of, filter.clone()).await?;
    }
    let moving = client.redrive(of, filter, args.to_group.as_deref()).await?;
    if moving.is_empty() {
        explain_none(&client, &args.selection).await?;
    }
    groups::note_unread(&client, of, moving.selected()).await?;
    let verbs = Verbs { would: "would put back", done: "put back" };
    carry_out((&client, moving), of, &verbs, args.rate, args.dry_run, as_json).await?;
    client.close().await;
    Ok(())
}

/// The group of the selected dead letters. Fails if there are several: moving those of a
/// removed group would take the others from their groups for good (promise P9).
async fn only_group(
    client: &SwarmMq,
    of: &str,
    filter: DeadLetterFilter,
) -> Outcomes<Option<GroupName>> {
    let sums = sum_up(&mut client.dead_letters(of, filter).await?).await?;
    let mut names: Vec<&str> = sums.keys().map(|(group, _)| group.as_str()).collect();
    names.dedup();
    if names.len() > 1 {
        let message =
            format!("the groups {} have dead letters; nothing was changed", names.join(", "));
        return Err(Failure::usage(message, "say with --group which of them gives up its letters"));
    }
    names.pop().map(groups::name).transpose()
}

/// Dead letters with the same group and reason.
#[derive(Serialize)]
struct Row {
    group: String,
    reason: String,
    messages: u64,
    bytes: u64,
    oldest: String,
    newest: String,
    /// Of them, those that are leased to a consumer of the dead-letter queue.
    held: u64,
    group_exists: bool,
    /// Oldest and newest.
    #[serde(skip)]
    times: [WallTime; 2],
}

#[derive(Default)]
struct Sum {
    messages: u64,
    bytes: u64,
    held: u64,
    is_orphaned: bool,
    /// Oldest and newest.
    times: Option<(WallTime, WallTime)>,
}

impl Sum {
    fn add(&mut self, letter: &DeadLetterInfo) {
        let at = letter.dead_at;
        self.messages += 1;
        self.bytes += u64::from(letter.bytes);
        self.held += u64::from(letter.is_held);
        self.is_orphaned = letter.is_orphaned;
        self.times =
            Some(self.times.map_or((at, at), |(oldest, newest)| (oldest.min(at), newest.max(at))));
    }
}

fn rows(sums: BTreeMap<(String, String), Sum>) -> Vec<Row> {
    let row = |((group, reason), sum): ((String, String), Sum)| {
        let (oldest, newest) = sum.times.unwrap_or_default();
        let Sum { messages, bytes, held, is_orphaned, .. } = sum;
        let times = [oldest, newest];
        let [oldest, newest] = times.map(parse::rfc3339);
        Row {
            group,
            reason,
            messages,
            bytes,
            oldest,
            newest,
            held,
            group_exists: !is_orphaned,
            times,
        }
    };
    let mut rows: Vec<Row> = sums.into_iter().map(row).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.messages));
    rows
}

async fn sum_up(letters: &mut DeadLetters) -> Outcomes<BTreeMap<(String, String), Sum>> {
    let mut sums: BTreeMap<(String, String), Sum> = BTreeMap::new();
    while let Some(page) = letters.next_page().await? {
        for DeadLetter { info, .. } in page {
            let key = (info.group.to_string(), info.reason.clone());
            sums.entry(key).or_default().add(&info);
        }
    }
    Ok(sums)
}

/// Prints to standard error why a selection is empty. Fails if it names a group that does not
/// exist, which is probably a typo.
async fn explain_none(client: &SwarmMq, selection: &Selection) -> Outcomes<()> {
    let of = &selection.address;
    let all = sum_up(&mut client.dead_letters(of, DeadLetterFilter::default()).await?).await?;
    if let Some(group) = &selection.group
        && all.keys().all(|(known, _)| known != group)
        && groups::missing(client, selection.base(), group).await.is_some()
    {
        let mut groups: Vec<&str> = all.keys().map(|(group, _)| group.as_str()).collect();
        groups.dedup();
        let hint = match groups.as_slice() {
            [] => format!("{of} has no dead letters at all"),
            _ => format!("groups with dead letters: {}", groups.join(", ")),
        };
        return Err(Failure::new(1, "no_such_group", format!("{of} has no group {group}"), hint));
    }
    match all.values().map(|sum| sum.messages).sum::<u64>() {
        0 if client.keys().await?.keyring().principal() != swarmmq_protocol::principal::ROOT => {
            note(format!("{of} has no dead letters that you may read"))
        }
        0 => note(format!("{of} has no dead letters")),
        count => note(format!("none of the {count} dead letters of {of} match")),
    }
    Ok(())
}

async fn list(selection: &Selection, target: &Target, as_json: bool) -> Outcomes<()> {
    let filter = selection.filter()?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let mut letters = client.dead_letters(&selection.address, filter).await?;
    let sums = sum_up(&mut letters).await?;
    if sums.is_empty() {
        explain_none(&client, selection).await?;
    }
    client.close().await;
    if sums.is_empty() && !as_json {
        return Ok(());
    }
    let rows = rows(sums);
    let messages: u64 = rows.iter().map(|row| row.messages).sum();
    let of = &selection.address;
    if as_json {
        print(&json!({"address": of, "messages": messages, "dead_letters": rows}));
        return Ok(());
    }
    let cells = |row: &Row| {
        let group =
            if row.group_exists { row.group.clone() } else { format!("{} (removed)", row.group) };
        let times = row.times.map(parse::ago);
        [vec![group, row.messages.to_string()], times.to_vec(), vec![one_line(&row.reason)]]
            .concat()
    };
    let shown: Vec<Vec<String>> = rows.iter().take(ROWS_MAX).map(cells).collect();
    table(&["GROUP", "MESSAGES", "OLDEST", "NEWEST", "REASON"], &shown);
    if rows.len() > ROWS_MAX {
        print_line(format!("and {} more rows; --json prints all", rows.len() - ROWS_MAX));
    }
    let orphaned: u64 = rows.iter().filter(|row| !row.group_exists).map(|row| row.messages).sum();
    // Without its filters, the advice would put back more than is listed.
    let is_filtered =
        selection.group.is_some() || selection.reason.is_some() || selection.since.is_some();
    let how = if is_filtered { ", add the same filters to" } else { "" };
    if messages > orphaned {
        let back = dead_letters(messages - orphaned);
        print_line(format!("{back}; to put them back{how}: swarmmq dlq redrive {of}"));
    }
    if orphaned > 0 {
        let gone = dead_letters(orphaned);
        print_line(format!(
            "{gone} of groups that do not exist; to put them into another group{how}: swarmmq dlq redrive {of} --group OLD --to-group NEW"
        ));
    }
    Ok(())
}

/// Removes control characters. Consumers write the reasons, which must not control the terminal.
fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

async fn show(
    selection: &Selection,
    number: usize,
    target: &Target,
    as_json: bool,
) -> Outcomes<()> {
    let filter = selection.filter()?;
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let mut letters = client.dead_letters(&selection.address, filter).await?;
    let mut left = number;
    let mut is_any = false;
    while left > 0
        && let Some(page) = letters.next_page().await?
    {
        for letter in page.into_iter().take(left) {
            (left, is_any) = (left - 1, true);
            show_one(&client, &selection.address, &letter, as_json).await?;
        }
    }
    if !is_any && number > 0 {
        explain_none(&client, selection).await?;
    }
    client.close().await;
    Ok(())
}

async fn show_one(client: &SwarmMq, of: &str, letter: &DeadLetter, as_json: bool) -> Outcomes<()> {
    let (seen, problem) = match client.open_dead_letter(of, letter).await {
        Ok(Some(seen)) => (Some(seen), None),
        // It was redriven or purged meanwhile.
        Ok(None) => return Ok(()),
        Err(error @ Error::Open { .. }) => (None, Some(error.to_string())),
        Err(error) => return Err(error.into()),
    };
    if as_json {
        print(&as_value(letter, seen.as_ref(), problem.as_deref()));
    } else {
        print_dead_letter(letter, seen.as_ref(), problem.as_deref());
    }
    Ok(())
}

/// The fields of `recv --json`, and those that only dead letters have.
fn as_value(letter: &DeadLetter, seen: Option<&Seen>, problem: Option<&str>) -> serde_json::Value {
    let info = &letter.info;
    let mut value = seen.map_or_else(
        || json!({"shard": letter.shard.0, "offset": info.offset.0, "error": problem}),
        |seen| serde_json::to_value(Line::seen(seen)).expect("plain fields can be written"),
    );
    value["attempt"] = info.failures.into();
    value["group"] = info.group.as_str().into();
    value["origin_offset"] = info.origin.0.into();
    value["reason"] = info.reason.as_str().into();
    value["dead_at"] = parse::rfc3339(info.dead_at).into();
    value["bytes"] = info.bytes.into();
    value["held"] = info.is_held.into();
    value["group_exists"] = (!info.is_orphaned).into();
    value
}

fn print_dead_letter(letter: &DeadLetter, seen: Option<&Seen>, problem: Option<&str>) {
    let info = &letter.info;
    let text = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        let more = if text.chars().nth(BODY_CHARS_MAX).is_some() { "…" } else { "" };
        format!("{:?}{more}", text.chars().take(BODY_CHARS_MAX).collect::<String>())
    };
    let id = seen.map_or_else(
        || format!("shard {} offset {}", letter.shard.0, info.offset.0),
        |seen| seen.id.to_string(),
    );
    print_line(format!(
        "message {id}: dead-lettered by group {} after {} at {} ({} bytes)",
        info.group,
        crate::support::output::counted(info.failures.into(), "failed attempt"),
        parse::rfc3339(info.dead_at),
        info.bytes
    ));
    print_line(format!("  reason: {}", one_line(&info.reason)));
    if let Some(seen) = seen {
        seen.key.iter().for_each(|key| print_line(format!("  key: {}", text(key))));
        seen.headers
            .iter()
            .for_each(|(name, value)| print_line(format!("  header {name}: {}", text(value))));
        print_line(format!("  body: {}", text(&seen.body)));
    }
    problem.iter().for_each(|problem| print_line(format!("  cannot be decrypted: {problem}")));
}

/// Verbs for messages about an operation on dead letters.
struct Verbs {
    would: &'static str,
    done: &'static str,
}

/// `1 dead letter`, `2 dead letters`.
fn dead_letters(count: u64) -> String {
    crate::support::output::counted(count, "dead letter")
}

/// A client that is locked out waits for a new keyring, so its request only times out.
fn name_lockout(client: &SwarmMq, failure: Failure) -> Failure {
    match client.connection_state() {
        ConnectionState::Rejected { error, .. } if failure.exit != 130 => {
            Failure { unknown: failure.unknown, ..error.into() }
        }
        _ => failure,
    }
}

/// Moves the selected dead letters step by step, unless `dry_run` is set, and reports how many.
/// Fails afterwards if some that match the filter have stayed.
async fn carry_out(
    (client, mut moving): (&SwarmMq, Moving),
    of: &str,
    verbs: &Verbs,
    rate: Option<u32>,
    dry_run: bool,
    as_json: bool,
) -> Outcomes<()> {
    let (selected, held, orphaned) = (moving.selected(), moving.held(), moving.orphaned());
    if held > 0 {
        note(format!("{held} more stay: they are leased to consumers of the dead-letter queue"));
    }
    if orphaned > 0 && selected > 0 {
        note(format!(
            "{orphaned} more stay: their group was removed. To put them into another group: --group OLD --to-group NEW"
        ));
    }
    if selected == 0 && orphaned > 0 {
        let message =
            format!("the group of these {orphaned} dead letters was removed; nothing was changed");
        let hint = format!(
            "put them into another group: swarmmq dlq redrive {of} --group OLD --to-group NEW"
        );
        return Err(Failure::new(1, "no_such_group", message, hint));
    }
    let mut moved = 0;
    if !dry_run {
        let result = tokio::select! {
            biased;
            signal = signals::wait() => signal.and(Err(Failure::interrupted(false, "interrupted"))),
            result = move_all(&mut moving, rate, selected, &mut moved) => result,
        };
        if moving.uncertain() > 0 {
            note(format!(
                "the count includes {} that left the dead-letter queue while a response was lost; if another redrive or purge ran at that moment, it may have taken them",
                moving.uncertain()
            ));
        }
        let result = result.map_err(|failure| name_lockout(client, failure));
        result.map_err(|failure| Failure {
            unknown: failure.unknown || moved > 0,
            message: format!(
                "{} {moved} of {selected} dead letters, then failed: {}",
                verbs.done, failure.message
            ),
            ..failure
        })?;
    }
    let stay = held + orphaned + moving.missed();
    if as_json {
        let messages = if dry_run { selected } else { moved };
        let mut value =
            json!({"address": of, "messages": messages, "stay": stay, "dry_run": dry_run});
        if moving.uncertain() > 0 {
            value["uncertain"] = moving.uncertain().into();
        }
        print(&value);
    } else if dry_run {
        print_line(format!("dry run: {} {} of {of}", verbs.would, dead_letters(selected)));
        note(format!("that needs the rule admin:{of}, which a dry run does not check"));
    } else {
        print_line(format!("{} {} of {of}", verbs.done, dead_letters(moved)));
    }
    if dry_run || stay == 0 {
        return Ok(());
    }
    let message =
        format!("{} {moved} of {}; the others stay", verbs.done, dead_letters(moved + stay));
    let hint = if stay == orphaned {
        format!("put them into another group: swarmmq dlq redrive {of} --group OLD --to-group NEW")
    } else {
        "run the command again later: a dead letter stays while a consumer holds it, or while its group waits for an original that can expire"
            .to_owned()
    };
    // The outcome `failed` would say that nothing has changed.
    Err(Failure { unknown: moved > 0, ..Failure::new(1, "dead_letters_stay", message, hint) })
}

async fn move_all(
    moving: &mut Moving,
    rate: Option<u32>,
    selected: u64,
    moved: &mut u64,
) -> Outcomes<()> {
    let step =
        rate.map_or(STEP_MAX, |rate| (rate / STEPS_PER_SECOND).clamp(1, STEP_MAX as u32) as usize);
    let progress = Progress::start();
    let mut next_step = Instant::now();
    while let Some(count) = moving.step(step).await? {
        *moved += count;
        progress.show(*moved, selected, || format!("{moved} of {selected}"));
        if let Some(rate) = rate {
            next_step += Duration::from_secs(1) * step as u32 / rate;
            tokio::time::sleep_until(next_step).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letters_are_counted_by_group_and_reason_most_frequent_first() {
        let info = |reason: &str, dead_at| DeadLetterInfo {
            offset: swarmmq_client::Offset(1),
            origin: swarmmq_client::Offset(0),
            group: swarmmq_client::GroupName::parse("till").unwrap(),
            reason: reason.into(),
            attempts: 3,
            failures: 3,
            dead_at: WallTime(dead_at),
            published_at: WallTime(0),
            bytes: 100,
            is_held: false,
            is_orphaned: false,
        };
        let mut sums: BTreeMap<_, Sum> = BTreeMap::new();
        for letter in [info("no stock", 9000), info("late", 1000), info("late", 5000)] {
            sums.entry((letter.group.to_string(), letter.reason.clone())).or_default().add(&letter);
        }
        let rows = rows(sums);
        let first = &rows[0];
        assert_eq!(
            (rows.len(), first.reason.as_str(), first.messages, first.bytes),
            (2, "late", 2, 200)
        );
        assert_eq!(first.oldest, "1970-01-01T00:00:01.000Z");
        assert_eq!(first.newest, "1970-01-01T00:00:05.000Z");
    }
}
