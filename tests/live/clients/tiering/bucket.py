#!/usr/bin/env python3
"""Tiered storage on three nodes and MinIO: tests/live/clients/tiering/bucket.py BINARY MINIO [--megabytes N] [--local-megabytes N]

Records go through the cluster while nodes and the S3 server are killed, and replicas change cores and nodes. They must be read back
the same. Then all data directories are deleted, and a new cluster must serve them after `highwater restore bucket`.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from faults.mayhem_clients import tell
from faults.mayhem_faults import hand_off
from harness.fleet import ADOPTING, Fleet
from harness.nodes import DIRECT, Node
from kafka.admin import OffsetSpec
from tiering.s3 import KEY, S3, SECRET

from kafka import TopicPartition as Place

TOPIC, PARTITIONS, VALUE_BYTES, FIRST_MS = "history", 3, 20_000, 1_700_000_000_000
NOISE = random.Random(1).randbytes(1 << 20)
TIERED = {"remote.storage.enable": "true", "retention.ms": -1}


def value(number):
    return b"%10d" % number + NOISE[number * 7919 % (len(NOISE) - VALUE_BYTES) :][: VALUE_BYTES - 10]


class Story:
    def __init__(self, options, home):
        self.options, self.home, self.random = options, home, random.Random(options.seed)
        self.count, self.sent, self.errors = options.megabytes * 1_000_000 // VALUE_BYTES, 0, []
        self.s3, self.fleets = S3(options.minio, home), []
        self.settings = self.s3.settings | {"storage.remote.interval_ms": 1000, "storage.remote.delete_delay_ms": 0}
        self.settings |= {"security.acl.enabled": "true", "security.acl.allow_if_no_acl": "true", "admin.access": "open"}
        if options.megabytes < 1000:
            self.settings |= ADOPTING | {"storage.remote.object_bytes": "1MiB"}

    def found(self, name):
        self.fleet = Fleet(self.options.binary, self.home / name, settings=self.settings)
        self.fleets.append(self.fleet)
        self.fleet.settle()

    def refuse_wrong_credentials(self):
        wrong = self.home / "wrong"
        wrong.write_text(f"AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY=not-{SECRET}\n")
        for change, words in [
            ({"storage.remote.credentials_file": wrong}, f"refuses the credentials in {wrong}: SignatureDoesNotMatch"),
            ({"storage.remote.url": "s3://other/cluster"}, "the bucket of s3://other/cluster does not exist"),
        ]:
            # A node that gets no answer in time starts, and says the same in its log.
            home = Path(tempfile.mkdtemp(dir=self.home))
            node = Node(self.options.binary, home, settings=[f"{key}={to}" for key, to in (self.settings | change).items()])
            try:
                self.fleet.until(words, lambda home=home, words=words: words in (home / "node-1.log").read_text())
            finally:
                node.process.kill()
            assert SECRET not in (home / "node-1.log").read_text()

    def write_transactions(self):
        self.fleet.create("ledger", config=TIERED | {"local.retention.bytes": 0, "segment.bytes": 4096})
        producer, self.committed = self.fleet.transactional("one"), []
        for number in range(12):
            producer.begin_transaction()
            values = [b"%d.%d" % (number, part) * 100 for part in range(6)]
            self.fleet.write(producer, "ledger", [(None, each) for each in values], batch=2)
            self.fleet.retried(producer.abort_transaction if number % 3 == 1 else producer.commit_transaction)
            self.committed += [] if number % 3 == 1 else values

    def produce(self, below):
        def note(error, _):
            self.errors += [error] if error else []

        for number in range(self.sent, below):
            while len(self.producer) > 1000:
                self.producer.poll(0.01)
            self.producer.produce(TOPIC, value(number), partition=number % PARTITIONS, timestamp=FIRST_MS + number, on_delivery=note)
        while self.producer.flush(1):
            pass
        self.sent = below

    def under_load(self, fault, below):
        writer = threading.Thread(target=self.produce, args=(below,), daemon=True)
        writer.start()
        time.sleep(self.random.uniform(0, 1))
        fault(writer)
        self.fleet.until("the producer", lambda: not writer.is_alive())
        assert not self.errors, self.errors[0]

    def kill_node(self, writer):
        n = self.random.randrange(1, 4)
        self.fleet.kill(n)
        writer.join(5)
        self.fleet.start(n)
        self.fleet.settle()

    def kill_server(self, writer):
        self.s3.kill()
        self.fleet.until("the producer while the bucket is away", lambda: not writer.is_alive())

        def says_so():
            page = json.load(DIRECT.open(f"http://127.0.0.1:{self.fleet.nodes[1].admin}/api/overview", timeout=60))
            return any(problem["title"] == "The bucket has a problem" for problem in page["problems"])

        self.fleet.until("the page and the metrics", lambda: says_so() and self.fleet.metric(1, "bucket_has_problem"))
        self.s3.start()

    def move(self, _):
        hand_off(self.fleet, self.random, 4)
        for replicas in (self.random.sample([1, 2, 3], 2), self.random.sample([1, 2, 3], 3)):
            self.fleet.command("partition", "move", f"{TOPIC}:0", "--to", ",".join(map(str, replicas)), "--fewer-replicas")

    def await_uploads(self):
        def is_uploaded(topic, partition):
            end = self.fleet.offset(topic, partition)
            with self.fleet.other_admin() as admin:
                (last,) = admin.list_partition_offsets({Place(topic, partition): OffsetSpec.LATEST_TIERED}).values()
            return last.offset == end - 1

        self.fleet.settle()
        for place in [("ledger", 0), *((TOPIC, partition) for partition in range(PARTITIONS))]:
            self.fleet.until(f"the uploads of {place}", lambda place=place: is_uploaded(*place))

    def local_bytes(self, n):
        files = (file for partition in range(PARTITIONS) for file in self.fleet.folder(n, TOPIC, partition).glob("*.log"))
        return sum(file.stat().st_size for file in files)

    def read_back(self):
        began, numbers = time.monotonic(), [itertools.count(partition, PARTITIONS) for partition in range(PARTITIONS)]
        with contextlib.closing(self.fleet.consumer("no-members", {"auto.offset.reset": "error"})) as consumer:
            consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
            left = self.sent
            while left:
                for message in self.fleet.until("records", lambda: [each for each in consumer.consume(500, 0.1) if not each.error()]):
                    number = next(numbers[message.partition()])
                    found = (message.offset(), message.timestamp()[1], message.value() == value(number))
                    assert found == (number // PARTITIONS, FIRST_MS + number, True), f"record {number} is {found}"
                    left -= 1
            for number in (0, 3 * (self.sent // 7)):
                asked = [TopicPartition(TOPIC, 0, FIRST_MS + number)]
                (found,) = self.fleet.until("a search by time", lambda asked=asked: consumer.offsets_for_times(asked, 10))
                assert found.offset == number // PARTITIONS, f"the search for record {number} finds {found}"
        assert [record.value for record in self.fleet.read("ledger")] == self.committed
        assert sum(self.fleet.metric(n, "bucket_downloaded_bytes_total") for n in self.fleet.nodes) > self.sent * VALUE_BYTES / 3
        tell(f"read {self.sent * VALUE_BYTES // 1_000_000} MB back in {time.monotonic() - began:.0f} s")

    def fill(self):
        local = self.options.local_megabytes * 1_000_000
        replicas = [self.random.sample([1, 2, 3], 3) for _ in range(PARTITIONS)]
        self.fleet.create(TOPIC, replicas, TIERED | {"local.retention.bytes": local // PARTITIONS})
        self.write_transactions()
        self.producer = self.fleet.producer()
        faults = [self.kill_node, self.kill_server, self.move] * (1 + self.options.megabytes // 1000)
        for number, fault in enumerate(faults, 1):
            tell(f"{fault.__name__} at {self.sent * VALUE_BYTES // 1_000_000} MB")
            self.under_load(fault, self.count * number // len(faults))
        self.await_uploads()
        # A file that the journal has filled counts whole, and one of them may be ahead of each partition's limit.
        most = 2 * local + PARTITIONS * (2 << 20 if self.options.megabytes < 1000 else 64 << 20)
        self.fleet.until("local retention", lambda: all(self.local_bytes(n) < most for n in self.fleet.nodes))
        tell(f"{len(self.s3.objects())} objects; on disk: {[self.local_bytes(n) // 1_000_000 for n in self.fleet.nodes]} MB")

    def lose_cluster(self):
        self.fleet.command("acl", "create", "--principal", "User:alice", "--topic", "private", "--operation", "read")
        (self.home / "password").write_text(SECRET)
        self.fleet.command("user", "create", "alice", "--replace", "--new-password-file", self.home / "password")
        with contextlib.closing(self.fleet.consumer("readers")) as consumer:
            self.fleet.until("a commit", lambda: consumer.commit(offsets=[TopicPartition(TOPIC, 1, 17)], asynchronous=False))
        self.fleet.create("plain")
        # The old cluster is still running, and the new one leaves its prefix alone.
        self.found("second")

        def is_saved():
            plan = json.loads(self.fleet.attempt("restore", "bucket", "--json"))
            return plan["empty"] == ["plain"] and plan["groups"] == plan["acls"] == plan["users"] == 1 and plan

        plan = self.fleet.until("the manifest", is_saved)
        assert sum(topic["offsets"] for topic in plan["tiered"] if topic["name"] == TOPIC) == self.sent and not plan["missing"], plan
        self.fleet.until("the refusal", lambda: any("the prefix belongs to cluster" in line for line in self.fleet.last_lines(1, 200)))
        old = self.fleets.pop(0)
        old.close()
        shutil.rmtree(old.home)

    def restore(self):
        status, _, said = self.fleet.run("restore", "bucket", "--yes", "--force", "--timeout", 120)
        tell(said)
        if status:
            self.fleet.command("restore", "bucket", "--yes", "--force", "--timeout", 120)
        self.fleet.settle()
        assert self.fleet.committed("readers", TOPIC, (1,)) == [17]
        assert all("alice" in self.fleet.command(kind, "list") for kind in ("acl", "user"))
        self.producer = self.fleet.producer()
        self.produce(self.sent + 300)
        self.await_uploads()

    def delete(self):
        before = len(self.s3.objects())
        for partition in range(PARTITIONS):
            self.fleet.delete_before(TOPIC, self.sent // 4, partition)
        assert self.fleet.offset(TOPIC, 2, "start") == self.sent // 4
        self.fleet.until("the deletion of objects", lambda: len(self.s3.objects()) < before * 0.8)
        self.fleet.topics = {TOPIC: PARTITIONS, "ledger": 1}
        self.fleet.delete(TOPIC, "ledger")
        self.fleet.until("an empty bucket", lambda: not self.s3.objects())

    def run(self):
        self.found("first")
        for step in (self.refuse_wrong_credentials, self.fill, self.read_back, self.lose_cluster, self.restore, self.read_back, self.delete):
            step()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("minio")
    parser.add_argument("--megabytes", type=int, default=90)
    parser.add_argument("--local-megabytes", type=int, default=6)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the data and logs if it fails")
    parser.add_argument("--patience", type=float, default=Fleet.patience_s, help="seconds after which a wait fails")
    options = parser.parse_args()
    Fleet.patience_s = options.patience
    # Beside the binary: a temporary folder in memory may not take direct I/O.
    home, status = Path(tempfile.mkdtemp(prefix="bucket-", dir=os.path.dirname(options.binary))), 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    story = Story(options, home)
    try:
        story.run()
        print(f"ok      bucket, seed {options.seed}: {options.megabytes} MB")
    except (Exception, KeyboardInterrupt) as why:  # noqa: BLE001 - the servers must end in any case
        status = 1
        for log in sorted(home.glob("*/*.log")):
            print(log.name, *log.read_text(errors="replace").splitlines()[-15:], sep="\n  ", file=sys.stderr)
        traceback.print_exc()
        print(f"FAILED  bucket, seed {options.seed}: {why}{f' (kept {home})' * options.keep}")
    for fleet in story.fleets:
        fleet.close()
    story.s3.kill()
    if not (status and options.keep):
        shutil.rmtree(home)
    sys.stdout.flush()
    # Client threads that are still busy after a failure must not keep the process.
    os._exit(status)


if __name__ == "__main__":
    main()
