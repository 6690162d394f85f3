"""Kafka's protocol, driven by the schemas in its client jar. Messages are dicts with the schemas' field names."""

import io
import json
import re
import socket
import struct
import time
import zipfile

PATIENCE_S = 600
# A timeout that no run reaches.
LONG_MS = 1_800_000
FIXED = {name: struct.Struct(">" + code) for name, code in dict(
    bool="?", int8="b", int16="h", uint16="H", int32="i", int64="q", float64="d", uuid="16s").items()}


def wait_for(question, pause_s=0.002):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            if answer := question():
                return answer
        except ConnectionRefusedError:
            pass
        assert time.monotonic() < deadline, "a broker does not get ready"
        time.sleep(pause_s)


def versions(text):
    if text == "none":
        return range(0)
    first, _, last = text.rstrip("+").partition("-")
    return range(int(first), 1000 if text.endswith("+") else int(last or first) + 1)


class Field:
    """A field in one version of its message. A structure has `fields`, and `tagged` ones by their tags."""

    def __init__(self, spec, message, version):
        self.name, self.tag, self.default = spec["name"], spec.get("tag"), spec.get("default")
        self.entity = spec.get("entityType")
        self.is_list, self.type = spec["type"].startswith("[]"), spec["type"].lstrip("[]")
        self.is_nullable = version in versions(spec.get("nullableVersions", "none"))
        self.is_flexible = version in versions(message["flexibleVersions"])
        spec = next((each for each in message.get("commonStructs", []) if each["name"] == self.type), spec)
        self.is_struct = "fields" in spec
        fields = [Field(each, message, version) for each in spec.get("fields", []) if version in versions(each["versions"])]
        self.fields = [each for each in fields if each.tag is None]
        self.tagged = {int(each.tag): each for each in fields if each.tag is not None}

    def default_value(self):
        if self.default == "null":
            return None
        if self.is_list or self.is_struct:
            return [] if self.is_list else {}
        if self.type in ("string", "uuid", "bytes", "records"):
            return "" if self.type in ("string", "uuid") else b""
        return self.default in (True, "true") if self.type == "bool" else int(str(self.default or 0), 0)

    def length_of(self, value, width):
        length = -1 if value is None else len(value)
        return varint(length + 1) if self.is_flexible else FIXED[width].pack(length)

    def encode(self, value, ids, is_item=False):
        """A UUID is given as the name of its topic, and `ids` has the broker's id for each name."""
        if self.is_list and not is_item:
            return self.length_of(value, "int32") + b"".join(self.encode(each, ids, True) for each in value or [])
        if self.is_struct:
            if value is None:
                return b"\xff"
            body = b"".join(each.encode(value.get(each.name, each.default_value()), ids) for each in self.fields)
            return b"\x01" * (self.is_nullable and not is_item) + body + b"\0" * self.is_flexible
        if self.type == "uuid":
            return ids.get(value) or value.encode().ljust(16, b"\0")
        if self.type in FIXED:
            return FIXED[self.type].pack(value)
        if self.type == "string":
            return self.length_of(value, "int16") + (value or "").encode("ascii")
        return self.length_of(value, "int32") + (value or b"")

    def read_length(self, source, width):
        return read_varint(source) - 1 if self.is_flexible else read(source, width)

    def decode(self, source, is_item=False):
        if self.is_list and not is_item:
            count = self.read_length(source, "int32")
            return None if count < 0 else [self.decode(source, True) for _ in range(count)]
        if self.is_struct:
            if self.is_nullable and not is_item and read(source, "int8") < 0:
                return None
            value = {each.name: each.decode(source) for each in self.fields}
            for _ in range(read_varint(source) if self.is_flexible else 0):
                field = self.tagged[read_varint(source)]
                value[field.name] = field.decode(io.BytesIO(source.read(read_varint(source))))
            return value
        if self.type in FIXED:
            return read(source, self.type)
        length = self.read_length(source, "int16" if self.type == "string" else "int32")
        if length < 0:
            assert self.is_nullable, f"{self.name} cannot be null"
            return None
        return source.read(length).decode() if self.type == "string" else source.read(length)


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def read_varint(source):
    byte = source.read(1)[0]
    return byte if byte < 128 else byte & 127 | read_varint(source) << 7


def read(source, kind):
    return FIXED[kind].unpack(source.read(FIXED[kind].size))[0]


class Api:
    """The requests and responses of one API, by version."""

    def __init__(self, jar: zipfile.ZipFile, name):
        def load(kind):
            text = jar.read(f"common/message/{name}{kind}.json").decode()
            message = json.loads(re.sub(r"(?m)^\s*//.*", "", text))
            self.key = message["apiKey"]
            return {version: Field(message, message, version) for version in versions(message["validVersions"])}

        self.name, self.requests, self.responses = name, load("Request"), load("Response")


class Broker:
    def __init__(self, port):
        self.port, self.stream, self.topic_ids = port, None, {}

    def call(self, api, version, request):
        self.send(api, version, request)
        return self.receive(api, version)

    def send(self, api, version, request):
        if self.stream is None:
            self.stream = socket.create_connection(("127.0.0.1", self.port), 120).makefile("rwb")
        schema = api.requests[version]
        frame = struct.pack(">hhih4s", api.key, version, 0, 4, b"test") + b"\0" * schema.is_flexible
        frame += schema.encode(request, self.topic_ids)
        self.stream.write(struct.pack(">i", len(frame)) + frame)
        self.stream.flush()

    def receive(self, api, version):
        """Returns the response, or "closed" if the broker closes the connection instead."""
        if not self.stream.peek(1):
            self.stream = None
            return "closed"
        source = io.BytesIO(self.stream.read(read(self.stream, "int32")))
        source.read(5 if api.requests[version].is_flexible and api.name != "ApiVersions" else 4)
        response = api.responses[version].decode(source)
        assert not source.read(), f"bytes after the end of {api.name} v{version}"
        return response
