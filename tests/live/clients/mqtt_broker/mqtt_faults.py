"""Paho's clients with persistent sessions on all nodes of the MQTT broker, while nodes are killed and paused."""

import collections
import contextlib
import itertools
import random
import threading
import time

from faults.mayhem_faults import Faults, hand_off
from paho.mqtt import client as paho

# A pause of a node can outlast it, so that clients go on elsewhere while their old connections still hold packets.
KEEP_ALIVE_S = 3
BURST, BURST_EVERY_S, UNACKNOWLEDGED_MAX = 8, 1, 16


class Roaming(threading.Thread):
    """A client that goes to any node when it loses its connection."""

    def __init__(self, fleet, n, name, qos):
        super().__init__(name=f"{name}-{n}-qos{qos}", daemon=True)
        self.ports, self.port, self.qos = list(fleet.ports.values()), fleet.ports[n], qos
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, self.name, clean_session=False)
        self.client.on_connect = self.on_connect
        self.connections, self.is_connected, self.problems = 0, False, []

    def on_connect(self, _client, _data, flags, reason, _properties):
        if not reason.is_failure:
            if self.connections and not flags.session_present:
                self.problems.append("its session was lost")
            self.connections, self.is_connected = self.connections + 1, True

    def run(self):
        while True:
            self.is_connected = False
            # After a failed attempt to connect, Paho 2.1 forgets that it has sent a PUBREL, and publishes the message
            # anew. MQTT-4.3.3-1 forbids that, and no broker can tell it from a new message.
            for message in self.client._out_messages.values():
                if message.state == paho.mqtt_ms_resend_pubrel:
                    message.state = paho.mqtt_ms_wait_for_pubcomp
            with contextlib.suppress(OSError):
                self.client.connect("127.0.0.1", self.port, KEEP_ALIVE_S)
                while self.client.loop(BURST_EVERY_S) == paho.MQTT_ERR_SUCCESS:
                    if self.is_connected:
                        self.work()
            self.port = random.choice(self.ports)
            time.sleep(0.1)


class Publisher(Roaming):
    def __init__(self, fleet, n, qos):
        super().__init__(fleet, n, "publisher", qos)
        self.sent, self.acknowledged, self.due = 0, 0, 0
        self.client.on_publish = self.on_publish
        self.goes_on = True

    def on_publish(self, *_):
        self.acknowledged += 1

    def work(self):
        if self.goes_on and time.monotonic() > self.due and self.sent - self.acknowledged + BURST <= UNACKNOWLEDGED_MAX:
            self.due, self.sent = time.monotonic() + BURST_EVERY_S, self.sent + BURST
            for number in range(self.sent - BURST, self.sent):
                self.client.publish(f"load/{self.name}/{number % 3}", str(number), self.qos)


class Subscriber(Roaming):
    def __init__(self, fleet, n, qos):
        super().__init__(fleet, n, "subscriber", qos)
        self.next, self.repeats, self.asked_on, self.is_subscribed = collections.Counter(), 0, 0, False
        self.client.on_message, self.client.on_subscribe = self.on_message, self.on_subscribe

    def work(self):
        if not self.is_subscribed and self.asked_on < self.connections:
            self.asked_on = self.connections
            self.client.subscribe("load/#", self.qos)

    def on_subscribe(self, *_):
        self.is_subscribed = True

    def on_message(self, _client, _data, message):
        author, number = message.topic.split("/")[1], int(message.payload)
        if message.qos != min(self.qos, int(author[-1])):
            self.problems.append(f"{number} of {author} came with QoS {message.qos}")
        if number == self.next[author]:
            self.next[author] += 1
        elif number < self.next[author] and message.qos == 1:
            self.repeats += 1
        else:
            self.problems.append(f"{number} of {author} came where {self.next[author]} was due")


class BrokerFaults(Faults):
    def kinds(self):
        return [self.kill, self.pause, self.other_cores, self.kill_all, self.stop, self.long_pause, self.snapshot]

    def take_copy(self, n):
        """No disk is damaged here."""

    def other_cores(self, _):
        hand_off(self.fleet, self.random, 10)

    def long_pause(self, n):
        self.fleet.pause(n)
        time.sleep(2 * KEEP_ALIVE_S)
        self.linger(8)
        self.fleet.resume(n)

    def snapshot(self, n):
        self.fleet.command("service", "snapshot", "mqtt-sessions", "--timeout", 60)
        self.kill(n)


def faults(fleet, options):
    """No acknowledged message is missing, none with QoS 2 comes twice, and each publisher's order holds."""
    subscribers, publishers = ([kind(fleet, n, qos) for n in fleet.nodes for qos in (1, 2)] for kind in (Subscriber, Publisher))

    def have_arrived(counts):
        problems = {each.name: each.problems[:3] for each in subscribers + publishers if each.problems}
        assert not problems, problems
        return all(each.next[name] >= count for each in subscribers for name, count in counts.items())

    def await_progress():
        counts = {each.name: each.sent + BURST for each in publishers}
        fleet.until("new messages of each publisher to reach each subscriber", lambda: have_arrived(counts))

    for each in subscribers:
        each.start()
    fleet.until("the subscriptions", lambda: all(each.is_subscribed for each in subscribers))
    for each in publishers:
        each.start()
    chance, done, end = random.Random(options.seed), collections.Counter(), time.monotonic() + options.seconds
    for number, fault in enumerate(itertools.cycle(BrokerFaults(fleet, chance).kinds())):
        await_progress()
        if number >= 3 and time.monotonic() > end:
            break
        fault(chance.choice(sorted(fleet.nodes)))
        done[fault.__name__] += 1
        fleet.settle()
    for each in publishers:
        each.goes_on = False
    fleet.until("the last acknowledgements", lambda: all(each.acknowledged == each.sent for each in publishers))
    fleet.until("the last messages", lambda: have_arrived({each.name: each.sent for each in publishers}))
    fleet.command("service", "list")
    sent, repeats = sum(each.sent for each in publishers), sum(each.repeats for each in subscribers)
    connections = sum(each.connections for each in subscribers + publishers)
    return f"{sent} messages to {len(subscribers)} subscribers, {repeats} repeats with QoS 1, {connections} connections; {dict(done)}"
