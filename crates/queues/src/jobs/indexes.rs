//! An index of messages for each address, outside of the queues. It keeps count of what they take.

use std::collections::BTreeMap;

use swarmmq_protocol::{
    delivery::Priority,
    id::{Address, KeyHash, Offset},
};

use crate::{
    index::{ChunkSize, Indexed, Listing, MessageIndex},
    message::Message,
    payload::Position,
    usage::{Usage, Usages},
};

/// Indexes by address. None is empty, and all list their keys.
#[derive(Clone, Debug, Default)]
pub struct Indexes {
    all: BTreeMap<Address, MessageIndex>,
    /// Local: what their messages take.
    pub(crate) usages: Usages,
}

impl FromIterator<(Address, MessageIndex)> for Indexes {
    fn from_iter<I: IntoIterator<Item = (Address, MessageIndex)>>(indexes: I) -> Self {
        let all = BTreeMap::from_iter(indexes.into_iter().filter(|(_, it)| !it.is_empty()));
        let mut usages = Usages::default();
        all.values().flat_map(MessageIndex::chunks).for_each(|chunk| usages.add_chunk(chunk));
        Self { all, usages }
    }
}

impl Indexes {
    /// Whether no address has a message.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The index of `address`.
    pub fn get(&self, address: &Address) -> Option<&MessageIndex> {
        self.all.get(address)
    }

    /// All indexes, by address.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Address, &MessageIndex)> {
        self.all.iter()
    }

    /// The same, to note where the log has their chunks.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut MessageIndex> {
        self.all.values_mut()
    }

    /// Number of the messages of `address`.
    pub fn count(&self, address: &Address) -> u64 {
        self.get(address).map_or(0, |index| index.len() as u64)
    }

    /// The messages of `address` with `key`, from the offset `from` on.
    pub fn with_key<'a>(
        &'a self,
        address: &Address,
        key: KeyHash,
        from: u64,
    ) -> impl Iterator<Item = Indexed<'a>> + use<'a> {
        let index = self.get(address).into_iter();
        index.flat_map(move |it| it.of_key((key, Priority::Normal), from, |_| true))
    }

    /// The stubs for the job that the shard has accepted at this offset.
    pub(crate) fn of_job<'a>(
        &'a self,
        address: &Address,
        accepted_as: Offset,
    ) -> impl Iterator<Item = Indexed<'a>> + use<'a> {
        let index = self.get(address).into_iter();
        index.flat_map(move |it| it.stored_anew(accepted_as).map(|at| (at, it.at(at))))
    }

    /// Stores a message after all others of `address`.
    pub(crate) fn push(
        &mut self,
        address: &Address,
        (offset, message): (u64, Message),
        size: ChunkSize,
    ) {
        let index =
            self.all.entry(address.clone()).or_insert_with(|| MessageIndex::new(Listing::Keys));
        self.usages.add(message.owner, Usage::of(&message));
        index.push(offset, message, Some(size));
        self.usages.follow(index);
    }

    pub(crate) fn remove(&mut self, address: &Address, offset: u64) -> Option<Message> {
        let index = self.all.get_mut(address)?;
        let message = index.remove(offset);
        self.usages.follow(index);
        if index.is_empty() {
            self.all.remove(address);
        }
        message.inspect(|it| self.usages.remove(it.owner, Usage::of(it)))
    }

    /// Removes all messages of `address`. Cost: O(its chunks).
    pub(crate) fn take(&mut self, address: &Address) -> Option<MessageIndex> {
        let index = self.all.remove(address)?;
        index.chunks().for_each(|chunk| self.usages.remove_chunk(chunk));
        Some(index)
    }

    /// See [`MessageIndex::set_place`].
    pub(crate) fn set_place(
        &mut self,
        address: &Address,
        offset: u64,
        place: Position,
    ) -> Option<Message> {
        let index = self.all.get_mut(address)?;
        let old = index.set_place(offset, place);
        self.usages.follow(index);
        old
    }

    /// Changes times or positions of all messages. Cost: O(messages).
    pub(crate) fn change_all(&mut self, change: impl Fn(&mut Message)) {
        for index in self.all.values_mut() {
            index.change_all(&change);
            self.usages.follow(index);
        }
    }

    /// Asserts the invariants. Cost: O(messages).
    pub(crate) fn check(&self) {
        self.all.values().for_each(MessageIndex::check);
        let anew = Self::from_iter(self.all.clone());
        assert_eq!(anew.all.len(), self.all.len(), "no index is empty");
        assert_eq!(anew.usages, self.usages, "what jobs take, counted per owner");
    }
}
