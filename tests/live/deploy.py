#!/usr/bin/env python3
"""Checks the files in tuning/ against the program: deploy.py BINARY.

It installs nothing and changes no setting of the host. It needs promtool, systemd-analyze, dpkg-dev, libseccomp, and
kubernetes-validate from PyPI.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path

import kubernetes_validate
import yaml
from clients.harness.nodes import free_addresses
from containers import PROFILE, confine, wait_for

HERE = Path(__file__).resolve().parent
TUNING = HERE.parent.parent / "tuning"
BINARY = Path(sys.argv.pop(1)).resolve()
ENV = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER_")}
ENV["PATH"] = f"{BINARY.parent}:{ENV['PATH']}"


def run(*command, status=0, env=None, **options):
    done = subprocess.run(command, env=ENV | (env or {}), capture_output=True, text=True, timeout=600, **options)
    assert done.returncode == status, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


class Deploy(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))

    @contextlib.contextmanager
    def confined_node(self):
        """Runs the node of the Kubernetes configuration alone on loopback. Yields its Kafka address and a GET."""
        kafka, peers, admin = free_addresses(3)
        (self.work / "secret").write_text(os.urandom(16).hex())
        keys = [f"cluster.cluster_addr={peers}", f"cluster.seeds={peers}", f"security.cluster_secret_file={self.work}/secret"]
        keys += [f"storage.remote.url=file://{self.work}/bucket"]
        command = [BINARY, "serve", "--config", TUNING / "kubernetes/node.yaml", "--profile", "dev", "--set=log.level=warn",
                   "--data-dir", self.work / "data", "--listen", kafka, "--admin", admin, *(f"--set={key}" for key in keys)]

        def get(path):
            with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{admin}{path}", timeout=60) as answer:
                return answer.read().decode()

        with subprocess.Popen(command, env=ENV, stdout=subprocess.DEVNULL, preexec_fn=confine) as node:
            try:
                wait_for("the node to be ready", lambda: node.poll() is not None or get("/readyz"))
                self.assertIsNone(node.poll(), "the node has ended")
                yield kafka, get
            finally:
                node.terminate()
        self.assertEqual(node.returncode, 0)

    def test_a_node_serves_under_the_seccomp_profile(self):
        with self.confined_node() as (kafka, get):
            run(BINARY, "topic", "create", "t", "-p", "1", "-r", "1", "-b", kafka)
            run(BINARY, "topic", "produce", "t", "-b", kafka, input="hello\n")
            wait_for("the page to show the record", lambda: '"hello"' in (get("/api/messages?name=t") or ""))
            self.assertIn('highwater_io_backend{backend="uring"} 1', get("/metrics"))

    def test_the_profile_and_the_unit_allow_the_calls_of_both_back_ends(self):
        def expand(name):
            if not name.startswith("@"):
                return {name}
            return set().union(*map(expand, re.findall(r"(?m)^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", name))))

        needed = set("""accept4 epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd2 fadvise64 fallocate fdatasync
            ftruncate io_uring_enter io_uring_register io_uring_setup linkat mincore mkdirat pipe2 preadv2 pwritev2 recvfrom renameat
            renameat2 sendmsg splice statx sync_file_range timerfd_create timerfd_gettime timerfd_settime unlinkat""".split())
        in_unit = re.search("SystemCallFilter=(.*)", (TUNING / "highwater.service").read_text())[1].split()
        self.assertEqual(needed.difference(*map(expand, in_unit)), set())
        self.assertEqual(needed.difference(*(rule["names"] for rule in PROFILE["syscalls"])), set())

    def test_alerts_and_dashboard_name_only_metrics_that_a_node_has(self):
        with self.confined_node() as (_, get):
            known = set(re.findall(r"# TYPE (\w+)", get("/metrics")))
        # A node has these only with TLS.
        known |= set(re.findall(r"highwater_tls_\w+", (TUNING.parent / "src/admin/metrics/certificates.rs").read_text()))
        # It has this one only while uploads are stuck.
        self.assertIn('"bucket_disk_full_in_seconds"', (TUNING.parent / "src/admin/metrics/bucket.rs").read_text())
        known.add("highwater_bucket_disk_full_in_seconds")
        # It has these only while a mirror exists.
        of_mirrors = (TUNING.parent / "src/admin/metrics/mirrors.rs").read_text()
        known |= {f"highwater_{name}" for name in re.findall(r'"(?:highwater_)?(mirror_\w+)"', of_mirrors)}
        for file in (TUNING / "monitoring").iterdir():
            used = {name.removesuffix("_bucket") for name in re.findall(r"(?:highwater|process)_\w+", file.read_text())}
            self.assertEqual(used - known, set(), file)

    def test_each_alert_fires_and_each_panel_is_valid_promql(self):
        run("promtool", "test", "rules", HERE / "alerts.yaml")
        panels = json.loads((TUNING / "monitoring/dashboard.json").read_text())["panels"]
        queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel.get("targets", [])]
        rules = [{"record": f"panel{at}", "expr": query} for at, query in enumerate(queries)]
        (self.work / "panels.yaml").write_text(yaml.dump({"groups": [{"name": "panels", "rules": rules}]}))
        run("promtool", "check", "rules", TUNING / "monitoring/alerts.yaml", self.work / "panels.yaml")

    def test_the_package_holds_a_program_that_accepts_its_configuration_and_a_valid_unit(self):
        package = run(TUNING / "debian/build.sh", BINARY, self.work, env={"DPKG_DEB_COMPRESSOR_TYPE": "none"}).strip()
        root = self.work / "root"
        run("dpkg-deb", "--extract", package, root)
        run(root / "usr/bin/highwater", "config", "check", root / "etc/highwater/node.yaml")
        run(root / "usr/bin/highwater-bench", "cluster", "--help")
        self.assertTrue((root / "usr/share/man/man1/highwater.1.gz").exists())
        docs, version = root / "usr/share/doc/highwater", run("dpkg-deb", "--field", package, "Version")
        self.assertEqual(run("dpkg-parsechangelog", "--show-field=Version", "--file", docs / "changelog.gz"), version)
        self.assertIn(f"## {version}", run("zcat", docs / "NEWS.gz"))
        unit = self.work / "highwater.service"
        unit.write_text((root / "lib/systemd/system/highwater.service").read_text().replace("=/usr/bin/", f"={root}/usr/bin/"))
        run("systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit)
        run("systemd-analyze", "security", "--offline=yes", "--threshold=20", unit)

    def test_the_manifests_fit_the_schemas_of_kubernetes_and_configure_a_node(self):
        folder = TUNING / "kubernetes"
        files = yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]
        resources = [resource for file in files for resource in yaml.safe_load_all((folder / file).read_text())]
        for resource in resources:
            kubernetes_validate.validate(resource, "1.34", strict=True)
        pod = next(resource for resource in resources if resource["kind"] == "StatefulSet")["spec"]["template"]["spec"]
        env = {"POD": "highwater-2", "NAMESPACE": "highwater", "POD_IP": "10.1.2.3"}
        for variable in pod["containers"][0]["env"]:
            if "value" in variable:
                env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], variable["value"])
        text = run(BINARY, "config", "check", "--any-host", folder / "node.yaml", env=env)
        self.assertIn("node_id: 2", text)
        self.assertRegex(text, " addr_advertised: .?10.1.2.3:9093")

    def test_a_pod_waits_for_replicas_before_it_stops_but_not_for_a_hung_node(self):
        *_, nodes = yaml.safe_load_all((TUNING / "kubernetes/cluster.yaml").read_text())
        hook = nodes["spec"]["template"]["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]

        def seconds_allowed(script):
            """Runs the hook with `script` in the program's place. Returns the sum of the timeouts that it passed."""
            (self.work / "calls").write_text("")
            (self.work / "highwater").write_text(f'#!/bin/sh\necho "$4" >> {self.work}/calls\n{script}\n')
            (self.work / "highwater").chmod(0o755)
            run(*hook, env={"PATH": f"{self.work}:{ENV['PATH']}"})
            return sum(map(int, (self.work / "calls").read_text().split()))

        self.assertEqual(seconds_allowed("exit 1"), 300)
        self.assertEqual(seconds_allowed("exit 0"), 10)
        with socket.create_server(("127.0.0.1", 0)) as hung:
            ask = f'{BINARY} "$1" "$2" "$3" 1 --admin 127.0.0.1:{hung.getsockname()[1]}'
            self.assertEqual(seconds_allowed(ask), 10)

    def test_tune_disk_writes_settings_and_leaves_no_file(self):
        config = self.work / "node.yaml"
        config.write_text(f"storage:\n  data_dir: {self.work}/data\n")
        found = json.loads(run(BINARY, "tune", "disk", "--config", config, "--write", "--seconds", "1", "--json"))
        self.assertGreater(found["measured"]["bytes_per_second"], 0)
        self.assertIn(f"  checkpoint_bytes: {found['storage']['checkpoint_bytes'] >> 20}MiB\n", config.read_text())
        self.assertEqual(list(self.work.iterdir()), [config])

    def test_the_scripts_call_the_program(self):
        self.assertRegex(run(TUNING / "check-host.sh", self.work), "ok +io_uring ")
        # A stand-in that prints its arguments keeps `apply` away from this host.
        (self.work / "highwater").write_text('#!/bin/sh\n[ "$2" = --help ] && echo tune check || echo "$@"\n')
        (self.work / "highwater").chmod(0o755)
        text = run(TUNING / "set-host.sh", "--data-dir", "d", env={"PATH": f"{self.work}:{ENV['PATH']}"})
        self.assertEqual(text, "tune apply --dry-run -- d\n")


unittest.main()
