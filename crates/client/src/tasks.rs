//! The tasks of a client, over which it spreads its producers and consumers. They share no session
//! and no connection, so none waits for another.

use std::sync::atomic::{AtomicUsize, Ordering};

use swarmmq_protocol::id::ClusterId;
use tokio::sync::{mpsc, oneshot};

use crate::{
    Error, Options,
    commands::Command,
    connection::Access,
    driver::Driver,
    events::{self, StateReceiver},
};

const TASKS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Tasks {
    all: Vec<mpsc::UnboundedSender<Command>>,
    next: AtomicUsize,
}

impl Tasks {
    /// Starts the tasks, and waits until all are connected. After an error all of them end.
    pub(crate) async fn start(
        options: &Options,
    ) -> Result<(Self, ClusterId, StateReceiver), Error> {
        if !(1..=TASKS_MAX).contains(&options.tasks) {
            let why = format!("a client has 1 to {TASKS_MAX} tasks, not {}", options.tasks);
            return Err(Error::Configuration(why));
        }
        let (senders, states) = events::channel(options.tasks);
        let (mut tasks, mut connecting) = (Self::default(), Vec::new());
        for sender in senders {
            // The channel is unbounded because dropping a handle and settling cannot wait. The
            // senders bound its contents: in-flight permits limit submissions, held messages limit
            // settlements, waiting calls limit requests, and the number of handles limits the rest.
            // The driver drains the channel without waiting for the network.
            let (commands, inbox) = mpsc::unbounded_channel();
            let (ready, connected) = oneshot::channel();
            let access = Access::new(options)?;
            Driver::new(options.clone(), access, inbox, ready, sender).spawn();
            tasks.all.push(commands);
            connecting.push(connected);
        }
        let mut clusters = Vec::new();
        for connected in connecting {
            clusters.push(connected.await.map_err(|_| Error::Closed)??);
        }
        clusters.dedup();
        match clusters[..] {
            [cluster] => Ok((tasks, cluster, states)),
            _ => Err(Error::Configuration("the servers belong to different clusters".into())),
        }
    }

    /// The next task, round robin.
    pub(crate) fn next(&self) -> mpsc::UnboundedSender<Command> {
        self.all[self.next.fetch_add(1, Ordering::Relaxed) % self.all.len()].clone()
    }

    /// Passes a heartbeat of the program to each task.
    pub(crate) fn heartbeat(&self) {
        for task in &self.all {
            // A task that has ended extends no lease.
            let _gone = task.send(Command::Heartbeat).is_err();
        }
    }

    /// Returns the response of each task, once all have responded or ended. They all have the
    /// command before the first wait, so that a cancelled call reaches all or none.
    pub(crate) async fn call_all<T>(
        &self,
        command: impl Fn(oneshot::Sender<T>) -> Command,
    ) -> Result<Vec<T>, Error> {
        let pending = Vec::from_iter(self.all.iter().map(|task| {
            let (reply, response) = oneshot::channel();
            // A task that has ended drops `reply`, which `response` reports.
            let _gone = task.send(command(reply)).is_err();
            response
        }));
        let mut responses = Vec::new();
        for response in pending {
            responses.push(response.await.map_err(|_| Error::Closed));
        }
        responses.into_iter().collect()
    }
}
