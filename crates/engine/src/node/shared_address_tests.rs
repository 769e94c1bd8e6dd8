//! Tests of teams that share an address: closed groups, their dead letters, and a generated tenant.

use swarmmq_admin::{
    dead_letter::{DeadLetterFilter, DeadLetterRequest},
    group::DeathReport,
    message::{MessageQuery, MessageState},
};
use swarmmq_protocol::{
    frame::{LeaseReceipt, Pull, SettleReceipt},
    id::PullId,
    split_mix::mix,
};

use super::*;

const SHARED: &str = "shop.orders";
const LETTERS: &str = "shop.orders.dlq";
const PLAIN: [&str; 2] = ["consume:shop", "settle:shop"];
const REFUSED: Option<Code> = Some(Code::NotAllowed);

/// One node, on which root sends to [`SHARED`].
struct Shop {
    world: World,
    root: ConnectionId,
    sender: Sender,
    /// The latest id of a pull or a consumer.
    number: u128,
}

fn address(text: &str) -> Address {
    Address::parse_any(text).unwrap()
}

fn group(text: &str) -> GroupName {
    GroupName::parse(text).unwrap()
}

fn admin_frame(request: AdminRequest) -> Frame {
    Frame::Admin(Admin(request))
}

fn create(of: &str, name: &str) -> Frame {
    let (address, group, lifetime) = (address(of), group(name), Lifetime::Permanent);
    admin_frame(AdminRequest::Group(GroupRequest::Create { address, group, start: None, lifetime }))
}

fn shard() -> ShardId {
    Sender::new(1).shard(SHARED, None, false)
}

fn list_letters(of: Option<&str>) -> Frame {
    let filter = DeadLetterFilter { group: of.map(group), ..DeadLetterFilter::default() };
    let (address, shard, from_offset) = (address(SHARED), shard(), Offset(0));
    admin_frame(AdminRequest::DeadLetters(DeadLetterRequest::List {
        address,
        shard,
        filter,
        from_offset,
    }))
}

fn list_messages(state: MessageState, of: Option<&str>) -> Frame {
    let (address, shard, group) = (address(SHARED), shard(), of.map(group));
    admin_frame(AdminRequest::MessageList(MessageQuery {
        address,
        shard,
        state,
        group,
        from_offset: Offset(0),
    }))
}

fn peek_letters() -> Frame {
    let Frame::Peek(frame) = peek(LETTERS) else { unreachable!("it makes a peek") };
    Frame::Peek(Peek { shard: shard(), bytes_max: 1 << 20, ..frame })
}

fn use_receipt(receipt: &LeaseReceipt, action: SettleAction, reason: &str) -> Frame {
    let (receipt, reason) = (receipt.clone(), reason.to_owned());
    Frame::SettleReceipt(SettleReceipt { receipt, action, is_late: false, reason })
}

fn report_death(who: &str, of: &str) -> Frame {
    let (address, group, consumer) = (address(SHARED), group(of), mac::consumer_of(who, 7));
    let report = DeathReport { address, group, consumer, secret: 7, is_shared: false };
    admin_frame(AdminRequest::ConsumerDied(report))
}

impl Shop {
    fn new() -> Self {
        let mut world = World::new();
        let root = world.connect();
        make(&mut world, root, SHARED, Order::Total);
        Self { world, root, sender: Sender::new(1), number: 0 }
    }

    /// Adds a principal that may create groups, and connects as it.
    fn team(&mut self, who: &str, allow: &[&str]) -> ConnectionId {
        let generation = add(&mut self.world, self.root, who, allow, &[(Quota::Groups, 9)]);
        enter_as(&mut self.world, who, generation)
    }

    fn send(&mut self, count: usize) {
        self.sender.publish(&mut self.world, self.root, SHARED, &vec![None; count], 10);
    }

    fn code(&mut self, who: ConnectionId, frame: &Frame) -> Option<Code> {
        code(&self.world.request(who, frame))
    }

    fn subscription(&mut self, of: &str, name: &str, credit: u32) -> Frame {
        self.number += 1;
        subscribe(of, name, self.number, credit, Vec::new())
    }

    fn join(&mut self, who: ConnectionId, of: &str, name: &str) -> Option<Code> {
        let frame = self.subscription(of, name, 0);
        self.code(who, &frame)
    }

    fn pull_frame(&mut self, of: &str, name: &str) -> Frame {
        self.number += 1;
        Frame::Pull(Pull {
            id: PullId(self.number),
            address: address(of),
            group: group(name),
            messages_max: 1,
            wait: Duration::ZERO,
            lease: None,
            batches_keys: false,
        })
    }

    /// The receipt of the next message of a group, and the message in words.
    fn pull(&mut self, who: ConnectionId, of: &str, name: &str) -> Option<(LeaseReceipt, String)> {
        let frame = self.pull_frame(of, name);
        let Frame::Pulled(mut pulled) = self.world.request(who, &frame) else { return None };
        let item = pulled.items.pop()?;
        let (cluster, shard, lease) =
            (self.world.node.context.config.cluster, item.shard, item.lease);
        let receipt =
            LeaseReceipt { cluster, address: address(of), group: group(name), shard, lease };
        Some((receipt, format!("{:?} after {} failures", item.sealed, item.failures)))
    }

    /// Makes a dead letter whose reason is the name of its group.
    fn give_up(&mut self, who: ConnectionId, name: &str) {
        let (receipt, _) = self.pull(who, SHARED, name).unwrap();
        assert_eq!(self.code(who, &use_receipt(&receipt, SettleAction::DeadLetter, name)), None);
    }

    /// The reasons of the dead letters that a list, a list of messages and a peek show.
    fn letters(&mut self, who: ConnectionId) -> [Vec<String>; 3] {
        let frames =
            [list_letters(None), list_messages(MessageState::DeadLetter, None), peek_letters()];
        frames.map(|frame| match self.world.request(who, &frame) {
            Frame::AdminReply(AdminReply(AdminResponse::DeadLetters(page))) => {
                page.letters.into_iter().map(|letter| letter.reason).collect()
            }
            Frame::AdminReply(AdminReply(AdminResponse::Messages(page))) => {
                let letters = page.messages.into_iter().map(|it| it.progress.unwrap().dead_letter);
                letters.map(|letter| letter.unwrap().1).collect()
            }
            Frame::Peeked(peeked) => peeked.items.into_iter().map(|item| item.reason).collect(),
            other => panic!("{other:?}"),
        })
    }

    fn ended(&mut self, who: ConnectionId) -> Vec<String> {
        let why = |(_, frame)| match frame {
            Frame::SubscriptionEnded(ended) => Some(ended.message),
            _ => None,
        };
        self.world.take(who).into_iter().filter_map(why).collect()
    }
}

#[test]
fn a_closed_group_refuses_other_teams_on_every_path_and_records_that() {
    for rules_of_billing in [&PLAIN[..], &["use:shop.orders@billing"]] {
        let mut shop = Shop::new();
        let billing = shop.team("billing", rules_of_billing);
        let eve = shop.team("eve", &PLAIN);
        assert_eq!(shop.code(billing, &create(SHARED, "billing")), None);
        shop.send(2);
        let (receipt, _) = shop.pull(billing, SHARED, "billing").unwrap();
        let requests = [
            shop.subscription(SHARED, "billing", 5),
            shop.pull_frame(SHARED, "billing"),
            use_receipt(&receipt, SettleAction::Ack, ""),
            report_death("eve", "billing"),
            create(SHARED, "billing"),
            list_messages(MessageState::Leased, Some("billing")),
            list_letters(Some("billing")),
            shop.subscription(LETTERS, "any", 5),
            create(LETTERS, "any"),
        ];
        for request in &requests {
            assert_eq!(shop.code(eve, request), REFUSED, "{request:?}");
        }
        assert_eq!(shop.code(billing, &requests[2]), None);
        assert_eq!(shop.code(billing, &report_death("billing", "billing")), None);
        assert_eq!(shop.join(eve, SHARED, "own"), None);
        shop.world.pass(Duration::from_secs(2));
        let mut lines = shop.world.audit.iter().map(|line| &line.seen);
        assert!(lines.any(|it| it.principal == "eve" && it.address == "shop.orders@billing"));
    }
}

#[test]
fn a_group_of_an_administrator_is_open_to_plain_rules_and_not_to_confined_principals() {
    let mut shop = Shop::new();
    let keeper = shop.team("keeper", &["admin:shop"]);
    let plain = shop.team("plain", &PLAIN);
    let confined = shop.team("confined", &["use:shop", "use:shop.orders@analytics"]);
    assert_eq!(shop.code(keeper, &create(SHARED, "first")), None);
    assert_eq!(shop.code(shop.root, &create(SHARED, "second")), None);
    for name in ["first", "second", "new"] {
        assert_eq!([confined, plain].map(|who| shop.join(who, SHARED, name)), [REFUSED, None]);
    }
    make(&mut shop.world, shop.root, "shop.mail", Order::Total);
    assert_eq!(shop.join(confined, "shop.mail", "any"), None);
}

#[test]
fn a_named_group_is_created_without_a_quota_and_never_by_another_team() {
    let mut shop = Shop::new();
    let generation = add(&mut shop.world, shop.root, "data", &["use:shop.orders@analytics"], &[]);
    let data = enter_as(&mut shop.world, "data", generation);
    let eve = shop.team("eve", &PLAIN);
    for of in [SHARED, "shop.>"] {
        assert_eq!(shop.code(eve, &create(of, "analytics")), REFUSED);
    }
    assert_eq!(shop.join(data, SHARED, "analytics"), None);
}

#[test]
fn a_rule_takes_a_group_from_its_creator_and_ends_the_subscriptions_that_it_forbids() {
    let mut shop = Shop::new();
    let eve = shop.team("eve", &PLAIN);
    assert_eq!(["analytics", "own"].map(|name| shop.join(eve, SHARED, name)), [None, None]);
    let data = shop.team("data", &["use:shop.orders@analytics"]);
    let ended = shop.ended(eve);
    assert!(matches!(&ended[..], [why] if why.contains("shop.orders@analytics")), "{ended:?}");
    assert_eq!([eve, data].map(|who| shop.join(who, SHARED, "analytics")), [REFUSED, None]);
}

#[test]
fn the_closed_group_of_a_wildcard_is_closed_at_present_and_future_addresses() {
    let mut shop = Shop::new();
    let [audit, eve] = ["audit", "eve"].map(|who| shop.team(who, &PLAIN));
    assert_eq!(shop.code(audit, &create("shop.>", "audit")), None);
    assert_eq!(shop.code(shop.root, &create("shop.>", "open")), None);
    make(&mut shop.world, shop.root, "shop.later", Order::Total);
    for of in [SHARED, "shop.later"] {
        let joins = [eve, audit, eve].map(|who| shop.join(who, of, "audit"));
        assert_eq!(joins, [REFUSED, None, REFUSED], "{of}");
        assert_eq!([eve, audit].map(|who| shop.join(who, of, "open")), [None, None], "{of}");
    }
}

#[test]
fn each_team_reads_only_its_own_dead_letters() {
    let mut shop = Shop::new();
    let billing = shop.team("billing", &PLAIN);
    let data = shop.team("data", &["use:shop.orders@analytics"]);
    let support = shop.team("support", &["use:shop", "consume:shop.orders.dlq"]);
    let teams = [(billing, "billing"), (data, "analytics")];
    for (who, name) in teams {
        assert_eq!(shop.code(who, &create(SHARED, name)), None);
    }
    shop.send(2);
    for (who, name) in teams.into_iter().cycle().take(4) {
        shop.give_up(who, name);
    }
    for (who, name) in teams {
        for reasons in shop.letters(who) {
            assert!(
                reasons.len() == 2 && reasons.iter().all(|it| it.contains(name)),
                "{reasons:?}"
            );
        }
        assert_eq!(shop.join(who, LETTERS, name), REFUSED);
    }
    assert_eq!(shop.letters(support).map(|reasons| reasons.len()), [4; 3]);
    assert_eq!(shop.join(support, LETTERS, "repair"), None);
}

#[test]
fn a_team_that_names_every_offset_redrives_only_its_own_dead_letters() {
    let mut shop = Shop::new();
    let billing = shop.team("billing", &["use:shop@billing"]);
    let eve = shop.team("eve", &["use:shop@eve"]);
    assert_eq!(shop.code(billing, &create(SHARED, "billing")), None);
    assert_eq!(shop.code(eve, &create(SHARED, "eve")), None);
    shop.send(1);
    shop.give_up(billing, "billing");
    shop.give_up(eve, "eve");
    let request = DeadLetterRequest::Redrive {
        address: address(SHARED),
        shard: shard(),
        to_group: Some(group("eve")),
        offsets: (0..16).map(Offset).collect(),
    };

    assert_eq!(shop.code(eve, &admin_frame(AdminRequest::DeadLetters(request))), None);

    let [left, ..] = shop.letters(shop.root);
    assert_eq!(left, ["billing"]);
}

#[test]
fn a_consumer_of_all_dead_letters_ends_before_a_closed_group_has_any() {
    let mut shop = Shop::new();
    let [first, second] = ["first", "second"].map(|who| shop.team(who, &PLAIN));
    assert_eq!([SHARED, LETTERS].map(|of| shop.join(first, of, "own")), [None, None]);
    assert_eq!(shop.join(second, SHARED, "other"), None);
    let ended = shop.ended(first);
    assert!(matches!(&ended[..], [why] if why.contains(LETTERS)), "{ended:?}");
}

#[test]
fn a_group_stays_closed_over_a_restart_and_opens_when_its_creator_is_removed() {
    let mut shop = Shop::new();
    let [billing, _] = ["billing", "eve"].map(|who| shop.team(who, &PLAIN));
    assert_eq!(shop.code(billing, &create(SHARED, "billing")), None);
    let state = shop.world.node.context.shards.cluster_shard().state();
    let copy =
        swarmmq_replica::shard::state::ReplicaState::read(&state.to_bytes(), Default::default());
    assert_eq!(copy.unwrap().catalog.closed_groups, state.catalog.closed_groups);
    shop.world = shop.world.crash();
    shop.root = shop.world.connect();
    let eve = enter_as(&mut shop.world, "eve", 1);
    assert_eq!(shop.join(eve, SHARED, "billing"), REFUSED);
    let roster = next_roster(&shop.world, |all| _ = all.remove("billing"));
    change(&mut shop.world, shop.root, set_roster(&roster, Duration::ZERO));
    assert_eq!(shop.join(eve, SHARED, "billing"), None);
}

/// One drawn request of the tenant `eve`, for any group. It knows the latest receipt of billing.
fn act_as_tenant(shop: &mut Shop, eve: ConnectionId, draw: u64, stolen: Option<&LeaseReceipt>) {
    let pick = |salt: u64, count: usize| mix(draw ^ salt << 56) as usize % count;
    let name = ["billing", "eve", "eve", "default"][pick(1, 4)];
    let of = [SHARED, SHARED, SHARED, LETTERS][pick(2, 4)];
    let actions = [SettleAction::Ack, SettleAction::DeadLetter, SettleAction::Release];
    let action = actions[pick(3, actions.len())];
    let frame = match (pick(4, 8), stolen) {
        (0, _) => shop.subscription(of, name, 1),
        (1, _) => create([of, "shop.>"][pick(5, 2)], name),
        (2, _) => report_death("eve", name),
        (3, _) => {
            [list_letters(None), list_letters(Some(name)), peek_letters()][pick(5, 3)].clone()
        }
        (4, Some(receipt)) => use_receipt(receipt, action, "eve"),
        _ => match shop.pull(eve, of, name) {
            Some((receipt, _)) => use_receipt(&receipt, action, "eve"),
            None => list_messages(MessageState::DeadLetter, None),
        },
    };
    shop.world.send(eve, &frame);
}

/// What billing is told in a seeded run, and whether `eve` has learnt the reason of one of its dead
/// letters. `requests`: requests of eve before each of billing.
fn run_beside_tenant(rules: [&[&str]; 2], seed: u64, requests: u64) -> (Vec<String>, bool) {
    let mut shop = Shop::new();
    let billing = shop.team("billing", rules[0]);
    let eve = shop.team("eve", rules[1]);
    assert_eq!(shop.code(billing, &create(SHARED, "billing")), None);
    let (mut reported, mut learnt) = (Vec::new(), String::new());
    for step in 0..12 {
        shop.send(1);
        let pulled = shop.pull(billing, SHARED, "billing");
        for request in 0..requests {
            let stolen = pulled.as_ref().map(|(receipt, _)| receipt);
            act_as_tenant(&mut shop, eve, mix(seed << 32 | step << 16 | request), stolen);
            learnt += &format!("{:?}", shop.world.take(eve));
        }
        let Some((receipt, message)) = pulled else { continue };
        let actions = [SettleAction::Ack, SettleAction::DeadLetter, SettleAction::Release];
        let frame = use_receipt(&receipt, actions[mix(seed ^ step) as usize % 3], "a secret");
        reported.push(format!("{message}: {:?}", shop.code(billing, &frame)));
    }
    reported.extend(shop.letters(billing).into_iter().flatten());
    learnt.extend(shop.letters(eve).into_iter().flatten());
    (reported, learnt.contains("a secret"))
}

#[test]
fn a_generated_tenant_with_a_group_of_its_own_changes_nothing_that_another_group_is_told() {
    let all: [[&[&str]; 2]; 4] = [
        [&PLAIN, &PLAIN],
        [&["use:shop.orders@billing"], &PLAIN],
        [&PLAIN, &["use:shop@eve"]],
        // Billing's group is open here, and only confinement protects it.
        [&["use:shop", "admin:shop.orders"], &["use:shop@eve"]],
    ];
    for (seed, rules) in (0..8).zip(all.into_iter().cycle()) {
        let own = |(reported, has_learnt): (Vec<String>, bool)| {
            // An administrator of the address also sees the dead letters of eve.
            let is_admin = rules[0].contains(&"admin:shop.orders");
            let reported = reported.into_iter().filter(|it| !(is_admin && it.contains("eve")));
            (Vec::from_iter(reported), has_learnt)
        };
        let (alone, _) = run_beside_tenant(rules, seed, 0);
        assert!(alone.len() >= 12, "{alone:?}");
        assert_eq!(own(run_beside_tenant(rules, seed, 6)), (alone, false), "seed {seed}");
    }
}

#[test]
fn the_generated_tenant_does_harm_in_an_open_group() {
    let open: [&[&str]; 2] = [&["use:shop", "admin:shop"], &PLAIN];
    let (reported, has_learnt) = run_beside_tenant(open, 1, 6);
    assert_ne!(reported, run_beside_tenant(open, 1, 0).0);
    assert!(has_learnt);
}
