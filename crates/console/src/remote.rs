//! Gets the figures of the dashboard through a client, and not from within a node.

use std::sync::{Arc, Mutex};

use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_operate::failure::Failure;
use swarmmq_server::dashboard::{self, Source};

#[derive(Clone)]
pub(crate) struct Remote {
    client: SwarmMq,
    /// Why the latest overview has failed.
    failure: Arc<Mutex<Option<String>>>,
}

impl Remote {
    pub(crate) fn new(client: SwarmMq) -> Self {
        Self { client, failure: Arc::default() }
    }

    async fn forward(self, request: dashboard::Request) {
        use dashboard::Request::{Events, Overview, Placement, Settings};
        let wanted = match &request {
            Overview(search, _) => AdminRequest::Overview(search.clone()),
            Placement(_) => AdminRequest::Placement { without: None },
            Settings(_) => AdminRequest::SettingsReport,
            Events(query, _) => AdminRequest::History(query.clone()),
        };
        let response = self.client.admin(wanted).await;
        if matches!(request, Overview(..)) {
            let why = response.as_ref().err().map(|error| Failure::from(error.clone()).message);
            *self.failure.lock().expect("no holder panics") = why;
        }
        // The dashboard may have stopped waiting. It shows how old its figures are.
        match (request, response.ok().flatten()) {
            (Overview(_, reply), Some(AdminResponse::Overview(it))) => drop(reply.send(Some(*it))),
            (Placement(reply), Some(AdminResponse::Placement(it))) => drop(reply.send(*it)),
            (Settings(reply), Some(AdminResponse::SettingsReport(it))) => drop(reply.send(*it)),
            (Events(_, reply), Some(AdminResponse::History(it))) => drop(reply.send(it)),
            _ => {}
        }
    }
}

impl Source for Remote {
    fn send(&self, request: dashboard::Request) {
        tokio::spawn(self.clone().forward(request));
    }

    fn why_silent(&self) -> String {
        let why = self.failure.lock().expect("no holder panics").clone();
        format!("No current figures: {}", why.as_deref().unwrap_or("the cluster does not respond"))
    }
}
