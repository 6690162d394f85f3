"""The numbered statements of MQTT 3.1.1 on what a server must refuse, and on what it must accept.

Each row begins with its statement, or with the section that defines the field. A violation closes the connection (4.8.0-1).
"""

import contextlib

from mqtt_broker import mqtt_wire as wire
from mqtt_broker.mqtt_wire import Wire, packet, same, text
from mqtt_broker.mqtt_wire import connect_packet as connect
from mqtt_broker.mqtt_wire import publish_packet as publish
from mqtt_broker.mqtt_wire import subscribe_packet as subscribe

PING, PONG = packet(wire.PINGREQ), packet(wire.PINGRESP)
WELCOME, UNSUBACK = packet(wire.CONNACK, b"\0\0"), packet(wire.UNSUBACK, b"id")
PUBACK, PUBREC, PUBREL, PUBCOMP = (packet(kind, b"id") for kind in (wire.PUBACK, wire.PUBREC, wire.PUBREL, wire.PUBCOMP))
CLEAN, WILL, WILL_QOS_1, WILL_QOS_2, WILL_RETAIN, PASSWORD, USER = (1 << bit for bit in range(1, 8))


def unsubscribe(*filters):
    return packet(wire.UNSUBSCRIBE, b"id" + b"".join(map(text, filters)))


def suback(*codes):
    return packet(wire.SUBACK, b"id" + bytes(codes))


def with_flags(flags, valid):
    return bytes([valid[0] & 0xF0 | flags]) + valid[1:]


def padded(valid, width):
    """Writes a remaining length below 128 with `width` bytes."""
    return bytes([valid[0], valid[1] | 0x80]) + b"\x80" * (width - 2) + b"\0" + valid[2:]


def longer(valid, tail=b"\0"):
    return packet(valid[0], valid[2:] + tail)


def shorter(valid):
    return packet(valid[0], valid[2:-1])


BAD_TEXTS = {
    "1.5.3-1 invalid UTF-8": b"a\xff",
    "1.5.3-1 an overlong encoding": b"a\xc0\x80",
    "1.5.3-1 a surrogate": b"a\xed\xa0\x80",
    "1.5.3-2 U+0000": b"a\0b",
}
BAD_NAMES = BAD_TEXTS | {"4.7.1-1 +": "a/+", "4.7.1-1 #": "a/#", "4.7.3-1 nothing": ""}
BAD_FILTERS = BAD_TEXTS | {"4.7.3-1 nothing": ""}
BAD_FILTERS |= {f"4.7.1-2 {each}": each for each in ("a/#/b", "a#", "#a")} | {f"4.7.1-3 {each}": each for each in ("a+", "+a", "a/++")}
ACKS = {"PUBACK": PUBACK, "PUBREC": PUBREC, "PUBREL": PUBREL, "PUBCOMP": PUBCOMP}
BARE = {"PINGREQ": PING, "DISCONNECT": packet(wire.DISCONNECT)}

# As the first packet, these get no CONNACK (3.1.4-1).
FORBIDDEN_FIRST = {
    "3.1.0-1 PUBLISH before CONNECT": publish("t"),
    "3.1.0-1 PINGREQ before CONNECT": PING,
    "2.2.2-2 CONNECT with flags": with_flags(1, connect(CLEAN, "c")),
    "3.1.2-3 the reserved flag": connect(CLEAN | 1, "c"),
    "3.1.2-9 a will without its topic": connect(CLEAN | WILL, "c"),
    "3.1.2-9 a will without its message": connect(CLEAN | WILL, "c", "w"),
    "3.1.2-11 a will without its flag": connect(CLEAN, "c", "w", "m"),
    "3.1.2-13 a will's QoS without a will": connect(CLEAN | WILL_QOS_1, "c"),
    "3.1.2-14 a will with QoS 3": connect(CLEAN | WILL | WILL_QOS_1 | WILL_QOS_2, "c", "w", "m"),
    "3.1.2-15 a will's retain flag without a will": connect(CLEAN | WILL_RETAIN, "c"),
    "3.1.2-18 a user name without its flag": connect(CLEAN, "c", "u"),
    "3.1.2-19 the flag without a user name": connect(CLEAN | USER, "c"),
    "3.1.2-20 a password without its flag": connect(CLEAN | USER, "c", "u", "p"),
    "3.1.2-21 the flag without a password": connect(CLEAN | USER | PASSWORD, "c", "u"),
    "3.1.2-22 a password without a user name": connect(CLEAN | PASSWORD, "c", "p"),
    "3.1.3-3 no client id": connect(CLEAN),
    "3.1.4-1 a client id that runs past the packet": shorter(connect(CLEAN, "cc")),
    "3.1.4-1 a byte after the last field": longer(connect(CLEAN, "c")),
    "3.1.4-1 an empty CONNECT": packet(wire.CONNECT),
    **{f"{what} in a client id": connect(CLEAN, bad) for what, bad in BAD_TEXTS.items()},
    **{f"{what} in a user name": connect(CLEAN | USER, "c", bad) for what, bad in BAD_TEXTS.items()},
    **{f"{what} in a will's topic": connect(CLEAN | WILL, "c", bad, "m") for what, bad in BAD_NAMES.items()},
}

# After CONNECT, these get no answer, and the will is published (3.1.2-8).
FORBIDDEN_LATER = {
    "2.2.1 the packet type 0": packet(0x00),
    "2.2.1 the packet type 15": packet(0xF0),
    "2.2.1 a client's CONNACK": WELCOME,
    "2.2.1 a client's SUBACK": suback(0),
    "2.2.1 a client's UNSUBACK": UNSUBACK,
    "2.2.1 a client's PINGRESP": PONG,
    "2.2.3 a length of five bytes": padded(PING, 5),
    **{f"2.2.2-2 {name} with flags": with_flags(1, valid) for name, valid in (ACKS | BARE).items()},
    **{f"2.2.3 {name} with a byte too many": longer(valid) for name, valid in (ACKS | BARE).items()},
    **{f"2.3.1 {name} with half an id": shorter(valid) for name, valid in ACKS.items()},
    "2.3.1-1 the id 0 with QoS 1": publish("t", qos=1, packet_id=b"\0\0"),
    "2.3.1-1 the id 0 with QoS 2": publish("t", qos=2, packet_id=b"\0\0"),
    "2.3.1-1 no id with QoS 1": publish("t", qos=1, packet_id=b""),
    "2.3.1-1 the id 0 in SUBSCRIBE": subscribe("f").replace(b"id", b"\0\0"),
    "2.3.1-1 the id 0 in UNSUBSCRIBE": unsubscribe("f").replace(b"id", b"\0\0"),
    "3.1.0-2 a second CONNECT": connect(CLEAN, "c"),
    "3.3.1-2 DUP with QoS 0": publish("t", is_repeated=True),
    "3.3.1-4 QoS 3": publish("t", qos=3),
    "3.3.2-1 PUBLISH without a topic": packet(wire.PUBLISH),
    "3.3.2-1 a topic that runs past the packet": shorter(publish("tt")),
    **{f"{what} in a topic": publish(bad) for what, bad in BAD_NAMES.items()},
    "3.6.1-1 PUBREL without its flag": with_flags(0, PUBREL),
    **{f"3.8.1-1 SUBSCRIBE with the flags {flags}": with_flags(flags, subscribe("f")) for flags in (0, 10)},
    "3.8.3-3 SUBSCRIBE without a filter": subscribe(),
    "3.8.3-3 a filter without its QoS": shorter(subscribe("f")),
    "3.8.3-3 a byte after the last filter": longer(subscribe("f")),
    "3.8.3-4 a filter with QoS 3": subscribe("f", qos=3),
    **{f"3.8.3-4 the reserved bit {bit} of a filter": subscribe("f", qos=1 << bit) for bit in (2, 7)},
    **{f"{what} in SUBSCRIBE": subscribe("f", bad) for what, bad in BAD_FILTERS.items()},
    **{f"3.10.1-1 UNSUBSCRIBE with the flags {flags}": with_flags(flags, unsubscribe("f")) for flags in (0, 10)},
    "3.10.3-1 a byte after the last filter": longer(unsubscribe("f")),
    "3.10.3-2 UNSUBSCRIBE without a filter": unsubscribe(),
    **{f"{what} in UNSUBSCRIBE": unsubscribe(bad) for what, bad in BAD_FILTERS.items()},
}


def routed(topic_filter, hits, misses=()):
    """The steps which show that a filter matches `hits` and not `misses`."""
    messages = [publish(topic, b"x") for topic in hits]
    return [(subscribe(topic_filter), suback(0)), (b"".join([*map(publish, misses), *messages]), *messages)]


def connected(*steps):
    return [(connect(CLEAN, ""), WELCOME), *steps]


# A row is a list of steps: what the client sends, and the packets that it then gets, in any order.
ACCEPTED = {
    **{f"2.2.3 CONNECT with a length of {width} bytes": [(padded(connect(CLEAN, "c"), width) + PING, WELCOME, PONG)] for width in (2, 4)},
    **{
        f"2.2.3 lengths of {width} bytes": connected(
            (padded(subscribe("padded"), width) + padded(PING, width), suback(0), PONG),
            (padded(publish("padded", b"whole", 1), width) + PING, PUBACK, PONG, publish("padded", b"whole")),
        )
        for width in (2, 3, 4)
    },
    "2.2.3 lengths around each further byte": connected(
        (subscribe("s"), suback(0)), *[(publish("s", bytes(size - 3)),) * 2 for size in (127, 128, 16_383, 16_384)]
    ),
    "1.5.3-3 U+FEFF is kept": connected(*routed("\ufeffbom", ["\ufeffbom"], ["bom"])),
    "3.1.3-5 a client id of 23 characters": [(connect(CLEAN, "0123456789abcdefgHIJKLZ"), WELCOME)],
    "3.1.3 a will that is no text": [(connect(CLEAN | WILL | WILL_QOS_2, "c", "w", b"\0\xff"), WELCOME)],
    "3.1.4 packets that do not wait for CONNACK": [
        (connect(CLEAN, "c") + subscribe("early") + publish("early"), WELCOME, suback(0), publish("early"))
    ],
    "3.3.1-3 DUP is not passed on": connected(
        (subscribe("dup"), suback(0)), (publish("dup", qos=1, is_repeated=True), PUBACK, publish("dup"))
    ),
    "3.3.1-7, -8, -12 and 3.8.4-3 the last retained message comes with each SUBSCRIBE": connected(
        *routed("last", ["last"]),
        (publish("last", b"1", 1, retain=True), PUBACK, publish("last", b"1")),
        (publish("last", b"2", retain=True) + publish("last", b"3", 1), PUBACK, publish("last", b"2"), publish("last", b"3")),
        *[(subscribe("last"), suback(0), publish("last", b"2", retain=True))] * 2,
    ),
    "3.3.1-9, -10 and -11 an empty retained message is delivered, and deletes": connected(
        *routed("erased", ["erased"]),
        *[(publish("erased", payload, 1, retain=True), PUBACK, publish("erased", payload)) for payload in (b"x", b"")],
        *routed("erased", ["erased"]),
    ),
    "3.8.4-3 a filter replaces its equal": connected((subscribe("twice", qos=1), suback(1)), *routed("twice", ["twice"])),
    "3.8.4-4 and 3.9.3-1 several filters": connected((packet(wire.SUBSCRIBE, b"id\0\1a\2\0\1b\0\0\1c\1"), suback(2, 0, 1))),
    "3.8.4-6 the lower QoS counts": connected((subscribe("low", qos=2), suback(2)), (publish("low"), publish("low"))),
    "3.10.4-1, -2 and -6 UNSUBSCRIBE compares filters as text": connected(
        (subscribe("u/a", "u/b", "u/c"), suback(0, 0, 0)),
        (unsubscribe("u/+", "u/a", "u/b"), UNSUBACK),
        (publish("u/a") + publish("u/b") + publish("u/c"), publish("u/c")),
    ),
    "3.10.4-5 UNSUBSCRIBE of an unknown filter": connected((unsubscribe("unknown"), UNSUBACK)),
    "4.3.2-2 an id is free after PUBACK": connected((subscribe("q1"), suback(0)), *[(publish("q1", qos=1), PUBACK, publish("q1"))] * 2),
    "4.3.3-2 PUBREL of an unknown id": connected((PUBREL, PUBCOMP)),
    "4.3.3-2 an id is free after PUBCOMP": connected(
        (subscribe("q2"), suback(0)), *[(publish("q2", qos=2) + PUBREL, PUBREC, PUBCOMP, publish("q2"))] * 2
    ),
    "4.7.1-2 # matches its parent": connected(*routed("p/#", ["p", "p/", "p/a/b"], ["pp", "/p"])),
    "4.7.1-3 + matches one level, also an empty one": connected(*routed("+/e/+", ["/e/", "a/e/b"], ["a/e", "a/e/b/c"])),
    "4.7.2-1 a wildcard does not match $": connected(*routed("+/dollar", ["a/dollar"], ["$a/dollar"])),
    "4.7.3-4 names are not normalized": connected(*routed("\u00e9 /", ["\u00e9 /"], ["e\u0301 /", "\u00c9 /", "\u00e9/", "\u00e9 "])),
}


def check_rows(tables):
    """`tables` pairs a check with its rows. Reports all rows that fail."""
    failed = []
    for check, rows in tables:
        for name, row in rows.items():
            try:
                check(row)
            except (AssertionError, OSError) as why:
                failed.append(f"\n  {name}: {why}")
    count = sum(len(rows) for _, rows in tables)
    assert not failed, f"{len(failed)} of {count} rows:{''.join(failed)}"
    return f"{count} rows"


def forbidden(fleet, _):
    """A ping follows each packet, so that a broker that goes on shows it at once."""

    def first(bad):
        with contextlib.closing(Wire(fleet.port(0), first=bad + PING)) as client:
            same(client.next(), None, "the answer")

    def later(bad):
        with contextlib.closing(Wire(fleet.port(0))) as watcher, contextlib.closing(Wire(fleet.port(0), will=("t", bad))) as client:
            watcher.subscribe("t", 0)
            client.socket.sendall(bad + PING)
            same(client.next(), None, "the answer")
            same(watcher.payloads_before(bad), [], "messages before the will")

    return check_rows([(first, FORBIDDEN_FIRST), (later, FORBIDDEN_LATER)])


def accepted(fleet, _):
    def converse(steps):
        with contextlib.closing(Wire(fleet.port(0), first=steps[0][0])) as client:
            for number, (sent, *expected) in enumerate([*steps, (PING, PONG)]):
                client.socket.sendall(sent if number else b"")
                got = [packet(*each) if (each := client.next()) else b"" for _ in expected]
                same(sorted(got), sorted(expected), f"step {number + 1}")

    return check_rows([(converse, ACCEPTED)])


def versions(fleet, _):
    """A refusal is a CONNACK and then the end (3.2.2-5). What follows the refused CONNECT has no effect (3.1.4-5)."""
    refused, served = [(wire.CONNACK, b"\0\1")], [(wire.CONNACK, b"\0\0")]
    rows = {f"3.1.2-2 the level {level}": (connect(CLEAN, "c", level=level), [refused]) for level in (0, 3, 6)}
    rows["3.1.2-2 a bridge's level 0x84"] = (connect(CLEAN, "c", level=0x84), [served])
    rows["MQTT 3.1, which older devices speak"] = (connect(CLEAN, "c", protocol="MQIsdp", level=3), [served])
    rows["3.1.2-1 another protocol"] = (connect(CLEAN, "c", protocol="MQXX"), [refused, []])
    rows["3.1.3-8 a stored session without a client id"] = (connect(0, ""), [[(wire.CONNACK, b"\0\2")]])
    if not isinstance(fleet, wire.Mosquitto):
        rows["3.1.2-2 level 4 under the name of MQTT 3.1"] = (connect(CLEAN, "c", protocol="MQIsdp"), [refused])
        # Its properties, here a Receive Maximum, come before the client id.
        rows["3.1.2-2 MQTT 5"] = (connect(CLEAN, level=5, tail=b"\3\x21\0\x14" + text("c")), [refused])
    watcher = Wire(fleet.port(0))
    watcher.subscribe("refused", 0)

    def offer(row):
        first, answers = row
        with contextlib.closing(Wire(fleet.port(0), first=first + (b"" if served in answers else publish("refused", b"x")))) as client:
            got = [each for each in [client.next()] if each]
            assert got in answers, f"the answer is {got}"
            same(*((client.ping(), []) if got == served else (client.next(), None)), "what follows")

    said = check_rows([(offer, rows)])
    watcher.publish("refused", b"end", 0)
    same(watcher.payloads_before(b"end"), [], "messages of refused clients")
    return said
