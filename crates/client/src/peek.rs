//! Reads stored messages without leasing them.

use std::{collections::VecDeque, time::Duration};

use swarmmq_protocol::{
    error::Code,
    frame::{Peek, StartAt},
    id::{Address, Offset, ShardId},
    limits::FRAME_BYTES_MAX,
    position::Position,
};

use crate::{Error, Seen, SwarmMq, commands::Request, parse_address};

/// Largest number of messages in one peek request.
const PEEK_MESSAGES: u16 = 256;
/// Pause of a follower that has found no message in any shard.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);
/// Pauses after which it asks where the address is.
const PAUSES_PER_RESOLVE: u64 = 20;

impl SwarmMq {
    /// Reads all messages of an address without leasing them, oldest first in each shard. Changes
    /// nothing.
    ///
    /// All messages are held in memory at once. For large addresses use [`SwarmMq::peek_first`] or
    /// [`SwarmMq::peek_pages`].
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// producer.send(Message::new("shop.orders", "two apples")).await?;
    /// assert_eq!(client.peek("shop.orders", None).await?[0].body, "two apples");
    /// # Ok(()) });
    /// ```
    pub async fn peek(&self, address: &str, start: Option<StartAt>) -> Result<Vec<Seen>, Error> {
        peek(self, address, start, usize::MAX).await
    }

    /// Like [`SwarmMq::peek`], but returns at most `messages_max` messages.
    ///
    /// [`Error::Open`] names the first message that cannot be decrypted. The deadline starts anew
    /// for each request of up to 256 messages.
    pub async fn peek_first(
        &self,
        address: &str,
        start: Option<StartAt>,
        messages_max: usize,
    ) -> Result<Vec<Seen>, Error> {
        peek(self, address, start, messages_max).await
    }

    /// Reads messages of an address page by page without leasing them, oldest first in each shard.
    /// Changes nothing.
    ///
    /// * `messages_max`: total limit, including messages that cannot be decrypted.
    /// * Fails like [`SwarmMq::resolve`] if the address does not exist.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(swarmmq_client::Message::new("jobs", "")).await?;
    /// let mut pages = client.peek_pages("jobs", None, 10_000).await?;
    /// while let Some(page) = pages.next_page().await? {
    ///     for message in page {
    ///         println!("{} bytes", message?.body.len());
    ///     }
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn peek_pages(
        &self,
        address: &str,
        start: Option<StartAt>,
        messages_max: usize,
    ) -> Result<Peeking, Error> {
        let address = parse_address(address)?;
        let shards = self.shards_of(&address).await?;
        if shards.len() > 1 && matches!(start, Some(StartAt::Position(_))) {
            let message = format!("{address} has several shards, so no position holds for all");
            return Err(Error::Failed { code: Code::OrderConflict, message });
        }
        let cursor = |shard| Cursor { shard, start, from_offset: Offset(0) };
        Ok(Peeking {
            client: self.clone(),
            address,
            cursors: shards.into_iter().map(cursor).collect(),
            left: messages_max,
            is_delayed: false,
            follows: false,
        })
    }

    /// Like [`SwarmMq::peek_pages`], but waits for further messages instead of ending.
    ///
    /// It keeps no message from being deleted. If one after the starting position, or a new one, is
    /// gone before it is read, a page fails with code `position_gone`: give the address a
    /// [minimum age](crate::AddressOptions::min_age).
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// # for body in ["apples", "pears"] { producer.send(Message::new("shop.orders", body)).await?; }
    /// # let stored = client.peek("shop.orders", None).await?[0].position();
    /// let mut pages = client.follow("shop.orders", Some(stored.after())).await?;
    /// while let Some(page) = pages.next_page().await? {
    ///     for message in page {
    ///         let message = message?;
    ///         println!("store {} with its {} bytes", message.position(), message.body.len());
    /// #       assert_eq!(message.body, "pears");
    ///     }
    /// #   break;
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn follow(&self, address: &str, start: Option<StartAt>) -> Result<Peeking, Error> {
        let peeking = self.peek_pages(address, start, usize::MAX).await?;
        Ok(Peeking { follows: true, ..peeking })
    }

    /// Like [`SwarmMq::peek_pages`], for the messages that are not due yet, in the order in which
    /// each shard has stored them.
    pub async fn peek_delayed(&self, address: &str, messages_max: usize) -> Result<Peeking, Error> {
        let peeking = self.peek_pages(address, None, messages_max).await?;
        Ok(Peeking { is_delayed: true, ..peeking })
    }
}

/// Reads an address page by page, created with [`SwarmMq::peek_pages`]. Keeps no messages: each
/// page belongs to the caller.
#[derive(Debug)]
pub struct Peeking {
    client: SwarmMq,
    address: Address,
    /// Of the shards that are not read to their end. Reading continues in the first one.
    cursors: VecDeque<Cursor>,
    left: usize,
    is_delayed: bool,
    follows: bool,
}

/// Where reading continues in one shard.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    shard: ShardId,
    start: Option<StartAt>,
    from_offset: Offset,
}

impl Peeking {
    /// Returns the next messages, at least one and at most 256 (about 1 MiB, or one larger
    /// message). `None` at the end.
    ///
    /// * A message that cannot be decrypted is an [`Error::Open`] with its id.
    /// * Fails if the cluster refuses or does not answer.
    ///   [`Options::deadline`](crate::Options::deadline) applies to each request. After a failure
    ///   it can be called again.
    /// * Cancel safe: the next call fetches a page again if its future was dropped.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Result<Seen, Error>>>, Error> {
        let mut empty_pages = 0;
        let mut pauses = 0;
        while self.left > 0
            && let Some(cursor) = self.cursors.front().copied()
        {
            if self.follows && empty_pages == self.cursors.len() {
                empty_pages = 0;
                pauses += 1;
                tokio::time::sleep(FOLLOW_PAUSE).await;
                if pauses % PAUSES_PER_RESOLVE == 0 {
                    self.follow_move().await?;
                }
                continue;
            }
            let peek = Peek {
                address: self.address.clone(),
                shard: cursor.shard,
                start: cursor.start,
                from_offset: cursor.from_offset,
                messages_max: u16::try_from(self.left).unwrap_or(u16::MAX).min(PEEK_MESSAGES),
                bytes_max: FRAME_BYTES_MAX as u32 / 4,
                is_delayed: self.is_delayed,
            };
            let (mut messages, next, end) =
                self.client.call(self.client.deadline, |reply| Request::Peek(peek, reply)).await?;
            if !end && next <= cursor.from_offset {
                let message = "the node's response has an offset that does not advance".into();
                return Err(Error::Failed { code: Code::Malformed, message });
            }
            self.cursors.pop_front();
            if self.follows {
                self.cursors.push_back(self.advanced(cursor, next, end));
            } else if !end {
                self.cursors.push_front(self.advanced(cursor, next, end));
            }
            messages.truncate(self.left);
            self.left -= messages.len();
            if !messages.is_empty() {
                return Ok(Some(messages.into_iter().map(|(_, seen)| seen).collect()));
            }
            empty_pages += 1;
        }
        Ok(None)
    }

    /// Continues in another shard if the address has moved there, which it does only when empty.
    async fn follow_move(&mut self) -> Result<(), Error> {
        let shards = self.client.shards_of(&self.address).await?;
        if !self.cursors.iter().all(|cursor| shards.contains(&cursor.shard)) {
            let cursor = |shard| Cursor { shard, start: None, from_offset: Offset(0) };
            self.cursors = shards.into_iter().map(cursor).collect();
        }
        Ok(())
    }

    /// The cursor at offset `next`. From a position or from the end on, it names the last position,
    /// so that the node refuses a gap.
    fn advanced(&self, cursor: Cursor, next: Offset, is_at_end: bool) -> Cursor {
        let mut start = cursor.start;
        if is_at_end || matches!(start, Some(StartAt::Position(_))) {
            let address = self.address.to_string();
            let last = next.0.checked_sub(1).map(Offset);
            start = last.map(|offset| Position { address, shard: cursor.shard, offset }.after());
        }
        Cursor { start, from_offset: next, ..cursor }
    }
}

async fn peek(
    client: &SwarmMq,
    address: &str,
    start: Option<StartAt>,
    messages_max: usize,
) -> Result<Vec<Seen>, Error> {
    let mut peeking = client.peek_pages(address, start, messages_max).await?;
    let mut seen = Vec::new();
    while let Some(page) = peeking.next_page().await? {
        for message in page {
            seen.push(message?);
        }
    }
    Ok(seen)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarmmq_protocol::id::ClusterId;
    use swarmmq_seal::OpenError;
    use tokio::sync::mpsc;

    use super::*;
    use crate::commands::Command;

    /// Answers the next peek request. `page`: number of messages (all undecryptable), next offset,
    /// and whether the shard ends there.
    async fn respond(
        inbox: &mut mpsc::UnboundedReceiver<Command>,
        page: (usize, u64, bool),
    ) -> Peek {
        let Some(Command::Request(Request::Peek(peek, reply), _)) = inbox.recv().await else {
            panic!()
        };
        let messages =
            vec![
                (peek.from_offset, Err(Error::Open { id: "x".into(), error: OpenError::Forged }));
                page.0
            ];
        reply.send(Ok((messages, Offset(page.1), page.2))).unwrap();
        peek
    }

    #[tokio::test]
    async fn peeking_pages_through_all_shards_and_stops_at_the_message_limit() {
        let (commands, mut inbox) = mpsc::unbounded_channel();
        let client = SwarmMq {
            commands,
            tasks: Default::default(),
            cluster: ClusterId(1),
            deadline: Duration::from_secs(1),
            states: crate::events::channel(1).1,
            requesters: Arc::default(),
        };
        let cursor = |shard| Cursor { shard: ShardId(shard), start: None, from_offset: Offset(0) };
        let mut peeking = Peeking {
            client,
            address: Address::parse("a").unwrap(),
            cursors: [0, 1, 2].map(cursor).into(),
            left: 302,
            is_delayed: false,
            follows: false,
        };
        // Shard 1 is empty; shard 2 returns more messages than requested.
        let reading = async {
            let mut sizes = Vec::new();
            while let Some(page) = peeking.next_page().await.unwrap() {
                sizes.push(page.len());
            }
            sizes
        };
        let responding = async {
            let mut requested = Vec::new();
            for page in [(256, 300, false), (44, 400, true), (0, 0, true), (5, 9, false)] {
                let peek = respond(&mut inbox, page).await;
                requested.push((peek.shard.0, peek.from_offset.0, peek.messages_max));
            }
            requested
        };
        let (sizes, requested) = tokio::join!(reading, responding);
        assert_eq!(requested, [(0, 0, 256), (0, 300, 46), (1, 0, 2), (2, 0, 2)]);
        assert_eq!(sizes, [256, 44, 2]);

        // A node that returns the same offset again causes an error instead of an endless loop.
        peeking.left = 1;
        let (page, _) = tokio::join!(peeking.next_page(), respond(&mut inbox, (0, 9, false)));
        assert_eq!(page.unwrap_err().code(), "malformed");
    }
}
