//! Refuses a start at a position that an address cannot have, or does not keep.

use swarmmq_admin::format::FOURTH;
use swarmmq_catalog::Catalog;
use swarmmq_protocol::{error::Code, id::Address, position::Mark};
use swarmmq_queues::{settings::Start, state::State};

pub(crate) const GONE: &str = "the address does not keep the messages from this position on, or never had this position\nnext: check the position; `swarmmq address set --min-age` keeps settled messages, and `start` reads all that is left";
const FOREIGN: &str =
    "this is a position of another address\nnext: give one that a message of this address has had";
const SEVERAL_SHARDS: &str = "an address with several shards has no single order, so a group cannot begin at a position\nnext: give a time";
const NEEDS_FORMAT: &str = "positions need data format 4\nnext: `swarmmq upgrade finalize`";

/// A code and its text.
type Refusal = (Code, &'static str);

/// At a gateway: whether the leader of the shard of `mark` may be asked for it.
pub(crate) fn check(catalog: &Catalog, address: &Address, mark: &Mark) -> Result<(), Refusal> {
    if catalog.members.format < FOURTH {
        return Err((Code::Version, NEEDS_FORMAT));
    }
    if !mark.is_of(address) {
        return Err((Code::ForeignPosition, FOREIGN));
    }
    Ok(())
}

/// The same for the start of a group, which holds in all shards of its address.
pub(crate) fn check_for_group(
    catalog: &Catalog,
    address: &Address,
    mark: &Mark,
) -> Result<(), Refusal> {
    check(catalog, address, mark)?;
    match catalog.addresses.get(&address.base()).map(|entry| entry.shards) {
        Some(shards) if shards.len() > 1 => Err((Code::OrderConflict, SEVERAL_SHARDS)),
        Some(shards) if shards.contains(mark.shard) => Ok(()),
        _ => Err((Code::PositionGone, GONE)),
    }
}

/// At the leader of its shard: whether `start` is a position whose messages are gone.
pub(crate) fn is_gone(state: &State, address: &Address, start: Option<Start>) -> bool {
    let Some(Start::Position(mark)) = start else { return false };
    state.queues.get(address).is_none_or(|queue| !queue.keeps(&mark))
}
