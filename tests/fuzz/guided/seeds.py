"""Writes the first inputs of a target: seeds.py TARGET FOLDER. The target's source describes their form."""

import gzip
import itertools
import json
import re
import sys
from pathlib import Path
from struct import pack

KAFKA = Path(__file__).resolve().parents[3] / "src/kafka"
NUMBERS = {"bool": "?", "i8": "b", "i16": "h", "u16": "H", "i32": "i", "i64": "q", "f64": "d"}
FIELD = re.compile(r"^ +([\w#]+): ([\w:<>]+)(?: \[(\d*)\.\.=?(\d*)\])?(.*);", re.MULTILINE)
# The values with which a request gets past its first checks. Other numbers are 1, and other texts are "a".
VALUES = {
    "resource_type": 2, "resource_type_filter": 2, "resource_pattern_type": 3, "operation": 3, "permission_type": 3,
    "principal": b"User:a", "host": b"*", "entity_type": b"client-id", "key": b"producer_byte_rate", "iterations": 4096,
    "salted_password": bytes(32), "session_id": 0, "session_epoch": 0, "share_session_epoch": 0, "replica_id": -1,
    "max_bytes": 1000, "partition_max_bytes": 1000, "acknowledge_types": b"\1", "is_renew_ack": 0,
    "feature": b"transaction.version", "transactional_id_pattern": b"(a|b)*", "server_assignor": b"range",
    "principal_filter": b"User:ANONYMOUS", "host_filter": b"*",
}


def steps(*parts):
    return b"\xf5\xa7".join(parts)


def batch(attributes=0, producer=-1, max_ms=12, count=2):
    """Returns a header without its length and CRC, and the records."""
    header = pack(">qiibIhiqqqhii", 0, 0, -1, 2, 0, attributes, count - 1, 10, max_ms, producer, 0, 0, count)
    records = (bytes([0, 2 * n, 2 * n]) + b"\2k\x0c%06d\2\2h\1" % (n**3) for n in range(count))
    return header, b"".join(bytes([2 * len(record)]) + record for record in records)


def encode(tables, version, is_flexible, values, kind, name=""):
    """Encodes a value of a type in the node's tables of messages. An array has one element, unless `values` lists them."""

    def length(count, form):
        return bytes([count + 1]) if is_flexible else pack(form, count)

    def nested(kind, name):
        return encode(tables, version, is_flexible, values, kind, name)

    outer, _, inner = kind.removesuffix(">").partition("<")
    if outer == "Vec":
        elements = [encode(tables, version, is_flexible, values | own, inner) for own in values.get(name, [{}])]
        return length(len(elements), ">i") + b"".join(elements)
    if inner:
        return (b"\1" if outer == "Box" else b"") + nested(inner, name)
    if kind in NUMBERS:
        return pack(">" + NUMBERS[kind], values.get(name, 1))
    if kind in ("Uuid", "TopicId"):
        return pack(">QQ", 0, 1)
    if kind in ("String", "str", "Bytes", "AcknowledgeTypes"):
        text = values.get(name, b"a")
        return length(len(text), ">h" if kind in ("String", "str") else ">i") + text
    fields = (
        nested(field_kind, field)
        for field, field_kind, first, last, rest in FIELD.findall(tables[kind.split("::")[-1]])
        if int(first or 0) <= version <= int(last or version) and ", tag" not in rest
    )
    return b"".join(fields) + bytes(is_flexible)


def requests():
    source = "".join(path.read_text() for path in sorted((KAFKA / "messages").glob("*.rs")))
    tables = dict(re.findall(r"^    struct (\w+) \{(.*?)\}$", source, re.MULTILINE | re.DOTALL))
    calls = dict(re.findall(r"(\w+): (\w+) => \w+;", source))
    header, records = batch(producer=1)
    records = header[:8] + pack(">i", 49 + len(records)) + header[12:] + records
    kept = {"forgotten_topics_data": []}
    # The frames of one connection, by what is special in each.
    sequels = {
        "Produce": [
            {"records": records},
            {"records": records[:53] + pack(">i", 2) + records[57:]},
            {"records": b"\xffQ\1a\1\0\4"},
            {"name": b"s", "records": b"\xffS\0"},
        ],
        "DescribeConfigs": [{}, {"resource_type": 4, "resource_name": b"1"}],
        "Fetch": [
            kept | {"partitions": [{"partition": index} for index in range(16)]},
            kept | {"session_id": 1, "session_epoch": 1},
            {"session_id": 1, "session_epoch": 2},
        ],
        "DescribeAcls": [{"resource_type_filter": 1, "operation": 1}],
        "ShareFetch": [kept | {"acknowledgement_batches": []}, kept | {"share_session_epoch": 1}],
        "DescribeQuorum": [{"topic_name": b"__cluster_metadata", "partition_index": 0}],
    }
    apis = re.findall(r"(\w+) = (\d+), versions (\d+)\.\.=(\d+), flexible from (\d+);", (KAFKA / "api.rs").read_text())
    for api, *numbers in apis:
        key, first, last, flexible = map(int, numbers)
        for version in range(first, last + 1):
            is_flexible = version >= flexible
            head = pack(">xhhih", key, version, 0, 0) + bytes(is_flexible)
            bodies = (encode(tables, version, is_flexible, VALUES | own, calls[api]) for own in sequels.get(api, [{}]))
            yield b"\x13" + steps(*(head + body for body in bodies))


def batches():
    for codec in range(5):
        small = b"\0" + b"".join(batch(codec, max_ms=-1))
        yield bytes([8 | (codec + 1) % 5]) + steps(small, b"\0", small)
        yield b"\x27" + steps(b"\0" + b"".join(batch(codec, producer=1, count=20)), b"\0\0\x20\0")
    _, plain = batch()
    size = len(plain)
    snappy = bytes([size, (size - 1) << 2]) + plain
    for codec, packed in [
        (1, gzip.compress(plain[:9], mtime=0) + gzip.compress(plain[9:], mtime=0)),
        (2, snappy),
        (2, b"\x82SNAPPY\0" + pack(">iii", 1, 1, len(snappy)) + snappy),
        (3, b"\x04\x22\x4d\x18\x40\x40\xc0" + pack("<IBB", size + 2, 0xF0, size - 15) + plain + bytes(4)),
        (4, b"\x50\x2a\x4d\x18\0\0\0\0\x28\xb5\x2f\xfd\0\0" + pack("<Hx", size << 3 | 1) + plain),
    ]:
        yield b"\x0f\1" + batch(codec)[0] + packed


def logins():
    def token(algorithm):
        claims = b'{"iss":"i","aud":["a"],"sub":"a","nbf":900,"exp":1.1e3}'
        return b'\4n,a=a,\1auth=Bearer $\1\1\n{"alg":"%s","kid":"k"}\n%s' % (algorithm, claims)

    for mechanism, *messages in [
        (b"PLAIN", b"\2a\0a\0secret"),
        (b"SCRAM-SHA-256", b"\2n,,n=a,r=x", b"\3c=biws,$"),
        (b"SCRAM-SHA-512", b"\2y,,n=b=2C=3D,r=x,tokenauth=false", b"\x0bc=eSws,$"),
        (b"OAUTHBEARER", token(b"EdDSA")),
        (b"OAUTHBEARER", b"\2n,,\1auth=Bearer e30.e30.AA\1\1", b"\2\1"),
    ]:
        yield steps(pack(">xhhih", 18, 0, 0, 0), b"\x09" + mechanism, *messages)
        yield steps(b"\1" + mechanism, *messages, b"\7", b"\1" + mechanism, *messages)
    for algorithm, key in [
        (b"RS256", {"kty": "RSA", "n": "_" * 344, "e": "AQAB", "use": "sig"}),
        (b"ES256", {"kty": "EC", "crv": "P-256", "x": "A" * 43, "y": "A" * 43, "alg": "ES256"}),
        (b"ES384", {"kty": "EC", "crv": "P-384", "x": "A" * 64, "y": "A" * 64}),
    ]:
        yield steps(token(algorithm), b"\5" + json.dumps({"keys": [key | {"kid": "k"}]}).encode())


def tls():
    for pick in range(6):
        for parts in [
            (b"\0", b"\2data\x17\0", b"\2\x18\0\0\1\1\x16", b"\6\x10\x20", b"\7reply", b"\2more\x17", b"\2\1\0\x15"),
            (b"\0", b"\6", b"\x0a12345678\x17", b"\6\x30", b"\x0f123456789"),
            (b"\1", b"\5\0\x30\0", b"\4\x14\3\3\0\1\1", b"\2\1\0\x15"),
        ]:
            yield bytes([pick]) + steps(*parts)


def handshake():
    for settings, flags in itertools.product(range(8), [0x83, 0x87, 0xDB]):
        role = 1 if settings % 4 == 3 else 2
        hello = pack("<8sHBBIIHHQQ8x22sH32x", b"HWPEERS", 2, role, flags, 2, 1, 0, 1, 2, 2, b"A" * 22, 0)
        yield bytes([settings, 3]) + hello + bytes(7)


if __name__ == "__main__":
    target, folder = sys.argv[1:]
    seeds = {of.__name__: of for of in (batches, handshake, logins, requests, tls)}[target]
    for number, seed in enumerate(seeds()):
        (Path(folder) / f"seed-{number}").write_bytes(seed)
