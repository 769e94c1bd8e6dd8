//! `dump` and `load`: what survives a round trip, repeated loads, and backlogs from SQS.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Output, Stdio},
};

use serde_json::{Value, json};
use swarmmq_client::{Message, Options, SwarmMq, parse_rfc3339};

use crate::{
    backup::{json, run},
    cluster::{Dev, Running, column, fails, fails_as_json, get, last, lines, ok},
    nodes::PATIENCE,
};

fn write(dev: &Dev, name: &str, text: &str) -> PathBuf {
    fs::write(dev.path(name), text).unwrap();
    dev.path(name)
}

fn dumped(dev: &Dev, addresses: &str) -> Vec<Value> {
    let output = run(dev, format!("dump {addresses}").trim_end());
    ok(&output);
    lines(&output)
}

fn bodies(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|message| message["body"].as_str().unwrap_or("binary")).collect()
}

fn result(stored: u64, present: u64) -> Value {
    json!({"stored": stored, "present": present, "expired": 0})
}

/// Three groups with different progress, dead letters, a redrive, and every field of a message.
async fn fill(dev: &Dev) {
    json(dev, "address create shop --order key");
    for group in ["audit", "billing", "mail"] {
        json(dev, &format!("group create shop {group}"));
    }
    let keyring = swarmmq_client::ClientKeyring::load(&dev.directory().join("client.keyring"));
    let options = Options::new(vec![dev.node("client")], keyring.unwrap());
    let client = SwarmMq::connect(options).await.unwrap();
    let producer = client.producer(Default::default());
    for body in ["done", "dead", "redriven", "half"] {
        producer.send(Message::new("shop", body).key("k")).await.unwrap();
    }
    for (group, reasons) in [
        ("audit", &["", "", ""][..]),
        ("billing", &["", "no stock", "again", ""]),
        ("mail", &["", "no address"]),
    ] {
        let puller = client.puller("shop", group).await.unwrap();
        for reason in reasons {
            let time = std::time::Duration::from_secs(20);
            let leased = puller.receive(1, time, time).await.unwrap().remove(0).unwrap();
            let status = match *reason {
                "" => client.ack(&leased.receipt).await.unwrap(),
                reason => client.dead_letter(&leased.receipt, reason).await.unwrap(),
            };
            assert_eq!(status, swarmmq_client::ReceiptStatus::Done);
        }
    }
    json(dev, "dlq redrive shop --reason again");
    let binary = Message::new("shop", vec![0, 255]).key(vec![254]);
    producer.send(binary.header("z", "text").header("a", vec![253])).await.unwrap();
    json(dev, "send shop urgent --priority high --ttl 2h");
    json(dev, "send shop later --delay 1h --priority low");
    json(dev, "send shop brief --delay 1h --ttl 2h");
    json(dev, "send plain same --count 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_has_the_same_messages_after_a_dump_and_two_loads() {
    let (old, new) = (Dev::up(), Dev::up());
    fill(&old).await;
    let file = new.path("all.jsonl");
    let summary = json(&old, &format!("dump -o {}", file.display()));
    assert_eq!(summary, json!({"messages": 11, "delayed": 2, "dead_letters": 2}));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    fails(&run(&new, "dump -o all.jsonl"), 2, &["exists"]);

    assert_eq!(json(&new, "load all.jsonl"), result(11, 0));
    assert_eq!(json(&new, "load all.jsonl"), result(0, 11));

    let before = dumped(&old, "");
    let state = |it: &Value| json!([it["body"], it["groups"], it["dead_letter"]["reason"]]);
    let expected = [
        json!(["redriven", ["mail"], null]),
        json!(["half", ["audit", "mail"], null]),
        json!(["dead", null, "no stock"]),
        json!(["dead", null, "no address"]),
        json!(["redriven", ["billing"], null]),
    ];
    assert_eq!(Vec::from_iter(before[2..7].iter().map(state)), expected);
    let mut after = dumped(&new, "");
    // The delayed ones are stored at once, and the others with their activation.
    after.sort_by_key(|it| it["due_at"].is_string());
    assert_eq!(bodies(&after), bodies(&before));
    for (mut original, mut copy) in before.into_iter().zip(after) {
        let origin = copy["headers"].as_object_mut().unwrap().remove("swarmmq-origin").unwrap();
        assert_eq!(origin, format!("{} root", original["id"].as_str().unwrap()));
        assert_ne!(copy["id"], original["id"]);
        if copy["body"] == "brief" {
            let expiry = |it: &Value| parse_rfc3339(it["expires_at"].as_str().unwrap()).unwrap();
            assert!(expiry(&copy) >= expiry(&original));
            assert!(expiry(&copy).since(expiry(&original)) < PATIENCE);
            copy["expires_at"] = original["expires_at"].clone();
        }
        if original["headers"].is_null() {
            original["headers"] = json!({});
        }
        for field in ["id", "published_at"] {
            copy[field] = original[field].clone();
        }
        assert_eq!(copy, original);
    }

    // The state is real: a group gets what it needs, and a dead letter returns to its group only.
    json(&new, "dlq redrive shop --group billing");
    let received = run(&new, "recv shop --group billing -n 4 --json");
    ok(&received);
    let mut received = lines(&received);
    assert!(received.iter().all(|it| it["delay_ms"].is_null()), "{received:?}");
    received.retain(|it| it["key"] == "k");
    assert_eq!(bodies(&received), ["redriven", "dead"]);
    assert_eq!(json(&new, "load all.jsonl"), result(0, 11));
    let needs =
        |it: &&Value| it["groups"].as_array().is_some_and(|it| it.contains(&"billing".into()));
    let left = Vec::from_iter(dumped(&new, "shop").iter().filter(needs).cloned());
    assert_eq!(bodies(&left), ["later", "brief"]);
}

#[test]
fn each_line_is_stored_once_however_its_file_is_saved_and_whatever_other_files_have() {
    let dev = Dev::up();
    let line = "{\"body\": \"same\"}";
    write(&dev, "broken", &format!("{line}\n\n{line}\n{{\"body\": \n"));
    fails(&run(&dev, "load broken --to a"), 2, &["line 4 of broken"]);
    write(&dev, "first", &format!("{line}\n{line}\n{{\"body\": {{\"n\": 1}}}}\n"));
    fails(&run(&dev, "load first"), 2, &["line 1 of first", "--to"]);
    assert_eq!(json(&dev, "load first --to a"), result(3, 0));

    let saved = format!("\u{feff}{line}\r\n\r\n{line}\r\n{{\"body\": {{\"n\": 1}}}}");
    assert_eq!(
        last(&dev.pipe(&["load", "-", "--to", "a", "--json"], saved.as_bytes())),
        result(0, 3)
    );
    write(&dev, "second", &format!("{line}\n"));
    assert_eq!(json(&dev, "load second --to a"), result(1, 0));
    assert_eq!(json(&dev, "load second --to a --label again"), result(1, 0));
    assert_eq!(bodies(&dumped(&dev, "a")), ["same", "same", "{\"n\": 1}", "same", "same"]);

    write(&dev, "urgent", &format!("{line}\n{{\"body\": \"\", \"priority\": \"high\"}}"));
    fails(&run(&dev, "load urgent --to a"), 2, &["line 2 of urgent", "order total"]);
    write(&dev, "large", &format!("{line}\n{{\"body\": \"{}\"}}", "x".repeat(2 << 20)));
    fails(&run(&dev, "load large --to a"), 6, &["line 2 of large", "--message-bytes"]);
    assert_eq!(dumped(&dev, "a").len(), 5);
}

#[test]
fn the_output_of_recv_is_loaded_through_a_pipe_and_a_redirected_dump_is_private() {
    let dev = Dev::up();
    json(&dev, "address create b --order key --shards 4");
    json(&dev, "send a one --key k --header h=v --ttl 1h --count 2");
    let mut recv = dev.command(&["recv", "a", "-n", "2", "--json"]);
    let mut recv = Running(recv.stdout(Stdio::piped()).spawn().unwrap());
    let mut load = dev.command(&["load", "-", "--to", "b", "--json"]);
    assert_eq!(last(&load.stdin(recv.0.stdout.take().unwrap()).output().unwrap()), result(2, 0));
    let copies = run(&dev, "recv b --peek --json");
    assert_eq!(column(&copies, "key"), ["k", "k"]);
    assert_eq!(column(&copies, "ttl_ms"), [3_600_000; 2]);
    assert_eq!(column(&copies, "headers")[1]["h"], "v");

    let path = write(&dev, "out", "");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    ok(&dev.command(&["dump", "b"]).stdout(fs::File::create(&path).unwrap()).output().unwrap());
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_to_string(path).unwrap().lines().count(), 2);
}

#[test]
fn a_load_that_is_killed_shows_no_group_what_it_has_settled_and_continues_in_order() {
    const COUNT: u64 = 12_000;
    let dev = Dev::up();
    json(&dev, "address create a");
    let line = |n| match n % 3 {
        0 => format!("{{\"body\":\"{n}\",\"groups\":[\"slow\",\"fast\"]}}\n"),
        _ => format!("{{\"body\":\"{n}\",\"groups\":[\"slow\"],\"settled_by\":[\"fast\"]}}\n"),
    };
    write(&dev, "lines", &String::from_iter((0..COUNT).map(line)));
    json(&dev, "group create a fast");
    let first = Running(dev.command(&["load", "lines", "--to", "a"]).spawn().unwrap());
    let received = run(&dev, "recv a --group fast -n 2 --json");
    drop(first);
    assert_eq!(column(&received, "body"), ["0", "3"]);
    dev.crash_and_start();

    let second = json(&dev, "load lines --to a");
    let present = second["present"].as_u64().unwrap();
    assert!(present > 0 && second == result(COUNT - present, present), "{second}");
    let all = dumped(&dev, "a");
    assert_eq!(bodies(&all), Vec::from_iter((0..COUNT).map(|n| n.to_string())));
    for (n, message) in all.iter().enumerate() {
        let is_needed = n % 3 == 0 && n > 3;
        assert_eq!(
            message["groups"],
            if is_needed { json!(["fast", "slow"]) } else { json!(["slow"]) }
        );
    }
}

/// A cluster whose front end stands for Amazon.
struct Amazon {
    dev: Dev,
    endpoint: String,
}

impl Amazon {
    fn up() -> Self {
        let dev = Dev::up_with(1, &["--sqs"]);
        let endpoint = json(&dev, "dev env")["AWS_ENDPOINT_URL_SQS"].as_str().unwrap().to_owned();
        Self { dev, endpoint }
    }

    fn call(&self, path: &str) -> String {
        let (status, body) = get(self.endpoint.strip_prefix("http://").unwrap(), path);
        assert_eq!(status, 200, "{body}");
        body
    }

    /// Moves `queue` to the address `to` of `dev`, with credentials from a file.
    fn load(&self, dev: &Dev, queue: &str, to: &str) -> Output {
        let keys = "[default]\naws_access_key_id = any\naws_secret_access_key = any\n";
        let mut load =
            dev.command(&["load", "--from", &format!("sqs://{queue}"), "--to", to, "--json"]);
        load.env_clear().env("AWS_ENDPOINT_URL_SQS", &self.endpoint).env("AWS_REGION", "us-east-1");
        load.env("AWS_SHARED_CREDENTIALS_FILE", write(dev, "credentials", keys)).output().unwrap()
    }
}

#[test]
fn a_fifo_backlog_moves_from_sqs_in_order_with_its_attributes() {
    let (amazon, dev) = (Amazon::up(), Dev::up());
    amazon.call(
        "/?Action=CreateQueue&QueueName=q.fifo&Attribute.1.Name=FifoQueue&Attribute.1.Value=true",
    );
    let colour = "MessageAttribute.1.Name=colour&MessageAttribute.1.Value.DataType=String&MessageAttribute.1.Value.StringValue=red";
    for n in 0..45 {
        let names = format!("MessageGroupId=g{}&MessageDeduplicationId={n}", n % 2);
        amazon.call(&format!("/0/q.fifo?Action=SendMessage&MessageBody={n}&{names}&{colour}"));
    }
    fails_as_json(&amazon.load(&dev, "other", "a"), 4, "source_failed", &["QueueDoesNotExist"]);
    fails_as_json(&amazon.load(&dev, "q.fifo", "a"), 1, "no_such_address", &["no address a"]);
    json(&dev, "address create a --order key");
    let moved = amazon.load(&dev, "q.fifo", "a");
    ok(&moved);
    assert_eq!(last(&moved), result(45, 0));
    assert!(dumped(&amazon.dev, "").is_empty());
    for group in 0..2 {
        let mut copies = dumped(&dev, "a");
        copies.retain(|it| it["key"] == format!("g{group}") && it["headers"]["colour"] == "red");
        assert_eq!(bodies(&copies), Vec::from_iter((group..45).step_by(2).map(|n| n.to_string())));
    }
}

#[test]
fn sqs_keeps_what_is_not_stored_here_and_the_exit_code_says_so() {
    let (amazon, dev) = (Amazon::up(), Dev::up());
    amazon.call("/?Action=CreateQueue&QueueName=q");
    json(&dev, "address create a --message-bytes 1KiB");
    json(&amazon.dev, "send sqs.q small");
    json(&amazon.dev, &format!("send sqs.q {}", "x".repeat(5000)));
    let refused = amazon.load(&dev, "q", "a");
    assert_eq!(last(&refused)["error"]["code"], "too_large", "{refused:?}");
    assert_eq!(bodies(&dumped(&dev, "a")), ["small"]);
    assert_eq!(bodies(&dumped(&amazon.dev, "sqs.q")), ["x".repeat(5000)]);

    // The large one is still hidden.
    assert_eq!(last(&amazon.load(&dev, "q", "a"))["error"]["code"], "source_not_empty");

    amazon.call("/?Action=CreateQueue&QueueName=own");
    let id = json(&amazon.dev, "send sqs.own once")["id"].take();
    let circle = amazon.load(&amazon.dev, "own", "sqs.own");
    assert!(last(&circle).to_string().contains("is sqs.own itself"), "{circle:?}");
    assert_eq!(Vec::from_iter(dumped(&amazon.dev, "sqs.own").iter().map(|it| &it["id"])), [&id]);
}
