//! Resolves names without blocking the event loop: each lookup has a thread of its own.
//!
//! The system's resolver does the work, with `/etc/hosts` and its search domains. A name whose
//! lookup fails or takes too long keeps its last known addresses, so that an outage of the name
//! servers does not separate nodes that can reach each other.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{
        Arc,
        mpsc::{Receiver, Sender, channel},
    },
    time::Duration,
};

use mio::Waker;
use swarmmq_protocol::time::Instant;

use crate::endpoint::Endpoint;

/// Time after which a lookup counts as failed. Its result is still kept for the next one.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(1);

type Found = io::Result<Vec<SocketAddr>>;

/// The result of a lookup: at least one address, or the reason why there is none.
pub(crate) type Resolved = Result<Vec<SocketAddr>, String>;

/// Looks up the addresses of endpoints.
#[derive(Debug)]
pub(crate) struct Resolver {
    lookup: fn(&Endpoint) -> Found,
    waker: Arc<Waker>,
    sender: Sender<(Endpoint, Found)>,
    receiver: Receiver<(Endpoint, Found)>,
    /// Lookups in progress. `None`: their time is over, and no dial waits any more.
    pending: BTreeMap<Endpoint, Option<Instant>>,
    /// Last known addresses. The one that worked last comes first.
    known: BTreeMap<Endpoint, Vec<SocketAddr>>,
    /// Results that [`Resolver::poll`] returns next.
    finished: Vec<(Endpoint, Resolved)>,
}

impl Resolver {
    /// `waker` is woken when a lookup ends.
    pub(crate) fn new(waker: Arc<Waker>) -> Self {
        Self::with_lookup(waker, system_lookup)
    }

    fn with_lookup(waker: Arc<Waker>, lookup: fn(&Endpoint) -> Found) -> Self {
        let (sender, receiver) = channel();
        let (pending, known) = (BTreeMap::new(), BTreeMap::new());
        Self { lookup, waker, sender, receiver, pending, known, finished: Vec::new() }
    }

    /// Starts a lookup. [`Resolver::poll`] returns its result once, however often it was started.
    pub(crate) fn start(&mut self, now: Instant, endpoint: &Endpoint) {
        let until = now + LOOKUP_TIME_MAX;
        match self.pending.entry(endpoint.clone()) {
            Entry::Occupied(mut pending) => {
                pending.get_mut().get_or_insert(until);
                return;
            }
            Entry::Vacant(vacant) => vacant.insert(Some(until)),
        };
        let (lookup, wanted) = (self.lookup, endpoint.clone());
        let (sender, waker) = (self.sender.clone(), Arc::clone(&self.waker));
        let started = std::thread::Builder::new().name("resolver".into()).spawn(move || {
            let found = lookup(&wanted);
            // Without a receiver the node has ended.
            if sender.send((wanted, found)).is_ok()
                && let Err(error) = waker.wake()
            {
                tracing::error!(event = "wake_failed", %error, "cannot wake the event loop");
            }
        });
        if let Err(error) = started {
            self.finish(endpoint.clone(), Err(error));
        }
    }

    /// The results of lookups that ended since the last call.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<(Endpoint, Resolved)> {
        while let Ok((endpoint, found)) = self.receiver.try_recv() {
            self.finish(endpoint, found);
        }
        let late =
            self.pending.iter_mut().filter(|(_, until)| until.is_some_and(|until| until <= now));
        for (endpoint, until) in late {
            *until = None;
            let resolved = last_known(&self.known, endpoint, "the name servers do not answer");
            self.finished.push((endpoint.clone(), resolved));
        }
        std::mem::take(&mut self.finished)
    }

    /// When [`Resolver::poll`] has a result without being woken.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.pending.values().flatten().min().copied()
    }

    /// Records that `address` led to the process behind `endpoint`, so that it is tried first.
    pub(crate) fn worked(&mut self, endpoint: &Endpoint, address: SocketAddr) {
        if let Some(known) = self.known.get_mut(endpoint)
            && let Some(at) = known.iter().position(|other| *other == address)
        {
            known[..=at].rotate_right(1);
        }
    }

    fn finish(&mut self, endpoint: Endpoint, found: Found) {
        let is_awaited = self.pending.remove(&endpoint).flatten().is_some();
        let resolved = match found {
            Ok(found) if !found.is_empty() => {
                let first = self.known.get(&endpoint).and_then(|known| known.first().copied());
                self.known.insert(endpoint.clone(), found);
                if let Some(first) = first {
                    self.worked(&endpoint, first);
                }
                Ok(self.known[&endpoint].clone())
            }
            Ok(_) => last_known(&self.known, &endpoint, "the name has no address"),
            Err(error) => last_known(&self.known, &endpoint, &error.to_string()),
        };
        if is_awaited {
            self.finished.push((endpoint, resolved));
        }
    }
}

fn last_known(
    known: &BTreeMap<Endpoint, Vec<SocketAddr>>,
    endpoint: &Endpoint,
    why: &str,
) -> Resolved {
    let failed = || format!("cannot resolve {}: {why}", endpoint.host);
    known.get(endpoint).cloned().ok_or_else(failed)
}

/// Asks the system. Each address is returned once.
fn system_lookup(endpoint: &Endpoint) -> Found {
    let mut found: Vec<SocketAddr> = Vec::new();
    for address in (endpoint.host.to_string().as_str(), endpoint.port).to_socket_addrs()? {
        if !found.contains(&address) {
            found.push(address);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use mio::{Events, Poll, Token};

    use super::*;

    /// What the lookups in the test below find, in order.
    static RESPONSES: Mutex<Vec<Found>> = Mutex::new(Vec::new());

    fn scripted(_: &Endpoint) -> Found {
        RESPONSES.lock().unwrap().remove(0)
    }

    fn stuck(_: &Endpoint) -> Found {
        loop {
            std::thread::park();
        }
    }

    fn at(millis: u64) -> Instant {
        Instant::from_millis(1000 + millis)
    }

    fn resolve(poll: &mut Poll, resolver: &mut Resolver, endpoint: &Endpoint) -> Resolved {
        resolver.start(at(0), endpoint);
        poll.poll(&mut Events::with_capacity(1), Some(Duration::from_secs(10))).unwrap();
        let mut results = resolver.poll(at(0));
        assert_eq!(results.len(), 1);
        results.remove(0).1
    }

    #[test]
    fn an_address_that_worked_stays_first_and_survives_an_outage_of_the_name_servers() {
        let [one, two]: [SocketAddr; 2] =
            ["[::1]:7", "127.0.0.1:7"].map(|text| text.parse().unwrap());
        let failed = || Err(io::Error::other("no name server"));
        *RESPONSES.lock().unwrap() = vec![
            failed(),
            Ok(vec![one, two]),
            Ok(vec![one, two]),
            failed(),
            Ok(vec![]),
            Ok(vec![one]),
        ];
        let mut poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let mut resolver = Resolver::with_lookup(waker, scripted);
        let endpoint: Endpoint = "a.example:7".parse().unwrap();
        let mut resolve = |resolver: &mut Resolver| resolve(&mut poll, resolver, &endpoint);
        assert_eq!(resolve(&mut resolver), Err("cannot resolve a.example: no name server".into()));
        assert_eq!(resolve(&mut resolver), Ok(vec![one, two]));
        resolver.worked(&endpoint, two);
        assert_eq!(resolve(&mut resolver), Ok(vec![two, one]), "found again, in another order");
        assert_eq!(resolve(&mut resolver), Ok(vec![two, one]), "the lookup fails");
        assert_eq!(resolve(&mut resolver), Ok(vec![two, one]), "the lookup finds nothing");
        assert_eq!(resolve(&mut resolver), Ok(vec![one]), "the name has another address");
    }

    #[test]
    fn a_lookup_without_a_response_ends_after_a_second() {
        let poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let mut resolver = Resolver::with_lookup(waker, stuck);
        let endpoint: Endpoint = "a.example:7".parse().unwrap();
        resolver.start(at(0), &endpoint);
        resolver.start(at(500), &endpoint);
        assert_eq!((resolver.poll(at(999)).len(), resolver.next_at()), (0, Some(at(1000))));
        let results = resolver.poll(at(1000));
        assert!(
            matches!(&results[..], [(_, Err(why))] if why.contains("do not answer")),
            "{results:?}"
        );
        assert_eq!(resolver.next_at(), None);
        resolver.start(at(2000), &endpoint);
        assert_eq!(resolver.next_at(), Some(at(3000)), "it waits for the same lookup again");
    }

    #[test]
    fn the_system_knows_localhost() {
        let found = system_lookup(&"localhost:7".parse().unwrap()).unwrap();
        assert!(
            !found.is_empty() && found.iter().all(|address| address.ip().is_loopback()),
            "{found:?}"
        );
    }
}
