//! Key scheme 2: the upgrade to it, the identity of nodes, late readers, and a new master key
//! (promises P11 and P12).

use std::{fs, time::Duration};

use serde_json::json;
use swarmmq_admin::{access::AccessRequest, roster::Roster};
use swarmmq_client::{AdminRequest, ClientKeyring, Metadata, Options, SwarmMq};
use swarmmq_protocol::codec::Field;
use swarmmq_seal::{MasterKey, Rotation};

use crate::{
    attacker::keyring,
    cluster::{Dev, column, fails_as_json, last, ok, until},
    keys::{add, json, opened_by, opened_with, run},
};

const SOON: Duration = Duration::from_secs(60);

fn with_client<T>(dev: &Dev, work: impl AsyncFnOnce(&SwarmMq) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let options = Options::new(vec![dev.node("client")], keyring(dev));
        work(&SwarmMq::connect(options).await.unwrap()).await
    })
}

fn master_key(dev: &Dev) -> MasterKey {
    MasterKey::parse(&fs::read_to_string(dev.directory().join("master.key")).unwrap()).unwrap()
}

fn verdicts(all: &[(&str, bool)]) -> Vec<(String, bool)> {
    all.iter().map(|(address, opens)| ((*address).to_owned(), *opens)).collect()
}

/// Gives a new cluster the roster and the keyrings that release 0.2.0 makes.
fn give_first_scheme(dev: &Dev) {
    let master = master_key(dev);
    with_client(dev, async |client| {
        let mut contents = swarmmq_operate::roster::state(client).await.unwrap().roster.contents;
        contents.edition.scheme = None;
        let members = contents.members.clone();
        let base = Roster::signed(master.signing_key(), contents);
        let random = &mut swarmmq_operate::random::random;
        let roster =
            master.next_roster(&[&base], members, &Rotation::All, random).unwrap().to_bytes();
        let request = AccessRequest::SetRoster { roster, overlap: Duration::ZERO, quotas: vec![] };
        client.admin(AdminRequest::Access(request)).await.unwrap();
    });
    json(dev, "dev stop 1");
    for (file, field) in [("node.keyring", "identity_key"), ("client.keyring", "node_public_key")] {
        let path = dev.directory().join(file);
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.split_inclusive('\n').filter(|line| !line.starts_with(field));
        fs::write(&path, String::from_iter(lines)).unwrap();
    }
    json(dev, "dev start 1");
}

#[test]
fn a_cluster_of_the_first_release_gets_the_scheme_by_the_command_that_status_names() {
    let dev = Dev::up();
    give_first_scheme(&dev);
    add(&dev, "before", "use:new");
    json(&dev, "send new kept --keyring before");
    let names_it =
        || String::from_utf8(dev.run(&["status"]).stdout).unwrap().contains("access upgrade");
    until("status names it", SOON, names_it);
    fails_as_json(&run(&dev, "access replace-master-key"), 1, "version", &["key scheme"]);
    dev.wait_whole();

    assert_eq!(json(&dev, "access upgrade --yes")["changed"], true);

    add(&dev, "after", "use:new");
    assert_eq!(json(&dev, "access upgrade")["changed"], false);
    until("status shows it", SOON, || last(&run(&dev, "status"))["key_scheme"] == 2);
    for (name, is_protected) in [("before", false), ("after", true)] {
        let own = ClientKeyring::load(&dev.path(name)).unwrap();
        assert_eq!([own.node_key().is_some(), own.oldest_roster() > 0], [is_protected; 2]);
        assert_eq!(json(&dev, &format!("recv new --peek --keyring {name}"))["body"], "kept");
    }
}

#[test]
fn a_server_with_a_certificate_and_all_that_clients_have_does_not_pass_as_a_node() {
    let dev = Dev::up();
    add(&dev, "till", "publish:shop");
    let file = ".swarmmq/node.keyring";
    for step in ["add", "promote", "retire --yes"] {
        json(&dev, &format!("keys node {step} identity-key {file}"));
    }
    json(&dev, &format!("keys sync {file}"));
    json(&dev, "dev stop 1");
    json(&dev, "dev start 1");

    let refused = run(&dev, "send shop secret --keyring till");

    fails_as_json(&refused, 4, "unauthenticated", &["identity key"]);
    json(&dev, &format!("keys sync {file} --keyring till"));
    json(&dev, "send shop secret --keyring till");
}

#[test]
fn a_new_reader_gets_the_keys_of_stored_messages_and_of_dead_letters_and_no_others() {
    let dev = Dev::up();
    for address in ["shop.gone", "shop.kept", "shop.dead"] {
        json(&dev, &format!("send {address} body"));
    }
    json(&dev, "backup create --to late");
    json(&dev, "address rm shop.gone --yes");
    with_client(&dev, async |client| {
        let mut consumer = client.subscribe("shop.dead", Default::default()).await.unwrap();
        consumer.next().await.unwrap().unwrap().dead_letter("broken").await.unwrap();
    });
    until("it is a dead letter", SOON, || {
        column(&run(&dev, "recv shop.dead.dlq --peek"), "body") == ["body"]
    });

    add(&dev, "reader", "consume:shop");
    json(&dev, "access rotate");

    json(&dev, "backup create --to early");
    let expected = [("shop.dead", true), ("shop.gone", false), ("shop.kept", true)];
    assert_eq!(opened_by(&dev, "reader"), verdicts(&expected));
    assert_eq!(json(&dev, "recv shop.dead.dlq --peek --keyring reader")["body"], "body");
    let exposed = json(&dev, "access remove reader --yes")["exposed"].to_string();
    assert!(exposed.contains("shop.dead.dlq") && exposed.contains("shop.kept"), "{exposed}");
}

#[test]
fn the_master_key_is_replaced_under_load_and_old_backups_are_restored_with_the_new_one() {
    let dev = Dev::up();
    add(&dev, "till", "use:shop");
    json(&dev, "send shop.before known --keyring till --dedup-key once");
    let metadata = || with_client(&dev, async |client| client.metadata("shop.before").await);
    with_client(&dev, async |client| {
        let metadata = Metadata { version: 0, content: "{}".into() };
        assert_eq!(client.set_metadata("shop.before", metadata).await, Ok(true));
    });
    // The master key now signs that metadata.
    json(&dev, "access rotate root --overlap 0 --out root");
    fs::rename(dev.path("root"), dev.directory().join("client.keyring")).unwrap();
    json(&dev, "backup create --to early");
    let old = master_key(&dev);
    fs::create_dir(dev.path("thief")).unwrap();
    fs::copy(dev.directory().join("master.key"), dev.path("thief/master.key")).unwrap();
    let load = dev.load("--address load --size 64 --rate 500");

    for _ in 0..2 {
        assert_eq!(json(&dev, "access replace-master-key")["unconfirmed"], json!([]));
    }

    load.finish();
    let with_old_key = run(&dev, "access rotate --master-key-file thief/master.key");
    fails_as_json(&with_old_key, 4, "unauthenticated", &[]);
    json(&dev, "send shop.before again --keyring till --dedup-key once");
    json(&dev, "send shop.after secret --keyring till");
    add(&dev, "reader", "consume:shop");
    assert_eq!(column(&run(&dev, "recv shop.before --peek --keyring reader"), "body"), ["known"]);
    assert_eq!(metadata().unwrap().content, "{}");
    json(&dev, "backup create --to late");
    let mut opened = opened_with(&dev, |loot, roster| loot.derive(&old, roster));
    opened.retain(|(address, _)| address.starts_with("shop"));
    assert_eq!(opened, verdicts(&[("shop.after", false), ("shop.before", true)]));
    json(&dev, "restore --from early --address shop.before --as copy");
    for backups in ["early", "late"] {
        let [backups, keys] =
            [dev.path(backups), dev.directory()].map(|it| it.display().to_string());
        let restored = Dev::up_with(1, &["--restore", &backups, "--keys-from", &keys]);
        assert_eq!(json(&restored, "recv shop.before --peek")["body"], "known");
        let kept = with_client(&restored, async |client| client.metadata("shop.before").await);
        assert_eq!(kept.unwrap().content, "{}");
    }
}

#[test]
fn after_a_theft_of_the_master_key_keyrings_are_handed_out_and_the_thief_loses_all() {
    let dev = Dev::up();
    add(&dev, "till", "use:shop");
    // Not root, whose keyring ends at once: its unsettled messages would come again.
    add(&dev, "runner", "use:load admin:load observe:*");
    json(&dev, "send shop.before known --keyring till");
    fs::create_dir(dev.path("thief")).unwrap();
    for file in ["master.key", "client.keyring"] {
        fs::copy(dev.directory().join(file), dev.path("thief").join(file)).unwrap();
    }
    let as_thief = |line: &str| run(&dev, &format!("{line} --keyring thief/client.keyring"));
    ok(&as_thief("access add eve --allow consume:* --out eve"));
    json(&dev, "backup create --to early");
    json(&dev, "address create load");
    let old = master_key(&dev);
    let mut load = dev.load("--address load --size 64 --rate 500 --keyring runner");

    let replace = "access replace-master-key --stolen --keyrings new";
    let unconfirmed = run(&dev, replace);
    json(&dev, &format!("{replace} --yes"));

    assert_eq!(last(&unconfirmed)["error"]["code"], "not_confirmed");
    assert!(last(&unconfirmed).to_string().contains("remove eve"));
    load.wait_progress();
    load.finish();
    for refused in
        [as_thief("access rotate"), as_thief("status"), run(&dev, "status --keyring eve")]
    {
        fails_as_json(&refused, 4, "unauthenticated", &[]);
    }
    json(&dev, "send shop.after secret --keyring till");
    assert_eq!(json(&dev, "recv shop.before --peek --keyring new/till.keyring")["body"], "known");
    let handed_out = ClientKeyring::load(&dev.path("new/till.keyring")).unwrap();
    assert_eq!(*handed_out.master(), master_key(&dev).public());
    json(&dev, "backup create --to late");
    let thieves =
        ["eve", "thief/client.keyring"].map(|it| ClientKeyring::load(&dev.path(it)).unwrap());
    let mut opened = opened_with(&dev, |loot, roster| {
        loot.derive(&old, roster);
        thieves.iter().for_each(|thief| loot.search(thief.private_key(), roster));
    });
    opened.retain(|(address, _)| address.starts_with("shop"));
    assert_eq!(opened, verdicts(&[("shop.after", false), ("shop.before", true)]));
}

#[test]
fn a_replacement_that_was_interrupted_is_completed_by_the_same_command() {
    let dev = Dev::up();
    json(&dev, "send shop known");
    let file = |name: &str| dev.directory().join(name);
    // Interrupted before the cluster has heard of the key.
    fs::write(file("master.key.new"), "12".repeat(32)).unwrap();
    json(&dev, "access replace-master-key");
    // Interrupted just after that.
    let before = ["master.key", "master.roster", "client.keyring"];
    let before = before.map(|name| (file(name), fs::read(file(name)).unwrap()));
    let replace = "access replace-master-key --stolen --keyrings new";
    json(&dev, replace);
    let new = master_key(&dev).public();
    fs::rename(file("master.key"), file("master.key.new")).unwrap();
    before.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());

    let elsewhere = run(&dev, "access replace-master-key --stolen --keyrings other");
    json(&dev, replace);

    fails_as_json(&elsewhere, 2, "usage", &["not the keyring of root"]);
    assert_eq!(master_key(&dev).public(), new);
    assert!(!file("master.key.new").exists());
    assert_eq!(json(&dev, "recv shop --peek")["body"], "known");
    json(&dev, "access rotate");
}

#[test]
fn a_backup_is_restored_after_more_replacements_than_wrong_keys_are_answered() {
    let dev = Dev::up();
    json(&dev, "send shop known");
    json(&dev, "backup create --to early");
    for _ in 0..7 {
        json(&dev, "access replace-master-key");
    }

    let [backups, keys] = [dev.path("early"), dev.directory()].map(|it| it.display().to_string());
    let restored = Dev::up_with(1, &["--restore", &backups, "--keys-from", &keys]);

    assert_eq!(json(&restored, "recv shop --peek")["body"], "known");
}

#[test]
#[ignore = "long"]
fn new_master_keys_and_new_readers_fail_no_publish_on_three_nodes() {
    let dev = Dev::up_with(3, &[]);
    let mut load = dev.load("--address my.load --producers 2 --consumers 2 --size 64 --rate 2000");
    for round in 0..5 {
        json(&dev, "access replace-master-key");
        add(&dev, &format!("reader{round}"), "consume:my");
        load.wait_progress();
    }
    load.finish();
}
