//! Teams that share an address, through the command line, SQS and SNS.

use serde_json::json;

use crate::{
    backup::{json, run},
    cluster::{Dev, column, errors, fails, ok, until},
    nodes::PATIENCE,
    random_sqs::{Reply, arn, call, front_end},
    sqs_rules::Sdk,
};

#[test]
fn a_team_has_its_own_group_dead_letters_and_traces_and_leaves_the_group_behind() {
    let dev = Dev::up_with(1, &[]);
    json(&dev, "group create shop.orders billing");
    json(&dev, "access add shop --allow use:shop --out shop.keyring");
    let added = run(&dev, "access add data --allow use:shop.orders@analytics --out data.keyring");
    assert!(errors(&added).contains("analytics of shop.orders is now closed to shop"));
    let as_data = |line: &str| run(&dev, &format!("{line} --keyring data.keyring"));
    let as_shop = |line: &str| run(&dev, &format!("{line} --keyring shop.keyring"));
    ok(&as_data("group create shop.orders analytics"));
    let id = json(&dev, "send shop.orders one --trace --keyring shop.keyring")["id"].take();
    let id = id.as_str().unwrap();

    let stolen = as_data("recv shop.orders --group billing -n 1");
    fails(&stolen, 4, &["use:shop.orders@billing"]);
    fails(&as_shop("recv shop.orders --group analytics -n 1"), 4, &["closed"]);
    fails(&as_data("send shop.orders two"), 4, &[]);
    until("the refusal is an event", PATIENCE, || {
        let events = run(&dev, "events --kind refused --address shop.orders");
        String::from_utf8_lossy(&events.stdout).contains("shop.orders@billing")
    });

    json(&dev, "address set shop.orders --attempts 1");
    as_shop("recv shop.orders --group billing -n 1 --timeout 60 --exec false");
    let received = as_data("recv shop.orders --group analytics -n 1 --timeout 60 --json");
    assert_eq!(column(&received, "body"), ["one"]);
    let peek = "recv shop.orders.dlq --peek --json";
    until("billing has a dead letter", PATIENCE, || !as_shop(peek).stdout.is_empty());
    let hidden = as_data(peek);
    ok(&hidden);
    assert!(hidden.stdout.is_empty());

    let groups_in_trace = |keyring: &str| {
        let steps = json(&dev, &format!("trace {id} --keyring {keyring}"))["steps"].to_string();
        ["billing", "analytics"].map(|group| steps.contains(group))
    };
    until("the sender sees all steps", PATIENCE, || groups_in_trace("shop.keyring") == [true; 2]);
    assert_eq!(groups_in_trace("data.keyring"), [false, true]);
    json(&dev, "access add other --allow publish:shop --out other.keyring");
    fails(&run(&dev, &format!("trace {id} --keyring other.keyring")), 1, &["no trace"]);
    fails(&as_data("events"), 4, &["observe:*"]);

    let exported = run(&dev, "export").stdout;
    assert!(String::from_utf8_lossy(&exported).contains("settle:shop.orders@analytics"));
    let left = json(&dev, "access remove data --yes")["groups"].take();
    assert_eq!(left, json!([{"address": "shop.orders", "group": "analytics"}]));
    std::fs::write(dev.path("all.toml"), exported).unwrap();
    std::fs::create_dir(dev.path("new")).unwrap();
    ok(&run(&dev, "apply all.toml --keyrings new"));
    let rules = json(&dev, "access show data")["rules"].take();
    assert_eq!(rules, json!(["consume:shop.orders@analytics", "settle:shop.orders@analytics"]));
}

#[test]
fn a_team_redrives_and_seeks_only_its_own_group() {
    let dev = Dev::up_with(1, &[]);
    json(&dev, "address create shop --attempts 1 --min-age 1h");
    for team in ["billing", "data"] {
        json(&dev, &format!("access add {team} --allow use:shop@{team} --out {team}"));
        json(&dev, &format!("group create shop {team} --keyring {team}"));
    }
    json(&dev, "send shop one");
    for team in ["billing", "data"] {
        run(&dev, &format!("recv shop --group {team} -n 1 --exec false --keyring {team}"));
    }
    let as_data = |line: &str| run(&dev, &format!("{line} --keyring data"));

    fails(&as_data("dlq redrive shop --to-group billing"), 4, &["admin:shop"]);
    fails(&as_data("group seek shop billing --to start"), 4, &["admin:shop"]);
    fails(&run(&dev, "access allow data use:shop.dlq@data"), 2, &["of all groups"]);
    ok(&as_data("dlq redrive shop"));

    assert_eq!(column(&run(&dev, "recv shop.dlq --peek --json"), "body"), ["one"]);
    assert_eq!(json(&dev, "recv shop --group data -n 1 --keyring data")["body"], "one");
    assert_eq!(json(&dev, "group seek shop data --to start --keyring data")["messages"], 1);
}

#[test]
fn a_group_that_its_creator_has_closed_is_closed_after_export_and_apply() {
    let (old, new) = (Dev::up_with(1, &[]), Dev::up_with(1, &[]));
    json(&old, "address create shop.orders");
    for team in ["first", "second"] {
        json(&old, &format!("access add {team} --allow use:shop --quota groups=3 --out {team}"));
    }
    json(&old, "group create shop.orders mine --keyring first");
    fails(&run(&old, "recv shop.> --group mine -n 1 --keyring second"), 4, &["closed"]);
    let exported = run(&old, "export").stdout;
    assert!(!String::from_utf8_lossy(&exported).contains("shop.>"), "a refusal creates nothing");
    std::fs::write(new.path("all.toml"), exported).unwrap();

    ok(&run(&new, "apply all.toml --keyrings ."));

    ok(&run(&new, "apply all.toml --check"));
    json(&new, "send shop.orders one");
    let receive = |team: &str| {
        run(&new, &format!("recv shop.orders --group mine -n 1 --keyring {team}.keyring"))
    };
    fails(&receive("second"), 4, &["closed"]);
    ok(&receive("first"));
}

#[test]
fn a_queue_stands_for_a_group_and_changes_nothing_else() {
    let dev = Dev::up_with(1, &[]);
    json(&dev, "group create shop.orders default");
    json(&dev, "access add data --allow use:shop.orders@analytics --out data.keyring");
    let options = "--keyring data.keyring --queue orders=shop.orders@analytics \
                   --queue theirs=shop.orders@default --queue orders.fifo=shop.orders@analytics";
    let (_process, endpoint) = front_end(&dev, &Vec::from_iter(options.split(' ')));
    let sdk = Sdk(endpoint);
    let named = json!({"QueueName": "orders"});
    assert!(sdk.refusal("", "GetQueueUrl", named.clone()).contains("does not exist"));
    sdk.create("orders", json!({}));
    sdk.done("", "GetQueueUrl", named);
    assert!(sdk.done("", "ListQueues", json!({})).to_string().contains("/orders\""));
    json(&dev, "send shop.orders one");

    for action in ["SendMessage", "PurgeQueue", "DeleteQueue", "SetQueueAttributes"] {
        let why = sdk.refusal("orders", action, json!({"MessageBody": "x"}));
        assert!(why.contains("can only receive"), "{action}: {why}");
    }
    assert!(sdk.refusal("theirs", "ReceiveMessage", json!({})).contains("shop.orders@default"));
    assert!(sdk.refusal("orders.fifo", "ReceiveMessage", json!({})).contains("order key"));
    let waiting = || {
        let all = sdk.done("orders", "GetQueueAttributes", json!({"AttributeNames": ["All"]}));
        all["Attributes"]["ApproximateNumberOfMessages"].clone()
    };
    assert_eq!(waiting(), "1");
    let request = json!({"VisibilityTimeout": 0, "AttributeNames": ["SwarmMqPosition"]});
    let received = sdk.done("orders", "ReceiveMessage", request)["Messages"][0].take();
    let position = json(&dev, "recv shop.orders --peek")["position"].take();
    assert!(position.is_string() && received["Attributes"]["SwarmMqPosition"] == position);
    assert_eq!(sdk.take("orders"), "one");
    assert_eq!(waiting(), "0");
    assert_eq!(json(&dev, "recv shop.orders -n 1 --timeout 60")["body"], "one");
}

#[test]
fn a_topic_delivers_to_the_queue_of_another_prefix_if_a_rule_allows_it() {
    let dev = Dev::up_with(1, &[]);
    let [(_shop, shop), (_web, web)] = ["shop", "web"].map(|team| {
        json(
            &dev,
            &format!("access add {team} --allow use:{team} --allow admin:{team} --out {team}"),
        );
        let (process, endpoint) = front_end(&dev, &["--keyring", team, "--prefix", team]);
        (process, Sdk(endpoint))
    });
    web.create("mails", json!({}));
    shop.done("", "CreateTopic", json!({"Name": "t"}));
    let subscription = |queue: &str| {
        json!({
            "TopicArn": arn("sns", "t"),
            "Protocol": "sqs",
            "Endpoint": format!("arn:aws:sqs:us-east-1:prefix=web:{queue}"),
            "Attributes.entry.1.key": "RawMessageDelivery",
            "Attributes.entry.1.value": "true",
        })
    };
    let subscribe = || call(&shop.0, "", "Subscribe", subscription("mails"));
    assert!(matches!(subscribe(), Reply::Refused(why) if why.contains("rule publish")));
    assert_eq!(json(&dev, "group ls shop.-topic.t")["groups"], json!([]));

    json(&dev, "access allow shop publish:web");
    until("the rule counts", PATIENCE, || matches!(subscribe(), Reply::Done(_)));
    assert!(shop.refusal("", "Subscribe", subscription("none")).contains("no queue at web.none"));
    shop.done("", "Publish", json!({"TopicArn": arn("sns", "t"), "Message": "sold"}));
    assert_eq!(web.take("mails"), "sold");
}
