//! TLS on real nodes: which certificates are accepted, and how certificates change while messages
//! flow.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    process::Stdio,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::{self, Dev, fails, fails_as_json, get, last, ok, signal, until};

const PATIENCE: Duration = Duration::from_secs(20);

/// The value of a metric.
fn metric(dev: &Dev, node: u16, name: &str) -> Option<f64> {
    let text = get(&dev.node_of(node, "admin"), "/metrics").1;
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

/// A copy of the client keyring with other settings for authenticating nodes.
fn keyring(dev: &Dev, name: &str, words: &[&str]) -> String {
    let path = dev.path(name).to_str().unwrap().to_owned();
    fs::copy(dev.directory().join("client.keyring"), &path).unwrap();
    ok(&dev.run(&[&["keys", "trust", "--keyring", &path], words].concat()));
    path
}

#[test]
fn a_local_cluster_accepts_tls_clients_that_trust_its_authority() {
    let dev = Dev::up_with(3, &[]);
    ok(&dev.run(&["send", "a", "hello"]));
    assert_eq!(
        last(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]))["body"],
        "hello"
    );
    // The only response to plain text is a TLS alert (RFC 8446, 5.1).
    let mut stream = TcpStream::connect(dev.node("client")).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut response = Vec::new();
    let _reset = stream.read_to_end(&mut response).is_err();
    assert!(response.is_empty() || response.starts_with(&[21, 3]), "{response:?}");
    until("the count", PATIENCE, || {
        metric(&dev, 1, "swarmmq_tls_failures_total{port=\"client\",reason=\"plain_text\"}")
            == Some(1.0)
    });
    assert!(metric(&dev, 1, "swarmmq_tls_certificate_expires_at_seconds").unwrap() > 1.7e9);

    ok(&dev.run(&["certs", "init", "--out", "other"]));
    let foreign = keyring(&dev, "foreign", &["--ca", "other/ca.pem"]);
    let with = ["send", "a", "x", "--keyring", &foreign];
    fails(&dev.run(&with), 4, &["no trusted authority", "keys trust"]);
    fails_as_json(
        &dev.run(&[&with[..], &["--json"]].concat()),
        4,
        "untrusted",
        &["no trusted authority"],
    );
    let plain = keyring(&dev, "plain", &["--insecure-plaintext"]);
    fails(
        &dev.run(&["send", "a", "x", "--keyring", &plain]),
        4,
        &["the peer uses TLS", "keys trust"],
    );
    let untrusted = dev.path("untrusted");
    let text = fs::read_to_string(&plain).unwrap().replace("insecure_plaintext = true\n", "");
    fs::write(&untrusted, text).unwrap();
    let untrusted = ["send", "a", "x", "--keyring", untrusted.to_str().unwrap()];
    fails(&dev.run(&untrusted), 2, &["names no authority", "keys trust"]);
    // Both authorities at once, as during the replacement of one.
    let both = dev.path("both.pem");
    let text = [dev.path("other/ca.pem"), dev.directory().join("ca.pem")]
        .map(|path| fs::read(path).unwrap())
        .concat();
    fs::write(&both, text).unwrap();
    let both = keyring(&dev, "both", &["--ca", both.to_str().unwrap()]);
    ok(&dev.run(&["send", "a", "y", "--keyring", &both]));
}

#[test]
fn plain_text_needs_an_explicit_setting() {
    let dev = Dev::up_with(1, &["--insecure-plaintext"]);
    ok(&dev.run(&["send", "a", "hello"]));
    ok(&dev.run(&["certs", "init", "--out", "ca"]));
    let encrypted = keyring(&dev, "encrypted", &["--ca", "ca/ca.pem"]);
    fails(&dev.run(&["send", "a", "x", "--keyring", &encrypted]), 4, &["does not use TLS"]);
    let elsewhere = ["send", "a", "x", "--servers", "192.0.2.1:7420"];
    fails(&dev.run(&elsewhere), 2, &["not on loopback", "keys trust"]);
    ok(&dev.run(&["dev", "down"]));
    // Without the setting a node does not start in plain text, and with it only on loopback.
    let config = dev.node("config");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("insecure_plaintext = true\n", "")).unwrap();
    fails(&dev.run(&["node", "--config", &config]), 2, &["[tls] is missing", "insecure_plaintext"]);
    fs::write(&config, text.replace("client = \"127.0.0.1", "client = \"192.0.2.1")).unwrap();
    fails(&dev.run(&["node", "--config", &config]), 2, &["not a loopback address", "certificate"]);
}

#[test]
fn a_node_starts_only_with_its_own_certificate() {
    let dev = Dev::up_with(1, &[]);
    ok(&dev.run(&["dev", "down"]));
    let config = dev.node("config");
    let good = fs::read_to_string(&config).unwrap();
    let issue = [
        "certs",
        "issue",
        "--ca",
        ".swarmmq",
        "--out",
        "three",
        "--node",
        "3",
        "--hosts",
        "127.0.0.1",
    ];
    ok(&dev.run(&issue));
    let three = |name: &str| format!("{:?}", dev.path(name));
    let start = |certificate: &str, key: &str, ca: &str| {
        let text = good
            .replace("\"node.pem\"", certificate)
            .replace("\"node.key\"", key)
            .replace("\"../ca.pem\"", ca);
        fs::write(&config, text).unwrap();
        dev.run(&["node", "--config", &config])
    };
    let (own, key, ca) = ("\"node.pem\"", "\"node.key\"", "\"../ca.pem\"");
    let of_three = (three("three/node-3.pem"), three("three/node-3.key"));
    fails(&start(&of_three.0, &of_three.1, ca), 2, &["certificate of node 3, but node.id is 1"]);
    fails(&start(own, &of_three.1, ca), 2, &["does not belong to the certificate"]);
    ok(&dev.run(&["certs", "init", "--out", "other"]));
    fails(&start(own, key, &three("other/ca.pem")), 2, &["this authority did not issue"]);
    fails(&start("\"missing.pem\"", key, ca), 2, &["missing.pem", "certs issue"]);
    fails(&start(ca, key, ca), 2, &["neither to a node nor to a client"]);
    fs::write(&config, &good).unwrap();
    ok(&dev.run(&["dev", "up"]));
}

#[test]
#[ignore = "long"]
fn replacing_certificates_under_load_loses_nothing() {
    let dev = Dev::up_with(3, &[]);
    let load = dev.load("--rate 300");
    let files: Vec<String> =
        (1..=3).map(|node| format!("{}/node-{node}/node.pem", dev.directory().display())).collect();
    let shown =
        |file: &str| last(&dev.run(&["certs", "show", file, "--json"]))["certificates"][0].clone();
    let before: Vec<Value> = files.iter().map(|file| shown(file)).collect();
    let renew: Vec<&str> = ["certs", "renew", "--ca", ".swarmmq", "--days", "700"]
        .into_iter()
        .chain(files.iter().map(String::as_str))
        .collect();
    ok(&dev.run(&renew));
    for (before, file) in before.iter().zip(&files) {
        let after = shown(file);
        assert_eq!((&after["node"], &after["hosts"]), (&before["node"], &before["hosts"]));
        assert!(after["seconds_left"].as_i64().unwrap() > 600 * 86_400, "{after}");
    }
    for node in 1..=3 {
        until("the new one", PATIENCE, || {
            metric(&dev, node, "swarmmq_tls_reloads_total{result=\"ok\"}") >= Some(1.0)
        });
    }
    // Restarting a node closes its links. The new ones use the new certificates.
    ok(&dev.run(&["dev", "stop", "2"]));
    ok(&dev.run(&["dev", "start", "2"]));
    load.finish();

    // An unusable file is reported and changes nothing.
    let good = fs::read(&files[0]).unwrap();
    fs::write(&files[0], "no certificate").unwrap();
    signal(dev.pid(), Signal::HUP);
    until("the complaint", PATIENCE, || {
        metric(&dev, 1, "swarmmq_tls_reloads_total{result=\"failed\"}") >= Some(1.0)
    });
    ok(&dev.run(&["send", "a", "still there", "--servers", &dev.node("client")]));
    assert_eq!(get(&dev.node("admin"), "/readyz").1, "ready\n");

    let reloads = metric(&dev, 1, "swarmmq_tls_reloads_total{result=\"ok\"}");
    fs::write(&files[0], good).unwrap();
    until("the good one", PATIENCE, || {
        metric(&dev, 1, "swarmmq_tls_reloads_total{result=\"ok\"}") > reloads
    });

    // So do the files of another cluster, which fit each other.
    ok(&dev.run(&["cluster", "prepare", "--hosts", "localhost", "--out", "other"]));
    signal(dev.pid(), Signal::STOP);
    for (place, name) in [("node-1", "node.pem"), ("node-1", "node.key"), ("", "ca.pem")] {
        let own = dev.directory().join(place).join(name);
        fs::copy(dev.path("other/node-1").join(name), own).unwrap();
    }
    signal(dev.pid(), Signal::CONT);
    until("the refusal", PATIENCE, || {
        let log = fs::read_to_string(dev.directory().join("node-1/node.log")).unwrap();
        log.contains("none of the authorities in use")
    });
    ok(&dev.run(&["send", "a", "still trusted", "--servers", &dev.node("client")]));
}

#[test]
fn a_certificate_that_expires_soon_causes_a_warning() {
    let dev = Dev::up_with(1, &[]);
    let file = format!("{}/node-1/node.pem", dev.directory().display());
    ok(&dev.run(&["certs", "renew", "--ca", ".swarmmq", "--days", "5", &file]));
    until("the warning", PATIENCE, || {
        let status: Value = last(&dev.run(&["status", "--json"]));
        status["problems"][0]["kind"] == "certificate_expiring"
    });
    assert_eq!(get(&dev.node("admin"), "/readyz").1, "ready\n");
    ok(&dev.run(&["certs", "renew", "--ca", ".swarmmq", &file]));
    until("the end of it", PATIENCE, || {
        last(&dev.run(&["status", "--json"]))["problems"] == json!([])
    });
}

#[test]
fn a_client_certificate_replaces_the_token_and_proves_the_principal() {
    let dev = Dev::up_with(1, &[]);
    let issue = |name: &str| {
        ok(&dev.run(&["certs", "issue", "--ca", ".swarmmq", "--out", "certs", "--client", name]));
    };
    issue("billing");
    issue("shop");
    ok(&dev.run(&["address", "create", "shop.orders"]));
    let with = |name: &str, certificate: &str, key: &str, out: &str| {
        let rule = ["access", "add", name, "--allow", "publish:shop", "--out", out];
        dev.run(&[&rule[..], &["--certificate", certificate, "--certificate-key", key]].concat())
    };
    // Errors are reported before the principal is created.
    let out = "certs/billing.keyring";
    fails(
        &with("billing", "client-shop.pem", "client-shop.key", out),
        2,
        &["client shop", "not of billing"],
    );
    fails(&with("billing", "client-billing.pem", "client-shop.key", out), 2, &["does not belong"]);
    fails(&with("billing", "missing.pem", "missing.key", out), 2, &["missing.pem", "certs issue"]);
    fails(
        &with("billing", "../.swarmmq/node-1/node.pem", "../.swarmmq/node-1/node.key", out),
        2,
        &["certificate of node 1"],
    );
    ok(&with("billing", "client-billing.pem", "client-billing.key", out));
    let text = fs::read_to_string(dev.path(out)).unwrap();
    assert!(text.contains("certificate = \"client-billing.pem\""));

    let send =
        |keyring: &str, address: &str| dev.run(&["send", address, "x", "--keyring", keyring]);
    ok(&send(out, "shop.orders"));
    fails(&send(out, "app.logs"), 4, &["billing", "app.logs"]);
    // The certificate of another principal is refused, whatever the keyring says.
    let stolen = text.replace("client-billing", "client-shop");
    fs::write(dev.path("certs/stolen.keyring"), stolen).unwrap();
    fails(&send("certs/stolen.keyring", "shop.orders"), 4, &["this certificate"]);
    // Root has no certificate: the right to issue certificates must not include the right to do
    // everything.
    let root = text.replace("principal = \"billing\"\n", "");
    fs::write(dev.path("certs/root.keyring"), root).unwrap();
    fails(&send("certs/root.keyring", "shop.orders"), 7, &["certificate_key"]);
    ok(&dev.run(&["access", "disable", "billing"]));
    fails(&send(out, "shop.orders"), 4, &["enabled principal"]);
    ok(&dev.run(&["access", "enable", "billing"]));
    // The duty to show a certificate can be lifted.
    ok(&with("shop", "client-shop.pem", "client-shop.key", "certs/shop.keyring"));
    ok(&dev.run(&["access", "rotate", "shop", "--no-certificate", "--out", "plain.keyring"]));
    ok(&dev.run(&["address", "create", "shop.other"]));
    ok(&send("plain.keyring", "shop.other"));
    // Renews the certificate while a program reconnects repeatedly. An inconsistent state in
    // between does not stop the program.
    let mut sender = dev.command(&["send", "shop.orders", "-", "--keyring", out]);
    let mut sender = cluster::Running(sender.stdin(Stdio::piped()).spawn().unwrap());
    let mut lines = sender.0.stdin.take().unwrap();
    lines.write_all(b"one\n").unwrap();
    let certificate = dev.path("certs/client-billing.pem");
    ok(&dev.run(&["certs", "renew", "--ca", ".swarmmq", certificate.to_str().unwrap()]));
    dev.crash_and_start();
    lines.write_all(b"two\n").unwrap();
    drop(lines);
    assert_eq!(sender.code(), Some(0));
    let received = dev.run(&["recv", "shop.orders", "-n", "3", "--timeout", "20s", "--json"]);
    assert_eq!(cluster::column(&received, "body"), ["x", "one", "two"].map(Value::from));
}
