//! What `swarmmq ui` serves, and to whom. `cargo x observe` uses its pages in a browser.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    cluster::{Dev, Running, column, ok, until},
    scheduling::run,
};

const PATIENCE: Duration = Duration::from_secs(30);

struct Console {
    _process: Running,
    host: String,
    secret: String,
}

impl Console {
    fn start(dev: &Dev, words: &[&str]) -> Self {
        let mut command = dev.command(&[&["ui"], words].concat());
        command.env("BROWSER", dev.path("browser")).stdout(Stdio::piped());
        let mut process = Running(command.spawn().unwrap());
        let url = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let parts = Vec::from_iter(url.split('/').map(str::to_owned));
        Self { _process: process, host: parts[2].clone(), secret: parts[3].clone() }
    }

    /// Status and body of the response.
    fn post(&self, path: &str, headers: &str, body: &Value) -> (u16, String) {
        let (mut stream, body) = (TcpStream::connect(&self.host).unwrap(), body.to_string());
        let length = body.len();
        let request =
            format!("POST {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
    }

    fn call(&self, kind: &str, request: Value) -> Value {
        let (_, body) =
            self.post(&format!("/{}/api/{kind}", self.secret), "Host: localhost", &request);
        serde_json::from_str(&body).unwrap()
    }

    /// All rows of the address `a`, page by page.
    fn rows(&self, state: &str, group: Option<&str>, text: &str) -> Vec<Value> {
        let (mut from, mut rows) = (json!([0, 0]), Vec::new());
        while !from.is_null() {
            let request = json!({"view": "messages", "address": "a", "group": group, "state": state, "text": text, "from": from});
            let page = self.call("view", request);
            rows.extend(page["messages"].as_array().unwrap_or_else(|| panic!("{page}")).clone());
            from = page["next"].clone();
        }
        rows
    }

    fn bodies(&self, state: &str, group: Option<&str>, text: &str) -> Vec<Value> {
        let rows = self.rows(state, group, text);
        rows.iter().map(|row| row["content"]["body"]["text"].clone()).collect()
    }

    fn each(&self, verb: &str, messages: &[Value]) -> Value {
        self.call(
            "action",
            json!({"action": "each", "address": "a", "verb": verb, "messages": messages}),
        )
    }
}

#[test]
fn only_its_own_pages_with_the_secret_get_in_and_the_browser_gets_a_ticket() {
    let dev = Dev::up();
    fs::write(dev.path("browser"), "#!/bin/sh\necho \"$1\" >new && mv new opened\n").unwrap();
    fs::set_permissions(dev.path("browser"), fs::Permissions::from_mode(0o700)).unwrap();
    let console = Console::start(&dev, &[]);
    let send = json!({"action": "send", "address": "a", "key": "", "body": "x"});
    let (path, own) = (format!("/{}/api/action", console.secret), "Host: 127.0.0.1:9");
    for (path, headers) in [
        ("/api/action", own),
        ("//api/action", own),
        (&format!("/{}/api/action", &console.secret[1..]), own),
        (&path, "Host: rebound.example:9"),
        (&path, "Host: 127.0.0.1.example"),
        (&path, &format!("{own}\r\nOrigin: http://127.0.0.1:8")),
        (&path, &format!("{own}\r\nOrigin: null")),
        (&path, &format!("{own}\r\nSec-Fetch-Site: same-site")),
    ] {
        assert_eq!(console.post(path, headers, &send).0, 403, "{path} {headers}");
    }
    assert_eq!(console.post(&path, &format!("{own}\r\nOrigin: http://127.0.0.1:9"), &send).0, 200);
    assert_eq!(run(&dev, "address info a")["shards"][0]["messages"], 1);

    until("the browser", PATIENCE, || dev.path("opened").exists());
    let opened = fs::read_to_string(dev.path("opened")).unwrap();
    assert!(!opened.contains(&console.secret));
    let ticket = opened.trim().split_once(&console.host).unwrap().1;
    assert_eq!([(); 2].map(|()| console.post(ticket, own, &send).0), [303, 403]);
}

#[test]
fn pages_list_each_message_once_in_its_state_over_all_shards_and_take_no_lease() {
    let dev = Dev::up();
    run(&dev, "address create a --order none --shards 2 --backoff 1h --backoff-max 1h");
    ["g", "other"].iter().for_each(|group| drop(run(&dev, &format!("group create a {group}"))));
    let console = Console::start(&dev, &["--no-browser"]);
    run(&dev, "send a failing");
    let worker =
        Running(dev.command(&["recv", "a", "--group", "g", "--exec", "exit 1"]).spawn().unwrap());
    until("it pauses", PATIENCE, || console.bodies("retrying", Some("g"), "") == ["failing"]);
    drop(worker);
    run(&dev, "send a later --delay 1d");
    (0..8).for_each(|key| drop(run(&dev, &format!("send a x --key customer-{key} --count 40"))));

    let ready = console.rows("ready", Some("g"), "");
    let ids = std::collections::BTreeSet::from_iter(ready.iter().map(|it| it["id"].to_string()));
    assert_eq!(
        [ready.len(), ids.len(), console.rows("ready", Some("other"), "").len()],
        [320, 320, 321]
    );
    assert_eq!(console.rows("ready", Some("g"), "Customer-7").len(), 40);
    assert_eq!(console.rows("ready", None, ready[200]["id"].as_str().unwrap()).len(), 1);
    assert_eq!(console.bodies("delayed", None, ""), ["later"]);
    assert!(console.rows("leased", Some("g"), "").is_empty());

    let waiting =
        [console.rows("delayed", None, ""), console.rows("retrying", Some("g"), "")].concat();
    assert_eq!(console.each("run", &waiting), json!({"done": 2, "wanted": 2}));
    assert_eq!(console.each("cancel", &ready[..20])["done"], 20);
    assert_eq!(console.each("cancel", &ready[..21]), json!({"done": 1, "wanted": 21}));
    assert_eq!(console.rows("ready", Some("g"), "").len(), 301);
    until("the history", PATIENCE, || {
        let events = String::from_utf8(dev.run(&["events", "--kind", "command"]).stdout).unwrap();
        events.contains("message run") && events.contains("message cancel")
    });
}

#[test]
fn a_principal_reads_and_changes_only_what_its_rules_allow() {
    let dev = Dev::up();
    run(&dev, "address create a --attempts 1");
    ["g", "other"].iter().for_each(|group| drop(run(&dev, &format!("group create a {group}"))));
    run(&dev, "send a secret");
    let root = Console::start(&dev, &["--no-browser"]);
    let worker =
        Running(dev.command(&["recv", "a", "--group", "g", "--exec", "exit 1"]).spawn().unwrap());
    until("it is dead", PATIENCE, || root.bodies("dead_letter", None, "") == ["secret"]);
    drop(worker);
    let [sender, reader] = ["publish", "consume"].map(|verb| {
        run(&dev, &format!("access add {verb} --allow {verb}:a --out {verb}.keyring"));
        Console::start(&dev, &["--no-browser", "--keyring", &format!("{verb}.keyring")])
    });
    let code = |response: Value| response["error"]["code"].clone();
    for state in ["ready", "delayed", "dead_letter"] {
        let request =
            json!({"view": "messages", "address": "a", "state": state, "text": "", "from": [0, 0]});
        assert_eq!(code(sender.call("view", request)), "not_allowed");
    }
    assert_eq!(reader.bodies("ready", Some("other"), ""), ["secret"]);
    let dead = root.rows("dead_letter", None, "");
    for verb in ["run", "cancel", "retry", "delete"] {
        assert_eq!(code(reader.each(verb, &dead)), "not_allowed");
    }
    assert_eq!(root.each("retry", &dead)["done"], 1);
    // It is stored twice now, and a peek shows it once.
    assert_eq!(root.bodies("ready", Some("g"), ""), ["secret"]);
    let received = dev.run(&["recv", "a", "--group", "g", "-n", "1", "--json"]);
    ok(&received);
    assert_eq!(column(&received, "body"), ["secret"]);
}
