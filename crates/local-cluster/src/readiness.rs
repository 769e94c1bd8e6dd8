//! Asks a node whether it is ready, at `/readyz` of its admin port.

use std::time::Duration;

use swarmmq_operate::failure::{Failure, Outcomes};

use crate::directory::Node;

const CONNECT_TIME_MAX: Duration = Duration::from_millis(500);
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);
/// Reasons for not being ready that only other nodes can end.
const WAITS_FOR_OTHERS: [&str; 3] = ["not in sync yet", "no leader", "majority"];

/// Sends each request on a new connection, and never through a proxy.
pub(crate) struct Probe(reqwest::Client);

impl Probe {
    pub(crate) fn new() -> Outcomes<Self> {
        swarmmq_tls::install_default_provider();
        let builder = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIME_MAX)
            .timeout(RESPONSE_TIME_MAX)
            .pool_max_idle_per_host(0)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            // The container image has no authorities, and plain HTTP needs none.
            .tls_certs_only([]);
        builder.build().map(Self).map_err(|error| {
            let message = format!("cannot create an HTTP client: {error}");
            Failure::local(message, "check the process limits (`ulimit -a`)")
        })
    }

    /// Whether a node is ready. With `alone`, replicas that wait for other nodes do not count.
    pub(crate) async fn serves(&self, node: &Node, alone: bool) -> bool {
        let request = self.0.get(format!("http://{}/readyz", node.admin));
        // A node that does not listen yet is not ready.
        let Ok(response) = request.send().await else { return false };
        if response.status().is_success() {
            return true;
        }
        let waits_for_others = |why: String| WAITS_FOR_OTHERS.iter().any(|text| why.contains(text));
        alone && response.text().await.is_ok_and(waits_for_others)
    }
}
