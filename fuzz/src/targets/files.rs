//! Files and values that people edit: keyrings and settings.

use swarmmq_admin::settings::Setting;
use swarmmq_seal::{ClientKeyring, ClusterKeys, KeyringError, NodeKey, NodeKeyring};

use super::Mark;
use crate::rng::Rng;

pub(super) fn keyrings() -> Vec<Vec<u8>> {
    let mut rng = Rng::new(1);
    let mut random = |out: &mut [u8]| out.fill_with(|| rng.next() as u8);
    let ClusterKeys { root, nodes, .. } = ClusterKeys::generate(&mut random).expect("they differ");
    let changing = nodes.added(NodeKey::PeerSecret, &mut random).expect("only one key is accepted");
    [root.to_text(), nodes.to_text(), changing.to_text()].map(|it| it.as_bytes().to_vec()).into()
}

/// Parses a keyring file. A valid one must be the same after writing and reading. An error message
/// must not contain a key.
pub(super) fn keyring(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    let Ok(text) = std::str::from_utf8(input) else { return mark.done() };
    match ClientKeyring::parse(text) {
        Ok(keyring) => {
            let again = keyring.to_text();
            let second = ClientKeyring::parse(&again).expect("written above");
            assert!(*second.to_text() == *again, "a keyring changes as it is written and read");
            mark.note(keyring.principal().len());
        }
        Err(error) => {
            assert!(!quotes_a_key(&error), "an error quotes a key");
            mark.error(&error);
        }
    }
    match NodeKeyring::parse(text) {
        Ok(keyring) => {
            let again = keyring.to_text();
            let second = NodeKeyring::parse(&again).expect("written above");
            assert!(
                *second.to_text() == *again,
                "a node's keyring changes as it is written and read"
            );
            mark.note(keyring.fingerprints().iter().map(|(_, keys)| keys.len()).sum::<usize>());
        }
        Err(error) => assert!(!quotes_a_key(&error), "an error quotes a key"),
    }
    mark.done()
}

fn quotes_a_key(error: &KeyringError) -> bool {
    let text = format!("{error} {error:?}");
    text.as_bytes().windows(16).any(|part| part.iter().all(u8::is_ascii_hexdigit))
}

pub(super) fn settings() -> Vec<Vec<u8>> {
    let texts = [
        "routing.policy=least-cost",
        "routing.policy=p2c-ewma",
        "routing.avoid=3,1-2",
        "history.max_bytes=1GiB",
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Decodes a setting from its text form.
pub(super) fn setting(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    if let Ok(text) = std::str::from_utf8(input) {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        match Setting::parse(name, value) {
            Ok(setting) => {
                let again = Setting::parse(setting.name(), &setting.value());
                assert_eq!(
                    again.as_ref(),
                    Ok(&setting),
                    "a setting changes as it is written and read"
                );
                mark.note(name);
            }
            Err(error) => mark.error(&error),
        }
    }
    mark.done()
}
