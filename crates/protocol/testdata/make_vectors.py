"""Known answers for the handshake, for options, for administration and for what travels between nodes, from an implementation that shares no code with the product.

What clients use follows docs/reference/protocol.md. Needs the package `cryptography` for Ed25519. It has no random input:

    python3 make_vectors.py handshake | diff handshake_v1.txt -
    python3 make_vectors.py options | diff options_v1.txt -
    python3 make_vectors.py admin | diff admin_v1.txt -
    python3 make_vectors.py nodes | diff nodes_v1.txt -
"""

import hashlib
import hmac
import sys
from struct import pack

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

CLUSTER = bytes.fromhex("00112233445566778899aabbccddeeff")
TIME_MS = 1_700_000_000_000
SEALED_BYTES_MAX = 16781788


def name(text):
    return bytes([len(text)]) + text.encode()


def text(text):
    return pack(">H", len(text)) + text.encode()


def leb128(*numbers):
    return b"".join(bytes([n]) if n < 0x80 else bytes([n & 0x7F | 0x80]) + leb128(n >> 7) for n in numbers)


def frame(kind, request, body, extensions=b""):
    return pack(">IBBHQ", len(body) + len(extensions), kind, 0, len(extensions), request) + body + extensions


def compact(*values):
    """Numbers, strings, lists of values, and bytes that are encoded already. A tuple is a structure."""
    def one(value):
        if isinstance(value, int):
            return leb128(value)
        if isinstance(value, str):
            return leb128(len(value)) + value.encode()
        if isinstance(value, list):
            return leb128(len(value)) + compact(*value)
        return compact(*value) if isinstance(value, tuple) else value
    return b"".join(map(one, values))


def some(*values):
    return (1, *values)


def handshake():
    private, admission, client_nonce, server_nonce, binding = (bytes(range(start, start + 32)) for start in (0, 0x20, 0x40, 0x80, 0xC0))
    client_hello = b"SWMQ" + pack(">HHQIB", 2, 2, 2 | 16, SEALED_BYTES_MAX, 1) + name("app") + client_nonce
    server_hello = pack(">HQI", 2, 8, SEALED_BYTES_MAX) + CLUSTER + pack(">H", 3) + server_nonce
    h = hashlib.sha256(client_hello + server_hello + binding).digest()
    signing = Ed25519PrivateKey.from_private_bytes(hmac.digest(private, b"swarmmq/sign/v1", "sha256"))
    client_proof = signing.sign(name("swarmmq/auth/client/v1") + h) + hmac.digest(admission, b"swarmmq/fingerprint/v1", "sha256")[:4]
    server_proof = hmac.digest(admission, b"swarmmq/auth/server/v1" + h, "sha256")
    welcome = server_proof + pack(">IQQ", 65536, 64 << 20, TIME_MS) + bytes(6)

    print("# One handshake: what is given, what follows, and the four frames, header and body, in hex. Principal \"app\", node 3.")
    print("# Made by make_vectors.py.")
    for label, value in [
        ("private_key", private), ("admission_key", admission), ("binding", binding),
        ("client_nonce", client_nonce), ("server_nonce", server_nonce), ("cluster", CLUSTER), ("h", h),
        ("client_proof", client_proof), ("server_proof", server_proof),
        ("ClientHello", frame(0x01, 0, client_hello)), ("ServerHello", frame(0x02, 0, server_hello)),
        ("ClientProof", frame(0x03, 0, client_proof + b"\0")), ("Welcome", frame(0x04, 0, welcome)),
    ]:
        print(label, value.hex())


def jobs(sealed):
    """Every case of verb 160, with `sealed` for each message: what the code shows, frame kind, body."""
    none = 0
    address, group, job, batch, digest = "shop.orders", "billing", (bytes(16), 2, 3, 77), bytes([3]) * 16, bytes([8]) * 16
    lease, rules = (address, group, job, 9, 1), ("0 2 * * *", "Europe/Berlin", 3_600_000)
    requests = [
        ("CheckTarget(", 1, address),
        ("result: None, follow_ups: [], batches: []", 2, lease, none, [], []),
        ("on_success: None, on_failure: None", 2, lease, some(sealed), [sealed], [(batch, none, none)]),
        ("note: Step", 3, lease, 0, sealed),
        ("note: Progress", 3, lease, 1, sealed),
        ("group: None, until: Now, steps_from: None, with_message: false", 4, address, 1, job, none, none, 0, none, 0),
        ("until: Ended, steps_from: Some(2), with_message: true", 4, address, 1, job, some(9), some(group), 1, some(2), 1),
        ("until: Changed(7)", 4, address, 2, digest, none, 2, 7, none, 0),
        ("Cancel(", 5, job, address, 3, 9),
        ("keep_s: 600", 6, address, 600),
        ("ListKept(None)", 7, none),
        ("ListKept(Some(", 7, some(address)),
        ("Count(", 8, address),
        ("OpenBatch(", 9, batch, some(sealed), some(sealed)),
        ("RenewBatch(", 10, batch),
        ("count: None", 11, batch, none),
        ("count: Some(100)", 11, batch, some(100)),
        ("waits: false", 12, batch, 0),
        ("waits: true", 12, batch, 1),
        ("catch_up: 3600s, skips_overlap: true", 13, digest, sealed, 1, "nightly", rules, 1),
        ("skips_overlap: false }, None", 13, digest, sealed, 2, rules, 0, none),
        ("skips_overlap: false }, Some(", 13, digest, sealed, 2, rules, 0, some(TIME_MS)),
        ("Reseal(", 13, digest, sealed, 3, job),
        ("is_paused: false", 14, address, digest, 0),
        ("is_paused: true", 14, address, digest, 1),
        ("RemoveSchedule(", 15, address, digest),
        ("verb: Schedule(", 16, address, digest),
        ("address: None, after: None", 17, none, none),
        ("after: Some(", 17, some(address), some(address, digest)),
        ("after: None, waits: false", 19, "shop.>", group, batch, none, 0),
        ("), waits: true", 19, "shop.>", group, batch, some(address), 1),
        ("known: None", 20, "shop.>", group, none),
        ("known: Some(7)", 20, "shop.>", group, some(7)),
    ]
    bare, times = (0, [], 0, 0, (none,) * 5, 7, none, none, [], none), (some(TIME_MS),) * 3
    full = (1, [(TIME_MS, "no stock")], 2, 1, some(batch), times, some(9), 7, some(sealed), some(sealed), [sealed], some(sealed))
    states = ["Delayed", "Waiting", "Running", "Retrying", "Succeeded", "Dead", "Cancelled", "Expired", "Gone"]
    held = (address, digest, none, 1, rules, 0, 1, none, 1 << 40, none, TIME_MS, 0, none)
    kept = [(address, digest, some("nightly"), 0, rules, 0, state, some("app"), 1 << 40, some(TIME_MS), TIME_MS, 4, some(TIME_MS)) for state in (0, 2, 3)]
    responses = [
        ("Record(None)", 4, none),
        *((f"group: None, state: {text}", 4, some(job, none, state, bare)) for state, text in enumerate(states)),
        ("redrives: 2, steps: 1", 4, some(job, some(group), 4, full)),
        ("Reached(2)", 5, 2),
        ("Kept([], None)", 7, [], none),
        ("600)], Some(", 7, [(address, 600)], some(address)),
        ("records: 1, begun: 2, in_batches: 3, successors: 4, incoming: 5, schedules: 6", 8, 600, 1, 2, 3, 4, 5, 6),
        ("state: Open, total: None", 12, batch, 0, none, 1, 0, TIME_MS, none),
        *((f"state: {text}, total: Some(3)", 12, batch, state, some(3), 2, 1, TIME_MS, some(TIME_MS)) for state, text in enumerate(["Running", "Succeeded", "Failed"], 1)),
        ("name: None, is_held: true", 16, held, sealed),
        ("schedules: [], next: None", 17, [], none),
        ("state: Revoked", 17, kept, some(address, digest)),
        ("Address(None)", 18, none),
        ("shards: 16", 19, [address], 16),
        ("Fingerprint(7)", 20, 7),
    ]
    return [
        *((f"Admin {label}", 0x30, compact(b"\xa0", 3, *values)) for label, *values in requests),
        *((f"AdminReply {label}", 0x31, compact(b"\xa0", *values)) for label, *values in responses),
    ]


def options():
    address, group, shard, deadline = name("shop.orders"), name("billing"), pack(">I", 3), pack(">I", 30_000)
    head = bytes([2, 1]) + (7).to_bytes(16, "big") + pack(">QIQI", 1, 0, 1 << 40, 0) + bytes([7]) * 32 + address
    key, dedup, trace = bytes([6]) * 16, bytes([8]) * 16, bytes(range(1, 25)) + b"\1"

    def row(*options, key=b"", dedup=b"", trace=b""):
        """A row up to the end of its tag. Four bytes of ciphertext follow."""
        values = [(kind, value if isinstance(value, bytes) else pack(">Q", value)) for kind, value in options]
        options = b"".join(bytes([kind, len(value)]) + value for kind, value in values)
        fields = [key, dedup, trace, options and bytes([len(options)]) + options]
        flags = sum(1 << bit for bit, field in enumerate(fields) if field)
        rest = (1).to_bytes(6, "big") + TIME_MS.to_bytes(6, "big") + b"".join(fields) + bytes([9]) * 16
        return pack(">I", flags << 28 | 4 + len(rest) + 4) + rest

    def batch(row):
        return head + leb128(len(row) + 4) + row + b"text"

    def publish(row):
        return shard + deadline + hmac.digest(bytes([2]) * 32, b"swarmmq/batch/v1" + head + row, "sha256") + batch(row)

    def extension(value):
        return pack(">BI", 1, len(value)) + value

    def subscribe(start, resumes):
        consumer = pack(">I", 1) + (8).to_bytes(16, "big")
        return consumer + address + group + pack(">BQBIQ", start, 0, resumes, 10, 1 << 20) + deadline + pack(">BI", 1, 0)

    def pull(messages_max, duration):
        return (7).to_bytes(16, "big") + address + group + pack(">HII", messages_max, 20_000, duration)

    def leaders(policy):
        return pack(">HH", 1, 1) + name("a.example:7420") + pack(">IHBH", 1, 1, policy, 0)

    def create(order, *settings):
        return b"\1" + address + bytes([order]) + b"".join(b"\0" if it is None else leb128(1, it) for it in settings)

    def group_info(limit_reached):
        return b"\7\1" + group + leb128(10, 1500, 2, 1, 3, 0, 0, 0, 0, 0, 0, *limit_reached)

    delay, due, ttl, high, low, replace, dedup_for = (1, 5_000), (2, TIME_MS + 5_000), (3, 60_000), (4, 1), (4, 2), (5, 1), (6, 300_000)
    lease = pack(">QQII", 5, 4, 6, 2) + (7).to_bytes(16, "big")
    pulled = shard + lease + pack(">II", 20_000, 1) + name("") + batch(row())
    generation = pack(">IBHQ", 1, 1, 2, 7) + bytes([1]) * 32 + pack(">BHQ", 0, 1, 8) + bytes([2]) * 64
    hello = b"SWMQ" + pack(">HHQIB", 2, 2, 0, SEALED_BYTES_MAX, 129) + name("app") + bytes([1]) * 32
    address_hash, flags = int.from_bytes(hashlib.sha256(address[1:]).digest()[:4]), list(enumerate(["false", "true"]))
    frames = [
        ("ClientHello auth: 129", 0x01, hello),
        ("ClientProof generations: [Generation", 0x03, bytes([3]) * 64 + pack(">IB", 7, 1) + generation),
        ("Resolve create: false, publishes: false, order: Some(Total)", 0x10, address + pack(">BBQ", 0, 0, 0) + deadline),
        ("Resolve create: false, publishes: true, order: None, outdated: 9", 0x10, address + pack(">BBQ", 2, 255, 9) + deadline),
        ("Resolve create: true, publishes: true, order: Some(None)", 0x10, address + pack(">BBQ", 3, 2, 0) + deadline),
        ("Resolved message_bytes_max: 16777216", 0x11, pack(">BQH", 2, 9, 1) + shard, extension(pack(">I", 16 << 20))),
        ("Response outcome: Unknown", 0x13, pack(">BH", 2, 22) + text("no leader answered")),
        ("#", "Rows with: a dedup hash; a trace; a delay of 5 s; a due time 5 s ahead; a time to live of 60 s; high priority; low"),
        ("#", "priority; replace; a deduplication key that is taken for 300 s; all that fit together, and a key hash."),
        ("Publish flags: 2", 0x14, publish(row(dedup=dedup))),
        ("Publish flags: 4", 0x14, publish(row(trace=trace))),
        *(("Publish flags: 8", 0x14, publish(row(option))) for option in (delay, due, ttl, high, low)),
        *(("Publish flags: 10", 0x14, publish(row(option, dedup=dedup))) for option in (replace, dedup_for)),
        ("Publish flags: 15", 0x14, publish(row(delay, ttl, high, replace, dedup_for, key=key, dedup=dedup, trace=trace))),
        ("#", "A unique job with a record of 600 s, 3 attempts, and pauses from 2 s to 9 s; a job of a batch."),
        ("Publish flags: 10", 0x14, publish(row((7, 600), (8, 3), (9, 2_000), (10, 9_000), (11, 1), dedup=dedup))),
        ("Publish flags: 8", 0x14, publish(row((13, bytes([3]) * 16 + pack(">I", 2))))),
        ("Published outcome: Failed, code: 90, duplicate: true", 0x15, pack(">HHBHBQ", 1, 1, 1, 90, 1, 2**64 - 1)),
        ("Subscribe start: Some(Oldest), resumes: true", 0x20, subscribe(1, 1)),
        ("Subscribe start: Some(End), resumes: false", 0x20, subscribe(2, 0)),
        ("Deliver failures: 1, is_suspect: true, orders_keys: true, lease: 30s, start_within: 20ms", 0x24, pack(">IHIQQIIII", 1, 1, 3, 9, 2, 2, 1 << 31 | 1 << 30 | 1, 30_000, 20) + name("") + batch(row())),
        ("Settle action: Start", 0x25, pack(">IIHIQHQIBI", 1, 30_000, 1, 1, 3, 1, 9, 2, 6, 0) + text("")),
        ("Peek bytes_max: 4096, is_delayed: true", 0x28, address + shard + pack(">BQQHI", 0, 0, 0, 10, 1 << 31 | 4096)),
        *((f"Peek is_after: {text}", 0x28, address + shard + pack(">BQIIBQHI", 4, 41, address_hash, 3, after, 0, 10, 4096)) for after, text in flags),
        ("Peeked end: false", 0x29, pack(">QBHQ", 10, 0, 1, 9) + name("group billing: poison") + batch(row())),
        ("Pull lease: None, batches_keys: true", 0x38, pull(1 << 15 | 10, 0)),
        ("Pulled items: []", 0x39, pack(">H", 0)),
        ("Pulled first_leased_at: Some(", 0x39, pack(">H", 2) + 2 * pulled, extension(pack(">QQ", TIME_MS, 0))),
        ("SettleReceipt action: Ack, is_late: true", 0x3B, CLUSTER + address + group + shard + lease + pack(">BIB", 0, 0, 1) + text("")),
        ("Availability is_fenced: true", 0x45, pack(">BH", 1, 0) + text("expelled") + b"\1" + generation),
        ("Leaders policy: StaticHash", 0x44, leaders(1)),
        ("Leaders policy: RoundRobin", 0x44, leaders(2)),
        ("Leaders policy: P2cEwma, ips: [], zones: [(", 0x44, leaders(4), extension(pack(">HH", 1, 1) + name("a"))),
        ("Admin dead_letters_expired: None", 0x30, create(0, *[None] * 13)),
        ("Admin dead_letters_expired: Some(false)", 0x30, create(2, 60_000, 3, 5_000, 1 << 30, 300_000, 9, 86_400_000, 0, 500, 8_000, 3_600_000, 4096, 3)),
        ("Admin start: None, lifetime: Permanent", 0x30, b"\x2a" + address + group + leb128(0, 0)),
        ("Admin start: Some(Oldest), lifetime: Idle(60s)", 0x30, b"\x2a" + address + group + leb128(1, 1, 2, 60_000)),
        ("Admin start: Some(Time(", 0x30, b"\x2a" + address + group + leb128(1, 3, TIME_MS, 1)),
        *((f"Admin is_after: {text}", 0x30, b"\x2a" + address + group + leb128(1, 4, address_hash, 3, 41, after, 0)) for after, text in flags),
        ("Admin is_shared: false", 0x30, b"\x71" + address + group + bytes(16) + bytes(16) + b"\0"),
        ("Admin after: None", 0x30, b"\x4f" + name("shop.>") + b"\0"),
        ("AdminReply first_missing: None, limit_reached: None", 0x31, group_info([0])),
        ("AdminReply limit_reached: Some(Leases)", 0x31, group_info([1, 1])),
        ("AdminReply limit_reached: Some(Memory)", 0x31, group_info([1, 3])),
        *jobs(batch(row((12, 1)))),
    ]

    print("# The optional fields, flags, extensions and variants that the other files lack: kind, fields as the code shows them, whole")
    print("# frame in hex. Tags and ciphertext are filler. The admission key is 32 bytes of 2. Made by make_vectors.py.")
    for label, kind, *parts in frames:
        if label == "#":
            print(label, kind)
        else:
            print(label, frame(kind, 0 if kind in (0x01, 0x03, 0x24, 0x45) else 1, *parts).hex())


def admin():
    none = 0
    address, group, till = "shop.orders", "billing", "till-7"
    settings = (some(60_000), some(3), some(5_000), some(1 << 30), none, some(9), none, some(1), none, none, none, some(4096), some(3))
    groups = [(group, 10, 1500, 2, 1, 3, (2, 3_600_000), TIME_MS, 4, (200, 1000), some(TIME_MS), some(2))]
    producer = hashlib.sha256(b"swarmmq/producer/v1" + CLUSTER + till.encode()).digest()[:16]
    secret = bytes(range(16))
    consumer = hashlib.sha256(b"swarmmq/consumer/v1" + secret + till.encode()).digest()[:16]
    message = (producer, 2, 3, 77)
    route = (2, [1, 3, 2], some(1900), [1, 2], (2, 9000, 2000), 5000, 2)
    link = (1, 2, some(1_000_000), 200, 400, 2, 1, [(1, 400, 22), (2, 500, 0)], 1000, 0)
    relay = (3, some(1600), 1500, 100, 1, some(20))
    rules, quotas = [(1, address), (4, "*")], [(1, 8), (6, 2)]
    letter = (7, 5, group, "no stock", 10, 9, TIME_MS, TIME_MS - 9, 300, 1, 0)
    cursor, rates = (9, [(2, 4096)]), (1_000_000, 900_000, some(2_500), none, 40)
    progress = (group, 5, 3, none, some(7, "no stock"))
    key, signature = bytes(range(64)), bytes(64)
    members, epochs = [(till, key, none, 0, 1, rules)], [(1 << 40, till, [address], 1)]
    roster = (key, 1, [bytes(8)], [bytes(16)], members, epochs, signature, [(key, [0], "box", signature)], [(1 << 40, [(0, address, bytes(48))])])
    questions = [
        ("AddressCreate", 1, address, 1, settings),
        ("AddressInfo", 3, address),
        ("AddressSet", 4, address, none, none, some(5_000), (none,) * 10),
        ("AddressRemove", 5, address, 1),
        ("AddressPurge", 6, address, 0),
        ("GroupList", 7, address),
        ("GroupSeek", 8, address, group, (3, TIME_MS), 0),
        ("GroupRemove", 9, address, group, 1),
        ("Status", 10),
        ("ProducerTakeOver", 11, till),
        ("NodeDrain", 12, 4, 1),
        ("NodeRemove", 13, 4),
        ("Routes", 14),
        ("RouteExplain", 15, 1, 2),
        ("SettingSet", 16, "routing.policy", "p2c-ewma"),
        ("SettingList", 17),
        ("Access(SetRoster", 18, "roster", 600_000, [(till, quotas)]),
        ("Access(GetRoster", 19),
        ("Access(Bound", 20, till, quotas),
        ("Access(Confirmations", 21, 7),
        ("Access(Enable", 22, till, 0),
        ("Access(List", 24),
        ("Access(JoinToken", 23, bytes(range(32)), some(4), 3_600_000),
        ("Group(Create", 42, address, group, some(2), 1),
        ("Group(Consumers", 43, address, group),
        ("Group(Backlog", 44, address),
        ("Group(Control", 45, address, group, some(60_000), none, some((200, 1000)), some(1)),
        ("DeadLetters(List", 46, address, 3, some(group), some("no stock"), some(TIME_MS), 7),
        ("DeadLetters(Redrive", 47, address, 3, some(group), [7, 9]),
        ("DeadLetters(Purge", 48, address, 3, [7]),
        ("RecoveryPlan", 53, [4, 5]),
        ("Recover {", 54, [4, 5], 3, 1, 77, 6),
        ("Export", 55, 3, 1, some(7, 2)),
        ("History", 56, 0, TIME_MS, [], [3], some(address), none, none, cursor),
        ("Override", 57, none),
        ("Overview", 58, address),
        ("Identify", 59),
        ("ChooseGeneration", 60),
        ("ClockAccept", 62, 3, 600_000, TIME_MS, 12),
        ("BackupCompleted", 63),
        ("BackupFollowed", 90, some(TIME_MS)),
        ("Restored", 64, address, 2, TIME_MS, 5),
        ("BackupKey", 65),
        ("Placement", 66, some(3)),
        ("Pin", 67, 3, some(2)),
        ("AddressMove", 68, address, 3),
        ("SettingsReport", 69),
        ("TrialStart", 70, "routing.policy", "round-robin", 60_000, none, 99, 1, 0, 7),
        ("TrialEnd", 71, 2, 1),
        ("SettingCheck", 72, "routing.policy", "p2c-ewma"),
        ("MessageFind", 76, message),
        ("MessageCancel", 77, message, address, 3, 5),
        ("NodeRemoveCheck", 78, 4),
        ("AddressMatch", 79, "shop.>", some(address)),
        ("MetadataGet", 80, address),
        ("MetadataSet", 81, address, 3, "content"),
        ("AddressPurgeLost", 82, address, 1),
        ("NodeDrainIfSafe", 83, 4),
        ("NodeOkToStop", 84, 4, 120_000),
        ("AddressInfoSoFar", 85, address),
        ("MessageList", 86, address, 3, 3, some(group), 7),
        ("MessageRun", 87, message, address, 3, 5),
        ("MessageFindNamed", 88, address, bytes(range(16))),
        ("Access(RevokeJoinTokens", 25),
        ("WildcardSet", 89, "shop.>", none, none, some(5_000), (none,) * 10),
        ("Scrub", 91, some(7)),
        ("ClockCheck", 92),
        ("Watch", 110, "shop.>", 1, 7, 3, 2),
        ("AddressMakeEphemeral", 111, address),
        ("GroupLimitWait", 112, address, group, some(20_000)),
        ("ConsumerDied", 113, address, group, consumer, secret, 1),
        ("OwnSettingsChange", 120, address, 6, 1),
        ("OwnSettingsList", 121, "shop.>", some(address)),
        ("MessageInventory", 130, address, 3, 7, some(9)),
        ("MessageActivate", 131, address, 3, [(message, 5, some(TIME_MS), [group], some(group, "no stock", 2))]),
        ("GroupsOfPrincipal", 140, till, some(address, group)),
        ("GroupGive", 141, address, group, till),
        ("ClosedGroups", 142, some(address, group)),
        ("Access(KeyUses", 150),
        ("Access(Overlaps", 151),
        ("Access(ScheduleRoster", 152, "roster"),
        ("Job(JobRequest", 160, 3, 18, message),
    ]
    answers = [
        ("Addresses", 79, [("a", 0), (address, 2)]),
        ("Address", 3, address, 1, settings, [(3, 1, 10, 10_240)], groups, 4, settings, [group]),
        ("PartialAddress", 85, address, 1, settings, [(3, 0, 0, 0)], groups, 0, settings, [], [3]),
        ("Count", 5, 12, some(3)),
        ("Groups", 7, groups),
        ("Status", 10, CLUSTER, [(3, 4, 7, "0.2.0", some("a"), [4], 1)], [(0, 3, 2, [3], [3])], (2**32 - 1, 3, 2, [3], [3]), [(1, some(3), "what", "meaning", "do")], some(1200)),
        ("Producer", 11, producer, 2),
        ("Routes", 14, [(1, some([route])), (4, none)]),
        ("RouteExplanation", 15, some(1, route, 0, 3, some(900), [([1, 3, 2], 300, 1600)], [link], [relay], "next")),
        ("Settings", 17, [("routing.policy", "p2c-ewma")]),
        ("Roster", 19, roster, [till], 0),
        ("Confirmations", 21, [(key, key, pack(">Q", 7), bytes(8), signature)], [(till, 3, bytes(range(16)))], [4]),
        ("Principals", 24, [(till, 1, bytes(range(64)), some(TIME_MS), 1, rules, quotas, 1, 2, 3, 4096)]),
        ("Consumers", 43, [(till, bytes(range(16)), 3, TIME_MS, 2, 1500)], [4]),
        ("Backlog", 44, some(address, 14 << 30, 16 << 30, (3, group, 0, 1), 1_204_311, TIME_MS)),
        ("DeadLetters", 46, [letter], some(8), 12),
        ("RecoveryPlan", 53, [(3, 1, 77, 6, TIME_MS, 12, 5, 0, [4, 5])]),
        ("Export", 55, 9, 1, "part"),
        ("History", 56, "", [], cursor, 1, []),
        ("Overrides", 57, [], [], [2, 3], []),
        ("Overview", 58, TIME_MS, CLUSTER, 3, 1, [], rates, [], [], [], 12, [], none),
        ("Identity", 59, 3, 7, bytes(6), [(3, 7, "c:7420", "c:7421")]),
        ("BackupKey", 65, bytes(range(32))),
        ("Placement", 66, 3, [], [], [], [], [], ""),
        ("SettingsReport", 69, 3, [], [], 0, none),
        ("Message", 76, some(message, address, 3, 5, none, 300, TIME_MS, 0, none, some(TIME_MS), [progress])),
        ("Metadata", 80, 3, "content"),
        ("Messages", 86, [(message, 7, 6, 5, 300, TIME_MS, none, some(progress))], some(8)),
        ("Scrub", 91, [(3, some(60_000), 1, 0, 2, 0, 1)]),
        ("ClockCheck", 92, 3, 600_000, TIME_MS, 12),
        ("Watch", 110, 2, 1, [3, 5], [(address, 5, "content")]),
        ("OwnSettings", 121, [(address, 6)]),
        ("Inventory", 130, [group], [(message, 7, 6, 5, 300, TIME_MS, none, some(progress), some(TIME_MS), some(5), [0])], some(8), 9),
        ("GroupsOfPrincipal", 140, [(address, group)]),
        ("ClosedGroups", 142, [(address, group, till)]),
        ("KeyUses", 150, some([(1 << 40, [address])])),
        ("Overlaps", 151, [(till, TIME_MS)]),
        ("Job(Address", 160, 18, some(address)),
    ]

    print("# Every request of an operator and every response, whole frames in hex: Q or A, its name in the code, bytes. The producer is \"till-7\"")
    print("# of the cluster in the answer to Status. Made by make_vectors.py.")
    for request, (label, verb, *values) in enumerate(questions, 1):
        print("Q", label, frame(0x30, request, compact(bytes([verb]), *values)).hex())
    for request, (label, verb, *values) in enumerate(answers, 20):
        print("A", label, frame(0x31, request, compact(bytes([verb]), *values)).hex())


def nodes():
    def peer_hello(node, cluster, nonce):
        known = b"\1" + cluster + pack(">I", 16) if cluster else b"\0"
        listens = [name(f"10.0.0.{node}:{port}") for port in (7400, 7401, 7402, 7403)]
        body = b"SWMP" + pack(">HHQIHQQB", 1, 1, 0, 22 << 20, node, 2, 9, 7) + known + b"".join(listens) + name("0.1.0")
        body += b"\1\1\1" + pack(">I", 0)
        return body + bytes([node]) * 64 + b"\0" + nonce

    def message(step, body):
        return pack(">IB", 1 + len(body), step) + body

    secret, dial_nonce, accept_nonce = (bytes(range(start, start + 32)) for start in (0, 0x40, 0x80))
    dialler, acceptor = peer_hello(1, None, dial_nonce), peer_hello(2, CLUSTER, accept_nonce)
    h = hashlib.sha256(dialler + acceptor + bytes(32)).digest()
    accept_proof = hmac.new(secret, b"swarmmq/peer/accept/v1" + h, hashlib.sha256).digest()
    join_token = bytes(range(0xC0, 0xE0))
    mask = hmac.new(secret, b"swarmmq/peer/join/v1" + h, hashlib.sha256).digest()
    masked = bytes(a ^ b for a, b in zip(join_token, mask))
    dial_proof = hmac.new(secret, b"swarmmq/peer/dial/v1" + h + masked, hashlib.sha256).digest()

    heartbeat = pack(">BHQQQQ", 7, 0x004, 1, 2, 3, 4)
    entries = pack(">I", 2) + pack(">QQBI", 6, 3, 1, 3) + b"one" + pack(">QQBI", 7, 3, 2, 0)
    everything = pack(">BHQQQQQQQQQ", 1, 0x3FF, 1, 2, 3, 4, 5, 6, 7, 8, 9) + pack(">H", 3) + b"why" + entries
    everything += pack(">QQ", 10, 11) + pack(">BQQB", 2, 1, 2, 1) + pack(">Q", 3) + pack(">BQQ", 2, 1, 3)
    batch = pack(">I", 2) + pack(">I", 7) + heartbeat + pack(">I", 0xFFFFFFFF) + everything
    path = pack(">BIIIHHH", 3, 0x01020304, 0x05060708, 9, 1, 4, 2)
    packet = pack(">BBB", 1, 1, 1) + path + batch

    print("# Between nodes, in hex: a handshake (what is given, what follows, the messages with their lengths; node 1 joins, node 2 answers),")
    print("# two consensus messages, the batch of both, and the packet that carries it from node 1 over 4 to 2, as node 4 sends it.")
    print("# Made by make_vectors.py.")
    for label, value in [
        ("secret", secret), ("dial_nonce", dial_nonce), ("accept_nonce", accept_nonce), ("cluster", CLUSTER), ("h", h),
        ("join_token", join_token), ("accept_proof", accept_proof), ("dial_proof", dial_proof),
        ("Hello", message(1, dialler)), ("Accept", message(2, acceptor + accept_proof)),
        ("Proof", message(3, dial_proof + masked)), ("Ready", message(4, b"")),
        ("Refused", message(5, pack(">H", 29) + text("node 1 was removed"))),
        ("heartbeat", heartbeat), ("everything", everything), ("batch", batch), ("packet", pack(">I", len(packet)) + packet),
    ]:
        print(label, value.hex())


{"handshake": handshake, "options": options, "admin": admin, "nodes": nodes}[sys.argv[1]]()
