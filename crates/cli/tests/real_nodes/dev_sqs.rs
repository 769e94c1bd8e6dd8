//! The SQS front end of a local cluster: `dev up --sqs` and `dev serve`.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, getsid};
use serde_json::Value;

use crate::{
    cluster::{Dev, Running, ended, exits, fails, get, last, ok, signal},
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

#[test]
fn one_process_serves_what_a_file_names_and_keeps_it_through_a_kill() {
    let dev = Dev::nothing();
    let file = dev.path("sqs.toml").display().to_string();
    let words = ["sandbox", "--file", &file, "--listen", "127.0.0.1:0", "--json"];
    let serve = || {
        let mut process = Running(dev.command(&words).stdout(Stdio::piped()).spawn().unwrap());
        let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap();
        let endpoint = serde_json::from_str::<Value>(&line.unwrap()).unwrap()["endpoint"].take();
        (process, endpoint.as_str().unwrap().replace("http://", ""))
    };
    // What a kill during the first start leaves.
    fs::create_dir_all(dev.directory()).unwrap();
    ["unfinished", "ca.key"].iter().for_each(|it| fs::write(dev.directory().join(it), "").unwrap());
    fs::write(&file, "[queues.a]\nVisibilityTimeout = -1").unwrap();
    fails(&dev.run(&words[..5]), 2, &["queue a", "VisibilityTimeout"]);
    let subscription = "[[subscriptions]]\ntopic = 't'\nqueue = 'a'\nRawMessageDelivery = true";
    let filter = "FilterPolicyScope = 'MessageBody'\nFilterPolicy = { a = { b = [1] } }";
    let policy = "RedrivePolicy = { deadLetterTargetArn = 'z', maxReceiveCount = 3 }";
    let all = ["[queues.z]\n[topics.t]\n[queues.a]", policy, subscription, filter];
    fs::write(&file, all.join("\n")).unwrap();

    let (first, endpoint) = serve();
    for number in [2, 1] {
        let message = format!("%7B%22a.b%22:{number}%7D");
        let path = format!("/?Action=Publish&TopicArn=arn:aws:sns:r:0:t&Message={message}");
        assert_eq!(get(&endpoint, &path).0, 200);
    }
    fails(&dev.run(&words[..5]), 2, &["runs"]);
    drop(first);
    let (second, endpoint) = serve();
    let received = get(&endpoint, "/0/a?Action=ReceiveMessage&WaitTimeSeconds=20").1;
    assert!(received.contains("<Body>{&quot;a.b&quot;:1}<"), "{received}");
    ok(&dev.run(&["dev", "down"]));
    assert_eq!(second.code(), Some(0));
}
