//! Decides whether another cluster has replaced the one of this client, as after a restore.
//!
//! The client never continues there: that cluster would store repeated messages twice. One such
//! server among others is a wrong address. If all are such, waiting does not help.

use std::collections::BTreeMap;

use swarmmq_protocol::{error::Code, id::ClusterId};
use swarmmq_session::reconnect::ConnectFailure;

use crate::{Error, connection::ConnectError};

/// What calls say once the cluster is replaced.
pub(super) const CAUSE: &str = "all servers belong to another cluster";

/// The failure of one attempt that has reached the cluster `theirs`.
pub(super) fn refusal(ours: ClusterId, theirs: ClusterId) -> ConnectError {
    let code = Code::WrongCluster;
    let message = format!("{theirs} instead of {ours}");
    ConnectError(ConnectFailure::Refused {
        error: Error::Failed { code, message },
        code: Some(code),
    })
}

/// The servers that have failed since the last connection, and whether each belongs to another
/// cluster.
#[derive(Debug, Default)]
pub(super) struct FailedServers(BTreeMap<String, bool>);

impl FailedServers {
    /// What the `failure` of an attempt at `server` means. A [`refusal`] is transient until all
    /// `configured` servers have given one, and the nodes that the cluster had named were tried.
    pub(super) fn classify(
        &mut self,
        server: String,
        failure: ConnectFailure<Error>,
        configured: &[String],
    ) -> ConnectFailure<Error> {
        let code = Code::WrongCluster;
        let ConnectFailure::Refused {
            error: Error::Failed { code: Code::WrongCluster, message: clusters },
            ..
        } = failure
        else {
            self.0.insert(server, false);
            return failure;
        };
        let is_second_round = self.0.insert(server.clone(), true).is_some();
        let is_other = |server: &String| self.0.get(server) == Some(&true);
        if !is_second_round || !configured.iter().all(is_other) {
            return ConnectFailure::Transient(format!("{server} belongs to cluster {clusters}"));
        }
        let message = format!("{CAUSE}, {clusters}\nnext: after a restore, restart this program");
        ConnectFailure::Refused { error: Error::Failed { code, message }, code: Some(code) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of these attempts end in a lasting refusal. `a` and `b` are configured. A capital
    /// letter: that server is down. Otherwise it belongs to another cluster.
    fn lasting(attempts: &str) -> Vec<usize> {
        let configured = ["a".to_owned(), "b".to_owned()];
        let mut failed = FailedServers::default();
        let is_lasting = |(_, server): &(usize, char)| {
            let failure = match server.is_uppercase() {
                true => ConnectFailure::Transient("down".to_owned()),
                false => refusal(ClusterId(1), ClusterId(2)).0,
            };
            let classified =
                failed.classify(server.to_lowercase().to_string(), failure, &configured);
            matches!(classified, ConnectFailure::Refused { .. })
        };
        attempts.char_indices().filter(is_lasting).map(|(at, _)| at).collect()
    }

    #[test]
    fn the_refusal_lasts_once_all_configured_servers_have_given_it_and_the_others_were_tried() {
        assert_eq!(lasting("abCab"), [3, 4]);
        assert_eq!(lasting("ABab"), [3]);
    }

    #[test]
    fn one_wrong_address_does_not_end_the_wait_for_the_right_cluster() {
        assert_eq!(lasting("aBaBaB"), [0; 0]);
    }
}
