//! Random bytes, for nonces and ids.

use ring::rand::{SecureRandom, SystemRandom};

pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}

pub(crate) fn id() -> u64 {
    u64::from_be_bytes(bytes())
}
