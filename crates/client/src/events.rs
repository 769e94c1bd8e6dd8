//! The state of a client's gateway connection, and its changes as events.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use tokio::sync::watch;

use crate::Error;
#[cfg(doc)]
use crate::SwarmMq;

/// Number of states that are kept for slow readers.
const STATES_MAX: usize = 64;

/// Whether a client can reach its cluster. The client reconnects by itself in every state but
/// [`Closed`](Self::Closed), and calls wait for that until their deadlines. With several
/// [tasks](crate::Options::tasks) it is the worst of their states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// The client has a connection to a node that reaches a majority for every shard.
    #[non_exhaustive]
    Connected {
        /// `HOST:PORT` of the node. A change means that the client moved to another node.
        server: String,
    },
    /// The node cannot serve some or all shards. The client tries other nodes if it needs those.
    #[non_exhaustive]
    Degraded {
        /// `HOST:PORT` of the node.
        server: String,
        /// What the node says about the cause, as text for people.
        reason: String,
    },
    /// The connection broke, and no node has accepted a new one yet.
    Disconnected,
    /// The cluster no longer accepts the credentials, and a new keyring may help. Or all servers
    /// belong to another cluster, as after a restore: then calls fail with `wrong_cluster`,
    /// consumers end, and the program has to connect anew.
    #[non_exhaustive]
    Rejected {
        /// The refusal.
        error: Error,
    },
    /// The client has ended. This is the last state.
    Closed,
}

impl ConnectionState {
    /// Its name in lower case.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Connected { .. } => "connected",
            Self::Degraded { .. } => "degraded",
            Self::Disconnected => "disconnected",
            Self::Rejected { .. } => "rejected",
            Self::Closed => "closed",
        }
    }

    /// Whether this is [`Connected`](Self::Connected), for a readiness probe.
    pub fn is_connected(&self) -> bool {
        matches!(self, Self::Connected { .. })
    }

    /// The lowest among the tasks stands for the client. It has ended only when all have.
    fn rank(&self) -> u8 {
        match self {
            Self::Rejected { .. } => 0,
            Self::Disconnected => 1,
            Self::Degraded { .. } => 2,
            Self::Connected { .. } => 3,
            Self::Closed => 4,
        }
    }
}

/// The latest states, oldest first. Never empty.
#[derive(Debug)]
struct Log {
    states: VecDeque<ConnectionState>,
    /// Number of the first state. States count from 0.
    first: usize,
    /// The state of each task now.
    of_tasks: Vec<ConnectionState>,
}

/// The driver's end.
pub(crate) struct StateSender {
    log: watch::Sender<Log>,
    task: usize,
}

/// The program's end.
#[derive(Clone, Debug)]
pub(crate) struct StateReceiver(watch::Receiver<Log>);

/// A sender for each of `tasks`.
pub(crate) fn channel(tasks: usize) -> (Vec<StateSender>, StateReceiver) {
    let state = ConnectionState::Disconnected;
    let log = Log { of_tasks: vec![state.clone(); tasks], states: [state].into(), first: 0 };
    let (log, receiver) = watch::channel(log);
    let senders = (0..tasks).map(|task| StateSender { log: log.clone(), task });
    (senders.collect(), StateReceiver(receiver))
}

impl StateSender {
    /// The state of this task.
    pub(crate) fn own(&self) -> ConnectionState {
        self.log.borrow().of_tasks[self.task].clone()
    }

    pub(crate) fn set(&self, state: ConnectionState) {
        self.log.send_if_modified(|log| {
            log.of_tasks[self.task] = state;
            let worst = log.of_tasks.iter().min_by_key(|state| state.rank());
            let state = worst.expect("this task is one").clone();
            // Tasks end one by one. That the next one has another server is no move of the client.
            let is_ending = log.of_tasks[self.task] == ConnectionState::Closed;
            let latest = log.states.back().expect("the log is never empty");
            if *latest == state || is_ending && state != ConnectionState::Closed {
                return false;
            }
            if log.states.len() == STATES_MAX {
                log.states.pop_front();
                log.first += 1;
            }
            log.states.push_back(state);
            true
        });
    }
}

/// A state, and the receiver with the number of the next state. `None` after the last state.
type Next = Option<(ConnectionState, StateReceiver, usize)>;

impl StateReceiver {
    pub(crate) fn latest(&self) -> ConnectionState {
        self.0.borrow().states.back().cloned().expect("the log is never empty")
    }

    pub(crate) fn events(&self) -> ConnectionEvents {
        let log = self.0.borrow();
        let latest = log.first + log.states.len() - 1;
        ConnectionEvents { next: Some(Box::pin(self.clone().next(latest))) }
    }

    /// Waits for state `number`. Returns the oldest one if that is no longer kept.
    async fn next(mut self, number: usize) -> Next {
        let (state, number) = {
            let log = self.0.wait_for(|log| number < log.first + log.states.len()).await.ok()?;
            let number = number.max(log.first);
            (log.states[number - log.first].clone(), number)
        };
        Some((state, self, number + 1))
    }
}

/// The states of a connection, from [`SwarmMq::connection_events`]. It does not keep the client
/// open. A reader that is more than 64 changes behind misses the oldest ones.
pub struct ConnectionEvents {
    next: Option<Pin<Box<dyn Future<Output = Next> + Send + Sync>>>,
}

impl ConnectionEvents {
    /// Waits for the next state. `None`: the client has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<ConnectionState> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for ConnectionEvents {
    type Item = ConnectionState;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(next) = &mut self.next else { return Poll::Ready(None) };
        let next = ready!(next.as_mut().poll(context));
        self.next = None;
        Poll::Ready(next.map(|(state, receiver, number)| {
            self.next = Some(Box::pin(receiver.next(number)));
            state
        }))
    }
}

impl fmt::Debug for ConnectionEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionEvents").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_connected_while_all_its_tasks_are_and_closing_changes_nothing_before() {
        use ConnectionState::{Closed, Connected, Disconnected};
        let (senders, receiver) = channel(2);
        let up = || Connected { server: "a".into() };
        let other = Connected { server: "b".into() };
        let changes =
            [(0, up()), (1, other), (0, Disconnected), (0, up()), (0, Closed), (1, Closed)];
        let seen = changes.map(|(task, state)| {
            senders[task].set(state);
            receiver.0.borrow().states.back().unwrap().clone()
        });
        assert_eq!(seen, [Disconnected, up(), Disconnected, up(), up(), Closed]);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_the_latest_changes_and_no_repetitions() {
        let connected = |number: usize| ConnectionState::Connected { server: number.to_string() };
        let (mut senders, receiver) = channel(1);
        let sender = senders.remove(0);
        let mut events = receiver.events();
        for number in 0..100 {
            sender.set(connected(number));
            sender.set(connected(number));
        }
        drop(sender);
        for number in 100 - STATES_MAX..100 {
            assert_eq!(events.next().await, Some(connected(number)));
        }
        assert_eq!((events.next().await, events.next().await), (None, None));
    }
}
