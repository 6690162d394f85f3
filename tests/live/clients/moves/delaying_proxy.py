"""A proxy in front of a node, which delays Produce requests and their answers and changes nothing.

It knows a request by the value of its first record, which has the form `<record-N>`.
"""

import contextlib
import queue
import re
import socket
import struct
import threading

PRODUCE = 0


def frames(link):
    with contextlib.suppress(OSError), link.makefile("rb") as stream:
        while len(size := stream.read(4)) == 4:
            yield size + stream.read(int.from_bytes(size))


def spawn(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


class DelayingProxy:
    def __init__(self, node):
        listener = socket.create_server(("127.0.0.1", 0))
        self.port = listener.getsockname()[1]
        # The values whose requests have arrived, and each answer as its value and its first error code.
        self.requests, self.answers = [], []
        self.gates = {}
        spawn(self.accept, listener, node)

    def hold(self, kind, value):
        """Delays a value's `request` or `answer`, and all that follow it. Returns the function that lets it pass."""
        return self.gates.setdefault((kind, value), threading.Event()).set

    def codes(self, *values):
        return [code for value, code in self.answers if value in values]

    def accept(self, listener, node):
        while True:
            client, asked = listener.accept()[0], {}
            try:
                server = socket.create_connection((node.host, node.client))
            except OSError:
                client.close()
                continue
            for note, source, sink in (self.note_request, client, server), (self.note_answer, server, client):
                waiting = queue.SimpleQueue()
                spawn(self.receive, source, note, asked, waiting)
                spawn(self.send, sink, waiting)

    def receive(self, source, note, asked, waiting):
        for frame in frames(source):
            waiting.put((self.gates.get(note(frame, asked)), frame))
        waiting.put(None)

    def send(self, sink, waiting):
        with contextlib.suppress(OSError):
            for gate, frame in iter(waiting.get, None):
                if gate:
                    gate.wait()
                sink.sendall(frame)
            sink.shutdown(socket.SHUT_RDWR)

    def note_request(self, frame, asked):
        api, version, correlation = struct.unpack_from(">hhi", frame, 4)
        if api != PRODUCE or not (found := re.search(rb"<record-\d+>", frame)):
            return None
        assert version >= 9, "older answers have another layout"
        value = found[0].decode()
        asked[correlation] = version, value
        self.requests.append(value)
        return "request", value

    def note_answer(self, frame, asked):
        version, value = asked.pop(int.from_bytes(frame[4:8]), (None, None))
        if value:
            topic_bytes = 16 if version >= 13 else frame[10]
            self.answers.append((value, struct.unpack_from(">h", frame, 15 + topic_bytes)[0]))
        return "answer", value
