"""What the cases of bucket_faults.py and bucket_stores.py share."""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.fleet import SMALL, Fleet
from kafka.admin import OffsetSpec
from tiering.mock_s3 import MockS3

from kafka import TopicPartition as Place

KEPT = {"remote.storage.enable": "true", "retention.ms": -1}
OFF_DISK = KEPT | {"local.retention.ms": 0, "segment.bytes": 65536}


def value(number: int) -> bytes:
    return (b"<%d>" % number).ljust(1000, b"x")


def numbers_in(body: bytes) -> set[int]:
    return {int(number) for number in re.findall(rb"<(\d+)>xxx", body)}


class Tiered(Fleet):
    """A cluster with the tiered topic `t`, whose records are numbered."""

    def fill(self, numbers: range, config: dict[str, Any] = OFF_DISK) -> None:
        self.create("t", [list(self.nodes)], config)
        self.send(numbers)
        self.await_uploads(is_off_disk=config is OFF_DISK)

    def send(self, numbers: range) -> None:
        producer = self.producer()
        producer.list_topics("t", self.patience_s)
        self.write(producer, "t", [(None, value(number)) for number in numbers], batch=30)

    def place(self, spec: OffsetSpec, partitions: int = 1) -> int:
        """Returns the sum over the partitions."""
        with self.other_admin() as admin:
            return sum(found.offset for found in admin.list_partition_offsets({Place("t", at): spec for at in range(partitions)}).values())

    def await_uploads(self, partitions: int = 1, is_off_disk: bool = True) -> None:
        spec, short = (OffsetSpec.EARLIEST_LOCAL, 0) if is_off_disk else (OffsetSpec.LATEST_TIERED, partitions)
        self.until("the uploads", lambda: self.place(spec, partitions) + short == self.place(OffsetSpec.LATEST, partitions))

    def numbers(self, until_error: int | None = None, topic: str = "t") -> list[int]:
        records = self.read(topic, until_error=until_error)
        assert all(record.value == value(record.offset) for record in records)
        return [record.offset for record in records]

    def answer(self, *words: object) -> Any:
        """Returns a command's result, whatever its status."""
        return json.loads(self.until(str(words), lambda: self.run(*words, "--json")[1]))

    def restore(self, *flags: object) -> None:
        self.command("restore", "bucket", "--yes", *flags)

    def await_log(self, words: str) -> None:
        self.until(f"`{words}` in the log", lambda: any(words in line for line in self.last_lines(1, 1000)))


class Case(contextlib.ExitStack):
    def __init__(self, options: argparse.Namespace, home: Path) -> None:
        super().__init__()
        self.options, self.home, self.s3 = options, home, MockS3(home)

    def found(self, name: str, count: int = 1, binary: str | None = None, **remote: object) -> Tiered:
        usual = {"interval_ms": 200, "object_bytes": "64KiB", "delete_delay_ms": 0}
        settings = {f"storage.remote.{key}": to for key, to in (self.s3.settings(name) | usual | remote).items()}
        fleet = Tiered(binary or self.options.binary, self.home / name, count, SMALL | settings)
        self.callback(fleet.close)
        fleet.settle()
        return fleet

    def await_rounds(self, fleet: Tiered, rounds: int = 12) -> None:
        """Waits until a cluster has looked at the claims so often, which gives it the time to do harm."""
        before = self.s3.count(fleet.home.name, "LIST", "owners")
        fleet.until("some intervals", lambda: self.s3.count(fleet.home.name, "LIST", "owners") >= before + rounds)

    def check_unharmed(self) -> None:
        harmed = [name for name in self.s3.overwritten + self.s3.deleted if name.startswith("topics/")]
        assert not harmed, f"overwritten or deleted: {harmed}"


def main(parser: argparse.ArgumentParser, usual: list[Callable[[Case], None]], by_name: list[Callable[[Case], None]]) -> None:
    known = {case.__name__: case for case in usual + by_name}
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*", help=f"`all`, or some of: {', '.join(known)}")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    options, status = parser.parse_args(), 0
    Fleet.patience_s = options.patience
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for run in usual + by_name if options.cases == ["all"] else [known[name] for name in options.cases] or usual:
        # Beside the binary: a temporary folder in memory may not take direct I/O.
        home, began = Path(tempfile.mkdtemp(prefix="bucket-", dir=os.path.dirname(options.binary))), time.monotonic()
        try:
            with Case(options, home) as case:
                run(case)
            print(f"ok      {run.__name__} in {time.monotonic() - began:.0f} s", flush=True)
        except Exception as why:  # noqa: BLE001 - the other cases are still to run
            status = 1
            for log in sorted(home.rglob("node-*.log")):
                print(log.relative_to(home), *log.read_text(errors="replace").splitlines()[-4:], sep="\n  ", file=sys.stderr)
            traceback.print_exc()
            print(f"FAILED  {run.__name__}: {why}", flush=True)
        finally:
            shutil.rmtree(home)
    # Client threads that are still busy after a failure must not keep the process.
    os._exit(status)
