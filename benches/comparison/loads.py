"""The loads of each comparison. A load is one row of its table."""

from dataclasses import dataclass
from enum import Enum, Flag, auto
from typing import Literal

Figure = Literal["rate", "p50", "p99", "p99.9", "longest"]
ONE, QUIET, HISTORY = "One node", "A quiet client", "Reading history"
THREE, NO_NODE = "Three nodes", "Without a network client"
SECTIONS = (ONE, QUIET, HISTORY, THREE, NO_NODE)


class Way(Flag):
    """What is done for a load besides running its command."""

    NONE = 0
    FRESH = auto()  # Each run gets a new topic.
    NEW = auto()  # Each run gets a new data directory. Kafka, whose files are all new, keeps its warm JVM.
    FILL = auto()  # The topic is filled before the first run.
    COLD = auto()  # The brokers' files are dropped from the page cache before each run.
    AGAIN = auto()  # The command runs once before the first run.
    LONG = auto()  # A run lasts long enough for its tail: see `rounds.seconds_of`.
    CHURN = auto()  # 200 connections a second are opened meanwhile.


class Neighbour(Enum):
    """What runs beside the quiet client. The values name the rows."""

    NOBODY = "alone"
    LIMITED_BULK = "beside bulk at a third of the disk"
    BULK = "beside bulk at full speed"
    PRODUCERS = "beside 64 busy producers"
    TOPICS = "beside topics that come and go"
    CONNECTIONS = "beside a storm of connections"
    COMPACTION = "beside compaction"
    READER = "beside a read from disk"
    SCRUBBER = "beside scrubbing"
    CATCH_UP = "beside a catch-up, on three nodes"


@dataclass(frozen=True)
class Load:
    nodes: int  # A load with 0 nodes needs no broker.
    durability: Literal["fsync", "replicated", ""]
    name: str
    command: str  # The arguments of `highwater-bench`.
    by: Figure = "rate"
    ways: Way = Way.NONE
    records: int = 0  # A run ends after this many records, which bounds what it writes. With 0 it ends by time.
    headline: str = ""  # The name of the row in README, if it stands there.
    history: str = ""  # The command that fills the topic that is read. Loads that follow each other share the topic.
    neighbour: Neighbour | None = None
    keys: tuple[str, ...] = ()  # Settings of Highwater's nodes.

    @property
    def mode(self) -> str:
        return self.command.split()[0]

    @property
    def key(self) -> str:
        return f"{self.nodes} {self.durability} {'quiet ' if self.neighbour else ''}{self.name}"

    @property
    def is_compared(self) -> bool:
        """Whether the pages show Kafka's figure.

        Three JVMs on few cores mostly compile, which matters less to a failover, since that waits for a timeout.
        The quiet client sends more single records than Kafka can flush, so its latency would be the length of the run.
        """
        if self.nodes == 3:
            return self.mode == "failover"
        return not (self.neighbour and self.durability == "fsync")

    @property
    def section(self) -> str:
        if self.neighbour:
            return QUIET
        return HISTORY if self.history else {0: NO_NODE, 1: ONE, 3: THREE}[self.nodes]


BULK = "produce --batch 1000 --in-flight 4"
RETAINED = f"{BULK} --topic-config retention.bytes=536870912 --topic-config segment.bytes=134217728"
# A filled topic is larger than what is read from it, so that Highwater's cache of recent records serves no read.
FILLED_RECORDS, READ_RECORDS = 1_500_000, 1_200_000
SMALL_BATCHES = "produce --batch 16 --in-flight 16 -c 4 -p 64"
THROUGHPUT = ("profile=throughput",)


def quiet(neighbour: Neighbour, nodes: int = 1, history: str = "") -> list[Load]:
    command = "produce --record-size 200 --rate 1k --in-flight 256"
    return [
        Load(nodes, durability, neighbour.value, command, "p99", Way.LONG, history=history, neighbour=neighbour)
        for durability in ("replicated", "fsync")
    ]


def reads(what: str, history: str, consumers: int = 1, headline: str = "") -> list[Load]:
    command, records = f"consume -c {consumers}", consumers * READ_RECORDS
    return [
        Load(1, "", f"read {what} {how}", command, ways=way, records=records, headline=title, history=history)
        for how, way, title in (("from disk", Way.COLD, headline), ("again", Way.AGAIN, ""))
    ]


CATCH_UP = quiet(Neighbour.CATCH_UP, 3, BULK)
BESIDE_OTHERS = [
    *quiet(Neighbour.NOBODY),
    *quiet(Neighbour.LIMITED_BULK),
    *quiet(Neighbour.BULK),
    *quiet(Neighbour.PRODUCERS),
    *quiet(Neighbour.TOPICS),
    *quiet(Neighbour.CONNECTIONS),
    *quiet(Neighbour.COMPACTION),
    *quiet(Neighbour.READER, history=BULK),
    *quiet(Neighbour.SCRUBBER, history=BULK),
    *reads("batches of 1 MB", BULK),
    *reads("them with 4 consumers", BULK, 4),
    *reads("batches of 16 KB in 64 partitions", SMALL_BATCHES, headline="history in batches of 16 KB, read from disk"),
]
ON_NEW_NODES = [
    Load(1, "fsync", "1 in flight, new directory", "produce", "p99.9", Way.NEW | Way.FRESH | Way.LONG),
    Load(1, "replicated", "bulk, profile throughput", BULK, ways=Way.FRESH, records=1_500_000, keys=THROUGHPUT),
    Load(1, "replicated", "bulk, profile throughput, 8 connections", f"{BULK} -c 8", ways=Way.FRESH, records=1_500_000,
         keys=THROUGHPUT),
]

# The groups run in this order. When time runs short, the last loads get fewer rounds.
BESIDE_KAFKA = [
    Load(0, "", "the disk alone: write and flush 4 KiB", "floor disk", "p50"),
    Load(0, "", "loopback alone: a TCP round trip of 1 KiB", "floor tcp", "p50"),
    Load(0, "replicated", "from a thread of the node's process", "embedded", "p50",
         headline="in memory, from a thread of the same process"),
    Load(3, "replicated", "1 in flight", "produce", "p50", headline="in memory on three nodes, 1 in flight"),
    Load(3, "replicated", "64 connections", "produce -c 64"),
    Load(3, "replicated", "end to end at 1,000/s", "e2e --rate 1k -c 16", "p50"),
    Load(3, "replicated", "bulk, 8 connections", f"{BULK} -c 8", ways=Way.FRESH, records=300_000),
    *CATCH_UP,
    Load(3, "", "changes of topic settings, 16 clients", "metadata -c 16"),
    Load(3, "replicated", "the leader of 1,000 partitions is killed", "failover", "longest",
         headline="the leader of 1,000 partitions is killed: all are written to again after"),
    Load(1, "fsync", "1 in flight", "produce", "p50", headline="each record on disk, 1 in flight"),
    Load(1, "fsync", "64 connections, 8 partitions", "produce -c 64 -p 8", headline="each record on disk, 64 connections"),
    Load(1, "fsync", "bulk", BULK, ways=Way.FRESH, records=500_000),
    Load(1, "replicated", "bulk, 8 connections", f"{BULK} -c 8", ways=Way.FRESH, records=1_500_000,
         headline="in memory, a burst of 1.5 GB in large batches"),
    Load(1, "replicated", "bulk at 200,000/s", f"{BULK} --rate 200k", "p99", Way.FRESH),
    Load(1, "replicated", "1 in flight", "produce", "p50"),
    Load(1, "replicated", "64 connections", "produce -c 64"),
    Load(1, "replicated", "64 connections at 20,000/s", "produce -c 64 --rate 20k", "p99"),
    Load(1, "replicated", "end to end at 5,000/s", "e2e --rate 5k -c 16", "p50"),
    *BESIDE_OTHERS,
    *ON_NEW_NODES,
    Load(1, "", "offset commits, 1,000 members in 100 groups", "groups --members 1000 --groups 100"),
    Load(1, "replicated", "64 connections, 1,000 partitions", "produce -c 64 -p 1000"),
]
BESIDE_HIGHWATER = [
    Load(1, "fsync", "bulk, new folder", BULK, ways=Way.NEW),
    Load(1, "replicated", "bulk, new folder", BULK, ways=Way.NEW),
    Load(1, "fsync", "bulk with retention", RETAINED, ways=Way.FILL),
    Load(1, "replicated", "bulk with retention", RETAINED, ways=Way.FILL),
    Load(1, "fsync", "1 in flight", "produce"),
    Load(1, "replicated", "1 in flight", "produce"),
    Load(1, "fsync", "64 connections", "produce -c 64 -p 4"),
    Load(1, "fsync", "bulk over 1,000 partitions", "produce --batch 100 -c 64 -p 1000", ways=Way.FRESH),
    *BESIDE_OTHERS,
    *ON_NEW_NODES,
    Load(3, "fsync", "1 in flight", "produce"),
    Load(3, "replicated", "1 in flight", "produce"),
    Load(3, "fsync", "bulk with retention", RETAINED, ways=Way.FILL),
    Load(3, "replicated", "bulk with retention", RETAINED, ways=Way.FILL),
    *CATCH_UP,
]
BESIDE_PLAIN = [
    Load(1, "replicated", "1 in flight", "produce"),
    Load(1, "replicated", "64 connections", "produce -c 64", ways=Way.FRESH),
    Load(1, "replicated", "bulk with retention", RETAINED, ways=Way.FILL),
    Load(1, "fsync", "bulk with retention", RETAINED, ways=Way.FILL),
    Load(1, "fsync", "64 connections", "produce -c 64 -p 4"),
    Load(1, "fsync", "64 connections beside 200 new ones a second", "produce -c 64 -p 4", ways=Way.CHURN),
    Load(3, "replicated", "1 in flight", "produce"),
    Load(3, "replicated", "64 connections", "produce -c 64", ways=Way.FRESH),
    Load(3, "replicated", "bulk with retention", RETAINED, ways=Way.FILL),
]
