"""Nodes of the MQTT broker, and a client that sends exactly the packets that a test names."""

import collections
import socket
import struct

from fleet import Fleet
from nodes import free_ports

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x10, 0x20, 0x30, 0x40, 0x50, 0x62, 0x70
SUBSCRIBE, SUBACK, PINGREQ, PINGRESP, DISCONNECT = 0x82, 0x90, 0xC0, 0xD0, 0xE0
Message = collections.namedtuple("Message", "topic payload qos id is_retained is_repeated")


class Brokers(Fleet):
    def __init__(self, binary, home, count, settings, has_tls=False):
        self.ports, (self.tls_port,) = dict(enumerate(free_ports(count), 1)), free_ports(1)
        # `true` stands for the nodes until each has its own addresses.
        super().__init__(binary, home, count, settings, launcher=["true"])
        for n, node in self.nodes.items():
            node.process.wait()
            node.launcher = ["env", f"MQTT_LISTEN=127.0.0.1:{self.ports[n]}"]
            node.launcher += [f"MQTT_TLS_LISTEN=127.0.0.1:{self.tls_port}"] if has_tls else []
            node.start()

    def settle(self):
        self.command("service", "describe", "mqtt-sessions")
        self.command("topic", "describe", "mqtt")
        if len(self.nodes) > 1:
            super().settle()


def text(value):
    data = value.encode() if isinstance(value, str) else value
    return struct.pack(">H", len(data)) + data


def packet(kind, body=b""):
    head, left = bytearray([kind]), len(body)
    while left >= 0x80:
        head.append(left & 0x7F | 0x80)
        left >>= 7
    return bytes(head) + bytes([left]) + body


class Wire:
    def __init__(self, port, name="", clean=True, will=None, keep_alive=0, wait=True):
        self.socket = socket.create_connection(("127.0.0.1", port), Fleet.patience_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        flags = clean << 1 | (0x0C if will else 0)
        self.send(CONNECT, text("MQTT") + struct.pack(">BBH", 4, flags, keep_alive) + b"".join(map(text, [name, *(will or ())])))
        if wait:
            self.was_present, self.code = self.expect(CONNACK)

    def close(self):
        self.input.close()
        self.socket.close()

    def send(self, kind, body=b""):
        self.socket.sendall(packet(kind, body))

    def next(self):
        """Returns nothing at the end of the stream."""
        if not (kind := self.input.read(1)):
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
        self.send(SUBSCRIBE, b"id" + text(topic) + bytes([qos]))
        return self.expect(SUBACK)[2]

    def publish(self, topic, payload, qos=1, retain=False):
        self.send(PUBLISH | qos << 1 | retain, text(topic) + (b"id" if qos else b"") + payload)
        if qos:
            self.expect(PUBACK if qos == 1 else PUBREC)

    def message(self, acknowledge=True):
        kind, body = self.next()
        assert kind & 0xF0 == PUBLISH, f"expected a message, and got a packet {kind:#x}"
        qos, end = kind >> 1 & 3, 2 + struct.unpack_from(">H", body)[0]
        start = end + (2 if qos else 0)
        if qos == 1 and acknowledge:
            self.send(PUBACK, body[end:start])
        return Message(body[2:end].decode(), body[start:], qos, body[end:start], bool(kind & 1), bool(kind & 8))
