#!/usr/bin/env python3
"""A mirror never says that a copy is equal when it is not: tests/live/clients/mirror/mirror_equality.py BINARY [CASE...]

  tombstone/*     the source drops a tombstone before it is copied, whatever its setting says
  marker          it drops an abort marker, and the producer commits again
  verify/*        `mirror verify` finds each kind of difference, and none in topics that were compacted at different times
  recopy          a failed copy is made again under a group that has moved
  auto_creation   a client does not take the name of a topic that is to be copied, until the topics have moved
  skipped, gap, gap_within_batch, live_group, share_group
                  the commands name what would be left behind, and `promote` fails for it
  transactions    `sync` ends beside a group that is always in a transaction
  many_groups     a `sync` that runs out of time says so
  way_back        a group's offset has no leader epoch that Kafka lacks, and failing back strands no topic
  sourceless      a node without `mirror.sources_dir` leads no copy, and seals one if it has to
  huge_batch      it fails its topic, and holds up no other
  ahead           a consumer that is ahead of a standby goes on at its end
  old_kafka       an old bound of timestamps, and a producer id without an epoch
  certificates    old ones are taken if the source's file pins or names them
  thousand        prints the time in which 1,000 partitions are promoted; only by name

A CASE is a name or a pattern. Without one, all run.
"""

import contextlib
import functools
import json
import ssl
import time

from access.secured import openssl
from confluent_kafka import ShareConsumer, TopicPartition
from harness.case_runner import main, named
from mirror.mirrors import PROMPT, Target, member
from mirror.scripted_source import Log, ScriptedSource, batch, in_transaction, marker

ONE = [(1,)]
COMPACT = {"cleanup.policy": "compact", "delete.retention.ms": 86_400_000}
PROMOTE = ("mirror", "promote", "old", "--topics", "*", "--timeout", 3)


def plain(*offsets):
    return [batch(offset, b"key-%d" % offset, b"value") for offset in offsets]


@contextlib.contextmanager
def copying(fleet, count=1, **logs):
    """Yields a scripted source with these logs, and a cluster that has copied them."""
    source = ScriptedSource(fleet)
    source.logs.update(logs)
    with Target(source, count) as target:
        target.mirror("create", "--topics", "*")
        for topic, log in logs.items():
            await_end(target, topic, log.end)
        yield source, target


def await_end(target, topic, end):
    target.partitions(topic)
    target.until(f"{topic} to reach offset {end}", lambda: target.offset(topic) == end)


def status(target):
    return json.loads(target.run("mirror", "status", "old", "--json")[1] or "{}")


def await_failure(target, topic, cause):
    has_failed = lambda of: of["name"] == topic and of["state"] == "failed" and cause in of["reason"]
    target.until(f"{topic} to fail with `{cause}`", lambda: any(map(has_failed, status(target).get("topics", ()))))


def check_named(target, words, kind):
    """`status` and `sync` name something and succeed. `promote` fails for it, unless that is accepted."""
    target.until(f"`{words}` in the status", lambda: words in target.attempt("mirror", "status", "old"))
    assert words in (said := target.mirror("sync")), said
    target.refuses(f"--accept {kind}", *PROMOTE)
    assert words in (said := target.mirror("promote", "--topics", "*", "--accept", kind)), said


def write(fleet, topic, count=10, partition=0):
    fleet.write(fleet.producer(), topic, [(b"key", b"value")] * count, partition)


def tombstone(before_ms, after_ms, fleet):
    with copying(fleet, t=Log(plain(0, 1), COMPACT | {"delete.retention.ms": before_ms})) as (source, target):
        source.change("t", settings=COMPACT | {"delete.retention.ms": after_ms})
        target.until("the setting", lambda: str(after_ms) in target.attempt("topic", "describe", "t", "--json"))
        source.change("t", batches=source.logs["t"].batches[1:] + plain(3))
        target.refuses("the key at offset 0 of t/0 has a value in the copy", *PROMOTE)


def lost_marker(fleet):
    with copying(fleet, t=Log([in_transaction(0, b"aborted", b"never booked"), *plain(1)], COMPACT)) as (source, target):
        source.change("t", batches=[source.logs["t"].batches[1], in_transaction(3, b"booked", b"value"), marker(4, True)])
        await_end(target, "t", 5)
        assert (keys := [record.key for record in target.read("t")]) == [b"key-1", b"booked"], keys
        target.mirror("sync")
        target.mirror("promote", "--topics", "t", "--accept-loss")
        assert [record.key for record in target.read("t")] == keys


def verify(settings, copied, now, difference, fleet):
    """The source has `copied` at first, and then the fields `now`. Both end with the same record."""
    with copying(fleet, t=Log(copied + (last := plain(9)), settings)) as (source, target):
        assert "no difference" in target.mirror("verify")
        source.change("t", **now | {"batches": now["batches"] + last})
        if difference:
            target.refuses(difference, "mirror", "verify", "old")
            target.refuses("has failed", *PROMOTE)
        else:
            assert "no difference" in target.mirror("verify")


def differences():
    a, b, c = plain(0, 1, 2)
    pending, again = in_transaction(1, b"key", b"value"), batch(3, b"key-0", b"again")
    deleted = batch(4, b"key-1", None)
    aborted = {"batches": [a, pending, marker(2, False)], "aborted": [(7, 1, 2)]}
    rows = {
        "missing": ({}, [a, c], {"batches": [a, b, c]}, "offset 1 of t/0 is aborted or missing in the copy"),
        "changed": ({}, [a, b], {"batches": [a, batch(1, b"key-1", b"valuf")]}, "offset 1 of t/0 differs"),
        "returned": (COMPACT, [a, b], {"batches": [a]}, "offset 1 of t/0 has a value in the copy, and none at the source"),
        "undeleted": (COMPACT, [a, b], {"batches": [a, b, deleted]}, "offset 1 of t/0 has a value in the copy"),
        "aborted": ({}, [a, pending, marker(2, True)], aborted, "offset 1 of t/0 is in the copy, but aborted"),
        "compacted_there": (COMPACT, [a, b, c, again, deleted], {"batches": [c, again]}, None),
        "compacted_here": (COMPACT, [c, again], {"batches": [a, b, c, again, deleted]}, None),
    }
    return {f"verify/{name}": functools.partial(verify, *row) for name, row in rows.items()}


def commit(fleet, group, topic, offset, leader_epoch=-1):
    with contextlib.closing(fleet.consumer(group)) as consumer:
        offsets = [TopicPartition(topic, 0, offset, leader_epoch=leader_epoch)]
        fleet.until("a commit", lambda: not consumer.commit(offsets=offsets, asynchronous=False)[0].error)


def recopy(fleet):
    with copying(fleet, t=Log(plain(*range(10)))) as (source, target):
        source.groups["billing"] = ("t", 1)
        target.mirror("sync")
        commit(target, "billing", "t", 10)
        target.refuses("has failed", "mirror", "recopy", "old", "--topics", "t")
        for start, flags in ((0, ()), (2, ("--accept-loss",))):
            source.change("t", huge_at=10)
            await_failure(target, "t", "too large")
            source.change("t", huge_at=-1, start=start)
            if flags:
                target.refuses("has deleted the records of t/0 from offset 0 to 2", "mirror", "recopy", "old", "--topics", "t")
            target.mirror("recopy", "--topics", "t", *flags)
            target.mirror("sync")
            assert [record.offset for record in target.read("t")] == list(range(start, 10))
            assert target.committed("billing", "t") == [10]
        target.kill(1)
        target.start(1)
        target.mirror("promote", "--topics", "t")
        assert target.committed("billing", "t") == [10]


def auto_creation(fleet):
    def check(reserved, free):
        for topic in reserved:
            target.until("metadata", lambda topic=topic: client.list_topics(topic, timeout=5))
        target.until(f"a client to create {free}", lambda: client.list_topics(free, timeout=5).topics[free].partitions)
        listed = target.command("topic", "list")
        assert not any(topic in listed for topic in reserved), listed

    source = ScriptedSource(fleet)
    source.logs.update({"moved.a": Log([]), "moved.b": Log([])})
    with Target(source) as target:
        target.mirror("create", "--topics", "later.*,moved.*")
        client = target.producer({"allow.auto.create.topics": True})
        target.await_state("copying", *source.logs)
        target.mirror("promote", "--topics", "moved.a")
        check(("later.orders", "moved.new"), "other")
        target.mirror("promote", "--topics", "moved.b")
        check(("later.orders",), "moved.new")


def skipped(fleet):
    with copying(fleet, t=Log(plain(0))) as (source, target):
        target.mirror("create", "--topics", "t")
        target.create("taken", ONE)
        source.logs["taken"] = Log(plain(0))
        target.mirror("create", "--topics", "*")
        check_named(target, "topic 'taken' is skipped", "skipped")


def gap(fleet):
    with copying(fleet, t=Log(plain(0, 1)), trimmed=Log(plain(50), start=50)) as (source, target):
        source.change("t", batches=plain(802), start=802)
        await_end(target, "t", 803)
        target.until("the gap in the log", lambda: "from 2 to 802" in (target.home / "node-1.log").read_text())
        target.kill(1)
        target.start(1)
        assert "trimmed" not in target.mirror("sync"), "a source that was trimmed before the copy began is no gap"
        check_named(target, "t/0 has a gap", "gaps")


def gap_within_batch(fleet):
    trimmed = Log([batch(40, b"key", b"value", count=20)], start=50)
    with copying(fleet, t=Log(plain(0, 1)), trimmed=trimmed) as (source, target):
        source.change("t", batches=[batch(2, b"key", b"value", count=900)], start=802)
        await_end(target, "t", 902)
        assert "t/0 has a gap" in (said := target.mirror("sync")) and "trimmed" not in said, said
        target.until("the gap in the log", lambda: "from 2 to 802" in (target.home / "node-1.log").read_text())
        check_named(target, "t/0 has a gap", "gaps")


def live_group(source):
    for topic in ("classic", "consumer", "idle"):
        source.create(topic, ONE)
        write(source, topic)
    with Target(source) as target:
        target.mirror("create", "--topics", "classic,consumer,idle")
        with member(source, "classic", "classic", first := []), member(source, "consumer", "consumer", second := []):
            source.until("the groups to read", lambda: len(first) == len(second) == 10)
            for topic in ("classic", "consumer"):
                words = f"group \"librdkafka-{topic}\" still consumes '{topic}'"
                target.refuses(words, "mirror", "promote", "old", "--topics", topic, "--timeout", 3)
            target.mirror("promote", "--topics", "idle")
            check_named(target, words, "groups")
        commit(source, "late", "idle", 7)
        words = 'group "late" has committed offset 7 of idle/0 at the source'
        assert words in (said := target.mirror("sync")), said
        target.until("the late commit in the status", lambda: words in target.attempt("mirror", "status", "old"))


def share_group(source):
    def take(fleet, count):
        worker, offsets = ShareConsumer({"bootstrap.servers": fleet.servers, "group.id": "workers"}), []
        worker.subscribe(["jobs"])
        fleet.until("jobs", lambda: offsets.extend(job.offset() for job in worker.poll(0.2)) or len(offsets) >= count)
        worker.commit_sync()
        worker.close()
        return offsets

    source.create("jobs", ONE)
    source.command("group", "alter", "workers", "--set", "share.auto.offset.reset=earliest")
    write(source, "jobs")
    take(source, 10)
    write(source, "jobs")
    with Target(source) as target:
        target.mirror("create", "--topics", "jobs")
        check_named(target, 'share group "workers" has a backlog from offset 10 of jobs/0', "share-groups")
        assert take(target, 10) == list(range(10, 20))


def transactions(fleet):
    with copying(fleet, t=Log(plain(0, 1))) as (source, target):
        source.groups.update(busy=("t", None), stopped=("t", 1))
        check_named(target, 'group "busy" still commits offsets in transactions', "groups")
        assert target.committed("stopped", "t") == [1]


def many_groups(fleet):
    with copying(fleet, t=Log(plain(0))) as (source, target):
        source.group_delay_s = 0.1
        source.groups.update({f"group-{n}": ("t", 1) for n in range(4000)})
        target.refuses("of 4000 groups are copied: give a longer --timeout", "mirror", "sync", "old", "--timeout", 2)


def offsets_go_back(fleet):
    with copying(fleet, t=Log(plain(0, 1))) as (_, target), contextlib.closing(target.consumer("moved")) as consumer:
        commit(target, "moved", "t", 2, leader_epoch=1 << 20)
        (found,) = target.until("the offset", lambda: consumer.committed([TopicPartition("t", 0)], 5))
        assert found.offset == 2 and found.leader_epoch in (None, -1), f"{found} has the epoch {found.leader_epoch}"


def failing_back(fleet):
    with copying(fleet, back=Log(plain(0)), forgotten=Log(plain(0))) as (source, target):
        target.mirror("promote", "--topics", "*")
        source.change("back", batches=plain(0, 1), epoch=2 << 20)
        # A new topic shows that the mirror has seen this epoch.
        source.logs["later"] = Log([])
        target.await_state("copying", "later")
        source.change("forgotten", batches=plain(0, 1))
        target.await_state("stranded", "forgotten")
        assert status(target)["topics"][0]["state"] == "promoted"


def drop_sources(target, n):
    target.stop(n)
    target.nodes[n].command.append("--set=mirror.sources_dir=none")
    target.start(n)
    target.settle()


def sourceless_follows(fleet):
    with copying(fleet, 3, t=Log(plain(0))) as (source, target):
        drop_sources(target, n := target.partitions("t")["t:0"]["replicas"][0])
        target.run("partition", "elect", "t", "--timeout", 2)
        source.change("t", batches=source.logs["t"].batches + plain(1))
        await_end(target, "t", 2)
        assert target.partitions("t")["t:0"]["leader"] != n


def sourceless_seals(fleet):
    with copying(fleet, t=Log(plain(0))) as (_, target):
        drop_sources(target, 1)
        target.mirror("promote", "--topics", "t", "--accept-loss")
        write(target, "t")


def huge_batch(fleet):
    with copying(fleet, huge=Log(plain(0)), other=Log(plain(0))) as (source, target):
        source.change("huge", batches=source.logs["huge"].batches + plain(1), huge_at=1)
        source.change("other", batches=source.logs["other"].batches + plain(1))
        await_failure(target, "huge", "huge/0 has a batch that is too large")
        assert "but topic 'huge' is `failed`" in (said := target.mirror("verify")), said
        target.mirror("promote", "--topics", "other")


def ahead(fleet):
    def take(topic):
        record = consumer.poll(0.2)
        return record is not None and not record.error() and record.topic() == topic and [record.offset()]

    with (
        copying(fleet, t=Log(plain(*range(10))), other=Log(plain(0))) as (_, target),
        contextlib.closing(target.consumer("ahead", {"auto.offset.reset": "earliest"})) as consumer,
    ):
        consumer.assign([TopicPartition("t", 0, 50, leader_epoch=0), TopicPartition("other", 0, 0)])
        target.until("the consumer to fetch", lambda: take("other"))
        target.mirror("promote", "--topics", "t", "--accept-loss")
        write(target, "t", 3)
        assert (first := target.until("a record", lambda: take("t"))) == [10], first


def old_timestamps(fleet):
    with copying(fleet, t=Log(plain(0), {"message.timestamp.difference.max.ms": 2**63 - 1})) as (_, target):
        target.mirror("promote", "--topics", "t")
        errors, producer = [], target.producer()
        producer.produce("t", b"early", timestamp=int(time.time() + 7200) * 1000, on_delivery=lambda error, _: errors.append(error))
        target.until("an answer", lambda: producer.flush(1) == 0)
        assert errors and not any(errors), errors


def old_producer(fleet):
    with copying(fleet, t=Log([*plain(0), batch(1, b"odd", b"value", producer=5, epoch=-1), *plain(2)])) as (_, target):
        target.mirror("verify")
        assert [record.key for record in target.read("t")] == [b"key-0", b"odd", b"key-2"]


def version_1(home, request):
    """Signs a request as an old OpenSSL did. A new one makes version 3 even without extensions."""

    def split(der):
        """Returns the header and the content of the first value, and what follows it."""
        size = 2 + (der[1] - 0x80 if der[1] > 0x80 else 0)
        end = size + (int.from_bytes(der[2:size]) if size > 2 else der[1])
        return der[:size], der[size:end], der[end:]

    def wrap(tag, content):
        size = len(content).to_bytes(1 + (len(content) > 255))
        return bytes([tag] + [0x80 + len(size)] * (len(content) > 127)) + size + content

    _, rest, after = split(split(openssl(home, "x509 -req -days 2 -CA ca.crt -CAkey ca.key -outform DER", request))[1])
    fields = b""
    while rest:
        header, content, rest = split(rest)
        # The version and the extensions have tags of their own.
        fields += header + content if header[0] < 0xA0 else b""
    signed, algorithm = wrap(0x30, fields), b"".join(split(after)[:2])
    signature = wrap(3, b"\0" + openssl(home, "dgst -sha256 -sign ca.key", signed))
    return ssl.DER_cert_to_PEM_cert(wrap(0x30, signed + algorithm + signature)).encode()


def certificates(fleet):
    source, home = ScriptedSource(fleet), fleet.home
    new = "-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for ca in ("ca", "other"):
        openssl(home, f"req -x509 -days 2 {new} -subj /CN=ca -keyout {ca}.key -out {ca}.crt")
    request = openssl(home, f"req {new} -subj /CN=broker -keyout broker.key")
    (home / "leaf.cnf").write_text("basicConstraints=CA:FALSE")
    (home / "v3.crt").write_bytes(openssl(home, "x509 -req -days 2 -CA ca.crt -CAkey ca.key -extfile leaf.cnf", request))
    (home / "v1.crt").write_bytes(version_1(home, request))
    (home / "host.cnf").write_text("subjectAltName=IP:127.0.0.1")
    long_serial = f"x509 -req -days 2 -CA ca.crt -CAkey ca.key -extfile host.cnf -set_serial 0x{'12' * 24}"
    (home / "long.crt").write_bytes(openssl(home, long_serial, request))
    create = ("mirror", "create", "old", "--topics", "*")
    old = (("v1", "is X.509 v1", "TLSv1_2"), ("v1", "is X.509 v1", "TLSv1_3"), ("v3", "alternative names", "TLSv1_3"))

    def serve(kind, newest):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.maximum_version = ssl.TLSVersion[newest]
        tls.load_cert_chain(home / f"{kind}.crt", home / "broker.key")
        source.tls = tls

    def check_refused(cause, **keys):
        target.reach(bootstrap=source.servers, **keys)
        target.refuses(cause, *create)

    def check_taken(**keys):
        target.reach(bootstrap=source.servers, **keys)
        target.command(*create)
        target.mirror("delete")

    with Target(source) as target:
        # The refusals come first, since a mirror that has run may leave a connection behind.
        for kind, lack, newest in old:
            serve(kind, newest)
            check_refused(lack, tls_ca="../ca.crt", tls_names="another")
            check_refused("no TLS with", tls_ca="../other.crt", tls_names="broker")
            check_refused("no TLS with", tls_ca="../other.crt", tls_pin="../ca.crt")
        serve("long", "TLSv1_3")
        check_refused("no TLS with", tls_ca="../other.crt")
        check_taken(tls_ca="../ca.crt")
        for kind, _, newest in old:
            serve(kind, newest)
            check_taken(tls_ca="../ca.crt", tls_names="another,broker")
            check_taken(tls_ca="../other.crt", tls_pin=f"../{kind}.crt")


def thousand(source):
    source.create("wide", ONE * 1000)
    producer = source.producer()
    for index in range(1000):
        producer.produce("wide", b"value", partition=index)
    source.until("the records", lambda: producer.flush(1) == 0)
    with Target(source) as target:
        target.mirror("create", "--topics", "wide")
        target.mirror("sync")
        began = time.monotonic()
        target.mirror("promote", "--topics", "wide")
        return f"promoted in {time.monotonic() - began:.2f} s"


SINGLE = {"count": 1, "settings": PROMPT}
RECORDS = {
    "tombstone/raised": functools.partial(tombstone, 25_000, 86_400_000),
    "tombstone/young_copy": functools.partial(tombstone, 3_600_000, 3_600_000),
    "marker": lost_marker,
    **differences(),
    **named(recopy, huge_batch, ahead, certificates),
}
REST = {
    **named(auto_creation, skipped, gap, gap_within_batch, live_group, share_group, transactions, many_groups),
    "way_back/offsets": offsets_go_back,
    "way_back/failing_back": failing_back,
    "sourceless/follows": sourceless_follows,
    "sourceless/seals": sourceless_seals,
    "old_kafka/timestamps": old_timestamps,
    "old_kafka/producer": old_producer,
}

if __name__ == "__main__":
    main(__doc__, [(SINGLE, RECORDS), (SINGLE, REST)], [(SINGLE, named(thousand))], alone=("thousand",))
