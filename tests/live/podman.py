#!/usr/bin/env python3
"""Tries the files of .ci/package, and runs the image under Podman: podman.py BINARY FOLDER

It needs root, podman, podman-compose, runc, netavark, aardvark-dns, kcat, dpkg-dev and debootstrap, and no registry: FOLDER keeps a base image
from debootstrap, and BINARY stands in for the build. Podman runs in namespaces of its own, with a store of its own.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from containers import ENV, REPOSITORY, SECONDS_MAX, TUNING, get, kcat, run, wait_for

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
        wait_for("the node", lambda: succeeds("alone", "topic", "create", "t", "--partitions", "1", "--if-not-exists"))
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

        wait_for("three brokers", lambda: succeeds(one, "topic", "create", "t", "--partitions", "1", "--if-not-exists"))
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


class Packaged(unittest.TestCase):
    base: Path
    files: Path

    def file(self, pattern):
        [file] = self.files.glob(pattern)
        return file

    def unpack(self, *archives):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory(dir=self.files.parent)))
        for archive in archives:
            run("tar", "-xf", archive, "-C", folder)
        return folder

    def test_each_file_has_its_checksum(self):
        checked = run("sha256sum", "--check", "SHA256SUMS", cwd=self.files).splitlines()
        self.assertCountEqual(checked, [f"{self.file(name).name}: OK" for name in ("*-linux.tar.gz", "*.deb", "*-image.tar", "*.tgz")])

    def test_the_tarball_the_package_and_the_image_hold_the_same_program(self):
        folder = self.unpack(self.file("*-linux.tar.gz"))
        run("dpkg-deb", "--extract", self.file("*.deb"), folder)
        for name in ("highwater", "highwater-bench"):
            sums = run("sha256sum", *folder.glob(f"*-linux/{name}"), folder / "usr/bin" / name)
            sums += podman("run", "--rm", "--network=none", "--entrypoint=sha256sum", "highwater", f"/usr/bin/{name}")
            self.assertEqual(sums.split()[::2], sums.split()[:1] * 3)

    def test_the_links_of_the_tarballs_manual_lead_to_its_files(self):
        [folder] = self.unpack(self.file("*-linux.tar.gz")).glob("*-linux")
        pages = [folder / "README.md", folder / "CHANGELOG.md", *folder.glob("docs/**/*.md"), *folder.glob("tuning/**/*.md")]
        links = [page.parent / link for page in pages for link in re.findall(r"\]\(([^)#\s]+)", page.read_text()) if ":" not in link]
        self.assertIn(folder / "SECURITY.md", links)
        self.assertEqual([link for link in links if not link.exists()], [])

    def test_the_tarball_serves_kcat_on_a_bare_debian(self):
        root = self.unpack(self.base, self.file("*-linux.tar.gz"))
        [program] = root.glob("*-linux/highwater")
        # The mounts end with the node's namespace.
        script = 'for path in dev proc sys; do mount --rbind "/$path" "$0/$path"; done; exec chroot "$0" "$1"'
        with subprocess.Popen(["unshare", "--mount", "sh", "-ec", script, root, f"/{program.relative_to(root)}"], env=ENV) as node:
            try:
                wait_for("the node", lambda: node.poll() is not None or get("http://127.0.0.1:9094/readyz")[0] == 200)
                self.assertIsNone(node.returncode)
                records = "".join(f"{number}\n" for number in range(100_000))
                kcat("127.0.0.1", "-P", "-t", "hello", "-p", "0", "-X", "enable.idempotence=true", input=records)
                self.assertTrue(kcat("127.0.0.1", "-C", "-t", "hello", "-p", "0", "-c", "100000") == records)
            finally:
                node.terminate()
        self.assertEqual(node.returncode, 0)


def package(binary, base, files):
    """Makes the files of a release, and loads the image from its file as a user would."""
    subprocess.run([REPOSITORY / ".ci/package", "--program", binary, "--base", base, "--fast", files], env=ENV, check=True)
    podman("rmi", "--all", "--force")
    loaded = podman("load", "--input", *files.glob("*-image.tar"))
    podman("tag", loaded.split()[-1], "highwater")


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
    Packaged.base, Packaged.files = base, work / "files"
    package(binary, base, Packaged.files)
    unittest.main(argv=sys.argv[:1], buffer=True, verbosity=2)


if __name__ == "__main__":
    main()
