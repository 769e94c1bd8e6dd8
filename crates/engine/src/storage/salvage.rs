//! Reads the whole log for shards that [search](swarmmq_replica::shard::Store::is_salvaging) it for
//! their missing payloads. It is not paced, because no segment is released until it ends.

use std::collections::VecDeque;

use bytes::Bytes;
use swarmmq_replica::{
    log::{self, Extent, scanner::Scanner},
    shard::set::{ShardIndex, Shards},
};

use super::{Reading, Storage};

/// One pass over the log. It has one read in progress.
#[derive(Debug)]
pub(super) struct Salvage {
    shards: Vec<ShardIndex>,
    current: Scanner,
    waiting: VecDeque<u32>,
}

impl Storage {
    /// Begins a pass if a shard waits for one.
    pub(crate) fn begin_salvage(&mut self, config: log::Config, shards: &Shards) {
        let salvaging = Vec::from_iter(shards.data().filter(|it| shards[*it].store.is_salvaging()));
        if self.salvage.is_none() && !salvaging.is_empty() {
            let mut waiting = VecDeque::from_iter(self.space.segments.keys().copied());
            let Some(first) = waiting.pop_front() else { return };
            let current = Scanner::new(config, first);
            self.read_next(Salvage { shards: salvaging, current, waiting });
        }
    }

    fn read_next(&mut self, salvage: Salvage) {
        let Extent { place, length } = salvage.current.next_piece();
        self.read(Reading::Salvage, place, self.writer.readable(place, length));
        self.salvage = Some(salvage);
    }

    /// Passes the records of a piece to their shards. A piece that cannot be read has none.
    pub(crate) fn salvaged(
        &mut self,
        config: log::Config,
        shards: &mut Shards,
        result: Result<Bytes, String>,
    ) {
        let mut salvage = self.salvage.take().expect("it has requested the read");
        let piece = result.unwrap_or_else(|_| {
            let Extent { place, length } = salvage.current.next_piece();
            vec![0; self.writer.readable(place, length) as usize].into()
        });
        salvage.current.push(&piece, |record| {
            let index = salvage.shards.iter().find(|it| shards[**it].id().0 == record.shard);
            index.into_iter().for_each(|index| shards.get_mut(*index).store.salvage(&record));
        });
        // Without a search, the segments may be gone.
        salvage.shards.retain(|index| shards[*index].store.is_salvaging());
        if piece.is_empty() {
            let Some(next) = salvage.waiting.pop_front() else {
                return salvage
                    .shards
                    .iter()
                    .for_each(|it| shards.get_mut(*it).store.end_salvage());
            };
            salvage.current = Scanner::new(config, next);
        }
        if !salvage.shards.is_empty() {
            self.read_next(salvage);
        }
    }
}
