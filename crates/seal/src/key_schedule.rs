//! Decides when a producer session renews its session key.
//!
//! Producer, epoch, salt and sequences stay the same when the key changes. Messages therefore stay
//! in their lanes and in order, and no producer is fenced.
//!
//! Invariant: the number of renewals only grows within a schedule, so it never uses a replaced key
//! again.

use std::time::Duration;

use swarmmq_protocol::{id::KeyRenewal, time::WallTime};

/// Limits for one session key, over all shards and addresses. When one is reached, the session
/// renews its key without any effect on the application.
///
/// The defaults are 2^22 messages, 2^36 bytes and 24 hours. NIST SP 800-38D allows far more
/// messages with a counter as the nonce. The critical number is that of blocks: 2^32 blocks under
/// one key give an attacker an advantage of about 2^-65 in distinguishing the cipher from random
/// (blocks squared / 2^129).
///
/// Other systems allow one data key more messages (5,000,000). The time limit bounds the damage if
/// a session key is exposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyLimits {
    /// Most messages; at least one.
    pub messages: u64,
    /// Most bytes of headers, ciphertexts and tags together. A single message may exceed it.
    pub bytes: u64,
    /// Longest time since the first message, by the sender's wall clock.
    pub age: Duration,
}

impl Default for KeyLimits {
    fn default() -> Self {
        Self { messages: 1 << 22, bytes: 1 << 36, age: Duration::from_hours(24) }
    }
}

/// The session has used 2^32 keys and cannot renew its key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoMoreKeys;

/// The key in use and how much it has encrypted.
#[derive(Debug)]
pub(crate) struct KeySchedule {
    renewal: KeyRenewal,
    messages: u64,
    bytes: u64,
    /// Time of the key's first message. If the clock is set back, the lowest time counts.
    since: WallTime,
}

impl KeySchedule {
    pub(crate) fn new(renewal: KeyRenewal) -> Self {
        Self { renewal, messages: 0, bytes: 0, since: WallTime(u64::MAX) }
    }

    pub(crate) fn renewal(&self) -> KeyRenewal {
        self.renewal
    }

    /// Lets the next message begin a new key, unless this one is unused.
    pub(crate) fn use_up(&mut self) {
        self.messages = self.messages.saturating_mul(u64::MAX);
    }

    /// Prepares the key for one more message of `bytes` bytes. Returns true if it was renewed.
    pub(crate) fn before_message(
        &mut self,
        limits: &KeyLimits,
        now: WallTime,
        bytes: u64,
    ) -> Result<bool, NoMoreKeys> {
        self.since = self.since.min(now);
        let used_up = self.messages > 0
            && (self.messages >= limits.messages
                || self.bytes.saturating_add(bytes) > limits.bytes
                || now.since(self.since) >= limits.age);
        if used_up {
            self.renewal = KeyRenewal(self.renewal.0.checked_add(1).ok_or(NoMoreKeys)?);
            (self.messages, self.bytes, self.since) = (0, 0, now);
        }
        self.messages += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        Ok(used_up)
    }
}
