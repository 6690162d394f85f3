"""What the users of an MQTT broker count on: devices that sleep, return and are replaced, and a hub.

Where a message must not come, a later one on the same way shows that the wait is over.
"""

import concurrent.futures
import contextlib
import itertools
import pathlib
import re
import socket
import time

from mqtt_broker import mqtt_wire as wire
from mqtt_broker.mqtt_wire import (
    Brokers,
    Wire,
    connect_packet,
    publish_packet,
    retained,
    same,
)

# Longer than the engine waits for a process that it no longer hears from.
WILLS_DUE_S = 12


def numbered(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


def takeover(fleet, _):
    """A client that returns gets what it has not acknowledged, and nothing else, however its last connection ends."""
    publisher = Wire(fleet.port(0))
    for qos in (0, 1):
        name = f"takeover/{qos}"
        old = Wire(fleet.port(0), name, clean=False)
        old.subscribe(name, qos)
        for turn, ending in enumerate(("stays open", "closes", "disconnects"), 1):
            for payload in numbered(10):
                publisher.publish(name, payload)
            same([old.message().payload for _ in range(10)], numbered(10), "the first delivery")
            unacknowledged = []
            if qos:
                publisher.publish(name, b"in flight")
                unacknowledged.append(old.message(acknowledge=False)._replace(is_repeated=True))
            same(old.ping(), [], "further messages")
            if ending == "disconnects":
                old.send(wire.DISCONNECT)
            if ending != "stays open":
                old.close()
            new = Wire(fleet.port(turn), name, clean=False)
            assert new.was_present
            publisher.publish(name, b"end")
            again = []
            while (message := new.message()).payload != b"end":
                again.append(message)
            same([each.payload for each in again], [each.payload for each in unacknowledged], f"QoS {qos}, the old connection {ending}")
            same(again, unacknowledged, "the repeated packet")
            assert ending != "stays open" or old.next() is None
            old = new
        old.leave()


def hasty_return(fleet, _):
    """What a client sends before its DISCONNECT counts, also if it connects again at once."""
    rounds, each_round, watcher = 20, 5, Wire(fleet.port(0))
    watcher.watch("hasty/#")
    sent = {f"hasty/value/{number}": b"%d" % number for number in range(rounds * each_round)}
    packets = [publish_packet(topic, payload, retain=True) for topic, payload in sent.items()]
    for turn in range(rounds):
        client = Wire(fleet.port(turn), "hasty", will=("hasty/will", "will"))
        client.socket.sendall(b"".join(packets[turn * each_round :][:each_round]) + wire.packet(wire.DISCONNECT))
        client.close()
    last = Wire(fleet.port(rounds), "hasty", will=("hasty/will", "last will"))
    last.publish("hasty/last", b"last message")
    last.close()
    got = []
    while not {b"last will", b"last message"} <= set(got):
        got.append(watcher.message().payload)
    values = [payload for payload in got if payload.isdigit()]
    same((got.count(b"will"), len(values)), (0, len(sent)), "wills and messages")
    same(values, list(sent.values()), "the order")
    same(retained(fleet.port(1), "hasty/value/+", len(sent)), sent, "retained messages")


def repeated_retained(fleet, _):
    """A repeated PUBLISH with QoS 2 has no effect. The standard lets the first take effect at once, or with its PUBREL."""
    watcher, other, client = Wire(fleet.port(0)), Wire(fleet.port(1)), Wire(fleet.port(0), "repeater", clean=False)
    watcher.watch("repeated")
    client.publish("repeated", b"older", 2, retain=True)
    other.publish("repeated", b"newer", retain=True)
    for turn in (1, 2):
        client.publish("repeated", b"older", 2, retain=True, is_repeated=True)
        same(retained(fleet.port(turn), "repeated", 1), {"repeated": b"newer"}, "after the repeat")
        client = Wire(fleet.port(turn), "repeater", clean=False)
    client.release()
    client.publish("repeated", b"end")
    other.publish("repeated", b"end")
    same(sorted(watcher.payloads_before(b"end") + watcher.payloads_before(b"end")), [b"newer", b"older"], "deliveries")


def retained_after_suback(fleet, _):
    """What is published after a SUBACK comes once, and without the retain flag (3.3.1-9)."""
    for turn in range(20):
        with contextlib.closing(Wire(fleet.port(turn))) as client:
            client.subscribe(f"fresh/{turn}/#", 0)
            client.socket.sendall(publish_packet(f"fresh/{turn}/a", b"new", retain=True) + publish_packet(f"fresh/{turn}/a", b"end"))
            got = [(each.payload, each.is_retained) for each in (client.message(), client.message())]
            same(got, [(b"new", False), (b"end", False)], f"round {turn}")


def fall_asleep(port, name):
    device = Wire(port, name, clean=False)
    device.subscribe(f"{name}/#")
    device.leave()


def set_by_script(fleet, topic, payloads):
    """Each value comes from another client, once the one before it is acknowledged."""
    for turn, payload in enumerate(payloads):
        client = Wire(fleet.port(turn), f"script-{payload.decode()}")
        client.publish(topic, payload)
        client.leave()


def backlog(fleet, _):
    """A backlog comes in the order of its acknowledgements."""
    fall_asleep(fleet.port(0), "sleeper")
    set_by_script(fleet, "sleeper/set", numbered(12))
    device = Wire(fleet.port(1), "sleeper", clean=False)
    same([device.message().payload for _ in range(12)], numbered(12), "one script after the other")
    device.leave()

    # These follow each other closely, and are more than one read of the log returns. The device leaves in the middle.
    clients, values = [Wire(fleet.port(turn), f"panel-{turn}") for turn in range(12)], numbered(90)
    for turn, value in enumerate(values):
        clients[turn % 12 if turn < 60 else 0].publish(f"sleeper/{turn % 5}", value.ljust(24_000))
    for turn, part in enumerate((values[:30], values[30:])):
        device = Wire(fleet.port(turn), "sleeper", clean=False)
        same([device.message().payload.strip() for _ in part], part, f"connected clients, part {turn + 1}")
        device.ping(acknowledge=False)
        device.leave()


def restart(fleet, end):
    end(1)
    fleet.start(1)
    fleet.connect().leave()


def backlog_restart(fleet, _):
    """The order holds across a stop and a kill."""
    fall_asleep(fleet.port(0), "dormant")
    for turn, end in enumerate((fleet.stop, fleet.kill, fleet.stop)):
        set_by_script(fleet, "dormant/set", numbered(12, 12 * turn))
        restart(fleet, end)
    device = fleet.connect("dormant", clean=False)
    same([device.message().payload for _ in range(36)], numbered(36), "the backlog")


def clean_stop(fleet, _):
    """What was delivered before a stop does not come again."""
    publisher, lamp = Wire(fleet.port(0)), Wire(fleet.port(0), "toggled", clean=False)
    lamp.subscribe("toggle")
    for qos, payload in enumerate(numbered(10)):
        publisher.publish("toggle", payload, qos % 2)
    same([lamp.message().payload for _ in range(10)] + lamp.ping(), numbered(10), "the first delivery")
    restart(fleet, fleet.stop)
    lamp = fleet.connect("toggled", clean=False)
    fleet.connect().publish("toggle", b"end")
    same(lamp.payloads_before(b"end"), [], "repeats")


def will_after_return(fleet, _):
    """What an earlier connection of the same client has retained does not outdate a will."""
    for is_first in (True, False):
        device = Wire(fleet.port(0), "silent", will=("silent/state", "offline"), retain_will=True)
        if is_first:
            device.publish("silent/state", b"online", retain=True)
            device.leave()
    restart(fleet, fleet.kill)
    fleet.until("the will", lambda: retained(fleet.port(0), "silent/state", 1) == {"silent/state": b"offline"})


def stay_online(fleet, end, house):
    def appear(kind, number, life):
        topic = f"{house}/{kind}/{number}"
        device = fleet.connect(f"{topic}/{life}", will=(topic, "offline"), retain_will=True, at=fleet.running()[0])
        device.publish(topic, b"online", retain=True)
        return device

    def watch(is_done):
        shown.update((each.topic, each.payload) for each in dashboard.ping())
        return is_done()

    fall_asleep(fleet.port(0), house)
    devices = [appear(kind, number, "before") for kind in ("back", "gone") for number in range(40)]
    # In a cluster they go to another node, and theirs comes back later.
    end(1)
    if not fleet.running():
        fleet.start(1)
    with concurrent.futures.ThreadPoolExecutor(40) as pool:
        devices += pool.map(lambda number: appear("back", number, "after"), range(40))
    fleet.start(*fleet.down)
    dashboard, shown, due = fleet.connect(house, clean=False), {}, time.monotonic() + WILLS_DUE_S
    # A broker may drop the wills of its last life, so only time can show that none is to come.
    are_gone = lambda: all(shown.get(f"{house}/gone/{number}") == b"offline" for number in range(40))
    fleet.until("the wills", lambda: watch(are_gone) or time.monotonic() > due)
    for number, device in enumerate(devices[-40:]):
        device.publish(f"{house}/end/{number}", b"end")
    fleet.until("the last messages", lambda: watch(lambda: list(shown.values()).count(b"end") == 40))
    kept = retained(fleet.port(0), f"{house}/back/+", 40)
    offline = [sum(values[topic] != b"online" for topic in kept) for values in (kept, shown)]
    same(offline, [0, 0], "of 40 devices, those that are offline for a new subscriber, and for a stored session")


def online_after_stop(fleet, _):
    """The will from before a restart does not overwrite what its device retains after it under a new client id."""
    stay_online(fleet, fleet.stop, "stopped")


def online_after_kill(fleet, _):
    stay_online(fleet, fleet.kill, "killed")


def send_at_once(client, topics, payload, retain=False):
    ids = [number.to_bytes(2, "big") for number in range(1, len(topics) + 1)]
    client.socket.sendall(b"".join(publish_packet(topic, payload, 1, retain, each) for topic, each in zip(topics, ids)))
    same([client.expect(wire.PUBACK) for _ in ids], ids, "acknowledgements")


def many_filters(fleet, _):
    topics = [f"hub/device-{number}/state" for number in range(1100)]
    filters = [topic if number % 2 else topic.replace("state", "+") for number, topic in enumerate(topics)]
    hub = Wire(fleet.port(0), "hub", clean=False)
    hub.socket.sendall(wire.subscribe_packet(*filters[:1050], qos=1))
    granted = [*hub.expect(wire.SUBACK)[2:], *map(hub.subscribe, filters[1050:])]
    same(granted.count(1), len(filters), "granted filters")
    hub.leave()
    send_at_once(Wire(fleet.port(0)), ["hub/stranger/state", *topics], b"on")
    hub = Wire(fleet.port(0), "hub", clean=False)
    same([hub.message().topic for _ in topics], topics, "the stored session's messages")


def large_message(fleet, _):
    payload, long_topic = bytes(range(250)) * 1600, "large/" + "x" * 2000
    publisher, live = Wire(fleet.port(0)), Wire(fleet.port(0))
    live.watch("large/#", 1)
    fall_asleep(fleet.port(0), "large")
    sent = [("large/devices", payload), (long_topic, b"a long name")]
    for message in sent:
        publisher.publish(*message, retain=True)
    for subscriber in (live, Wire(fleet.port(0), "large", clean=False)):
        same([subscriber.message()[:2] for _ in sent], sent, "deliveries")
    same(retained(fleet.port(0), "large/#", 2), dict(sent), "retained messages")
    same(retained(fleet.port(0), long_topic, 1), dict(sent[1:]), "a long filter")


def shared(fleet, _):
    """A shared subscription is refused, and the others of its packet are not."""
    client = Wire(fleet.port(0))
    client.socket.sendall(wire.subscribe_packet("$share/workers/jobs/+", "jobs/+", qos=1))
    same(client.expect(wire.SUBACK), b"id\x80\1", "the SUBACK")


def retained_cost(fleet, _):
    """Retained messages share their flushes, as plain ones do."""
    count, payload, costs = 5000, bytes(100), []
    written = lambda: [fleet.metric(1, f"journal_{name}_total") for name in ("written_bytes", "syncs")]
    publisher, watcher = Wire(fleet.port(0)), Wire(fleet.port(0))
    watcher.subscribe("cost/end")
    topics = [f"cost/sensor/{number}" for number in range(count)]
    for retain in (False, True):
        before = written()
        send_at_once(publisher, topics, payload, retain)
        publisher.publish("cost/end", b"")
        watcher.message()
        costs.append([now - then for now, then in zip(written(), before)])
        same(len(retained(fleet.port(0), "cost/sensor/+", count * retain)), count * retain, "retained messages")
    said = "plain and retained: " + " and ".join(f"{size / 1e6:.1f} MB in {syncs:.0f} flushes" for size, syncs in costs)
    # The disk's pace decides how many there are.
    assert costs[1][1] < count / 2, said
    return said


def flushes(fleet, options):
    """One message at a time costs one flush by default, and none from memory."""
    count, said, wrong = 100, [], False
    # No flush comes because time has passed.
    settings = {"storage.flush_interval_ms": 60_000}
    for durability, least, most in (("", 1, 1.2), ("replicated", 0, 0.2)):
        variables = [f"MQTT_DURABILITY={durability}"] if durability else []
        with contextlib.closing(Brokers(options.binary, fleet.home / f"flushes-{durability}", 1, settings, variables=variables)) as own:
            own.settle()
            publisher, subscriber = own.connect("giver", clean=False), own.connect("taker", clean=False)
            subscriber.subscribe("single")
            before = own.metric(1, "journal_syncs_total")
            for payload in numbered(count):
                publisher.publish("single", payload)
                same(subscriber.message().payload, payload, "the delivery")
            each = (own.metric(1, "journal_syncs_total") - before) / count
            said.append(f"{each:.2f} flushes for a message with {durability or 'the default'}")
            wrong |= not least <= each <= most
    assert not wrong, ", ".join(said)
    with contextlib.closing(Brokers(options.binary, fleet.home / "misspelt", 1, {}, variables=["MQTT_DURABILITY=fsnyc"])) as own:
        assert own.nodes[1].process.wait(own.patience_s) and "MQTT_DURABILITY" in "".join(own.last_lines(1, 10))
    return ", ".join(said)


def refusals(fleet, _):
    """The log says at `info` who was refused and why, but not 500 times."""

    def lines():
        return (fleet.home / "node-1.log").read_text(errors="replace").splitlines()

    def refuse(first):
        with contextlib.closing(Wire(fleet.port(0), first=first)) as client:
            peer = "{}:{}".format(*client.socket.getsockname())
            while client.next():
                pass
            return peer

    # The refusals of other cases must not count against the rate.
    restart(fleet, fleet.stop)
    earlier, unknown_version = len(lines()), connect_packet(2, "lamp", level=6)
    reasons = {
        "password|login|log in": connect_packet(0xC2, "lamp", "nobody\nforged line", "hunter2"),
        "version|level": unknown_version,
        "bytes|size|large|long": connect_packet(2, "camera") + b"\x30\xff\xff\xff\x7f",
    }
    peers = {reason: refuse(first) for reason, first in reasons.items()}
    began = time.monotonic()
    for _ in range(500):
        refuse(unknown_version)
    seconds, ready = time.monotonic() - began, len(lines())
    # The log is complete once the node has stopped.
    fleet.stop(1)
    logged = lines()[earlier:]
    fleet.start(1)
    for reason, peer in peers.items():
        about = [line for line in logged if re.search(rf"{re.escape(peer)}\b", line)]
        assert any("INFO" in line and re.search(reason, line, re.IGNORECASE) for line in about), f"no line with /{reason}/: {about}"
    assert not any("hunter2" in line or line.startswith("forged") for line in logged), "a password or a forged line is in the log"
    assert ready - earlier <= 50 + 5 * seconds, f"{ready - earlier} lines in {seconds:.1f} s"
    return f"{ready - earlier} lines for 503 refusals"


def abandoned_attempt(fleet, _):
    """An attempt that its device has given up does not displace the connection that the device has."""
    device = Wire(fleet.port(0), "impatient")
    fleet.pause(1)
    given_up = [Wire(fleet.port(0), "impatient", wait=False) for _ in range(5)]
    for attempt in given_up:
        attempt.socket.shutdown(socket.SHUT_WR)
    fleet.resume(1)
    for attempt in given_up:
        list(iter(attempt.next, None))
    device.publish("impatient", b"still here")


def twins(fleet, _):
    """The log names a client id that two devices use."""
    first, second = Wire(fleet.port(0), "twin"), Wire(fleet.port(0), "twin")
    assert first.next() is None
    second.leave()
    restart(fleet, fleet.stop)
    assert "has taken its client id" in (fleet.home / "node-1.log").read_text(errors="replace")


def many_searches(fleet, _):
    """A client whose window is full holds no retained message for each of its filters."""

    def mebibytes():
        status = pathlib.Path(f"/proc/{fleet.nodes[1].process.pid}/status").read_text()
        return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) >> 10

    publisher, client = Wire(fleet.port(0)), Wire(fleet.port(0))
    publisher.publish("/".join("a" * 9), bytes(600_000), retain=True)
    client.subscribe("window")
    send_at_once(publisher, ["window"] * 256, b"")
    for _ in range(256):
        client.message(acknowledge=False)
    before = mebibytes()
    for levels in itertools.product("a+", repeat=9):
        client.subscribe("/".join(levels))
    assert mebibytes() - before < 150, f"from {before} to {mebibytes()} MiB"


def lost_in_flight(fleet, _):
    """A session goes on although the log has lost a message that it has in flight."""
    device, publisher = Wire(fleet.port(0), "bereft", clean=False), Wire(fleet.port(0), "bereft-source")
    device.subscribe("bereft")
    for number in range(20):
        publisher.publish("bereft", b"old")
        device.message(acknowledge=number < 19)
    device.leave()
    fleet.topics["mqtt"] = 6
    fleet.delete("mqtt")
    restart(fleet, fleet.stop)
    publisher = fleet.connect("bereft-source")
    publisher.publish("probe", b"retained", retain=True)
    device = fleet.connect("bereft", clean=False)
    # A retained message comes after those in flight.
    device.subscribe("probe")
    same(device.message().payload, b"retained", "the first message")
    publisher.publish("bereft", b"new")
    while (payload := device.message().payload) == b"retained":
        pass
    same(payload, b"new", "the next message")
