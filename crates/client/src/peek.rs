//! Reads stored messages without leasing them.

use std::collections::VecDeque;

use swarmmq_protocol::{
    error::Code,
    frame::{Peek, StartAt},
    id::{Address, Offset, ShardId},
    limits::FRAME_BYTES_MAX,
};

use crate::{Error, Seen, SwarmMq, commands::Request, parse_address};

/// Largest number of messages in one peek request.
const PEEK_MESSAGES: u16 = 256;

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
        Ok(Peeking {
            client: self.clone(),
            address,
            start,
            shards,
            from_offset: Offset(0),
            left: messages_max,
            is_delayed: false,
        })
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
    start: Option<StartAt>,
    /// Shards not read to their end. Reading continues in the first one at `from_offset`.
    shards: VecDeque<ShardId>,
    from_offset: Offset,
    left: usize,
    is_delayed: bool,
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
        while self.left > 0
            && let Some(shard) = self.shards.front().copied()
        {
            let peek = Peek {
                address: self.address.clone(),
                shard,
                start: self.start,
                from_offset: self.from_offset,
                messages_max: u16::try_from(self.left).unwrap_or(u16::MAX).min(PEEK_MESSAGES),
                bytes_max: FRAME_BYTES_MAX as u32 / 4,
                is_delayed: self.is_delayed,
            };
            let (mut messages, next, end) =
                self.client.call(self.client.deadline, |reply| Request::Peek(peek, reply)).await?;
            if end {
                self.shards.pop_front();
                self.from_offset = Offset(0);
            } else if next > self.from_offset {
                self.from_offset = next;
            } else {
                let message = "the node's response has an offset that does not advance".into();
                return Err(Error::Failed { code: Code::Malformed, message });
            }
            messages.truncate(self.left);
            self.left -= messages.len();
            if !messages.is_empty() {
                return Ok(Some(messages));
            }
        }
        Ok(None)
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
    use std::{sync::Arc, time::Duration};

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
        let messages = vec![Err(Error::Open { id: "x".into(), error: OpenError::Forged }); page.0];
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
        let mut peeking = Peeking {
            client,
            address: Address::parse("a").unwrap(),
            start: None,
            shards: [ShardId(0), ShardId(1), ShardId(2)].into(),
            from_offset: Offset(0),
            left: 302,
            is_delayed: false,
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
