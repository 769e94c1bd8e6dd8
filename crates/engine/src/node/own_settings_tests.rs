//! The record of the settings that an address has set itself.

use swarmmq_admin::{
    address::Settings,
    format::{FIRST, FOURTH, Formats},
    own_settings::{OwnSettingsChange, SettingNames},
};

use super::*;

type Client = (NodeId, ConnectionId);

fn name(address: &str) -> Address {
    Address::parse_any(address).unwrap()
}

fn create(address: &str) -> AdminRequest {
    let settings = Settings::default();
    AdminRequest::AddressCreate { address: name(address), order: Order::Total, settings }
}

fn change(address: &str, own: &[&str], inherited: &[&str]) -> AdminRequest {
    AdminRequest::OwnSettingsChange(OwnSettingsChange {
        address: name(address),
        own: SettingNames::of(own.iter().copied()),
        inherited: SettingNames::of(inherited.iter().copied()),
    })
}

fn list() -> AdminRequest {
    AdminRequest::OwnSettingsList { wildcard: name("v.>"), after: None }
}

fn listed(cluster: &mut Cluster, client: Client) -> Vec<(Address, SettingNames)> {
    match cluster.request(client, &Frame::Admin(Admin(list()))) {
        Frame::AdminReply(AdminReply(AdminResponse::OwnSettings(page))) => page,
        other => panic!("{other:?}"),
    }
}

/// One node of this build, in a cluster that was created with the first format.
fn upgraded() -> (Cluster, Client) {
    let mut cluster = Cluster::new(0);
    cluster.add(1, 7);
    for formats in [Formats { oldest: FIRST, newest: FIRST }, Formats::THIS_BUILD] {
        cluster.kill(NodeId(1));
        cluster.hosts.get_mut(&NodeId(1)).unwrap().config.formats = formats;
        cluster.start(NodeId(1));
        cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    }
    // Until the catalog has the formats that the node reads now.
    cluster.pass(Duration::from_secs(4));
    let client = cluster.connect(NodeId(1));
    (cluster, client)
}

fn finalize() -> AdminRequest {
    AdminRequest::SettingSet { name: "cluster.format".into(), value: FOURTH.to_string() }
}

#[test]
fn own_settings_are_refused_until_the_cluster_has_data_format_4() {
    let (mut cluster, client) = upgraded();
    assert_eq!(administrate(&mut cluster, client, create("v.a")), None);

    for request in [change("v.a", &["lease"], &[]), list()] {
        assert_eq!(administrate(&mut cluster, client, request), Some(Code::Version));
    }

    assert_eq!(administrate(&mut cluster, client, finalize()), None);
    assert_eq!(listed(&mut cluster, client), []);
}

#[test]
fn own_settings_last_until_they_are_inherited_again_or_their_address_is_removed() {
    let (mut cluster, client) = upgraded();
    for request in [
        finalize(),
        create("v.a"),
        create("v.b"),
        create("w"),
        change("v.a", &["lease", "attempts"], &[]),
        change("v.a", &["delay"], &["lease"]),
        change("v.b", &["lease"], &[]),
        change("v.b", &[], &["lease"]),
        change("w", &["lease"], &[]),
    ] {
        assert_eq!(administrate(&mut cluster, client, request), None);
    }
    let expected = [(name("v.a"), SettingNames::of(["attempts", "delay"]))];
    assert_eq!(listed(&mut cluster, client), expected);

    let remove = AdminRequest::AddressRemove { address: name("v.a"), dry_run: false };
    cluster.request(client, &Frame::Admin(Admin(remove)));

    assert_eq!(listed(&mut cluster, client), []);
    for (address, code) in
        [("v.a", Code::NoSuchAddress), ("v.>", Code::NotAllowed), ("w.dlq", Code::NotAllowed)]
    {
        let request = change(address, &["lease"], &[]);
        assert_eq!(administrate(&mut cluster, client, request), Some(code), "{address}");
    }
}
