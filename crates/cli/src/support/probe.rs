//! Dials single nodes and asks each who it is. What one node says about the others is only its
//! view: it may be the one that is cut off.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::{
    recovery::NodeIdentity, request::AdminRequest, response::AdminResponse, status::StatusReport,
};
use swarmmq_client::{Options, SwarmMq};
use tokio::{io::AsyncReadExt, net::TcpStream, task::JoinSet, time::timeout};

use super::{output::Outcomes, reasons::unexpected};

/// A connection that stays open for this long has reached a process, and not only a proxy.
const OPEN_TIME_MIN: Duration = Duration::from_millis(300);

/// What one node has said.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) identity: NodeIdentity,
    pub(crate) report: StatusReport,
}

impl Probe {
    /// Asks the node that `client` is connected to.
    pub(crate) async fn of(client: &SwarmMq) -> Outcomes<Self> {
        let (report, identity) =
            tokio::join!(client.admin(AdminRequest::Status), client.admin(AdminRequest::Identify));
        match (report?, identity?) {
            (Some(AdminResponse::Status(report)), Some(AdminResponse::Identity(identity))) => {
                Ok(Self { identity, report })
            }
            _ => Err(unexpected()),
        }
    }
}

/// Options for a client that talks to `server` and to no other node.
pub(crate) fn only(options: &Options, server: &str) -> Options {
    options.clone().servers(vec![server.to_owned()]).direct(false).administration(true)
}

/// Dials all `servers` at once. Returns those that have answered or refused within `time_max`.
pub(crate) async fn all(
    options: &Options,
    servers: impl IntoIterator<Item = String>,
    time_max: Duration,
) -> Vec<(String, Outcomes<Probe>)> {
    let mut probes = JoinSet::new();
    for server in BTreeSet::from_iter(servers).into_iter().filter(|server| !server.is_empty()) {
        let options = only(options, &server);
        probes.spawn(timeout(time_max, async move {
            // The library would try a closed port again until the time is up.
            drop(TcpStream::connect(&server).await.ok()?);
            let probe = async { Probe::of(&SwarmMq::connect(options).await?).await };
            Some((server, probe.await))
        }));
    }
    let mut found: Vec<_> = probes.join_all().await.into_iter().flatten().flatten().collect();
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

/// Whether a process accepts connections at `address`, for nodes that take no clients.
pub(crate) async fn listens(address: &str, time_max: Duration) -> bool {
    let Ok(Ok(mut stream)) = timeout(time_max, TcpStream::connect(address)).await else {
        return false;
    };
    timeout(OPEN_TIME_MIN, stream.read(&mut [0])).await.is_err()
}
