//! Tests of reconnecting and gateway failover, step by step.

use super::*;

const GATEWAY: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);

enum Input {
    Wake,
    Fail(ConnectFailure<&'static str>),
    /// A server that is this node accepted the client.
    Connect(NodeId),
    Disconnect,
}

fn at(millis: u64) -> Instant {
    Instant::from_millis(1_000_000 + millis)
}

fn with_seed(servers: &[&str], seed: u64) -> Reconnect<&'static str> {
    let config = ReconnectConfig {
        servers: servers.iter().map(|server| (*server).to_owned()).collect(),
        connect_timeout: Duration::from_secs(10),
        keepalive_timeout: Duration::from_secs(10),
        seed,
    };
    Reconnect::new(at(0), config)
}

fn client(servers: &[&str]) -> Reconnect<&'static str> {
    with_seed(servers, 7)
}

/// A client with a gateway connection since the start.
fn connected(servers: &[&str]) -> Reconnect<&'static str> {
    let mut client = client(servers);
    step(&mut client, 0, Input::Wake);
    step(&mut client, 0, Input::Connect(GATEWAY));
    client
}

/// Handles the input, then returns the next step.
fn step(
    client: &mut Reconnect<&'static str>,
    millis: u64,
    input: Input,
) -> Option<Step<&'static str>> {
    match input {
        Input::Wake => {}
        Input::Fail(failure) => client.on_failed(at(millis), failure),
        Input::Connect(node) => client.on_connected(at(millis), node, "a"),
        Input::Disconnect => client.on_disconnected(at(millis)),
    }
    client.poll(at(millis))
}

fn unreachable(cause: &str) -> Input {
    Input::Fail(ConnectFailure::Transient(cause.to_owned()))
}

fn refused(error: &'static str, code: Code) -> Input {
    Input::Fail(ConnectFailure::Refused { error, code: Some(code) })
}

/// Server and timeout in milliseconds of the attempt that starts at `millis`.
fn attempt(step: Option<Step<&'static str>>, millis: u64) -> (String, u128) {
    let Some(Step::Connect(Attempt { server, deadline })) = step else { panic!("{step:?}") };
    (server, deadline.since(at(millis)).as_millis())
}

/// Length of the pause that begins at `millis`, in milliseconds.
fn pause(step: Option<Step<&'static str>>, millis: u64) -> u64 {
    let Some(Step::Wait { until }) = step else { panic!("{step:?}") };
    until.since(at(millis)).as_millis() as u64
}

#[test]
fn the_next_server_is_tried_at_once_and_after_all_of_them_comes_a_pause() {
    let mut client = client(&["a", "b", "c"]);
    let (first, short) = attempt(step(&mut client, 0, Input::Wake), 0);
    assert_eq!(step(&mut client, 1, Input::Wake), None, "one attempt at a time");
    let (second, _) = attempt(step(&mut client, 10, unreachable("x")), 10);
    let (third, long) = attempt(step(&mut client, 20, unreachable("x")), 20);
    assert_eq!((short, long), (500, 2000), "the last one gets more time");
    let pause = pause(step(&mut client, 30, unreachable("x")), 30);
    assert!((5..=15).contains(&pause), "{pause}");
    let (again, _) = attempt(step(&mut client, 31 + pause, Input::Wake), 31 + pause);
    assert_eq!(again, first);
    let mut servers = [first, second, third];
    servers.sort();
    assert_eq!(servers, ["a", "b", "c"]);
}

#[test]
fn pauses_grow_until_a_connection_has_lasted() {
    let mut client = connected(&["a"]);
    let (mut now, mut pauses) = (100, Vec::new());
    let mut next = step(&mut client, now, Input::Disconnect);
    for _ in 0..8 {
        pauses.push(pause(next, now));
        now += pauses[pauses.len() - 1] + 1;
        step(&mut client, now, Input::Wake);
        next = step(&mut client, now, unreachable("x"));
    }
    let expected = [10, 20, 40, 80, 160, 320, 400, 400];
    let is_near = |(pause, middle): (&u64, u64)| (middle / 2 - 1..=middle * 3 / 2).contains(pause);
    assert!(pauses.iter().zip(expected).all(is_near), "{pauses:?}");

    now += pause(next, now) + 1;
    step(&mut client, now, Input::Wake);
    step(&mut client, now, Input::Connect(GATEWAY));
    attempt(step(&mut client, now + 400, Input::Disconnect), now + 400);
    let pause = pause(step(&mut client, now + 400, unreachable("x")), now + 400);
    assert!(pause <= 15, "{pause}");
}

#[test]
fn the_first_connection_has_a_deadline_and_the_last_conclusive_cause_is_reported() {
    let mut client = client(&["a"]);
    step(&mut client, 0, Input::Wake);
    let pause = pause(step(&mut client, 9_940, unreachable("refused")), 9_940);
    let (_, timeout) = attempt(step(&mut client, 9_950 + pause, Input::Wake), 9_950 + pause);
    assert!(timeout < 60, "{timeout}");
    let last = step(&mut client, 10_000, unreachable("does not answer"));
    assert_eq!(last, Some(Step::GiveUp(GiveUp::Unreachable { cause: "refused".into() })));
    assert_eq!(step(&mut client, 10_001, Input::Wake), None, "it ends here");
}

#[test]
fn a_full_server_at_the_deadline_is_reported_as_such() {
    let mut client = client(&["a"]);
    step(&mut client, 9_000, Input::Wake);
    let last = step(&mut client, 10_000, Input::Fail(ConnectFailure::Full("full".into())));
    assert_eq!(last, Some(Step::GiveUp(GiveUp::Full { cause: "full".into() })));
}

#[test]
fn a_last_attempt_without_time_does_not_make_a_full_server_unreachable() {
    let mut client = client(&["a"]);
    step(&mut client, 0, Input::Wake);
    let full = Input::Fail(ConnectFailure::Full("full".into()));
    let pause = pause(step(&mut client, 9_940, full), 9_940);
    attempt(step(&mut client, 9_950 + pause, Input::Wake), 9_950 + pause);
    let last = step(&mut client, 10_000, unreachable("does not answer"));
    assert_eq!(last, Some(Step::GiveUp(GiveUp::Full { cause: "full".into() })));
}

#[test]
fn a_client_gives_up_at_once_only_if_all_servers_refuse_it() {
    let mut client = client(&["a", "b"]);
    step(&mut client, 0, Input::Wake);
    attempt(step(&mut client, 1, refused("one", Code::Unauthenticated)), 1);
    pause(step(&mut client, 2, unreachable("x")), 2);
    attempt(step(&mut client, 100, Input::Wake), 100);
    pause(step(&mut client, 101, refused("two", Code::Unauthenticated)), 101);
    attempt(step(&mut client, 200, Input::Wake), 200);
    let last = step(&mut client, 201, refused("three", Code::Version));
    assert_eq!(last, Some(Step::GiveUp(GiveUp::Refused("three"))));
}

#[test]
fn without_servers_a_client_gives_up_at_once() {
    let only = step(&mut client(&[]), 0, Input::Wake);
    assert_eq!(only, Some(Step::GiveUp(GiveUp::Unreachable { cause: "none was given".into() })));
}

#[test]
fn only_some_refusals_of_a_handshake_are_final() {
    let failure = |code| ConnectFailure::of_handshake(code, "why".into(), |_| "final");
    for code in [Code::Draining, Code::Busy, Code::NotLeader, Code::Malformed] {
        assert_eq!(failure(code), ConnectFailure::Transient("why".into()));
    }
    assert_eq!(failure(Code::TooManyConnections), ConnectFailure::Full("why".into()));
    for code in [Code::Unauthenticated, Code::Throttled, Code::Version] {
        assert_eq!(failure(code), ConnectFailure::Refused { error: "final", code: Some(code) });
    }
}

#[test]
fn a_client_that_was_connected_never_gives_up_and_retries_slowly_while_it_is_rejected() {
    let mut client = connected(&["a"]);
    attempt(step(&mut client, 20_000, Input::Disconnect), 20_000);
    let rejected = step(&mut client, 20_001, refused("disabled", Code::Unauthenticated));
    assert!((2_500..=7_500).contains(&pause(rejected, 20_001)));
    assert_eq!(client.rejection(), Some(&"disabled"));
    attempt(step(&mut client, 30_000, Input::Wake), 30_000);
    assert!(pause(step(&mut client, 30_001, unreachable("x")), 30_001) <= 400);
    step(&mut client, 31_000, Input::Wake);
    step(&mut client, 31_000, Input::Connect(GATEWAY));
    assert_eq!(client.rejection(), None);
}

#[test]
fn nodes_that_only_the_cluster_names_are_tried_after_the_configured_servers() {
    let mut client = connected(&["a"]);
    assert!(!client.has_other_node());
    client.update_nodes(&[(GATEWAY, "a".into()), (OTHER, "b".into())]);
    assert!(client.has_other_node());
    let (first, _) = attempt(step(&mut client, 1_000, Input::Disconnect), 1_000);
    let (second, _) = attempt(step(&mut client, 1_001, unreachable("x")), 1_001);
    assert_eq!([first, second], ["b", "a"], "the attempt before was the first server");
    client.update_nodes(&[(GATEWAY, "a".into())]);
    assert_eq!((client.address(GATEWAY), client.address(OTHER)), (Some(&"a".to_owned()), None));
}

#[test]
fn clients_spread_over_the_servers_and_repeat_their_order_for_the_same_seed() {
    let first = |seed| attempt(with_seed(&["a", "b", "c", "d"], seed).poll(at(0)), 0).0;
    let count = |server: &str| (0..400).filter(|seed| first(*seed) == server).count();
    assert!(["a", "b", "c", "d"].iter().all(|server| (60..140).contains(&count(server))));
    assert!((0..400).all(|seed| first(seed) == first(seed)));
}

#[test]
fn failover_tries_each_other_node_once_and_pauses_after_all() {
    let mut client = connected(&["a"]);
    assert_eq!(client.fail_over(at(0)), None, "there is no other node");
    let nodes = [(GATEWAY, "x"), (OTHER, "b"), (NodeId(3), "c")];
    client.update_nodes(&nodes.map(|(node, address)| (node, address.to_owned())));
    let mut tried = Vec::new();
    for millis in (0..3_000).step_by(10) {
        if let Some(attempt) = client.fail_over(at(millis)) {
            assert_eq!(attempt.deadline, at(millis + 500));
            assert_eq!(client.fail_over(at(millis)), None, "one attempt at a time");
            assert!(!client.on_failover_result(at(millis), None));
            tried.push((attempt.server, millis));
        }
    }
    assert!(tried.iter().all(|(server, _)| server == "b" || server == "c"), "{tried:?}");
    assert!((7..=8).contains(&tried.len()), "two attempts every 900 ms: {tried:?}");
}

#[test]
fn the_gateway_is_replaced_only_by_another_node_and_only_while_it_does_not_respond() {
    let mut client = connected(&["a", "b"]);
    let timeout = |client: &Reconnect<_>, millis| {
        client.gateway_timeouts(at(millis)).failover.map(|timeout| timeout.as_millis())
    };
    assert_eq!(timeout(&client, 0), Some(400));
    assert!(!client.on_gateway_response(at(0)), "no attempt is pending");
    client.fail_over(at(0)).unwrap();
    assert!(client.on_gateway_response(at(1)), "the attempt is cancelled");
    assert_eq!(timeout(&client, 1), Some(800), "it was premature");

    client.fail_over(at(1_000)).unwrap();
    assert!(
        !client.on_failover_result(at(1_001), Some(GATEWAY)),
        "the same node at another address"
    );
    assert_eq!(timeout(&client, 1_001), Some(800));
    client.fail_over(at(3_000)).unwrap();
    assert!(client.on_failover_result(at(3_001), Some(OTHER)));
    assert_eq!(timeout(&client, 3_001), Some(1_600));
}

#[test]
fn timeouts_are_short_only_if_there_is_another_connection_to_use() {
    let mut client = connected(&["a"]);
    assert_eq!(client.gateway_timeouts(at(0)).failover, None);
    assert_eq!(client.direct_timeouts(at(0)).failover, Some(Duration::from_millis(400)));
    client.on_direct_timeout(at(0));
    assert_eq!(client.direct_timeouts(at(0)).failover, Some(Duration::from_millis(800)));
    client.on_disconnected(at(1));
    assert_eq!(client.direct_timeouts(at(1)).failover, None);
    assert_eq!(client.direct_timeouts(at(1)).dead, Duration::from_secs(5));
}
