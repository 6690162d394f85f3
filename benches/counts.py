#!/usr/bin/env -S python3 -B
"""Counts the instructions, allocations and system calls that one record costs. They vary less than times on a busy machine.

    benches/counts.py target/release/highwater target/release/highwater-bench    a node behind sockets, and an embedded one
    benches/counts.py old/highwater new/highwater --only '3 nodes'               two builds in turn

Instructions and allocations come from callgrind, with the nodes on epoll. System calls come from strace, in a second pass
with the nodes' own back end. Needs valgrind and strace. All nodes listen on loopback, and their data is deleted at the end.
"""

import argparse
import contextlib
import ctypes
import errno
import json
import math
import os
import re
import shutil
import signal
import struct
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from comparison.brokers import Highwater
from comparison.setting import RunError, Setting
from comparison.table import line, number

TARGET = Path(__file__).resolve().parent.parent / "target"
FIGURES = ("instructions", "allocations", "system calls")
IDLE_SECONDS = 2
# The entries of glibc's allocator and of mimalloc.
ALLOCATOR = re.compile(r"(malloc|calloc|realloc|posix_memalign|mi_(malloc|zalloc|realloc)(_aligned)?)('\d+)?")
# A spinning shard would count its idle time.
KEYS = ("cores.shard_count=1", "cores.spin_us=0")

Counts = Counter[str]


@dataclass(frozen=True)
class Load:
    name: str
    flags: str
    nodes: int  # 0 is a node in the process of `highwater-bench embedded`.
    weight: int = 1  # How many times --records it sends, since records that travel together are cheaper.


LOADS = [
    *(
        Load(f"{place}, {name}", flags, nodes, weight)
        for nodes, place in ((1, "1 node"), (3, "3 nodes"))
        for name, flags, weight in (
            ("one in flight", "", 1),
            ("64 in flight", "--in-flight=64", 4),
            ("100 B into 64 partitions", "--in-flight=64 --partitions=64 --record-size=100", 4),
        )
    ),
    Load("embedded, one in flight", "", 0),
    Load("embedded, 64 in flight", "--in-flight=64", 0),
    Load("embedded, 4,096 of 100 B in flight", "--in-flight=4096 --record-size=100", 0),
]


def callgrind_counts(lines: Iterable[str]) -> Counts:
    """Reads a dump with uncompressed names. A call from one of the allocator's entries to another is no further allocation."""
    counts, caller, callee = Counts(), "", ""
    for text in lines:
        key, _, value = text.rstrip().partition("=")
        if key == "fn":
            caller = value
        elif key == "cfn":
            callee = value
        elif key == "calls" and ALLOCATOR.fullmatch(callee) and not (ALLOCATOR.fullmatch(caller) or caller.startswith(("mi_", "_mi_"))):
            counts["allocations"] += int(value.split()[0])
        elif key.startswith("totals:"):
            counts["instructions"] = int(key.split()[1])
    return counts


def strace_counts(lines: Iterable[str]) -> Counts:
    """A call that another thread's call interrupts has two lines, of which only the first begins with its name."""
    return Counts({"system calls": sum(bool(re.match(r"\d+ +\w+\(", text)) for text in lines)})


class Meter(ABC):
    """Runs programs under a tool that counts. Each program writes to files whose names begin with its `stem`."""

    keys: Sequence[str] = ()

    def __init__(self, setting: Setting) -> None:
        self.setting = setting

    @abstractmethod
    def prefix(self, stem: Path, is_counting: bool) -> list[str]:
        """Returns the words before a command. Unless `is_counting`, the counts may begin only with `begin`."""

    def begin(self, pid: int) -> None:
        """Lets the counts of a running program begin."""

    @abstractmethod
    def take(self, stem: Path, pid: int | None) -> Counts:
        """Returns the counts since the last call. Without `pid`, the program has ended."""


class Callgrind(Meter):
    # Nodes run some 50 times slower, and must not take each other for dead.
    keys = ("cores.io=epoll", "cluster.raft.election_timeout_ms=5000")

    def prefix(self, stem: Path, is_counting: bool) -> list[str]:
        flags = f"--quiet --tool=callgrind --fair-sched=yes --compress-strings=no --instr-atstart={'yes' if is_counting else 'no'}"
        return ["valgrind", *flags.split(), f"--callgrind-out-file={stem}", f"--vgdb-prefix={self.setting.folder}/vgdb"]

    def tell(self, pid: int, *command: str) -> None:
        self.setting.run("vgdb", f"--vgdb-prefix={self.setting.folder}/vgdb", "--max-invoke-ms=0", f"--pid={pid}", *command)

    def begin(self, pid: int) -> None:
        self.tell(pid, "instrumentation", "on")

    def take(self, stem: Path, pid: int | None) -> Counts:
        if pid:
            self.tell(pid, "dump")
        (dump,) = stem.parent.glob(f"{stem.name}.*") if pid else [stem]
        counts = callgrind_counts(dump.read_text(errors="replace").splitlines())
        dump.unlink()
        return counts


class Strace(Meter):
    def __init__(self, setting: Setting) -> None:
        super().__init__(setting)
        self.taken: dict[Path, int] = {}

    def prefix(self, stem: Path, is_counting: bool) -> list[str]:
        self.taken[stem] = 0
        # With -D the program keeps the process that was started, so that killing that ends both.
        return ["strace", "-D", "-f", "-qq", "-e", "raw=all", "-e", "signal=none", "-o", str(stem)]

    def take(self, stem: Path, pid: int | None) -> Counts:
        with stem.open() as trace:
            counts = strace_counts(trace)
        counts["system calls"] -= self.taken[stem]
        self.taken[stem] += counts["system calls"]
        return counts


def is_load_generator(setting: Setting, program: Path) -> bool:
    return setting.run(program, "--version").startswith("highwater-bench")


class CountedNodes(Highwater):
    def __init__(self, setting: Setting, nodes: int, program: Path, meter: Meter, keys: Sequence[str]) -> None:
        super().__init__(setting, nodes, program, [*KEYS, *meter.keys, *keys])
        self.meter = meter

    def prepare(self, number: int) -> list[str]:
        command = super().prepare(number)
        if is_load_generator(self.setting, self.program):
            keys = [word.removeprefix("--set=") for word in command if word.startswith("--set=")]
            own = [f"storage.data_dir={self.home / str(number)}", f"cluster.client_addr={self.clients[number - 1]}", "admin.addr=none"]
            command = [str(self.program), "peer", "member", *own, *keys]
        return [*self.meter.prefix(self.home / f"counts{number}", is_counting=False), *command]

    def take(self) -> tuple[Counts, float]:
        """Returns the counts of all nodes since the last call, and the time."""
        counts = Counts()
        for node, process in self.processes.items():
            counts.update(self.meter.take(self.home / f"counts{node}", process.pid))
        return counts, time.monotonic()

    def count(self, load: Load, durability: str, records: int) -> dict[str, float]:
        """Returns what a record costs beyond what the nodes do anyway in that time."""
        produce = [*self.bench(f"produce {load.flags}", f"load-{LOADS.index(load)}", durability), "--warmup=0s", "--drain=60s"]
        self.setting.run(*produce, f"--records={max(records // 4, 256)}")
        self.settle(10)
        _, idle_began = self.take()
        time.sleep(IDLE_SECONDS)
        idle, began = self.take()
        self.setting.run(*produce, f"--records={records}")
        busy, ended = self.take()
        return {name: (count - idle[name] * (ended - began) / (began - idle_began)) / records for name, count in busy.items()}


def count_embedded(setting: Setting, program: Path, meter: Meter, load: Load, options: argparse.Namespace) -> dict[str, float]:
    """Returns the difference of a long and a short run, which leaves the start and the stop out."""

    def run(seconds: float) -> tuple[Counts, float]:
        flags = [f"--set={key}" for key in (*KEYS, "cores.pin=false", *meter.keys, *options.set)]
        flags += [f"--topic-config=highwater.durability={options.durability}", f"--duration={seconds}s", "--warmup=0s", "--json"]
        stem = setting.folder / "embedded"
        rows = setting.run(*meter.prefix(stem, is_counting=True), program, "embedded", f"--dir={setting.folder}", *flags, *load.flags.split())
        return meter.take(stem, None), json.loads(rows)[0]["per_second"] * seconds

    (short, few), (long, many) = run(0.5), run(0.5 + options.seconds)
    if many <= few:
        raise RunError("the longer run has no more records than the shorter one: raise --seconds")
    return {name: (count - short[name]) / (many - few) for name, count in long.items()}


def count_program(setting: Setting, program: Path, loads: Sequence[Load], options: argparse.Namespace) -> None:
    is_embedding, image = is_load_generator(setting, program), program.read_bytes()
    # glibc's functions have names in any program, but those of mimalloc only if it is not stripped.
    has_names = is_embedding or b"mimalloc" not in image or b"mi_malloc" in image
    for nodes in (1, 3, 0) if is_embedding else (1, 3):
        costs: dict[Load, dict[str, float]] = {load: {} for load in loads if load.nodes == nodes}
        for meter in (Callgrind(setting), Strace(setting)) if costs else ():
            if not nodes:
                costs = {load: cost | count_embedded(setting, program, meter, load, options) for load, cost in costs.items()}
                continue
            cluster = CountedNodes(setting, nodes, program, meter, options.set)
            with contextlib.ExitStack() as stack:
                stack.callback(cluster.stop)
                cluster.start()
                try:
                    for process in cluster.processes.values():
                        meter.begin(process.pid)
                    costs = {load: cost | cluster.count(load, options.durability, options.records * load.weight) for load, cost in costs.items()}
                except RunError as error:
                    logs = (f"node {node}, status {each.poll()}:\n{(cluster.home / f'{node}.log').read_text()[-1000:]}" for node, each in cluster.processes.items())
                    raise RunError("\n".join([str(error), *logs])) from None
        for load, cost in costs.items():
            if cost["instructions"] <= 0:
                raise RunError(f"{load.name}: the nodes' other work hides that of the records; raise --records or --seconds, or use a quieter machine")
            cells = (number(round(max(cost.get(name, 0), 0), 3)) if has_names or name != "allocations" else "stripped" for name in FIGURES)
            print(line(load.name, os.path.relpath(program), *cells), flush=True)


def hide_auxv_prctl() -> None:
    """Lets prctl(PR_GET_AUXV) fail in this process and its children, as on Linux before 6.4.

    Valgrind unmaps the vDSO and removes it from /proc/self/auxv, but not from the result of that call, which rustix would follow.
    """
    load_word, jump_if_equal, ret, ret_errno, ret_allow = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
    pr_set_seccomp, pr_set_no_new_privs, pr_get_auxv, mode_filter = 22, 38, 0x41555856, 2
    sys_prctl = 157 if os.uname().machine == "x86_64" else 167
    steps = [(load_word, 0, 0, 0), (jump_if_equal, 0, 3, sys_prctl), (load_word, 0, 0, 16), (jump_if_equal, 0, 1, pr_get_auxv)]
    steps += [(ret, 0, 0, ret_errno | errno.EINVAL), (ret, 0, 0, ret_allow)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = ctypes.create_string_buffer(struct.pack("HP", len(steps), ctypes.addressof(code)))
    for arguments in ((pr_set_no_new_privs, 1, 0), (pr_set_seccomp, mode_filter, ctypes.addressof(program))):
        if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, (*arguments, 0, 0))):
            raise SystemExit(f"cannot install the seccomp filter that valgrind needs: {os.strerror(ctypes.get_errno())}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, nargs="+", help="builds of `highwater`, or of `highwater-bench`, which has a node inside")
    add("--bench", type=Path, default=TARGET / "release/highwater-bench", help="the client, which is not counted")
    add("--only", type=re.compile, default="", help="a pattern for the loads, such as '3 nodes, one' or embedded")
    add("--durability", choices=("replicated", "fsync"), default="replicated")
    add("--records", type=int, default=1000, help="to count with one in flight; the other loads send four times as many (default: 1000)")
    add("--seconds", type=float, default=4, help="to count an embedded load (default: 4)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the nodes (repeatable)")
    add("--dir", type=Path, default=TARGET, help="a folder for the nodes' data")
    options = parser.parse_args()
    loads = [load for load in LOADS if options.only.search(load.name)]
    missing = [str(path) for path in (*options.programs, options.bench, options.dir) if not path.exists()]
    missing += [tool for tool in ("valgrind", "vgdb", "strace") if not shutil.which(tool)]
    if missing:
        parser.error(f"missing: {', '.join(missing)}")
    if not loads:
        parser.error(f"--only matches none of: {'; '.join(load.name for load in LOADS)}")
    if options.records < 1 or options.seconds <= 0:
        parser.error("--records and --seconds must be above zero")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    hide_auxv_prctl()
    print(line("for each record", "program", *FIGURES), line(*["---"] * (2 + len(FIGURES))), sep="\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="counts-", dir=options.dir) as folder:
        setting = Setting(Path(), options.bench.resolve(), Path(folder).resolve(), 1, "1s", is_smoke=False, is_trial=False, deadline=math.inf)
        try:
            for program in options.programs:
                count_program(setting, program.resolve(), loads, options)
        except RunError as error:
            raise SystemExit(str(error)) from None
    return 0


if __name__ == "__main__":
    sys.exit(main())
