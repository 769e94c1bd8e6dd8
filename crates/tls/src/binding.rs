//! The channel binding `tls-exporter` of a session (RFC 9266).
//!
//! The unbuffered connections of `rustls` export no keying material. But they show the exporter
//! secret to a [`KeyLog`] while they process a handshake, and the rest is RFC 8446, 7.5.

use std::cell::Cell;

use ring::{digest, hkdf};
use rustls::KeyLog;
use swarmmq_protocol::handshake::ChannelBinding;

thread_local! {
    static LATEST: Cell<Option<ChannelBinding>> = const { Cell::new(None) };
}

/// Derives the binding from the exporter secret, and keeps no secret.
#[derive(Debug)]
pub(crate) struct Exporter;

impl KeyLog for Exporter {
    fn will_log(&self, label: &str) -> bool {
        label == "EXPORTER_SECRET"
    }

    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        if self.will_log(label) {
            LATEST.set(Some(derive(secret)));
        }
    }
}

/// The binding of the session whose records this thread has just processed, if they gave one.
pub(crate) fn take() -> Option<ChannelBinding> {
    LATEST.take()
}

fn derive(exporter_secret: &[u8]) -> ChannelBinding {
    let algorithm = if exporter_secret.len() == 48 { hkdf::HKDF_SHA384 } else { hkdf::HKDF_SHA256 };
    let (mut secret, mut binding) = (zeroize::Zeroizing::new([0; 48]), [0; 32]);
    let secret = &mut secret[..exporter_secret.len()];
    expand_label(algorithm, exporter_secret, b"EXPORTER-Channel-Binding", secret);
    expand_label(algorithm, secret, b"exporter", &mut binding);
    ChannelBinding(binding)
}

/// HKDF-Expand-Label of RFC 8446, 7.1, with the hash of nothing as its context.
fn expand_label(algorithm: hkdf::Algorithm, secret: &[u8], label: &[u8], out: &mut [u8]) {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let context = digest::digest(algorithm.hmac_algorithm().digest_algorithm(), &[]);
    let (context, length) = (context.as_ref(), (out.len() as u16).to_be_bytes());
    let info =
        [&length[..], &[6 + label.len() as u8], b"tls13 ", label, &[context.len() as u8], context];
    let key = hkdf::Prk::new_less_safe(algorithm, secret);
    key.expand(&info, Length(out.len())).and_then(|it| it.fill(out)).expect("one block of HKDF");
}
