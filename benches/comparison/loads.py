"""The short loads that compare builds, back ends and TLS. A load is one row of its table."""

from dataclasses import dataclass
from enum import Enum, Flag, auto
from typing import Literal

Figure = Literal["rate", "p50", "p99", "p99.9"]
ONE, QUIET, HISTORY, THREE = "One node", "A quiet client", "Reading history", "Three nodes"


class Way(Flag):
    """What is done for a load besides running its command."""

    NONE = 0
    FRESH = auto()  # Each run gets a new topic.
    NEW = auto()  # Each run gets a new data directory.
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
    nodes: int
    durability: Literal["fsync", "replicated", ""]
    name: str
    command: str  # The arguments of `highwater-bench`.
    by: Figure = "rate"
    ways: Way = Way.NONE
    records: int = 0  # A run ends after this many records, which bounds what it writes. With 0 it ends by time.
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
    def section(self) -> str:
        if self.neighbour:
            return QUIET
        return HISTORY if self.history else {1: ONE, 3: THREE}[self.nodes]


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


def reads(what: str, history: str, consumers: int = 1) -> list[Load]:
    command, records = f"consume -c {consumers}", consumers * READ_RECORDS
    return [
        Load(1, "", f"read {what} {how}", command, ways=way, records=records, history=history)
        for how, way in (("from disk", Way.COLD), ("again", Way.AGAIN))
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
    *reads("batches of 16 KB in 64 partitions", SMALL_BATCHES),
]
ON_NEW_NODES = [
    Load(1, "fsync", "1 in flight, new directory", "produce", "p99.9", Way.NEW | Way.FRESH | Way.LONG),
    Load(1, "replicated", "bulk, profile throughput", BULK, ways=Way.FRESH, records=1_500_000, keys=THROUGHPUT),
    Load(1, "replicated", "bulk, profile throughput, 8 connections", f"{BULK} -c 8", ways=Way.FRESH, records=1_500_000,
         keys=THROUGHPUT),
]

# The groups run in this order. When time runs short, the last loads get fewer rounds.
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
