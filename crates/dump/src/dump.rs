//! Writes the messages of addresses as lines. It takes no lease, and changes nothing.
//!
//! Each shard is read in the order of its offsets. A message that moves gets a higher offset, so
//! none is missed that stays stored. What is published after the first page of a shard is left out.

use std::io::{self, Write};

use futures_util::{StreamExt, TryStreamExt, stream};
use swarmmq_admin::transfer::{GivenUp, InventoryItem, InventoryPage, InventoryQuery};
use swarmmq_client::{
    Address, AddressInfo, Code, Due, Error, GroupName, JobOptions, Lifetime, Offset, Seen, ShardId,
    SwarmMq, WallTime,
};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    jobs::beside_messages,
    notes::note,
    progress::Progress,
};
use tokio::sync::mpsc;

use crate::record::Record;

/// Messages that cannot be decrypted, and that are named one by one.
const UNOPENED_NAMED_MAX: u64 = 10;
/// Times in a row that one message may be listed without a content.
const MISSES_MAX: u32 = 8;
/// Addresses whose jobs are counted at once. A node takes 256 requests of one connection.
const COUNTED_AT_ONCE: usize = 128;

/// What a dump has written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dumped {
    /// All lines.
    pub messages: u64,
    /// Those of delayed messages.
    pub delayed: u64,
    /// Those of dead letters.
    pub dead_letters: u64,
    /// Messages that are left out, because they cannot be decrypted.
    pub unopened: u64,
}

/// The addresses that `named` stands for. A wildcard stands for all below it, and nothing for all.
pub async fn select(client: &SwarmMq, named: &[Address]) -> Outcomes<Vec<Address>> {
    if let Some(dead) = named.iter().find(|address| address.is_dead_letter()) {
        let message = format!("the dead letters of {dead} are part of the dump of {}", dead.base());
        return Err(Failure::usage(message, format!("dump {}", dead.base())));
    }
    let mut listed = if named.is_empty() { client.list_addresses().await? } else { Vec::new() };
    for wildcard in named.iter().filter(|address| address.is_wildcard()) {
        let below = client.list_below(wildcard).await?;
        if below.is_empty() {
            let message = format!("{wildcard} matches no address");
            return Err(Failure::new(
                1,
                Code::NoSuchAddress.text(),
                message,
                "see `swarmmq address ls`",
            ));
        }
        listed.extend(below);
    }
    let listed = listed.into_iter().map(|(address, _)| address);
    let mut all = Vec::from_iter(listed.filter(|it| !it.is_reserved() && !it.is_dead_letter()));
    all.extend(named.iter().filter(|address| !address.is_wildcard()).cloned());
    all.sort();
    all.dedup();
    Ok(all)
}

/// What a dump would leave out, in words, for each of `addresses` that has more than messages.
pub async fn left_out(client: &SwarmMq, addresses: &[Address]) -> Outcomes<Vec<String>> {
    let describe = async |address: &Address| match client.address_jobs(address.as_str()).await {
        Ok(jobs) => Ok(beside_messages(&jobs).map(|words| format!("{address}: {words}"))),
        // The dump itself is refused then, and says what it needs.
        Err(Error::Failed { code: Code::Version | Code::NotAllowed, .. }) => Ok(None),
        Err(error) => Err(error),
    };
    let found = stream::iter(addresses).map(describe).buffered(COUNTED_AT_ONCE);
    let found: Vec<Option<String>> = found.try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Writes the messages and dead letters of `addresses` to `out`.
pub async fn dump(
    client: &SwarmMq,
    addresses: &[Address],
    out: impl Write + Send + 'static,
) -> Outcomes<Dumped> {
    let mut infos = Vec::new();
    for address in addresses {
        let info = client.address_info(address.as_str()).await.map_err(Failure::from);
        infos.push(
            info.map_err(|it| Failure { message: format!("{address}: {}", it.message), ..it })?,
        );
    }
    let (pages, receiver) = mpsc::channel(2);
    let writer = tokio::task::spawn_blocking(move || write_all(receiver, out));
    let total = infos.iter().map(|info| info.messages).sum();
    let mut run =
        Run { client, pages, total, dumped: Dumped::default(), progress: Progress::start() };
    let read = async move {
        for (address, info) in addresses.iter().zip(&infos) {
            for shard in client.shards(address).await? {
                run.read_shard(address, info, shard).await?;
            }
        }
        Ok(run.dumped)
    };
    let dumped = read.await;
    writer.await.expect("the writer does not panic").map_err(|error| {
        Failure::local(format!("cannot write the dump: {error}"), "check the output and its disk")
    })?;
    dumped
}

fn write_all(mut pages: mpsc::Receiver<Vec<Record>>, mut out: impl Write) -> io::Result<()> {
    let mut lines = Vec::new();
    while let Some(page) = pages.blocking_recv() {
        lines.clear();
        page.iter().for_each(|record| record.write(&mut lines));
        out.write_all(&lines)?;
    }
    out.flush()
}

struct Run<'a> {
    client: &'a SwarmMq,
    pages: mpsc::Sender<Vec<Record>>,
    /// Messages at the start, without dead letters.
    total: u64,
    dumped: Dumped,
    progress: Progress,
}

impl Run<'_> {
    async fn read_shard(
        &mut self,
        address: &Address,
        info: &AddressInfo,
        shard: ShardId,
    ) -> Outcomes<()> {
        let mut query = InventoryQuery {
            address: address.clone(),
            shard,
            from_offset: Offset(0),
            accepted_before: None,
        };
        let (mut history, mut misses) = (History::default(), 0);
        loop {
            let mut page = self.client.inventory(query.clone()).await?;
            query.accepted_before.get_or_insert(page.end_offset);
            page.items.retain(|item| !history.has_seen(item.moved_from, item.listed.offset));
            let end_offset = page.end_offset;
            let Some(next) = self.write_page(&query, info, page).await? else { return Ok(()) };
            misses = if next == query.from_offset { misses + 1 } else { 0 };
            if misses == MISSES_MAX {
                let message =
                    format!("{address} lists a message at offset {} that cannot be read", next.0);
                return Err(Failure::new(1, Code::Corrupt.text(), message, "see `swarmmq status`"));
            }
            history.0.push((next, end_offset));
            query.from_offset = next;
        }
    }

    /// Returns where to continue: at the first message that has moved since it was listed, or at
    /// the next page.
    async fn write_page(
        &mut self,
        query: &InventoryQuery,
        info: &AddressInfo,
        page: InventoryPage,
    ) -> Outcomes<Option<Offset>> {
        let mut contents = self.client.open_inventory(query, &page.items).await?;
        let (mut records, mut next) = (Vec::new(), page.next_offset);
        for item in page.items {
            match contents.remove(&item.listed.offset) {
                Some(Ok(seen)) => {
                    records.push(record_of(&query.address, info, &page.groups, item, seen))
                }
                Some(Err(error @ Error::Open { .. })) => {
                    self.dumped.unopened += 1;
                    if self.dumped.unopened <= UNOPENED_NAMED_MAX {
                        note(format!("skipped: {error}"));
                    }
                }
                Some(Err(error)) => return Err(error.into()),
                None => {
                    next = Some(item.listed.offset);
                    break;
                }
            }
        }
        for record in &records {
            self.dumped.messages += 1;
            self.dumped.delayed += u64::from(record.due.is_some());
            self.dumped.dead_letters += u64::from(record.given_up.is_some());
        }
        let Dumped { messages, dead_letters, .. } = self.dumped;
        let words = || format!("{messages} messages dumped");
        self.progress.show(messages - dead_letters, self.total, words);
        // The writer has ended with an error, which is reported in place of this one.
        self.pages.send(records).await.map_err(|_| Error::Closed)?;
        Ok(next)
    }
}

/// For each page of a shard that is done: where it ends, and where the shard ended at that time.
#[derive(Default)]
struct History(Vec<(Offset, Offset)>);

impl History {
    /// Whether the message at `offset` was listed before it moved there.
    fn has_seen(&self, moved_from: Option<Offset>, offset: Offset) -> bool {
        let Some(earlier) = moved_from else { return false };
        let page = self.0.get(self.0.partition_point(|(page_end, _)| *page_end <= earlier));
        page.is_some_and(|(_, shard_end)| *shard_end <= offset)
    }
}

fn record_of(
    address: &Address,
    info: &AddressInfo,
    groups: &[GroupName],
    item: InventoryItem,
    seen: Seen,
) -> Record {
    let given_up = item.listed.progress.and_then(|progress| {
        let (_, reason) = progress.dead_letter?;
        Some(GivenUp { group: progress.group, reason, attempts: progress.attempts })
    });
    let mut record = Record {
        address: Some(address.clone()),
        order: Some(info.order),
        id: Some(seen.id.to_string()),
        sender: Some(seen.sender.to_string()),
        published_at: Some(seen.published_at),
        key: seen.key,
        headers: seen.headers,
        body: seen.body,
        priority: seen.delivery.priority,
        // A shard adds a millisecond to the time that it is given, so that nothing comes early.
        due: item.listed.due_at.map(|at| Due::At(WallTime(at.0.saturating_sub(1)))),
        expires_at: item.expires_at,
        job: JobOptions { is_unique: false, ..seen.delivery.job.for_copy() },
        given_up,
        ..Record::default()
    };
    for (index, group) in (0..).zip(groups) {
        // A load would make it permanent, and nobody would consume it.
        if info.group(group.as_str()).is_some_and(|it| it.lifetime == Lifetime::Temporary) {
            continue;
        }
        match item.settled_by.binary_search(&index) {
            Ok(_) => record.settled_by.push(group.clone()),
            Err(_) => record.groups.push(group.clone()),
        }
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_moved_is_skipped_only_if_its_earlier_place_was_listed_before_that() {
        let history = History(vec![(Offset(10), Offset(100)), (Offset(20), Offset(105))]);
        let has_seen = |from, to| history.has_seen(Some(Offset(from)), Offset(to));
        assert!(has_seen(9, 100) && has_seen(10, 105));
        assert!(!has_seen(9, 99) && !has_seen(10, 104) && !has_seen(20, 200));
        assert!(!history.has_seen(None, Offset(200)));
    }
}
