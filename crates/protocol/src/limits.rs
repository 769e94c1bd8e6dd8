//! All limits of the protocol and of a cluster, with compile-time checks of how they depend on each
//! other.

use std::time::Duration;

/// Longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Longest segment of an address and longest group name, in bytes.
pub const SEGMENT_BYTES_MAX: usize = 64;
/// Body plus encrypted headers of one message, in bytes, before encryption: the limit of a new
/// address.
pub const PLAINTEXT_BYTES_DEFAULT: usize = 1 << 20;
/// Bytes by which forwarded copies may exceed a principal's quota `stored-bytes`, or its share of a
/// disk. Only a stored copy frees its original, so without this a full quota would never drain. It
/// is well above what publishes can exceed a quota by: one message for each leader.
pub const FORWARDING_OVERDRAFT_BYTES: u64 = 16 << 20;
/// The highest such limit that an address can have.
pub const PLAINTEXT_BYTES_MAX: usize = 16 << 20;
/// Clear header of one message, in bytes.
pub const HEADER_BYTES_MAX: usize = 4 << 10;
/// Most user headers on one message.
pub const USER_HEADERS_MAX: usize = 32;
/// All user headers of one message together, names and values, in bytes.
pub const USER_HEADERS_BYTES_MAX: usize = 8 << 10;
/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 256;
/// AES-GCM tag, in bytes.
pub const TAG_BYTES: usize = 16;
/// Admission MAC, in bytes.
pub const MAC_BYTES: usize = 32;
/// Bytes that the plaintext format adds to body and user headers: counts, lengths, key and origin.
pub const PLAINTEXT_FRAMING_BYTES_MAX: usize =
    KEY_BYTES_MAX + 2 + 1 + 1 + USER_HEADERS_MAX * 4 + ORIGIN_BYTES;
/// What a restored message says about its original, in bytes.
pub const ORIGIN_BYTES: usize = 40;
/// Ciphertext with tag, in bytes.
pub const CIPHERTEXT_BYTES_MAX: usize = ciphertext_bytes_max(PLAINTEXT_BYTES_MAX);
/// One sealed message as a batch of its own, with the admission MAC.
pub const SEALED_BYTES_MAX: usize = sealed_bytes_max(PLAINTEXT_BYTES_MAX);
/// The same with the default limit.
pub const SEALED_BYTES_DEFAULT: usize = sealed_bytes_max(PLAINTEXT_BYTES_DEFAULT);
/// Body of one frame, in bytes, after authentication.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Body of a frame with a message that needs more.
pub const LARGE_FRAME_BYTES_MAX: usize = 18 << 20;
/// Body of one packet between nodes, in bytes. It holds a full publish frame and what consensus
/// adds to it.
pub const PACKET_BYTES_MAX: usize = 22 << 20;
/// The same while no message exceeds the default limit. Every release takes such packets.
pub const PACKET_BYTES_DEFAULT: usize = 8 << 20;
/// Largest datagram between nodes, in bytes, headers included. Every network carries this size in
/// one piece, also inside tunnels.
pub const DATAGRAM_BYTES_MAX: usize = 1200;
/// Largest signed statement in a datagram, in bytes. The header, the MAC and two digest entries fit
/// beside it.
pub const DATAGRAM_DOCUMENT_BYTES_MAX: usize = 1024;
/// Most links on the path of a packet. Clusters are small: a longer path would be too slow to be
/// useful.
pub const HOPS_MAX: usize = 7;
/// Most voters of one shard, and most learners of one shard, in a message between replicas. Every
/// node follows the cluster shard, and one that lost its disk is listed twice for a while.
pub const REPLICAS_MAX: usize = 2 * NODES_MAX;
/// Most nodes in a list of leaders. A cluster has at most as many.
pub const NODES_MAX: usize = 64;
/// Bytes accepted on a connection before it is authenticated.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 8 << 10;
/// Time a connection may take to authenticate.
pub const UNAUTHENTICATED_TIME_MAX: Duration = Duration::from_secs(2);
/// Most messages in one publish frame, deliver frame or settle frame.
pub const BATCH_MESSAGES_MAX: usize = 4096;
/// Addresses in a cluster.
pub const ADDRESSES_MAX: usize = 100_000;
/// Addresses in one page of a list. A shorter page is the last.
pub const ADDRESS_PAGE_MAX: usize = 4096;
/// Groups of one address.
pub const GROUPS_PER_ADDRESS_MAX: usize = 100;
/// Groups of all wildcards that stand for one address. It leaves room for its own.
pub const WILDCARD_GROUPS_MAX: usize = GROUPS_PER_ADDRESS_MAX / 2;
/// Named producers in a cluster.
pub const PRODUCER_NAMES_MAX: usize = 10_000;
/// Lanes that one shard remembers: one for each producer and address.
pub const PRODUCERS_PER_SHARD_MAX: usize = 100_000;
/// Lanes of one principal that one shard remembers. The limit keeps one principal from using up the
/// shard's memory.
pub const PRODUCERS_PER_PRINCIPAL_MAX: usize = 20_000;
/// Sealed bytes of one response to a peek, unless its only message is larger.
pub const PEEK_BYTES_MAX: u32 = 2 << 20;

/// Leases of one group in a shard, and its blocked keys. The setting `consumer.max_active`
/// overrides it.
pub const GROUP_ACTIVE_MAX: u32 = 100_000;
/// Time for which a deduplication key outlasts its message, unless the address has another window.
pub const DEDUP_WINDOW: Duration = Duration::from_hours(24);
/// Longest deduplication window.
pub const DEDUP_WINDOW_MAX: Duration = Duration::from_hours(30 * 24);
/// Time for which the move of an address waits for its queue to empty, and then for each response
/// of the new shard. Publishes are held back meanwhile.
pub const MOVE_WAIT: Duration = Duration::from_secs(2);
/// Principals of a cluster, without the built-in one.
pub const PRINCIPALS_MAX: usize = 256;
/// Rules of one principal.
pub const RULES_MAX: usize = 32;
/// Unused join tokens of a cluster.
pub const JOIN_TOKENS_MAX: usize = 256;
/// Longest reason of a nack or dead letter, in bytes.
pub const REASON_BYTES_MAX: usize = 256;
/// Dead letters in one page, and dead letters that one request moves or removes.
pub const DEAD_LETTERS_MAX: usize = 1024;
/// Log that one read of a backup covers, in bytes. It holds the longest entry and fits into a
/// frame.
pub const EXPORT_BYTES_MAX: usize = LARGE_FRAME_BYTES_MAX - 512;
/// Ranges in one read of a backup.
pub const EXPORT_RANGES_MAX: usize = 8192;
/// Data shards of a cluster, unless `init` sets another number.
pub const SHARDS: u32 = 16;
/// Most data shards of a cluster. Each shard costs memory and heartbeats on every one of its
/// replicas.
pub const SHARDS_MAX: u32 = 256;
/// Sealed bytes of messages in one publish frame, unless it has only one.
pub const PUBLISH_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;
/// Unanswered messages on one connection.
pub const PUBLISH_WINDOW_MESSAGES: u32 = 65_536;
/// Unanswered sealed bytes on one connection.
pub const PUBLISH_WINDOW_BYTES: u64 = 64 << 20;
/// Credit of one subscription, in messages.
pub const CREDIT_MESSAGES_MAX: u32 = 65_536;
/// Credit of one subscription, in bytes.
pub const CREDIT_BYTES_MAX: u64 = 256 << 20;
/// Subscriptions on one connection.
pub const SUBSCRIPTIONS_PER_CONNECTION_MAX: usize = 1024;
/// Subscriptions of one principal at one node.
pub const SUBSCRIPTIONS_PER_PRINCIPAL_MAX: usize = 16_384;
/// Most messages that one pull leases.
pub const PULL_MESSAGES_MAX: u16 = 1024;
/// Sealed bytes of the messages that one pull leases, unless it is only one.
pub const PULL_BYTES_MAX: u32 = 3 << 20;
/// Pulls without a response on one connection.
pub const PULLS_PER_CONNECTION_MAX: usize = 256;
/// Highest sequence of a lane. It is far above what one session may encrypt.
pub const SEQUENCE_MAX: u64 = (1 << 48) - 1;
/// Time without activity after which a shard forgets a producer.
pub const FORGET_AFTER: Duration = Duration::from_hours(7 * 24);
/// Longest pause of a producer before it repeats a refused publish, with its jitter.
pub const RETRY_PAUSE_MAX: Duration = Duration::from_millis(750);
/// Time after which the messages of a consumer return that has left, or counts as dead.
pub const RECLAIM_WINDOW: Duration = Duration::from_secs(2);
/// Lease of a delivered message, unless extended.
pub const LEASE: Duration = Duration::from_secs(30);
/// Longest total lease of one delivery, extensions included. The setting `consumer.lease_max`
/// overrides it.
pub const LEASE_TOTAL_MAX: Duration = Duration::from_hours(12);
/// Upper limit of `consumer.lease_max`. Messages and settings carry leases as milliseconds in 32
/// bits.
pub const LEASE_TOTAL_LIMIT: Duration = Duration::from_hours(30 * 24);
/// Shortest lease that an address can have.
pub const LEASE_MIN: Duration = Duration::from_millis(100);
/// Failed attempts after which a message is dead-lettered.
pub const ATTEMPTS_MAX: u32 = 10;
/// First pause before a redelivery. It doubles with every attempt.
pub const BACKOFF_FIRST: Duration = Duration::from_secs(1);
/// Longest pause before a redelivery, unless the address has another one.
pub const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Upper limit for the pauses before a redelivery that an address can have.
pub const BACKOFF_LIMIT: Duration = Duration::from_hours(7 * 24);
/// Longest delay of a message, and longest pause of a group that ends by itself.
pub const DELAY_MAX: Duration = Duration::from_hours(366 * 24);
/// Shortest idle time after which an address can expire. Nodes report its use several times in it.
pub const ADDRESS_IDLE_MIN: Duration = Duration::from_secs(10);

/// Longest time for which the record of a job stays after its end.
pub const RECORD_KEPT_MAX: Duration = Duration::from_hours(366 * 24);
/// Failed attempts that a record lists: the latest ones.
pub const RECORD_ATTEMPTS_MAX: usize = 16;
/// Time after the end of its record for which a job is still known to have existed.
pub const EXPIRED_RECORD_KNOWN: Duration = Duration::from_hours(7 * 24);
/// Most attempts that one message can have as its own setting.
pub const JOB_ATTEMPTS_MAX: u32 = 1000;
/// A result, a progress, the result of a step or the template of a schedule, in bytes, before
/// encryption.
pub const ATTACHMENT_BYTES_MAX: usize = 1 << 20;
/// Steps of one job.
pub const STEPS_MAX: usize = 1024;
/// Follow-ups of one job.
pub const FOLLOW_UPS_MAX: usize = 4096;
/// Follow-ups and result of one job together, in bytes, with about 200 for each beside its content.
pub const COMPLETION_BYTES_MAX: usize = 3 << 20;
/// Follow-ups that wait in one shard for one address.
pub const OUTBOX_MESSAGES_MAX: u64 = 100_000;
/// Sealed bytes of those.
pub const OUTBOX_BYTES_MAX: u64 = 256 << 20;
/// Batches in one shard that have not ended.
pub const BATCHES_MAX: u64 = 20_000;
/// Ended batches that one shard remembers.
pub const ENDED_BATCHES_MAX: usize = 10_000;
/// Longest time for which it remembers one.
pub const ENDED_BATCH_KEPT: Duration = Duration::from_hours(7 * 24);
/// Time without a sign of its creator after which a batch that is not closed fails.
pub const BATCH_SILENCE_MAX: Duration = Duration::from_secs(30);
/// Schedules in one shard.
pub const SCHEDULES_MAX: u64 = 32_768;
/// Longest name or cron expression of a schedule, in bytes.
pub const SCHEDULE_TEXT_BYTES_MAX: usize = 200;
/// Time within which a schedule makes up for ticks, unless it has another one.
pub const CATCH_UP: Duration = Duration::from_hours(1);

/// Longest ciphertext with tag under a limit of `plaintext` bytes.
pub const fn ciphertext_bytes_max(plaintext: usize) -> usize {
    plaintext + PLAINTEXT_FRAMING_BYTES_MAX + TAG_BYTES
}

/// Longest sealed message under a limit of `plaintext` bytes.
pub const fn sealed_bytes_max(plaintext: usize) -> usize {
    HEADER_BYTES_MAX + ciphertext_bytes_max(plaintext) + MAC_BYTES
}

const _: () = assert!(LEASE_TOTAL_LIMIT.as_millis() < u32::MAX as u128);
const _: () = assert!(SEALED_BYTES_DEFAULT <= PUBLISH_BYTES_MAX);
// A batch of up to 1 MiB can precede the largest message.
const _: () = assert!(SEALED_BYTES_MAX + (1 << 20) < EXPORT_BYTES_MAX);
const _: () = assert!(PUBLISH_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < PACKET_BYTES_DEFAULT);
const _: () = assert!(LARGE_FRAME_BYTES_MAX < PACKET_BYTES_MAX);
const _: () = assert!(DATAGRAM_DOCUMENT_BYTES_MAX < DATAGRAM_BYTES_MAX);
// All principals with all their rules fit into one response.
const _: () =
    assert!(PRINCIPALS_MAX * (1024 + RULES_MAX * (ADDRESS_BYTES_MAX + 2)) < FRAME_BYTES_MAX);
// A page of dead letters fits into one frame. The longest reason has 256 bytes and follows a text
// of the cluster.
const _: () = assert!(DEAD_LETTERS_MAX * (512 + ADDRESS_BYTES_MAX) < FRAME_BYTES_MAX);
const _: () = assert!(SEALED_BYTES_DEFAULT <= PULL_BYTES_MAX as usize);
const _: () = assert!(PULL_BYTES_MAX as usize + PULL_MESSAGES_MAX as usize * 768 < FRAME_BYTES_MAX);
const _: () = assert!(HOPS_MAX < u8::MAX as usize);
const _: () = assert!(REPLICAS_MAX <= u8::MAX as usize);
const _: () = assert!(ADDRESS_BYTES_MAX <= u8::MAX as usize);
