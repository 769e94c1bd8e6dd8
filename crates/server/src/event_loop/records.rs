//! What a node tells people about the past: its journal, audit log, log lines and spans, and the
//! answers to its dashboard.

use std::{
    io,
    sync::{Arc, mpsc::Receiver},
};

use mio::Waker;
use swarmmq_admin::history::Space;
use swarmmq_engine::node::{Confirmed, Effects, Input, Node, Now};
use swarmmq_replica::journal::Command;

use crate::{
    audit::AuditLog, config::NodeConfig, dashboard::Request, http::Shared, journal::JournalThread,
    logging, otlp::Steps,
};

/// The journal's thread, the audit log, and the requests of the dashboard.
pub(super) struct Records<'a> {
    journal: JournalThread,
    pub(super) audit: AuditLog,
    requests: Receiver<Request>,
    shared: &'a Shared,
}

impl<'a> Records<'a> {
    pub(super) fn start(
        config: &NodeConfig,
        shared: &'a Shared,
        waker: Arc<Waker>,
    ) -> io::Result<Self> {
        Ok(Self {
            journal: JournalThread::start(&config.data, Arc::clone(&waker))?,
            audit: AuditLog::new(&config.data, config.node),
            requests: shared.connect(waker),
            shared,
        })
    }

    /// Ends the thread of the journal, which first writes what it has got.
    pub(super) fn stop(self) {
        self.journal.stop();
    }

    /// Tells the node what the journal has answered.
    pub(super) fn poll(&mut self, now: Now, node: &mut Node) {
        while let Some(response) = self.journal.next_response() {
            node.handle(now, Input::Journal(response));
        }
    }

    /// Takes the effects for the journal and for spans, and carries them out.
    pub(super) fn carry_out(&mut self, now: Now, effects: &mut Effects, node: &Node) {
        self.export(&effects.journal, std::mem::take(&mut effects.confirmed), node);
        self.journal.send(now.monotonic, std::mem::take(&mut effects.journal));
    }

    pub(super) fn serve_dashboard(&mut self, now: Now, node: &mut Node) {
        // Only those that are there: viewers must not keep the loop busy.
        for request in self.requests.try_iter().collect::<Vec<_>>() {
            match request {
                Request::Events(query, reply) => self.journal.query(now.monotonic, query, reply),
                Request::Placement(reply) => drop(reply.send(node.placement(false))),
                Request::Settings(reply) => drop(reply.send(node.settings_report())),
                Request::Overview(search, reply) => {
                    node.handle(now, Input::Woken);
                    let _viewer_left = reply.send(node.overview(&search)).is_err();
                }
            }
        }
    }

    /// Passes new events of this process to the log, and its traces to the collector.
    fn export(&self, commands: &[Command], confirmed: Vec<Confirmed>, node: &Node) {
        for command in commands {
            let Command::Append(batches) = command else { continue };
            for batch in
                batches.iter().filter(|batch| batch.stream.process == node.latest_event().process)
            {
                match (batch.stream.space, &self.shared.spans) {
                    (Space::Changes | Space::Incidents, _) => logging::recorded(batch),
                    (Space::Traces | Space::Samples, Some(spans)) => {
                        spans.push(Steps::Recorded(batch.clone()))
                    }
                    _ => {}
                }
            }
        }
        if let Some(spans) = &self.shared.spans {
            confirmed
                .into_iter()
                .for_each(|confirmed| spans.push(Steps::Confirmed(Box::new(confirmed))));
        }
    }
}
