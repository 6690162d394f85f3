"""Other people's programs with their default settings: a Mosquitto that bridges to the broker, Paho's Python client, and MQTT.js."""

import contextlib
import pathlib
import queue
import sys

from mqtt_broker.mqtt_wire import MOSQUITTO, Mosquitto, Wire, retained, same, tool
from paho.mqtt import client as paho

HERE, TOOLS = pathlib.Path(__file__).resolve().parent, pathlib.Path(sys.prefix).parent


def cross_bridge(fleet, name, up, down, rules):
    """Messages go from a Mosquitto to the broker under `up`, and the other way under `down`."""
    ours = Wire(fleet.port(0))
    ours.publish(f"{down}/ready", b"ready", retain=True)
    settings = [f"connection {name}", f"address 127.0.0.1:{fleet.port(0)}", *rules]
    with contextlib.closing(Mosquitto(MOSQUITTO, fleet.home / name, settings)) as mosquitto:
        theirs, watchers = mosquitto.connect(), [Wire(fleet.port(0)), mosquitto.connect()]
        watchers[1].subscribe(f"{down}/ready")
        same(watchers[1].message().payload, b"ready", "a retained message from before the bridge")
        for watcher in watchers:
            watcher.subscribe(f"{name}/+/lamp")
        # An echo would come before the answer that follows it over the same connection.
        for number in range(10):
            for sender, topic in ((theirs, up), (ours, down)):
                sent = (f"{topic}/lamp", b"%d from %s" % (number, b"here" if sender is ours else b"there"))
                sender.publish(*sent, qos=number % 2)
                same([watcher.message()[:2] for watcher in watchers], [sent, sent], "at the broker and at Mosquitto")
        theirs.publish(f"{up}/state", b"on", retain=True)
        theirs.publish(f"{up}/lamp", b"end")
        same([watcher.payloads_before(b"end") for watcher in watchers], [[], []], "echoes")
        same(retained(fleet.port(0), f"{up}/state", 1), {f"{up}/state": b"on"}, "what Mosquitto's client has retained")


def bridge(fleet, _):
    cross_bridge(fleet, "shed", "shed/up", "shed/down", ["topic shed/up/# out", "topic shed/down/# in 1"])


def bridge_same_topics(fleet, _):
    """This needs the level 0x84 to be served: a bridge that has fallen back gets its own messages again."""
    cross_bridge(fleet, "barn", "barn/all", "barn/all", ["topic barn/# both 1"])


def paho_client(fleet, _):
    events, client = queue.Queue(), paho.Client(paho.CallbackAPIVersion.VERSION2)
    client.on_connect = lambda _client, _data, _flags, reason, _properties: events.put(reason.value)
    client.on_subscribe = lambda _client, _data, _id, reasons, _properties: events.put([each.value for each in reasons])
    client.on_unsubscribe = lambda *_: events.put("unsubscribed")
    client.on_message = lambda _client, _data, message: events.put((message.topic, message.payload, message.qos, bool(message.retain)))
    client.on_disconnect = lambda _client, _data, _flags, reason, _properties: events.put(("disconnected", reason.value))

    def step(_result, *expected):
        same([events.get(timeout=fleet.patience_s) for _ in expected], list(expected), "Paho's events")

    client.connect("127.0.0.1", fleet.port(0))
    try:
        step(client.loop_start(), 0)
        step(client.subscribe("python/#", 2), [2])
        for qos in (0, 1, 2):
            sent = client.publish("python/küche", f"{qos} °C", qos, retain=qos == 2)
            step(sent, ("python/küche", f"{qos} °C".encode(), qos, False))
            sent.wait_for_publish(fleet.patience_s)
            assert sent.is_published()
        step(client.unsubscribe("python/#"), "unsubscribed")
        step(client.subscribe("python/+"), [0], ("python/küche", "2 °C".encode(), 0, True))
        step(client.disconnect(), ("disconnected", 0))
    finally:
        client.loop_stop()


def mqtt_js(fleet, _):
    modules = TOOLS / "node_modules"
    assert (modules / "mqtt").exists(), "MQTT.js is missing: `run.sh BOOTSTRAP kafkajs` installs it"
    same(tool("env", f"LIVE_NODE_MODULES={modules}", "node", HERE / "mqtt_client.js", fleet.port(0)).split()[-1:], ["done"], "its output")
