//! Cache of the order and the shards of each address. It sends a request per unknown address, and a
//! new one when they may have changed.
//!
//! After a transient refusal the request is repeated with growing pauses. The waiting messages have
//! their own deadlines. The request also creates a missing address, so repeating it is harmless.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{self, Resolve, Resolved, Response},
    id::Address,
    order::Order,
    time::Instant,
};

use crate::{Error, error::refusal};

/// First pause after a transient refusal; doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time the node may take to respond.
const DEADLINE: Duration = Duration::from_secs(30);

/// Number of addresses from which on those of replies are forgotten.
const ADDRESSES_KEPT: usize = 4096;

#[derive(Debug)]
struct Wanted {
    /// Order for creating a missing address. `None`: the cluster decides.
    order: Option<Order>,
    /// When to send the request. `None`: it is pending.
    send_at: Option<Instant>,
    pause: Duration,
}

/// Known addresses and pending requests of one client's producers.
///
/// The cluster's address limit bounds the known ones. The waiting messages bound the requests.
#[derive(Debug)]
pub(super) struct Addresses {
    known: BTreeMap<Address, Resolved>,
    /// What a shard has refused, until the address is resolved again.
    outdated: BTreeMap<Address, Resolved>,
    wanted: BTreeMap<Address, Wanted>,
    pending: BTreeMap<u64, Address>,
    next_request: u64,
    /// Whether a missing address is created.
    creates: bool,
}

impl Addresses {
    /// An empty cache. `tag` marks the requests of this module.
    pub(super) fn new(tag: u64, creates: bool) -> Self {
        Self {
            creates,
            known: BTreeMap::new(),
            outdated: BTreeMap::new(),
            wanted: BTreeMap::new(),
            pending: BTreeMap::new(),
            next_request: (tag << 48) + 1,
        }
    }

    /// Order and shards of `address`, if known.
    pub(super) fn get(&self, address: &Address) -> Option<Resolved> {
        self.known.get(address).copied()
    }

    /// Requests the order of `address` unless a request is pending. A missing address is created
    /// with `order`, or else with the one that it had.
    pub(super) fn request(&mut self, address: &Address, order: Option<Order>) {
        if !self.wanted.contains_key(address) {
            let order = order.or(self.outdated.get(address).map(|old| old.order));
            let wanted = Wanted { order, send_at: Some(Instant(0)), pause: PAUSE_FIRST };
            self.wanted.insert(address.clone(), wanted);
        }
    }

    /// Whether a request for `address` is under way.
    pub(super) fn is_wanted(&self, address: &Address) -> bool {
        self.wanted.contains_key(address)
    }

    /// Drops the request for `address`, because no message waits for it any more.
    pub(super) fn cancel(&mut self, address: &Address) {
        self.wanted.remove(address);
    }

    /// Forgets `address`, unless a later version is known than the one that a shard has refused.
    pub(super) fn forget(&mut self, address: &Address, version: u64) {
        if let Some(known) = self.get(address).filter(|known| known.version <= version) {
            self.known.remove(address);
            self.outdated.insert(address.clone(), Resolved { version, ..known });
        }
    }

    /// Takes what a session has learned after a shard had sent it away.
    pub(super) fn update(&mut self, address: Address, resolved: Resolved) {
        self.known.insert(address, resolved);
    }

    /// Forgets all reply addresses if it knows many addresses. They come and go with their
    /// requesters.
    pub(super) fn forget_replies(&mut self) {
        if self.known.len() < ADDRESSES_KEPT {
            return;
        }
        self.known.retain(|address, _| !address.is_reserved());
        self.outdated.retain(|address, _| !address.is_reserved());
    }

    /// Writes the requests that are due.
    pub(super) fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        for (address, wanted) in &mut self.wanted {
            if wanted.send_at.is_some_and(|at| at <= now) {
                wanted.send_at = None;
                let resolve = Resolve {
                    address: address.clone(),
                    create: self.creates,
                    order: wanted.order,
                    publishes: true,
                    outdated: self.outdated.get(address).map_or(0, |old| old.version),
                    deadline: DEADLINE,
                };
                self.pending.insert(self.next_request, address.clone());
                frame::encode(&resolve, self.next_request, out);
                self.next_request += 1;
            }
        }
    }

    /// The connection broke: pending requests are repeated on the next one.
    pub(super) fn disconnected(&mut self) {
        self.pending.clear();
        self.wanted.values_mut().for_each(|wanted| wanted.send_at = Some(Instant(0)));
    }

    /// Stores what a node reported and returns its address. `None`: the request is not
    /// pending.
    pub(super) fn resolved(&mut self, request: u64, resolved: Resolved) -> Option<Address> {
        let address = self.pending.remove(&request)?;
        self.wanted.remove(&address);
        self.outdated.remove(&address);
        self.known.insert(address.clone(), resolved);
        Some(address)
    }

    /// Handles a refusal. Returns the address and the error if the refusal is final.
    pub(super) fn refused(
        &mut self,
        now: Instant,
        request: u64,
        response: &Response,
    ) -> Option<(Address, Error)> {
        let address = self.pending.remove(&request)?;
        let wanted = self.wanted.get_mut(&address)?;
        let code = Code::received(response.code);
        if code == Code::OrderConflict && wanted.order.is_some() {
            // Other messages may wait for this address and accept any order. Each is checked once
            // the order is known.
            wanted.order = None;
            wanted.send_at = Some(now);
            return None;
        }
        if code.is_transient() || response.outcome == Outcome::Unknown {
            wanted.send_at = Some(now + wanted.pause);
            wanted.pause = (wanted.pause * 2).min(PAUSE_MAX);
            return None;
        }
        self.wanted.remove(&address);
        Some((address, refusal(response)))
    }

    /// When [`Addresses::pump`] has something to write.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.wanted.values().filter_map(|wanted| wanted.send_at).min()
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::frame::Frame;
    use swarmmq_protocol::frame::FrameReader;

    use super::*;

    fn version(version: u64) -> Resolved {
        let shards = swarmmq_protocol::shard_set::ShardSet::first(2);
        Resolved { order: Order::Key, version, shards, message_bytes_max: 1 << 20 }
    }

    fn address() -> Address {
        Address::parse("shop.orders").unwrap()
    }

    /// Calls `pump` and returns the requests that it wrote.
    fn sent_requests(orders: &mut Addresses, now: Instant) -> Vec<(u64, Option<Order>)> {
        let mut out = BytesMut::new();
        orders.pump(now, &mut out);
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(&out);
        std::iter::from_fn(|| reader.next_frame().unwrap())
            .map(|(header, body)| match Frame::decode(header.kind, body).unwrap() {
                Frame::Resolve(resolve) => (header.request, resolve.order),
                other => panic!("{other:?}"),
            })
            .collect()
    }

    fn no(code: Code) -> Response {
        Response { outcome: Outcome::Failed, code: code.number(), message: String::new() }
    }

    #[test]
    fn an_order_is_requested_once_and_remembered() {
        let mut addresses = Addresses::new(7, true);
        addresses.request(&address(), Some(Order::Key));
        addresses.request(&address(), None);
        let requests = sent_requests(&mut addresses, Instant(1));
        assert_eq!(requests, [((7 << 48) + 1, Some(Order::Key))]);
        assert_eq!(sent_requests(&mut addresses, Instant(2)), []);
        assert_eq!(addresses.resolved(requests[0].0, version(5)), Some(address()));
        assert_eq!(addresses.get(&address()), Some(version(5)));
        assert_eq!(addresses.resolved(requests[0].0, version(6)), None, "answered already");
    }

    #[test]
    fn transient_refusals_are_retried_with_growing_pauses_and_final_ones_reported() {
        let mut addresses = Addresses::new(7, true);
        addresses.request(&address(), None);
        let now = Instant::from_millis(5);
        let (request, _) = sent_requests(&mut addresses, now)[0];
        assert_eq!(addresses.refused(now, request, &no(Code::NotLeader)), None);
        assert_eq!(addresses.next_wake(), Some(now + PAUSE_FIRST));
        assert_eq!(sent_requests(&mut addresses, now), []);

        let later = now + PAUSE_FIRST;
        let (request, _) = sent_requests(&mut addresses, later)[0];
        assert_eq!(addresses.refused(later, request, &no(Code::QuorumLost)), None);
        assert_eq!(addresses.next_wake(), Some(later + PAUSE_FIRST * 2));

        let (request, _) = sent_requests(&mut addresses, Instant(u64::MAX))[0];
        let (of, error) = addresses.refused(later, request, &no(Code::NotAllowed)).unwrap();
        assert_eq!((of, error.code()), (address(), "not_allowed"));
        assert_eq!(addresses.next_wake(), None);
    }

    #[test]
    fn an_order_conflict_does_not_fail_messages_that_accept_any_order() {
        let mut addresses = Addresses::new(7, true);
        addresses.request(&address(), Some(Order::Key));
        let (request, _) = sent_requests(&mut addresses, Instant(1))[0];
        assert_eq!(addresses.refused(Instant(1), request, &no(Code::OrderConflict)), None);
        assert_eq!(sent_requests(&mut addresses, Instant(1)), [((7 << 48) + 2, None)]);
    }

    #[test]
    fn requests_are_repeated_after_a_reconnect_and_removed_addresses_forgotten() {
        let mut addresses = Addresses::new(7, true);
        addresses.request(&address(), None);
        let (old, _) = sent_requests(&mut addresses, Instant(1))[0];
        addresses.disconnected();
        let (new, _) = sent_requests(&mut addresses, Instant(2))[0];
        assert_eq!(addresses.resolved(old, version(4)), None, "an answer of the old connection");
        assert_eq!(addresses.resolved(new, version(5)), Some(address()));
        addresses.forget(&address(), 4);
        assert_eq!(addresses.get(&address()), Some(version(5)), "it is later than the refused one");
        addresses.forget(&address(), 5);
        assert_eq!(addresses.get(&address()), None);
    }
}
