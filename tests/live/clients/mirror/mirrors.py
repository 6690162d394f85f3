"""What the tests of mirrors share: a cluster that copies, the load on its source, a group's member, and the comparison."""

import collections
import concurrent.futures
import contextlib
import itertools
import json
import sys
import threading

from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, TopicPartition
from harness.case_runner import FLEETS
from harness.common import CODECS, same, stored_batches
from harness.fleet import COMPACTED, SMALL, Fleet, Unready

LOADED = {"plain": {}, "compacted": COMPACTED | {"segment.ms": 1000}, "transactional": {}}
REPLICAS = ((1, 2, 3), (2, 3, 1), (3, 1, 2))
PROMPT = SMALL | {"cluster.groups.first_rebalance_delay_ms": 0}

Record = collections.namedtuple("Record", "offset key value timestamp headers")


class Target(Fleet):
    """A cluster whose file `old.yaml` leads to `source`. Leaving a `with` block kills it."""

    def __init__(self, source, count=1):
        home = source.home / f"target-{len(FLEETS)}"
        super().__init__(source.binary, home, count, PROMPT | {"mirror.sources_dir": home, "cluster.topic_defaults.replication_factor": count})
        FLEETS.append(self)
        self.source = source
        self.reach(bootstrap=source.servers)

    def __enter__(self):
        self.settle()
        return self

    def __exit__(self, failure, *_):
        self.close()
        for n in self.nodes if failure else ():
            print(f"target node {n}", *self.last_lines(n, 15), sep="\n  ", file=sys.stderr)

    def reach(self, **keys):
        (self.home / "old.yaml").write_text("".join(f"{key}: {value}\n" for key, value in keys.items()))

    def mirror(self, verb, *words):
        return self.command("mirror", verb, "old", *words)

    def refuses(self, cause, *words):
        """Repeats a command until it names `cause`. It must never succeed."""

        def is_named():
            status, _, said = self.run(*words)
            assert status, f"`{' '.join(map(str, words))}` succeeded: {said}"
            if status != 1 or cause not in said:
                raise Unready(f"status {status}: {said}")
            return True

        self.until(f"a refusal with `{cause}`", is_named)

    def await_status(self, what, holds):
        """Waits until `holds` is true of the mirror's error and of its topics by name. No topic may fail."""

        def look():
            _, results, said = self.run("mirror", "status", "old", "--json")
            status = json.loads(results or "{}")
            topics = {topic["name"]: topic for topic in status.get("topics", ())}
            assert all(topic["state"] != "failed" for topic in topics.values()), said
            if not (topics and holds(status["error"], topics)):
                raise Unready(said)
            return True

        self.until(what, look)

    def await_state(self, state, *names):
        self.await_status(f"{names} to be {state}", lambda _, topics: all(topics.get(name, {}).get("state") == state for name in names))

    def await_progress(self):
        """Waits until each loaded partition has a record that the source has yet to get."""
        ends = {(topic, index): self.source.offset(topic, index) for topic in LOADED for index in range(len(REPLICAS))}
        self.await_status("the copies to go on", lambda *_: all(self.offset(*place) > end for place, end in ends.items()))

    def check_equal(self, topic, is_compacted=False):
        """Each side compacts at its own time, so only the last record of each key counts there."""
        both = (self, self.source)
        for isolation in ["read_committed"] + ["read_uncommitted"] * (not is_compacted):
            ours, theirs = (records(side, topic, isolation) for side in both)
            same(ours, theirs, f"partitions of {topic}")
            for index in theirs:
                found = (latest(side[index]) if is_compacted else side[index] for side in (ours, theirs))
                same(*found, f"records of {topic}:{index} with {isolation}")
        for index in theirs:
            bounds = [[side.offset(topic, index, which) for which in ("start", "stable", "end")] for side in both]
            same(*bounds, f"bounds of {topic}:{index}")
            if not is_compacted and bounds[0][0] == 0:
                same(*(batches(side, topic, index) for side in both), f"batches of {topic}:{index}")


def latest(found):
    return sorted({record.key: record for record in found}.values())


def records(fleet, topic, isolation="read_committed"):
    """Returns the records of each partition."""
    settings = {"isolation.level": isolation, "enable.partition.eof": True, "fetch.wait.max.ms": 20, "auto.offset.reset": "earliest"}
    with contextlib.closing(fleet.consumer("no-members", settings)) as consumer:
        unread = set(fleet.until(f"the metadata of {topic}", lambda: consumer.list_topics(topic, timeout=5).topics[topic].partitions))
        found = {index: [] for index in sorted(unread)}
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in unread])

        def is_read():
            while unread and (each := consumer.poll(0.2)) is not None:
                if not (error := each.error()):
                    found[each.partition()].append(Record(each.offset(), each.key(), each.value(), each.timestamp(), each.headers()))
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(each.partition())
            return not unread

        fleet.until(f"the end of {topic}", is_read)
        return found


def batches(fleet, topic, index):
    def ask():
        known = fleet.admin.list_topics(topic, timeout=5)
        try:
            leader = known.brokers[known.topics[topic].partitions[index].leader]
            return [stored_batches(f"{leader.host}:{leader.port}", topic, index)]
        except (KeyError, AssertionError) as moved:
            raise Unready(moved) from None

    return fleet.until(f"the batches of {topic}:{index}", ask)[0]


def create_loaded(source):
    for topic, config in LOADED.items():
        source.create(topic, REPLICAS, config)


def await_compaction(source):
    has_gaps = lambda found: found and len(found) <= found[-1].offset
    source.until("the source to compact", lambda: any(map(has_gaps, records(source, "compacted").values())))


@contextlib.contextmanager
def running(*jobs):
    """Runs each job on a thread, with an event that is set when the block ends."""
    stop, pool = threading.Event(), concurrent.futures.ThreadPoolExecutor(len(jobs))
    outcomes = [pool.submit(job, stop) for job in jobs]
    try:
        yield
    finally:
        stop.set()
        pool.shutdown(wait=False)
    for outcome in outcomes:
        outcome.result(Fleet.patience_s)


def load(fleet):
    """Writes every codec, tombstones, and the interleaved transactions of two producers that abort every third."""

    def send(producer, topic, turn):
        for n in range(9 * turn, 9 * turn + 9):
            value = None if topic == "compacted" and n % 7 == 0 else b"record %d, " % n * 10
            producer.produce(topic, value, b"key-%d" % (n % 30 if n % 11 else n), n % 3, headers={"n": str(n)})

    def produce(stop):
        producers, turns = [fleet.producer({"compression.type": codec}) for codec in CODECS], itertools.count()
        while not stop.wait(0.1):
            turn = next(turns)
            for topic in ("plain", "compacted"):
                send(producers[turn % len(producers)], topic, turn)
        assert not any(producer.flush(fleet.patience_s) for producer in producers), "records are not acknowledged"

    def transact(name, stop):
        turns = itertools.count()
        while fleet.running():
            # After any failure, the next producer ends the open transaction.
            with contextlib.suppress(KafkaException, SystemError):
                producer = fleet.producer({"transactional.id": name, "transaction.timeout.ms": 900_000})
                producer.init_transactions(60)
                while not stop.is_set():
                    producer.begin_transaction()
                    send(producer, "transactional", turn := next(turns))
                    producer.flush(60)
                    stop.wait(0.2)
                    (producer.abort_transaction if turn % 3 == 1 else producer.commit_transaction)(60)
                return

    return running(produce, lambda stop: transact("first", stop), lambda stop: transact("second", stop))


def member(fleet, protocol, topic, seen):
    """Runs a member of the group `librdkafka-PROTOCOL`, which adds partitions and offsets to `seen` and commits them."""

    def consume(stop):
        settings = {"group.protocol": protocol, "auto.offset.reset": "earliest"}
        with contextlib.closing(fleet.consumer(f"librdkafka-{protocol}", settings)) as consumer:
            consumer.subscribe([topic])
            while not stop.is_set():
                if some := [(each.partition(), each.offset()) for each in consumer.consume(1000, 0.3) if not each.error()]:
                    ends = [TopicPartition(topic, index, offset + 1) for index, offset in dict(some).items()]
                    commit = lambda ends=ends: not any(each.error for each in consumer.commit(offsets=ends, asynchronous=False))
                    fleet.until("a commit", commit)
                    seen.extend(some)

    return running(consume)


def check_read_once(fleet, topic, readers):
    """`readers` has, by name, the growing lists of the partitions and offsets that each has seen."""
    expected = [(index, record.offset) for index, found in records(fleet, topic).items() for record in found]
    for name, seen in readers.items():
        fleet.until(f"{name} to reach the end", lambda seen=seen: dict(seen) == dict(expected))
        same(sorted(seen), expected, f"offsets of {name}")
