//! Random bytes from the operating system.

use ring::rand::{SecureRandom, SystemRandom};

/// Fills `bytes` with random bytes from the operating system.
pub(crate) fn random(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the operating system gives random bytes");
}
