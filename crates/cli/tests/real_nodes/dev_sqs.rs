//! The SQS front end of a local cluster: `dev up --sqs`.

use std::{fs, net::TcpListener, process::Command};

use rustix::process::{Pid, Signal, getsid};
use serde_json::Value;

use crate::{
    cluster::{Dev, ended, exits, fails, get, last, ok, signal},
    nodes::PATIENCE,
};

fn front_end(dev: &Dev) -> Value {
    last(&dev.run(&["dev", "status", "--json"]))["sqs"].clone()
}

fn pid(dev: &Dev) -> i32 {
    front_end(dev)["pid"].as_i64().expect("the front end runs") as i32
}

/// Calls the endpoint of `dev env`, and returns the response.
fn call(dev: &Dev, path: &str) -> String {
    let variables = last(&dev.run(&["dev", "env", "--json"]));
    let endpoint = variables["AWS_ENDPOINT_URL_SQS"].as_str().unwrap();
    let (status, body) = get(endpoint.strip_prefix("http://").unwrap(), path);
    assert_eq!(status, 200, "{body}");
    body
}

#[test]
fn the_front_end_starts_and_stops_with_its_cluster() {
    let dev = Dev::up_with(1, &["--sqs"]);
    call(&dev, "/?Action=CreateQueue&QueueName=jobs");
    ok(&dev.run(&["send", "sqs.jobs", "kept"]));
    let (first, listen) = (pid(&dev), front_end(&dev)["listen"].clone());
    assert_eq!(getsid(Pid::from_raw(first)).ok(), Pid::from_raw(first), "it left the terminal");
    ok(&dev.run(&["dev", "up", "--sqs"]));
    assert_eq!(pid(&dev), first);

    signal(first, Signal::KILL);
    ended(first, PATIENCE);
    let status = String::from_utf8(dev.run(&["dev", "status"]).stdout).unwrap();
    assert!(status.contains("sqs: stopped"), "{status}");
    ok(&dev.run(&["dev", "up"]));
    assert_ne!(pid(&dev), first);

    ok(&dev.run(&["dev", "down"]));
    assert_eq!(dev.processes(), [""; 0]);
    ok(&dev.run(&["dev", "up"]));
    assert_eq!(front_end(&dev)["listen"], listen);
    assert!(call(&dev, "/0/jobs?Action=ReceiveMessage&WaitTimeSeconds=20").contains(">kept<"));

    ok(&dev.run(&["dev", "up", "--no-sqs"]));
    ok(&dev.run(&["dev", "up"]));
    assert_eq!((front_end(&dev), dev.processes().len()), (Value::Null, 1));
    assert!(!String::from_utf8(dev.run(&["dev", "env"]).stdout).unwrap().contains("AWS"));
}

#[test]
fn clusters_side_by_side_have_their_own_front_ends() {
    let (mut one, other) = (Dev::nothing(), Dev::nothing());
    one.reserve(2);
    ok(&one.run(&["dev", "up", "--sqs"]));
    // In a shell that points to the first cluster.
    let script = r#"eval "$("$0" dev env --dir "$1")" && "$0" dev up --sqs >&2 &&
        eval "$("$0" dev env)" && printenv AWS_ENDPOINT_URL_SQS AWS_ACCESS_KEY_ID AWS_REGION"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(&one.program).arg(one.directory()).current_dir(other.path(""));
    let output = shell.output().unwrap();
    ok(&output);
    let expected =
        format!("http://{}\nany\nus-east-1\n", front_end(&other)["listen"].as_str().unwrap());
    assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
    call(&other, "/?Action=CreateQueue&QueueName=private");
    assert!(!call(&one, "/?Action=ListQueues").contains("private"));

    // As if the system had reused the process id.
    ok(&one.run(&["dev", "down"]));
    let mut stale = one.cluster();
    stale["sqs"]["pid"] = pid(&other).into();
    fs::write(one.directory().join("cluster.json"), stale.to_string()).unwrap();
    ok(&one.run(&["dev", "down"]));
    assert!(call(&other, "/?Action=ListQueues").contains("private"));
}

#[test]
fn the_front_end_moves_only_to_a_free_port() {
    let dev = Dev::up_with(1, &["--sqs"]);
    let before = front_end(&dev);
    // The next port also belongs to this cluster, so no other test takes it.
    let port = before["listen"].as_str().unwrap().rsplit_once(':').unwrap().1;
    let port = port.parse::<u16>().unwrap() + 1;
    let (taken, option) =
        (TcpListener::bind(("127.0.0.1", port)).unwrap(), format!("--sqs={port}"));
    fails(&dev.run(&["dev", "up", &option]), 7, &["the nodes run", "--sqs=PORT"]);
    exits(&dev.run(&["dev", "up", "--sqs=0"]), 2);
    assert_eq!(front_end(&dev), before);

    drop(taken);
    ok(&dev.run(&["dev", "up", &option]));
    assert_eq!(front_end(&dev)["listen"], format!("127.0.0.1:{port}"));
    assert_eq!(dev.processes().len(), 2);
    call(&dev, "/?Action=ListQueues");
}
