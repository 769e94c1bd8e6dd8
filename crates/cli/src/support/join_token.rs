//! Creates the token with which a new node joins.

use std::time::Duration;

use swarmmq_admin::{access::AccessRequest, join_token::JoinToken, request::AdminRequest};
use swarmmq_client::SwarmMq;
use swarmmq_protocol::id::NodeId;
use zeroize::Zeroizing;

use super::{output::Outcomes, random};

/// Creates a join token. The cluster gets only its hash.
pub(crate) async fn join_token(
    client: &SwarmMq,
    expires: Duration,
    node: Option<u16>,
) -> Outcomes<JoinToken> {
    let mut secret = Zeroizing::new([0; 32]);
    random::random(&mut secret[..]);
    let token = JoinToken::new(client.cluster(), *secret);
    let request = AccessRequest::JoinToken { hash: token.hash(), node: node.map(NodeId), expires };
    client.admin(AdminRequest::Access(request)).await?;
    Ok(token)
}
