"""A MinIO server on loopback, and the settings with which nodes reach it."""

import contextlib
import os
import subprocess
import time

from harness.nodes import DIRECT, free_ports, wait_for

KEY, SECRET, BUCKET = "highwater", "a-secret-of-the-live-tests", "history"


class S3:
    def __init__(self, program, home):
        self.program, self.data, self.port = program, home / "s3", free_ports(1)[0]
        self.endpoint, self.log = f"http://127.0.0.1:{self.port}", (home / "s3.log").open("wb")
        (self.data / BUCKET).mkdir(parents=True)
        self.credentials = home / "credentials"
        self.credentials.write_text(f"AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")
        # With endpoint and keys, a node asks nobody else.
        self.settings = {
            "storage.remote.url": f"s3://{BUCKET}/cluster",
            "storage.remote.endpoint": self.endpoint,
            "storage.remote.credentials_file": self.credentials,
        }
        self.start()

    def start(self):
        variables = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        variables |= {"MINIO_PROMETHEUS_AUTH_TYPE": "public", "MINIO_CI_CD": "on"}
        command = [self.program, "server", "--quiet", "--certs-dir", self.data.parent / "certs", "--address", f"127.0.0.1:{self.port}"]
        self.process = subprocess.Popen([*command, self.data], env=os.environ | variables, stdout=self.log, stderr=self.log)
        wait_for("the S3 server", self.is_ready)

    def is_ready(self):
        assert self.process.poll() is None, "the S3 server has ended"
        with contextlib.suppress(OSError):
            return DIRECT.open(f"{self.endpoint}/minio/health/cluster", timeout=5).status == 200
        time.sleep(0.1)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def objects(self, folder="topics"):
        """Returns the names of the objects below a folder, each of which the server keeps as a directory."""
        found = os.walk(self.data / BUCKET / "cluster" / folder)
        return sorted(os.path.relpath(path, self.data / BUCKET) for path, _, files in found if "xl.meta" in files)
