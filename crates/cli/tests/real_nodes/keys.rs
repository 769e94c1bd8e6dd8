//! Keys as operators use them, and as attackers cannot: tenants, revocation under load, the master
//! key, restores, and the secrets of nodes (promises P11 and P12).

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Output, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use rustix::process::Signal;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use swarmmq_admin::{
    access::{AccessRequest, Rules},
    roster::{Member, Members, ROSTER_BYTES_MAX, Roster},
};
use swarmmq_client::{Address, AdminRequest, Metadata, Options, SwarmMq};
use swarmmq_protocol::{
    codec::Field,
    frame::FrameReader,
    handshake::{ChannelBinding, ClientHandshake, Purpose},
    key_pair::PrivateKey,
    principal::PrincipalName,
};
use swarmmq_seal::Rotation;

use crate::{
    attacker::keyring,
    cluster::{
        Dev, Running, column, errors, fails, fails_as_json, get, last, metric, ok, signal, until,
    },
};

const SOON: Duration = Duration::from_secs(60);

pub(crate) fn run(dev: &Dev, line: &str) -> Output {
    dev.run(&Vec::from_iter(line.split(' ').chain(["--json"])))
}

#[track_caller]
pub(crate) fn json(dev: &Dev, line: &str) -> Value {
    let output = run(dev, line);
    ok(&output);
    last(&output)
}

pub(crate) fn add(dev: &Dev, name: &str, rules: &str) {
    let rules = rules.replace(' ', " --allow ");
    json(
        dev,
        &format!(
            "access add {name} --allow {rules} --quota addresses=9 --quota groups=9 --out {name}"
        ),
    );
}

fn ended_epochs(dev: &Dev) -> usize {
    let all = json(dev, "access keys");
    all["epochs"].as_array().unwrap().iter().filter(|it| it["current"] == false).count()
}

/// For each message in the backup `late`: its address, and whether the keyring `thief` opens it,
/// with the secrets of a node and the rosters of that backup and of the backup `early`.
pub(crate) fn opened_by(dev: &Dev, thief: &str) -> Vec<(String, bool)> {
    let thief = swarmmq_client::ClientKeyring::load(&dev.path(thief)).unwrap();
    opened_with(dev, |loot, roster| loot.search(thief.private_key(), roster))
}

/// The same with the keys that `search` finds in those rosters.
pub(crate) fn opened_with(
    dev: &Dev,
    search: impl Fn(&mut swarmmq_seal::Loot, &Roster),
) -> Vec<(String, bool)> {
    let nodes = fs::read_to_string(dev.directory().join("node.keyring")).unwrap();
    let mut loot = swarmmq_seal::Loot::of_node(&swarmmq_seal::NodeKeyring::parse(&nodes).unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut opened = Vec::new();
        for name in ["early", "late"] {
            let path = dev.path(name);
            let memory = swarmmq_server::free_memory_bytes;
            let backups = swarmmq_backup::Repository::open(path.to_str().unwrap(), false, memory);
            let backups = backups.unwrap().trusting(None);
            let point = backups.restore_point(None, None, crate::attacker::now()).await.unwrap();
            search(&mut loot, point.roster().unwrap());
            for address in point.addresses().into_keys().filter(|_| name == "late") {
                for mut messages in point.messages(address, None) {
                    while let Some((_, sealed)) = messages.next().await.unwrap() {
                        opened.push((address.to_string(), loot.opens(&sealed)));
                    }
                }
            }
        }
        opened
    })
}

#[test]
fn a_replaced_keyring_opens_nothing_that_is_sealed_after_its_overlap() {
    let dev = Dev::up();
    add(&dev, "slow", "consume:other");
    add(&dev, "reader", "consume:shop admin:shop");
    json(&dev, "send shop.before known");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connect = async |keyring| {
        SwarmMq::connect(Options::new(vec![dev.node("client")], keyring)).await.unwrap()
    };
    runtime.block_on(async {
        let reader = connect(swarmmq_client::ClientKeyring::load(&dev.path("reader")).unwrap());
        let metadata = Metadata { version: 0, content: "{}".into() };
        assert_eq!(reader.await.set_metadata("shop.before", metadata).await, Ok(true));
    });
    let metadata =
        || runtime.block_on(async { connect(keyring(&dev)).await.metadata("shop.before").await });
    json(&dev, "backup create --to early");
    json(&dev, "access rotate slow --overlap 1h --out slow-2");
    let version = json(&dev, "access rotate reader --overlap 3s --out reader-2")["roster"].take();
    json(&dev, "dev stop 1");
    json(&dev, "dev start 1");

    until("the overlap has ended", SOON, || json(&dev, "access keys")["roster"] != version);
    json(&dev, "send shop.after secret");
    json(&dev, "backup create --to late");

    let expected = [("shop.after".to_owned(), false), ("shop.before".to_owned(), true)];
    assert_eq!(opened_by(&dev, "reader"), expected);
    assert_eq!(json(&dev, "recv shop.after --peek --keyring reader-2")["body"], "secret");
    json(&dev, "send other kept");
    assert_eq!(json(&dev, "recv other --peek --keyring slow")["body"], "kept");
    assert_eq!(metadata().unwrap().content, "{}");
    json(&dev, "access rotate");
    assert_eq!(metadata().unwrap().content, "{}", "the operator has signed it anew");
}

#[test]
fn a_removed_tenant_with_a_backup_opens_only_what_it_could_read_before() {
    let dev = Dev::up();
    add(&dev, "till", "publish:shop publish:bank");
    add(&dev, "eve", "use:shop admin:*");
    json(&dev, "send bank.a secret --keyring till");
    json(&dev, "send shop.before known --keyring till");
    json(&dev, "backup create --to early");
    let removed = json(&dev, "access remove eve --yes");
    assert_eq!(removed["rotated"], json!(["eve", "root", "till"]));
    assert_eq!(removed["exposed"], json!({"shop.before": 1}));
    json(&dev, "send shop.after secret --keyring till");

    json(&dev, "backup create --to late");
    let opened = opened_by(&dev, "eve");
    let expected = [("bank.a", false), ("shop.after", false), ("shop.before", true)];
    assert_eq!(opened, expected.map(|(address, opens)| (address.to_owned(), opens)));
}

#[test]
fn a_new_consumer_with_a_key_of_its_own_reads_the_backlog_and_knows_the_senders() {
    let dev = Dev::up();
    add(&dev, "till", "publish:shop");
    json(&dev, "send shop.a one --keyring till --ttl 1h");
    json(&dev, "access rotate");
    json(&dev, "send shop.a two");
    let key = json(&dev, "keys identity --out bill.key")["public_key"].take();
    json(
        &dev,
        &format!(
            "access add bill --allow consume:shop --out bill --public-key {}",
            key.as_str().unwrap()
        ),
    );
    let peeked = run(&dev, "recv shop.a --peek --keyring bill");
    assert_eq!(
        [column(&peeked, "body"), column(&peeked, "sender")],
        [["one", "two"], ["till", "root"]]
    );
    assert_eq!(column(&peeked, "ttl_ms")[0], 3_600_000);
    fs::remove_file(dev.path("bill.key")).unwrap();
    fails_as_json(&run(&dev, "recv shop.a --peek --keyring bill"), 7, "local_data", &["bill.key"]);
}

#[test]
#[ignore = "long"]
fn revoking_and_rotating_under_load_loses_nothing() {
    let dev = Dev::up_with(3, &[]);
    let mut load = dev.load("--address my.load --producers 2 --consumers 2 --size 64 --rate 2000");
    for round in 0..5 {
        let name = format!("eve{round}");
        add(&dev, &name, "use:my");
        for line in [format!("access remove {name} --yes"), "access rotate".to_owned()] {
            let (began, result) = (Instant::now(), json(&dev, &line));
            assert_eq!(
                [&result["confirmed"], &result["unconfirmed"]],
                [&json!(["root"]), &json!([])]
            );
            crate::cluster::figures(format_args!("{line}: {:.0?}", began.elapsed()));
            load.wait_progress();
        }
    }
    load.finish();
}

#[test]
#[ignore = "long"]
fn a_revocation_names_the_producer_that_does_not_confirm_it() {
    let dev = Dev::up();
    add(&dev, "till", "publish:shop");
    let mut command = dev.command(&["send", "shop", "-", "--keyring", "till"]);
    let mut till = Running(command.stdin(Stdio::piped()).spawn().unwrap());
    till.0.stdin.as_mut().unwrap().write_all(b"one\n").unwrap();
    until("it has sent", SOON, || column(&run(&dev, "recv shop --peek"), "body") == ["one"]);
    signal(till.pid(), Signal::STOP);
    let result = json(&dev, "access rotate till");
    signal(till.pid(), Signal::CONT);
    assert_eq!(result["unconfirmed"][0]["principal"], "till", "{result}");
}

#[test]
#[ignore = "long"]
fn old_keys_go_when_no_stored_message_needs_them_and_backups_carry_theirs() {
    let dev = Dev::up_with(3, &[]);
    json(&dev, "settings set keys.overlap=1s --yes");
    add(&dev, "till", "publish:shop");
    json(&dev, "send shop kept --keyring till");
    json(&dev, "backup create --to backups");
    json(&dev, "access rotate");
    until("only root's epoch is dropped", SOON, || ended_epochs(&dev) == 1);
    assert_eq!(json(&dev, "recv shop -n 1 --timeout 20s")["body"], "kept");
    until("that of the message is dropped", SOON, || ended_epochs(&dev) == 0);
    json(&dev, "restore --from backups --address shop --as copy");
    let copy = json(&dev, "recv copy --peek");
    assert_eq!([&copy["body"], &copy["sender"]], ["kept", "root"]);
}

/// Adds the principals `s0`, `s1` and so on in one roster, each with the rules for its number.
fn add_services(dev: &Dev, count: usize, rules_of: impl Fn(usize) -> Vec<String>) {
    let root =
        swarmmq_client::ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    let mut services = Members::new();
    for number in 0..count {
        let (name, mut rules) = (format!("s{number}"), Rules::default());
        rules_of(number).iter().for_each(|rule| rules.add(rule).unwrap());
        let key = PrivateKey::new(swarmmq_protocol::mac::sha256(&[name.as_bytes()]));
        let keyring = root.for_principal(Some(&PrincipalName::parse(&name).unwrap()), key.clone());
        swarmmq_operate::keyrings::write(&dev.path(&name), keyring.to_text().as_bytes()).unwrap();
        services.insert(name, Member::new(key.public(), rules));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = SwarmMq::connect(Options::new(vec![dev.node("client")], root)).await.unwrap();
        let old = swarmmq_operate::roster::state(&client).await.unwrap().roster;
        services.extend(old.contents.members.clone());
        let master = fs::read_to_string(dev.directory().join("master.key")).unwrap();
        let master = swarmmq_seal::MasterKey::parse(&master).unwrap();
        let space = swarmmq_seal::Space { bytes_max: ROSTER_BYTES_MAX, uses: None };
        let random = &mut swarmmq_operate::random::random;
        let new = master.next_roster_within(&space, &[&old], services, &Rotation::None, random);
        let roster = new.unwrap().to_bytes();
        let request = AccessRequest::SetRoster { roster, overlap: Duration::ZERO, quotas: vec![] };
        client.admin(AdminRequest::Access(request)).await.unwrap();
    });
}

/// Revokes `count` principals from `s2` on, while each epoch of `s0` and of root keeps a message.
fn revoke_in_a_row(dev: &Dev, count: usize) {
    let address = "service-1.queue-0";
    json(dev, &format!("address create {address}"));
    for number in 2..2 + count {
        json(dev, &format!("send {address} kept --keyring s0"));
        json(dev, &format!("send {address} kept"));
        let line = match number % 3 {
            0 => format!("access remove s{number} --yes"),
            1 => format!("access deny s{number} consume:service-{number}.queue-0"),
            _ => format!("access rotate s{number} --overlap 0 --out new-{number}"),
        };
        let (began, result) = (Instant::now(), json(dev, &line));
        crate::cluster::figures(format_args!("{line}: {:.0?}", began.elapsed()));
        assert_eq!(result["rotation_owed"], false, "{line}");
        assert!(result["rotated"].as_array().unwrap().contains(&json!("root")), "{result}");
    }
    let peeked = run(dev, &format!("recv {address} --peek -n {} --keyring s1", 2 * count));
    assert_eq!(column(&peeked, "body"), vec!["kept"; 2 * count]);
}

fn queues(verb: &str, service: usize, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |queue| format!("{verb}:service-{service}.queue-{queue}"))
}

#[test]
fn revocations_work_in_a_roster_that_is_full_of_keys() {
    let dev = Dev::up();
    add_services(&dev, 42, |it| queues("consume", it, 12).chain(["publish:*".into()]).collect());
    revoke_in_a_row(&dev, 3);
}

#[test]
#[ignore = "long"]
fn the_most_principals_with_the_most_rules_fit_and_twenty_are_revoked_in_a_row() {
    // It prints the times. `SWARMMQ_TEST_PROGRAM` names an optimized build for them.
    let mut dev = Dev::nothing();
    dev.program = std::env::var_os("SWARMMQ_TEST_PROGRAM").map_or(dev.program.clone(), Into::into);
    dev.reserve(3);
    ok(&dev.run(&["dev", "up", "--nodes", "3"]));
    add_services(&dev, 256, |it| {
        queues("consume", it, 16).chain(queues("publish", (it + 1) % 256, 16)).collect()
    });
    revoke_in_a_row(&dev, 20);
}

#[test]
fn without_the_master_key_all_works_but_changes_of_the_roster() {
    let dev = Dev::up();
    add(&dev, "till", "use:shop");
    fs::rename(dev.directory().join("master.key"), dev.path("away")).unwrap();
    for line in ["access rotate", "access remove till --yes", "access add x --out x"] {
        fails_as_json(&run(&dev, line), 2, "master_key", &["master.key", "still work"]);
    }
    json(&dev, "send shop x --keyring till");
    json(&dev, "access disable till");
    json(&dev, "keys generate --out other");
    for (command, words) in [
        ("exit 3", "has failed"),
        ("echo nonsense", "something else"),
        ("cat other/master.key", "another cluster"),
        ("exec tail -f /dev/null", "has not ended within"),
    ] {
        let limit = if command.starts_with("exec") { "100ms" } else { "1m" };
        let rotate =
            ["access", "rotate", "--master-key-timeout", limit, "--master-key-command", command];
        fails(&dev.run(&rotate), 2, &[words, "nothing was changed"]);
    }
    assert!(!dev.path("x").exists());
    json(&dev, "access rotate root --overlap 0 --out root --master-key-file away");
    fails_as_json(&run(&dev, "status"), 4, "unauthenticated", &[]);
    assert_eq!(json(&dev, "recv shop --peek --keyring root")["sender"], "till");
}

#[test]
#[ignore = "long"]
fn the_master_key_can_come_from_age_also_for_apply() {
    let dev = Dev::up();
    let script = "age-keygen -o identity && age -e -i identity -o master.age .swarmmq/master.key && rm .swarmmq/master.key";
    ok(&Command::new("sh").args(["-c", script]).current_dir(dev.path("")).output().unwrap());
    fs::write(
        dev.path("all.toml"),
        "principals.a.allow = ['use:a']\nprincipals.b.allow = ['use:b']",
    )
    .unwrap();
    let apply = || dev.command(&["apply", "all.toml", "--keyrings", "keyrings", "--yes"]);
    fails_as_json(&apply().arg("--json").output().unwrap(), 2, "master_key", &["nothing was"]);
    let command = "echo run >> runs; age -d -i identity master.age";
    ok(&apply().env("SWARMMQ_MASTER_KEY_COMMAND", command).output().unwrap());
    assert_eq!(fs::read_to_string(dev.path("runs")).unwrap(), "run\n");
    assert_eq!(json(&dev, "access ls")["principals"].as_array().unwrap().len(), 2);
}

#[test]
fn a_restore_does_not_bring_a_removed_principal_back() {
    let dev = Dev::up();
    add(&dev, "eve", "use:shop");
    json(&dev, "send shop kept --keyring eve");
    json(&dev, "backup create --to backups");
    json(&dev, "access remove eve --yes");
    add(&dev, "late", "use:shop");
    json(&dev, "access rotate root --overlap 0 --out root");
    fs::rename(dev.path("root"), dev.directory().join("client.keyring")).unwrap();
    let (backups, keys) = (dev.path("backups"), dev.directory());
    let restored = Dev::up_with(
        1,
        &["--restore", backups.to_str().unwrap(), "--keys-from", keys.to_str().unwrap()],
    );
    let all = json(&restored, "access ls")["principals"].take();
    assert_eq!(
        json!([all[0]["principal"], all[0]["enabled"], all[1]]),
        json!(["late", false, null])
    );
    assert_eq!(json(&restored, "recv shop --peek")["sender"], "eve");
    restored.wait_whole();

    // The two clusters now differ, and neither takes a change that builds on the other.
    json(&dev, "access rotate");
    fs::copy(keys.join("master.roster"), restored.directory().join("master.roster")).unwrap();
    fails_as_json(&run(&restored, "access rotate"), 1, "roster_outdated", &["master.roster"]);
}

#[test]
fn a_restored_cluster_admits_only_the_master_key_until_it_has_the_latest_roster() {
    let dev = Dev::up();
    add(&dev, "eve", "use:shop");
    add(&dev, "till", "use:shop");
    json(&dev, "backup create --to backups");
    json(&dev, "access remove eve --yes");
    json(&dev, "access rotate root --overlap 0 --out root");
    json(&dev, "dev down");
    fs::remove_dir_all(dev.directory().join("node-1/data")).unwrap();
    json(&dev, "restore --from backups --config .swarmmq/node-1/node.toml");
    fails_as_json(&run(&dev, "dev start 1"), 4, "not_allowed", &["was restored"]);
    for line in ["status", "send shop x --keyring eve", "send shop x --keyring till"] {
        fails_as_json(&run(&dev, line), 4, "not_allowed", &["was restored"]);
    }
    fails_as_json(&run(&dev, "access rotate"), 1, "roster_outdated", &["root's keyring"]);
    let rotated = run(&dev, "access rotate --keyring root --master-key-file .swarmmq/master.key");
    assert!(errors(&rotated).contains("admitted again: root, till\n"), "{}", errors(&rotated));
    for line in ["status", "send shop x --keyring eve"] {
        fails_as_json(&run(&dev, line), 4, "unauthenticated", &[]);
    }
    json(&dev, "send shop x --keyring till");
}

#[test]
fn a_restore_needs_the_master_key_or_a_flag_and_a_keyring_of_root_that_fits_its_roster() {
    let dev = Dev::up();
    add(&dev, "till", "use:shop");
    json(&dev, "send shop kept --keyring till");
    json(&dev, "backup create --to backups");
    let (backups, keys) = (dev.path("backups"), dev.directory());
    let restore = ["--restore", backups.to_str().unwrap(), "--keys-from", keys.to_str().unwrap()];
    fs::rename(keys.join("master.key"), dev.path("away")).unwrap();
    let up = "dev up --dir new --restore backups --keys-from .swarmmq";
    fails_as_json(&run(&dev, up), 2, "master_key", &["nothing was changed"]);
    let kept = Dev::up_with(1, &[&restore[..], &["--keep-principals"]].concat());
    assert_eq!(json(&kept, "recv shop --peek")["body"], "kept");

    fs::rename(dev.path("away"), keys.join("master.key")).unwrap();
    json(&dev, "access rotate root --overlap 0 --out root");
    fails_as_json(&run(&dev, up), 1, "roster_outdated", &["root's keyring"]);
    fs::rename(dev.path("root"), keys.join("client.keyring")).unwrap();
    fs::remove_file(keys.join("master.roster")).unwrap();
    fails_as_json(&run(&dev, up), 1, "roster_outdated", &["root's keyring"]);
    assert!(!dev.path("new/cluster.json").exists());
}

#[test]
fn a_redrive_policy_counts_only_with_the_signature_of_an_administrator() {
    let dev = Dev::up_with(1, &["--sqs"]);
    let endpoint = json(&dev, "dev status")["sqs"]["listen"].take();
    let call = |path: &str| get(endpoint.as_str().unwrap(), path);
    add(&dev, "ops", "admin:sqs");
    json(&dev, "address create sqs.kept");
    json(&dev, "address create sqs.planted");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connect = async |keyring| {
        SwarmMq::connect(Options::new(vec![dev.node("client")], keyring)).await.unwrap()
    };
    let metadata = || Metadata { version: 0, content: "{}".into() };
    runtime.block_on(async {
        let ops = connect(swarmmq_client::ClientKeyring::load(&dev.path("ops")).unwrap()).await;
        assert_eq!(ops.set_metadata("sqs.kept", metadata()).await, Ok(true));
        // As a node would write it.
        let address = Address::parse("sqs.planted").unwrap();
        ops.admin(AdminRequest::MetadataSet { address, metadata: metadata() }).await.unwrap();
    });
    json(&dev, "access remove ops --yes");
    let (status, body) = call("/0/planted?Action=ReceiveMessage");
    assert!(status >= 500 && body.contains("no administrator"), "{status} {body}");
    let kept = runtime.block_on(async { connect(keyring(&dev)).await.metadata("sqs.kept").await });
    assert_eq!(kept.unwrap().content, "{}", "it outlasts its writer");
}

/// Opens a TLS session with the usual interface of `rustls`, and proves root's key for the session
/// that `choose` makes of its exporter. Returns whether the node accepts that.
fn proves_root(dev: &Dev, choose: impl Fn([u8; 32]) -> [u8; 32]) -> bool {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dev.directory().join("ca.pem")).unwrap()).unwrap();
    let mut config = rustls::ClientConfig::builder_with_provider(swarmmq_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"swarmmq".into()];
    let session = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
    let mut tls =
        rustls::StreamOwned::new(session.unwrap(), TcpStream::connect(dev.node("client")).unwrap());
    while tls.conn.is_handshaking() {
        tls.conn.complete_io(&mut tls.sock).unwrap();
    }
    let exported = tls.conn.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None);
    let (binding, mut out) = (ChannelBinding(choose(exported.unwrap())), BytesMut::new());
    let mut handshake = ClientHandshake::begin(
        keyring(dev).credential(),
        Purpose::All,
        binding,
        [7; 32],
        None,
        &mut out,
    );
    let (mut reader, mut bytes) = (FrameReader::new(), [0; 4096]);
    loop {
        tls.write_all(&out.split()).unwrap();
        let count = tls.read(&mut bytes).unwrap();
        assert!(count > 0, "the node responds");
        reader.buffer().extend_from_slice(&bytes[..count]);
        while let Some((header, body)) = reader.next_frame().unwrap() {
            if let Some(result) = handshake.frame(header, body, &mut out).transpose() {
                return result.is_ok();
            }
        }
    }
}

/// A thief of a node's certificate has one session with the client, and another with a node.
#[test]
fn a_proof_counts_only_in_the_tls_session_that_it_was_made_for() {
    let dev = Dev::up();
    assert!(proves_root(&dev, |own| own));
    assert!(!proves_root(&dev, |own| own.map(|byte| !byte)) && !proves_root(&dev, |_| [0; 32]));
}

#[test]
#[ignore = "long"]
fn rotating_all_shared_secrets_under_load_loses_nothing() {
    let dev = Dev::up_with(3, &[]);
    let old = dev.path("old.keyring");
    fs::copy(dev.directory().join("client.keyring"), &old).unwrap();
    ok(&dev.run(&[
        "access",
        "add",
        "till",
        "--allow",
        "use:shop",
        "--quota",
        "addresses=1",
        "--out",
        "till",
    ]));
    let mut load = dev.load("--rate 300");
    let file = ".swarmmq/node.keyring";
    let of_all = |name: &str, value: f64| {
        until(name, SOON, || (1..=3).all(|node| metric(&dev, node, name) == value));
    };
    let taken = "swarmmq_keyring_reloads_total{result=\"ok\"}";
    let mut steps = 0.0;
    let mut step = |word: &str, which: &str| {
        let mut words = vec!["keys", "node", word, which, file, "--json"];
        words.extend((word == "retire").then_some("--yes"));
        let output = dev.run(&words);
        ok(&output);
        steps += 1.0;
        of_all(taken, steps);
        last(&output)["keys"][which.replace('-', "_")].clone()
    };
    for which in ["peer-secret", "admission-key", "backup-key", "identity-key"] {
        let before = step("add", which);
        let after = step("promote", which);
        assert_eq!((&before[0], &before[1]), (&after[1], &after[0]));
        of_all(&format!("swarmmq_keyring_keys{{key=\"{}\"}}", which.replace('-', "_")), 2.0);
        // After each step every keyring that contains the key is updated. Running clients reload
        // theirs every second.
        ok(&dev.run(&["keys", "sync", file]));
        ok(&dev.run(&["keys", "sync", file, "--keyring", "till"]));
        ok(&dev.run(&["send", "shop", which, "--keyring", "till"]));
        // The load reports once a second too, so it has the new file after its third report.
        (0..3).for_each(|_| _ = load.wait_progress());
        step("retire", which);
        fails(
            &dev.run(&["keys", "node", "promote", which, file]),
            2,
            &["only one", "keys node add"],
        );
    }
    // Restarting a node closes its links. The new ones use the remaining keys.
    ok(&dev.run(&["dev", "stop", "2"]));
    ok(&dev.run(&["dev", "start", "2"]));
    load.finish();
    let with = |keyring: &str| dev.run(&["send", "shop", "late", "--keyring", keyring]);
    fails(&with(old.to_str().unwrap()), 4, &["admission key"]);
    ok(&with("till"));
    // A file that shares no key with the current one is ignored.
    let text = fs::read_to_string(dev.path(file)).unwrap();
    ok(&dev.run(&["keys", "generate", "--out", "other", "--insecure-plaintext"]));
    fs::copy(dev.path("other/node.keyring"), dev.path(file)).unwrap();
    until("the failed reload is counted", SOON, || {
        metric(&dev, 1, "swarmmq_keyring_reloads_total{result=\"failed\"}") > 0.0
    });
    ok(&with("till"));
    fs::write(dev.path(file), text).unwrap();
}
