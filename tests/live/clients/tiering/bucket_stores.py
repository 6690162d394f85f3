#!/usr/bin/env python3
"""Uploads, repairs, restores and deletes on each kind of store: tests/live/clients/tiering/bucket_stores.py BINARY [CASE...]

The programs azurite-blob, fake-gcs-server, minio, openssl and curl must be on the PATH.
"""

import argparse
import base64
import email.utils
import hashlib
import hmac
import http.client
import http.server
import json
import os
import re
import socket
import subprocess
import threading
import urllib.parse
import urllib.request
from collections.abc import Callable

from harness.nodes import DIRECT, free_ports, wait_for
from tiering.bucket_case import KEPT, Case, main
from tiering.s3 import KEY, SECRET

# Sends a request for a path below the bucket, and returns the answer.
Ask = Callable[[str, str], str]


def serve(case: Case, port: int, command: list[object], **variables: str) -> None:
    quiet = subprocess.DEVNULL
    server = subprocess.Popen(list(map(str, command)), env=os.environ | variables, cwd=case.home, stdout=quiet, stderr=quiet)
    case.callback(server.wait)
    case.callback(server.kill)

    def listens() -> bool:
        assert server.poll() is None, f"{command[0]} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(str(command[0]), listens)


def story(case: Case, ask: Ask, listing: str, credentials: str, remote: dict[str, object]) -> None:
    def names() -> list[str]:
        return sorted(re.findall(r">(p/topics/[^<]+)<", ask("GET", listing)))

    (case.home / "keys").write_text(credentials)
    remote = remote | {"credentials_file": case.home / "keys"}
    old = case.found("old", 1, None, **remote)
    old.fill(range(300), KEPT)
    # The next name is taken, by an empty object.
    folder, number = names()[-1].rsplit("/", 1)
    taken = f"/{folder}/{int(number, 16) + 1:016x}"
    ask("PUT", taken)
    old.fill(range(300, 600), KEPT)
    assert ask("GET", taken) == "", "an object was overwritten"
    ask("DELETE", taken)
    ask("DELETE", f"/{names()[0]}")
    ask("PUT", f"/{names()[0]}")
    old.stop(1)
    old.start(1)
    old.command("bucket", "verify")
    assert any("patch" in name for name in names())
    old.close()
    new = case.found("new", 1, None, **remote)
    new.restore("--force")
    new.fill(range(600, 700), KEPT)
    assert new.numbers() == list(range(700))
    new.delete("t")
    new.until("an empty bucket", lambda: not names() and not new.metric(1, "bucket_has_problem"))


def azure(case: Case) -> None:
    port, key = free_ports(1)[0], base64.b64encode(SECRET.encode()).decode()
    flags = ["--inMemoryPersistence", "--disableTelemetry", "--silent", "--skipApiVersionCheck"]
    serve(case, port, ["azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", port, *flags], AZURITE_ACCOUNTS=f"{KEY}:{key}")
    endpoint = f"http://127.0.0.1:{port}/{KEY}"

    def ask(method: str, path: str) -> str:
        url = urllib.parse.urlsplit(f"{endpoint}/history{path}")
        headers = {"x-ms-blob-type": "BlockBlob", "x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        signed = [method + "\n" * 11, *map(":".join, headers.items()), f"/{KEY}{url.path}", *map(":".join, urllib.parse.parse_qsl(url.query))]
        signature = base64.b64encode(hmac.digest(SECRET.encode(), "\n".join(signed).encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey {KEY}:{signature}"
        return DIRECT.open(urllib.request.Request(url.geturl(), None, headers, method=method)).read().decode(errors="replace")

    ask("PUT", "?restype=container")
    credentials = f"AZURE_STORAGE_ACCOUNT_NAME={KEY}\nAZURE_STORAGE_ACCOUNT_KEY={key} # of the test\n"
    story(case, ask, "?comp=list&restype=container", credentials, {"url": "az://history/p", "endpoint": endpoint})


def google(case: Case) -> None:
    port = free_ports(1)[0]
    (case.home / "seed" / "history").mkdir(parents=True)
    flags = ["-scheme", "http", "-backend", "memory", "-data", case.home / "seed", "-public-host", "127.0.0.1"]
    serve(case, port, ["fake-gcs-server", "-host", "127.0.0.1", "-port", port, *flags])

    class Relay(http.server.BaseHTTPRequestHandler):
        """The emulator lacks the PUT of Google's XML API, so this checks its checksum and makes it one of the JSON API."""

        def log_message(self, *_: object) -> None:
            pass

        def relay(self) -> None:
            method, path, body = self.command, self.path, self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if method == "PUT":
                assert not body or self.headers["Content-MD5"] == base64.b64encode(hashlib.md5(body).digest()).decode()
                method, path = "POST", f"/upload/storage/v1/b/history/o?uploadType=multipart&name={path.removeprefix('/history/')}"
                path += "&ifGenerationMatch=0" * (self.headers["x-goog-if-generation-match"] == "0")
                body = b"--part\r\n\r\n{}\r\n--part\r\n\r\n" + body + b"\r\n--part--"
            emulator = http.client.HTTPConnection("127.0.0.1", port)
            headers = {name: to for name, to in self.headers.items() if name.lower() == "range"}
            emulator.request(method, path, body, headers | {"Content-Type": "multipart/related; boundary=part"})
            answer = emulator.getresponse()
            self.send_response_only(answer.status)
            for name, to in ({"Etag": '"1"'} | dict(answer.getheaders())).items():
                if name != "Transfer-Encoding":
                    self.send_header(name, to)
            self.end_headers()
            self.wfile.write(answer.read())

        do_GET = do_HEAD = do_PUT = do_DELETE = relay

    relay = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay)
    threading.Thread(target=relay.serve_forever, daemon=True).start()
    endpoint = f"http://127.0.0.1:{relay.server_port}"

    def ask(method: str, path: str) -> str:
        return DIRECT.open(urllib.request.Request(f"{endpoint}/history{path}", method=method)).read().decode(errors="replace")

    credentials = json.dumps({"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True})
    story(case, ask, "", credentials, {"url": "gs://history/p", "endpoint": endpoint})


def locked(case: Case) -> None:
    """MinIO with versions and Object Lock, behind a private CA."""
    port, certs, ca = free_ports(1)[0], case.home / "certs", case.home / "ca.crt"
    certs.mkdir()
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for words in (
        "-subj /CN=ca -keyout ca.key -out ca.crt",
        f"-subj /CN=s3 -keyout certs/private.key -out certs/public.crt -CA ca.crt -CAkey ca.key {extensions}",
    ):
        subprocess.run(f"openssl req -x509 -newkey rsa:2048 -nodes {words}".split(), cwd=case.home, check=True, capture_output=True)
    variables = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CI_CD": "on"}
    serve(case, port, ["minio", "server", "--certs-dir", certs, "--address", f"127.0.0.1:{port}", case.home / "s3"], **variables)
    endpoint = f"https://127.0.0.1:{port}"

    def ask(method: str, path: str, body: str = "", *more: str) -> str:
        digest = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
        command = ["curl", "-fsS", "--noproxy", "*", "--retry", "8", "--cacert", str(ca), "--aws-sigv4", "aws:amz:us-east-1:s3"]
        command += ["-u", f"{KEY}:{SECRET}", "-H", f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}", "-X", method]
        command += ["-H", f"Content-MD5: {digest}", "-H", "Content-Type: text/xml", "-d", body, *more] * (method == "PUT")
        return subprocess.check_output([*command, f"{endpoint}/history{path}"]).decode(errors="replace")

    ask("PUT", "", "", "-H", "x-amz-bucket-object-lock-enabled: true")
    rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    ask("PUT", "?object-lock=", f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>")
    wary = case.found("wary", endpoint=endpoint)
    wary.await_log("name a private CA")
    wary.close()
    credentials = f"AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={SECRET} # of the test\n"
    story(case, ask, "", credentials, {"url": "s3://history/p", "endpoint": endpoint, "ca_file": ca})


if __name__ == "__main__":
    main(argparse.ArgumentParser(description=__doc__), [azure, google, locked], [])
