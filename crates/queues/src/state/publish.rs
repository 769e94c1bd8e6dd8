//! Accepts each message once: by the sequence of its producer, and by its deduplication key.

use swarmmq_protocol::{
    delivery::Due,
    envelope::{self, HeaderView},
    error::Code,
    id::{Address, DedupHash, KeyHash, Offset, ProducerId, Sequence},
};

use super::State;
use crate::{
    bug::Bug,
    clock::deadline,
    dedup_keys::{DedupLimit, UsedKey},
    fact::Fact,
    message::{Message, Timing},
    outcome::{Placed, PlacedRun},
    owner::Owner,
    payload::{Position, crc32c},
    producers::Verdict,
};

impl State {
    pub(crate) fn publish(
        &mut self,
        body: Position,
        messages: &[u8],
        at: u32,
        dedup: DedupLimit,
        facts: &mut Vec<Fact>,
    ) -> Vec<PlacedRun> {
        let mut runs: Vec<PlacedRun> = Vec::new();
        let mut rest = messages;
        let mut address: Result<Address, Code> = Err(Code::NoSuchAddress);
        let same_key = self.bugs.has(Bug::LockAllKeysTogether).then_some(KeyHash([0; 16]));
        while !rest.is_empty() {
            let from = at + (messages.len() - rest.len()) as u32;
            let Ok((sealed, after)) = envelope::split_sealed(rest) else {
                unreachable!("the leader proposes only batches that it has parsed");
            };
            let length = (rest.len() - after.len()) as u32;
            let bytes = &rest[..length as usize];
            rest = after;

            let header = sealed.header();
            let known = address.as_ref().is_ok_and(|known| known.as_str() == header.address());
            if !known {
                address = self.accepting(header.address());
                facts.extend(address.iter().cloned().map(Fact::Ready));
            }
            let mut verdict =
                self.producers.classify(header.producer(), header.epoch(), header.sequence());
            if verdict == Verdict::Gap && self.bugs.has(Bug::AcceptGaps) {
                self.accept_gap(header.producer(), header.sequence());
                verdict = Verdict::New;
            }
            let placed = match verdict {
                Verdict::Seen(offset) => Placed::Seen(offset),
                Verdict::Gap => Placed::Refused(Code::Gap),
                Verdict::Fenced => Placed::Refused(Code::Fenced),
                Verdict::NotOpen => Placed::Refused(Code::NotOpen),
                Verdict::New if !self.producers.salt_matches(header.producer(), &header.salt()) => {
                    Placed::Refused(Code::NotOpen)
                }
                Verdict::New => match &address {
                    Err(code) => Placed::Refused(*code),
                    Ok(address) => {
                        let message = Message {
                            place: Position { segment: body.segment, offset: body.offset + from },
                            length,
                            crc: crc32c(bytes),
                            published_at: self.time,
                            key: header.key_hash().map(|key| same_key.unwrap_or(key)),
                            owner: Owner::of_message(address, header.producer()),
                            ..Message::blank(Offset(self.next_offset))
                        };
                        self.place(address, &header, message, dedup)
                    }
                },
            };
            extend_runs(&mut runs, placed);
        }
        runs
    }

    /// The address with this name, if its queue here takes messages.
    pub(crate) fn accepting(&self, name: &str) -> Result<Address, Code> {
        let address = Address::parse_any(name).map_err(|_| Code::NoSuchAddress)?;
        match self.queues.get(&address) {
            None => Err(Code::NoSuchAddress),
            Some(queue) if !queue.takes_messages() => Err(Code::Moving),
            Some(_) => Ok(address),
        }
    }

    /// Gives a message the next offset, unless an earlier one has its deduplication key.
    pub(crate) fn place(
        &mut self,
        address: &Address,
        header: &HeaderView<'_>,
        mut message: Message,
        dedup: DedupLimit,
    ) -> Placed {
        if let Err(code) = self.schedule(address, header, &mut message) {
            return Placed::Refused(code);
        }
        let (producer, sequence) = (header.producer(), header.sequence());
        let offset = Offset(self.next_offset);
        match header.dedup().map(|key| self.take_dedup_key(address, key, message.owner, dedup)) {
            Some(Err(code)) => return Placed::Refused(code),
            Some(Ok(Some(first))) => {
                // The sequence still counts as used: the next one is no gap, and copies get the
                // same response.
                let first = self.queues[address].own(first);
                self.producers.take(self.time, producer, sequence, first);
                return Placed::Seen(first);
            }
            Some(Ok(None)) | None => {}
        }
        self.next_offset += 1;
        self.producers.take(self.time, producer, sequence, offset);
        self.add(address.clone(), offset.0, message);
        Placed::New(offset)
    }

    /// Reserves `key` for the next message, or returns the offset of the message that has
    /// it.
    pub(crate) fn take_dedup_key(
        &mut self,
        address: &Address,
        key: DedupHash,
        owner: Owner,
        limit: DedupLimit,
    ) -> Result<Option<Offset>, Code> {
        self.dedup_keys.forget(self.deletion_time());
        if let Some(first) = self.dedup_keys.find(address, &key)
            && !self.bugs.has(Bug::IgnoreDedupKeys)
        {
            return Ok(Some(first));
        }
        if self.bugs.has(Bug::ShareDedupKeys)
            && let Some((_, taken)) = self.dedup_keys.iter().find(|(_, taken)| taken.key == key)
        {
            return Ok(Some(taken.offset));
        }
        let has_share = limit.has_share && !self.bugs.has(Bug::IgnoreDedupShares);
        if !self.dedup_keys.share(limit.keys_max, has_share.then_some(owner)).has_capacity() {
            return Err(Code::DedupFull);
        }
        let queue = self.queues.get(address).expect("the caller looked the queue up");
        let taken = UsedKey { at: self.time, key, offset: Offset(self.next_offset), owner };
        self.dedup_keys.take(address, queue.settings.dedup_window, taken);
        Ok(None)
    }

    pub(crate) fn accept_gap(&mut self, producer: ProducerId, sequence: Sequence) {
        if let Some(known) = self.producers.known.get_mut(&producer) {
            known.last = Sequence(sequence.0 - 1);
        }
    }

    /// Gives a new message what its header and its address say about its delivery.
    pub(crate) fn schedule(
        &self,
        address: &Address,
        header: &HeaderView<'_>,
        message: &mut Message,
    ) -> Result<(), Code> {
        message.fingerprint = header.message_id().fingerprint();
        let (queue, options) = (&self.queues[address], header.options());
        if !queue.settings.takes(header) {
            return Err(Code::TooLarge);
        }
        let delay = options.delay(self.time, queue.order, queue.settings.delay);
        let delay = delay.map_err(|_| Code::BadDelivery)?;
        let is_absolute = matches!(options.due, Some(Due::At(_)));
        let due_at = (!delay.is_zero()).then(|| deadline(self.time, delay));
        let expires_at = options.ttl.map(|ttl| deadline(self.time, ttl));
        let timing = Timing { set_at: self.time, due_at, is_absolute, expires_at };
        message.timing = due_at.or(expires_at).map(|_| Box::new(timing));
        message.priority = options.priority;
        Ok(())
    }
}

pub(crate) fn extend_runs(runs: &mut Vec<PlacedRun>, placed: Placed) {
    if let Some(run) = runs.last_mut() {
        let next = match run.placed {
            Placed::New(first) => Placed::New(Offset(first.0 + u64::from(run.count))),
            Placed::Seen(Some(first)) => Placed::Seen(Some(Offset(first.0 + u64::from(run.count)))),
            other => other,
        };
        if next == placed {
            run.count += 1;
            return;
        }
    }
    runs.push(PlacedRun { count: 1, placed });
}
