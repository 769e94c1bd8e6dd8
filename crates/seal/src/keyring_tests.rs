//! Tests of keyring files: round trips, invalid content, and errors that must not reveal keys.

use std::io;

use super::*;
use crate::{ClusterKeys, key_file::FILE_BYTES_MAX};

/// Its private key is all `a1`, its admission key `a2`, and its backup key `a3`.
fn example() -> ClientKeyring {
    ClusterKeys::sample(0xa0).root
}

fn till(
    identity: Identity,
    certificate: Option<ClientCertificate>,
) -> Result<String, KeyringError> {
    let name = PrincipalName::parse("till-7").unwrap();
    example().text_for(Some(&name), identity, certificate).map(|text| text.to_string())
}

fn key() -> Identity {
    Identity::Key(PrivateKey::new([0xb1; 32]))
}

fn parse_with(from: &str, to: &str) -> KeyringError {
    let text = example().to_text();
    assert!(text.contains(from), "{from}");
    ClientKeyring::parse(&text.replace(from, to)).expect_err("must be refused")
}

#[test]
fn each_file_has_only_its_own_secrets_and_survives_a_round_trip() {
    let ClusterKeys { master, root, nodes } = ClusterKeys::sample(0xa0);
    let secrets = |text: &str| {
        ["a0", "a1", "a2", "a3", "a4", "b1"]
            .into_iter()
            .filter(|it| text.contains(&it.repeat(32)))
            .collect::<Vec<_>>()
    };
    let till = till(key(), None).unwrap();
    assert_eq!(secrets(&master.to_text()), ["a0"]);
    assert_eq!(secrets(&root.to_text()), ["a1", "a2", "a3"]);
    assert_eq!(secrets(&nodes.to_text()), ["a2", "a3", "a4"]);
    assert_eq!(secrets(&till), ["a2", "b1"]);
    for text in [&till, &*root.to_text()] {
        assert_eq!(*ClientKeyring::parse(text).unwrap().to_text(), *text);
    }
    assert_eq!(ClientKeyring::parse(&nodes.to_text()).unwrap_err(), KeyringError::NodeKeyring);
    let misnamed = ClientKeyring::parse(&till.replace("till-7", "till.7"));
    assert_eq!(misnamed.unwrap_err(), KeyringError::Principal);
}

#[test]
fn a_principal_can_name_a_certificate() {
    let paths = |certificate: &str, key: &str| ClientCertificate {
        certificate: certificate.into(),
        key: key.into(),
    };
    let text = till(key(), Some(paths("till.pem", "/keys/till.key"))).unwrap();
    let named = ClientKeyring::parse(&text).unwrap().certificate().unwrap();
    assert_eq!(
        named.beside(Path::new("/etc/mq/till.keyring")),
        paths("/etc/mq/till.pem", "/keys/till.key")
    );
    let without = |line: &str| ClientKeyring::parse(&text.replace(line, "")).unwrap_err();
    assert_eq!(without("principal = \"till-7\"\n"), KeyringError::Certificate, "root has none");
    assert_eq!(without("certificate_key = \"/keys/till.key\"\n"), KeyringError::Certificate);
    for bad in ["", "a\"b", "a\nb", "\u{e4}", &"x".repeat(PATH_BYTES_MAX + 1)] {
        assert_eq!(till(key(), Some(paths(bad, "b"))), Err(KeyringError::Path), "{bad:?}");
    }
}

#[test]
fn a_keyring_for_a_public_key_contains_no_private_one() {
    let text = till(Identity::File("nowhere.key".into()), None).unwrap();
    assert!(!text.contains(&"a1".repeat(32)) && !text.contains("private_key ="), "{text}");
    let missing = KeyringError::PrivateKeyFile("nowhere.key".into(), io::ErrorKind::NotFound);
    assert_eq!(ClientKeyring::parse(&text).unwrap_err(), missing);
}

#[test]
fn every_kind_of_invalid_keyring_has_its_own_error() {
    let field = |field, why| KeyringError::Field { field, why };
    let (private, admission) = ("a1".repeat(32), "a2".repeat(32));
    for (from, to, expected) in [
        ("version = 1", "version = 2\ncurve = \"x\"", KeyringError::Version(2)),
        ("version = 1", "", field("version", FieldError::Missing)),
        ("version = 1", "version = 1\npeer_secret = \"b0\"", KeyringError::PeerSecret),
        (&*private, &"0".repeat(64), field("private_key", FieldError::Zero)),
        (&private, &"g".repeat(64), field("private_key", FieldError::NotHex)),
        (&private, "", field("private_key", FieldError::NotHex)),
        (&admission, &private, field("admission_key", FieldError::Repeated)),
        ("private_key", "# private_key", field("private_key", FieldError::Missing)),
        (
            "master_public_key = \"",
            "master_public_key = \"00",
            field("master_public_key", FieldError::Invalid),
        ),
        ("admission_key", "omission_key", KeyringError::Malformed { line: 5 }),
        ("version = 1", "version 1", KeyringError::Malformed { line: 2 }),
    ] {
        assert_eq!(parse_with(from, to), expected, "{from} -> {to}");
    }
}

#[test]
fn only_one_way_to_authenticate_nodes_is_allowed() {
    let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert_eq!(example().trust(), &Trust::NotConfigured);
    for trust in [Trust::Authorities(pem.repeat(2)), Trust::InsecurePlaintext, Trust::NotConfigured]
    {
        let keyring = example().with_trust(trust.clone()).unwrap();
        let again = ClientKeyring::parse(&keyring.to_text()).unwrap();
        assert_eq!((again.trust(), again.to_text()), (&trust, keyring.to_text()));
    }
    let large = pem.repeat(CA_BYTES_MAX / pem.len() + 1);
    for wrong in
        ["", "PEM", &large, &pem.replace("AAAA", "\"\"\""), &pem.replace("AAAA", "\\u0041")]
    {
        let error = example().with_trust(Trust::Authorities(wrong.to_owned())).unwrap_err();
        assert_eq!(error, KeyringError::Authorities, "{wrong}");
    }
    let both = format!("version = 1\nca = \"\"\"\n{pem}\"\"\"\ninsecure_plaintext = true");
    assert_eq!(
        parse_with("version = 1", &both),
        KeyringError::Contradiction("ca", "insecure_plaintext")
    );
}

#[test]
fn errors_never_quote_a_key() {
    let key = "a3".repeat(32);
    for (from, to) in [
        ("version = 1", &*format!("version = 1\ninsecure_plaintext = \"{key}\"")),
        ("version = 1", &format!("version = 1\nca = {key}")),
        ("version = 1", &format!("version = \"{key}\"")),
        ("version = 1", &format!("version = 1\n{key} = 5")),
        ("version = 1", &format!("version = 1\n\"{key}")),
    ] {
        let error = parse_with(from, to);
        assert!(!format!("{error} {error:?}").contains("a3a3"), "{error}");
    }
}

#[test]
fn debug_output_hides_the_secrets_of_a_keyring() {
    assert_eq!(format!("{:?}", example()), "ClientKeyring { principal: \"root\", .. }");
}

#[test]
fn a_broken_random_number_generator_is_detected() {
    let of = |byte: u8| ClusterKeys::generate(&mut |out| out.fill(byte)).unwrap_err();
    assert_eq!(of(0), KeyringError::Field { field: "master key", why: FieldError::Zero });
    assert_eq!(of(5), KeyringError::Field { field: "private_key", why: FieldError::Repeated });
}

#[test]
fn loading_reports_what_is_wrong_with_the_file() {
    let dir = std::env::temp_dir().join(format!("swarmmq-keyring-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("client.keyring");
    let missing = ClientKeyring::load(&path).unwrap_err();
    assert!(missing.to_string().contains("swarmmq access add"), "{missing}");

    std::fs::write(&path, &*example().to_text()).unwrap();
    assert_eq!(ClientKeyring::load(&path).unwrap().to_text(), example().to_text());
    assert_eq!(ClientKeyring::load(&path).unwrap().source(), Some(&*path));

    std::fs::write(&path, b"version = 1\n\xff").unwrap();
    let error = KeyringError::Malformed { line: 2 };
    assert_eq!(
        ClientKeyring::load(&path).unwrap_err(),
        LoadError::Keyring { path: path.clone(), error }
    );

    std::fs::write(&path, vec![b'#'; FILE_BYTES_MAX + 1]).unwrap();
    assert_eq!(ClientKeyring::parse(&example().to_text()).unwrap().source(), None);

    let error = KeyringError::TooLarge;
    assert_eq!(
        ClientKeyring::load(&path).unwrap_err(),
        LoadError::Keyring { path: path.clone(), error }
    );

    let denied = LoadError::File { path: path.clone(), kind: io::ErrorKind::PermissionDenied };
    assert!(denied.to_string().starts_with("this user may not read"), "{denied}");
    std::fs::remove_dir_all(&dir).unwrap();
}
