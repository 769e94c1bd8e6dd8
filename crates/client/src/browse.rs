//! Lists the messages of an address by their state, with their content.

use std::collections::BTreeMap;

use swarmmq_admin::{
    message::{ListedMessage, MessageQuery, MessageState},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{
    error::Code,
    frame::Peek,
    id::{Offset, ShardId},
    limits::PEEK_BYTES_MAX,
};

use crate::{Error, Seen, SwarmMq, commands::Request, parse_address, parse_group};

/// Sealed bytes after which a page ends.
const PAGE_BYTES: u64 = 1 << 20;

/// Where [`SwarmMq::browse`] continues. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Lower shards are done.
    pub shard: u32,
    /// In that shard, lower offsets are done.
    pub offset: u64,
}

/// A message that [`SwarmMq::browse`] has found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Browsed {
    /// Shard that stores it.
    pub shard: ShardId,
    /// What the cluster knows of it.
    pub listed: ListedMessage,
    /// The message, or why this principal cannot read it.
    pub content: Result<Seen, Error>,
}

impl SwarmMq {
    /// Reads the next messages of `address` that are in `state` for `group`, oldest first in each
    /// shard. Changes nothing, and takes no lease. Also returns where to continue; `None` at the
    /// end. A page can be empty before that.
    ///
    /// * Without a group: the dead letters of all groups, and as ready all that is due.
    /// * A page has at most `messages_max` messages, at most 256, and about 1 MiB or one message.
    ///   Its cost does not depend on the backlog.
    /// * It needs the rule `consume`; for dead letters that of [`SwarmMq::dead_letters`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::{Cursor, Message, MessageState};
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// producer.send(Message::new("mail", "now")).await?;
    /// producer.send(Message::new("mail", "later").delay(Duration::from_secs(60))).await?;
    /// let (found, next) =
    ///     client.browse("mail", None, MessageState::Delayed, Cursor::default(), 50).await?;
    /// assert_eq!((found.len(), next), (1, None));
    /// assert_eq!(found[0].content.clone()?.body, "later");
    /// # Ok(()) });
    /// ```
    pub async fn browse(
        &self,
        address: &str,
        group: Option<&str>,
        state: MessageState,
        from: Cursor,
        messages_max: usize,
    ) -> Result<(Vec<Browsed>, Option<Cursor>), Error> {
        let (address, group) =
            (parse_address(address)?.base(), group.map(parse_group).transpose()?);
        let dead = address.dead_letter().filter(|_| state == MessageState::DeadLetter);
        let queue = dead.unwrap_or_else(|| address.clone());
        let shards = self.shards_of(&queue).await?;
        let first_from = |least| shards.iter().map(|it| it.0).filter(|it| *it >= least).min();
        let Some(shard) = first_from(from.shard).map(ShardId) else {
            return Ok((Vec::new(), None));
        };
        let from_offset = Offset(if shard.0 == from.shard { from.offset } else { 0 });
        let query = MessageQuery { address, shard, state, group, from_offset };
        let Some(AdminResponse::Messages(mut page)) =
            self.admin(AdminRequest::MessageList(query)).await?
        else {
            return Err(Error::unexpected());
        };
        let mut bytes = 0;
        let fitting = page.messages.iter().take(messages_max.max(1)).take_while(|it| {
            bytes += u64::from(it.bytes);
            bytes - u64::from(it.bytes) < PAGE_BYTES
        });
        let rest = page.messages.split_off(fitting.count());
        let next = match rest.first().map(|it| it.offset).or(page.next_offset) {
            Some(offset) if offset <= from_offset => return Err(Error::unexpected()),
            Some(Offset(offset)) => Some(Cursor { shard: shard.0, offset }),
            None => first_from(shard.0 + 1).map(|shard| Cursor { shard, offset: 0 }),
        };
        let peek = Peek {
            address: queue,
            shard,
            start: None,
            from_offset,
            messages_max: 0,
            bytes_max: PEEK_BYTES_MAX,
            is_delayed: state == MessageState::Delayed,
        };
        Ok((self.open_listed(peek, &page.messages).await?, next))
    }

    /// Adds their content to messages. Those that have left since they were listed are left out.
    pub(crate) async fn open_listed(
        &self,
        peek: Peek,
        mut left: &[ListedMessage],
    ) -> Result<Vec<Browsed>, Error> {
        let (shard, mut found) = (peek.shard, Vec::new());
        let browsed =
            |listed: &ListedMessage, content| Browsed { shard, listed: listed.clone(), content };
        while let Some(first) = left.first() {
            let peek = Peek {
                from_offset: first.content_at,
                messages_max: left.len() as u16,
                ..peek.clone()
            };
            let (contents, next, is_end) =
                match self.call(self.deadline, |it| Request::Peek(peek, it)).await {
                    Err(error @ Error::Failed { code: Code::NotAllowed, .. }) => {
                        found.extend(left.iter().map(|it| browsed(it, Err(error.clone()))));
                        break;
                    }
                    page => page?,
                };
            let id_of = |content: &Result<Seen, Error>| match content {
                Ok(seen) => Ok(seen.id.to_string()),
                Err(Error::Open { id, .. }) => Ok(id.clone()),
                Err(error) => Err(error.clone()),
            };
            let contents = contents.into_iter().map(|(_, it)| Ok((id_of(&it)?, it)));
            let contents: BTreeMap<_, _> = contents.collect::<Result<_, Error>>()?;
            let read = first.content_at..if is_end { Offset(u64::MAX) } else { next };
            let passed = left.iter().take_while(|it| read.contains(&it.content_at)).count();
            for listed in left.split_off(..passed.max(1)).expect("they were counted") {
                found.extend(
                    contents.get(&listed.id.to_string()).map(|it| browsed(listed, it.clone())),
                );
            }
        }
        Ok(found)
    }
}
