#!/usr/bin/env python3
"""What an operator in trouble does with a bucket must not harm it: tests/live/clients/tiering/bucket_faults.py BINARY [CASE...]"""

import argparse
import contextlib
import json
import shutil
import subprocess
import threading
import time

from confluent_kafka import KafkaError, TopicPartition
from tiering.bucket_case import KEPT, OFF_DISK, Case, Tiered, main, numbers_in
from tiering.mock_s3 import Request

DAMAGED = 6


def gap(case: Case) -> None:
    """An object is lost that is newer than the manifest."""
    old, s3 = case.found("old"), case.s3
    old.create("t", [[1]], KEPT)
    case.await_rounds(old, 6)
    s3.refuse = lambda request: (403, "AccessDenied") if (request.token, request.verb) == ("old", "PUT") and "manifest" in request.name else None
    old.fill(range(900), KEPT)
    old.close()
    lost, before = numbers_in(s3.objects.pop(s3.names()[2])), s3.objects.copy()
    new, s3.is_erratic = case.found("new"), True
    status, _, said = new.run("restore", "bucket", "--yes", "--force")
    assert status == DAMAGED and f"t/0, offsets {min(lost)} to {max(lost)}" in said, f"status {status}: {said}"
    new.restore("--force", "--accept-loss")
    case.await_rounds(new)
    assert new.numbers() == sorted(set(range(900)) - lost)
    assert before.items() <= s3.objects.items() and not s3.overwritten


def restored_node(case: Case) -> None:
    old = case.found("old")
    old.fill(range(300), KEPT)
    old.stop(1)
    old.attempt("backup", "node", case.home / "backup", "--data-dir", old.data(1), at=1)
    old.start(1)
    old.fill(range(300, 900), KEPT)
    old.kill(1)
    shutil.rmtree(old.data(1))
    old.attempt("restore", "node", case.home / "backup", "--data-dir", old.data(1), at=1)
    old.start(1)
    old.settle()
    old.send(range(5000, 5300))
    case.await_rounds(old, 6)
    case.check_unharmed()
    old.await_log("the bucket is newer")
    new, before, case.s3.is_erratic = case.found("new"), case.s3.names(), True
    new.restore("--read-only")
    old.command("bucket", "resume", "--yes")
    old.await_uploads(is_off_disk=False)
    assert new.numbers() == list(range(900)) and not set(before) & {*case.s3.deleted, *case.s3.overwritten}


def manifests(case: Case) -> None:
    """The newest manifest is damaged, and then only the records are left."""
    old, s3 = case.found("old"), case.s3
    old.fill(range(300), KEPT)
    old.until("several manifests", lambda: len(s3.names("manifest")) > 1)
    old.close()
    s3.objects[s3.names("manifest")[-1]] = b"damaged"
    new = case.found("new")
    assert json.loads(new.attempt("restore", "bucket", "--json"))["tiered"][0]["offsets"] == 300
    s3.objects = {name: s3.objects[name] for name in s3.names()}
    assert new.run("restore", "bucket", "--yes", "--force")[0] == DAMAGED
    new.restore("--force", "--accept-loss")
    new.fill(range(300, 400), KEPT)
    assert new.numbers() == list(range(400))
    case.check_unharmed()


def hole(case: Case) -> None:
    """The object is lost that also lists sixteen others."""
    old, s3 = case.found("old"), case.s3
    page_header, end = b"WH\x21\0\x01\0", 3000
    old.fill(range(end))
    while not (found := [name for name in s3.names()[:-1] if page_header in s3.objects[name] and numbers_in(s3.objects[name])]):
        assert end < 30_000, "no object lists others"
        old.fill(range(end, end + 750))
        end += 750
    lost = numbers_in(s3.objects.pop(found[0]))
    assert old.numbers(KafkaError.INVALID_MSG) == list(range(min(lost)))
    status, _, said = old.run("bucket", "verify")
    assert status == DAMAGED and f"lost: t/0, offsets {min(lost)} to {max(lost)}" in said, said
    old.until("the metric", lambda: old.metric(1, "bucket_holes") == 1)
    old.command("bucket", "accept-loss", "t:0", "--offset", min(lost), "--yes")
    assert old.numbers() == sorted(set(range(end)) - lost)
    old.attempt("bucket", "verify")


def claims(case: Case) -> None:
    """Two clusters run on one bucket, which loses its claims."""
    old, s3 = case.found("old"), case.s3
    old.fill(range(300), KEPT)
    old.until("a manifest", lambda: s3.names("manifest"))
    s3.delete(s3.names("owners/"))
    new = case.found("new", interval_ms=100)
    old.until("a new claim", lambda: s3.names("owners/0."))
    old.fill(range(300, 400), KEPT)
    old.until("a manifest with the topic", lambda: new.run("restore", "bucket")[0] == 0)
    status, _, said = new.run("restore", "bucket", "--yes")
    assert status == 1 and "may still run" in said, said
    new.restore("--read-only")
    assert new.numbers() == list(range(400))
    new.command("topic", "delete", "t")
    case.await_rounds(new)
    assert s3.count("new", "PUT") + s3.count("new", "DELETE") == 0
    s3.is_erratic = True
    new.restore("--force")
    old.await_log("has taken this one's place")
    old.delete("t")
    case.await_rounds(old)
    assert new.numbers() == list(range(400)) and not s3.overwritten
    case.check_unharmed()


def survivor(case: Case) -> None:
    """One of three nodes comes back alone, and so coordinates no group. Later all three repair the bucket."""
    old, s3 = case.found("old", 3), case.s3
    old.create("t", [[2, 3]], KEPT)
    old.fill(range(300), KEPT)
    for group in range(9):
        with contextlib.closing(old.consumer(f"g{group}")) as consumer:
            old.until("a commit", lambda consumer=consumer: consumer.commit(offsets=[TopicPartition("t", 0, 7)], asynchronous=False))
    new = case.found("new")
    new.until("the offsets", lambda: new.answer("restore", "bucket")["groups"] == 9)
    old.command("group", "delete", "g8")
    new.until("the deletion", lambda: new.answer("restore", "bucket")["groups"] == 8)
    old.kill(1, 2, 3)
    old.start(1)
    case.await_rounds(old, 30)
    assert (groups := new.answer("restore", "bucket")["groups"]) == 8, f"{groups} of 8 groups are left"
    old.start(2, 3)
    old.settle()
    # Node 1 has no replica, and the first that it asks is a follower.
    old.command("partition", "move", "t:0", "--to", "3,2")
    s3.delete(s3.names())
    old.command("bucket", "verify", at=1)
    assert not new.answer("restore", "bucket")["missing"]


def replay(case: Case, partitions: int = 16, megabytes: int = 48, memory: str = "16MiB", writer: str | None = None) -> None:
    old = case.found("old", 1, writer, object_bytes="16MiB", memory_bytes=memory, interval_ms=1000, scrub_bytes_per_second=0)
    old.create("t", [[1]] * partitions, OFF_DISK | {"segment.bytes": 8 << 20})
    producer, each = old.producer({"batch.size": 200_000}), megabytes * 20 // partitions
    for at in range(partitions):
        old.write(producer, "t", [(None, bytes(50_000))] * each, at, 200)
    old.await_uploads(partitions)
    if writer:
        old.stop(1)
        old.nodes[1].command[0] = case.options.binary
        old.start(1)
        old.settle()
    left, before = each * partitions, case.s3.served_bytes
    with contextlib.closing(old.consumer("none")) as consumer:
        consumer.assign([TopicPartition("t", at, 0) for at in range(partitions)])
        while left:
            left -= old.until("records", lambda: sum(not record.error() for record in consumer.consume(100, 0.1)))
    times = (case.s3.served_bytes - before) / (each * partitions * 50_000)
    print(f"        {partitions} partitions download {times:.3f} times their bytes")
    assert times <= 1.2


def replay_1(case: Case) -> None:
    replay(case, 1, 200, "64MiB")


def replay_200(case: Case) -> None:
    replay(case, 200, 600, "64MiB")


def replay_release(case: Case) -> None:
    """The release of --from writes chunks of 4 MiB, of which the cache holds fewer than there are partitions."""
    replay(case, 16, 200, "64MiB", case.options.before)


def credentials(case: Case) -> None:
    old, s3 = case.found("old"), case.s3
    for token, verbs, refusal in [("second", "", (400, "ExpiredToken")), ("third", "LIST", (403, "AccessDenied"))]:

        def refuse(request: Request, token: str = token, verbs: str = verbs, refusal: tuple[int, str] = refusal) -> tuple[int, str] | None:
            return None if request.token == token or request.verb == verbs else refusal

        s3.refuse = refuse
        old.await_log(refusal[1])
        s3.settings("old", token)
        old.until("the new credentials", lambda token=token: s3.count(token, "PUT"))


def other_stores(case: Case) -> None:
    """One demands checksums, has no conditional writes, archives objects, and then is in another region."""

    def refuse(request: Request) -> tuple[int, str] | None:
        if request.verb == "PUT" and not request.has_checksum():
            return 400, "InvalidRequest"
        if request.verb == "GET" and "topics/" in request.name:
            return 403, "InvalidObjectState"
        return (501, "NotImplemented") if request.headers["If-None-Match"] else None

    case.s3.refuse = refuse
    old = case.found("old")
    old.fill(range(100), KEPT)
    assert "is archived" in old.run("bucket", "accept-loss", "--all", "--yes")[2] and not case.s3.names("patch")
    case.s3.refuse = lambda _: (301, "PermanentRedirect")
    old.await_log("another region")


def locked_object(case: Case) -> None:
    """A deleted topic has more objects than the requests hold that are sent at once, and its first one is locked."""
    old, s3 = case.found("old"), case.s3
    old.fill(range(100), KEPT)
    first = s3.names()[0]
    s3.locked.add(first)
    for number in range(21_000):
        s3.put(f"{first}-{number}", b"", False)
    # One listing must do, because objects that have expired are deleted by name, and in the same order each time.
    s3.refuse = lambda request: (500, "InternalError") if request.name.startswith("topics") and f"{first}-0" in s3.deleted else None
    old.delete("t")
    old.until("the deletion of the others", lambda: s3.names() == [first])
    old.await_log("objects are locked")
    s3.locked, s3.refuse = set(), lambda _: None
    old.until("the deletion of the last", lambda: not s3.names())


def deletions_not_found(case: Case) -> None:
    """A proxy answers 404 to every deletion, and then only to DeleteObjects."""
    s3 = case.s3
    s3.refuse = lambda request: (404, "NotFound") if request.verb == "DELETE" else None
    old = case.found("old")
    old.fill(range(100), KEPT)
    old.delete("t")
    old.await_log("answers NotFound to a request to delete")
    s3.refuse = lambda request: (404, "NotFound") if request.command == "POST" else None
    old.until("the deletion", lambda: not s3.names() and not old.metric(1, "bucket_has_problem"))


def backlog(case: Case, object_megabytes: int, objects: int) -> tuple[Tiered, int]:
    """Returns a cluster with the records for so many objects in one partition, which it now begins to upload, and their number."""
    old = case.found("old", object_bytes=f"{object_megabytes}MiB", interval_ms=1000, scrub_bytes_per_second=0)
    old.fill(range(1))
    old.alter("t", "segment.bytes", 8 << 20)
    case.s3.refuse = lambda request: (503, "SlowDown") if request.name.startswith("owners") else None
    old.await_log("limits the rate")
    old.write(old.producer({"batch.size": 200_000}), "t", [(None, bytes(50_000))] * (records := object_megabytes * objects * 21), 0, 200)
    case.s3.refuse = lambda _: None
    return old, records


def narrow_link(case: Case) -> None:
    """Large uploads do not all begin before the link has carried one."""
    begun, is_open = set(), threading.Event()

    def carry(request: Request, _: int) -> None:
        if int(request.headers.get("Content-Length", 0)) > 1 << 20:
            begun.add(request.path)
            is_open.wait()

    case.s3.carry = carry
    old, _ = backlog(case, 2, 8)
    old.until("an upload", lambda: begun)
    case.await_rounds(old, 2)
    assert len(begun) <= 2, f"{len(begun)} uploads share the link"
    is_open.set()
    old.await_uploads(is_off_disk=False)


def slow_link(case: Case) -> None:
    """At 2 Mbit/s, an object takes more than a minute in either direction. Nothing is sent twice."""
    link, carried = threading.Lock(), {"PUT": 0, "GET": 0}

    def carry(request: Request, size: int) -> None:
        if request.path.startswith("/b/topics/"):
            with link:
                time.sleep(size / 250_000)
                carried[request.command] += size

    case.s3.carry = carry
    old, records = backlog(case, 16, 2)
    old.patience_s *= 2
    old.await_uploads()
    assert len(old.read("t")) == records + 1
    print(f"        the link has carried {carried} bytes for {records * 50_000}")
    assert max(carried.values()) <= 1.1 * records * 50_000


def secrets(case: Case) -> None:
    file = case.home / "node.yaml"
    for key, url in [("url", "s3://me:hunter2@b"), ("endpoint", "http://127.0.0.1:1/?sig=hunter2")]:
        file.write_text(json.dumps({"storage": {"remote": {key: url}}}))
        flag = f"--set=storage.remote.{key}={url}"
        for words in (["config", "check", str(file)], ["config", "check", flag], ["serve", flag], ["serve", "--config", str(file)], ["serve", url]):
            done = subprocess.run([case.options.binary, *words], capture_output=True, text=True, check=False, cwd=case.home)
            assert done.returncode and "hunter2" not in done.stdout + done.stderr, done.stderr
    old, wrong = case.found("old"), file.read_text()
    old.stop(1)
    file.write_text("{}")
    old.nodes[1].command += ["--config", str(file)]
    old.start(1)
    old.settle()
    file.write_text(wrong)
    said = old.run("config", "reload")[2] + str(old.last_lines(1, 1000))
    assert "storage.remote.endpoint" in said and "hunter2" not in said, said


def undo(case: Case) -> None:
    """A topic is deleted by mistake."""
    old = case.found("old", delete_delay_ms="1h")
    old.fill(range(300), KEPT)
    new = case.found("new")
    new.until("a manifest with the topic", lambda: not new.answer("restore", "bucket")["missing"])
    for name in case.s3.names(""):
        case.s3.times[name] -= 1800
    old.delete("t")
    case.await_rounds(old)
    new.restore("--read-only", "--ago", 900)
    assert new.numbers() == list(range(300))


def long_restore(case: Case) -> None:
    """The bucket takes longer than any one request of the command may."""
    old, may_answer = case.found("old"), threading.Event()
    old.fill(range(300), KEPT)
    old.until("a manifest", lambda: case.s3.names("manifest"))
    old.close()
    new = case.found("new")

    def hold(request: Request) -> None:
        if request.name.startswith("topics"):
            may_answer.wait()

    case.s3.refuse = hold
    words = ["restore", "bucket", "--yes", "--force", "--timeout=5", f"--admin=127.0.0.1:{new.nodes[1].admin}"]
    with subprocess.Popen([new.binary, *words], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as command:
        # A line of progress comes every three seconds.
        first = command.stderr.readline() + command.stderr.readline()
        may_answer.set()
        said = first + command.stderr.read()
    assert "reading the bucket" in first and command.returncode == 0, said
    assert new.numbers() == list(range(300))


def each_object(case: Case) -> None:
    """Each object in turn is removed, and damaged. A new cluster gets all other records."""
    old, s3 = case.found("old"), case.s3
    old.fill(range(600), KEPT)
    with contextlib.closing(old.consumer("g")) as consumer:
        old.until("a commit", lambda: consumer.commit(offsets=[TopicPartition("t", 0, 7)], asynchronous=False))
    case.await_rounds(old, 20)
    old.close()
    whole = s3.objects.copy()
    for number, (name, is_removed) in enumerate((name, is_removed) for name in whole for is_removed in (True, False)):
        s3.objects = whole | {name: whole[name][::-1]}
        if is_removed:
            del s3.objects[name]
        with contextlib.closing(case.found(f"new-{number}")) as new:
            new.restore("--force", "--accept-loss")
            new.command("bucket", "accept-loss", "--all", "--yes")
            assert new.numbers() == sorted(set(range(600)) - numbers_in(whole[name])) and new.committed("g", "t") == [7], name
        shutil.rmtree(new.home)
    case.check_unharmed()


def release(case: Case) -> None:
    """The release of --from and this one take turns on one node, and restore from each other."""
    before, now = case.options.before, case.options.binary
    old = case.found("old", binary=before)
    old.fill(range(4500))
    for end, binary in [(4800, now), (5100, before)]:
        old.stop(1)
        old.nodes[1].command[0] = binary
        old.start(1)
        old.fill(range(end - 300, end))
        assert old.numbers() == list(range(end))
    for end, binary in [(5400, now), (5700, before)]:
        case.await_rounds(old)
        old.close()
        old = case.found(f"heir-{end}", binary=binary)
        old.restore("--force")
        old.fill(range(end - 300, end))
        assert old.numbers() == list(range(end))
        assert binary == before or not old.answer("bucket", "verify")["holes"]
    old.close()
    case.s3.objects = {name: case.s3.objects[name] for name in case.s3.names()}
    new = case.found("bare")
    new.restore("--force", "--accept-loss")
    assert new.numbers() == list(range(5700))
    case.check_unharmed()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--from", dest="before", help="the program of an earlier release, for the cases that need one")
    usual = [gap, restored_node, manifests, claims, credentials, other_stores, locked_object, deletions_not_found, narrow_link, secrets]
    main(parser, usual, [hole, survivor, replay, replay_1, replay_200, replay_release, undo, slow_link, long_restore, each_object, release])
