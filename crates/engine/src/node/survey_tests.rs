//! Route surveys: requested from any node, with broken links, silent nodes and invalid responses.

use swarmmq_admin::{
    frame::AdminReply,
    request::AdminRequest,
    response::AdminResponse,
    route::{LinkFault, NodeRoutes, RouteExplanation, RouteWhy},
};

use super::*;
use crate::{context::timers::Timer, messages::peer::Wanted};

fn routes(cluster: &mut Cluster, client: (NodeId, ConnectionId)) -> BTreeMap<u16, NodeRoutes> {
    let explained = cluster.request(client, &Frame::Admin(Admin(AdminRequest::Routes)));
    let Frame::AdminReply(AdminReply(AdminResponse::Routes(all))) = explained else {
        panic!("{explained:?}")
    };
    all.into_iter().map(|of_node| (of_node.from.0, of_node)).collect()
}

fn query(from: u16, to: u16) -> Frame {
    Frame::Admin(Admin(AdminRequest::RouteExplain { from: NodeId(from), to: NodeId(to) }))
}

fn explain(
    cluster: &mut Cluster,
    client: (NodeId, ConnectionId),
    from: u16,
    to: u16,
) -> Option<RouteExplanation> {
    let explained = cluster.request(client, &query(from, to));
    let Frame::AdminReply(AdminReply(AdminResponse::RouteExplanation(response))) = explained else {
        panic!("{explained:?}")
    };
    response.map(|response| *response)
}

#[test]
fn any_node_returns_the_routes_of_all_nodes() {
    let mut cluster = healthy(5);
    cluster.pass(Duration::from_secs(1));
    let client = cluster.connect(NodeId(4));
    let all = routes(&mut cluster, client);
    assert_eq!(all.len(), 5);
    for (from, of_node) in all {
        let routes = of_node.routes.unwrap_or_else(|| panic!("node {from} did not answer"));
        assert_eq!(routes.len(), 4);
        for route in routes {
            assert_eq!(route.path, [NodeId(from), route.to]);
            assert!(route.why == RouteWhy::Found && route.cost_us.is_some(), "{route:?}");
        }
    }
    let response = explain(&mut cluster, client, 1, 2).expect("it is there");
    assert_eq!(
        (response.from, response.route.to, &response.candidates[0].path),
        (NodeId(1), NodeId(2), &response.route.path)
    );
}

#[test]
fn a_cut_link_shows_the_detour_and_its_reason() {
    let mut cluster = healthy(5);
    cluster.pass(Duration::from_secs(1));
    cluster.cut(NodeId(1), NodeId(2));
    cluster.pass(Duration::from_millis(500));
    let client = cluster.connect(NodeId(4));
    let all = routes(&mut cluster, client);
    let of_one = all[&1].routes.as_ref().unwrap();
    let route = of_one.iter().find(|route| route.to == NodeId(2)).unwrap();
    assert_eq!(
        (route.path.len(), route.before.as_slice()),
        (3, &[NodeId(1), NodeId(2)][..]),
        "{route:?}"
    );
    assert!(route.why == RouteWhy::Broken && route.changes == 2, "{route:?}");
    assert!((400..600).contains(&route.changed_ms), "{route:?}");
    let response = explain(&mut cluster, client, 1, 2).unwrap();
    assert_eq!(response.route.path, route.path);
    let direct = &response.links[0];
    assert_eq!((direct.from, direct.to, direct.cost_us), (NodeId(1), NodeId(2), None));
    assert!(direct.faults.iter().any(|fault| fault == LinkFault::NoConnection), "{direct:?}");
    assert_eq!(direct.penalty / 100, 9, "it failed once, half a second ago");
    assert!(
        response.candidates.iter().all(|candidate| candidate.path.len() > 2),
        "{:?}",
        response.candidates
    );
}

#[test]
fn a_node_that_does_not_respond_is_named() {
    let mut cluster = healthy(5);
    cluster.pass(Duration::from_secs(1));
    let client = cluster.connect(NodeId(1));
    // The node has stalled, and no other node can know that yet.
    cluster.hosts.get_mut(&NodeId(4)).unwrap().node = None;
    let began = cluster.now.monotonic;
    let all = routes(&mut cluster, client);
    let took = cluster.now.monotonic.since(began);
    assert!(took < Duration::from_millis(1_200), "{took:?}");
    let silent: Vec<u16> = all
        .iter()
        .filter(|(_, response)| response.routes.is_none())
        .map(|(node, _)| *node)
        .collect();
    assert_eq!((all.len(), silent), (5, vec![4]));
    assert_eq!(explain(&mut cluster, client, 4, 1), None);
    assert!(explain(&mut cluster, client, 1, 4).is_some(), "the way to it can be explained");
    assert!(cluster.node(NodeId(1)).operations.surveys.is_empty());
}

#[test]
fn a_node_without_a_log_returns_its_routes_like_others() {
    let mut cluster = healthy(5);
    cluster.pass(Duration::from_secs(1));
    let client = cluster.connect(NodeId(1));
    cluster.input(NodeId(1), Input::DiskFailed { what: "a test".into() });
    cluster.hosts.get_mut(&NodeId(4)).unwrap().node = None;
    let now = cluster.now;
    cluster.node(NodeId(1)).survey_routes(now, client.1, 1);
    let node = cluster.node(NodeId(1));
    assert!(
        node.next_wake().unwrap() <= node.context.timers.get(Timer::Surveys).unwrap(),
        "it asks again in time"
    );
    let began = cluster.now.monotonic;
    let all = routes(&mut cluster, client);
    let took = cluster.now.monotonic.since(began);
    assert!(took < Duration::from_millis(1_200), "{took:?}");
    let responded: Vec<u16> = all
        .iter()
        .filter(|(_, response)| response.routes.is_some())
        .map(|(node, _)| *node)
        .collect();
    assert_eq!(responded, [1, 2, 3, 5]);
}

#[test]
fn unknown_nodes_and_routes_from_a_node_to_itself_are_refused() {
    let mut cluster = healthy(3);
    let client = cluster.connect(NodeId(1));
    for (from, to, expected) in
        [(9, 1, Code::NoSuchNode), (1, 9, Code::NoSuchNode), (2, 2, Code::NotAllowed)]
    {
        let Frame::Response(explained) = cluster.request(client, &query(from, to)) else {
            panic!()
        };
        assert_eq!(Code::from_number(explained.code), Some(expected), "{explained:?}");
    }
    assert_eq!(cluster.node(NodeId(1)).clients.operation_count(client.1), 0);
}

#[test]
fn a_survey_ends_with_its_connection_and_unexpected_responses_are_ignored() {
    let mut cluster = healthy(3);
    let client = cluster.connect(NodeId(1));
    let now = cluster.now;
    cluster.node(NodeId(1)).survey_routes(now, client.1, 1);
    let ticket = cluster.node(NodeId(1)).operations.survey_tickets()[0];
    let response = status::survey(&cluster.node(NodeId(3)).components(), &Wanted::Routes);
    let malformed = cluster.node(NodeId(1)).peers.malformed_total();
    for (from, response) in [(2, response), (2, Bytes::from_static(b"junk"))] {
        cluster.node(NodeId(1)).receive(
            now,
            NodeId(from),
            PeerMessage::Surveyed { ticket, response },
        );
    }
    assert_eq!(
        cluster.node(NodeId(1)).peers.malformed_total(),
        malformed + 2,
        "another's word, and no word"
    );
    let response = status::survey(&cluster.node(NodeId(2)).components(), &Wanted::Routes);
    let unexpected = PeerMessage::Surveyed { ticket: ticket + 1, response };
    cluster.node(NodeId(1)).receive(now, NodeId(2), unexpected);
    assert_eq!(cluster.node(NodeId(1)).operations.survey_tickets().len(), 1);
    cluster.input(NodeId(1), Input::Disconnected { connection: client.1 });
    assert!(cluster.node(NodeId(1)).operations.surveys.is_empty());
    cluster.pass(Duration::from_secs(2));
}
