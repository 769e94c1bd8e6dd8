//! Dead letters: listing them, redriving them to a group, and purging them.

use std::collections::{BTreeSet, VecDeque};

use swarmmq_admin::{
    dead_letter::{DeadLetterFilter, DeadLetterInfo, DeadLetterPage, DeadLetterRequest},
    request::AdminRequest,
    response::AdminResponse,
};
use swarmmq_protocol::{
    frame::Peek,
    id::{Address, GroupName, Offset, ShardId},
    limits::{DEAD_LETTERS_MAX, FRAME_BYTES_MAX},
};

use crate::{Error, Seen, SwarmMq, commands::Request, parse_address, parse_group};

/// The result of [`SwarmMq::redrive_all`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redriven {
    /// Dead letters that their groups have got back.
    pub moved: u64,
    /// Dead letters that match, but a consumer holds them or their group was removed.
    pub stayed: u64,
}

/// A dead letter without its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// Shard that stores it. Shard and [`DeadLetterInfo::offset`] identify a dead letter.
    pub shard: ShardId,
    /// Metadata that the cluster has.
    pub info: DeadLetterInfo,
}

impl SwarmMq {
    /// Lists the dead letters of `address` (with or without `.dlq`) that match `filter`. Changes
    /// nothing.
    ///
    /// * [`Error::Failed`] with code `not_allowed`: listing needs `admin` on the address or
    ///   `consume` on its `.dlq`.
    ///
    /// ```
    /// # use swarmmq_client::{DeadLetterFilter, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(Message::new("shop.orders", "apples")).await?;
    /// # let mut consumer = client.subscribe("shop.orders", Default::default()).await?;
    /// # consumer.next().await.unwrap()?.dead_letter("no stock").await?;
    /// let mut letters = client.dead_letters("shop.orders", DeadLetterFilter::default()).await?;
    /// while let Some(page) = letters.next_page().await? {
    ///     for letter in page {
    ///         println!("{}: {}", letter.info.group, letter.info.reason);
    ///     }
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn dead_letters(
        &self,
        address: &str,
        filter: DeadLetterFilter,
    ) -> Result<DeadLetters, Error> {
        let address = parse_address(address)?.base();
        // A principal may have rules for the dead letters alone.
        let shards =
            self.shards_of(&address.dead_letter().unwrap_or_else(|| address.clone())).await?;
        Ok(DeadLetters {
            client: self.clone(),
            address,
            filter,
            shards,
            from_offset: Offset(0),
            end: None,
        })
    }

    /// Fetches and decrypts the payload of a dead letter. `None`: it is no longer a dead letter.
    ///
    /// [`Error::Open`]: this client cannot decrypt it.
    pub async fn open_dead_letter(
        &self,
        address: &str,
        letter: &DeadLetter,
    ) -> Result<Option<Seen>, Error> {
        let Some(address) = parse_address(address)?.base().dead_letter() else { return Ok(None) };
        let peek = Peek {
            is_delayed: false,
            address,
            shard: letter.shard,
            start: None,
            from_offset: letter.info.offset,
            messages_max: 1,
            bytes_max: FRAME_BYTES_MAX as u32 / 4,
        };
        let (messages, ..) = self.call(self.deadline, |reply| Request::Peek(peek, reply)).await?;
        let found = messages.into_iter().find(|(offset, _)| *offset == letter.info.offset);
        found.map(|(_, seen)| seen).transpose()
    }

    /// Selects dead letters of `address` to redrive: to `to_group`, or each to the group that gave
    /// it up. [`Moving::step`] moves them.
    ///
    /// * The group gets the original messages with all attempts left; only their attempt number
    ///   shows the redrive. Other groups do not get them. Messages of one shard keep their original
    ///   order.
    /// * [`Error::Failed`] with code `not_allowed`, here or from a step: redriving needs `admin` on
    ///   the address.
    ///
    /// ```
    /// # use swarmmq_client::{DeadLetterFilter, Message};
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(Message::new("shop.orders", "apples")).await?;
    /// # let mut consumer = client.subscribe("shop.orders", Default::default()).await?;
    /// # consumer.next().await.unwrap()?.dead_letter("no stock").await?;
    /// let filter = DeadLetterFilter::default().reason("no stock");
    /// let mut moving = client.redrive("shop.orders", filter, None).await?;
    /// assert_eq!(moving.selected(), 1);
    /// while let Some(moved) = moving.step(256).await? {
    ///     println!("{moved} put back");
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn redrive(
        &self,
        address: &str,
        filter: DeadLetterFilter,
        to_group: Option<&str>,
    ) -> Result<Moving, Error> {
        let action = Action::Redrive(to_group.map(parse_group).transpose()?);
        Moving::select(self.dead_letters(address, filter).await?, action, |_| true).await
    }

    /// [`SwarmMq::redrive`] with all its steps. After an error some dead letters may have moved:
    /// call it again for the others.
    pub async fn redrive_all(
        &self,
        address: &str,
        filter: DeadLetterFilter,
    ) -> Result<Redriven, Error> {
        let mut moving = self.redrive(address, filter, None).await?;
        let mut moved = 0;
        loop {
            match moving.step(DEAD_LETTERS_MAX).await {
                Ok(Some(count)) => moved += count,
                Ok(None) => break,
                // "Failed" would say that nothing has changed.
                Err(Error::Failed { code, message }) if moved > 0 => {
                    let message = format!("after {moved} dead letters had moved: {message}");
                    return Err(Error::Unknown { code, message });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Redriven { moved, stayed: moving.held() + moving.orphaned() + moving.missed() })
    }

    /// Selects dead letters of `address` to remove for good. [`Moving::step`] removes them.
    pub async fn purge_dead_letters(
        &self,
        address: &str,
        filter: DeadLetterFilter,
    ) -> Result<Moving, Error> {
        Moving::select(self.dead_letters(address, filter).await?, Action::Purge, |_| true).await
    }
}

/// A list of dead letters, made with [`SwarmMq::dead_letters`]. What becomes a dead letter after
/// the first look at its shard is not in it.
#[derive(Debug)]
pub struct DeadLetters {
    client: SwarmMq,
    address: Address,
    filter: DeadLetterFilter,
    /// Shards with more to list. The first one continues at `from_offset`.
    shards: VecDeque<ShardId>,
    from_offset: Offset,
    /// Where the list ends in the first shard.
    end: Option<Offset>,
}

impl DeadLetters {
    /// Like [`SwarmMq::redrive`], for those of the rest of this list that `is_wanted` accepts.
    pub async fn redrive_if(
        self,
        is_wanted: impl Fn(&DeadLetter) -> bool,
    ) -> Result<Moving, Error> {
        Moving::select(self, Action::Redrive(None), is_wanted).await
    }

    /// Returns the next dead letters, at least one and at most 1,024, oldest first in each shard.
    /// `None` at the end.
    ///
    /// Cancel safe. After a failure it can be called again.
    pub async fn next_page(&mut self) -> Result<Option<Vec<DeadLetter>>, Error> {
        while let Some(shard) = self.shards.front().copied() {
            let list = DeadLetterRequest::List {
                address: self.address.clone(),
                shard,
                filter: self.filter.clone(),
                from_offset: self.from_offset,
            };
            let page = match self.client.admin(AdminRequest::DeadLetters(list)).await? {
                Some(AdminResponse::DeadLetters(page)) => page,
                _ => return Err(Error::unexpected()),
            };
            let DeadLetterPage { mut letters, next_offset, end_offset } = page;
            let end = *self.end.get_or_insert(end_offset);
            letters.retain(|letter| letter.offset < end);
            match next_offset.filter(|next| *next < end) {
                Some(next) if next <= self.from_offset => return Err(Error::unexpected()),
                Some(next) => self.from_offset = next,
                None => {
                    self.shards.pop_front();
                    (self.from_offset, self.end) = (Offset(0), None);
                }
            }
            if !letters.is_empty() {
                return Ok(Some(
                    letters.into_iter().map(|info| DeadLetter { shard, info }).collect(),
                ));
            }
        }
        Ok(None)
    }
}

#[derive(Clone, Debug)]
enum Action {
    Redrive(Option<GroupName>),
    Purge,
}

/// A redrive or purge in progress, created with [`SwarmMq::redrive`] or
/// [`SwarmMq::purge_dead_letters`].
///
/// Each dead letter moves once, whatever fails meanwhile. If this is dropped early, the remaining
/// dead letters stay; select them again to continue.
#[derive(Debug)]
pub struct Moving {
    client: SwarmMq,
    address: Address,
    action: Action,
    left: VecDeque<(ShardId, Offset)>,
    /// Dead letters of a request that got no response. They may have moved.
    unconfirmed: Option<(ShardId, Vec<Offset>)>,
    selected: u64,
    held: u64,
    orphaned: u64,
    missed: u64,
    uncertain: u64,
}

impl Moving {
    async fn select(
        mut letters: DeadLetters,
        action: Action,
        is_wanted: impl Fn(&DeadLetter) -> bool,
    ) -> Result<Self, Error> {
        let (client, address) = (letters.client.clone(), letters.address.clone());
        let shards = letters.shards.clone();
        let (mut selected, mut held, mut orphaned) = (Vec::new(), 0, 0);
        while let Some(page) = letters.next_page().await? {
            for DeadLetter { shard, info } in page.into_iter().filter(&is_wanted) {
                if info.is_held {
                    held += 1;
                } else if info.is_orphaned && matches!(action, Action::Redrive(None)) {
                    orphaned += 1;
                } else {
                    selected.push((shard, info.origin, info.offset));
                }
            }
        }
        // A shard that the address has left is listed first, and has the older messages.
        let place = |shard| shards.iter().position(|of| *of == shard);
        selected.sort_by_cached_key(|(shard, origin, offset)| (place(*shard), *origin, *offset));
        let left: VecDeque<_> =
            selected.into_iter().map(|(shard, _, offset)| (shard, offset)).collect();
        let selected = left.len() as u64;
        Ok(Self {
            client,
            address,
            action,
            left,
            unconfirmed: None,
            selected,
            held,
            orphaned,
            missed: 0,
            uncertain: 0,
        })
    }

    /// Whether the filter matched nothing, not even dead letters that cannot move.
    pub fn is_empty(&self) -> bool {
        self.selected + self.held + self.orphaned == 0
    }

    /// Number of dead letters that the steps move.
    pub fn selected(&self) -> u64 {
        self.selected
    }

    /// Number of dead letters left out because a consumer of `ADDRESS.dlq` holds them.
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Number of dead letters left out because their group was removed. To redrive them, name
    /// another group.
    pub fn orphaned(&self) -> u64 {
        self.orphaned
    }

    /// Number of selected dead letters that stayed at their step: a consumer had leased them
    /// meanwhile, their group was removed, or their payload is being repaired.
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Number of dead letters, among those that the steps have counted, that left the dead-letter
    /// queue while a response was lost. Another redrive or purge at that moment may have taken
    /// them.
    pub fn uncertain(&self) -> u64 {
        self.uncertain
    }

    /// Moves the next dead letters, at most `messages_max` and at most 1,024. Returns how many
    /// moved. The number is lower if another client moved some of them first, or some were
    /// [missed](Moving::missed). `None`: all were tried.
    ///
    /// * [`Error::Failed`] with code `backlog_full`: the address accepts no more messages now. With
    ///   code `no_such_group`: the target group does not exist. After any failure it can be called
    ///   again.
    /// * Cancel safe: the next call finds out what the previous one moved.
    pub async fn step(&mut self, messages_max: usize) -> Result<Option<u64>, Error> {
        if let Some((shard, offsets)) = self.unconfirmed.clone() {
            return self.recheck(shard, &offsets).await.map(Some);
        }
        let Some((shard, _)) = self.left.front().copied() else { return Ok(None) };
        let here = self.left.iter().take_while(|(of, _)| *of == shard).map(|(_, offset)| *offset);
        let offsets: Vec<Offset> = here.take(messages_max.clamp(1, DEAD_LETTERS_MAX)).collect();
        self.left.drain(..offsets.len());
        self.unconfirmed = Some((shard, offsets.clone()));
        let address = self.address.clone();
        let request = match self.action.clone() {
            Action::Redrive(to_group) => {
                DeadLetterRequest::Redrive { address, shard, to_group, offsets: offsets.clone() }
            }
            Action::Purge => DeadLetterRequest::Purge { address, shard, offsets: offsets.clone() },
        };
        match self.client.admin(AdminRequest::DeadLetters(request)).await {
            Ok(Some(AdminResponse::Count { messages, .. })) => {
                if messages < offsets.len() as u64 {
                    self.missed += self.remaining(shard, &offsets).await?.len() as u64;
                }
                self.unconfirmed = None;
                Ok(Some(messages))
            }
            Ok(_) => Err(Error::unexpected()),
            Err(Error::Unknown { .. }) => self.recheck(shard, &offsets).await.map(Some),
            Err(error) => {
                self.unconfirmed = None;
                self.put_back(shard, &offsets);
                Err(error)
            }
        }
    }

    fn put_back(&mut self, shard: ShardId, offsets: &[Offset]) {
        offsets.iter().rev().for_each(|offset| self.left.push_front((shard, *offset)));
    }

    /// Finds out which of `offsets` are still dead letters, and keeps those for the next step.
    async fn recheck(&mut self, shard: ShardId, offsets: &[Offset]) -> Result<u64, Error> {
        let still = self.remaining(shard, offsets).await?;
        self.put_back(shard, &still);
        self.unconfirmed = None;
        let gone = (offsets.len() - still.len()) as u64;
        self.uncertain += gone;
        Ok(gone)
    }

    /// Those of `offsets` that are still dead letters.
    async fn remaining(&self, shard: ShardId, offsets: &[Offset]) -> Result<Vec<Offset>, Error> {
        let mut letters = DeadLetters {
            client: self.client.clone(),
            address: self.address.clone(),
            filter: DeadLetterFilter::default(),
            shards: [shard].into(),
            from_offset: offsets.iter().min().copied().unwrap_or(Offset(0)),
            end: offsets.iter().max().map(|last| Offset(last.0 + 1)),
        };
        let mut there = BTreeSet::new();
        while let Some(page) = letters.next_page().await? {
            there.extend(page.into_iter().map(|letter| letter.info.offset));
        }
        Ok(offsets.iter().filter(|offset| there.contains(offset)).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarmmq_protocol::{id::ClusterId, time::WallTime};
    use tokio::sync::mpsc;

    use super::*;
    use crate::commands::Command;

    fn letter(offset: u64, origin: u64) -> DeadLetterInfo {
        DeadLetterInfo {
            offset: Offset(offset),
            origin: Offset(origin),
            group: GroupName::parse("g").unwrap(),
            reason: "why".into(),
            attempts: 1,
            failures: 1,
            dead_at: WallTime(1),
            published_at: WallTime(1),
            bytes: 9,
            is_held: false,
            is_orphaned: false,
        }
    }

    fn page(letters: Vec<DeadLetterInfo>) -> Result<Option<AdminResponse>, Error> {
        let page = DeadLetterPage { letters, next_offset: None, end_offset: Offset(100) };
        Ok(Some(AdminResponse::DeadLetters(page)))
    }

    async fn respond(
        inbox: &mut mpsc::UnboundedReceiver<Command>,
        response: Result<Option<AdminResponse>, Error>,
    ) -> DeadLetterRequest {
        let Some(Command::Request(Request::Admin(request, reply), _)) = inbox.recv().await else {
            panic!()
        };
        let AdminRequest::DeadLetters(request) = request else { panic!("{request:?}") };
        reply.send(response).unwrap();
        request
    }

    #[tokio::test]
    async fn after_a_lost_response_only_remaining_dead_letters_move_in_their_original_order() {
        let (commands, mut inbox) = mpsc::unbounded_channel();
        let client = SwarmMq {
            requesters: Default::default(),
            tasks: Default::default(),
            states: crate::events::channel(1).1,
            commands,
            cluster: ClusterId(1),
            deadline: Duration::from_secs(1),
        };
        let letters = DeadLetters {
            client,
            address: Address::parse("a").unwrap(),
            filter: DeadLetterFilter::default(),
            shards: [ShardId(0)].into(),
            from_offset: Offset(0),
            end: None,
        };
        let held = DeadLetterInfo { is_held: true, ..letter(13, 4) };
        let orphaned = DeadLetterInfo { is_orphaned: true, ..letter(14, 5) };
        let found = page(vec![letter(10, 3), letter(11, 1), letter(12, 2), held, orphaned]);
        let selecting = letters.redrive_if(|_| true);
        let (moving, _) = tokio::join!(selecting, respond(&mut inbox, found));
        let mut moving = moving.unwrap();
        assert_eq!((moving.selected(), moving.held(), moving.orphaned()), (3, 1, 1));

        let requested = |request| match request {
            DeadLetterRequest::Redrive { offsets, .. } => offsets,
            other => panic!("{other:?}"),
        };
        let responding = async {
            let lost = Error::Unknown { code: crate::Code::NotLeader, message: String::new() };
            let first = requested(respond(&mut inbox, Err(lost)).await);
            // One of the two has moved.
            respond(&mut inbox, page(vec![letter(10, 3), letter(12, 2)])).await;
            first
        };
        let (moved, first) = tokio::join!(moving.step(2), responding);
        assert_eq!((moved.unwrap(), first), (Some(1), vec![Offset(11), Offset(12)]));
        let responding = async {
            let rest =
                respond(&mut inbox, Ok(Some(AdminResponse::Count { messages: 1, skipped: None })))
                    .await;
            // A consumer has leased the other one since the selection.
            respond(&mut inbox, page(vec![letter(10, 3)])).await;
            rest
        };
        let (moved, rest) = tokio::join!(moving.step(9), responding);
        assert_eq!((moved.unwrap(), requested(rest)), (Some(1), vec![Offset(12), Offset(10)]));
        assert_eq!((moving.missed(), moving.uncertain()), (1, 1));
        assert_eq!(moving.step(9).await.unwrap(), None);
    }
}
