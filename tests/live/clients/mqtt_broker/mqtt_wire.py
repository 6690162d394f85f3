"""Nodes of the MQTT broker, a Mosquitto that can stand in for them, and a client that sends exactly the packets that a test names."""

import collections
import contextlib
import getpass
import shutil
import socket
import struct
import subprocess

from harness.fleet import Fleet
from harness.nodes import Server, free_ports

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x10, 0x20, 0x30, 0x40, 0x50, 0x62, 0x70
SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT = 0x82, 0x90, 0xA2, 0xB0, 0xC0, 0xD0, 0xE0
MOSQUITTO = shutil.which("mosquitto") or "/usr/sbin/mosquitto"
Message = collections.namedtuple("Message", "topic payload qos id is_retained is_repeated")


class Brokers(Fleet):
    def __init__(self, binary, home, count, settings, has_tls=False, variables=()):
        self.ports, (self.tls_port,) = dict(enumerate(free_ports(count), 1)), free_ports(1)
        # `true` stands for the nodes until each has its own addresses.
        super().__init__(binary, home, count, settings, launcher=["true"])
        for n, node in self.nodes.items():
            node.process.wait()
            node.launcher = ["env", *variables, f"MQTT_LISTEN=127.0.0.1:{self.ports[n]}"]
            node.launcher += [f"MQTT_TLS_LISTEN=127.0.0.1:{self.tls_port}"] if has_tls else []
            node.start()

    def settle(self):
        self.command("service", "describe", "mqtt-sessions")
        self.command("topic", "describe", "mqtt")
        if len(self.nodes) > 1:
            super().settle()

    def port(self, turn):
        """The nodes' ports in turn."""
        return self.ports[turn % len(self.ports) + 1]

    def connect(self, *arguments, at=1, **named):
        """Tries until the node accepts, as a device does after a restart."""

        def attempt():
            client = Wire(self.ports[at], *arguments, wait=False, **named)
            # The port of a killed process may still take a connection, and reset it.
            _, (client.was_present, code) = client.next() or (None, (None, None))
            return code == 0 and client

        return self.until("a CONNACK of 0", attempt)


class MosquittoProcess(Server):
    def __init__(self, program, file, log):
        self.command, self.log, self.launcher, self.environment = [program, "-c", file], log, (), None
        self.start()


class Mosquitto(Brokers):
    """It saves after each change, so that it outlives a kill. `settings` are further lines of its configuration."""

    def __init__(self, program, home, settings=()):
        self.home, self.ports = home, {1: free_ports(1)[0]}
        self.down, self.paused, self.may_end = set(), set(), set()
        home.mkdir()
        lines = [f"listener {self.ports[1]} 127.0.0.1", "allow_anonymous true", f"user {getpass.getuser()}", "set_tcp_nodelay true"]
        lines += ["persistence true", f"persistence_location {home}/", "autosave_on_changes true", "autosave_interval 1"]
        (home / "mosquitto.conf").write_text("\n".join([*lines, "max_queued_messages 0", *settings, ""]))
        self.nodes = {1: MosquittoProcess(program, home / "mosquitto.conf", (home / "node-1.log").open("wb"))}

    def settle(self):
        self.connect().leave()


def tool(*words, text=None, check=True):
    done = subprocess.run(list(map(str, words)), input=text, capture_output=True, text=True, timeout=Fleet.patience_s, check=False)
    assert not (check and done.returncode), f"{words[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout + done.stderr


def same(got, expected, what):
    assert got == expected, f"{what}: got {str(got)[:600]}, and expected {str(expected)[:600]}"


def text(value):
    data = value.encode() if isinstance(value, str) else value
    return struct.pack(">H", len(data)) + data


def packet(kind, body=b""):
    head, left = bytearray([kind]), len(body)
    while left >= 0x80:
        head.append(left & 0x7F | 0x80)
        left >>= 7
    return bytes(head) + bytes([left]) + body


def connect_packet(flags=2, *fields, protocol="MQTT", level=4, keep_alive=0, tail=b""):
    return packet(CONNECT, text(protocol) + struct.pack(">BBH", level, flags, keep_alive) + b"".join(map(text, fields)) + tail)


def publish_packet(topic, payload=b"", qos=0, retain=False, packet_id=b"id", is_repeated=False):
    return packet(PUBLISH | is_repeated << 3 | qos << 1 | retain, text(topic) + (packet_id if qos else b"") + payload)


def subscribe_packet(*filters, qos=0):
    return packet(SUBSCRIBE, b"id" + b"".join(text(each) + bytes([qos]) for each in filters))


class Wire:
    """`first` is sent in place of a CONNECT, and no answer is awaited."""

    def __init__(self, port, name="", clean=True, will=None, keep_alive=0, wait=True, retain_will=False, first=None):
        self.socket = socket.create_connection(("127.0.0.1", port), Fleet.patience_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        flags = clean << 1 | (0x0C if will else 0) | retain_will << 5
        self.socket.sendall(first or connect_packet(flags, name, *(will or ()), keep_alive=keep_alive))
        if wait and not first:
            self.was_present, self.code = self.expect(CONNACK)

    def leave(self):
        """Sends DISCONNECT, and waits until the broker closes."""
        self.send(DISCONNECT)
        while self.next():
            pass
        self.close()

    def close(self):
        self.input.close()
        self.socket.close()

    def send(self, kind, body=b""):
        self.socket.sendall(packet(kind, body))

    def next(self):
        """Returns nothing at the end of the stream."""
        kind = None
        with contextlib.suppress(ConnectionResetError):
            kind = self.input.read(1)
        if not kind:
            return None
        size = 0
        for shift in range(0, 28, 7):
            (byte,) = self.input.read(1)
            size |= (byte & 0x7F) << shift
            if byte < 0x80:
                break
        return kind[0], self.input.read(size)

    def expect(self, kind):
        got = self.next()
        assert got and got[0] == kind, f"expected a packet {kind:#x}, and got {str(got)[:200]}"
        return got[1]

    def subscribe(self, topic, qos=1):
        self.socket.sendall(subscribe_packet(topic, qos=qos))
        return self.expect(SUBACK)[2]

    def watch(self, topic, qos=0):
        """Subscribes, and sends itself a message. A broker has looked for retained messages by the time that it arrives."""
        self.subscribe(topic, qos)
        self.publish(topic.replace("#", "watch"), b"watching", 0)
        self.payloads_before(b"watching")

    def unsubscribe(self, topic):
        self.send(UNSUBSCRIBE, b"id" + text(topic))
        self.expect(UNSUBACK)

    def publish(self, topic, payload, qos=1, retain=False, is_repeated=False):
        """With QoS 2, `release` completes it."""
        self.socket.sendall(publish_packet(topic, payload, qos, retain, is_repeated=is_repeated))
        if qos:
            self.expect(PUBACK if qos == 1 else PUBREC)

    def release(self):
        self.send(PUBREL, b"id")
        self.expect(PUBCOMP)

    def message(self, acknowledge=True):
        return self.decode(self.next(), acknowledge)

    def payloads_before(self, last):
        return list(iter(lambda: self.message().payload, last))

    def ping(self, acknowledge=True):
        """Returns the messages that come before the answer. The broker has then read all that was sent before the ping."""
        self.send(PINGREQ)
        return [self.decode(got, acknowledge) for got in iter(self.next, (PINGRESP, b""))]

    def decode(self, got, acknowledge):
        assert got and got[0] & 0xF0 == PUBLISH, f"expected a message, and got {str(got)[:200]}"
        kind, body = got
        qos, end = kind >> 1 & 3, 2 + struct.unpack_from(">H", body)[0]
        start = end + (2 if qos else 0)
        if qos == 1 and acknowledge:
            self.send(PUBACK, body[end:start])
        return Message(body[2:end].decode(), body[start:], qos, body[end:start], bool(kind & 1), bool(kind & 8))


def retained(port, topic_filter, count):
    """The first `count` retained messages that a new subscriber gets, by their topics."""
    with contextlib.closing(Wire(port)) as reader:
        reader.subscribe(topic_filter, 0)
        messages = []
        while len(messages) < count:
            messages += [each for each in [reader.message()] if each.is_retained]
        return {each.topic: each.payload for each in messages}
