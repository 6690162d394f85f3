"""Runs the image of tuning/Containerfile without a container engine, for image.py and chart.py.

A container has the image's files, user and entry point, its own namespaces and a seccomp filter. It has no cgroup.
A few programs of this host stand in for the base image, and the binary under test for the build stage.
"""

import contextlib
import ctypes
import errno
import functools
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import unittest
import urllib.error
import urllib.request
from pathlib import Path

from clients.harness import nodes

REPOSITORY = Path(__file__).resolve().parents[2]
TUNING = REPOSITORY / "tuning"
ENV = {name: value for name, value in os.environ.items() if not re.match("(?i)HIGHWATER_|HELM_|KUBE|.*_proxy$", name)}
IMAGE_ENV = {"PATH": "/usr/sbin:/usr/bin"}
# Debian's slim image has all of these.
BASE_PROGRAMS = ["sh", "chmod", "cp", "grep", "install", "mv", "seq", "sleep", "uname", "useradd"]
BASE_LIBRARIES = r"(ld-linux.*|libc|libm|libgcc_s)\.so\.\d"
# This limit only ends what hangs.
SECONDS_MAX = 300
wait_for = functools.partial(nodes.wait_for, patience_s=SECONDS_MAX, rest_s_max=0.1)
CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWPID = 0x20000, 0x4000000, 0x20000000
LIBC, SECCOMP = ctypes.CDLL(None), ctypes.CDLL("libseccomp.so.2")

PROFILE = json.loads((TUNING / "seccomp.json").read_text())
# The default profiles of container runtimes allow more than this, but no io_uring either.
WITHOUT_IO_URING = PROFILE | {
    "syscalls": [rule | {"action": "SCMP_ACT_ERRNO"} if "io_uring_setup" in rule["names"] else rule for rule in PROFILE["syscalls"]]
}


class Comparison(ctypes.Structure):
    _fields_ = [("index", ctypes.c_uint), ("op", ctypes.c_int), ("mask", ctypes.c_uint64), ("value", ctypes.c_uint64)]


def confine(profile=PROFILE):
    """Puts this process under a seccomp profile through libseccomp, as a container runtime does."""
    deny, operators = 0x50000, {"SCMP_CMP_MASKED_EQ": 7}
    actions = {"SCMP_ACT_ALLOW": 0x7FFF0000, "SCMP_ACT_ERRNO": deny | errno.EPERM}
    SECCOMP.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(SECCOMP.seccomp_init(deny | profile["defaultErrnoRet"]))
    for rule in profile["syscalls"]:
        args = [(a["index"], operators[a["op"]], a["value"], a["valueTwo"]) for a in rule.get("args", [])]
        comparisons = (Comparison * len(args))(*args)
        for name in rule["names"]:
            if (call := SECCOMP.seccomp_syscall_resolve_name(name.encode())) >= 0:
                assert SECCOMP.seccomp_rule_add_array(context, actions[rule["action"]], call, len(args), comparisons) == 0
    assert SECCOMP.seccomp_load(context) == 0


def run(*command, status=0, env=ENV, **options):
    """Returns a command's output, or its errors if it is expected to fail."""
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=2 * SECONDS_MAX, check=False, **options)
    assert done.returncode == status, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stderr if status else done.stdout


def get(url, headers=None, tls=None):
    """Returns the status and the body. The status is 0 if nothing answers."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=60, context=tls) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as answer:
        return answer.code, answer.read().decode()
    except OSError as error:
        return 0, str(error)


def libraries(*programs):
    return {Path(path) for path in re.findall(r"(/\S+) \(0x", run("ldd", *programs))}


def join(namespace):
    with open(namespace) as file:
        assert LIBC.setns(file.fileno(), 0) == 0


class Image:
    """The last stage of the Containerfile, built in the folder `root`."""

    def __init__(self, root, binary):
        self.root, self.volumes = root, []
        self.lay_base(binary)
        _, build, last = re.split("(?m)^FROM .*", (TUNING / "Containerfile").read_text().replace("\\\n", ""))
        profile = re.search(r"cargo build .*--profile (\w+)", build)[1]
        assert f"[profile.{profile}]" in (REPOSITORY / "Cargo.toml").read_text()
        built = {f"/src/target/{profile}/highwater": binary, f"/src/target/{profile}/highwater-bench": Path(binary).with_name("highwater-bench")}
        for instruction, text in re.findall(r"(?m)^(\w+) (.*)", last):
            match instruction, text.split():
                case "RUN", _:
                    run(shutil.which("chroot"), root, "sh", "-c", text, env=IMAGE_ENV)
                case "COPY", ["--from=build", source, folder]:
                    self.copy(built.get(source, source), folder + Path(source).name)
                case "COPY", [*sources, folder]:
                    for source in sources:
                        self.copy(REPOSITORY / source, folder + Path(source).name)
                case "USER", _:
                    self.user, self.group = map(int, text.split(":"))
                case "WORKDIR", _:
                    self.workdir = text
                case "VOLUME", _:
                    self.volumes.append(text)
                case "ENTRYPOINT", _:
                    self.entrypoint = json.loads(text)
                case _:
                    assert instruction == "EXPOSE", f"{instruction} is not implemented here"

    def lay_base(self, binary):
        for library in libraries(binary):
            assert re.fullmatch(BASE_LIBRARIES, library.name), f"the base image may lack {library}"
        programs = [shutil.which(name, path=IMAGE_ENV["PATH"]) for name in BASE_PROGRAMS]
        for file in [*programs, *libraries(binary, *programs)]:
            self.copy(file, file)
        (self.root / "bin").symlink_to("usr/bin")
        (self.root / "etc").mkdir()
        for name, text in {"passwd": "root:x:0:0::/:\n", "group": "root:x:0:\n", "nsswitch.conf": "hosts: files\n"}.items():
            (self.root / "etc" / name).write_text(text)

    def copy(self, source, path):
        target = Path(f"{self.root}{path}")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)


class Container:
    """A container with a read-only root, at `ip` on the tests' bridge. `mounts` maps its paths to those of the host."""

    numbers = itertools.count(2)

    def __init__(self, test, hostname, env=None, mounts=None, profile=WITHOUT_IO_URING):
        number = next(self.numbers)
        self.test, self.hostname, self.profile, self.user = test, hostname, profile, test.image.user
        self.group = test.image.group
        self.name, self.ip, self.env = f"c{number}", f"192.0.2.{number}", IMAGE_ENV | (env or {})
        self.root, self.log = test.work / self.name, test.work / f"{self.name}.log"
        run("ip", "-batch", "-", input=f"netns add {self.name}\nlink add name {self.name} up master br0 type veth peer eth0 netns {self.name}\n")
        run("ip", "-n", self.name, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddress add {self.ip}/24 dev eth0\n")
        with test.dns.open("a") as dns:
            print(self.ip, hostname, file=dns)

        self.mounts = {"/etc/hosts": test.dns, "/dev/null": Path("/dev/null"), "/dev/urandom": Path("/dev/urandom")}
        # Docker fills a new volume from the image, owner included.
        self.mounts |= {path: Path(f"{self.root}{path}") for path in test.image.volumes} | (mounts or {})
        run("cp", "--archive", "--link", test.image.root, self.root)
        for path, source in self.mounts.items():
            run("install", *(["-d"] if source.is_dir() else ["-D", "/dev/null"]), f"{self.root}{path}")
        run("mkdir", "-p", self.root / "proc", self.root / "sys")

    def enter(self):
        read_only, remount, bind = 1, 32, 4096

        def mount(source, path, kind, flags):
            assert LIBC.mount(os.fsencode(source), f"{self.root}{path}".encode(), kind, ctypes.c_ulong(flags), None) == 0

        join(f"/run/netns/{self.name}")
        assert LIBC.unshare(CLONE_NEWNS | CLONE_NEWUTS) == 0
        socket.sethostname(self.hostname)
        mount(self.root, "/", None, bind)
        for path, source in self.mounts.items():
            mount(source, path, None, bind)
        mount("proc", "/proc", b"proc", 0)
        mount("sysfs", "/sys", b"sysfs", read_only)
        mount("", "/", None, remount | bind | read_only)
        os.chroot(self.root)
        os.chdir(self.test.image.workdir)
        # A node takes a shard for each core, which would make the tests slow on a large host.
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
        os.setgroups([])
        os.setgid(self.group)
        os.setuid(self.user)
        confine(self.profile)

    def start(self, *args, command=None):
        """Starts the entry point as process 1 of the container."""
        assert LIBC.unshare(CLONE_NEWPID) == 0
        try:
            self.process = self.spawn(*(command or self.test.image.entrypoint), *args, log=self.log)
        finally:
            join("/proc/self/ns/pid")
        return self

    def spawn(self, *command, log):
        return self.test.spawn(*command, log=log, env=self.env, preexec_fn=self.enter)

    def exec(self, *command, **options):
        return run(*command, env=self.env, preexec_fn=self.enter, **options)

    def wait_until_ok(self, path="/readyz", port=9094):
        def is_ok():
            assert self.process.poll() is None, self.log.read_text()
            return get(f"http://{self.ip}:{port}{path}")[0] == 200

        wait_for(f"{path} of {self.hostname}", is_ok)
        return self

    def stop(self):
        self.process.terminate()
        assert self.process.wait(SECONDS_MAX) == 0, self.log.read_text()


class Isolated(unittest.TestCase):
    """Tests in a network of their own. Containers resolve names from the file `dns`, and the test from `outside_dns`."""

    image = None
    outside_dns = Path("/run/hosts")

    def setUp(self):
        if not self.image:
            self.skipTest("it needs root, with the right to make namespaces")
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.dns = self.work / "hosts"
        for file in self.dns, self.outside_dns:
            file.write_text("127.0.0.1 localhost\n")

    def tearDown(self):
        # unittest shows this only for a test that failed.
        for log in sorted(self.work.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")

    def spawn(self, *command, log, **options):
        with log.open("a") as file:
            process = self.enterContext(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options))
        self.addCleanup(process.kill)
        return process

    def forward(self, ip, port, target):
        self.spawn("socat", f"TCP4-LISTEN:{port},bind={ip},fork,reuseaddr", f"TCP4:{target}", log=self.work / "socat.log")
        wait_for(f"port {port}", lambda: run("ss", "-Hltn", "src", f"{ip}:{port}"))


def kcat(bootstrap, *args, **options):
    # With -E, kcat outlasts a moment in which it has no connection.
    return run("kcat", "-E", "-q", "-m", str(SECONDS_MAX), "-b", bootstrap, *args, **options)


def main():
    """Runs the script's tests as process 1 of new namespaces, so that no process, mount or port outlives them."""
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    is_isolated = os.environ.get("IS_ISOLATED") and os.getpid() == 1
    if not is_isolated and subprocess.run([*unshare, "true"], check=False).returncode == 0:
        os.execvpe("unshare", [*unshare, sys.executable, "-B", *sys.argv], ENV | {"IS_ISOLATED": "1"})
    binary = Path(sys.argv.pop(1)).resolve()
    with contextlib.ExitStack() as stack:
        if is_isolated:
            os.umask(0o022)
            run("mount", "-t", "tmpfs", "tmpfs", "/run")
            Isolated.outside_dns.touch()
            run("mount", "--bind", Isolated.outside_dns, "/etc/hosts")
            # Without a MAC address of its own, a bridge changes it when a port is added.
            bridge = "link add name br0 address 02:00:00:00:00:01 up type bridge\naddress add 192.0.2.1/24 dev br0\n"
            run("ip", "-batch", "-", input=f"link set lo up\n{bridge}")
            Isolated.image = Image(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "image", binary)
        unittest.main(buffer=True, verbosity=2)
