//! The front end where Amazon's SQS and SNS have a rule: late handles, sizes, deleted queues.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    cluster::{Dev, errors, get, last, ok, until},
    nodes::PATIENCE,
    random_sqs::{Reply, arn, call, front_end},
};

/// Calls one front end.
pub struct Sdk(pub String);

impl Sdk {
    pub fn done(&self, queue: &str, action: &str, parameters: Value) -> Value {
        match call(&self.0, queue, action, parameters) {
            Reply::Done(result) => result,
            Reply::Refused(why) => panic!("{action}: {why}"),
            Reply::Unsent | Reply::Unknown => panic!("{action} fails"),
        }
    }

    pub fn refusal(&self, queue: &str, action: &str, parameters: Value) -> String {
        let Reply::Refused(why) = call(&self.0, queue, action, parameters) else {
            panic!("{action} is not refused");
        };
        why
    }

    pub fn create(&self, queue: &str, attributes: Value) {
        self.done(queue, "CreateQueue", json!({"QueueName": queue, "Attributes": attributes}));
    }

    /// Waits for one message, and hides it for this time.
    fn receive(&self, queue: &str, seconds: u64) -> Value {
        let parameters = json!({"WaitTimeSeconds": 20, "VisibilityTimeout": seconds});
        let message = self.done(queue, "ReceiveMessage", parameters)["Messages"][0].take();
        assert!(message.is_object(), "{queue} has no message");
        message
    }

    /// Receives and deletes one message, and returns its body.
    pub fn take(&self, queue: &str) -> String {
        let message = self.receive(queue, 600);
        self.done(queue, "DeleteMessage", json!({"ReceiptHandle": message["ReceiptHandle"]}));
        message["Body"].as_str().unwrap().to_owned()
    }

    fn subscribe(&self, queue: &str, is_raw: bool) {
        let subscription = json!({
            "TopicArn": arn("sns", "t"),
            "Protocol": "sqs",
            "Endpoint": arn("sqs", queue),
            "Attributes.entry.1.key": "RawMessageDelivery",
            "Attributes.entry.1.value": is_raw.to_string(),
        });
        self.done("", "Subscribe", subscription);
    }
}

fn publication(body: &str) -> Value {
    json!({"TopicArn": arn("sns", "t"), "Message": body})
}

fn stored(dev: &Dev, address: &str) -> u64 {
    let info = last(&dev.run(&["address", "info", address, "--json"]));
    info["shards"].as_array().unwrap().iter().map(|shard| shard["messages"].as_u64().unwrap()).sum()
}

#[test]
fn a_late_handle_deletes_its_message_and_never_pretends_to_hide_it() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    let sdk = Sdk(endpoint);
    sdk.create("q", json!({}));
    sdk.done("q", "SendMessage", json!({"MessageBody": "x"}));
    let [first, second] = [1, 600].map(|seconds| sdk.receive("q", seconds)["ReceiptHandle"].take());

    let change = |seconds: u64| json!({"ReceiptHandle": first, "VisibilityTimeout": seconds});
    assert!(sdk.refusal("q", "ChangeMessageVisibility", change(600)).contains("not available"));
    sdk.done("q", "ChangeMessageVisibility", change(0));
    sdk.done("q", "DeleteMessage", json!({"ReceiptHandle": first}));
    assert_eq!(stored(&dev, "sqs.q"), 0);
    sdk.done("q", "DeleteMessage", json!({"ReceiptHandle": second}));
}

#[test]
fn a_repeated_attempt_id_restarts_the_visibility_timeout() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    let sdk = Sdk(endpoint);
    sdk.create("q.fifo", json!({"FifoQueue": "true", "ContentBasedDeduplication": "true"}));
    sdk.done("q.fifo", "SendMessage", json!({"MessageBody": "x", "MessageGroupId": "g"}));
    let attempt = |seconds: u64| {
        let parameters = json!({"ReceiveRequestAttemptId": "a", "VisibilityTimeout": seconds});
        sdk.done("q.fifo", "ReceiveMessage", parameters)["Messages"][0]["ReceiptHandle"].take()
    };
    let handle = attempt(43_200);
    assert!(handle.is_string());
    assert_eq!([attempt(43_200), attempt(1)], [handle.clone(), handle.clone()]);
    // The first deadline is 12 hours away.
    assert_ne!(sdk.receive("q.fifo", 600)["ReceiptHandle"], handle);
}

#[test]
fn a_topic_takes_what_its_maximum_message_size_allows() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    let sdk = Sdk(endpoint);
    sdk.create("q", json!({}));
    sdk.done("", "CreateTopic", json!({"Name": "t"}));
    sdk.subscribe("q", false);
    let size = |bytes: usize| {
        json!({
            "TopicArn": arn("sns", "t"),
            "AttributeName": "MaximumMessageSize",
            "AttributeValue": bytes.to_string(),
        })
    };
    // An envelope doubles these.
    let quotes = |bytes: usize| "\"".repeat(bytes);
    assert!(sdk.refusal("", "Publish", publication(&quotes((256 << 10) + 1))).contains("too long"));
    for bytes in [1 << 20, 1 << 10] {
        sdk.done("", "SetTopicAttributes", size(bytes));
        assert!(sdk.refusal("", "Publish", publication(&quotes(bytes + 1))).contains("too long"));
        sdk.done("", "Publish", publication(&quotes(bytes)));
        let envelope: Value = serde_json::from_str(&sdk.take("q")).unwrap();
        assert!(envelope["Message"] == quotes(bytes));
    }
    for bytes in [1023, (1 << 20) + 1] {
        assert!(sdk.refusal("", "SetTopicAttributes", size(bytes)).contains("1024 to 1048576"));
    }
}

#[test]
fn a_topic_discards_messages_for_a_deleted_queue_until_it_is_created_again() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    let sdk = Sdk(endpoint);
    sdk.done("", "CreateTopic", json!({"Name": "t"}));
    for queue in ["kept", "deleted"] {
        sdk.create(queue, json!({}));
        sdk.subscribe(queue, true);
    }
    sdk.done("", "Publish", publication("first"));
    assert_eq!(["kept", "deleted"].map(|queue| sdk.take(queue)), ["first", "first"]);
    sdk.done("deleted", "DeleteQueue", json!({}));
    sdk.done("", "Publish", publication("old"));
    assert_eq!(sdk.take("kept"), "old");
    until("its count", PATIENCE, || get(&sdk.0, "/metrics").1.contains("\"discarded\"} 1\n"));
    until("an empty topic", PATIENCE, || stored(&dev, "sqs.-topic.t") == 0);

    sdk.create("deleted", json!({}));
    sdk.done("", "Publish", publication("new"));
    assert_eq!(sdk.take("deleted"), "new");
}

#[test]
fn messages_of_topics_and_dead_letters_are_forwarded_at_a_full_quota() {
    let dev = Dev::up_with(1, &[]);
    let rules = ["--allow", "use:sqs", "--allow", "admin:sqs", "--quota", "stored-bytes=1MiB"];
    ok(&dev.run(&[&["access", "add", "app", "--out", "app.keyring"], &rules[..]].concat()));
    let (process, endpoint) = front_end(&dev, &["--keyring", "app.keyring"]);
    let sdk = Sdk(endpoint);
    let policy = json!({"deadLetterTargetArn": arn("sqs", "dead"), "maxReceiveCount": 1});
    sdk.create("dead", json!({}));
    sdk.create("q", json!({"RedrivePolicy": policy.to_string()}));
    sdk.done("", "CreateTopic", json!({"Name": "t"}));
    sdk.subscribe("q", true);
    drop(process);
    // While no front end runs, one message takes all of the quota.
    let send = ["send", "sqs.-topic.t", "--file", "-", "--keyring", "app.keyring"];
    let body = "x".repeat(1 << 20);
    ok(&dev.pipe(&send, body.as_bytes()));
    let refused = dev.pipe(&[&send[..], &["--deadline", "2s"]].concat(), b"more");
    assert!(!refused.status.success() && errors(&refused).contains("quota"));

    let (_process, endpoint) = front_end(&dev, &["--keyring", "app.keyring"]);
    let sdk = Sdk(endpoint);
    assert!(sdk.receive("q", 0)["Body"] == body);
    assert!(sdk.receive("dead", 0)["Body"] == body);
    sdk.done("", "StartMessageMoveTask", json!({"SourceArn": arn("sqs", "dead")}));
    assert!(sdk.take("q") == body);
}

#[test]
fn probes_of_other_tools_and_requests_that_are_too_large_get_a_response() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    assert_eq!(get(&endpoint, "/health"), (200, "OK".to_owned()));
    assert!(get(&endpoint, "/_localstack/health?reload").1.contains(r#""sqs": "running""#));
    assert!(get(&endpoint, "/_localstack/init/ready").1.contains(r#""completed": true"#));
    assert!(get(&endpoint, "/health?Action=ReceiveMessage").1.contains("NonExistentQueue"));

    // More than the buffers of both sockets hold, and all of it before the first read.
    let body = vec![b'x'; 40 << 20];
    let mut stream = TcpStream::connect(&endpoint).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    write!(stream, "POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
    stream.write_all(&body).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("7 MiB"), "{response}");
}

#[test]
fn a_connection_serves_further_requests_after_a_long_poll() {
    let dev = Dev::up_with(1, &[]);
    let (_process, endpoint) = front_end(&dev, &[]);
    Sdk(endpoint.clone()).create("idle", json!({}));
    let mut stream = TcpStream::connect(&endpoint).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let poll = "GET /?Action=ReceiveMessage&QueueUrl=idle&WaitTimeSeconds=1 HTTP/1.1\r\n";

    write!(stream, "{poll}\r\n").unwrap();
    let mut first = String::new();
    while !first.contains("</ReceiveMessageResponse>") {
        let mut bytes = [0; 1024];
        let length = stream.read(&mut bytes).unwrap();
        assert!(length > 0 && !first.contains("</ErrorResponse>"), "{first}");
        first += str::from_utf8(&bytes[..length]).unwrap();
    }
    write!(stream, "{poll}Connection: close\r\n\r\n").unwrap();
    let mut second = String::new();
    stream.read_to_string(&mut second).unwrap();

    assert!(first.starts_with("HTTP/1.1 200") && !first.contains("connection: close"), "{first}");
    assert!(second.starts_with("HTTP/1.1 200") && second.contains("connection: close"), "{second}");
    assert_eq!(second.matches("</ReceiveMessageResponse>").count(), 1, "{second}");
}
