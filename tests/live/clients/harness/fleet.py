"""A cluster whose nodes a test stops, kills and starts, with the commands and clients that look at it."""

import collections
import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import time

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)
from harness.nodes import DIRECT, PATIENCE_S, TIMEOUTS, Nodes, wait_for
from harness.volatile_disk import VolatileDisk
from kafka.errors import KafkaError as AdminError

from kafka import KafkaAdminClient
from kafka import TopicPartition as Place

# Files and memory are so small that a few megabytes reach segments, checkpoints and reads from the disk.
SMALL = {
    "storage.journal_file_bytes": "1MiB",
    "storage.checkpoint_bytes": "1MiB",
    "storage.tail_bytes": "1MiB",
    "cluster.topic_defaults.batch_bytes_max": "256KiB",
}
# A shard adopts journal files as segments only if its memory holds more than two of them.
ADOPTING = SMALL | {"storage.tail_bytes": "3MiB"}
# No test writes enough for a checkpoint to be due.
NO_CHECKPOINT = {"storage.checkpoint_bytes": "128MiB", "storage.journal_bytes_max": "512MiB"}
STEADY = {
    # Beyond this wait an election may lose records, so no machine may be slow enough to reach it.
    "cluster.replication.election_wait_ms": 600_000,
    # Most tests rely on partitions staying where they are.
    "cluster.balance": "advise",
}
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01}
# What a topic has if neither it nor a node's file says otherwise.
DEFAULTS = {"highwater.durability": "fsync", "min.insync.replicas": 1}
# What nodes log when a leader changes without a drain, which may lose records that were acknowledged with `acks=1`.
UNDRAINED = re.compile(rb"fencing node|disk stands still|acks=1 may be lost")

Record = collections.namedtuple("Record", "offset key value headers")


def has_key(defaults, key):
    """Whether the output of `config show-default` has the key's last part within its section."""
    first, *rest = key.split(".")
    section = re.search(rf"^{first}:.*?(?=^\w|\Z)", defaults, re.MULTILINE | re.DOTALL)
    return section is not None and (not rest or rest[-1] + ":" in section[0])


def create_topic(admin, topic):
    def exists():
        # Nodes that have only just started take no replicas yet. An attempt that timed out may still create the topic.
        failure = admin.create_topics([topic], operation_timeout=60)[topic.topic].exception()
        return failure is None or failure.args[0].code() == KafkaError.TOPIC_ALREADY_EXISTS

    wait_for("the topic to be created", exists)


class Unready(Exception):
    """The cluster cannot answer now. `Fleet.until` asks again."""


class Fleet:
    """`count` nodes in `home`, of which the first three found the cluster. A single one stands alone.

    They run `program`, if there is one that embeds the engine and takes the arguments of `binary serve`. With a
    `file_system`, each node's data is on a `VolatileDisk`."""

    # Only ends what hangs.
    patience_s = PATIENCE_S
    # The values of `cores.io`, which the nodes take in turn.
    backends = ()
    disks = ()

    def __init__(
        self, binary, home, count=3, settings=SMALL, network=None, launcher=(), program=None, timeouts=TIMEOUTS, file_system=None
    ):
        self.binary, self.home, self.network, self.down = binary, home, network, set()
        self.paused, self.topics = set(), {}
        # Nodes whose journal lost files under them. They may end with status 5 and ask for a restart.
        self.may_end = set()
        home.mkdir(parents=True)
        if file_system:
            self.disks = [VolatileDisk(file_system, self.data(n)) for n in range(1, count + 1)]
        self.nodes = Nodes(home, count, timeouts, network)
        # An older binary, on which the tests are seen to fail, is not given keys that it would refuse.
        known = subprocess.run([binary, "config", "show-default"], capture_output=True, text=True, check=True).stdout
        settings = {key: value for key, value in (STEADY | settings).items() if has_key(known, key)}
        for n in range(1, count + 1):
            own = settings | {"cores.shard_count": 2 + n % 2}
            if self.backends:
                own["cores.io"] = self.backends[(n - 1) % len(self.backends)]
            if peers := self.nodes.peers:
                own |= {"cluster.seeds": f"[{','.join(peers[:3])}]", "cluster.rack": f"rack-{n}"}
                own.setdefault("cluster.topic_defaults.min_insync_replicas", 2)
            self.nodes.launch(n, program or binary, [f"{key}={value}" for key, value in own.items()], launcher)
        self.servers = ",".join(f"{node.host}:{node.client}" for node in self.nodes.values())
        self.client = {"bootstrap.servers": self.servers, "log_level": 0, "enable.metrics.push": False}
        self.client |= {"allow.auto.create.topics": False, "reconnect.backoff.max.ms": 500, "retry.backoff.max.ms": 300}
        # Only a refresh tells the client that the node which it takes for the controller is gone. The age is the default's.
        self.admin = AdminClient(self.client | {"topic.metadata.refresh.interval.ms": 2000, "metadata.max.age.ms": 900_000})

    def close(self):
        for disk in self.disks:
            disk.release()
        self.kill(*self.nodes)
        for disk in self.disks:
            disk.unmount()

    # Processes

    def data(self, n):
        return self.home / f"node-{n}"

    def note(self, n, what):
        """Writes into a node's log what the test did to it."""
        os.write(self.nodes[n].log.fileno(), f"--- {time.strftime('%T', time.gmtime())} the test: {what}\n".encode())

    def log(self, n):
        return (self.home / f"node-{n}.log").read_text(errors="replace").splitlines()

    def last_lines(self, n, count):
        return self.log(n)[-count:]

    def undrained_changes(self):
        return sum(len(UNDRAINED.findall((self.home / f"node-{n}.log").read_bytes())) for n in self.nodes)

    def running(self):
        return [n for n in self.nodes if n not in self.down | self.paused]

    def start(self, *numbers):
        for n in numbers:
            self.note(n, "start")
            self.nodes[n].start()
            self.may_end.discard(n)
            self.down.remove(n)

    def stop(self, *numbers):
        self.down.update(numbers)
        for n in numbers:
            self.nodes[n].process.terminate()
        for n in numbers:
            status = self.nodes[n].process.wait(self.patience_s)
            assert status == 0, f"node {n} was told to stop and ended with status {status}"

    def kill(self, *numbers):
        """Freezes all of them first, so that none sees another one die."""
        self.pause(*numbers)
        self.down.update(numbers)
        for n in numbers:
            self.nodes[n].process.kill()
            self.nodes[n].process.wait()
            self.note(n, "kill")
        self.paused.difference_update(numbers)

    def cut_power(self, surviving, seed, flushes):
        """Cuts the power of all nodes when the first disk has done `flushes` more flushes and is asked for another. The nodes
        stay down, and their disks are mounted again. `VolatileDisk.cut` explains `surviving`."""
        for n, disk in enumerate(self.disks):
            disk.cut(surviving, f"{seed}-{n}", flushes)
        self.until("a flush", lambda: any(disk.is_cut() for disk in self.disks))
        for n, disk in enumerate(self.disks):
            disk.cut(surviving, f"{seed}-{n}")
        wait_for("all disks to fail", lambda: all(disk.is_cut() for disk in self.disks))
        # No node may see its disk answer again.
        for node in self.nodes.values():
            node.process.kill()
        self.close()
        for disk in self.disks:
            disk.mount()

    def pause(self, *numbers):
        self.paused.update(numbers)
        for n in numbers:
            self.nodes[n].process.send_signal(signal.SIGSTOP)
        for n in numbers:
            if self.nodes[n].process.returncode is None:
                os.waitid(os.P_PID, self.nodes[n].process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self, *numbers):
        for n in numbers:
            self.nodes[n].process.send_signal(signal.SIGCONT)
        self.paused.difference_update(numbers)

    def check_alive(self):
        for n in self.running():
            status = self.nodes[n].process.poll()
            # A program that embeds a node ends with its own status, and may print a backtrace after the reason.
            if status in (1, 5) and n in self.may_end and any("then restart" in line for line in self.last_lines(n, 100)):
                self.down.add(n)
                self.start(n)
                continue
            assert status is None, f"node {n} ended by itself with status {status}: {self.last_lines(n, 2)}"

    def until(self, what, look):
        """Waits as `wait_for` does, and fails at once if a node ends by itself."""

        def look_at_living():
            self.check_alive()
            return look()

        return wait_for(what, look_at_living, self.patience_s, 0.5, (Unready, KafkaException, AdminError, OSError))

    # Commands

    def run(self, *words, at=None):
        """Returns the command's status, its results, and all that it printed."""
        nodes = [self.nodes[n] for n in ([at] if at else self.running())]
        places = {
            "HIGHWATER_ADMIN": ",".join(f"127.0.0.1:{node.admin}" for node in (nodes[:1] if self.network else nodes)),
            "HIGHWATER_BOOTSTRAP": ",".join(f"{node.host}:{node.client}" for node in nodes),
        }
        # Without a login, only a node's own host may make changes.
        command = [*(nodes[0].launcher if self.network else ()), self.binary, *map(str, words)]
        done = subprocess.run(
            command, capture_output=True, text=True, env=os.environ | places, timeout=self.patience_s, check=False
        )
        said = (done.stdout + done.stderr).strip()
        assert done.returncode != 2, f"`{' '.join(map(str, words))}` is not understood: {said[:200]}"
        return done.returncode, done.stdout, said

    def attempt(self, *words, at=None):
        status, results, said = self.run(*words, at=at)
        if status:
            raise Unready(f"status {status}: {said[-1500:]}")
        return results

    def command(self, *words, at=None):
        """Repeats a command until it succeeds."""
        return self.until(f"`{' '.join(map(str, words))}`", lambda: [self.attempt(*words, at=at)])[0]

    def settle(self):
        self.until("the nodes to be ready", lambda: all(self.nodes[n].is_ready() for n in self.nodes))
        self.command("cluster", "wait", "--timeout", 5)

    def verify(self):
        """Has all nodes check and repair their files."""
        self.command("log", "verify")
        self.settle()
        damaged = lambda: sum(self.metric(n, "damaged_replicas") for n in self.nodes)
        self.until("no replica to count as damaged", lambda: damaged() == 0)

    def metric(self, n, name, **labels):
        """The sum of a metric's values that have these labels."""
        node = self.nodes[n]
        text = DIRECT.open(f"http://{node.host}:{node.admin}/metrics", timeout=self.patience_s).read().decode()
        lines = re.findall(rf"^highwater_{name}[{{ ].*", text, re.MULTILINE)
        found = [line for line in lines if all(f'{key}="{value}"' in line for key, value in labels.items())]
        if not found:
            raise Unready(f"node {n} has no metric {name} {labels or ''}")
        return int(sum(float(line.split()[-1]) for line in found))

    def fenced(self):
        return {node["id"] for node in json.loads(self.attempt("cluster", "status", "--json"))["nodes"] if node["fenced"]}

    def partitions(self, *names, at=None):
        """The state of partitions by their names, `TOPIC:INDEX`."""
        found = json.loads(self.command("partition", "list", *names, "--json", at=at))
        return {f"{each['topic']}:{each['partition']}": each for each in found}

    def leads(self, n, *names):
        """Whether all running nodes take node `n` for the leader."""
        return all(each["leader"] == n for at in self.running() for each in self.partitions(*names, at=at).values())

    def lead(self, n, *names):
        """Makes node `n` the leader of topics or partitions that it has a replica of."""
        by_others = collections.defaultdict(list)
        for name, each in self.partitions(*names).items():
            assert n in each["replicas"], f"node {n} has no replica of {name}"
            if each["replicas"][0] != n:
                by_others[tuple(sorted(set(each["replicas"]) - {n}))].append(name)
        for others, some in by_others.items():
            self.command("partition", "move", *some, "--to", ",".join(map(str, (n, *others))))

        def is_elected():
            if self.leads(n, *names):
                return True
            self.attempt("partition", "elect", *names, "--timeout", 5)

        self.until(f"node {n} to lead {' '.join(names)}", is_elected)

    def as_leader(self, n, names, look):
        """Returns what `look` finds while node `n` leads. A damaged node may hand the lead on meanwhile: then it is
        given back, and `look` is called again."""

        def once():
            self.lead(n, *names)
            found = look()
            return self.leads(n, *names) and [found]

        return self.until(f"node {n} to keep the lead of {' '.join(names)}", once)[0]

    @contextlib.contextmanager
    def other_admin(self):
        """kafka-python's admin client, for the requests that librdkafka lacks."""
        servers = [f"{self.nodes[n].host}:{self.nodes[n].client}" for n in self.running()]
        with contextlib.closing(KafkaAdminClient(bootstrap_servers=servers, request_timeout_ms=10_000)) as admin:
            yield admin

    def reassign(self, topic, partition, replicas):
        """Starts a move as Kafka's tools do, which also take a node that is down."""

        def is_accepted():
            with self.other_admin() as admin:
                return not any(admin.alter_partition_reassignments({Place(topic, partition): replicas}).values())

        self.until(f"a move of {topic}:{partition} to {replicas}", is_accepted)

    # Topics and records

    def create(self, topic, replicas=((1, 2, 3),), config=None):
        """Creates a topic with a partition for each list of replicas."""
        config = {"highwater.durability": "fsync", "min.insync.replicas": min(2, len(replicas[0]))} | (config or {})
        config = {key: str(value) for key, value in config.items()}
        new = NewTopic(topic, len(replicas), replica_assignment=list(map(list, replicas)), config=config)

        def exists():
            failure = self.admin.create_topics([new], request_timeout=10)[topic].exception()
            if failure and failure.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                raise failure
            return True

        self.until(f"the topic {topic}", exists)
        self.topics[topic] = len(replicas)
        # A client that asks a node too early waits long before it asks again.
        for n in self.running():
            self.partitions(topic, at=n)

    def delete(self, *topics):
        for topic in topics:
            self.until(f"the deletion of {topic}", lambda topic=topic: self.is_deleted(topic))
            del self.topics[topic]

    def is_deleted(self, topic):
        failure = self.admin.delete_topics([topic], request_timeout=10)[topic].exception()
        return not failure or failure.args[0].code() == KafkaError.UNKNOWN_TOPIC_OR_PART

    def alter(self, topic, key, value):
        self.command("topic", "alter", topic, "--set", f"{key}={value}")

    def throttle(self, bytes_per_second: int) -> None:
        """Limits what each node sends to throttled replicas, as Kafka's tools do."""
        rate = ConfigEntry("leader.replication.throttled.rate", str(bytes_per_second), incremental_operation=AlterConfigOpType.SET)
        for n in self.running():
            node = ConfigResource("broker", str(n), incremental_configs=[rate])
            ask = lambda node=node: [self.admin.incremental_alter_configs([node], request_timeout=10)[node].result()]
            self.until(f"node {n} to take a throttle", ask)

    def delete_before(self, topic, offset, partition=0):
        def ask():
            self.admin.list_topics(topic, timeout=5)
            (answer,) = self.admin.delete_records([TopicPartition(topic, partition, offset)], request_timeout=10).values()
            return answer.result()

        self.until(f"the deletion of {topic}:{partition} before {offset}", ask)

    def folder(self, n, topic, partition=0):
        (described,) = json.loads(self.command("topic", "describe", topic, "--json"))
        return self.data(n) / "partitions" / f"{described['topic_id']}-{partition}"

    def offset(self, topic, partition=0, which="end"):
        """The `start` of a partition, its last `stable` offset, or its `end`."""
        spec = OffsetSpec.earliest() if which == "start" else OffsetSpec.latest()
        level = IsolationLevel.READ_COMMITTED if which == "stable" else IsolationLevel.READ_UNCOMMITTED

        def ask():
            # The client keeps a leader that is out of date, whatever errors it gets.
            self.admin.list_topics(topic, timeout=5)
            answers = self.admin.list_offsets({TopicPartition(topic, partition): spec}, isolation_level=level, request_timeout=5)
            return [answer.result().offset for answer in answers.values()]

        return self.until(f"the {which} offset of {topic}:{partition}", ask)[0]

    def await_stable(self, topic, partition=0):
        def is_stable():
            stable, end = self.offset(topic, partition, "stable"), self.offset(topic, partition)
            if stable < end:
                raise Unready(f"it is {stable}, and the end is {end}")
            return True

        self.until(f"the last stable offset of {topic}:{partition} to reach the end", is_stable)

    def producer(self, settings=None):
        own = {"enable.idempotence": True, "batch.size": 200_000, "message.timeout.ms": 0, "linger.ms": 20}
        return Producer(self.client | own | (settings or {}))

    def transactional(self, name):
        producer = self.producer({"transactional.id": name, "transaction.timeout.ms": 900_000})
        self.retried(producer.init_transactions)
        return producer

    def retried(self, call, *arguments):
        """Calls a method of a transactional producer until it succeeds or fails for good."""

        def once():
            try:
                call(*arguments, 5)
            except KafkaException as failed:
                assert failed.args[0].retriable(), f"{call.__name__}: {failed}"
                raise
            return True

        self.until(call.__name__, once)

    def write(self, producer, topic, pairs, partition=0, batch=10):
        """Writes keys and values, at most `batch` together, and waits until all are acknowledged."""
        errors, pairs = [], iter(pairs)
        while some := list(itertools.islice(pairs, batch)):
            for key, value in some:
                producer.produce(topic, value, key, partition, on_delivery=lambda error, _: errors.append(error))
            try:
                self.until(f"acknowledgements from {topic}", lambda: producer.flush(1) == 0 or any(errors))
            except SystemError as fatal:
                # So the client reports a fatal error that comes while a callback runs.
                errors.append(fatal.__cause__)
            assert not any(errors), f"a write to {topic} failed: {next(filter(None, errors))}"

    def consumer(self, group, settings=None):
        own = {"group.id": group, "enable.auto.commit": False, "isolation.level": "read_committed", "check.crcs": True}
        return Consumer(self.client | own | {"fetch.error.backoff.ms": 100, "fetch.queue.backoff.ms": 10} | (settings or {}))

    def committed(self, group, topic, partitions=(0,)):
        with contextlib.closing(self.consumer(group)) as consumer:

            def ask():
                found = consumer.committed([TopicPartition(topic, partition) for partition in partitions], 5)
                return not any(each.error for each in found) and [each.offset for each in found]

            return self.until(f"the offsets of the group {group}", ask)

    def read(self, topic, partition=0, until_error=None, start=OFFSET_BEGINNING):
        """Returns the committed records. The consumer must be told of no damage, unless `until_error` is the code that
        it waits for instead of the end."""
        settings = {"enable.partition.eof": True, "fetch.wait.max.ms": 20, "auto.offset.reset": "earliest"}
        records, errors, end = [], set(), time.monotonic() + self.patience_s
        with contextlib.closing(self.consumer("no-members", settings)) as consumer:
            # A consumer that does not know the leader yet rests for half a second.
            self.until(f"the metadata of {topic}", lambda: consumer.list_topics(topic, timeout=5))
            consumer.assign([TopicPartition(topic, partition, start)])
            while time.monotonic() < end:
                if (message := consumer.poll(0.2)) is None:
                    self.check_alive()
                elif not (error := message.error()):
                    records.append(Record(message.offset(), message.key(), message.value(), dict(message.headers() or ())))
                elif error.code() == (until_error or KafkaError._PARTITION_EOF):
                    return records
                else:
                    is_bad = error.code() in (KafkaError.INVALID_MSG, KafkaError._BAD_MSG, KafkaError._PARTITION_EOF)
                    assert not is_bad, f"a consumer of {topic}:{partition} got {error} after {len(records)} records"
                    errors.add(error.name())
        raise AssertionError(f"a consumer of {topic}:{partition} hangs after {len(records)} records; errors: {sorted(errors)}")
