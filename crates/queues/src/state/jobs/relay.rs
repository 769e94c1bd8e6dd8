//! Both ends of the [streams](crate::relay) of follow-ups: the outboxes, and their targets.

use swarmmq_admin::job::Sealed;
use swarmmq_protocol::id::{Address, ShardId};

use super::{Kept, State, place_of};
use crate::{
    bug::Bug,
    fact::Fact,
    job_event::JobFact,
    jobs::{Outbox, outbox_key},
    message::Message,
    payload::Position,
    relay::{Handoff, Mark, Route, Standing, Stream},
};

impl State {
    /// Puts a message at the end of the outbox for its address.
    pub(super) fn post(&mut self, route: Route, message: Message, facts: &mut Vec<Fact>) {
        let address = message.head.lane.address.clone();
        let empty = Outbox { shard: route.shard, messages: 0, bytes: 0 };
        let outbox =
            self.jobs.tables.outboxes.entry((address.clone(), route.part)).or_insert(empty);
        outbox.messages += 1;
        outbox.bytes += u64::from(message.length);
        let message =
            Message { key: Some(outbox_key(route.part)), published_at: self.time, ..message };
        self.park(Kept::Held, message);
        let fact = JobFact::Stream(Stream::Outbox(address, route.part));
        if !matches!(facts.last(), Some(Fact::Job(last)) if *last == fact) {
            facts.push(Fact::Job(fact));
        }
    }

    /// Stores those of the follow-ups that continue their stream.
    pub(super) fn take_follow_ups(
        &mut self,
        body: Position,
        (address, part): (&Address, u32),
        handoff: &Handoff,
        items: &[(Mark, Sealed)],
        facts: &mut Vec<Fact>,
    ) -> Standing {
        let stream = (address.clone(), handoff.from, part);
        let mut mark = self.jobs.tables.arrived.get(&stream).copied();
        let is_open = self.accepting(address).is_ok();
        let known = match self.bugs.has(Bug::TakeRelayedTwice) {
            true => Some(0),
            false => handoff.known(mark, items.iter().map(|(mark, _)| *mark)),
        };
        let new = known.filter(|_| is_open).map_or(&[][..], |known| &items[known..]);
        if let Some((last, _)) = new.last() {
            let messages = new.iter().map(|(_, sealed)| (place_of(body, sealed), &sealed.batch));
            self.store_owed(address, messages, None, facts);
            self.jobs.tables.arrived.insert(stream, *last);
            mark = Some(*last);
        }
        Standing { mark, time: self.time, is_open }
    }

    /// Deletes the items of `stream` up to `mark`, and follows a move of its address.
    pub(super) fn forget_relayed(
        &mut self,
        stream: &Stream,
        mark: Option<Mark>,
        moved: Option<(ShardId, ShardId)>,
    ) {
        let last = mark.filter(|it| self.jobs.has_item(stream, *it)).map(|it| it.offset);
        let is_relayed = |offset: u64| Some(offset) <= last;
        match stream {
            Stream::Counts(shard) => {
                let Some(reports) = self.jobs.tables.reports.get_mut(shard) else { return };
                reports.drain(..reports.partition_point(|it| is_relayed(it.mark.offset)));
                if reports.is_empty() {
                    self.jobs.tables.reports.remove(shard);
                }
            }
            Stream::Outbox(address, part) => {
                let key = (address.clone(), *part);
                let Some(mut outbox) = self.jobs.tables.outboxes.remove(&key) else { return };
                let offsets = self.jobs.follow_ups((address, *part), 0).map(|(offset, _)| offset);
                for offset in Vec::from_iter(offsets.take_while(|it| is_relayed(*it))) {
                    let message = self.unpark(Kept::Held, address, offset).expect("it was listed");
                    outbox.messages -= 1;
                    outbox.bytes -= u64::from(message.length);
                }
                if let Some((_, to)) = moved.filter(|(from, _)| *from == outbox.shard) {
                    outbox.shard = to;
                }
                if outbox.messages > 0 {
                    self.jobs.tables.outboxes.insert(key, outbox);
                }
            }
        }
    }
}
