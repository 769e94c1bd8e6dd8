//! Reads the history: from any running node, or from a data directory.

pub(crate) mod moment;
pub(crate) mod pass;
pub(crate) mod printer;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::Args;
use swarmmq_admin::{
    history::{
        Body, Cursor, Deletion, Event, Filter, Kind, Origin, Page, Query, decode_events,
        in_causal_order,
    },
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::time::WallTime;
use swarmmq_server::JournalReader;

use super::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note},
    parse,
    reasons::unexpected,
};

/// Where the history comes from.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct SourceArgs {
    /// Read the journal in this data directory instead of asking a node, which need not run
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// A span of time.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct SpanArgs {
    /// Begin at this time: 2h (ago), 03:15 (UTC), 2026-01-31, 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse::past)]
    since: Option<WallTime>,
    /// End at this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse::past)]
    until: Option<WallTime>,
}

impl SpanArgs {
    pub(crate) fn limit(self, filter: Filter) -> Outcomes<Filter> {
        let (since, until) =
            (self.since.unwrap_or(filter.since), self.until.unwrap_or(filter.until));
        if since > until {
            return Err(Failure::usage("--since is later than --until", "exchange them"));
        }
        Ok(Filter { since, until, ..filter })
    }
}

pub(crate) enum Source {
    Node(SwarmMq),
    Directory(Box<JournalReader>),
}

/// Reads events.
pub(crate) struct History {
    pub(crate) source: Source,
    /// Until when the processes of the views read so far are known to have run.
    ran_until: BTreeMap<Origin, WallTime>,
    /// Those that were printed.
    warnings: BTreeSet<String>,
}

impl History {
    pub(crate) async fn open(args: &SourceArgs, target: &Target) -> Outcomes<Self> {
        let source = match &args.data {
            None => Source::Node(
                target.connect_to_administrate(CONNECT_TIME_MAX).await.map_err(or_directory)?,
            ),
            Some(data) => {
                let (reader, damage) = JournalReader::open(data)?;
                damage.iter().for_each(|what| {
                    note(format!("warning: {what}; another node may have these events"))
                });
                Source::Directory(Box::new(reader))
            }
        };
        Ok(Self { source, ran_until: BTreeMap::new(), warnings: BTreeSet::new() })
    }

    /// Whether the node has said that it shows this principal only its own messages.
    pub(crate) fn has_only_own_messages(&self) -> bool {
        self.warnings.contains(swarmmq_admin::history::OWN_MESSAGES_ONLY)
    }

    async fn page(&mut self, query: &Query) -> Outcomes<Page> {
        match &mut self.source {
            Source::Directory(reader) => Ok(reader.query(query)?),
            Source::Node(client) => {
                match client.admin(AdminRequest::History(Box::new(query.clone()))).await? {
                    Some(AdminResponse::History(page)) => Ok(page),
                    _ => Err(unexpected()),
                }
            }
        }
    }

    /// The events after the cursor of `query`, in causal order. Moves the cursor.
    pub(crate) async fn more(&mut self, query: &mut Query) -> Outcomes<Vec<Event>> {
        let mut events = Vec::new();
        let mut next = query.clone();
        loop {
            let page = self.page(&next).await?;
            events.extend(decode_events(page.events).map_err(|_| unexpected())?);
            self.ran_until.extend(page.ran_until);
            for what in page.warnings.iter().filter(|what| self.warnings.insert((*what).clone())) {
                note(format!("warning: {what}"));
            }
            next.cursor = page.cursor;
            if page.is_last {
                *query = next;
                return Ok(in_causal_order(events));
            }
        }
    }

    /// All events that match, in causal order.
    pub(crate) async fn all(&mut self, filter: Filter) -> Outcomes<Vec<Event>> {
        self.more(&mut Query { filter, cursor: Cursor::default() }).await
    }
}

/// The deletions in `address` that the node of `client` knows of, in causal order, with index and
/// stamp of their entries. Those in its dead letters are included.
pub(crate) async fn deletions(
    client: &SwarmMq,
    address: &str,
) -> Outcomes<Vec<((u64, WallTime), Deletion)>> {
    let source = Source::Node(client.clone());
    let mut history = History { source, ran_until: BTreeMap::new(), warnings: BTreeSet::new() };
    let filter = Filter { address: Some(address.to_owned()), ..Filter::of(&[Kind::Deleted]) };
    let events = history.all(filter).await?;
    let timed = |event: Event| match event.body {
        Body::Deleted { messages, entry } => Some((entry, messages)),
        _ => None,
    };
    Ok(events.into_iter().filter_map(timed).collect())
}

fn or_directory(failure: Failure) -> Failure {
    let hint = format!("{}; or read the disk of a node: --data DIR", failure.hint);
    Failure { hint, ..failure }
}

/// The history has nothing about what was asked.
pub(crate) fn not_recorded(message: String, hint: &str) -> Failure {
    Failure::new(1, "not_recorded", message, hint)
}
