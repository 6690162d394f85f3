"""A broker like those of Kafka 2.3, whose logs, settings and groups a test sets. It answers what a mirror asks."""

import contextlib
import dataclasses
import io
import socket
import struct
import threading
import time

from harness.common import read
from kafka.record.util import calc_crc32c, encode_varint

VERSIONS = {1: 10, 2: 4, 3: 7, 9: 2, 15: 0, 16: 0, 18: 0, 23: 3, 32: 1}
OUT_OF_RANGE, FENCED, UNSTABLE = 1, 74, 88
TRANSACTIONAL, CONTROL = 0x10, 0x20


def varint(number):
    out = bytearray()
    encode_varint(number, out.append)
    return bytes(out)


def batch(offset, key, value, producer=-1, epoch=0, attributes=0, count=1):
    """Returns a batch of `count` equal records, as it is stored."""
    sized = lambda field: varint(-1) if field is None else varint(len(field)) + field
    records = b"".join(sized(b"\0\0" + varint(delta) + sized(key) + sized(value) + b"\0") for delta in range(count))
    now, sequence = int(time.time()) * 1000, -1 if min(producer, epoch) < 0 or attributes & CONTROL else offset
    covered = struct.pack(">hiqqqhii", attributes, count - 1, now, now, producer, min(epoch, producer), sequence, count) + records
    return struct.pack(">qiibI", offset, len(covered) + 9, 0, 2, calc_crc32c(covered)) + covered


def in_transaction(offset, key, value, producer=7):
    return batch(offset, key, value, producer, attributes=TRANSACTIONAL)


def marker(offset, commits, producer=7):
    return batch(offset, struct.pack(">hh", 0, commits), bytes(6), producer, attributes=TRANSACTIONAL | CONTROL)


def end_of(stored):
    return struct.unpack_from(">q", stored)[0] + struct.unpack_from(">i", stored, 23)[0] + 1


@dataclasses.dataclass(frozen=True)
class Log:
    """A topic of one partition. `aborted` has the producer, the first offset and the marker's offset of transactions."""

    batches: list
    settings: dict = dataclasses.field(default_factory=dict)
    start: int = 0
    epoch: int = 0
    aborted: tuple = ()
    # A fetch of this offset gets an answer of 200 MiB, or rather its beginning.
    huge_at: int = -1

    @property
    def end(self):
        return end_of(self.batches[-1]) if self.batches else self.start


def text(string):
    return struct.pack(">h", len(string)) + string.encode()


def array(items):
    items = list(items)
    return struct.pack(">i", len(items)) + b"".join(items)


class Request(io.BytesIO):
    def take(self, layout):
        return struct.unpack(f">{layout}", self.read(struct.calcsize(f">{layout}")))

    def text(self):
        return self.read(max(0, *self.take("h"))).decode()

    def array(self, item):
        return [item() for _ in range(*self.take("i"))]

    def topics(self, layout):
        """Returns each topic's name, and the fields of its only partition."""
        return self.array(lambda: (self.text(), self.array(lambda: self.take(layout))[0]))


class ScriptedSource:
    """A `Target` can copy it. `groups` has each group's topic and offset, which is None while it waits for a transaction."""

    def __init__(self, fleet):
        self.binary, self.home, self.logs, self.groups = fleet.binary, fleet.home, {}, {}
        self.tls, self.group_delay_s = None, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.servers = f"127.0.0.1:{self.port}"
        threading.Thread(target=self.accept, daemon=True).start()

    def change(self, topic, **fields):
        self.logs[topic] = dataclasses.replace(self.logs[topic], **fields)

    def accept(self):
        while True:
            threading.Thread(target=self.serve, args=self.listener.accept()[:1], daemon=True).start()

    def serve(self, link):
        answers = {1: self.fetch, 2: self.list_offsets, 3: self.metadata, 9: self.offsets, 23: self.epoch_ends, 32: self.settings}
        answers[15] = lambda request: array(b"\0\0" + text(name) + text("Empty") + bytes(8) for name in request.array(request.text))
        answers[16] = lambda _: b"\0\0" + array(text(name) + text("") for name in list(self.groups))
        answers[18] = lambda _: b"\0\0" + array(struct.pack(">hhh", api, version, version) for api, version in VERSIONS.items())
        with contextlib.suppress(OSError, AssertionError), self.tls.wrap_socket(link, server_side=True) if self.tls else link as client:
            while True:
                request = Request(read(client, *struct.unpack(">i", read(client, 4))))
                (api, _, correlation), _ = request.take("hhi"), request.text()
                body = answers[api](request)
                client.sendall(struct.pack(">ii", 200 << 20 if body is None else len(body) + 4, correlation) + (body or b""))

    def metadata(self, _):
        only = array([struct.pack(">i", 1)])
        partition = lambda log: struct.pack(">hiii", 0, 0, 1, log.epoch) + only + only + array([])
        topics = (b"\0\0" + text(name) + b"\0" + array([partition(log)]) for name, log in list(self.logs.items()))
        broker = struct.pack(">i", 1) + text("127.0.0.1") + struct.pack(">ih", self.port, -1)
        return bytes(4) + array([broker]) + text("scripted") + struct.pack(">i", 1) + array(topics)

    def settings(self, request):
        def describe(name, keys):
            told = {"retention.ms": -1} | self.logs[name].settings
            configs = (text(key) + text(str(told[key])) + b"\0\1\0" + array([]) for key in keys if key in told)
            return struct.pack(">hhb", 0, -1, 2) + text(name) + array(configs)

        asked = request.array(lambda: (request.take("b"), request.text(), request.array(request.text)))
        return bytes(4) + array(describe(name, keys) for _, name, keys in asked)

    def list_offsets(self, request):
        request.take("ib")

        def found(log, epoch, when):
            return struct.pack(">ihqqi", 0, FENCED * (0 <= epoch < log.epoch), -1, log.start if when == -2 else log.end, log.epoch)

        return bytes(4) + array(text(name) + array([found(self.logs[name], *asked[1:])]) for name, asked in request.topics("iiq"))

    def epoch_ends(self, request):
        request.take("i")
        found = lambda log, epoch: struct.pack(">hiiq", 0, 0, epoch, log.end)
        return bytes(4) + array(text(name) + array([found(self.logs[name], asked[2])]) for name, asked in request.topics("iii"))

    def fetch(self, request):
        request.take("iiiibii")
        asked = [(name, self.logs[name], fields[2]) for name, fields in request.topics("iiqqi")]
        if any(offset == log.huge_at for _, log, offset in asked):
            return None
        if all(offset == log.end for _, log, offset in asked):
            time.sleep(0.05)

        def data(log, offset):
            error = 0 if log.start <= offset <= log.end else OUT_OF_RANGE
            records = b"".join(stored for stored in log.batches if end_of(stored) > offset and not error)
            aborted = array(struct.pack(">qq", producer, first) for producer, first, last in log.aborted if last >= offset)
            return struct.pack(">ihqqq", 0, error, log.end, log.end, log.start) + aborted + struct.pack(">i", len(records)) + records

        return bytes(10) + array(text(name) + array([data(log, offset)]) for name, log, offset in asked)

    def offsets(self, request):
        time.sleep(self.group_delay_s)
        if not (found := self.groups.get(request.text())):
            return array([]) + b"\0\0"
        topic, offset = found
        partition = struct.pack(">iqhh", 0, -1 if offset is None else offset, 0, UNSTABLE if offset is None else 0)
        return array([text(topic) + array([partition])]) + b"\0\0"
