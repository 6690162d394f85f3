"""The least of S3 on loopback. It keeps its objects in memory, notes what harms them, and can refuse, delay, throttle and repeat."""

import base64
import hashlib
import http.server
import random
import re
import threading
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path

Refusal = tuple[int, str] | None
PIECE_BYTES = 1 << 16
CHANCE = random.Random(1)


class MockS3(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, home: Path) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.objects: dict[str, bytes] = {}
        self.times: dict[str, float] = {}
        self.overwritten: list[str] = []
        self.deleted: list[str] = []
        # The session token, the verb and the name of each request.
        self.requests: list[tuple[str, str, str]] = []
        # No write fails twice, so that a client's retries always suffice.
        self.failed: set[tuple[str, ...]] = set()
        self.refuse: Callable[[Request], Refusal] = lambda _: None
        # No deletion removes these.
        self.locked: set[str] = set()
        # Is called before each piece of a body crosses the link in either direction, and may take its time.
        self.carry: Callable[[Request, int], None] = lambda *_: None
        self.home, self.lock, self.is_erratic, self.served_bytes = home, threading.Lock(), False, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def settings(self, user: str, token: str = "") -> dict[str, object]:
        """Writes a user's credentials. With these and an endpoint, a node asks nobody else."""
        file = self.home / f"{user}.credentials"
        file.write_text(f"AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=made-up\nAWS_SESSION_TOKEN={token or user}\n")
        return {"url": "s3://b", "endpoint": f"http://127.0.0.1:{self.server_port}", "credentials_file": file}

    def names(self, part: str = "topics/") -> list[str]:
        return sorted(name for name in self.objects.copy() if part in name)

    def count(self, token: str, verb: str, part: str = "") -> int:
        return sum(each[:2] == (token, verb) and part in each[2] for each in self.requests)

    def put(self, name: str, body: bytes, is_conditional: bool) -> bool:
        with self.lock:
            if name in self.objects and is_conditional:
                return False
            if self.objects.get(name, body) != body:
                self.overwritten.append(name)
            self.times[name], self.objects[name] = time.time(), body
            return True

    def delete(self, names: list[str]) -> None:
        self.deleted += [name for name in names if self.objects.pop(name, None) is not None]

    def handle_error(self, *_: object) -> None:
        """Nodes are killed in the middle of requests."""


class Request(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: MockS3

    def log_message(self, *_: object) -> None:
        pass

    def reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        usual = {"Content-Length": str(len(body)), "ETag": '"1"', "Last-Modified": self.date_time_string()}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        for at in range(0, 0 if self.command == "HEAD" else len(body), PIECE_BYTES):
            self.server.carry(self, len(piece := body[at : at + PIECE_BYTES]))
            self.wfile.write(piece)

    def receive(self, length: int) -> bytes:
        pieces = []
        for at in range(0, length, PIECE_BYTES):
            self.server.carry(self, size := min(PIECE_BYTES, length - at))
            pieces.append(self.rfile.read(size))
            if len(pieces[-1]) < size:
                break
        return b"".join(pieces)

    def fail(self, status: int, code: str) -> None:
        self.reply(status, f"<Error><Code>{code}</Code></Error>".encode())

    def has_checksum(self) -> bool:
        return self.headers["x-amz-checksum-sha256"] == base64.b64encode(hashlib.sha256(self.body).digest()).decode()

    def serve(self) -> None:
        url, length = urllib.parse.urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        self.name, self.body = urllib.parse.unquote(url.path)[len("/b/") :], self.receive(length)
        if len(self.body) < length:
            return
        self.verb = {"POST": "DELETE", "GET": "GET" if self.name else "LIST"}.get(self.command, self.command)
        self.token, self.name = self.headers["x-amz-security-token"], self.name or dict(urllib.parse.parse_qsl(url.query)).get("prefix", "")
        self.server.requests.append((self.token, self.verb, self.name))
        if refusal := self.server.refuse(self):
            self.fail(*refusal)
        else:
            {"PUT": self.write, "DELETE": self.write, "LIST": self.list_objects}.get(self.verb, self.read)()

    def write(self) -> None:
        names = re.findall("<Key>(.*?)</Key>", self.body.decode()) if self.command == "POST" else [self.name] * (self.verb == "DELETE")
        put = (self.name, self.body, self.headers["If-None-Match"] == "*")
        if self.server.is_erratic and (self.name, *names) not in self.server.failed and CHANCE.random() < 0.3:
            self.server.failed.add((self.name, *names))
            # It takes effect before or after the client's next attempt.
            threading.Timer(CHANCE.uniform(0, 0.3), lambda: self.server.delete(names) if names else self.server.put(*put)).start()
            self.fail(500, "InternalError")
        elif names:
            self.server.delete([name for name in names if name not in self.server.locked])
            locked = "<Error><Key>{}</Key><Code>AccessDenied</Code><Message>protected by object lock</Message></Error>"
            rows = [(locked if name in self.server.locked else "<Deleted><Key>{}</Key></Deleted>").format(name) for name in names]
            self.reply(200, f"<DeleteResult>{''.join(rows)}</DeleteResult>".encode())
        elif self.server.put(*put):
            self.reply(200)
        else:
            self.fail(412, "PreconditionFailed")

    def list_objects(self) -> None:
        rows = ""
        for name, body in sorted(self.server.objects.copy().items()):
            if name.startswith(self.name):
                at = time.strftime("%FT%TZ", time.gmtime(self.server.times[name]))
                rows += f"<Contents><Key>{name}</Key><Size>{len(body)}</Size><LastModified>{at}</LastModified></Contents>"
        self.reply(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())

    def read(self) -> None:
        body, bounds = self.server.objects.get(self.name), [int(at) for at in re.findall(r"\d+", self.headers.get("Range", ""))]
        if body is None:
            self.fail(404, "NoSuchKey")
        elif not bounds:
            self.reply(200, body)
        elif part := body[bounds[0] : bounds[1] + 1]:
            self.server.served_bytes += len(part)
            self.reply(206, part, {"Content-Range": f"bytes {bounds[0]}-{bounds[0] + len(part) - 1}/{len(body)}"})
        else:
            self.fail(416, "InvalidRange")

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve
