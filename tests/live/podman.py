#!/usr/bin/env python3
"""Builds the image and runs it under Podman: podman.py BINARY FOLDER

It needs root, podman, podman-compose, runc, netavark, aardvark-dns, kcat and debootstrap, and no registry: FOLDER keeps a base image from
debootstrap, and BINARY stands in for the build stage. Podman runs in namespaces of its own, with a store of its own.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from containers import ENV, REPOSITORY, SECONDS_MAX, TUNING, kcat, run, wait_for

RECORDS = "".join(f"{number}\n" for number in range(1000))
PATIENT = "--timeout", str(SECONDS_MAX)
# crun refuses hybrid cgroups, and Podman's default asks for more open files than some hosts allow.
ENGINE = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
"""


def podman(*words, **options):
    return run("podman", *words, **options)


def highwater(container, *words, **options):
    return podman("exec", "--interactive", container, "highwater", *words, **options)


def succeeds(container, *words):
    return subprocess.run(["podman", "exec", container, "highwater", *words], env=ENV, capture_output=True, check=False).returncode == 0


class UnderPodman(unittest.TestCase):
    def start(self, name, *flags):
        self.addCleanup(podman, "rm", "--force", "--time=0", name)
        # unittest shows this only for a test that failed.
        self.addCleanup(lambda: print(run("sh", "-c", f"podman logs --tail=15 {name} 2>&1")))
        podman("run", "--detach", "--name", name, "--memory=512m", "--stop-timeout", str(SECONDS_MAX), *flags, "highwater")

    def assert_kept(self, container, times=1):
        read = highwater(container, "topic", "consume", "t", "--from", "earliest", "--count", str(1000 * times), *PATIENT)
        self.assertEqual([line.split()[-1] for line in read.splitlines()], RECORDS.split() * times)

    def check_alone(self, *flags):
        """Runs a node through a clean stop, and returns its log."""
        self.start("alone", "--network=none", *flags)
        wait_for("the node", lambda: succeeds("alone", "topic", "create", "t", "--partitions", "1"))
        highwater("alone", "topic", "produce", "t", *PATIENT, input=RECORDS)
        podman("stop", "alone")
        self.assertEqual(podman("inspect", "--format={{.State.ExitCode}}", "alone"), "0\n")
        podman("start", "alone")
        wait_for("the node", lambda: succeeds("alone", "topic", "describe", "t"))
        self.assert_kept("alone")
        return run("sh", "-c", "podman logs alone 2>&1")

    def test_a_node_falls_back_to_epoll_and_keeps_its_records(self):
        self.assertIn("falling back to epoll", self.check_alone())

    def test_our_seccomp_profile_allows_io_uring(self):
        self.assertNotIn("falling back to epoll", self.check_alone(f"--security-opt=seccomp={TUNING / 'seccomp.json'}"))

    def test_the_recipe_for_testcontainers_advertises_the_port_that_the_engine_chose(self):
        recipe = (REPOSITORY / "docs/containers.md").read_text()
        script = " ".join(re.search(r'(?s)String START = """(.*?)"""', recipe)[1].split())
        self.start("test", "--publish=127.0.0.1::9092", "--env=HIGHWATER_PROFILE=dev", "--entrypoint", json.dumps(["sh", "-c", script]))
        address = podman("port", "test", "9092").strip()
        with tempfile.NamedTemporaryFile("w") as file:
            print(address, end="", file=file, flush=True)
            os.chmod(file.name, 0o644)
            podman("cp", file.name, "test:/tmp/advertised")
        wait_for("the node", lambda: succeeds("test", "cluster", "status"))
        kcat(address, "-P", "-t", "t", input="hello\n")
        self.assertEqual(kcat(address, "-C", "-t", "t", "-c", "1"), "hello\n")

    def test_the_three_nodes_of_the_compose_file_serve_the_host_and_outlast_a_kill(self):
        def compose(*words):
            env = ENV | {"CLUSTER_SECRET": "only for this one test"}
            return run("podman-compose", "--file", TUNING / "compose.yaml", "--project-name", "three", *words, env=env)

        names = [f"three_n{number}_1" for number in (1, 2, 3)]
        one, two = names[:2]
        for name in names:
            self.addCleanup(podman, "rm", "--force", "--time=0", name)
            self.addCleanup(lambda name=name: print(run("sh", "-c", f"podman logs --tail=15 {name} 2>&1")))
        compose("up", "--detach")

        def partition(container):
            return json.loads(highwater(container, "topic", "describe", "t", "--json", *PATIENT))[0]["partitions"][0]

        wait_for("three brokers", lambda: succeeds(one, "topic", "create", "t", "--partitions", "1"))
        kcat("127.0.0.1:19091", "-P", "-t", "t", "-X", "enable.idempotence=true", input=RECORDS)
        leader = names.pop(partition(two)["leader"] - 1)
        podman("kill", leader)
        highwater(names[0], "topic", "produce", "t", *PATIENT, input=RECORDS)
        self.assert_kept(names[1], times=2)
        # It returns with another address.
        podman("start", leader)
        wait_for("the node to be in sync", lambda: len(partition(names[0])["in_sync"]) == 3)
        wait_for("the node", lambda: succeeds(leader, "topic", "describe", "t"))
        self.assert_kept(leader, times=2)


def build(binary, base, work):
    context = work / "context"
    shutil.copytree(TUNING, context / "tuning")
    shutil.copy(binary, context / "highwater")
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", context)
    last_stage = re.search(r"(?ms)^FROM (\S+)\n.*", (TUNING / "Containerfile").read_text())
    first_stage = "FROM scratch AS build\nCOPY highwater /src/target/dist/\nCOPY ca-certificates.crt /etc/ssl/certs/\n"
    (context / "Containerfile").write_text(first_stage + last_stage[0])
    podman("import", base, last_stage[1])
    podman("build", "--pull-never", "--network=none", "--tag=highwater", context)


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    binary, folder = (Path(word).resolve() for word in sys.argv[1:3])
    base = folder / "base.tar"
    if os.getpid() != 1:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        if subprocess.run([*unshare, "true"], check=False).returncode:
            print("left out: the image under Podman, which needs root with the right to make namespaces")
            return
        folder.mkdir(parents=True, exist_ok=True)
        if not base.exists():
            with tempfile.TemporaryDirectory(dir=folder) as root:
                run("debootstrap", "--variant=minbase", "bookworm", f"{root}/base", env=os.environ)
                run("tar", "-C", f"{root}/base", "-cf", f"{root}/base.tar", ".")
                os.rename(f"{root}/base.tar", base)
        # The mounts of Podman's store end with the namespaces, so the store is removed from outside.
        with tempfile.TemporaryDirectory(dir=folder) as work:
            sys.exit(subprocess.run([*unshare, sys.executable, "-B", __file__, binary, folder, work], check=False).returncode)
    work = Path(sys.argv[3])
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    (work / "containers.conf").write_text(ENGINE)
    (work / "storage.conf").write_text(f'[storage]\ndriver = "overlay"\ngraphroot = "{work}/store"\nrunroot = "/run/store"\n')
    ENV.update(CONTAINERS_CONF=f"{work}/containers.conf", CONTAINERS_STORAGE_CONF=f"{work}/storage.conf")
    build(binary, base, work)
    unittest.main(argv=sys.argv[:1], buffer=True, verbosity=2)


if __name__ == "__main__":
    main()
