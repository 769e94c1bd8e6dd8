//! Random bytes from the operating system.

use ring::rand::{SecureRandom, SystemRandom};
use swarmmq_protocol::key_pair::PrivateKey;

/// Fills `bytes` with random bytes from the operating system.
pub fn random(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the operating system gives random bytes");
}

/// A new private key.
pub fn private_key() -> PrivateKey {
    let mut seed = zeroize::Zeroizing::new([0; 32]);
    random(&mut *seed);
    PrivateKey::new(*seed)
}
