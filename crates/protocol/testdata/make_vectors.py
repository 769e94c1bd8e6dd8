"""Known answers for the handshake, for administration and for what travels between nodes, from an implementation that shares no code with the product.

Follows docs/reference/protocol.md; needs the package `cryptography` for Ed25519. It has no random input:

    python3 make_vectors.py handshake | diff handshake_v1.txt -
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
SEALED_BYTES_MAX = 16781748


def name(text):
    return bytes([len(text)]) + text.encode()


def text(text):
    return pack(">H", len(text)) + text.encode()


def leb128(*numbers):
    return b"".join(bytes([n]) if n < 0x80 else bytes([n & 0x7F | 0x80]) + leb128(n >> 7) for n in numbers)


def frame(kind, request, body):
    return pack(">IBBHQ", len(body), kind, 0, 0, request) + body


def handshake():
    private, admission, client_nonce, server_nonce, binding = (bytes(range(start, start + 32)) for start in (0, 0x20, 0x40, 0x80, 0xC0))
    client_hello = b"SWMQ" + pack(">HHQIB", 2, 2, 0, SEALED_BYTES_MAX, 1) + name("app") + client_nonce
    server_hello = pack(">HQI", 2, 0, SEALED_BYTES_MAX) + CLUSTER + pack(">H", 3) + server_nonce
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


def admin():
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

    none = 0
    address, group, till = "shop.orders", "billing", "till-7"
    settings = (some(60_000), some(3), some(5_000), some(1 << 30), none, some(9), none, some(1), none, none, none, some(4096), some(3))
    groups = [(group, 10, 1500, 2, 1, 3, (2, 3_600_000), TIME_MS, 4, (200, 1000), some(TIME_MS), some(2))]
    producer = hashlib.sha256(b"swarmmq/producer/v1" + CLUSTER + till.encode()).digest()[:16]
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
        ("ClockAccept", 62),
        ("BackupCompleted", 63),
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
    ]
    answers = [
        ("Addresses", 79, [("a", 0), (address, 2)]),
        ("Address", 3, address, 1, settings, [(3, 1, 10, 10_240)], groups, 4, settings, [group]),
        ("PartialAddress", 85, address, 1, settings, [(3, 0, 0, 0)], groups, 0, settings, [], [3]),
        ("Count", 5, 12, some(3)),
        ("Groups", 7, groups),
        ("Status", 10, CLUSTER, [(3, 4, 7, "0.2.0", some("a"), [4], 1)], [(0, 3, 2, [3], [3])], (2**32 - 1, 3, 2, [3], [3]), [(1, some(3), "what", "meaning", "do")]),
        ("Producer", 11, producer, 2),
        ("Routes", 14, [(1, some([route])), (4, none)]),
        ("RouteExplanation", 15, some(1, route, 0, 3, some(900), [([1, 3, 2], 300, 1600)], [link], [relay], "next")),
        ("Settings", 17, [("routing.policy", "p2c-ewma")]),
        ("Roster", 19, roster, [till], 0),
        ("Confirmations", 21, [(key, key, pack(">Q", 7), bytes(8), signature)], [(till, 3, bytes(range(16)))], [4]),
        ("Principals", 24, [(till, 1, bytes(range(64)), some(TIME_MS), 1, rules, quotas, 1, 2, 3)]),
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
    ]

    print("# Every request of an operator and every response, whole frames in hex: Q or A, its name in the code, bytes. The producer is \"till-7\"")
    print("# of the cluster in the answer to Status. Made by make_vectors.py.")
    for request, (label, *values) in enumerate(questions, 1):
        print("Q", label, frame(0x30, request, compact(*values)).hex())
    for request, (label, *values) in enumerate(answers, 20):
        print("A", label, frame(0x31, request, compact(*values)).hex())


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


{"handshake": handshake, "admin": admin, "nodes": nodes}[sys.argv[1]]()
