"""The data of an earlier MQTT broker opens whole: mqtt.py BROKER upgrade --from OLD_BROKER"""

import contextlib

from mqtt_broker import mqtt_wire as wire
from mqtt_broker.mqtt_wire import Brokers, Wire, retained, same

PUBLISHERS, KEPT = 12, {f"kept/{number}": b"%d" % number * 500 for number in range(1, 60)}


def store(fleet):
    """Returns the clients that stay connected, and the messages in flight to `busy`."""
    port, publisher = fleet.port(0), fleet.connect("publisher")
    for number, (topic, payload) in enumerate({"kept/0": b"deleted", **KEPT}.items()):
        publisher.publish(topic, payload, number % 2, retain=True)
    publisher.publish("kept/0", b"", retain=True)

    away = Wire(port, "away", clean=False)
    for topic_filter, qos in (("exact", 0), ("rooms/+/heat", 1), ("once", 1), ("wills/#", 1), ("dropped", 1)):
        away.subscribe(topic_filter, qos)
    publisher.publish("rooms/hall/heat", b"consumed")
    away.message()
    # This also saves its position.
    away.unsubscribe("dropped")
    away.leave()
    send_backlog(port, 0)

    busy = Wire(port, "busy", clean=False)
    busy.subscribe("flight", 2)
    busy.subscribe("kept/1")
    in_flight = [busy.message(acknowledge=False)]
    for payload, qos in ((b"unacknowledged", 1), (b"received", 2), (b"not received", 2)):
        publisher.publish("flight", payload, qos)
        if qos == 2:
            publisher.release()
        in_flight.append(busy.message(acknowledge=False))
    busy.send(wire.PUBREC, in_flight[2].id)
    busy.expect(wire.PUBREL)

    giver = Wire(port, "giver", clean=False)
    giver.publish("once", b"unreleased", 2)
    Wire(port, "polite", will=("wills/polite", "discarded")).leave()
    return [busy, giver, Wire(port, "doomed", will=("wills/doomed", "will"), retain_will=True)], in_flight


def send_backlog(port, part):
    for number in range(PUBLISHERS):
        with contextlib.closing(Wire(port, f"sensor-{number}")) as sensor:
            for topic in (f"rooms/{number}/heat", f"rooms/{number}/light", "dropped"):
                sensor.publish(topic, b"part %d" % part)


def check_retained(fleet):
    reader = fleet.connect()
    reader.subscribe("kept/#")
    found = {(each := reader.message()).topic: (each.payload, each.qos, each.is_retained) for _ in KEPT}
    same(found, {topic: (payload, number % 2, True) for number, (topic, payload) in enumerate(KEPT.items(), 1)}, "retained messages")


def check(fleet, in_flight):
    check_retained(fleet)
    port, names = fleet.port(0), ("away", "busy", "giver", "doomed")
    away, busy, giver, doomed = clients = [fleet.connect(name, clean=False) for name in names]
    same([client.was_present for client in clients], [1, 1, 1, 0], f"the sessions of {names}")
    doomed.leave()

    repeats = [got[1] if (got := busy.next())[0] == wire.PUBREL else busy.decode(got, True) for _ in in_flight]
    expected = [each.id if each.payload == b"received" else each._replace(is_repeated=True) for each in in_flight]
    same(repeats, expected, "the packets in flight")
    busy.send(wire.PUBREC, in_flight[3].id)
    same(busy.expect(wire.PUBREL), in_flight[3].id, "the release")
    for each in in_flight[2:]:
        busy.send(wire.PUBCOMP, each.id)

    giver.publish("once", b"unreleased", 2, is_repeated=True)
    giver.release()
    giver.publish("once", b"the id is free", 2)
    giver.release()
    giver.publish("flight", b"new")
    giver.publish("exact", b"new")
    same(busy.message().payload, b"new", "what follows the packets in flight")
    send_backlog(port, 2)

    expected = {f"rooms/{number}/heat": [(b"part %d" % part, 1) for part in range(3)] for number in range(PUBLISHERS)}
    expected |= {"once": [(b"unreleased", 1), (b"the id is free", 1)], "exact": [(b"new", 0)], "wills/doomed": [(b"will", 1)]}
    backlog = {}
    for each in [away.message() for _ in range(sum(map(len, expected.values())))] + away.ping():
        backlog.setdefault(each.topic, []).append((each.payload, each.qos))
    for topic in backlog | expected:
        same(backlog.get(topic), expected.get(topic), f"the backlog of {topic}")
    same(retained(port, "wills/#", 1), {"wills/doomed": b"will"}, "the retained will")


def snapshot(fleet):
    """The log is trimmed behind it, so the next start has to load it."""
    fleet.command("service", "snapshot", "mqtt-sessions")
    fleet.until("the service's log to be trimmed", lambda: all(fleet.offset("mqtt-sessions", index, "start") for index in range(6)))


def upgrade(shared, options):
    for way in ("stopped", "killed", "snapshot"):
        with contextlib.closing(Brokers(options.old, shared.home / way, 1, {})) as fleet:
            try:
                fleet.settle()
                connected, in_flight = store(fleet)
                if way == "snapshot":
                    snapshot(fleet)
                send_backlog(fleet.port(0), 1)
                (fleet.kill if way == "killed" else fleet.stop)(1)
                connected.clear()
                fleet.binary = fleet.nodes[1].command[0] = options.binary
                fleet.start(1)
                check(fleet, in_flight)

                # The new broker also opens what it has made of the old data.
                snapshot(fleet)
                fleet.kill(1)
                fleet.start(1)
                check_retained(fleet)
                assert fleet.connect("away", clean=False).was_present, "a session is gone after the next restart"
            except (AssertionError, OSError) as why:
                raise AssertionError("\n  ".join([f"{way}: {why}", *fleet.last_lines(1, 10)])) from why
