#!/usr/bin/env python3
"""Clients of the MQTT broker: tests/live/clients/mqtt_broker/mqtt.py BROKER [CASE ...]

BROKER is `highwater-mqtt`. The cases need kcat, openssl, Mosquitto with its clients, and the npm packages that
`run.sh BOOTSTRAP kafkajs` installs. `faults`, `paho` and `upgrade` run only by name.

With the path of `mosquitto` as BROKER, the cases that hold for any broker run against it, which checks the cases themselves.
Mosquitto 2.0.20 fails one row of `forbidden`: it publishes no will after a second CONNECT. 2.0.11 fails more rows.
"""

import argparse
import contextlib
import json
import os
import pathlib
import random
import re
import resource
import shutil
import socket
import sys
import tempfile
import time
import traceback

from harness.fleet import Fleet
from mqtt_broker import mqtt_house as house
from mqtt_broker import mqtt_wire as wire
from mqtt_broker.mqtt_faults import faults
from mqtt_broker.mqtt_peers import bridge, bridge_same_topics, mqtt_js, paho_client
from mqtt_broker.mqtt_standard import accepted, forbidden, versions
from mqtt_broker.mqtt_upgrade import upgrade
from mqtt_broker.mqtt_wire import Brokers, Mosquitto, Wire, tool

MEMORY_MIB = 160


def tools(fleet, _):
    at, lines = ("-h", "127.0.0.1", "-p", fleet.ports[1]), "".join(f"{number}\n" for number in range(10_000))
    session = ("mosquitto_sub", *at, "-c", "-i", "reader", "-q", 2, "-t", "lines/+")
    tool(*session, "-E")
    tool("mosquitto_pub", *at, "-t", "lines/a", "-l", text=lines)
    assert tool(*session, "-C", 10_000) == lines
    read = tool("kcat", "-b", fleet.servers, "-C", "-q", "-t", "mqtt", "-e", "-f", "%k %s\n")
    assert re.findall("^lines/a (.*)", read, re.MULTILINE) == lines.split()
    tool("mosquitto_pub", *at, "-t", "state", "-m", "on", "-q", 2, "-r")
    assert tool("mosquitto_sub", *at, "-t", "state/#", "-q", 2, "-C", 1) == "on\n"
    subscriber = Wire(fleet.ports[1])
    subscriber.subscribe("from/kafka")
    tool("kcat", "-b", fleet.servers, "-P", "-t", "mqtt", "-k", "from/kafka", text="hello\n")
    assert subscriber.message().payload == b"hello"


def packets(fleet, options):
    port = fleet.ports[1]
    watcher, publisher = Wire(port), Wire(port)
    watcher.subscribe("+/will")
    polite = Wire(port, "one", will=("polite/will", ""))
    polite.send(wire.DISCONNECT)
    assert polite.next() is None
    replaced = Wire(port, "one", will=("replaced/will", ""))
    silent = Wire(port, "one", will=("silent/will", ""), keep_alive=1)
    assert (replaced.next(), silent.next()) == (None, None)
    Wire(port, "one", will=("$hidden/will", "")).close()
    Wire(port, "one", will=("gone/will", "")).close()
    assert [watcher.message().topic for _ in range(3)] == ["replaced/will", "silent/will", "gone/will"]

    for number in range(60):
        publisher.publish(f"kept/{number}", bytes(8000), retain=True)
    publisher.publish("kept/0", b"", retain=True)
    watcher.subscribe("kept/+")
    assert {watcher.message()[::4] for _ in range(59)} == {(f"kept/{number}", True) for number in range(1, 60)}

    chance = random.Random(options.seed)
    for _ in range(50):
        with contextlib.closing(Wire(port)) as client, contextlib.suppress(ConnectionError):
            kind = chance.choice([wire.CONNECT, wire.PUBLISH, wire.PUBREC, wire.PUBREL, wire.SUBSCRIBE, chance.randrange(256)])
            client.send(kind, bytes(chance.choices(b"\0\0\0\1\2#+/a\xff", k=chance.randrange(9))))
            with contextlib.suppress(OSError):
                client.socket.shutdown(socket.SHUT_WR)
            client.input.read()
    publisher.socket.sendall(b"\x30\xff\xff\xff\x7f")
    assert publisher.next() is None


def stalled(fleet, options):
    """A subscriber that reads nothing delays no other, takes no memory, and later gets everything."""
    slow, quick, publisher = (Wire(fleet.ports[1]) for _ in range(3))
    slow.subscribe("bulk", 0)
    quick.subscribe("bulk")
    count, payload = options.megabytes * 8, lambda number: b"%8d" % number * (16 << 10)
    status, used = pathlib.Path(f"/proc/{fleet.nodes[1].process.pid}/status"), []

    def take(subscriber, numbers):
        for number in numbers:
            assert subscriber.message().payload == payload(number)
            used.append(int(re.search(r"RssAnon:\s*(\d+)", status.read_text())[1]) >> 10)

    for first in range(0, count, 8):
        for number in range(first, first + 8):
            publisher.publish("bulk", payload(number), qos=0)
        take(quick, range(first, first + 8))
    assert 0 < fleet.metric(1, "protocol_unsent_bytes") < 400_000
    take(slow, range(count))
    assert max(used) < MEMORY_MIB, f"the node took so many MiB: {used[::count // 8]}"
    return f"{options.megabytes} MiB behind; at most {max(used)} of {MEMORY_MIB} MiB in use"


def reserve_for_ann(fleet, *resources):
    fleet.command("acl", "create", "--principal", "ann", "--operation", "all", *resources)


def rights(fleet, _):
    password = json.loads(fleet.command("user", "create", "ann", "--json"))["password"]
    reserve_for_ann(fleet, "--topic", "mqtt:rooms/ann", "--group", "mqtt:ann")
    ann = ("-h", "localhost", "-p", fleet.tls_port, "--cafile", fleet.home.parent / "crt", "-i", "ann", "-u", "ann", "-q", 1, "-P")
    stranger = Wire(fleet.ports[1])
    assert [stranger.subscribe("rooms/ann"), stranger.subscribe("rooms/#")] == [0x80, 1]
    assert "bad user name or password" in tool("mosquitto_pub", *ann, "wrong", "-t", "rooms/all", "-n", check=False)
    for topic in ("rooms/ann", "rooms/all"):
        tool("mosquitto_pub", *ann, password, "-t", topic, "-n")
    assert stranger.message(acknowledge=False).topic == "rooms/all"
    stranger.publish("rooms/ann", b"forged", qos=0)
    assert stranger.next() is None
    assert [Wire(fleet.ports[1], "ann").code, Wire(fleet.ports[1], will=("rooms/ann", "")).code] == [5, 5]


def paho(fleet, options):
    """Its options would reach `unittest`, which refuses them, so the port is replaced in its text."""
    reserve_for_ann(fleet, "--topic", "mqtt:test/nosubscribe")
    folder = options.paho / "interoperability"
    suite = (folder / "client_test.py").read_text().replace("port = 1883", f"port = {fleet.ports[1]}")
    suite = suite.replace("def will_message_test", "def test_will_message")
    return " ".join(tool("env", f"PYTHONPATH={folder}", sys.executable, "-B", "-", text=suite).split()[-6:])


def crowd(fleet, options):
    """A subscriber costs one descriptor, also where other nodes lead."""

    def descriptors():
        return sum(len(os.listdir(f"/proc/{node.process.pid}/fd")) for node in fleet.nodes.values())

    def join(count):
        new = [Wire(fleet.ports[1], wait=False) for _ in range(count)]
        for each in new:
            each.send(wire.SUBSCRIBE, b"id" + wire.text("news") + b"\1")
        assert all(each.expect(wire.CONNACK) + each.expect(wire.SUBACK) == b"\0\0id\1" for each in new)
        return new

    publisher, subscribers = Wire(fleet.ports[2]), join(100)
    before = descriptors()
    for _ in range(options.subscribers // 100):
        subscribers += join(100)
    publisher.publish("news", b"for all")
    assert all(each.message().payload == b"for all" for each in subscribers)
    more = descriptors() - before
    assert more < options.subscribers + 100, f"{more} descriptors"
    for each in subscribers:
        each.close()
    return f"{options.subscribers} more subscribers, {more} more descriptors"


def lost_node(fleet, _):
    """Each step of QoS 2 goes on at another node."""
    watcher, subscriber = Wire(fleet.ports[3]), Wire(fleet.ports[1], "taker", clean=False)
    publisher, doomed = Wire(fleet.ports[1], "giver", clean=False), Wire(fleet.ports[1], will=("will", "its node died"))
    watcher.subscribe("will")
    subscriber.subscribe("once", 2)
    publisher.publish("once", b"first", 2)
    publisher.release()
    publisher.publish("once", b"second", 2)
    first, second = subscriber.message(), subscriber.message()
    subscriber.send(wire.PUBREC, first.id)
    subscriber.expect(wire.PUBREL)
    fleet.kill(1)
    publisher, subscriber = Wire(fleet.ports[2], "giver", clean=False), Wire(fleet.ports[3], "taker", clean=False)
    assert publisher.was_present and subscriber.was_present
    assert (subscriber.expect(wire.PUBREL), subscriber.message()) == (first.id, second._replace(is_repeated=True))
    publisher.publish("once", b"second", 2)
    publisher.publish("once", b"third")
    assert subscriber.message().payload == b"third"
    assert (doomed.next(), watcher.message().payload) == (None, b"its node died")
    fleet.start(1)


ACROSS_NODES = [house.takeover, house.repeated_retained, house.backlog]
ANY_BROKER = [*ACROSS_NODES, versions, forbidden, accepted, house.retained_after_suback, house.many_filters, house.large_message]
ANY_BROKER += [bridge, bridge_same_topics, paho_client, mqtt_js, house.backlog_restart, house.online_after_stop, house.online_after_kill]
OURS = [house.hasty_return]
ALONE = [tools, packets, stalled, rights, paho, *ANY_BROKER, *OURS]
ALONE += [house.shared, house.clean_stop, house.will_after_return, house.retained_cost, house.flushes, house.refusals]
ALONE += [house.twins, house.abandoned_attempt, house.many_searches, house.lost_in_flight, upgrade]
TOGETHER = [crowd, *ACROSS_NODES, *OURS, house.online_after_kill, lost_node, faults]
BY_NAME = {"faults", "paho", "upgrade"}


def is_mosquitto(binary):
    return os.path.basename(binary) == "mosquitto"


def start(binary, home, count):
    if is_mosquitto(binary):
        return Mosquitto(binary, home / "mosquitto")
    if count > 1:
        return Brokers(binary, home / "cluster", count, {})
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", home / "key")
    tool("openssl", "req", "-x509", *key, "-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost", "-out", home / "crt")
    security = {"tls.cert_file": home / "crt", "tls.key_file": home / "key", "superusers": "[admin]"}
    security |= {"acl.enabled": "true", "acl.allow_if_no_acl": "true"}
    settings = {f"security.{name}": value for name, value in security.items()} | {"memory_bytes": f"{MEMORY_MIB}MiB"}
    return Brokers(binary, home / "alone", 1, settings, has_tls=True)


def run(count, cases, home, options):
    """Returns whether all pass. They share their nodes until one fails. Nodes that do not come up end the run."""
    fleet, is_ok = None, True
    try:
        for case in cases:
            name, began = case.__name__ + (f" on {count} nodes" if count > 1 else ""), time.monotonic()
            fleet = fleet or start(options.binary, pathlib.Path(tempfile.mkdtemp(dir=home)), count)
            is_up = False
            try:
                fleet.settle()
                is_up = True
                said = case(fleet, options)
                fleet.check_alive()
                print(f"ok      mqtt {name} ({time.monotonic() - began:.1f} s) {said or ''}", flush=True)
            except Exception as why:  # noqa: BLE001 - one failed case must not hide the others
                for n in fleet.nodes:
                    print(f"node {n}", *fleet.last_lines(n, 10), sep="\n  ", file=sys.stderr)
                traceback.print_exc()
                print(f"FAILED  mqtt {name}, seed {options.seed}: {why}", flush=True)
                fleet.close()
                fleet, is_ok = None, False
                if not is_up:
                    break
    except KeyboardInterrupt:
        traceback.print_exc()
        is_ok = False
    finally:
        if fleet:
            fleet.close()
    return is_ok


def main():
    names = list(dict.fromkeys(case.__name__ for case in ALONE + TOGETHER))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*", default=set(names) - BY_NAME, help=", ".join(names))
    parser.add_argument("--seconds", type=float, default=0, help="how long new faults begin")
    parser.add_argument("--subscribers", type=int, default=500, help="in `crowd`")
    parser.add_argument("--megabytes", type=int, default=24, help="that `stalled` leaves unread")
    parser.add_argument("--paho", type=pathlib.Path, help="a checkout of github.com/eclipse-paho/paho.mqtt.testing")
    parser.add_argument("--from", dest="old", type=os.path.abspath, help="the broker whose data `upgrade` opens")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the data and logs if it fails")
    options = parser.parse_intermixed_args()
    if set(options.cases) - set(names) or ("paho" in options.cases and not options.paho) or ("upgrade" in options.cases and not options.old):
        parser.error(f"the cases are {', '.join(names)}; `paho` needs --paho, and `upgrade` needs --from")
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    Fleet.patience_s, lines, folder = options.patience, {1: ALONE, 3: TOGETHER}, os.path.dirname(options.binary)
    if is_mosquitto(options.binary):
        lines, folder = {1: ANY_BROKER}, None
    home, is_ok = pathlib.Path(tempfile.mkdtemp(prefix="mqtt-", dir=folder)), True
    for count, cases in lines.items():
        is_ok &= run(count, [case for case in cases if case.__name__ in options.cases], home, options)
    if is_ok or not options.keep:
        shutil.rmtree(home)
    os._exit(int(not is_ok))


if __name__ == "__main__":
    main()
