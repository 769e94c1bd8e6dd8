"""Known answers for sealed messages, from an implementation that shares no code with the product.

Follows docs/design/sealing.md. Curves, AES-256-GCM and HKDF come from the Python package `cryptography` (OpenSSL), HMAC
and SHA-256 from the standard library; the product uses `ring`. Prints the vectors as TOML; see README.md beside this file.
"""

import hashlib
import hmac
import struct
import sys

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

SHARD_COUNTS = [1, 3, 16, 1000, 65536]


def secret(label, size=32):
    """Fixed bytes that look random."""
    out = b""
    while len(out) < size:
        out += hashlib.sha256(b"swarmmq test vector %d " % len(out) + label.encode()).digest()
    return out[:size]


ADMISSION_KEY = secret("admission key")
MASTER_KEY = secret("master key")
PRIVATE_KEY = secret("private key")
SENDER = b"till"


def hkdf(salt, key, info):
    return HKDF(algorithm=SHA256(), length=32, salt=salt, info=info).derive(key)


def hmac_sha256(key, data):
    return hmac.new(key, data, hashlib.sha256).digest()


def number(n):
    return bytes([n]) if n < 0x80 else bytes([n & 0x7F | 0x80]) + number(n >> 7)


def string(data):
    return number(len(data)) + data


def listed(*items):
    return number(len(items)) + b"".join(items)


def key_pair(seed):
    return (Ed25519PrivateKey.from_private_bytes(hmac_sha256(seed, b"swarmmq/sign/v1")),
            X25519PrivateKey.from_private_bytes(hmac_sha256(seed, b"swarmmq/agree/v1")))


def public(pair):
    return b"".join(half.public_key().public_bytes_raw() for half in pair)


def master_pair(master_key):
    return key_pair(hkdf(b"swarmmq/master/v1", master_key, b""))


def hpke_seal(receiver, info, plaintext):
    """RFC 9180, base mode, with a fixed ephemeral key."""
    def extract(suite, salt, label, key):
        return hmac_sha256(salt, b"HPKE-v1" + suite + label + key)

    def expand(suite, key, label, info, size):
        return hmac_sha256(key, struct.pack(">H", size) + b"HPKE-v1" + suite + label + info + b"\1")[:size]

    kem, suite = b"KEM\x00\x20", b"HPKE\x00\x20\x00\x01\x00\x02"
    ephemeral = X25519PrivateKey.from_private_bytes(secret("ephemeral"))
    enc = ephemeral.public_key().public_bytes_raw()
    shared = extract(kem, b"", b"eae_prk", ephemeral.exchange(receiver))
    shared = expand(kem, shared, b"shared_secret", enc + receiver.public_bytes_raw(), 32)
    context = b"\0" + extract(suite, b"", b"psk_id_hash", b"") + extract(suite, b"", b"info_hash", info)
    prk = extract(suite, shared, b"secret", b"")
    key, nonce = expand(suite, prk, b"key", context, 32), expand(suite, prk, b"base_nonce", context, 12)
    return enc + AESGCM(key).encrypt(nonce, plaintext, b"")


def below(key, address):
    for segment in address.split(b"."):
        key = hkdf(b"swarmmq/segment/v1", key, segment)
    return key


def keys_frame(key_id, epoch_secret, routing_secret, prefix):
    """The content of `Keys` for a principal that publishes and consumes at `prefix`."""
    own, readers = secret("own grantee"), secret("grantee of readers")
    edition = number(key_id >> 40) + listed(secret("lineage", 8)) + listed(secret("author", 16))
    boxed = listed(number(0) + b"\0" + own, number(300) + b"\1" + string(prefix) + readers)
    boxed += listed(string(prefix) + below(routing_secret, prefix))
    holder = [half.public_key() for half in key_pair(PRIVATE_KEY)]
    sealed = hpke_seal(holder[1], b"swarmmq/key-box/v1", boxed)
    signed = hashlib.sha256(edition).digest() + b"".join(half.public_bytes_raw() for half in holder) + sealed
    signature = key_pair(hkdf(b"swarmmq/master/v1", MASTER_KEY, b""))[0].sign(string(b"swarmmq/key-box/v1") + signed)
    about = b"swarmmq/grant/v1" + struct.pack(">Q", key_id) + b"\1" + SENDER + b" " + prefix
    grants = [
        number(grantee) + string(prefix) + AESGCM(key).encrypt(hashlib.sha256(about).digest()[:12], below(epoch_secret, prefix), about)
        for grantee, key in [(0, own), (300, readers)]
    ]
    epoch = number(key_id) + string(SENDER) + b"\1" + listed(*grants)
    return edition + listed(number(0), number(300)) + string(sealed) + signature + listed(epoch)


def ring(address, key_hash, shard_count):
    digest = hashlib.sha256(b"swarmmq/ring/v1" + bytes([len(address)]) + address + key_hash).digest()
    return (int.from_bytes(digest[:8], "big") * shard_count) >> 64


def lz4_repeat(unit, count):
    """An LZ4 block of `unit` so many times: its bytes once, one match, and the last five bytes, which must be literals."""
    def lengths(first, more):
        out = b""
        while more >= 255:
            out, more = out + b"\xff", more - 255
        return first, out + bytes([more])

    match = len(unit) * count - len(unit) - 5
    assert 1 <= len(unit) < 15 and match - 4 >= 15
    token, rest = lengths(len(unit) << 4 | 15, match - 4 - 15)
    return bytes([token]) + unit + struct.pack("<H", len(unit)) + rest + bytes([5 << 4]) + (unit * count)[-5:]


def seal(name, address=b"shop.orders", lane=3, key_id=1 << 40 | 0xC0FFEE, producer=None, epoch=1, sequence=1, salt=None,
         published_at_ms=1763964000123, key=None, trace=None, headers=(), body=b"hello", renewal=0,
         dedup_key=None, block=None, origin=None):
    epoch_secret = hkdf(b"swarmmq/epoch/v1", MASTER_KEY, struct.pack(">Q", key_id) + SENDER)
    routing_secret = hkdf(b"swarmmq/routing/v1", MASTER_KEY, b"")
    keys = keys_frame(key_id, epoch_secret, routing_secret, address.split(b".")[0])
    producer = producer or secret("producer " + name, 16)
    salt = salt or secret("salt " + name)

    address_key, routing_key = below(epoch_secret, address), below(routing_secret, address)
    info = b"swarmmq/session/v1" + bytes([len(address)]) + address + producer + struct.pack(">QI", epoch, renewal)
    session_key = hkdf(salt, address_key, info)

    form = (1 if key is not None else 0) | (2 if block is not None else 0) | (4 if headers else 0)
    form |= 8 if origin is not None else 0
    plaintext = bytes([form, len(headers)] if headers else [form])
    for header_name, value in headers:
        header_name = header_name.encode()
        plaintext += struct.pack(">H", len(header_name)) + header_name
        plaintext += struct.pack(">H", len(value)) + value
    plaintext += b"" if key is None else struct.pack(">H", len(key)) + key
    plaintext += origin or b""
    plaintext += body if block is None else struct.pack(">I", len(body)) + block

    key_hash = bytes(16)
    if key is not None:
        key_hash = hmac_sha256(routing_key, b"swarmmq/key/v1" + bytes([len(address)]) + address + key)[:16]

    dedup_hash = None
    if dedup_key is not None:
        dedup_hash = hmac_sha256(routing_key, b"swarmmq/dedup/v1" + bytes([len(address)]) + address + dedup_key)[:16]

    head = bytes([2, 1]) + producer + struct.pack(">QIQI", epoch, lane, key_id, renewal) + salt
    head += bytes([len(address)]) + address
    flags = (1 if key is not None else 0) | (2 if dedup_key is not None else 0) | (4 if trace is not None else 0)
    optional = (key_hash if key is not None else b"") + (dedup_hash or b"") + (trace or b"")
    header = struct.pack(">I", flags << 28 | 16 + len(optional) + 16 + len(plaintext))
    header += sequence.to_bytes(6, "big") + published_at_ms.to_bytes(6, "big") + optional

    nonce = struct.pack(">IQ", lane, sequence)
    encrypted = AESGCM(session_key).encrypt(nonce, plaintext, head + header)
    ciphertext, tag = encrypted[:-16], encrypted[-16:]
    mac = hmac_sha256(ADMISSION_KEY, b"swarmmq/batch/v1" + head + header + tag)

    keyed = key_hash if key is not None else b""
    print("\n[[case]]")
    print('name = "%s"' % name)
    print('address = "%s"' % address.decode())
    print("lane = %d" % lane)
    if renewal != 0:
        print("renewal = %d" % renewal)
    for field, value in [
        ("keys", keys), ("key_id", struct.pack(">Q", key_id)), ("producer", producer), ("epoch", struct.pack(">Q", epoch)),
        ("sequence", struct.pack(">Q", sequence)), ("salt", salt),
        ("published_at_ms", struct.pack(">Q", published_at_ms)), ("key", key), ("trace", trace),
        ("dedup_key", dedup_key), ("dedup_hash", dedup_hash), ("origin", origin),
    ]:
        if value is not None:
            print('%s = "%s"' % (field, value.hex()))
    print("headers = [%s]" % ", ".join('["%s", "%s"]' % (n, v.hex()) for n, v in headers))
    print('body = "%s"' % body.hex())
    for field, value in [
        ("address_key", address_key), ("routing_key", routing_key), ("session_key", session_key), ("nonce", nonce), ("key_hash", key_hash),
        ("head", head), ("header", header), ("plaintext", plaintext), ("tag", tag), ("ciphertext", ciphertext), ("mac", mac),
    ]:
        print('%s = "%s"' % (field, value.hex()))
    print("ring_by_address = %s" % [ring(address, b"", count) for count in SHARD_COUNTS])
    print("ring_by_key = %s" % [ring(address, keyed, count) for count in SHARD_COUNTS])
    if dedup_hash is not None:
        print("ring_by_dedup = %s" % [ring(address, dedup_hash, count) for count in SHARD_COUNTS])
    if block is not None:
        print("compressed = true")


def second_scheme():
    """The principal `till` asks the service `sum`, which `adder` serves. Roster 5 replaces the master key."""
    masters = {4: MASTER_KEY, 5: secret("second master key")}
    seeds = {b"till": PRIVATE_KEY, b"adder": secret("private key of adder")}
    key_ids = {version: version << 40 | 0xC0FFEE for version in masters}

    def of_epoch(label, version):
        return hkdf(label, masters[version], struct.pack(">Q", key_ids[version]) + SENDER)

    def reply_key(version):
        return X25519PrivateKey.from_private_bytes(of_epoch(b"swarmmq/reply-key/v1", version))

    def handover(signer):
        following = public(master_pair(masters[5]))
        wrapped = AESGCM(hkdf(b"swarmmq/handover/v1", masters[5], b"")).encrypt(bytes(12), MASTER_KEY, b"")
        signature = master_pair(signer)[0].sign(string(b"swarmmq/handover/v1") + struct.pack(">Q", 5) + following)
        return number(5) + public(master_pair(MASTER_KEY)) + following + wrapped + signature

    def keys(name, version, holder=None, signer=None, handover_signer=MASTER_KEY, branch="", prefix=b"sum",
             stated=SENDER, copies=1):
        key_id, grantee_key = key_ids[version], secret("grantee %s %d" % (name.decode(), version))
        requester = hashlib.sha256(b"swarmmq/requester/v1" + struct.pack(">Q", key_id) + SENDER).digest()[:16]
        scheme = number(1) + listed(requester + reply_key(version).public_key().public_bytes_raw())
        scheme += listed(handover(handover_signer)) if version == 5 else listed()
        lineage = [secret("lineage %d%s" % (each, branch), 8) for each in range(version, 0, -1)]
        author = hashlib.sha256(b"swarmmq/author/v1" + public(key_pair(PRIVATE_KEY)) + b"sum").digest()[:16]
        edition = b"\0" + scheme + number(version) + listed(*lineage) + listed(author)
        if name == SENDER:
            boxed = listed(number(0) + b"\0" + grantee_key)
            boxed += listed(string(b"sum") + below(hkdf(b"swarmmq/routing/v1", MASTER_KEY, b""), b"sum"))
            boxed += listed(number(key_id) + of_epoch(b"swarmmq/reply-key/v1", version))
        else:
            boxed = listed(number(0) + b"\1" + string(b"sum") + grantee_key) + listed()
        pair = key_pair(seeds[holder or name])
        sealed = hpke_seal(pair[1].public_key(), b"swarmmq/key-box/v1", boxed)
        signed = string(b"swarmmq/key-box/v1") + hashlib.sha256(edition).digest() + public(pair) + sealed
        signature = master_pair(signer or masters[version])[0].sign(signed)
        about = b"swarmmq/grant/v1" + struct.pack(">Q", key_id) + b"\1" + SENDER + b" " + prefix
        key = below(of_epoch(b"swarmmq/epoch/v1", version), prefix)
        grant = number(0) + string(prefix) + AESGCM(grantee_key).encrypt(hashlib.sha256(about).digest()[:12], key, about)
        epoch = number(key_id) + string(stated) + b"\1" + listed(grant)
        return edition + listed(number(0)) + string(sealed) + signature + listed(*[epoch] * copies)

    def show(**fields):
        for field, value in fields.items():
            print('%s = "%s"' % (field, value if isinstance(value, str) else value.hex()))

    def metadata(seed, address):
        signature = key_pair(seed)[0].sign(string(b"swarmmq/metadata/v1") + address + b" policy")
        return b"policy" + public(key_pair(seed)) + signature

    print("# Made by `make_vectors.py 2`; see README.md. Bytes are hex.")
    show(admission_key=ADMISSION_KEY, master_public_key=public(master_pair(MASTER_KEY)))
    show(requester_private_key=seeds[b"till"], responder_private_key=seeds[b"adder"])
    show(requester_keys=keys(b"till", 5), responder_keys_before=keys(b"adder", 4), responder_keys=keys(b"adder", 5))

    address, producer, session_secret = b"_reply.till.1.sum", secret("responder", 16), secret("session")
    session = X25519PrivateKey.from_private_bytes(session_secret)
    salt, shared = session.public_key().public_bytes_raw(), session.exchange(reply_key(5).public_key())
    address_key = hkdf(shared, below(of_epoch(b"swarmmq/epoch/v1", 5), b"sum"), b"swarmmq/reply/v1")
    session_key = hkdf(salt, address_key, b"swarmmq/session/v1" + string(address) + producer + struct.pack(">QI", 1, 0))
    head = bytes([2, 1]) + producer + struct.pack(">QIQI", 1, 0, key_ids[5], 0) + salt + string(address)
    header = struct.pack(">I", 16 + 16 + 6) + (1).to_bytes(6, "big") + (1000).to_bytes(6, "big")
    encrypted = AESGCM(session_key).encrypt(struct.pack(">IQ", 0, 1), b"\0hello", head + header)
    print("\n[reply]")
    show(session_secret=session_secret, shared_secret=shared, address_key=address_key, session_key=session_key)
    show(body=b"hello", head=head, row=header + encrypted[-16:] + encrypted[:-16])

    for name, signed, is_valid in [
        ("of an administrator", metadata(PRIVATE_KEY, b"sum"), True),
        ("of the master key", metadata(hkdf(b"swarmmq/master/v1", masters[5], b""), b"sum"), True),
        ("of the replaced master key", metadata(hkdf(b"swarmmq/master/v1", MASTER_KEY, b""), b"sum"), False),
        ("of a reader", metadata(seeds[b"adder"], b"sum"), False),
        ("for another address", metadata(PRIVATE_KEY, b"sum.other"), False),
    ]:
        print("\n[[metadata]]")
        show(name=name, signed=signed)
        print("is_valid = %s" % str(is_valid).lower())

    for name, content in [
        ("the same version again", keys(b"adder", 4)),
        ("another branch", keys(b"adder", 5, branch="b")),
        ("signed by another key", keys(b"adder", 5, signer=secret("another key"))),
        ("signed by the replaced master key", keys(b"adder", 5, signer=MASTER_KEY)),
        ("a handover that the master key has not signed", keys(b"adder", 5, handover_signer=masters[5])),
        ("the box of another principal", keys(b"adder", 5, holder=b"till")),
        ("another sender than the grant states", keys(b"adder", 5, stated=b"eve")),
        ("a grant outside the prefix of its readers", keys(b"adder", 5, prefix=b"bank")),
        ("an epoch twice", keys(b"adder", 5, copies=2)),
    ]:
        print("\n[[refused]]")
        show(name=name, keys=content)


if sys.argv[1:] == ["2"]:
    second_scheme()
    sys.exit()

TRACE = secret("trace", 16 + 8) + b"\1"
HEADERS = [("content-type", b"application/json"), ("größe", b"\xff\0"), ("empty", b"")]
LONG_ADDRESS = b".".join([b"a" * 64, b"b" * 64, b"c" * 64, b"d" * 60])

print("# Made by make_vectors.py; see README.md. Bytes and numbers of 64 bits and more are hex, big-endian.")
print('admission_key = "%s"' % ADMISSION_KEY.hex())
print('master_key = "%s"' % MASTER_KEY.hex())
print('master_public_key = "%s"' % public(master_pair(MASTER_KEY)).hex())
print('private_key = "%s"' % PRIVATE_KEY.hex())
print("shard_counts = %s" % SHARD_COUNTS)
seal("plain")
seal("with a key", key=b"customer-17")
seal("with a trace", trace=TRACE, sequence=2)
seal("with headers", headers=HEADERS, sequence=1 << 40)
seal("empty body", body=b"")
seal("empty key", key=b"")
seal("longest key", key=secret("key", 256), address=b"a")
seal("1 KiB with everything", key=b"customer-17", trace=TRACE, headers=HEADERS, body=secret("body", 1024), key_id=2 << 40)
seal("largest numbers", address=LONG_ADDRESS, lane=2**32 - 1, key_id=2**64 - 1, producer=b"\xff" * 16, epoch=2**64 - 1,
     sequence=2**48 - 1, salt=b"\xff" * 32, published_at_ms=2**48 - 1, key=b"k", trace=b"\xff" * 25)
seal("renewed once", renewal=1, sequence=4194305)
seal("renewed for another key epoch", renewal=2, key_id=2 << 40, key=b"customer-17", trace=TRACE, headers=HEADERS)
seal("renewed as often as can be", address=LONG_ADDRESS, lane=2**32 - 1, key_id=2**64 - 1, producer=b"\xff" * 16,
     epoch=2**64 - 1, sequence=2**48 - 1, salt=b"\xff" * 32, renewal=2**32 - 1)
seal("with a deduplication key", dedup_key=b"order-4711")
seal("with every part", dedup_key=secret("dedup key", 256), key=b"order-4711", trace=TRACE, headers=HEADERS)
seal("compressed", body=b"swarm" * 200, block=lz4_repeat(b"swarm", 200))
seal("compressed with a key", body=b"a" * 5000, block=lz4_repeat(b"a", 5000), key=b"customer-17")
seal("a copy of a copy", key=b"customer-17", headers=HEADERS, origin=secret("origin", 16) + struct.pack(">QIQI", 1, 3, 7, 2))
