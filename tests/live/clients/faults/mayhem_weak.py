"""The writers of `mayhem.py` whose records some faults may lose. After every other fault, all must be there."""

from confluent_kafka import OFFSET_BEGINNING
from faults.mayhem_clients import Client, partitions_of
from harness.fleet import DEFAULTS, Unready

# Leaders change, but only by plan.
PLANNED = {"election", "drain", "stop", "kill_worker", "pause_workers"}
# At most one node loses its memory or its disk.
OF_ONE_NODE = PLANNED | {"kill", "pause", "cut_off", "cut_link", "absence", "moves", "moves_during_absence", "handoffs"}
OF_ONE_NODE |= {"commit_rules", "damage_running", "damage_stopped", "replaced_disk", "stray_transaction"}
UNANSWERED_MAX = 200


class WeakWriter(Client):
    """Writes numbers without idempotence, so they may be stored twice and out of order."""

    # The settings of each topic, and the `acks` of its writer.
    TOPICS = {"acks-1": (DEFAULTS, 1), "replicated": ({"highwater.durability": "replicated"}, -1)}  # noqa: RUF012

    def __init__(self, fleet, topic):
        super().__init__(fleet, f"writer-{topic}")
        self.topic, self.acks, self.partitions = topic, self.TOPICS[topic][1], partitions_of(topic)
        self.sent, self.acknowledged, self.errors = 0, set(), []
        # The first number that was sent after the last check, and the fleet's count at that time.
        self.first, self.undrained = 0, 0
        self.starts = dict.fromkeys(self.partitions, OFFSET_BEGINNING)
        # The numbers that each check has read, as far as they have to stay.
        self.seen = []

    def begin(self):
        self.producer = self.fleet.producer(self.logged("topic") | {"enable.idempotence": False, "acks": self.acks, "linger.ms": 0})

    def on_delivery(self, error, message):
        if error:
            self.errors.append(error)
        else:
            self.acknowledged.add(int(message.value()))
            self.progress += 1

    def step(self):
        if self.sent - self.progress < UNANSWERED_MAX:
            self.producer.produce(self.topic, b"%d" % self.sent, partition=self.sent % len(self.partitions), on_delivery=self.on_delivery)
            self.sent += 1
        self.over.wait(0.01)
        self.producer.poll(0)
        assert not self.errors, f"a write failed: {self.errors[0]}"

    def end(self):
        while self.producer.flush(1):
            pass

    def may_lose(self, fault):
        if self.acks == 1:
            # A slow machine can get a node fenced at any time.
            return fault not in PLANNED or self.fleet.undrained_changes() > self.undrained
        return fault not in OF_ONE_NODE

    def check_since_last(self, fault):
        """Call it in a whole cluster, after each fault."""
        expected = {number for number in self.acknowledged.copy() if number >= self.first}
        if self.acks != 1 and self.may_lose(fault):
            # A consumer can read records before they are flushed.
            del self.seen[-2:]
            self.starts = {partition: self.fleet.offset(self.topic, partition) for partition in self.partitions}
        self.seen.append(found := set())

        def has_all():
            for partition, start in self.starts.items():
                for record in self.fleet.read(self.topic, partition, start=start):
                    found.add(int(record.value))
                    self.starts[partition] = record.offset + 1
            if (lost := expected - found) and not self.may_lose(fault):
                raise Unready(f"{len(lost)} of {len(expected)} are lost, such as number {min(lost)}")
            return True

        self.fleet.until(f"the acknowledged records of {self.topic} after `{fault}`", has_all)
        self.counts[f"faults that must lose nothing of {self.topic}"] += not self.may_lose(fault)
        self.undrained, self.first = self.fleet.undrained_changes(), self.sent

    def check_replica(self, node, partition):
        expected = {number for numbers in self.seen for number in numbers if number % len(self.partitions) == partition}
        lost = expected - {int(record.value) for record in self.fleet.read(self.topic, partition)}
        assert not lost, f"{self.topic}:{partition} on node {node} lacks {len(lost)} records that were read, such as number {min(lost)}"
