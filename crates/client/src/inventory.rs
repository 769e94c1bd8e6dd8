//! Reads all messages of an address with their state, for `swarmmq dump`.

use std::collections::BTreeMap;

use swarmmq_admin::{
    request::AdminRequest,
    response::AdminResponse,
    transfer::{InventoryItem, InventoryPage, InventoryQuery},
};
use swarmmq_protocol::{
    frame::Peek,
    id::{Address, Offset, ShardId},
    limits::PEEK_BYTES_MAX,
};

use crate::{Error, Seen, SwarmMq};

#[doc(hidden)]
impl SwarmMq {
    /// The shards of `address`. One that it has left comes first.
    pub async fn shards(&self, address: &Address) -> Result<Vec<ShardId>, Error> {
        Ok(self.shards_of(address).await?.into())
    }

    /// One page of the messages of an address, without their content. Needs `admin` for it.
    pub async fn inventory(&self, query: InventoryQuery) -> Result<InventoryPage, Error> {
        let from_offset = query.from_offset;
        match self.admin(AdminRequest::MessageInventory(query)).await? {
            Some(AdminResponse::Inventory(page))
                if page.next_offset.is_none_or(|next| next > from_offset) =>
            {
                Ok(page)
            }
            _ => Err(Error::unexpected()),
        }
    }

    /// The contents of `items` by their offsets. Those that have moved or gone since are left out.
    pub async fn open_inventory(
        &self,
        query: &InventoryQuery,
        items: &[InventoryItem],
    ) -> Result<BTreeMap<Offset, Result<Seen, Error>>, Error> {
        let mut contents = BTreeMap::new();
        for (is_dead, is_delayed) in [(false, true), (false, false), (true, false)] {
            let all = items.iter().map(|item| &item.listed);
            let part = all.filter(|listed| {
                listed.progress.is_some() == is_dead && listed.due_at.is_some() == is_delayed
            });
            let dead_address = query.address.dead_letter().filter(|_| is_dead);
            let peek = Peek {
                address: dead_address.unwrap_or_else(|| query.address.clone()),
                shard: query.shard,
                start: None,
                from_offset: query.from_offset,
                messages_max: 0,
                bytes_max: PEEK_BYTES_MAX,
                is_delayed,
            };
            let found = self.open_listed(peek, &Vec::from_iter(part.cloned())).await?;
            contents.extend(found.into_iter().map(|it| (it.listed.offset, it.content)));
        }
        Ok(contents)
    }
}
